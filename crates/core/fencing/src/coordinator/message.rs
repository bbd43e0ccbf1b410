//! The coordinator's inputs and actions.

use std::collections::BTreeSet;

use thiserror::Error;
use uuid::Uuid;

use super::event::Event;
use crate::claim::{Claim, ClaimAnswer, ClaimRefusal};
use crate::domain::DomainError;
use crate::domain::{DecidedRace, Domain, Prefer, Quorum};
use crate::method::Method;
use crate::quorum::{QuorumAnswer, QuorumAsk, QuorumRegister};
use crate::votes::Survey;

/// A request, or the result of an [`Action`]. The driver sends exactly one result for each action that names one. A late,
/// repeated or unknown result changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// A member claims. Answered by [`Action::Reply`] to the claim's id; a claim may be given any number of times.
    Claim(Claim),
    /// A request to fence a member. It is answered when the fence is proven, however long that takes.
    Fence {
        /// The unique ID of the request, which the reply repeats.
        id: Uuid,
        /// The member to fence.
        member: String,
        /// Methods to use instead of the member's own.
        methods: Option<Vec<Method>>,
        /// The member that asks, if it is one. A fenced member cannot fence one that has access.
        by: Option<String>,
    },
    /// A member has sent a PREEMPT AND ABORT of another member. It is answered like [`Input::Fence`].
    Preempt {
        /// The unique ID of the request, which the reply repeats.
        id: Uuid,
        /// The member to fence.
        member: String,
        /// The initiator that has sent the command. It is the first heir.
        sender: String,
    },
    /// A guest reports its boot. Unlike [`Input::Unfence`], this lifts a fence only if the fenced boot is known.
    Readmit {
        /// The unique ID of the request, which the reply repeats.
        id: Uuid,
        /// The guest's member.
        member: String,
        /// The guest's current [`incarnation`](crate::incarnation()).
        incarnation: Uuid,
        /// This boot has been in the cluster, so any fence applies to it, whichever boot was recorded.
        has_joined: bool,
    },
    /// A request to unfence a member.
    Unfence {
        /// The unique ID of the request, which the reply repeats.
        id: Uuid,
        /// The member to unfence.
        member: String,
        /// The guest's current [`incarnation`](crate::incarnation()), if it is known. The boot that was fenced is refused.
        incarnation: Option<Uuid>,
        /// The member that asks, if that is known. A fenced one may unfence only itself.
        by: Option<String>,
    },
    /// Tells a restarted coordinator which boot of a member was last unfenced by a request.
    Admitted {
        /// The member.
        member: String,
        /// Its incarnation.
        incarnation: Uuid,
    },
    /// An operator changes the domain.
    Change {
        /// The unique ID of the request, which the reply repeats.
        id: Uuid,
        /// What is changed.
        change: Change,
    },
    /// A member's slot in the mailbox shows a new incarnation.
    Incarnation {
        /// The member.
        member: String,
        /// What its node wrote.
        incarnation: Uuid,
    },
    /// Answers [`Action::Survey`].
    Surveyed {
        /// The action's ticket.
        ticket: u64,
        /// The keys and reservations on the volumes, or the error.
        survey: Result<Survey, String>,
    },
    /// Answers [`Action::AskQuorum`].
    Asked {
        /// The action's ticket.
        ticket: u64,
        /// What the quorum device says, or why it could not be reached.
        answer: Result<QuorumAnswer, String>,
    },
    /// Answers [`Action::ProbeQuorum`].
    Probed {
        /// The action's ticket.
        ticket: u64,
        /// What the quorum device remembers, or why it could not be reached.
        answer: Result<QuorumRegister, String>,
    },
    /// Answers [`Action::Commit`].
    Committed {
        /// The action's ticket.
        ticket: u64,
        /// Whether it is durable.
        outcome: CommitOutcome,
    },
    /// Answers [`Action::Revoke`].
    Revoked {
        /// The action's ticket.
        ticket: u64,
        /// The result, once all volumes are done.
        result: Result<Revoked, String>,
    },
    /// Answers [`Action::Execute`].
    Executed {
        /// The action's ticket.
        ticket: u64,
        /// The proof that the method has succeeded, or the error.
        result: Result<MethodProof, String>,
    },
    /// Answers [`Action::Restore`].
    Restored {
        /// The action's ticket.
        ticket: u64,
        /// The result, once all served volumes are done.
        result: Result<(), String>,
    },
    /// The time of [`Coordinator::next_wake_ms`](super::Coordinator::next_wake_ms) has come.
    Time,
}

/// Whether a commit is durable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CommitOutcome {
    /// The commit is durable.
    Done,
    /// The commit has failed for this reason, and can never take effect.
    Failed(String),
    /// The commit has failed for this reason, but it may be durable, or a restart may find it.
    Unknown(String),
}

/// A member has lost its access. On each served volume that is durable, and the member's I/O has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Revoked {
    /// The volumes that are not served now. They apply the fence before they are served again.
    pub not_served: BTreeSet<String>,
}

/// The evidence that a method has succeeded, as text for the event log.
pub type MethodProof = String;

/// A change of a domain by an operator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    /// A new member.
    AddMember {
        /// Its name.
        member: String,
        /// Its initiator names.
        initiators: Vec<String>,
        /// Its votes.
        votes: u32,
        /// Its methods, in order.
        methods: Vec<Method>,
    },
    /// A member leaves.
    RemoveMember {
        /// Its name.
        member: String,
    },
    /// Sets or removes the quorum device.
    Quorum(Option<Quorum>),
    /// Sets which group the quorum device prefers.
    Prefer(Prefer),
    /// Sets [`Domain::fence_on_preempt`](crate::Domain::fence_on_preempt).
    FenceOnPreempt(bool),
    /// Replaces the set of volumes.
    Volumes(BTreeSet<Uuid>),
}

/// An action for the coordinator's driver.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Find out which members have keys and reservations. Answered by [`Input::Surveyed`].
    Survey {
        /// The ticket that the result must repeat.
        ticket: u64,
    },
    /// Ask the quorum device for its votes, durably; within [`QUORUM_LIMIT_MS`](crate::quorum::QUORUM_LIMIT_MS).
    /// Answered by [`Input::Asked`].
    AskQuorum {
        /// The ticket that the result must repeat.
        ticket: u64,
        /// The question.
        ask: QuorumAsk,
    },
    /// Read what the quorum device remembers, within the same limit. Answered by [`Input::Probed`].
    ProbeQuorum {
        /// The ticket that the result must repeat.
        ticket: u64,
    },
    /// Store the verdict on the quorum device too ([`QuorumRegister::tell`]), if it can be reached. No result is expected.
    TellQuorum {
        /// The verdict.
        verdict: DecidedRace,
    },
    /// Tell the quorum device that all fences from its grants up to this epoch have ended ([`QuorumRegister::close`]). No result
    /// is expected, because the next probe shows whether it worked.
    CloseQuorum {
        /// The epoch.
        epoch: u64,
    },
    /// Store the domain durably. Answered by [`Input::Committed`]. Only one commit is in flight at a time.
    Commit {
        /// The ticket that the result must repeat.
        ticket: u64,
        /// The domain's new state.
        domain: Box<Domain>,
    },
    /// Revoke the member's access to all volumes durably, and wait for its I/O to end. Its heirs are in
    /// [`Coordinator::domain`](super::Coordinator::domain). Repeating this is harmless. Answered by [`Input::Revoked`].
    Revoke {
        /// The ticket that the result must repeat.
        ticket: u64,
        /// The member.
        member: String,
    },
    /// Run a fence method within the timeout. The member's access is already revoked. Answered by [`Input::Executed`].
    Execute {
        /// The ticket that the result must repeat.
        ticket: u64,
        /// The member.
        member: String,
        /// The method; never `reservation`, which the revocation proves.
        method: Method,
        /// Which attempt of this method it is, from 1.
        attempt: u32,
        /// How long it may take, in milliseconds.
        timeout_ms: u64,
    },
    /// Restore the member's access. Its unfence is already durable. Answered by [`Input::Restored`].
    Restore {
        /// The ticket that the result must repeat.
        ticket: u64,
        /// The member.
        member: String,
    },
    /// Answer a claim or a request. One that was repeated may be answered more than once.
    Reply {
        /// The ID of the claim or request.
        id: Uuid,
        /// The claimer, or `None` for a request. The ID alone is not enough, because members can read and copy each other's IDs.
        member: Option<String>,
        /// The answer.
        reply: Reply,
    },
    /// Record an event.
    Event(Event),
}

/// An answer to a claim or request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Reply {
    /// The outcome of a claim.
    Claim(ClaimAnswer),
    /// The claim is invalid.
    ClaimRefused(ClaimRefusal),
    /// The member is fenced, with proof.
    Fenced(FenceDone),
    /// The member has access.
    Unfenced {
        /// The member.
        member: String,
        /// The epoch.
        epoch: u64,
    },
    /// The domain is changed.
    Changed,
    /// The request is refused or failed; nothing has happened.
    Refused(RequestError),
}

/// A fence that is proven.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FenceDone {
    /// Who is fenced.
    pub member: String,
    /// The epoch in which it was fenced.
    pub epoch: u64,
    /// The method that is proven to have worked.
    pub method: Method,
    /// Volumes that are not served to anybody; known only to the daemon that fenced it.
    pub not_served: BTreeSet<String>,
}

/// Why a request is refused.
#[derive(Clone, Debug, Error, PartialEq, Eq, Hash)]
pub enum RequestError {
    /// The request is invalid.
    #[error(transparent)]
    Domain(#[from] DomainError),
    /// An unproven fence cannot be ended, because a winner may be waiting for its proof.
    #[error(
        "the fence of {member} is not proven yet, so it cannot be lifted; to accept the loss of its access as sufficient, run `{}` first",
        advice::command!("fence {} {} --method reservation", .domain, .member)
    )]
    Unproven {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
    },
    /// The guest has not rebooted since it was fenced.
    #[error(
        "{member} has not rebooted since it was fenced, so its pending writes would overwrite the data of the other members; restart the \
         guest"
    )]
    SameBoot {
        /// The member.
        member: String,
    },
    /// Nothing proves that the guest has rebooted since it was fenced.
    #[error(
        "it is unknown whether {member} has rebooted since it was fenced; if it has, run `{}` on a server",
        advice::command!("unfence {} {}", .domain, .member)
    )]
    UnknownBoot {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
    },
    /// The sender of a preempt has left the domain meanwhile.
    #[error("{0} is no member of the domain")]
    NoMember(String),
    /// The loser of a split still runs, and asks to fence the winner.
    #[error("{by} is fenced, so it may not fence or unfence {member}; restart {by}")]
    AskerFenced {
        /// The member that asks.
        by: String,
        /// The member that keeps its access.
        member: String,
    },
    /// The configuration could not be written.
    #[error("the configuration of the pool cannot be written, so nothing was changed: {0}")]
    Commit(String),
    /// Too many requests wait.
    #[error("too many requests are waiting for this domain; try again")]
    Busy,
}
