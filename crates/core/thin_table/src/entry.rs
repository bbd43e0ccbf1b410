//! What an entry of a table says.

use std::ops::Range;

/// The number of chunks in a *page*, which is an aligned run of a volume's chunks. A zero entry stays within one page.
pub const PAGE_CHUNKS: u32 = 1024;

/// The most chunks that a thin volume can have. The end of its last page still fits into 32 bits.
pub const MAX_CHUNKS: u32 = u32::MAX - (PAGE_CHUNKS - 1);

/// The page that has a chunk.
pub fn page_of(chunk: u32) -> u32 {
    chunk / PAGE_CHUNKS
}

/// A generation of a branch. An entry was written at a point. A reader at a point reads the entries up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// The number of the branch.
    pub branch: u32,
    /// The generation. Generations rise along a line of branches.
    pub generation: u32,
}

impl Point {
    /// The point of a volume, which reads all generations of its branch.
    pub fn live(branch: u32) -> Point {
        Point {
            branch,
            generation: u32::MAX,
        }
    }

    /// The lowest point of a branch.
    pub fn first(branch: u32) -> Point {
        Point {
            branch,
            generation: 0,
        }
    }
}

/// What an entry stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The entry's slot has the data of the chunk.
    Data,
    /// A run of chunks reads as zeroes, whatever older generations have. Data of the same generation wins over it.
    Zeroes {
        /// The length of the run, from 1 to [`PAGE_CHUNKS`].
        chunks: u16,
    },
}

/// An entry of a table that is not empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// When it was written.
    pub point: Point,
    /// The chunk of the volume, or the first one of a run.
    pub chunk: u32,
    /// What it stands for.
    pub kind: Kind,
}

impl Entry {
    /// An entry for the data of a chunk.
    pub fn data(point: Point, chunk: u32) -> Entry {
        Entry {
            point,
            chunk,
            kind: Kind::Data,
        }
    }

    /// An entry for a run of zeroes. The run must lie within one page.
    pub fn zeroes(point: Point, chunks: Range<u32>) -> Entry {
        Entry {
            point,
            chunk: chunks.start,
            kind: Kind::Zeroes {
                chunks: chunks.len() as u16,
            },
        }
    }

    /// Whether its slot has data.
    pub fn is_data(&self) -> bool {
        self.kind == Kind::Data
    }

    /// The chunks that it covers.
    pub fn chunks(&self) -> Range<u32> {
        let count = match self.kind {
            Kind::Data => 1,
            Kind::Zeroes { chunks } => chunks.into(),
        };
        self.chunk..self.chunk.saturating_add(count)
    }

    /// Whether it covers at least one chunk, and stays within one page.
    pub fn is_valid(&self) -> bool {
        let Range { start, end } = self.chunks();
        start < end && end <= MAX_CHUNKS && page_of(start) == page_of(end - 1)
    }
}
