//! What the task behind a disk keeps from one session to the next. Its loop is in `rounds`.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::task::Waker;
use std::time::Instant;

use arc_swap::ArcSwapOption;
use block::{Changed, ContentCheck};
use iscsi::initiator::Config;
use parking_lot::Mutex;

use crate::address::Address;
use crate::end::End;
use crate::examine::{Facts, stranger};
use crate::login::Logins;
use crate::portals::Portals;
use crate::request::{Queue, Request};

/// What the handles of a disk see.
#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) queue: Queue,
    /// What the disk said at its last examination.
    pub(crate) facts: ArcSwapOption<Facts>,
    /// The size that its users rely on, in bytes.
    pub(crate) size_bytes: AtomicU64,
    /// What it must contain.
    pub(crate) check: Mutex<Option<Arc<dyn ContentCheck>>>,
    /// Since when and why there is no session.
    pub(crate) trouble: Mutex<Option<(Instant, String)>>,
    /// Whether others are to be kept from writing to it.
    pub(crate) taking: Taking,
}

/// Whether the disk was [taken](block::BlockDevice::take), and still is.
#[derive(Debug, Default)]
pub(crate) struct Taking {
    /// With which key; 0 when it was not.
    key: AtomicU64,
    /// Its target did not know of that at a login: it has forgotten it, or somebody else has the disk.
    lost: AtomicBool,
}

impl Taking {
    /// The disk was taken with this key, or let go of with 0.
    pub(crate) fn set(&self, key: u64) {
        self.key.store(key, SeqCst);
        self.lost.store(false, SeqCst);
    }

    /// The key, if there is one.
    pub(crate) fn key(&self) -> Option<u64> {
        Some(self.key.load(SeqCst)).filter(|key| *key != 0)
    }

    /// The disk is not taken with `key` any more. That does not matter if it was taken with another one since.
    pub(crate) fn lose(&self, key: u64) {
        if self.key() == Some(key) {
            self.lost.store(true, SeqCst);
        }
    }

    /// Whether a command must not reach the disk: everything that changes data, until the disk is taken again.
    pub(crate) fn forbids(&self, request: &Request) -> bool {
        request.changes_data() && self.lost.load(SeqCst)
    }
}

/// Writes that a session has sent, and that were not answered when it ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LostWrites {
    pub(crate) portal: SocketAddr,
    pub(crate) group: Option<u16>,
    /// Their data went out with them, so the target can carry them out whenever they arrive.
    pub(crate) unsolicited: bool,
}

impl LostWrites {
    /// Whether a login at this portal has ended their session (RFC 7143 6.3.5).
    pub(crate) fn is_cancelled_by(&self, portal: SocketAddr, group: Option<u16>) -> bool {
        self.portal == portal || (group.is_some() && self.group == group)
    }
}

/// The state of the task, which never leaves its reactor.
pub(crate) struct Task {
    pub(crate) address: Address,
    pub(crate) shared: Arc<Shared>,
    pub(crate) portals: Portals,
    lost_writes: Cell<Option<LostWrites>>,
    /// The LUN is reset before the next write.
    reset_due: Cell<bool>,
    /// The current session has let commands through.
    pub(crate) in_use: Cell<bool>,
    pub(crate) opening: RefCell<Opening>,
}

/// How the first attempt ended, and who waits for that.
#[derive(Default)]
pub(crate) struct Opening {
    pub(crate) failed: Option<End>,
    pub(crate) waiter: Option<Waker>,
}

impl std::ops::Deref for Task {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Task {
    pub(crate) fn new(address: Address, config: Config, shared: Arc<Shared>) -> Rc<Self> {
        Rc::new(Task {
            portals: Portals::new(&address, Logins::new(config)),
            address,
            shared,
            lost_writes: Cell::new(None),
            reset_due: Cell::new(false),
            in_use: Cell::new(false),
            opening: RefCell::default(),
        })
    }

    /// Whether the disk has been examined once.
    pub(crate) fn is_open(&self) -> bool {
        self.facts.load().is_some()
    }

    /// Writes of an earlier session that may still land.
    pub(crate) fn lost_writes(&self) -> Option<LostWrites> {
        self.lost_writes.get()
    }

    /// A session ends with a write that has no answer. No session writes before the next reset, so all are of one portal.
    pub(crate) fn note_lost(&self, mut write: LostWrites) {
        write.unsolicited |= self.lost_writes().is_some_and(|others| others.unsolicited);
        self.lost_writes.set(Some(write));
        self.reset_due.set(true);
    }

    /// An earlier run of the program may have left writes at another portal group.
    pub(crate) fn reset_before_first_write(&self) {
        self.reset_due.set(true);
    }

    pub(crate) fn is_reset_due(&self) -> bool {
        self.reset_due.get()
    }

    /// No earlier write can land any more.
    pub(crate) fn note_reset(&self) {
        self.lost_writes.set(None);
        self.reset_due.set(false);
    }

    /// Checks that a disk which says this of itself is the one that was opened.
    pub(crate) fn recognize(&self, now: &Facts) -> Result<(), Changed> {
        let before = self.facts.load();
        let size_bytes = self.size_bytes.load(SeqCst);
        match before.as_ref().and_then(|b| stranger(b, size_bytes, now)) {
            Some(why) => Err(Changed::Other(why)),
            None => Ok(()),
        }
    }

    /// The disk has passed an examination at `portal`.
    pub(crate) fn ready(&self, facts: &Arc<Facts>, portal: SocketAddr) {
        match self.facts.swap(Some(facts.clone())) {
            None => self.size_bytes.store(facts.size_bytes, SeqCst),
            Some(before) if before != *facts => {
                tracing::info!(disk = %self.address, ?before, now = ?facts, "the disk has new settings");
            }
            Some(_) => {}
        }
        self.in_use.set(true);
        if let Some((since, _)) = self.trouble.lock().take() {
            let seconds = since.elapsed().as_secs_f32();
            tracing::info!(disk = %self.address, %portal, seconds, "the disk is reachable again");
        }
        if let Some(waiter) = self.opening.borrow_mut().waiter.take() {
            waiter.wake();
        }
    }
}
