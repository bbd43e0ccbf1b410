//! A job gives its room back when a guest's write finds none. It is cancelled, and ends as failed with that reason.
//!
//! The write may need a slot of a thin volume, or room in the snapshot store of a thick one.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use job_engine::{Job, JobState, Outcome};
use pool_config::{Config, RelocationRecord, VolumeRecord};
use uuid::Uuid;
use volume::Volume;

use super::admission::{self, thin_jobs};
use super::goal::family_of;
use crate::allocator::DATA_UNIT_BYTES;
use crate::pool::jobs::devices_of;
use crate::pool::lock::PoolGuard;
use crate::pool::thin::{self, slabs_of};
use crate::pool::{Inner, Pool, PoolError, snapshots, transfers};

/// The smallest slab takes less than this, with its log, its keys and its checksums.
const SMALLEST_SLAB_BYTES: u64 = 4 * DATA_UNIT_BYTES;

/// Why a job that has yielded ends as failed.
pub(in crate::pool) const YIELDED: &str =
    "it is undone, because guests needed its room; make room, and start it again";

/// Whether jobs have room that waiting writes could use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// None has.
    Clear,
    /// One has, and was cancelled just now.
    JustCancelled,
    /// One has not given it back yet.
    HeldByJob,
}

fn is_returning(record: &VolumeRecord) -> bool {
    record
        .resume
        .relocation
        .as_ref()
        .is_some_and(RelocationRecord::is_returning)
}

/// Looks for jobs that have room which a full group could use. If it `may_cancel`, it cancels one of them.
pub(in crate::pool) async fn make_way<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    may_cancel: bool,
) -> Result<Way, PoolError> {
    let inner = pool.settled().await?;
    let placement = thin::placement_of(inner.config()?, group);
    make_way_on(pool, inner, &placement, group, may_cancel).await
}

/// [`make_way`] for the snapshot store of a thick volume.
pub async fn make_way_for_store<D: BlockDevice>(
    pool: &Pool<D>,
    owner: &VolumeRecord,
) -> Result<Way, PoolError> {
    if !thin::is_in_use(pool) {
        return Ok(Way::Clear);
    }
    let inner = pool.settled().await?;
    // No slab is of the nil group.
    make_way_on(pool, inner, &owner.placement, Uuid::nil(), true).await
}

async fn make_way_on<D: BlockDevice>(
    pool: &Pool<D>,
    inner: PoolGuard<'_, D>,
    placement: &[Uuid],
    group: Uuid,
    may_cancel: bool,
) -> Result<Way, PoolError> {
    let config = inner.config()?;
    let allowed = inner.data_devices(placement)?;
    let all_full = full_devices(pool, &inner)?;
    let full = BTreeSet::from_iter(allowed.into_iter().filter(|it| all_full.contains(it)));
    let mut jobs = thin_jobs(config);
    jobs.retain(|id, record| {
        has_room_of(pool, config, record, group, &full)
            && can_go_back(pool, &inner, *id, record, &all_full)
    });
    let (replicas, transfers): (Vec<_>, Vec<_>) =
        transfers_with_room_of(pool, config, group, &full)
            .into_iter()
            .partition(|it| it.record().replica.is_some());
    if jobs.is_empty() && transfers.is_empty() {
        drop(jobs);
        let has_room = thin::free_vacated_slab(pool, inner, group, &full, may_cancel).await?
            || boxed(snapshots::free_arrival(pool, &replicas, may_cancel)).await;
        return Ok(if has_room { Way::HeldByJob } else { Way::Clear });
    }
    // A transfer comes first, because it is undone without copying anything.
    for volume in transfers.iter().filter(|_| may_cancel) {
        if let Some(transfer) = volume.transfer().get().filter(|it| !it.is_ending) {
            pool.thin.claims.yielded.lock().insert(transfer.id);
            transfers::give_up_transfer(pool, volume, Outcome::Failed(YIELDED.into()));
            return Ok(Way::JustCancelled);
        }
    }
    let running = jobs
        .iter()
        .filter(|(_, record)| may_cancel && !is_returning(record));
    let mut running = running.filter_map(|(id, _)| pool.engine.job(*id));
    let Some(job) = running.find(|job| job.check().is_ok()) else {
        return Ok(Way::HeldByJob);
    };
    pool.thin.claims.yielded.lock().insert(job.id());
    job.cancel();
    Ok(Way::JustCancelled)
}

/// The thin volumes with an unfinished transfer or point, and with chunks in `group` or on one of the `full` devices.
fn transfers_with_room_of<D: BlockDevice>(
    pool: &Pool<D>,
    config: &Config,
    group: Uuid,
    full: &BTreeSet<Uuid>,
) -> Vec<Arc<Volume<D>>> {
    let is_on_full = |number| {
        thin::slab(pool, number)
            .is_some_and(|it| !devices_of(&it.record().plexes).is_disjoint(full))
    };
    let mut slabs = thin::slabs(pool);
    slabs.retain(|slab| slab.group == group || is_on_full(slab.number));
    config
        .volumes
        .values()
        .filter(|it| {
            it.incomplete
                || it.arriving_point().is_some()
                || it.rollback_source().is_some_and(|base| base.is_good())
        })
        .filter(|it| {
            it.thin
                .is_some_and(|own| slabs.iter().any(|slab| slab.branches.contains(&own.branch)))
        })
        .filter_map(|it| pool.volume_with(it.uuid))
        .filter(|it| it.fault().is_none())
        .collect()
}

/// Whether a job can give any room back. Writes do not wait for one that cannot.
fn can_go_back<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    job: Uuid,
    record: &VolumeRecord,
    full: &BTreeSet<Uuid>,
) -> bool {
    let Some(relocation) = &record.resume.relocation else {
        return true;
    };
    let Some(previous) = relocation.previous_group else {
        let status = pool.engine.job(job).and_then(|job| job.status());
        return status
            .is_none_or(|it| !matches!(it.state, JobState::Paused | JobState::Stalled { .. }));
    };
    let old_devices = inner.data_devices(&record.placement).unwrap_or_default();
    let slabs = thin::slabs(pool);
    record.has_unfinished_slabs()
        || slabs
            .iter()
            .any(|it| it.group == previous && it.free_slots + it.freeing_slots > 0)
        || old_devices.iter().filter(|it| !full.contains(*it)).count() >= record.plexes.len()
}

/// The data devices that have no room for a slab.
fn full_devices<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
) -> Result<BTreeSet<Uuid>, PoolError> {
    let config = inner.config()?;
    let free = inner.space.free_bytes(config)?;
    let is_full = |uuid: &Uuid| {
        config
            .devices
            .get(uuid)
            .zip(free.get(uuid))
            .is_some_and(|(device, free)| {
                free.for_data
                    < thin::sizes(pool).spare_bytes(device.data_length_bytes) + SMALLEST_SLAB_BYTES
            })
    };
    Ok(inner
        .data_devices(&[])?
        .into_iter()
        .filter(is_full)
        .collect())
}

/// Whether undoing the job of a volume takes load from `group`, or frees space on one of its `full` devices.
fn has_room_of<D: BlockDevice>(
    pool: &Pool<D>,
    config: &Config,
    record: &VolumeRecord,
    group: Uuid,
    full: &BTreeSet<Uuid>,
) -> bool {
    let Some(target) = record.written_branch() else {
        return false;
    };
    let (is_returning, goal) = (is_returning(record), record.relocation_goal());
    if record.conversion_target().is_none() && !is_returning {
        if !record.has_unfinished_slabs() && admission::bytes_to_store(pool, record) == 0 {
            return false;
        }
        if target.group == group {
            return true;
        }
    }
    // Slabs that move whole keep their old copies. Those that chunks are still being gathered in are given up.
    let kept = record.kept_source();
    let kept = kept.filter(|_| admission::bytes_to_store(pool, record) == 0);
    let family = family_of(config, target.branch).into_iter().chain([record]);
    let numbers = slabs_of(config, family.flat_map(|it| it.branches()));
    numbers
        .into_iter()
        .filter_map(|number| thin::slab(pool, number))
        .any(|slab| {
            let slab = slab.record();
            let owner = slab.store.as_ref().map(|store| store.owner);
            // How many of its copies stay when the job is undone.
            let staying = match (is_returning, owner == Some(target.group), goal) {
                (false, true, Some(goal)) if record.is_copied_in_place() => goal.copies - 1,
                (false, true, _) if kept.is_some() => kept.map_or(0, |it| it.copies),
                (true, true, Some(goal)) if goal.adds_copy => goal.copies,
                (false, true, _) | (true, false, _) => 0,
                _ => return false,
            };
            staying == 0 && owner == Some(group)
                || !devices_of(slab.plexes.iter().skip(staying)).is_disjoint(full)
        })
}

/// Ends a job whose cancellation is committed.
pub fn end_cancelled<D: BlockDevice>(pool: &Pool<D>, job: &Job) {
    let has_yielded = pool.thin.claims.yielded.lock().remove(&job.id());
    job.end(match has_yielded {
        true => Outcome::Failed(YIELDED.into()),
        false => Outcome::Cancelled,
    });
}
