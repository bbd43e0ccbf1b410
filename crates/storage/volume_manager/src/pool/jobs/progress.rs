//! What operators see of jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::BlockDevice;
use job_engine::{Listed, Settings, Stall};
use pool_config::{DeviceRecord, Job, Plex, PlexLayout, PlexState, VolumeRecord};
use uuid::Uuid;
use volume::Volume;
use volume::chunks::push_range;
use volume::regions::Regions;

use super::kinds::writes_volume;
use super::moved::moved_ranges;
use super::queue;
use crate::pool::keeper::{CopyStatus, device_names, region_count, stale_in};
use crate::pool::stores::lasting_plexes;
use crate::pool::thin::{self, add_slab};
use crate::pool::{Pool, PoolError, moves};

pub use job_engine::JobState;
pub use pool_model::{ByteRange, JobName};

/// The current state of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobInfo {
    /// Identity of the job; of the volume for a resync.
    pub id: Uuid,
    /// The volume.
    pub volume: String,
    /// Its kind.
    pub kind: JobName,
    /// The name of the device that is evacuated or replaced, or whose copy is rebuilt.
    pub device: Option<String>,
    /// Whether it is running.
    pub state: JobState,
    /// Bytes that no longer need copying. This only grows, unless a device goes missing and misses writes.
    pub done_bytes: u64,
    /// Bytes in all.
    pub total_bytes: u64,
    /// Limit that an operator set, in bytes per second.
    pub limit_bytes_per_second: Option<u64>,
    /// Names of the devices that the data comes from.
    pub from: Vec<String>,
    /// Names of the devices that it goes to.
    pub to: Vec<String>,
    /// The other thin volumes that move with this one. One that was not named in the command has only the named one here.
    pub with: Vec<String>,
}

/// The state of a plex, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlexInfo {
    /// Its position, from 0.
    pub position: usize,
    /// Identity.
    pub uuid: Uuid,
    /// How its columns combine.
    pub layout: PlexLayout,
    /// The number of columns.
    pub columns: usize,
    /// Whether it is attached.
    pub state: PlexState,
    /// A job is filling it.
    pub fresh: bool,
    /// It is removed when the job is done.
    pub retiring: bool,
    /// Names of its devices.
    pub devices: Vec<String>,
    /// Bytes of it that are not valid.
    pub stale_bytes: u64,
    /// Bytes in all.
    pub size_bytes: u64,
}

/// Converts a set of regions to ranges of bytes.
pub(super) fn ranges_of(regions: &Regions, region_bytes: u64, size_bytes: u64) -> Vec<ByteRange> {
    let mut ranges = Vec::new();
    for region in regions.iter() {
        let start = u64::from(region) * region_bytes;
        push_range(&mut ranges, start..size_bytes.min(start + region_bytes));
    }
    ranges.into_iter().map(ByteRange::from).collect()
}

/// Why the job of a record cannot continue: the copier's reason, or a new copy that is detached.
pub fn move_stall(
    devices: &BTreeMap<Uuid, DeviceRecord>,
    record: &VolumeRecord,
    of_copier: Option<Stall>,
) -> Option<Stall> {
    let job = record.job.as_ref()?;
    let is_away = |plex: &&Plex| job.fresh.contains(&plex.uuid) && !plex.is_attached();
    let away = || record.plexes.iter().filter(is_away);
    of_copier.or_else(|| {
        away().next().map(|_| Stall {
            reason: format!(
                "a new copy is detached; it waits for {}",
                devices_by_name(devices, away()).join(", ")
            ),
            ranges: Vec::new(),
        })
    })
}

/// The bytes that are left to copy in `regions`. Regions can be large, so the copied part of each counts as done.
fn left_bytes(record: &VolumeRecord, regions: &Regions, copier: &CopyStatus) -> u64 {
    let bytes = u64::from(regions.count_ones()).saturating_mul(record.region_bytes);
    (bytes.min(record.plex_bytes())).saturating_sub(copier.ahead_in(regions))
}

/// The bytes that a resync has to compare, and to copy in the `stale` regions.
pub fn resync_bytes<D: BlockDevice>(volume: &Volume<D>, stale: &Regions) -> u64 {
    let mirror = volume.mirror();
    let bytes = mirror.unsettled_bytes() + mirror.missed_bytes(stale);
    bytes.min(volume.record().plex_bytes())
}

/// Bytes that a job has to copy in all: what its fresh plexes do not share.
fn total_bytes(record: &VolumeRecord, job: &Job, region_bytes: u64) -> u64 {
    let plex = |uuid: &Uuid| record.plexes.iter().find(|plex| plex.uuid == *uuid);
    job.fresh
        .iter()
        .filter_map(plex)
        .map(|fresh| match fresh.replaces.as_ref().and_then(plex) {
            None => record.plex_bytes(),
            Some(old) => {
                let mut regions = BTreeSet::new();
                for range in moved_ranges(old, fresh, record.plex_bytes()) {
                    regions.extend(range.start / region_bytes..range.end.div_ceil(region_bytes));
                }
                (regions.len() as u64 * region_bytes).min(record.plex_bytes())
            }
        })
        .sum()
}

pub(in crate::pool) fn devices_by_name<'a>(
    devices: &BTreeMap<Uuid, DeviceRecord>,
    plexes: impl IntoIterator<Item = &'a Plex>,
) -> Vec<String> {
    let mut names: Vec<String> = plexes
        .into_iter()
        .flat_map(Plex::extents)
        .filter_map(|extent| Some(devices.get(&extent.device)?.name.clone()))
        .collect();
    names.sort();
    names.dedup();
    names
}

/// The current jobs by LUN. For each volume: the job that moves data, the resync, the filling of a clone, the others.
pub async fn list<D: BlockDevice>(pool: &Pool<D>) -> Vec<JobInfo> {
    each_once(pool, &pool.volumes_and_stores()).await
}

async fn each_once<D: BlockDevice>(pool: &Pool<D>, volumes: &[Arc<Volume<D>>]) -> Vec<JobInfo> {
    let mut jobs = of_volumes(pool, volumes).await;
    jobs.retain(|job| job.with.is_empty() || !moves::is_listed_elsewhere(pool, job));
    jobs.retain(|job| !moves::is_step_of_move(pool, job));
    jobs
}

/// As [`list`], at a cost that does not depend on the number of idle volumes. A new resync may be missing.
pub async fn known<D: BlockDevice>(pool: &Pool<D>) -> Vec<JobInfo> {
    let mut volumes = pool.awake_volumes();
    let jobs = pool.engine.jobs();
    volumes.extend(jobs.iter().filter_map(|job| pool.volume_with(job.volume())));
    volumes.sort_by_key(|volume| volume.key());
    volumes.dedup_by_key(|volume| volume.key());
    each_once(pool, &volumes).await
}

/// The jobs that some of `volumes` have. A job is listed until the space that it left is free.
pub async fn of_volumes<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[Arc<Volume<D>>],
) -> Vec<JobInfo> {
    let devices = pool.inner.published();
    let mut jobs: Vec<JobInfo> = volumes
        .iter()
        .filter(|volume| volume.fault().is_none())
        .flat_map(|volume| {
            let record = volume.record();
            let ending = pool.ending_job(record.uuid).map(|job| JobInfo {
                volume: record.name.clone(),
                ..job
            });
            let mut jobs = current_jobs(pool, &devices.records, volume);
            jobs.retain(|job| ending.as_ref().is_none_or(|ending| ending.id != job.id));
            ending.into_iter().chain(jobs)
        })
        .collect();
    // A job that has copied everything needs no place to end.
    let unfinished = jobs
        .iter_mut()
        .filter(|job| job.done_bytes < job.total_bytes);
    let listed = unfinished.map(|job| Listed {
        id: job.id,
        kind: job.kind,
        state: &mut job.state,
    });
    pool.engine.settle(listed.collect());
    jobs
}

/// The jobs of a volume that have not ended. This changes nothing, so any thread may call it.
pub(super) fn current_jobs<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, DeviceRecord>,
    volume: &Volume<D>,
) -> Vec<JobInfo> {
    let record = volume.record();
    let mut jobs = Vec::from_iter(moves::info(pool, devices, &record));
    jobs.extend(job_info(pool, devices, volume, &record));
    jobs.extend(resync_info(pool, devices, volume, &record));
    jobs.extend(filling_info(pool, devices, volume));
    let mut others = pool.engine.jobs_of(record.uuid);
    others.retain(|job| !job.kind().moves_data() && job.kind() != JobName::Resync);
    others.retain(|job| jobs.iter().all(|listed| listed.id != job.id()));
    jobs.extend(others.iter().filter_map(|job| {
        let status = job.status()?;
        let written = record.plexes.iter().filter(|_| writes_volume(job.kind()));
        Some(JobInfo {
            id: job.id(),
            volume: record.name.clone(),
            kind: job.kind(),
            device: None,
            state: status.state,
            done_bytes: status.done_bytes,
            total_bytes: status.total_bytes,
            limit_bytes_per_second: status.settings.rate,
            from: Vec::new(),
            to: devices_by_name(devices, written),
            with: Vec::new(),
        })
    }));
    let waiting = record
        .waiting_jobs()
        .map(|it| queue::queued_info(pool, devices, &record, it, &jobs));
    let waiting = Vec::from_iter(waiting);
    jobs.extend(waiting);
    jobs
}

/// The job that fills a clone or zeroes new space. It is listed even before the keeper has started it.
pub(in crate::pool) fn filling_info<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, DeviceRecord>,
    volume: &Volume<D>,
) -> Option<JobInfo> {
    let record = volume.record();
    let (origin, status) = (record.filling()?, pool.origin_status(volume)?);
    let source = origin
        .source
        .and_then(|source| Some(pool.volume_with(source.volume)?.record()));
    let job = pool.engine.job(origin.uuid);
    let running = job.as_ref().and_then(|job| job.status());
    // The filler's last failure says nothing while it tries again.
    let outdated = job
        .filter(|job| job.is_retrying())
        .and_then(|_| volume.origin().stall());
    let trouble = status
        .trouble
        .filter(|reason| Some(reason) != outdated.as_ref());
    // Only the job knows that it waits for a detached copy, or for room.
    let of_job = running.as_ref().and_then(|it| match &it.state {
        JobState::Stalled { reason, .. } => Some(reason.clone()),
        _ => None,
    });
    let stall = trouble.or(of_job).map(|reason| Stall {
        reason,
        ranges: Vec::new(),
    });
    Some(JobInfo {
        id: origin.uuid,
        volume: record.name.clone(),
        kind: crate::pool::filling::job_name(origin),
        device: None,
        // Guests get errors, so a stall is shown even while the job is paused.
        state: copier_state(pool, origin.uuid, origin.paused && stall.is_none(), stall),
        done_bytes: running
            .map_or(0, |it| it.done_bytes)
            .max(status.filled_bytes),
        total_bytes: status.total_bytes,
        limit_bytes_per_second: origin.rate_bytes_per_second,
        from: devices_by_name(devices, source.iter().flat_map(|source| &source.plexes)),
        to: devices_by_name(devices, &record.plexes),
        with: Vec::new(),
    })
}

/// The state of a job of the copier. The engine learns of a pause or a stall only at the keeper's next scan.
fn copier_state<D: BlockDevice>(
    pool: &Pool<D>,
    id: Uuid,
    paused: bool,
    stall: Option<Stall>,
) -> JobState {
    let status = pool.engine.job(id).and_then(|job| job.status());
    match (stall, status.map(|status| status.state)) {
        _ if paused => JobState::Paused,
        (Some(Stall { reason, ranges }), _) => JobState::Stalled { reason, ranges },
        (None, Some(queued @ JobState::Queued { .. })) => queued,
        _ => JobState::Running,
    }
}

fn resync_info<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, DeviceRecord>,
    volume: &Volume<D>,
    record: &VolumeRecord,
) -> Option<JobInfo> {
    if !record.has_region_log() || volume.fault().is_some() {
        return None;
    }
    let fresh: &[Uuid] = record.job.as_ref().map_or(&[], |job| &job.fresh);
    let takes_part = |plex: &&Plex| plex.is_attached() && !fresh.contains(&plex.uuid);
    let plexes = || record.plexes.iter().filter(takes_part);
    let mut left = Regions::new(region_count(record), false);
    for plex in plexes() {
        let missing = volume.mirror().missing_in(plex.uuid);
        let missing = missing.filter(|missing| missing.count() == left.count());
        left.union(&missing.unwrap_or_else(|| stale_in(volume, record, plex.uuid)));
    }
    if left.is_empty() && volume.mirror().unsettled().is_empty() {
        return None;
    }
    let copier = pool.keeper.copy_status(record.uuid);
    let left_bytes = resync_bytes(volume, &left).saturating_sub(copier.ahead_in(&left));
    let status = pool.engine.job(record.uuid).and_then(|job| job.status());
    // Guests add to the work while they write to regions that are still stale.
    let total_bytes = status.map_or(left_bytes, |it| {
        it.total_bytes.max(it.done_bytes + left_bytes)
    });
    let total_bytes = total_bytes.min(record.plex_bytes()).max(left_bytes);
    let is_behind = |plex: &&Plex| volume.mirror().missing_bytes(plex.uuid) > 0;
    let Settings { paused, rate } = copier.resync;
    Some(JobInfo {
        id: record.uuid,
        volume: record.name.clone(),
        kind: JobName::Resync,
        device: None,
        state: copier_state(pool, record.uuid, paused, copier.stall),
        done_bytes: total_bytes - left_bytes,
        total_bytes,
        limit_bytes_per_second: rate,
        from: devices_by_name(devices, plexes().filter(|plex| !is_behind(plex))),
        to: devices_by_name(devices, plexes().filter(is_behind)),
        with: Vec::new(),
    })
}

/// The job of a volume's record, which moves data or adds a copy.
pub fn job_info<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, DeviceRecord>,
    volume: &Volume<D>,
    record: &VolumeRecord,
) -> Option<JobInfo> {
    let job = record.job.as_ref().filter(|_| volume.fault().is_none())?;
    let copier = pool.keeper.copy_status(record.uuid);
    let total_bytes = total_bytes(record, job, record.region_bytes);
    let left_in = |plex: &Uuid| left_bytes(record, &stale_in(volume, record, *plex), &copier);
    let left: u64 = job.fresh.iter().map(left_in).sum();
    let fresh = |plex: &&Plex| job.fresh.contains(&plex.uuid);
    let sources = record
        .plexes
        .iter()
        .filter(|plex| !fresh(plex) && (job.retire.is_empty() || job.retire.contains(&plex.uuid)));
    let stall = move_stall(devices, record, copier.stall);
    Some(JobInfo {
        id: job.uuid,
        volume: record.name.clone(),
        kind: JobName::from(job),
        device: job.kind.leaves().map(|device| {
            let record = devices.get(&device);
            record.map_or_else(|| device.to_string(), |record| record.name.clone())
        }),
        state: copier_state(pool, job.uuid, job.paused, stall),
        done_bytes: total_bytes.saturating_sub(left),
        total_bytes,
        limit_bytes_per_second: job.rate_bytes_per_second,
        from: devices_by_name(devices, sources),
        to: devices_by_name(devices, record.plexes.iter().filter(fresh)),
        with: Vec::new(),
    })
}

/// The copies of a volume.
///
/// # Errors
/// [`PoolError::NoSuchVolume`].
pub async fn plexes<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
) -> Result<Vec<PlexInfo>, PoolError> {
    let volume = pool.volume(volume)?;
    Ok(copies(pool, &pool.inner.published().records, &volume))
}

/// The copies of a thin volume include its slabs.
fn copies<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, DeviceRecord>,
    volume: &Volume<D>,
) -> Vec<PlexInfo> {
    let (record, mut copies) = (volume.record(), own_plexes(devices, volume));
    let own = lasting_plexes(&record).count();
    // Chunks that are on their way may have fewer copies than the volume, or had.
    let wanted = if record.resume.relocation.is_some() {
        0
    } else {
        own
    };
    for slab in thin::data_slabs(pool, &record) {
        add_slab(
            devices,
            &mut copies,
            wanted,
            &slab.record().name,
            own_plexes(devices, &slab),
        );
    }
    copies
}

/// The copies of each of `volumes`.
pub async fn plexes_of<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[Arc<Volume<D>>],
) -> Vec<Vec<PlexInfo>> {
    let devices = pool.inner.published();
    volumes
        .iter()
        .map(|volume| copies(pool, &devices.records, volume))
        .collect()
}

fn own_plexes<D: BlockDevice>(
    devices: &BTreeMap<Uuid, DeviceRecord>,
    volume: &Volume<D>,
) -> Vec<PlexInfo> {
    let record = volume.record();
    let listed = |plex: &Plex, list: fn(&Job) -> &[Uuid]| {
        let job = record.job.as_ref();
        job.is_some_and(|job| list(job).contains(&plex.uuid))
    };
    let tracked = volume.fault().is_none() && (record.plexes.len() > 1 || record.job.is_some());
    let plexes = record.plexes.iter().enumerate();
    plexes
        .map(|(position, plex)| PlexInfo {
            position,
            uuid: plex.uuid,
            layout: plex.layout,
            columns: plex.columns.len(),
            state: plex.state.clone(),
            fresh: listed(plex, |job| &job.fresh),
            retiring: listed(plex, |job| &job.retire),
            devices: device_names(devices, plex),
            stale_bytes: if tracked {
                volume.mirror().missing_bytes(plex.uuid)
            } else {
                0
            },
            size_bytes: record.plex_bytes(),
        })
        .collect()
}
