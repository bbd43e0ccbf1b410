use std::slice::from_ref;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const GROUP_BYTES: u64 = GROUP_BLOCKS * BLOCK_BYTES;
const DATA: [u8; 4096] = [1; 4096];

impl WriteMemory {
    fn block(&self, offset_bytes: u64) -> Option<Recalled> {
        let recalled = self.recall(&(offset_bytes..offset_bytes + BLOCK_BYTES));
        recalled.first().map(|it| it.1)
    }

    fn now(&self) -> Moment {
        self.vouch(Statement::default())
    }

    fn vouch_for(&self, since: Moment, range: Range<u64>) {
        self.vouch(Statement {
            since,
            ranges: from_ref(&range),
            memory_bytes: 0,
        });
    }

    fn write(&self, offset_bytes: u64) {
        let changing = self.begin_change(offset_bytes, BLOCK_BYTES);
        changing.remember(Left::Data(&DATA));
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// A change of some half blocks to this byte. It lands when it begins or when it ends, even if it fails.
    Begin(Range<usize>, u8, [bool; 2]),
    EndAll,
    /// The active server takes a moment, and stores the checksums of these blocks, unless they are being changed.
    Store(Range<usize>),
    /// One of the statements so far arrives.
    Deliver(prop::sample::Index),
}

fn step() -> impl Strategy<Value = Step> {
    let range = |most: usize| (0..most, 1..most).prop_map(move |(at, n)| at..most.min(at + n));
    prop_oneof![
        (range(12), 0..3u8, any::<[bool; 2]>()).prop_map(|(a, b, c)| Step::Begin(a, b, c)),
        Just(Step::EndAll),
        range(6).prop_map(Step::Store),
        any::<prop::sample::Index>().prop_map(Step::Deliver),
    ]
}

proptest! {
    /// The disk's six blocks lie in two groups.
    #[test]
    fn what_it_remembers_is_on_the_disk(steps in vec(step(), 1..30)) {
        const START: u64 = GROUP_BYTES - 3 * BLOCK_BYTES;
        let (memory, mut disk) = (WriteMemory::new(Moment(u64::MAX - 2)), vec![9; 12 * 2048]);
        let (mut open, mut statements, mut stored) = (Vec::new(), Vec::new(), [0; 6]);
        for step in steps {
            match step {
                Step::Begin(halves, byte, [is_late, succeeds]) => {
                    let bytes = halves.start * 2048..halves.end * 2048;
                    let changing = memory.begin_change(START + bytes.start as u64, bytes.len() as u64);
                    disk[bytes.clone()].fill(byte);
                    open.push((changing, bytes, byte, is_late, succeeds));
                }
                Step::EndAll => for (changing, bytes, byte, is_late, succeeds) in open.drain(..) {
                    let data = vec![byte; bytes.len()];
                    if is_late { disk[bytes].fill(byte); }
                    if succeeds { changing.remember(if byte == 0 { Left::Zeroes } else { Left::Data(&data) }); }
                },
                Step::Store(blocks) => {
                    let (since, mut ranges) = (memory.now(), Vec::new());
                    for number in blocks {
                        let bytes = number * 4096..(number + 1) * 4096;
                        if open.iter().all(|it| it.1.end <= bytes.start || bytes.end <= it.1.start) {
                            stored[number] = checksum(&disk[bytes.clone()]);
                            ranges.push(START + bytes.start as u64..START + bytes.end as u64);
                        }
                    }
                    statements.push((since, ranges));
                }
                Step::Deliver(_) if statements.is_empty() => {}
                Step::Deliver(which) => {
                    let (since, ranges) = which.get(&statements);
                    memory.vouch(Statement { since: *since, ranges, memory_bytes: 0 });
                }
            }
            let recalled = memory.recall(&(START..START + 6 * BLOCK_BYTES));
            prop_assert!(recalled.windows(2).all(|it| it[0].0.end <= it[1].0.start));
            for (range, recalled) in recalled {
                for number in whole(&(range.start - START..range.end - START)).map(|it| it as usize) {
                    let block = &disk[number * 4096..][..4096];
                    match recalled {
                        Recalled::Written(sum) => prop_assert_eq!(sum, checksum(block)),
                        Recalled::Zeroed => prop_assert!(crate::is_zero(block)),
                        Recalled::Unchanged => prop_assert_eq!(stored[number], checksum(block)),
                    }
                }
            }
        }
    }
}

#[test]
fn no_block_is_forgotten_after_more_scattered_changes_than_there_may_be_ranges() {
    const WRITES: u64 = RANGES as u64 + 20_000;
    let (memory, all) = (WriteMemory::new(Moment(1)), 0..WRITES * 4 * BLOCK_BYTES);
    memory.vouch_for(memory.now(), all.clone());
    let before = memory.now();
    for at in all.clone().step_by(4 * BLOCK_BYTES as usize) {
        memory.write(at);
        let zeroing = memory.begin_change(at + 2 * BLOCK_BYTES, BLOCK_BYTES);
        zeroing.remember(Left::Zeroes);
    }
    memory.vouch_for(before, all.clone());
    let (written, unchanged) = (Recalled::Written(checksum(&DATA)), Recalled::Unchanged);
    let expected = [written, unchanged, Recalled::Zeroed, unchanged].repeat(WRITES as usize);
    assert!(memory.recall(&all).iter().map(|it| it.1).eq(expected));

    memory.vouch_for(memory.now(), all.clone());
    assert_eq!(memory.recall(&all), [(all, unchanged)]);
    assert_eq!(memory.0.lock().written.bytes(), 0);
}

#[test]
fn a_full_memory_does_not_call_a_written_block_unchanged() {
    let (memory, all) = (WriteMemory::new(Moment(1)), 0..100 * GROUP_BYTES);
    memory.vouch_for(memory.now(), all.clone());
    let before = memory.now();
    memory.0.lock().most_bytes = 1000;
    let starts = all.clone().step_by(GROUP_BYTES as usize);
    starts.clone().for_each(|at| memory.write(at));
    assert!(memory.0.lock().written.bytes() <= 1000);
    memory.vouch_for(before, all);
    let recalled = Vec::from_iter(starts.map(|at| memory.block(at)));
    assert!(recalled.contains(&None) && !recalled.contains(&Some(Recalled::Unchanged)));
}

#[test]
fn a_moment_that_is_too_old_or_of_another_opening_proves_nothing() {
    let memory = WriteMemory::new(Moment(100));
    for foreign in [99, 100, 200] {
        memory.vouch_for(Moment(foreign), 0..GROUP_BYTES);
    }
    assert_eq!(memory.block(0), None);
    let old = memory.now();
    drop(memory.begin_change(0, 1));
    let recent = memory.now();
    (0..FORGOTTEN).for_each(|_| drop(memory.begin_change(2 * BLOCK_BYTES, 1)));
    memory.vouch_for(old, 0..GROUP_BYTES);
    assert_eq!(memory.block(BLOCK_BYTES), None);
    memory.vouch_for(recent, 0..GROUP_BYTES);
    let blocks = [0, 2].map(|number| memory.block(number * BLOCK_BYTES));
    assert_eq!(blocks, [Some(Recalled::Unchanged), None]);
}

#[test]
fn a_full_memory_keeps_its_longest_ranges() {
    let mut ranges = Ranges::from_iter([0..1, 2..9, 10..11, 12..15, 16..17]);
    limit(&mut ranges, 5);
    assert_eq!(ranges.len(), 5);
    limit(&mut ranges, 4);
    assert_eq!(ranges, Ranges::from_iter([2..9, 12..15]));
}
