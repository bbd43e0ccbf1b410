//! The server's end of the connections that carry the I/O of a disk in another computer.
//!
//! Requests come from any thread. They travel on the [lane] of their reactor if it has one, and otherwise on the main connection,
//! which belongs to the disk's [session].

mod lane;
mod queue;
mod session;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use block::answer::{self, Answer, Counts};
use block::{Disconnected, Taken};
use diagnosis::packets::Sample;
use parking_lot::Mutex;
use reactor::Handle;

use self::lane::Slot;
use self::queue::{Queue, Request};
pub(crate) use self::session::Session;
use crate::fence::Ballot;
use crate::lane_budget::Permit;
use crate::stream::Handshaken;
use crate::wire::{DiskFacts, Frame, Kind, Ticket};

/// After this much silence, a new connection is tried beside the old one.
const REDIAL_AFTER: Duration = Duration::from_millis(600);
/// After this much silence, the computer counts as gone. A stall of one second is shorter, with TCP's retransmissions.
pub(crate) const SILENCE: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(50);

/// The numbers of requests, for all disks of this process.
static LAST_ID: AtomicU64 = AtomicU64::new(0);

/// A number that is higher than all before it.
pub(crate) fn next_id() -> u64 {
    LAST_ID.fetch_add(1, SeqCst) + 1
}

/// What the connection of a disk needs from its computer.
pub(crate) trait Route: Send + Sync + 'static {
    /// Connects again, and tries the link `silent` last. Blocks.
    fn dial(&self, silent: Option<SocketAddr>) -> io::Result<(Handshaken, DiskFacts)>;
    /// Opens a lane on `link`. Blocks.
    fn dial_lane(&self, link: SocketAddr, ticket: Ticket) -> io::Result<(Handshaken, Permit)>;
    /// `link` has stayed silent while the lender answered on another one.
    fn stalled(&self, link: SocketAddr);
    /// What the main connection has done on `link` lately.
    fn measured(&self, link: SocketAddr, sample: Sample);
    /// The ballot of this computer's server, while it serves or takes over.
    fn term(&self) -> Option<Ballot>;
    /// A lender has this epoch.
    fn saw_epoch(&self, epoch: u64);
}

/// Why all requests fail.
#[derive(Clone, Debug)]
enum End {
    Disconnected(String),
    Taken,
}

impl End {
    fn error(&self) -> io::Error {
        match self {
            End::Disconnected(why) => Disconnected(why.clone()).into(),
            End::Taken => Taken.into(),
        }
    }
}

/// What the handle of a disk and its tasks share.
#[derive(Default)]
pub(crate) struct Remote {
    main: Mutex<Queue>,
    /// The reactors that may have a lane, by their numbers.
    slots: Vec<(Handle, Mutex<Slot>)>,
    end: OnceLock<End>,
    /// The ballot with which the disk was taken.
    taken: Mutex<Option<Ballot>>,
    pub(crate) counts: Arc<Counts>,
    has_given_token: AtomicBool,
    is_reconnecting: AtomicBool,
    /// The link of the main connection.
    link: Mutex<Option<SocketAddr>>,
    wants_other_link: AtomicBool,
}

impl Remote {
    /// `reactors` may have lanes. They are all reactors of one runtime, or none.
    pub(crate) fn new(reactors: &[Handle]) -> Self {
        Self {
            slots: reactors
                .iter()
                .map(|it| (it.clone(), Mutex::default()))
                .collect(),
            ..Self::default()
        }
    }

    pub(crate) async fn ask(&self, frame: Frame) -> io::Result<Frame> {
        let [answer] = self.enqueue([frame]);
        answer.await
    }

    /// Sends requests on one connection, so that the lender begins them in this order. That also holds if they are repeated.
    pub(crate) fn enqueue<const N: usize>(
        &self,
        frames: [Frame; N],
    ) -> [Answer<io::Result<Frame>>; N] {
        let mut slot = self
            .own_slot()
            .filter(|_| frames.iter().all(|it| it.kind != Kind::Take))
            .map(Mutex::lock);
        let lane = slot.as_mut().and_then(|slot| {
            slot.count_request();
            slot.queue()
        });
        let mut queue = lane.unwrap_or(&self.main).lock();
        frames.map(|frame| {
            let (asked, answer) = answer::operation(&self.counts);
            // Under the lock, because the queues are emptied after the end is set.
            match self.end.get() {
                Some(end) => asked.put(Err(end.error())),
                None => queue.push(Request {
                    frame,
                    asked: Some(asked),
                }),
            }
            answer
        })
    }

    fn own_slot(&self) -> Option<&Mutex<Slot>> {
        let (reactor, slot) = self.slots.get(Handle::current()?.id())?;
        reactor.is_current().then_some(slot)
    }

    /// Fails if all requests do.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.end.get().map_or(Ok(()), |end| Err(end.error()))
    }

    pub(crate) fn taken(&self) -> Option<Ballot> {
        *self.taken.lock()
    }

    /// Whether the lender has answered the last take with a token, as those from version 0.3.0 on do.
    pub(crate) fn has_given_token(&self) -> bool {
        self.has_given_token.load(SeqCst)
    }

    pub(crate) fn is_reconnecting(&self) -> bool {
        self.is_reconnecting.load(SeqCst)
    }

    /// The link that it uses, unless it has ended.
    pub(crate) fn link(&self) -> Option<SocketAddr> {
        self.link.lock().filter(|_| self.end.get().is_none())
    }

    /// Makes it try the other links once, although its own one works.
    pub(crate) fn change_link(&self) {
        self.wants_other_link.store(true, SeqCst);
    }

    pub(crate) fn close(&self) {
        self.end(End::Disconnected("the disk was closed".to_owned()));
    }

    /// Fails the requests that were not sent. The first end stays, and is returned.
    fn end(&self, end: End) -> &End {
        let end = self.end.get_or_init(|| end);
        let mut waiting = self.main.lock().take_waiting();
        for (_, slot) in &self.slots {
            if let Some(queue) = slot.lock().queue() {
                waiting.extend(queue.lock().take_waiting());
            }
        }
        fail(waiting, end);
        end
    }
}

fn fail(requests: impl IntoIterator<Item = Request>, end: &End) {
    for request in requests {
        request.answer(Err(end.error()));
    }
}
