//! What the tasks of a connection have in common, whatever its protocol.

use std::cell::Cell;
use std::io;
use std::pin::Pin;

use block::BlockDevice;
use event_listener::EventListener;
use logical_unit::Task;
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

/// Holds the `sending` flag.
pub(crate) struct Sending<'a>(pub(crate) &'a Cell<bool>);

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.0.set(false);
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

/// How often a read that a rate limit has released looks for room in the output.
const ROOM_POLL: std::time::Duration = std::time::Duration::from_millis(2);

/// Waits for the rate limits of a task. A read has no buffer until then, so it also waits while its connection `is_full`.
pub(crate) async fn wait_for_limits<D: BlockDevice>(
    task: &mut Task<D>,
    data: &[u8],
    is_full: impl Fn() -> bool,
) {
    task.wait_for_limits(data).await;
    while is_full() && task.may_wait_for_room() && !task.is_aborted() {
        reactor::sleep(ROOM_POLL).await;
    }
}
