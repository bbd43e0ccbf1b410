//! The space that a store takes on sparse files and thin disks, and the space that it may come to need.

use block::BlockDevice;

use super::Store;
use crate::error::VolumeError;
use crate::volume::snapshots::index::{Point, Worth, readers};
use crate::volume::snapshots::sector::NO_SLOT;

/// How many bytes of freed slots are given back to the devices at a time.
const ERASED_AT_ONCE: u64 = 8 << 20;

impl<D: BlockDevice> Store<D> {
    /// The size with which the store can hold all data of the snapshots that clones depend on, if it gives up the ordinary ones.
    /// Saving chunks does not raise it. It is 0 without such a snapshot.
    pub(crate) async fn size_for_clones(&self, points: &[Point]) -> u64 {
        let is_kept = |point: &&Point| point.worth >= Worth::Protected;
        let newest = points.iter().rfind(is_kept);
        let Some(newest) =
            newest.filter(|_| points.iter().any(|point| point.worth == Worth::Protected))
        else {
            return 0;
        };
        let (chunks, mut slots) = (self.chunks_in(newest.size_bytes), 0);
        let mut missing = u64::from(chunks);
        self.walk(0, |_, chunk, versions| {
            slots += readers(versions, points)
                .filter(|(_, place, readers)| {
                    place.slot != NO_SLOT && readers.iter().any(|it| is_kept(&it))
                })
                .count() as u64;
            missing -= u64::from(
                chunk < chunks
                    && versions
                        .last()
                        .is_some_and(|(generation, _)| *generation >= newest.generation),
            );
            true
        })
        .await;
        (self.slots_for(missing) + slots + self.table.lock().pieces.len() as u64) * self.chunk_bytes
    }

    /// Lets the saver give the space of all free slots back to the devices.
    pub(crate) fn erase_free_slots(&self) {
        let mut table = self.table.lock();
        self.take_in_growth(&mut table);
        table.to_erase = table.free.clone();
    }

    /// Whether freed slots still take space on their devices. A reserved snapshot keeps that space.
    pub(crate) fn has_slots_to_erase(&self) -> bool {
        let table = self.table.lock();
        table.to_erase.count() > 0 && table.reserve.is_none()
    }

    /// Gives the space of some freed slots back to the devices. The saver does this between batches, so that no write of it
    /// can land in a slot that is in use again.
    pub(crate) async fn erase_some(&self) -> Result<(), VolumeError> {
        let most = (ERASED_AT_ONCE / self.chunk_bytes) as u32;
        let Some(run) = self.table.lock().to_erase.take(most) else {
            return Ok(());
        };
        let erased = self
            .volume
            .write_zeroes(
                self.offset_of(run.start),
                self.offset_of(run.end - run.start),
                true,
            )
            .await;
        // A reserved snapshot may have begun meanwhile.
        self.table.lock().allocated.clear();
        erased
    }

    /// Whether the space of the store is to be taken in its sparse files now, for a reserved snapshot. It counts as taken from
    /// then on, until [`Store::allocation_has_failed`].
    pub(crate) fn begin_allocation(&self) -> bool {
        let (record, mut table) = (self.volume.record(), self.table.lock());
        let is_due =
            self.owed(&table) > 0 && record.job.is_none() && record.plexes != table.allocated;
        if is_due {
            table.allocated.clone_from(&record.plexes);
        }
        is_due
    }

    pub(crate) fn allocation_has_failed(&self) {
        self.table.lock().allocated.clear();
    }
}
