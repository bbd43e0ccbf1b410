//! What is asked of the reservations of a logical unit, decoded but not judged: whatever a transport calls it.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::reject::{Field, Reject};
use crate::state::{InitiatorPort, LostUntil, Nexus, ReservationType};

/// A command for [`step`](crate::machine::step).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// What a registrant asks for, or who wants to be one (SPC-4 6.16.3).
    Request(Request),
    /// The holder gives the reservation away: REGISTER AND MOVE (SPC-4 6.16.4).
    Move(Move),
    /// Reservation Register of an NVMe host.
    RegisterHost(HostRegistration),
    /// An NVMe host sets whether the state is kept through power loss (the feature Reservation Persistence).
    Persist(bool),
    /// RESERVE of SCSI-2, not third-party (SPC-2 7.21, 7.22; SPC-4 5.13.3).
    Reserve,
    /// RELEASE of SCSI-2, not third-party (SPC-2 7.16, 7.17; SPC-4 5.13.3).
    Release,
}

/// What a registrant can ask for, by the names of SPC-4 (table 213).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[allow(missing_docs)] // the names say it
pub enum Action {
    Register,
    Reserve,
    Release,
    Clear,
    Preempt,
    PreemptAndAbort,
    RegisterAndIgnoreExistingKey,
    ReplaceLostReservation,
}

impl Action {
    /// Every one of them.
    pub const ALL: [Self; 8] = [
        Self::Register,
        Self::Reserve,
        Self::Release,
        Self::Clear,
        Self::Preempt,
        Self::PreemptAndAbort,
        Self::RegisterAndIgnoreExistingKey,
        Self::ReplaceLostReservation,
    ];
}

/// What a registrant asks for, as it was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// What to do.
    pub action: Action,
    /// The type of reservation, or which field names none. Whether it matters depends on the state (some forms of PREEMPT
    /// ignore it, and a wrong key is a conflict before this is an error): the machine judges it in the standard's order.
    pub kind: Result<ReservationType, Field>,
    /// The key that the sender has, as it says.
    pub reservation_key: u64,
    /// The key that the action is about: the new one, or that of who is preempted.
    pub action_key: u64,
    /// Register on every target port.
    pub all_target_ports: bool,
    /// Keep the state through power loss.
    pub aptpl: bool,
    /// Other initiator ports to register. The machine refuses them where the action does not allow it.
    pub specified_initiator_ports: Option<Vec<InitiatorPort>>,
}

impl Request {
    /// A request with every field but the action zero.
    pub const fn new(action: Action) -> Self {
        Self {
            action,
            kind: Err(Field::Kind),
            reservation_key: 0,
            action_key: 0,
            all_target_ports: false,
            aptpl: false,
            specified_initiator_ports: None,
        }
    }

    /// The type of reservation, where it matters.
    pub(crate) fn wanted(&self) -> Result<ReservationType, Reject> {
        self.kind.map_err(Reject::Invalid)
    }
}

/// What Reservation Register does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostAction {
    /// Registers the new key. A host that has another key gets a conflict.
    Register,
    /// Ends the registration.
    Unregister,
    /// Changes the key. A new key of zero ends the registration.
    Replace,
}

/// Reservation Register, as it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostRegistration {
    /// What to do.
    pub action: HostAction,
    /// The key that the host says it has; `None` with IEKEY.
    pub current_key: Option<u64>,
    /// The key that it wants.
    pub new_key: u64,
    /// Whether to keep the state through power loss; `None` leaves that as it is.
    pub aptpl: Option<bool>,
}

/// REGISTER AND MOVE, as it was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The key that the sender has, as it says.
    pub reservation_key: u64,
    /// The key to register for the destination.
    pub action_key: u64,
    /// The sender's registration ends with the move.
    pub unregister: bool,
    /// Keep the state through power loss.
    pub aptpl: bool,
    /// The nexus that becomes the holder.
    pub destination: Nexus,
}

/// What a step needs to know of the target around the logical unit.
#[derive(Clone, Copy, Debug)]
pub struct Topology<'a> {
    /// Relative identifiers of every target port of the target, in any order, each once. ALL_TG_PT registers on
    /// them; REGISTER AND MOVE must name one of them.
    pub target_ports: &'a [u16],
    /// The most registrants that the logical unit can hold.
    pub registrant_capacity: usize,
}

/// Something other than a command that ends a reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// LOGICAL UNIT RESET, TARGET WARM RESET, TARGET COLD RESET or any other hard reset: the SCSI-2 reservation
    /// ends (SPC-2 5.5.1), persistent state stays (SPC-4 5.13.5.1).
    Reset,
    /// I_T nexus loss, logout or session end of this nexus, or of the last one of an initiator that is one registrant: its SCSI-2
    /// reservation ends, its registration stays, recovered or made anew as it was: a registrant is a nexus, not a session.
    NexusLoss(Nexus),
    /// The machine was powered off and on again, or rebooted. PRGENERATION is zero afterwards (SPC-4 6.15.2), and
    /// without APTPL registrations and reservation are gone (SPC-4 5.13.11.2.1). A condition of lost information stays, as
    /// do the marks of the registrations that stay; with [`Lost::UntilRegistered`](crate::Lost::UntilRegistered) and no
    /// registration left it waits for the first new one, also when some had been made anew before: of those that have
    /// these nobody knows now.
    PowerOn {
        /// The volume was made to keep its state whatever APTPL says (`--persist always`).
        persist_always: bool,
    },
    /// The private region came up with less than was acknowledged, and an operator accepted that (SPC-4 5.13.5.3).
    /// What survived stays, every registration of it as a recovered one; also where information was lost before and
    /// some had registered since.
    InformationLost {
        /// What ends it.
        until: LostUntil,
    },
    /// An operator ended the lost condition, for initiators that do not know REPLACE LOST RESERVATION: what survived goes
    /// as with CLEAR. To them it was an unrecoverable loss, which takes an operator to end (SPC-4 5.13.5.3.1 b,
    /// 5.13.5.3.2). Without a loss it does nothing.
    LossAccepted,
    /// These initiators lose their access, through whatever port and session. What they have registered is removed as by
    /// PREEMPT AND ABORT (SPC-4 5.13.11.2.6). A reservation that one of them holds passes, with its type, to the first heir
    /// that is registered; the all-registrants types stay while anyone is registered; else it ends. A SCSI-2 reservation of
    /// theirs ends. Fencing again does nothing, but remove what a state that was read from storage still has of them.
    ///
    /// While information is lost an heir inherits whether or not it has registered anew, and is told until it does. Where
    /// those that are fenced had the last recovered registrations and another has registered anew, the condition ends; a
    /// fence that leaves no registration does not end it.
    Fence {
        /// Names of the initiators.
        initiators: BTreeSet<Arc<str>>,
        /// Names of initiators that inherit the reservation, in order of preference.
        heirs: Vec<Arc<str>>,
    },
    /// An operator removes registrations that nobody is left to remove: as by PREEMPT AND ABORT (SPC-4 5.13.11.2.6) of each of
    /// them, but without a nexus that takes over what they have reserved, which ends. Nobody is kept from registering anew.
    Remove {
        /// Whose; those that are not registered are passed over.
        registrants: BTreeSet<Nexus>,
    },
    /// These initiators are not fenced any more. They are registered no longer; nothing else keeps them out.
    Unfence {
        /// Names of the initiators.
        initiators: BTreeSet<Arc<str>>,
    },
    /// The target gives the SCSI-2 reservation to a nexus, as if it had sent RESERVE. Nothing happens where RESERVE would
    /// conflict or be ignored: somebody is registered, another nexus has reserved, the nexus is fenced; nor while information
    /// is lost.
    Own(Nexus),
}
