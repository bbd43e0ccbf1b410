//! The bytes that wait for [settling](super::settle).

use std::ops::Range;

use block::BlockDevice;
use uuid::Uuid;

use super::copy::CHUNK_BYTES;
use super::{Ranges, RegionTracker};
use crate::mirror::Mirror;

/// The most runs of [`Unsettled::equal`], which take about 10 MiB. Beyond that, reads compare their blocks again.
const EQUAL_RUNS: usize = 1 << 18;

/// The unsettled bytes of a volume. All sets but `equal` and `unread` have whole chunks.
#[derive(Default)]
pub(super) struct Unsettled {
    /// The plexes may differ here.
    all: Ranges,
    /// The checksums may be older or newer than the data.
    in_doubt: Ranges,
    /// What `all` was when the volume was opened. Settling does not change it.
    at_opening: Ranges,
    /// The blocks of `all` that a guest's read has found equal on all plexes.
    equal: Ranges,
    /// The blocks of otherwise settled chunks that no plex could read.
    unread: Ranges,
    /// Plexes that read alike here may still differ after a power cut.
    unflushed: Ranges,
    /// The plexes that settling has flushed since the volume was opened.
    flushed: Vec<Uuid>,
}

pub(in crate::mirror) fn whole_chunks(range: &Range<u64>) -> Range<u64> {
    match range.is_empty() {
        true => 0..0,
        false => range.start / CHUNK_BYTES * CHUNK_BYTES..range.end.next_multiple_of(CHUNK_BYTES),
    }
}

fn touches(set: &Ranges, range: &Range<u64>) -> bool {
    set.within(range).next().is_some()
}

impl<D> RegionTracker<D> {
    /// Marks the chunks of a range as unsettled. The range must end within the volume.
    pub(crate) fn mark_unsettled(&self, bytes: &Range<u64>, is_in_doubt: bool) {
        let (chunks, mut state) = (whole_chunks(bytes), self.to_settle.lock());
        for region in self.regions_of(&chunks) {
            self.unsettled.set(region);
            if is_in_doubt {
                self.in_doubt.set(region);
            }
        }
        if is_in_doubt {
            state.in_doubt.insert(chunks.clone());
        }
        state.equal.remove(&chunks);
        state.all.insert(chunks);
    }

    /// Marks the chunks of a write as unsettled, because it has failed or may fail. The caller has locked its range.
    pub(crate) fn unsettle(&self, bytes: &Range<u64>) {
        self.to_settle.lock().unflushed.insert(whole_chunks(bytes));
        self.mark_unsettled(bytes, false);
    }

    /// Remembers the unsettled bytes for [`Mirror::was_dirty_at_opening`].
    pub(super) fn note_opened(&self) {
        let state = &mut *self.to_settle.lock();
        state.at_opening = state.all.clone();
    }

    /// Takes over what the tracker for another size has not settled.
    pub(super) fn inherit_unsettled(&self, old: &RegionTracker<D>, size_bytes: u64) {
        let (old, whole) = (old.to_settle.lock(), 0..size_bytes);
        self.to_settle.lock().at_opening = old.at_opening.clone();
        for range in old.all.within(&whole).chain(old.unread.within(&whole)) {
            self.mark_unsettled(&range, false);
        }
        for range in old.in_doubt.within(&whole) {
            self.mark_unsettled(&range, true);
        }
    }

    /// Whether the checksums of a range within one chunk are in doubt.
    pub(crate) fn is_in_doubt(&self, range: &Range<u64>) -> bool {
        self.in_doubt.any(self.regions_of(range)) && touches(&self.to_settle.lock().in_doubt, range)
    }

    /// The bytes whose checksums are in doubt.
    pub(crate) fn ranges_in_doubt(&self) -> Vec<Range<u64>> {
        self.to_settle.lock().in_doubt.iter().collect()
    }

    /// See [`crate::Mirror::is_settling`].
    pub(crate) fn is_settling(&self) -> bool {
        !self.to_settle.lock().all.is_empty()
    }

    /// Whether a range has chunks that settling has not tried to read.
    pub(super) fn is_settling_in(&self, range: &Range<u64>) -> bool {
        touches(&self.to_settle.lock().all, range)
    }

    /// Whether every block of a range is settled.
    pub(crate) fn is_settled(&self, range: &Range<u64>) -> bool {
        let state = self.to_settle.lock();
        !touches(&state.all, range) && !touches(&state.unread, range)
    }

    /// Whether a range can be read from any plex. Its chunks may still need settling.
    pub(crate) fn is_equal(&self, range: &Range<u64>) -> bool {
        let state = self.to_settle.lock();
        state.all.within(range).all(|it| state.equal.covers(&it)) && !touches(&state.unread, range)
    }

    /// Notes that some blocks of an unsettled chunk are durably equal on all plexes. The caller has locked them.
    pub(super) fn note_equal(&self, blocks: Range<u64>) {
        let equal = &mut self.to_settle.lock().equal;
        if equal.len() >= EQUAL_RUNS {
            *equal = Ranges::default();
        }
        equal.insert(blocks);
    }

    /// The parts of a range that lie in chunks with an unsettled block.
    pub(crate) fn unsettled_in(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let state = self.to_settle.lock();
        let unread = state.unread.within(range).map(|it| whole_chunks(&it));
        let all = Ranges::from_iter(state.all.within(range).chain(unread));
        all.within(range).collect()
    }

    /// The parts of a range that settling could not read.
    pub(super) fn unread_in(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        self.to_settle.lock().unread.within(range).collect()
    }

    /// Whether these plexes need a flush before a chunk is settled.
    pub(super) fn must_flush(&self, chunk: &Range<u64>, plexes: &[Uuid]) -> bool {
        let state = self.to_settle.lock();
        touches(&state.unflushed, chunk) || plexes.iter().any(|it| !state.flushed.contains(it))
    }

    /// Notes that settling has flushed these plexes.
    pub(super) fn note_flushed(&self, plexes: &[Uuid]) {
        let flushed = &mut self.to_settle.lock().flushed;
        flushed.retain(|it| !plexes.contains(it));
        flushed.extend(plexes);
    }

    /// Notes that some chunks are settled, except for their `unread` ranges. The caller has locked them.
    pub(crate) fn note_settled(&self, chunk: &Range<u64>, unread: Vec<Range<u64>>) {
        let (chunk, state) = (whole_chunks(chunk), &mut *self.to_settle.lock());
        for set in [
            &mut state.all,
            &mut state.equal,
            &mut state.in_doubt,
            &mut state.unread,
            &mut state.unflushed,
        ] {
            set.remove(&chunk);
        }
        state.unread.extend(unread);
        for region in self.regions_of(&chunk) {
            let bytes = self.bytes_of(region, u64::MAX);
            if !touches(&state.in_doubt, &bytes) {
                self.in_doubt.clear(region);
            }
            if !touches(&state.all, &bytes) && !touches(&state.unread, &bytes) {
                self.unsettled.clear(region);
            }
        }
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Bytes in which unacknowledged writes may have left the plexes different at the last crash.
    pub fn unsettled_bytes(&self) -> u64 {
        let Some(tracker) = self.tracker.load_full() else {
            return 0;
        };
        let whole = 0..self.size_bytes();
        let state = tracker.to_settle.lock();
        let mut unread = Ranges::from_iter(state.unread.within(&whole).map(|it| whole_chunks(&it)));
        let mut bytes = 0;
        for run in state.all.within(&whole) {
            unread.remove(&run);
            bytes += run.end - run.start;
        }
        bytes
            + unread
                .within(&whole)
                .map(|it| it.end - it.start)
                .sum::<u64>()
    }

    /// Whether settling has chunks left that it has not tried to read.
    pub fn is_settling(&self) -> bool {
        self.tracker.load_full().is_some_and(|it| it.is_settling())
    }

    /// Whether a part of a range was dirty when the volume was opened. If not, the last stop has interrupted no write there.
    pub fn was_dirty_at_opening(&self, range: &Range<u64>) -> bool {
        let tracker = self.tracker.load_full();
        tracker.is_some_and(|it| touches(&it.to_settle.lock().at_opening, range))
    }

    /// The exact bytes of [`Mirror::in_doubt`].
    pub fn ranges_in_doubt(&self) -> Vec<Range<u64>> {
        self.tracker
            .load_full()
            .map(|it| it.ranges_in_doubt())
            .unwrap_or_default()
    }
}
