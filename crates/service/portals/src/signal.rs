//! Lets one task of a connection wake another. All tasks of a connection run on one thread.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// A wake-up flag for one waiter at a time. A call is remembered until the next wait.
#[derive(Default)]
pub(super) struct Signal {
    called: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl Signal {
    /// Wakes the waiter. If there is none, the next wait returns at once.
    #[inline]
    pub(super) fn call(&self) {
        self.called.set(true);
        let waiter = self.waiter.borrow_mut().take();
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }

    /// Returns once [`Signal::call`] has been called since the previous wait ended.
    pub(super) async fn wait(&self) {
        poll_fn(|context| {
            if self.called.replace(false) {
                return Poll::Ready(());
            }
            self.waiter.replace(Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn a_call_before_the_wait_is_remembered_once() {
        block_on(async {
            let signal = Signal::default();
            signal.call();
            signal.call();
            signal.wait().await;
            assert!(poll_once(signal.wait()).await.is_none());
        });
    }
}
