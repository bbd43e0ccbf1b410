//! Room for the missed ranges of a long outage. A plex keeps that room for as long as its log has lists.

use std::sync::Arc;

use block::BlockDevice;
use pool_config::Plex;
use volume::Volume;

use crate::pool::keeper::PendingFree;
use crate::pool::{Pool, PoolError, devices};

/// The attached plexes that need an overflow area, and have none.
pub fn lacking<D: BlockDevice>(volume: &Volume<D>) -> Vec<Plex> {
    let record = volume.record();
    let is_needed = record.extent_bytes.is_some() && volume.mirror().needs_overflow();
    let lacks = |plex: &&Plex| is_needed && plex.is_attached() && plex.overflow.is_none();
    record.plexes.iter().filter(lacks).cloned().collect()
}

/// Gives each of them an area.
///
/// # Errors
/// The first failure. The other plexes get their areas all the same.
pub async fn add<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Result<(), PoolError> {
    let mut outcome = Ok(());
    for plex in lacking(volume) {
        outcome = outcome.and(add_to(pool, volume, &plex).await);
    }
    if let Err(error) = volume.mirror().fill_overflow().await {
        tracing::warn!(volume = volume.record().name, %error, "its missed ranges are stored with the next write");
    }
    outcome
}

async fn add_to<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    plex: &Plex,
) -> Result<(), PoolError> {
    let (home, bytes) = (plex.log.device, pool.log_sizes.lock().overflow_bytes);
    let (device, area, reserved) = {
        let inner = pool.settled().await?;
        let mut placing = inner.placing()?;
        let (Some(device), Some(area)) = (inner.devices.get(&home), placing.private(home, bytes)?)
        else {
            return Err(placing.no_space("the list of missed writes", bytes, &[home]));
        };
        (device.clone(), area, placing.finish())
    };
    // A sparse file must not run out of space in a write of the log.
    devices::take(&device, area.offset_bytes, area.length_bytes).await?;
    // A detach needs this lock, so it is not held while a disk may hang.
    let _plexes = pool.change_plexes(volume).await;
    let mut inner = pool.settled().await?;
    let Some(position) = volume.record().plexes.iter().position(|it| it == plex) else {
        reserved.freed();
        return Ok(());
    };
    let edit = pool.edit(&inner, volume, |record| {
        record.plexes[position].overflow = Some(area);
        Ok(())
    })?;
    let committed = pool.commit(&mut inner, vec![edit], Vec::new()).await;
    match committed {
        Ok(()) => reserved.committed(),
        Err(_) => pool.retire(PendingFree::perhaps_of(volume.clone(), reserved)),
    }
    committed
}

/// The names of the volumes that could not get an area, each with the reason.
pub fn refused<D: BlockDevice>(pool: &Pool<D>) -> Vec<(String, String)> {
    super::failures(pool, |volume| !lacking(volume).is_empty())
}
