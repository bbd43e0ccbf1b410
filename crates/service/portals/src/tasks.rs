//! What the tasks of a connection have in common, whatever its protocol.

mod budget;

use std::io;
use std::pin::Pin;

pub(crate) use budget::{Budgets, Share};
use event_listener::EventListener;
use reactor::JoinHandle;

/// A task of a connection beside the one that reads, so that what wakes one of them often does not make all look.
pub(crate) struct Beside<End>(pub(crate) JoinHandle<End>);

impl<End: From<io::Error>> Beside<End> {
    /// Waits until it ends the connection.
    pub(crate) async fn ended(&mut self) -> End {
        let ended = (&mut self.0).await;
        ended.unwrap_or_else(|error| io::Error::other(error).into())
    }

    /// Returns when it does nothing any more.
    pub(crate) async fn stop(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

impl<End> Drop for Beside<End> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Waits for any of the listeners; for ever when there is none.
pub(crate) async fn any(listeners: &mut [EventListener]) {
    std::future::poll_fn(|context| {
        for listener in listeners.iter_mut() {
            if Pin::new(listener).poll(context).is_ready() {
                return std::task::Poll::Ready(());
            }
        }
        std::task::Poll::Pending
    })
    .await;
}
