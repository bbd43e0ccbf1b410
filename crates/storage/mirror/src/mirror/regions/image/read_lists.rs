//! What opening a volume, and the return of a plex, take from the [lists](crate::regions::lists) of the logs.

use pool_config::VolumeRecord;
use uuid::Uuid;

use super::active::shift_of;
use super::missed::missed_by;
use super::{Image, State};
use crate::mirror::checksums::probes::{Rule, keeps};
use crate::regions::lists::Lists;
use crate::regions::log_page::Kind;
use crate::regions::merge::{LogPages, merge};
use crate::regions::{EXTENT_BYTES, Geometry, Ranges, Regions};

/// Completes an image that has the merged pages of `logs`. An extent is active, and a range is missed, if any log says so.
/// Returns whether all logs have the resulting lists already.
pub(super) fn adopt_lists<D>(
    image: &mut Image<D>,
    logs: &[&LogPages],
    record: &VolumeRecord,
) -> bool {
    let geometry = image.active.geometry;
    let all = Vec::from_iter(logs.iter().filter_map(|log| log.lists.as_ref()));
    let mut is_uniform = true;
    if let Some(first) = all.first() {
        // A log keeps its lists even under an older record, or a later opening would trust outdated ones.
        let found = all.iter().find_map(|lists| lists.extent_shift);
        image.active.extent_shift = found.or(shift_of(record.extent_bytes.or(Some(EXTENT_BYTES))));
        (image.missed.sequence, image.missed.stored) = first.missed.clone().unwrap_or_default();
        let is_equal = |it: &&Lists| {
            // Exact ranges may not fit into the list, and an area that was unreadable may be readable later.
            it.exact.is_none()
                && !it.copies_differ
                && it.extents == first.extents
                && it.missed == first.missed
        };
        is_uniform = all.len() == logs.len() && first.missed.is_some() && all.iter().all(is_equal);
    }
    for bytes in geometry.ranges_of(&image.dirty.set.clone()) {
        image.adopt(bytes, false);
    }
    for bytes in all.iter().flat_map(|lists| lists.active()) {
        is_uniform &= image.adopt(bytes, true);
    }
    if image.members.iter().any(|it| !it.stale.set.is_empty()) {
        let mut missed = Ranges::default();
        if logs.is_empty() {
            missed.insert(0..geometry.end_bytes());
        }
        for log in logs {
            let own = merge(&[log], record, geometry);
            for plex in &record.plexes {
                missed.extend(missed_by(log, &own, Kind::Stale(plex.uuid), geometry).iter());
            }
        }
        is_uniform &= !image.add_missed_where_stale(&missed) || all.is_empty();
    } else if !image.missed.stored.is_empty() {
        image.missed.stored = Ranges::default();
        image.store_missed();
    }
    if !is_uniform {
        for log in image.members.iter_mut().filter_map(|it| it.log.as_mut()) {
            log.durable = 0;
        }
    }
    is_uniform
}

/// The regions and the ranges in which the log of a returning plex does not vouch for it.
pub(in crate::mirror::regions) fn own_losses(
    log: &LogPages,
    plex: Uuid,
    record: &VolumeRecord,
    geometry: Geometry,
) -> (Regions, Ranges) {
    let mut own = merge(&[log], record, geometry);
    let dirty = own.sets.remove(&Kind::Dirty);
    let mut regions = dirty.unwrap_or_else(|| Regions::new(geometry.count, true));
    let mut ranges = Ranges::from_iter(geometry.ranges_of(&regions));
    let region_of = |at: u64| (at >> geometry.region_shift).min(geometry.count.into()) as u32;
    let lists = log.lists.iter().filter(|_| keeps(Rule::OwnExtentsAtReturn));
    for bytes in lists.flat_map(Lists::active) {
        regions.set_range(region_of(bytes.start)..region_of(bytes.end - 1) + 1);
        ranges.insert(bytes);
    }
    // An attachment that a crash interrupted may have written only this log.
    if let Some(stale) = own.sets.get(&Kind::Stale(plex)) {
        regions.union(stale);
    }
    ranges.extend(missed_by(log, &own, Kind::Stale(plex), geometry).iter());
    (regions, ranges)
}

impl<D> Image<D> {
    /// Drops the active extents and the missed list from the log of a returning plex, if memory knows every write to that plex.
    /// It knows them more exactly than the log or a damaged page does.
    pub(in crate::mirror::regions) fn drop_known_writes(&self, plex: Uuid, log: &mut LogPages) {
        let member = self.members.iter().find(|it| it.slot.uuid == plex);
        let known_from = member.and_then(|it| it.known_from);
        if known_from.is_some_and(|sequence| log.highest() >= sequence) {
            log.drop_writes();
        }
    }

    /// A crash may have left an extent in the log without the stale bits that were written with it, and a write to an active
    /// extent marks nothing. Returns whether any were missing.
    pub(in crate::mirror::regions) fn make_dirty_stale_in_detached(&mut self) -> bool {
        let mut has_changed = false;
        for member in self
            .members
            .iter_mut()
            .filter(|it| it.state == State::Detached)
        {
            has_changed |= member.stale.set.union(&self.dirty.set);
            member.slot.stale.union(&self.dirty.set);
        }
        has_changed
    }
}
