//! Domains as the command line shows them.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::failure::Failure;
use api::model::{
    Domain, DomainMember, DomainQuorum, DomainState, DomainVerdict, DomainVolume, MemberFence,
    MemberState, QuorumState, StatusDomain, VolumeState,
};
use fencing::{Method, QuorumPlace};
use uuid::Uuid;

use super::DomainOps;
use crate::domains::Running;
use crate::operations::Operations;
use crate::operations::volume::describe::DeviceNames;

api::handles! { Operations (self, operator, sink):
    DomainList {} => self.fence_domains.domain_list(),
    DomainShow { name } => self.fence_domains.domain_show(&name),
}

impl DomainOps {
    pub(in crate::operations) fn domain_show(&self, name: &str) -> Result<Domain, Failure> {
        self.describe_domain(&self.domains.find(name)?)
    }

    pub(in crate::operations) fn domain_list(&self) -> Result<Vec<Domain>, Failure> {
        let mut domains: Vec<Domain> = self
            .domains
            .all()
            .iter()
            .map(|running| self.describe_domain(running))
            .collect::<Result<_, _>>()?;
        domains.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(domains)
    }

    pub(super) fn describe_domain(&self, running: &Arc<Running>) -> Result<Domain, Failure> {
        let domain = running.domain();
        let registered = self.domains.registered(&domain);
        let mut volumes: Vec<DomainVolume> = domain
            .volumes
            .iter()
            .map(|uuid| self.domain_volume(*uuid))
            .collect();
        volumes.sort_by_key(|volume| volume.lun);
        let members: Vec<DomainMember> = domain
            .members
            .keys()
            .map(|name| self.describe_member(running, name, &registered))
            .collect();
        let quorum = match &domain.quorum {
            None => None,
            Some(quorum) => Some(self.describe_quorum(running, quorum)?),
        };
        let voters = members
            .iter()
            .filter(|member| member.registered && member.fence.is_none());
        let draining = running.draining();
        let state = self.domain_state(running);
        Ok(Domain {
            name: domain.name.clone(),
            uuid: domain.uuid.to_string(),
            state,
            epoch: domain.state.epoch,
            mailbox: self.domain_volume(domain.mailbox),
            prefer: domain.prefer.into(),
            window_ms: domain.window_ms.into(),
            fence_on_preempt: domain.fence_on_preempt,
            votes_total: voters.map(|member| u64::from(member.votes)).sum::<u64>()
                + domain.quorum_votes(),
            verdict: domain.state.verdict.as_ref().map(|verdict| DomainVerdict {
                epoch: verdict.epoch,
                winners: verdict.winners.iter().cloned().collect(),
                fenced: verdict.fenced.iter().cloned().collect(),
                votes: verdict.votes,
                votes_total: verdict.votes_total,
                quorum_voted: verdict.quorum_voted,
            }),
            volumes,
            members,
            draining,
            quorum,
        })
    }

    fn domain_state(&self, running: &Running) -> DomainState {
        let domain = running.domain();
        let is_down = |uuid: &Uuid| self.domain_volume(*uuid).state != VolumeState::Online;
        if domain.has_unproven_fence() {
            DomainState::Fencing
        } else if running.quorum_lost().is_some()
            || !running.draining().is_empty()
            || domain.volumes.iter().any(is_down)
        {
            DomainState::Degraded
        } else if !domain.state.fenced.is_empty() {
            DomainState::Fenced
        } else {
            DomainState::Good
        }
    }

    fn domain_volume(&self, uuid: Uuid) -> DomainVolume {
        let Some(volume) = self.pool.volume_with(uuid) else {
            return DomainVolume {
                volume: uuid.to_string(),
                lun: 0,
                naa: String::new(),
                state: VolumeState::NotServed,
            };
        };
        let unit = self.target.logical_unit(volume.lun());
        let served = volume.fault().is_none() && unit.is_some_and(|unit| unit.failure().is_none());
        let record = volume.record();
        DomainVolume {
            volume: record.name.clone(),
            lun: record.public_lun(),
            naa: record.designator_text(),
            state: if served {
                VolumeState::Online
            } else {
                VolumeState::NotServed
            },
        }
    }

    fn describe_member(
        &self,
        running: &Running,
        name: &str,
        registered: &BTreeSet<String>,
    ) -> DomainMember {
        let domain = running.domain();
        // The member may have been removed since the caller listed it. It is then shown with empty fields.
        let member = domain.members.get(name);
        let initiators: Vec<String> = member
            .map(|member| member.initiators.iter().cloned().collect())
            .unwrap_or_default();
        let fence = domain.state.fenced.get(name);
        let sessions = self.service.sessions();
        let state = match fence {
            Some(fence) if fence.proven.is_some() => MemberState::Fenced,
            Some(_) => MemberState::Fencing,
            None if running.is_suspect(name) => MemberState::Suspect,
            None => MemberState::Member,
        };
        DomainMember {
            domain: domain.name.clone(),
            member: name.to_owned(),
            state,
            votes: member.map_or(0, |member| member.votes),
            methods: member
                .map(|member| member.methods.iter().map(Method::public_name).collect())
                .unwrap_or_default(),
            slot: member.map_or(0, |member| member.slot),
            registered: registered.contains(name),
            sessions: sessions
                .iter()
                .filter(|session| {
                    !session.discovery
                        && session.tenant.as_deref() == api::names::tenant::of(&domain.name)
                        && initiators.contains(&session.initiator)
                })
                .count(),
            fence: fence.map(|fence| MemberFence {
                epoch: fence.epoch,
                cause: fence.cause.into(),
                proven: fence.proven.as_ref().map(Method::public_name),
            }),
            initiators,
        }
    }

    fn describe_quorum(
        &self,
        running: &Running,
        quorum: &fencing::Quorum,
    ) -> Result<DomainQuorum, Failure> {
        let names: DeviceNames = DeviceNames::read(&self.pool, &self.threads)?;
        let (device, server) = match &quorum.place {
            QuorumPlace::Device { device, .. } => (Some(names.name(*device)), None),
            QuorumPlace::Server { address, .. } => (None, Some(address.clone())),
        };
        let lost = running.quorum_lost().is_some();
        Ok(DomainQuorum {
            device,
            server,
            votes: running.domain().quorum_votes(),
            votes_fixed: quorum.votes.is_some(),
            state: if lost {
                QuorumState::Lost
            } else {
                QuorumState::Online
            },
        })
    }

    /// Returns a summary of each domain, for `status`.
    pub(in crate::operations) fn status_domains(&self) -> Vec<StatusDomain> {
        let mut domains: Vec<StatusDomain> = self
            .domains
            .all()
            .iter()
            .map(|running| {
                let domain = running.domain();
                let state = self.domain_state(running);
                StatusDomain {
                    domain: domain.name.clone(),
                    state,
                    epoch: domain.state.epoch,
                    members: domain.members.len(),
                    fenced: domain.state.fenced.keys().cloned().collect(),
                }
            })
            .collect();
        domains.sort_by(|a, b| a.domain.cmp(&b.domain));
        domains
    }
}
