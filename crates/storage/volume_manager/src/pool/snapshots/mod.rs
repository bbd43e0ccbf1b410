//! Taking and deleting snapshots, rolling volumes back, creating clones and views, and receiving images.
//!
//! These changes of a volume take turns. The keeper does the rest: it saves old data, grows the stores, gives up snapshots that
//! cannot be kept, and writes old data back ([`super::keeper`]). A thin volume needs none of that, because its snapshots, clones
//! and rollbacks are only records.

mod arrival;
mod branches;
mod clone;
mod create;
mod error;
mod holes;
mod incoming;
mod keep;
mod rollback;
mod room;
mod store;
mod subject;

use std::sync::Arc;

use async_lock::MutexGuardArc;
use block::BlockDevice;
use pool_config::{SnapshotRecord, SnapshotState, VolumeRecord};
use pool_model::PoolEvent;
use volume::Volume;

use super::{Pool, PoolError, thin};

pub use arrival::Arrival;
pub(super) use arrival::free_arrival;
pub use branches::sharing_clones;
pub use clone::{NewClone, create_clone, thin_copies};
pub use create::{MAX_SNAPSHOTS, NewSnapshot, create};
pub(super) use create::{create_with, hold_writes, prepare, take_snapshots};
pub use error::SnapshotError;
pub use incoming::{IncomingChunk, admit_incoming};
pub use keep::{KeepSnapshot, check_deletion, keep};
pub use rollback::{check_rollback, check_saved_data, end_rollback, roll_back, rollback_job};
pub use room::allocate_store;
#[cfg(feature = "simulation")]
pub use store::StoreSizes;
pub use store::{
    SnapshotStatus, delete_unneeded, earmark, exist, grow_store, shrink_store, status, wanted_end,
    wanted_growth,
};
pub(super) use store::{StoreSizing, can_shrink, sizes};
pub(super) use subject::Subject;

/// The right to change which snapshots some volumes have.
pub(super) struct SnapshotsChange<D> {
    /// Each once.
    pub(super) volumes: Vec<Arc<Volume<D>>>,
    _turns: Vec<MutexGuardArc<()>>,
}

impl<D: BlockDevice> SnapshotsChange<D> {
    pub(super) fn check_no_transfer(&self) -> Result<(), SnapshotError> {
        match self.volumes.iter().find(|volume| volume.is_receiving()) {
            Some(volume) => Err(SnapshotError::Receiving {
                volume: volume.record().name.clone(),
            }),
            None => Ok(()),
        }
    }
}

fn is_among<D: BlockDevice>(volumes: &[Arc<Volume<D>>], volume: &Volume<D>) -> bool {
    volumes.iter().any(|other| other.uuid() == volume.uuid())
}

fn named<'a>(record: &'a VolumeRecord, name: &str) -> Result<&'a SnapshotRecord, SnapshotError> {
    record
        .snapshot(name)
        .ok_or_else(|| SnapshotError::NoSuchSnapshot {
            volume: record.name.clone(),
            name: name.into(),
        })
}

/// A snapshot by name, with its volume.
///
/// # Errors
/// [`PoolError::NoSuchVolume`], [`SnapshotError::NoSuchSnapshot`].
pub fn get<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    name: &str,
) -> Result<(Arc<Volume<D>>, SnapshotRecord), PoolError> {
    let volume = pool.own_volume(volume)?;
    let snapshot = named(&volume.record(), name)?.clone();
    Ok((volume, snapshot))
}

pub(super) async fn change_snapshots<D: BlockDevice>(
    pool: &Pool<D>,
    names: &[String],
) -> Result<SnapshotsChange<D>, PoolError> {
    let uuids = names
        .iter()
        .map(|name| Ok((pool.own_volume(name)?.uuid(), name)));
    let uuids = uuids.collect::<Result<std::collections::BTreeMap<_, _>, PoolError>>()?;
    let turns = pool.keeper.lock_all_snapshots(uuids.keys().copied()).await;
    drop(pool.settled().await?);
    let now = uuids.into_iter().map(|(uuid, name)| {
        pool.volume_with(uuid)
            .ok_or_else(|| PoolError::NoSuchVolume { name: name.clone() })
    });
    let mut volumes = now.collect::<Result<Vec<_>, _>>()?;
    volumes.sort_by_key(|volume| volume.lun());
    match volumes.is_empty() {
        true => Err(SnapshotError::NoVolumes.into()),
        false => Ok(SnapshotsChange {
            volumes,
            _turns: turns,
        }),
    }
}

/// Renames the snapshot `old` of each volume, with one commit.
///
/// # Errors
/// [`PoolError`]. No snapshot is renamed then.
pub async fn rename<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[String],
    old: &str,
    new: &str,
) -> Result<(), PoolError> {
    super::check_name("snapshot", new)?;
    let change = change_snapshots(pool, volumes).await?;
    let mut inner = pool.settled().await?;
    let edits = change.volumes.iter().map(|volume| {
        let is_receiving = volume.is_receiving();
        pool.edit(&inner, volume, |record| {
            let (uuid, volume) = (named(record, old)?.uuid, record.name.clone());
            // The image ends as a snapshot, whose name must stay free.
            if is_receiving {
                return Err(SnapshotError::Receiving { volume }.into());
            }
            if record.snapshot(new).is_some() {
                return Err(SnapshotError::NameTaken {
                    volume,
                    name: new.into(),
                }
                .into());
            }
            for snapshot in record.snapshots.iter_mut().filter(|it| it.uuid == uuid) {
                new.clone_into(&mut snapshot.name);
            }
            Ok(())
        })
    });
    let edits = edits.collect::<Result<_, _>>()?;
    pool.commit(&mut inner, edits, Vec::new()).await
}

/// Deletes the snapshot `name` of each volume, with one commit. The keeper frees their data afterwards, and deletes a store
/// with its last snapshot. The source of a rollback is deleted only by `force`. That ends the rollback, with the data as it
/// is. So is the source of a clone, whose unfilled part is zeroed then, and whose own snapshots are lost.
/// The source of a view is never deleted.
///
/// # Errors
/// [`PoolError`]. No snapshot is deleted then.
pub async fn delete<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[String],
    name: &str,
    force: bool,
) -> Result<(), PoolError> {
    let change = change_snapshots(pool, volumes).await?;
    let mut inner = pool.settled().await?;
    let mut orphans = Vec::new();
    for volume in &change.volumes {
        let record = volume.record();
        let snapshot = named(&record, name)?;
        if record.restoring == Some(snapshot.uuid) && volume.is_receiving() {
            return Err(SnapshotError::Receiving {
                volume: record.name.clone(),
            }
            .into());
        }
        for reader in snapshot
            .readers
            .keys()
            .filter_map(|uuid| pool.volume_with(*uuid))
        {
            let (snapshot, own) = (format!("{}@{name}", record.name), reader.record());
            match (own.is_view(), force) {
                (true, _) => {
                    return Err(SnapshotError::HasView {
                        snapshot,
                        view: own.name.clone(),
                    }
                    .into());
                }
                (false, false) => {
                    return Err(SnapshotError::HasClone {
                        snapshot,
                        clone: own.name.clone(),
                    }
                    .into());
                }
                (false, true) => {
                    SnapshotError::check_unprotected(&own)?;
                    orphans.push(reader);
                }
            }
        }
    }
    let edits = change.volumes.iter().map(|volume| {
        pool.edit(&inner, volume, |record| {
            let snapshot = named(record, name)?.clone();
            if record.restoring == Some(snapshot.uuid) {
                if !force {
                    let volume = record.name.clone();
                    return Err(SnapshotError::IsSource { volume }.into());
                }
                record.set_restoring(None);
            }
            record.snapshots.retain(|other| other.uuid != snapshot.uuid);
            if is_among(&orphans, volume) {
                record.lose_source();
            }
            Ok(())
        })
    });
    // A commit has one edit for each volume, and a clone may be among the volumes that have the snapshot.
    let others = orphans
        .iter()
        .filter(|clone| !is_among(&change.volumes, clone));
    let others = others.map(|clone| {
        pool.edit(&inner, clone, |record| {
            record.lose_source();
            Ok(())
        })
    });
    let edits = edits.chain(others).collect::<Result<_, _>>()?;
    pool.commit(&mut inner, edits, Vec::new()).await?;
    drop(inner);
    for volume in &change.volumes {
        // The keeper deletes a store that hangs, and tries again if this fails.
        if store::is_busy(pool, volume).await {
            continue;
        }
        if let Err(error) = store::delete_unused_store(pool, volume).await {
            tracing::warn!(volume = volume.record().name, %error, "its snapshot store is not deleted yet");
        }
    }
    Ok(())
}

impl<D: BlockDevice> Pool<D> {
    /// A volume by name, but no store: only the pool changes those.
    ///
    /// # Errors
    /// [`PoolError::NoSuchVolume`], [`SnapshotError::IsStore`], [`SnapshotError::IsSlab`].
    pub fn own_volume(&self, name: &str) -> Result<Arc<Volume<D>>, PoolError> {
        let volume = self.volume(name)?;
        match volume.is_store() {
            true if volume.key().is_slab() => Err(thin::is_slab_error(self, volume.lun())),
            true => Err(SnapshotError::IsStore { name: name.into() }.into()),
            false => Ok(volume),
        }
    }
}

/// Commits the loss of the snapshots whose generation `is_lost`, and records an event for each.
pub async fn record_loss<D: BlockDevice>(
    pool: &Pool<D>,
    owner: &Arc<Volume<D>>,
    state: SnapshotState,
    detail: &str,
    is_lost: impl Fn(u32) -> bool,
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let mut names = Vec::new();
    let edit = pool.edit(&inner, owner, |record| {
        for snapshot in record
            .snapshots
            .iter_mut()
            .filter(|it| it.is_good() && is_lost(it.generation))
        {
            snapshot.state = state;
            names.push(snapshot.name.clone());
        }
        Ok(())
    })?;
    pool.commit(&mut inner, vec![edit], Vec::new()).await?;
    owner
        .snapshots()
        .change(|state| state.pending.take_if(|pending| is_lost(pending.generation)));
    for snapshot in names {
        pool.keeper.record_event(PoolEvent::SnapshotLost {
            volume: owner.record().name.clone(),
            snapshot,
            reason: format!("{}: {detail}", state.loss().unwrap_or_default()),
        });
    }
    pool.keeper.wake();
    Ok(())
}
