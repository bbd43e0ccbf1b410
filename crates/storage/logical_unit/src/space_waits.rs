//! The changes of one session that wait for space in a full pool.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long a command waits for space. Linux gives a command 30 s.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// How many commands keep waiting while a session's queue must stay open. Linux divides a host's tags among its busy disks, and
/// may leave only four to each.
pub(crate) const PLACES: usize = 3;

/// The places of a session's waiting commands, and when one last waited in vain.
#[derive(Default)]
pub(crate) struct SpaceWaits {
    taken: AtomicUsize,
    timed_out: Mutex<Option<Instant>>,
}

/// One of the [`PLACES`], until it is dropped.
pub(crate) struct Place<'a>(&'a AtomicUsize);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl SpaceWaits {
    /// `None` if all are taken.
    pub(crate) fn take_place(&self) -> Option<Place<'_>> {
        let one_more = |count| (count < PLACES).then_some(count + 1);
        self.taken.fetch_update(Relaxed, Relaxed, one_more).ok()?;
        Some(Place(&self.taken))
    }

    /// Notes that a command has found no space within [`PATIENCE`].
    pub(crate) fn note_timeout(&self, now: Instant) {
        *self.timed_out.lock() = Some(now);
    }

    /// Whether that happened lately. While the pool stays full, the commands that have places repeat it.
    pub(crate) fn has_timed_out(&self, now: Instant) -> bool {
        let last = *self.timed_out.lock();
        last.is_some_and(|last| now.saturating_duration_since(last) < 2 * PATIENCE)
    }
}
