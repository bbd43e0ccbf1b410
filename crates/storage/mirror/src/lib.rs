//! The bottom layer of a volume: its copies, their region log and their checksums.
//!
//! | module | job |
//! | --- | --- |
//! | [`layer`] | the trait that the [`Mirror`] and all layers above it implement |
//! | [`translate`] | converts the addresses of a volume to those of its devices |
//! | [`damage`] | reads around lost blocks, and marks them in a copy |
//! | [`chunks`] | sets of chunks, and lists of ranges |
//!
//! This crate knows nothing of snapshots, clones or thin volumes. The crate `volume` has those layers, and the tests of the
//! stack.
#![forbid(unsafe_code)]

pub mod chunks;
pub mod damage;
#[cfg(test)]
mod format_doc;
pub mod layer;
mod mirror;
pub mod translate;

pub use mirror::{
    Awaited, ClientLoad, HANG_LIMIT, Layout, LayoutGuard, Mirror, WriteCache, atomic_write,
    checksums, is_refusal, map_sectors, regions, reports,
};

/// The longest atomic write in bytes (MAXIMUM ATOMIC TRANSFER LENGTH of the Block Limits VPD page, SBC-4 6.6.4, in
/// bytes).
pub const MAX_ATOMIC_BYTES: u64 = 128 * 1024;

/// Length of a plex's log extent in bytes: the intents of atomic writes, then the region log.
pub const PLEX_LOG_BYTES: u64 = 640 * 1024;

/// Smallest region of the region log in bytes.
pub const MIN_REGION_BYTES: u64 = 1 << 20;

/// Bytes of a region for a new volume of `size_bytes`: at most 16,000 regions, so that there is room to grow.
pub fn region_bytes_for(size_bytes: u64) -> u64 {
    // Sizes are at most 2^60, so that no power overflows.
    size_bytes
        .div_ceil(16_000)
        .next_power_of_two()
        .max(MIN_REGION_BYTES)
}
