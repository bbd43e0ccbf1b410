//! What a standby remembers about one of its disks: the ranges that nobody has written since their checksums were stored.
//!
//! The active server first asks for a [`Moment`]. Then it looks which checksums are stored, and *vouches* for their ranges as of
//! that moment. The writes since the moment are subtracted, and so is each later one. So a statement may be late, repeated or
//! lost. Forgetting a range is always safe. `docs/decisions/0024-checksums.md` has the reasons.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;

use crate::ranges::Ranges;

/// The most ranges of one [`BlockDevice::vouch`](crate::BlockDevice::vouch).
pub const VOUCHED_RANGES_MAX: usize = 1 << 15;
/// A statement is ignored if more writes than this have begun since its moment.
const RECENT_WRITES: usize = 1 << 14;
/// The most ranges that are remembered. They take about 5 MiB.
const RANGES: usize = 1 << 17;

/// A place in the sequence of a disk's writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment(pub u64);

/// The ranges of a disk that were vouched for, and not written since. It must see every change of the disk, so it ends when the
/// disk is closed.
pub struct Unchanged(Mutex<State>);

struct State {
    ranges: Ranges,
    /// The last writes before `now`, oldest first.
    recent: VecDeque<Range<u64>>,
    now: Moment,
}

impl Unchanged {
    /// It knows nothing yet. `first` is random, so that the moments of an earlier opening of the disk do not count.
    pub fn new(first: Moment) -> Self {
        Self(Mutex::new(State {
            ranges: Ranges::default(),
            recent: VecDeque::new(),
            now: first,
        }))
    }

    /// Notes any change of the disk's content, before its I/O begins.
    pub fn note_write(&self, offset_bytes: u64, length_bytes: u64) {
        let range = offset_bytes..offset_bytes.saturating_add(length_bytes);
        let state = &mut *self.0.lock();
        state.ranges.remove(&range);
        limit(&mut state.ranges, RANGES);
        if state.recent.len() == RECENT_WRITES {
            state.recent.pop_front();
        }
        state.recent.push_back(range);
        state.now = Moment(state.now.0.wrapping_add(1));
    }

    /// Adds the parts of `ranges` that were not written `since`. Returns the present moment.
    pub fn vouch(&self, since: Moment, ranges: &[Range<u64>]) -> Moment {
        let state = &mut *self.0.lock();
        let writes = state.now.0.wrapping_sub(since.0);
        if !ranges.is_empty() && writes <= state.recent.len() as u64 {
            state.ranges.extend(ranges.iter().cloned());
            for range in state.recent.iter().rev().take(writes as usize) {
                state.ranges.remove(range);
            }
            limit(&mut state.ranges, RANGES);
        }
        state.now
    }

    /// Whether all these bytes are unchanged.
    pub fn contains(&self, offset_bytes: u64, length_bytes: u64) -> bool {
        let range = offset_bytes..offset_bytes.saturating_add(length_bytes);
        self.0.lock().ranges.covers(&range)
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

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    #[test]
    fn a_byte_is_unchanged_if_it_was_vouched_for_and_not_written_since_that_moment() {
        let all = Vec::from_iter((0..5u64).flat_map(|start| (start..5).map(move |end| start..end)));
        let pairs = || all.iter().flat_map(|a| all.iter().map(move |b| (a, b)));
        for ((first, between), (second, last)) in pairs()
            .flat_map(|a| pairs().map(move |b| (a, b)))
            .step_by(7)
        {
            let unchanged = Unchanged::new(Moment(u64::MAX - 1));
            unchanged.note_write(0, 5);
            let moment = unchanged.vouch(Moment::default(), &[]);
            unchanged.note_write(between.start, between.end - between.start);
            let moment = unchanged.vouch(moment, from_ref(first));
            unchanged.vouch(moment, from_ref(second));
            unchanged.note_write(last.start, last.end - last.start);
            let has = |at: u64| {
                (first.contains(&at) && !between.contains(&at) || second.contains(&at))
                    && !last.contains(&at)
            };
            for at in 0..5 {
                assert_eq!(unchanged.contains(at, 1), has(at));
                assert_eq!(unchanged.contains(at, 2), has(at) && has(at + 1));
            }
        }
    }

    #[test]
    fn a_moment_that_is_too_old_or_of_another_opening_proves_nothing() {
        let unchanged = Unchanged::new(Moment(100));
        for foreign in [99, 101] {
            unchanged.vouch(Moment(foreign), from_ref(&(0..9)));
        }
        assert!(!unchanged.contains(0, 1));
        unchanged.note_write(0, 1);
        (0..RECENT_WRITES).for_each(|_| unchanged.note_write(5, 1));
        unchanged.vouch(Moment(100), from_ref(&(0..9)));
        assert!(!unchanged.contains(0, 1));
        unchanged.vouch(Moment(101), from_ref(&(0..9)));
        assert!(unchanged.contains(0, 5));
    }

    #[test]
    fn a_full_memory_keeps_its_longest_ranges() {
        let mut ranges = Ranges::from_iter([0..1, 2..9, 10..11, 12..15, 16..17]);
        limit(&mut ranges, 5);
        assert_eq!(ranges.len(), 5);
        limit(&mut ranges, 4);
        assert_eq!(ranges, Ranges::from_iter([2..9, 12..15]));
    }
}
