//! Asking a stalled job to try again, because the cause of its stall may be gone.

use std::time::Duration;

use futures_lite::future::or;

use super::Job;
use crate::registry::Retry;

impl Job {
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
