//! When a damaged block is lost, and how data with lost blocks is copied to another address.
//!
//! A block that is unreadable or fails its checksum in every attached copy is *damaged*. It is *lost* only if none of the
//! [`absent_copies`] can have it. Each error and each [`Salvaged`] says which of the two it is, and [`Salvaged::for_copy`] lets
//! only lost blocks pass.
//!
//! An ordinary write would give such a block a checksum that it passes, and failing the copy would cost far more than the block.
//! So the copy takes the intact blocks, and marks the others as damaged in their new place, before anybody can read that.

use std::ops::Range;

use block::aligned_buffer;
use bytes::BytesMut;
use pool_config::{Plex, VolumeRecord};
use pool_device::error::VolumeError;

use crate::chunks::{merged, push_range};
use crate::layer::{Layer, Writer};

/// The most damaged ranges that a volume lists in its record.
pub const LISTED_RANGES: usize = 4096;
/// The most damage that reads and verifications list, in bytes.
pub(crate) const LISTED_BYTES: u64 = 16 << 20;
/// The same for a resync, which stalls at an unreadable block that it cannot list. Each start reads all listed blocks again.
pub(crate) const LISTED_BY_RESYNC_BYTES: u64 = 1 << 30;

/// The bytes that one checksum covers, and so the unit of damage.
pub const BLOCK_BYTES: u64 = 4096;

/// A marked block has this text again and again. It shows only after the damage was accepted.
const MARK: &[u8; 32] = b"ringfence: this block was lost.\n";

/// The copies that cannot be asked now, and may have a damaged block intact. Each counts until it is removed from the record.
/// When it returns, it supplies only blocks that pass their present checksums.
pub fn absent_copies(record: &VolumeRecord) -> impl Iterator<Item = &Plex> {
    record.plexes.iter().filter(|plex| !plex.is_attached())
}

/// The text that is stored in place of a lost block.
pub fn mark_text() -> String {
    String::from_utf8_lossy(MARK.trim_ascii_end()).into_owned()
}

/// Fills blocks with the content of a marked block.
pub fn fill_with_marks(blocks: &mut [u8]) {
    blocks.as_chunks_mut().0.fill(*MARK);
}

/// The checksum of the content of a marked block.
pub(crate) fn checksum_of_mark() -> u32 {
    static SUM: std::sync::OnceLock<u32> = std::sync::OnceLock::new();
    *SUM.get_or_init(|| block::checksum(&MARK.repeat(BLOCK_BYTES as usize / MARK.len())))
}

/// Whether a block has the content of a marked block.
pub(crate) fn is_mark(block: &[u8]) -> bool {
    block.as_chunks().0.iter().all(|it| it == MARK)
}

/// The whole blocks that have the content of a marked block, in data that belongs at `offset_bytes`. They are offsets in `data`.
pub fn find_marks(offset_bytes: u64, data: &[u8]) -> Vec<Range<u64>> {
    let (first, mut marks) = (offset_bytes.wrapping_neg() % BLOCK_BYTES, Vec::new());
    let aligned = data.get(first as usize..).unwrap_or_default();
    let blocks = aligned.as_chunks::<{ BLOCK_BYTES as usize }>().0;
    for (block, at) in blocks.iter().zip((first..).step_by(BLOCK_BYTES as usize)) {
        if is_mark(block) {
            push_range(&mut marks, at..at + BLOCK_BYTES);
        }
    }
    marks
}

/// An error that may name damaged blocks.
pub trait NamesDamage {
    /// The damaged bytes, in the addresses of the request.
    fn damaged(&self) -> Option<Range<u64>>;

    /// Whether an absent copy may have those bytes intact.
    fn may_return(&self) -> bool;
}

impl NamesDamage for VolumeError {
    fn damaged(&self) -> Option<Range<u64>> {
        match self {
            VolumeError::Damaged {
                offset_bytes,
                length_bytes,
                ..
            } => Some(*offset_bytes..offset_bytes + length_bytes),
            _ => None,
        }
    }

    fn may_return(&self) -> bool {
        matches!(
            self,
            VolumeError::Damaged {
                may_return: true,
                ..
            }
        )
    }
}

/// The error for damaged bytes of a volume.
pub fn damage_error(volume: String, bytes: Range<u64>, may_return: bool) -> VolumeError {
    VolumeError::Damaged {
        volume,
        offset_bytes: bytes.start,
        length_bytes: bytes.end - bytes.start,
        may_return,
    }
}

/// Data that was read around its damaged blocks.
pub struct Salvaged {
    /// The data. Each damaged block has the content of a marked block.
    pub data: BytesMut,
    /// The damaged blocks, as sorted offsets in `data`.
    pub damaged: Vec<Range<u64>>,
    /// An absent copy may have some of the damaged blocks intact.
    pub may_return: bool,
}

impl From<BytesMut> for Salvaged {
    fn from(data: BytesMut) -> Self {
        Salvaged {
            data,
            damaged: Vec::new(),
            may_return: false,
        }
    }
}

impl Salvaged {
    /// Reads whole blocks of a layer.
    ///
    /// # Errors
    /// Those of the layer, except [`VolumeError::Damaged`].
    pub async fn read(layer: &impl Layer, bytes: Range<u64>) -> Result<Self, VolumeError> {
        Self::read_with(bytes, async |part: Range<u64>| {
            let buf = aligned_buffer((part.end - part.start) as usize);
            let (read, buf) = layer.read(part.start, buf, Writer::Patient).await;
            read.map(|()| buf)
        })
        .await
    }

    /// Reads with `read`. Without damage it is called once.
    pub async fn read_with<E: NamesDamage>(
        bytes: Range<u64>,
        read: impl AsyncFn(Range<u64>) -> Result<BytesMut, E>,
    ) -> Result<Self, E> {
        let (mut data, mut damaged, mut left) =
            (BytesMut::new(), Vec::new(), Vec::from([bytes.clone()]));
        let within = |part: &Range<u64>| {
            (part.start - bytes.start) as usize..(part.end - bytes.start) as usize
        };
        let mut may_return = false;
        while let Some(part) = left.pop() {
            match read(part.clone()).await {
                Ok(all) if part == bytes => return Ok(all.into()),
                Ok(some) => data[within(&part)].copy_from_slice(&some),
                Err(error) => {
                    let named = error.damaged().map(|it| {
                        (it.start / BLOCK_BYTES * BLOCK_BYTES).max(part.start)
                            ..it.end.next_multiple_of(BLOCK_BYTES).min(part.end)
                    });
                    may_return |= error.may_return();
                    let bad = named.filter(|it| !it.is_empty()).ok_or(error)?;
                    if data.is_empty() {
                        data = aligned_buffer(within(&bytes).len());
                    }
                    fill_with_marks(&mut data[within(&bad)]);
                    damaged.push(bad.start - bytes.start..bad.end - bytes.start);
                    left.extend(
                        [bad.end..part.end, part.start..bad.start]
                            .into_iter()
                            .filter(|it| !it.is_empty()),
                    );
                }
            }
        }
        Ok(Salvaged {
            data,
            damaged: merged(damaged),
            may_return,
        })
    }

    /// Allows the data to be stored elsewhere, with marks for its damaged blocks. It was read at `offset_bytes` of `volume`.
    ///
    /// # Errors
    /// [`VolumeError::Damaged`] if a damaged block is not lost yet. A copy that returns could not heal its mark.
    pub fn for_copy(self, volume: &str, offset_bytes: u64) -> Result<Self, VolumeError> {
        match self.damaged.first().filter(|_| self.may_return) {
            Some(first) => Err(damage_error(
                volume.to_owned(),
                offset_bytes + first.start..offset_bytes + first.end,
                true,
            )),
            None => Ok(self),
        }
    }

    /// Appends zeroes up to this length.
    pub fn pad_to(&mut self, length_bytes: usize) {
        if self.data.len() < length_bytes {
            let part = std::mem::replace(&mut self.data, aligned_buffer(length_bytes));
            self.data[..part.len()].copy_from_slice(&part);
        }
    }
}

/// A layer that can take a copy of damaged blocks.
#[expect(
    async_fn_in_trait,
    reason = "a request stays on the thread that has begun it"
)]
pub trait MarksDamage {
    /// Makes whole blocks fail their checksums until they are overwritten, durably. It does not count against any device.
    ///
    /// # Errors
    /// [`VolumeError::Damaged`] if the blocks have no checksums. The copy must not be used then.
    async fn mark_damaged(&self, bytes: Range<u64>) -> Result<(), VolumeError>;

    /// Marks the [damaged blocks](Salvaged::damaged) of data that was written at `offset_bytes`.
    async fn mark_all_damaged(
        &self,
        offset_bytes: u64,
        damaged: &[Range<u64>],
    ) -> Result<(), VolumeError> {
        for range in damaged {
            block::join::boxed(
                self.mark_damaged(offset_bytes + range.start..offset_bytes + range.end),
            )
            .await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_damaged_blocks_are_left_out(are_bad in prop::collection::vec(any::<bool>(), 1..12), names_last: bool) {
            const FIRST: u64 = 3;
            let read = async |part: Range<u64>| {
                let blocks = part.start / BLOCK_BYTES..part.end / BLOCK_BYTES;
                let mut bad = blocks.clone().filter(|it| are_bad[(it - FIRST) as usize]);
                match if names_last { bad.next_back() } else { bad.next() } {
                    Some(at) => Err(damage_error("v".into(), at * BLOCK_BYTES..(at + 1) * BLOCK_BYTES, false)),
                    None => Ok(BytesMut::from_iter(blocks.flat_map(|it| [it as u8; BLOCK_BYTES as usize]))),
                }
            };
            let bytes = FIRST * BLOCK_BYTES..(FIRST + are_bad.len() as u64) * BLOCK_BYTES;
            let found = futures_lite::future::block_on(Salvaged::read_with(bytes, read)).unwrap();
            for ((number, block), is_bad) in (0..).zip(found.data.chunks(BLOCK_BYTES as usize)).zip(&are_bad) {
                prop_assert_eq!(found.damaged.iter().any(|it| it.contains(&(number * BLOCK_BYTES))), *is_bad);
                let is_right = if *is_bad { is_mark(block) } else { block == [(FIRST + number) as u8; BLOCK_BYTES as usize] };
                prop_assert!(is_right);
            }
        }
    }
}
