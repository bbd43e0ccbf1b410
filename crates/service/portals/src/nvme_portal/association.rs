//! An NVMe controller with its queues. All its connections end when one of them is lost, or when the keep-alive time expires. The
//! host then sends its commands again on another path, so none of the old commands may begin.
//!
//! The one exception is an idle I/O queue that the host closes cleanly: only that queue ends. But such a close can also be the
//! first sign that the host has given up the controller. So the association is *in doubt* until the host shows that it still uses
//! the controller.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use block::BlockDevice;
use event_listener::Event;
use logical_unit::NexusSession;
use nvme::controller::{Controller, Settings};
use nvme::fabrics::Connect;
use nvme::retry::Backoff;
use parking_lot::Mutex;
use reservation::{InitiatorPort, Nexus};

use super::Subsystem;
use crate::memory::FullBuffers;
use crate::pending_logins::Expected;

/// How long a controller may be idle while it has no keep-alive time (NVMe Base 2.1, 3.5.2 and 3.1.3.3).
const IDLE_LIMIT: Duration = Duration::from_secs(120);
/// The value of `Association::epoch` once the association has ended.
const ENDED: u32 = u32::MAX;
/// How many Keep Alives prove that the host still uses an association that is in doubt. One is not enough, because it may have
/// been sent before the host gave up the controller. Linux sends the second only after the response to the first.
const PROOFS: u8 = 2;

struct Queues<D: BlockDevice> {
    /// The I/O queues that were connected since the last controller reset (the current epoch), by queue number.
    current: BTreeMap<u16, Arc<NexusSession<D>>>,
    /// The number of I/O queues whose nexus is not detached yet, including queues from before a reset.
    attached: usize,
    /// Why the association has ended.
    end: Option<String>,
    /// How many I/O queues the host may connect.
    granted: u16,
    /// Raises the limit on connections that have not logged in, by one for each granted queue that the host has not connected
    /// yet.
    expected: Expected,
}

impl<D: BlockDevice> Queues<D> {
    fn update_expected(&mut self) {
        let missing = usize::from(self.granted).saturating_sub(self.current.len());
        self.expected
            .set(if self.end.is_some() { 0 } else { missing });
    }
}

pub(super) struct Association<D: BlockDevice> {
    /// The controller identifier.
    pub(super) id: u16,
    /// The identifier of its portal.
    pub(super) port: u16,
    /// The NVMe subsystem that the host has connected to: a tenant's, or the pool's own.
    pub(super) node: Arc<logical_unit::TargetNode<D>>,
    /// The host's identity for persistent reservations, which all its queues share.
    pub(super) host: Nexus,
    /// The IP address from which the host connected the admin queue.
    pub(super) peer: IpAddr,
    pub(super) is_discovery: bool,
    /// The memory that is reserved for the I/O queues. `None` if the budget was used up, so that they have
    /// [small buffers](crate::memory).
    pub(super) full_buffers: Option<FullBuffers>,
    pub(super) controller: Mutex<Controller>,
    /// Whether the host accepts command retry delays. It is copied from `controller`, so that I/O queues can read it without the
    /// lock.
    pub(super) takes_delays: AtomicBool,
    pub(super) backoff: Mutex<Backoff>,
    /// How many more Keep Alives are needed to end the doubt. Zero if the association is not in doubt.
    missing_proofs: AtomicU8,
    /// Notified when there may be asynchronous events to report, and when `queues` or `epoch` changes, or the association enters
    /// or leaves the state "in doubt".
    pub(super) changed: Event,
    /// Incremented whenever all I/O queues are ended, as at a controller reset. A queue of an earlier epoch begins no command.
    epoch: AtomicU32,
    /// When the keep-alive time runs out, in microseconds of [`reactor::now`].
    deadline_us: AtomicU64,
    queues: Mutex<Queues<D>>,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// The identity, for persistent reservations, of the host that sent `connect`.
pub(super) fn host_of(connect: &Connect) -> Nexus {
    Nexus {
        initiator: InitiatorPort {
            name: connect.host.as_str().into(),
            isid: [0; 6],
            host: Some(connect.host_id),
        },
        target_port: 0,
    }
}

impl<D: BlockDevice> Association<D> {
    pub(super) fn new(
        node: Arc<logical_unit::TargetNode<D>>,
        host: Nexus,
        port: u16,
        settings: Settings,
        peer: IpAddr,
        expected: Expected,
        full_buffers: Option<FullBuffers>,
    ) -> Self {
        Self {
            id: settings.id,
            node,
            port,
            host,
            peer,
            is_discovery: settings.is_discovery,
            full_buffers,
            controller: Mutex::new(Controller::new(settings)),
            takes_delays: AtomicBool::new(false),
            backoff: Mutex::default(),
            missing_proofs: AtomicU8::new(0),
            changed: Event::new(),
            epoch: AtomicU32::new(0),
            deadline_us: AtomicU64::new(micros(reactor::now() + IDLE_LIMIT)),
            queues: Mutex::new(Queues {
                current: BTreeMap::new(),
                attached: 0,
                end: None,
                granted: 0,
                expected,
            }),
        }
    }

    /// The nexus of one of its queues.
    pub(super) fn nexus(&self, epoch: u32, queue: u16) -> Nexus {
        let mut nexus = self.host.clone();
        let ([_, _, a, b], [c, d], [e, f]) = (
            epoch.to_be_bytes(),
            self.id.to_be_bytes(),
            queue.to_be_bytes(),
        );
        nexus.initiator.isid = [a, b, c, d, e, f];
        nexus.target_port = self.port;
        nexus
    }

    /// The current epoch: how often all I/O queues were ended, as at a controller reset. `None` once the association has ended.
    pub(super) fn epoch(&self) -> Option<u32> {
        Some(self.epoch.load(SeqCst)).filter(|epoch| *epoch != ENDED)
    }

    /// Starts the keep-alive time again.
    pub(super) fn keep_alive(&self) {
        let time = self.controller.lock().keep_alive_ms();
        // The keep-alive timer has a granularity of 100 ms, so round up.
        let time = time.map_or(IDLE_LIMIT, |ms| {
            Duration::from_millis(u64::from(ms).next_multiple_of(100))
        });
        self.deadline_us
            .store(micros(reactor::now() + time), SeqCst);
    }

    /// What is left of the keep-alive time.
    pub(super) fn time_left(&self) -> Duration {
        Duration::from_micros(self.deadline_us.load(SeqCst)).saturating_sub(reactor::now())
    }

    pub(super) fn has_queue(&self, queue: u16) -> bool {
        self.queues.lock().current.contains_key(&queue)
    }

    /// Waits until the association has no I/O queue with this number.
    pub(super) async fn queue_gone(&self, queue: u16) {
        self.until(|| !self.has_queue(queue)).await;
    }

    async fn until(&self, is_done: impl Fn() -> bool) {
        loop {
            let changed = self.changed.listen();
            if is_done() {
                return;
            }
            changed.await;
        }
    }

    /// Notes how many I/O queues the host may connect, and allows it that many more connections that have not logged in. Linux
    /// opens the sockets of all queues before it sends the first Connect.
    pub(super) fn grant_queues(&self, count: u16) {
        let mut queues = self.queues.lock();
        queues.granted = count;
        queues.update_expected();
    }

    /// Whether the host has closed an idle queue, and has not shown since that it still uses the controller.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.missing_proofs.load(SeqCst) > 0
    }

    pub(super) fn set_in_doubt(&self, is_in_doubt: bool) {
        let missing = if is_in_doubt { PROOFS } else { 0 };
        if self.missing_proofs.swap(missing, SeqCst) != missing {
            self.changed.notify(usize::MAX);
        }
    }

    /// Counts a Keep Alive as a sign that the host still uses the controller. After [`PROOFS`] of them, the association is no
    /// longer in doubt. Call it before the response is sent.
    pub(super) fn lessen_doubt(&self) {
        let one_less = |missing: u8| missing.checked_sub(1);
        if self.missing_proofs.fetch_update(SeqCst, SeqCst, one_less) == Ok(1) {
            self.changed.notify(usize::MAX);
        }
    }

    /// Whether this is another controller of the same host in the same subsystem.
    pub(super) fn is_sibling_of(&self, other: &Self) -> bool {
        self.id != other.id
            && !self.is_discovery
            && Arc::ptr_eq(&self.node, &other.node)
            && self.host == other.host
    }

    /// The epoch and the I/O queues, if the association is in doubt. `None` otherwise, and also once the association has ended,
    /// because its queues are then on the subsystem's list of retired queues.
    pub(super) fn doubtful_queues(&self) -> Option<(u32, Vec<Arc<NexusSession<D>>>)> {
        let queues = self.queues.lock();
        let epoch = self.epoch().filter(|_| self.is_in_doubt())?;
        Some((epoch, queues.current.values().cloned().collect()))
    }

    /// Waits until the association is not in doubt, and `epoch` is its current epoch. Never returns if the queues of `epoch` were
    /// ended, as by a controller reset.
    pub(super) async fn confirmed(&self, epoch: u32) {
        self.until(|| !self.is_in_doubt() && self.epoch() == Some(epoch))
            .await;
    }

    /// Adds an I/O queue. Returns false if the controller was reset or has ended since `epoch`, or if the queue's number is in
    /// use.
    pub(super) fn add_queue(&self, epoch: u32, queue: u16, session: &Arc<NexusSession<D>>) -> bool {
        let mut queues = self.queues.lock();
        if self.epoch() != Some(epoch) || queues.current.contains_key(&queue) {
            return false;
        }
        queues.current.insert(queue, session.clone());
        queues.attached += 1;
        queues.update_expected();
        self.set_in_doubt(false);
        true
    }

    /// Ends the I/O queues after a reset or a shutdown of the controller.
    pub(super) fn end_queues(&self, subsystem: &Subsystem<D>) {
        let mut queues = self.queues.lock();
        if let Some(epoch) = self.epoch() {
            self.retire(&mut queues, epoch + 1, subsystem);
        }
    }

    /// Ends the association. An I/O queue passes the `epoch` in which it was connected. If the controller was reset or shut down
    /// since, that queue was expected to close, and nothing happens.
    pub(super) fn end(&self, epoch: Option<u32>, why: String, subsystem: &Subsystem<D>) {
        let mut queues = self.queues.lock();
        if self
            .epoch()
            .is_some_and(|current| epoch.is_none_or(|epoch| epoch == current))
        {
            queues.end = Some(why);
            self.retire(&mut queues, ENDED, subsystem);
            self.changed.notify(usize::MAX);
        }
    }

    /// Starts the next epoch, and ends the current I/O queues. The subsystem keeps them on its list of *retired* queues, so that
    /// later commands of the host wait for the commands that are still running on them.
    ///
    /// A command is counted as running before its queue checks the epoch, and the epoch changes before the queues are retired. So
    /// either a later command of the host sees the old command and waits, or the old command sees the new epoch and does not run.
    fn retire(&self, queues: &mut Queues<D>, next_epoch: u32, subsystem: &Subsystem<D>) {
        self.epoch.store(next_epoch, SeqCst);
        let ended = std::mem::take(&mut queues.current);
        queues.update_expected();
        subsystem.retire(ended.values().cloned());
        ended.values().for_each(|queue| queue.request_drop());
    }

    /// Removes a queue whose I/O has ended. Its number can be used again.
    pub(super) fn queue_detached(&self, session: &NexusSession<D>, subsystem: &Subsystem<D>) {
        let mut queues = self.queues.lock();
        queues.current.retain(|_, other| other.id() != session.id());
        subsystem.forget(session);
        queues.attached -= 1;
        queues.update_expected();
        drop(queues);
        self.changed.notify(usize::MAX);
    }

    /// Waits until the I/O of all queues has ended, and returns why the association ended. Call it after [`Association::end`].
    pub(super) async fn drained(&self) -> String {
        loop {
            let changed = self.changed.listen();
            {
                let queues = self.queues.lock();
                if queues.attached == 0 {
                    return queues.end.clone().unwrap_or_default();
                }
            }
            changed.await;
        }
    }
}
