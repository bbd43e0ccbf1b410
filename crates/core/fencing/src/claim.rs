//! A member's claim in a race, and the answer to it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use uuid::Uuid;

/// A member's claim that its group should continue, and that all other members should be fenced.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Claim {
    /// A random ID that the member chooses. A retry uses the same ID.
    pub id: Uuid,
    /// The member that claims.
    pub member: String,
    /// The members that are to continue. The claimer is added if it is missing.
    pub group: BTreeSet<String>,
    /// The last epoch that the claimer knows. The claim expires when that epoch ends.
    pub epoch: u64,
}

/// The outcome of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClaimVerdict {
    /// The claimer continues. All losers are fenced, and their fences are proven.
    Won,
    /// The claimer must stop. It is fenced, or no group had more than half of all votes.
    Lost,
    /// The claim's epoch has ended, and the claimer still has access. It claims again if members are still missing.
    Stale,
}

/// The answer to a claim.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimAnswer {
    /// The outcome.
    pub verdict: ClaimVerdict,
    /// The current epoch.
    pub epoch: u64,
    /// The winners of the race that began this epoch, which may be nobody. If no race began it, all members with access.
    pub winners: BTreeSet<String>,
    /// The losers of that race. If no race began the epoch, all fenced members.
    pub fenced: BTreeSet<String>,
}

/// Why a claim is invalid.
#[derive(Clone, Debug, Error, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClaimRefusal {
    /// The claimer, or a name in its group, is not a member.
    #[error("{member} is not a member of {domain}; it has: {members}")]
    NoSuchMember {
        /// The domain.
        domain: String,
        /// The unknown name.
        member: String,
        /// The domain's members.
        members: String,
    },
    /// It names a member that is fenced.
    #[error("the claim names {0}, which is fenced: leave it out, or unfence it first")]
    NamesFenced(String),
    /// The claimer has no vote.
    #[error(
        "{0} has no key registered on any volume of the domain, so it cannot vote or claim: register a key first"
    )]
    NotRegistered(String),
    /// The claim is for a future epoch.
    #[error(
        "the claim is for epoch {claimed}, but the domain is in epoch {current}: check that this is the right domain"
    )]
    EpochAhead {
        /// The claim's epoch.
        claimed: u64,
        /// The domain's epoch.
        current: u64,
    },
    /// The member has replaced this claim by too many later ones in the same race.
    #[error("a later claim by the same member replaced this one")]
    Replaced,
}
