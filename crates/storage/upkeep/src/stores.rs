//! What the keeper does for the stores of a volume. It runs a saver for each volume that has snapshots, and a filler for each
//! volume with an origin. It starts rollbacks. It also undoes a transfer of data into a volume, if that transfer has ended before
//! it was complete.
//!
//! A store follows its volume. It gets the same number of copies, in the volume's servers and on the devices that the volume may
//! use. It gets checksums if the volume has them. The store changes by a job of its own, after the volume's job has ended. So a
//! crash between the two jobs loses nothing, and a cancelled job of the volume does not affect the store.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use job_engine::Tasks;
use pool_config::{Plex, StoreKind, VolumeRecord};
use uuid::Uuid;
use volume::Volume;
use volume_manager::pool::integrity::{self, Dropping};
use volume_manager::pool::jobs::{self, JobError, Migrate, WhichPlex};
use volume_manager::pool::keeper::DeviceView;
use volume_manager::pool::servers::Computers;
use volume_manager::pool::transfers::{self, TransferState};
use volume_manager::pool::{block_checksums, maps, snapshots};
use volume_manager::{Pool, PoolError};

use crate::copier::Work;
use crate::task::Key;
use crate::{attach, filler, rollback, saver};

/// Starts the tasks that the stores of a volume need. `volume` is either that volume or one of its stores. Returns true if
/// nothing more is needed until the volume or a store changes.
pub(super) fn scan<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    computers: &Computers,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> bool {
    let owner = match pool.owner_of(volume) {
        Some(owner) => {
            // `volume` is a store, and may have been reopened or have other copies now. Wake the saver and the filler of the
            // volume that owns it, so that they notice.
            owner.wake_layers();
            owner
        }
        None => volume.clone(),
    };
    let (uuid, is_open) = (owner.uuid(), !owner.is_closed());
    // Get the state of a transfer into the volume before reading the volume's record. A transfer that completes updates the
    // record before its state. In the opposite order, a completed transfer could look like one that ended early.
    let transfer = transfers::watch(pool, &owner, now);
    let is_receiving = transfer != TransferState::None;
    snapshots::rollback_job(pool, &owner);
    let record = owner.record();
    let needs_store = owner.snapshots().look(|state| state.needs_store());
    start_layers(pool, tasks, &owner);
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
        // Moving a store to its volume's servers or devices comes last, because it may wait long for free space.
        .or_else(|| {
            let mut stores = pool.stores_of(&owner).into_iter();
            let store = stores.find(|store| is_in_other_server(computers, &owner, store))?;
            Some((store, Step::AddBeside))
        })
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
        .of_step(step.is_move())
        .is_over(now)
    {
        tasks.start(Key::Store(uuid), adjust_store(pool, owner, store, step));
    }
    false
}

/// Starts the saver and the filler of a volume, for which its guests may wait.
pub(super) fn start_layers<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
) {
    if volume.is_closed() {
        return;
    }
    if volume.snapshots().look(|state| state.needs_store()) {
        tasks.start(Key::Save(volume.uuid()), saver::run(pool, volume.clone()));
    }
    if volume.record().origin.is_some() {
        tasks.start(Key::Fill(volume.uuid()), filler::run(pool, volume.clone()));
    }
}

/// What is to be done with a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The volume no longer needs the store.
    Delete,
    /// The volume was being created by a transfer of data that ended early. Delete the volume with its stores.
    DeleteIncomplete,
    /// A transfer into the volume was abandoned. Remove its resume position from the volume's record, so that the transfer can be
    /// undone.
    ForgetTransfer,
    /// The store is on a device that the volume may not use, or has left.
    Migrate,
    /// The store's list of allowed devices differs from the volume's, but no data has to move.
    TakePlacement,
    AddMirror,
    RemoveMirror,
    /// Either the store or the volume has checksums, but not both.
    TakeChecksums,
    /// The store with the map of zeroed chunks lies on a device that has none of the volume's data. Move it to the volume's
    /// devices.
    MoveBeside,
    /// The store is in another server than the volume. It gets a copy in the volume's server, and [`Step::RemoveMirror`] follows.
    AddBeside,
}

impl Step {
    fn is_move(self) -> bool {
        matches!(self, Step::MoveBeside | Step::AddBeside)
    }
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

/// The devices that a store should be on. An empty list means any device.
///
/// A *placement* is the list of devices that a volume may use. A store normally takes the placement of its volume. When a volume
/// without a placement moves, the target devices are recorded as the placement of its store instead.
fn targets_of<'a>(owner: &'a VolumeRecord, store: &'a VolumeRecord) -> &'a [Uuid] {
    match owner.placement.is_empty() {
        true => &store.placement,
        false => &owner.placement,
    }
}

/// Whether a store may move to its volume's devices or servers now.
fn may_move<D: BlockDevice>(owner: &Volume<D>, store: &Volume<D>) -> bool {
    let is_served = owner.fault().is_none() && store.fault().is_none();
    let (owner, store) = (owner.record(), store.record());
    // Both the volume and the store must have no job and no detached copy. Otherwise a job or a repair may still change their
    // devices.
    let is_settled =
        |record: &VolumeRecord| record.job.is_none() && record.plexes.iter().all(Plex::is_attached);
    // Do not move a store whose disk may have been reverted to an older state. The pool assumes that a map on the same disk as
    // its volume was reverted together with the volume's data. That would be wrong for a map that moved there after the revert.
    let is_trusted = store.store.as_ref().is_some_and(|it| !it.went_back);
    is_served && is_trusted && is_settled(&owner) && is_settled(&store)
}

/// Whether a store has to move to its volume's servers, so that the volume does not depend on any other server.
fn is_in_other_server<D: BlockDevice>(
    computers: &Computers,
    owner: &Volume<D>,
    store: &Volume<D>,
) -> bool {
    let (own, theirs) = (owner.record(), store.record());
    // Leave out the store with the map of zeroed chunks. It must be on the volume's devices, not just in its servers, and
    // `has_strayed` checks that.
    theirs.store_kind() != Some(StoreKind::Zeroing)
        && may_move(owner, store)
        && !computers.apart(&own, &theirs).is_empty()
        && !computers.apart(&theirs, &own).is_empty()
}

/// Whether the map of the zeroed chunks has to move to its volume's devices, so that the volume does not depend on any other
/// device.
fn has_strayed<D: BlockDevice>(owner: &Volume<D>, map: &Volume<D>) -> bool {
    let record = owner.record();
    may_move(owner, map)
        && record.zeroing().is_some_and(|origin| !origin.went_back)
        && map
            .record()
            .plexes
            .iter()
            .any(|plex| !is_beside(plex, &record))
        && !own_devices(&record).is_empty()
}

/// Whether a store of a volume is being resynchronized, or is about to be. The volume's resync waits until its stores are
/// current. So a server that has a current copy of the volume also has the stores that writes need. A store's resync that is
/// paused or has stalled does not count.
pub(super) fn are_resyncing<D: BlockDevice>(
    pool: &Pool<D>,
    view: &DeviceView<D>,
    owner: &Volume<D>,
    now: Duration,
) -> bool {
    let stores = pool.stores_of(owner);
    stores
        .iter()
        .filter(|it| it.fault().is_none())
        .any(|store| {
            let record = store.record();
            let is_returning = |plex: &Plex| {
                !plex.is_attached()
                    && attach::is_ready(pool, view, plex)
                    && pool
                        .keeper()
                        .volume(record.uuid)
                        .plexes
                        .is_attach_due(plex.uuid, now)
            };
            let is_behind =
                Work::of(store, &record).has_resync() || record.plexes.iter().any(is_returning);
            let copying = &pool.keeper().volume(record.uuid).copying;
            is_behind && copying.stall().is_none() && !copying.resync_settings().paused
        })
}

/// The devices of a volume's attached copies. Devices outside the volume's placement are left out, because a store that moved
/// there would have to move again.
fn own_devices(owner: &VolumeRecord) -> Vec<Uuid> {
    let attached = owner.plexes.iter().filter(|plex| plex.is_attached());
    let mut devices = Vec::from_iter(attached.flat_map(Plex::extents).map(|it| it.device));
    devices.retain(|device| owner.placement.is_empty() || owner.placement.contains(device));
    devices.sort_unstable();
    devices.dedup();
    devices
}

/// Whether a copy of a store lies only on devices that also have an attached copy of its volume. Those devices work, so if such a
/// copy is detached, it will soon be attached again.
fn is_beside(plex: &Plex, owner: &VolumeRecord) -> bool {
    plex.extents().all(|extent| {
        owner
            .plexes
            .iter()
            .any(|own| own.is_attached() && own.is_on(extent.device))
    })
}

/// Chooses the copy of a store to remove. It prefers a detached copy, then one in a server without a copy of the volume, and then
/// one on a device that the volume does not use.
fn surplus(computers: &Computers, owner: &VolumeRecord, store: &VolumeRecord) -> WhichPlex {
    let apart = computers.apart(store, owner);
    let plexes = store.plexes.iter().enumerate().rev();
    let least = plexes.min_by_key(|(_, plex)| {
        (
            plex.is_attached(),
            !apart.contains(plex),
            is_beside(plex, owner),
        )
    });
    least.map_or(WhichPlex::Any, |(position, _)| {
        WhichPlex::Position(position)
    })
}

/// The [`own_devices`] of a volume that accept new data. A device that is being evacuated does not.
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
        && let Err(error) = &done
        && match error {
            // None of the target devices is in a server of the volume.
            PoolError::Job(JobError::Nothing { .. }) => true,
            PoolError::NoSpace { .. }
            | PoolError::TooFewDevices { .. }
            | PoolError::DeviceUnusable { .. }
            | PoolError::NoSuchDevice { .. } => owner.record().placement.is_empty(),
            _ => false,
        }
    {
        // Give up moving the store, and give it the volume's list of allowed devices. While it is restricted to target devices
        // that it cannot move to, it can neither grow nor be repaired on the other devices.
        tracing::warn!(store = store.record().name, %error, "a store cannot follow its volume, and stays where it is");
        done = take_step(pool, &owner, &store, Step::TakePlacement).await;
    }
    let mut known = pool.keeper().volume(owner.uuid());
    let delay = known.stores.of_step(step.is_move());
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
    let view = pool.device_view().await;
    let names = |uuids: &[Uuid]| Vec::from_iter(uuids.iter().map(|uuid| view.name(*uuid)));
    let (computers, wanted, record) = (&view.computers, owner.record(), store.record());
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
                _ => {
                    let targets = targets_of(&wanted, &record).to_vec();
                    computers.beside(&wanted.plexes, targets)
                }
            };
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
        Step::AddMirror | Step::AddBeside => {
            let lacking = computers.apart(&wanted, &record);
            let (own, mut on) = (open_devices_of(pool, &wanted).await?, Vec::new());
            if !lacking.is_empty() {
                let allowed = pool.lock().await.data_devices(&wanted.placement)?;
                on = computers.beside(lacking, allowed);
                // Fail if the volume's server has no usable disk. Passing an empty list to `add_mirror` would let it choose a
                // disk in any server.
                if on.is_empty() {
                    let problem = "no disk in the server of its volume takes new data".into();
                    return Err(PoolError::Computers { problem });
                }
            }
            let prefers_own = record.store_kind() == Some(StoreKind::Zeroing) || !on.is_empty();
            if prefers_own && !own.is_empty() {
                match jobs::add_mirror(pool, &record.name, &names(&own), None).await {
                    Ok(_) => return Ok(()),
                    // Fall through, and try the other allowed disks. A copy there is better than none.
                    Err(error) => {
                        tracing::warn!(store = record.name, %error, "the new copy cannot lie on the volume's devices")
                    }
                }
            }
            jobs::add_mirror(pool, &record.name, &names(&on), None)
                .await
                .map(drop)
        }
        Step::TakeChecksums => {
            block_checksums::set_of(pool, store, wanted.checksums.is_some()).await
        }
        Step::RemoveMirror => {
            // Before removing a copy, repair the store's damaged blocks, because a detached copy may have their only intact
            // version. Skip that if the volume has only one copy left. Only an operator can have removed the volume's other copy,
            // and that decision covers the store's other copy too.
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
            jobs::remove_plex(pool, &record.name, surplus(computers, &wanted, &record))
                .await
                .map(drop)
        }
    }
}
