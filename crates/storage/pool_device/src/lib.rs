//! One device of a pool: its label, its identity, its health and its flushes.
//!
//! A [`device::Device`] wraps a [`block::BlockDevice`]. The [`label`] says which pool it belongs to. The [`counter`] shows
//! whether it is a reverted disk. The [`mark`] and the [`notice`] tell other servers who serves the pool, and the [`lease`] says
//! how long this server may answer commands. Guests wait in a [`queue`] while their disks are busy.
#![forbid(unsafe_code)]

mod bad_sectors;
pub mod blkid;
pub mod counter;
pub mod device;
pub mod error;
#[cfg(test)]
mod format_doc;
pub mod fresh_uuid;
pub mod label;
pub mod lease;
pub mod mark;
pub mod notice;
pub mod queue;

#[cfg(test)]
use repeatable_clock as _;
