//! Links between the computers of a pool that is made of local disks, and the disks that they lend each other.
//!
//! Each computer has a [`Links`]. It listens for the other computers, which the [`Roster`] names by the fingerprints of their
//! certificates. A connection carries either one request in JSON ([`Channel`]) or the I/O of one disk ([`LentDisk`]), or
//! the connection of a guest ([`tunnel`]).
//!
//! A server writes to a disk only through the lender of the disk's computer, even if the disk is local. The lender lets only the
//! server with the highest [`Ballot`] write. See `docs/decisions/0014-machines.md`.
//!
//! To the volume manager, a lent disk is a `BlockDevice` that names its server.
//!
//! One thread accepts connections at each link address. Each connection has a thread for its handshake and its request. The
//! connection of a disk then moves to a data reactor, at both ends. Other threads connect to servers.

mod address;
mod callbacks;
mod channel;
mod disk;
mod fence;
mod hub;
mod identity;
mod lane_budget;
mod lender;
mod listener;
mod origin;
pub mod pasted_code;
pub mod pinned;
mod remote;
mod roster;
mod serve;
mod stream;
#[cfg(test)]
mod tests;
pub mod tunnel;
mod unflushed;
mod version;
pub mod wire;

pub use address::Address;
pub use channel::{Channel, unknown_request};
pub use disk::LentDisk;
pub use fence::Ballot;
pub use hub::{LinkUse, Links, Setup};
pub use identity::{Fingerprint, Identity};
pub use lender::WITNESS_PATH;
pub use listener::{Caller, Service};
pub use roster::{Peer, Roster};
pub use version::Version;
