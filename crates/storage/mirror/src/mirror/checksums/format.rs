//! The on-disk format of a copy's checksums.
//!
//! A *leaf* has the checksums of 1,000 blocks. A *directory* page has one [`Link`] for each of 1,000 leaves. Both are pages of
//! eight sectors. A crash does not tear a sector, so each sector has its own CRC and stamp.

use std::ops::Range;

use block::SECTOR_BYTES;
use uuid::Uuid;

use super::probes::{Rule, keeps};
pub use crate::damage::BLOCK_BYTES;

/// Length of a page in bytes.
pub const PAGE_BYTES: usize = 4096;
/// The entries of a page.
pub const ENTRIES: usize = SECTORS * SECTOR_ENTRIES;
pub(super) const SECTORS: usize = PAGE_BYTES / SECTOR_BYTES;
pub(super) const SECTOR_ENTRIES: usize = (OFFSET_CRC32C - OFFSET_ENTRIES) / 4;
/// The bytes of the volume that one leaf covers.
pub(super) const LEAF_COVERS_BYTES: u64 = ENTRIES as u64 * BLOCK_BYTES;
/// The bytes of the volume that one directory page covers.
pub(super) const DIRECTORY_COVERS_BYTES: u64 = ENTRIES as u64 * LEAF_COVERS_BYTES;

pub(crate) const OFFSET_ENTRIES: usize = 8;
pub(crate) const OFFSET_CRC32C: usize = 508;

/// What is known about one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::mirror) struct Sum(pub(super) u32);

impl Sum {
    /// The block needs a checksum, and has none.
    pub(in crate::mirror) const MISSING: Sum = Sum(0);
    /// The block was never written, and has nothing to protect.
    pub(in crate::mirror) const UNUSED: Sum = Sum(1);
    /// The block is the copy of a damaged one, or was damaged before a recovery. No data passes this checksum.
    pub(in crate::mirror) const DAMAGED: Sum = Sum(2);
    /// The checksum of a block of zeroes.
    pub(in crate::mirror) const ZEROES: Sum = Sum(0x48c6_89ba);

    /// The checksum of a block. Its place in the table binds it to the block's address.
    pub(in crate::mirror) fn of(block: &[u8]) -> Sum {
        Sum(block::checksum(block))
    }

    pub(in crate::mirror) fn is_checksum(self) -> bool {
        self.0 > Sum::UNUSED.0
    }

    /// Whether the block may read as zeroes.
    pub(in crate::mirror) fn allows_hole(self) -> bool {
        !self.is_checksum() || self == Sum::ZEROES
    }

    /// Whether it is the checksum of `block`.
    pub(in crate::mirror) fn passes(self, block: &[u8]) -> bool {
        self.is_checksum() && Sum::of(block) == self
    }

    /// Whether it is a checksum, and `block` has another one.
    pub(in crate::mirror) fn rejects(self, block: &[u8]) -> bool {
        self.is_checksum() && Sum::of(block) != self
    }
}

/// What a directory says about one leaf: that all its blocks are alike, or which version of the leaf counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Link(pub(super) u32);

impl Link {
    const ALIKE: [Sum; 3] = [Sum::MISSING, Sum::UNUSED, Sum::ZEROES];
    pub(super) const MISSING: Link = Link(0);

    /// The link that stands for a leaf with only this entry, if there is one. Such a leaf is not stored.
    pub(super) fn to_all(sum: Sum) -> Option<Link> {
        let at = Link::ALIKE.iter().position(|it| *it == sum)?;
        Some(Link(at as u32))
    }

    /// The link to a stored version of a leaf. Its lowest bit says that the leaf lacks checksums.
    pub(super) fn to_version(version: u32, has_missing: bool) -> Link {
        Link((version << 1).max(4) | u32::from(has_missing))
    }

    /// The entry of all its blocks. `None` if the leaf is stored.
    pub(super) fn all(self) -> Option<Sum> {
        Link::ALIKE.get(self.0 as usize).copied()
    }

    pub(super) fn has_missing(self) -> bool {
        self.all()
            .map_or(self.0 & 1 == 1, |sum| sum == Sum::MISSING)
    }

    /// The stamp of a leaf that has this link, and replaces the version `previous`.
    pub(super) fn stamp_after(self, previous: Link) -> u64 {
        u64::from(self.0) | u64::from(previous.0) << 32
    }

    /// Whether a sector with this stamp counts. It may be one version ahead, because a leaf is written before its directory.
    /// The two versions then differ only in dirty regions, or in blocks that had no checksum.
    pub(super) fn accepts(self, stamp: u64) -> bool {
        stamp as u32 == self.0 || (stamp >> 32) as u32 == self.0 || !keeps(Rule::LeafVersion)
    }
}

/// A page in memory.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) entries: [u32; ENTRIES],
    /// The sequence number of a directory page, or the links of a leaf.
    pub(super) stamp: u64,
}

/// One intact sector of a page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Sector<'a> {
    pub(super) stamp: u64,
    entries: &'a [u8],
}

/// Says which page of which volume a sector belongs to. It is not stored, but is the start of each sector's CRC.
#[derive(Clone, Copy)]
pub(super) struct Identity(u32);

impl Identity {
    pub(super) fn of_leaf(volume: Uuid, leaf: u64) -> Identity {
        Identity::of(&[b"RFCL", volume.as_bytes(), &leaf.to_le_bytes()])
    }

    /// A directory is valid for only one attachment of one copy. So a copy that was away has no vote.
    pub(super) fn of_directory(plex: Uuid, attachment: u64, number: u64) -> Identity {
        let (attachment, number) = (attachment.to_le_bytes(), number.to_le_bytes());
        Identity::of(&[b"RFCD", plex.as_bytes(), &attachment, &number])
    }

    fn of(parts: &[&[u8]]) -> Identity {
        let append = |crc, part: &&[u8]| crc32c::crc32c_append(crc, part);
        Identity(parts.iter().fold(0, append))
    }

    fn crc(self, number: usize, sector: &[u8]) -> [u8; 4] {
        let start = crc32c::crc32c_append(self.0, &[number as u8]);
        crc32c::crc32c_append(start, &sector[..OFFSET_CRC32C]).to_le_bytes()
    }

    /// A sector of a stored page, if it is intact and belongs here.
    pub(super) fn sector(self, page: &[u8], number: usize) -> Option<Sector<'_>> {
        let sector = page.chunks_exact(SECTOR_BYTES).nth(number)?;
        let stamp = u64::from_le_bytes(*sector.first_chunk()?);
        (stamp != 0 && sector[OFFSET_CRC32C..] == self.crc(number, sector)).then(|| Sector {
            stamp,
            entries: &sector[OFFSET_ENTRIES..OFFSET_CRC32C],
        })
    }
}

impl Page {
    pub(super) fn filled(entry: u32) -> Page {
        Page {
            entries: [entry; ENTRIES],
            stamp: 0,
        }
    }

    /// The link of a directory page to a leaf.
    pub(super) fn link(&self, leaf: u64) -> Link {
        Link(self.entries[(leaf % ENTRIES as u64) as usize])
    }

    /// Whether a directory page says that its plex had an older one at a crash, which was not settled yet.
    pub(super) fn was_outdated(&self) -> bool {
        self.stamp % 2 == 1
    }

    pub(super) fn set_link(&mut self, leaf: u64, link: Link) {
        self.entries[(leaf % ENTRIES as u64) as usize] = link.0;
    }

    pub(super) fn encode(&self, identity: Identity, stored: &mut [u8]) {
        let sectors = stored.chunks_exact_mut(SECTOR_BYTES);
        for (number, (sector, entries)) in
            sectors.zip(self.entries.chunks(SECTOR_ENTRIES)).enumerate()
        {
            sector[..OFFSET_ENTRIES].copy_from_slice(&self.stamp.to_le_bytes());
            let places = sector[OFFSET_ENTRIES..].as_chunks_mut().0.iter_mut();
            for (place, entry) in places.zip(entries) {
                *place = entry.to_le_bytes();
            }
            let crc = identity.crc(number, sector);
            sector[OFFSET_CRC32C..].copy_from_slice(&crc);
        }
    }

    /// Takes the entries of one sector.
    pub(super) fn take(&mut self, number: usize, sector: Sector<'_>) {
        let entries = self.entries[number * SECTOR_ENTRIES..].iter_mut();
        for (entry, stored) in entries.zip(sector.entries.as_chunks().0) {
            *entry = u32::from_le_bytes(*stored);
        }
    }
}

/// A directory page as its stored copies show it together.
pub(super) struct Merged {
    pub(super) page: Page,
    /// All copies are intact and equal.
    pub(super) is_uniform: bool,
    /// The sectors that no copy decides. Their links are missing.
    pub(super) lost: Vec<usize>,
}

/// Merges the stored copies of a directory page. For each sector, the highest sequence number counts.
pub(super) fn merge(copies: &[(Identity, &[u8])]) -> Merged {
    let mut merged = Merged {
        page: Page::filled(Link::MISSING.0),
        is_uniform: true,
        lost: Vec::new(),
    };
    for number in 0..SECTORS {
        let intact = copies
            .iter()
            .filter_map(|(identity, page)| identity.sector(page, number));
        let intact: Vec<Sector<'_>> = intact.collect();
        let highest = intact.iter().map(|it| it.stamp).max().unwrap_or(0);
        let newest: Vec<_> = intact.iter().filter(|it| it.stamp == highest).collect();
        merged.page.stamp = merged.page.stamp.max(highest);
        match newest.first() {
            Some(first) if newest.iter().all(|it| it == first) => merged.page.take(number, **first),
            _ => merged.lost.push(number),
        }
        merged.is_uniform &= newest.len() == copies.len() && merged.lost.is_empty();
    }
    merged
}

// The area consists of zones. Zone k has 2^k directory pages, the same again, and then their leaves. So a volume can grow
// without moving a page, and its directory still lies in a few runs.

/// The first directory page of the zone that has this one, and the number of directory pages in that zone.
fn zone_of(directory: u64) -> (u64, u64) {
    let count = 1 << (directory + 1).ilog2();
    (count - 1, count)
}

/// Where one of the two copies of a directory page is in the area.
pub(super) fn directory_offset(directory: u64, copy: u64) -> u64 {
    let (first, count) = zone_of(directory);
    (first * (ENTRIES as u64 + 2) + copy * count + directory - first) * PAGE_BYTES as u64
}

/// Where a leaf is in the area.
pub(super) fn leaf_offset(leaf: u64) -> u64 {
    let (first, count) = zone_of(directory_of(leaf));
    (2 * (first + count) + leaf) * PAGE_BYTES as u64
}

pub(super) fn directory_of(leaf: u64) -> u64 {
    leaf / ENTRIES as u64
}

/// The leaves of a directory page, in a volume of this size.
pub(super) fn leaves_of(directory: u64, size_bytes: u64) -> Range<u64> {
    let first = directory * ENTRIES as u64;
    first..(first + ENTRIES as u64).min(size_bytes.div_ceil(LEAF_COVERS_BYTES))
}

/// The leaves that cover a range of bytes.
pub(super) fn leaves_in(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / LEAF_COVERS_BYTES..bytes.end.div_ceil(LEAF_COVERS_BYTES)
}

/// The bytes that a leaf covers, in a volume of this size.
pub(super) fn bytes_of(leaf: u64, size_bytes: u64) -> Range<u64> {
    (leaf * LEAF_COVERS_BYTES).min(size_bytes)..((leaf + 1) * LEAF_COVERS_BYTES).min(size_bytes)
}

/// Splits the blocks from the byte `start` on by leaf. Each part has its leaf, its entries there, and its place among the blocks.
pub(super) fn parts(
    start: u64,
    blocks: usize,
) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let block = start / BLOCK_BYTES + done as u64;
        let first = (block % ENTRIES as u64) as usize;
        let count = (ENTRIES - first).min(blocks - done);
        done += count;
        (count > 0).then(|| {
            (
                block / ENTRIES as u64,
                first..first + count,
                done - count..done,
            )
        })
    })
}

/// The bytes that each copy needs for the checksums of `size_bytes` of data. It is a multiple of 4096, and about a thousandth.
pub fn area_bytes(size_bytes: u64) -> u64 {
    leaf_offset(size_bytes.saturating_sub(1) / LEAF_COVERS_BYTES) + PAGE_BYTES as u64
}

/// For the fuzzer: reads any bytes as the stored copies of a directory page, and returns how many sectors are lost.
pub fn lost_directory_sectors(plex: Uuid, attachment: u64, stored: &[u8]) -> usize {
    let identity = Identity::of_directory(plex, attachment, 0);
    let copies: Vec<_> = stored
        .chunks(PAGE_BYTES)
        .map(|page| (identity, page))
        .collect();
    merge(&copies).lost.len()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const PLEX: Uuid = Uuid::from_u128(5);

    fn stored(page: &Page, identity: Identity) -> Vec<u8> {
        let mut stored = vec![0; PAGE_BYTES];
        page.encode(identity, &mut stored);
        stored
    }

    fn version(entry: u32, stamp: u64) -> Page {
        Page {
            stamp,
            ..Page::filled(entry)
        }
    }

    #[test]
    fn the_checksum_is_that_of_the_reference_library() {
        // The lower halves of what XXH3_64bits of libxxhash 0.8.1 returns.
        let block: Vec<u8> = (0..4096).map(|at| (at * 7) as u8).collect();
        assert_eq!(Sum::of(&block).0, 0x9e81_0965);
        assert_eq!(Sum::of(&[0; 4096]), Sum::ZEROES);
    }

    #[test]
    fn versions_of_a_block_that_ends_with_its_own_crc_differ() {
        let [old, new] = [1, 2].map(|byte| {
            [
                &[byte; 4092][..],
                &crc32c::crc32c(&[byte; 4092]).to_le_bytes(),
            ]
            .concat()
        });
        assert_eq!(crc32c::crc32c(&old), crc32c::crc32c(&new));
        assert!(Sum::of(&new).rejects(&old));
    }

    #[test]
    fn pages_have_places_of_their_own_within_the_area() {
        let mut places = BTreeSet::new();
        for leaf in 0..9500 {
            if leaf % ENTRIES as u64 == 0 {
                assert!(places.insert(directory_offset(directory_of(leaf), 0)));
                assert!(places.insert(directory_offset(directory_of(leaf), 1)));
            }
            assert!(places.insert(leaf_offset(leaf)));
            let end = places.last().unwrap() + PAGE_BYTES as u64;
            assert_eq!(end, area_bytes(leaf * LEAF_COVERS_BYTES + BLOCK_BYTES));
            assert_eq!(end, area_bytes((leaf + 1) * LEAF_COVERS_BYTES));
        }
        assert_eq!(area_bytes(1 << 40) >> 20, 1052);
    }

    #[test]
    fn the_newest_copy_of_a_directory_counts_and_a_tie_decides_nothing() {
        let identity = Identity::of_directory(PLEX, 1, 0);
        let [old, new, rival] =
            [(7, 1), (8, 2), (9, 2)].map(|(entry, stamp)| stored(&version(entry, stamp), identity));
        let merged = |copies: &[&[u8]]| {
            let copies: Vec<_> = copies.iter().map(|page| (identity, *page)).collect();
            let merged = merge(&copies);
            (
                merged.page.entries[999],
                merged.is_uniform,
                merged.lost.len(),
            )
        };
        assert_eq!(merged(&[&new, &new]), (8, true, 0));
        assert_eq!(merged(&[&old, &new]), (8, false, 0));
        assert_eq!(merged(&[&[0; PAGE_BYTES], &old]), (7, false, 0));
        assert_eq!(merged(&[&new, &rival, &old]), (0, false, SECTORS));
        assert_eq!(lost_directory_sectors(PLEX, 1, &new), 0);
        assert_eq!(
            lost_directory_sectors(PLEX, 2, &new),
            SECTORS,
            "another attachment"
        );
    }

    proptest! {
        #[test]
        fn a_flipped_bit_costs_exactly_its_sector(entry: u32, stamp in 1u64.., at in 0..PAGE_BYTES, bit in 0u8..8) {
            let identity = Identity::of_leaf(PLEX, 3);
            let mut bytes = stored(&version(entry, stamp), identity);
            prop_assert!(Identity::of_leaf(PLEX, 4).sector(&bytes, 0).is_none());
            bytes[at] ^= 1 << bit;
            let merged = merge(&[(identity, &bytes)]);
            prop_assert_eq!(merged.lost, [at / SECTOR_BYTES]);
            for (number, found) in merged.page.entries.into_iter().enumerate() {
                prop_assert_eq!(found, if number / SECTOR_ENTRIES == at / SECTOR_BYTES { 0 } else { entry });
            }
        }
    }
}
