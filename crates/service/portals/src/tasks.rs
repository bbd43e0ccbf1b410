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

/// How often the first task that a rate limit has released looks for room.
const ROOM_POLL: std::time::Duration = std::time::Duration::from_millis(2);
/// How much data the released tasks and the output of a connection may hold before another task starts.
const RELEASED_MAX_BYTES: usize = 16 << 20;
/// The least that a released task counts as. So 128 of them run at once, as without a limit.
const TASK_BYTES: usize = RELEASED_MAX_BYTES / 128;

/// The flow control for the tasks of a connection that a rate limit has released. The transport's own does not count them, so
/// without this a fence would have to drain a whole backlog, and all its reads would take their buffers at once.
#[derive(Default)]
pub(crate) struct Released {
    /// Only of tasks that wait for no other task, so it always falls again.
    bytes: Cell<usize>,
    /// Held by the task that is next.
    queue: async_lock::Mutex<()>,
}

/// What a released task counts as, until this is dropped.
pub(crate) struct Running<'a>(&'a Released, usize);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.bytes.set(self.0.bytes.get() - self.1);
    }
}

impl Released {
    /// Waits for the rate limits of a task, and then for room. Commands on reservations wait for neither.
    pub(crate) async fn wait<D: BlockDevice>(
        &self,
        task: &mut Task<D>,
        data: &[u8],
        output_bytes: impl Fn() -> usize,
    ) -> Option<Running<'_>> {
        if !task.wait_for_limits(data).await {
            return None;
        }
        task.wait_behind(data, task.turn()).await;
        task.wait_behind(data, self.room(output_bytes)).await;
        Some(self.start((task.data_in_bytes() as usize).max(data.len())))
    }

    async fn room(&self, output_bytes: impl Fn() -> usize) {
        let _next = self.queue.lock().await;
        while self.bytes.get() + output_bytes() >= RELEASED_MAX_BYTES {
            reactor::sleep(ROOM_POLL).await;
        }
    }

    fn start(&self, data_bytes: usize) -> Running<'_> {
        // The initiator may expect more than any command returns.
        let bytes = data_bytes.clamp(TASK_BYTES, RELEASED_MAX_BYTES);
        self.bytes.set(self.bytes.get() + bytes);
        Running(self, bytes)
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::poll_once;

    use super::*;

    #[test]
    fn a_backlog_is_released_only_as_far_as_there_is_room() {
        let test = async {
            for (data_bytes, output_bytes, at_once) in [
                (512, 0, 128),
                (1 << 20, 0, 16),
                (1 << 20, 12 << 20, 4),
                (usize::MAX, 0, 1),
            ] {
                let (released, mut running) = (Released::default(), Vec::new());
                let has_room = async || poll_once(released.room(|| output_bytes)).await.is_some();
                while running.len() < 1000 && has_room().await {
                    running.push(released.start(data_bytes));
                }
                assert_eq!(running.len(), at_once);
                running.pop();
                assert!(has_room().await, "a task that ends makes room");
            }
        };
        reactor::block_on(&reactor::Config::default(), test).unwrap();
    }
}
