//! The reservations of a logical unit: a state machine that is pure, without I/O and without a clock.
//!
//! - [`state`]: what is kept, as plain data, and who is one registrant.
//! - [`machine`]: `(state, nexus, command) -> (state, effects)`, for persistent reservations (SPC-4 5.13) and for
//!   RESERVE and RELEASE of SCSI-2.
//! - [`access`]: who may do what, as rights that the table of each transport gives to its commands.
//! - [`report`]: who is registered and who holds what, as plain data.
//!
//! It knows no transport: what a command, a refusal or a notice is on the wire is said where a transport meets the machine,
//! for SCSI in `logical_unit::reservations` and for NVMe in `nvme::reservations`. Durability is the `private_region` crate's, and
//! carrying out the effects (publishing the columns, draining, aborting, telling) is the `logical_unit` crate's job.
#![forbid(unsafe_code)]

pub mod access;
pub mod command;
pub mod effects;
pub mod machine;
pub mod reject;
pub mod report;
pub mod state;

pub use access::{Column, Rights};
pub use command::{Action, Command, Event, HostAction, HostRegistration, Move, Request, Topology};
pub use effects::{Cause, Effects, Fact, Narrowed, Notice};
pub use machine::{LuReservations, Step};
pub use reject::{Field, Reject};
pub use state::{
    HostId, Identity, InitiatorPort, Key, Lost, LostUntil, Nexus, Registrant, Reservation,
    ReservationType, State, StateError,
};
