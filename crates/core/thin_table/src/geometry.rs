//! Where the parts of a slab are: header, table, slots, the second table if there is one, and a copy of the header.

/// The length of a sector. A power cut writes a sector whole or not at all.
pub const SECTOR_BYTES: usize = 512;

/// Headers and tables are written in blocks of this length, which every device accepts.
pub const BLOCK_BYTES: usize = 4096;

/// The number of sectors in a block.
pub const BLOCK_SECTORS: u32 = (BLOCK_BYTES / SECTOR_BYTES) as u32;

pub(crate) const SECTOR_ENTRIES: u32 = 30;

/// The number of entries in a block of a table.
pub const BLOCK_ENTRIES: u32 = SECTOR_ENTRIES * BLOCK_SECTORS;

/// A slab is at most this many chunks long.
const MAX_SLOTS: u64 = 1 << 20;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The layout of a slab.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    size_bytes: u64,
    chunk_bytes: u32,
    has_second_table: bool,
    blocks: u32,
    first_slot_bytes: u64,
    slots: u32,
}

impl Geometry {
    /// The layout of a slab of `size_bytes`. `None` unless the size is a multiple of 4096, the chunk size is a power of two from
    /// 4096 on, and there is room for 1 to 2^20 slots.
    pub fn new(size_bytes: u64, chunk_bytes: u32, has_second_table: bool) -> Option<Geometry> {
        let chunk = u64::from(chunk_bytes);
        if !chunk.is_power_of_two() || chunk < BLOCK || !size_bytes.is_multiple_of(BLOCK) {
            return None;
        }
        let most = Some(size_bytes / chunk).filter(|most| *most <= MAX_SLOTS)?;
        let blocks = (most + most.div_ceil(16)).div_ceil(BLOCK_ENTRIES.into());
        let first_slot_bytes = (BLOCK + blocks * BLOCK).next_multiple_of(chunk);
        let tail_bytes = BLOCK + u64::from(has_second_table) * blocks * BLOCK;
        let slots = size_bytes.checked_sub(first_slot_bytes + tail_bytes)? / chunk;
        (slots > 0).then_some(Geometry {
            size_bytes,
            chunk_bytes,
            has_second_table,
            blocks: blocks as u32,
            first_slot_bytes,
            slots: slots as u32,
        })
    }

    /// The size of the slab.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The size of a slot.
    pub fn chunk_bytes(&self) -> u64 {
        self.chunk_bytes.into()
    }

    /// Whether the table is stored twice.
    pub fn has_second_table(&self) -> bool {
        self.has_second_table
    }

    /// The number of slots. The entry of a slot has the slot's number as its position.
    pub fn slots(&self) -> u32 {
        self.slots
    }

    /// The number of entries. Those from position [`Geometry::slots`] on are spare, and hold only zero entries.
    pub fn entries(&self) -> u32 {
        self.blocks * BLOCK_ENTRIES
    }

    /// The number of blocks in one table.
    pub fn blocks(&self) -> u32 {
        self.blocks
    }

    /// The number of sectors in one table.
    pub fn sectors(&self) -> u32 {
        self.blocks * BLOCK_SECTORS
    }

    /// The length of one table.
    pub fn table_bytes(&self) -> u64 {
        u64::from(self.blocks) * BLOCK
    }

    /// Where each table begins.
    pub fn table_offsets(&self) -> impl Iterator<Item = u64> + use<> {
        let second = || self.size_bytes - BLOCK - self.table_bytes();
        std::iter::once(BLOCK).chain(self.has_second_table.then(second))
    }

    /// Where a slot begins.
    pub fn slot_offset(&self, slot: u32) -> u64 {
        self.first_slot_bytes + u64::from(slot) * self.chunk_bytes()
    }

    /// The slot that has a byte of the slab, if any has.
    pub fn slot_at(&self, offset_bytes: u64) -> Option<u32> {
        let slot = offset_bytes.checked_sub(self.first_slot_bytes)? / self.chunk_bytes();
        u32::try_from(slot).ok().filter(|slot| *slot < self.slots)
    }
}
