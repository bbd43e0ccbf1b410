//! A store's table in memory, and the rules that say which snapshot reads which entry. It does no I/O.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::sector::Entry;
use crate::config::SnapshotRecord;

/// What a store has to know of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Point {
    pub(crate) generation: u32,
    pub(crate) size_bytes: u64,
    pub(crate) is_reserved: bool,
}

impl From<&SnapshotRecord> for Point {
    fn from(snapshot: &SnapshotRecord) -> Self {
        Point {
            generation: snapshot.generation,
            size_bytes: snapshot.size_bytes,
            is_reserved: snapshot.reserved,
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

/// The entries by chunk and generation.
#[derive(Default)]
pub(super) struct Index(BTreeMap<(u32, u32), Place>);

impl Index {
    /// Adds an entry. Returns false if there was one of this chunk and generation.
    pub(super) fn insert(&mut self, entry: Entry, piece: u32) -> bool {
        let place = Place {
            slot: entry.slot,
            crc: entry.crc,
            piece,
        };
        self.0
            .insert((entry.chunk, entry.generation), place)
            .is_none()
    }

    pub(super) fn remove(&mut self, chunk: u32, generation: u32) {
        self.0.remove(&(chunk, generation));
    }

    pub(super) fn contains(&self, entry: &Entry) -> bool {
        self.0.contains_key(&(entry.chunk, entry.generation))
    }

    /// The entry that a snapshot reads: the oldest one that is not older than the snapshot. Without one it reads the volume.
    pub(super) fn find(&self, chunk: u32, generation: u32) -> Option<Place> {
        let mut later = self.0.range((chunk, generation)..=(chunk, u32::MAX));
        later.next().map(|(_, place)| *place)
    }

    /// The generation of the newest entry of a chunk, or 0.
    pub(super) fn newest(&self, chunk: u32) -> u32 {
        let mut all = self.0.range((chunk, 0)..=(chunk, u32::MAX));
        all.next_back()
            .map_or(0, |((_, generation), _)| *generation)
    }

    /// The chunks from `first` on that have entries: whole chunks, with about `entries` entries in all.
    pub(super) fn chunks_from(&self, first: u32, entries: usize) -> Vec<(u32, Versions)> {
        let mut chunks: Vec<(u32, Versions)> = Vec::new();
        for (seen, (&(chunk, generation), place)) in self.0.range((first, 0)..).enumerate() {
            match chunks.last_mut() {
                Some((last, versions)) if *last == chunk => versions.push((generation, *place)),
                _ if seen >= entries => break,
                _ => chunks.push((chunk, smallvec::smallvec![(generation, *place)])),
            }
        }
        chunks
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
            let point = |&generation| Point { generation, size_bytes: 0, is_reserved: false };
            let points: Vec<Point> = generations.iter().map(point).collect();
            let (mut first, mut told) = (0, BTreeSet::new());
            while let chunks @ [.., (last, _)] = &index.chunks_from(first, step)[..] {
                for (_, place, readers) in chunks.iter().flat_map(|(_, versions)| readers(versions, &points)) {
                    told.extend(readers.iter().map(|reader| (reader.generation, place.slot)));
                }
                first = last + 1;
            }
            let reads = generations.iter().flat_map(|generation| (0..6).map(move |chunk| (chunk, *generation)));
            let found = reads.filter_map(|(chunk, generation)| Some((generation, index.find(chunk, generation)?.slot)));
            prop_assert_eq!(told, found.collect());
        }
    }
}
