//! How the [image](super::image) of the region log is made durable.
//!
//! Every change of the image gets the next sequence number. One caller at a time writes a plex's log. The others wait, and the
//! next one writes all changes made meanwhile, so many changes share a write and a flush. Each page has two copies, and a write
//! goes to the older one.

use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use uuid::Uuid;

use super::RegionTracker;
use super::image::{Begun, Ticket, Turn, Write};
use crate::mirror::HANG_LIMIT;
use block::{Announcement, BlockDevice};
use pool_device::error::VolumeError;

/// How often a device is polled for the end of its abandoned operations.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
        self.tracker
            .image
            .lock()
            .end_turn(&self.write, self.done, self.has_stored_missed);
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
                let twice = self.writes_dirty_twice.load(SeqCst);
                let turn = self.image.lock().turn(self.volume, plex, sequence, twice);
                match turn {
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
        let Some((device, _)) = self.image().log_place(plex) else {
            return Ok(());
        };
        let writing = self.persist(plex, sequence);
        device.in_time(HANG_LIMIT, "write", writing).await?
    }

    /// The device of a plex's log.
    pub(crate) fn log_device(&self, plex: Uuid) -> Option<Uuid> {
        Some(self.image().log_place(plex)?.0.uuid())
    }
}

impl<D> RegionTracker<D> {
    /// Makes the extents of a write active in the image. They stay so at least until the result is dropped.
    pub(crate) fn begin_write(&self, range: &Range<u64>) -> Writing<'_, D> {
        Writing {
            tracker: self,
            begun: self.image.lock().begin_write(range),
            is_durable: false,
        }
    }

    /// Notes an atomic write from before its intent is written. The replay of an intent that only one plex has would change
    /// that plex alone.
    pub(crate) fn begin_intent(&self, range: &Range<u64>) -> Intending<'_, D> {
        Intending(self, self.image.lock().take_ticket(range))
    }

    /// The announcement of some bytes of a write, if the volume announces its writes.
    fn announcement(&self, ticket: &Ticket, range: &Range<u64>) -> Option<Announcement> {
        Some(Announcement {
            volume: self.volume.as_u128(),
            ..ticket.announcement(range)?
        })
    }
}

/// An atomic write under way.
pub(crate) struct Intending<'a, D>(&'a RegionTracker<D>, Ticket);

impl<D> Intending<'_, D> {
    pub(crate) fn announcement(&self, range: &Range<u64>) -> Option<Announcement> {
        self.0.announcement(&self.1, range)
    }
}

impl<D> Drop for Intending<'_, D> {
    fn drop(&mut self) {
        self.0.image.lock().return_ticket(&self.1);
    }
}

/// A write under way.
pub(crate) struct Writing<'a, D> {
    tracker: &'a RegionTracker<D>,
    begun: Begun,
    /// Every plex that has got the write has confirmed that it is durable.
    pub(crate) is_durable: bool,
}

impl<D> Writing<'_, D> {
    /// What the other servers must know before a part of the write begins here, if the volume announces its writes.
    pub(crate) fn announcement(&self, range: &Range<u64>) -> Option<Announcement> {
        self.tracker.announcement(&self.begun.ticket, range)
    }

    /// The change that must be durable, and then [shown](Self::show), before any data is written.
    pub(crate) fn needed(&self) -> Option<u64> {
        self.begun.needed
    }

    /// Whether the sweep should make room for later writes.
    pub(crate) fn wants_room(&self) -> bool {
        self.begun.wants_room
    }

    /// Makes the needed change visible to operations, after it is durable.
    pub(crate) fn show(&self) {
        self.tracker.image.lock().checked(|it| it.show(&self.begun));
    }
}

impl<D> Drop for Writing<'_, D> {
    fn drop(&mut self) {
        self.tracker
            .image
            .lock()
            .end_write(&self.begun, self.is_durable);
    }
}
