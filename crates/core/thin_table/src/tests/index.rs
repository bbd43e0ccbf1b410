use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use proptest::prelude::*;

use crate::*;

/// The chunks of the second page that are used. They lie on both sides of a word of a mask.
const CHUNKS: Range<u32> = PAGE_CHUNKS + 60..PAGE_CHUNKS + 68;
const PAGE: u32 = 1;

#[derive(Clone, Debug)]
struct Oracle {
    parents: BTreeMap<u32, Option<Point>>,
    entries: Vec<Placed>,
    readers: Vec<Point>,
}

impl Oracle {
    /// The data entry that a reader reads: that of its branch's newest generation with any entry, or else its parent's.
    fn read(&self, reader: Point, chunk: u32) -> Option<Placed> {
        let own = self.entries.iter().filter(|(it, _)| {
            it.point.branch == reader.branch
                && it.point.generation <= reader.generation
                && it.chunks().contains(&chunk)
        });
        match own.max_by_key(|(it, place)| (it.point.generation, it.is_data(), u32::MAX - place)) {
            Some(found) => Some(*found).filter(|(it, _)| it.is_data()),
            None => self.read(self.parents[&reader.branch]?, chunk),
        }
    }

    /// The place that each reader reads for each chunk.
    fn places(&self) -> Vec<Vec<Option<u32>>> {
        let of = |reader: &Point| {
            CHUNKS
                .map(|chunk| Some(self.read(*reader, chunk)?.1))
                .collect()
        };
        self.readers.iter().map(of).collect()
    }

    fn index(&self) -> (Index, Vec<Lineage>) {
        let (mut index, tree) = (Index::default(), Tree::from_iter(self.parents.clone()));
        let (first, rest) = self.entries.split_at(self.entries.len() / 2);
        index.extend(&mut rest.to_vec(), |one, other| one < other);
        for (entry, place) in first.iter().chain(rest.first()) {
            index.insert(*entry, *place, |one, other| one < other);
        }
        (
            index,
            self.readers.iter().map(|it| tree.lineage(*it)).collect(),
        )
    }
}

fn places(index: &Index, readers: &[Lineage]) -> Vec<Vec<Option<u32>>> {
    let place = |lineage, chunk| {
        index
            .find(lineage, chunk)
            .filter(|(it, _)| it.is_data())
            .map(|it| it.1)
    };
    readers
        .iter()
        .map(|lineage| CHUNKS.map(|chunk| place(lineage, chunk)).collect())
        .collect()
}

/// Four branches with three generations each. The first reader is the volume of the last branch.
fn oracle() -> impl Strategy<Value = Oracle> {
    let point = || (0u32..4, 0u32..3);
    let entries = prop::collection::vec(
        (point(), CHUNKS, prop::option::weighted(0.3, 1u32..4)),
        0..30,
    );
    let forks = prop::collection::vec(prop::option::weighted(0.9, point()), 4);
    (forks, entries, prop::collection::vec(point(), 0..4)).prop_map(|(forks, entries, readers)| {
        let mut parents = BTreeMap::new();
        let at = |parents: &BTreeMap<u32, Option<Point>>, (branch, step): (u32, u32)| Point {
            branch,
            generation: parents[&branch].map_or(0, |it| it.generation + 1) + step,
        };
        for (branch, fork) in (0..).zip(forks) {
            let parent = fork
                .filter(|_| branch > 0)
                .map(|(of, step)| at(&parents, (of % branch, step)));
            parents.insert(branch, parent);
        }
        let entry = |(point, chunk, run): ((u32, u32), u32, Option<u32>)| match run {
            None => Entry::data(at(&parents, point), chunk),
            Some(run) => Entry::zeroes(at(&parents, point), chunk..CHUNKS.end.min(chunk + run)),
        };
        Oracle {
            entries: entries
                .into_iter()
                .map(entry)
                .zip((70_000..).step_by(70_001))
                .collect(),
            readers: [Point::live(3)]
                .into_iter()
                .chain(readers.into_iter().map(|it| at(&parents, it)))
                .collect(),
            parents,
        }
    })
}

proptest! {
    #[test]
    fn readers_read_what_the_oracle_says(oracle in oracle()) {
        let ((index, readers), expected) = (oracle.index(), oracle.places());
        prop_assert_eq!(&places(&index, &readers), &expected);
        prop_assert_eq!(BTreeSet::from_iter(index.entries(PAGE)), BTreeSet::from_iter(oracle.entries.clone()));
        for (lineage, own) in readers.iter().zip(&expected) {
            let mut read = vec![None; CHUNKS.len()];
            index.each_read(lineage, PAGE, |(entry, place)| read[(entry.chunk - CHUNKS.start) as usize] = Some(place));
            prop_assert_eq!(&read, own);
            let chunks = |is_wanted: &dyn Fn(usize) -> bool| {
                Vec::from_iter(CHUNKS.enumerate().filter(|it| is_wanted(it.0)).map(|it| it.1))
            };
            prop_assert_eq!(Vec::from_iter(index.mapped(lineage, PAGE).chunks(PAGE)), chunks(&|at| own[at].is_some()));
            let changes = Vec::from_iter(index.changes(lineage, &readers[0], PAGE).chunks(PAGE));
            prop_assert_eq!(changes, chunks(&|at| own[at] != expected[0][at]));
        }
    }

    #[test]
    fn usage_counts_the_readers_of_each_entry(oracle in oracle()) {
        let ((index, readers), read, mut usage) = (oracle.index(), oracle.places(), Usage::default());
        index.count(&readers, PAGE, &mut usage);
        let count = |place: u32| read.iter().filter(|it| it.contains(&Some(place))).count();
        let data = || oracle.entries.iter().filter(|(it, _)| it.is_data());
        let reads = |own: &Vec<Option<u32>>| Reads {
            mapped: own.iter().flatten().count() as u64,
            own: own.iter().flatten().filter(|it| count(**it) == 1).count() as u64,
        };
        let expected = Usage {
            stored: data().count() as u64,
            shared: data().filter(|it| count(it.1) > 1).count() as u64,
            unread: data().filter(|it| count(it.1) == 0).count() as u64,
            readers: read.iter().map(reads).collect(),
        };
        prop_assert_eq!(usage, expected);
        for (entry, place) in data().filter(|it| !index.twins(PAGE).contains(it)) {
            prop_assert_eq!(index.is_read(*entry, readers.iter(), |_| true), count(*place) > 0);
        }
    }

    #[test]
    fn any_part_of_a_collection_changes_nothing_and_all_of_it_leaves_only_what_is_needed(mut oracle in oracle(), part: u32) {
        let ((mut index, readers), expected) = (oracle.index(), oracle.places());
        loop {
            let (unread, mut crashed) = (index.unread(&readers, PAGE), oracle.clone());
            if unread.is_empty() {
                break;
            }
            crashed.entries.retain(|it| unread.iter().position(|other| other == it).is_none_or(|at| part >> at & 1 == 1));
            prop_assert_eq!(&crashed.places(), &expected);
            oracle.entries.retain(|it| !unread.contains(it));
            prop_assert!(unread.iter().all(|it| index.remove(*it) && !index.remove(*it)));
        }
        prop_assert_eq!(&places(&index, &readers), &expected);
        let read = BTreeSet::from_iter(expected.into_iter().flatten().flatten());
        for (entry, place) in &oracle.entries {
            let hides = |(other, _): &Placed| other.is_data() && entry.chunks().contains(&other.chunk);
            let is_needed = if entry.is_data() { read.contains(place) } else { oracle.entries.iter().any(hides) };
            prop_assert!(is_needed);
        }
        prop_assert_eq!(index.next_page(0).is_none(), oracle.entries.is_empty());
    }

    #[test]
    fn an_unmap_makes_holes_and_uncovers_nothing_on_its_way(
        mut oracle in oracle(), start in CHUNKS, length in 1u32..6, merges: bool, part: u32,
    ) {
        oracle.readers.truncate(1);
        let ((index, readers), chunks) = (oracle.index(), start..CHUNKS.end.min(start + length));
        oracle.entries.retain(|it| !index.twins(PAGE).contains(it));
        let (before, generation) = (oracle.places().remove(0), oracle.parents[&3].map_or(0, |it| it.generation + 1) + 2);
        let plan = oracle.index().0.unmapping(&readers[0], Point { branch: 3, generation }, chunks.clone());
        let is_legal = |oracle: &Oracle, is_done: bool| {
            let mut all = CHUNKS.zip(oracle.places().remove(0)).zip(&before);
            all.all(|((chunk, now), before)| match chunks.contains(&chunk) {
                true => now.is_none() || (!is_done && now == *before),
                false => now == *before,
            })
        };
        if !plan.uncovers {
            // The erasures need not wait for the zero entry.
            let mut early = oracle.clone();
            early.entries.retain(|it| !plan.erase.contains(it));
            prop_assert!(is_legal(&early, false));
        }
        match plan.merged.filter(|_| merges) {
            Some((old, new)) => oracle.entries.iter_mut().filter(|it| **it == old).for_each(|it| it.0 = new),
            None => oracle.entries.extend(plan.zeroes.map(|it| (it, 1))),
        }
        oracle.entries.retain(|it| plan.erase.iter().position(|other| other == it).is_none_or(|at| part >> at & 1 == 1));
        prop_assert!(is_legal(&oracle, false));
        oracle.entries.retain(|it| !plan.erase.contains(it));
        prop_assert!(is_legal(&oracle, true));
    }

    #[test]
    fn a_child_reads_the_same_whichever_entries_of_its_parent_are_relabelled(mut oracle in oracle(), part: u32) {
        oracle.readers.truncate(1);
        let (twins, expected) = (oracle.index().0.twins(PAGE).to_vec(), oracle.places());
        oracle.entries.retain(|it| !twins.contains(it));
        let fork = oracle.parents[&3];
        let is_inherited = |it: &Entry| fork.is_some_and(|fork| it.point.branch == fork.branch && it.point <= fork);
        let chosen = oracle.entries.iter_mut().enumerate().filter(|(at, it)| part >> at & 1 == 1 && is_inherited(&it.0));
        chosen.for_each(|(_, (entry, _))| entry.point.branch = 3);
        let (index, readers) = oracle.index();
        prop_assert_eq!(&places(&index, &readers), &expected);
        let mut read = BTreeSet::new();
        index.each_read(&readers[0], PAGE, |(_, place)| read.extend([place]));
        prop_assert_eq!(read, BTreeSet::from_iter(expected.into_iter().flatten().flatten()));
    }

    #[test]
    fn removing_a_branch_or_some_places_leaves_the_rest(mut oracle in oracle(), branch in 0u32..4, divisor in 2u32..5) {
        let (mut index, readers) = oracle.index();
        index.remove_branch(branch);
        index.retain_in(PAGE, |(_, place)| place % divisor != 0, |one, other| one < other);
        oracle.entries.retain(|(it, place)| it.point.branch != branch && place % divisor != 0);
        prop_assert_eq!(places(&index, &readers), oracle.places());
    }
}
