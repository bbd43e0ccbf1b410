//! What operators see of jobs.

pub use pool_model::{ByteRange, JobName};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use uuid::Uuid;

use super::moved::moved_ranges;
use crate::pool::keeper::{CopyStatus, Snapshot, Stall, region_count, stale_in};
use crate::pool::{Pool, PoolError};
use block::BlockDevice;
use pool_config::{DeviceRecord, Job, Plex, PlexLayout, PlexState, VolumeRecord};
use pool_model::HumanSize;
use volume::Volume;
use volume::regions::Regions;

/// Whether a job goes on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobState {
    /// It does.
    Running,
    /// An operator paused it.
    Paused,
    /// It cannot; it goes on by itself when what it lacks is back.
    Stalled {
        /// Why.
        reason: String,
        /// What has no valid copy now; empty when something else is missing.
        ranges: Vec<ByteRange>,
    },
}

/// A job as it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobInfo {
    /// Identity of the job; of the volume for a resync.
    pub id: Uuid,
    /// The volume.
    pub volume: String,
    /// What is done.
    pub kind: JobName,
    /// The name of the device that is evacuated or replaced, or whose copy is rebuilt.
    pub device: Option<String>,
    /// Whether it goes on.
    pub state: JobState,
    /// Bytes that need no copying any more. It only grows while the job lives, but for what a device that went away misses.
    pub done_bytes: u64,
    /// Bytes in all.
    pub total_bytes: u64,
    /// Limit that an operator set, in bytes per second.
    pub limit_bytes_per_second: Option<u64>,
    /// Names of the devices that the data comes from.
    pub from: Vec<String>,
    /// Names of the devices that it goes to.
    pub to: Vec<String>,
}

/// Whether a plex takes part, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlexInfo {
    /// Which copy, from 0.
    pub position: usize,
    /// Identity.
    pub uuid: Uuid,
    /// How its columns combine.
    pub layout: PlexLayout,
    /// Columns.
    pub columns: usize,
    /// Whether it takes part.
    pub state: PlexState,
    /// A job is filling it.
    pub fresh: bool,
    /// It goes when the job is done.
    pub retiring: bool,
    /// Names of its devices.
    pub devices: Vec<String>,
    /// Bytes of it that are not valid.
    pub stale_bytes: u64,
    /// Bytes in all.
    pub size_bytes: u64,
}

/// Runs of regions as bytes.
pub(super) fn ranges_of(regions: &Regions, region_bytes: u64, size_bytes: u64) -> Vec<ByteRange> {
    let mut ranges: Vec<ByteRange> = Vec::new();
    for region in regions.iter() {
        let start = u64::from(region) * region_bytes;
        let length_bytes = region_bytes.min(size_bytes.saturating_sub(start));
        match ranges.last_mut() {
            Some(last) if last.offset_bytes + last.length_bytes == start => {
                last.length_bytes += length_bytes;
            }
            _ => ranges.push(ByteRange {
                offset_bytes: start,
                length_bytes,
            }),
        }
    }
    ranges
}

/// Ranges for people; the first few of many.
pub(in crate::pool) fn text_of(ranges: &[ByteRange]) -> String {
    const SHOWN: usize = 8;
    if ranges.is_empty() {
        return "nothing".into();
    }
    let mut parts: Vec<String> = ranges
        .iter()
        .take(SHOWN)
        .map(|range| {
            let (length, offset) = (HumanSize(range.length_bytes), HumanSize(range.offset_bytes));
            format!("{length} at {offset}")
        })
        .collect();
    if ranges.len() > SHOWN {
        parts.push(format!("{} more ranges", ranges.len() - SHOWN));
    }
    parts.join(", ")
}

/// Bytes that a job has to copy in all: what its fresh plexes do not share.
fn total_bytes(record: &VolumeRecord, job: &Job, region_bytes: u64) -> u64 {
    let plex = |uuid: &Uuid| record.plexes.iter().find(|plex| plex.uuid == *uuid);
    job.fresh
        .iter()
        .filter_map(plex)
        .map(|fresh| match fresh.replaces.as_ref().and_then(plex) {
            None => record.size_bytes,
            Some(old) => {
                let mut regions = BTreeSet::new();
                for range in moved_ranges(old, fresh, record.size_bytes) {
                    regions.extend(range.start / region_bytes..range.end.div_ceil(region_bytes));
                }
                (regions.len() as u64 * region_bytes).min(record.size_bytes)
            }
        })
        .sum()
}

pub(super) fn devices_by_name<'a>(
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

impl<D: BlockDevice> Pool<D> {
    /// What goes on now, by LUN: at most one job or resync for each volume, and then the filling of a clone.
    pub async fn jobs(&self) -> Vec<JobInfo> {
        self.jobs_of(&self.volumes_and_stores()).await
    }

    /// The jobs that some of `volumes` have. A job is listed until the space that it left is free.
    pub async fn jobs_of(&self, volumes: &[Arc<Volume<D>>]) -> Vec<JobInfo> {
        let snapshot = self.snapshot().await;
        volumes
            .iter()
            .filter(|volume| volume.fault().is_none())
            .flat_map(|volume| {
                let record = volume.record();
                let ending = self.ending_job(record.uuid).map(|job| JobInfo {
                    volume: record.name.clone(),
                    ..job
                });
                let moving = ending.or_else(|| self.job_info(&snapshot.records, volume, &record));
                moving
                    .into_iter()
                    .chain(self.clone_job(&snapshot.records, volume))
            })
            .collect()
    }

    pub(in crate::pool) fn job_info(
        &self,
        devices: &BTreeMap<Uuid, DeviceRecord>,
        volume: &Volume<D>,
        record: &VolumeRecord,
    ) -> Option<JobInfo> {
        if record.plexes.len() == 1 && record.job.is_none() || volume.fault().is_some() {
            return None;
        }
        let region_bytes = record.region_bytes;
        let bytes = |regions: u64| regions.saturating_mul(region_bytes).min(record.size_bytes);
        let CopyStatus {
            stall,
            resync_paused,
            resync_rate,
            resync_bytes,
            ahead,
        } = self.keeper.copy_status(record.uuid);
        // Regions may be large: what is done of one that is not done counts, too.
        let left_of = |left: &Regions| {
            let done = ahead.iter().filter(|(region, _)| left.get(**region));
            let done: u64 = done.map(|(_, bytes)| bytes).sum();
            bytes(u64::from(left.count_ones())).saturating_sub(done)
        };
        let stalled = |stall: Option<Stall>| match stall {
            Some(stall) => JobState::Stalled {
                reason: stall.reason,
                ranges: stall.ranges,
            },
            None => JobState::Running,
        };
        let Some(job) = &record.job else {
            let mut left = Regions::new(region_count(record), false);
            left.union(&volume.unsettled());
            for plex in record.plexes.iter().filter(|plex| plex.is_attached()) {
                let missing = volume.missing_in(plex.uuid);
                let missing = missing.filter(|missing| missing.count() == left.count());
                left.union(&missing.unwrap_or_else(|| stale_in(volume, record, plex.uuid)));
            }
            if left.is_empty() {
                return None;
            }
            let left_bytes = left_of(&left);
            let total_bytes = resync_bytes.unwrap_or(0).max(left_bytes);
            let behind = |plex: &&Plex| plex.is_attached() && volume.missing_bytes(plex.uuid) > 0;
            return Some(JobInfo {
                id: record.uuid,
                volume: record.name.clone(),
                kind: JobName::Resync,
                device: None,
                state: if resync_paused {
                    JobState::Paused
                } else {
                    stalled(stall)
                },
                done_bytes: total_bytes - left_bytes,
                total_bytes,
                limit_bytes_per_second: resync_rate,
                from: devices_by_name(
                    devices,
                    record
                        .plexes
                        .iter()
                        .filter(|p| p.is_attached() && !behind(p)),
                ),
                to: devices_by_name(devices, record.plexes.iter().filter(behind)),
            });
        };
        let fresh = |plex: &&Plex| job.fresh.contains(&plex.uuid);
        let away: Vec<&Plex> = record
            .plexes
            .iter()
            .filter(|plex| fresh(plex) && !plex.is_attached())
            .collect();
        let stall = stall.or_else(|| {
            (!away.is_empty()).then(|| Stall {
                reason: format!(
                    "a new copy is detached; it waits for {}",
                    devices_by_name(devices, away.iter().copied()).join(", ")
                ),
                ranges: Vec::new(),
            })
        });
        let total_bytes = total_bytes(record, job, region_bytes);
        let left: u64 = job
            .fresh
            .iter()
            .map(|plex| left_of(&stale_in(volume, record, *plex)))
            .sum();
        let sources = record.plexes.iter().filter(|plex| {
            !fresh(plex) && (job.retire.is_empty() || job.retire.contains(&plex.uuid))
        });
        Some(JobInfo {
            id: job.uuid,
            volume: record.name.clone(),
            kind: JobName::from(job),
            device: job.kind.leaves().map(|device| {
                let record = devices.get(&device);
                record.map_or_else(|| device.to_string(), |record| record.name.clone())
            }),
            state: if job.paused {
                JobState::Paused
            } else {
                stalled(stall)
            },
            done_bytes: total_bytes.saturating_sub(left),
            total_bytes,
            limit_bytes_per_second: job.rate_bytes_per_second,
            from: devices_by_name(devices, sources),
            to: devices_by_name(devices, record.plexes.iter().filter(fresh)),
        })
    }

    /// The copies of a volume.
    ///
    /// # Errors
    /// [`PoolError::NoSuchVolume`].
    pub async fn plexes(&self, volume: &str) -> Result<Vec<PlexInfo>, PoolError> {
        let volume = self.volume(volume)?;
        Ok(plexes(&self.snapshot().await, &volume))
    }

    /// The copies of each of `volumes`.
    pub async fn plexes_of(&self, volumes: &[Arc<Volume<D>>]) -> Vec<Vec<PlexInfo>> {
        let snapshot = self.snapshot().await;
        volumes
            .iter()
            .map(|volume| plexes(&snapshot, volume))
            .collect()
    }
}

fn plexes<D: BlockDevice>(snapshot: &Snapshot<D>, volume: &Volume<D>) -> Vec<PlexInfo> {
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
            devices: snapshot.names(plex),
            stale_bytes: if tracked {
                volume.missing_bytes(plex.uuid)
            } else {
                0
            },
            size_bytes: record.size_bytes,
        })
        .collect()
}
