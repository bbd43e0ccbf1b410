//! The entries of a family for one page of chunks.

use std::cmp::Reverse;

use super::Placed;
use crate::entry::{Entry, PAGE_CHUNKS, Point};
use crate::mask::Mask;
use crate::tree::Lineage;

/// A data entry in 6 bytes: its chunk within the page, and its place.
#[derive(Clone, Copy)]
pub(super) struct Cell([u16; 3]);

impl Cell {
    fn new(chunk: u32, place: u32) -> Cell {
        Cell([
            (chunk % PAGE_CHUNKS) as u16,
            place as u16,
            (place >> 16) as u16,
        ])
    }

    pub(super) fn within(self) -> u32 {
        self.0[0].into()
    }

    pub(super) fn place(self) -> u32 {
        u32::from(self.0[1]) | u32::from(self.0[2]) << 16
    }
}

/// The entries of one point in one page.
pub(super) struct Stratum {
    pub(super) point: Point,
    /// Sorted by chunk.
    pub(super) data: Vec<Cell>,
    pub(super) zeroes: Vec<Placed>,
}

impl Stratum {
    fn len(&self) -> usize {
        self.data.len() + self.zeroes.len()
    }

    fn search(&self, chunk: u32) -> Result<usize, usize> {
        let within = chunk % PAGE_CHUNKS;
        match self.data.last() {
            Some(last) if last.within() >= within => self
                .data
                .binary_search_by_key(&within, |cell| cell.within()),
            _ => Err(self.data.len()),
        }
    }

    /// Inserts cells before the cells with these indexes. Each old cell is moved once.
    fn merge(&mut self, new: &[(usize, Cell)]) {
        let mut end = self.data.len();
        if self.data.capacity() < end + new.len() {
            // In small steps, because these cells are a third of all memory.
            self.data
                .reserve_exact(new.len().max(end / 8).min(PAGE_CHUNKS as usize - end));
        }
        self.data.extend(new.iter().map(|(_, cell)| *cell));
        if new.first().is_none_or(|(at, _)| *at == end) {
            return;
        }
        for (before, &(at, cell)) in new.iter().enumerate().rev() {
            self.data.copy_within(at..end, at + before + 1);
            (self.data[at + before], end) = (cell, at);
        }
    }

    /// The entry that it has for a chunk. Data wins over zeroes.
    fn find(&self, chunk: u32) -> Option<Placed> {
        match self.search(chunk) {
            Ok(at) => Some((Entry::data(self.point, chunk), self.data[at].place())),
            Err(_) => {
                let mut zeroes = self.zeroes.iter().copied();
                zeroes.find(|(entry, _)| entry.chunks().contains(&chunk))
            }
        }
    }

    pub(super) fn data_mask(&self) -> Mask {
        match self.data.len() as u32 {
            PAGE_CHUNKS => Mask::from(0..PAGE_CHUNKS),
            _ => self.data.iter().map(|cell| cell.within()).collect(),
        }
    }

    pub(super) fn zero_mask(&self) -> Mask {
        let runs = self.zeroes.iter().map(|(it, _)| Mask::from(it.chunks()));
        runs.fold(Mask::default(), |all, run| all | run)
    }

    pub(super) fn data_entries(&self, page: u32) -> impl Iterator<Item = Placed> {
        self.data.iter().map(move |cell| {
            let chunk = page * PAGE_CHUNKS + cell.within();
            (Entry::data(self.point, chunk), cell.place())
        })
    }
}

#[derive(Default)]
pub(super) struct Page {
    /// Sorted by point. None is empty.
    pub(super) strata: Vec<Stratum>,
    /// Data entries that lose against another one with the same point and chunk.
    pub(super) twins: Vec<Placed>,
}

impl Page {
    pub(super) fn search(&self, point: Point) -> Result<usize, usize> {
        self.strata.binary_search_by_key(&point, |it| it.point)
    }

    /// Adds entries of one point. Its data entries must be sorted by chunk.
    pub(super) fn insert(&mut self, entries: &[Placed], wins: &impl Fn(u32, u32) -> bool) {
        let point = entries[0].0.point;
        let at = self.search(point).unwrap_or_else(|at| {
            self.strata.reserve_exact(1 + self.strata.len() / 8);
            let (data, zeroes) = (Vec::new(), Vec::new());
            self.strata.insert(
                at,
                Stratum {
                    point,
                    data,
                    zeroes,
                },
            );
            at
        });
        let stratum = &mut self.strata[at];
        // The new cells, each with the index of the old cell that it goes before.
        let mut new: Vec<(usize, Cell)> = Vec::with_capacity(entries.len());
        for &(entry, place) in entries {
            if !entry.is_data() {
                if !stratum.zeroes.contains(&(entry, place)) {
                    stratum.zeroes.push((entry, place));
                }
                continue;
            }
            let cell = Cell::new(entry.chunk, place);
            let known = match (stratum.search(entry.chunk), new.last_mut()) {
                (Ok(at), _) => &mut stratum.data[at],
                (_, Some((_, last))) if last.within() == cell.within() => last,
                (Err(at), _) => {
                    new.push((at, cell));
                    continue;
                }
            };
            if known.place() != place {
                self.twins.retain(|twin| *twin != (entry, place));
                let loser = match wins(place, known.place()) {
                    true => std::mem::replace(known, cell),
                    false => cell,
                };
                self.twins.push((entry, loser.place()));
            }
        }
        stratum.merge(&new);
    }

    pub(super) fn remove(&mut self, (entry, place): Placed) -> bool {
        let Ok(index) = self.search(entry.point) else {
            return false;
        };
        let stratum = &mut self.strata[index];
        let before = stratum.len() + self.twins.len();
        self.twins.retain(|twin| *twin != (entry, place));
        stratum.zeroes.retain(|run| *run != (entry, place));
        if let Ok(at) = stratum.search(entry.chunk)
            && entry.is_data()
            && stratum.data[at].place() == place
        {
            match self.twins.iter().position(|(twin, _)| *twin == entry) {
                Some(twin) => stratum.data[at] = Cell::new(entry.chunk, self.twins.remove(twin).1),
                None => drop(stratum.data.remove(at)),
            }
            if stratum.data.len() < stratum.data.capacity() / 2 {
                stratum.data.shrink_to_fit();
            }
        }
        let is_removed = stratum.len() + self.twins.len() < before;
        if stratum.len() == 0 {
            self.strata.remove(index);
        }
        is_removed
    }

    pub(super) fn entries(&self, page: u32) -> impl Iterator<Item = Placed> {
        let strata = self.strata.iter();
        let all = strata.flat_map(move |it| it.data_entries(page).chain(it.zeroes.iter().copied()));
        all.chain(self.twins.iter().copied())
    }

    /// The strata of one branch up to a point, newest first.
    fn up_to(&self, point: Point) -> impl Iterator<Item = usize> {
        let end = self.strata.partition_point(|it| it.point <= point);
        let newest_first = (0..end).rev();
        newest_first.take_while(move |at| self.strata[*at].point.branch == point.branch)
    }

    /// The strata that a reader sees, newest generation first.
    ///
    /// A branch normally has only newer generations than its parent. While entries are relabelled, both have some of each.
    pub(super) fn visible(&self, lineage: &Lineage) -> Vec<usize> {
        let mut visible = Vec::from_iter(lineage.points().iter().flat_map(|it| self.up_to(*it)));
        visible.sort_by_key(|at| Reverse(self.strata[*at].point.generation));
        visible
    }

    pub(super) fn same_generation(&self, one: usize, other: usize) -> bool {
        self.strata[one].point.generation == self.strata[other].point.generation
    }

    pub(super) fn find(&self, lineage: &Lineage, chunk: u32) -> Option<Placed> {
        let newest = |point: &Point| {
            self.up_to(*point)
                .find_map(|at| self.strata[at].find(chunk))
        };
        let found = lineage.points().iter().filter_map(newest);
        found.min_by_key(|(entry, _)| (Reverse(entry.point.generation), !entry.is_data()))
    }
}
