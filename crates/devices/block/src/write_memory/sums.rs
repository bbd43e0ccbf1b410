//! The checksums of single blocks of a disk, in 8 bytes each. An array finds their group, so a write searches no tree.

use std::ops::Range;

use super::Moment;
use crate::sorted_places;

const BLOCK_BITS: u32 = 10;
/// The blocks of a group.
pub(super) const GROUP_BLOCKS: u64 = 1 << BLOCK_BITS;
/// An entry knows its moment only modulo this number. So a very old one can look new, and then stays longer.
pub(super) const MOMENTS: u64 = 1 << (u32::BITS - BLOCK_BITS);
/// The groups of a page. They cover 1 GiB.
const PAGE_GROUPS: u64 = 256;

#[derive(Clone, Copy)]
struct Entry {
    /// The moment of the write, and in the lowest bits the number of the block in its group.
    place: u32,
    sum: u32,
}

impl Entry {
    fn block(self) -> u64 {
        u64::from(self.place) % GROUP_BLOCKS
    }

    fn age(self, now: Moment) -> u64 {
        now.0.wrapping_sub((self.place >> BLOCK_BITS).into()) % MOMENTS
    }
}

/// Sorted by block.
type Group = Vec<Entry>;

/// The checksums, by the number of the block.
#[derive(Default)]
pub(super) struct Sums {
    /// A page without any entry has no groups.
    pages: Vec<Vec<Group>>,
    /// The capacity of all groups.
    entries: usize,
    /// See [`Sums::next_group`].
    cursor: u64,
}

/// Where the entries of some blocks are in the group `number`.
fn places(group: &Group, number: u64, blocks: &Range<u64>) -> Range<usize> {
    let within = |block: u64| {
        block
            .saturating_sub(number * GROUP_BLOCKS)
            .min(GROUP_BLOCKS) as usize
    };
    let keys = within(blocks.start)..within(blocks.end);
    sorted_places(group, GROUP_BLOCKS as usize, &keys, |it| {
        it.block() as usize
    })
}

impl Sums {
    /// The memory of the entries.
    pub(super) fn bytes(&self) -> u64 {
        (self.entries * size_of::<Entry>()) as u64
    }

    /// The numbers of the groups that some blocks touch, as far as there are pages.
    fn groups_of(&self, blocks: &Range<u64>) -> Range<u64> {
        let end = blocks.end.div_ceil(GROUP_BLOCKS);
        blocks.start / GROUP_BLOCKS..end.min(self.pages.len() as u64 * PAGE_GROUPS)
    }

    fn group(&self, number: u64) -> Option<&Group> {
        self.pages[(number / PAGE_GROUPS) as usize].get((number % PAGE_GROUPS) as usize)
    }

    /// The numbers and the checksums of those of `blocks` that have one, in order.
    pub(super) fn within(&self, blocks: Range<u64>) -> impl Iterator<Item = (u64, u32)> {
        let groups = self.groups_of(&blocks);
        let groups = groups.filter_map(|number| Some((number, self.group(number)?)));
        groups.flat_map(move |(number, group)| {
            let entries = group[places(group, number, &blocks)].iter();
            entries.map(move |it| (number * GROUP_BLOCKS + it.block(), it.sum))
        })
    }

    /// Sets the checksums of the blocks from `first` on. These lie on the disk, which limits the number of pages.
    pub(super) fn put(&mut self, mut first: u64, mut sums: &[u32], now: Moment) {
        while !sums.is_empty() {
            let (number, start) = (first / GROUP_BLOCKS, first % GROUP_BLOCKS);
            let (part, rest) = sums.split_at(sums.len().min((GROUP_BLOCKS - start) as usize));
            let page = (number / PAGE_GROUPS) as usize;
            if self.pages.len() <= page {
                self.pages.resize_with(page + 1, Vec::new);
            }
            self.pages[page].resize_with(PAGE_GROUPS as usize, Vec::new);
            let group = &mut self.pages[page][(number % PAGE_GROUPS) as usize];
            let (blocks, capacity) = (first..first + part.len() as u64, group.capacity());
            let entries = part.iter().enumerate().map(|(at, sum)| Entry {
                place: (now.0 << BLOCK_BITS | (start + at as u64)) as u32,
                sum: *sum,
            });
            group.splice(places(group, number, &blocks), entries);
            self.entries += group.capacity() - capacity;
            (first, sums) = (blocks.end, rest);
        }
    }

    pub(super) fn remove(&mut self, blocks: Range<u64>) {
        self.retain(blocks, |_| false);
    }

    /// Removes those of `blocks` that were written more than `age` moments before `now`.
    pub(super) fn remove_older(&mut self, blocks: Range<u64>, now: Moment, age: u64) {
        self.retain(blocks, |entry| entry.age(now) <= age);
    }

    fn retain(&mut self, blocks: Range<u64>, stays: impl Fn(Entry) -> bool) {
        let Range { start: mut at, end } = self.groups_of(&blocks);
        while at < end {
            let page = &mut self.pages[(at / PAGE_GROUPS) as usize];
            let (numbers, mut has_emptied) = (at..end.min((at | (PAGE_GROUPS - 1)) + 1), false);
            let groups = page.iter_mut().skip((at % PAGE_GROUPS) as usize);
            at = numbers.end;
            for (number, group) in numbers.zip(groups).filter(|it| !it.1.is_empty()) {
                let capacity = group.capacity();
                let leaving = places(group, number, &blocks);
                group.extract_if(leaving, |it| !stays(*it)).for_each(drop);
                if group.len() <= capacity / 4 {
                    group.shrink_to_fit();
                }
                self.entries -= capacity - group.capacity();
                has_emptied |= group.is_empty();
            }
            if has_emptied && page.iter().all(Vec::is_empty) {
                *page = Vec::new();
            }
        }
    }

    /// The number of a group with entries. The calls go through them in turn. There must be one.
    pub(super) fn next_group(&mut self) -> u64 {
        loop {
            self.cursor = (self.cursor + 1) % (self.pages.len() as u64 * PAGE_GROUPS);
            if self.group(self.cursor).is_some_and(|it| !it.is_empty()) {
                return self.cursor;
            }
        }
    }
}
