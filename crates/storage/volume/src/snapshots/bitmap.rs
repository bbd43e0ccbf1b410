//! Which chunks a write may change at once, because their old content is saved.

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The bits come in pages, which are allocated when they are first set. So a new bitmap costs the same for any volume.
const PAGE_WORDS: usize = 1024;
const PAGE_CHUNKS: u32 = PAGE_WORDS as u32 * 64;

/// The chunks that have a durable entry of `generation` or a later one. Bits are set, and never cleared.
pub struct SavedChunks {
    pub(super) generation: u32,
    /// The size of a chunk.
    pub chunk_bytes: u64,
    /// How many chunks the snapshot has. What the volume has beyond them needs no saving.
    pub chunks: u32,
    count: AtomicU64,
    pages: Vec<OnceLock<Box<[AtomicU64]>>>,
}

impl SavedChunks {
    /// No chunk is saved yet.
    pub fn new(generation: u32, chunk_bytes: u64, chunks: u32) -> Self {
        SavedChunks {
            generation,
            chunk_bytes,
            chunks,
            count: AtomicU64::new(0),
            pages: (0..chunks.div_ceil(PAGE_CHUNKS))
                .map(|_| OnceLock::new())
                .collect(),
        }
    }

    /// Whether a chunk is saved.
    pub fn has(&self, chunk: u32) -> bool {
        let page = self
            .pages
            .get((chunk / PAGE_CHUNKS) as usize)
            .and_then(OnceLock::get);
        page.is_some_and(|page| {
            page[(chunk % PAGE_CHUNKS / 64) as usize].load(SeqCst) >> (chunk % 64) & 1 == 1
        })
    }

    /// Marks a chunk as saved.
    pub fn set(&self, chunk: u32) {
        if chunk >= self.chunks {
            return;
        }
        let page = self.pages[(chunk / PAGE_CHUNKS) as usize]
            .get_or_init(|| (0..PAGE_WORDS).map(|_| AtomicU64::new(0)).collect());
        let bit = 1 << (chunk % 64);
        let before = page[(chunk % PAGE_CHUNKS / 64) as usize].fetch_or(bit, SeqCst);
        self.count.fetch_add(u64::from(before & bit == 0), SeqCst);
    }

    /// The chunks in a range of bytes that must be saved before it is changed.
    pub fn missing(&self, bytes: Range<u64>) -> impl Iterator<Item = u32> {
        let shift = self.chunk_bytes.trailing_zeros();
        let within = |chunk: u64| chunk.min(self.chunks.into()) as u32;
        let chunks = match bytes.is_empty() {
            true => 0..0,
            false => within(bytes.start >> shift)..within(((bytes.end - 1) >> shift) + 1),
        };
        chunks.filter(|chunk| !self.has(*chunk))
    }

    /// The bits of the 64 chunks from `64 * number` on.
    pub fn word(&self, number: usize) -> u64 {
        let page = self.pages.get(number / PAGE_WORDS).and_then(OnceLock::get);
        page.map_or(0, |page| page[number % PAGE_WORDS].load(SeqCst))
    }

    /// How many chunks are not saved yet.
    pub fn missing_count(&self) -> u64 {
        u64::from(self.chunks) - self.count.load(SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_needs_each_chunk_that_it_touches() {
        let saved = SavedChunks::new(1, 4096, PAGE_CHUNKS + 2);
        let missing = |bytes| saved.missing(bytes).collect::<Vec<_>>();
        assert_eq!(missing(4095..4097), [0, 1]);
        assert_eq!(missing(4096..8192), [1]);
        assert_eq!(missing(100..100), [0u32; 0]);
        let page_end = u64::from(PAGE_CHUNKS) * 4096;
        for chunk in [PAGE_CHUNKS, PAGE_CHUNKS, PAGE_CHUNKS + 2] {
            saved.set(chunk);
        }
        assert_eq!(
            missing(page_end - 1..u64::MAX),
            [PAGE_CHUNKS - 1, PAGE_CHUNKS + 1]
        );
        assert_eq!(saved.missing_count(), u64::from(PAGE_CHUNKS) + 1);
    }
}
