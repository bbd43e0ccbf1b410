//! The table of a slab in memory. An entry takes 8 bytes here, because all entries of one point share that point.

use std::collections::BTreeMap;

use crate::entry::{Entry, Kind, Point};
use crate::geometry::{BLOCK_SECTORS, SECTOR_BYTES, SECTOR_ENTRIES};
use crate::header::Header;
use crate::sector;

/// A packed entry has the chunk in its low 32 bits. The length of a zero run follows, or 0 for data.
const COUNT_SHIFT: u32 = 32;
const COUNT_MASK: u64 = 0x7ff;
/// The highest bits have the index of the point plus one. So an empty entry is 0.
const POINT_SHIFT: u32 = 43;

/// The entries of a slab, by position.
pub struct Table {
    header: Header,
    /// The highest sequence that a sector has been written with.
    pub(crate) sequence: u64,
    packed: Vec<u64>,
    points: Points,
}

/// The points that entries refer to.
#[derive(Default)]
struct Points {
    /// Each point with the number of its entries.
    counted: Vec<(Point, u32)>,
    indexes: BTreeMap<Point, usize>,
    unused: Vec<usize>,
    /// The index that was last added to. Neighbouring entries mostly have the same point.
    last: usize,
}

impl Points {
    fn add(&mut self, point: Point) -> usize {
        let last = self.counted.get(self.last);
        if last.is_none_or(|&(known, count)| known != point || count == 0) {
            self.last = *self.indexes.entry(point).or_insert_with(|| {
                let index = self.unused.pop().unwrap_or(self.counted.len());
                match self.counted.get_mut(index) {
                    Some(unused) => unused.0 = point,
                    None => self.counted.push((point, 0)),
                }
                index
            });
        }
        self.counted[self.last].1 += 1;
        self.last
    }

    fn remove(&mut self, index: usize) {
        let (point, count) = &mut self.counted[index];
        *count -= 1;
        if *count == 0 {
            self.indexes.remove(point);
            self.unused.push(index);
        }
    }
}

fn point_index(packed: u64) -> Option<usize> {
    ((packed >> POINT_SHIFT) as usize).checked_sub(1)
}

impl Table {
    /// A table without entries.
    pub fn new(header: Header) -> Table {
        Table {
            header,
            sequence: 0,
            packed: vec![0; header.geometry.entries() as usize],
            points: Points::default(),
        }
    }

    /// The header of its slab.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The entry at a position, unless that is empty or outside the table.
    pub fn get(&self, position: u32) -> Option<Entry> {
        let packed = *self.packed.get(position as usize)?;
        Some(Entry {
            point: self.points.counted[point_index(packed)?].0,
            chunk: packed as u32,
            kind: match (packed >> COUNT_SHIFT & COUNT_MASK) as u16 {
                0 => Kind::Data,
                chunks => Kind::Zeroes { chunks },
            },
        })
    }

    /// Replaces the entry at a position.
    ///
    /// # Panics
    /// If the table could not be read again: the position is outside it, the entry is not valid, or data has no slot.
    pub fn set(&mut self, position: u32, entry: Option<Entry>) {
        let packed = entry.map_or(0, |entry| {
            let count = match entry.kind {
                Kind::Data => 0,
                Kind::Zeroes { chunks } => u64::from(chunks),
            };
            assert!(entry.is_valid() && (count > 0 || position < self.header.geometry.slots()));
            let index = self.points.add(entry.point) as u64;
            (index + 1) << POINT_SHIFT | count << COUNT_SHIFT | u64::from(entry.chunk)
        });
        let old = std::mem::replace(&mut self.packed[position as usize], packed);
        if let Some(index) = point_index(old) {
            self.points.remove(index);
        }
    }

    /// All entries with their positions.
    pub fn entries(&self) -> impl Iterator<Item = (u32, Entry)> {
        (0..self.packed.len() as u32).filter_map(|position| Some((position, self.get(position)?)))
    }

    /// The branches that have entries, in ascending order.
    pub fn branches(&self) -> Vec<u32> {
        let after = |branch: &u32| {
            let next = Point::first(branch.checked_add(1)?);
            Some(self.points.indexes.range(next..).next()?.0.branch)
        };
        let first = self.points.indexes.keys().next();
        std::iter::successors(first.map(|point| point.branch), after).collect()
    }

    /// The number of entries of a branch.
    pub fn count_of(&self, branch: u32) -> u32 {
        let points = self
            .points
            .indexes
            .range(Point::first(branch)..=Point::live(branch));
        points.map(|(_, index)| self.points.counted[*index].1).sum()
    }

    /// Fills `bytes` with the blocks of the table from `first_block` on. They get a sequence that no earlier write had.
    pub fn encode(&mut self, first_block: u32, bytes: &mut [u8]) {
        self.sequence += 1;
        let sectors = bytes.as_chunks_mut::<SECTOR_BYTES>().0;
        for (sector, number) in sectors.iter_mut().zip(first_block * BLOCK_SECTORS..) {
            let entries = std::array::from_fn(|at| self.get(number * SECTOR_ENTRIES + at as u32));
            *sector = sector::encode(&self.header, number, self.sequence, &entries);
        }
    }
}
