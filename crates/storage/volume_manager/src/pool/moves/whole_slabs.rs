//! A relocation to one copy. It copies whole slabs, and its old devices keep all data until its end.
//!
//! `upkeep/src/relocation/whole_slabs.rs` runs its steps. [`thin::keeps_old_copy`] keeps the jobs of its parts from ending.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use job_engine::Job;
use pool_config::{Config, JobKind, RelocationGoal, RelocationSource, VolumeRecord};
use pool_model::JobName;
use uuid::Uuid;
use volume::Volume;

use super::error::MoveError;
use super::goal::{commit_relocation, devices_in_use, family_of};
use super::relocation::{self, Relocation, has_reached};
use super::slabs_in;
use crate::pool::jobs::{self, JobInfo, Migrate, devices_of, is_filled};
use crate::pool::thin::{self, layout_of};
use crate::pool::{Pool, PoolError};

/// Whether a goal leaves a volume with one copy, on other devices than those that it `uses`. `remove-copy` does not count,
/// because its operator has given the other copy up.
fn moves_only_copy(record: &VolumeRecord, goal: &RelocationGoal, uses: &BTreeSet<Uuid>) -> bool {
    let removes_copy = goal.keys_placement.is_none() && record.plexes.len() > 1;
    goal.copies == 1
        && !removes_copy
        && !goal.placement.is_empty()
        && *uses != BTreeSet::from_iter(goal.placement.iter().copied())
}

/// The place that should keep the data of a volume during the relocation that `record` is about to get.
pub(super) fn source_of(config: &Config, record: &VolumeRecord) -> Option<RelocationSource> {
    #[cfg(feature = "simulation")]
    if thin::MOVES_AS_0_4_0.get() {
        return None;
    }
    let (goal, uses) = (record.relocation_goal()?, devices_in_use(config, record));
    if !moves_only_copy(record, goal, &uses) {
        return None;
    }
    let (mut devices, copies) = (Vec::from_iter(uses), record.plexes.len());
    let is_left = |device: &Uuid| !goal.placement.contains(device);
    if devices.iter().copied().filter(is_left).count() >= copies {
        devices.retain(is_left);
    }
    Some(RelocationSource { devices, copies })
}

/// Whether a volume moves to one copy chunk by chunk, because there was no room to keep all its data on the old devices.
pub fn lacks_old_copy<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> bool {
    let relocation = record.resume.relocation.as_ref();
    let relocation = relocation.filter(|it| !it.is_returning() && it.source.is_none());
    relocation
        .and_then(|it| it.goal.as_ref())
        .is_some_and(|goal| {
            let mut uses = devices_of(&record.plexes);
            for slab in thin::slabs_read_by(pool, record) {
                uses.extend(devices_of(&slab.record().plexes));
            }
            moves_only_copy(record, goal, &uses)
        })
}

/// The job with which a relocation moves a slab, or the own copies of a volume.
pub fn step_job(part: &VolumeRecord) -> Option<&pool_config::Job> {
    let job = part.job.as_ref();
    job.filter(|it| it.kind == JobKind::Migrate && !it.repair)
}

/// Whether `job list` shows this job of a slab as a part of its relocation.
pub(in crate::pool) fn is_step_of_move<D: BlockDevice>(pool: &Pool<D>, job: &JobInfo) -> bool {
    if job.kind != JobName::Migrate {
        return false;
    }
    let Ok(slab) = pool.volume(&job.volume).map(|it| it.record()) else {
        return false;
    };
    let moves_it = |volume: &Arc<Volume<D>>| {
        let record = volume.record();
        record.resume.relocation.is_some()
            && record.thin.map(|thin| thin.group) == slab.store.as_ref().map(|it| it.owner)
    };
    slab.is_slab()
        && step_job(&slab).is_some_and(|it| it.uuid == job.id)
        && pool.volumes().iter().any(moves_it)
}

/// Whether a slab has only the copy that a goal asks for.
pub(super) fn has_arrived(slab: &VolumeRecord, goal: &RelocationGoal) -> bool {
    matches!(&slab.plexes[..], [plex]
        if (plex.layout, plex.columns.len()) == (goal.layout, goal.columns)
            && plex.extents().all(|it| goal.placement.contains(&it.device)))
}

/// Whether the job of a part has only to drop the old copy.
fn is_ready_to_end<D: BlockDevice>(part: &Volume<D>) -> bool {
    let record = part.record();
    step_job(&record).is_some_and(|job| !job.paused && is_filled(part, &record, job))
}

/// Whether a slab has a complete copy as `goal` says.
pub fn is_slab_copied<D: BlockDevice>(slab: &Volume<D>, goal: &RelocationGoal) -> bool {
    let record = slab.record();
    record.job.is_none() && has_arrived(&record, goal) || is_ready_to_end(slab)
}

/// Starts the job that copies a slab to `goal`.
pub async fn begin_slab_move<D: BlockDevice>(
    pool: &Pool<D>,
    slab: &str,
    goal: &RelocationGoal,
    rate: Option<u64>,
) -> Result<JobInfo, PoolError> {
    let published = pool.published();
    let devices = goal.placement.iter();
    let open = devices
        .filter_map(|it| published.records.get(it))
        .filter(|it| !it.closed);
    let to = Vec::from_iter(open.map(|it| it.name.clone()));
    drop(published);
    if to.is_empty() {
        return Err(MoveError::GoalClosed.into());
    }
    let request = Migrate {
        to,
        layout: Some(layout_of(goal)),
        mirrors: Some(goal.copies),
        rate,
        ..Migrate::default()
    };
    boxed(jobs::migrate(pool, slab, request)).await
}

/// The slabs and the volumes of a relocation.
fn parts_of<D: BlockDevice>(
    pool: &Pool<D>,
    config: &Config,
    relocation: &Relocation,
) -> Vec<Arc<Volume<D>>> {
    let thin = relocation.thin;
    let parts = slabs_in(config, thin.group).chain(family_of(config, thin.branch));
    parts.filter_map(|it| pool.volume_with(it.uuid)).collect()
}

fn waits_for(part: &VolumeRecord) -> MoveError {
    MoveError::Waits {
        volume: part.name.clone(),
        job: part
            .job
            .as_ref()
            .map_or(JobName::Migrate, JobName::from)
            .to_string(),
    }
}

/// Lets all parts of a relocation drop their old copies, if all new ones are complete and answer. The job cannot be cancelled
/// afterwards. Otherwise it returns what the job waits for.
pub async fn leave_source<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
    relocation: &Relocation,
) -> Result<Option<MoveError>, PoolError> {
    let parts = parts_of(pool, pool.settled().await?.config()?, relocation);
    let mut moving = parts.iter().filter(|it| it.record().job.is_some());
    if let Some(part) = moving.find(|it| !is_ready_to_end(it)) {
        return Ok(Some(waits_for(&part.record())));
    }
    // The first copies have been idle for long, so their disk may have died unnoticed.
    for part in &parts {
        let record = part.record();
        let Some(own) = step_job(&record) else {
            continue;
        };
        let plexes = pool.change_plexes(part).await;
        let troubled = boxed(plexes.plexes_in_trouble()).await;
        if own.fresh.iter().any(|it| troubled.contains(it)) {
            return Ok(Some(waits_for(&record)));
        }
    }
    thin::without_supply(pool, relocation.thin.group, boxed(commit_leave(pool, job))).await
}

async fn commit_leave<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
) -> Result<Option<MoveError>, PoolError> {
    let mut inner = pool.settled().await?;
    let now = relocation::relocation(pool, &mut inner, job.id()).await?;
    let Some(now) = now.filter(|_| job.check().is_ok()) else {
        return Ok(None);
    };
    let config = inner.config()?;
    let is_copied = |part: &Arc<Volume<D>>| {
        let record = part.record();
        now.record
            .goal
            .as_ref()
            .is_some_and(|goal| match record.is_slab() {
                true => is_slab_copied(part, goal),
                false => {
                    record.job.is_none() && has_reached(config, &record, goal)
                        || is_ready_to_end(part)
                }
            })
    };
    let parts = parts_of(pool, config, &now);
    if let Some(part) = parts.iter().find(|it| !is_copied(it)) {
        return Ok(Some(waits_for(&part.record())));
    }
    let Relocation { thin, mut record } = now;
    record.previous_group = None;
    commit_relocation(pool, &mut inner, thin.branch, thin.group, Some(record)).await?;
    Ok(None)
}
