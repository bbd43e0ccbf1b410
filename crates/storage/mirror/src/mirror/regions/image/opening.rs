//! The image of a new volume, and of one whose logs were read.

use std::collections::BTreeMap;
use std::sync::Arc;

use block::BlockDevice;
use pool_config::VolumeRecord;
use pool_device::device::Device;
use uuid::Uuid;

use super::active::shift_of;
use super::crossed::trust_own_log;
use super::read_lists::adopt_lists;
use super::{Image, LogPlace, Member, Newest, PlexLog, State, new_member};
use crate::regions::log_page::{Kind, PAGES};
use crate::regions::merge::{LogPages, Merged, is_dirty_confirmed, merge, page_of};
use crate::regions::{Geometry, Regions};

/// A plex, with the place and the content of its log.
type ReadLog<D> = (Uuid, (Arc<Device<D>>, u64, LogPages));

impl<D: BlockDevice> Image<D> {
    /// An image in which nothing is dirty or stale. `logs` has the place of each plex's log, if that plex takes part.
    pub(in crate::mirror::regions) fn formatted(
        record: &VolumeRecord,
        geometry: Geometry,
        logs: Vec<Option<LogPlace<D>>>,
    ) -> Image<D> {
        let mut image = Image::new(geometry, shift_of(record.extent_bytes), 1);
        for (page, (plex, log)) in (1..).zip(record.plexes.iter().zip(logs)) {
            let mut member = new_member(
                plex.uuid,
                page,
                State::Detached,
                Regions::new(geometry.count, false),
                1,
            );
            if let Some((device, offset_bytes)) = log {
                member.log = Some(PlexLog::new(image.step(), device, offset_bytes));
                member.state = State::Attached;
            }
            image.members.push(member);
        }
        image
    }

    /// Merges the logs of the attached plexes. `troubles` says why the others could not be read. Also returns whether the logs
    /// are all intact and equal.
    pub(in crate::mirror::regions) fn from_logs(
        record: &VolumeRecord,
        geometry: Geometry,
        logs: &[ReadLog<D>],
        mut troubles: BTreeMap<Uuid, String>,
    ) -> (Image<D>, bool) {
        let pages: Vec<&LogPages> = logs.iter().map(|(_, (_, _, pages))| pages).collect();
        let Merged {
            mut sets,
            unproven,
            highest,
            uniform,
            ..
        } = merge(&pages, record, geometry);
        let dirty = sets
            .remove(&Kind::Dirty)
            .unwrap_or_else(|| Regions::new(geometry.count, true));
        let mut image = Image::new(geometry, None, highest);
        image.dirty.set = dirty;
        for plex in &record.plexes {
            let stale = sets
                .remove(&Kind::Stale(plex.uuid))
                .unwrap_or_else(|| Regions::new(geometry.count, true));
            let page = page_of(&pages, plex.uuid)
                .filter(|page| image.members.iter().all(|member| member.page != *page))
                .or_else(|| image.free_page())
                // A record has at most MAX_PLEXES plexes, so that a page is free.
                .unwrap_or(PAGES - 1);
            let mut member = new_member(plex.uuid, page, State::Detached, stale, highest);
            if let Some((_, (device, offset_bytes, pages))) =
                logs.iter().find(|(uuid, _)| *uuid == plex.uuid)
            {
                let id = image.step();
                let mut log = PlexLog::new(id, device.clone(), *offset_bytes);
                log.newest = Newest {
                    pages: pages.newest,
                    has_pages: true,
                    missed: pages.lists.as_ref().map(|lists| lists.newest_missed),
                    written: None,
                };
                // If all logs are equal, nothing needs to be written before the next change.
                log.durable = if uniform { highest } else { 0 };
                log.bad_blocks.clone_from(&pages.bad_blocks);
                member.log = Some(log);
                member.state = State::Attached;
            } else if let Some(trouble) = troubles.remove(&plex.uuid) {
                member.state = State::Leaving;
                member
                    .slot
                    .leaving
                    .store(true, std::sync::atomic::Ordering::SeqCst);
                member.trouble = Some(trouble);
            }
            image.members.push(member);
        }
        image.follow_overflow(record);
        let is_lent = logs.iter().any(|(_, (device, ..))| device.is_lent());
        let logs: Vec<_> = logs
            .iter()
            .map(|(plex, (.., pages))| (*plex, pages))
            .collect();
        trust_own_log(&mut image, &logs, record, geometry);
        trust_last_copies(&mut image, &unproven);
        add_what_one_log_has(&mut image, &logs, record, geometry, is_lent);
        let has_changed = trust_only_plex(&mut image);
        let are_lists_uniform = adopt_lists(&mut image, &pages, record);
        (image, uniform && !has_changed && are_lists_uniform)
    }

    /// Whether a log has blocks that must be written again.
    pub(in crate::mirror::regions) fn has_bad_blocks(&self) -> bool {
        self.members
            .iter()
            .flat_map(|it| &it.log)
            .any(|log| !log.bad_blocks.is_empty())
    }
}

/// Where a damaged log sector is the only reason that no attached plex is valid, this trusts the plexes that the sector
/// describes. There is no other data, and a single log cannot know more. Those regions become unsettled.
fn trust_last_copies<D>(image: &mut Image<D>, unproven: &BTreeMap<Kind, Regions>) {
    let nowhere = image.valid_nowhere();
    let attached = |member: &&mut Member<D>| member.state == State::Attached;
    for member in image.members.iter_mut().filter(attached) {
        let Some(unproven) = unproven.get(&Kind::Stale(member.slot.uuid)) else {
            continue;
        };
        for region in nowhere.iter().filter(|region| unproven.get(*region)) {
            member.stale.set.clear(region);
            member.slot.stale.clear(region);
            image.dirty.set.set(region);
        }
    }
}

/// Adds the dirty regions that only one of `logs` has, whichever log is newer. A damaged sector may have had any of its regions.
/// On a lent disk, they all count as dirty, and the plex with that sector is stale in them wherever another plex is valid.
/// With checksums, a write waits for all logs, so another log can confirm the remaining copy of the sector.
fn add_what_one_log_has<D>(
    image: &mut Image<D>,
    logs: &[(Uuid, &LogPages)],
    record: &VolumeRecord,
    geometry: Geometry,
    is_lent: bool,
) {
    let all = || Regions::new(geometry.count, true);
    let pages = Vec::from_iter(logs.iter().map(|(_, log)| *log));
    let uses_all_logs = record.has_checksum_areas() && !record.is_computing_checksums();
    for (plex, log) in logs {
        let mut own = merge(&[log], record, geometry);
        let mut dirty = own.sets.remove(&Kind::Dirty).unwrap_or_else(all);
        let mut damaged = own.unproven.remove(&Kind::Dirty).unwrap_or_else(all);
        if !is_lent || uses_all_logs && is_dirty_confirmed(log, &pages, geometry) {
            dirty.subtract(&damaged);
            damaged = Regions::new(geometry.count, false);
        }
        image.dirty.set.union(&dirty);
        let mut only_here = all();
        for other in image
            .members
            .iter()
            .filter(|it| it.slot.uuid != *plex && it.state == State::Attached)
        {
            let mut valid = all();
            valid.subtract(&other.stale.set);
            only_here.subtract(&valid);
        }
        damaged.subtract(&only_here);
        if let Some(member) = image.member(*plex) {
            member.stale.set.union(&damaged);
            member.slot.stale.union(&damaged);
        }
    }
}

/// A volume with one plex has no other data, so the regions that its log calls stale become unsettled. A recovery leaves such a
/// log when it continues with a copy that has missed writes. Returns whether there were any.
fn trust_only_plex<D>(image: &mut Image<D>) -> bool {
    let [only] = &mut image.members[..] else {
        return false;
    };
    if only.state != State::Attached || only.stale.set.is_empty() {
        return false;
    }
    image.dirty.set.union(&only.stale.set);
    only.stale.set = Regions::new(only.stale.set.count(), false);
    only.slot.stale.store(&only.stale.set);
    true
}
