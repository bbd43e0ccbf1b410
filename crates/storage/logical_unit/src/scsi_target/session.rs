//! A session: one attached nexus, and the logical units that it has used.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use arc_swap::ArcSwap;
use block::BlockDevice;
use block::join::{boxed, join_all};
use event_listener::{Event, EventListener, listener};
use figures::Kind;
use parking_lot::Mutex;
use reservation::Nexus;
use scsi::cdb::CommandId;
use scsi::lun::Lun;
use scsi::sam::{TaskManagementFunction, TaskManagementResponse};
use scsi::sense::SenseFormat;
use scsi::unit_attention::UnitAttention;

use crate::gate::Grant;
use crate::lost_writes::{SessionCache, SessionCaches};
use crate::response::Response;
use crate::runtime::EventKind;
use crate::scsi_target::commands;
use crate::scsi_target::node::TargetNode;
use crate::scsi_target::task::{Request, Task};
use crate::task_set::{AbortedBy, TaskSet};
use crate::unit::LogicalUnit;
use crate::unit::nexus_unit::NexusUnit;
use crate::usage;

/// A logical unit as one session sees it.
pub(crate) struct Attached<D: BlockDevice> {
    pub(crate) unit: Arc<LogicalUnit<D>>,
    pub(crate) nexus: Arc<NexusUnit>,
    pub(crate) node: Arc<TargetNode<D>>,
    /// See [`TargetNode::attach_at`].
    pub(crate) portal_port: u16,
    pub(crate) cache: Arc<SessionCache>,
}

type Table<D> = Vec<Option<Arc<Attached<D>>>>;

/// Why a nexus goes away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetachReason {
    /// The initiator logged out.
    Logout,
    /// The connection was lost or closed by the target.
    NexusLoss,
}

/// A request to end a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// Ask the initiator to log out.
    Logout {
        /// The time it is given.
        seconds: u16,
    },
    /// Close the session, for an operator or because the daemon stops.
    Drop,
    /// Close the session, because another one replaces it, the target is reset, or its initiator is refused.
    Stop,
}

/// Passes requests to end a session to its connection.
#[derive(Debug, Default)]
pub struct Asked {
    ask: Mutex<Option<Ask>>,
    event: Event,
}

impl Asked {
    /// Makes a request. A weaker one does not replace a stronger one.
    pub fn ask(&self, ask: Ask) {
        let mut asked = self.ask.lock();
        let is_milder = match *asked {
            Some(Ask::Stop) => true,
            Some(Ask::Drop) => matches!(ask, Ask::Logout { .. }),
            Some(Ask::Logout { .. }) | None => false,
        };
        if !is_milder {
            *asked = Some(ask);
        }
        drop(asked);
        self.event.notify(usize::MAX);
    }

    /// What has been asked since the last call.
    pub fn take(&self) -> Option<Ask> {
        self.ask.lock().take()
    }

    /// A listener that wakes at the next request.
    pub fn listen(&self) -> EventListener {
        self.event.listen()
    }
}

/// An attached nexus.
pub struct NexusSession<D: BlockDevice> {
    node: Arc<TargetNode<D>>,
    id: u64,
    nexus: Nexus,
    portal_port: u16,
    peer: Arc<str>,
    tasks: Arc<TaskSet>,
    units: ArcSwap<Table<D>>,
    caches: Arc<SessionCaches>,
    /// Serialises changes of `units`.
    changing: Mutex<()>,
    asked: Arc<Asked>,
    /// See [`NexusSession::announce_access_states`].
    announces_access_states: AtomicBool,
    detaching: AtomicBool,
    detached: AtomicBool,
    detached_event: Event,
}

impl<D: BlockDevice> NexusSession<D> {
    pub(crate) fn new(
        node: Arc<TargetNode<D>>,
        id: u64,
        nexus: Nexus,
        portal_port: u16,
        peer: Arc<str>,
    ) -> Self {
        Self {
            caches: node.shared.caches.of(&nexus.initiator.name),
            node,
            id,
            nexus,
            portal_port,
            peer,
            tasks: Arc::default(),
            units: ArcSwap::default(),
            changing: Mutex::new(()),
            asked: Arc::default(),
            announces_access_states: AtomicBool::new(false),
            detaching: AtomicBool::new(false),
            detached: AtomicBool::new(false),
            detached_event: Event::new(),
        }
    }

    /// Number of the session, never reused while the program runs.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The nexus.
    pub fn nexus(&self) -> &Nexus {
        &self.nexus
    }

    /// The target port of its portal: see [`TargetNode::attach_at`].
    pub fn portal_port(&self) -> u16 {
        self.portal_port
    }

    /// The node that it is logged in to.
    pub fn node(&self) -> &Arc<TargetNode<D>> {
        &self.node
    }

    /// Address of the connection.
    pub fn peer(&self) -> &str {
        &self.peer
    }

    pub(crate) fn tasks(&self) -> &TaskSet {
        &self.tasks
    }

    /// Whether a command has all its data and has not ended: on the logical unit `lun`, or on any.
    pub fn is_running(&self, lun: Option<u16>) -> bool {
        self.tasks.has_begun(lun)
    }

    /// Waits until no such command is left that `task`, of a later session, must not overtake. A fence may overtake those
    /// that wait for a rate limit, because they have not passed the gate. So may the inquiries that initiators send before it.
    pub async fn finished_running(&self, task: &Task<D>) {
        self.tasks
            .none_begun(task.lun(), !task.is_fence_or_inquiry())
            .await;
    }

    /// The logical units that this session has sent a command to.
    pub fn logical_units(&self) -> Vec<Arc<LogicalUnit<D>>> {
        let attached = self.attached().into_iter();
        let units = attached.map(|attached| attached.unit.clone());
        units.filter(|unit| !unit.is_removed()).collect()
    }

    /// Number of tasks in the task sets of this session.
    #[cfg(test)]
    pub(crate) fn task_count(&self) -> usize {
        self.tasks.len()
    }

    /// The initiator may remember the ALUA states from before a failover. If a standby has ports, each logical unit reports
    /// ASYMMETRIC ACCESS STATE CHANGED after its reset. Call it before the first command.
    pub fn announce_access_states(&self) {
        self.announces_access_states.store(true, SeqCst);
    }

    /// Asks the transport to close the connection and detach the session.
    pub fn request_drop(&self) {
        self.asked.ask(Ask::Stop);
    }

    /// The requests to end this session.
    pub fn asked(&self) -> &Arc<Asked> {
        &self.asked
    }

    #[cfg(test)]
    pub(crate) fn stop_requested(&self) -> bool {
        *self.asked.ask.lock() == Some(Ask::Stop)
    }

    /// Notified when tasks of this session are aborted. The transport then ends those that wait for data.
    pub fn abort_event(&self) -> &Event {
        self.tasks.abort_event()
    }

    /// Waits until the session is detached.
    pub async fn detached(&self) {
        loop {
            listener!(self.detached_event => ended);
            if self.detached.load(SeqCst) {
                return;
            }
            ended.await;
        }
    }

    /// Checks a command, and makes a task of it.
    ///
    /// # Errors
    /// The final response, if no task was made. It may be GOOD, because commands that need no logical unit are answered here.
    pub fn submit(&self, request: Request<'_>) -> Result<Task<D>, Response> {
        let attached = Lun::decode(request.lun).and_then(|lun| self.visible(lun.number()));
        let Some(attached) = attached else {
            return Err(commands::unknown_lun::respond(
                &self.node,
                &self.nexus,
                &request,
            ));
        };
        Task::take(&attached, &request).map_err(|refused| {
            let kind = CommandId::of(request.cdb).map_or(Kind::Other, usage::kind);
            usage::count_failure(&attached.nexus.counters, kind, &refused.failure);
            let mut response = refused.failure.into_response(attached.unit.sense_format());
            response.transfer_length_bytes = refused.transfer_length_bytes;
            response
        })
    }

    /// The block size of a logical unit that the initiator may see. The session is one of its [users](LogicalUnit::users)
    /// afterwards.
    pub fn block_bytes(&self, lun: u16) -> Option<u64> {
        self.visible(lun)
            .map(|attached| attached.unit.block_bytes())
    }

    /// The logical unit, if the initiator may see it.
    pub(crate) fn visible(&self, lun: u16) -> Option<Arc<Attached<D>>> {
        self.lookup(lun)
            .filter(|attached| attached.nexus.gate.word().grant() != Grant::None)
    }

    fn lookup(&self, lun: u16) -> Option<Arc<Attached<D>>> {
        let units = self.units.load();
        match units.get(usize::from(lun)) {
            Some(Some(attached)) if !attached.unit.is_removed() => Some(attached.clone()),
            _ => self.attach(lun),
        }
    }

    /// Attaches the nexus to a logical unit at its first use.
    #[cold]
    fn attach(&self, lun: u16) -> Option<Arc<Attached<D>>> {
        let unit = self.node.logical_unit(lun)?;
        let _changing = self.changing.lock();
        if self.detaching.load(SeqCst) {
            return None;
        }
        let units = self.units.load();
        if let Some(Some(attached)) = units.get(usize::from(lun))
            && Arc::ptr_eq(&attached.unit, &unit)
        {
            return Some(attached.clone());
        }
        let nexus = unit.attach(&self.nexus, |word, mut attentions| {
            if self.announces_access_states.load(SeqCst)
                && !self.node.shared.forwarded_ports.load().is_empty()
            {
                attentions = attentions.with(UnitAttention::AsymmetricAccessStateChanged);
            }
            NexusUnit::new(
                self.nexus.clone(),
                self.peer.clone(),
                self.tasks.clone(),
                unit.counters.enter(&self.nexus.initiator.name),
                unit.ranges.attach(),
                word,
                attentions,
            )
        })?;
        let attached = Arc::new(Attached {
            cache: self.caches.of(lun, unit.volume.mirror().write_cache()),
            unit,
            nexus,
            node: self.node.clone(),
            portal_port: self.portal_port,
        });
        let mut table = Table::clone(&units);
        if table.len() <= usize::from(lun) {
            table.resize(usize::from(lun) + 1, None);
        }
        table[usize::from(lun)] = Some(attached.clone());
        self.units.store(Arc::new(table));
        if attached.unit.is_owner(&self.nexus) {
            let unit = attached.unit.clone();
            let came = async move { unit.nexus_came().await };
            self.node.shared.runtime.spawn(Box::pin(came));
        }
        Some(attached)
    }

    /// The logical units that this session has used.
    pub(crate) fn attached(&self) -> Vec<Arc<Attached<D>>> {
        self.units.load().iter().flatten().cloned().collect()
    }

    /// Establishes a unit attention condition on every logical unit that this session has used.
    pub(crate) fn attention(&self, attention: UnitAttention) {
        for attached in self.attached() {
            attached.nexus.attention(attention);
        }
    }

    /// Clears a condition on every logical unit that this session has used.
    pub(crate) fn clear_attention(&self, attention: UnitAttention) {
        for attached in self.attached() {
            attached.nexus.clear_attention(attention);
        }
    }

    /// Carries out a task management function (SAM-5 7). It returns when the tasks it ends are gone; those of this
    /// session that wait for data must be given up meanwhile ([`NexusSession::abort_event`]).
    pub async fn task_management(
        &self,
        function: TaskManagementFunction,
        lun: [u8; 8],
        referenced_tag: u32,
    ) -> TaskManagementResponse {
        use TaskManagementFunction as F;
        use TaskManagementResponse as R;
        match function {
            F::TargetWarmReset | F::TargetColdReset => {
                let cold = function == F::TargetColdReset;
                return match self.node.reset(self, cold).await {
                    true => R::FunctionComplete,
                    false => R::FunctionAuthorizationFailed,
                };
            }
            F::ClearAca | F::TaskReassign => return R::FunctionNotSupported,
            F::AbortTask | F::AbortTaskSet | F::ClearTaskSet | F::LogicalUnitReset => {}
        }
        let Some(attached) = Lun::decode(lun).and_then(|lun| self.visible(lun.number())) else {
            return R::LunDoesNotExist;
        };
        let unit = &attached.unit;
        let number = unit.lun;
        match function {
            F::AbortTask => {
                if !self.tasks.contains(number, referenced_tag) {
                    return R::TaskDoesNotExist;
                }
                let which = |lun, tag| lun == number && tag == referenced_tag;
                self.tasks.abort(AbortedBy::Own, which);
                self.tasks.gone(which).await;
            }
            F::LogicalUnitReset => {
                // Else a reader could stop the writers.
                if attached.nexus.gate.word().grant() != Grant::ReadWrite {
                    return R::FunctionAuthorizationFailed;
                }
                if attached.nexus.gate.word().is_restricted() {
                    unit.abort_task_set(&attached.nexus).await;
                } else {
                    unit.reset(UnitAttention::BusDeviceResetFunction, Some(&attached.nexus))
                        .await;
                }
                self.tasks.gone(|lun, _| lun == number).await;
            }
            // TST is 001b: the task set is this nexus's alone, and CLEAR TASK SET is ABORT TASK SET (SAM-5 7.4).
            _ => {
                unit.abort_task_set(&attached.nexus).await;
                self.tasks.gone(|lun, _| lun == number).await;
            }
        }
        R::FunctionComplete
    }

    /// The sense format of the logical unit, for responses that the transport makes itself.
    pub fn sense_format(&self, lun: [u8; 8]) -> SenseFormat {
        Lun::decode(lun)
            .and_then(|lun| self.visible(lun.number()))
            .map_or(SenseFormat::Fixed, |attached| attached.unit.sense_format())
    }

    /// Takes the nexus down: aborts its tasks, waits until their I/O has ended, drops SCSI-2 reservations.
    /// Registrations stay. Afterwards the same nexus can attach again.
    pub async fn detach(&self, reason: DetachReason) {
        {
            let _changing = self.changing.lock();
            if self.detaching.swap(true, SeqCst) {
                return;
            }
        }
        self.request_drop();
        self.tasks.abort(AbortedBy::Own, |_, _| true);
        // All units are detached at once, so that hung I/O on one does not keep a reservation on another.
        let all = self.attached();
        let detaching = all
            .iter()
            .map(|attached| boxed(attached.unit.detach(&attached.nexus)));
        join_all(detaching).await;
        self.units.store(Arc::default());
        self.node.forget(self);
        self.node.record(
            self,
            EventKind::Detached {
                logout: reason == DetachReason::Logout,
            },
        );
        self.detached.store(true, SeqCst);
        self.detached_event.notify(usize::MAX);
    }
}
