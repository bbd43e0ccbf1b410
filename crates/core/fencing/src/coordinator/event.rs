//! The events of a domain. The event log stores them in this form, so their names and fields must not change.

use std::collections::BTreeSet;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::domain::FenceCause;

/// What a domain does, and what that reads like.
#[derive(Clone, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum Event {
    /// A member submitted a claim for a group. If `by` is null, the claim came through the mailbox.
    #[display(
        "domain {domain}: {member} claims for {} in epoch {epoch}",
        list(group)
    )]
    RaceClaimed {
        /// The domain.
        domain: String,
        /// Which claim it is; not in the log.
        #[serde(skip)]
        id: Uuid,
        /// The member that claims.
        member: String,
        /// The group that it claims for, including itself.
        group: BTreeSet<String>,
        /// The epoch that it knows.
        epoch: u64,
    },
    /// A race was decided, and the result is stored durably.
    #[display("domain {domain}: {}, epoch {epoch}{}", outcome(winners, *votes, *votes_total, *quorum_voted), consequence(winners, fenced, *votes_total))]
    RaceDecided {
        /// The domain.
        domain: String,
        /// The epoch that begins with this event.
        epoch: u64,
        /// The members that continue; empty if no group had more than half of the votes.
        winners: BTreeSet<String>,
        /// The members that are fenced as a result.
        fenced: BTreeSet<String>,
        /// Votes of the winners.
        votes: u64,
        /// The total number of votes.
        votes_total: u64,
        /// The quorum device voted for the winners.
        quorum_voted: bool,
    },
    /// The decision to fence a member is stored durably. Its access is being revoked.
    #[display("domain {domain}: {member} is to be FENCED ({cause}), epoch {epoch}")]
    MemberFenced {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// The epoch that begins with this event.
        epoch: u64,
        /// `race` or `request`.
        cause: FenceCause,
    },
    /// The member's registrations were durably removed from all volumes of the domain, and its I/O has ended.
    #[display(
        "domain {domain}: {member} has NO ACCESS to its {volumes} volumes any more and its I/O has ended{}",
        beside(not_served)
    )]
    MemberRevoked {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// How many volumes the domain has.
        volumes: usize,
        /// The volumes that are not served now. The fence is applied when they come back.
        not_served: BTreeSet<String>,
    },
    /// The member's access could not be revoked on at least one volume. The daemon retries.
    #[display(
        "domain {domain}: the access of {member} could NOT be revoked on every volume: {reason}; retrying"
    )]
    RevokeFailed {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// The reason.
        reason: String,
    },
    /// A fencing method begins.
    #[display("domain {domain}: {method} on {member}, attempt {attempt}")]
    FenceAttempt {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// The method, without its options, which may be secret.
        method: String,
        /// The number of the attempt with this method, starting at 1.
        attempt: u32,
    },
    /// A fencing method failed.
    #[display("domain {domain}: {method} on {member}, attempt {attempt}, FAILED: {reason}")]
    FenceAttemptFailed {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// The method, without its options.
        method: String,
        /// The number of the attempt with this method, starting at 1.
        attempt: u32,
        /// The reason.
        reason: String,
    },
    /// A fence is proven and complete, and this is stored durably.
    #[display("domain {domain}: {member} is FENCED, proven by {method}: {proof}")]
    FenceProven {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// The method that worked, without its options.
        method: String,
        /// The proof.
        proof: String,
    },
    /// No method worked. The member has no access, but it is not reported as fenced. All methods are retried.
    #[display("domain {domain}: the fence of {member} is NOT PROVEN; all methods are tried again in {} s", again_in_ms / 1000)]
    FenceNotProven {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// The delay before the retry, in milliseconds.
        again_in_ms: u64,
    },
    /// A member has access again. If `by` is null, its node came back after a reboot.
    #[display("domain {domain}: {member} has access again, epoch {epoch}")]
    MemberUnfenced {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// The epoch that begins with this event.
        epoch: u64,
    },
    /// A member has access again, but it is not known whether its guest has rebooted since it was fenced.
    #[display(
        "domain {domain}: WARNING: it is not known whether {member} has rebooted since it was fenced; if it has not, its pending writes \
         now reach the volumes"
    )]
    BootUnknown {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
    },
    /// The quorum device cannot be used, so its votes are missing. Reported once.
    #[display("domain {domain}: QUORUM DEVICE LOST: {reason}")]
    QuorumDeviceLost {
        /// The domain.
        domain: String,
        /// What is wrong.
        reason: String,
    },
    /// The quorum device can be used again.
    #[display("domain {domain}: the quorum device is back")]
    QuorumDeviceBack {
        /// The domain.
        domain: String,
    },
    /// The domain could not be written to the pool's configuration. The daemon retries.
    #[display("domain {domain}: its state could NOT be written: {reason}; retrying")]
    DomainNotWritten {
        /// The domain.
        domain: String,
        /// The reason.
        reason: String,
    },
}

fn joined(names: &BTreeSet<String>) -> String {
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    names.join(", ")
}

fn list(names: &BTreeSet<String>) -> String {
    match names.is_empty() {
        true => "nobody".to_owned(),
        false => joined(names),
    }
}

fn outcome(winners: &BTreeSet<String>, votes: u64, votes_total: u64, quorum_voted: bool) -> String {
    if winners.is_empty() {
        return "race LOST BY ALL".to_owned();
    }
    let winners = joined(winners);
    let quorum = match quorum_voted {
        true => ", the quorum device's among them",
        false => "",
    };
    format!("race WON by {winners} with {votes} of {votes_total} votes{quorum}")
}

fn consequence(winners: &BTreeSet<String>, fenced: &BTreeSet<String>, votes_total: u64) -> String {
    match winners.is_empty() {
        true => format!(": no group has more than half of {votes_total} votes"),
        false => format!("; to be fenced: {}", list(fenced)),
    }
}

fn beside(not_served: &BTreeSet<String>) -> String {
    match not_served.is_empty() {
        true => String::new(),
        false => format!(" (nobody can use {})", joined(not_served)),
    }
}
