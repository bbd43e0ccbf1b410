//! A relocation whose target has only one copy of the data. A chunk that is moved individually would exist only on the new
//! devices, and be lost if they fail. So this move copies whole slabs, and keeps their old copies until the end.
//!
//! | step | a crash after it leaves |
//! | --- | --- |
//! | 1. commit: all volumes get the job. If others use their slabs, they also get a group of their own | the job |
//! | 2. in that case, the chunks move to slabs of that group on the old devices | the job, with fewer chunks to move |
//! | 3. an ordinary job copies one slab after another, and then the own copies. None of them ends | those jobs |
//! | 4. commit: the job can no longer be cancelled | jobs that have only to drop their old copies |
//! | 5. commit, after those jobs: no volume has the job | the volumes after the job |

use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use job_engine::Job;
use pool_config::RelocationGoal;
use uuid::Uuid;
use volume::Volume;
use volume_manager::pool::MoveError;
use volume_manager::pool::moves::{self, slabs_in, step_job};
use volume_manager::{Pool, PoolError};

use super::Round;
use super::slab_jobs::{follow, unless_gone};

/// Starts the job that copies the next slab, or applies the relocation's settings to that job if it is running. Returns `None` if
/// all slabs are copied, or if `job` is paused. `gathered_bytes` is the size of the chunks that were first moved into these slabs
/// (step 2 in the module's comment). It counts as progress that is already made.
pub(super) async fn move_slabs<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
    group: Uuid,
    goal: &RelocationGoal,
    gathered_bytes: u64,
) -> Result<Option<Round>, PoolError> {
    let inner = pool.settled().await?;
    let slabs = slabs_in(inner.config()?, group).filter_map(|it| pool.volume_with(it.uuid));
    let mut slabs = Vec::from_iter(slabs);
    drop(inner);
    let size_of = |slabs: &[Arc<Volume<D>>]| slabs.iter().map(|it| it.size_bytes()).sum::<u64>();
    let total_bytes = gathered_bytes + size_of(&slabs);
    slabs.retain(|it| !moves::is_slab_copied(it, goal));
    let done_bytes = total_bytes - size_of(&slabs);
    let next = slabs.iter().min_by_key(|slab| {
        let record = slab.record();
        (
            step_job(&record).is_none(),
            record.job.is_some(),
            record.lun,
        )
    });
    let (record, settings) = (next.map(|it| it.record()), job.settings());
    if let Some((slab, own)) = next.zip(record.as_deref().and_then(step_job)) {
        boxed(follow(pool, job, slab, own, done_bytes, total_bytes)).await?;
        return Ok((!settings.paused).then_some(Round::Worked));
    }
    job.set_progress(done_bytes, total_bytes);
    let Some(record) = record.filter(|_| !settings.paused) else {
        return Ok(None);
    };
    if record.job.is_some() {
        return Ok(Some(Round::Waits(MoveError::Slab {
            slab: record.name.clone(),
            problem: "has another job",
        })));
    }
    unless_gone(moves::begin_slab_move(pool, &record.name, goal, settings.rate).await)?;
    Ok(Some(Round::Worked))
}
