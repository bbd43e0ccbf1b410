//! Turns the events of a domain's coordinator into events of the log.

use api::events::{Actor, Attributed, Event, FencingEvent, Operator};
use fencing::Domain;

/// The operators who asked for races and fences.
#[derive(Debug, Default)]
pub(super) struct Askers {
    /// The operator who made each claim, by claim ID.
    pub(super) claims: std::collections::BTreeMap<uuid::Uuid, Operator>,
    /// The operator who asked to fence or unfence each member, by member name.
    pub(super) members: std::collections::BTreeMap<String, Operator>,
}

/// Converts an event of the coordinator of `domain` into a log event, and adds who caused it.
pub(super) fn event_of(domain: &Domain, event: FencingEvent, askers: &mut Askers) -> Event {
    let by = match &event {
        FencingEvent::RaceClaimed { id, .. } => Some(askers.claims.remove(id).map(Actor::Operator)),
        FencingEvent::MemberFenced { member, epoch, .. } => {
            let operator = askers.members.remove(member);
            let preempter = preempter(domain, member).filter(|_| operator.is_none());
            Some(Some(
                preempter.unwrap_or_else(|| fencer(domain, *epoch, operator)),
            ))
        }
        FencingEvent::MemberUnfenced { member, .. } => {
            Some(askers.members.remove(member).map(Actor::Operator))
        }
        _ => None,
    };
    Event::Fencing(Attributed { event, by })
}

/// Returns the member whose PREEMPT AND ABORT fenced `member`, if any. The caller uses it for a fence that no operator asked for.
/// The coordinator stores the initiator that sent the preempt as the first heir of the fenced member's reservations.
fn preempter(domain: &Domain, member: &str) -> Option<Actor> {
    let fenced = domain.state.fenced.get(member)?;
    let winner = domain.member_of(fenced.heirs.first()?)?;
    (domain.fence_on_preempt && fenced.cause == fencing::FenceCause::Request).then(|| {
        Actor::Domain {
            domain: domain.name.clone(),
            epoch: fenced.epoch,
            winners: vec![winner.to_owned()],
        }
    })
}

/// Returns who fenced a member in `epoch`: the winners of the race that began the epoch, or else the operator, if known.
pub(super) fn fencer(domain: &Domain, epoch: u64, operator: Option<Operator>) -> Actor {
    let verdict = domain.state.verdict.as_ref();
    let verdict = verdict.filter(|verdict| verdict.epoch == epoch);
    match (verdict, operator) {
        (None, Some(operator)) => Actor::Operator(operator),
        (verdict, _) => Actor::Domain {
            domain: domain.name.clone(),
            epoch,
            winners: verdict.map_or_else(Vec::new, |verdict| {
                verdict.winners.iter().cloned().collect()
            }),
        },
    }
}

#[cfg(test)]
mod tests {
    use fencing::FenceCause;
    use uuid::Uuid;

    use super::*;

    fn names<T: FromIterator<String>>(names: &[&str]) -> T {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn web() -> Domain {
        Domain {
            uuid: Uuid::from_u128(1),
            name: "web".to_owned(),
            volumes: [Uuid::from_u128(2), Uuid::from_u128(3)].into(),
            mailbox: Uuid::from_u128(4),
            members: Default::default(),
            quorum: None,
            prefer: fencing::Prefer::Largest,
            window_ms: 2_000,
            fence_on_preempt: false,
            attempt_timeout_ms: 60_000,
            attempts: 2,
            secret: fencing::Secret::new([7; 32]),
            state: Default::default(),
        }
    }

    fn told() -> Vec<FencingEvent> {
        let (domain, member) = (|| "web".to_owned(), || "c".to_owned());
        let reason = || "why".to_owned();
        let method = || "stonith:qmp".to_owned();
        vec![
            FencingEvent::RaceClaimed {
                domain: domain(),
                id: Uuid::from_u128(7),
                member: member(),
                group: names(&["c", "b"]),
                epoch: 3,
            },
            FencingEvent::RaceDecided {
                domain: domain(),
                epoch: 4,
                winners: names(&["b", "a"]),
                fenced: names(&["c"]),
                votes: 2,
                votes_total: 3,
                quorum_voted: true,
            },
            FencingEvent::MemberFenced {
                domain: domain(),
                member: member(),
                epoch: 4,
                cause: FenceCause::Race,
            },
            FencingEvent::MemberFenced {
                domain: domain(),
                member: member(),
                epoch: 4,
                cause: FenceCause::Request,
            },
            FencingEvent::MemberRevoked {
                domain: domain(),
                member: member(),
                volumes: 2,
                not_served: names(&["w", "v"]),
            },
            FencingEvent::RevokeFailed {
                domain: domain(),
                member: member(),
                reason: reason(),
            },
            FencingEvent::FenceAttempt {
                domain: domain(),
                member: member(),
                method: method(),
                attempt: 1,
            },
            FencingEvent::FenceAttemptFailed {
                domain: domain(),
                member: member(),
                method: method(),
                attempt: 1,
                reason: reason(),
            },
            FencingEvent::FenceProven {
                domain: domain(),
                member: member(),
                method: method(),
                proof: reason(),
            },
            FencingEvent::FenceNotProven {
                domain: domain(),
                member: member(),
                again_in_ms: 30_000,
            },
            FencingEvent::MemberUnfenced {
                domain: domain(),
                member: member(),
                epoch: 5,
            },
            FencingEvent::BootUnknown {
                domain: domain(),
                member: member(),
            },
            FencingEvent::QuorumDeviceLost {
                domain: domain(),
                reason: reason(),
            },
            FencingEvent::QuorumDeviceBack { domain: domain() },
            FencingEvent::DomainNotWritten {
                domain: domain(),
                reason: reason(),
            },
        ]
    }

    #[test]
    fn what_a_domain_does_is_in_the_log() {
        let domain = web();
        let operator = Operator::Local { uid: 0, pid: 9 };
        let mut lines = Vec::new();
        for event in told() {
            // Convert each event twice: without an operator, and with an operator who asked for it.
            let mut asked = Askers::default();
            asked.claims.insert(Uuid::from_u128(7), operator.clone());
            asked.members.insert("c".to_owned(), operator.clone());
            let alone = event_of(&domain, event.clone(), &mut Askers::default());
            let asked = event_of(&domain, event, &mut asked);
            lines.push(serde_json::to_string(&alone).unwrap());
            if asked != alone {
                lines.push(serde_json::to_string(&asked).unwrap());
            }
        }
        insta::assert_snapshot!(lines.join("\n"));
    }
}
