//! A member's slot, which the server and the other members read.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::envelope::{CopyWrite, Read, ReadError, TooLong};
use super::{MAX_NAME_BYTES, slot_place};
use crate::slots::SlotSet;

/// Most addresses of a node.
pub const MAX_ADDRESSES: usize = 4;

/// The contents of a slot. The longest valid contents fit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSlot {
    /// Name of the member that wrote it.
    pub member: String,
    /// New at each boot of the member; a restart of the node alone keeps it.
    pub incarnation: Uuid,
    /// Grows by one with each write: its heartbeat on storage.
    pub beat: u64,
    /// The member's state.
    pub status: Status,
    /// The addresses at which it receives heartbeats, at most [`MAX_ADDRESSES`].
    pub addresses: Vec<SocketAddr>,
    /// The peers to which it has a link.
    pub heard: SlotSet,
    /// The view that it, or an earlier boot of it, adopted last; it stays when the member is fenced.
    pub view: Option<View>,
    /// Its claim, until it has read the answer.
    pub claim: Option<SlotClaim>,
    /// The member is fenced, runs no I/O, and asks to be unfenced. The server refuses if `incarnation` is the boot that was
    /// fenced.
    pub wants_unfence: bool,
}

/// What a node is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// It has not joined the other members yet.
    Starting,
    /// It has access and watches its peers.
    Member,
    /// It has claimed and waits for the verdict.
    Racing,
    /// It lost, or cannot reach its storage, and has stopped its I/O.
    Lost,
    /// It is fenced.
    Fenced,
    /// It was stopped cleanly, so no race is needed.
    Left,
}

/// A numbered group, which its master publishes and its other members adopt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// Grows with each view that a member adopts. Two views with one number and one master are the same.
    pub number: u64,
    /// Who published it: the lowest slot of the group.
    pub master: u16,
    /// The group.
    pub members: SlotSet,
}

/// A claim that this member's group should continue, and that all others should be fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotClaim {
    /// New for each claim.
    pub id: Uuid,
    /// The epoch that the member knows.
    pub epoch: u64,
    /// The group, with the member itself.
    pub group: SlotSet,
}

impl MemberSlot {
    /// Encodes the copy of `slot` for `sequence`.
    ///
    /// # Errors
    /// [`TooLong`] if a field or the slot's number is out of range.
    pub fn encode(&self, domain: Uuid, slot: u16, sequence: u64) -> Result<CopyWrite, TooLong> {
        let none = TooLong {
            length_bytes: 0,
            limit_bytes: 0,
        };
        let place = slot_place(slot).ok_or(none)?;
        place.encode(domain, sequence, self)
    }

    /// Reads a slot from its two copies of [`super::UNIT_BYTES`]. The caller must check the member's name and its claim, because
    /// only the caller knows the members.
    ///
    /// # Errors
    /// [`ReadError`]. A slot number that is too large gives [`ReadError::Foreign`].
    pub fn decode(copies: [&[u8]; 2], slot: u16, domain: Uuid) -> Result<Read<Self>, ReadError> {
        let place = slot_place(slot).ok_or(ReadError::Foreign)?;
        let read: Read<Self> = place.decode(copies, Some(domain))?;
        let said = &read.payload;
        if said.member.is_empty() || said.member.len() > MAX_NAME_BYTES {
            return Err(ReadError::Impossible("the name of the member".into()));
        }
        if said.addresses.len() > MAX_ADDRESSES {
            return Err(ReadError::Impossible("too many addresses".into()));
        }
        if let Some(view) = &said.view
            && view.members.first() != Some(view.master)
        {
            return Err(ReadError::Impossible("a view without its master".into()));
        }
        if let Some(claim) = &said.claim
            && !claim.group.contains(slot)
        {
            return Err(ReadError::Impossible(
                "a claim that leaves its claimer out".into(),
            ));
        }
        Ok(read)
    }
}
