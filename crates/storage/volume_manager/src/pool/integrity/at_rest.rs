//! Converts the checksums at rest of an earlier version. It kept a CRC-32C for each MiB of a mirror in a store, behind one bit
//! for each region. The checksums of a region count while its bit is set and it is not dirty.
//!
//! 1. No region becomes clean while the store may be there: see [`Mirror::stays_dirty`](volume::Mirror::stays_dirty).
//! 2. The volume gets checksums, as soon as all servers know them. From then on each write gives its blocks one.
//! 3. The bits of the dirty regions are cleared, and regions become clean again.
//! 4. The job that computes the checksums uses the old ones to decide between copies.
//! 5. The store is deleted.

use std::sync::Arc;
use std::time::Duration;

use block::join::boxed;
use block::{BlockDevice, aligned_buffer};
use pool_config::StoreKind;
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::{JobName, PoolEvent};
use volume::Volume;
use volume::bit_sectors::{BitsError, Damage, bytes_for};
use volume::regions::copy::CHUNK_BYTES;
use volume::regions::{MAX_REGIONS, Regions};

use super::{Due, RETRY, copies_error};
use crate::pool::{Feature, Pool, PoolError, block_checksums};

/// The regions that have checksums in a store.
async fn summed_regions<D: BlockDevice>(store: &Volume<D>) -> Result<Regions, BitsError> {
    let mut summed = Regions::new(MAX_REGIONS, false);
    store
        .read_bits(MAX_REGIONS, Damage::Fail, |region| _ = summed.set(region))
        .await?;
    Ok(summed)
}

async fn clear_dirty_bits<D: BlockDevice>(
    volume: &Volume<D>,
    store: &Volume<D>,
) -> Result<(), BitsError> {
    let mut summed = summed_regions(store).await?;
    summed.subtract(&volume.mirror().dirty());
    // One page has the bits of all regions.
    store.write_bits(0..1, |number| summed.word(number)).await?;
    Ok(store.flush().await?)
}

/// The store, if it can be used and was made for the volume as it is now.
fn fitting_store<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Option<Arc<Volume<D>>> {
    let (store, shape) = (
        pool.store_of(volume, StoreKind::Checksums)?,
        volume.record().summed_shape()?,
    );
    let fits = store
        .record()
        .store
        .as_ref()
        .is_some_and(|it| !it.went_back && it.summed.as_ref() == Some(&shape));
    (fits && store.fault().is_none()).then_some(store)
}

/// The store in step 4.
fn store_in_use<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Option<Arc<Volume<D>>> {
    fitting_store(pool, volume)
        .filter(|_| !volume.mirror().stays_dirty() && volume.record().is_computing_checksums())
}

/// The checksums at rest of a region. It is empty if there are none, or they cannot be read.
pub async fn checksums_at_rest<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    region: u32,
) -> Vec<u32> {
    let (Some(store), record) = (store_in_use(pool, volume), volume.record()) else {
        return Vec::new();
    };
    let place = |region: u32| {
        let start = (u64::from(region) * record.region_bytes).min(record.plex_bytes());
        bytes_for(MAX_REGIONS) + start.div_ceil(CHUNK_BYTES) * 4
    };
    let reading = async {
        if !summed_regions(&store).await?.get(region) {
            return Ok(Vec::new());
        }
        let buf = aligned_buffer((place(region + 1) - place(region)) as usize);
        let (read, data) = store.read(place(region), buf).await;
        read?;
        Ok::<_, BitsError>(
            data.as_chunks()
                .0
                .iter()
                .copied()
                .map(u32::from_le_bytes)
                .collect(),
        )
    };
    boxed(reading).await.unwrap_or_else(|error| {
        tracing::warn!(volume = record.name, region, %error, "its earlier checksums cannot be read");
        Vec::new()
    })
}

/// Whether [`convert`] has something to do.
pub fn is_conversion_due<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>, now: Duration) -> Due {
    match pool.store_of(volume, StoreKind::Checksums) {
        None => {
            volume.mirror().let_become_clean();
            Due::No
        }
        Some(_) if store_in_use(pool, volume).is_some() => Due::Later,
        Some(_) => Due::at(super::known(pool, volume).conversion_due, now),
    }
}

/// Takes the steps 2 and 3, or step 5.
pub async fn convert<D: BlockDevice>(pool: &Pool<D>, volume: Arc<Volume<D>>) {
    if let Err(error) = boxed(take_step(pool, &volume)).await {
        tracing::warn!(volume = volume.record().name, %error, "its earlier checksums are converted later");
        super::known(pool, &volume).conversion_due = pool.clock.now() + RETRY;
    }
}

async fn take_step<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), PoolError> {
    let record = volume.record();
    let is_wanted =
        volume.mirror().stays_dirty() && record.checksums.as_ref().is_none_or(|it| it.computing);
    if is_wanted && record.summed_shape().is_some() {
        if record.checksums.is_none()
            && (record.job.is_some() || !pool.may_write(Feature::BlockChecksums))
        {
            return Ok(());
        }
        match boxed(block_checksums::set_of(pool, volume, true)).await {
            Ok(()) => {
                volume
                    .mirror()
                    .store_checksums()
                    .await
                    .map_err(copies_error(volume))?;
                if let Some(store) = fitting_store(pool, volume) {
                    match clear_dirty_bits(volume, &store).await {
                        Ok(()) => {
                            volume.mirror().let_become_clean();
                            return Ok(());
                        }
                        Err(error) => {
                            tracing::warn!(volume = record.name, %error, "its earlier checksums cannot be used")
                        }
                    }
                }
            }
            Err(error @ (PoolError::NoSpace { .. } | PoolError::OverQuota { .. })) => {
                let name = &record.name;
                pool.keeper.record_event(PoolEvent::JobFailed {
                    volume: name.clone(),
                    id: fresh_uuid(),
                    job: JobName::Checksums,
                    reason: format!(
                        "it has no checksums any more: {error}; make room, and run '{}'",
                        advice::command!("volume set {} --checksums on", name)
                    ),
                });
            }
            Err(error) => return Err(error),
        }
    }
    if let Some(store) = pool.store_of(volume, StoreKind::Checksums) {
        boxed(pool.delete(store.uuid(), &store.record().name)).await?;
    }
    Ok(())
}
