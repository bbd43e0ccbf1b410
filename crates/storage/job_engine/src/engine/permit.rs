//! How a job waits for its place and for permission to begin a piece. All these futures can be dropped at any time.

use std::time::Duration;

use futures_lite::future::or;

use super::Job;
use crate::model::Stopped;
use crate::pacer::Pace;
use crate::registry::{Answer, IDLE_AFTER, Need};

/// Permission for one piece. Drop it when the piece is done.
#[must_use]
pub struct Permit {
    job: Job,
    began: Duration,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let ticket = self.job.identity.ticket;
        self.job.engine.change(|registry, now| {
            if let Some(entry) = registry.entry(ticket) {
                entry.pacer.end(self.began, now);
            }
            registry.note_activity(ticket, now);
        });
        self.job.identity.wake();
    }
}

/// Keeps a job's place during work that is not paced, such as a flush.
#[must_use]
pub struct Hold(Job);

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.count_holds(|holds| holds - 1);
    }
}

/// A future that waits for a place.
struct Waiter<'a>(&'a Job);

impl<'a> Waiter<'a> {
    fn join(job: &'a Job) -> Self {
        let ticket = job.identity.ticket;
        job.engine.change(|registry, _| registry.join_queue(ticket));
        Waiter(job)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let ticket = self.0.identity.ticket;
        self.0
            .engine
            .change(|registry, now| registry.leave_queue(ticket, now));
    }
}

impl Job {
    /// Waits until the job is not paused and has a place.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn ready(&self) -> Result<(), Stopped> {
        self.wait(Need::Place, true).await.map(drop)
    }

    /// Waits until the job is [ready](Job::ready) and its pace allows a piece of `bytes`.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn permit(&self, bytes: u64) -> Result<Permit, Stopped> {
        self.wait(Need::Piece(bytes), true).await?;
        Ok(self.new_permit())
    }

    /// As [`Job::permit`], but ignores the pause and the queue. It is for the little work that must not be held back.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn permit_unqueued(&self, bytes: u64) -> Result<Permit, Stopped> {
        self.wait(Need::UnqueuedPiece(bytes), true).await?;
        Ok(self.new_permit())
    }

    /// As [`Job::permit`], but returns `None` in place of a long wait: if the job is paused, queued or far ahead of its rate.
    pub async fn permit_soon(&self, bytes: u64) -> Option<Permit> {
        let granted = self.wait(Need::Piece(bytes), false).await;
        (granted == Ok(true)).then(|| self.new_permit())
    }

    /// The size that the next piece should have: a power of two, at most 1 MiB.
    pub fn chunk_bytes(&self) -> u64 {
        let now = self.engine.clock().now();
        let bytes = self.edit(|entry| {
            entry.observe(now);
            entry.pacer.chunk_bytes(now)
        });
        bytes.unwrap_or(1 << 20)
    }

    /// Keeps the job's place, if it has one, until the result is dropped or the job counts as hung.
    pub fn hold(&self) -> Hold {
        self.count_holds(|holds| holds + 1);
        Hold(self.clone())
    }

    fn count_holds(&self, count: fn(u32) -> u32) {
        let ticket = self.identity.ticket;
        self.engine.change(|registry, now| {
            if let Some(entry) = registry.entry(ticket) {
                entry.holds = count(entry.holds);
            }
            registry.note_activity(ticket, now);
        });
    }

    fn new_permit(&self) -> Permit {
        Permit {
            job: self.clone(),
            began: self.engine.clock().now(),
        }
    }

    /// Returns whether the need was granted, which is always so if `is_patient`.
    async fn wait(&self, need: Need, is_patient: bool) -> Result<bool, Stopped> {
        let (ticket, mut waiter) = (self.identity.ticket, None);
        loop {
            let changed = self.identity.changed.listen();
            let answer = self
                .engine
                .change(|registry, now| registry.ask(ticket, need, now));
            let (is_long, timer) = match answer {
                Answer::Granted => return Ok(true),
                Answer::Stopped(stopped) => return Err(stopped),
                Answer::Paused => (true, None),
                Answer::Full => (false, None),
                Answer::After(wait) => (wait >= IDLE_AFTER, Some(wait)),
                Answer::Queued(timer) => (true, timer),
            };
            if is_long && !is_patient {
                return Ok(false);
            }
            if !matches!(answer, Answer::Queued(_)) {
                waiter = None;
            } else if waiter.is_none() {
                waiter = Some(Waiter::join(self));
            }
            match timer {
                Some(wait) => or(changed, self.engine.clock().sleep(wait)).await,
                None => changed.await,
            }
        }
    }
}

impl Pace for Job {
    type Permit = Permit;

    async fn permit(&self, bytes: u64) -> Option<Permit> {
        Job::permit(self, bytes).await.ok()
    }

    fn chunk_bytes(&self) -> u64 {
        Job::chunk_bytes(self)
    }
}
