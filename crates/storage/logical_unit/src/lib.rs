//! Logical units: SCSI commands, the gate, unit attentions and task sets. This crate is independent of the transport.
//!
//! A [`Target`] has logical units, and its [`TargetNode`]s have sessions. A transport attaches a [`NexusSession`], submits
//! commands to it, and executes the resulting [`Task`]s.
//!
//! **Fencing.** Read `gate.rs` first, and then `unit/changing.rs`. Fence domains act through a volume's [`UnitPolicy`].
//!
//! **Threads.** All shared state is `Send + Sync`. Futures are not: the thread that creates one polls it, and submits its I/O.
//!
//! **Contract.** The caller must run each future of [`Task::execute`], [`NexusSession::task_management`],
//! [`NexusSession::detach`] and [`Target`] to its end, even if the connection closes. A dropped future may leave a write running
//! in a device. A fence would then wait forever, because it must not be answered before that write lands.
//!
//! **Errors.** A command fails with a [`Failure`]. Only [`Response`] turns that into bytes.
#![forbid(unsafe_code)]

mod access;
mod attention;
mod batch;
mod chunk;
mod ends;
mod fencing;
mod gate;
mod limiter;
mod lost_writes;
mod policy;
mod range_lock;
mod reservations;
mod response;
mod runtime;
mod scsi_target;
mod shared;
mod space_waits;
mod stuck;
mod task_set;
#[cfg(test)]
mod tests;
mod unit;
mod usage;

#[cfg(test)]
use repeatable_clock as _;

pub use batch::{Batch, Tried};
pub use fencing::FenceOrder;
pub use gate::Grant;
pub use limiter::{Cost, Limiter};
pub use policy::{FenceDone, FenceError, Ownership, UnitPolicy};
pub use response::{Failure, Outcome, Response};
pub use runtime::{
    Arbiter, Arbitration, Event, EventKind, EventSink, HostNotices, LocalFuture, NoEvents, Runtime,
};
pub use scsi_target::node::TargetNode;
pub use scsi_target::session::{Ask, Asked, DetachReason, NexusSession};
pub use scsi_target::task::{Request, Task};
pub use scsi_target::{AddError, AttachError, Target};
pub use shared::{ChangedUnits, PoolSpace, TargetConfig};
pub use stuck::Stuck;
pub use unit::identity::IdentifyError;
pub use unit::outline::Description;
pub use unit::returns::Return;
pub use unit::{EndLostError, LogicalUnit, Removal, RemovalError, RemoveError};
pub use usage::{Standing, Usage};
