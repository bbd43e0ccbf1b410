//! What a standby remembers about one of its disks: the ranges whose checksums are stored, and the checksums of the blocks that
//! it has written since.
//!
//! The active server first asks for a [`Moment`]. Then it looks which checksums are stored, and *vouches* for their ranges as of
//! that moment. A write since the moment overrides the statement, and so does each later one. So a statement may be late,
//! repeated or lost. Forgetting a range is always safe. `docs/decisions/0024-checksums.md` has the reasons.

mod sums;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;
use smallvec::SmallVec;

use self::sums::{GROUP_BLOCKS, Sums};
use crate::checksum::{BLOCK_BYTES, checksum};
use crate::ranges::Ranges;

/// The most ranges of one [`BlockDevice::vouch`](crate::BlockDevice::vouch).
pub const VOUCHED_RANGES_MAX: usize = 1 << 15;
/// A statement is ignored if more changes than this were forgotten since its moment. They take 6 MiB.
const FORGOTTEN: usize = 1 << 18;
/// The most ranges that are remembered. They take about 5 MiB.
const RANGES: usize = 1 << 17;
/// The memory for checksums in bytes, unless the active server names more.
const LEAST_BYTES: u64 = 32 << 20;
/// Shorter runs of zeroes are remembered block by block, so that they do not split the vouched ranges.
const LONG_ZEROES_BYTES: u64 = 1 << 20;
/// Stands for a zeroed block. No [`checksum`] has this value.
const ZEROED: u32 = 1;

/// What a lender remembers of some blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recalled {
    /// Nobody has written them since their checksums were stored.
    Unchanged,
    /// Their last change made them read as zeroes.
    Zeroed,
    /// The last write of this one block had this [`checksum`].
    Written(u32),
}

/// What a successful change has left on the disk.
#[derive(Clone, Copy)]
pub enum Left<'a> {
    /// These bytes.
    Data(&'a [u8]),
    /// Zeroes.
    Zeroes,
}

/// A change of the disk that has begun. Unless it is [remembered](Self::remember), its blocks become unknown.
pub struct Changing<'a> {
    memory: &'a WriteMemory,
    range: Range<u64>,
    /// `None` when it has ended.
    number: Option<u64>,
}

/// A point in time at a lender. Each statement begins a new one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment(pub u64);

/// What the active server says about a disk of another server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Statement<'a> {
    /// The moment as of which it holds.
    pub since: Moment,
    /// The ranges whose checksums are stored. There are at most [`VOUCHED_RANGES_MAX`].
    pub ranges: &'a [Range<u64>],
    /// How much memory the checksums of the other blocks may need.
    pub memory_bytes: u64,
}

/// What a lender knows about the content of a disk. It must see every change of the disk, so it ends when the disk is closed.
pub struct WriteMemory(Mutex<State>);

/// The knowledge about a block is the first of these that has it: `in_flight`, `written`, `vouched` and `zeroed`.
#[derive(Default)]
struct State {
    now: Moment,
    /// A statement counts only if it is less than so many moments old.
    reach: u64,
    /// The changes in flight: the number of each, its bytes, and whether another one has overlapped it.
    in_flight: Vec<(u64, Range<u64>, bool)>,
    last_number: u64,
    written: Sums,
    most_bytes: u64,
    vouched: Ranges,
    zeroed: Ranges,
    /// The last changes that left nothing in `written`, each with the moment of its end. The oldest comes first.
    forgotten: VecDeque<(Moment, Range<u64>)>,
}

impl WriteMemory {
    /// It knows nothing yet. `first` is random, so that the moments of an earlier opening of the disk do not count.
    pub fn new(first: Moment) -> Self {
        Self(Mutex::new(State {
            now: first,
            most_bytes: LEAST_BYTES,
            ..State::default()
        }))
    }

    /// Notes any change of the disk's content, before its I/O begins.
    pub fn begin_change(&self, offset_bytes: u64, length_bytes: u64) -> Changing<'_> {
        let range = offset_bytes..offset_bytes.saturating_add(length_bytes);
        let state = &mut *self.0.lock();
        // Changes that overlap may land in any order.
        let mut is_overlapped = false;
        for (_, other, is_other_overlapped) in &mut state.in_flight {
            if other.start < range.end && range.start < other.end {
                (is_overlapped, *is_other_overlapped) = (true, true);
            }
        }
        state.last_number += 1;
        let number = state.last_number;
        state.in_flight.push((number, range.clone(), is_overlapped));
        Changing {
            memory: self,
            range,
            number: Some(number),
        }
    }

    /// Takes a statement, and returns the present moment.
    pub fn vouch(&self, statement: Statement<'_>) -> Moment {
        let state = &mut *self.0.lock();
        state.most_bytes = statement.memory_bytes.max(LEAST_BYTES);
        let now = state.now;
        let age_of = |moment: Moment| now.0.wrapping_sub(moment.0);
        let age = age_of(statement.since);
        if !statement.ranges.is_empty() && age < state.reach {
            let mut stored = Ranges::from_iter(statement.ranges.iter().cloned());
            let forgotten = state.forgotten.iter().rev();
            for (_, range) in forgotten.take_while(|(moment, _)| age_of(*moment) <= age) {
                stored.remove(range);
            }
            for range in stored.iter() {
                state.written.remove_older(whole(&range), now, age);
                state.zeroed.remove(&range);
                state.vouched.insert(range);
            }
            limit(&mut state.vouched, RANGES);
            limit(&mut state.zeroed, RANGES);
        }
        state.now = Moment(now.0.wrapping_add(1));
        state.reach = (state.reach + 1).min(sums::MOMENTS / 2);
        state.now
    }

    /// What it remembers of the whole blocks in a range, in order. Blocks that may have any content are left out.
    pub fn recall(&self, bytes: &Range<u64>) -> Vec<(Range<u64>, Recalled)> {
        let (state, mut all) = (self.0.lock(), Vec::new());
        let mut quiet = Ranges::from_iter([bytes.clone()]);
        for (_, range, _) in &state.in_flight {
            quiet.remove(range);
        }
        for blocks in quiet.iter().map(|it| whole(&it)) {
            let (mut at, end) = (blocks.start * BLOCK_BYTES, blocks.end * BLOCK_BYTES);
            let mut runs = state.recall_runs(at..end).into_iter().peekable();
            let written = state.written.within(blocks);
            let written = written.map(|(number, sum)| (number * BLOCK_BYTES, Some(sum)));
            for (start, sum) in written.chain([(end, None)]) {
                // The runs count only between the written blocks.
                while let Some((run, recalled)) = runs.peek() {
                    let part = run.start.max(at)..run.end.min(start);
                    all.extend((!part.is_empty()).then_some((part, *recalled)));
                    if runs.next_if(|(run, _)| run.end <= start).is_none() {
                        break;
                    }
                }
                at = start + BLOCK_BYTES;
                all.extend(sum.map(|sum| match sum {
                    ZEROED => (start..at, Recalled::Zeroed),
                    sum => (start..at, Recalled::Written(sum)),
                }));
            }
        }
        all
    }
}

/// The numbers of the blocks that lie wholly in a range.
fn whole(bytes: &Range<u64>) -> Range<u64> {
    let first = bytes.start.div_ceil(BLOCK_BYTES);
    first..first.max(bytes.end / BLOCK_BYTES)
}

impl State {
    /// The vouched and the zeroed parts of a range, in order.
    fn recall_runs(&self, bytes: Range<u64>) -> Vec<(Range<u64>, Recalled)> {
        let mut all = Vec::new();
        // The two sets do not overlap.
        for (ranges, recalled) in [
            (&self.vouched, Recalled::Unchanged),
            (&self.zeroed, Recalled::Zeroed),
        ] {
            let blocks = ranges.within(&bytes).map(|it| whole(&it));
            let blocks = blocks.filter(|it| !it.is_empty());
            all.extend(blocks.map(|it| (it.start * BLOCK_BYTES..it.end * BLOCK_BYTES, recalled)));
        }
        all.sort_unstable_by_key(|(range, _)| range.start);
        all
    }

    /// Forgets all blocks that a range touches.
    fn forget(&mut self, range: &Range<u64>) {
        if range.is_empty() {
            return;
        }
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let range = blocks.start * BLOCK_BYTES..blocks.end.saturating_mul(BLOCK_BYTES);
        self.written.remove(blocks);
        for ranges in [&mut self.vouched, &mut self.zeroed] {
            ranges.remove(&range);
            limit(ranges, RANGES);
        }
        if self.forgotten.len() == FORGOTTEN
            && let Some((moment, _)) = self.forgotten.pop_front()
        {
            self.reach = self.reach.min(self.now.0.wrapping_sub(moment.0));
        }
        // No statement can be from before the first moment.
        if self.reach > 0 {
            self.forgotten.push_back((self.now, range));
        }
    }

    /// Ends a change, and returns whether it was the only one in its range.
    fn end(&mut self, number: u64) -> bool {
        let at = self.in_flight.iter().position(|it| it.0 == number);
        at.is_some_and(|at| !self.in_flight.swap_remove(at).2)
    }

    /// Remembers a change of `range` that has left these checksums in its whole blocks.
    fn put(&mut self, range: &Range<u64>, sums: &[u32]) {
        let blocks = whole(range);
        self.forget(&(range.start..range.end.min(blocks.start * BLOCK_BYTES)));
        self.forget(&(blocks.end * BLOCK_BYTES..range.end));
        self.written.put(blocks.start, sums, self.now);
        // Only statements that do not arrive, or an active server of an older version, can fill the memory.
        while self.written.bytes() > self.most_bytes {
            let group = self.written.next_group() * GROUP_BLOCKS * BLOCK_BYTES;
            self.forget(&(group..group + GROUP_BLOCKS * BLOCK_BYTES));
        }
    }
}

impl Changing<'_> {
    /// Remembers the whole blocks of a change that has succeeded.
    pub fn remember(mut self, left: Left<'_>) {
        let (range, blocks) = (&self.range, whole(&self.range));
        let mut sums = SmallVec::<[u32; 64]>::new();
        if let Left::Data(data) = left {
            let from_first = data.get((blocks.start * BLOCK_BYTES - range.start) as usize..);
            let whole = from_first.unwrap_or_default();
            sums.extend(whole.chunks_exact(BLOCK_BYTES as usize).map(checksum));
        }
        let state = &mut *self.memory.0.lock();
        let is_alone = self.number.take().is_some_and(|it| state.end(it));
        match left {
            _ if !is_alone => state.forget(range),
            Left::Data(_) => state.put(range, &sums),
            Left::Zeroes
                if range.end - range.start < LONG_ZEROES_BYTES && state.vouched.covers(range) =>
            {
                sums.extend(blocks.map(|_| ZEROED));
                state.put(range, &sums);
            }
            Left::Zeroes => {
                state.forget(range);
                state.zeroed.insert(range.clone());
            }
        }
    }
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            let state = &mut *self.memory.0.lock();
            state.end(number);
            state.forget(&self.range);
        }
    }
}

/// Keeps only the longest ranges if there are more than `most`.
fn limit(ranges: &mut Ranges, most: usize) {
    if ranges.len() > most {
        let mut all = Vec::from_iter(ranges.iter());
        let dropped = all.len() - most / 2;
        all.select_nth_unstable_by_key(dropped, |it| (it.end - it.start, it.start));
        *ranges = all.drain(dropped..).collect();
    }
}
