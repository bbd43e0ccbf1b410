//! Committing another size of a volume's copies, and giving their ends back to the pool.

use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Extent, VolumeRecord};
use pool_device::error::VolumeError;
use volume::Volume;
use volume::regions::copy::SyncError;

use super::grow::column_target;
use super::keeper::PendingFree;
use super::placement::resized_area_bytes;
use super::{Inner, Pool, PoolError};

/// Cuts each plex to the size that the record gives it. Returns the ends of the extents that have become shorter.
fn truncate(record: &mut VolumeRecord) -> Result<Vec<Extent>, PoolError> {
    let (mut ends, plex_bytes) = (Vec::new(), record.plex_bytes());
    let (needs_areas, area_bytes) = (
        record.needs_checksum_areas(),
        resized_area_bytes(record, plex_bytes),
    );
    for plex in &mut record.plexes {
        let column_bytes = column_target(plex, plex_bytes)?;
        for column in &mut plex.columns {
            ends.extend(cut(&mut column.extents, column_bytes));
        }
        plex.checksums.take_if(|_| !needs_areas);
        if let Some(area) = &mut plex.checksums {
            ends.extend(cut(&mut area.extents, area_bytes));
        }
    }
    Ok(ends)
}

/// Keeps the first `left_bytes` of some extents. Returns the end of the one that has become shorter.
fn cut(extents: &mut Vec<Extent>, mut left_bytes: u64) -> Option<Extent> {
    let mut end = None;
    extents.retain_mut(|extent| {
        let kept_bytes = extent.length_bytes.min(left_bytes);
        if (1..extent.length_bytes).contains(&kept_bytes) {
            end = Some(Extent {
                device: extent.device,
                offset_bytes: extent.offset_bytes + kept_bytes,
                length_bytes: extent.length_bytes - kept_bytes,
            });
        }
        left_bytes -= kept_bytes;
        extent.length_bytes = kept_bytes;
        kept_bytes > 0
    });
    end
}

impl<D: BlockDevice> Pool<D> {
    /// Makes the copies of a volume as small as `change` allows, with one commit. It returns only when the outcome is known.
    /// `change` must refuse a volume that has a job.
    pub async fn shrink(
        &self,
        volume: &Arc<Volume<D>>,
        change: impl FnOnce(&mut VolumeRecord) -> Result<(), PoolError>,
    ) -> Result<(), PoolError> {
        let mut record = VolumeRecord::clone(&volume.record());
        let _alone = self
            .resizes
            .begin(record.uuid)
            .ok_or(PoolError::Growing { name: record.name })?;
        let plexes = self.change_plexes(volume).await;
        let mut inner = self.settled().await?;
        record = VolumeRecord::clone(&volume.record());
        change(&mut record)?;
        // The commit frees the extents that are removed entirely.
        let ends = inner.space.hold(truncate(&mut record)?);
        let committed = self.commit_resized(&mut inner, volume, record).await;
        if committed.is_ok() {
            self.retire(PendingFree::of(volume.clone(), ends));
            return Ok(());
        }
        self.retire(PendingFree::perhaps_of(volume.clone(), ends));
        drop((inner, plexes));
        self.known_record(volume).await;
        committed
    }

    /// Commits a record whose copies have another size, and writes the region logs for it. The caller holds the lock of the
    /// volume's plexes.
    ///
    /// # Errors
    /// [`PoolError`]. If a commit that fails has happened all the same, settling takes it back, now or when there is a quorum
    /// again.
    pub(super) async fn commit_resized(
        &self,
        inner: &mut Inner<D>,
        volume: &Arc<Volume<D>>,
        record: VolumeRecord,
    ) -> Result<(), PoolError> {
        let name = record.name.clone();
        let resizing = volume.mirror().begin_grow(&record).await;
        let resizing = resizing.map_err(|error| PoolError::NotResized {
            what: format!(
                "volume {name} cannot change the size of its copies now, because {}",
                match error {
                    SyncError::Volume(VolumeError::NotServed { reason, .. }) => reason,
                    error => error.to_string(),
                }
            ),
        })?;
        let edit = self.edit(inner, volume, |now| {
            *now = record;
            Ok(())
        });
        let committed = match edit {
            Ok(edit) => self.commit(inner, vec![edit], Vec::new()).await,
            Err(error) => Err(error),
        };
        if committed.is_err() {
            if let Err(error) = self.settle(inner).await {
                tracing::warn!(volume = name, %error, "it is not known yet whether its size has changed");
            }
            if let Err(error) = volume.mirror().cancel_grow(resizing).await {
                tracing::warn!(volume = name, %error, "the region log has two sizes");
            }
        }
        committed
    }
}
