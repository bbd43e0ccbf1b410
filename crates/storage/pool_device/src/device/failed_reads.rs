//! Remembers where reads have failed, so that a known bad sector is not read again and again.
//!
//! One failure proves nothing. A block is *known* to be bad when reads of it have failed five times in a row, or twice if the
//! disk took long for it. Each of those reads must have begun after the one before had failed, with no write in between.
//!
//! A write to a part of a block may or may not replace its bad sector. If the block has failed slowly, it is a *suspect* then.
//! The next read searches it for that sector. Later writes to its other sectors change nothing. Otherwise a guest that keeps
//! writing beside a bad sector would keep the disk stalled.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use block::IO_ALIGNMENT_BYTES;
use parking_lot::Mutex;

const BLOCK: u64 = IO_ALIGNMENT_BYTES as u64;
/// The largest unit that the page cache reads as a whole.
const FOLIO: u64 = 2 << 20;
/// An error that takes this long is slow.
pub(super) const SLOW: Duration = Duration::from_secs(1);
/// A failure is remembered for this many times as long as it took, and at most for [`LONGEST`].
const REMEMBERED_TIMES: u32 = 500;
const LONGEST: Duration = Duration::from_secs(3600);
/// The most failures that are remembered. They take about 4 MiB.
const MOST: usize = 65_536;

/// A read that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    end: u64,
    /// Tells it from a later failure at the same place.
    number: u64,
    /// It is 0 in a suspect.
    in_a_row: u8,
    is_slow: bool,
    /// The first byte of a sector that has failed alone, and was not written since. In a suspect, it is the sector that the
    /// search has read last.
    sector: Option<u64>,
    until: Duration,
}

/// What the memory says before a read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Advice {
    /// Nothing has failed near the range.
    Read,
    /// A read has failed nearby, so the page cache must be bypassed. The given failure overlaps the range.
    ReadMedium(Option<Failure>),
    /// The range has a known bad block. Or it is longer than a block and has failed slowly, so it must be read in blocks.
    Fail,
}

#[derive(Default)]
pub(super) struct FailedReads {
    /// Every read and write loads this.
    has_any: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By first byte. They have whole blocks, and do not overlap.
    failures: BTreeMap<u64, Failure>,
    count: u64,
    /// When the last one is forgotten.
    until: Duration,
}

pub(super) fn whole_blocks(range: &Range<u64>) -> Range<u64> {
    range.start / BLOCK * BLOCK..range.end.next_multiple_of(BLOCK)
}

impl Failure {
    fn is_suspect(&self) -> bool {
        self.in_a_row == 0
    }

    fn is_known(&self, start: u64) -> bool {
        self.end - start == BLOCK && self.in_a_row >= if self.is_slow { 2 } else { 5 }
    }
}

impl State {
    fn overlapping(&self, range: &Range<u64>) -> Vec<(u64, Failure)> {
        let before = self.failures.range(..range.end).rev();
        let overlapping = before.take_while(|(_, it)| range.start < it.end);
        overlapping.map(|(start, it)| (*start, *it)).collect()
    }

    fn remove(&mut self, range: &Range<u64>, is_removed: impl Fn(u64, &Failure) -> bool) {
        for (start, failure) in self.overlapping(range) {
            if is_removed(start, &failure) {
                self.failures.remove(&start);
            }
        }
    }

    fn note_write(&mut self, range: &Range<u64>) {
        for (start, failure) in self.overlapping(range) {
            if failure.sector.is_some_and(|at| !range.contains(&at)) {
                continue;
            }
            self.failures.remove(&start);
            let is_partial = start < range.start || range.end < failure.end;
            if is_partial && failure.is_slow && failure.end - start == BLOCK {
                self.count += 1;
                let suspect = Failure {
                    number: self.count,
                    in_a_row: 0,
                    sector: None,
                    ..failure
                };
                self.failures.insert(start, suspect);
            }
        }
    }
}

impl FailedReads {
    #[inline]
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(SeqCst)
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.has_any.store(!state.failures.is_empty(), SeqCst);
        result
    }

    pub(super) fn advise(&self, range: &Range<u64>, now: Duration) -> Advice {
        let range = whole_blocks(range);
        let near = range.start.saturating_sub(FOLIO)..range.end + FOLIO;
        let (mut found, is_near) = self.change(|state| {
            if state.until <= now {
                state.failures.clear();
            }
            state.remove(&range, |_, it| it.until <= now);
            let last = state.failures.range(..near.end).next_back();
            let is_near = last.is_some_and(|(_, it)| near.start < it.end);
            (state.overlapping(&range), is_near)
        });
        found.retain(|(_, it)| !it.is_suspect());
        let is_long = range.end - range.start > BLOCK;
        let fails = |&(start, ref it): &(u64, Failure)| {
            let is_inside = range.start <= start && it.end <= range.end;
            is_inside && (it.is_known(start) || it.is_slow && is_long)
        };
        match found.iter().any(fails) {
            true => Advice::Fail,
            false if is_near => Advice::ReadMedium(found.first().map(|(_, it)| *it)),
            false => Advice::Read,
        }
    }

    /// The suspects in a range that no read has searched yet.
    pub(super) fn suspects(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let found = self.state.lock().overlapping(range).into_iter();
        found
            .filter(|(_, it)| it.is_suspect() && it.sector.is_none())
            .map(|(start, it)| start..it.end)
            .collect()
    }

    /// Notes that a sector of a suspect is read next. Returns what [`FailedReads::note_failure`] needs as `earlier`, or `None` if
    /// the block is no longer a suspect.
    pub(super) fn begin_sector(&self, offset_bytes: u64) -> Option<Failure> {
        let mut state = self.state.lock();
        let found = state.failures.get_mut(&(offset_bytes / BLOCK * BLOCK));
        let suspect = found.filter(|it| it.is_suspect())?;
        suspect.sector = Some(offset_bytes);
        Some(*suspect)
    }

    /// Notes a read that has failed at `now`. `earlier` is from the advice before that read.
    pub(super) fn note_failure(
        &self,
        range: &Range<u64>,
        earlier: Option<Failure>,
        took: Duration,
        now: Duration,
    ) {
        let range = whole_blocks(range);
        self.change(|state| {
            let found = state.overlapping(&range);
            if found.iter().any(|(start, it)| it.is_known(*start)) {
                return;
            }
            let earlier = earlier.filter(|earlier| found.iter().any(|(_, it)| it == earlier));
            let sector = found
                .iter()
                .filter(|(_, it)| !it.is_suspect() || earlier == Some(*it))
                .find_map(|(_, it)| it.sector.filter(|at| range.contains(at)));
            state.remove(&range, |_, _| true);
            if state.failures.len() >= MOST {
                state.failures.pop_first();
            }
            let until = now + LONGEST.min(took * REMEMBERED_TIMES);
            (state.count, state.until) = (state.count + 1, state.until.max(until));
            let failure = Failure {
                end: range.end,
                number: state.count,
                in_a_row: earlier.map_or(1, |it| it.in_a_row.saturating_add(1)),
                is_slow: took >= SLOW,
                sector,
                until,
            };
            state.failures.insert(range.start, failure);
        });
    }

    /// Notes a read that has succeeded.
    pub(super) fn note_success(&self, range: &Range<u64>) {
        let is_inside = |start, it: &Failure| range.start <= start && it.end <= range.end;
        self.change(|state| state.remove(range, is_inside));
    }

    /// Notes the end of a write, which makes a disk replace its bad sectors.
    #[inline]
    pub(super) fn note_write(&self, offset_bytes: u64, length_bytes: u64) {
        if self.has_any() {
            let range = offset_bytes..offset_bytes.saturating_add(length_bytes);
            self.change(|state| state.note_write(&range));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE: Duration = Duration::from_secs(7);
    const PROMPT: Duration = Duration::from_millis(1);
    const NOW: Duration = Duration::ZERO;
    const BAD: Range<u64> = 2 * BLOCK..3 * BLOCK;
    const AROUND: Range<u64> = 0..8 * BLOCK;

    fn fail(reads: &FailedReads, range: &Range<u64>, took: Duration) {
        let earlier = match reads.advise(range, NOW) {
            Advice::Read => None,
            Advice::ReadMedium(earlier) => earlier,
            Advice::Fail => panic!("{range:?} is not read"),
        };
        reads.note_failure(range, earlier, took, NOW);
    }

    fn is_read(reads: &FailedReads, range: &Range<u64>) -> bool {
        reads.advise(range, NOW) != Advice::Fail
    }

    #[test]
    fn a_block_is_known_after_two_slow_failures_or_five_prompt_ones() {
        for (took, times) in [(LATE, 2), (PROMPT, 5)] {
            let reads = FailedReads::default();
            (0..times).for_each(|_| fail(&reads, &BAD, took));
            assert!(!is_read(&reads, &BAD) && !is_read(&reads, &AROUND));
            assert!(!is_read(&reads, &(BAD.start + 512..BAD.start + 1024)));
            assert!(is_read(&reads, &(0..BAD.start)) && is_read(&reads, &(BAD.end..AROUND.end)));
            let advice = [BLOCK, 2 * FOLIO].map(|at| reads.advise(&(at..at + BLOCK), NOW));
            assert_eq!(advice, [Advice::ReadMedium(None), Advice::Read]);
            assert_eq!(reads.advise(&BAD, took * 500), Advice::Read);
            assert!(!reads.has_any());
        }
    }

    #[test]
    fn a_long_range_fails_slowly_once_and_its_bad_block_once_more() {
        let reads = FailedReads::default();
        fail(&reads, &AROUND, LATE);
        assert!(!is_read(&reads, &AROUND) && is_read(&reads, &(0..BLOCK)));
        reads.note_success(&(0..BLOCK));
        fail(&reads, &BAD, LATE);
        assert!(!is_read(&reads, &BAD));
        reads.note_write(BAD.start, BLOCK);
        assert!(is_read(&reads, &AROUND) && !reads.has_any());
    }

    #[test]
    fn only_a_write_of_its_bad_sector_clears_a_searched_block() {
        let (reads, sector) = (FailedReads::default(), BAD.start + 1024);
        (0..2).for_each(|_| fail(&reads, &BAD, LATE));
        reads.note_write(BAD.start, 512);
        assert!(is_read(&reads, &BAD) && is_read(&reads, &AROUND));
        assert_eq!(reads.suspects(&AROUND), [BAD]);
        let earlier = reads.begin_sector(sector);
        reads.note_write(BAD.start, 512);
        reads.note_failure(&BAD, earlier, LATE, NOW);
        // The page cache may have failed that sector for another block, so the disk must confirm it.
        fail(&reads, &BAD, LATE);
        reads.note_write(BAD.start, 1024);
        assert!(!is_read(&reads, &BAD));
        reads.note_write(sector, 512);
        assert!(is_read(&reads, &BAD) && is_read(&reads, &AROUND));
    }

    #[test]
    fn a_sector_is_not_blamed_if_a_write_of_it_or_another_read_has_overtaken_its_error() {
        for is_written in [true, false] {
            let reads = FailedReads::default();
            fail(&reads, &BAD, LATE);
            reads.note_write(BAD.start, 512);
            let earlier = reads.begin_sector(BAD.start);
            match is_written {
                true => reads.note_write(BAD.start, 512),
                false => fail(&reads, &BAD, LATE),
            }
            reads.note_failure(&BAD, earlier, LATE, NOW);
            fail(&reads, &BAD, LATE);
            reads.note_write(BAD.start + 512, 512);
            assert!(is_read(&reads, &BAD));
        }
    }

    #[test]
    fn an_error_that_a_write_has_overtaken_confirms_nothing() {
        for written_bytes in [512, BLOCK] {
            let reads = FailedReads::default();
            fail(&reads, &BAD, LATE);
            let Advice::ReadMedium(earlier) = reads.advise(&BAD, NOW) else {
                panic!("one failure proves nothing");
            };
            reads.note_write(BAD.start, written_bytes);
            reads.note_failure(&BAD, earlier, LATE, NOW);
            assert!(is_read(&reads, &BAD));
        }
    }
}
