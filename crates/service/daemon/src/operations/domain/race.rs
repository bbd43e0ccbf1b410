//! Races, fences and unfencing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::events::Operator;
use api::failure::{Code, Failure, FailureKind};
use api::model::{Domain, Fence, RaceOutcome, RaceVerdict};
use api::protocol::{DomainRace, Sink, UnfenceCondition};
use fencing::coordinator::{Input, Reply, RequestError};
use fencing::{Claim, ClaimVerdict};
use uuid::Uuid;

use super::{
    CHANGE_PATIENCE, DomainOps, check_methods, no_claim, refused, unexpected, wait, wrong,
};
use crate::domains::Running;
use crate::explain::explain;
use crate::operations::Operations;

/// How long a client waits for the verdict of a race. This is very long, because a race ends only when the fence of each loser is
/// proven to have worked, and a fence is retried until then.
const RACE_PATIENCE: Duration = Duration::from_secs(24 * 3600);

fn left(name: &str) -> Failure {
    Failure::new(
        FailureKind::Unreachable,
        format!("the client is no longer waiting for {name}"),
    )
}

/// The name in the certificate of a fence agent.
fn certificate_of(operator: &Operator) -> Option<&str> {
    match operator {
        Operator::Remote { certificate, .. } => Some(certificate),
        _ => None,
    }
}

api::handles! { Operations (self, operator, sink):
    DomainRace(claim) => self.fence_domains.domain_race(claim, operator, sink),
    Fence(request) => self.fence_domains.fence(request, operator, sink),
    Unfence(request) => self.fence_domains.unfence(&request, operator),
}

impl DomainOps {
    pub(in crate::operations) fn domain_race(
        &self,
        racing: DomainRace,
        operator: &Operator,
        sink: &dyn Sink,
    ) -> Result<RaceVerdict, Failure> {
        let name = racing.domain.as_str();
        let running = self.domains.find(name)?;
        let mut group: BTreeSet<String> = racing.with.into_iter().collect();
        group.insert(racing.member.clone());
        let mut epoch = racing.epoch;
        let mut id = racing.id;
        // A claim is a member's request to win the race of one epoch. If that epoch has just ended, repeat the claim once with
        // the current epoch.
        for again in [true, false] {
            let claim = Claim {
                id,
                member: racing.member.clone(),
                group: group.clone(),
                epoch: epoch.unwrap_or_else(|| running.domain().state.epoch),
            };
            running.claimed_by(id, operator);
            let answer = running.ask(id, Some(&racing.member), Input::Claim(claim));
            let reply = wait(&running, id, &answer, RACE_PATIENCE, || sink.is_gone())?;
            let verdict = match reply {
                Some(Reply::Claim(answer)) => answer,
                Some(Reply::ClaimRefused(refusal)) => return Err(no_claim(&refusal)),
                Some(other) => return Err(unexpected(&other)),
                None => return Err(left("the verdict")),
            };
            let told = match verdict.verdict {
                ClaimVerdict::Won => RaceOutcome::Won,
                ClaimVerdict::Lost => RaceOutcome::Lost,
                ClaimVerdict::Stale if again => {
                    epoch = Some(verdict.epoch);
                    id = Uuid::new_v4();
                    continue;
                }
                ClaimVerdict::Stale => break,
            };
            return Ok(RaceVerdict {
                domain: name.to_owned(),
                member: racing.member,
                verdict: told,
                epoch: verdict.epoch,
                winners: verdict.winners.into_iter().collect(),
                fenced: verdict.fenced.into_iter().collect(),
            });
        }
        Err(Failure::wrong_state(format!(
            "the epoch of domain {name} keeps changing, and the claim of {} is out of date each time",
            racing.member
        ))
        .advise(format!(
            "check the domain with '{}', then claim again",
            advice::command!("domain show {}", name)
        )))
    }

    pub(in crate::operations) fn fence(
        &self,
        request: api::commands::Fence,
        operator: &Operator,
        sink: &dyn Sink,
    ) -> Result<Fence, Failure> {
        let (name, member, methods) = (&*request.domain, &*request.member, request.methods);
        let patience = Duration::from_millis(request.wait_ms);
        let running = self.domains.find(name)?;
        let domain = running.domain();
        domain.member(member).map_err(|error| wrong(&error))?;
        if !methods.is_empty() {
            domain
                .check_methods(member, &methods)
                .map_err(|error| wrong(&error))?;
            check_methods(&methods)?;
        }
        let unknown = self.access.unknown_initiators(&domain, member);
        let id = Uuid::new_v4();
        running.asked_by(member, operator);
        let by = request
            .asked_by
            .iter()
            .find_map(|it| domain.member_of(&api::names::fold(it)));
        // `by` is the member that asks for the fence. If the initiator names in the request identify no member, use the name in
        // the client's certificate. A guest whose hypervisor runs the initiator does not know its initiator name.
        let by = by.or(certificate_of(operator));
        let input = Input::Fence {
            id,
            member: member.to_owned(),
            methods: (!methods.is_empty()).then_some(methods),
            by: by.map(str::to_owned),
        };
        let answer = running.ask(id, None, input);
        let reply = wait(&running, id, &answer, patience, || sink.is_gone());
        if let Ok(Some(_)) = reply {
            running.answered(member, operator);
        }
        match reply? {
            Some(Reply::Fenced(done)) => Ok(Fence {
                domain: name.to_owned(),
                member: done.member,
                epoch: done.epoch,
                proven: done.method.public_name(),
                not_served: done.not_served.into_iter().collect(),
                unknown,
            }),
            Some(Reply::Refused(error)) => Err(refused(&error)),
            Some(other) => Err(unexpected(&other)),
            None => Err(Failure::failed(format!(
                "the fence of {member} in domain {name} is not proven after {} s; fencing continues",
                patience.as_secs()
            ))
            .advise(format!(
                "'{}' and 'ringfence events' show the progress; until the fence is proven, assume that the \
                 member can still write",
                advice::command!("domain show {}", name)
            ))),
        }
    }

    pub(in crate::operations) fn unfence(
        &self,
        request: &api::commands::Unfence,
        operator: &Operator,
    ) -> Result<Domain, Failure> {
        let (name, member, boot) = (&*request.domain, &*request.member, request.boot);
        let running = self.domains.find(name)?;
        let domain = running.domain();
        domain.member(member).map_err(|error| wrong(&error))?;
        let incarnation = boot.map(|boot| fencing::incarnation(domain.uuid, boot, member));
        if incarnation.is_some() {
            // First load the pool's record of each member's boot ID. Without that record, a member that has not rebooted since
            // its fence would seem to have rebooted.
            let (domains, uuid) = (Arc::clone(&self.domains), domain.uuid);
            self.threads
                .on_control(
                    move || async move { crate::domains::boots::read(&domains, uuid).await },
                )?
                .map_err(|error| explain(&error))?;
        }
        if request.only_if == Some(UnfenceCondition::Rebooted)
            && self.domains.still_runs(&domain, member)
        {
            let message = format!(
                "{member} still has a session from before its fence, so it has not rebooted"
            );
            // The old session may be about to close, so the error tells the client to try again.
            return Err(Failure::refused(message)
                .with_code(Code::TryAgain)
                .advise(format!("reboot {member}")));
        }
        let id = Uuid::new_v4();
        let input = match request.only_if {
            None => Input::Unfence {
                id,
                member: member.to_owned(),
                incarnation,
                by: certificate_of(operator).map(str::to_owned),
            },
            Some(condition) => Input::Readmit {
                id,
                member: member.to_owned(),
                incarnation: incarnation.ok_or_else(|| Failure::usage("only_if requires boot"))?,
                has_joined: condition == UnfenceCondition::NotFenced,
            },
        };
        running.asked_by(member, operator);
        let answer = running.ask(id, None, input);
        let reply = wait(&running, id, &answer, CHANGE_PATIENCE, || false);
        if let Ok(Some(_)) = reply {
            running.answered(member, operator);
        }
        match reply? {
            Some(Reply::Unfenced { .. }) => {
                // Store the member's boot ID before replying. The member starts to use the volumes as soon as it gets the reply.
                // If it is fenced again, the daemon must know which boot was fenced, even after the daemon has restarted.
                if incarnation.is_some() || domain.is_fenced(member) {
                    self.remember_boot(&running, member, incarnation)?;
                }
                self.describe_domain(&running)
            }
            Some(Reply::Refused(error @ (RequestError::Unproven { .. } | RequestError::Busy)))
                if request.only_if.is_some() =>
            {
                Err(refused(&error).with_code(Code::TryAgain))
            }
            Some(Reply::Refused(error)) => Err(refused(&error)),
            Some(other) => Err(unexpected(&other)),
            None => Err(Failure::failed(format!(
                "{member} was not unfenced within {} s",
                CHANGE_PATIENCE.as_secs()
            ))
            .advise("a device may be hung: see 'ringfence device list' and 'ringfence events'")),
        }
    }

    fn remember_boot(
        &self,
        running: &Arc<Running>,
        member: &str,
        incarnation: Option<Uuid>,
    ) -> Result<(), Failure> {
        let (domains, running) = (Arc::clone(&self.domains), Arc::clone(running));
        let name = member.to_owned();
        self.threads
            .on_control(move || async move {
                domains.remember_boot(&running, &name, incarnation).await
            })?
            .map_err(|error| {
                let failure = explain(&error);
                Failure::new(
                    failure.kind,
                    format!(
                        "{member} has access, but its current boot could not be recorded: {}",
                        failure.message
                    ),
                )
                .advise("see 'ringfence device list', and try again when the pool can be written")
            })
    }
}
