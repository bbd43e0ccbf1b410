//! The job that rebuilds a lost copy. The keeper decides when it starts.
//!
//! It is an evacuation of one plex that leaves the device open, keeps strictly to the volume's `placement`, and moves no keys:
//! the keeper replaces a lost replica of the keys at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Job, JobKind, Plex, RepairRecord, VolumeRecord};
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::Volume;

use crate::pool::jobs::{self, Draft, JobError, devices_of, new_job, stale_in_replacement};
use crate::pool::placement::Placing;
use crate::pool::servers::Computers;
use crate::pool::{Feature, Inner, Pool, PoolError};

/// The devices of `usable` that the replacement of `plex` may go to, in their order. They are in the volume's placement, and
/// hold no other copy and no other column of a stripe. `from` are the devices that it leaves.
pub(super) fn repair_targets(
    record: &VolumeRecord,
    plex: &Plex,
    from: &[Uuid],
    usable: &[Uuid],
    computers: &Computers,
) -> Vec<Uuid> {
    let is_striped = plex.columns.len() > 1;
    let plexes = record.plexes.iter();
    let taken = devices_of(plexes.filter(|other| is_striped || other.uuid != plex.uuid));
    let is_allowed =
        |device: &Uuid| record.placement.is_empty() || record.placement.contains(device);
    let others = devices_of(record.plexes.iter().filter(|other| other.uuid != plex.uuid));
    let usable = usable
        .iter()
        .copied()
        .filter(|device| computers.allows_move(plex, from, *device, &others));
    usable
        .filter(|device| is_allowed(device) && !taken.contains(device))
        .collect()
}

/// Whether one of `devices` holds parts of two columns.
fn columns_share(plex: &Plex, devices: &[Uuid]) -> bool {
    devices.iter().any(|device| {
        let columns = plex.columns.iter();
        columns
            .filter(|column| column.extents.iter().any(|e| e.device == *device))
            .count()
            > 1
    })
}

/// The repair job of a volume, if it replaces a plex on `device`.
fn repair_from(record: &VolumeRecord, device: Uuid) -> Option<&Job> {
    let job = record.job.as_ref().filter(|job| job.repair)?;
    let mut plexes = record.plexes.iter();
    plexes
        .any(|plex| job.retire.contains(&plex.uuid) && plex.is_on(device))
        .then_some(job)
}

/// Starts the job that replaces the detached `plex`. Each `attempt` prefers another device, since one may be broken
/// without the pool knowing.
///
/// # Errors
/// [`JobError::Changed`] when the repair is no longer needed or allowed. Otherwise as for any job.
pub(super) async fn start<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    plex: Uuid,
    attempt: usize,
) -> Result<(), PoolError> {
    let draft =
        |inner: &Inner<D>, placing: &mut Placing<'_>, volume: &Volume<D>, record: &VolumeRecord| {
            check(pool, inner, record)?;
            let changed = || JobError::Changed {
                volume: record.name.clone(),
            };
            let mut plexes = record.plexes.iter();
            let old = plexes.find(|old| old.uuid == plex && !old.is_attached());
            let old = old.ok_or_else(changed)?;
            let works =
                |device: &Uuid| inner.is_usable(*device) && !pool.keeper.is_left_out(*device);
            let own: BTreeSet<Uuid> = devices_of([old]);
            let from: Vec<Uuid> = own.into_iter().filter(|device| !works(device)).collect();
            let device = *from.first().ok_or_else(changed)?;
            let mut usable = inner.data_devices(&[])?;
            usable.retain(works);
            let mut to = repair_targets(record, old, &from, &usable, &placing.computers);
            let first = attempt.checked_rem(to.len()).unwrap_or(0);
            to.rotate_left(first);
            let others = devices_of(record.plexes.iter().filter(|it| it.uuid != old.uuid));
            let new = placing.replacement(old, &from, &to, &others)?;
            if columns_share(&new, &to) {
                return Err(placing.no_space(
                    "columns on devices of their own",
                    record.plex_bytes(),
                    &to,
                ));
            }
            let mut job = new_job(JobKind::Evacuate { device }, record, None);
            job.repair = true;
            job.retire.push(old.uuid);
            let stale = stale_in_replacement(volume, record, old, &new);
            Ok(Draft {
                fresh: vec![(new, stale)],
                keys: Vec::new(),
                job,
            })
        };
    let started = jobs::start_jobs(pool, vec![volume.clone()], None, draft).await;
    started.map(drop)
}

/// Refuses a repair that is not allowed now. The commit checks again, so that none starts after a suspension was
/// acknowledged.
pub(in crate::pool) fn check<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    record: &VolumeRecord,
) -> Result<(), PoolError> {
    let settings = RepairRecord::of(inner.config()?);
    let is_allowed = settings.after.delay().is_some()
        && settings.suspended_at_s.is_none()
        && !settings.cancelled.contains(&record.uuid)
        && pool.may_write(Feature::AutomaticRepair)
        && !pool.keeper.repairs_are_held();
    if is_allowed {
        return Ok(());
    }
    let volume = record.name.clone();
    Err(JobError::Changed { volume }.into())
}

/// Cancels a repair job on the pool's own initiative.
///
/// # Errors
/// As for `control`.
pub(super) async fn abandon<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    job: &Job,
    reason: &str,
) -> Result<(), PoolError> {
    jobs::cancel_job(pool, volume, job).await?;
    pool.keeper.record_event(PoolEvent::RepairAbandoned {
        volume: volume.record().name.clone(),
        reason: reason.to_owned(),
    });
    Ok(())
}

/// Cancels the repairs of copies on `device`, which an operator is emptying. The caller keeps new repairs from starting.
pub(in crate::pool) async fn abandon_from<D: BlockDevice>(
    pool: &Pool<D>,
    device: Uuid,
) -> Result<(), PoolError> {
    // A repair that is being committed is in its record once the lock is held.
    drop(pool.inner.lock().await);
    for volume in jobs::volumes_on(pool, device) {
        let record = volume.record();
        let Some(job) = repair_from(&record, device).filter(|_| volume.fault().is_none()) else {
            continue;
        };
        let reason = "an operator evacuates or replaces its device";
        match abandon(pool, &volume, job, reason).await {
            // It has ended meanwhile.
            Ok(()) | Err(PoolError::Job(JobError::NoJob { .. })) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
