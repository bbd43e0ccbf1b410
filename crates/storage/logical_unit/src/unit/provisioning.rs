//! What initiators learn about the space of a thin volume and of its pool (SBC-3 4.7).

use std::sync::atomic::Ordering::SeqCst;

use block::BlockDevice;
use scsi::log::MappingResources;
use volume_manager::VolumeRecord;

use super::LogicalUnit;
use crate::shared::PoolSpace;

/// The least OPTIMAL UNMAP GRANULARITY. With a smaller one, Windows optimizes a volume for hours.
const UNMAP_GRANULARITY_BYTES: u64 = 64 << 10;

/// The log page counts in threshold sets of 1 MiB, so its 32 bits reach to 4 PiB.
const THRESHOLD_SET_SHIFT: u32 = 20;

/// The size of a volume's chunks, or 0 for a thick volume.
pub(super) fn chunk_bytes_of(record: &VolumeRecord) -> u32 {
    record.thin.map_or(0, |thin| thin.chunk_bytes)
}

impl<D: BlockDevice> LogicalUnit<D> {
    fn is_thin(&self) -> bool {
        self.chunk_bytes.load(SeqCst) != 0
    }

    /// Updates whether the volume is thin. Returns whether a conversion has changed that.
    pub(crate) fn refresh_provisioning(&self) -> bool {
        let now = chunk_bytes_of(&self.volume.record());
        let has_changed = self.chunk_bytes.swap(now, SeqCst) != now;
        // A migration may also have changed its group.
        self.refresh_threshold();
        has_changed
    }

    /// `None` for a thick volume, and for the first second of a new group.
    fn pool_space(&self) -> Option<PoolSpace> {
        let group = self.volume.record().thin.filter(|_| self.is_thin())?.group;
        self.shared.pool_space.lock().get(&group).copied()
    }

    /// Whether the pool has looked for room for this volume's group, and finds none.
    pub(crate) fn is_pool_full(&self) -> bool {
        let asked = self.shared.is_full.get().zip(self.volume.record().thin);
        asked.is_some_and(|(is_full, thin)| is_full(thin.group))
    }

    /// Whether nexuses are to be warned that the pool is filling up.
    pub(super) fn is_at_threshold(&self) -> bool {
        self.pool_space().is_some_and(|space| space.is_low)
    }

    /// Warns each nexus if the threshold has been reached, or takes the warning back.
    pub(crate) fn refresh_threshold(&self) {
        let mut access = self.access.lock();
        access.set_at_threshold(self.is_at_threshold());
    }

    /// OPTIMAL UNMAP GRANULARITY in bytes, and the unit of GET LBA STATUS.
    pub(crate) fn unmap_granularity_bytes(&self) -> u64 {
        u64::from(self.chunk_bytes.load(SeqCst)).max(UNMAP_GRANULARITY_BYTES)
    }

    /// THRESHOLD EXPONENT. 0 says that there are no thresholds.
    pub(crate) fn threshold_exponent(&self) -> u8 {
        match self.is_thin() {
            // 8 or 11.
            true => (THRESHOLD_SET_SHIFT - self.block_shift) as u8,
            false => 0,
        }
    }

    /// How much of a thin volume has space, whether it shares that or not.
    pub(super) fn mapped_bytes(&self) -> Option<u64> {
        let size_bytes = self.capacity_blocks() << self.block_shift;
        let known = self
            .volume
            .thin_usage()
            .and_then(|usage| usage.mapped_bytes);
        // Until its tables are read, any block may be mapped.
        self.is_thin().then(|| known.unwrap_or(size_bytes))
    }

    /// The counts of the log page of a thin volume. The pool's free space would show a tenant what the others write.
    pub(crate) fn mapping_resources(&self) -> Option<MappingResources> {
        let used_sets = self.mapped_bytes()?.div_ceil(1 << THRESHOLD_SET_SHIFT);
        let space = self
            .pool_space()
            .filter(|_| self.volume.record().tenant().is_none());
        let count = |sets: u64| u32::try_from(sets).unwrap_or(u32::MAX);
        Some(MappingResources {
            available_sets: space.map(|space| count(space.free_bytes >> THRESHOLD_SET_SHIFT)),
            used_sets: count(used_sets),
        })
    }
}
