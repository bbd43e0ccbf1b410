//! Fence domains.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::VolumeState;
use super::words::words;

/// A fence domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Domain {
    /// Its name.
    pub name: String,
    /// UUID.
    pub uuid: String,
    /// The overall state of the domain.
    pub state: DomainState,
    /// Number of the last decision; 0 before the first.
    pub epoch: u64,
    /// Its volumes, by LUN.
    pub volumes: Vec<DomainVolume>,
    /// The volume where members write their claims if they have no other connection to the server.
    pub mailbox: DomainVolume,
    /// Its members, by name.
    pub members: Vec<DomainMember>,
    /// Members that lost access, by a fence or by leaving, and whose I/O has not completed because a device is hung.
    #[serde(default)]
    pub draining: Vec<String>,
    /// The quorum device, which breaks ties. Null if there is none.
    pub quorum: Option<DomainQuorum>,
    /// Which group the quorum device votes for.
    pub prefer: Prefer,
    /// How long claims of a race are collected.
    pub window_ms: u64,
    /// Whether a member's PREEMPT AND ABORT of another member fences it on all volumes.
    #[serde(default)]
    pub fence_on_preempt: bool,
    /// The total votes in a race that started now: those of the registered members that are not fenced, plus those of the quorum
    /// device.
    pub votes_total: u64,
    /// The outcome of the last race; null before the first.
    pub verdict: Option<DomainVerdict>,
}

/// A volume of a domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DomainVolume {
    /// Its name.
    pub volume: String,
    /// Its logical unit number.
    pub lun: u16,
    /// NAA identifier of VPD page 83h, `0x` and 16 digits.
    pub naa: String,
    /// Whether the volume is served.
    pub state: VolumeState,
}

/// The quorum device of a domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DomainQuorum {
    /// The device of the pool. Null if the quorum device is another daemon.
    pub device: Option<String>,
    /// The other daemon, `HOST:PORT`; null when it is a device.
    pub server: Option<String>,
    /// Its current number of votes.
    pub votes: u64,
    /// Whether the number of votes was set explicitly. Otherwise it follows the members' votes.
    pub votes_fixed: bool,
    /// Whether the quorum device can be used.
    pub state: QuorumState,
}

/// The outcome of a race.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DomainVerdict {
    /// The epoch that began with it.
    pub epoch: u64,
    /// The members that continue. Empty if no group had more than half of the votes.
    pub winners: Vec<String>,
    /// The members that were fenced as a result.
    pub fenced: Vec<String>,
    /// Votes of the winners.
    pub votes: u64,
    /// The total votes in the race.
    pub votes_total: u64,
    /// Whether the quorum device voted for the winners.
    pub quorum_voted: bool,
}

/// A member of a domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DomainMember {
    /// The domain.
    pub domain: String,
    /// Its name.
    pub member: String,
    /// The state of the member.
    pub state: MemberState,
    /// Its initiators.
    pub initiators: Vec<String>,
    /// Its votes.
    pub votes: u32,
    /// Its fence methods. They are tried in this order until one is proven.
    pub methods: Vec<String>,
    /// Its slot in the mailbox.
    pub slot: u16,
    /// Whether it has a key on at least one volume of the domain, and therefore a vote.
    pub registered: bool,
    /// The number of sessions of its initiators.
    pub sessions: usize,
    /// Its fence; null when it is not fenced.
    pub fence: Option<MemberFence>,
}

/// The fence of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberFence {
    /// The epoch in which it was fenced.
    pub epoch: u64,
    /// Why the member was fenced.
    pub cause: FenceCause,
    /// The method that is proven to have worked. Null until one is proven.
    pub proven: Option<String>,
}

/// The verdict of a race, as reported to one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RaceVerdict {
    /// The domain.
    pub domain: String,
    /// The member that claimed.
    pub member: String,
    /// Whether the member won or lost.
    pub verdict: RaceOutcome,
    /// The epoch of the verdict.
    pub epoch: u64,
    /// The members that continue. Empty if there is no winner.
    pub winners: Vec<String>,
    /// The members that are proven to have lost their access.
    pub fenced: Vec<String>,
}

/// A requested fence that has been carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Fence {
    /// The domain.
    pub domain: String,
    /// The member.
    pub member: String,
    /// The epoch in which it was fenced.
    pub epoch: u64,
    /// The method that is proven to have worked.
    pub proven: String,
    /// Volumes that are not served at the moment. The fence applies to them when they are served again.
    pub not_served: Vec<String>,
    /// The member's initiators that had no session, and no key or grant of their own on a volume of the domain. They are fenced
    /// too. If such a name is misspelled, the real initiator is not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<String>,
}

impl Fence {
    /// What to tell the operator about [`Fence::unknown`].
    pub fn warning(&self) -> Option<String> {
        (!self.unknown.is_empty()).then(|| {
            format!(
                "{} had no session, and no key or grant of its own in the domain; if {} is running, compare its initiator names with 'ringfence session list'",
                self.unknown.join(" and "),
                self.member
            )
        })
    }
}

words! {
    /// The overall state of a fence domain.
    pub enum DomainState {
        /// No member is fenced, and nothing is wrong.
        Good => "good",
        /// A fence is not proven yet.
        Fencing => "fencing",
        /// A member is fenced.
        Fenced => "fenced",
        /// The quorum device or a volume cannot be used, or the I/O of a member that lost its access has not completed.
        Degraded => "degraded",
    }
}

words! {
    /// Which group in a race gets the quorum device's votes. In a tie, the group that claimed first gets them.
    pub enum Prefer {
        /// The group with the most registered members.
        Largest => "largest",
        /// The group with the most votes.
        Weight => "weight",
        /// The group that holds the reservation on the most volumes.
        Holder => "holder",
    }
}

impl From<fencing::Prefer> for Prefer {
    fn from(source: fencing::Prefer) -> Self {
        use fencing::Prefer as Source;
        match source {
            Source::Largest => Self::Largest,
            Source::Weight => Self::Weight,
            Source::Holder => Self::Holder,
        }
    }
}

words! {
    /// Whether a quorum device can be used.
    pub enum QuorumState {
        /// The quorum device can be used.
        Online => "online",
        /// The quorum device cannot be used.
        Lost => "lost",
    }
}

words! {
    /// The state of a member of a fence domain.
    pub enum MemberState {
        /// The member is neither fenced nor suspect.
        Member => "member",
        /// Its heartbeat on the storage has stopped, while the heartbeats of other members continue.
        Suspect => "suspect",
        /// The member has no access, but it is not proven yet that it has stopped.
        Fencing => "fencing",
        /// The member has no access, and the fence is proven.
        Fenced => "fenced",
    }
}

words! {
    /// Why a member was fenced.
    pub enum FenceCause {
        /// It lost a race.
        Race => "race",
        /// An operator, a fence agent or another member's preempt requested the fence.
        Request => "request",
    }
}

impl From<fencing::FenceCause> for FenceCause {
    fn from(source: fencing::FenceCause) -> Self {
        use fencing::FenceCause as Source;
        match source {
            Source::Race => Self::Race,
            Source::Request => Self::Request,
        }
    }
}

words! {
    /// The result of a race for one member.
    pub enum RaceOutcome {
        /// The member is one of the winners.
        Won => "won",
        /// The member is not one of the winners.
        Lost => "lost",
    }
}
