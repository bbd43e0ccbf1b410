//! Beginning a rollback. One commit takes a snapshot that undoes it, and marks the volumes. The keeper writes the old data back.

use block::BlockDevice;

use super::{NewSnapshot, SnapshotError, named};
use crate::config::SnapshotRecord;
use crate::pool::{Pool, PoolError};
use crate::volume::{SnapshotReadError, Volume};

/// How many ranges of changes are asked for at a time.
const RANGES: usize = 4096;

impl<D: BlockDevice> Pool<D> {
    /// Begins to roll each volume back to its snapshot `name`, after taking the snapshot `undo`. Their data is not served until
    /// that has ended, also after a crash. Their keys, grants, identity, size and newer snapshots stay. A rollback that is under
    /// way is replaced.
    ///
    /// # Errors
    /// [`PoolError`]. No volume has changed then.
    pub async fn snapshot_rollback(
        &self,
        volumes: &[String],
        name: &str,
        undo: &NewSnapshot,
    ) -> Result<(), PoolError> {
        let change = self.change_snapshots(volumes).await?;
        change.check_no_transfer()?;
        let mut sources = Vec::new();
        for volume in &change.volumes {
            let record = volume.record();
            let source = named(&record, name)?;
            let changed_bytes = bytes_to_replace(volume, source).await;
            let changed_bytes = changed_bytes.map_err(|source| SnapshotError::Unreadable {
                volume: record.name.clone(),
                source,
            })?;
            sources.push((source.uuid, changed_bytes));
        }
        let mut subjects = self.prepare(&change, undo).await?;
        for (subject, (source, changed_bytes)) in subjects.iter_mut().zip(sources) {
            subject.rollback_to = Some(source);
            let store = subject.store().await?;
            // A chunk in which the snapshot ends may count in two parts.
            let slots = store.slots_for(changed_bytes.div_ceil(store.chunk_bytes) + 1);
            let owed = store.free_and_owed().1;
            self.secure_room(&subject.volume, &store, owed + slots, "the rollback")
                .await?;
        }
        self.take_snapshots(&subjects, undo).await?;
        self.keeper.wake();
        Ok(())
    }
}

/// How much data the snapshot that undoes a rollback has to save.
async fn bytes_to_replace<D: BlockDevice>(
    volume: &Volume<D>,
    source: &SnapshotRecord,
) -> Result<u64, SnapshotReadError> {
    let (mut at, mut bytes) = (0, 0);
    while at < source.size_bytes {
        let ranges = volume
            .snapshot_changes(source.uuid, None, at, RANGES)
            .await?;
        bytes += ranges
            .iter()
            .map(|range| range.end.min(source.size_bytes).saturating_sub(range.start))
            .sum::<u64>();
        at = ranges.last().map_or(u64::MAX, |last| last.end);
    }
    // What the volume has grown by is zeroed. Its holes take no slots.
    let (mut at, end) = (source.size_bytes, volume.size_bytes());
    while at < end {
        let run = volume.allocation(at, end - at).await?;
        bytes += if run.allocated { run.length_bytes } else { 0 };
        at += run.length_bytes;
    }
    Ok(bytes)
}
