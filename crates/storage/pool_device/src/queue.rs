//! The queue in which requests wait while their disks are busy (decision 34).
//!
//! It keeps the disks' own queues short, so that heartbeats, keys and the configuration, which do not enter it, arrive in time.
//! A guest's request waits here before it enters its volume, and so before any limit for a hang begins.
//!
//! Volumes on the same disks share their queues. So a request has only one place, and a disk that hangs takes no place from a
//! volume that does not use it.

mod state;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use block::Clock;
use parking_lot::Mutex;
use uuid::Uuid;

use state::State;

/// How often a waiting request checks whether it is still wanted.
const RECHECK: Duration = Duration::from_millis(100);
/// So many bytes count like one more request.
const REQUEST_BYTES: u64 = 256 << 10;
/// An UNMAP counts like so many requests, and like one more for so many bytes. A disk may do nothing else while it deallocates.
const UNMAP_COST: u64 = 8;
const UNMAP_BYTES: u64 = 32 << 20;

/// The kinds of requests. Each has a queue of its own, so that none waits for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// A guest's read.
    Read,
    /// A guest's write.
    Write,
    /// A guest's zeroing.
    Zero,
    /// A guest's UNMAP.
    Unmap,
    /// Storing checksums. A write that has its place may be waiting for that.
    Checksums,
}

impl Work {
    /// How long such a request should take at the disks. All but a read pass the disks' own queues more than once.
    fn target(self) -> Duration {
        Duration::from_millis(if self == Work::Read { 100 } else { 250 })
    }

    /// The cost of such a request for so many bytes.
    #[inline]
    pub fn cost_of(self, length_bytes: u64) -> u64 {
        match self {
            Work::Unmap => UNMAP_COST + length_bytes / UNMAP_BYTES,
            _ => 1 + length_bytes / REQUEST_BYTES,
        }
    }
}

/// The queues of one set of disks.
pub struct Queues {
    clock: Clock,
    are_cached: bool,
    by_work: [Mutex<State>; 5],
}

impl Queues {
    /// Empty queues.
    pub fn new(clock: Clock, are_cached: bool) -> Self {
        Self {
            clock,
            are_cached,
            by_work: Default::default(),
        }
    }

    /// Whether all its disks have a page cache.
    pub fn are_cached(&self) -> bool {
        self.are_cached
    }

    /// Whether any write is waiting.
    pub fn has_waiting_writes(&self) -> bool {
        self.by_work[Work::Write as usize].lock().has_waiting()
    }

    /// For how long the oldest request that changes data has been here, or at the disks.
    pub fn write_wait(&self) -> Duration {
        let changes = [Work::Write, Work::Zero, Work::Unmap].into_iter();
        let oldest = changes
            .filter_map(|it| self.by_work[it as usize].lock().oldest())
            .min();
        oldest.map_or(Duration::ZERO, |it| self.clock.now().saturating_sub(it))
    }

    #[inline]
    fn enter(self: Arc<Self>, work: Work, volume: Uuid, cost: u64) -> Place {
        let now = self.clock.now();
        let (key, is_used) = self.by_work[work as usize].lock().enter(volume, cost, now);
        Place {
            queues: self,
            work,
            key,
            is_used,
        }
    }
}

/// Waits until a request of a volume may go to its disks. `queues` is asked again meanwhile, because a copy may be detached.
/// The result is `None` if there are no queues.
///
/// # Errors
/// That of `check`, which withdraws a request that has had to wait.
pub async fn take_place<E>(
    queues: impl Fn() -> Option<Arc<Queues>>,
    work: Work,
    volume: Uuid,
    cost: u64,
    check: impl Fn() -> Result<(), E>,
) -> Result<Option<Place>, E> {
    let enter = || Some(queues()?.enter(work, volume, cost));
    let mut place = enter();
    while let Some(waiting) = place.as_mut().filter(|it| !it.is_used) {
        let has_turn = Box::pin(waiting.wait()).await;
        check()?;
        waiting.is_used = has_turn;
        if !has_turn && !queues().is_some_and(|it| Arc::ptr_eq(&it, &waiting.queues)) {
            place = enter();
        }
    }
    Ok(place)
}

/// A request's place in a queue, and then at the disks. The request drops it when it has ended or is withdrawn.
#[must_use]
pub struct Place {
    queues: Arc<Queues>,
    work: Work,
    key: usize,
    /// The request goes to the disks, so its time shows how busy they are.
    is_used: bool,
}

impl Place {
    /// Returns whether it is the request's turn. It waits for that for at most [`RECHECK`].
    async fn wait(&self) -> bool {
        let (clock, state) = (&self.queues.clock, &self.queues.by_work[self.work as usize]);
        let turn = poll_fn(|context| state.lock().poll(self.key, context.waker()));
        clock.at_most(RECHECK, turn).await.is_some()
            || state.lock().start_if_stalled(self.key, clock.now())
    }
}

impl Drop for Place {
    #[inline]
    fn drop(&mut self) {
        let (now, target) = (
            self.queues.clock.now(),
            self.is_used.then(|| self.work.target()),
        );
        let started = self.queues.by_work[self.work as usize]
            .lock()
            .leave(self.key, now, target);
        started.into_iter().for_each(std::task::Waker::wake);
    }
}
