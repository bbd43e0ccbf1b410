//! What a node receives from its driver, and what it asks the driver to do.

use std::net::SocketAddr;

use uuid::Uuid;

use super::Heartbeat;
use crate::mailbox::{Answer, MemberSlot, ServerArea, SlotClaim, Status, View};
use crate::slots::SlotSet;

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The domain, from the mailbox's envelope.
    pub domain: Uuid,
    /// The member's slot in the mailbox.
    pub slot: u16,
    /// The member's name.
    pub name: String,
    /// Identifies this boot of the guest. It stays the same if only the node restarts.
    pub incarnation: Uuid,
    /// A random value that is new at each start of the node. The IDs of claims are derived from it.
    pub claim_seed: Uuid,
    /// The addresses at which the node receives heartbeats. It publishes them in its slot.
    pub addresses: Vec<SocketAddr>,
    /// The time between heartbeats, writes of the slot and reads of the mailbox. At least 10.
    pub interval_ms: u64,
    /// A link is down after this time without an echo. At least four intervals.
    pub timeout_ms: u64,
    /// The node claims against a member that has a key and has not appeared within this time.
    pub join_timeout_ms: u64,
    /// The storage is lost if the server's heartbeat in the mailbox does not change for this time.
    pub storage_timeout_ms: u64,
}

/// The result of an [`Output::Read`].
#[derive(Clone, Debug)]
pub struct MailboxRead {
    /// The server's area.
    pub server: ServerArea,
    /// The requested slots that could be read.
    pub slots: Vec<(u16, MemberSlot)>,
}

/// An action for the driver, which must carry them out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a heartbeat to a member.
    Send {
        /// The member's slot. [`Node::addresses`](super::Node::addresses) has its addresses.
        to: u16,
        /// The heartbeat.
        heartbeat: Heartbeat,
    },
    /// Read the server's area and some slots, bypassing all caches. Then call
    /// [`Node::handle_mailbox`](super::Node::handle_mailbox) or [`Node::handle_read_failed`](super::Node::handle_read_failed).
    /// Only one read is outstanding at a time.
    Read {
        /// The number of the read.
        ticket: u64,
        /// The slots to read.
        slots: SlotSet,
    },
    /// Write this member's slot. The write follows one that is in flight, and replaces one that is only queued.
    Write(Box<MemberSlot>),
    /// Register a key on the domain's volumes. Then call [`Node::handle_registered`](super::Node::handle_registered).
    Register {
        /// Register on all volumes, and not only on new ones. This is set at the start and after an unfence.
        all: bool,
    },
    /// Run a hook.
    Hook(Hook),
    /// Log an event.
    Event(Event),
}

/// A notice for the cluster software in the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// This member's group continues, and the fences of the losers are proven.
    Won {
        /// The epoch that the verdict began.
        epoch: u64,
        /// The losers. Empty if this member had lost, and has found all other members again.
        fenced: SlotSet,
    },
    /// The member must stop all I/O.
    Lost {
        /// The reason.
        cause: LostCause,
        /// The last epoch that the node has read.
        epoch: u64,
    },
    /// The member was fenced without taking part in a race.
    Fenced {
        /// The epoch of the fence.
        epoch: u64,
    },
}

/// Why a member has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostCause {
    /// It lost a race, or nobody won it.
    Race,
    /// Its storage does not answer.
    Storage,
    /// It was removed from the domain.
    Removed,
}

/// An entry for the node's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A link works in both directions.
    LinkUp {
        /// The peer.
        slot: u16,
    },
    /// A link went down.
    LinkDown {
        /// The peer.
        slot: u16,
        /// The peer stopped cleanly.
        left: bool,
        /// The age of the last heartbeat that the peer has echoed.
        silent_ms: u64,
    },
    /// The node published or adopted a view.
    View(View),
    /// The status changed.
    Status(Status),
    /// The node made a claim.
    Claimed(SlotClaim),
    /// The server answered the claim.
    Answered(Answer),
    /// The clock jumped, so the guest was paused.
    Paused {
        /// The length of the pause.
        jump_ms: u64,
    },
    /// The storage no longer answers.
    StorageLost {
        /// The time since the server's heartbeat last changed.
        silent_ms: u64,
    },
    /// The storage answers again.
    StorageBack,
    /// The node waits for links to members that have a key, before it registers its own.
    Waits {
        /// Those members. Empty when the wait has ended.
        slots: SlotSet,
    },
    /// The member has lost.
    Lost(LostCause),
}
