//! The volumes of a domain.

use std::collections::BTreeSet;

use api::events::domain::DomainEvent;
use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::Domain;
use fencing::coordinator::Change;
use uuid::Uuid;
use volume_manager::pool::SnapshotError;

use super::{DomainOps, check_ended};
use crate::explain::explain;
use crate::lookup;
use crate::operations::{Operations, lock};

api::handles! { Operations (self, operator, sink):
    DomainVolumeAdd { domain, volume } => {
        self.replicas.check_may_join(&domain, std::slice::from_ref(&volume))?;
        self.fence_domains.domain_volume_add(&domain, &volume, operator)
    },
    DomainVolumeRemove { domain, volume } => self.fence_domains.domain_volume_remove(&domain, &volume, operator),
}

impl DomainOps {
    pub(in crate::operations) fn domain_volume_add(
        &self,
        domain: &str,
        volume: &str,
        operator: &Operator,
    ) -> Result<Domain, Failure> {
        let _shared = self.locks.shared()?;
        let _changing = lock(&self.turn);
        let running = self.domains.find(domain)?;
        let uuid = self.volume_for_domain(volume)?.uuid();
        let mut planned = running.domain().as_ref().clone();
        if !planned.volumes.insert(uuid) {
            return Err(Failure::exists(format!(
                "volume {volume} is already in domain {domain}"
            )));
        }
        self.check(&planned)?;
        if planned.fence_on_preempt {
            self.prepare_for_preempts(volume, operator)?;
        }
        let described = self.change(&running, Change::Volumes(planned.volumes))?;
        self.audit
            .log()
            .record(Event::Domain(DomainEvent::DomainVolumeAdded {
                domain: domain.to_owned(),
                volume: volume.to_owned(),
                by: operator.clone(),
            }));
        Ok(described)
    }

    /// Looks up a volume that is to join a domain. Refuses replicas and views, because members must be able to write. Refuses an
    /// unfinished import, because it may be deleted automatically.
    pub(super) fn volume_for_domain(
        &self,
        name: &str,
    ) -> Result<std::sync::Arc<volume_manager::Volume<disks::disk::Disk>>, Failure> {
        let (found, volume) = (lookup::volume(&self.pool, name)?, name.to_owned());
        crate::operations::replica::check_not_replica(&found, "change its fence domain")?;
        match (found.record().is_view(), found.record().incomplete) {
            (true, _) => Err(explain(&SnapshotError::IsView { volume }.into())),
            (_, true) => Err(explain(&SnapshotError::Receiving { volume }.into())),
            _ => Ok(found),
        }
    }

    pub(in crate::operations) fn domain_volume_remove(
        &self,
        domain: &str,
        volume: &str,
        operator: &Operator,
    ) -> Result<Domain, Failure> {
        let _shared = self.locks.shared()?;
        let _changing = lock(&self.turn);
        let running = self.domains.find(domain)?;
        let before = running.domain();
        let leaving = lookup::volume(&self.pool, volume)?;
        let uuid = leaving.uuid();
        let volumes: BTreeSet<Uuid> = before
            .volumes
            .iter()
            .copied()
            .filter(|other| *other != uuid)
            .collect();
        if volumes.len() == before.volumes.len() {
            return Err(Failure::not_found(format!(
                "volume {volume} is not in domain {domain}"
            )));
        }
        if volumes.is_empty() {
            return Err(Failure::wrong_state(format!(
                "{volume} is the only volume of domain {domain}"
            ))
            .advise(format!(
                "delete the domain with: {}",
                advice::command!("domain delete {}", domain)
            )));
        }
        if let Some(member) = before.state.fenced.keys().next() {
            return Err(Failure::wrong_state(format!(
                "{member} is fenced in domain {domain}, and could access {volume} again if the volume left the domain"
            ))
            .advise(format!(
                "stop what is fenced, then: {}",
                advice::command!("unfence {} {}", domain, member)
            )));
        }
        let described = self.change(&running, Change::Volumes(volumes))?;
        self.audit
            .log()
            .record(Event::Domain(DomainEvent::DomainVolumeRemoved {
                domain: domain.to_owned(),
                volume: volume.to_owned(),
                by: operator.clone(),
            }));
        check_ended(&[leaving], &format!("{volume} has left domain {domain}"))?;
        Ok(described)
    }
}
