//! The server's area, which all members read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::envelope::{CopyWrite, Read, ReadError, TooLong};
use super::{MAX_NAME_BYTES, SERVER_AREA};
use crate::domain::{MAX_MEMBERS, Secret};
use crate::slots::SlotSet;

/// The contents of the server's area. It has room for 64 members with the longest names, and an answer for each.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerArea {
    /// Name of the domain.
    pub name: String,
    /// New at each start of the daemon.
    pub incarnation: Uuid,
    /// The server's heartbeat. It increases at least once a second.
    pub beat: u64,
    /// The domain's epoch.
    pub epoch: u64,
    /// The key with which nodes authenticate their heartbeats.
    pub secret: Secret,
    /// The sequence number of the current directory.
    pub directory_sequence: u64,
    /// The members by slot.
    pub members: BTreeMap<u16, MemberEntry>,
    /// The last verdict of a race.
    pub verdict: Option<LastVerdict>,
    /// The answer to each slot's last claim. It stays until that slot claims again.
    pub answers: BTreeMap<u16, Answer>,
}

/// A member, as the server sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberEntry {
    /// Its name.
    pub name: String,
    /// Its votes.
    pub votes: u32,
    /// It has a key on at least one volume of the domain.
    pub registered: bool,
    /// The heartbeat in its slot has stopped, while those of other members continue.
    pub suspect: bool,
    /// The epoch in which it was fenced; `None` for a member that has access.
    pub fenced: Option<u64>,
    /// Its fence is decided but not proven, so it may still have I/O in flight.
    #[serde(default)]
    pub unproven: bool,
}

/// The last verdict of a race.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastVerdict {
    /// The epoch that began with it.
    pub epoch: u64,
    /// The members that continue. Empty if no group had more than half of all votes.
    pub winners: SlotSet,
    /// The members that were fenced as a result.
    pub fenced: SlotSet,
}

/// The answer to a claim. It is final: the same claim is never answered differently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The claim's id.
    pub claim: Uuid,
    /// The outcome.
    pub verdict: AnswerVerdict,
    /// The domain's epoch after it.
    pub epoch: u64,
    /// The members that continue.
    pub winners: SlotSet,
    /// The members that were fenced as a result.
    pub fenced: SlotSet,
    /// Why it was refused; at most 120 bytes, without control characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The outcome of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AnswerVerdict {
    /// The claimer continues. All losers are fenced, and their fences are proven.
    Won,
    /// The claimer must stop. It is fenced, or no group had more than half of all votes.
    Lost,
    /// The claim's epoch has ended, and the claimer still has access. It claims again if members are still missing.
    Stale,
    /// The claim is invalid. See the reason.
    Refused,
}

const MAX_REASON_BYTES: usize = 120;

impl ServerArea {
    /// The copy to be written for `sequence`.
    ///
    /// # Errors
    /// [`TooLong`], when it breaks the bounds of its fields.
    pub fn encode(&self, domain: Uuid, sequence: u64) -> Result<CopyWrite, TooLong> {
        SERVER_AREA.encode(domain, sequence, self)
    }

    /// Reads the server's area from its two copies, or as much of each as [`super::Place::length_bytes`] asks for.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn decode(copies: [&[u8]; 2], domain: Option<Uuid>) -> Result<Read<Self>, ReadError> {
        let read: Read<Self> = SERVER_AREA.decode(copies, domain)?;
        match read.payload.fault() {
            Some(fault) => Err(ReadError::Impossible(fault)),
            None => Ok(read),
        }
    }

    /// The slot of a member.
    pub fn slot_of(&self, member: &str) -> Option<u16> {
        let mut members = self.members.iter();
        members
            .find(|(_, known)| known.name == member)
            .map(|(slot, _)| *slot)
    }

    /// The names of the members in `slots`. A free slot is shown by its number.
    pub fn names(&self, slots: SlotSet) -> Vec<String> {
        let name = |slot: u16| {
            let known = self.members.get(&slot);
            known.map_or_else(|| format!("slot {slot}"), |member| member.name.clone())
        };
        slots.iter().map(name).collect()
    }

    /// Members whose fence is decided and not yet proven.
    pub fn unproven(&self) -> SlotSet {
        let members = self.members.iter();
        members
            .filter(|(_, member)| member.unproven)
            .map(|(slot, _)| *slot)
            .collect()
    }

    /// Members that have access.
    pub fn unfenced(&self) -> SlotSet {
        let members = self.members.iter();
        members
            .filter(|(_, member)| member.fenced.is_none())
            .map(|(slot, _)| *slot)
            .collect()
    }

    fn fault(&self) -> Option<String> {
        let slots = self.members.keys().chain(self.answers.keys());
        for slot in slots {
            if usize::from(*slot) >= MAX_MEMBERS {
                return Some(format!("{slot} is not a valid slot"));
            }
        }
        for member in self.members.values() {
            if member.name.is_empty() || member.name.len() > MAX_NAME_BYTES {
                return Some(format!("a name of {} bytes", member.name.len()));
            }
        }
        None
    }
}

impl Answer {
    /// A refusal. A reason that is too long is cut, and control characters in it become spaces.
    pub fn refused(claim: Uuid, epoch: u64, reason: &str) -> Self {
        let mut end = reason.len().min(MAX_REASON_BYTES);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        Self {
            claim,
            verdict: AnswerVerdict::Refused,
            epoch,
            winners: SlotSet::EMPTY,
            fenced: SlotSet::EMPTY,
            reason: Some(reason[..end].replace(char::is_control, " ")),
        }
    }
}
