//! Changes of access: persist, publish, drain, answer (promise 1).

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use block::BlockDevice;
use reservation::Nexus;
use reservation::effects::Effects;
use reservation::machine;
use scsi::unit_attention::UnitAttention;

use super::LogicalUnit;
use super::nexus_unit::NexusUnit;
use super::snapshot::Snapshot;
use crate::reservations::{attention, notice};
use crate::runtime::EventKind;
use crate::task_set::AbortedBy;

/// The right to change who may do what on a logical unit: one has it at a time, from the decision to the end of the drain.
/// What needs it is a method of it. Nobody may wait for it, or drain, who is counted in flight: the drain would wait for him.
pub(crate) struct Changing<'a, D> {
    unit: &'a LogicalUnit<D>,
    _lock: async_lock::MutexGuard<'a, ()>,
}

impl<D> Deref for Changing<'_, D> {
    type Target = LogicalUnit<D>;

    fn deref(&self) -> &LogicalUnit<D> {
        self.unit
    }
}

/// What a change does beside the snapshot.
#[derive(Clone, Default)]
pub(super) struct Consequences {
    pub(super) abort: Vec<Nexus>,
    pub(super) attentions: Vec<(Nexus, UnitAttention)>,
}

impl Consequences {
    /// Adds those of a later change.
    pub(super) fn extend(&mut self, later: &Self) {
        self.abort.extend_from_slice(&later.abort);
        self.attentions.extend_from_slice(&later.attentions);
    }
}

impl From<&Effects> for Consequences {
    fn from(effects: &Effects) -> Self {
        let told = effects.notices.iter();
        let attentions = told.map(|(nexus, notice)| (nexus.clone(), attention(*notice)));
        Self {
            abort: effects.abort.clone(),
            attentions: attentions.collect(),
        }
    }
}

/// A change whose reductions are published.
pub(super) struct Draining {
    /// Who lost access.
    pub(super) fenced: Vec<Nexus>,
    units: Vec<Arc<NexusUnit>>,
}

impl Draining {
    /// Waits until what they had in flight has ended.
    pub(super) async fn drained(&self) {
        for unit in &self.units {
            unit.gate.drain().await;
        }
    }
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// Waits for the change that is under way, if there is one.
    pub(crate) async fn changing(&self) -> Changing<'_, D> {
        Changing {
            _lock: self.change.lock().await,
            unit: self,
        }
    }

    /// Waits until all I/O that was admitted before the call, of any nexus, has ended.
    pub(crate) async fn drain_all(&self) {
        let units: Vec<Arc<NexusUnit>> = self.access.lock().nexuses.values().cloned().collect();
        for unit in units {
            unit.gate.drain().await;
        }
    }
}

impl<D: BlockDevice> Changing<'_, D> {
    /// Applies an event to the reservations: nothing that must be durable comes of the events used here.
    pub(super) async fn apply(&self, event: &reservation::Event, by: Option<&NexusUnit>) {
        let current = self.access.lock().current.clone();
        let step = machine::apply(&current.reservations, event);
        if step.state == current.reservations {
            return;
        }
        self.adopt(&current, step, by).await;
    }

    /// Puts a step, durable where it must be, in place of `current`, and records what happened.
    pub(super) async fn adopt(
        &self,
        current: &Snapshot,
        step: machine::Step,
        by: Option<&NexusUnit>,
    ) {
        let next = Snapshot {
            reservations: step.state,
            ..current.clone()
        };
        self.publish(next, &Consequences::from(&step.effects)).await;
        for fact in step.effects.facts {
            self.record(by, EventKind::Reservation(fact));
        }
    }

    /// Publishes `next`: what it takes away, then the drain, then what it gives. Returns who lost access.
    pub(super) async fn publish(&self, next: Snapshot, consequences: &Consequences) -> Vec<Nexus> {
        let draining = self.begin(next, consequences, None);
        draining.drained().await;
        self.finish();
        self.tell(&consequences.attentions);
        draining.fenced
    }

    /// Publishes what `next` takes away, and aborts tasks, but for the `own` one of the nexus that sent the command.
    pub(super) fn begin(
        &self,
        next: Snapshot,
        consequences: &Consequences,
        own: Option<(&Nexus, u32)>,
    ) -> Draining {
        let mut access = self.access.lock();
        let units = access.begin(next);
        let mut draining = Draining {
            fenced: units.iter().map(|unit| unit.nexus.clone()).collect(),
            units,
        };
        let aborted = consequences.abort.iter();
        for unit in aborted.flat_map(|registrant| access.sessions_of(registrant)) {
            let nexus = &unit.nexus;
            let own_tag = own.and_then(|(sender, tag)| (sender == nexus).then_some(tag));
            self.abort_by_other(&unit, own_tag);
            unit.prevents_removal.store(false, SeqCst);
            if !draining.fenced.contains(nexus) {
                draining.fenced.push(nexus.clone());
                draining.units.push(unit);
            }
        }
        draining
    }

    /// Publishes what the change that was begun gives.
    pub(super) fn finish(&self) {
        self.access.lock().finish();
    }

    /// Establishes unit attention conditions. Not before the change is published: who is told of a release may use what it
    /// gives.
    pub(super) fn tell(&self, attentions: &[(Nexus, UnitAttention)]) {
        let (of_hosts, of_scsi): (Vec<_>, Vec<_>) =
            attentions.iter().partition(|(nexus, _)| nexus.is_host());
        let mut access = self.access.lock();
        for (nexus, attention) in of_scsi {
            access.attention(nexus, *attention);
        }
        drop(access);
        for (host, attention) in of_hosts {
            if let Some((hosts, notice)) = self.shared.hosts.get().zip(notice(*attention)) {
                hosts.reservation_changed(self.volume.record().tenant(), host, self.lun, notice);
            }
        }
    }

    /// Aborts the tasks of a nexus on behalf of another nexus: they end as TAS says (SAM-5 5.6).
    fn abort_by_other(&self, unit: &NexusUnit, except_tag: Option<u32>) {
        let by = if except_tag.is_some() {
            AbortedBy::Own
        } else {
            AbortedBy::Other
        };
        let count = unit
            .tasks
            .abort(by, |lun, tag| lun == self.lun && Some(tag) != except_tag);
        if count > 0 && by == AbortedBy::Other && !self.mode.task_aborted_status() {
            unit.attention(UnitAttention::CommandsClearedByAnotherInitiator);
        }
    }

    /// Refuses everything that needs reservations until they can be read again; `current` is what is in force beside them.
    pub(super) async fn fail_closed(&self, current: &Snapshot, reason: String) {
        tracing::error!(lun = self.lun, reason, "failed closed");
        self.condition.fail(reason.clone(), &self.shared.runtime);
        self.shared.failed.lock().insert(self.volume.lun());
        let next = Snapshot {
            unreadable: true,
            ..current.clone()
        };
        self.publish(next, &Consequences::default()).await;
        self.record(None, EventKind::FailedClosed { reason });
    }
}
