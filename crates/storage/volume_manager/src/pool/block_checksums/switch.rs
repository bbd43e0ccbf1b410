//! Turning the checksums of a volume on and off while it is served. Each takes one commit.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use pool_config::{ChecksumArea, ChecksumsRecord, VolumeRecord};
use pool_model::JobName;
use volume::Volume;

use super::tables;
use crate::pool::jobs::JobError;
use crate::pool::keeper::PendingFree;
use crate::pool::placement::{PlexSize, own_devices};
use crate::pool::space::Reserved;
use crate::pool::{Feature, Inner, Pool, PoolError, SnapshotError, integrity};

/// Turns the checksums of a volume on or off, online. Its snapshot store and its slabs follow in the background. A volume
/// that is not served is opened again without them, because it may have lacked only their device or their region log.
///
/// # Errors
/// [`PoolError`]. Turning them on requires room on the devices of each copy, and a volume that is served and is not moving.
pub async fn set<D: BlockDevice>(pool: &Pool<D>, name: &str, on: bool) -> Result<(), PoolError> {
    let volume = pool.own_volume(name)?;
    let had_areas = volume.record().has_checksum_areas();
    if on && volume.record().checksums.is_none() {
        pool.require(Feature::BlockChecksums, "checksums")?;
    }
    if !on {
        boxed(integrity::check_checksums_dispensable(pool, &volume)).await?;
    }
    set_of(pool, &volume, on).await?;
    if volume.record().is_computing_checksums() && volume.fault().is_none() {
        integrity::list_job(pool, &volume);
    }
    if !on && had_areas && volume.fault().is_some() {
        boxed(pool.volume_reopen(name)).await?;
    }
    Ok(())
}

/// Turns the checksums of one volume, store or slab on or off. It does nothing if they are so already.
pub async fn set_of<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    on: bool,
) -> Result<(), PoolError> {
    match on {
        true => {
            pool.with_room(async || boxed(turn_on(pool, volume)).await)
                .await
        }
        false => boxed(turn_off(pool, volume)).await,
    }
}

/// The areas are not formatted. Nothing in them is valid, so all checksums are missing until they are computed.
async fn turn_on<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Result<(), PoolError> {
    let _plexes = pool.change_plexes(volume).await;
    let mut inner = pool.settled().await?;
    let edit = pool.edit(&inner, volume, |record| {
        if record.is_view() {
            let volume = record.name.clone();
            return Err(SnapshotError::IsView { volume }.into());
        }
        record
            .checksums
            .get_or_insert_with(ChecksumsRecord::computing);
        Ok(())
    })?;
    if edit.record.has_checksum_areas() || !edit.record.needs_checksum_areas() {
        return pool.commit(&mut inner, vec![edit], Vec::new()).await;
    }
    volume.check_served()?;
    let (areas, reserved) = place_areas(&inner, &edit.record)?;
    drop(inner);
    let committed = async {
        tables::give_region_log(pool, volume).await?;
        let mut inner = pool.settled().await?;
        let edit = pool.edit(&inner, volume, |record| {
            record.checksums.get_or_insert_default().computing = true;
            for (plex, area) in record.plexes.iter_mut().zip(areas) {
                plex.checksums = Some(area);
            }
            Ok(())
        })?;
        Ok::<_, PoolError>(pool.commit(&mut inner, vec![edit], Vec::new()).await)
    };
    match committed.await {
        Ok(Ok(())) => {
            reserved.committed();
            pool.keeper.wake();
            Ok(())
        }
        Ok(Err(error)) => {
            pool.retire(PendingFree::perhaps_of(volume.clone(), reserved));
            Err(error)
        }
        Err(error) => {
            reserved.freed();
            Err(error)
        }
    }
}

/// Lost blocks first get the text that says so.
///
/// The commit frees the areas when no request uses them any more. The keeper then drops the region log of a single plex.
async fn turn_off<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), PoolError> {
    let damaged = integrity::damaged_in(pool, volume);
    if let Err(error) = boxed(volume.mirror().mark_lost(&damaged)).await {
        // A copy that is away or late answers again, or is detached. The command can then be repeated.
        if error.is_outage() {
            return Err(error.into());
        }
        // Checksums that cannot be read or stored are a reason to turn them off, so this goes on.
        tracing::warn!(volume = volume.record().name, %error, "its lost blocks could not be marked, so guests may read older data there");
    }
    let plexes = pool.change_plexes(volume).await;
    let turn_off = |record: &mut VolumeRecord| {
        if let (Some(_), Some(verify)) = (record.checksums.take(), &mut record.verify) {
            // Checksums at rest that are left over would miss the writes from now on.
            verify.epoch += 1;
        }
        record
            .plexes
            .iter_mut()
            .for_each(|plex| plex.checksums = None);
        Ok(())
    };
    plexes.commit(turn_off).await
}

/// Takes an area for each plex, on its own devices.
fn place_areas<D: BlockDevice>(
    inner: &Inner<D>,
    record: &VolumeRecord,
) -> Result<(Vec<ChecksumArea>, Reserved), PoolError> {
    // The job may be emptying the devices of some plexes.
    if let Some(job) = &record.job {
        let (volume, job) = (record.name.clone(), JobName::from(job).to_string());
        return Err(JobError::Busy { volume, job }.into());
    }
    let length_bytes = PlexSize::new(record.plex_bytes(), true).checksum_bytes;
    let (mut placing, mut areas) = (inner.placing()?, Vec::new());
    for plex in &record.plexes {
        let devices = own_devices(plex);
        match plex.is_attached() {
            true => devices
                .iter()
                .try_for_each(|device| inner.check_usable(*device))?,
            false => placing.allow(devices.iter().copied()),
        }
        let mut area = ChecksumArea::new(Vec::new());
        placing.extend_area(&mut area, length_bytes, &devices, &BTreeSet::new())?;
        areas.push(area);
    }
    Ok((areas, placing.finish()))
}
