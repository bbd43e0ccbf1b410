//! Fence domains: which part of a split cluster continues, and how the other part loses its access.
//!
//! Start with [`coordinator`], the server's side, and [`node`], the member's side. They use these modules:
//!
//! - [`domain`]: the stored settings and decisions of a domain, and their validation.
//! - [`claim`]: a member's claim in a race, and the answer.
//! - [`votes`]: the count that decides a race.
//! - [`quorum`]: the rules of the quorum device.
//! - [`method`]: the ways to fence a member.
//! - [`mailbox`]: the format of the volume through which the members and the server communicate.
//! - [`incarnation`](mod@incarnation): the ID of one boot of a member.
//! - [`slots`]: sets of members.
//!
//! This crate uses no sockets, files or clocks, so a simulation can drive it. The crates `daemon` and `node` do the I/O.
#![forbid(unsafe_code)]

pub mod claim;
pub mod coordinator;
pub mod domain;
pub mod incarnation;
pub mod mailbox;
pub mod method;
pub mod node;
pub mod quorum;
pub mod slots;
#[cfg(test)]
mod testing;
pub mod votes;

pub use claim::{Claim, ClaimAnswer, ClaimRefusal, ClaimVerdict};
pub use coordinator::{Action, Coordinator, Input};
pub use domain::{
    DecidedRace, Domain, DomainError, DomainState, FenceCause, FencedMember, Member, Prefer,
    Quorum, QuorumPlace, Secret,
};
pub use incarnation::incarnation;
pub use method::{Method, MethodError};
pub use quorum::{QuorumAnswer, QuorumAsk, QuorumRegister, QuorumReply, QuorumRequest};
pub use slots::SlotSet;
pub use votes::{Decision, Survey};
