//! The window: where damage may pass unnoticed.
//!
//! A block is in the window in these cases:
//!
//! - Its region was dirty at an opening, and is not settled yet. A block that the new server remembers from its time as a standby
//!   is excepted, whether it was written or not.
//! - Its volume, store or slab has no checksums, or is computing them. A block whose copies differed then stays in the window
//!   until the volume has all checksums.
//! - Its range was reported as unprotected, and the volume does not have all checksums again.
//! - No current copy could read it in one of those cases, and a copy still has that bad sector.

use std::ops::Range;
use std::time::Duration;

use pool_config::VolumeRecord;

use super::{Auditor, Target};
use crate::Served;
use crate::ledger::{Cause, Wound};

/// A read that began before its block entered the window may still be under way for so long.
const LONGEST_READ: Duration = Duration::from_secs(15);

/// The part of a volume that is in the window, besides the ranges that were reported.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Window {
    is_everything: bool,
    in_doubt: Vec<Range<u64>>,
}

impl Window {
    fn of(volume: &dyn Served, record: &VolumeRecord) -> Window {
        Window {
            is_everything: !record.has_checksum_areas() || record.is_computing_checksums(),
            in_doubt: volume.in_doubt(),
        }
    }
}

impl Auditor {
    fn window_has(
        &self,
        window: &Window,
        volume: &dyn Served,
        record: &VolumeRecord,
        at: u64,
    ) -> bool {
        window.is_everything
            || window.in_doubt.iter().any(|it| it.contains(&at))
                && !self.is_remembered(volume, record, at)
    }

    /// Whether the active server has a current copy of a block, and knows its checksum from its time as a standby.
    fn is_remembered(&self, volume: &dyn Served, record: &VolumeRecord, at: u64) -> bool {
        let region = (at / record.region_bytes) as u32;
        let current = record
            .plexes
            .iter()
            .filter(|it| it.is_attached() && volume.is_current(it.uuid, region));
        current
            .filter_map(|plex| self.data_spot(plex, at))
            .any(|(disk, at)| !self.world.is_dead(disk) && self.scene.is_remembered(disk, at))
    }

    /// Notes that a pool was just opened. The opening itself may have settled some of the dirty regions.
    pub fn note_opening(&self) {
        for volume in self.scene.volumes() {
            let (record, active) = (volume.record(), volume.active());
            // The crash has come between the commit that attached a copy and the change in memory.
            if !record
                .attachments()
                .is_subset(&self.ledger.borrow().attachments)
            {
                let lacking = &mut self.ledger.borrow_mut().without_directory_at_crash;
                lacking.insert(record.uuid);
            }
            self.expose(&record, |at| {
                active.iter().any(|it| it.contains(&at))
                    && !self.is_remembered(&*volume, &record, at)
            });
        }
        self.windows.borrow_mut().clear();
        self.expose_all();
    }

    pub(super) fn is_in_window(&self, volume: &dyn Served, record: &VolumeRecord, at: u64) -> bool {
        let ledger = self.ledger.borrow();
        let is_reported = ledger
            .unprotected
            .iter()
            .chain(&ledger.unprotected_at_crash)
            .any(|(uuid, range)| *uuid == record.uuid && range.contains(&at));
        // Copies that differed while checksums were computed have got none.
        let is_left_out = ledger
            .at((record.uuid, at))
            .iter()
            .any(|wound| wound.is_exposed)
            && !volume.has_all_checksums();
        let mut spots = record.plexes.iter().filter_map(|it| self.data_spot(it, at));
        let was_never_read = ledger.without_checksum.contains(&(record.uuid, at))
            && spots.any(|it| self.is_unreadable(it));
        is_reported
            || is_left_out
            || was_never_read
            || self.window_has(&Window::of(volume, record), volume, record, at)
    }

    /// Notes a block in the window that no current copy can read. Settling reports it only after its region has left the window.
    pub(super) fn note_failed_read(&self, target: &Target, at: u64) {
        let (volume, record) = (&*target.volume, &target.record);
        let mut copies = self.current_copies(volume, record, at);
        if copies.all(|it| self.is_unreadable(it)) && self.is_in_window(volume, record, at) {
            let without_checksum = &mut self.ledger.borrow_mut().without_checksum;
            without_checksum.insert((record.uuid, at));
        }
    }

    /// Exposes the wounds of the volumes whose window has changed.
    pub(super) fn expose_all(&self) {
        if self.faults.is_none() {
            return;
        }
        for volume in self.scene.volumes() {
            let record = volume.record();
            (self.ledger.borrow_mut().attachments).extend(record.attachments());
            match volume.lacks_directory() {
                true => self
                    .ledger
                    .borrow_mut()
                    .without_directory
                    .insert(record.uuid),
                false => self
                    .ledger
                    .borrow_mut()
                    .without_directory
                    .remove(&record.uuid),
            };
            let window = Window::of(&*volume, &record);
            // A block that is in doubt enters the window when it is written.
            if !window.in_doubt.is_empty()
                || self.windows.borrow().get(&record.uuid) != Some(&window)
            {
                self.expose(&record, |at| {
                    self.window_has(&window, &*volume, &record, at)
                });
                self.windows.borrow_mut().insert(record.uuid, window);
            }
            let is_reported = self
                .ledger
                .borrow()
                .unprotected
                .iter()
                .any(|(uuid, _)| *uuid == record.uuid);
            if is_reported && volume.has_all_checksums() {
                self.ledger
                    .borrow_mut()
                    .unprotected
                    .retain(|(uuid, _)| *uuid != record.uuid);
            }
        }
    }

    /// Exposes the wounds of a volume that are in the window, and that one of its copies has.
    pub(super) fn expose(&self, record: &VolumeRecord, is_in_window: impl Fn(u64) -> bool) {
        let ledger = &mut *self.ledger.borrow_mut();
        let blocks = ledger
            .wounds
            .range_mut((record.uuid, 0)..(record.uuid, u64::MAX));
        for ((_, at), wounds) in blocks.filter(|((_, at), _)| is_in_window(*at)) {
            let is_silent = |wound: &&mut Wound| wound.cause != Cause::Unreadable;
            for wound in wounds
                .iter_mut()
                .filter(is_silent)
                .filter(|it| !it.is_exposed)
            {
                let mut spots = record
                    .plexes
                    .iter()
                    .filter_map(|plex| self.data_spot(plex, *at));
                wound.is_exposed = spots.any(|spot| {
                    self.was_damaged_within(spot, LONGEST_READ) || wound.is_in(&self.held(spot))
                });
                if wound.is_exposed {
                    ledger.replacements.take();
                    self.scene.trace(format_args!(
                        "the damage at {at} of {} is exposed",
                        record.name
                    ));
                }
            }
        }
    }
}
