//! What the tasks of a connection have in common, whatever its protocol.

mod budget;

use std::io;
use std::pin::Pin;

pub(crate) use budget::{Budgets, Share};
use event_listener::EventListener;
use reactor::JoinHandle;

/// A connection's writer or watcher. Each is a separate task, so that frequent wake-ups of one do not poll the others.
pub(crate) struct Beside<End>(pub(crate) JoinHandle<End>);

impl<End: From<io::Error>> Beside<End> {
    /// Waits until the task returns, with its reason for ending the connection.
    pub(crate) async fn ended(&mut self) -> End {
        let ended = (&mut self.0).await;
        ended.unwrap_or_else(|error| io::Error::other(error).into())
    }

    /// Cancels the task, and waits until it has stopped.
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

/// Waits until any of the listeners is notified. Never returns if the list is empty.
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
