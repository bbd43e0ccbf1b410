//! The records of thin volumes: their branches, and the slabs that hold their chunks.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::VolumeRecord;
use super::hidden::StoreKind;
use super::snapshot::SnapshotRecord;

/// The size of each of a thin volume's own copies. They hold none of its data.
pub const THIN_PLEX_BYTES: u64 = 4096;

/// The size of a thin volume's chunks, unless another is requested.
pub const DEFAULT_THIN_CHUNK_BYTES: u32 = 64 << 10;

/// The sizes that a thin volume's chunks can have.
pub const THIN_CHUNK_SIZES: [u32; 2] = [DEFAULT_THIN_CHUNK_BYTES, 256 << 10];

/// Marks a volume as thin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThinRecord {
    /// The number of the branch that the volume writes.
    pub branch: u32,
    /// The lowest generation that the volume may write. The branch's entries may show a higher one, which then applies.
    pub generation: u32,
    /// The group whose slabs take the volume's new chunks.
    pub group: Uuid,
    /// The size of a chunk.
    pub chunk_bytes: u32,
}

/// A state of a branch: its entries up to and including a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Point {
    /// The number of the branch.
    pub branch: u32,
    /// The newest generation that is read.
    pub generation: u32,
}

/// A line of history of a thin volume. It stays after its volume for as long as a snapshot or another branch reads from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchRecord {
    /// Identity of the record.
    pub uuid: Uuid,
    /// The number in the branch's entries. It is at least 1, higher than the parent's, and never used again.
    pub number: u32,
    /// Where the branch reads the chunks that it has no entry for. Without a parent they are zeroes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Point>,
    /// The size of a chunk. It is the same as the parent's.
    pub chunk_bytes: u32,
    /// The numbers of the slabs that may hold its entries. A slab is listed before the first entry is written to it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub slabs: BTreeSet<u16>,
}

impl SnapshotRecord {
    /// What it reads, if it is a snapshot of a thin volume.
    pub fn point(&self) -> Option<Point> {
        self.branch.map(|branch| Point {
            branch,
            generation: self.generation,
        })
    }
}

impl VolumeRecord {
    /// The size of each of its copies. Whatever allocates, copies, logs or verifies plexes uses this, and not `size_bytes`.
    pub fn plex_bytes(&self) -> u64 {
        match self.thin.is_some() && self.resume.conversion.is_none() {
            true => THIN_PLEX_BYTES,
            false => self.size_bytes,
        }
    }

    /// How much of each copy holds the volume's data. It is zero if the data is in slabs, even while a conversion fills the
    /// copies.
    pub fn own_data_bytes(&self) -> u64 {
        match self.thin {
            Some(_) => 0,
            None => self.plex_bytes(),
        }
    }

    /// Whether it is a slab. Its [`lun`](Self::lun) is then its own number, and the owner of its store is its group.
    pub fn is_slab(&self) -> bool {
        self.store_kind() == Some(StoreKind::Slab)
    }

    /// The branches that the volume, its conversion and its readable snapshots read first. A number may appear more than once.
    pub fn branches(&self) -> impl Iterator<Item = u32> {
        let of_snapshots = self.good_snapshots().filter_map(|it| it.branch);
        let own = self.written_branch().map(|thin| thin.branch);
        own.into_iter().chain(of_snapshots)
    }
}
