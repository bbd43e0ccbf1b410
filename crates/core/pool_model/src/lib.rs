//! The events, reports and settings of a pool, as plain data.
//!
//! The volume manager produces them, and the API carries them. With this crate between the two, a client needs no volume manager.
#![forbid(unsafe_code)]

pub mod check;
mod config_space;
mod damage;
mod device;
mod events;
mod human_size;
mod job;
pub mod plan;
pub mod recovery;
pub mod repair;
mod sample;
mod settings;
mod store_kind;

pub use config_space::ConfigSpace;
pub use damage::{ChecksumCounters, ChecksumState, DamagedRange};
pub use device::{DeviceErrors, DeviceRole, FailureCause};
pub use events::PoolEvent;
pub use human_size::HumanSize;
pub use job::{ByteRange, JobName, Mismatch};
pub use sample::Sampler;
pub use settings::{
    ChecksumsDefault, DEFAULT_WARN_AT_PERCENT, GiveUpSnapshots, Limits, Overcommit, Persist, Writes,
};
pub use store_kind::{StoreKind, VolumeKey};
