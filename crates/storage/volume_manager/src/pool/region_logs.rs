//! Which region logs list extents, and the pool's limit on dirty data.
//!
//! A log needs its lists only if a region is larger than an extent. All other volumes keep the format that older versions read.
//! The lists take no new space, so the conversion of a volume is one commit of its record.
//!
//! A volume that is left with one plex returns to the direct path in two steps. Its first layout with one plex keeps the region
//! log and the write table. An operation that settles, repairs or copies on an older layout may still write data that it read
//! earlier. The log is dropped when those layouts have drained.

pub mod overflow;
#[cfg(any(test, feature = "simulation"))]
mod small;

use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Change, PoolRecord, VolumeRecord};
use volume::regions::overflow::OVERFLOW_BYTES;
use volume::regions::{ACTIVE_BYTES, EXTENT_BYTES};
use volume::{MIN_REGION_BYTES, Volume};

use super::{Feature, Pool, PoolError};

#[cfg(any(test, feature = "simulation"))]
pub use small::SmallLogs;

/// The units of new logs. Only simulations change them.
#[derive(Clone, Copy)]
pub(super) struct LogSizes {
    extent_bytes: u64,
    least_region_bytes: u64,
    default_limit_bytes: u64,
    overflow_bytes: u64,
}

impl Default for LogSizes {
    fn default() -> Self {
        LogSizes {
            extent_bytes: EXTENT_BYTES,
            least_region_bytes: MIN_REGION_BYTES,
            default_limit_bytes: ACTIVE_BYTES,
            overflow_bytes: OVERFLOW_BYTES,
        }
    }
}

/// The bytes that count against the limit now.
pub fn dirty_bytes<D: BlockDevice>(pool: &Pool<D>) -> u64 {
    pool.keeper.reports().active_budget.used_bytes()
}

/// How much data of all volumes may be dirty. So much is compared after a crash.
pub fn limit_bytes<D: BlockDevice>(pool: &Pool<D>) -> u64 {
    pool.keeper.reports().active_budget.limit_bytes()
}

/// Whether that limit is lifted for the volumes that a standby could take over exactly.
pub fn is_unlimited<D: BlockDevice>(pool: &Pool<D>) -> bool {
    pool.keeper.reports().active_budget.is_unlimited()
}

/// Whether the pool has wide regions, which after a crash only a standby's takeover can settle without comparing them.
pub fn relies_on_standby<D: BlockDevice>(pool: &Pool<D>) -> bool {
    pool.keeper.reports().active_budget.relies_on_standby()
}

/// Sets the limit and whether it is lifted, durably.
///
/// # Errors
/// The commit's error.
pub async fn set_limit<D: BlockDevice>(
    pool: &Pool<D>,
    bytes: u64,
    is_unlimited: bool,
) -> Result<(), PoolError> {
    let mut inner = pool.settled_first().await?;
    let mut pool_record = inner.config()?.pool.clone();
    pool_record.dirty_limit_bytes = (bytes != ACTIVE_BYTES).then_some(bytes);
    pool_record.dirty_unlimited = is_unlimited;
    inner
        .commit(vec![Change::Pool(pool_record.clone())])
        .await?;
    apply(pool, &pool_record);
    Ok(())
}

/// Puts the limit of the pool's record in force.
pub(super) fn apply<D: BlockDevice>(pool: &Pool<D>, pool_record: &PoolRecord) {
    let default_bytes = pool.log_sizes.lock().default_limit_bytes;
    let bytes = pool_record.dirty_limit_bytes.unwrap_or(default_bytes);
    let budget = &pool.keeper.reports().active_budget;
    budget.set_limit(bytes);
    budget.set_unlimited(pool_record.dirty_unlimited);
}

/// Chooses the units of the log of a new volume or store.
pub(super) fn lay_out<D: BlockDevice>(pool: &Pool<D>, record: &mut VolumeRecord) {
    let least_bytes = pool.log_sizes.lock().least_region_bytes;
    record.region_bytes = record.region_bytes.max(least_bytes);
    record.extent_bytes = new_extent_bytes(pool, record);
}

/// Allows the lists with the very commit that gives a volume a log or larger regions, so that no write marks a large region.
pub(super) fn follow_change<D: BlockDevice>(
    pool: &Pool<D>,
    before: &VolumeRecord,
    record: &mut VolumeRecord,
) {
    let shape = |it: &VolumeRecord| (it.has_region_log(), it.region_bytes);
    if record.extent_bytes.is_none() && shape(before) != shape(record) {
        record.extent_bytes = new_extent_bytes(pool, record);
    }
}

fn new_extent_bytes<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> Option<u64> {
    let bytes = pool.log_sizes.lock().extent_bytes;
    let needs_lists = record.has_region_log() && record.region_bytes > bytes;
    (needs_lists && pool.may_write(Feature::ExtentLog)).then_some(bytes)
}

/// What [`VolumeRecord::extent_bytes`] should be for a volume that is served. It stays set for as long as the log is written.
pub fn wanted_extent_bytes<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Option<u64> {
    let record = volume.record();
    let has_log = record.has_region_log() || volume.mirror().regions() > 0;
    let kept = record.extent_bytes.filter(|_| has_log);
    kept.or_else(|| new_extent_bytes(pool, &record))
}

/// The second step.
pub async fn drop_region_log<D: BlockDevice>(pool: &Pool<D>, volume: Arc<Volume<D>>) {
    volume.drained().await;
    let _plexes = pool.change_plexes(&volume).await;
    // A commit with an unknown outcome may have turned checksums on, which need the log.
    let Ok(inner) = pool.settled().await else {
        return;
    };
    if !pool.is_current(&volume) {
        return;
    }
    if let Err(problem) = volume.mirror().drop_region_log(&inner.devices) {
        tracing::warn!(
            volume = volume.record().name,
            problem,
            "its region log stays"
        );
    }
}

/// The names of the volumes whose log could not get its lists, each with the reason.
pub fn unconverted<D: BlockDevice>(pool: &Pool<D>) -> Vec<(String, String)> {
    failures(pool, |volume| {
        volume.record().extent_bytes.is_none() && wanted_extent_bytes(pool, volume).is_some()
    })
}

/// Why the last change of its log failed, for each volume that still `needs` that change.
fn failures<D: BlockDevice>(
    pool: &Pool<D>,
    needs: impl Fn(&Arc<Volume<D>>) -> bool,
) -> Vec<(String, String)> {
    let volumes = pool.awake_volumes();
    let failed = volumes.iter().filter(|it| needs(it)).filter_map(|volume| {
        let known = pool.keeper.volume(volume.uuid());
        let failure = known.log_format_failure.clone()?;
        Some((volume.record().name.clone(), failure))
    });
    failed.collect()
}
