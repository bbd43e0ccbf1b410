//! The entries of a family, by chunk.
//!
//! A reader reads the entry with the newest generation in its [`Lineage`]. Within a generation, data wins over zeroes. A chunk
//! without an entry is a hole.
//!
//! A crash can leave two data entries with the same point and chunk. One of them wins, and the other one is its *twin*.

mod page;
mod readers;

use std::collections::BTreeMap;

use crate::entry::{Entry, Point, page_of};
use crate::tree::Lineage;
use page::Page;

pub use readers::{Reads, Unmapping, Usage};

/// An entry and its *place*: a number by which the user of an [`Index`] finds the entry's slab and position.
pub type Placed = (Entry, u32);

/// The entries of a family. Each question concerns one chunk or one page, so a large index can be visited in short steps.
#[derive(Default)]
pub struct Index {
    pages: BTreeMap<u32, Page>,
    /// The highest generation that each branch has had an entry of.
    newest: BTreeMap<u32, u32>,
}

impl Index {
    /// Adds a valid entry, unless the index has it already. If another place has the same data entry, `wins(place, other)` says
    /// which of them is read. The answer must be the same after every restart.
    pub fn insert(&mut self, entry: Entry, place: u32, wins: impl Fn(u32, u32) -> bool) {
        self.extend(&mut [(entry, place)], wins);
    }

    /// [`Index::insert`] for many entries, which is several times faster. It sorts them.
    pub fn extend(&mut self, entries: &mut [Placed], wins: impl Fn(u32, u32) -> bool) {
        let stratum = |(entry, _): &Placed| (page_of(entry.chunk), entry.point);
        entries.sort_unstable_by_key(|(entry, _)| (entry.point, entry.chunk));
        for entries in entries.chunk_by(|one, other| stratum(one) == stratum(other)) {
            let (page, point) = stratum(&entries[0]);
            self.pages.entry(page).or_default().insert(entries, &wins);
            let newest = self.newest.entry(point.branch).or_default();
            *newest = point.generation.max(*newest);
        }
    }

    /// Removes an entry, and returns whether the index had it. A twin takes over from it.
    pub fn remove(&mut self, placed: Placed) -> bool {
        let number = page_of(placed.0.chunk);
        let Some(page) = self.pages.get_mut(&number) else {
            return false;
        };
        let is_removed = page.remove(placed);
        if page.strata.is_empty() {
            self.pages.remove(&number);
        }
        is_removed
    }

    /// Removes all entries of a branch. It visits every page, but not every entry.
    pub fn remove_branch(&mut self, branch: u32) {
        self.newest.remove(&branch);
        self.pages.retain(|_, page| {
            page.strata.retain(|it| it.point.branch != branch);
            page.twins.retain(|(it, _)| it.point.branch != branch);
            !page.strata.is_empty()
        });
    }

    /// Removes the entries of a page for which `keep` returns false.
    pub fn retain_in(
        &mut self,
        page: u32,
        keep: impl Fn(&Placed) -> bool,
        wins: impl Fn(u32, u32) -> bool,
    ) {
        if !self.entries(page).all(|it| keep(&it)) {
            let mut kept = Vec::from_iter(self.entries(page).filter(keep));
            self.pages.remove(&page);
            self.extend(&mut kept, wins);
        }
    }

    /// The first page from `page` on that has entries.
    pub fn next_page(&self, page: u32) -> Option<u32> {
        self.pages.range(page..).next().map(|(number, _)| *number)
    }

    /// All entries of a page, with the twins.
    pub fn entries(&self, page: u32) -> impl Iterator<Item = Placed> {
        let found = self.pages.get(&page).into_iter();
        found.flat_map(move |it| it.entries(page))
    }

    /// The zero entries of a page.
    pub fn zero_entries(&self, page: u32) -> impl Iterator<Item = Placed> {
        let strata = self.pages.get(&page).into_iter().flat_map(|it| &it.strata);
        strata.flat_map(|it| it.zeroes.iter().copied())
    }

    /// The twins of a page. Each must be erased durably before its chunk changes.
    pub fn twins(&self, page: u32) -> &[Placed] {
        self.pages.get(&page).map_or(&[], |it| &it.twins)
    }

    /// The highest generation that a branch has had an entry of.
    pub fn newest_generation(&self, branch: u32) -> Option<u32> {
        self.newest.get(&branch).copied()
    }

    /// The entry that a reader reads for a chunk.
    pub fn find(&self, lineage: &Lineage, chunk: u32) -> Option<Placed> {
        self.pages.get(&page_of(chunk))?.find(lineage, chunk)
    }

    /// The points of a reader's lineage that have entries in a page, newest first. Readers with the same points read the same.
    pub fn visible(&self, lineage: &Lineage, page: u32) -> Vec<Point> {
        let Some(found) = self.pages.get(&page) else {
            return Vec::new();
        };
        let visible = found.visible(lineage).into_iter();
        visible.map(|at| found.strata[at].point).collect()
    }

    /// Whether one of the `readers` reads a data entry, or would read it after a power cut. `is_durable` says whether the entry
    /// at a place outlasts one.
    pub fn is_read<'a>(
        &self,
        entry: Entry,
        mut readers: impl Iterator<Item = &'a Lineage>,
        is_durable: impl Fn(u32) -> bool,
    ) -> bool {
        readers.any(|lineage| {
            let reads = |(found, place): Placed| found == entry || !is_durable(place);
            lineage.has(entry.point) && self.find(lineage, entry.chunk).is_some_and(reads)
        })
    }
}
