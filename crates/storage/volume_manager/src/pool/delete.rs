//! Deleting volumes.

use super::change::extents_of;
use super::zeroing::discard;
use super::{Pool, PoolError, SnapshotError};
use crate::config::Change;
use block::BlockDevice;
use uuid::Uuid;

impl<D: BlockDevice> Pool<D> {
    /// Deletes a volume, of any layout and whatever job it has. The caller has stopped serving it: later operations fail,
    /// those in flight are waited for, and the space is given back to the devices.
    ///
    /// # Errors
    /// [`PoolError`]. A failure to give space back is not one: it is zeroed before it is used again.
    pub async fn volume_delete(&self, name: &str) -> Result<(), PoolError> {
        let volume = self.own_volume(name)?;
        let _snapshots = self.keeper.snapshots_change(volume.uuid()).lock_arc().await;
        // A commit whose outcome is not known may have added one.
        drop(self.settled().await?);
        let count = self.volume(name)?.record().snapshots.len();
        if count > 0 {
            return Err(SnapshotError::VolumeHasSnapshots {
                volume: name.into(),
                count,
            }
            .into());
        }
        if let Some(store) = self.store_of(&volume) {
            self.delete(store.uuid(), &store.record().name).await?;
        }
        self.delete(volume.uuid(), name).await
    }

    /// Deletes a volume or a store.
    pub(super) async fn delete(&self, uuid: Uuid, name: &str) -> Result<(), PoolError> {
        let mut inner = self.settled().await?;
        let volume = self
            .volume_with(uuid)
            .ok_or_else(|| PoolError::NoSuchVolume { name: name.into() })?;
        let record = volume.record();
        let extents = extents_of(&record);
        let reserved = inner.space.hold(extents.clone());
        inner.commit(vec![Change::Remove(record.uuid)]).await?;
        self.update_volumes(|volumes| volumes.remove(record.lun));
        let usable = extents
            .into_iter()
            .filter(|extent| inner.is_usable(extent.device));
        let mut extents = inner.on_devices(usable);
        drop(inner);
        self.drain_deleted(&volume).await;
        if let Ok(region) = volume.private_region() {
            region.close().await;
        }
        // A write that was given up meanwhile could land after the discard. No space is taken from its device until it has ended.
        extents.retain(|(device, _)| device.abandoned() == 0);
        if let Err(error) = discard(&extents).await {
            tracing::warn!(volume = name, %error, "the space of a deleted volume could not be freed yet");
        }
        reserved.freed();
        self.room_has_grown();
        Ok(())
    }
}
