//! The requests of one connection, from when they are made until they are answered.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use block::answer::Asked;
use futures_lite::future::or;
use parking_lot::Mutex;

use super::next_id;
use crate::stream::Stream;
use crate::wire::{Frame, Kind, WINDOW_BYTES, WINDOW_REQUESTS};

const PING_EVERY: Duration = Duration::from_millis(200);

pub(super) struct Request {
    pub(super) frame: Frame,
    /// Where the answer goes. `None` if no caller waits: the session has added this request, to take the disk again and so block
    /// the writes of its earlier connections.
    pub(super) asked: Option<Asked<io::Result<Frame>>>,
}

impl Request {
    pub(super) fn answer(self, result: io::Result<Frame>) {
        if let Some(asked) = self.asked {
            asked.put(result);
        }
    }
}

#[derive(Default)]
pub(super) struct Queue {
    waiting: VecDeque<Request>,
    /// Requests that were sent and have no answer yet, in the order of their numbers. `sent_bytes` is the sum of their
    /// [`Frame::weight`].
    sent: VecDeque<Request>,
    sent_bytes: u64,
    /// Set while a request to take the disk has no answer. No other request is sent meanwhile.
    is_taking: bool,
    is_ping_due: bool,
    sender: Option<Waker>,
}

impl Queue {
    pub(super) fn push(&mut self, request: Request) {
        self.waiting.push_back(request);
        self.wake();
    }

    /// Puts `requests` at the front of the queue, in their order.
    pub(super) fn push_first(&mut self, requests: impl DoubleEndedIterator<Item = Request>) {
        requests.rev().for_each(|it| self.waiting.push_front(it));
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.sent.is_empty()
    }

    /// Removes the requests that were not sent.
    pub(super) fn take_waiting(&mut self) -> VecDeque<Request> {
        std::mem::take(&mut self.waiting)
    }

    /// Removes the requests that were sent, and returns those that have a caller. Their connection must not be used any more.
    pub(super) fn take_sent(&mut self) -> Vec<Request> {
        (self.sent_bytes, self.is_taking) = (0, false);
        let sent = std::mem::take(&mut self.sent).into_iter();
        sent.filter(|it| it.asked.is_some()).collect()
    }

    /// Removes and returns the request that `answer` belongs to. `None` for an unsolicited frame that only a later version knows.
    pub(super) fn take_answered(&mut self, answer: &Frame) -> io::Result<Option<Request>> {
        let place = self.sent.binary_search_by_key(&answer.id, |it| it.frame.id);
        let Some(request) = place.ok().and_then(|it| self.sent.remove(it)) else {
            return match answer.kind {
                Kind::Unknown => Ok(None),
                _ => Err(io::Error::other("an answer belongs to no request")),
            };
        };
        self.sent_bytes -= request.frame.weight();
        self.is_taking &= request.frame.kind != Kind::Take;
        if !self.waiting.is_empty() {
            self.wake();
        }
        Ok(Some(request))
    }

    /// Moves waiting requests to `frames`, within the limits [`WINDOW_REQUESTS`] and [`WINDOW_BYTES`]. It stops after a request
    /// to take the disk.
    fn poll_frames(&mut self, frames: &mut Vec<Frame>, context: &Context<'_>) -> Poll<()> {
        if std::mem::take(&mut self.is_ping_due) {
            frames.push(Frame::new(Kind::Ping, 0, 0));
        }
        while !self.is_taking && self.sent.len() < WINDOW_REQUESTS {
            let fits = |next: &mut Request| self.sent_bytes + next.frame.weight() <= WINDOW_BYTES;
            let Some(mut request) = self.waiting.pop_front_if(fits) else {
                break;
            };
            request.frame.id = next_id();
            self.is_taking = request.frame.kind == Kind::Take;
            self.sent_bytes += request.frame.weight();
            frames.push(request.frame.clone());
            self.sent.push_back(request);
        }
        if !frames.is_empty() {
            return Poll::Ready(());
        }
        // Only one task sends, so a waker that is already stored is still the right one.
        self.sender.get_or_insert_with(|| context.waker().clone());
        Poll::Pending
    }
}

/// Sends requests and pings until the connection fails. All requests that were made in one turn of the reactor leave together.
pub(super) async fn send(
    queue: &Mutex<Queue>,
    stream: &Stream,
    before_take: impl Fn(),
) -> io::Result<Infallible> {
    let pings = async {
        loop {
            queue.lock().is_ping_due = true;
            reactor::sleep(PING_EVERY).await;
        }
    };
    let requests = async {
        let mut frames = Vec::new();
        loop {
            std::future::poll_fn(|context| queue.lock().poll_frames(&mut frames, context)).await;
            if frames.last().is_some_and(|it| it.kind == Kind::Take) {
                before_take();
            }
            stream.send(&frames).await?;
            frames.clear();
        }
    };
    // `pings` is polled first, so that `requests` sends a due ping in the same poll.
    or(pings, requests).await
}
