//! Every command, defined once. See [`Command`] for the form of a definition.

mod access;
mod credentials;
mod daemon;
mod device;
mod domain;
mod head;
mod job;
mod pool;
mod replica;
mod snapshot;
mod tenant;
mod volume;

pub use access::*;
pub use credentials::*;
pub use daemon::*;
pub use device::*;
pub use domain::*;
pub use head::*;
pub use job::*;
pub use pool::*;
pub use replica::*;
pub use snapshot::*;
pub use tenant::*;
pub use volume::*;

super::command::requests! { [access credentials daemon device domain head job pool replica snapshot tenant volume] }
