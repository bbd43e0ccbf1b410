//! What stale plexes have missed.
//!
//! The stale bits decide which plex is valid. This set only decides how much of a stale region is copied. **In a stale region, a
//! plex differs from the valid ones only in the missed ranges, and in the [unconfirmed](super::unconfirmed) writes to the active
//! extents.** So a write needs no entry here until its extent leaves the log. Whatever else makes a region stale adds
//! all of that region.
//!
//! All plexes share the set. It forgets a region when no plex is stale there.

use std::ops::Range;

use super::Image;
use crate::regions::lists::{MISSED_UNIT_BYTES, make_fit};
use crate::regions::log_page::Kind;
use crate::regions::merge::{LogPages, Merged};
use crate::regions::{Geometry, Ranges, Regions};

/// The most runs in memory, which take about 20 MiB.
pub(super) const MOST_RUNS: usize = 1 << 19;
/// The list has room for these runs and one more for each active extent, which a clean stop adds at once.
const MANY_RUNS: usize = 1024;

/// The missed ranges.
#[derive(Clone, Default)]
pub(super) struct Missed {
    pub(super) exact: Ranges,
    /// What the log is to have. It includes `exact`, and fits into the missed list.
    pub(super) stored: Ranges,
    /// Gaps of `stored` were closed, so logs with an [overflow area](crate::regions::overflow) get `exact` too.
    pub(super) is_coarse: bool,
    /// The sequence number of the last change that the log needs.
    pub(super) sequence: u64,
}

impl<D> Image<D> {
    /// Adds ranges, and returns whether that changes the log.
    pub(super) fn add_missed(&mut self, ranges: impl IntoIterator<Item = Range<u64>>) -> bool {
        let mut has_changed = false;
        for range in ranges {
            let start = range.start - range.start % MISSED_UNIT_BYTES;
            has_changed |= self
                .missed
                .stored
                .insert(start..range.end.next_multiple_of(MISSED_UNIT_BYTES));
            has_changed |= self.missed.exact.insert(range) && self.missed.is_coarse;
        }
        if self.missed.exact.len() > MOST_RUNS {
            self.missed.exact.coarsen(MOST_RUNS / 8 * 7);
            has_changed = true;
        }
        if has_changed {
            self.store_missed();
        }
        has_changed
    }

    /// Has the missed list written again.
    pub(super) fn store_missed(&mut self) {
        self.fit_missed();
        self.missed.sequence = self.step();
    }

    /// Closes gaps until `stored` fits into the missed list. Returns whether it has closed any.
    fn fit_missed(&mut self) -> bool {
        let (stored, most) = (&mut self.missed.stored, self.active.share.listed_runs());
        let runs = stored.len();
        stored.coarsen(most);
        make_fit(stored);
        let has_closed = stored.len() < runs;
        self.missed.is_coarse |= has_closed;
        has_closed
    }

    /// Whether any plex is stale in the region, or is not durably valid yet.
    pub(in crate::mirror::regions) fn is_any_stale(&self, region: u32) -> bool {
        self.members
            .iter()
            .any(|it| it.stale.set.get(region) || it.slot.stale.get(region))
    }

    /// Forgets those of `regions` in which no plex is stale. The log may keep them, so it is written only after the last one.
    pub(super) fn forget_missed(&mut self, regions: impl IntoIterator<Item = u32>) {
        if self.missed.exact.is_empty() {
            return;
        }
        for region in regions {
            let bytes = self.active.geometry.bytes_of(region);
            if !self.is_any_stale(region) && self.missed.exact.remove(&bytes) {
                self.missed.stored.remove(&bytes);
            }
        }
        if self.missed.exact.is_empty() {
            self.missed = Missed::default();
            self.store_missed();
        } else if self.fit_missed() {
            // A removal has split a run.
            self.store_missed();
        }
    }

    /// Adds the parts of `ranges` that lie in stale regions, and returns whether that changes the log.
    pub(super) fn add_missed_where_stale(&mut self, ranges: &Ranges) -> bool {
        let geometry = self.active.geometry;
        let mut stale = Regions::new(geometry.count, false);
        for member in &self.members {
            stale.union(&member.stale.set);
        }
        self.add_missed(
            geometry
                .ranges_of(&stale)
                .flat_map(|bytes| ranges.within(&bytes)),
        )
    }
}

/// What one log knows to be missed in its stale set `kind`, apart from its active extents. `own` is the merge of only this log.
pub(super) fn missed_by(log: &LogPages, own: &Merged, kind: Kind, geometry: Geometry) -> Ranges {
    let listed = log.lists.as_ref().and_then(|lists| lists.missed.as_ref());
    match (own.sets.get(&kind), own.assumed.get(&kind).zip(listed)) {
        (None, _) => geometry
            .ranges_of(&Regions::new(geometry.count, true))
            .collect(),
        (Some(stale), None) => geometry.ranges_of(stale).collect(),
        (Some(_), Some((assumed, (_, listed)))) => {
            geometry.ranges_of(assumed).chain(listed.iter()).collect()
        }
    }
}

impl<D> Image<D> {
    /// The parts of a region in which its stale plexes may differ, in order. They may reach beyond the end of the volume. A write
    /// that is not among them has not chosen its plexes yet.
    pub(in crate::mirror::regions) fn missed_in(&self, region: u32) -> Vec<Range<u64>> {
        let bytes = self.geometry.bytes_of(region);
        let mut missed = Ranges::from_iter(self.missed.exact.within(&bytes));
        missed.extend(self.unconfirmed_in(&bytes));
        let mut runs = Vec::from_iter(missed.iter());
        // A short gap costs a disk less than another request.
        runs.dedup_by(|next, run| {
            let is_near = next.start - run.end < MISSED_UNIT_BYTES;
            run.end = if is_near { next.end } else { run.end };
            is_near
        });
        runs
    }

    /// Whether the missed ranges have outgrown the missed list, or may do so with the next sweep.
    pub(in crate::mirror::regions) fn needs_overflow(&self) -> bool {
        (self.missed.is_coarse || self.missed.stored.len() >= MANY_RUNS)
            && self.active.extent_shift.is_some()
    }
}
