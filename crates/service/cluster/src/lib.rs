//! Failover: the servers of a pool, and its witness.
//!
//! One server is [`active`], and each other one is a [`standby`]. [`members`] lets them join, removes them, and answers their
//! requests. A *computer* is a server or the witness.
//!
//! The active server writes a [notice] on the devices. It has the server's addresses, the fingerprint of its certificate, and a
//! secret. With these, a standby sends [requests](request) over TLS, such as its [proof].
//!
//! Only the devices decide which server may write. On shared disks, reservations and fence agents [fence](fences) a server
//! (`docs/decisions/0012-heads.md`). On [local disks](local_disks), the lenders do.
//!
//! # Rules
//!
//! - A daemon that shares its pool starts as a standby. It reads the serving marks on the devices until it has to take
//!   over. Then it opens the pool, and continues like any other start.
//! - No code leads from serving back to standing by. A server that loses a device to another server restarts in the same
//!   process. Commands wait meanwhile, as long as the file `restarting` exists.
//! - Requests travel over the portals or the links (`route.rs`). They never decide which server may write.
//! - The active server compares each standby's proof with the volumes, and only then reports that failover is automatic.
//! - A witness never opens the pool. It only lends one file.
//!
//! # Where things are
//!
//! - `role`: the state machine that says whether this server stands by, takes over, is active, hands over or is fenced.
//! - `standby`: watching the devices, proving that a takeover would work, and taking over.
//! - `active`: the record and the notice, the verdicts on proofs, switches, maintenance and pool addresses.
//! - `members`: joining, removal and requests; handing the pool over when the network fails.
//! - `local_disks`: invitations, checks of the links, the disks of other servers, and the recovery on one server.
//! - `addresses`: putting pool addresses on interfaces, announcing them and trying them.
// The pool's futures are nested almost as deeply as the compiler allows by default.
#![recursion_limit = "256"]

pub mod active;
pub mod addresses;
pub mod attempt;
pub mod by_disks;
pub mod call;
mod code;
pub mod fences;
pub mod https;
pub mod listen;
pub mod local_disks;
pub mod logins;
pub mod maintenance;
pub mod members;
pub mod membership;
pub mod notice;
pub mod options;
pub mod pool_lock;
pub mod proof;
pub mod record;
mod released;
#[cfg(test)]
mod released_names;
pub mod request;
pub mod responder;
pub mod role;
pub mod route;
pub mod standby;
pub mod standby_view;
pub mod talk;
pub mod target_ports;
pub mod trials;

pub use membership::Membership;
pub use notice::Notice;
pub use options::Options;
