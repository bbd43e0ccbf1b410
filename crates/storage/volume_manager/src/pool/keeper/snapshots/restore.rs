//! Writing old data back for a rollback. It keeps no progress on the devices: after a crash it begins again, which does no harm.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};

use crate::pool::keeper::PoolEvent;
use crate::pool::{Pool, PoolError, SnapshotError};
use pool_config::SnapshotRecord;
use volume::{Layer, SnapshotReadError, Volume, Writer};

/// The most that is read and written as one.
const PIECE_BYTES: u64 = 1 << 20;
/// How many pieces are under way at a time.
const TOGETHER: usize = 16;
/// How many ranges of changes are asked for at a time.
const RANGES: usize = 256;
/// The time between two tries after a failure.
const RETRY: Duration = Duration::from_secs(2);

impl<D: BlockDevice> Pool<D> {
    /// Runs until the volume is rolled back, or that cannot continue in this opening of it.
    pub(super) async fn restore(&self, volume: Arc<Volume<D>>) {
        while let Some(source) = volume
            .record()
            .rollback_source()
            .filter(|it| it.is_good())
            .cloned()
            && !volume.is_closed()
            && !volume.is_receiving()
            && !self.keeper.state.lock().closing
        {
            let restored = self.restore_once(&volume, &source).await;
            volume
                .rollback()
                .change(|state| state.stall = restored.as_ref().err().map(ToString::to_string));
            if restored.is_err() {
                volume.mark_changed();
                self.clock.sleep(RETRY).await;
            }
        }
        volume
            .rollback()
            .change(|state| (state.restored_bytes, state.stall) = (0, None));
        volume.mark_changed();
    }

    /// Returns early if the pool is closing, or another rollback has replaced this one.
    async fn restore_once(
        &self,
        volume: &Arc<Volume<D>>,
        source: &SnapshotRecord,
    ) -> Result<(), PoolError> {
        let name = || volume.record().name.clone();
        let unreadable = |source| SnapshotError::Unreadable {
            volume: name(),
            source,
        };
        let mut at = 0;
        loop {
            let ranges = volume
                .snapshot_changes(source.uuid, None, at, RANGES)
                .await
                .map_err(unreadable)?;
            if ranges.is_empty() {
                break;
            }
            let mut pieces = ranges.iter().flat_map(|range| {
                let starts = (range.start..range.end).step_by(PIECE_BYTES as usize);
                starts.map(|start| (start, range.end.min(start + PIECE_BYTES)))
            });
            while let group @ [.., (_, end)] =
                &pieces.by_ref().take(TOGETHER).collect::<Vec<_>>()[..]
            {
                if volume.record().restoring != Some(source.uuid)
                    || self.keeper.state.lock().closing
                {
                    return Ok(());
                }
                let writes = group
                    .iter()
                    .map(|(start, end)| boxed(write_back(volume, source, *start, *end)));
                join_all(writes)
                    .await
                    .into_iter()
                    .collect::<Result<(), _>>()
                    .map_err(unreadable)?;
                at = *end;
                volume.rollback().change(|state| state.restored_bytes = at);
            }
        }
        volume.flush().await?;
        let mut has_ended = false;
        self.change_settings(volume, |record| {
            has_ended = record.restoring.take_if(|it| *it == source.uuid).is_some();
            Ok(())
        })
        .await?;
        if has_ended {
            self.keeper.tell(PoolEvent::RollbackEnded {
                volume: name(),
                snapshot: source.name.clone(),
            });
        }
        Ok(())
    }
}

/// Where the volume has grown since the snapshot, it gets zeroes.
async fn write_back<D: BlockDevice>(
    volume: &Volume<D>,
    source: &SnapshotRecord,
    start: u64,
    end: u64,
) -> Result<(), SnapshotReadError> {
    let middle = source.size_bytes.clamp(start, end);
    if start < middle {
        let old = volume
            .read_snapshot(source.uuid, start, (middle - start) as usize)
            .await?;
        volume
            .snapshots()
            .write_sparse(start, old.freeze(), Writer::Patient)
            .await?;
    }
    if middle < end {
        volume
            .snapshots()
            .deallocate(middle, end - middle, Writer::Patient)
            .await?;
    }
    Ok(())
}
