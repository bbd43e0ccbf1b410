//! A volume's array from chunk to place, which requests read without a lock.
//!
//! It is a cache of the family's index. A page is built when it is first needed, and volumes that read the same entries share
//! it. So opening a volume, a clone and a snapshot visit no chunk.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, LazyLock, OnceLock};

use arc_swap::{ArcSwapOption, Guard};
use thin_table::PAGE_CHUNKS;

/// The cell of a hole. No entry has this place.
pub(super) const HOLE: u32 = 0;

/// Set in a cell beside the place if the volume may write to the slot.
pub(super) const OWNED: u32 = 1 << 31;

/// A page takes memory in parts of this many cells, so that scattered chunks do not cost a whole page each.
const PART_CELLS: usize = 64;
const PARTS: usize = PAGE_CHUNKS as usize / PART_CELLS;

type Part = Box<[AtomicU32; PART_CELLS]>;

pub(super) struct FlatPage {
    /// The generation in which its volume changes it, and in which [`OWNED`] counts. A snapshot ends that for all pages at once.
    pub(super) generation: Option<u32>,
    /// A missing part has only holes.
    parts: [OnceLock<Part>; PARTS],
}

impl FlatPage {
    /// A page of holes.
    pub(super) fn new(generation: Option<u32>) -> FlatPage {
        FlatPage {
            generation,
            parts: Default::default(),
        }
    }

    /// The page of holes that all volumes share.
    pub(super) fn empty() -> Arc<FlatPage> {
        static EMPTY: LazyLock<Arc<FlatPage>> = LazyLock::new(|| Arc::new(FlatPage::new(None)));
        EMPTY.clone()
    }

    #[inline]
    pub(super) fn get(&self, chunk: u32) -> u32 {
        let part = self.parts[chunk as usize / PART_CELLS % PARTS].get();
        part.map_or(HOLE, |cells| {
            cells[chunk as usize % PART_CELLS].load(SeqCst)
        })
    }

    /// The caller has the family's lock.
    pub(super) fn set(&self, chunk: u32, cell: u32) {
        if self.get(chunk) != cell {
            self.cell(chunk).store(cell, SeqCst);
        }
    }

    /// Sets a cell of a page that no request can see yet.
    pub(super) fn fill(&mut self, chunk: u32, cell: u32) {
        self.cell(chunk).store(cell, Relaxed);
    }

    fn cell(&self, chunk: u32) -> &AtomicU32 {
        let holes = || Box::new([const { AtomicU32::new(HOLE) }; PART_CELLS]);
        let cells = self.parts[chunk as usize / PART_CELLS % PARTS].get_or_init(holes);
        &cells[chunk as usize % PART_CELLS]
    }
}

/// Three levels reach every page that a volume can have, so growing needs nothing.
const LEAF: usize = 256;
const MIDDLE: usize = 256;
const TOP: usize = 64;

type Level<T> = OnceLock<Box<[T]>>;

fn level<T: Default>(length: usize) -> Box<[T]> {
    (0..length).map(|_| T::default()).collect()
}

pub(super) struct Flat {
    pages: Box<[Level<Level<ArcSwapOption<FlatPage>>>]>,
    /// How often the volume has stopped reading entries of older generations.
    departures: AtomicU64,
}

impl Flat {
    pub(super) fn new() -> Flat {
        Flat {
            pages: level(TOP),
            departures: AtomicU64::new(0),
        }
    }

    /// A read takes this before its lookup and after its I/O. If both are equal, no other volume has come to own its slots.
    #[inline]
    pub(super) fn departures(&self) -> u64 {
        self.departures.load(SeqCst)
    }

    /// Call it under the family's lock, after cells that showed older entries have been changed.
    pub(super) fn note_departure(&self) {
        self.departures.fetch_add(1, SeqCst);
    }

    #[inline]
    pub(super) fn get(&self, page: u32) -> Option<Guard<Option<Arc<FlatPage>>>> {
        let page = page as usize;
        let leaf = self.pages[page / LEAF / MIDDLE].get()?[page / LEAF % MIDDLE].get()?;
        Some(leaf[page % LEAF].load())
    }

    pub(super) fn full(&self, page: u32) -> Option<Arc<FlatPage>> {
        Guard::into_inner(self.get(page)?)
    }

    pub(super) fn set(&self, page: u32, content: Option<Arc<FlatPage>>) {
        let page = page as usize;
        let middle = self.pages[page / LEAF / MIDDLE].get_or_init(|| level(MIDDLE));
        middle[page / LEAF % MIDDLE].get_or_init(|| level(LEAF))[page % LEAF].store(content);
    }

    pub(super) fn clear(&self) {
        let middles = self.pages.iter().filter_map(OnceLock::get);
        for page in middles.flatten().filter_map(OnceLock::get).flatten() {
            if page.load().is_some() {
                page.store(None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_with_one_chunk_takes_a_seventh_of_the_memory_of_its_cells() {
        let (page, chunks) = (FlatPage::new(None), 5 * PAGE_CHUNKS..6 * PAGE_CHUNKS);
        let cell_of = |chunk: u32| if chunk % PAGE_CHUNKS == 700 { 9 } else { HOLE };
        chunks
            .clone()
            .for_each(|chunk| page.set(chunk, cell_of(chunk)));
        assert!(
            chunks
                .clone()
                .all(|chunk| page.get(chunk) == cell_of(chunk))
        );
        let parts = page.parts.iter().filter_map(OnceLock::get).count();
        let bytes = size_of::<FlatPage>() + parts * PART_CELLS * 4;
        assert!(bytes <= PAGE_CHUNKS as usize * 4 / 7, "{bytes}");
        chunks.clone().for_each(|chunk| page.set(chunk, chunk));
        assert!(chunks.clone().map(|chunk| page.get(chunk)).eq(chunks));
    }
}
