//! A set of a volume's chunks, and lists of byte ranges.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

const PAGE_WORDS: usize = 1024;
const PAGE_CHUNKS: u32 = PAGE_WORDS as u32 * 64;

/// The bits of [`PAGE_CHUNKS`] chunks. A page that is empty, or was filled in one step, has no words.
#[derive(Default)]
struct Page {
    is_full: AtomicBool,
    /// How many bits of `words` are set.
    count: AtomicU32,
    words: OnceLock<Box<[AtomicU64]>>,
}

/// A set of chunks that only grows. It is read without a lock. For 4 TiB in chunks of 64 KiB it takes 32 KiB, and 8 KiB more for
/// each 4 GiB in which single chunks were added.
pub struct ChunkSet {
    /// The size of a chunk, a power of two.
    pub chunk_bytes: u64,
    /// The number of chunks. Those beyond it are neither in the set nor missing.
    pub chunks: u32,
    pages: Vec<Page>,
}

impl ChunkSet {
    /// An empty set.
    pub fn new(chunk_bytes: u64, chunks: u32) -> Self {
        ChunkSet {
            chunk_bytes,
            chunks,
            pages: (0..chunks.div_ceil(PAGE_CHUNKS))
                .map(|_| Page::default())
                .collect(),
        }
    }

    /// Whether a chunk is in the set.
    pub fn has(&self, chunk: u32) -> bool {
        self.word(chunk as usize / 64) >> (chunk % 64) & 1 == 1
    }

    /// The bits of the 64 chunks from `64 * number` on.
    pub fn word(&self, number: usize) -> u64 {
        match self.pages.get(number / PAGE_WORDS) {
            Some(page) if page.is_full.load(SeqCst) => u64::MAX,
            Some(page) => page
                .words
                .get()
                .map_or(0, |words| words[number % PAGE_WORDS].load(SeqCst)),
            None => 0,
        }
    }

    /// Adds a chunk.
    pub fn insert(&self, chunk: u32) {
        self.insert_range(chunk..chunk.saturating_add(1));
    }

    /// Adds a range of chunks.
    pub fn insert_range(&self, chunks: Range<u32>) {
        let (mut at, end) = (chunks.start, chunks.end.min(self.chunks));
        while at < end {
            let page = &self.pages[(at / PAGE_CHUNKS) as usize];
            if at.is_multiple_of(PAGE_CHUNKS) && end - at >= PAGE_CHUNKS {
                page.is_full.store(true, SeqCst);
                at += PAGE_CHUNKS;
                continue;
            }
            let words = page
                .words
                .get_or_init(|| (0..PAGE_WORDS).map(|_| AtomicU64::new(0)).collect());
            let length = (64 - at % 64).min(end - at);
            let bits = u64::MAX >> (64 - length) << (at % 64);
            let before = words[(at % PAGE_CHUNKS / 64) as usize].fetch_or(bits, SeqCst);
            page.count.fetch_add((bits & !before).count_ones(), SeqCst);
            at += length;
        }
    }

    /// How many chunks are not in the set.
    pub fn missing_count(&self) -> u64 {
        let present = self.pages.iter().map(|page| u64::from(page.present()));
        u64::from(self.chunks) - present.sum::<u64>()
    }

    /// The first of some chunks that is not in the set.
    pub fn next_missing(&self, chunks: Range<u32>) -> Option<u32> {
        self.next(chunks, false)
    }

    /// The first of some chunks that is in the set.
    pub fn next_present(&self, chunks: Range<u32>) -> Option<u32> {
        self.next(chunks, true)
    }

    fn next(&self, chunks: Range<u32>, is_present: bool) -> Option<u32> {
        let (mut at, end) = (chunks.start, chunks.end.min(self.chunks));
        let nothing = if is_present { 0 } else { PAGE_CHUNKS };
        while at < end {
            let bits = self.word(at as usize / 64);
            let bits = if is_present { bits } else { !bits } >> (at % 64);
            if bits != 0 {
                return at
                    .checked_add(bits.trailing_zeros())
                    .filter(|found| *found < end);
            }
            let skips_page = self.pages[(at / PAGE_CHUNKS) as usize].present() == nothing;
            let step = if skips_page { PAGE_CHUNKS } else { 64 };
            at = (at / step * step).checked_add(step)?;
        }
        None
    }

    /// The chunks that a range of bytes touches.
    pub fn chunks_of(&self, bytes: &Range<u64>) -> Range<u32> {
        let shift = self.chunk_bytes.trailing_zeros();
        let within = |chunk: u64| chunk.min(self.chunks.into()) as u32;
        match bytes.is_empty() {
            true => 0..0,
            false => within(bytes.start >> shift)..within(((bytes.end - 1) >> shift) + 1),
        }
    }

    /// The chunks that a range of bytes touches and that are not in the set.
    pub fn missing(&self, bytes: Range<u64>) -> impl Iterator<Item = u32> {
        let mut rest = self.chunks_of(&bytes);
        std::iter::from_fn(move || {
            let found = self.next_missing(rest.clone())?;
            rest.start = found + 1;
            Some(found)
        })
    }

    /// The parts of a range of bytes whose chunks are not in the set, in order.
    pub fn missing_ranges(&self, bytes: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let mut rest = self.chunks_of(&bytes);
        std::iter::from_fn(move || {
            let first = self.next_missing(rest.clone())?;
            rest.start = self.next_present(first + 1..rest.end).unwrap_or(rest.end);
            let at =
                |chunk: u32| (u64::from(chunk) * self.chunk_bytes).clamp(bytes.start, bytes.end);
            Some(at(first)..at(rest.start))
        })
    }
}

impl Page {
    fn present(&self) -> u32 {
        match self.is_full.load(SeqCst) {
            true => PAGE_CHUNKS,
            false => self.count.load(SeqCst),
        }
    }
}

/// Appends a range to a sorted list, or merges it with the last one if they touch. It must not begin before the last one.
pub fn push_range(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        _ if range.is_empty() => {}
        Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
        _ => ranges.push(range),
    }
}

/// Sorts ranges, joins those that touch, and leaves out the empty ones.
pub fn merged(ranges: impl IntoIterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    block::Ranges::from_iter(ranges).iter().collect()
}

/// The rest of a range without some sorted parts of it.
pub fn without(bytes: Range<u64>, parts: Vec<Range<u64>>) -> Vec<Range<u64>> {
    let (mut rest, mut at) = (Vec::new(), bytes.start);
    for part in parts {
        push_range(&mut rest, at..part.start);
        at = part.end;
    }
    push_range(&mut rest, at..bytes.end);
    rest
}

/// A set with the same chunks that reaches to `size_bytes`.
pub fn covering(filled: Arc<ChunkSet>, size_bytes: u64) -> Arc<ChunkSet> {
    let chunks = u32::try_from(size_bytes.div_ceil(filled.chunk_bytes)).unwrap_or(u32::MAX);
    if chunks <= filled.chunks {
        return filled;
    }
    let (larger, mut at) = (ChunkSet::new(filled.chunk_bytes, chunks), 0);
    while let Some(first) = filled.next_present(at..filled.chunks) {
        at = filled
            .next_missing(first..filled.chunks)
            .unwrap_or(filled.chunks);
        larger.insert_range(first..at);
    }
    Arc::new(larger)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_range_needs_each_chunk_that_it_touches() {
        let saved = ChunkSet::new(4096, PAGE_CHUNKS + 2);
        let missing = |bytes| saved.missing(bytes).collect::<Vec<_>>();
        assert_eq!(missing(4095..4097), [0, 1]);
        assert_eq!(missing(4096..8192), [1]);
        assert_eq!(missing(100..100), [0u32; 0]);
        let page_end = u64::from(PAGE_CHUNKS) * 4096;
        for chunk in [PAGE_CHUNKS, PAGE_CHUNKS, PAGE_CHUNKS + 2] {
            saved.insert(chunk);
        }
        assert_eq!(
            missing(page_end - 1..u64::MAX),
            [PAGE_CHUNKS - 1, PAGE_CHUNKS + 1]
        );
        assert_eq!(saved.missing_count(), u64::from(PAGE_CHUNKS) + 1);
    }

    #[test]
    fn large_ranges_take_no_memory() {
        let set = ChunkSet::new(64 << 10, 64 << 20);
        set.insert_range(1..set.chunks);
        assert_eq!(
            set.pages
                .iter()
                .filter(|page| page.words.get().is_some())
                .count(),
            1
        );
        assert_eq!(set.missing(0..4 << 40).collect::<Vec<_>>(), [0]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn it_agrees_with_a_list_of_flags(added in prop::collection::vec((0..4u32, 0..200u32, 0..3u32, 0..200u32), 0..6)) {
            let chunks = 3 * PAGE_CHUNKS + 70;
            let (set, mut flags) = (ChunkSet::new(2, chunks), vec![false; chunks as usize]);
            for (page, within, pages, length) in added {
                let start = (page * PAGE_CHUNKS + within).saturating_sub(100);
                let range = start..start + pages * PAGE_CHUNKS + length;
                flags.iter_mut().take(range.end as usize).skip(start as usize).for_each(|flag| *flag = true);
                set.insert_range(range);
            }
            let mut expected = Vec::new();
            for (chunk, _) in (0..).zip(&flags).filter(|(_, flag)| !**flag) {
                push_range(&mut expected, (2 * chunk).max(1)..2 * chunk + 2);
            }
            prop_assert_eq!(set.missing_ranges(1..u64::MAX).collect::<Vec<_>>(), expected);
            prop_assert_eq!(set.missing_count(), flags.iter().filter(|flag| !**flag).count() as u64);
        }
    }
}
