//! The tables of thin volumes, without any I/O.
//!
//! A *slab* is a hidden volume with *slots* of one chunk each. Its [`Table`] has an [`Entry`] for each slot, which says whose
//! chunk the slot holds. A *branch* is a volume's line of history, and a *family* is a [`Tree`] of branches. The [`Index`] of a
//! family has the entries of all its slabs, and answers who reads which of them.
//!
//! `docs/on-disk-format.md` has the format, and `docs/decisions/0023-thin-volumes.md` the rules.
#![forbid(unsafe_code)]

mod entry;
mod fields;
mod geometry;
mod header;
mod index;
mod mask;
mod reader;
mod sector;
mod table;
mod tree;

pub use entry::{Entry, Kind, MAX_CHUNKS, PAGE_CHUNKS, Point, page_of};
pub use geometry::{BLOCK_BYTES, BLOCK_ENTRIES, BLOCK_SECTORS, Geometry, SECTOR_BYTES};
pub use header::Header;
pub use index::{Index, Placed, Reads, Unmapping, Usage};
pub use mask::Mask;
pub use reader::TableReader;
pub use table::Table;
pub use tree::{Lineage, Tree};

#[cfg(test)]
mod tests;
