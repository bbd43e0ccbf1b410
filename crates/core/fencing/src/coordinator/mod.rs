//! The state machine of one domain: claims, requests, fences and their proofs.
//!
//! The coordinator does no I/O. Its driver, one task for each domain, passes in each [`Input`] and carries out each [`Action`].
//! Time is any clock of milliseconds that never goes back. A jump only makes waits end early or late.
//! `docs/decisions/0008-fence-domains.md` gives the reasons, and the effect of a crash at each step.
//!
//! # A race
//!
//! 1. The first claim opens a window. It closes after its time, or when every voter is in some claimed group.
//! 2. A survey of the volumes shows which members have a vote.
//! 3. The quorum device grants its votes durably.
//! 4. One **commit** stores the verdict and the fenced members. The losers are answered.
//! 5. The losers' access is **revoked** on all volumes at once.
//! 6. Each loser's methods run in order until one succeeds. If all fail, they are retried after growing delays.
//! 7. Another commit stores the proof.
//! 8. The winners are answered when every fence of the domain is proven.
//!
//! A fence that an operator, an agent or a member's preempt requests begins at step 4.
//!
//! # Rules
//!
//! - **Only [`Domain`] is durable.** It is a document in the pool's configuration. No other code writes it, and other code sees
//!   only its durable state. After a crash, [`Coordinator::resume`] continues from it alone.
//! - **A committed fence is always completed**, whatever crashes afterwards. A crash before the commit loses only the claims,
//!   which the members repeat.
//! - **An answer is about the current epoch.** A claim of an earlier epoch has lost if the claimer is fenced, and is otherwise
//!   stale. Claims that arrive between the end of the window and the commit are judged after it.
//! - **Within an epoch, a claim always gets the same answer**, even after a crash, because the verdict lists the claims.

mod answers;
mod commit;
mod event;
mod fence;
mod message;
mod quorum;
mod race;
mod request;

use std::collections::{BTreeMap, VecDeque};

use uuid::Uuid;

pub use event::Event;
pub use fence::FenceStatus;
pub use message::{
    Action, Change, CommitOutcome, FenceDone, Input, MethodProof, Reply, RequestError, Revoked,
};

use crate::claim::ClaimRefusal;
use crate::domain::Domain;
use answers::Awaiting;
use commit::Committing;
use fence::{PendingFence, Restoring};
use quorum::Watch;
use race::{Late, Race, Standing};
use request::Request;

/// The coordinator of one domain.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Coordinator {
    /// The durable state.
    domain: Domain,
    /// The last ticket given out.
    tickets: u64,
    /// The actions that the driver has not fetched yet.
    actions: VecDeque<Action>,
    race: Race,
    /// The latest claim of each member in the race, in the order of arrival.
    standing: Vec<Standing>,
    /// The claims that arrived after the race had closed.
    late: Vec<Late>,
    /// Claims that have won and wait until every fence is proven.
    awaiting: Vec<Awaiting>,
    /// Requests that wait for their turn.
    requests: VecDeque<Request>,
    commit: Option<Committing>,
    /// Fences that are not proven, by member.
    fences: BTreeMap<String, PendingFence>,
    /// The members whose access is being restored.
    restoring: BTreeMap<String, Restoring>,
    /// The last incarnation that each member's slot has shown.
    incarnations: BTreeMap<String, Uuid>,
    /// The last incarnation of each member that an unfence request has named. It is separate from `incarnations`, because a node
    /// that no longer runs may have left an old one in its slot.
    admitted: BTreeMap<String, Uuid>,
    watch: Watch,
}

impl Coordinator {
    /// Starts a coordinator for a new or a stored domain. Unproven fences start again with their revocation.
    pub fn resume(domain: Domain, now_ms: u64) -> Self {
        let mut coordinator = Self {
            domain,
            tickets: 0,
            actions: VecDeque::new(),
            race: Race::Idle,
            standing: Vec::new(),
            late: Vec::new(),
            awaiting: Vec::new(),
            requests: VecDeque::new(),
            commit: None,
            fences: BTreeMap::new(),
            restoring: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            admitted: BTreeMap::new(),
            watch: Watch::new(now_ms),
        };
        coordinator.resume_fences();
        coordinator.advance(now_ms);
        coordinator
    }

    /// The domain's durable state, without the commit in flight.
    pub fn domain(&self) -> &Domain {
        &self.domain
    }

    /// Whether no claim or request waits, and every fence is proven.
    pub fn is_idle(&self) -> bool {
        self.race == Race::Idle
            && self.commit.is_none()
            && self.late.is_empty()
            && self.awaiting.is_empty()
            && self.requests.is_empty()
            && self.fences.is_empty()
            && self.restoring.is_empty()
    }

    /// Whether a fenced member may be unfenced: its fence is proven, and `incarnation` is not the boot that was fenced.
    pub fn may_return(&self, member: &str, incarnation: Uuid) -> bool {
        let fenced = self.domain.state.fenced.get(member);
        fenced.is_some_and(|fenced| {
            fenced.proven.is_some() && fenced.incarnation.is_some_and(|was| was != incarnation)
        })
    }

    /// When [`Input::Time`] is due. `None` if the coordinator waits only for other inputs.
    pub fn next_wake_ms(&self) -> Option<u64> {
        let fences = self.fences.values().filter_map(PendingFence::wake_ms);
        let restoring = self.restoring.values().filter_map(Restoring::wake_ms);
        let commit = self.commit.as_ref().and_then(Committing::wake_ms);
        fences
            .chain(restoring)
            .chain(commit)
            .chain(self.race.wake_ms())
            .chain(self.watch.wake_ms(&self.domain))
            .min()
    }

    /// The next action. Call this until it returns `None`, after [`Coordinator::resume`] and after every input.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Handles an input.
    pub fn handle(&mut self, input: Input, now_ms: u64) {
        match input {
            Input::Claim(claim) => self.claim(claim, now_ms),
            Input::Fence {
                id,
                member,
                methods,
                by,
            } => self.request(
                id,
                request::Wish::Fence {
                    member,
                    methods,
                    by,
                },
            ),
            Input::Preempt { id, member, sender } => {
                self.request(id, request::Wish::Preempt { member, sender });
            }
            Input::Readmit {
                id,
                member,
                incarnation,
                has_joined,
            } => {
                let wish = request::Wish::Readmit {
                    member,
                    incarnation,
                    has_joined,
                };
                self.request(id, wish);
            }
            Input::Unfence {
                id,
                member,
                incarnation,
                by,
            } => {
                let wish = request::Wish::Unfence {
                    member,
                    incarnation,
                    by,
                };
                self.request(id, wish);
            }
            Input::Admitted {
                member,
                incarnation,
            } => {
                if self.domain.members.contains_key(&member) {
                    self.admitted.entry(member).or_insert(incarnation);
                }
            }
            Input::Change { id, change } => self.request(id, request::Wish::Change(change)),
            Input::Incarnation {
                member,
                incarnation,
            } => {
                if self.domain.members.contains_key(&member) {
                    self.incarnations.insert(member, incarnation);
                }
            }
            Input::Surveyed { ticket, survey } => self.surveyed(ticket, survey, now_ms),
            Input::Asked { ticket, answer } => self.asked(ticket, answer),
            Input::Probed { ticket, answer } => self.probed(ticket, answer, now_ms),
            Input::Committed { ticket, outcome } => self.committed(ticket, outcome, now_ms),
            Input::Revoked { ticket, result } => self.revoked(ticket, result, now_ms),
            Input::Executed { ticket, result } => self.executed(ticket, result, now_ms),
            Input::Restored { ticket, result } => self.restored(ticket, result, now_ms),
            Input::Time => {}
        }
        self.advance(now_ms);
    }

    /// Starts everything that is due.
    fn advance(&mut self, now_ms: u64) {
        self.advance_race(now_ms);
        self.advance_fences(now_ms);
        self.advance_watch(now_ms);
        self.handle_late_claims(now_ms);
        self.advance_commit(now_ms);
        // The commit starts last, so that it includes the proofs from the steps above.
        while self.commit.is_none() && self.begin_commit() {}
        self.tell_winners();
    }

    fn ticket(&mut self) -> u64 {
        // No daemon runs for long enough to wrap this.
        self.tickets = self.tickets.wrapping_add(1);
        self.tickets
    }

    fn act(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    /// The domain's name, for an event.
    fn name(&self) -> String {
        self.domain.name.clone()
    }

    fn event(&mut self, event: Event) {
        self.act(Action::Event(event));
    }

    fn reply(&mut self, id: Uuid, reply: Reply) {
        let member = None;
        self.act(Action::Reply { id, member, reply });
    }

    fn refuse_claim(&mut self, id: Uuid, member: &str, refusal: ClaimRefusal) {
        self.act(Action::Reply {
            id,
            member: Some(member.to_owned()),
            reply: Reply::ClaimRefused(refusal),
        });
    }
}

/// The delay before the next attempt, after this many failures in a row.
fn pause_ms(failures: u32, least_ms: u64, most_ms: u64) -> u64 {
    least_ms
        .saturating_mul(1 << failures.saturating_sub(1).min(16))
        .min(most_ms)
}

#[cfg(test)]
mod tests;
