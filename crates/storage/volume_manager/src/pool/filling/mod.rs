//! Volumes that do not have all of their data yet: clones, views, and new or grown volumes that are still being zeroed.
//!
//! Such a volume has an *origin*, which is a snapshot or zeroes. A [`map`] records which chunks the volume has itself, and its
//! filler in `upkeep` writes the others. [`zeroes`] gives a volume zeroes as its origin, and [`undecided`] continues
//! without a map.

mod map;
mod undecided;
mod zeroes;

use std::sync::Arc;

use block::BlockDevice;
use job_engine::{Job, Settings};
use pool_config::{OriginRecord, Plex, StoreKind, VolumeRecord};
use pool_model::JobName;
use volume::{SnapshotReadError, Volume};

use super::{Pool, jobs};

pub use map::{MAX_CHUNK_BYTES, finish, load, mark};
pub(super) use map::{create_map, no_chunks};
pub use undecided::{ZeroAgain, zero_again};
pub(super) use zeroes::{Growth, ZeroingSizing, create_for, plan_growth};
pub use zeroes::{ZeroedFirst, ZeroingSizes, create, grow, set_sizes, sizes};

/// How a volume with an origin is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OriginStatus {
    /// The names of the volume and of its snapshot. `None` if the origin is zeroes, or the snapshot was deleted by force.
    pub source: Option<(String, String)>,
    /// How much is filled.
    pub filled_bytes: u64,
    /// How much there is to fill, including what is filled.
    pub total_bytes: u64,
    /// Why its data, or the unfilled part of it, cannot be used.
    pub trouble: Option<String>,
}

impl<D: BlockDevice> Pool<D> {
    /// How a volume with an origin is doing. `None` for any other volume. It waits for nothing.
    pub fn origin_status(&self, volume: &Volume<D>) -> Option<OriginStatus> {
        let origin = volume.record().origin.clone()?;
        let total_bytes = origin
            .size_bytes
            .saturating_sub(origin.zeroes_from.unwrap_or(0));
        let missing_bytes = volume.origin().filled().map_or(total_bytes, |filled| {
            filled.missing_count() * filled.chunk_bytes
        });
        let mut status = OriginStatus {
            source: None,
            filled_bytes: total_bytes.saturating_sub(missing_bytes),
            total_bytes,
            trouble: volume.origin().stall(),
        };
        if let Some((owner, source)) = origin
            .source
            .and_then(|source| Some((self.volume_with(source.volume)?, source)))
        {
            let record = owner.record();
            let snapshot = record.snapshot_with(source.snapshot);
            let loss = snapshot
                .and_then(|it| it.loss())
                .map(|why| SnapshotReadError::Lost(why).to_string());
            let fault = outage(self, &owner)
                .or_else(|| outage(self, &*self.store_of(&owner, StoreKind::Snapshots)?));
            let trouble = owner.snapshots().look(|state| state.trouble.clone());
            let trouble = trouble.map(|why| SnapshotReadError::Unavailable(why).to_string());
            status.trouble = loss.or(fault).or(trouble).or(status.trouble);
            status.source = snapshot.map(|snapshot| (record.name.clone(), snapshot.name.clone()));
        }
        Some(status)
    }
}

/// The kind of the job that fills from an origin.
pub(super) fn job_name(origin: &OriginRecord) -> JobName {
    match origin.zeroes_from {
        Some(_) => JobName::Zero,
        None => JobName::Clone,
    }
}

/// The job that fills a volume. It is registered if necessary, and has the settings of the record.
pub fn job<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>, origin: &OriginRecord) -> Job {
    let settings = Settings {
        paused: origin.paused,
        rate: origin.rate_bytes_per_second,
    };
    let source = origin
        .source
        .and_then(|source| pool.volume_with(source.volume));
    let job = pool.register_job(
        volume,
        origin.uuid,
        job_name(origin),
        settings,
        &Vec::from_iter(&source),
    );
    if job.settings() != settings {
        job.configure(|now| *now = settings);
    }
    job
}

/// Ends the command that has given a volume its origin: records the start of the job, and lets the filler begin.
pub(super) async fn start<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) {
    let (devices, record) = (pool.device_view().await.records, volume.record());
    if let Some((origin, info)) = record
        .filling()
        .zip(jobs::filling_info(pool, &devices, volume))
    {
        job(pool, volume, origin).announce_move(None, info.to);
    }
    volume.origin().set_creating(false);
    volume.mark_changed();
    pool.keeper.wake();
}

/// Makes the fillers that are stalled try again at once, because a device has returned.
pub fn retry_stalled<D: BlockDevice>(pool: &Pool<D>) {
    let jobs = pool.engine.jobs().into_iter();
    jobs.filter(|job| matches!(job.kind(), JobName::Zero | JobName::Clone))
        .for_each(|job| job.ask_to_retry());
}

/// Deletes a volume whose creation has failed after its first commit.
pub(super) async fn undo_creation<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
) -> Result<(), super::PoolError> {
    let _turn = pool.keeper.lock_snapshots(volume.uuid()).await;
    let deleted = pool.delete(volume.uuid(), &volume.record().name).await;
    volume.origin().set_creating(false);
    deleted
}

/// Takes the job of a deleted volume out of the engine. Its filler may never have run.
pub(super) fn forget<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) {
    if let Some(job) = record
        .filling()
        .and_then(|origin| pool.engine.job(origin.uuid))
    {
        job.leave();
    }
}

/// Why a volume cannot be read, if no copy of it has all of its devices.
fn outage<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Option<String> {
    let record = volume.record();
    let is_online = |plex: &Plex| {
        plex.extents().all(|extent| {
            pool.handle_of(extent.device)
                .is_some_and(|device| device.is_online())
        })
    };
    let has_copy = record
        .plexes
        .iter()
        .any(|plex| plex.is_attached() && is_online(plex));
    let why = volume
        .fault()
        .or_else(|| (!has_copy).then(|| "a device of its last copy is out of use".to_owned()))?;
    Some(format!("volume {} cannot be read: {why}", record.name))
}
