//! What NVMe hosts are told about a logical unit, also while it is being reopened.

use std::sync::Arc;

use block::BlockDevice;
use volume_manager::config::VolumeRecord;

use super::{LogicalUnit, rules::Rules};
use crate::gate::Grant;

/// What a host may know of a volume.
#[derive(Clone, Debug)]
pub struct Description {
    /// Its record.
    pub record: Arc<VolumeRecord>,
    /// Its capacity.
    pub blocks: u64,
    /// The size of a block.
    pub block_bytes: u64,
    /// Whether deallocated blocks read as zeroes.
    pub deallocates: bool,
    /// The unit in which deallocation frees space, in bytes.
    pub deallocation_unit_bytes: u64,
    /// For a thin volume, how many of its blocks have space.
    pub used_blocks: Option<u64>,
    /// What the host may do.
    pub grant: Grant,
}

/// A logical unit as it was at one moment. It stands in for a unit that was removed, until its volume is served again or is gone.
/// Linux removes a disk as soon as its namespace is not listed.
pub(crate) struct Outline {
    pub(crate) snapshot: Arc<Rules>,
    pub(crate) blocks: u64,
    pub(crate) block_bytes: u64,
    pub(crate) deallocates: bool,
    deallocation_unit_bytes: u64,
    used_blocks: Option<u64>,
}

impl Outline {
    pub(crate) fn describe(&self, grant: Grant) -> Description {
        Description {
            record: self.snapshot.record.clone(),
            blocks: self.blocks,
            block_bytes: self.block_bytes,
            deallocates: self.deallocates,
            deallocation_unit_bytes: self.deallocation_unit_bytes,
            used_blocks: self.used_blocks,
            grant,
        }
    }
}

impl<D: BlockDevice> LogicalUnit<D> {
    pub(crate) fn outline(&self) -> Outline {
        let snapshot = self.access.lock().current.clone();
        Outline {
            snapshot,
            blocks: self.capacity_blocks(),
            block_bytes: self.block_bytes(),
            deallocates: self.deallocates(),
            deallocation_unit_bytes: self.unmap_granularity_bytes(),
            used_blocks: self.mapped_bytes().map(|bytes| bytes >> self.block_shift),
        }
    }
}
