//! Importing and exporting a pool.
//!
//! **Handover.** A clean export marks the pool (`PoolRecord::handover`) after it has stopped serving. The import of a marked
//! pool is no power cycle, so registrations made without APTPL stay, although a reboot would drop them. The import first
//! durably stamps each private region that a reboot would change with the boot id of the new server. It then removes the mark,
//! and then serves the volumes.
//!
//! | crash | what is found |
//! | --- | --- |
//! | at export, before the mark | a pool that was not exported: the next open is a restart like any other |
//! | at export, after the mark | an exported pool; volumes were not served since the mark |
//! | at import, while stamping | the mark: the next import stamps all again, whatever boot they have |
//! | at import, when the mark cannot be removed | no volume is served until a commit has removed it (`Inner::commit`) |
//! | at import, after the mark is removed | an open pool whose private regions are of this boot |
//!
//! Jobs do not block an export. They are in the records, and continue after the import. A private region that could not be
//! opened at import is not stamped, so its next opening counts as a reboot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_config::Change;
use pool_device::device::Device;
use uuid::Uuid;

use super::devices::PATIENCE;
use super::open::Volumes;
use super::{DeviceSource, Pool, PoolError, thin};

/// How often devices with operations in flight are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl<D: BlockDevice> Pool<D> {
    /// Opens the pool on `devices` in this object, which must be empty. Volumes, grants and keys all come from the devices. The
    /// checks are those of [`Pool::open`].
    ///
    /// # Errors
    /// [`PoolError::NotEmpty`]; as for [`Pool::open`]. The pool is empty then.
    pub async fn import(&self, devices: Vec<DeviceSource<D>>) -> Result<(), PoolError> {
        self.import_with(devices, Volumes::Now).await
    }

    pub(super) async fn import_with(
        &self,
        devices: Vec<DeviceSource<D>>,
        when: Volumes,
    ) -> Result<(), PoolError> {
        let mut inner = self.inner.lock().await;
        if let Some(store) = &inner.config {
            return Err(PoolError::NotEmpty {
                devices: store.config().devices.len(),
            });
        }
        if !inner.joining.is_empty() {
            return Err(PoolError::NotEmpty {
                devices: inner.joining.len(),
            });
        }
        // Tasks that ended after the last export may have left state of the old pool.
        self.keeper.forget_pool();
        self.engine.jobs().iter().for_each(job_engine::Job::leave);
        self.assemble(&mut inner, devices, when).await?;
        // `Pool::close` was called before the last export.
        self.resume();
        Ok(())
    }

    /// Cleanly stops using the pool, so that it can be imported elsewhere. The caller has stopped serving its volumes, and has
    /// stopped the keeper (`Pool::close`). Afterwards this object is empty and has closed its devices.
    ///
    /// # Errors
    /// [`PoolError`]. Nothing was closed, and the pool is as before.
    pub async fn export(&self) -> Result<(), PoolError> {
        // Without the lock: a flush may wait for a plex to be detached, which is a commit.
        let volumes = self.volumes_and_stores();
        let served = volumes.iter().filter(|volume| volume.fault().is_none());
        let flushes = served.map(|volume| boxed(volume.flush_in_time(PATIENCE)));
        for flushed in join_all(flushes).await {
            flushed?;
        }
        let mut inner = self.settled().await?;
        if !inner.making.is_empty() || !inner.joining.is_empty() {
            return Err(PoolError::UnderWay {
                what: "volumes or devices are being added to the pool".into(),
            });
        }
        let mut pool = inner.config()?.pool.clone();
        pool.handover = true;
        if let Err(error) = inner.commit(vec![Change::Pool(pool)]).await {
            // The pool stays in use. If the mark was committed after all, settling removes it.
            self.settle(&mut inner).await?;
            return Err(error);
        }
        let volumes = self.volumes_and_stores();
        let closes = volumes.iter().map(|volume| {
            boxed(async move {
                let close = async {
                    volume.close().await;
                    if let Ok(region) = volume.private_region() {
                        region.close().await;
                    }
                };
                self.clock.at_most(PATIENCE, close).await.is_some()
            })
        });
        let stuck = join_all(closes)
            .await
            .iter()
            .filter(|ended| !**ended)
            .count();
        if stuck > 0 {
            tracing::warn!(volumes = stuck, "operations are still in flight");
        }
        if stuck == 0 {
            let devices: Vec<_> = inner.devices.values().cloned().collect();
            self.life.give_up(inner.config()?.pool.uuid, &devices).await;
        }
        self.update_volumes(|volumes| *volumes = Default::default());
        self.keeper.forget_pool();
        thin::forget_pool(self);
        let devices = std::mem::take(&mut *inner).devices;
        for device in devices.values() {
            // A task of the keeper or a grow may still hold the device, and must start nothing more on it.
            device.fail("its pool was exported");
        }
        if self
            .clock
            .at_most(PATIENCE, released(&devices))
            .await
            .is_none()
        {
            tracing::warn!("operations are still in flight on devices of the exported pool");
        }
        Ok(())
    }
}

/// Waits until nothing is in flight on devices, and closes them.
async fn released<D: BlockDevice>(devices: &BTreeMap<Uuid, Arc<Device<D>>>) {
    for device in devices.values() {
        while device.release().is_err() {
            device.clock().sleep(POLL_INTERVAL).await;
        }
    }
}
