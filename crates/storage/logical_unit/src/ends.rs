//! Waking those who wait for tasks to end. Usually nobody waits, and then a notification costs one load.
//!
//! A waiter is counted before it reads the state, and the state is changed before the count is read. If both use sequentially
//! consistent operations, the waiter either sees the change or is woken.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use event_listener::{Event, listener};

/// The waiters for the ends of tasks.
#[derive(Default)]
pub(crate) struct Ends {
    event: Event,
    waiters: AtomicU32,
}

struct Counted<'a>(&'a AtomicU32);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Ends {
    /// Makes all waiters check their conditions again.
    #[inline]
    pub(crate) fn notify(&self) {
        if self.waiters.load(SeqCst) > 0 {
            self.event.notify(usize::MAX);
        }
    }

    /// Waits until `done`.
    pub(crate) async fn until(&self, done: impl Fn() -> bool) {
        self.waiters.fetch_add(1, SeqCst);
        let _counted = Counted(&self.waiters);
        while !done() {
            listener!(self.event => told);
            if done() {
                return;
            }
            told.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn a_change_just_after_a_check_wakes_the_waiter() {
        for after in 1..=2 {
            let (ends, looks) = (Ends::default(), Cell::new(0));
            let waiting = ends.until(|| {
                looks.set(looks.get() + 1);
                if looks.get() == after {
                    ends.notify();
                }
                looks.get() > after
            });
            assert_eq!(block_on(poll_once(waiting)), Some(()), "look {after}");
        }
    }

    #[test]
    fn a_cancelled_waiter_does_not_keep_others_from_waking() {
        let (ends, done) = (Ends::default(), Cell::new(false));
        let mut stays = pin!(ends.until(|| done.get()));
        assert_eq!(block_on(poll_once(&mut stays)), None);
        assert_eq!(block_on(poll_once(ends.until(|| false))), None);
        done.set(true);
        ends.notify();
        assert_eq!(block_on(poll_once(&mut stays)), Some(()));
        assert_eq!(ends.waiters.load(SeqCst), 0);
    }
}
