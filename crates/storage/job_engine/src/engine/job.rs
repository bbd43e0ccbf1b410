//! The handle of a job: its progress, its settings and its events. All events of jobs are recorded here.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_lite::future::or;
use pool_model::{ByteRange, JobName, PoolEvent};
use uuid::Uuid;

use super::Engine;
use crate::model::{Outcome, Settings, Stall, Status, Stopped};
use crate::registry::{Entry, Identity, Retry};

/// A registered job. Clones are the same job. Dropping a handle does not end the job.
#[derive(Clone)]
pub struct Job {
    pub(super) engine: Engine,
    pub(super) identity: Arc<Identity>,
}

/// Takes a job out of the engine when it is dropped, unless the job has ended before.
#[must_use]
pub struct JobGuard {
    job: Job,
    outcome: Option<Outcome>,
}

impl JobGuard {
    /// The job.
    pub fn job(&self) -> &Job {
        &self.job
    }
}

impl Drop for JobGuard {
    fn drop(&mut self) {
        match (self.outcome.take(), self.job.check()) {
            (_, Err(Stopped::Cancelled)) => self.job.end(Outcome::Cancelled),
            (Some(outcome), _) => self.job.end(outcome),
            (None, _) => self.job.leave(),
        }
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.kind(), self.id())
    }
}

impl Job {
    pub(super) fn new(engine: Engine, identity: Arc<Identity>) -> Job {
        Job { engine, identity }
    }

    /// Its identity.
    pub fn id(&self) -> Uuid {
        self.identity.id
    }

    /// What it does.
    pub fn kind(&self) -> JobName {
        self.identity.kind
    }

    /// The identity of its volume.
    pub fn volume(&self) -> Uuid {
        self.identity.volume
    }

    /// Its state and progress. `None` if it has left the engine.
    pub fn status(&self) -> Option<Status> {
        self.engine.change(|registry, now| {
            registry.places.advance(now);
            registry.status(self.identity.ticket)
        })
    }

    pub(super) fn edit<T>(&self, edit: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let mut registry = self.engine.0.registry.lock();
        registry.entry(self.identity.ticket).map(edit)
    }

    fn record(&self, event: PoolEvent) {
        (self.engine.0.record)(event);
    }

    /// Records that the job has started, once. Call it where the job is created, and not after a restart.
    pub fn announce(&self) {
        self.announce_move(None, Vec::new());
    }

    /// As [`Job::announce`], with the device that the data leaves and the devices that it goes to.
    pub fn announce_move(&self, device: Option<String>, to: Vec<String>) {
        if self.identity.is_announced.swap(true, Ordering::SeqCst) {
            return;
        }
        let (volume, id, job) = self.identity.named();
        self.record(match job {
            JobName::Resync => PoolEvent::ResyncStarted {
                volume,
                size_bytes: self.edit(|entry| entry.total_bytes).unwrap_or(0),
            },
            _ => PoolEvent::JobStarted {
                volume,
                id,
                job,
                device,
                to,
            },
        });
    }

    /// Sets the progress that is listed.
    pub fn set_progress(&self, done_bytes: u64, total_bytes: u64) {
        self.edit(|entry| (entry.done_bytes, entry.total_bytes) = (done_bytes, total_bytes));
    }

    /// Adds to the bytes that are done.
    pub fn advance(&self, bytes: u64) {
        self.edit(|entry| entry.done_bytes = entry.done_bytes.saturating_add(bytes));
    }

    /// What an operator has set.
    pub fn settings(&self) -> Settings {
        self.edit(|entry| entry.settings).unwrap_or_default()
    }

    /// Changes the settings without an event. A new rate applies at once.
    pub fn configure(&self, change: impl FnOnce(&mut Settings)) {
        let ticket = self.identity.ticket;
        self.engine.change(|registry, now| {
            if let Some(mut settings) = registry.entry(ticket).map(|entry| entry.settings) {
                change(&mut settings);
                registry.configure(ticket, settings, now);
            }
        });
    }

    /// Pauses or resumes the job for an operator, and records that.
    pub fn set_paused(&self, paused: bool) {
        self.configure(|settings| settings.paused = paused);
        let (volume, id, job) = self.identity.named();
        self.record(match paused {
            true => PoolEvent::JobPaused { volume, id, job },
            false => PoolEvent::JobResumed { volume, id, job },
        });
    }

    /// The job cannot continue for now. It holds a place only while it tries again.
    pub fn stall(&self, reason: impl Into<String>) {
        self.set_stall(Some(Stall {
            reason: reason.into(),
            ranges: Vec::new(),
        }));
    }

    /// The job can continue.
    pub fn unstall(&self) {
        self.set_stall(None);
    }

    /// Sets or clears the stall. The start and the end of a stall are each recorded once, but not while the job is paused.
    pub fn set_stall(&self, stall: Option<Stall>) {
        let ticket = self.identity.ticket;
        self.engine.change(|registry, now| {
            let Some(entry) = registry.entry(ticket) else {
                return;
            };
            let begins = entry.stall.is_none() && stall.is_some();
            entry.retry = entry.retry.filter(|_| stall.is_some());
            entry.stall = stall;
            if !entry.settings.paused && entry.is_stall_reported != entry.stall.is_some() {
                entry.is_stall_reported = entry.stall.is_some();
                let (volume, id, job) = self.identity.named();
                let event = match &entry.stall {
                    Some(Stall { reason, ranges }) => PoolEvent::JobStalled {
                        volume,
                        id,
                        job,
                        reason: match ranges.is_empty() {
                            true => reason.clone(),
                            false => format!("{reason}: {}", ByteRange::list(ranges)),
                        },
                    },
                    None => PoolEvent::JobResumed { volume, id, job },
                };
                registry.events.push(event);
            }
            if begins {
                registry.note_activity(ticket, now);
            }
        });
    }

    /// Lists the job as queued because it waits for something other than a place. `None` ends that.
    pub fn wait_for(&self, what: Option<String>) {
        self.edit(|entry| entry.waits_for = what);
    }

    /// Asks the owner to give up the job: it gets [`Stopped::Cancelled`] in place of a permit.
    pub fn cancel(&self) {
        self.edit(|entry| entry.is_cancelled = true);
        self.identity.wake();
    }

    /// Whether the job may continue, now or later.
    ///
    /// # Errors
    /// Why it may not.
    pub fn check(&self) -> Result<(), Stopped> {
        self.engine.0.registry.lock().check(self.identity.ticket)
    }

    /// Waits until [`Job::check`] fails.
    pub async fn stopped(&self) -> Stopped {
        loop {
            let changed = self.identity.changed.listen();
            match self.check() {
                Ok(()) => changed.await,
                Err(stopped) => return stopped,
            }
        }
    }

    /// Waits until the job has left the engine.
    pub async fn gone(&self) {
        loop {
            let changed = self.identity.changed.listen();
            match self.edit(|_| ()) {
                Some(()) => changed.await,
                None => return,
            }
        }
    }

    /// Records how the job ended, and takes it out of the engine. Only the first call counts.
    pub fn end(&self, outcome: Outcome) {
        if self.identity.has_ended.swap(true, Ordering::SeqCst) {
            return;
        }
        let (volume, id, job) = self.identity.named();
        // The event comes first, so that the outcome of a job that is no longer listed is known.
        match outcome {
            Outcome::Done if job == JobName::Resync => {
                if self.identity.is_announced.load(Ordering::SeqCst) {
                    self.record(PoolEvent::ResyncDone { volume });
                }
            }
            Outcome::Done => self.record(PoolEvent::JobDone { volume, id, job }),
            // A resync has no event for an early end.
            Outcome::VolumeDeleted if job == JobName::Resync => {}
            Outcome::Cancelled | Outcome::VolumeDeleted => self.record(PoolEvent::JobCancelled {
                volume,
                id,
                job,
                is_volume_deleted: outcome == Outcome::VolumeDeleted,
            }),
            Outcome::Failed(reason) => self.record(PoolEvent::JobFailed {
                volume,
                id,
                job,
                reason,
            }),
        }
        self.leave();
    }

    /// Takes the job out of the engine without an event, for example because it resumes on another server.
    pub fn leave(&self) {
        let ticket = self.identity.ticket;
        self.engine
            .change(|registry, now| registry.remove(ticket, now));
    }

    /// A guard that calls [`Job::leave`]. A job that was cancelled ends as cancelled.
    pub fn leave_on_drop(&self) -> JobGuard {
        JobGuard {
            job: self.clone(),
            outcome: None,
        }
    }

    /// A guard that ends the job as failed. A job that was cancelled ends as cancelled.
    pub fn fail_on_drop(&self, reason: impl Into<String>) -> JobGuard {
        JobGuard {
            job: self.clone(),
            outcome: Some(Outcome::Failed(reason.into())),
        }
    }

    /// Asks a stalled job to try again at once. It is not listed as stalled until its owner calls [`Job::retry_failed`]. No event
    /// is recorded, unless the stall ends.
    pub fn ask_to_retry(&self) {
        self.edit(|entry| entry.retry = entry.stall.as_ref().map(|_| Retry::Asked));
        self.identity.wake();
    }

    /// Whether the job was asked to try again, and the result is not known yet.
    pub fn is_retrying(&self) -> bool {
        self.edit(|entry| entry.retry.is_some()) == Some(true)
    }

    /// Waits until the job is asked to try again.
    pub async fn retry_asked(&self) {
        loop {
            let changed = self.identity.changed.listen();
            match self.edit(|entry| entry.retry).flatten() {
                Some(Retry::Asked) => return,
                _ => changed.await,
            }
        }
    }

    /// Waits for `delay`, or until the job is asked to try again.
    pub async fn wait_to_retry(&self, delay: Duration) {
        or(self.retry_asked(), self.engine.clock().sleep(delay)).await;
    }

    /// The owner calls this before each attempt. Returns whether the job was asked for that attempt.
    pub fn begin_retry(&self) -> bool {
        self.change_retry(Retry::Asked, Some(Retry::Running))
    }

    /// The owner calls this after a failed attempt. An attempt that began before the request does not answer it.
    pub fn retry_failed(&self) {
        self.change_retry(Retry::Running, None);
    }

    fn change_retry(&self, from: Retry, to: Option<Retry>) -> bool {
        let changed = self.edit(|entry| (entry.retry == Some(from)).then(|| entry.retry = to));
        changed.flatten().is_some()
    }
}
