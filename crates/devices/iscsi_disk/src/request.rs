//! Commands on their way to the session, from any thread, and their answers.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use block::Changed;
use block::answer::{self, Asked, Counts};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use scsi::Cdb;

/// Data from the disk, or what it said against it.
pub(crate) type Outcome = io::Result<BytesMut>;

/// The answer to a command. Dropped, the command goes on.
pub(crate) type Answer = answer::Answer<Outcome>;

/// One command. It is kept until it is answered, to be sent again when the session is lost.
pub(crate) struct Request {
    pub(crate) cdb: Cdb,
    pub(crate) data_out: Bytes,
    pub(crate) data_in_bytes: u32,
    /// How often the disk has refused it for a reason that may pass.
    pub(crate) refusals: u32,
    /// When it was first refused for such a reason, at the portal in use.
    pub(crate) refused_since: Option<Instant>,
    /// The disk was examined again because it called this command illegal.
    pub(crate) caused_examination: bool,
    /// A session has sent it.
    pub(crate) sent: bool,
    /// A session has ended while it was unanswered.
    pub(crate) outlasted_a_session: bool,
    asked: Asked<Outcome>,
}

impl Request {
    /// A command and the place where its answer will be. `counts` has it until then.
    pub(crate) fn new(
        cdb: &Cdb,
        data_out: Bytes,
        data_in_bytes: u32,
        counts: &Arc<Counts>,
    ) -> (Self, Answer) {
        let (asked, answer) = answer::operation(counts);
        let request = Request {
            cdb: *cdb,
            data_out,
            data_in_bytes,
            refusals: 0,
            refused_since: None,
            caused_examination: false,
            sent: false,
            outlasted_a_session: false,
            asked,
        };
        (request, answer)
    }

    /// Whether it may change the content of the disk.
    pub(crate) fn changes_data(&self) -> bool {
        !self.data_out.is_empty() && !matches!(self.cdb, Cdb::PersistentReserveOut(_))
    }

    /// Answers it.
    pub(crate) fn finish(self, outcome: Outcome) {
        self.asked.put(outcome);
    }

    /// Whether it is counted there.
    pub(crate) fn belongs_to(&self, counts: &Arc<Counts>) -> bool {
        self.asked.belongs_to(counts)
    }

    /// Nobody waits for it, and it must not be sent: no session has sent it yet, or it changes reservations. A late REGISTER
    /// would undo the fence of a server that has taken the disk meanwhile.
    pub(crate) fn is_void(&self) -> bool {
        (!self.sent || matches!(self.cdb, Cdb::PersistentReserveOut(_))) && self.asked.is_left()
    }
}

impl Drop for Request {
    /// One that goes without an answer (the reactor stops) leaves nobody waiting.
    fn drop(&mut self) {
        self.asked
            .put(Err(io::Error::other("the session with the disk has ended")));
    }
}

/// Commands for the session, from all threads.
#[derive(Default)]
pub(crate) struct Queue {
    inner: Mutex<Inner>,
    pub(crate) counts: Arc<Counts>,
}

#[derive(Default)]
struct Inner {
    new: VecDeque<Request>,
    /// The session waits for work.
    session: Option<Waker>,
    /// Why nothing is taken any more.
    closed: Option<String>,
    /// It is closed because the disk is not the one that was opened.
    changed: Option<Changed>,
}

impl Queue {
    /// Gives a command to the session.
    pub(crate) fn submit(&self, cdb: &Cdb, data_out: Bytes, data_in_bytes: u32) -> Answer {
        let (request, answer) = Request::new(cdb, data_out, data_in_bytes, &self.counts);
        let mut inner = self.inner.lock();
        if let Some(reason) = &inner.closed {
            let error = match &inner.changed {
                Some(changed) => changed.clone().into(),
                None => io::Error::other(reason.clone()),
            };
            drop(inner);
            request.finish(Err(error));
            return answer;
        }
        inner.new.push_back(request);
        let session = inner.session.take();
        drop(inner);
        if let Some(session) = session {
            session.wake();
        }
        answer
    }

    /// The next command that somebody wants, if there is one.
    pub(crate) fn take(&self) -> Option<Request> {
        loop {
            let request = self.inner.lock().new.pop_front()?;
            if !request.is_void() {
                return Some(request);
            }
        }
    }

    /// Ready when there is a command to take, or the queue is closed.
    pub(crate) fn poll_work(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut inner = self.inner.lock();
        if !inner.new.is_empty() || inner.closed.is_some() {
            return Poll::Ready(());
        }
        inner.session = Some(context.waker().clone());
        Poll::Pending
    }

    /// Commands that come later fail at once; those that are there are done first. The first reason stays.
    pub(crate) fn close(&self, reason: &str) {
        let mut inner = self.inner.lock();
        inner.closed.get_or_insert_with(|| reason.to_owned());
        let session = inner.session.take();
        drop(inner);
        if let Some(session) = session {
            session.wake();
        }
    }

    /// The commands that are there and all later ones fail with `changed`.
    pub(crate) fn fail(&self, changed: &Changed) {
        self.inner.lock().changed = Some(changed.clone());
        self.close(&changed.to_string());
        let waiting = std::mem::take(&mut self.inner.lock().new);
        for request in waiting {
            request.finish(Err(changed.clone().into()));
        }
    }

    /// Why the disk is not the one that was opened, if it is not.
    pub(crate) fn changed(&self) -> Option<Changed> {
        self.inner.lock().changed.clone()
    }

    /// Whether it is closed and everything is answered that somebody waits for.
    pub(crate) fn is_over(&self) -> bool {
        let mut inner = self.inner.lock();
        if inner.closed.is_none() {
            return false;
        }
        inner.new.retain(|request| !request.is_void());
        inner.new.is_empty() && self.counts.in_flight() == 0
    }

    /// Whether it is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.inner.lock().closed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    fn counts(queue: &Queue) -> (u64, u64) {
        (queue.counts.in_flight(), queue.counts.abandoned())
    }

    #[test]
    fn a_command_that_nobody_waits_for_is_counted_until_it_ends() {
        let queue = Queue::default();
        let answer = queue.submit(&Cdb::TestUnitReady, Bytes::new(), 0);
        let mut request = queue.take().unwrap();
        request.sent = true;
        assert_eq!(counts(&queue), (1, 0));
        drop(answer);
        assert_eq!(counts(&queue), (1, 1));
        assert!(!request.is_void());
        request.finish(Ok(BytesMut::new()));
        assert_eq!(counts(&queue), (0, 0));
    }

    #[test]
    fn one_that_was_never_sent_is_not_sent_when_nobody_waits() {
        let queue = Queue::default();
        drop(queue.submit(&Cdb::TestUnitReady, Bytes::new(), 0));
        assert!(queue.take().is_none());
        assert_eq!(counts(&queue), (0, 0));
    }

    #[test]
    fn a_closed_queue_says_why() {
        block_on(async {
            let queue = Queue::default();
            let before = queue.submit(&Cdb::TestUnitReady, Bytes::new(), 0);
            queue.close("gone");
            queue.close("gone again");
            let after = queue.submit(&Cdb::TestUnitReady, Bytes::new(), 0);
            assert_eq!(after.await.unwrap_err().to_string(), "gone");
            assert!(!queue.is_over());
            let mut before = std::pin::pin!(before);
            assert!(poll_once(&mut before).await.is_none());
            drop(queue.take());
            assert!(before.await.is_err());
            assert!(queue.is_over());
        });
    }
}
