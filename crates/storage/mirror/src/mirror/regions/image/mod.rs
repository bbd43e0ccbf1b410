//! The *image*: the content that the region log is to have.
//!
//! It does no I/O, and its fields are private. So it changes only through the methods in this folder, and a test build
//! [checks its rules](check) after each of them.

mod active;
mod ahead;
#[cfg(any(test, feature = "simulation"))]
mod check;
mod crossed;
mod last_copies;
mod members;
mod missed;
mod opening;
mod read_lists;
mod resize;
mod steps;
mod unconfirmed;
mod wide;

use std::ops::Range;
use std::sync::Arc;

use block::BlockDevice;
use pool_config::VolumeRecord;
use pool_device::device::Device;
use smallvec::SmallVec;
use uuid::Uuid;

use super::log_page::PAGES;
use super::overflow::Overflow;
use super::{ActiveBudget, Geometry, Regions, Slot};
use active::{Active, shift_of};
use missed::Missed;
use unconfirmed::Unconfirmed;

pub use active::EXTENT_BYTES;
pub(super) use active::{Begun, Chosen};
pub use members::DetachError;
pub(super) use read_lists::own_losses;
pub(super) use steps::{Turn, Write};
pub(super) use unconfirmed::Ticket;

/// The device of a log extent, and its first byte there.
pub(super) type LogPlace<D> = (Arc<Device<D>>, u64);

/// A set of regions, as it is to be written to the log.
#[derive(Clone)]
struct Page {
    set: Regions,
    /// The sequence number of its last change.
    sequence: u64,
}

/// The state of a plex in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// It takes part, and its log is written.
    Attached,
    /// Its log is written, but operations may still run without it, so every written region becomes stale on it. The number is
    /// that of the layout that adds it, once that is published.
    Joining(Option<u64>),
    /// It is being detached. Its log is no longer written, and every written region becomes stale on it. Operations that failed
    /// on it wait until the layout without it is published.
    Leaving,
    /// It takes no part. Every written region becomes stale on it.
    Detached,
    /// As `Detached`, and removed from the record by the layout with this number.
    Gone(u64),
}

/// Where a plex's region log is.
struct PlexLog<D> {
    /// Changes with each attachment.
    id: u64,
    device: Arc<Device<D>>,
    /// The incarnation in which its pages were written. A flush of another one does not cover them.
    incarnation: u64,
    /// First byte of the plex's log extent on the device.
    offset_bytes: u64,
    overflow: Option<Overflow>,
    /// Every change up to this one is durable here.
    durable: u64,
    /// A write of this log is in progress.
    writing: bool,
    /// The last write was abandoned. It could land over a later write to the same copies, so none starts until the device has
    /// ended it.
    is_abandoned: bool,
    newest: Newest,
    /// The offsets in the log extent of blocks that are unreadable or damaged, until they are written again.
    bad_blocks: Vec<u64>,
}

/// Which copies in a log are the newest.
#[derive(Clone, Copy, Default)]
struct Newest {
    pages: [u8; PAGES],
    /// The log has pages. It has none just after it was formatted.
    has_pages: bool,
    /// That of the missed list. `None` if the log has no lists yet.
    missed: Option<u8>,
    /// The highest sequence number in the log, if it was written since the volume was opened.
    written: Option<u64>,
}

impl<D: BlockDevice> PlexLog<D> {
    fn new(id: u64, device: Arc<Device<D>>, offset_bytes: u64) -> PlexLog<D> {
        PlexLog {
            id,
            incarnation: device.incarnation(),
            device,
            offset_bytes,
            overflow: None,
            durable: 0,
            writing: false,
            is_abandoned: false,
            newest: Newest::default(),
            bad_blocks: Vec::new(),
        }
    }
}

/// A plex.
struct Member<D> {
    slot: Arc<Slot>,
    /// Its page: 1 to `MAX_PLEXES`.
    page: usize,
    state: State,
    stale: Page,
    /// `None` for one that takes no part.
    log: Option<PlexLog<D>>,
    /// If its log has reached this sequence number, it says nothing about the plex's writes that memory does not know better.
    known_from: Option<u64>,
    /// Why it must be detached before the volume is served.
    trouble: Option<String>,
}

impl<D> Member<D> {
    /// Whether the log is written to it.
    fn is_logged(&self) -> bool {
        matches!(self.state, State::Attached | State::Joining(_))
    }

    /// Whether a write makes its regions stale on this plex.
    fn misses_writes(&self) -> bool {
        self.state != State::Attached
    }
}

fn new_member<D>(
    uuid: Uuid,
    page: usize,
    state: State,
    stale: Regions,
    sequence: u64,
) -> Member<D> {
    Member {
        slot: Arc::new(Slot::new(uuid, &stale)),
        page,
        state,
        stale: Page {
            set: stale,
            sequence,
        },
        log: None,
        known_from: None,
        trouble: None,
    }
}

/// The content that the log is to have.
pub(in crate::mirror) struct Image<D> {
    geometry: Geometry,
    /// The sequence number of the last change.
    sequence: u64,
    /// The regions that have an active extent.
    dirty: Page,
    active: Active,
    unconfirmed: Unconfirmed,
    missed: Missed,
    members: Vec<Member<D>>,
}

impl<D> Image<D> {
    /// An image without plexes, in which nothing is dirty.
    fn new(geometry: Geometry, extent_shift: Option<u8>, sequence: u64) -> Image<D> {
        let active = Active::new(geometry, extent_shift, sequence);
        Image {
            geometry,
            sequence,
            dirty: active.whole.clone(),
            active,
            unconfirmed: Unconfirmed::default(),
            missed: Missed::default(),
            members: Vec::new(),
        }
    }

    /// Makes a change. Only a test build checks it.
    #[cfg(not(any(test, feature = "simulation")))]
    pub(super) fn checked<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        change(self)
    }

    fn member(&mut self, plex: Uuid) -> Option<&mut Member<D>> {
        self.members
            .iter_mut()
            .find(|member| member.slot.uuid == plex)
    }

    fn free_page(&self) -> Option<usize> {
        (1..PAGES).find(|page| self.members.iter().all(|member| member.page != *page))
    }

    /// Takes the sequence number for a new change.
    fn step(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    /// Marks every page for rewriting, and returns the change.
    pub(in crate::mirror) fn touch_all(&mut self) -> u64 {
        let sequence = self.step();
        self.dirty.sequence = sequence;
        self.active.whole.sequence = sequence;
        self.active.listed_sequences.fill(sequence);
        for member in &mut self.members {
            member.stale.sequence = sequence;
        }
        sequence
    }

    /// The same, and the missed list too.
    pub(super) fn touch_with_lists(&mut self) -> u64 {
        self.store_missed();
        self.touch_all()
    }

    /// Follows a committed record, and joins the pool's budget. If the record allows lists, each log gets them with its next
    /// write.
    pub(super) fn follow(&mut self, record: &VolumeRecord, budget: &Arc<ActiveBudget>) {
        self.active.share.move_to(budget);
        self.active.widen_adopted();
        if self.unconfirmed.run.is_none() {
            self.unconfirmed.run = self.active.share.next_run(record.uuid, false);
        }
        if self.follow_overflow(record) {
            self.store_missed();
        }
        if self.active.extent_shift.is_none() && record.extent_bytes.is_some() {
            self.active.extent_shift = shift_of(record.extent_bytes);
            self.touch_with_lists();
        }
    }

    /// Gives each log the area that the record has for it. Returns whether any has changed.
    fn follow_overflow(&mut self, record: &VolumeRecord) -> bool {
        let mut has_changed = false;
        for plex in &record.plexes {
            if let Some(log) = self.member(plex.uuid).and_then(|it| it.log.as_mut()) {
                let area = Overflow::of(plex);
                has_changed |= std::mem::replace(&mut log.overflow, area) != area;
            }
        }
        has_changed
    }

    /// Where the log of a plex is, while it is written.
    pub(super) fn log_place(&self, plex: Uuid) -> Option<LogPlace<D>> {
        let log = self
            .members
            .iter()
            .find(|it| it.slot.uuid == plex)?
            .log
            .as_ref()?;
        Some((log.device.clone(), log.offset_bytes))
    }

    /// The state of a plex; `None` for an unknown one.
    pub(super) fn slot(&self, plex: Uuid) -> Option<Arc<Slot>> {
        self.members
            .iter()
            .find(|member| member.slot.uuid == plex)
            .map(|member| member.slot.clone())
    }

    /// Whether each of these regions has an active extent.
    pub(super) fn is_dirty(&self, mut regions: Range<u32>) -> bool {
        regions.all(|region| self.dirty.set.get(region))
    }

    /// The dirty regions of the image.
    pub(super) fn dirty(&self) -> Regions {
        self.dirty.set.clone()
    }

    /// The stale regions of a plex in the image; `None` for an unknown plex.
    pub(super) fn stale(&self, plex: Uuid) -> Option<Regions> {
        self.members
            .iter()
            .find(|member| member.slot.uuid == plex)
            .map(|member| member.stale.set.clone())
    }

    /// Whether log entries still go to the plex.
    pub(super) fn is_logged(&self, plex: Uuid) -> bool {
        self.members
            .iter()
            .any(|member| member.slot.uuid == plex && member.is_logged())
    }

    /// Whether the plex is durably stale in all these regions, and neither leaving nor about to become valid. If so, a write
    /// that it missed does no harm, and this stops the filling of these regions.
    ///
    /// This holds the image's mutex, as [`Self::clear_stale`] does. So a plex that has failed either loses its copying mark
    /// before that check, or counts as valid from that check on.
    pub(super) fn give_up_if_stale(&self, plex: Uuid, regions: Range<u32>) -> bool {
        let Some(member) = self.members.iter().find(|member| member.slot.uuid == plex) else {
            return true;
        };
        let slot = &member.slot;
        if slot.is_leaving() || regions.is_empty() {
            return false;
        }
        let stale = regions.clone().all(|region| {
            member.stale.set.get(region) && !slot.maybe_valid.get(region) && slot.stale.get(region)
        });
        if stale {
            for region in regions {
                slot.copying.clear(region);
            }
        }
        stale
    }

    /// Whether the plex has valid data in all of these regions, or is about to: see [`Self::clear_stale`].
    pub(super) fn is_trusted(&self, plex: Uuid, mut regions: Range<u32>) -> bool {
        let member = self.members.iter().find(|member| member.slot.uuid == plex);
        member.is_some_and(|member| {
            !member.slot.is_leaving() && regions.all(|region| !member.stale.set.get(region))
        })
    }

    /// The plexes whose logs are written.
    pub(super) fn logged(&self) -> SmallVec<[Uuid; 2]> {
        self.members
            .iter()
            .filter(|member| member.is_logged())
            .map(|member| member.slot.uuid)
            .collect()
    }

    /// Whether some plex is not fully attached, so that it misses writes.
    pub(super) fn has_absent_plex(&self) -> bool {
        self.members.iter().any(Member::misses_writes)
    }

    /// The last change.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Whether the plex is attached, joining or leaving.
    pub(super) fn is_member(&self, plex: Uuid) -> bool {
        self.members.iter().any(|member| {
            member.slot.uuid == plex && !matches!(member.state, State::Detached | State::Gone(_))
        })
    }

    /// Whether the plex may not receive every write yet.
    pub(super) fn is_joining(&self, plex: Uuid) -> bool {
        self.members
            .iter()
            .any(|member| member.slot.uuid == plex && matches!(member.state, State::Joining(_)))
    }

    /// The plexes that must be detached before the volume is served, each with the reason.
    pub(super) fn to_detach(&self) -> Vec<(Uuid, String)> {
        self.members
            .iter()
            .filter_map(|member| Some((member.slot.uuid, member.trouble.clone()?)))
            .collect()
    }

    /// Whether there are just two plexes, both logs have all stale bits, and the log of `local` has all changes up to `sequence`.
    pub(super) fn is_local_log_enough(&self, local: Uuid, sequence: u64) -> bool {
        let [one, other] = &self.members[..] else {
            return false;
        };
        let stale = one.stale.sequence.max(other.stale.sequence);
        [one, other].into_iter().all(|member| {
            let needed = if member.slot.uuid == local {
                stale.max(sequence)
            } else {
                stale
            };
            member.state == State::Attached
                && member.log.as_ref().is_some_and(|log| log.durable >= needed)
        })
    }
}
