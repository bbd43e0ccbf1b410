//! Pools: their devices, their volumes, and every change of them.
//!
//! A [`Pool`] is a set of [`Device`]s. Each device has a label, a copy of the configuration, and extents. A [`Volume`] has data
//! on some of those extents, and a [`PrivateRegion`] with its registrations, which no data command can address. The crates below
//! this one implement those parts, and this crate exports them too. The background work is in the crate `upkeep`.
//!
//! All I/O is asynchronous and goes through [`block::BlockDevice`]. It needs no particular runtime, and its futures need not be
//! `Send`. Threads may share the handles.
//!
//! The data path fails with a [`VolumeError`], and a change of the pool with a [`PoolError`], whose text says what to do. Stored
//! state that cannot be proven current is an error, and is never treated as empty.
#![forbid(unsafe_code)]

pub mod allocator;
pub mod documents;
#[cfg(test)]
mod format_doc;
pub mod pool;
pub mod standby;

#[cfg(test)]
use repeatable_clock as _;

pub use pool_device::{counter, device, error, label, lease, mark, notice};
pub use volume::translate;
pub use {job_engine, page_store, pool_config as config, private_region, volume};

pub use config::{Access, BlockSize, DeviceRecord, Persist, VolumeRecord, Writes};
pub use device::Device;
pub use error::VolumeError;
pub use lease::Lease;
pub use mark::Server;
pub use pool::servers::ServerClaim;
pub use pool::{
    CreateVolume, DeviceClosed, DeviceInfo, DeviceSource, Feature, LayoutRequest, Pool, PoolError,
    PoolErrorKind, PoolInfo, Recovery, VolumeIdentity, VolumeSettings,
};
pub use pool_model::{ChecksumCounters, DamagedRange, HumanSize, Sampler};
pub use private_region::{PrivateRegion, PrivateRegionError, ReadBack};
pub use volume::{Awaited, Volume, Writer};
