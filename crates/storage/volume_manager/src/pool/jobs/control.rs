//! Pausing, resuming, limiting and cancelling a job of any kind.

use std::sync::Arc;

use block::BlockDevice;
use job_engine::{DEFAULT_LIMIT, Job, Rules};
use pool_config::{Change, VolumeRecord};
use pool_model::JobName;
use uuid::Uuid;
use volume::Volume;

use super::cancel::{self, PATIENCE};
use super::error::JobError;
use super::kinds::{self, stored_settings};
use super::progress::{self, JobInfo};
use super::{JobControl, queue};
use crate::pool::{Feature, Pool, PoolError, filling, moves, repair};

/// How many jobs run at a time.
pub fn limit<D: BlockDevice>(pool: &Pool<D>) -> usize {
    pool.engine.limit()
}

/// Sets how many jobs run at a time, durably. `None` is the default.
///
/// # Errors
/// The commit's error.
pub async fn set_limit<D: BlockDevice>(
    pool: &Pool<D>,
    limit: Option<u16>,
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let mut pool_record = inner.config()?.pool.clone();
    pool_record.job_limit = limit;
    inner.commit(vec![Change::Pool(pool_record)]).await?;
    pool.engine
        .set_limit(limit.map_or(DEFAULT_LIMIT, usize::from));
    Ok(())
}

/// Controls the first job that is listed for a volume.
///
/// # Errors
/// As for [`control_of`].
pub async fn control<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    control: JobControl,
) -> Result<JobInfo, PoolError> {
    control_of(pool, volume, None, control).await
}

/// Controls the job of a volume that has this ID, or else its first job. Returns the job as it is afterwards, or as it was
/// when it was cancelled.
///
/// # Errors
/// [`JobError::NoJob`]. A cancel can also fail with:
/// - [`JobError::Resync`], [`JobError::Clone`] or [`JobError::MustFinish`] for a kind that cannot be cancelled.
/// - [`JobError::LastCopy`] if it would lose data.
/// - [`JobError::NotNow`] if another change of the volume does not end. Nothing was changed.
/// - [`JobError::NotKnown`] if the result shows only when the configuration has a quorum again.
/// - [`JobError::Stopping`] if the job has not stopped yet.
pub async fn control_of<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    id: Option<Uuid>,
    control: JobControl,
) -> Result<JobInfo, PoolError> {
    let found = pool.volume(volume)?;
    let no_job = || JobError::NoJob {
        volume: volume.into(),
    };
    let devices = pool.inner.published().records.clone();
    let find = |id: Option<Uuid>| {
        let mut jobs = progress::current_jobs(pool, &devices, &found).into_iter();
        jobs.find(|job| id.is_none_or(|id| job.id == id))
    };
    let info = find(id).ok_or_else(no_job)?;
    if found
        .record()
        .waiting_jobs()
        .any(|it| it.job.uuid == info.id)
    {
        queue::control_queued(pool, &found, &info, control).await?;
        return Ok(find(Some(info.id)).unwrap_or(info));
    }
    let is_move = moves::owns(pool, &found.record(), info.id);
    let owner = if is_move {
        moves::leader_of(pool, &found)
    } else {
        found.clone()
    };
    let job = match info.kind {
        _ if is_move => moves::job(pool, &found),
        JobName::Resync => Some(kinds::resync_job(pool, &found)),
        kind if kind.moves_data() => kinds::move_job(pool, &found),
        JobName::Clone | JobName::Zero => found
            .record()
            .filling()
            .map(|origin| filling::job(pool, &found, origin)),
        _ => pool.engine.job(info.id),
    };
    let job = job.ok_or_else(no_job)?;
    if control == JobControl::Cancel {
        match is_move {
            true => moves::cancel(pool, &owner, &job).await?,
            false => {
                let cancelled = cancel_any(pool, &found, &job).await;
                // A job that has rested for the verification goes on after a refusal.
                cancelled.inspect_err(|_| found.mark_changed())?;
            }
        }
        return Ok(info);
    }
    let mut record = VolumeRecord::clone(&owner.record());
    if is_move && record.resume.relocation.is_some() {
        moves::store_control(pool, &record.name, job.id(), control).await?;
    } else if stored_settings(&mut record, job.kind(), job.id()).is_some() {
        pool.change_settings(&owner, |record| {
            let stored = stored_settings(record, job.kind(), job.id());
            let (paused, rate) = stored.ok_or_else(no_job)?;
            control.apply(paused, rate);
            Ok(())
        })
        .await?;
    }
    match control {
        JobControl::Rate(rate) => job.configure(|settings| settings.rate = rate),
        _ => job.set_paused(control == JobControl::Pause),
    }
    pool.keeper.control(&job, control);
    pool.keeper.wake();
    // It may have ended by now.
    Ok(find(Some(info.id)).unwrap_or(info))
}

async fn cancel_any<D: BlockDevice>(
    pool: &Pool<D>,
    found: &Arc<Volume<D>>,
    job: &Job,
) -> Result<(), PoolError> {
    let record = found.record();
    let volume = record.name.clone();
    if let Some(reason) = Rules::of(job.kind()).must_finish {
        return Err(match job.kind() {
            JobName::Resync => JobError::Resync { volume },
            JobName::Clone => JobError::Clone { volume },
            job => JobError::MustFinish {
                volume,
                job,
                reason,
            },
        }
        .into());
    }
    let Some(moving) = record.job.as_ref().filter(|it| it.uuid == job.id()) else {
        job.cancel();
        let stopping = JobError::Stopping {
            volume,
            job: job.kind(),
        };
        let gone = pool.clock.at_most(PATIENCE, job.gone()).await;
        return Ok(gone.ok_or(stopping)?);
    };
    let held = Box::pin(cancel::verify_filled(pool, found, moving)).await?;
    // This comes first, so that the keeper does not start the repair again. It starts none while a server is too old.
    if moving.repair && pool.may_write(Feature::AutomaticRepair) {
        repair::change(pool, |repair| repair.cancelled.extend([record.uuid])).await?;
    }
    cancel::cancel_job(pool, found, moving).await?;
    drop(held);
    pool.wait_for_release(record.uuid).await;
    Ok(())
}
