//! A store's table in memory, and the rules that say which snapshot reads which entry. It does no I/O.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::sector::Entry;
use pool_config::{Reader, SnapshotRecord};

/// What a store has to know of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    /// Its number. A newer snapshot has a higher one.
    pub generation: u32,
    /// The size of the volume when it was taken.
    pub size_bytes: u64,
    /// What is lost with it.
    pub worth: Worth,
}

/// The order in which snapshots are given up when their store is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Worth {
    /// Nothing depends on it.
    Ordinary,
    /// A clone is being filled from it.
    Cloned,
    /// The same, and the pool keeps room for the store to grow into.
    Protected,
    /// The store has room for all of its data.
    Reserved,
}

impl Point {
    /// Whether space is reserved for it.
    pub fn is_reserved(&self) -> bool {
        self.worth == Worth::Reserved
    }
}

impl From<&SnapshotRecord> for Point {
    fn from(snapshot: &SnapshotRecord) -> Self {
        let worths = snapshot.readers.values().map(|reader| match reader {
            Reader::View => Worth::Ordinary,
            Reader::UnreservedClone => Worth::Cloned,
            Reader::Clone => Worth::Protected,
        });
        Point {
            generation: snapshot.generation,
            size_bytes: snapshot.size_bytes,
            worth: worths
                .chain(snapshot.reserved.then_some(Worth::Reserved))
                .max()
                .unwrap_or(Worth::Ordinary),
        }
    }
}

/// The rest of an [`Entry`], and the number of the table's piece that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) slot: u32,
    pub(super) crc: u32,
    pub(super) piece: u32,
}

/// The entries of one chunk with their generations, oldest first.
pub(super) type Versions = SmallVec<[(u32, Place); 4]>;

/// An entry in 16 bytes. The page that it is in has the rest of its chunk's number.
#[derive(Clone, Copy)]
struct Packed {
    /// The low byte of the chunk's number, and the piece in the other three. They suffice for 2^32 slots of 64 KiB.
    chunk_and_piece: u32,
    generation: u32,
    slot: u32,
    crc: u32,
}

impl Packed {
    fn new(entry: Entry, piece: u32) -> Packed {
        Packed {
            chunk_and_piece: piece << 8 | entry.chunk & 0xff,
            generation: entry.generation,
            slot: entry.slot,
            crc: entry.crc,
        }
    }

    fn key(&self) -> (u8, u32) {
        (self.chunk_and_piece as u8, self.generation)
    }

    fn place(&self) -> Place {
        Place {
            slot: self.slot,
            crc: self.crc,
            piece: self.chunk_and_piece >> 8,
        }
    }
}

/// The entries by chunk and generation, in sorted pages of 256 chunks.
#[derive(Default)]
pub(super) struct Index(BTreeMap<u32, Vec<Packed>>);

impl Index {
    /// The entries of a chunk, oldest first.
    fn of(&self, chunk: u32) -> &[Packed] {
        let page = self.0.get(&(chunk >> 8)).map_or(&[][..], Vec::as_slice);
        let rest = &page[page.partition_point(|it| it.key().0 < chunk as u8)..];
        &rest[..rest.partition_point(|it| it.key().0 == chunk as u8)]
    }

    /// Adds an entry. Returns false, and changes nothing, if there is one of this chunk and generation.
    pub(super) fn insert(&mut self, entry: Entry, piece: u32) -> bool {
        let new = Packed::new(entry, piece);
        let page = self.0.entry(entry.chunk >> 8).or_default();
        let Err(at) = page.binary_search_by_key(&new.key(), Packed::key) else {
            return false;
        };
        if page.len() == page.capacity() {
            page.reserve_exact(page.len() / 16 + 1);
        }
        page.insert(at, new);
        true
    }

    pub(super) fn remove(&mut self, chunk: u32, generation: u32) {
        let Some(page) = self.0.get_mut(&(chunk >> 8)) else {
            return;
        };
        if let Ok(at) = page.binary_search_by_key(&(chunk as u8, generation), Packed::key) {
            page.remove(at);
        }
        if page.is_empty() {
            self.0.remove(&(chunk >> 8));
        } else if page.capacity() > page.len() + page.len() / 8 + 1 {
            page.shrink_to_fit();
        }
    }

    pub(super) fn contains(&self, entry: &Entry) -> bool {
        self.of(entry.chunk)
            .iter()
            .any(|it| it.generation == entry.generation)
    }

    /// The entry that a snapshot reads: the oldest one that is not older than the snapshot. Without one it reads the volume.
    pub(super) fn find(&self, chunk: u32, generation: u32) -> Option<Place> {
        self.of(chunk)
            .iter()
            .find(|it| it.generation >= generation)
            .map(Packed::place)
    }

    /// The generation of the newest entry of a chunk, or 0.
    pub(super) fn newest(&self, chunk: u32) -> u32 {
        self.of(chunk).last().map_or(0, |it| it.generation)
    }

    /// The chunks from `first` on that have entries: whole chunks, with about `entries` entries in all.
    pub(super) fn chunks_from(&self, first: u32, entries: usize) -> Vec<(u32, Versions)> {
        let all = self.0.range(first >> 8..).flat_map(|(high, page)| {
            page.iter()
                .map(move |it| (high << 8 | u32::from(it.key().0), it))
        });
        let mut chunks: Vec<(u32, Versions)> = Vec::new();
        for (seen, (chunk, entry)) in all.skip_while(|(chunk, _)| *chunk < first).enumerate() {
            let version = (entry.generation, entry.place());
            match chunks.last_mut() {
                Some((last, versions)) if *last == chunk => versions.push(version),
                _ if seen >= entries => break,
                _ => chunks.push((chunk, smallvec::smallvec![version])),
            }
        }
        chunks
    }
}

/// The entries of a table that is being read. Keeping the pages sorted meanwhile would move most of a page for each entry.
#[derive(Default)]
pub(super) struct Unsorted(BTreeMap<u32, Vec<Packed>>);

impl Unsorted {
    pub(super) fn push(&mut self, entry: Entry, piece: u32) {
        let page = self.0.entry(entry.chunk >> 8).or_default();
        if page.len() == page.capacity() {
            page.reserve_exact(page.len() / 4 + 1);
        }
        page.push(Packed::new(entry, piece));
    }

    /// Sorts whole pages with about `entries` entries in all, and moves them to `index`, which has none of them. Returns whether
    /// any are left, or a chunk that has two entries of one generation.
    pub(super) fn move_to(&mut self, index: &mut Index, entries: usize) -> Result<bool, u32> {
        let mut moved = 0;
        while moved < entries
            && let Some((high, mut page)) = self.0.pop_first()
        {
            page.sort_by_key(Packed::key);
            if let Some(pair) = page.windows(2).find(|it| it[0].key() == it[1].key()) {
                return Err(high << 8 | u32::from(pair[0].key().0));
            }
            page.shrink_to_fit();
            moved += page.len();
            index.0.insert(high, page);
        }
        Ok(!self.0.is_empty())
    }
}

/// Each entry of a chunk with the snapshots that read it. `points` are sorted by generation.
pub(super) fn readers<'a>(
    versions: &'a Versions,
    mut points: &'a [Point],
) -> impl Iterator<Item = (u32, Place, &'a [Point])> {
    versions.iter().map(move |&(generation, place)| {
        let (readers, later) =
            points.split_at(points.partition_point(|point| point.generation <= generation));
        points = later;
        (generation, place, readers)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Otherwise a deletion would free what another snapshot reads, or keep what none does.
        #[test]
        fn the_readers_of_an_entry_are_those_that_find_it(
            entries in prop::collection::btree_set((0..6u32, 1..9u32), 0..30),
            generations in prop::collection::btree_set(1..9u32, 0..6),
            step in 1..8usize,
        ) {
            let mut index = Index::default();
            for (&(chunk, generation), slot) in entries.iter().zip(1..) {
                index.insert(Entry { chunk, generation, slot, crc: 0 }, 0);
            }
            let point = |&generation| Point { generation, size_bytes: 0, worth: Worth::Ordinary };
            let points: Vec<Point> = generations.iter().map(point).collect();
            let (mut first, mut listed) = (0, BTreeSet::new());
            while let chunks @ [.., (last, _)] = &index.chunks_from(first, step)[..] {
                for (_, place, readers) in chunks.iter().flat_map(|(_, versions)| readers(versions, &points)) {
                    listed.extend(readers.iter().map(|reader| (reader.generation, place.slot)));
                }
                first = last + 1;
            }
            let reads = generations.iter().flat_map(|generation| (0..6).map(move |chunk| (chunk, *generation)));
            let found = reads.filter_map(|(chunk, generation)| Some((generation, index.find(chunk, generation)?.slot)));
            prop_assert_eq!(listed, found.collect());
        }

        #[test]
        fn sorting_afterwards_gives_the_same_index_and_finds_an_entry_that_is_there_twice(
            keys in prop::collection::vec((250..520u32, 1..4u32), 0..40),
            step in 1..8usize,
        ) {
            let (mut inserted, mut unsorted, mut twice) = (Index::default(), Unsorted::default(), BTreeSet::new());
            for (&(chunk, generation), slot) in keys.iter().zip(1..) {
                let entry = Entry { chunk, generation, slot, crc: !slot };
                unsorted.push(entry, slot);
                twice.extend((!inserted.insert(entry, slot)).then_some(chunk));
            }
            let (mut sorted, mut left) = (Index::default(), Ok(true));
            while left == Ok(true) {
                left = unsorted.move_to(&mut sorted, step);
            }
            prop_assert_eq!(left.err(), twice.first().copied());
            if twice.is_empty() {
                prop_assert_eq!(sorted.chunks_from(0, usize::MAX), inserted.chunks_from(0, usize::MAX));
            }
        }
    }

    #[test]
    fn an_entry_takes_at_most_17_bytes_and_comes_back_whole() {
        let (mut index, count) = (Index::default(), 1 << 14);
        let chunk_of = |number: u32| u32::MAX - 1 - number * 7919 % count;
        for number in 0..count {
            assert!(index.insert(
                Entry {
                    chunk: chunk_of(number),
                    generation: 3,
                    slot: number,
                    crc: !number
                },
                0xff_ffff - number
            ));
        }
        let pages = index
            .0
            .values()
            .map(|page| page.capacity() * size_of::<Packed>() + size_of::<(u32, Vec<Packed>)>());
        assert!(pages.sum::<usize>() <= 17 * count as usize);
        for number in 0..count {
            assert_eq!(
                index.find(chunk_of(number), 2),
                Some(Place {
                    slot: number,
                    crc: !number,
                    piece: 0xff_ffff - number
                })
            );
            index.remove(chunk_of(number), 3);
        }
        assert!(index.0.is_empty());
    }
}
