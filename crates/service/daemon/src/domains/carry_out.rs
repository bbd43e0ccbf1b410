//! Carries out a coordinator's actions on the target, the pool and the portals.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fencing::coordinator::{Action, CommitOutcome, Input, Revoked};
use fencing::{Domain, Survey};
use futures_lite::future::zip;
use logical_unit::FenceOrder;
use uuid::Uuid;
use volume_manager::pool::documents;
use volume_manager::{PoolError, PoolErrorKind};

use super::running::Running;
use super::volumes::{fence_all, follow_fences_on_granted, volumes};
use super::{Domains, document, draining, methods, policy, quorum};

/// Carries out `action`. Returns the input that reports the result to the coordinator, if the action has one.
pub(super) async fn action(
    domains: &Arc<Domains>,
    running: &Arc<Running>,
    action: Action,
) -> Option<Input> {
    Some(match action {
        Action::Survey { ticket } => {
            domains.open_first(&running.domain()).await;
            Input::Surveyed {
                ticket,
                survey: survey(domains, &running.domain()),
            }
        }
        Action::AskQuorum { ticket, ask } => Input::Asked {
            ticket,
            answer: quorum::ask(domains, running, &ask).await,
        },
        Action::ProbeQuorum { ticket } => Input::Probed {
            ticket,
            answer: quorum::probe(domains, running).await,
        },
        Action::TellQuorum { verdict } => {
            quorum::tell(domains, running, &verdict).await;
            return None;
        }
        Action::CloseQuorum { epoch } => {
            quorum::close(domains, running, epoch).await;
            return None;
        }
        Action::Commit { ticket, domain } => Input::Committed {
            ticket,
            outcome: commit(domains, running, *domain).await,
        },
        Action::Revoke { ticket, member } => Input::Revoked {
            ticket,
            result: {
                let domain = running.domain();
                let revoke = revoke(domains, &domain, &member);
                let members = std::slice::from_ref(&member);
                draining::watched(domains, running, members, revoke).await.0
            },
        },
        Action::Execute {
            ticket,
            member,
            method,
            timeout_ms,
            ..
        } => {
            let timeout = Duration::from_millis(timeout_ms);
            Input::Executed {
                ticket,
                result: methods::execute(domains, running, &member, method, timeout).await,
            }
        }
        Action::Restore { ticket, member } => Input::Restored {
            ticket,
            result: restore(domains, running, &member).await,
        },
        // `task::perform` handles these actions itself.
        Action::Reply { .. } | Action::Event(_) => return None,
    })
}

/// Finds which members are registered on the domain's volumes, and which hold reservations. Skips volumes that are not served.
fn survey(domains: &Domains, domain: &Domain) -> Result<Survey, String> {
    let mut survey = Survey::default();
    let mut seen = 0;
    for volume in volumes(domains, domain) {
        let Some(unit) = domains.target.logical_unit(volume.lun()) else {
            continue;
        };
        let (Some(registered), Some(holders)) =
            (unit.registered_initiators(), unit.holder_initiators())
        else {
            continue;
        };
        seen += 1;
        let members = |initiators: &BTreeSet<String>| -> BTreeSet<String> {
            let names = initiators.iter();
            names
                .filter_map(|initiator| domain.member_of(initiator).map(str::to_owned))
                .collect()
        };
        survey.registered.extend(members(&registered));
        for member in members(&holders) {
            *survey.holds.entry(member).or_default() += 1;
        }
    }
    if seen == 0 {
        return Err("no volume of the domain is served".to_owned());
    }
    Ok(survey)
}

/// The members that have a key on a volume of the domain. The set is empty while none of the volumes is served.
pub(super) fn registered(domains: &Domains, domain: &Domain) -> BTreeSet<String> {
    survey(domains, domain)
        .map(|survey| survey.registered)
        .unwrap_or_default()
}

/// Classifies a failed write of the domain's document: `Unknown` if the write may be durable despite the error, and `Failed` if
/// the pool certainly rejected it.
fn outcome(error: &PoolError) -> CommitOutcome {
    match error.kind() {
        PoolErrorKind::Failed => CommitOutcome::Unknown(error.to_string()),
        PoolErrorKind::NotFound | PoolErrorKind::Usage | PoolErrorKind::Refused => {
            CommitOutcome::Failed(error.to_string())
        }
    }
}

async fn commit(domains: &Arc<Domains>, running: &Arc<Running>, domain: Domain) -> CommitOutcome {
    let record = match document(&domain, running.extents.clone()) {
        Ok(record) => record,
        Err(reason) => return CommitOutcome::Failed(reason),
    };
    if planted::keeps(planted::Rule::StoredDomain)
        && let Err(error) = documents::put(&domains.pool, record).await
    {
        tracing::error!(domain = domain.name, %error, "the domain could not be written");
        return outcome(&error);
    }
    domains.adopt(running, domain).await;
    CommitOutcome::Done
}

/// Revokes a member's access to all volumes. The result names the volumes that count as fenced because they are not served at
/// all.
async fn revoke(domains: &Domains, domain: &Domain, member: &str) -> Result<Revoked, String> {
    let (Some(fenced), Some(_)) = (domain.state.fenced.get(member), domain.members.get(member))
    else {
        return Err(format!("{member} is not fenced"));
    };
    let order = FenceOrder {
        initiators: policy::names_to_fence(domain, member),
        heirs: fenced.heirs.clone(),
        scsi2_owners: Vec::new(),
    };
    let mut revoked = Revoked::default();
    let mut failed = Vec::new();
    let (own, granted) = zip(
        fence_all(domains, domain, &order),
        follow_fences_on_granted(domains, domain),
    )
    .await;
    for (name, result) in own.into_iter().chain(granted) {
        match result {
            Ok(_) => {}
            Err(error) if error.counts_as_fenced() => {
                revoked.not_served.insert(name);
            }
            Err(error) => failed.push(format!("{name}: {error}")),
        }
    }
    if failed.is_empty() {
        Ok(revoked)
    } else {
        Err(failed.join("; "))
    }
}

/// Restores a member's access: lifts its fence on the volumes, and lets its initiators log in again.
async fn restore(domains: &Domains, running: &Running, member: &str) -> Result<(), String> {
    let domain = running.domain();
    if !domain.members.contains_key(member) {
        return Ok(());
    }
    if domain.is_fenced(member) {
        return Err(format!("{member} is still fenced"));
    }
    let all: Vec<Uuid> = domain.volumes.iter().copied().collect();
    let names = policy::names_to_unfence(&domain, member);
    let results = domains.target.unfence(&all, &names).await;
    // Also lift the fence on the volumes outside the domain that are granted to it. Ignore the results: an error there can only
    // concern the fence of another member.
    follow_fences_on_granted(domains, &domain).await;
    let failed = results.into_iter().filter_map(|(volume, result)| {
        let error = result.err().filter(|error| !error.counts_as_fenced())?;
        Some(format!("{volume}: {error}"))
    });
    let failed: Vec<String> = failed.collect();
    if !failed.is_empty() {
        return Err(failed.join("; "));
    }
    domains.target.restore(&policy::full_names(&domain, &names));
    Ok(())
}
