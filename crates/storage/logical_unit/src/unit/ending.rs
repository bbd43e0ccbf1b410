//! Resets, aborts, and the removal of a nexus or of the logical unit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use block::BlockDevice;
use event_listener::listener;
use futures_lite::future::or;
use scsi::unit_attention::UnitAttention;
use thiserror::Error;

use super::LogicalUnit;
use super::changing::Changing;
use super::nexus_unit::NexusUnit;
use crate::gate::GateWord;
use crate::runtime::EventKind;
use crate::task_set::AbortedBy;

/// How long a removal waits for the unit's I/O. It is longer than a mirror needs to detach a hung device.
const REMOVAL_PATIENCE: Duration = Duration::from_secs(20);

/// Why a logical unit cannot be removed now. It is served as before.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum RemoveError {
    /// A change of its reservations waits for a majority of the copies of its keys.
    #[error("its keys are being written, and too few of the devices that hold them respond")]
    KeysNotWritten,
    /// Commands have not ended.
    #[error(
        "commands that its devices have not answered are in flight{}",
        of(initiators)
    )]
    InFlight {
        /// Who sent them, as far as they are logged in.
        initiators: BTreeSet<String>,
    },
}

fn of(initiators: &BTreeSet<String>) -> String {
    let names: Vec<&str> = initiators.iter().map(String::as_str).collect();
    match names.as_slice() {
        [] => String::new(),
        names => format!(", of {}", names.join(", ")),
    }
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// Logical unit reset (SAM-5 6.3.3): aborts all tasks, ends SCSI-2 reservations, brings back the default mode
    /// parameters, establishes `attention` for every nexus.
    pub(crate) async fn reset(&self, attention: UnitAttention, by: Option<&NexusUnit>) {
        let change = self.changing().await;
        let units: Vec<Arc<NexusUnit>> = self.access.lock().nexuses.values().cloned().collect();
        for unit in &units {
            let own = by.is_some_and(|by| by.nexus == unit.nexus);
            let who = if own {
                AbortedBy::Own
            } else {
                AbortedBy::Other
            };
            unit.tasks.abort(who, |lun, _| lun == self.lun);
            unit.reset();
            unit.attention(attention);
        }
        for unit in &units {
            unit.gate.drain().await;
        }
        change.apply(&reservation::Event::Reset, by).await;
        change.restore_owner().await;
        self.mode.reset();
        self.set_gates(GateWord::WRITE_PROTECTED, false);
        self.refresh_readiness();
        self.record(by, EventKind::LogicalUnitReset);
    }

    /// Aborts the tasks of a nexus, and waits until their I/O has ended (ABORT TASK SET; with TST=001b CLEAR TASK SET is the
    /// same, SAM-5 7.4).
    pub(crate) async fn abort_task_set(&self, unit: &NexusUnit) {
        unit.tasks.abort(AbortedBy::Own, |lun, _| lun == self.lun);
        unit.gate.drain().await;
    }

    /// Detaches a nexus: aborts its tasks, waits for their I/O, and ends its SCSI-2 reservation.
    ///
    /// A running change may be draining other nexuses for a long time. So this takes the lock only if the nexus has a
    /// reservation to release. If that change is about to give it one, the change finds the nexus gone, and releases the
    /// reservation itself.
    pub(crate) async fn detach(&self, unit: &Arc<NexusUnit>) {
        unit.gate.set(GateWord::GONE, true);
        unit.tasks.abort(AbortedBy::Own, |lun, _| lun == self.lun);
        unit.gate.drain().await;
        let has_reserved = {
            let mut access = self.access.lock();
            access.remove(unit);
            let scsi2 = access.current.reservations.scsi2.as_ref();
            scsi2.is_some_and(|holder| holder.covers(&unit.nexus))
        };
        if has_reserved {
            self.changing().await.nexus_lost(unit).await;
        }
    }

    /// Is another session of the same registrant up?
    pub(super) fn has_other_sessions(&self, unit: &NexusUnit) -> bool {
        let access = self.access.lock();
        let persistent = &access.current.reservations.persistent;
        let sessions = access.sessions_of(&persistent.registrant_of(&unit.nexus));
        let mut others = sessions.iter().filter(|other| other.nexus != unit.nexus);
        others.any(|other| !other.is_gone())
    }

    /// Takes the lock on the unit's access, and waits for all I/O in flight. Fails if that takes too long.
    pub(crate) async fn quiet(&self) -> Result<Changing<'_, D>, RemoveError> {
        let quiet = async {
            let change = self.changing().await;
            self.drain_all().await;
            Ok(change)
        };
        let late = async {
            self.shared.runtime.sleep(REMOVAL_PATIENCE).await;
            Err(self.in_the_way())
        };
        or(quiet, late).await
    }

    /// The reason why the unit has not become idle.
    fn in_the_way(&self) -> RemoveError {
        let region = self.volume.private_region();
        if region.is_ok_and(|region| region.is_unsettled().is_none()) {
            return RemoveError::KeysNotWritten;
        }
        let access = self.access.lock();
        let busy = access.nexuses.values();
        let busy = busy.filter(|unit| unit.gate.in_flight() > 0);
        let initiators: BTreeSet<String> = busy
            .map(|unit| unit.nexus.initiator.name.to_string())
            .collect();
        RemoveError::InFlight { initiators }
    }
}

impl<D: BlockDevice> Changing<'_, D> {
    /// A nexus has gone: its SCSI-2 reservation ends, unless other sessions of the registrant are up.
    pub(super) async fn nexus_lost(&self, unit: &NexusUnit) {
        if self.has_other_sessions(unit) {
            return;
        }
        let lost = reservation::Event::NexusLoss(unit.nexus.clone());
        self.apply(&lost, Some(unit)).await;
        self.restore_owner().await;
    }

    /// Takes the logical unit down: no command is admitted any more, and all I/O has ended.
    pub(crate) async fn close(self) {
        self.removed.store(true, SeqCst);
        self.set_gates(GateWord::GONE, true);
        self.drain_all().await;
        loop {
            listener!(self.condition.sanitize_ended => ended);
            if self.condition.sanitize_progress().is_none() {
                return;
            }
            ended.await;
        }
    }
}
