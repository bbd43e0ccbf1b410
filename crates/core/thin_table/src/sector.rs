//! A sector of a table. It names its slab and its position, so a sector that was written elsewhere is never taken for it.

use crate::entry::{Entry, Kind, Point};
use crate::fields::{Sector, field, is_sealed, put, seal};
use crate::geometry::{BLOCK_BYTES, BLOCK_SECTORS, SECTOR_BYTES, SECTOR_ENTRIES};
use crate::header::Header;

pub(crate) const OFFSET_SLAB: usize = 0;
pub(crate) const OFFSET_SEQUENCE: usize = 16;
pub(crate) const OFFSET_NUMBER: usize = 24;
pub(crate) const OFFSET_ENTRIES: usize = 28;

pub(crate) const ENTRY_BYTES: usize = 16;
pub(crate) const ENTRY_GENERATION: usize = 4;
pub(crate) const ENTRY_CHUNK: usize = 8;
pub(crate) const ENTRY_KIND: usize = 12;
pub(crate) const ENTRY_COUNT: usize = 14;

const KIND_DATA: u16 = 1;
const KIND_ZEROES: u16 = 2;

/// No table is written this often. A higher sequence is damage, so counting on from a stored one cannot overflow.
const MAX_SEQUENCE: u64 = 1 << 62;

/// The entries of a sector.
pub(crate) type Entries = [Option<Entry>; SECTOR_ENTRIES as usize];

impl Header {
    /// Whether all sectors are intact in a copy of a block of its table.
    pub fn has_intact(&self, block: u32, bytes: &[u8]) -> bool {
        let sectors = bytes.as_chunks::<SECTOR_BYTES>().0;
        block < self.geometry.blocks()
            && bytes.len() == BLOCK_BYTES
            && sectors
                .iter()
                .zip(block * BLOCK_SECTORS..)
                .all(|(it, number)| decode(self, number, it).is_some())
    }
}

pub(crate) fn encode(header: &Header, number: u32, sequence: u64, entries: &Entries) -> Sector {
    let mut sector = [0; SECTOR_BYTES];
    put(&mut sector, OFFSET_SLAB, header.slab.as_bytes());
    put(&mut sector, OFFSET_SEQUENCE, &sequence.to_le_bytes());
    put(&mut sector, OFFSET_NUMBER, &number.to_le_bytes());
    for (index, entry) in entries.iter().enumerate() {
        let Some(Entry { point, chunk, kind }) = entry else {
            continue;
        };
        let (kind, count) = match *kind {
            Kind::Data => (KIND_DATA, 1),
            Kind::Zeroes { chunks } => (KIND_ZEROES, chunks),
        };
        let at = OFFSET_ENTRIES + index * ENTRY_BYTES;
        put(&mut sector, at, &point.branch.to_le_bytes());
        put(
            &mut sector,
            at + ENTRY_GENERATION,
            &point.generation.to_le_bytes(),
        );
        put(&mut sector, at + ENTRY_CHUNK, &chunk.to_le_bytes());
        put(&mut sector, at + ENTRY_KIND, &kind.to_le_bytes());
        put(&mut sector, at + ENTRY_COUNT, &count.to_le_bytes());
    }
    seal(&mut sector);
    sector
}

/// The sequence and the entries of sector `number`. `None` if anything in it is wrong.
pub(crate) fn decode(header: &Header, number: u32, sector: &Sector) -> Option<(u64, Entries)> {
    let u32_at = |at| u32::from_le_bytes(field(sector, at));
    let u16_at = |at| u16::from_le_bytes(field(sector, at));
    let sequence = u64::from_le_bytes(field(sector, OFFSET_SEQUENCE));
    if field(sector, OFFSET_SLAB) != *header.slab.as_bytes()
        || u32_at(OFFSET_NUMBER) != number
        || sequence > MAX_SEQUENCE
        || !is_sealed(sector)
    {
        return None;
    }
    let mut entries: Entries = [None; SECTOR_ENTRIES as usize];
    for (index, found) in entries.iter_mut().enumerate() {
        let at = OFFSET_ENTRIES + index * ENTRY_BYTES;
        let is_slot = number * SECTOR_ENTRIES + (index as u32) < header.geometry.slots();
        let kind = match (u16_at(at + ENTRY_KIND), u16_at(at + ENTRY_COUNT)) {
            (KIND_DATA, 1) if is_slot => Kind::Data,
            (KIND_ZEROES, chunks) => Kind::Zeroes { chunks },
            _ if field(sector, at) == [0; ENTRY_BYTES] => continue,
            _ => return None,
        };
        let point = Point {
            branch: u32_at(at),
            generation: u32_at(at + ENTRY_GENERATION),
        };
        let chunk = u32_at(at + ENTRY_CHUNK);
        *found = Some(Some(Entry { point, chunk, kind }).filter(Entry::is_valid)?);
    }
    Some((sequence, entries))
}
