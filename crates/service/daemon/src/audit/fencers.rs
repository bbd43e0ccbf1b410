//! Remembers who fenced each initiator in a fence domain. A volume's own fence events do not say who caused them.

use std::collections::{BTreeSet, HashMap};

use api::events::Actor;
use logical_unit::EventKind;
use parking_lot::Mutex;
use reservation::{Cause, Fact, Nexus};

/// Maps each fenced initiator to the actor that fenced it. A tenant's initiator is named `TENANT/NAME`.
#[derive(Debug, Default)]
pub struct Fencers(Mutex<HashMap<String, Actor>>);

impl Fencers {
    /// Records that `actor` has fenced these initiators.
    pub fn note(&self, initiators: &BTreeSet<String>, actor: &Actor) {
        let all = initiators.iter().cloned();
        let mut fencers = self.0.lock();
        fencers.extend(all.map(|initiator| (initiator, actor.clone())));
    }

    /// Forgets these initiators, which are no longer fenced.
    pub fn forget(&self, initiators: &BTreeSet<String>) {
        let mut fencers = self.0.lock();
        fencers.retain(|initiator, _| !initiators.contains(initiator));
    }

    /// Returns the actor behind `event`, if the event is an effect of a domain's fence.
    pub fn of(&self, tenant: Option<&str>, event: &EventKind) -> Option<Actor> {
        let loser: &Nexus = match event {
            EventKind::Fenced { nexus, .. }
            | EventKind::Reservation(
                Fact::Unregistered {
                    nexus,
                    cause: Cause::Fence,
                    ..
                }
                | Fact::Released {
                    holder: Some(nexus),
                    cause: Cause::Fence,
                    ..
                }
                | Fact::Moved { from: nexus, .. }
                | Fact::Scsi2Released(nexus),
            ) => nexus,
            _ => return None,
        };
        self.0
            .lock()
            .get(&api::names::tenant::join(tenant, &loser.initiator.name))
            .cloned()
    }
}
