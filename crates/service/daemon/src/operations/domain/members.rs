//! The members of a domain.

use api::events::domain::DomainEvent;
use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::{Domain, DomainMember};
use api::names::{initiator_name, object_name};
use api::protocol::MemberAdd;
use fencing::Method;
use fencing::coordinator::Change;
use volume_manager::pool::documents;

use super::{DomainOps, check_ended, check_methods, wrong};
use crate::operations::{Operations, lock};

api::handles! { Operations (self, operator, sink):
    MemberAdd(joining) => self.fence_domains.member_add(joining, operator),
    MemberRemove { domain, member } => self.fence_domains.member_remove(&domain, &member, operator),
    MemberList { domain } => self.fence_domains.member_list(&domain),
}

impl DomainOps {
    /// Revokes the certificates of former members that had the same names as the `joining` members. Otherwise those old
    /// certificates would become valid again when the names are reused.
    pub(super) fn revoke_earlier_certificates(
        &self,
        domain: &str,
        joining: &[&str],
    ) -> Result<(), Failure> {
        match self.servers.https_show().ca.is_some() && !joining.is_empty() {
            true => self.domains.revoke_certificates(domain, joining),
            false => Ok(()),
        }
    }

    pub(in crate::operations) fn member_add(
        &self,
        joining: MemberAdd,
        operator: &Operator,
    ) -> Result<Domain, Failure> {
        let domain = joining.domain.as_str();
        object_name(&joining.member).map_err(Failure::usage)?;
        let initiators: Vec<String> = joining
            .initiators
            .iter()
            .map(|name| initiator_name(name))
            .collect::<Result<_, _>>()
            .map_err(Failure::usage)?;
        let methods = match joining.methods {
            methods if methods.is_empty() => vec![Method::Reservation],
            methods => methods,
        };
        check_methods(&methods)?;
        if initiators.iter().any(|name| api::names::is_nqn(name)) {
            self.access.require_nvme()?;
        }
        let _shared = self.locks.shared()?;
        let _changing = lock(&self.turn);
        let pool = std::sync::Arc::clone(&self.pool);
        self.threads
            .run(move || async move { documents::check_room(&pool).await })?
            .map_err(|error| crate::explain::explain(&error))?;
        let running = self.domains.find(domain)?;
        let mut planned = running.domain().as_ref().clone();
        planned
            .add_member(&joining.member, &initiators, joining.votes, &methods)
            .map_err(|error| wrong(&error))?;
        self.check(&planned)?;
        self.revoke_earlier_certificates(domain, &[&joining.member])?;
        let public: Vec<String> = methods.iter().map(Method::public_name).collect();
        let change = Change::AddMember {
            member: joining.member.clone(),
            initiators: initiators.clone(),
            votes: joining.votes,
            methods,
        };
        let described = self.change(&running, change)?;
        self.audit
            .log()
            .record(Event::Domain(DomainEvent::MemberAdded {
                domain: domain.to_owned(),
                member: joining.member,
                initiators,
                votes: joining.votes,
                methods: public,
                by: operator.clone(),
            }));
        Ok(described)
    }

    pub(in crate::operations) fn member_remove(
        &self,
        domain: &str,
        member: &str,
        operator: &Operator,
    ) -> Result<Domain, Failure> {
        let _shared = self.locks.shared()?;
        let _changing = lock(&self.turn);
        let running = self.domains.find(domain)?;
        let volumes = self.volumes_of(&running.domain());
        let change = Change::RemoveMember {
            member: member.to_owned(),
        };
        let is_member = || running.domain().members.contains_key(member);
        let was_member = is_member();
        let changed = self.change(&running, change);
        // Log the removal even after an error. The member is removed even if its I/O in flight has not ended.
        if was_member && !is_member() {
            self.audit
                .log()
                .record(Event::Domain(DomainEvent::MemberRemoved {
                    domain: domain.to_owned(),
                    member: member.to_owned(),
                    by: operator.clone(),
                }));
        }
        let described = changed?;
        check_ended(&volumes, &format!("{member} has left domain {domain}"))?;
        Ok(described)
    }

    pub(in crate::operations) fn member_list(
        &self,
        domain: &str,
    ) -> Result<Vec<DomainMember>, Failure> {
        Ok(self.domain_show(domain)?.members)
    }
}
