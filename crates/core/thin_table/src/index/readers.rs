//! Who reads which entry of a page. These questions concern all chunks of the page at once, and are answered with masks.

use std::ops::Range;

use super::page::Page;
use super::{Index, Placed};
use crate::entry::{Entry, PAGE_CHUNKS, Point, page_of};
use crate::mask::Mask;
use crate::tree::Lineage;

/// How many chunks a reader has data in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reads {
    /// The chunks that are not holes.
    pub mapped: u64,
    /// Those whose entry no other reader reads.
    pub own: u64,
}

/// The data entries of a family, counted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// All of them.
    pub stored: u64,
    /// Those that have several readers.
    pub shared: u64,
    /// Those that have none.
    pub unread: u64,
    /// The figures of each reader, in the order in which the readers were given.
    pub readers: Vec<Reads>,
}

/// What has to change so that a volume reads some chunks of a page as zeroes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unmapping {
    /// The chunks that have data now.
    pub mapped: Mask,
    /// The zero entry that has to be written, because older generations have data.
    pub zeroes: Option<Entry>,
    /// A zero entry that touches [`Unmapping::zeroes`], and the entry that can replace both.
    pub merged: Option<(Placed, Entry)>,
    /// The data entries of the volume's present generation. They have to be erased.
    pub erase: Vec<Placed>,
    /// Whether some of them hide older data. The zero entries must then be durable first.
    pub uncovers: bool,
    /// The places of the zero entries that exist already, and take over from those data entries.
    pub covers: Vec<u32>,
}

/// A page, and the chunks that each of its strata has data and zeroes for.
struct Masks<'a> {
    page: &'a Page,
    data: Vec<Mask>,
    zeroes: Vec<Mask>,
}

impl<'a> Masks<'a> {
    fn of(page: &'a Page) -> Masks<'a> {
        Masks {
            page,
            data: page.strata.iter().map(|it| it.data_mask()).collect(),
            zeroes: page.strata.iter().map(|it| it.zero_mask()).collect(),
        }
    }
}

/// Calls `read` with each stratum that a reader sees, and the chunks whose data it reads from there. `masks` gives the data and
/// the zeroes of a stratum.
fn walk(
    page: &Page,
    lineage: &Lineage,
    masks: impl Fn(usize) -> (Mask, Mask),
    mut read: impl FnMut(usize, Mask),
) {
    let (mut hidden, all) = (Mask::default(), Mask::from(0..PAGE_CHUNKS));
    let visible = page.visible(lineage);
    for generation in visible.chunk_by(|one, other| page.same_generation(*one, *other)) {
        let mut zeroed = Mask::default();
        for &at in generation {
            let (data, zeroes) = masks(at);
            read(at, data - hidden);
            hidden |= data;
            zeroed |= zeroes;
        }
        hidden |= zeroed;
        if hidden == all {
            return;
        }
    }
}

/// [`walk`] for a single reader, which needs only the masks of the strata that it sees.
fn walk_alone(page: &Page, lineage: &Lineage, read: impl FnMut(usize, Mask)) {
    let masks = |at: usize| (page.strata[at].data_mask(), page.strata[at].zero_mask());
    walk(page, lineage, masks, read);
}

impl Masks<'_> {
    fn walk(&self, lineage: &Lineage, read: impl FnMut(usize, Mask)) {
        walk(
            self.page,
            lineage,
            |at| (self.data[at], self.zeroes[at]),
            read,
        );
    }

    /// For each stratum, the chunks whose data at least one reader reads, and at least two.
    fn read_by(&self, readers: &[Lineage]) -> Vec<(Mask, Mask)> {
        let mut read = vec![(Mask::default(), Mask::default()); self.data.len()];
        for lineage in readers {
            self.walk(lineage, |at, chunks| {
                let (once, twice) = &mut read[at];
                *twice |= *once & chunks;
                *once |= chunks;
            });
        }
        read
    }

    /// Calls `need` with the zero entries that keep a reader from seeing older data. Data of the same generation does not count
    /// as hiding a zero entry, because an UNMAP may erase it at any time.
    fn needed_zeroes(&self, lineage: &Lineage, mut need: impl FnMut(usize, usize)) {
        let visible = self.page.visible(lineage);
        let generations = visible.chunk_by(|one, other| self.page.same_generation(*one, *other));
        let generations = Vec::from_iter(generations);
        let data_of = |strata: &[usize]| {
            let masks = strata.iter().map(|at| self.data[*at]);
            masks.fold(Mask::default(), |all, one| all | one)
        };
        let mut older = vec![Mask::default(); generations.len()];
        for index in (1..generations.len()).rev() {
            older[index - 1] = older[index] | data_of(generations[index]);
        }
        let mut hidden = Mask::default();
        for (generation, older) in generations.into_iter().zip(older) {
            for &at in generation {
                for (run, (entry, _)) in self.page.strata[at].zeroes.iter().enumerate() {
                    let chunks = Mask::from(entry.chunks());
                    if !((chunks - hidden) & older).is_empty() {
                        need(at, run);
                    }
                    hidden |= chunks;
                }
            }
            hidden |= data_of(generation);
        }
    }
}

impl Index {
    /// Calls `read` with the data entry of each chunk of a page that is not a hole for a reader, in no particular order.
    pub fn each_read(&self, lineage: &Lineage, page: u32, mut read: impl FnMut(Placed)) {
        let Some(found) = self.pages.get(&page) else {
            return;
        };
        walk_alone(found, lineage, |at, chunks| {
            let entries = found.strata[at].data_entries(page);
            entries
                .filter(|(it, _)| chunks.has(it.chunk))
                .for_each(&mut read);
        });
    }

    /// The chunks of a page that are not holes for a reader.
    pub fn mapped(&self, lineage: &Lineage, page: u32) -> Mask {
        let mut mapped = Mask::default();
        if let Some(found) = self.pages.get(&page) {
            walk_alone(found, lineage, |_, chunks| mapped |= chunks);
        }
        mapped
    }

    /// The chunks of a page for which two readers do not read the same data entry. A chunk that is a hole for only one of them
    /// is a change.
    pub fn changes(&self, one: &Lineage, other: &Lineage, page: u32) -> Mask {
        let Some(found) = self.pages.get(&page) else {
            return Mask::default();
        };
        let mut read = vec![[Mask::default(); 2]; found.strata.len()];
        walk_alone(found, one, |at, chunks| read[at][0] = chunks);
        walk_alone(found, other, |at, chunks| read[at][1] = chunks);
        let differences = read
            .into_iter()
            .map(|[one, other]| (one - other) | (other - one));
        differences.fold(Mask::default(), |all, one| all | one)
    }

    /// The entries of a page that can be erased without a change for any of the `readers`, in any order and in any part.
    ///
    /// A zero entry stays for as long as it hides a data entry, even one that is returned here. An entry stays for as long as it
    /// has a twin. So a page has to be examined again after these entries are removed.
    pub fn unread(&self, readers: &[Lineage], page: u32) -> Vec<Placed> {
        let Some(found) = self.pages.get(&page) else {
            return Vec::new();
        };
        let masks = Masks::of(found);
        let mut needed = Vec::from_iter(found.strata.iter().map(|it| vec![false; it.zeroes.len()]));
        if needed.iter().any(|runs| !runs.is_empty()) {
            for lineage in readers {
                masks.needed_zeroes(lineage, |at, run| needed[at][run] = true);
            }
        }
        let mut unread = found.twins.clone();
        let has_twin = |entry: &Entry| found.twins.iter().any(|(twin, _)| twin == entry);
        for (at, (read, _)) in masks.read_by(readers).into_iter().enumerate() {
            let stratum = &found.strata[at];
            if read != masks.data[at] {
                let entries = stratum.data_entries(page);
                unread.extend(entries.filter(|(it, _)| !read.has(it.chunk) && !has_twin(it)));
            }
            let runs = stratum.zeroes.iter().zip(&needed[at]);
            unread.extend(
                runs.filter(|(_, is_needed)| !**is_needed)
                    .map(|(run, _)| *run),
            );
        }
        unread
    }

    /// Adds the figures of a page to `usage`.
    pub fn count(&self, readers: &[Lineage], page: u32, usage: &mut Usage) {
        usage.readers.resize(readers.len(), Reads::default());
        let Some(found) = self.pages.get(&page) else {
            return;
        };
        let masks = Masks::of(found);
        let read = masks.read_by(readers);
        usage.stored += found.twins.len() as u64;
        usage.unread += found.twins.len() as u64;
        for (data, (once, twice)) in masks.data.iter().zip(&read) {
            usage.stored += u64::from(data.count());
            usage.shared += u64::from(twice.count());
            usage.unread += u64::from((*data - *once).count());
        }
        for (lineage, reads) in readers.iter().zip(&mut usage.readers) {
            masks.walk(lineage, |at, chunks| {
                reads.mapped += u64::from(chunks.count());
                reads.own += u64::from((chunks - read[at].1).count());
            });
        }
    }

    /// Plans an UNMAP of `chunks`, which lie in one page. The volume has this lineage, and writes at `point`.
    pub fn unmapping(&self, lineage: &Lineage, point: Point, chunks: Range<u32>) -> Unmapping {
        let page = page_of(chunks.start);
        let mapped = self.mapped(lineage, page) & Mask::from(chunks);
        let mut plan = Unmapping {
            mapped,
            ..Unmapping::default()
        };
        let Some(found) = self.pages.get(&page) else {
            return plan;
        };
        let (mut older, mut present) = (Mask::default(), None);
        for stratum in found
            .visible(lineage)
            .into_iter()
            .map(|at| &found.strata[at])
        {
            match stratum.point == point {
                true => present = Some(stratum),
                false => older |= stratum.data_mask(),
            }
        }
        let covered = present.map_or(Mask::default(), |it| it.zero_mask());
        let uncovered = (mapped & older) - covered;
        let ends = (
            uncovered.chunks(page).next(),
            uncovered.chunks(page).next_back(),
        );
        let run = ends.0.zip(ends.1).map(|(first, last)| first..last + 1);
        plan.zeroes = run.clone().map(|run| Entry::zeroes(point, run));
        let Some(present) = present else {
            return plan;
        };
        plan.merged = run.and_then(|run| {
            present.zeroes.iter().find_map(|placed| {
                let known = placed.0.chunks();
                let both = known.start.min(run.start)..known.end.max(run.end);
                let touches = known.start <= run.end && run.start <= known.end;
                touches.then(|| (*placed, Entry::zeroes(point, both)))
            })
        });
        plan.erase = Vec::from_iter(
            present
                .data_entries(page)
                .filter(|(it, _)| mapped.has(it.chunk)),
        );
        let uncovers = present.data_mask() & mapped & older;
        plan.uncovers = !uncovers.is_empty();
        let runs = present.zeroes.iter();
        let covers = runs.filter(|(it, _)| !(Mask::from(it.chunks()) & uncovers).is_empty());
        plan.covers = covers.map(|(_, place)| *place).collect();
        plan
    }
}
