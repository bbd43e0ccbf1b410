//! Cancelling a relocation. One commit restores the old group and starts another job, which returns what has moved.
//!
//! The volumes that have not moved yet still say what the family was like. If others differ from them, that is the new job's
//! goal. A clone that was made during the job differs too.

use block::BlockDevice;
use job_engine::Job;
use pool_config::{PlexLayout, RelocationGoal, RelocationRecord, StoredJob, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;

use super::goal::{self, family_of};
use super::relocation::{self, Relocation, has_reached};
use super::{slabs_in, step_job, yielding};
use crate::pool::jobs::{self, JobControl, JobError};
use crate::pool::stores::{lasting_plexes, wanted_copies};
use crate::pool::{Pool, PoolError};

/// The goal that gives other volumes the copies of this one. Their keys stay where they are.
fn goal_like(record: &VolumeRecord) -> RelocationGoal {
    let first = lasting_plexes(record).next();
    let mut placement = record
        .job
        .as_ref()
        .map_or(&record.placement, |job| &job.placement)
        .clone();
    placement.sort_unstable();
    RelocationGoal {
        copies: wanted_copies(record),
        layout: first.map_or(PlexLayout::Linear, |plex| plex.layout),
        columns: first.map_or(1, |plex| plex.columns.len()),
        placement,
        is_temporary: false,
        keys_placement: None,
        adds_copy: false,
    }
}

/// Cancels the jobs with which a relocation moves slabs and the own copies of its volumes. They may wait for a device that is
/// gone.
pub(super) async fn cancel_own_moves<D: BlockDevice>(
    pool: &Pool<D>,
    relocation: Uuid,
) -> Result<(), PoolError> {
    let mut parts = super::moving_with(pool, relocation);
    if let Some(thin) = parts.first().and_then(|it| it.record().thin) {
        let inner = pool.settled().await?;
        let slabs = slabs_in(inner.config()?, thin.group);
        parts.extend(slabs.filter_map(|it| pool.volume_with(it.uuid)));
    }
    for part in parts {
        let record = part.record();
        let Some(own) = step_job(&record) else {
            continue;
        };
        let cancelled = jobs::control_of(pool, &record.name, Some(own.uuid), JobControl::Cancel);
        match Box::pin(cancelled).await {
            Ok(_)
            | Err(PoolError::Job(JobError::NoJob { .. }) | PoolError::NoSuchVolume { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Ends a job that was cancelled, and starts the one that returns to `group`. If everything has moved, the job is done
/// instead.
pub async fn turn_back<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
    group: Uuid,
) -> Result<(), PoolError> {
    cancel_own_moves(pool, job.id()).await?;
    let mut inner = pool.settled().await?;
    let Some(Relocation { thin, record }) =
        relocation::relocation(pool, &mut inner, job.id()).await?
    else {
        return Ok(());
    };
    let config = inner.config()?;
    let family = family_of(config, thin.branch);
    let has_moved = |it: &VolumeRecord| {
        record
            .goal
            .as_ref()
            .is_some_and(|goal| has_reached(config, it, goal))
    };
    let unmoved = family.iter().copied().filter(|it| !has_moved(it));
    let before = unmoved
        .max_by_key(|it| it.uuid == record.named)
        .map(goal_like);
    if before.is_none()
        && record.source.is_none()
        && relocation::unfinished_slab(pool, config, &family, thin.group, 0).is_none()
    {
        return relocation::conclude(pool, &mut inner, job, thin).await;
    }
    let before = match record.goal.as_ref().is_some_and(|it| it.is_temporary) {
        true => before
            .or(family.first().copied().map(goal_like))
            .map(|goal| RelocationGoal {
                placement: Vec::new(),
                ..goal
            }),
        false => before,
    };
    let has_yielded = pool.thin.claims.has_yielded(job.id());
    let is_in_place = family.iter().any(|it| it.is_copied_in_place());
    let before =
        before.filter(|before| is_in_place || family.iter().any(|it| goal_like(it) != *before));
    let returning = RelocationRecord {
        job: StoredJob {
            uuid: fresh_uuid(),
            paused: false,
            // Guests wait for the room of a job that has yielded.
            rate_bytes_per_second: record.job.rate_bytes_per_second.filter(|_| !has_yielded),
        },
        named: record.named,
        goal: before.map(|goal| RelocationGoal {
            adds_copy: is_in_place,
            ..goal
        }),
        previous_group: None,
        source: None,
    };
    goal::commit_relocation(pool, &mut inner, thin.branch, group, Some(returning)).await?;
    let leader = pool.volume_with(record.named);
    drop(inner);
    yielding::end_cancelled(pool, job);
    leader.map_or(Ok(()), |leader| super::announce(pool, &leader).map(drop))
}
