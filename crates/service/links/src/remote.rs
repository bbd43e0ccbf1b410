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

/// After this much silence, a new connection is attempted while the old one stays open.
const REDIAL_AFTER: Duration = Duration::from_millis(600);
/// After this much silence, the computer counts as down. A network stall of one second stays below this, even with the delay of
/// TCP's retransmissions.
pub(crate) const SILENCE: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(50);

/// The last request number that was used. All disks of this process share the sequence.
static LAST_ID: AtomicU64 = AtomicU64::new(0);

/// Returns a request number that is higher than all earlier ones.
pub(crate) fn next_id() -> u64 {
    LAST_ID.fetch_add(1, SeqCst) + 1
}

/// What a disk's session needs from the local computer: new connections, the ballot, and a place to report on links.
pub(crate) trait Route: Send + Sync + 'static {
    /// Opens a new connection to the disk. `silent` is a link that has stopped answering, and is tried last. Blocks.
    fn dial(&self, silent: Option<SocketAddr>) -> io::Result<(Handshaken, DiskFacts)>;
    /// Opens a lane on `link`. Blocks.
    fn dial_lane(&self, link: SocketAddr, ticket: Ticket) -> io::Result<(Handshaken, Permit)>;
    /// Reports that `link` has stayed silent while the lender answered on another link.
    fn stalled(&self, link: SocketAddr);
    /// Reports the recent TCP statistics of the main connection on `link`.
    fn measured(&self, link: SocketAddr, sample: Sample);
    /// The ballot of this computer's server, while it serves or takes over.
    fn term(&self) -> Option<Ballot>;
    /// Reports the epoch of a lender's fence, so that the next takeover chooses a higher one.
    fn saw_epoch(&self, epoch: u64);
}

/// The reason why a disk has become unusable. All further requests fail with it.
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

/// The state that a remote disk's handle shares with its session and its lanes.
#[derive(Default)]
pub(crate) struct Remote {
    main: Mutex<Queue>,
    /// One slot for each reactor that may have a lane, indexed by reactor ID. The slot holds that reactor's lane, if it has one.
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
    /// `reactors` are the reactors that may get a lane. Pass either all reactors of one runtime, or none.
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

    /// Queues `frames` on one connection, so that the lender begins them in this order. The order also holds if they are sent
    /// again after a reconnect. Returns a future for each answer.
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
            // Check `end` under the queue's lock. `Remote::end` sets it before it empties the queues, so no request is left
            // behind.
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

    /// Fails if the disk was disconnected, or was taken by another server.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.end.get().map_or(Ok(()), |end| Err(end.error()))
    }

    pub(crate) fn taken(&self) -> Option<Ballot> {
        *self.taken.lock()
    }

    /// Whether the lender's answer to the last take had a token for lanes. Lenders send one from version 0.3.0 on.
    pub(crate) fn has_given_token(&self) -> bool {
        self.has_given_token.load(SeqCst)
    }

    pub(crate) fn is_reconnecting(&self) -> bool {
        self.is_reconnecting.load(SeqCst)
    }

    /// The link of the main connection. `None` once the disk has become unusable.
    pub(crate) fn link(&self) -> Option<SocketAddr> {
        self.link.lock().filter(|_| self.end.get().is_none())
    }

    /// Makes the session try once to move to another link, even though the current link works.
    pub(crate) fn change_link(&self) {
        self.wants_other_link.store(true, SeqCst);
    }

    pub(crate) fn close(&self) {
        self.end(End::Disconnected("the disk was closed".to_owned()));
    }

    /// Makes the disk unusable, and fails the requests that were not sent yet. Only the first reason is kept, and it is returned.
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
