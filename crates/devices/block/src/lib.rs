//! What a storage device is to ringfence: [`BlockDevice`], the one door through which everything is read and written.
//!
//! Files and block devices implement it (the crate `reactor`), and so do simulated disks that fail and crash in every way that
//! real ones do ([`simulation`], by the feature of that name). [`join`] runs operations on several devices together,
//! [`GroupFlush`] one flush for all who wait for one, and [`answer`] is for devices whose answers come from other threads.
//! Who waits for them has a [`Clock`].
#![forbid(unsafe_code)]

mod announced;
pub mod answer;
mod batch;
mod bytes;
mod checksum;
mod clock;
mod computer;
mod device;
mod group_flush;
mod identity;
pub mod join;
mod ranges;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
mod sorted;
mod taken;
mod write_memory;

pub use announced::{Announced, Announcement, Announcing, KnownList, ListName};
pub use batch::{BATCH_MAX, Batched, Data};
pub use buffers::zeroed as aligned_buffer;
pub use bytes::{first_difference, is_zero};
pub use checksum::{checksum, digests};
pub use clock::{Clock, TimeSource, Wait};
pub use computer::{Computer, Disconnected};
pub use device::{
    Allocation, Below, BlockDevice, Condition, DataWrite, IO_ALIGNMENT_BYTES, Place, Room,
    SECTOR_BYTES, Written,
};
pub use group_flush::{GroupFlush, Turn};
pub use identity::{Changed, ContentCheck};
pub use ranges::Ranges;
pub use sorted::sorted_places;
pub use taken::Taken;
pub use write_memory::{
    Changing, Left, Moment, Recalled, Statement, VOUCHED_RANGES_MAX, WriteMemory,
};
