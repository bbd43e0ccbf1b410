//! Every command, defined once. See [`Command`] for the form of a definition.
//!
//! `runs_on` says which servers carry a command out:
//!
//! - `Serving`: the active server, which replies only while it holds its lease. A standby of shared disks refuses the command.
//!   A standby of local disks passes it to the active server.
//! - `AnyServer`: the same, but a standby runs it too.
//! - `ThisServer`: any server. The reply describes that server, so it requires no lease.
//!
//! A witness runs only `status`, `health`, `events`, `support`, the metrics, `server address` and `server leave`.

mod access;
mod credentials;
mod daemon;
mod device;
mod domain;
mod job;
mod pool;
mod replica;
mod server;
mod snapshot;
mod tenant;
mod volume;

pub use access::*;
pub use credentials::*;
pub use daemon::*;
pub use device::*;
pub use domain::*;
pub use job::*;
pub use pool::*;
pub use replica::*;
pub use server::*;
pub use snapshot::*;
pub use tenant::*;
pub use volume::*;

super::command::requests! { [access credentials daemon device domain server job pool replica snapshot tenant volume] }
