//! Before an operator fails a working disk, its vote and its keys move to another disk of its server. Otherwise the pool would
//! depend on both other computers until the keeper had replaced them.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_config::DeviceRole;
use uuid::Uuid;
use volume::Volume;

use crate::pool::{Pool, PoolError, config_copies};

/// No further keys are moved after this time. The keeper replaces the rest when the disk has failed.
const PATIENCE: Duration = Duration::from_secs(10);
/// How many volumes move their keys at once. They share commits.
const TOGETHER: usize = 32;

/// Moves what can be moved. It does nothing unless three computers vote, and the disk and another one of its server work.
pub(super) async fn vacate<D: BlockDevice>(pool: &Pool<D>, device: Uuid) {
    let view = pool.device_view().await;
    let works = |uuid| view.unusable(uuid).is_none() && !pool.keeper.is_left_out(uuid);
    let has_neighbour = view.records.values().any(|it| {
        it.uuid != device
            && it.computer.as_deref() == view.computers.of(device)
            && it.role == DeviceRole::Data
            && !it.closed
            && works(it.uuid)
    });
    if !view.computers.is_spread() || !works(device) || !has_neighbour {
        return;
    }
    pool.keeper.device(device).gives_vote_up = true;
    config_copies::adjust_voters(pool).await;
    pool.keeper.device(device).gives_vote_up = false;

    let (until, volumes) = (pool.clock.now() + PATIENCE, pool.volumes_and_stores());
    for batch in volumes
        .chunks(TOGETHER)
        .take_while(|_| pool.clock.now() < until)
    {
        let moved = join_all(batch.iter().map(|it| boxed(move_keys(pool, it, device)))).await;
        if let Some(error) = moved.into_iter().find_map(Result::err) {
            return tracing::warn!(%error, "keys are replaced only after their disk has failed");
        }
    }
}

async fn move_keys<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    device: Uuid,
) -> Result<(), Arc<PoolError>> {
    // A job moves the keys itself, and may hold their lock while it waits for this disk.
    if volume.fault().is_some() || volume.record().job.is_some() {
        return Ok(());
    }
    let Some(keys) = pool.clock.at_most(PATIENCE, pool.change_keys(volume)).await else {
        return Ok(());
    };
    let record = keys.record();
    let Some(old) = record.keys.iter().find(|it| it.extent.device == device) else {
        return Ok(());
    };
    if let Some(new) = keys
        .place(&record, record.keys.len() - 1, &[old.uuid], false)
        .await?
    {
        if keys.neighbour(new.uuid, &[old.uuid]).await.is_some() {
            Box::pin(keys.exchange(old.uuid, new.uuid)).await?;
        }
        // After an exchange, this is the old place.
        keys.remove(&[new.uuid]).await?;
    }
    Ok(())
}
