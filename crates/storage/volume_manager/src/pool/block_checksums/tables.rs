//! What the checksums of a volume need before its plexes change.

use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use job_engine::Pace;
use pool_config::VolumeRecord;
use volume::Volume;
use volume::checksums::Content;
use volume::regions::Devices;
use volume::regions::copy::SyncError;

use crate::pool::jobs::JobError;
use crate::pool::open::map_of;
use crate::pool::{Pool, PoolError};

/// How long a volume that grows may take to store the checksums of its new part.
const GROW_PATIENCE: Duration = Duration::from_secs(120);
/// How long the removal of a copy waits for the other copies to get all checksums.
const REMOVAL_PATIENCE: Duration = Duration::from_secs(10);

/// The pace of work that an operator waits for.
struct FullSpeed;

impl Pace for FullSpeed {
    type Permit = ();

    async fn permit(&self, _bytes: u64) -> Option<()> {
        futures_lite::future::yield_now().await;
        Some(())
    }
}

fn copies_failed<D: BlockDevice>(volume: &Volume<D>, error: &SyncError) -> PoolError {
    let (volume, problem) = (volume.record().name.clone(), error.to_string());
    JobError::Copies { volume, problem }.into()
}

/// Gives a volume with one plex the region log that its checksums need. The caller holds the lock of its plexes until the
/// commit. If there is none, the keeper drops the log again.
pub(in crate::pool) async fn give_region_log<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
) -> Result<(), PoolError> {
    if volume.mirror().regions() > 0 {
        return Ok(());
    }
    let (devices, record) = (pool.device_view().await.devices, volume.record());
    let prepared = boxed(volume.mirror().prepare_attach(&record, &devices, &[])).await;
    volume.mark_changed();
    prepared.map_err(|error| copies_failed(volume, &error))
}

/// Makes sure that all later writes get checksums, if the plexes of the volume have them.
pub async fn start<D: BlockDevice>(volume: &Volume<D>) -> Result<(), PoolError> {
    let started = boxed(volume.mirror().store_checksums()).await;
    started.map_err(|error| copies_failed(volume, &error))
}

/// Stores the checksums of the part by which `grown` is larger. They count only while the plexes stay as they are.
pub(in crate::pool) async fn grow<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    grown: &VolumeRecord,
    devices: &Devices<D>,
    content: Content,
) -> Result<(), PoolError> {
    let map = map_of(grown)?;
    let growing = volume
        .mirror()
        .grow_checksums(grown, &map, devices, content);
    let problem = match pool.clock.at_most(GROW_PATIENCE, growing).await {
        Some(Ok(())) => return Ok(()),
        Some(Err(error)) => error.to_string(),
        None => "its devices do not answer".to_owned(),
    };
    let what = format!(
        "volume {} cannot store the checksums of its new part: {problem}",
        grown.name
    );
    Err(PoolError::NotResized { what })
}

/// Gives every attached plex all checksums, before some plexes are removed. Returns false if `pace` has stopped it. A failure
/// stops nothing, because the data must leave a failing disk even if its checksums cannot.
pub(in crate::pool) async fn complete<D: BlockDevice>(
    volume: &Volume<D>,
    pace: &impl Pace,
) -> bool {
    boxed(volume.mirror().complete_checksums(pace)).await.unwrap_or_else(|error| {
        tracing::warn!(volume = volume.record().name, %error, "the copies that stay may lack checksums");
        true
    })
}

/// [`complete`] for a command. A copy lacks checksums only if it was away while they were computed, and a
/// verification computes them again, so the command does not wait long.
pub(in crate::pool) async fn complete_briefly<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) {
    let record = volume.record();
    if !record.has_checksum_areas()
        || record
            .plexes
            .iter()
            .filter(|plex| plex.is_attached())
            .count()
            < 2
    {
        return;
    }
    let completing = complete(volume, &FullSpeed);
    if pool
        .clock
        .at_most(REMOVAL_PATIENCE, completing)
        .await
        .is_none()
    {
        tracing::info!(
            volume = record.name,
            "not all checksums of the copies that stay were checked"
        );
    }
}
