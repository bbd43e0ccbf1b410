//! The events of fence domains that are not of races and fences: those are the coordinator's own.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::Operator;

/// What happened to a fence domain.
#[derive(Clone, Debug, Display, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum DomainEvent {
    /// A domain was created.
    #[display("domain {domain} of {} created by {by}", volumes.join(", "))]
    DomainCreated {
        /// The domain.
        domain: String,
        /// Its volumes.
        volumes: Vec<String>,
        /// Who requested it.
        by: Operator,
    },
    /// A domain was deleted: its members are not fenced together any more.
    #[display("domain {domain} deleted by {by}")]
    DomainDeleted {
        /// The domain.
        domain: String,
        /// Who requested it.
        by: Operator,
    },
    /// A volume joined a domain.
    #[display("domain {domain}: volume {volume} added by {by}")]
    DomainVolumeAdded {
        /// The domain.
        domain: String,
        /// The volume.
        volume: String,
        /// Who requested it.
        by: Operator,
    },
    /// A volume left a domain.
    #[display("domain {domain}: volume {volume} removed by {by}")]
    DomainVolumeRemoved {
        /// The domain.
        domain: String,
        /// The volume.
        volume: String,
        /// Who requested it.
        by: Operator,
    },
    /// The quorum device of a domain was changed or removed.
    #[display("domain {domain}: the quorum device is {} now, by {by}", quorum.as_deref().unwrap_or("gone"))]
    DomainQuorumChanged {
        /// The domain.
        domain: String,
        /// The device or the address of the server; null if there is none.
        quorum: Option<String>,
        /// Who requested it.
        by: Operator,
    },
    /// A setting of a domain was changed.
    #[display("domain {domain}: --fence-on-preempt turned {} by {by}", if *fence_on_preempt { "on" } else { "off" })]
    DomainSet {
        /// The domain.
        domain: String,
        /// Whether a member's preempt now fences the other member on all volumes.
        fence_on_preempt: bool,
        /// Who requested it.
        by: Operator,
    },
    /// A guest became a member.
    #[display("domain {domain}: member {member} ({}, votes {votes}, fenced by {}) added by {by}", initiators.join(", "), methods.join(", "))]
    MemberAdded {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// Its initiators.
        initiators: Vec<String>,
        /// Its votes.
        votes: u32,
        /// How it is fenced.
        methods: Vec<String>,
        /// Who requested it.
        by: Operator,
    },
    /// A guest is no longer a member.
    #[display("domain {domain}: member {member} removed by {by}")]
    MemberRemoved {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// Who requested it.
        by: Operator,
    },
    /// A member has lost its access, but I/O that it started does not complete because a device hangs.
    #[display(
        "domain {domain}: I/O that {member} began before it lost its access does NOT END: a device hangs, see 'ringfence device list'"
    )]
    MemberIoHangs {
        /// The domain.
        domain: String,
        /// The member or former member.
        member: String,
    },
    /// The outstanding I/O of a former member has ended.
    #[display("domain {domain}: the I/O of {member} has ended")]
    MemberIoEnded {
        /// The domain.
        domain: String,
        /// The former member.
        member: String,
    },
    /// A member's storage heartbeat has stopped, while those of other members continue.
    #[display("domain {domain}: {member} is SUSPECT: its heartbeat on storage has stopped")]
    MemberSuspect {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
    },
    /// A member's storage heartbeat has resumed.
    #[display("domain {domain}: the heartbeat of {member} on storage has resumed")]
    MemberBack {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
    },
}
