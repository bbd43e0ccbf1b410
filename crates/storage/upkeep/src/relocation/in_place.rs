//! `add-copy` for a family whose slabs no other volume uses.
//!
//! The family keeps its group, and an ordinary job adds a copy to one slab after another. So only the new copy needs room. A
//! cancellation removes that copy from the slabs again.

use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use job_engine::Job;
use pool_config::{JobKind, RelocationGoal, VolumeRecord};
use uuid::Uuid;
use volume::Volume;
use volume_manager::pool::integrity::{self, Dropping};
use volume_manager::pool::jobs::{self, JobControl};
use volume_manager::pool::moves::{by_preference, own_parts, slabs_in};
use volume_manager::pool::stores::lasting_plexes;
use volume_manager::pool::{MoveError, block_checksums};
use volume_manager::{Pool, PoolError};

use super::POLL;
use super::slab_jobs::{follow, unless_gone};

/// The job that gives a slab one more copy.
fn copy_job(slab: &VolumeRecord) -> Option<&pool_config::Job> {
    slab.job
        .as_ref()
        .filter(|it| it.kind == JobKind::AddMirror && !it.repair)
}

/// Starts or follows the job of the next slab that lacks its copy. Returns false if there is none, or if `job` is paused.
pub(super) async fn copy_slabs<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
    group: Uuid,
    goal: &RelocationGoal,
) -> Result<bool, PoolError> {
    let inner = pool.settled().await?;
    let slabs = slabs_in(inner.config()?, group).filter_map(|it| pool.volume_with(it.uuid));
    let mut slabs = Vec::from_iter(slabs);
    drop(inner);
    let size_of = |slabs: &[Arc<Volume<D>>]| slabs.iter().map(|it| it.size_bytes()).sum::<u64>();
    let total_bytes = size_of(&slabs);
    slabs.retain(|it| {
        lasting_plexes(&it.record()).count() < goal.copies || copy_job(&it.record()).is_some()
    });
    let done_bytes = total_bytes - size_of(&slabs);
    let Some(slab) = slabs
        .iter()
        .min_by_key(|it| (copy_job(&it.record()).is_none(), it.lun()))
    else {
        job.set_progress(done_bytes, total_bytes);
        return Ok(false);
    };
    let (record, settings) = (slab.record(), job.settings());
    let Some(own) = copy_job(&record) else {
        job.set_progress(done_bytes, total_bytes);
        if !settings.paused {
            unless_gone(boxed(begin_slab_copy(pool, job, slab, goal)).await)?;
        }
        return Ok(!settings.paused);
    };
    follow(pool, job, slab, own, done_bytes, total_bytes).await?;
    Ok(!settings.paused)
}

async fn begin_slab_copy<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
    slab: &Arc<Volume<D>>,
    goal: &RelocationGoal,
) -> Result<(), PoolError> {
    if slab.record().job.is_some() {
        return Err(MoveError::Slab {
            slab: slab.record().name.clone(),
            problem: "has another job",
        }
        .into());
    }
    // If the thin volume has checksums and the slab has none yet, turn them on for the slab first. A volume often gets checksums
    // together with its second copy, and they cannot be turned on while the slab has a job.
    let leader = pool.volume_with(job.volume());
    if leader.is_some_and(|it| it.record().checksums.is_some())
        && slab.record().checksums.is_none()
        && let Err(error) = boxed(block_checksums::set_of(pool, slab, true)).await
    {
        tracing::warn!(slab = slab.lun(), %error, "a slab gets its copy before its checksums");
    }
    restrict_slab(pool, slab, goal).await?;
    let name = slab.record().name.clone();
    jobs::add_plex(pool, &name, &[], job.settings().rate)
        .await
        .map(drop)
}

async fn restrict_slab<D: BlockDevice>(
    pool: &Pool<D>,
    slab: &Arc<Volume<D>>,
    goal: &RelocationGoal,
) -> Result<(), PoolError> {
    let restrict = |record: &mut VolumeRecord| {
        record.placement.clone_from(&goal.placement);
        Ok(())
    };
    pool.change_settings(slab, restrict).await
}

/// Removes the plex with the index `at` in `record.plexes` from the slab.
async fn drop_added_copy<D: BlockDevice>(
    pool: &Pool<D>,
    slab: &Arc<Volume<D>>,
    record: &VolumeRecord,
    at: usize,
) -> Result<(), PoolError> {
    let going = [record.plexes[at].uuid];
    // First repair damaged blocks of the other copies from the copy that is to be removed. If that copy is unreachable, wait for
    // it, because it may have the only intact version of a block.
    boxed(integrity::rescue(
        pool,
        slab,
        &going,
        &going,
        Dropping::Cancelled,
    ))
    .await?;
    let plexes = pool.change_plexes(slab).await;
    plexes.check_others_answer(&going, "the new copy").await?;
    let remove = |now: &mut VolumeRecord| {
        let is_unchanged = now.job.is_none() && now.plexes == record.plexes;
        now.plexes.retain(|plex| !going.contains(&plex.uuid));
        let problem = match now.plexes.iter().any(|plex| plex.is_attached()) {
            true if is_unchanged => return Ok(()),
            true => "has another job",
            false => "has no other attached copy",
        };
        Err(PoolError::from(MoveError::Slab {
            slab: now.name.clone(),
            problem,
        }))
    };
    plexes.commit(remove).await
}

/// Takes one step in undoing a cancelled `add-copy`, on one slab of the volume's family. Returns false if there is nothing to do:
/// all those slabs match `goal`, or other families use the slabs too.
pub(super) async fn drop_slab_copies<D: BlockDevice>(
    pool: &Pool<D>,
    volume: Uuid,
    goal: &RelocationGoal,
) -> Result<bool, PoolError> {
    let inner = pool.settled().await?;
    let config = inner.config()?;
    let parts = own_parts(config, volume).unwrap_or_default().into_iter();
    let behind = parts.filter(|it| {
        it.is_slab() && (lasting_plexes(it).count() > goal.copies || it.placement != goal.placement)
    });
    let found = behind.max_by_key(|it| copy_job(it).is_some());
    let Some(slab) = found.and_then(|it| pool.volume_with(it.uuid)) else {
        return Ok(false);
    };
    let near = config
        .volumes
        .get(&volume)
        .and_then(|it| it.plexes.first())
        .map(|plex| plex.log.device);
    let mut kept = by_preference(config, &slab, &goal.placement, near);
    kept.truncate(goal.copies);
    drop(inner);
    let record = slab.record();
    let surplus = record.plexes.iter().rposition(|plex| !kept.contains(plex));
    match (
        copy_job(&record),
        surplus.filter(|_| lasting_plexes(&record).count() > goal.copies),
    ) {
        (_, None) => unless_gone(restrict_slab(pool, &slab, goal).await),
        (Some(own), _) => unless_gone(
            Box::pin(jobs::control_of(
                pool,
                &record.name,
                Some(own.uuid),
                JobControl::Cancel,
            ))
            .await,
        ),
        (None, Some(at)) => unless_gone(boxed(drop_added_copy(pool, &slab, &record, at)).await),
    }?;
    pool.clock().sleep(POLL).await;
    Ok(true)
}
