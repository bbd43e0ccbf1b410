//! The copies that volumes have lost with a removed server. They come back on the next server, and not on another disk of the
//! remaining one.

use std::sync::Arc;

use block::BlockDevice;
use pool_config::{DeviceRole, VolumeRecord};
use volume::Volume;

use crate::pool::{Feature, Pool, PoolError, jobs};

/// Notes how many copies a volume has, before it loses one. Stores and slabs follow their volumes.
pub(super) fn remember(record: &mut VolumeRecord) {
    if record.store.is_none() && !record.is_view() {
        let remembered = &mut record.resume.remembered_copies;
        *remembered = record.plexes.len().max(*remembered);
    }
}

/// Gives a new volume the second copy that it would have got if no server had been removed, as soon as there is another one.
///
/// # Errors
/// [`PoolError`] of the commit.
pub async fn remember_like_others<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), PoolError> {
    let computers = pool.inner.lock().await.computers();
    let waits = |it: &Arc<Volume<D>>| computers.lacks_server_for(&it.record());
    if !computers.exist() || computers.separates_copies() || !pool.volumes().iter().any(waits) {
        return Ok(());
    }
    let remember = |record: &mut VolumeRecord| {
        record.resume.remembered_copies = 2;
        Ok(())
    };
    pool.change_settings(volume, remember).await
}

/// Queues the copies that a volume remembers, unless they must still wait. A server that is single again forgets them.
///
/// # Errors
/// [`PoolError`] of the commit.
pub async fn queue_remembered<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), PoolError> {
    let view = pool.device_view().await;
    let computers = &view.computers;
    pool.require(Feature::QueuedJobs, "copies that are added later")?;
    let queue = |record: &mut VolumeRecord| {
        if computers.lacks_server_for(record) {
            return Ok(());
        }
        let wanted = std::mem::take(&mut record.resume.remembered_copies);
        let later = jobs::later_copies(record.planned_copies(), wanted);
        if later.is_empty() || !computers.exist() {
            return Ok(());
        }
        record.resume.queue.extend(later);
        // A volume that is confined to named devices would have none on the new server.
        if !record.placement.is_empty() {
            let named = Vec::from_iter(record.placement.iter().map(|it| computers.of(*it)));
            let disks = view
                .records
                .values()
                .filter(|it| it.role == DeviceRole::Data && !it.closed);
            let new = disks
                .map(|it| it.uuid)
                .filter(|it| !named.contains(&computers.of(*it)));
            record.placement.extend(new);
        }
        Ok(())
    };
    pool.change_settings(volume, queue).await
}
