//! Slabs that are missing, damaged or reverted. The map stops the data of the volumes that read one, and of no others.
//!
//! An operator can continue without the slab, or with its older state. That changes the data of every volume that reads it, so
//! each of them must be accepted by itself:
//!
//! 1. One commit marks those volumes as [`RolledBack`](pool_config::RolledBack), and their snapshots as lost.
//! 2. The volumes are closed, and get a fault.
//! 3. The lost sectors of its table are emptied, the slab is deleted, or its older state is accepted.
//!
//! After a crash before the last step the slab still stops its volumes, and the command can be repeated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use pool_config::{Config, SnapshotState, StoreKind, VolumeKey, VolumeRecord};
use pool_model::PoolEvent;
use volume::Volume;
use volume::thin::SlabError;

use super::branches::{reading, slabs_of};
use super::survey::{self, Removal, is_broken};
use super::{copies, own_copies};
use crate::pool::devices::not_served;
use crate::pool::jobs::JobError;
use crate::pool::open::with_fault;
use crate::pool::space::some_of;
use crate::pool::{Inner, Pool, PoolError, SnapshotError};

/// How long the I/O of a volume may take to end.
const CLOSE_PATIENCE: Duration = Duration::from_secs(20);

/// Why the data of a thin volume is not served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlabTrouble {
    /// The name of the slab.
    pub slab: String,
    /// The slab is there, but its disk went back to an older state.
    pub is_reverted: bool,
    /// What is wrong, with the name of the slab.
    pub reason: String,
    /// What to do.
    pub advice: String,
}

/// Why a slab that was opened cannot be used.
pub(super) fn why_unusable<D: BlockDevice>(slab: &Volume<D>) -> Option<String> {
    let (fault, record) = (slab.fault()?, slab.record());
    Some(match record.rolled_back {
        Some(_) => format!(
            "{} is on a disk that went back to an older state",
            record.name
        ),
        None => format!("{} is not available: {fault}", record.name),
    })
}

/// The thin volumes whose present data is in any of these slabs.
fn stopped_by<'a>(
    config: &'a Config,
    slabs: &BTreeSet<u16>,
) -> impl Iterator<Item = &'a VolumeRecord> + use<'a> {
    let branches = reading(config, slabs);
    let volumes = config.volumes.values();
    volumes.filter(move |it| it.thin.is_some_and(|thin| branches.contains(&thin.branch)))
}

/// Reads the table of a slab, and reports damage once.
pub async fn load<D: BlockDevice>(pool: &Pool<D>, number: u16) -> Result<(), PoolError> {
    let (slab, loaded) = (
        StoreKind::slab_name(number),
        super::map(pool).load_slab(number).await,
    );
    let problem = match loaded {
        Ok(()) => {
            super::memory(pool).damaged.remove(&number);
            return Ok(());
        }
        Err(SlabError::Volume(error)) => return Err(error.into()),
        Err(damage) => damage.to_string(),
    };
    let inner = pool.inner.lock().await;
    let stopped = stopped_by(inner.config()?, &BTreeSet::from([number])).count();
    if stopped > 0 && super::memory(pool).damaged.insert(number) {
        pool.keeper.record_event(PoolEvent::SlabDamaged {
            slab: slab.clone(),
            stopped,
            reason: problem.clone(),
        });
    }
    Err(JobError::Copies {
        volume: slab,
        problem,
    }
    .into())
}

/// Records an event for each table that the map has repaired.
pub fn report_repairs<D: BlockDevice>(pool: &Pool<D>) {
    for (number, devices) in super::map(pool).take_repairs() {
        for device in devices.into_iter().filter_map(|it| pool.handle_of(it)) {
            pool.keeper.record_event(PoolEvent::SlabRepaired {
                slab: StoreKind::slab_name(number),
                device: device.name(),
            });
        }
    }
}

/// Why a slab stops the data of a volume, and what to do. It waits for nothing.
pub fn trouble<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Option<SlabTrouble> {
    let (number, reason) = volume.thin().fault()?;
    let (slab, name) = (StoreKind::slab_name(number), &volume.record().name);
    let is_reverted = super::slab(pool, number).is_some_and(|it| it.record().rolled_back.is_some());
    let advice = match is_reverted {
        true => format!(
            "put the disk's current state back if you have it; either way its snapshots are lost, and the volume is served after \
             '{}'",
            advice::command!("volume accept-older-data {}", name)
        ),
        false => format!(
            "bring its devices back; if the slab is lost for good, delete the volume, or continue without the lost chunks \
             with '{}'",
            advice::command!("volume accept-older-data {} --without-lost-slabs", name)
        ),
    };
    Some(SlabTrouble {
        reason: match reason.contains(&slab) {
            true => reason,
            false => format!("{slab} cannot be read: {reason}"),
        },
        slab,
        is_reverted,
        advice,
    })
}

/// The names of the thin volumes that read a slab, in order.
fn names_of_readers<D: BlockDevice>(pool: &Pool<D>, slab: u16) -> Vec<String> {
    let readers = copies::readers_of(pool, &BTreeSet::from([slab]));
    let mut names = Vec::from_iter(readers.iter().map(|it| it.record().name.clone()));
    names.sort();
    names
}

/// The refusal of a command that names a slab in place of a volume.
pub(in crate::pool) fn is_slab_error<D: BlockDevice>(pool: &Pool<D>, slab: u16) -> PoolError {
    let advice = match &names_of_readers(pool, slab)[..] {
        [] => "no volume reads it, and it is deleted when it is not needed".to_owned(),
        names => format!("name one of its volumes instead: {}", some_of(names)),
    };
    let name = StoreKind::slab_name(slab);
    SnapshotError::IsSlab { name, advice }.into()
}

/// The refusal to empty a device, because a slab on it cannot be read.
pub(in crate::pool) fn unmovable_slab_error<D: BlockDevice>(
    pool: &Pool<D>,
    slab: u16,
    device: String,
) -> PoolError {
    let names = names_of_readers(pool, slab);
    let is_reverted = super::slab(pool, slab).is_some_and(|it| it.record().rolled_back.is_some());
    let advice = match names.first() {
        None if super::is_reclaim_held(pool) => {
            "no volume reads it, so `ringfence pool reclaim` deletes it".to_owned()
        }
        None => "no volume reads it, so wait until the pool has deleted it".to_owned(),
        Some(first) if is_reverted => format!(
            "it has chunks of {}; put the disk's current state back if you have it, and either way run `{}`",
            some_of(&names),
            advice::command!("volume accept-older-data {}", first)
        ),
        Some(first) => format!(
            "it has chunks of {}; bring its devices back (`ringfence device list`), or if they are permanently lost, delete \
             those volumes or continue without these chunks (`{}`)",
            some_of(&names),
            advice::command!("volume accept-older-data {} --without-lost-slabs", first)
        ),
    };
    let slab = StoreKind::slab_name(slab);
    JobError::UnmovableSlab {
        slab,
        device,
        advice,
    }
    .into()
}

/// The thin volumes whose data would stop without these slabs.
pub(in crate::pool) async fn volumes_stopped_by<D: BlockDevice>(
    pool: &Pool<D>,
    slabs: &BTreeSet<u16>,
) -> Vec<VolumeKey> {
    let inner = pool.inner.lock().await;
    let configs = inner.config().into_iter();
    configs
        .flat_map(|it| stopped_by(it, slabs))
        .map(VolumeRecord::key)
        .collect()
}

/// The volumes whose data would stop without the volumes, stores and slabs `lost`: thin volumes, views and unfilled clones.
pub(in crate::pool) async fn volumes_that_read<D: BlockDevice>(
    pool: &Pool<D>,
    lost: &BTreeSet<VolumeKey>,
) -> Vec<VolumeKey> {
    let inner = pool.inner.lock().await;
    let Ok(config) = inner.config() else {
        return Vec::new();
    };
    let slabs = BTreeSet::from_iter(lost.iter().filter(|it| it.is_slab()).map(|it| it.lun));
    let branches = reading(config, &slabs);
    let loses_origin = |record: &VolumeRecord| {
        let source = record.origin.as_ref()?.source.as_ref()?;
        let owner = config.volumes.get(&source.volume)?;
        let is_unreadable = match owner.snapshot_with(source.snapshot)?.branch {
            Some(branch) => branches.contains(&branch),
            None => lost.contains(&VolumeKey::store(owner.lun, StoreKind::Snapshots)),
        };
        Some(is_unreadable || lost.contains(&owner.key()))
    };
    let readers = config
        .volumes
        .values()
        .filter(|it| loses_origin(it) == Some(true));
    stopped_by(config, &slabs)
        .chain(readers)
        .map(VolumeRecord::key)
        .collect()
}

/// The slabs that a volume and its snapshots read.
fn read_by<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    volume: &Volume<D>,
) -> Result<Vec<Arc<Volume<D>>>, PoolError> {
    let numbers = slabs_of(inner.config()?, volume.record().branches());
    Ok(numbers
        .into_iter()
        .filter_map(|it| super::slab(pool, it))
        .collect())
}

/// Gives up the lost sectors in the tables of a volume's slabs, and deletes the slabs that cannot be read at all. Each volume
/// that reads one of them waits for [`Pool::volume_accept_rollback`](crate::Pool::volume_accept_rollback) afterwards. Own
/// copies of the volume that are lost are replaced.
///
/// # Errors
/// [`JobError::Nothing`] if the volume has no such slab; the error of a commit.
pub async fn give_up_lost_slabs<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
) -> Result<(), PoolError> {
    let (volume, map) = (pool.own_volume(name)?, super::map(pool));
    let inner = pool.settled().await?;
    let mut lost = read_by(pool, &inner, &volume)?;
    lost.retain(|slab| {
        let (record, usage) = (slab.record(), map.slab(slab.lun()));
        !inner.reaches(&record)
            || record.rolled_back.is_none() && usage.is_some_and(|it| is_broken(&it))
    });
    let lacks_own_copies = inner.lacks_own_copies(&volume.record());
    drop(inner);
    if lacks_own_copies {
        own_copies::replace_own_copies(pool, &volume).await?;
    } else if lost.is_empty() {
        let what = format!("volume {name} has no slab that is lost or damaged");
        return Err(JobError::Nothing { what }.into());
    }
    let numbers: BTreeSet<u16> = lost.iter().map(|slab| slab.lun()).collect();
    hold_readers(pool, &numbers, SnapshotState::Damaged).await?;
    let mut unusable = Vec::new();
    for slab in lost {
        if !Box::pin(keep_intact_part(pool, &slab)).await? {
            unusable.push(slab);
        }
    }
    let numbers: BTreeSet<u16> = unusable.iter().map(|slab| slab.lun()).collect();
    let mut inner = pool.settled().await?;
    let is_served = |record: &VolumeRecord| record.rolled_back.is_none();
    if stopped_by(inner.config()?, &numbers).any(is_served)
        || !unusable.iter().all(|it| pool.is_current(it))
    {
        return Err(JobError::Changed {
            volume: name.into(),
        }
        .into());
    }
    survey::remove(pool, &mut inner, &Removal::of_slabs(numbers)).await?;
    for slab in unusable {
        let slab = slab.record().name.clone();
        pool.keeper.record_event(PoolEvent::SlabGivenUp { slab });
    }
    Ok(())
}

/// Gives up only the lost sectors of a slab's table. Returns false if the slab cannot be used even without them.
async fn keep_intact_part<D: BlockDevice>(
    pool: &Pool<D>,
    slab: &Volume<D>,
) -> Result<bool, PoolError> {
    let record = slab.record();
    // After a recovery, the slab may have been deleted long ago. Its slots can then hold the data of other volumes.
    if super::is_reclaim_held(pool) || !pool.settled().await?.reaches(&record) {
        return Ok(false);
    }
    match super::map(pool).give_up_lost_sectors(record.lun).await {
        Ok(sectors) => {
            super::memory(pool).damaged.remove(&record.lun);
            let slab = record.name.clone();
            pool.keeper
                .record_event(PoolEvent::SlabSectorsGivenUp { slab, sectors });
            Ok(true)
        }
        // The device may work again, so its error must not cost the whole slab.
        Err(SlabError::Volume(error @ pool_device::error::VolumeError::Device { .. })) => {
            let problem = format!(
                "its intact part cannot be kept now ({error}); the whole slab is given up only after 'ringfence device fail DEVICE --force'"
            );
            let volume = record.name.clone();
            Err(JobError::Copies { volume, problem }.into())
        }
        Err(error) => {
            tracing::warn!(slab = record.name, %error, "no part of the slab can be kept");
            Ok(false)
        }
    }
}

/// Accepts the older state of the reverted slabs of a volume. Returns whether it had any.
pub(in crate::pool) async fn accept_reverted_slabs<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    believe: Option<&str>,
) -> Result<bool, PoolError> {
    let name = volume.record().name.clone();
    let mut reverted = read_by(pool, &*pool.settled().await?, volume)?;
    reverted.retain(|slab| slab.record().rolled_back.is_some());
    if reverted.is_empty() {
        return Ok(false);
    }
    // Nothing is given up for a command that is refused.
    for slab in &reverted {
        pool.check_acceptable(slab, &name, believe).await?;
    }
    let numbers = reverted.iter().map(|slab| slab.lun()).collect();
    hold_readers(pool, &numbers, SnapshotState::WentBack).await?;
    for slab in &reverted {
        pool.accept_copy(&slab.record().name, believe).await?;
    }
    Ok(true)
}

/// The first two steps of the [module](self).
async fn hold_readers<D: BlockDevice>(
    pool: &Pool<D>,
    slabs: &BTreeSet<u16>,
    loss: SnapshotState,
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let branches = reading(inner.config()?, slabs);
    let is_affected = |branch: Option<u32>| branch.is_some_and(|it| branches.contains(&it));
    let (mut edits, mut held, mut events) = (Vec::new(), Vec::new(), Vec::new());
    for volume in pool.volumes() {
        if !volume.record().branches().any(|it| branches.contains(&it)) {
            continue;
        }
        if is_affected(volume.record().conversion_target().map(|it| it.branch)) {
            // The volume's own data is intact, but what its conversion has copied is not.
            volume.changes().put_back(Some(0..volume.size_bytes()));
        }
        edits.push(pool.edit(&inner, &volume, |record| {
            if is_affected(record.thin.map(|thin| thin.branch)) {
                record.rolled_back.get_or_insert_default().slabs = true;
                held.push(volume.clone());
            }
            let snapshots = record.snapshots.iter_mut();
            for snapshot in snapshots.filter(|it| it.is_good() && is_affected(it.branch)) {
                snapshot.state = loss;
                events.push(PoolEvent::SnapshotLost {
                    volume: record.name.clone(),
                    snapshot: snapshot.name.clone(),
                    reason: "a slab with its data was lost, or went back to an older state".into(),
                });
            }
            Ok(())
        })?);
    }
    pool.commit(&mut inner, edits, Vec::new()).await?;
    drop(inner);
    events
        .into_iter()
        .for_each(|event| pool.keeper.record_event(event));
    for volume in &held {
        stop_serving(pool, volume).await?;
    }
    Ok(())
}

/// Ends the I/O of a volume that waits for an operator, and gives it the fault that says so.
pub(super) async fn stop_serving<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), PoolError> {
    let record = volume.record();
    let (Some(hold), None) = (&record.rolled_back, volume.fault()) else {
        return Ok(());
    };
    let closing = async {
        let locks = pool.change(volume).await;
        pool.drain_deleted(volume).await;
        if let Ok(region) = volume.private_region() {
            region.close().await;
        }
        locks
    };
    let Some(_locks) = pool.clock.at_most(CLOSE_PATIENCE, closing).await else {
        let what = format!("I/O to volume {} has not ended", record.name);
        return Err(PoolError::UnderWay { what });
    };
    let _inner = pool.inner.lock().await;
    if pool.is_current(volume) {
        let stopped = with_fault(volume, not_served(&record.name, hold));
        pool.update_volumes(|volumes| volumes.insert(volume.key(), stopped));
        pool.keeper.forget_troubles(volume.uuid());
    }
    Ok(())
}
