//! Who fenced whom in the fence domains, for the events of the volumes: there a fence comes without a sender.

use std::collections::{BTreeSet, HashMap};

use api::events::Actor;
use logical_unit::EventKind;
use parking_lot::Mutex;
use reservation::{Cause, Fact, Nexus};

/// By initiator that is fenced. That of a tenant is named `TENANT/NAME`.
#[derive(Debug, Default)]
pub struct Fencers(Mutex<HashMap<String, Actor>>);

impl Fencers {
    /// These initiators are fenced by `actor`.
    pub fn note(&self, initiators: &BTreeSet<String>, actor: &Actor) {
        let all = initiators.iter().cloned();
        let mut fencers = self.0.lock();
        fencers.extend(all.map(|initiator| (initiator, actor.clone())));
    }

    /// These initiators are fenced no more.
    pub fn forget(&self, initiators: &BTreeSet<String>) {
        let mut fencers = self.0.lock();
        fencers.retain(|initiator, _| !initiators.contains(initiator));
    }

    /// Who made this happen, if it is what a fence does.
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
