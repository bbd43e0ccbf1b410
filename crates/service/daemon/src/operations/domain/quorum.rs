//! Changes the quorum device of a fence domain.
//!
//! The votes recorded on a quorum device no longer matter once no member is fenced and no operation is in progress. In that state
//! the command stops the domain's task, and stores the new device in one commit. The new device has no votes recorded yet. The
//! task then starts again, as after a restart of the daemon.
//!
//! A quorum server cannot be replaced in this way, because fences in other pools may depend on the votes that it has recorded.

use std::sync::Arc;

use api::events::domain::DomainEvent;
use api::events::{Event, Operator};
use api::failure::Failure;
use api::model;
use api::protocol::QuorumLocation;
use fencing::{Domain, Quorum, QuorumPlace};

use super::DomainOps;
use crate::operations::{Operations, lock};

/// Fails if a member of the domain is fenced.
fn nobody_is_fenced(domain: &Domain) -> Result<(), Failure> {
    let (name, fenced) = (&domain.name, domain.state.fenced.keys().next());
    fenced.map_or(Ok(()), |member| {
        Err(Failure::wrong_state(format!(
            "{member} is fenced in domain {name}, and the fence may depend on the quorum device"
        ))
        .advise(format!(
            "stop the fenced guest, then run: {}",
            advice::command!("unfence {} {}", name, member)
        )))
    })
}

api::handles! { Operations (self, operator, sink):
    DomainQuorum { domain, quorum } => self.fence_domains.domain_quorum(&domain, quorum, operator),
}

impl DomainOps {
    pub(in crate::operations) fn domain_quorum(
        &self,
        name: &str,
        wish: Option<QuorumLocation>,
        operator: &Operator,
    ) -> Result<model::Domain, Failure> {
        let _shared = self.locks.shared()?;
        let _changing = lock(&self.turn);
        let running = self.domains.find(name)?;
        let planned = |before: &Domain| {
            nobody_is_fenced(before)?;
            let old = before.quorum.as_ref();
            if old.is_some_and(|old| matches!(old.place, QuorumPlace::Server { .. })) {
                return Err(Failure::wrong_state(format!(
                    "domain {name} has a quorum server, and fences in another pool may depend on it"
                ))
                .advise("delete the domain in all pools, and create it again"));
            }
            let quorum = self.quorum_place(wish.as_ref())?.map(|place| Quorum {
                place,
                votes: old.and_then(|old| old.votes),
            });
            Ok(Domain {
                quorum,
                ..before.clone()
            })
        };
        self.check(&planned(&running.domain())?)?;
        if !self.domains.rest(&running, false) {
            return Err(Failure::wrong_state(format!(
                "an operation is in progress in domain {name}"
            ))
            .advise(format!(
                "'{}' shows it; wait until it finishes",
                advice::command!("domain show {}", name)
            )));
        }
        // Check again, because a member may have been fenced between the first check and the stop of the domain.
        let made = planned(&running.domain())
            .and_then(|domain| self.make_durable(wish.as_ref(), domain).map(drop));
        // Restart the domain from its stored document, whether or not the change succeeded.
        let domains = Arc::clone(&self.domains);
        let ended = Arc::clone(&running);
        self.threads
            .on_control(move || async move { domains.take_up(&ended).await })??;
        made?;
        let described = self.describe_domain(&self.domains.find(name)?)?;
        self.audit
            .log()
            .record(Event::Domain(DomainEvent::DomainQuorumChanged {
                domain: name.to_owned(),
                quorum: wish.map(|wish| match wish {
                    QuorumLocation::Device(device) => device,
                    QuorumLocation::Server { address, .. } => address,
                }),
                by: operator.clone(),
            }));
        Ok(described)
    }
}
