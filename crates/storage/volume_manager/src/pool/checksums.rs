//! The life of the store that has a mirror's [checksums](crate::volume::checksums). A comparison creates it. It is deleted when
//! the volume's shape changes, and whenever it cannot be used: the next comparison makes the checksums again.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use uuid::Uuid;

use super::{Pool, PoolError};
use crate::config::{StoreKind, VerifyRecord};
use crate::fresh_uuid::fresh_uuid;
use crate::volume::Volume;
use crate::volume::checksums::{Pin, store_bytes};
use crate::volume::regions::MAX_REGIONS;
use crate::volume::regions::copy::CHUNK_BYTES;

/// How long the keeper waits for a comparison that is writing checksums, before it looks again.
const TURN_PATIENCE: Duration = Duration::from_secs(5);

/// The setting of a volume that was not verified regularly so far. No store that is left over from earlier fits its epoch.
pub(super) fn new_verify(every_s: u64) -> VerifyRecord {
    VerifyRecord {
        every_s,
        last_ms: None,
        epoch: fresh_uuid().as_u64_pair().0 >> 16,
    }
}

impl<D: BlockDevice> Pool<D> {
    /// The store of a volume's checksums, if it can be used and was made for the volume as it is now.
    pub(super) fn fitting_checksums(&self, volume: &Volume<D>) -> Option<Arc<Volume<D>>> {
        let (store, shape) = (
            self.store_of(volume, StoreKind::Checksums)?,
            volume.record().summed_shape()?,
        );
        let fits = store
            .record()
            .store
            .as_ref()
            .is_some_and(|it| !it.went_back && it.summed.as_ref() == Some(&shape));
        (fits && store.fault().is_none()).then_some(store)
    }

    /// Whether the checksums of a volume need the keeper.
    pub(super) fn do_checksums_need_care(&self, volume: &Volume<D>) -> bool {
        match self.fitting_checksums(volume) {
            Some(store) => volume.are_checksums_behind(store.uuid()),
            None => {
                !volume.checksums().is_forgotten()
                    || self.store_of(volume, StoreKind::Checksums).is_some()
            }
        }
    }

    /// Records the checksums of dirty regions as void, or deletes a store that cannot be used. Then the regions can become clean.
    pub(super) async fn look_after_checksums(&self, volume: &Volume<D>) -> Result<(), PoolError> {
        match self
            .clock
            .at_most(TURN_PATIENCE, volume.checksums().turn.lock())
            .await
        {
            Some(_turn) => self.update_checksums(volume, &[]).await.map(drop),
            None => Ok(()),
        }
    }

    /// Returns the store, unless there is none any more. The caller has the turn.
    async fn update_checksums(
        &self,
        volume: &Volume<D>,
        new: &[(Pin<'_>, Vec<u32>)],
    ) -> Result<Option<Arc<Volume<D>>>, PoolError> {
        // Another opening of the volume has its own idea of the store.
        let is_current = || {
            self.volume_at(volume.lun())
                .is_some_and(|now| std::ptr::eq(&raw const *now, volume))
        };
        if !is_current() || volume.is_closed() {
            return Ok(None);
        }
        if let Some(store) = self.fitting_checksums(volume) {
            match volume.update_checksums(&store, new).await {
                Ok(()) if is_current() => return Ok(Some(store)),
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(volume = volume.record().name, %error, "its checksums cannot be used, and are dropped")
                }
            }
        }
        // A commit that failed may have created a store.
        drop(self.settled().await?);
        if let Some(store) = self.store_of(volume, StoreKind::Checksums) {
            self.delete(store.uuid(), &store.record().name).await?;
        }
        volume.checksums().forget();
        Ok(None)
    }

    /// The store for a comparison that begins, if the volume keeps checksums.
    pub(super) async fn open_checksums(
        &self,
        volume: &Volume<D>,
    ) -> Result<Option<Uuid>, PoolError> {
        if volume.record().summed_shape().is_none() {
            return Ok(None);
        }
        let _turn = volume.checksums().turn.lock().await;
        if let Some(store) = self.update_checksums(volume, &[]).await? {
            return Ok(Some(store.uuid()));
        }
        let store = self
            .create_store(
                volume,
                StoreKind::Checksums,
                CHUNK_BYTES as u32,
                &[store_bytes(volume.size_bytes())],
            )
            .await?;
        // If this fails, or a crash comes first, the store cannot be read and is deleted.
        store.format_bits(MAX_REGIONS).await?;
        Ok(self
            .update_checksums(volume, &[])
            .await?
            .map(|store| store.uuid()))
    }

    /// Stores checksums, unless the `store` that they were made for is gone.
    pub(super) async fn keep_checksums(
        &self,
        volume: &Volume<D>,
        store: Uuid,
        new: &[(Pin<'_>, Vec<u32>)],
    ) -> Result<(), PoolError> {
        let _turn = volume.checksums().turn.lock().await;
        if self
            .fitting_checksums(volume)
            .is_some_and(|now| now.uuid() == store)
        {
            self.update_checksums(volume, new).await?;
        }
        Ok(())
    }

    /// Records when a comparison of a volume that is verified regularly has ended.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn volume_verified(&self, name: &str, time_ms: i64) -> Result<(), PoolError> {
        self.set(name, |record| {
            record
                .verify
                .iter_mut()
                .for_each(|verify| verify.last_ms = Some(time_ms));
            Ok(())
        })
        .await
    }
}
