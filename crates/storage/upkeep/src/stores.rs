//! What the keeper does for the stores of a volume. It runs a saver for each volume that has snapshots, and a filler for each
//! with an origin. It starts rollbacks, and undoes transfers that have ended early.
//!
//! A store follows its volume: it gets as many copies, on the devices that the volume may use, and checksums if the volume has
//! them. It does so after the volume's job has ended, by a job of its own. So a crash in between loses nothing, and a cancelled
//! job leaves the store alone.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use job_engine::Tasks;
use pool_config::{Plex, StoreKind, VolumeRecord};
use uuid::Uuid;
use volume::Volume;
use volume_manager::pool::integrity::{self, Dropping};
use volume_manager::pool::jobs::{self, Migrate, WhichPlex};
use volume_manager::pool::transfers::{self, TransferState};
use volume_manager::pool::{block_checksums, maps, snapshots};
use volume_manager::{Pool, PoolError};

use crate::task::Key;
use crate::{filler, rollback, saver};

/// Starts the tasks that the stores of a volume need. `volume` may be one of them. Returns true if they need nothing until
/// it or they change.
pub(super) fn scan<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> bool {
    let owner = match pool.owner_of(volume) {
        Some(owner) => {
            // The store may have been opened again, or have other copies.
            owner.wake_layers();
            owner
        }
        None => volume.clone(),
    };
    let (uuid, is_open) = (owner.uuid(), !owner.is_closed());
    // Before the record is read: a transfer that is completed changes the record first.
    let transfer = transfers::watch(pool, &owner, now);
    let is_receiving = transfer != TransferState::None;
    snapshots::rollback_job(pool, &owner);
    let record = owner.record();
    let needs_store = owner.snapshots().look(|state| state.needs_store());
    if needs_store && is_open {
        tasks.start(Key::Save(uuid), saver::run(pool, owner.clone()));
    }
    if record.origin.is_some() && is_open {
        tasks.start(Key::Fill(uuid), filler::run(pool, owner.clone()));
    }
    if record.rollback_source().is_some_and(|it| it.is_good()) && is_open && !is_receiving {
        tasks.start(Key::Restore(uuid), rollback::restore(pool, owner.clone()));
    }
    let mut lacks_duplicate = false;
    for store in pool.stores_of(&owner) {
        let due = maps::duplicate_due(pool, &store);
        lacks_duplicate |= due.is_some();
        if due.is_some_and(|due| due <= now) {
            let is_closing = move || pool.keeper().is_closing();
            tasks.start(
                Key::Duplicate(store.uuid()),
                maps::duplicate(pool, owner.clone(), store, is_closing),
            );
        }
    }
    let step_of = |kind, is_needed| {
        let store = pool.store_of(&owner, kind)?;
        let step = if is_needed {
            next_step(&owner, &store)?
        } else {
            Step::Delete
        };
        Some((store, step))
    };
    let undoing = match transfer {
        TransferState::Abandoned => Some(Step::ForgetTransfer),
        TransferState::None if record.incomplete => Some(Step::DeleteIncomplete),
        _ => None,
    };
    let undoing = undoing.map(|step| (owner.clone(), step));
    let map_kind = record.origin.as_ref().map(|origin| origin.map_kind());
    let step = undoing
        .or_else(|| step_of(StoreKind::Zeroing, map_kind == Some(StoreKind::Zeroing)))
        .or_else(|| step_of(StoreKind::Snapshots, needs_store))
        .or_else(|| step_of(StoreKind::Clone, map_kind == Some(StoreKind::Clone)))
        // Last, because it may wait long for room.
        .or_else(|| {
            let map = pool.store_of(&owner, StoreKind::Zeroing)?;
            has_strayed(&owner, &map).then_some((map, Step::MoveBeside))
        });
    let Some((store, step)) = step else {
        return !is_receiving && !lacks_duplicate;
    };
    if pool
        .keeper()
        .volume(uuid)
        .stores
        .of_step(step == Step::MoveBeside)
        .is_over(now)
    {
        tasks.start(Key::Store(uuid), adjust_store(pool, owner, store, step));
    }
    false
}

/// What is to be done with a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Nothing needs it.
    Delete,
    /// The volume itself is to go, with its stores.
    DeleteIncomplete,
    /// The volume's transfer must no longer be resumed, so that it can be undone.
    ForgetTransfer,
    /// It lies on a device that the volume may not use, or has left.
    Migrate,
    /// It may use other devices than the volume.
    TakePlacement,
    AddMirror,
    RemoveMirror,
    /// Only one of the two has checksums.
    TakeChecksums,
    /// The map of the zeroed chunks lies on a device that has none of the volume's data.
    MoveBeside,
}

fn next_step<D: BlockDevice>(owner: &Volume<D>, store: &Volume<D>) -> Option<Step> {
    let is_served = owner.fault().is_none() && store.fault().is_none();
    let (owner, store) = (owner.record(), store.record());
    if !is_served || owner.job.is_some() || store.job.is_some() {
        return None;
    }
    let mut devices = store
        .plexes
        .iter()
        .flat_map(Plex::extents)
        .map(|extent| extent.device);
    let attached = owner
        .plexes
        .iter()
        .filter(|plex| plex.is_attached())
        .count();
    if store.placement != owner.placement {
        let targets = targets_of(&owner, &store);
        let is_outside = !targets.is_empty() && devices.any(|device| !targets.contains(&device));
        Some(if is_outside {
            Step::Migrate
        } else {
            Step::TakePlacement
        })
    } else if store
        .plexes
        .iter()
        .filter(|plex| plex.is_attached() || is_beside(plex, &owner))
        .count()
        < attached
    {
        Some(Step::AddMirror)
    } else if store.plexes.len() > owner.plexes.len() {
        Some(Step::RemoveMirror)
    } else {
        (store.checksums.is_some() != owner.checksums.is_some()).then_some(Step::TakeChecksums)
    }
}

/// The devices that a store belongs on; empty for any. The move of a volume without a placement leaves its targets in the store.
fn targets_of<'a>(owner: &'a VolumeRecord, store: &'a VolumeRecord) -> &'a [Uuid] {
    match owner.placement.is_empty() {
        true => &store.placement,
        false => &owner.placement,
    }
}

/// Whether the map of the zeroed chunks has to move to its volume's devices. The volume must not depend on any other.
fn has_strayed<D: BlockDevice>(owner: &Volume<D>, map: &Volume<D>) -> bool {
    let is_served = owner.fault().is_none() && map.fault().is_none();
    let (owner, map) = (owner.record(), map.record());
    // A job or a repair may still change the devices of either.
    let is_settled =
        |record: &VolumeRecord| record.job.is_none() && record.plexes.iter().all(Plex::is_attached);
    // After a revert, a map on the volume's disk counts as being as old as the data. One that moved there is not.
    let is_trusted = owner.zeroing().is_some_and(|origin| !origin.went_back)
        && map.store.as_ref().is_some_and(|store| !store.went_back);
    is_served
        && is_trusted
        && is_settled(&owner)
        && is_settled(&map)
        && map.plexes.iter().any(|plex| !is_beside(plex, &owner))
        && !own_devices(&owner).is_empty()
}

/// The devices of a volume's attached copies. Those outside its placement are left out, because a store would leave them again.
fn own_devices(owner: &VolumeRecord) -> Vec<Uuid> {
    let attached = owner.plexes.iter().filter(|plex| plex.is_attached());
    let mut devices = Vec::from_iter(attached.flat_map(Plex::extents).map(|it| it.device));
    devices.retain(|device| owner.placement.is_empty() || owner.placement.contains(device));
    devices.sort_unstable();
    devices.dedup();
    devices
}

/// Whether a copy of a store lies only on devices that its volume uses now. If it is detached, it is about to return.
fn is_beside(plex: &Plex, owner: &VolumeRecord) -> bool {
    plex.extents().all(|extent| {
        owner
            .plexes
            .iter()
            .any(|own| own.is_attached() && own.is_on(extent.device))
    })
}

/// The copy of a store that is least like a copy of its volume.
fn surplus(owner: &VolumeRecord, store: &VolumeRecord) -> WhichPlex {
    let plexes = store.plexes.iter().enumerate().rev();
    let least = plexes.min_by_key(|(_, plex)| (plex.is_attached(), is_beside(plex, owner)));
    least.map_or(WhichPlex::Any, |(position, _)| {
        WhichPlex::Position(position)
    })
}

/// Those of a volume's own devices that take new data. A device that is being emptied does not.
async fn open_devices_of<D: BlockDevice>(
    pool: &Pool<D>,
    owner: &VolumeRecord,
) -> Result<Vec<Uuid>, PoolError> {
    let mut open = pool.lock().await.data_devices(&[])?;
    let own = own_devices(owner);
    open.retain(|device| own.contains(device));
    Ok(open)
}

async fn adjust_store<D: BlockDevice>(
    pool: &Pool<D>,
    owner: Arc<Volume<D>>,
    store: Arc<Volume<D>>,
    step: Step,
) {
    let mut done = take_step(pool, &owner, &store, step).await;
    if step == Step::Migrate
        && owner.record().placement.is_empty()
        && let Err(
            error @ (PoolError::NoSpace { .. }
            | PoolError::TooFewDevices { .. }
            | PoolError::DeviceUnusable { .. }
            | PoolError::NoSuchDevice { .. }),
        ) = &done
    {
        // While it waited, it could neither grow nor be repaired on the other devices.
        tracing::warn!(store = store.record().name, %error, "a store cannot follow its volume, and stays where it is");
        done = take_step(pool, &owner, &store, Step::TakePlacement).await;
    }
    let mut known = pool.keeper().volume(owner.uuid());
    let delay = known.stores.of_step(step == Step::MoveBeside);
    match done {
        Ok(()) => delay.worked(),
        Err(error) => {
            tracing::warn!(store = store.record().name, ?step, %error, "a store cannot follow its volume yet");
            delay.failed(pool.clock().now());
        }
    }
}

async fn take_step<D: BlockDevice>(
    pool: &Pool<D>,
    owner: &Volume<D>,
    store: &Arc<Volume<D>>,
    step: Step,
) -> Result<(), PoolError> {
    let (wanted, record) = (owner.record(), store.record());
    match step {
        Step::Delete => snapshots::delete_unneeded(pool, owner, store).await,
        Step::DeleteIncomplete => transfers::delete_incomplete(pool, owner).await,
        Step::ForgetTransfer => {
            pool.change_settings(store, |record| {
                record.resume.transfer = None;
                Ok(())
            })
            .await
        }
        Step::Migrate | Step::MoveBeside => {
            let to = match step {
                Step::MoveBeside => open_devices_of(pool, &wanted).await?,
                _ => targets_of(&wanted, &record).to_vec(),
            };
            let devices = pool.device_view().await;
            let names = |uuids: &[Uuid]| uuids.iter().map(|uuid| devices.name(*uuid)).collect();
            let request = Migrate {
                to: names(&to),
                keys_to: names(&wanted.keys_placement),
                mirrors: Some(wanted.plexes.len()),
                ..Migrate::default()
            };
            jobs::migrate(pool, &record.name, request).await.map(drop)
        }
        Step::TakePlacement => {
            pool.change_settings(store, |record| {
                record.placement.clone_from(&wanted.placement);
                Ok(())
            })
            .await
        }
        Step::AddMirror => {
            if record.store_kind() == Some(StoreKind::Zeroing) {
                let own = open_devices_of(pool, &wanted).await?;
                let devices = pool.device_view().await;
                let on = Vec::from_iter(own.iter().map(|uuid| devices.name(*uuid)));
                match jobs::add_mirror(pool, &record.name, &on, None).await {
                    Ok(_) => return Ok(()),
                    // A copy elsewhere is better than none. It moves when there is room.
                    Err(error) => {
                        tracing::warn!(store = record.name, %error, "the new copy cannot lie on the volume's devices")
                    }
                }
            }
            jobs::add_mirror(pool, &record.name, &[], None)
                .await
                .map(drop)
        }
        Step::TakeChecksums => {
            block_checksums::set_of(pool, store, wanted.checksums.is_some()).await
        }
        Step::RemoveMirror => {
            // A volume is left with one copy only by an operator, who gives up the other copy of its store too.
            if wanted.plexes.len() > 1 {
                let absent =
                    Vec::from_iter(volume::damage::absent_copies(&record).map(|it| it.uuid));
                Box::pin(integrity::rescue(
                    pool,
                    store,
                    &absent,
                    &absent,
                    Dropping::Removed,
                ))
                .await?;
            }
            jobs::remove_plex(pool, &record.name, surplus(&wanted, &record))
                .await
                .map(drop)
        }
    }
}
