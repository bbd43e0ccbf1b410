//! Which writes bring a plex's log up to date, and who makes them.

use std::sync::Arc;

use block::{BlockDevice, aligned_buffer};
use bytes::Bytes;
use pool_device::device::Device;
use uuid::Uuid;

use super::{Image, Newest};
use crate::regions::lists::{
    LISTS_OFFSET, MISSED_LIST_BYTES, active_offset, encode_active, encode_missed, missed_offset,
};
use crate::regions::log_page::{self, Kind, LOG_OFFSET, PAGE_BYTES, page_offset};
use crate::regions::overflow::Overflow;

/// The next step of a caller that needs a change to be durable.
pub(in crate::mirror::regions) enum Turn<D> {
    Done,
    Wait,
    /// Wait until the device has ended its abandoned operations.
    WaitFor(Arc<Device<D>>),
    Lead(Write<D>),
}

/// Writes at offsets in a log extent. Each step is durable before the next one begins. Usually only one has any.
type Steps = [Vec<(u64, Bytes)>; 3];

/// Pages to be written to one plex's log.
pub(in crate::mirror::regions) struct Write<D> {
    plex: Uuid,
    /// `PlexLog::id`.
    id: u64,
    pub(in crate::mirror::regions) device: Arc<Device<D>>,
    pub(in crate::mirror::regions) incarnation: u64,
    pub(in crate::mirror::regions) offset_bytes: u64,
    overflow: Option<Overflow>,
    /// Writes of the overflow area, at offsets on the device. They are durable before the steps begin.
    pub(in crate::mirror::regions) exact: Vec<(u64, Bytes)>,
    pub(in crate::mirror::regions) steps: Steps,
    /// The state of the log afterwards.
    newest: Newest,
    /// The pages contain every change up to this one.
    sequence: u64,
}

impl<D> Write<D> {
    /// Whether it writes the block at this offset of the log extent.
    fn covers(&self, block: u64) -> bool {
        let mut writes = self.steps.iter().flatten();
        writes.any(|(at, bytes)| (*at..at + bytes.len() as u64).contains(&block))
    }
}

impl<D: BlockDevice> Image<D> {
    /// What a caller does next, if it needs the change `sequence` in the log of `plex`.
    pub(in crate::mirror::regions) fn turn(
        &mut self,
        volume: Uuid,
        plex: Uuid,
        sequence: u64,
        writes_dirty_twice: bool,
    ) -> Turn<D> {
        let up_to = self.sequence;
        let Some(member) = self
            .members
            .iter_mut()
            .find(|member| member.slot.uuid == plex)
        else {
            return Turn::Done;
        };
        if !member.is_logged() {
            return Turn::Done;
        }
        let Some(log) = &mut member.log else {
            return Turn::Done;
        };
        if log.durable >= sequence {
            return Turn::Done;
        }
        if log.writing && !log.is_abandoned {
            return Turn::Wait;
        }
        if log.is_abandoned && log.device.abandoned() > 0 {
            return Turn::WaitFor(log.device.clone());
        }
        log.is_abandoned = false;
        log.writing = true;
        let durable = log.durable;
        let mut write = Write {
            plex,
            id: log.id,
            device: log.device.clone(),
            incarnation: log.incarnation,
            offset_bytes: log.offset_bytes,
            overflow: log.overflow,
            exact: Vec::new(),
            steps: Steps::default(),
            newest: log.newest,
            sequence: up_to,
        };
        let bad_blocks = log.bad_blocks.clone();
        let pages = self.pages(volume, durable, writes_dirty_twice, &mut write.newest);
        write.steps = self.steps(volume, durable, pages, &mut write);
        self.erase_unused(&bad_blocks, &mut write);
        Turn::Lead(write)
    }

    /// Ends the write of a [`Turn::Lead`]. `done` says whether it has succeeded, and is `None` if it was abandoned.
    pub(in crate::mirror::regions) fn end_turn(
        &mut self,
        write: &Write<D>,
        done: Option<bool>,
        has_stored_missed: bool,
    ) {
        let log = self
            .member(write.plex)
            .and_then(|member| member.log.as_mut());
        // If the plex was reattached meanwhile, it has another log.
        if let Some(log) = log
            && log.id == write.id
        {
            log.writing = done.is_none();
            log.is_abandoned = done.is_none();
            if done == Some(true) {
                log.durable = log.durable.max(write.sequence);
                log.newest = write.newest;
                log.bad_blocks.retain(|at| !write.covers(*at));
            } else if has_stored_missed {
                // A page that relies on the new list may have landed, so the next attempt must not overwrite that list.
                log.newest.missed = log.newest.missed.and(write.newest.missed);
            }
        }
    }

    /// Notes the bad blocks of a plex's log. Two rounds of [`Image::touch_with_lists`] write all of them again.
    pub(in crate::mirror::regions) fn note_bad_blocks(&mut self, plex: Uuid, blocks: &[u64]) {
        if let Some(log) = self.member(plex).and_then(|it| it.log.as_mut()) {
            log.bad_blocks = blocks.to_vec();
        }
    }

    /// Adds zeroes for the bad blocks that no page or list needs.
    fn erase_unused(&self, bad_blocks: &[u64], write: &mut Write<D>) {
        for &at in bad_blocks {
            let is_unused = if at < LISTS_OFFSET {
                let page = (at - LOG_OFFSET) as usize / (2 * PAGE_BYTES);
                page != 0 && self.members.iter().all(|it| it.page != page)
            } else {
                // A missed list that is being written may end before the block.
                let has_block = |start: u64| {
                    write.covers(start) && (start..start + MISSED_LIST_BYTES as u64).contains(&at)
                };
                self.active.extent_shift.is_none()
                    || [0, 1].map(missed_offset).into_iter().any(has_block)
            };
            if is_unused && !write.covers(at) {
                write.steps[1].push((at, aligned_buffer(PAGE_BYTES).freeze()));
            }
        }
    }

    /// The writes for all changes after `durable`.
    fn steps(
        &self,
        volume: Uuid,
        durable: u64,
        pages: Vec<(u64, Bytes)>,
        write: &mut Write<D>,
    ) -> Steps {
        let newest = &mut write.newest;
        let mut steps = [Vec::new(), pages, Vec::new()];
        let (active, missed) = (&self.active, &self.missed);
        let Some(extent_shift) = active.extent_shift else {
            return steps;
        };
        let step_of_list = match (newest.missed, durable) {
            // The pages say that the log has lists.
            (None, _) => 0,
            // Opening may have moved extents from the list into the page of dirty regions.
            (_, 0) => 2,
            _ => 1,
        };
        let writes_missed = newest.missed.is_none() || missed.sequence > durable;
        if writes_missed {
            // It comes before an extent leaves the log, and before a region becomes stale without a write.
            let copy = newest.missed.map_or(0, |copy| 1 - copy);
            let area = write.overflow.filter(|_| missed.is_coarse);
            let (reference, exact) = area.and_then(|it| it.encode(copy, &missed.exact)).unzip();
            write.exact = exact.unwrap_or_default();
            steps[0].push((
                missed_offset(copy),
                encode_missed(volume, missed.sequence, &missed.stored, reference),
            ));
            newest.missed = Some(copy);
        }
        // Each sector names the missed list that it relies on.
        let has_changed = |sequence: &u64| writes_missed || *sequence > durable;
        if let Some(first) = active.listed_sequences.iter().position(has_changed)
            && let Some(last) = active.listed_sequences.iter().rposition(has_changed)
        {
            let list = encode_active(
                volume,
                self.sequence,
                missed.sequence,
                extent_shift,
                &active.listed,
            );
            newest.written = Some(self.sequence);
            let changed = first * PAGE_BYTES..(last + 1) * PAGE_BYTES;
            let write_of = |copy| {
                (
                    active_offset(copy) + changed.start as u64,
                    list.slice(changed.clone()),
                )
            };
            steps[step_of_list].extend([0, 1].map(write_of));
        }
        steps
    }

    /// The writes of the pages that changed after `durable`.
    fn pages(
        &self,
        volume: Uuid,
        durable: u64,
        writes_dirty_twice: bool,
        newest: &mut Newest,
    ) -> Vec<(u64, Bytes)> {
        let stale = self
            .members
            .iter()
            .map(|member| (member.page, Kind::Stale(member.slot.uuid), &member.stale));
        let sets = std::iter::once((0, Kind::Dirty, &self.active.whole)).chain(stale);
        let (has_lists, mut writes) = (self.active.extent_shift.is_some(), Vec::new());
        for (number, kind, page) in sets.filter(|(_, _, page)| page.sequence > durable) {
            let bytes = log_page::encode(
                volume,
                kind,
                page.sequence,
                self.geometry,
                &page.set,
                has_lists,
            );
            newest.written = newest.written.max(Some(page.sequence));
            let copy = &mut newest.pages[number];
            // The first write of a log may change its geometry, and must leave one copy with the old one.
            // A new log gets both copies, so that one bad block cannot take a whole page.
            if !newest.has_pages || kind == Kind::Dirty && durable > 0 && writes_dirty_twice {
                writes.push((page_offset(number, *copy), bytes.clone()));
            }
            *copy = 1 - *copy;
            writes.push((page_offset(number, *copy), bytes));
        }
        newest.has_pages = true;
        writes
    }
}
