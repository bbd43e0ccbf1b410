//! The on-disk format of the two lists that follow the pages of the region log.
//!
//! The *active list* names the extents in which writes may be in flight. An extent's number decides its sector, so a torn write
//! loses no extent that it did not remove. Both copies are always written, and one intact copy of a sector is enough.
//!
//! The *missed list* has the ranges in which stale plexes may differ. Its two copies are written in turn. The active list names
//! the version that it relies on, so an older one is never taken for it. If it had to close gaps, it can refer to the exact
//! ranges in an [overflow area](super::overflow).

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::ops::{Range, RangeInclusive};

use block::{SECTOR_BYTES, aligned_buffer};
use bytes::{Buf, BufMut, Bytes};
use uuid::Uuid;

use super::Ranges;
use super::log_page::{LOG_BYTES, LOG_OFFSET, PAGE_BYTES};
use super::overflow::Reference;

/// Sectors of the active list.
pub const ACTIVE_SECTORS: usize = 16;
/// The most extents in one of them.
pub const SECTOR_EXTENTS: usize = (OFFSET_CRC32C - HEADER_BYTES) / 4;
/// Length of one copy of the active list in bytes.
pub const ACTIVE_LIST_BYTES: usize = ACTIVE_SECTORS * SECTOR_BYTES;
/// The pages of one copy. A write has whole pages, because most disks would have to read the rest of one.
pub const ACTIVE_PAGES: usize = ACTIVE_LIST_BYTES / PAGE_BYTES;
/// Length of one copy of the missed list in bytes.
pub const MISSED_LIST_BYTES: usize = 3 * PAGE_BYTES;
/// First byte of the lists in a plex's log extent.
pub const LISTS_OFFSET: u64 = LOG_OFFSET + LOG_BYTES as u64;
/// Length of both copies of both lists in bytes.
pub const LISTS_BYTES: usize = 2 * (ACTIVE_LIST_BYTES + MISSED_LIST_BYTES);
/// The unit of the missed list in bytes.
pub const MISSED_UNIT_BYTES: u64 = 64 << 10;
/// The binary logarithms of the sizes that an extent may have.
pub(super) const EXTENT_SHIFTS: RangeInclusive<u8> = 20..=30;

const ACTIVE_MAGIC: u32 = u32::from_le_bytes(*b"RFRA");
const MISSED_MAGIC: u32 = u32::from_le_bytes(*b"RFRM");
/// Both lists have headers of this length.
const HEADER_BYTES: usize = 40;
const HASH_BYTES: usize = 8;
const OFFSET_CRC32C: usize = SECTOR_BYTES - 4;

const _: () = assert!(LISTS_OFFSET + LISTS_BYTES as u64 == crate::PLEX_LOG_BYTES);

/// The numbers of the listed extents, by sector.
pub type Listed = [Vec<u32>; ACTIVE_SECTORS];

/// The sector that lists an extent.
pub fn sector_of(extent: u32) -> usize {
    crc32c::crc32c(&extent.to_le_bytes()) as usize % ACTIVE_SECTORS
}

/// The page that lists an extent.
pub(super) fn page_of(extent: u32) -> usize {
    sector_of(extent) * SECTOR_BYTES / PAGE_BYTES
}

/// Where a copy of the active list is in the log extent.
pub(super) fn active_offset(copy: u8) -> u64 {
    LISTS_OFFSET + u64::from(copy) * ACTIVE_LIST_BYTES as u64
}

/// Where a copy of the missed list is in the log extent.
pub(super) fn missed_offset(copy: u8) -> u64 {
    active_offset(2) + u64::from(copy) * MISSED_LIST_BYTES as u64
}

/// One copy of the active list, in an aligned buffer. No sector has more than [`SECTOR_EXTENTS`] extents.
pub fn encode_active(
    volume: Uuid,
    sequence: u64,
    missed_sequence: u64,
    extent_shift: u8,
    listed: &Listed,
) -> Bytes {
    let mut list = aligned_buffer(ACTIVE_LIST_BYTES);
    for (number, sector) in list.chunks_exact_mut(SECTOR_BYTES).enumerate() {
        let mut rest = &mut sector[..OFFSET_CRC32C];
        rest.put_u32_le(ACTIVE_MAGIC);
        rest.put_u8(number as u8);
        rest.put_u8(extent_shift);
        rest.put_u16_le(listed[number].len() as u16);
        rest.put_u64_le(sequence);
        rest.put_u128(volume.as_u128());
        rest.put_u64_le(missed_sequence);
        for extent in &listed[number] {
            rest.put_u32_le(*extent);
        }
        let crc = crc32c::crc32c(&sector[..OFFSET_CRC32C]);
        sector[OFFSET_CRC32C..].copy_from_slice(&crc.to_le_bytes());
    }
    list.freeze()
}

#[derive(PartialEq, Eq)]
struct ActiveSector {
    extent_shift: u8,
    sequence: u64,
    missed_sequence: u64,
    extents: Vec<u32>,
}

fn decode_active(sector: &[u8], number: usize, volume: Uuid) -> Option<ActiveSector> {
    let (content, crc) = sector.split_at(OFFSET_CRC32C);
    let mut rest = content;
    if rest.get_u32_le() != ACTIVE_MAGIC
        || crc != crc32c::crc32c(content).to_le_bytes()
        || usize::from(rest.get_u8()) != number
    {
        return None;
    }
    let (extent_shift, count) = (rest.get_u8(), usize::from(rest.get_u16_le()));
    let (sequence, owner, missed_sequence) =
        (rest.get_u64_le(), rest.get_u128(), rest.get_u64_le());
    let is_valid = owner == volume.as_u128()
        && count <= SECTOR_EXTENTS
        && EXTENT_SHIFTS.contains(&extent_shift);
    is_valid.then(|| ActiveSector {
        extent_shift,
        sequence,
        missed_sequence,
        extents: (0..count).map(|_| rest.get_u32_le()).collect(),
    })
}

/// The gap before each run and its length, as LEB128 numbers of units. Each run is widened to whole units.
pub(super) fn encode_runs(ranges: &Ranges) -> Vec<u8> {
    let (mut bytes, mut at) = (Vec::new(), 0);
    let edges = |run: Range<u64>| {
        [
            run.start / MISSED_UNIT_BYTES,
            run.end.div_ceil(MISSED_UNIT_BYTES),
        ]
    };
    for edge in ranges.iter().flat_map(edges) {
        // Two runs can share a unit.
        let edge = edge.max(at);
        let mut units = edge - at;
        while units >= 0x80 {
            bytes.push(units as u8 | 0x80);
            units >>= 7;
        }
        bytes.push(units as u8);
        at = edge;
    }
    bytes
}

pub(super) fn decode_runs(bytes: &[u8]) -> Option<Ranges> {
    let (mut edges, mut at) = (Vec::new(), 0u64);
    for number in bytes.split_inclusive(|byte| *byte < 0x80) {
        if number.len() > 7 || *number.last()? >= 0x80 {
            return None;
        }
        let units = number
            .iter()
            .rev()
            .fold(0u64, |units, byte| units << 7 | u64::from(byte & 0x7f));
        at = at.checked_add(units.checked_mul(MISSED_UNIT_BYTES)?)?;
        edges.push(at);
    }
    let runs = edges.chunks(2).map(|run| Some(run[0]..*run.get(1)?));
    runs.collect()
}

/// Closes gaps between ranges of whole units until they fit into the missed list.
pub fn make_fit(ranges: &mut Ranges) {
    ranges.coarsen(MISSED_LIST_BYTES / 2);
    while HEADER_BYTES + encode_runs(ranges).len() + HASH_BYTES > MISSED_LIST_BYTES {
        ranges.coarsen(ranges.len() * 15 / 16);
    }
}

/// The used pages of one copy of the missed list, in an aligned buffer. The ranges come from [`make_fit`].
pub fn encode_missed(
    volume: Uuid,
    sequence: u64,
    ranges: &Ranges,
    exact: Option<Reference>,
) -> Bytes {
    let runs = encode_runs(ranges);
    let end = HEADER_BYTES + runs.len() + exact.map_or(0, |_| HASH_BYTES);
    let mut list = aligned_buffer(end.next_multiple_of(PAGE_BYTES));
    let mut rest = &mut list[..];
    rest.put_u32_le(MISSED_MAGIC);
    rest.put_u32_le(0);
    rest.put_u64_le(sequence);
    rest.put_u128(volume.as_u128());
    rest.put_u32_le(runs.len() as u32);
    rest.put_u32_le(exact.map_or(0, |it| it.length_bytes.get()));
    rest.put_slice(&runs);
    if let Some(exact) = exact {
        rest.put_u64_le(exact.hash);
    }
    let crc = crc32c::crc32c(&list[8..end]);
    list[4..8].copy_from_slice(&crc.to_le_bytes());
    list.freeze()
}

fn decode_missed(list: &[u8], volume: Uuid) -> Option<(u64, Ranges, Option<Reference>)> {
    let mut rest = list;
    let (magic, crc) = (rest.get_u32_le(), rest.get_u32_le());
    let (sequence, owner) = (rest.get_u64_le(), rest.get_u128());
    let (length, exact_bytes) = (rest.get_u32_le(), rest.get_u32_le());
    let (runs, mut rest) = rest.split_at_checked(length as usize)?;
    let exact = match NonZeroU32::new(exact_bytes) {
        Some(length_bytes) => Some(Reference {
            length_bytes,
            hash: rest.try_get_u64_le().ok()?,
        }),
        None => None,
    };
    if magic != MISSED_MAGIC
        || owner != volume.as_u128()
        || crc != crc32c::crc32c(&list[8..list.len() - rest.len()])
    {
        return None;
    }
    Some((sequence, decode_runs(runs)?, exact))
}

/// What the lists of one log say.
#[derive(Debug, Default)]
pub struct Lists {
    /// The active extents: the binary logarithm of their size, and their number.
    pub extents: BTreeSet<(u8, u32)>,
    /// The binary logarithm of the size of an extent, if any sector is intact.
    pub extent_shift: Option<u8>,
    /// A sector of the active list has no intact copy, so any extent may be active.
    pub is_damaged: bool,
    /// The copies of the active list are not equal.
    pub copies_differ: bool,
    /// The sequence number and the ranges of the missed list, unless it is lost.
    pub missed: Option<(u64, Ranges)>,
    /// The exact ranges that the missed list refers to.
    pub exact: Option<Reference>,
    /// Which copy of the missed list is the newer one.
    pub newest_missed: u8,
    /// The highest sequence number.
    pub highest: u64,
}

impl Lists {
    /// Reads [`LISTS_BYTES`] bytes.
    pub fn decode(bytes: &[u8], volume: Uuid) -> Lists {
        let from = |offset: u64| &bytes[(offset - LISTS_OFFSET) as usize..];
        let (mut lists, mut needed) = (Lists::default(), 0);
        for number in 0..ACTIVE_SECTORS {
            let copies = [0, 1].map(|copy| {
                let sector = &from(active_offset(copy))[number * SECTOR_BYTES..][..SECTOR_BYTES];
                decode_active(sector, number, volume)
            });
            lists.is_damaged |= copies.iter().all(Option::is_none);
            lists.copies_differ |= copies[0] != copies[1];
            for sector in copies.iter().flatten() {
                lists
                    .extents
                    .extend(sector.extents.iter().map(|it| (sector.extent_shift, *it)));
                lists.extent_shift = Some(sector.extent_shift);
                lists.highest = lists.highest.max(sector.sequence);
                needed = sector.missed_sequence.max(needed);
            }
        }
        let copies = [0, 1].map(|copy| {
            Some((
                copy,
                decode_missed(&from(missed_offset(copy))[..MISSED_LIST_BYTES], volume)?,
            ))
        });
        let newest = copies
            .into_iter()
            .flatten()
            .max_by_key(|(_, (sequence, ..))| *sequence);
        if let Some((copy, (sequence, ranges, exact))) = newest {
            lists.exact = exact;
            lists.newest_missed = copy;
            lists.highest = lists.highest.max(sequence);
            lists.missed = (sequence >= needed && !lists.is_damaged).then_some((sequence, ranges));
        }
        lists
    }

    /// The bytes of each active extent.
    pub fn active(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.extents
            .iter()
            .map(|(shift, number)| u64::from(*number) << shift..(u64::from(*number) + 1) << shift)
    }
}
