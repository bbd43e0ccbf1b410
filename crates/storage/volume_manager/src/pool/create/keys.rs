//! Making the keys of a new volume.
//!
//! A witness or another device may get a copy of the keys, and none of the data. If that copy cannot be made, the volume is
//! placed again as if the device were absent. A guest's write may be waiting for a new slab, so that must not take long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use futures_lite::future::{or, pending};
use page_store::{Replica, StoreError};
use pool_config::VolumeRecord;
use pool_device::device::Device;
use pool_device::error::VolumeError;
use private_region::{PrivateRegion, PrivateRegionError};
use uuid::Uuid;

use crate::pool::zeroing::zero;
use crate::pool::{Inner, PoolError};

/// How long a device that gets only the keys of a slab or another store may take to erase their place.
const STORE_PATIENCE: Duration = Duration::from_secs(3);
/// The same for a volume. No guest waits for that, so a busy disk gets more time.
const VOLUME_PATIENCE: Duration = Duration::from_secs(20);

/// A device on which the keys of a new volume could not be made.
#[derive(Clone, Debug)]
pub struct RefusedKeys {
    pub(super) device: Uuid,
    /// The error, which names the device.
    pub(super) reason: String,
}

/// The devices that a new volume can do without. They get only keys, and no operator has named them for this volume.
pub(super) struct Dispensable<D>(BTreeMap<Uuid, Arc<Device<D>>>);

impl<D: BlockDevice> Dispensable<D> {
    pub(super) fn of(inner: &Inner<D>, record: &VolumeRecord) -> Self {
        let mut devices = inner.on_devices(record.keys.iter().map(|keys| keys.extent));
        devices.retain(|(device, _)| {
            let mut data = record.plexes.iter().flat_map(|plex| plex.extents());
            let is_named = record.store.is_none() && record.keys_placement.contains(&device.uuid());
            !is_named && data.all(|extent| extent.device != device.uuid())
        });
        Self(devices.into_iter().map(|(it, _)| (it.uuid(), it)).collect())
    }

    pub(super) fn has(&self, device: Uuid) -> bool {
        self.0.contains_key(&device)
    }

    /// The one of them that has caused `error`.
    pub(super) fn culprit(&self, error: &PoolError) -> Option<RefusedKeys> {
        let (PoolError::DeviceUnusable { name, .. }
        | PoolError::Device(VolumeError::Device { device: name, .. })
        | PoolError::PrivateRegion(PrivateRegionError::Store(StoreError::Device(
            VolumeError::Device { device: name, .. },
        )))) = error
        else {
            return None;
        };
        let device = self.0.values().find(|it| it.name() == *name)?;
        Some(RefusedKeys {
            device: device.uuid(),
            reason: error.to_string(),
        })
    }

    /// Erases the places of the keys on these devices.
    pub(super) async fn erase_keys(&self, record: &VolumeRecord) -> Result<(), PoolError> {
        let erasures = record.keys.iter().filter_map(|keys| {
            let device = self.0.get(&keys.extent.device)?;
            Some(boxed(async move {
                let place = [(device.clone(), keys.extent)];
                device
                    .in_time(patience(record), "write zeroes", zero(&place))
                    .await?
            }))
        });
        join_all(erasures).await.into_iter().collect()
    }

    /// Creates the private region. Its places must be erased.
    pub(super) async fn create_keys(
        &self,
        record: &VolumeRecord,
        replicas: Vec<Replica<D>>,
        boot_id: Uuid,
    ) -> Result<PrivateRegion<D>, PoolError> {
        let created = async {
            Ok(PrivateRegion::create(record.uuid, replicas, boot_id, record.persist).await?)
        };
        or(created, async {
            Err(self.first_hang(patience(record)).await.into())
        })
        .await
    }

    /// Returns when one of them hangs. A time limit on all copies together could not tell it from a busy data disk, but the
    /// heartbeat and the probes of a device have their own limits.
    async fn first_hang(&self, patience: Duration) -> VolumeError {
        let Some(clock) = self.0.values().next().map(|it| it.clock()) else {
            return pending().await;
        };
        loop {
            clock.sleep(patience).await;
            if let Some(device) = self.0.values().find(|it| it.abandoned() > 0) {
                return VolumeError::hang(device.name(), "write", patience);
            }
        }
    }
}

fn patience(record: &VolumeRecord) -> Duration {
    match record.store {
        Some(_) => STORE_PATIENCE,
        None => VOLUME_PATIENCE,
    }
}
