//! Commits of the domain. One runs at a time, and a decision takes effect only when its commit is durable.

use uuid::Uuid;

use super::race::Race;
use super::{Action, CommitOutcome, Coordinator, Event, Reply, RequestError, pause_ms};
use crate::domain::{DecidedRace, Domain, FenceCause, FencedMember};
use crate::votes::decide;

/// The shortest and the longest delay before a commit is retried.
const COMMIT_RETRY_MS: (u64, u64) = (250, 10_000);

/// The commit in flight.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Committing {
    ticket: u64,
    next: Domain,
    purpose: Purpose,
    failures: u32,
    /// An earlier attempt may be durable, so this commit must succeed before any other begins.
    may_be_durable: bool,
    /// The time of the next attempt.
    again_at_ms: Option<u64>,
}

/// What a commit is for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    /// A verdict.
    Race,
    /// A fence that was asked for.
    Fence { id: Uuid, member: String },
    /// The end of a fence.
    Unfence {
        id: Uuid,
        member: String,
        incarnation: Option<Uuid>,
        /// The guest is known to have rebooted since it was fenced.
        has_restarted: bool,
    },
    /// A change by an operator.
    Change { id: Uuid },
    /// Fences are proven.
    Proven,
}

impl Committing {
    /// Whether the commit does more than record proofs.
    pub fn changes_domain(&self) -> bool {
        self.purpose != Purpose::Proven
    }

    pub fn wake_ms(&self) -> Option<u64> {
        self.again_at_ms
    }
}

impl Coordinator {
    /// Begins the next commit, if one is needed. Returns true if the caller should call again, because a request may need no
    /// commit.
    pub(super) fn begin_commit(&mut self) -> bool {
        if matches!(self.race, Race::Decided { .. }) {
            self.commit_race();
            return true;
        }
        // Requests wait while a race is being decided. A fence or a new member would change the question to the quorum device.
        if !self.race.is_closed()
            && let Some(request) = self.requests.pop_front()
        {
            self.serve(request);
            return true;
        }
        if self.has_new_proof() {
            self.commit(self.domain.clone(), Purpose::Proven);
        }
        false
    }

    /// Whether the commit in flight begins a new epoch. It may be durable already.
    pub(super) fn commit_ends_epoch(&self) -> bool {
        let commit = self.commit.as_ref();
        commit.is_some_and(|commit| commit.next.state.epoch != self.domain.state.epoch)
    }

    /// Commits `next`, together with all new proofs.
    pub(super) fn commit(&mut self, mut next: Domain, purpose: Purpose) {
        self.enter_proofs(&mut next);
        let ticket = self.ticket();
        self.act(Action::Commit {
            ticket,
            domain: Box::new(next.clone()),
        });
        self.commit = Some(Committing {
            ticket,
            next,
            purpose,
            failures: 0,
            may_be_durable: false,
            again_at_ms: None,
        });
    }

    /// Tries a commit again.
    pub(super) fn advance_commit(&mut self, now_ms: u64) {
        let due = self
            .commit
            .as_ref()
            .is_some_and(|commit| commit.again_at_ms.is_some_and(|at_ms| at_ms <= now_ms));
        if !due {
            return;
        }
        let ticket = self.ticket();
        if let Some(commit) = &mut self.commit {
            commit.again_at_ms = None;
            commit.ticket = ticket;
            let domain = Box::new(commit.next.clone());
            self.act(Action::Commit { ticket, domain });
        }
    }

    pub(super) fn committed(&mut self, ticket: u64, outcome: CommitOutcome, now_ms: u64) {
        let Some(mut commit) = self
            .commit
            .take_if(|commit| commit.ticket == ticket && commit.again_at_ms.is_none())
        else {
            return;
        };
        let reason = match outcome {
            CommitOutcome::Done => return self.is_durable(commit, now_ms),
            CommitOutcome::Failed(reason) => reason,
            CommitOutcome::Unknown(reason) => {
                commit.may_be_durable = true;
                reason
            }
        };
        match commit.purpose {
            Purpose::Fence { id, .. } | Purpose::Unfence { id, .. } | Purpose::Change { id }
                if !commit.may_be_durable =>
            {
                self.reply(id, Reply::Refused(RequestError::Commit(reason)));
            }
            _ => {
                commit.failures = commit.failures.saturating_add(1);
                let (least, most) = COMMIT_RETRY_MS;
                let pause = pause_ms(commit.failures, least, most);
                commit.again_at_ms = Some(now_ms.saturating_add(pause));
                self.commit = Some(commit);
                self.event(Event::DomainNotWritten {
                    domain: self.name(),
                    reason,
                });
            }
        }
    }

    fn is_durable(&mut self, commit: Committing, now_ms: u64) {
        let before = std::mem::replace(&mut self.domain, commit.next);
        self.finish_proofs();
        self.begin_fences(&before);
        match commit.purpose {
            Purpose::Race => self.race_is_durable(&before, now_ms),
            Purpose::Proven => {}
            Purpose::Change { id } => {
                self.recheck_claims(&before);
                let members = &self.domain.members;
                self.incarnations
                    .retain(|member, _| members.contains_key(member));
                self.admitted
                    .retain(|member, _| members.contains_key(member));
                if before.quorum != self.domain.quorum {
                    self.forget_quorum(now_ms);
                }
                self.reply(id, Reply::Changed);
            }
            Purpose::Fence { id, member } => {
                self.recheck_claims(&before);
                self.wait_for_fence(id, &member);
            }
            Purpose::Unfence {
                id,
                member,
                incarnation,
                has_restarted,
            } => {
                self.recheck_claims(&before);
                self.event(Event::MemberUnfenced {
                    domain: self.name(),
                    member: member.clone(),
                    epoch: self.domain.state.epoch,
                });
                if !has_restarted {
                    self.event(Event::BootUnknown {
                        domain: self.name(),
                        member: member.clone(),
                    });
                }
                // If the request names no boot, it is unknown which boot has access now.
                match incarnation {
                    Some(incarnation) => self.admitted.insert(member.clone(), incarnation),
                    None => self.admitted.remove(&member),
                };
                self.restore(id, member);
                if self.domain.state.fenced.is_empty() {
                    self.probe_soon(now_ms);
                }
            }
        }
    }

    fn commit_race(&mut self) {
        let race = std::mem::replace(&mut self.race, Race::Committing);
        let Race::Decided { survey, granted } = race else {
            self.race = race;
            return;
        };
        let claims = self.claims();
        let group = granted.as_ref().map(|ask| &ask.group);
        let decision = decide(&self.domain, &survey, &claims, group);
        let mut next = self.domain.clone();
        let epoch = granted.map_or(self.next_epoch(), |ask| ask.epoch);
        next.state.epoch = epoch;
        // The claimers inherit first, because they are known to be running.
        let claimers = claims.iter().map(|claim| &claim.member);
        let heirs = self.initiators(claimers.chain(&decision.winners), |member| {
            decision.winners.contains(member)
        });
        for loser in &decision.losers {
            if let Some(fenced) = self.new_fence(loser, epoch, FenceCause::Race, &heirs, None) {
                next.state.fenced.insert(loser.clone(), fenced);
            }
        }
        let named = self.standing.iter().map(|standing| {
            let ids = standing.ids().into_iter().collect();
            (standing.claim.member.clone(), ids)
        });
        next.state.verdict = Some(DecidedRace {
            epoch,
            claims: named.collect(),
            winners: decision.winners,
            fenced: decision.losers,
            votes: decision.votes,
            votes_total: decision.votes_total,
            quorum_voted: decision.quorum_voted,
        });
        self.commit(next, Purpose::Race);
    }

    fn race_is_durable(&mut self, before: &Domain, now_ms: u64) {
        self.race = Race::Idle;
        let standing = std::mem::take(&mut self.standing);
        self.recheck_claims(before);
        if let Some(verdict) = self.domain.state.verdict.clone() {
            self.event(Event::RaceDecided {
                domain: self.name(),
                epoch: verdict.epoch,
                winners: verdict.winners.clone(),
                fenced: verdict.fenced.clone(),
                votes: verdict.votes,
                votes_total: verdict.votes_total,
                quorum_voted: verdict.quorum_voted,
            });
            if self.domain.quorum.is_some() {
                self.act(Action::TellQuorum {
                    verdict: verdict.clone(),
                });
            }
            if self.domain.state.fenced.is_empty() {
                self.probe_soon(now_ms);
            }
        }
        for standing in standing {
            for id in standing.ids() {
                self.answer_from_verdict(id, &standing.claim.member);
            }
        }
    }

    /// The initiators of the selected members, in order and without duplicates.
    pub(super) fn initiators<'a>(
        &self,
        members: impl Iterator<Item = &'a String>,
        pass: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let mut names = Vec::new();
        for member in members.filter(|member| pass(member)) {
            let initiators = self.domain.members.get(member);
            for initiator in initiators.into_iter().flat_map(|member| &member.initiators) {
                if !names.contains(initiator) {
                    names.push(initiator.clone());
                }
            }
        }
        names
    }

    /// The record of a new fence.
    pub(super) fn new_fence(
        &self,
        member: &str,
        epoch: u64,
        cause: FenceCause,
        heirs: &[String],
        methods: Option<Vec<crate::method::Method>>,
    ) -> Option<FencedMember> {
        let own = self.domain.members.get(member)?;
        Some(FencedMember {
            epoch,
            cause,
            heirs: heirs.to_vec(),
            methods: methods.unwrap_or_else(|| own.methods.clone()),
            proven: None,
            incarnation: self
                .incarnations
                .get(member)
                .or_else(|| self.admitted.get(member))
                .copied(),
        })
    }
}
