//! An operator removes registrations. This is a fence: it returns when the removal is durable, and their owners' I/O has ended.

use std::collections::BTreeSet;

use block::BlockDevice;
use reservation::machine;
use reservation::{Event, Key, Nexus, State};
use thiserror::Error;

use super::LogicalUnit;
use super::changing::{Changing, Consequences};
use super::keys::{NotPersisted, Undecided};
use super::rules::Rules;
use crate::gate::Grant;
use crate::runtime::EventKind;

/// The registrations to remove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removal {
    /// All with this key.
    Key(Key),
    /// All of this initiator, a name in lower case.
    Initiator(String),
    /// All registrations. This also ends the condition of lost information.
    All,
}

impl Removal {
    fn of(&self, state: &State) -> BTreeSet<Nexus> {
        let registrants = state.registrants.iter();
        let wanted = registrants.filter(|(nexus, registrant)| match self {
            Self::Key(key) => registrant.key == *key,
            Self::Initiator(name) => *nexus.initiator.name == **name,
            Self::All => true,
        });
        wanted.map(|(nexus, _)| nexus.clone()).collect()
    }
}

/// Why registrations were not removed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum RemovalError {
    /// It is not served, and why.
    #[error("it is not served: {0}")]
    NotServed(String),
    /// The registrations have changed since the operator saw them.
    #[error("the registrations have changed meanwhile")]
    Changed,
    /// No registration matches.
    #[error("there is no such registration")]
    NotRegistered,
    /// The private region could not be written; nothing has changed.
    #[error("the private region could not be written; nothing has changed")]
    NotPersisted,
    /// The registrations are gone, but an atomic write that was begun before may still be carried out.
    #[error("a write that was begun before may still be carried out: {0}")]
    WriteMayLand(String),
}

impl<D: BlockDevice> LogicalUnit<D> {
    pub(crate) async fn remove_registrations(
        &self,
        which: &Removal,
        generation: u32,
    ) -> Result<(), RemovalError> {
        let change = self.changing().await;
        let current = self.access.lock().current.clone();
        if current.unreadable || self.is_removed() {
            let reason = self.failure();
            let reason = reason.unwrap_or_else(|| "it is being removed".into());
            return Err(RemovalError::NotServed(reason));
        }
        let state = &current.reservations.persistent;
        if state.generation != generation {
            return Err(RemovalError::Changed);
        }
        let registrants = which.of(state);
        let ends_loss = *which == Removal::All && state.lost.is_some();
        if registrants.is_empty() && !ends_loss {
            return Err(RemovalError::NotRegistered);
        }
        change.carry_out(&Event::Remove { registrants }).await?;
        if ends_loss {
            change.carry_out(&Event::LossAccepted).await?;
        }
        change.restore_owner().await;
        match self.volume.writes_refused() {
            Some(reason) => Err(RemovalError::WriteMayLand(reason.to_string())),
            None => Ok(()),
        }
    }

    /// Names of the initiators that have sent the logical unit a command since they logged in, and may do so still.
    pub fn users(&self) -> BTreeSet<String> {
        self.users_that(|_| true)
    }

    /// Those of them that have written.
    pub fn writers(&self) -> BTreeSet<String> {
        self.users_that(|it| it.has_transferred(figures::Kind::Write))
    }

    fn users_that(&self, have: impl Fn(&figures::Counters) -> bool) -> BTreeSet<String> {
        let access = self.access.lock();
        let there = access.nexuses.values();
        let there = there.filter(|unit| !unit.is_gone() && have(&unit.counters));
        let granted = there.filter(|unit| unit.gate.word().grant() != Grant::None);
        granted
            .map(|unit| unit.nexus.initiator.name.to_string())
            .collect()
    }
}

impl<D: BlockDevice> Changing<'_, D> {
    /// Carries out an event that removes access: persists, publishes, drains and notifies.
    async fn carry_out(&self, event: &Event) -> Result<(), RemovalError> {
        let current = self.access.lock().current.clone();
        let step = machine::apply(&current.reservations, event);
        if step.state == current.reservations {
            return Ok(());
        }
        match self.persist(&current.reservations, &step.state).await {
            Ok(()) => {}
            Err(NotPersisted::Unchanged) => return Err(RemovalError::NotPersisted),
            Err(NotPersisted::Unknown(reason)) => {
                self.leave_undecided(Undecided::event(step));
                self.fail_closed(&current, reason.clone()).await;
                return Err(RemovalError::NotServed(reason));
            }
        }
        let consequences = Consequences::from(&step.effects);
        let next = Rules {
            reservations: step.state,
            ..(*current).clone()
        };
        let fenced = self.publish(next, &consequences).await;
        for fact in step.effects.facts {
            self.record(None, EventKind::Reservation(fact));
        }
        for nexus in fenced {
            let aborted = consequences.abort.contains(&nexus);
            self.record(None, EventKind::Fenced { nexus, aborted });
        }
        Ok(())
    }
}
