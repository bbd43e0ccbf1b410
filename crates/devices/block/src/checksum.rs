//! The checksum of a block of data. A volume stores it, and a standby remembers it.

use twox_hash::XxHash3_64;

/// The bytes that one checksum covers.
pub(crate) const BLOCK_BYTES: u64 = 4096;

/// The checksum of a block. It is at least 3, so that tables can give the smaller numbers other meanings.
pub fn checksum(block: &[u8]) -> u32 {
    (XxHash3_64::oneshot(block) as u32).max(3)
}

/// A hash of each block of `data`, to compare two copies. It has 64 bits, because a resync may compare billions of blocks that
/// differ.
pub fn digests(data: &[u8]) -> impl Iterator<Item = u64> {
    data.chunks(BLOCK_BYTES as usize).map(XxHash3_64::oneshot)
}
