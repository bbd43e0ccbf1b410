//! Where one damaged block may cost the whole saved chunk around it.
//!
//! A snapshot store without checksums cannot tell which block of a chunk is damaged. One with checksums gives up the blocks that
//! may hide a torn save. A rollback or a clone takes such a loss over.

use std::sync::Arc;

use pool_config::VolumeRecord;

use super::{Auditor, is_snapshot_store};

impl Auditor {
    /// The bytes of a saved chunk, if the volume itself may have lost whole chunks.
    pub fn chunk_lost_by_volume(&self, record: &VolumeRecord) -> Option<u32> {
        let own = (self.ledger.borrow().lost_chunk_bytes.get(&record.uuid)).copied();
        own.or_else(|| {
            let source = record.origin.as_ref()?.source?.volume;
            self.chunk_lost_by_snapshots(&*self.find_record(|it| it.uuid == source)?)
        })
    }

    /// The bytes of a saved chunk, if the snapshots of a volume may have lost whole chunks.
    pub fn chunk_lost_by_snapshots(&self, record: &VolumeRecord) -> Option<u32> {
        self.chunk_lost_by_volume(record).or_else(|| {
            let is_own =
                |it: &VolumeRecord| it.store.as_ref().is_some_and(|it| it.owner == record.uuid);
            let store = self.find_record(|it| is_snapshot_store(it) && is_own(it))?;
            let lacks_checksums = !store.has_checksum_areas() || store.is_computing_checksums();
            lacks_checksums.then_some(store.store.as_ref()?.chunk_bytes)
        })
    }

    /// A clone keeps its lost blocks when it is filled and has no origin any more. The marks of a thin clone lie in a slab, which
    /// does not tell whose they are. So each mark counts for all clones.
    pub(super) fn note_inherited_losses(&self) {
        for record in self.scene.volumes().into_iter().map(|it| it.record()) {
            if let Some(bytes) = self.chunk_lost_by_volume(&record) {
                let chunk_bytes = &mut self.ledger.borrow_mut().lost_chunk_bytes;
                chunk_bytes.insert(record.uuid, bytes);
            }
        }
    }

    fn find_record(&self, is_wanted: impl Fn(&VolumeRecord) -> bool) -> Option<Arc<VolumeRecord>> {
        let mut records = self.scene.volumes().into_iter().map(|it| it.record());
        records.find(|it| is_wanted(it))
    }
}
