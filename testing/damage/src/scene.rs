//! What the oracle needs of a simulation and of its pool.

use std::ops::Range;
use std::sync::Arc;

use block::BlockDevice;
use pool_config::VolumeRecord;
use uuid::Uuid;
use volume::Volume;

/// A volume, a snapshot store or a slab, on any kind of device.
pub trait Served {
    /// Its present record.
    fn record(&self) -> Arc<VolumeRecord>;
    /// The bytes whose checksums are in doubt.
    fn in_doubt(&self) -> Vec<Range<u64>>;
    /// The ranges that are active in its log.
    fn active(&self) -> Vec<Range<u64>>;
    /// Whether this plex is read in this region.
    fn is_current(&self, plex: Uuid, region: u32) -> bool;
    /// Whether no checksum is missing, and all are stored.
    fn has_all_checksums(&self) -> bool;
    /// Whether a copy that has returned may still lack the directory of the checksums.
    fn lacks_directory(&self) -> bool;
}

impl<D: BlockDevice> Served for Volume<D> {
    fn record(&self) -> Arc<VolumeRecord> {
        Volume::record(self)
    }

    fn in_doubt(&self) -> Vec<Range<u64>> {
        self.mirror().ranges_in_doubt()
    }

    fn active(&self) -> Vec<Range<u64>> {
        self.mirror().active()
    }

    fn is_current(&self, plex: Uuid, region: u32) -> bool {
        self.mirror()
            .missing_in(plex)
            .is_some_and(|it| !it.get(region))
    }

    fn has_all_checksums(&self) -> bool {
        let status = self.mirror().checksum_status();
        status.is_some_and(|it| it.missing_bytes == Some(0)) && !self.mirror().has_checksum_work()
    }

    fn lacks_directory(&self) -> bool {
        self.mirror().lacks_directory()
    }
}

/// A simulation.
pub trait Scene {
    /// All volumes, stores and slabs. There are none until the pool is open.
    fn volumes(&self) -> Vec<Arc<dyn Served>>;
    /// The number of a device's disk in the world.
    fn disk_of(&self, device: Uuid) -> Option<usize>;
    /// Whether a block with this content is data that the simulation's model knows. Nothing else is damaged.
    fn is_guest_data(&self, record: &VolumeRecord, offset_bytes: u64, block: &[u8]) -> bool;
    /// Whether the pool may have failed to read a disk lately.
    fn may_be_unreadable(&self, disk: usize) -> bool;
    /// Whether the active server lends this disk, and remembers the block at this offset of it.
    fn is_remembered(&self, _disk: usize, _offset_bytes: u64) -> bool {
        false
    }
    /// Whether faults may strike now.
    fn allows_faults(&self) -> bool;
    /// Counts something that has happened.
    fn count(&self, kind: &'static str, times: u64);
    /// Shows a line in a replay.
    fn trace(&self, line: std::fmt::Arguments<'_>);
    /// Ends the history.
    fn violation(&self, problem: &str) -> !;
}
