//! The parts in which long transfers are carried out.

use block::aligned_buffer;
use bytes::Bytes;

/// Long transfers run in parts of this size, and check the gate between parts.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

/// An aligned buffer of `length_bytes`, a multiple of the block, filled with copies of `block`.
pub(crate) fn repeated(block: &[u8], length_bytes: usize) -> Bytes {
    let mut buffer = aligned_buffer(length_bytes);
    for part in buffer.chunks_mut(block.len().max(1)) {
        part.copy_from_slice(&block[..part.len()]);
    }
    buffer.freeze()
}
