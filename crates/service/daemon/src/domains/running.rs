//! One running domain: the state that other code can read, and the inbox of the domain's task.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use api::events::Operator;
use event_listener::{Event as Wakeup, EventListener};
use fencing::Domain;
use fencing::coordinator::{Event, Input, Reply};
use futures_channel::oneshot;
use parking_lot::{Condvar, Mutex};
use uuid::Uuid;
use volume_manager::config::Extent;

use super::policy;
use super::tell::Askers;

/// A message to the task of a domain.
#[derive(Debug)]
pub(super) enum Item {
    /// An input for the coordinator.
    Input(Input),
    /// A fenced member has come back, and asks through the mailbox to be unfenced.
    Return {
        /// The member.
        member: String,
        /// The ID of the member's current boot.
        incarnation: Uuid,
    },
    /// Asks the task to end. Without `force`, the task refuses while it has work in progress.
    Stop {
        /// Stop even with work in progress. That work resumes when the domain's task is started again.
        force: bool,
        /// Receives whether the task has stopped.
        answer: mpsc::Sender<bool>,
    },
}

/// The state of a domain that exists only in memory, and is not stored in the domain's document.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// Why the quorum device cannot be used.
    pub(super) quorum_lost: Option<String>,
    /// The members whose heartbeat in the mailbox has stopped while other heartbeats still advance.
    pub(super) suspects: BTreeSet<String>,
    /// The members that have lost access, and whose I/O in flight hangs.
    pub(super) draining: BTreeSet<String>,
    /// Answers to claims that came through the mailbox, by member.
    pub(super) answers: BTreeMap<String, (Uuid, Reply)>,
}

/// Identifies a request that awaits a reply: its ID and, for a claim, the member. A claim's ID alone is not enough, because
/// members choose their own IDs and can read each other's.
type Asked = (Uuid, Option<String>);

/// A domain and its inbox. The task that empties the inbox is in [`super::task`].
#[derive(Debug)]
pub struct Running {
    pub(super) uuid: Uuid,
    /// The space on a pool device that holds the state of the domain's quorum device. The domain's document owns that space.
    pub(super) extents: Vec<Extent>,
    /// The last durable state of the domain.
    domain: Mutex<Arc<Domain>>,
    pub(super) observed: Mutex<Observed>,
    pub(super) askers: Mutex<Askers>,
    inbox: Mutex<VecDeque<Item>>,
    wakeup: Wakeup,
    waiting: Mutex<HashMap<Asked, Vec<mpsc::Sender<Reply>>>>,
    /// The guests' PREEMPT AND ABORT commands that wait for the coordinator's decision, by request ID.
    preempts: Mutex<HashMap<Uuid, oneshot::Sender<Reply>>>,
    /// The last claim of each member that came through the mailbox.
    mailed: Mutex<HashMap<String, Uuid>>,
    ended: AtomicBool,
    /// Serializes requests to the quorum device.
    pub(super) quorum: async_lock::Mutex<()>,
    /// Counts the changes of the domain that are not yet applied to all logical units.
    pub(super) following: Following,
    /// Serializes changes to the pool's record of which boot of each member has access.
    pub(super) boots: async_lock::Mutex<()>,
    /// The pool's record of the members' certificates, once it has been read.
    pub(super) certificates: Mutex<Option<Arc<super::certificates::Record>>>,
}

impl Running {
    /// Creates the state of a domain whose task is not started yet. `extents` is the device space that the domain's document
    /// owns.
    pub fn new(domain: Domain, extents: Vec<Extent>) -> Arc<Self> {
        Arc::new(Self {
            uuid: domain.uuid,
            extents,
            domain: Mutex::new(Arc::new(domain)),
            observed: Mutex::default(),
            askers: Mutex::default(),
            certificates: Mutex::default(),
            inbox: Mutex::default(),
            wakeup: Wakeup::new(),
            waiting: Mutex::default(),
            preempts: Mutex::default(),
            mailed: Mutex::default(),
            ended: AtomicBool::new(false),
            quorum: async_lock::Mutex::new(()),
            following: Following::default(),
            boots: async_lock::Mutex::new(()),
        })
    }

    /// The last durable state of the domain.
    pub fn domain(&self) -> Arc<Domain> {
        self.domain.lock().clone()
    }

    /// The space on a pool device that holds the state of the domain's quorum device. The domain's document owns that space.
    pub fn extents(&self) -> &[Extent] {
        &self.extents
    }

    /// Records that `operator` made the claim `id`, for the event log.
    pub fn claimed_by(&self, id: Uuid, operator: &Operator) {
        self.askers.lock().claims.insert(id, operator.clone());
    }

    /// Attributes the next fence or unfence of `member` to `operator` in the event log.
    pub fn asked_by(&self, member: &str, operator: &Operator) {
        let mut askers = self.askers.lock();
        askers.members.insert(member.to_owned(), operator.clone());
    }

    /// Undoes `asked_by` once the request is answered, so that later events about `member` are not attributed to `operator`.
    pub fn answered(&self, member: &str, operator: &Operator) {
        let mut askers = self.askers.lock();
        if askers.members.get(member) == Some(operator) {
            askers.members.remove(member);
        }
    }

    pub(super) fn adopt(&self, domain: Domain) {
        *self.domain.lock() = Arc::new(domain);
    }

    /// Why the quorum device cannot be used; `None` when it can, as far as is known.
    pub fn quorum_lost(&self) -> Option<String> {
        self.observed.lock().quorum_lost.clone()
    }

    /// Whether a member's heartbeat in the mailbox has stopped while other heartbeats still advance.
    pub fn is_suspect(&self, member: &str) -> bool {
        self.observed.lock().suspects.contains(member)
    }

    /// The members that have lost access, and whose I/O in flight hangs.
    pub fn draining(&self) -> Vec<String> {
        self.observed.lock().draining.iter().cloned().collect()
    }

    /// Waits at most `patience` until all logical units match the domain, and the initiators that lost access have no I/O in
    /// flight. Returns whether that happened in time. Not to be called on a reactor.
    pub fn is_followed_within(&self, patience: Duration) -> bool {
        self.following.wait(patience)
    }

    /// The initiators whose logins must be refused as soon as the domain is loaded, each with the reason.
    pub(super) fn refused(&self) -> BTreeMap<String, String> {
        let domain = self.domain();
        let cut_off = policy::cut_off(&domain).into_iter();
        cut_off
            .flat_map(|member| policy::refused(&domain, member))
            .collect()
    }

    pub(super) fn give(&self, item: Item) {
        self.inbox.lock().push_back(item);
        self.wakeup.notify(usize::MAX);
    }

    pub(super) fn input(&self, input: Input) {
        self.give(Item::Input(input));
    }

    /// Asks the domain's task to end, and returns whether it has ended. If the task has not read the request within `patience`,
    /// the request is removed from its inbox. Otherwise the task would end after the caller has given up, and nothing would
    /// restart it.
    pub(super) fn stop(&self, force: bool, patience: Duration) -> bool {
        let (answer, stopped) = mpsc::channel();
        self.give(Item::Stop { force, answer });
        stopped.recv_timeout(patience).unwrap_or_else(|_| {
            self.inbox
                .lock()
                .retain(|item| !matches!(item, Item::Stop { .. }));
            // This `recv` does not block for long. If the request was still in the inbox, removing it has closed the channel.
            // Otherwise the task has just read the request, and answers at once.
            stopped.recv().unwrap_or(false)
        })
    }

    pub(super) fn take(&self) -> Option<Item> {
        self.inbox.lock().pop_front()
    }

    pub(super) fn listen(&self) -> EventListener {
        self.wakeup.listen()
    }

    /// Sends `input` to the coordinator, and returns a receiver for the reply with the ID `id`. For a claim, `member` names the
    /// claiming member. If the domain stops, the receiver is disconnected without a reply.
    pub fn ask(&self, id: Uuid, member: Option<&str>, input: Input) -> mpsc::Receiver<Reply> {
        let (answer, receiver) = mpsc::channel();
        let asked = (id, member.map(str::to_owned));
        self.waiting.lock().entry(asked).or_default().push(answer);
        self.input(input);
        receiver
    }

    /// Asks the coordinator to fence `member`, because the initiator `sender` has sent a PREEMPT AND ABORT against it. The
    /// returned receiver gets no answer if the domain has stopped.
    pub(super) fn preempt(&self, sender: &str, member: &str) -> oneshot::Receiver<Reply> {
        let ((answer, receiver), id) = (oneshot::channel(), Uuid::new_v4());
        let mut preempts = self.preempts.lock();
        preempts.retain(|_, it| !it.is_canceled());
        if !self.has_ended() {
            preempts.insert(id, answer);
            let (member, sender) = (member.to_owned(), sender.to_owned());
            self.input(Input::Preempt { id, member, sender });
        }
        receiver
    }

    /// Forgets who waits for the reply to the request `id`, and which operator made the request. Called when the requester has
    /// stopped waiting.
    pub fn forget(&self, id: Uuid) {
        self.waiting.lock().retain(|(other, _), _| *other != id);
        self.askers.lock().claims.remove(&id);
    }

    /// Records that the claim `id` came through the mailbox slot of `member`, so that the reply is written to the mailbox.
    pub(super) fn mail(&self, id: Uuid, member: &str) {
        self.mailed.lock().insert(member.to_owned(), id);
    }

    /// Delivers a reply to everything that waits for it: the mailbox, operators' commands, and a guest's preempt.
    pub(super) fn reply(&self, id: Uuid, member: Option<&str>, reply: Reply) {
        if let Some(member) = member
            && self.mailed.lock().get(member) == Some(&id)
        {
            let mut observed = self.observed.lock();
            observed
                .answers
                .insert(member.to_owned(), (id, reply.clone()));
        }
        let asked = (id, member.map(str::to_owned));
        let waiting = self.waiting.lock().remove(&asked).unwrap_or_default();
        for answer in waiting {
            // Ignore a failed send: the requester may have stopped waiting for the reply.
            let _ = answer.send(reply.clone());
        }
        if let Some(answer) = self.preempts.lock().remove(&id) {
            // Ignore a failed send: the guest may have aborted its PREEMPT AND ABORT.
            let _ = answer.send(reply);
        }
    }

    /// Updates `quorum_lost` from an event of the coordinator.
    pub(super) fn note(&self, event: &Event) {
        let mut observed = self.observed.lock();
        match event {
            Event::QuorumDeviceLost { reason, .. } => observed.quorum_lost = Some(reason.clone()),
            Event::QuorumDeviceBack { .. } => observed.quorum_lost = None,
            _ => {}
        }
    }

    /// Whether the task has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.ended.load(SeqCst)
    }

    /// Marks the task as ended, and disconnects all waiting requests without a reply.
    pub(super) fn end(&self) {
        self.ended.store(true, SeqCst);
        self.waiting.lock().clear();
        self.preempts.lock().clear();
        self.inbox.lock().clear();
    }
}

/// Counts the changes of a domain that are durable, but not yet applied to all logical units.
#[derive(Debug, Default)]
pub(super) struct Following {
    count: Mutex<usize>,
    ended: Condvar,
}

impl Following {
    pub(super) fn begin(&self) {
        *self.count.lock() += 1;
    }

    pub(super) fn end(&self) {
        *self.count.lock() -= 1;
        self.ended.notify_all();
    }

    pub(super) fn is_under_way(&self) -> bool {
        *self.count.lock() > 0
    }

    /// Waits at most `patience` until all changes are applied, and returns whether they are. Not to be called on a reactor.
    pub(super) fn wait(&self, patience: Duration) -> bool {
        let until = Instant::now() + patience;
        let mut count = self.count.lock();
        while *count > 0 {
            if self.ended.wait_until(&mut count, until).timed_out() {
                return *count == 0;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_that_the_task_is_too_late_for_is_withdrawn() {
        let running = Running::new(policy::tests::domain(), Vec::new());
        running.input(Input::Time);
        assert!(!running.stop(false, Duration::ZERO));
        assert!(matches!(running.take(), Some(Item::Input(Input::Time))));
        assert!(running.take().is_none());
    }
}
