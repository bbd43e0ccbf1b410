//! Deleting volumes.

use std::sync::Arc;

use block::BlockDevice;
use job_engine::Outcome;
use pool_config::{Change, VolumeRecord};
use uuid::Uuid;
use volume::Volume;

use super::change::{Edit, extents_of};
use super::zeroing::discard;
use super::{Inner, Pool, PoolError, filling, snapshots};

impl<D: BlockDevice> Pool<D> {
    /// Deletes a volume, whatever its layout and job. The caller has stopped serving it. New operations fail, those in flight
    /// are waited for, and the space is discarded on the devices.
    ///
    /// # Errors
    /// [`PoolError`]. A failed discard is no error, because space is zeroed before it is reused.
    pub async fn volume_delete(&self, name: &str) -> Result<(), PoolError> {
        self.volume_delete_with(name, false).await
    }

    /// [`Pool::volume_delete`]. With `snapshots`, the same commit deletes the volume's snapshots.
    ///
    /// # Errors
    /// [`PoolError`], also if a snapshot is held, or a view or an unfilled clone reads it.
    pub async fn volume_delete_with(&self, name: &str, snapshots: bool) -> Result<(), PoolError> {
        let uuid = self.own_volume(name)?.uuid();
        let _snapshots = self.keeper.lock_snapshots(uuid).await;
        self.delete_with(uuid, name, snapshots).await
    }

    /// The change that frees the snapshot which a clone or a view reads from.
    pub(super) fn release_source(
        &self,
        inner: &Inner<D>,
        reader: &VolumeRecord,
    ) -> Result<Option<Edit<D>>, PoolError> {
        let source = reader
            .origin
            .as_ref()
            .and_then(|origin| self.volume_with(origin.source?.volume));
        let release = |record: &mut VolumeRecord| {
            record
                .snapshots
                .iter_mut()
                .for_each(|snapshot| snapshot.readers.retain(|uuid, _| *uuid != reader.uuid));
            Ok(())
        };
        source
            .map(|source| self.edit(inner, &source, release))
            .transpose()
    }

    /// Deletes a store, or a volume with its stores, with one commit.
    pub(super) async fn delete(&self, uuid: Uuid, name: &str) -> Result<(), PoolError> {
        self.delete_with(uuid, name, false).await
    }

    async fn delete_with(&self, uuid: Uuid, name: &str, snapshots: bool) -> Result<(), PoolError> {
        let mut inner = self.settled().await?;
        let volume = self
            .volume_with(uuid)
            .ok_or_else(|| PoolError::NoSuchVolume { name: name.into() })?;
        let record = volume.record();
        snapshots::check_deletion(self, &record, snapshots)?;
        let edits = Vec::from_iter(self.release_source(&inner, &record)?);
        let doomed: Vec<Arc<Volume<D>>> = [vec![volume.clone()], self.stores_of(&volume)].concat();
        let extents: Vec<_> = doomed
            .iter()
            .flat_map(|volume| extents_of(&volume.record()))
            .collect();
        let reserved = inner.space.hold(extents.clone());
        let jobs = self.engine.jobs_of(uuid);
        self.commit(
            &mut inner,
            edits,
            doomed
                .iter()
                .map(|volume| Change::Remove(volume.uuid()))
                .collect(),
        )
        .await?;
        self.update_volumes(|volumes| {
            doomed
                .iter()
                .for_each(|volume| volumes.remove(volume.key()))
        });
        let usable = extents
            .into_iter()
            .filter(|extent| inner.is_usable(extent.device));
        let mut extents = inner.on_devices(usable);
        drop(inner);
        filling::forget(self, &record);
        if !volume.is_store() {
            jobs.iter().for_each(|job| job.end(Outcome::VolumeDeleted));
        }
        for volume in &doomed {
            self.drain_deleted(volume).await;
            if let Ok(region) = volume.private_region() {
                region.close().await;
            }
        }
        if self.contradictions.load().check(uuid).is_err() {
            // Its extents may hold the data of others. Dropping `reserved` frees only what no record has.
            return Ok(());
        }
        // An abandoned write could land after the discard. Nothing is allocated on its device until it has ended.
        extents.retain(|(device, _)| device.abandoned() == 0);
        if let Err(error) = discard(&extents).await {
            tracing::warn!(volume = name, %error, "the space of a deleted volume could not be freed yet");
        }
        reserved.freed();
        self.room_has_grown();
        Ok(())
    }
}
