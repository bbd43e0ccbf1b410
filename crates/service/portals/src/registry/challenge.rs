//! A new login asks the older sessions of its initiator to prove that they are still in use.
//!
//! libiscsi logs in with a new ISID after it has given up a connection, so the login does not say which session it replaces. It
//! may replace none: QEMU has one session for each disk, and two during a live migration. Therefore each older session is
//! [challenged](iscsi::target::Connection::challenge): it pings its initiator, and holds its new commands back until the answer.
//! The login waits until that hold is in force. While an older session (a [`Predecessor`]) has no answer, each command of the new
//! session waits for the older session's running commands on the same logical unit.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use block::BlockDevice;
use event_listener::{Event, EventListener};
use futures_lite::future;
use logical_unit::{NexusSession, Task};

use super::Entry;

/// The challenges to one session, numbered from 1.
#[derive(Debug, Default)]
pub(crate) struct Challenges {
    asked: Progress,
    /// Up to which challenge the session has begun to hold its commands back. It holds them until the initiator answers.
    pub(crate) held: Progress,
    /// Up to which challenge the initiator has answered.
    pub(crate) answered: Progress,
}

/// The number of the latest challenge that has reached one of the three stages in [`Challenges`]: asked, held or answered.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    number: AtomicU64,
    changed: Event,
}

impl Progress {
    /// Records that all challenges up to `number` have reached this stage.
    pub(crate) fn advance(&self, number: u64) {
        self.number.fetch_max(number, SeqCst);
        self.changed.notify(usize::MAX);
    }

    fn has(&self, number: u64) -> bool {
        self.number.load(SeqCst) >= number
    }

    async fn reached(&self, number: u64) {
        loop {
            let changed = self.changed.listen();
            if self.has(number) {
                return;
            }
            changed.await;
        }
    }
}

impl Challenges {
    /// Notified at each new challenge.
    pub(crate) fn listen(&self) -> EventListener {
        self.asked.changed.listen()
    }

    /// The number of the latest challenge.
    pub(crate) fn latest(&self) -> u64 {
        self.asked.number.load(SeqCst)
    }
}

/// Which commands wait for a [`Predecessor`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delays {
    /// All commands wait. This applies after a login.
    AllCommands,
    /// Only writes wait. This applies after the guest has changed its path.
    Writes,
}

/// Another session of the same initiator, which the initiator may have given up. New commands may have to wait for its commands.
pub(crate) struct Predecessor<D: BlockDevice> {
    entry: Arc<Entry>,
    session: Arc<NexusSession<D>>,
    number: u64,
    delays: Delays,
}

impl<D: BlockDevice> Predecessor<D> {
    /// Asks the session `entry` to ping its initiator, and to hold its new commands back until the answer.
    pub(crate) fn challenge(
        entry: Arc<Entry>,
        session: Arc<NexusSession<D>>,
        delays: Delays,
    ) -> Arc<Self> {
        let asked = &entry.challenges.asked;
        let number = asked.number.fetch_add(1, SeqCst) + 1;
        asked.changed.notify(usize::MAX);
        Arc::new(Self {
            entry,
            session,
            number,
            delays,
        })
    }

    /// Waits until the older session holds its new commands back, pending its initiator's answer.
    pub(crate) async fn held(&self) {
        self.entry.challenges.held.reached(self.number).await;
    }

    /// Whether a command of the older session could still land after a command of the new session.
    pub(crate) fn may_overtake(&self) -> bool {
        let challenges = &self.entry.challenges;
        !challenges.held.has(self.number)
            || !challenges.answered.has(self.number) && self.session.is_running(None)
    }

    /// Waits until `task` may run: the initiator has answered the ping on the older session, or that session's running commands
    /// on the same logical unit have ended.
    pub(crate) async fn out_of_the_way(&self, task: &Task<D>) {
        if self.delays == Delays::Writes && !task.may_write() {
            return;
        }
        self.held().await;
        let answered = self.entry.challenges.answered.reached(self.number);
        future::or(answered, self.session.finished_running(task)).await;
    }
}
