//! A set of the chunks of one page.

use std::ops::{BitAnd, BitOr, BitOrAssign, Range, Sub};

use crate::entry::PAGE_CHUNKS;

const WORDS: usize = PAGE_CHUNKS as usize / 64;

/// Some chunks of one page. It takes the numbers of chunks in their volume, and ignores which page they are in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mask([u64; WORDS]);

impl Mask {
    /// Adds a chunk.
    pub fn insert(&mut self, chunk: u32) {
        self.0[chunk as usize / 64 % WORDS] |= 1 << (chunk % 64);
    }

    /// Whether it has a chunk.
    pub fn has(&self, chunk: u32) -> bool {
        self.0[chunk as usize / 64 % WORDS] >> (chunk % 64) & 1 == 1
    }

    /// Whether it has no chunk.
    pub fn is_empty(&self) -> bool {
        *self == Mask::default()
    }

    /// The number of its chunks.
    pub fn count(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    /// Its chunks in ascending order, as chunks of `page`.
    pub fn chunks(self, page: u32) -> impl DoubleEndedIterator<Item = u32> {
        let all = page * PAGE_CHUNKS..(page + 1) * PAGE_CHUNKS;
        all.filter(move |chunk| self.has(*chunk))
    }

    fn with(self, other: Mask, combine: impl Fn(u64, u64) -> u64) -> Mask {
        Mask(std::array::from_fn(|at| combine(self.0[at], other.0[at])))
    }
}

impl From<Range<u32>> for Mask {
    fn from(chunks: Range<u32>) -> Mask {
        let start = chunks.start % PAGE_CHUNKS;
        let below = |end: u32, word: usize| match end.saturating_sub(word as u32 * 64) {
            bits @ 0..64 => (1 << bits) - 1,
            _ => u64::MAX,
        };
        let end = start + chunks.len() as u32;
        Mask(std::array::from_fn(|word| {
            below(end, word) & !below(start, word)
        }))
    }
}

impl FromIterator<u32> for Mask {
    fn from_iter<I: IntoIterator<Item = u32>>(chunks: I) -> Mask {
        let mut mask = Mask::default();
        chunks.into_iter().for_each(|chunk| mask.insert(chunk));
        mask
    }
}

impl BitAnd for Mask {
    type Output = Mask;

    fn bitand(self, other: Mask) -> Mask {
        self.with(other, |one, other| one & other)
    }
}

impl BitOr for Mask {
    type Output = Mask;

    fn bitor(self, other: Mask) -> Mask {
        self.with(other, |one, other| one | other)
    }
}

impl BitOrAssign for Mask {
    fn bitor_assign(&mut self, other: Mask) {
        *self = *self | other;
    }
}

impl Sub for Mask {
    type Output = Mask;

    fn sub(self, other: Mask) -> Mask {
        self.with(other, |one, other| one & !other)
    }
}
