//! Giving the free end of a store back to the pool. The saver has emptied that end, and uses no slot of it meanwhile.

use std::sync::Arc;

use block::BlockDevice;

use crate::pool::PoolError;
use crate::pool::jobs::JobError;
use crate::pool::keeper::PendingFree;
use crate::pool::parts::Snapshots;
use pool_config::{Extent, PlexLayout, VolumeRecord};
use volume::Volume;

/// A store shrinks only while all of its copies are complete and stay where they are.
pub(super) fn can_shrink<D: BlockDevice>(store: &Volume<D>) -> bool {
    let record = store.record();
    record.job.is_none()
        && store.fault().is_none()
        && record.plexes.iter().all(|plex| {
            plex.layout == PlexLayout::Linear
                && plex.is_attached()
                && store.missing_bytes(plex.uuid) == 0
        })
}

/// Ends each linear plex at `size_bytes`. Returns the ends of the extents that have become shorter. Other extents go entirely.
fn truncate(record: &mut VolumeRecord, size_bytes: u64) -> Vec<Extent> {
    record.size_bytes = size_bytes;
    let mut ends = Vec::new();
    for column in record.plexes.iter_mut().flat_map(|plex| &mut plex.columns) {
        let mut left_bytes = size_bytes;
        column.extents.retain_mut(|extent| {
            let kept_bytes = extent.length_bytes.min(left_bytes);
            if (1..extent.length_bytes).contains(&kept_bytes) {
                ends.push(Extent {
                    device: extent.device,
                    offset_bytes: extent.offset_bytes + kept_bytes,
                    length_bytes: extent.length_bytes - kept_bytes,
                });
            }
            left_bytes -= kept_bytes;
            extent.length_bytes = kept_bytes;
            kept_bytes > 0
        });
    }
    ends
}

impl<D: BlockDevice> Snapshots<'_, D> {
    /// Makes a store smaller, with one commit. It returns only when the outcome of that commit is known.
    pub(in crate::pool) async fn shrink_store(
        self,
        store: &Arc<Volume<D>>,
        size_bytes: u64,
    ) -> Result<(), PoolError> {
        let name = store.record().name.clone();
        let _alone = self
            .pool
            .resizes
            .begin(store.uuid())
            .ok_or_else(|| PoolError::Growing { name: name.clone() })?;
        let plexes = self.pool.change_plexes(store).await;
        let mut inner = self.pool.settled().await?;
        let mut record = VolumeRecord::clone(&store.record());
        if !can_shrink(store) || size_bytes >= record.size_bytes {
            return Err(JobError::Changed { volume: name }.into());
        }
        let ends = truncate(&mut record, size_bytes);
        // The region logs change their size in the same way as when a volume grows.
        let resizing = store.begin_grow(&record).await;
        let resizing = resizing.map_err(|error| PoolError::Inconsistent {
            problem: error.to_string(),
        })?;
        let edit = self.pool.edit(&inner, store, |now| {
            *now = record;
            Ok(())
        });
        // The commit frees the extents that are removed entirely.
        let ends = inner.space.hold(ends);
        let committed = match edit {
            Ok(edit) => self.pool.commit(&mut inner, vec![edit], Vec::new()).await,
            Err(error) => Err(error),
        };
        if committed.is_ok() {
            self.pool.retire(PendingFree::of(store.clone(), ends));
            return Ok(());
        }
        self.pool
            .retire(PendingFree::perhaps_of(store.clone(), ends));
        // If the commit has happened all the same, settling takes it back.
        if let Err(error) = self.pool.settle(&mut inner).await {
            tracing::warn!(store = name, %error, "it is not known yet whether a snapshot store has shrunk");
        }
        if let Err(error) = store.cancel_grow(resizing).await {
            tracing::warn!(store = name, %error, "the region log has two sizes");
        }
        drop((inner, plexes));
        self.pool.known_record(store).await;
        committed
    }
}
