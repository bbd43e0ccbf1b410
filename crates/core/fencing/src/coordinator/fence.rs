//! Fencing and unfencing. A fence first revokes the member's access, and then tries its methods in order until one is proven.

use std::collections::{BTreeSet, VecDeque};

use uuid::Uuid;

use super::{Action, Coordinator, Event, FenceDone, MethodProof, Reply, Revoked, pause_ms};
use crate::domain::Domain;
use crate::method::Method;

/// The shortest and the longest delay before a revocation or an unfence is retried.
const ACCESS_RETRY_MS: (u64, u64) = (250, 10_000);
/// The shortest and the longest delay before the whole list of methods is retried.
const ROUND_RETRY_MS: (u64, u64) = (1_000, 60_000);
/// Pause before a method is tried again, in milliseconds.
const ATTEMPT_RETRY_MS: u64 = 1_000;
/// How long the coordinator waits beyond an attempt's timeout. The attempt normally ends by itself.
const ATTEMPT_GRACE_MS: u64 = 5_000;
/// How many abandoned attempts are remembered, because they may still succeed.
const MAX_GIVEN_UP: usize = 16;

/// A fence that is not proven.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingFence {
    step: Step,
    /// Set once the revocation is durable and drained. It lists the volumes that were left out because they are not served.
    not_served: Option<BTreeSet<String>>,
    /// How often the revocation has failed.
    failures: u32,
    /// How often all methods have failed.
    rounds: u32,
    /// The tickets and methods of abandoned attempts.
    given_up: VecDeque<(u64, Method)>,
    /// Requests that wait for the proof.
    waiters: Vec<Uuid>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Step {
    /// The revocation is due at this time, or at once.
    Revoke { at_ms: Option<u64> },
    /// The revocation is in flight.
    Revoking { ticket: u64 },
    /// A method is to be tried, at this time or now.
    Try {
        method: usize,
        attempt: u32,
        at_ms: Option<u64>,
    },
    /// A method is being tried.
    Trying {
        ticket: u64,
        method: usize,
        attempt: u32,
        until_ms: u64,
    },
    /// A method has succeeded, and its proof waits for a commit.
    Proven { method: Method, proof: MethodProof },
}

impl PendingFence {
    fn new() -> Self {
        Self {
            step: Step::Revoke { at_ms: None },
            not_served: None,
            failures: 0,
            rounds: 0,
            given_up: VecDeque::new(),
            waiters: Vec::new(),
        }
    }

    pub fn wake_ms(&self) -> Option<u64> {
        match self.step {
            Step::Revoke { at_ms } | Step::Try { at_ms, .. } => at_ms,
            Step::Trying { until_ms, .. } => Some(until_ms),
            Step::Revoking { .. } | Step::Proven { .. } => None,
        }
    }
}

/// A member whose access is being restored.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Restoring {
    ticket: u64,
    /// The epoch in which it was unfenced.
    epoch: u64,
    again_at_ms: Option<u64>,
    failures: u32,
    waiters: Vec<Uuid>,
}

impl Restoring {
    pub fn wake_ms(&self) -> Option<u64> {
        self.again_at_ms
    }
}

/// The progress of a member's fence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceStatus {
    /// The revocation is durable, and the member's I/O has ended.
    pub access_gone: bool,
    /// The volumes that are not served now. They apply the fence before they are served again.
    pub not_served: BTreeSet<String>,
    /// The method that is being tried, without its options, and the attempt.
    pub trying: Option<(String, u32)>,
    /// How often all methods have failed.
    pub rounds_failed: u32,
}

impl Coordinator {
    /// The progress of a member's fence. `None` unless the member has an unproven fence.
    pub fn fence_status(&self, member: &str) -> Option<FenceStatus> {
        let work = self.fences.get(member)?;
        let trying = match &work.step {
            Step::Trying {
                method, attempt, ..
            } => self
                .method(member, *method)
                .map(|method| (method.public_name(), *attempt)),
            _ => None,
        };
        Some(FenceStatus {
            access_gone: work.not_served.is_some(),
            not_served: work.not_served.clone().unwrap_or_default(),
            trying,
            rounds_failed: work.rounds,
        })
    }

    /// Resumes all unproven fences after a restart.
    pub(super) fn resume_fences(&mut self) {
        for (member, fenced) in &self.domain.state.fenced {
            if fenced.proven.is_none() {
                self.fences.insert(member.clone(), PendingFence::new());
            }
        }
    }

    /// Starts the fences that were just committed.
    pub(super) fn begin_fences(&mut self, before: &Domain) {
        for (member, fenced) in &self.domain.state.fenced {
            let known = before.state.fenced.get(member);
            if known.is_some_and(|known| known.epoch == fenced.epoch) {
                continue;
            }
            let mut work = PendingFence::new();
            if let Some(earlier) = self.fences.remove(member) {
                work.waiters = earlier.waiters;
            }
            self.fences.insert(member.clone(), work);
            self.actions.push_back(Action::Event(Event::MemberFenced {
                domain: self.domain.name.clone(),
                member: member.clone(),
                epoch: fenced.epoch,
                cause: fenced.cause,
            }));
        }
    }

    /// Lets a request wait for the proof.
    pub(super) fn wait_for_fence(&mut self, id: Uuid, member: &str) {
        if let Some(work) = self.fences.get_mut(member) {
            work.waiters.push(id);
        } else if let Some((epoch, method)) = self.proof_of(member) {
            self.reply(
                id,
                Reply::Fenced(FenceDone {
                    member: member.to_owned(),
                    epoch,
                    method,
                    not_served: BTreeSet::new(),
                }),
            );
        }
    }

    fn proof_of(&self, member: &str) -> Option<(u64, Method)> {
        let fenced = self.domain.state.fenced.get(member)?;
        Some((fenced.epoch, fenced.proven.clone()?))
    }

    fn method(&self, member: &str, place: usize) -> Option<&Method> {
        self.domain.state.fenced.get(member)?.methods.get(place)
    }

    /// Starts each step that is due.
    pub(super) fn advance_fences(&mut self, now_ms: u64) {
        let due = |at_ms: Option<u64>| at_ms.is_none_or(|at_ms| at_ms <= now_ms);
        let again: Vec<String> = self
            .restoring
            .iter()
            .filter(|(_, restoring)| restoring.again_at_ms.is_some_and(|at_ms| at_ms <= now_ms))
            .map(|(member, _)| member.clone())
            .collect();
        for member in again {
            self.send_restore(&member);
        }
        let members: Vec<String> = self.fences.keys().cloned().collect();
        for member in members {
            // The next step follows at once if a method needs no action, or if its attempt is abandoned.
            while let Some(work) = self.fences.get(&member) {
                match work.step {
                    Step::Revoke { at_ms } if due(at_ms) => {
                        // An unfence in flight must end first. Otherwise it could undo this revocation.
                        if self.restoring.contains_key(&member) {
                            break;
                        }
                        self.send_revoke(&member);
                    }
                    Step::Try {
                        method,
                        attempt,
                        at_ms,
                    } if due(at_ms) => self.try_method(&member, method, attempt, now_ms),
                    Step::Trying {
                        ticket,
                        method,
                        attempt,
                        until_ms,
                    } if until_ms <= now_ms => {
                        self.give_up(&member, ticket, method);
                        let reason = "it has not ended in time".to_owned();
                        self.attempt_failed(&member, method, attempt, reason, now_ms);
                    }
                    _ => break,
                }
            }
        }
    }

    fn send_revoke(&mut self, member: &str) {
        let ticket = self.ticket();
        if let Some(work) = self.fences.get_mut(member) {
            work.step = Step::Revoking { ticket };
        }
        let member = member.to_owned();
        self.act(Action::Revoke { ticket, member });
    }

    fn try_method(&mut self, member: &str, place: usize, attempt: u32, now_ms: u64) {
        let Some(method) = self.method(member, place).cloned() else {
            return self.round_failed(member, now_ms);
        };
        let ticket = self.ticket();
        let Some(work) = self.fences.get_mut(member) else {
            return;
        };
        if method == Method::Reservation {
            let missing = work.not_served.clone().unwrap_or_default();
            let mut proof =
                "its registrations are removed, durably, and its commands have ended".to_owned();
            if !missing.is_empty() {
                let names: Vec<String> = missing.into_iter().collect();
                proof = format!("{proof}; not served to anybody: {}", names.join(", "));
            }
            work.step = Step::Proven { method, proof };
            return;
        }
        let timeout_ms = u64::from(self.domain.attempt_timeout_ms);
        work.step = Step::Trying {
            ticket,
            method: place,
            attempt,
            until_ms: now_ms.saturating_add(timeout_ms + ATTEMPT_GRACE_MS),
        };
        self.event(Event::FenceAttempt {
            domain: self.name(),
            member: member.to_owned(),
            method: method.public_name(),
            attempt,
        });
        self.act(Action::Execute {
            ticket,
            member: member.to_owned(),
            method,
            attempt,
            timeout_ms,
        });
    }

    fn give_up(&mut self, member: &str, ticket: u64, place: usize) {
        let method = self.method(member, place).cloned();
        if let (Some(work), Some(method)) = (self.fences.get_mut(member), method) {
            work.given_up.push_back((ticket, method));
            if work.given_up.len() > MAX_GIVEN_UP {
                work.given_up.pop_front();
            }
        }
    }

    fn attempt_failed(
        &mut self,
        member: &str,
        place: usize,
        attempt: u32,
        reason: String,
        now_ms: u64,
    ) {
        let method = self.method(member, place).map(Method::public_name);
        self.event(Event::FenceAttemptFailed {
            domain: self.name(),
            member: member.to_owned(),
            method: method.unwrap_or_default(),
            attempt,
            reason,
        });
        let more = attempt < u32::from(self.domain.attempts);
        if let Some(work) = self.fences.get_mut(member) {
            work.step = if more {
                Step::Try {
                    method: place,
                    attempt: attempt + 1,
                    at_ms: Some(now_ms.saturating_add(ATTEMPT_RETRY_MS)),
                }
            } else {
                Step::Try {
                    method: place + 1,
                    attempt: 1,
                    at_ms: None,
                }
            };
        }
    }

    fn round_failed(&mut self, member: &str, now_ms: u64) {
        let Some(work) = self.fences.get_mut(member) else {
            return;
        };
        work.rounds = work.rounds.saturating_add(1);
        let (least, most) = ROUND_RETRY_MS;
        let again_in_ms = pause_ms(work.rounds, least, most);
        work.step = Step::Try {
            method: 0,
            attempt: 1,
            at_ms: Some(now_ms.saturating_add(again_in_ms)),
        };
        self.event(Event::FenceNotProven {
            domain: self.name(),
            member: member.to_owned(),
            again_in_ms,
        });
    }

    pub(super) fn revoked(&mut self, ticket: u64, result: Result<Revoked, String>, now_ms: u64) {
        let mut works = self.fences.iter_mut();
        let Some((member, work)) = works.find(|(_, work)| work.step == Step::Revoking { ticket })
        else {
            return;
        };
        let member = member.clone();
        match result {
            Ok(Revoked { not_served }) => {
                work.not_served = Some(not_served.clone());
                work.step = Step::Try {
                    method: 0,
                    attempt: 1,
                    at_ms: None,
                };
                self.event(Event::MemberRevoked {
                    domain: self.name(),
                    member,
                    volumes: self.domain.volumes.len(),
                    not_served,
                });
            }
            Err(reason) => {
                work.failures = work.failures.saturating_add(1);
                let (least, most) = ACCESS_RETRY_MS;
                let pause = pause_ms(work.failures, least, most);
                work.step = Step::Revoke {
                    at_ms: Some(now_ms.saturating_add(pause)),
                };
                self.event(Event::RevokeFailed {
                    domain: self.name(),
                    member,
                    reason,
                });
            }
        }
    }

    pub(super) fn executed(
        &mut self,
        ticket: u64,
        result: Result<MethodProof, String>,
        now_ms: u64,
    ) {
        for member in self.fences.keys().cloned().collect::<Vec<_>>() {
            let Some(work) = self.fences.get_mut(&member) else {
                continue;
            };
            let current = match work.step {
                Step::Trying {
                    ticket: tried,
                    method,
                    attempt,
                    ..
                } if tried == ticket => Some((method, attempt)),
                _ => None,
            };
            let mut late = work.given_up.iter();
            let late = late.find(|(given_up, _)| *given_up == ticket);
            let late = late.map(|(_, method)| method.clone());
            let proven = matches!(work.step, Step::Proven { .. });
            match (&result, current, late) {
                (Err(reason), Some((method, attempt)), _) => {
                    self.attempt_failed(&member, method, attempt, reason.clone(), now_ms);
                }
                (Ok(proof), Some((method, _)), _) => {
                    let Some(method) = self.method(&member, method).cloned() else {
                        continue;
                    };
                    self.prove(&member, method, proof.clone());
                }
                // An abandoned attempt of this same fence has succeeded after all.
                (Ok(proof), None, Some(method)) if !proven => {
                    self.prove(&member, method, proof.clone());
                }
                _ => {}
            }
        }
    }

    fn prove(&mut self, member: &str, method: Method, proof: MethodProof) {
        if let Some(work) = self.fences.get_mut(member) {
            work.step = Step::Proven { method, proof };
        }
    }

    /// Whether there is a proof to be committed.
    pub(super) fn has_new_proof(&self) -> bool {
        let mut works = self.fences.values();
        works.any(|work| matches!(work.step, Step::Proven { .. }))
    }

    /// Adds the new proofs to `next`, for those durable fences that `next` leaves unchanged.
    pub(super) fn enter_proofs(&self, next: &mut Domain) {
        for (member, work) in &self.fences {
            let durable = self.domain.state.fenced.get(member);
            let fenced = next.state.fenced.get_mut(member);
            if let (Step::Proven { method, .. }, Some(durable), Some(fenced)) =
                (&work.step, durable, fenced)
                && durable.epoch == fenced.epoch
            {
                fenced.proven = Some(method.clone());
            }
        }
    }

    /// Answers the requests whose proofs were just committed.
    pub(super) fn finish_proofs(&mut self) {
        for member in self.fences.keys().cloned().collect::<Vec<_>>() {
            let Some((epoch, method)) = self.proof_of(&member) else {
                continue;
            };
            let Some(work) = self.fences.remove(&member) else {
                continue;
            };
            let proof = match work.step {
                Step::Proven { proof, .. } => proof,
                _ => String::new(),
            };
            self.event(Event::FenceProven {
                domain: self.name(),
                member: member.clone(),
                method: method.public_name(),
                proof,
            });
            let done = FenceDone {
                member,
                epoch,
                method,
                not_served: work.not_served.unwrap_or_default(),
            };
            for id in work.waiters {
                self.reply(id, Reply::Fenced(done.clone()));
            }
        }
    }

    /// Gives a member its access again.
    pub(super) fn restore(&mut self, id: Uuid, member: String) {
        let restoring = Restoring {
            ticket: 0,
            epoch: self.domain.state.epoch,
            again_at_ms: None,
            failures: 0,
            waiters: vec![id],
        };
        self.restoring.insert(member.clone(), restoring);
        self.send_restore(&member);
    }

    /// Makes a request wait for the member's unfence. Returns false if none is in flight.
    pub(super) fn wait_for_access(&mut self, id: Uuid, member: &str) -> bool {
        let restoring = self.restoring.get_mut(member);
        restoring
            .map(|restoring| restoring.waiters.push(id))
            .is_some()
    }

    fn send_restore(&mut self, member: &str) {
        let ticket = self.ticket();
        if let Some(restoring) = self.restoring.get_mut(member) {
            restoring.ticket = ticket;
            restoring.again_at_ms = None;
            let member = member.to_owned();
            self.act(Action::Restore { ticket, member });
        }
    }

    pub(super) fn restored(&mut self, ticket: u64, result: Result<(), String>, now_ms: u64) {
        let mut all = self.restoring.iter_mut();
        let Some((member, restoring)) = all
            .find(|(_, restoring)| restoring.ticket == ticket && restoring.again_at_ms.is_none())
        else {
            return;
        };
        let member = member.clone();
        // The member may have been fenced again meanwhile. That fence has waited for this answer, and revokes the access next.
        let is_fenced_again = self.fences.contains_key(&member);
        if result.is_err() && !is_fenced_again {
            restoring.failures = restoring.failures.saturating_add(1);
            let (least, most) = ACCESS_RETRY_MS;
            let pause = pause_ms(restoring.failures, least, most);
            restoring.again_at_ms = Some(now_ms.saturating_add(pause));
            return;
        }
        let Some(done) = self.restoring.remove(&member) else {
            return;
        };
        for id in done.waiters {
            let (member, epoch) = (member.clone(), done.epoch);
            self.reply(id, Reply::Unfenced { member, epoch });
        }
    }
}
