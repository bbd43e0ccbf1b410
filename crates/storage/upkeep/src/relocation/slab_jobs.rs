//! The ordinary jobs with which a relocation copies one slab after another.

use block::BlockDevice;
use job_engine::{Job, JobState};
use volume::Volume;
use volume_manager::pool::MoveError;
use volume_manager::pool::jobs::{self, JobControl, JobError};
use volume_manager::{Pool, PoolError};

use super::POLL;

/// Ignores the error of a step whose slab, or whose slab's job, no longer exists.
pub(super) fn unless_gone<T>(step: Result<T, PoolError>) -> Result<(), PoolError> {
    match step {
        Err(PoolError::Job(JobError::NoJob { .. }) | PoolError::NoSuchVolume { .. }) => Ok(()),
        step => step.map(drop),
    }
}

/// Applies the rate and the pause of the relocation `job` to `own`, the job of a slab. The relocation's progress becomes
/// `done_bytes` plus the progress of `own`. Fails if `own` is stalled, or the slab is not served.
pub(super) async fn follow<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
    slab: &Volume<D>,
    own: &pool_config::Job,
    done_bytes: u64,
    total_bytes: u64,
) -> Result<(), PoolError> {
    let (record, settings) = (slab.record(), job.settings());
    let controls = [
        (
            own.rate_bytes_per_second != settings.rate,
            JobControl::Rate(settings.rate),
        ),
        (!own.paused && settings.paused, JobControl::Pause),
        (own.paused && !settings.paused, JobControl::Resume),
    ];
    for (_, control) in controls.into_iter().filter(|(differs, _)| *differs) {
        unless_gone(
            Box::pin(jobs::control_of(
                pool,
                &record.name,
                Some(own.uuid),
                control,
            ))
            .await,
        )?;
    }
    let info = jobs::job_info(pool, &pool.published().records, slab, &record);
    job.set_progress(
        done_bytes + info.as_ref().map_or(0, |it| it.done_bytes),
        total_bytes,
    );
    let reason = match info.map(|it| it.state) {
        Some(JobState::Stalled { reason, .. }) => Some(reason),
        _ => slab.fault(),
    };
    if let Some(reason) = reason {
        return Err(MoveError::SlabStalled {
            slab: record.name.clone(),
            reason,
        }
        .into());
    }
    pool.clock().sleep(POLL).await;
    Ok(())
}
