//! Storing the keys with each change, and reading them again after a commit with an unknown outcome.
//!
//! Registrations survive a restart of the daemon. The keys record the kernel's boot ID. After a reboot of the server,
//! registrations made with APTPL=0 are dropped, as SPC-4 requires, unless the volume has `--persist always`.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use block::BlockDevice;
use reservation::State;
use reservation::machine::{self, LuReservations, Step};
use scsi::Sense;
use scsi::sense::AdditionalSense;
use thiserror::Error;
use volume_manager::Persist;
use volume_manager::page_store::StoreError;
use volume_manager::private_region::{PrivateRegion, PrivateRegionError};

use super::LogicalUnit;
use super::changing::{Changing, Consequences};
use super::nexus_unit::NexusUnit;
use super::policy::fenced;
use super::rules::Rules;
use crate::response::Failure;
use crate::runtime::EventKind;

/// Why the condition of lost information was not ended.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum EndLostError {
    /// No logical unit has the number.
    #[error("no logical unit has LUN {0}")]
    NoSuchUnit(u16),
    /// Nothing was lost.
    #[error("no reservation information was lost")]
    NotLost,
    /// The logical unit is not ready, for this reason.
    #[error("the logical unit is not ready: {0}")]
    NotReady(String),
    /// The private region could not be written; nothing has changed.
    #[error("the private region could not be written; nothing has changed")]
    NotPersisted,
}

/// Why a change did not happen.
pub(super) enum NotPersisted {
    /// The old state is still the durable one.
    Unchanged,
    /// It is unknown which state is durable.
    Unknown(String),
}

impl NotPersisted {
    pub(super) fn reason(&self) -> &str {
        match self {
            NotPersisted::Unchanged => "the private region could not be written",
            NotPersisted::Unknown(reason) => reason,
        }
    }
}

/// A change that may be durable, and the effects that are due if it is.
pub(crate) struct Undecided {
    /// The state after the change.
    pub(super) state: State,
    pub(super) by: Option<Arc<NexusUnit>>,
    pub(super) consequences: Consequences,
    pub(super) events: Vec<EventKind>,
}

impl<D: BlockDevice> Changing<'_, D> {
    /// Remembers a change for [`LogicalUnit::recover`].
    pub(super) fn leave_undecided(&self, change: Undecided) {
        self.undecided.lock().push(change);
    }

    /// The undecided changes that led to the state `found`, in order. The others did not take place.
    fn decided(&self, found: &State) -> Vec<Undecided> {
        let mut changes = std::mem::take(&mut *self.undecided.lock());
        let last = changes.iter().rposition(|change| change.state == *found);
        changes.truncate(last.map_or(0, |last| last + 1));
        changes
    }

    /// Replaces `before` by `after` durably. If the commit fails and the devices still have `before`, it tries once more.
    pub(super) async fn persist(
        &self,
        before: &LuReservations,
        after: &LuReservations,
    ) -> Result<(), NotPersisted> {
        match self.commit(before, after).await {
            Err(NotPersisted::Unchanged) => self.commit(before, after).await,
            done => done,
        }
    }

    async fn commit(
        &self,
        before: &LuReservations,
        after: &LuReservations,
    ) -> Result<(), NotPersisted> {
        let region = self
            .volume
            .private_region()
            .map_err(|error| NotPersisted::Unknown(error.to_string()))?;
        let Err(error) = region.commit(&after.persistent).await else {
            return Ok(());
        };
        if is_full(&error) {
            return Err(NotPersisted::Unchanged);
        }
        tracing::error!(lun = self.lun, %error, "commit to the private region failed");
        match region.recover().await {
            Ok(durable) if durable == after.persistent => Ok(()),
            Ok(durable) if durable == before.persistent => Err(NotPersisted::Unchanged),
            Ok(_) => Err(NotPersisted::Unknown(
                "the private region holds a state that is neither the old nor the new one".into(),
            )),
            // No copy has the new state as its current one, so the old state stands even if it cannot be read now.
            Err(_) if is_not_committed(&error) => Err(NotPersisted::Unchanged),
            Err(again) => Err(NotPersisted::Unknown(again.to_string())),
        }
    }
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// The keys as initiators see them. Those of a volume with `--persist always` persist whatever APTPL was.
    pub(crate) fn reported_keys(self: &Arc<Self>) -> Result<State, Failure> {
        let mut state = self
            .reservations()
            .ok_or_else(|| self.not_known())?
            .persistent;
        state.aptpl |= self.volume.record().persist == Persist::Always;
        let mut access = self.access.lock();
        if !self.volume.mirror().has_unerased_intents() {
            access.unconfirmed.clear();
        }
        for (nexus, registrant) in access.unconfirmed.clone() {
            state.registrants.entry(nexus).or_insert(registrant);
        }
        Ok(state)
    }

    /// Whether initiators are told that persistent reservation information was lost.
    pub fn has_lost_information(&self) -> bool {
        let access = self.access.lock();
        access.current.reservations.persistent.lost.is_some()
    }

    /// An operator ends the condition that persistent reservation information was lost: what survived goes as with CLEAR,
    /// and its registrants are told.
    pub(crate) async fn end_lost_information(&self) -> Result<(), EndLostError> {
        let change = self.changing().await;
        let current = self.access.lock().current.clone();
        if current.unreadable || self.is_removed() {
            let reason = self.failure().unwrap_or_else(|| "it is not served".into());
            return Err(EndLostError::NotReady(reason));
        }
        if current.reservations.persistent.lost.is_none() {
            return Err(EndLostError::NotLost);
        }
        let step = machine::apply(&current.reservations, &reservation::Event::LossAccepted);
        match change.persist(&current.reservations, &step.state).await {
            Ok(()) => {}
            Err(NotPersisted::Unchanged) => return Err(EndLostError::NotPersisted),
            Err(NotPersisted::Unknown(reason)) => {
                change.leave_undecided(Undecided::event(step));
                change.fail_closed(&current, reason.clone()).await;
                return Err(EndLostError::NotReady(reason));
            }
        }
        change.adopt(&current, step, None).await;
        Ok(())
    }

    /// The failure for a command while the keys are unknown. It also starts reading them again.
    pub(crate) fn not_known(self: &Arc<Self>) -> Failure {
        if !self.condition.recovering.swap(true, SeqCst) {
            let unit = self.clone();
            let runtime = self.shared.runtime.clone();
            self.shared.runtime.spawn(Box::pin(async move {
                unit.recover().await;
                // This limits the rate of reads, however many commands arrive.
                runtime.sleep(Duration::from_secs(1)).await;
                unit.condition.recovering.store(false, SeqCst);
            }));
        }
        self.condition
            .sense()
            .unwrap_or_else(|| Sense::not_ready(AdditionalSense::BECOMING_READY))
            .into()
    }

    async fn read_again(&self, region: &PrivateRegion<D>) -> Result<State, PrivateRegionError> {
        let state = region.recover().await?;
        self.restore_write_cache(region).await?;
        Ok(state)
    }

    /// Reads the keys again after a failure. The unit becomes ready once they are read, and no fenced initiator has a key.
    pub(crate) async fn recover(self: &Arc<Self>) {
        let change = self.changing().await;
        let current = self.access.lock().current.clone();
        // The space of a removed logical unit may belong to another volume by now.
        if !current.unreadable || self.is_removed() || self.is_unopened() {
            return;
        }
        let state = match (self.volume.fault(), self.volume.private_region()) {
            (Some(fault), _) => Err(fault.to_string()),
            (None, Err(error)) => Err(error.to_string()),
            (None, Ok(region)) => self
                .read_again(region)
                .await
                .map_err(|error| error.to_string()),
        };
        match state {
            Ok(state) => {
                tracing::info!(lun = self.lun, "the private region is readable again");
                self.serve_keys(&change, state).await;
            }
            Err(reason) => self.condition.fail(reason, &self.shared.runtime),
        }
    }

    /// Applies the fences to keys that have just been read, and makes the unit ready.
    pub(super) async fn serve_keys(self: &Arc<Self>, change: &Changing<'_, D>, state: State) {
        let current = self.access.lock().current.clone();
        let policy = self.policy.load_full();
        let found = LuReservations {
            persistent: state,
            scsi2: current.reservations.scsi2.clone(),
            ..LuReservations::default()
        };
        let mut decided = change.decided(&found.persistent);
        let fence = fenced(&found, &policy);
        let reservations = fence.state.clone();
        let persist = fence.effects.persist;
        decided.push(Undecided::event(fence));
        if persist && let Err(error) = change.persist(&found, &reservations).await {
            self.undecided.lock().extend(decided);
            let reason = error.reason().to_owned();
            return self.condition.fail(reason, &self.shared.runtime);
        }
        let next = Rules {
            unreadable: false,
            reservations,
            policy,
            ..(*current).clone()
        };
        self.resume_sanitizing().await;
        let mut consequences = Consequences::default();
        for change in &decided {
            consequences.extend(&change.consequences);
        }
        change.publish(next, &consequences).await;
        self.condition.recovered();
        for change in decided {
            for kind in change.events {
                self.record(change.by.as_deref(), kind);
            }
        }
        change.restore_owner().await;
    }
}

impl Undecided {
    /// A step that no command has made.
    pub(super) fn event(step: Step) -> Self {
        let facts = step.effects.facts.iter().cloned();
        Self {
            consequences: Consequences::from(&step.effects),
            events: facts.map(EventKind::Reservation).collect(),
            state: step.state.persistent,
            by: None,
        }
    }
}

/// The private region refused the state and changed nothing.
fn is_full(error: &PrivateRegionError) -> bool {
    matches!(error, PrivateRegionError::Full { .. })
}

/// Whether too few copies were written, and none has a header that makes the new state current.
fn is_not_committed(error: &PrivateRegionError) -> bool {
    matches!(
        error,
        PrivateRegionError::Store(StoreError::NotCommitted { .. })
    )
}
