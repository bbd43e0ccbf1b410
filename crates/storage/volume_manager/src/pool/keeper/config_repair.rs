//! Repairing stale copies of the configuration when their devices work.

use std::sync::Arc;

use uuid::Uuid;

use super::PoolEvent;
use crate::pool::Inner;
use crate::pool::parts::ConfigCopies;
use block::BlockDevice;
use page_store::{Replica, ReplicaHealth};
use pool_device::device::Device;

impl<D: BlockDevice> ConfigCopies<'_, D> {
    /// Repairs every copy of the configuration that can be repaired now.
    pub(super) async fn repair(self) {
        loop {
            let snapshot = self.pool.device_view().await;
            let mut inner = self.pool.inner.lock().await;
            let Some((device, absent)) = self.stale_config_copy(&inner) else {
                return;
            };
            drop(inner);
            let now = self.pool.clock.now();
            // The label gives the location of the copy. It is read without the lock.
            let replica = if absent {
                Self::config_place(&device).await
            } else {
                None
            };
            inner = self.pool.inner.lock().await;
            let repaired = match (&mut inner.config, replica) {
                (Some(config), Some(replica)) => config.rejoin(replica).await.is_ok(),
                (Some(config), None) if !absent => config.repair(device.uuid()).await.is_ok(),
                _ => false,
            };
            drop(inner);
            if !repaired {
                self.pool.keeper.device(device.uuid()).config.failed(now);
            } else {
                self.pool.keeper.device(device.uuid()).config.worked();
                self.pool.upkeep().note_config_committed();
                self.pool
                    .keeper
                    .record_event(PoolEvent::ConfigReplicaRepaired {
                        device: snapshot.name(device.uuid()),
                    });
            }
        }
    }

    /// A working device with a stale copy, and whether the page store lacks the location of that copy.
    fn stale_config_copy(self, inner: &Inner<D>) -> Option<(Arc<Device<D>>, bool)> {
        let config = inner.config.as_ref()?;
        if config.is_unsettled() {
            return None;
        }
        config.health().into_iter().find_map(|info| {
            if info.health == ReplicaHealth::Current {
                return None;
            }
            Some((
                self.device_fit_for_config(inner, info.uuid)?,
                info.device.is_none(),
            ))
        })
    }

    /// The device, when a copy of the configuration may be written to it now.
    pub(super) fn device_fit_for_config(
        self,
        inner: &Inner<D>,
        uuid: Uuid,
    ) -> Option<Arc<Device<D>>> {
        let record = inner.config().ok()?.devices.get(&uuid)?;
        let device = inner.devices.get(&uuid)?;
        let known = self.pool.keeper.device(uuid);
        (record.failed.is_none()
            && device.is_online()
            && device.abandoned() == 0
            && !known.trouble.hangs()
            && known.config.is_over(self.pool.clock.now()))
        .then(|| device.clone())
    }

    /// Reads the location of a device's copy of the configuration from its label.
    pub(super) async fn config_place(device: &Arc<Device<D>>) -> Option<Replica<D>> {
        let label = pool_device::device::read_label(device).await.ok()?;
        Some(Replica {
            uuid: device.uuid(),
            device: device.clone(),
            offset_bytes: label.areas.config_offset_bytes,
            length_bytes: label.areas.config_length_bytes,
        })
    }
}
