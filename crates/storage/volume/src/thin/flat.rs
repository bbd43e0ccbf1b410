//! A volume's array from chunk to place, which requests read without a lock.
//!
//! It is a cache of the family's index. A page is built when it is first needed, and volumes that read the same entries share
//! it. So opening a volume, a clone and a snapshot visit no chunk.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, LazyLock, OnceLock};

use arc_swap::{ArcSwapOption, Guard};
use thin_table::PAGE_CHUNKS;

/// The cell of a hole. No entry has this place.
pub(super) const HOLE: u32 = 0;

/// Set in a cell beside the place if the volume may write to the slot.
pub(super) const OWNED: u32 = 1 << 31;

pub(super) struct FlatPage {
    /// The generation in which its volume changes it, and in which [`OWNED`] counts. A snapshot ends that for all pages at once.
    pub(super) generation: Option<u32>,
    cells: Box<[AtomicU32]>,
}

impl FlatPage {
    /// A page of holes.
    pub(super) fn new(generation: Option<u32>) -> FlatPage {
        FlatPage {
            generation,
            cells: (0..PAGE_CHUNKS).map(|_| AtomicU32::new(HOLE)).collect(),
        }
    }

    /// The page of holes that all volumes share.
    pub(super) fn empty() -> Arc<FlatPage> {
        static EMPTY: LazyLock<Arc<FlatPage>> = LazyLock::new(|| Arc::new(FlatPage::new(None)));
        EMPTY.clone()
    }

    #[inline]
    pub(super) fn get(&self, chunk: u32) -> u32 {
        self.cells[(chunk % PAGE_CHUNKS) as usize].load(SeqCst)
    }

    /// The caller has the family's lock.
    pub(super) fn set(&self, chunk: u32, cell: u32) {
        self.cells[(chunk % PAGE_CHUNKS) as usize].store(cell, SeqCst);
    }

    /// Sets a cell of a page that no request can see yet.
    pub(super) fn fill(&mut self, chunk: u32, cell: u32) {
        *self.cells[(chunk % PAGE_CHUNKS) as usize].get_mut() = cell;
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
