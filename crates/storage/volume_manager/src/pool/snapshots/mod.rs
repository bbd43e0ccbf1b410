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
mod shrink;
mod store;
mod subject;
mod transfer;

use std::sync::Arc;

use async_lock::MutexGuardArc;
use block::BlockDevice;

use super::{Pool, PoolError};
use crate::pool::parts::Snapshots;
use pool_config::{SnapshotRecord, VolumeRecord};
use volume::Volume;

pub use arrival::Arrival;
pub(super) use branches::NewBranches;
pub use clone::NewClone;
pub use create::{MAX_SNAPSHOTS, NewSnapshot};
pub use error::SnapshotError;
pub use incoming::IncomingChunk;
pub use keep::KeepSnapshot;
pub use store::SnapshotStatus;
#[cfg(test)]
pub(super) use store::StoreSizes;
pub(super) use store::StoreSizing;
pub(super) use transfer::TransferState;
pub use transfer::{TRANSFER_PATIENCE, TransferData};

/// The right to change which snapshots some volumes have.
struct SnapshotsChange<D> {
    /// Each once.
    volumes: Vec<Arc<Volume<D>>>,
    _turns: Vec<MutexGuardArc<()>>,
}

impl<D: BlockDevice> SnapshotsChange<D> {
    fn check_no_transfer(&self) -> Result<(), SnapshotError> {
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

impl<D: BlockDevice> Snapshots<'_, D> {
    /// A snapshot by name, with its volume.
    ///
    /// # Errors
    /// [`PoolError::NoSuchVolume`], [`SnapshotError::NoSuchSnapshot`].
    pub fn get(
        self,
        volume: &str,
        name: &str,
    ) -> Result<(Arc<Volume<D>>, SnapshotRecord), PoolError> {
        let volume = self.pool.own_volume(volume)?;
        let snapshot = named(&volume.record(), name)?.clone();
        Ok((volume, snapshot))
    }

    async fn change_snapshots(self, names: &[String]) -> Result<SnapshotsChange<D>, PoolError> {
        let uuids = names
            .iter()
            .map(|name| Ok((self.pool.own_volume(name)?.uuid(), name)));
        let uuids = uuids.collect::<Result<std::collections::BTreeMap<_, _>, PoolError>>()?;
        let turns = self
            .pool
            .keeper
            .lock_all_snapshots(uuids.keys().copied())
            .await;
        drop(self.pool.settled().await?);
        let now = uuids.into_iter().map(|(uuid, name)| {
            self.pool
                .volume_with(uuid)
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
    pub async fn rename(self, volumes: &[String], old: &str, new: &str) -> Result<(), PoolError> {
        crate::pool::check_name("snapshot", new)?;
        let change = self.change_snapshots(volumes).await?;
        let mut inner = self.pool.settled().await?;
        let edits = change.volumes.iter().map(|volume| {
            let is_receiving = volume.is_receiving();
            self.pool.edit(&inner, volume, |record| {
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
        self.pool.commit(&mut inner, edits, Vec::new()).await
    }

    /// Deletes the snapshot `name` of each volume, with one commit. The keeper frees their data afterwards, and deletes a store
    /// with its last snapshot. The source of a rollback is deleted only by `force`. That ends the rollback, with the data as it
    /// is. So is the source of a clone, whose unfilled part is zeroed then, and whose own snapshots are lost.
    /// The source of a view is never deleted.
    ///
    /// # Errors
    /// [`PoolError`]. No snapshot is deleted then.
    pub async fn delete(
        self,
        volumes: &[String],
        name: &str,
        force: bool,
    ) -> Result<(), PoolError> {
        let change = self.change_snapshots(volumes).await?;
        let mut inner = self.pool.settled().await?;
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
                .filter_map(|uuid| self.pool.volume_with(*uuid))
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
            self.pool.edit(&inner, volume, |record| {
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
            self.pool.edit(&inner, clone, |record| {
                record.lose_source();
                Ok(())
            })
        });
        let edits = edits.chain(others).collect::<Result<_, _>>()?;
        self.pool.commit(&mut inner, edits, Vec::new()).await?;
        drop(inner);
        for volume in &change.volumes {
            // The keeper tries again if this fails.
            if let Err(error) = self.delete_unused_store(volume).await {
                tracing::warn!(volume = volume.record().name, %error, "its snapshot store is not deleted yet");
            }
        }
        Ok(())
    }
}

impl<D: BlockDevice> Pool<D> {
    /// A volume by name, but no store: only the pool changes those.
    ///
    /// # Errors
    /// [`PoolError::NoSuchVolume`], [`SnapshotError::IsStore`], [`SnapshotError::IsSlab`].
    pub fn own_volume(&self, name: &str) -> Result<Arc<Volume<D>>, PoolError> {
        let volume = self.volume(name)?;
        match volume.is_store() {
            true if volume.key().is_slab() => Err(self.thin().is_slab_error(volume.lun())),
            true => Err(SnapshotError::IsStore { name: name.into() }.into()),
            false => Ok(volume),
        }
    }
}
