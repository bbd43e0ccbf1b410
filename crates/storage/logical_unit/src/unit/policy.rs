//! Applying a volume's policy to its logical unit: fences, grants of domains, windows and SCSI-2 owners.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use futures_lite::future::zip;
use reservation::effects::Fact;
use reservation::machine::{self, LuReservations, Step};
use reservation::{Cause, Event, Nexus};
use scsi::unit_attention::UnitAttention;

use super::LogicalUnit;
use super::changing::{Changing, Consequences};
use super::keys::Undecided;
use super::rules::Rules;
use crate::gate::Grant;
use crate::policy::{FenceDone, FenceError, Ownership, UnitPolicy};
use crate::runtime::EventKind;

/// The result of applying a policy.
pub(crate) struct Refreshed {
    pub(crate) before: Arc<Rules>,
    pub(crate) after: Rules,
    pub(crate) fenced: Result<FenceDone, FenceError>,
}

/// The step that fences exactly the initiators that the policy names.
pub(super) fn fenced(reservations: &LuReservations, policy: &UnitPolicy) -> Step {
    let wanted: BTreeSet<Arc<str>> = names(policy.all_fenced());
    let not_any_more = Event::Unfence {
        initiators: reservations.fenced.difference(&wanted).cloned().collect(),
    };
    let state = machine::apply(reservations, &not_any_more).state;
    let fence = Event::Fence {
        initiators: wanted,
        heirs: names(policy.heirs.iter().chain(&policy.heirs_of_grantees)),
    };
    machine::apply(&state, &fence)
}

fn names<'a, C: FromIterator<Arc<str>>>(names: impl IntoIterator<Item = &'a String>) -> C {
    names.into_iter().map(|name| name.as_str().into()).collect()
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// Is the policy in force the one that the volume has?
    pub(crate) fn is_following(&self) -> bool {
        let latest = self.policy.load();
        Arc::ptr_eq(&self.access.lock().current.policy, &latest)
    }

    /// Takes the lock, and applies the volume's current grants and policy.
    ///
    /// Lost access is published before the keys are stored. That is safe, because the domain's decision is durable and a restart
    /// would fence again. If the keys cannot be stored, the logical unit fails closed.
    pub(crate) async fn refresh(&self) -> Refreshed {
        let change = self.changing().await;
        let before = self.access.lock().current.clone();
        let policy = self.policy.load_full();
        let step = fenced(&before.reservations, &policy);
        let effects = &step.effects;
        let removed = self.is_removed();
        let next = Rules {
            reservations: step.state.clone(),
            record: self.volume.record(),
            policy: policy.clone(),
            // The space of a removed logical unit may belong to another volume by now.
            unreadable: before.unreadable || removed,
        };
        let mut consequences = Consequences::from(effects);
        let regranted = self.regranted(&before, &next);
        consequences.abort.extend(self.newly_fenced(&before, &next));
        let draining = change.begin(next.clone(), &consequences, None);
        let commit = async {
            if effects.persist && !next.unreadable {
                change
                    .persist(&before.reservations, &next.reservations)
                    .await
            } else {
                Ok(())
            }
        };
        let drain = async {
            draining.drained().await;
            self.stop_sanitize_if(|by| !next.may_sanitize(by)).await;
        };
        let (committed, ()) = zip(commit, drain).await;
        let failed = match committed {
            Ok(()) if !next.unreadable => None,
            Ok(()) => Some(
                self.failure()
                    .unwrap_or_else(|| "it is being removed".into()),
            ),
            Err(error) => {
                let reason = format!("a fence could not be recorded: {}", error.reason());
                let after = Rules {
                    unreadable: true,
                    ..next.clone()
                };
                change.leave_undecided(Undecided::event(step.clone()));
                change.fail_closed(&after, reason.clone()).await;
                Some(reason)
            }
        };
        if failed.is_none() || next.unreadable {
            change.finish();
        }
        change.tell(&regranted);
        let aborted = draining
            .fenced
            .iter()
            .filter(|nexus| consequences.abort.contains(nexus));
        let mut done = FenceDone {
            sessions: Self::fenced_events(aborted.map(|nexus| (nexus.clone(), true))).len(),
            ..FenceDone::default()
        };
        // After a failure, this happens when the keys can be read again.
        if failed.is_none() {
            change.tell(&consequences.attentions);
            done.take(&effects.facts);
            for fact in step.effects.facts {
                self.record(None, EventKind::Reservation(fact));
            }
            done.ownership = change.restore_owner().await;
        }
        let lost = draining
            .fenced
            .iter()
            .map(|nexus| (nexus.clone(), consequences.abort.contains(nexus)));
        for event in Self::fenced_events(lost) {
            self.record(None, event);
        }
        let fenced = match (failed, self.volume.writes_refused()) {
            (Some(reason), _) => Err(FenceError::NotServed(reason)),
            (None, Some(reason)) if policy.all_fenced().next().is_some() => {
                Err(FenceError::WriteMayLand(reason.to_string()))
            }
            (None, _) => Ok(done),
        };
        Refreshed {
            before,
            after: next,
            fenced,
        }
    }

    /// The attached nexuses that `next` fences and `before` did not.
    fn newly_fenced(&self, before: &Rules, next: &Rules) -> Vec<Nexus> {
        let newly = |nexus: &&Nexus| {
            let name = &nexus.initiator.name;
            next.reservations.is_fenced(name) && !before.reservations.is_fenced(name)
        };
        let access = self.access.lock();
        access.nexuses.keys().filter(newly).cloned().collect()
    }

    /// The attached nexuses whose grant changes, with their unit attentions.
    fn regranted(&self, before: &Rules, next: &Rules) -> Vec<(Nexus, UnitAttention)> {
        let regranted = |nexus: &&Nexus| {
            let (was, is) = (before.grant(nexus), next.grant(nexus));
            was != is && was != Grant::None && is != Grant::None
        };
        let access = self.access.lock();
        let nexuses = access.nexuses.keys().filter(regranted);
        // The WP bit of the mode parameter header.
        nexuses
            .map(|nexus| (nexus.clone(), UnitAttention::ModeParametersChanged))
            .collect()
    }

    /// Whether a nexus that has logged in is to have the SCSI-2 reservation.
    pub(crate) fn is_owner(&self, nexus: &Nexus) -> bool {
        let owners = &self.access.lock().current.policy.scsi2_owners;
        owners.iter().any(|owner| **owner == *nexus.initiator.name)
    }

    /// Gives the SCSI-2 reservation to a nexus that has logged in, if it is to have it.
    pub(crate) async fn nexus_came(&self) {
        let change = self.changing().await;
        if !self.is_removed() {
            change.restore_owner().await;
        }
    }

    /// The policy in force.
    pub fn policy(&self) -> Arc<UnitPolicy> {
        self.access.lock().current.policy.clone()
    }

    /// Names of the initiators that are registered; `None` while that is not known.
    pub fn registered_initiators(&self) -> Option<BTreeSet<String>> {
        let state = self.reservations()?.persistent;
        let registrants = state.registrants.keys();
        Some(
            registrants
                .map(|nexus| nexus.initiator.name.to_string())
                .collect(),
        )
    }

    /// Names of the initiators that hold the persistent reservation: of the all-registrants types everyone who is
    /// registered. `None` while that is not known.
    pub fn holder_initiators(&self) -> Option<BTreeSet<String>> {
        let state = self.reservations()?.persistent;
        let holders = state
            .registrants
            .keys()
            .filter(|nexus| state.is_holder(nexus));
        Some(
            holders
                .map(|nexus| nexus.initiator.name.to_string())
                .collect(),
        )
    }
}

impl<D: BlockDevice> Changing<'_, D> {
    /// Gives the SCSI-2 reservation to the owner that the policy names.
    pub(super) async fn restore_owner(&self) -> Ownership {
        loop {
            let (reservations, candidate) = {
                let access = self.access.lock();
                let owners = &access.current.policy.scsi2_owners;
                if owners.is_empty() {
                    return Ownership::NotAsked;
                }
                if access.current.unreadable {
                    return Ownership::NobodyLoggedIn;
                }
                let candidate = owners.iter().find_map(|owner| {
                    let mut units = access.nexuses.values().filter(|unit| !unit.is_gone());
                    units.find(|unit| *unit.nexus.initiator.name == **owner)
                });
                (access.current.reservations.clone(), candidate.cloned())
            };
            if let Some(holder) = reservations.scsi2 {
                let wanted = candidate.as_ref();
                let persistent = &reservations.persistent;
                let is_wanted = wanted.is_some_and(|unit| {
                    persistent.registrant_of(&unit.nexus).initiator == holder.initiator
                });
                return match is_wanted {
                    true => Ownership::Owner(holder),
                    false => Ownership::ReservedBy(holder),
                };
            }
            let persistent = &reservations.persistent;
            if !persistent.registrants.is_empty() || persistent.lost.is_some() {
                return Ownership::Registrants;
            }
            let Some(unit) = candidate else {
                return Ownership::NobodyLoggedIn;
            };
            self.apply(&Event::Own(unit.nexus.clone()), None).await;
            if !unit.is_gone() {
                return Ownership::Owner(unit.nexus.clone());
            }
            // The nexus was detached meanwhile, and may not have seen that it had a reservation to release.
            if !self.has_other_sessions(&unit) {
                let lost = Event::NexusLoss(unit.nexus.clone());
                self.apply(&lost, None).await;
            }
        }
    }
}

impl FenceDone {
    fn take(&mut self, facts: &[Fact]) {
        for fact in facts {
            match fact {
                Fact::Unregistered {
                    cause: Cause::Fence,
                    ..
                } => self.registrations_removed += 1,
                Fact::Moved { to, .. } => self.passed_to = Some(to.clone()),
                Fact::Released { kind, .. } => self.released = Some(*kind),
                _ => {}
            }
        }
    }
}
