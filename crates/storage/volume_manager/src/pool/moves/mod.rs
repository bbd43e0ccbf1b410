//! The records and the room of the jobs that move chunks: between a volume's own copies and slabs, or from slab to slab.
//! The crate `upkeep` runs these jobs.
//!
//! | module | subject |
//! | --- | --- |
//! | `conversion` | making a volume thin or thick |
//! | `goal`, `relocation` | giving thin volumes that share chunks other devices or copies |
//! | `whole_slabs` | a relocation to one copy, whose old devices keep all data until its end |
//! | `estimate`, `admission`, `yielding` | refusing a job whose chunks have no room, and cancelling one whose room a guest needs |
//! | `removal` | removing a copy of thin volumes, without a job if the pool has no room for one |
//! | `returning` | cancelling such a job, and undoing what it has done |
//! | `restriction` | the devices that a volume may use |
//! | `emptying` | the slab whose last chunks are moved out, so that it can be deleted |
//!
//! Operators see each as a `migrate` or an `add-copy`. A job's own task ends it, also after a cancellation. So nothing of the job
//! is in flight when its record goes.

mod admission;
mod conversion;
mod emptying;
mod error;
mod estimate;
mod goal;
mod relocation;
mod removal;
mod restriction;
mod returning;
mod whole_slabs;
mod yielding;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use job_engine::{Job, JobState};
use pool_config::{Config, ConversionStep, DeviceRecord, RelocationRecord, VolumeRecord};
use pool_model::JobName;
use uuid::Uuid;
use volume::Volume;

use super::jobs::{JobError, JobInfo, devices_by_name, settings_of};
use super::{Pool, PoolError, thin};

pub(super) use admission::{Claims, admit_clone, admit_together, admit_transfer};
pub use admission::{bytes_to_fill, check_rest_fits, set_rest, stored_bytes};
pub use conversion::{
    Convert, check_copies, check_not_sanitizing, convert, copies_wanted, move_as_thin, switch,
};
pub use emptying::{BeingEmptied, begin_emptying, unseal};
pub(super) use emptying::{Emptying, stop_emptying};
pub use error::MoveError;
pub use estimate::estimate_snapshot;
pub use goal::family_of;
pub(super) use goal::{begin_command, try_command};
pub(super) use relocation::store_control;
pub use relocation::{
    Relocation, advice_on_lost_chunks, conclude, has_reached, move_own_copies, relocation,
    unfinished_slab,
};
pub(super) use removal::remove_copy;
pub use removal::{by_preference, own_parts};
pub use restriction::restrict;
pub(super) use restriction::{is_restricted, with_placement};
pub use returning::turn_back;
pub(super) use whole_slabs::is_step_of_move;
pub use whole_slabs::{begin_slab_move, is_slab_copied, lacks_old_copy, leave_source, step_job};
pub use yielding::{Way, end_cancelled, make_way_for_store};
pub(super) use yielding::{YIELDED, make_way};

/// The pause after a failure.
pub const RETRY: Duration = Duration::from_secs(1);
/// How long a cancellation waits for the end of the job.
const CANCEL_PATIENCE: Duration = Duration::from_secs(20);

/// Refuses a command that cannot run beside a conversion.
pub(super) fn check_not_converting(record: &VolumeRecord) -> Result<(), PoolError> {
    match record.resume.conversion {
        Some(_) => Err(MoveError::Converting {
            volume: record.name.clone(),
        }
        .into()),
        None => Ok(()),
    }
}

fn kind_of(record: &VolumeRecord) -> JobName {
    let is_returning = record
        .resume
        .relocation
        .as_ref()
        .is_some_and(RelocationRecord::is_returning);
    match !is_returning && record.relocation_goal().is_some_and(|goal| goal.adds_copy) {
        true => JobName::AddMirror,
        false => JobName::Migrate,
    }
}

/// The volume under whose name the job of `volume` is listed.
pub fn leader_of<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Arc<Volume<D>> {
    other_leader(pool, &volume.record()).unwrap_or_else(|| volume.clone())
}

fn other_leader<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> Option<Arc<Volume<D>>> {
    let relocation = record
        .resume
        .relocation
        .as_ref()
        .filter(|it| it.named != record.uuid)?;
    pool.volume_with(relocation.named)
}

/// Whether `job list` has this job under the name of another volume.
pub(super) fn is_listed_elsewhere<D: BlockDevice>(pool: &Pool<D>, job: &JobInfo) -> bool {
    let record = pool.volume(&job.volume).map(|volume| volume.record());
    record.is_ok_and(|it| {
        it.thin_job().is_some_and(|own| own.uuid == job.id) && other_leader(pool, &it).is_some()
    })
}

/// Whether this module has the job, although its kind is that of a job that copies plexes.
pub fn owns<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord, job: Uuid) -> bool {
    record.thin_job().is_some_and(|own| own.uuid == job)
        || pool.thin.emptying.job_of(record.uuid) == Some(job)
}

/// The job of a volume in the engine. It is registered if necessary.
pub fn job<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Option<Job> {
    let leader = leader_of(pool, volume);
    let record = leader.record();
    let Some(stored) = record.thin_job() else {
        return pool.engine.job(pool.thin.emptying.job_of(record.uuid)?);
    };
    let slabs = thin::slabs_read_by(pool, &record);
    let others = Vec::from_iter(&slabs);
    Some(pool.register_job(
        &leader,
        stored.uuid,
        kind_of(&record),
        settings_of(stored),
        &others,
    ))
}

/// What operators see of the job of a volume. It changes nothing, so any thread may call it.
pub fn info<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, DeviceRecord>,
    record: &VolumeRecord,
) -> Option<JobInfo> {
    let id = record
        .thin_job()
        .map(|job| job.uuid)
        .or_else(|| pool.thin.emptying.job_of(record.uuid))?;
    let status = pool.engine.job(id).and_then(|job| job.status());
    let leader = other_leader(pool, record).map(|leader| leader.record());
    let stored = leader
        .as_deref()
        .unwrap_or(record)
        .thin_job()
        .copied()
        .unwrap_or_default();
    let with = match (&leader, &record.resume.relocation) {
        (Some(leader), _) => vec![leader.name.clone()],
        (None, Some(_)) => {
            let mut others = moving_with(pool, id);
            others.retain(|other| other.uuid() != record.uuid);
            others
                .iter()
                .map(|other| other.record().name.clone())
                .collect()
        }
        (None, None) => Vec::new(),
    };
    let own = devices_by_name(devices, &record.plexes);
    let (from, to) = match record.relocation_goal() {
        Some(goal) => (
            own,
            goal.placement
                .iter()
                .filter_map(|it| Some(devices.get(it)?.name.clone()))
                .collect(),
        ),
        None if record.thin.is_some() => (Vec::new(), own),
        None => (own, Vec::new()),
    };
    let waiting = if stored.paused {
        JobState::Paused
    } else {
        JobState::Running
    };
    let (done_bytes, total_bytes) = status
        .as_ref()
        .map_or((0, 0), |it| (it.done_bytes, it.total_bytes));
    Some(JobInfo {
        id,
        volume: record.name.clone(),
        kind: kind_of(record),
        device: None,
        done_bytes,
        // A job without a total would show as complete.
        total_bytes: if total_bytes == 0 {
            record.size_bytes
        } else {
            total_bytes
        },
        limit_bytes_per_second: status
            .as_ref()
            .map_or(stored.rate_bytes_per_second, |it| it.settings.rate),
        state: status.map_or(waiting, |it| it.state),
        from,
        to,
        with,
    })
}

/// Refuses a volume whose data a slab has stopped. Its job would only stall.
fn check_not_stopped<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Result<(), MoveError> {
    thin::trouble(pool, volume).map_or(Ok(()), |trouble| {
        Err(MoveError::Stopped {
            volume: volume.record().name.clone(),
            reason: trouble.reason,
            advice: trouble.advice,
        })
    })
}

/// The volumes that have this job. It visits all volumes.
pub fn moving_with<D: BlockDevice>(pool: &Pool<D>, job: Uuid) -> Vec<Arc<Volume<D>>> {
    let mut volumes = pool.volumes();
    volumes.retain(|volume| volume.record().thin_job().is_some_and(|it| it.uuid == job));
    volumes
}

/// Records the start of a job that was just committed, and has the keeper run it.
fn announce<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Result<JobInfo, PoolError> {
    let (job, record) = (job(pool, volume), volume.record());
    let info = info(pool, &pool.inner.published().records, &record);
    let (job, info) = job.zip(info).ok_or_else(|| JobError::NoJob {
        volume: record.name.clone(),
    })?;
    job.announce_move(None, info.to.clone());
    pool.keeper.job_begins(record.uuid);
    pool.keeper.wake();
    Ok(info)
}

/// Cancels a job, and waits for its end.
pub(super) async fn cancel<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    job: &Job,
) -> Result<(), PoolError> {
    let before = volume.record();
    let volume_name = || before.name.clone();
    let (conversion, relocation) = (&before.resume.conversion, &before.resume.relocation);
    if conversion.is_some_and(|it| it.step == ConversionStep::Shrink) {
        return Err(MoveError::TooLate {
            volume: volume_name(),
        }
        .into());
    }
    if relocation
        .as_ref()
        .is_some_and(RelocationRecord::is_returning)
    {
        return Err(MoveError::Returning {
            volume: volume_name(),
        }
        .into());
    }
    job.cancel();
    let gone = pool.clock.at_most(CANCEL_PATIENCE, job.gone()).await;
    let now = pool
        .volume_with(before.uuid)
        .map_or_else(|| before.clone(), |it| it.record());
    if gone.is_none() || now.thin_job().is_some_and(|it| it.uuid == job.id()) {
        return Err(JobError::Stopping {
            volume: volume_name(),
            job: job.kind(),
        }
        .into());
    }
    let group = |record: &VolumeRecord| record.thin.map(|thin| thin.group);
    let previous = before
        .resume
        .relocation
        .as_ref()
        .map_or(group(&before), |it| it.previous_group);
    let has_got_copy = before.is_copied_in_place()
        && now.thin_job().is_none()
        && before
            .relocation_goal()
            .is_some_and(|goal| goal.copies == now.plexes.len());
    let first_copy = |record: &VolumeRecord| record.plexes.first().map(|plex| plex.uuid);
    let has_left = before.kept_source().is_some()
        && now.thin_job().is_none()
        && first_copy(&now) != first_copy(&before)
        && before.relocation_goal().is_some_and(|goal| {
            let mut devices = now.plexes.iter().map(|plex| plex.log.device);
            devices.all(|it| goal.placement.contains(&it))
        });
    if group(&now) != previous || has_got_copy || has_left {
        return Err(MoveError::TooLate {
            volume: volume_name(),
        }
        .into());
    }
    pool.wait_for_release(before.uuid).await;
    Ok(())
}

/// The slabs of a group.
pub fn slabs_in(config: &Config, group: Uuid) -> impl Iterator<Item = &VolumeRecord> {
    let slabs = config.volumes.values().filter(|it| it.is_slab());
    slabs.filter(move |it| it.store.as_ref().is_some_and(|store| store.owner == group))
}
