//! What is being done to a volume as a whole: a transfer or a SANITIZE. It is kept only in memory.

use std::time::Duration;

use event_listener::{Event, EventListener};
use parking_lot::Mutex;
use uuid::Uuid;

/// A value whose changes can be waited for.
#[derive(Default)]
pub struct Watched<T> {
    value: Mutex<T>,
    changed: Event,
}

impl<T: Clone> Watched<T> {
    /// The present value.
    pub fn get(&self) -> T {
        self.value.lock().clone()
    }

    /// Changes the value.
    pub fn change<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let result = change(&mut self.value.lock());
        self.changed.notify(usize::MAX);
        result
    }

    /// Ends at the next change.
    pub fn next_change(&self) -> EventListener {
        self.changed.listen()
    }
}

/// A transfer that writes an image to a volume.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    /// The ID that its requests must name. It changes each time the transfer is resumed.
    pub id: Uuid,
    /// Its first ID, which is also that of its job.
    pub job: Uuid,
    /// When its client was last heard from.
    pub seen_at: Duration,
    /// How many of its requests are running.
    pub running: usize,
    /// It takes no further request.
    pub is_ending: bool,
    /// One of its writes has failed, so it cannot be completed.
    pub has_failed: bool,
}

/// Counts the SANITIZE commands that are about to begin.
#[derive(Default)]
pub(crate) struct Sanitizers(Mutex<usize>);

impl Sanitizers {
    /// `is_allowed` runs under the lock. A command that makes it false, and then calls [`Sanitizers::any`], misses no turn.
    pub(crate) fn turn(&self, is_allowed: impl FnOnce() -> bool) -> Option<SanitizeTurn<'_>> {
        let mut count = self.0.lock();
        is_allowed().then(|| {
            *count += 1;
            SanitizeTurn(self)
        })
    }

    pub(crate) fn any(&self) -> bool {
        *self.0.lock() > 0
    }
}

/// While it lives, no snapshot of the volume is taken.
pub struct SanitizeTurn<'a>(&'a Sanitizers);

impl Drop for SanitizeTurn<'_> {
    fn drop(&mut self) {
        *self.0.0.lock() -= 1;
    }
}
