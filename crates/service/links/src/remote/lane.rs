//! Lanes: additional connections to a remote disk that this server has taken, one for each reactor that sends it many requests.
//!
//! A request on a lane is handled entirely on its reactor's thread. A lane writes with the token that the main connection got
//! when it took the disk. The next take or fence cancels that token, and so blocks all lanes at once. A lane never reconnects or
//! resends a request. The [session](super::session) does that.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures_lite::future::or;
use parking_lot::Mutex;
use reactor::{Handle, JoinHandle};

use super::queue::{self, Queue, Request};
use super::{REDIAL_AFTER, TICK};
use crate::lane_budget::Permit;
use crate::stream::Handshaken;
use crate::wire::Kind;

/// The interval between two calls of [`Slot::review`].
pub(super) const REVIEW_EVERY: Duration = Duration::from_millis(250);
/// A reactor counts as busy, and gets a lane, if it makes this many requests between two reviews.
const BUSY_REQUESTS: u32 = 8;
/// A lane is closed when its reactor has not been busy for this long.
const CLOSE_AFTER: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Lane {
    queue: Mutex<Queue>,
    has_failed: AtomicBool,
}

/// One reactor's lane to a disk, if it has one, and its request count. A request is queued on a lane only under the slot's lock.
#[derive(Default)]
pub(super) struct Slot {
    lane: Option<(Arc<Lane>, JoinHandle<()>)>,
    /// The number of requests since the last review.
    requests: u32,
    quiet: Duration,
}

impl Slot {
    pub(super) fn count_request(&mut self) {
        self.requests = self.requests.saturating_add(1);
    }

    /// The queue of the slot's lane, if there is a lane.
    pub(super) fn queue(&self) -> Option<&Mutex<Queue>> {
        self.lane.as_ref().map(|(lane, _)| &lane.queue)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.lane
            .as_ref()
            .is_some_and(|(lane, _)| lane.has_failed.load(SeqCst))
    }

    /// Checks how busy the reactor was since the last call. Closes its lane if the reactor has not been busy for [`CLOSE_AFTER`]
    /// and all requests were answered. Returns whether the reactor is busy and has no lane, so that one should be opened.
    pub(super) fn review(&mut self) -> bool {
        let is_busy = std::mem::take(&mut self.requests) >= BUSY_REQUESTS;
        self.quiet = if is_busy {
            Duration::ZERO
        } else {
            self.quiet + REVIEW_EVERY
        };
        if self.quiet >= CLOSE_AFTER && self.queue().is_some_and(|it| it.lock().is_empty()) {
            self.close();
        }
        is_busy && self.lane.is_none()
    }

    /// Starts a lane on `reactor`. The slot must not have a lane yet.
    pub(super) fn open(&mut self, reactor: &Handle, socket: Handshaken, permit: Permit) {
        let lane = Arc::new(Lane::default());
        let its_own = Arc::clone(&lane);
        let task = reactor.spawn(move || async move {
            let Err(error) = run(&its_own.queue, socket).await;
            tracing::debug!(%error, "a reactor's connection to a lent disk has ended");
            its_own.has_failed.store(true, SeqCst);
            drop(permit);
        });
        self.lane = Some((lane, task));
    }

    /// Closes the lane, and returns its unanswered requests. The lender may still carry out those that were already sent. Only a
    /// new [`Kind::Take`] request rules that out, because it cancels the lane's right to write.
    pub(super) fn close(&mut self) -> Vec<Request> {
        let Some((lane, task)) = self.lane.take() else {
            return Vec::new();
        };
        task.abort();
        let mut queue = lane.queue.lock();
        let mut unanswered = queue.take_sent();
        unanswered.extend(queue.take_waiting());
        unanswered
    }
}

/// Runs until the connection breaks or stalls.
async fn run(queue: &Mutex<Queue>, socket: Handshaken) -> io::Result<Infallible> {
    let (stream, silence) = (socket.into_stream()?, Cell::new(Duration::ZERO));
    stream.abandon();
    let receive = async {
        loop {
            stream.receive().await?;
            silence.take();
            while let Some(frame) = stream.next_frame() {
                let request = match frame.kind {
                    Kind::Pong => None,
                    Kind::Goodbye => return Err(io::Error::other("the lender shuts down")),
                    _ => queue.lock().take_answered(&frame)?,
                };
                if let Some(request) = request {
                    request.answer(frame.into_result());
                }
            }
        }
    };
    let watch = async {
        while silence.get() < REDIAL_AFTER {
            reactor::sleep(TICK).await;
            silence.update(|silence| silence + TICK);
        }
        Err(io::ErrorKind::TimedOut.into())
    };
    or(or(receive, queue::send(queue, &stream, || ())), watch).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Frame;

    #[test]
    fn only_a_busy_reactor_has_a_lane_but_none_is_closed_with_a_request_in_it() {
        let test = async {
            let mut slot = Slot::default();
            for requests in [1, BUSY_REQUESTS - 1, BUSY_REQUESTS] {
                (0..requests).for_each(|_| slot.count_request());
                assert_eq!(slot.review(), requests == BUSY_REQUESTS);
            }
            let lane = Arc::new(Lane::default());
            slot.lane = Some((Arc::clone(&lane), reactor::spawn_local(async {})));
            (0..BUSY_REQUESTS).for_each(|_| slot.count_request());
            assert!(!slot.review() && !slot.review());
            let frame = Frame::new(Kind::Flush, 0, 0);
            lane.queue.lock().push(Request { frame, asked: None });
            assert!((0..100).all(|_| !slot.review()) && slot.lane.is_some());
            lane.queue.lock().take_waiting();
            assert!(!slot.review() && slot.lane.is_none());
        };
        reactor::block_on(&reactor::Config::default(), test).unwrap();
    }
}
