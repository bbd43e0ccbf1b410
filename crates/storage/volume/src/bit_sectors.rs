//! A set of bits in a store: the filled chunks of a volume, or the regions that have checksums at rest.
//!
//! Each sector stands alone, so a crash leaves it old or new. It has 63 words of bits, four zero bytes and a checksum. All
//! sectors are written before the store is used, so a sector that a device has lost is noticed. The record of the store says
//! where its [duplicate](crate::map_sectors) begins.

use std::ops::Range;

use block::{BlockDevice, IO_ALIGNMENT_BYTES, SECTOR_BYTES, aligned_buffer};
use bytes::BytesMut;
use thiserror::Error;
use uuid::Uuid;

use super::Volume;
use crate::damage::damage_error;
use crate::map_sectors::{BadBlock, MapSectors, Rank};
use pool_device::error::VolumeError;

const SECTOR_WORDS: usize = 63;
const OFFSET_CRC32C: usize = SECTOR_BYTES - 4;
/// The unit that is written.
const PAGE_BYTES: u64 = IO_ALIGNMENT_BYTES as u64;
const SECTOR_BITS: u32 = SECTOR_WORDS as u32 * 64;
const PAGE_BITS: u32 = (IO_ALIGNMENT_BYTES / SECTOR_BYTES) as u32 * SECTOR_BITS;
/// How many pages are read at a time, and how many are formatted.
const READ_PAGES: u32 = 16;
const FORMAT_PAGES: u32 = 256;

/// Why the bits cannot be read.
#[derive(Debug, Error)]
pub enum BitsError {
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] VolumeError),
    /// A sector of the store is damaged.
    #[error("its sector {0} fails its checksum")]
    Damaged(u64),
}

/// What becomes of the bits of a sector that is damaged in every copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The reading fails.
    Fail,
    /// They count as set.
    Set,
    /// They count as clear.
    Clear,
}

/// The page that has a bit.
pub fn page_of(bit: u32) -> u32 {
    bit / PAGE_BITS
}

/// The bytes that so many bits take.
pub fn bytes_for(bits: u32) -> u64 {
    u64::from(bits.div_ceil(PAGE_BITS)) * PAGE_BYTES
}

/// Where the duplicate of so many bits is put. The gap lets a small map grow, and keeps damage to adjacent sectors from
/// reaching both.
pub fn duplicate_offset_for(bits: u32) -> u64 {
    bytes_for(bits).next_multiple_of(64 << 10)
}

/// The bytes of so many bits, in the parts that are read at a time.
pub fn parts_of(bits: u32) -> impl Iterator<Item = Range<u64>> {
    let (end, step) = (bytes_for(bits), u64::from(READ_PAGES) * PAGE_BYTES);
    (0..end)
        .step_by(step as usize)
        .map(move |start| start..end.min(start + step))
}

/// The checksum includes the store and the position, so a misplaced sector fails it.
fn checksum(store: Uuid, number: u64, sector: &[u8]) -> [u8; 4] {
    let address = crc32c::crc32c_append(crc32c::crc32c(store.as_bytes()), &number.to_le_bytes());
    crc32c::crc32c_append(address, &sector[..OFFSET_CRC32C]).to_le_bytes()
}

fn encode(store: Uuid, number: u64, word: impl Fn(usize) -> u64, sector: &mut [u8]) {
    for (at, bytes) in sector.chunks_exact_mut(8).take(SECTOR_WORDS).enumerate() {
        bytes.copy_from_slice(&word(number as usize * SECTOR_WORDS + at).to_le_bytes());
    }
    let sum = checksum(store, number, sector);
    sector[OFFSET_CRC32C..].copy_from_slice(&sum);
}

/// Calls `set` for each bit below `bits` that is set.
fn decode(
    store: Uuid,
    number: u64,
    sector: &[u8],
    bits: u32,
    set: &mut impl FnMut(u32),
) -> Result<(), BitsError> {
    if sector[OFFSET_CRC32C..] != checksum(store, number, sector) {
        return Err(BitsError::Damaged(number));
    }
    for (at, bytes) in (number * SECTOR_WORDS as u64..).zip(&sector.as_chunks().0[..SECTOR_WORDS]) {
        let mut word = u64::from_le_bytes(*bytes);
        while word != 0 {
            let bit = u32::try_from(at * 64 + u64::from(word.trailing_zeros()));
            bit.ok().filter(|bit| *bit < bits).map(&mut *set);
            word &= word - 1;
        }
    }
    Ok(())
}

impl<D: BlockDevice> Volume<D> {
    /// Calls `set` for each of the first `bits` bits of a store that is set. What was read is durable when it returns.
    pub async fn read_bits(
        &self,
        bits: u32,
        damage: Damage,
        mut set: impl FnMut(u32),
    ) -> Result<(), BitsError> {
        for part in parts_of(bits) {
            let _sectors = self.lock_map_sectors().await;
            let data = self.decided_part(&part).await?;
            for (number, sector) in
                (part.start / SECTOR_BYTES as u64..).zip(data.chunks_exact(SECTOR_BYTES))
            {
                if let Err(damaged) = decode(self.uuid(), number, sector, bits, &mut set) {
                    let first = number as u32 * SECTOR_BITS;
                    match damage {
                        Damage::Fail => return Err(damaged),
                        Damage::Set => {
                            (first..bits.min(first.saturating_add(SECTOR_BITS))).for_each(&mut set)
                        }
                        Damage::Clear => {}
                    }
                }
            }
            futures_lite::future::yield_now().await;
        }
        // A daemon that was killed may have left them in a cache.
        Ok(self.flush().await?)
    }

    /// The sectors of a part. It fails if a copy that is away or fails as a whole may have one of the damaged ones.
    async fn decided_part(&self, part: &Range<u64>) -> Result<BytesMut, VolumeError> {
        let found = self.read_part(part).await?;
        match (
            found.failure.filter(|it| !it.is_bad_sector()),
            found.lacks_plex,
        ) {
            (Some(error), _) => Err(error),
            (None, true) => Err(damage_error(self.record().name.clone(), part.clone(), true)),
            (None, false) => Ok(found.data),
        }
    }

    async fn read_part(&self, part: &Range<u64>) -> Result<MapSectors, VolumeError> {
        let duplicate = self.mirror().duplicate().filter(|it| it.is_complete);
        let duplicate = duplicate.map(|it| it.offset_bytes.saturating_add(part.start));
        let places = Vec::from_iter([part.start].into_iter().chain(duplicate));
        // The bits of a map in use are only ever set, so the newer sector has more of them.
        let rank: Rank<'_> = &|number, sector| {
            let number = part.start / SECTOR_BYTES as u64 + number as u64;
            let (words, sum) = sector.split_at(OFFSET_CRC32C);
            (sum == checksum(self.uuid(), number, sector))
                .then(|| words.iter().map(|it| u64::from(it.count_ones())).sum())
        };
        self.mirror()
            .read_map_sectors(&places, (part.end - part.start) as usize, rank)
            .await
    }

    /// Reads all copies of one of the [parts](parts_of), and repairs them. Returns the blocks that were damaged.
    pub async fn verify_bits(&self, part: &Range<u64>) -> Result<Vec<BadBlock>, VolumeError> {
        let _sectors = self.lock_map_sectors().await;
        Ok(self.read_part(part).await?.bad)
    }

    /// Copies the first `bits` bits to the incomplete duplicate that the record has at `offset_bytes`, durably. A sector that is
    /// damaged in every copy is damaged there too.
    pub async fn duplicate_bits(&self, bits: u32, offset_bytes: u64) -> Result<(), VolumeError> {
        for part in parts_of(bits) {
            futures_lite::future::yield_now().await;
            let _sectors = self.lock_map_sectors().await;
            let data = self.decided_part(&part).await?;
            self.write_part(offset_bytes + part.start, data.freeze())
                .await?;
        }
        self.flush().await
    }

    /// Where so many bits end in this store, with their duplicate.
    pub fn end_of_bits(&self, bits: u32) -> u64 {
        bytes_for(bits).saturating_add(self.mirror().duplicate().map_or(0, |it| it.offset_bytes))
    }

    /// Adds clear bits to a store, durably. The pages with the bits before them are not written: the rest of a page is clear.
    pub async fn format_bits(&self, bits: Range<u32>) -> Result<(), VolumeError> {
        let pages = bits.end.div_ceil(PAGE_BITS);
        for first in (bits.start.div_ceil(PAGE_BITS)..pages).step_by(FORMAT_PAGES as usize) {
            self.write_bits(first..pages.min(first + FORMAT_PAGES), |_| 0)
                .await?;
            futures_lite::future::yield_now().await;
        }
        self.flush().await
    }

    /// Writes some pages of a store's bits. `word` gives 64 bits by their number. They are durable after a flush. If the
    /// pages are in use, the caller holds [`Volume::lock_map_sectors`].
    pub async fn write_bits(
        &self,
        pages: Range<u32>,
        word: impl Fn(usize) -> u64,
    ) -> Result<(), VolumeError> {
        let start = u64::from(pages.start) * PAGE_BYTES;
        let mut data = aligned_buffer(pages.len() * PAGE_BYTES as usize);
        for (number, sector) in
            (start / SECTOR_BYTES as u64..).zip(data.chunks_exact_mut(SECTOR_BYTES))
        {
            encode(self.uuid(), number, &word, sector);
        }
        let duplicate = self
            .mirror()
            .duplicate()
            .map(|it| it.offset_bytes.saturating_add(start));
        let places = Vec::from_iter([start].into_iter().chain(duplicate));
        self.mirror()
            .write_map_sectors(&places, data.freeze())
            .await
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn bits_come_back_and_damage_is_noticed(words: Vec<u64>, number in 0..3u64, at in 0..SECTOR_BYTES, flip in 1..=u8::MAX) {
            let (store, mut sector) = (Uuid::from_u128(7), [0; SECTOR_BYTES]);
            let word = |number: usize| words.get(number).copied().unwrap_or(0);
            encode(store, number, word, &mut sector);
            let mut found = Vec::new();
            decode(store, number, &sector, 5000, &mut |bit| found.push(bit)).unwrap();
            let own = (number as u32 * 4032..(number as u32 + 1) * 4032).filter(|bit| *bit < 5000);
            prop_assert_eq!(found, own.filter(|bit| word(*bit as usize / 64) >> (bit % 64) & 1 == 1).collect::<Vec<_>>());
            prop_assert!(decode(store, number + 1, &sector, 5000, &mut drop).is_err());
            prop_assert!(decode(Uuid::nil(), number, &sector, 5000, &mut drop).is_err());
            prop_assert!(decode(store, number, &[0; SECTOR_BYTES], 5000, &mut drop).is_err());
            sector[at] ^= flip;
            prop_assert!(decode(store, number, &sector, 5000, &mut drop).is_err());
        }
    }
}
