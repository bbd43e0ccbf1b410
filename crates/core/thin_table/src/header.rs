//! The header of a slab. It is written once, after the empty tables are durable.

use uuid::Uuid;

use crate::fields::{field, is_sealed, put, seal};
use crate::geometry::{BLOCK_BYTES, Geometry, SECTOR_BYTES};

const MAGIC: [u8; 8] = *b"RINGFSL\0";
const VERSION: u32 = 1;

pub(crate) const OFFSET_VERSION: usize = 8;
pub(crate) const OFFSET_CHUNK_BYTES: usize = 12;
pub(crate) const OFFSET_SLAB: usize = 16;
pub(crate) const OFFSET_SIZE: usize = 32;
pub(crate) const OFFSET_TABLES: usize = 40;

/// What a slab says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The UUID of the slab's record. Every sector of its tables repeats it.
    pub slab: Uuid,
    /// Its layout.
    pub geometry: Geometry,
}

impl Header {
    /// Where the two copies of the header are in a slab of `size_bytes`: in its first and in its last block.
    pub fn offsets(size_bytes: u64) -> [u64; 2] {
        [0, size_bytes.saturating_sub(BLOCK_BYTES as u64)]
    }

    /// The header's sector. The rest of its block is zero.
    pub fn encode(&self) -> [u8; SECTOR_BYTES] {
        let (mut sector, geometry) = ([0; SECTOR_BYTES], &self.geometry);
        let chunk_bytes = geometry.chunk_bytes() as u32;
        put(&mut sector, 0, &MAGIC);
        put(&mut sector, OFFSET_VERSION, &VERSION.to_le_bytes());
        put(&mut sector, OFFSET_CHUNK_BYTES, &chunk_bytes.to_le_bytes());
        put(&mut sector, OFFSET_SLAB, self.slab.as_bytes());
        put(
            &mut sector,
            OFFSET_SIZE,
            &geometry.size_bytes().to_le_bytes(),
        );
        sector[OFFSET_TABLES] = 1 + u8::from(geometry.has_second_table());
        seal(&mut sector);
        sector
    }

    /// The header at the start of `bytes`, if it is intact and belongs to this slab of this size.
    pub fn decode(bytes: &[u8], slab: Uuid, size_bytes: u64) -> Option<Header> {
        let sector: &[u8; SECTOR_BYTES] = bytes.first_chunk()?;
        let is_right = is_sealed(sector)
            && field(sector, 0) == MAGIC
            && u32::from_le_bytes(field(sector, OFFSET_VERSION)) == VERSION
            && field(sector, OFFSET_SLAB) == *slab.as_bytes()
            && u64::from_le_bytes(field(sector, OFFSET_SIZE)) == size_bytes
            && matches!(sector[OFFSET_TABLES], 1 | 2);
        let chunk_bytes = u32::from_le_bytes(field(sector, OFFSET_CHUNK_BYTES));
        let geometry = Geometry::new(size_bytes, chunk_bytes, sector[OFFSET_TABLES] == 2)?;
        is_right.then_some(Header { slab, geometry })
    }
}
