//! The target's side of NVMe over TCP (NVMe Base 2.1, NVM Command Set 1.1, TCP Transport 1.1), without I/O and without a clock.
//!
//! A connection is one [`queue::Queue`], which turns bytes into commands and responses into bytes. Its first command is a
//! [`fabrics::Connect`], which [`auth`] may follow. The commands of an admin queue go to a [`controller::Controller`]. [`io`]
//! translates those of an I/O queue into CDBs, so that one access table judges SCSI and NVMe alike.

#![forbid(unsafe_code)]

pub mod auth;
pub mod command;
pub mod controller;
pub mod fabrics;
pub mod fused;
pub mod io;
pub mod pdu;
pub mod queue;
pub mod reservations;
pub mod retry;
mod status;
mod wire;

pub use command::{Command, Completion};
pub use status::Status;

/// The most data of one command (MDTS), in bytes.
pub const TRANSFER_MAX_BYTES: usize = 1 << 20;
/// The most data in the capsule of an I/O command, in bytes.
pub const IO_CAPSULE_DATA_BYTES: usize = 128 << 10;
/// The most data in the capsule of an admin or fabrics command, in bytes.
pub const ADMIN_CAPSULE_DATA_BYTES: usize = 8 << 10;
/// The most entries of a queue.
pub const QUEUE_ENTRIES_MAX: u16 = 128;
/// The highest namespace identifier. A namespace's identifier is its LUN plus one.
pub const NAMESPACES_MAX: u32 = 16384;

/// The LUN of a namespace identifier, if it is in the valid range.
pub fn lun_of(namespace: u32) -> Option<u16> {
    let lun = namespace
        .checked_sub(1)
        .filter(|lun| *lun < NAMESPACES_MAX)?;
    u16::try_from(lun).ok()
}
