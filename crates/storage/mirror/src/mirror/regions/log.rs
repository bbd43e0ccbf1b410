//! The content of the region log in memory, and how it is made durable.
//!
//! Every change of the image gets the next sequence number. One caller at a time writes a plex's log. The others wait, and the
//! next one writes all changes made meanwhile, so many changes share a write and a flush. Each page has two copies, and a write
//! goes to the older one.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use uuid::Uuid;

use super::active::Active;
use super::lists::{active_offset, encode_active, encode_missed, missed_offset};
use super::log_page::{self, Geometry, Kind, LOG_OFFSET, PAGE_BYTES, PAGES};
use super::missed::Missed;
use super::overflow::Overflow;
use super::{RegionTracker, Regions, Slot};
use crate::mirror::HANG_LIMIT;
use block::BlockDevice;
use pool_device::device::Device;
use pool_device::error::VolumeError;

/// A set of regions, as it is to be written to the log.
#[derive(Clone)]
pub(super) struct Page {
    pub(super) set: Regions,
    /// The sequence number of its last change.
    pub(super) sequence: u64,
}

/// How often a device is polled for the end of its abandoned operations.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The state of a plex in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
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
pub(super) struct PlexLog<D> {
    /// Changes with each attachment.
    id: u64,
    pub(super) device: Arc<Device<D>>,
    /// The incarnation in which its pages were written. A flush of another one does not cover them.
    pub(super) incarnation: u64,
    /// First byte of the plex's log extent on the device.
    pub(super) offset_bytes: u64,
    pub(super) overflow: Option<Overflow>,
    /// Every change up to this one is durable here.
    pub(super) durable: u64,
    /// A write of this log is in progress.
    writing: bool,
    /// The last write was abandoned. It could land over a later write to the same copies, so none starts until the device has
    /// ended it.
    pub(super) is_abandoned: bool,
    pub(super) newest: Newest,
}

/// Which copies in a log are the newest.
#[derive(Clone, Copy, Default)]
pub(super) struct Newest {
    pub(super) pages: [u8; PAGES],
    /// That of the missed list. `None` if the log has no lists yet.
    pub(super) missed: Option<u8>,
    /// The sequence number of the active list, if it was written since the volume was opened.
    pub(super) active: Option<u64>,
}

impl<D: BlockDevice> PlexLog<D> {
    pub(super) fn new(id: u64, device: Arc<Device<D>>, offset_bytes: u64) -> PlexLog<D> {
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
        }
    }
}

/// A plex.
pub(super) struct Member<D> {
    pub(super) slot: Arc<Slot>,
    /// Its page: 1 to `MAX_PLEXES`.
    pub(super) page: usize,
    pub(super) state: State,
    pub(super) stale: Page,
    /// `None` for one that takes no part.
    pub(super) log: Option<PlexLog<D>>,
    /// [`Newest::active`] when it was detached. Lists that are at least as new say nothing that memory does not know better.
    pub(super) left_at: Option<u64>,
    /// Why it must be detached before the volume is served.
    pub(super) trouble: Option<String>,
}

impl<D> Member<D> {
    /// Whether the log is written to it.
    pub(super) fn is_logged(&self) -> bool {
        matches!(self.state, State::Attached | State::Joining(_))
    }

    /// Whether a write makes its regions stale on this plex.
    pub(super) fn misses_writes(&self) -> bool {
        self.state != State::Attached
    }
}

/// The content that the log is to have.
pub(super) struct Image<D> {
    /// The sequence number of the last change.
    pub(super) sequence: u64,
    /// The regions that have an active extent.
    pub(super) dirty: Page,
    pub(super) active: Active,
    pub(super) missed: Missed,
    pub(super) members: Vec<Member<D>>,
}

impl<D> Image<D> {
    /// An image without plexes, in which nothing is dirty.
    pub(super) fn new(geometry: Geometry, extent_shift: Option<u8>, sequence: u64) -> Image<D> {
        let active = Active::new(geometry, extent_shift, sequence);
        Image {
            sequence,
            dirty: active.whole.clone(),
            active,
            missed: Missed::default(),
            members: Vec::new(),
        }
    }

    pub(super) fn member(&mut self, plex: Uuid) -> Option<&mut Member<D>> {
        self.members
            .iter_mut()
            .find(|member| member.slot.uuid == plex)
    }

    /// Takes the sequence number for a new change.
    pub(super) fn step(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    /// Marks every page for rewriting.
    pub(super) fn touch_all(&mut self) -> u64 {
        let sequence = self.step();
        self.dirty.sequence = sequence;
        self.active.whole.sequence = sequence;
        self.active.listed_sequence = sequence;
        for member in &mut self.members {
            member.stale.sequence = sequence;
        }
        sequence
    }
}

/// The next step of a caller that needs a change to be durable.
enum Turn<D> {
    Done,
    Wait,
    /// Wait until the device has ended its abandoned operations.
    WaitFor(Arc<Device<D>>),
    Lead(Write<D>),
}

/// Writes at offsets in a log extent. Each step is durable before the next one begins. Usually only one has any.
type Steps = [Vec<(u64, Bytes)>; 3];

/// Pages to be written to one plex's log.
struct Write<D> {
    plex: Uuid,
    /// [`PlexLog::id`].
    id: u64,
    device: Arc<Device<D>>,
    incarnation: u64,
    offset_bytes: u64,
    overflow: Option<Overflow>,
    /// Writes of the overflow area, at offsets on the device. They are durable before the steps begin.
    exact: Vec<(u64, Bytes)>,
    steps: Steps,
    /// The state of the log afterwards.
    newest: Newest,
    /// The pages contain every change up to this one.
    sequence: u64,
}

impl<D: BlockDevice> Write<D> {
    async fn run(&self, has_stored_missed: &mut bool) -> Result<(), VolumeError> {
        if !self.exact.is_empty() {
            self.device
                .write_all_durably(self.incarnation, self.exact.iter().cloned())
                .await?;
        }
        for step in self.steps.iter().filter(|step| !step.is_empty()) {
            let writes = step
                .iter()
                .map(|(at, bytes)| (self.offset_bytes + at, bytes.clone()));
            self.device
                .write_all_durably(self.incarnation, writes)
                .await?;
            *has_stored_missed = !self.steps[0].is_empty();
        }
        Ok(())
    }
}

/// Where a copy of a page is on the device, with the log extent at `offset_bytes`.
pub(super) fn page_offset(offset_bytes: u64, page: usize, copy: u8) -> u64 {
    offset_bytes + LOG_OFFSET + ((2 * page + usize::from(copy)) * PAGE_BYTES) as u64
}

/// The write of a log that is in progress. However it ends, dropping this lets the next writer start.
struct Lead<'a, D: BlockDevice> {
    tracker: &'a RegionTracker<D>,
    write: Write<D>,
    /// `None` if it was abandoned.
    done: Option<bool>,
    /// The first step, which has the missed list, is durable.
    has_stored_missed: bool,
}

impl<D: BlockDevice> Drop for Lead<'_, D> {
    fn drop(&mut self) {
        let mut image = self.tracker.image.lock();
        let log = image
            .member(self.write.plex)
            .and_then(|member| member.log.as_mut());
        // If the plex was reattached meanwhile, it has another log.
        if let Some(log) = log
            && log.id == self.write.id
        {
            log.writing = self.done.is_none();
            log.is_abandoned = self.done.is_none();
            if self.done == Some(true) {
                log.durable = log.durable.max(self.write.sequence);
                log.newest = self.write.newest;
            } else if self.has_stored_missed {
                // A page that relies on the new list may have landed, so the next attempt must not overwrite that list.
                log.newest.missed = log.newest.missed.and(self.write.newest.missed);
            }
        }
        drop(image);
        self.tracker.notify();
    }
}

impl<D: BlockDevice> RegionTracker<D> {
    /// Makes every change up to `sequence` durable in the log of `plex`, or returns when the plex is not logged any more.
    ///
    /// # Errors
    /// The device's error. The next caller retries.
    pub(crate) async fn persist(&self, plex: Uuid, sequence: u64) -> Result<(), VolumeError> {
        loop {
            // Listen before looking, so that a change between the two is not missed.
            let mut listener = None;
            let turn = loop {
                match self.turn(plex, sequence) {
                    Turn::Wait | Turn::WaitFor(_) if listener.is_none() => {
                        listener = Some(self.changed.listen());
                    }
                    turn => break turn,
                }
            };
            match (turn, listener) {
                (Turn::Done, _) => return Ok(()),
                (Turn::Lead(write), _) => {
                    let mut lead = Lead {
                        tracker: self,
                        write,
                        done: None,
                        has_stored_missed: false,
                    };
                    let result = lead.write.run(&mut lead.has_stored_missed).await;
                    lead.done = Some(result.is_ok());
                    result?;
                }
                (Turn::WaitFor(device), Some(listener)) => {
                    let again = device.clock().sleep(POLL_INTERVAL);
                    futures_lite::future::or(listener, again).await;
                }
                (Turn::WaitFor(_), None) => {}
                (Turn::Wait, Some(listener)) => listener.await,
                (Turn::Wait, None) => {}
            }
        }
    }

    /// As [`Self::persist`], with a time limit, for callers that block others.
    ///
    /// # Errors
    /// The device's error, or a hang.
    pub(crate) async fn persist_in_time(
        &self,
        plex: Uuid,
        sequence: u64,
    ) -> Result<(), VolumeError> {
        let device = {
            let mut image = self.image.lock();
            let log = image.member(plex).and_then(|member| member.log.as_ref());
            log.map(|log| log.device.clone())
        };
        let Some(device) = device else {
            return Ok(());
        };
        let writing = self.persist(plex, sequence);
        device.in_time(HANG_LIMIT, "write", writing).await?
    }

    fn turn(&self, plex: Uuid, sequence: u64) -> Turn<D> {
        let mut image = self.image.lock();
        let image = &mut *image;
        let up_to = image.sequence;
        let Some(member) = image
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
        write.steps = self.steps(image, durable, &mut write);
        Turn::Lead(write)
    }

    /// The writes for all changes after `durable`.
    fn steps(&self, image: &Image<D>, durable: u64, write: &mut Write<D>) -> Steps {
        let newest = &mut write.newest;
        let mut steps = [Vec::new(), self.pages(image, durable, newest), Vec::new()];
        let (active, missed) = (&image.active, &image.missed);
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
                encode_missed(self.volume, missed.sequence, &missed.stored, reference),
            ));
            newest.missed = Some(copy);
        }
        if writes_missed || active.listed_sequence > durable {
            let list = encode_active(
                self.volume,
                image.sequence,
                missed.sequence,
                extent_shift,
                &active.listed,
            );
            newest.active = Some(image.sequence);
            steps[step_of_list].extend([0, 1].map(|copy| (active_offset(copy), list.clone())));
        }
        steps
    }

    /// The writes of the pages that changed after `durable`.
    fn pages(&self, image: &Image<D>, durable: u64, newest: &mut Newest) -> Vec<(u64, Bytes)> {
        let stale = image
            .members
            .iter()
            .map(|member| (member.page, Kind::Stale(member.slot.uuid), &member.stale));
        let sets = std::iter::once((0, Kind::Dirty, &image.active.whole)).chain(stale);
        let (has_lists, mut writes) = (image.active.extent_shift.is_some(), Vec::new());
        for (number, kind, page) in sets.filter(|(_, _, page)| page.sequence > durable) {
            let bytes = log_page::encode(
                self.volume,
                kind,
                page.sequence,
                self.geometry,
                &page.set,
                has_lists,
            );
            let copy = &mut newest.pages[number];
            // The first write of a log may change its geometry, and must leave one copy with the old one.
            if kind == Kind::Dirty && durable > 0 && self.writes_dirty_twice.load(SeqCst) {
                writes.push((page_offset(0, number, *copy), bytes.clone()));
            }
            *copy = 1 - *copy;
            writes.push((page_offset(0, number, *copy), bytes));
        }
        writes
    }

    /// The plexes whose logs are written.
    pub(crate) fn logged(&self) -> SmallVec<[Uuid; 2]> {
        let image = self.image.lock();
        image
            .members
            .iter()
            .filter(|member| member.is_logged())
            .map(|member| member.slot.uuid)
            .collect()
    }

    /// Whether some plex is not fully attached, so that it misses writes.
    pub(super) fn has_absent_plex(&self) -> bool {
        self.image.lock().members.iter().any(Member::misses_writes)
    }

    /// The last change.
    pub(crate) fn sequence(&self) -> u64 {
        self.image.lock().sequence
    }

    /// The device of a plex's log.
    pub(crate) fn log_device(&self, plex: Uuid) -> Option<Uuid> {
        let mut image = self.image.lock();
        let log = image.member(plex)?.log.as_ref()?;
        Some(log.device.uuid())
    }
}
