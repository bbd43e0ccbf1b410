//! The end of a job: steps 4 to 6 of the table in [`super`].

use std::sync::Arc;

use block::BlockDevice;
use job_engine::{JobState, Outcome};
use pool_config::{Job, VolumeRecord};
use uuid::Uuid;
use volume::Volume;

use super::error::JobError;
use super::kinds;
use super::progress::{self, JobInfo};
use crate::pool::integrity::{self, Dropping, Rescued};
use crate::pool::keeper::stale_in;
use crate::pool::placement::keys_wanted_after;
use crate::pool::{Pool, PoolError, block_checksums, moves};

/// Whether every fresh plex is attached and complete.
pub(in crate::pool) fn is_filled<D: BlockDevice>(
    volume: &Volume<D>,
    record: &VolumeRecord,
    job: &Job,
) -> bool {
    job.fresh.iter().all(|fresh| {
        let plex = record.plexes.iter().find(|plex| plex.uuid == *fresh);
        plex.is_some_and(|plex| plex.is_attached()) && stale_in(volume, record, *fresh).is_empty()
    })
}

/// Gives the fresh plexes all checksums, before a job retires the others. It holds no lock, because it may take long. Returns
/// false if the job cannot end now.
async fn complete_checksums<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> bool {
    let record = volume.record();
    let retiring = record.job.as_ref().filter(|job| !job.retire.is_empty());
    let Some(job) = retiring.filter(|_| record.has_checksum_areas()) else {
        return true;
    };
    let can_end = !job.paused && !volume.has_stuck_intents() && is_filled(volume, &record, job);
    match kinds::move_job(pool, volume).filter(|_| can_end) {
        Some(registered) => block_checksums::complete(volume, &registered).await,
        None => false,
    }
}

/// Takes the damaged blocks from the plexes that a job retires. An operator who replaces a device, or
/// evacuates a failed one, gives up its copies. Any other job waits for a detached plex that may have such a block.
/// `None` if the job cannot end now.
async fn rescue_from_retired<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<Option<Rescued>, PoolError> {
    let record = volume.record();
    let (Some(job), Some(registered)) = (&record.job, kinds::move_job(pool, volume)) else {
        return Ok(None);
    };
    // The job that gives a device up may be queued behind this one.
    let queued = record.waiting_jobs().filter(|it| it.gives_up);
    let given_up = Vec::from_iter(queued.filter_map(|it| it.work.kind().leaves()));
    let awaited = record.plexes.iter().filter(|plex| {
        let is_given_up = job.gives_up || given_up.iter().any(|device| plex.is_on(*device));
        job.retire.contains(&plex.uuid) && !is_given_up
    });
    let awaited = Vec::from_iter(awaited.map(|plex| plex.uuid));
    let why = Dropping::Replaced(&registered);
    let rescued = Box::pin(integrity::rescue(pool, volume, &job.retire, &awaited, why)).await;
    // The job may have been cancelled meanwhile.
    let is_same = volume
        .record()
        .job
        .as_ref()
        .is_some_and(|now| now.uuid == job.uuid);
    is_same.then_some(rescued).transpose()
}

/// Ends the job of a volume if everything is copied. Returns whether it has ended.
///
/// # Errors
/// [`PoolError`]; the job is as before.
pub async fn finish_job<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<bool, PoolError> {
    if !complete_checksums(pool, volume).await {
        return Ok(false);
    }
    let Some(rescued) = rescue_from_retired(pool, volume).await? else {
        return Ok(false);
    };
    // Lock before reading the job, because the holder of the lock may be cancelling it. The keys of a cancelled job must
    // not become members, because no opening would read them.
    let keys = pool.change_keys(volume).await;
    let record = volume.record();
    let (Some(job), Some(registered)) = (&record.job, kinds::move_job(pool, volume)) else {
        return Ok(false);
    };
    // A stuck atomic write has its intent in the logs of the plexes that would be removed.
    if job.paused || volume.has_stuck_intents() || !is_filled(volume, &record, job) {
        return Ok(false);
    }
    keys.move_members(&job.keys_fresh, &job.keys_retire).await?;
    // The copied data is already durable. This flush is for client writes that only the fresh plexes will keep.
    volume.flush().await?;
    let plexes = pool.change_plexes(volume).await;
    let now = volume.record();
    let Some(job) = now.job.clone().filter(|now| now.uuid == job.uuid) else {
        return Ok(false);
    };
    if !rescued.holds_for(&now) {
        return Ok(false);
    }
    let info = progress::job_info(pool, &pool.device_view().await.records, volume, &now);
    // The fresh plexes may have been idle since they were filled, and died unnoticed. Probe them before the old ones go.
    let troubled = plexes.plexes_in_trouble().await;
    let in_trouble = job.fresh.iter().any(|plex| troubled.contains(plex));
    let stuck = volume.has_stuck_intents();
    if job.paused || in_trouble || stuck || !is_filled(volume, &now, &job) {
        return Ok(false);
    }
    if let Err(error) = commit_end(pool, volume, &job).await {
        let known = plexes.known_record().await;
        if known.job.is_some() {
            return Err(error);
        }
        if !is_concluded(&known, &job) {
            // The job was cancelled, and the plexes that it was to retire are in use.
            return Ok(false);
        }
    }
    integrity::note_dropped(pool, rescued);
    if let Some(info) = info {
        let state = JobState::Running;
        pool.list_until_free(now.uuid, JobInfo { state, ..info });
    }
    registered.end(Outcome::Done);
    Ok(true)
}

/// Commits the end of a job. The caller holds the lock of the plexes.
async fn commit_end<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    job: &Job,
) -> Result<(), PoolError> {
    let (mut inner, mut edits) = (pool.settled().await?, Vec::new());
    let edit = pool.edit(&inner, volume, |record| {
        let Some(now) = record.job.as_ref().filter(|it| it.uuid == job.uuid) else {
            let volume = record.name.clone();
            return Err(JobError::NoJob { volume }.into());
        };
        // A relocation decides this at its own end.
        let stays_free = job.kind == pool_config::JobKind::Migrate
            && record.thin.is_none()
            && !moves::is_restricted(inner.config()?, record);
        if stays_free {
            // Each store keeps the targets until it has followed.
            let stores = Vec::from_iter(pool.stores_of(volume).iter().map(|it| it.uuid()));
            edits = moves::with_placement(pool, &inner, &stores, &now.placement)?;
        } else {
            record.placement.clone_from(&now.placement);
        }
        conclude(record, job);
        Ok(())
    })?;
    edits.push(edit);
    pool.commit(&mut inner, edits, Vec::new()).await
}

/// Whether the record shows that the job was completed, and not cancelled.
fn is_concluded(record: &VolumeRecord, job: &Job) -> bool {
    let has = |uuid: &Uuid| record.plexes.iter().any(|plex| plex.uuid == *uuid);
    let keys = |uuid: &Uuid| record.keys.iter().any(|keys| keys.uuid == *uuid);
    job.fresh.iter().all(has) && !job.retire.iter().any(has) && !job.keys_retire.iter().any(keys)
}

/// Applies the result of the job to the record.
fn conclude(record: &mut VolumeRecord, job: &Job) {
    record.plexes.retain(|p| !job.retire.contains(&p.uuid));
    record.keys.retain(|k| !job.keys_retire.contains(&k.uuid));
    for plex in &mut record.plexes {
        if plex.replaces.is_some_and(|old| job.retire.contains(&old)) {
            plex.replaces = None;
        }
    }
    record.keys_wanted = keys_wanted_after(record, job);
    record.keys_placement.clone_from(&job.keys_placement);
    if job.kind == pool_config::JobKind::Migrate {
        // The migration has set the number of copies.
        record
            .resume
            .queue
            .retain(|it| !matches!(it.work, pool_config::QueuedWork::AddCopy { .. }));
    }
    record.end_job();
}
