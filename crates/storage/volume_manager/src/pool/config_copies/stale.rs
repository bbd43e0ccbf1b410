//! Repairing stale copies of the configuration when their devices work.
//!
//! Adding copies of the configuration to devices that have none. After a recovery ([`crate::pool::Recovery`]), those are the
//! devices that lacked the chosen version, and those that have returned.

use std::sync::Arc;

use block::BlockDevice;
use page_store::verdict::would_open;
use page_store::{Replica, ReplicaHealth};
use pool_device::device::Device;
use pool_model::PoolEvent;
use uuid::Uuid;

use super::voters;
use crate::pool::{Inner, Pool, keeper};

/// Repairs every copy of the configuration that can be repaired now.
pub async fn repair<D: BlockDevice>(pool: &Pool<D>) {
    loop {
        let snapshot = pool.device_view().await;
        let mut inner = pool.inner.lock().await;
        let Some((device, absent)) = stale_config_copy(pool, &inner) else {
            return;
        };
        drop(inner);
        let now = pool.clock.now();
        // The label gives the location of the copy. It is read without the lock.
        let replica = if absent {
            config_place(&device).await
        } else {
            None
        };
        inner = pool.inner.lock().await;
        let repaired = match (&mut inner.config, replica) {
            (Some(config), Some(replica)) => config.rejoin(replica).await.is_ok(),
            (Some(config), None) if !absent => config.repair(device.uuid()).await.is_ok(),
            _ => false,
        };
        drop(inner);
        if !repaired {
            pool.keeper.device(device.uuid()).config.failed(now);
        } else {
            pool.keeper.device(device.uuid()).config.worked();
            keeper::note_config_committed(pool);
            pool.keeper.record_event(PoolEvent::ConfigReplicaRepaired {
                device: snapshot.name(device.uuid()),
            });
        }
    }
}

/// A working device with a stale copy, and whether the page store lacks the location of that copy.
fn stale_config_copy<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
) -> Option<(Arc<Device<D>>, bool)> {
    let config = inner.config.as_ref()?;
    if config.is_unsettled() {
        return None;
    }
    let health = config.health();
    // A repair holds the pool's lock, so a slow disk gets one only if the majority needs it.
    let can_wait = |uuid| {
        inner.devices.get(&uuid).is_some_and(|it| it.is_avoided())
            && would_open(&health, |it| inner.is_usable(it))
    };
    health.iter().find_map(|info| {
        if info.health == ReplicaHealth::Current || can_wait(info.uuid) {
            return None;
        }
        Some((
            device_fit_for_config(pool, inner, info.uuid)?,
            info.device.is_none(),
        ))
    })
}

/// The device, when a copy of the configuration may be written to it now.
pub(super) fn device_fit_for_config<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    uuid: Uuid,
) -> Option<Arc<Device<D>>> {
    let record = inner.config().ok()?.devices.get(&uuid)?;
    let device = inner.devices.get(&uuid)?;
    let known = pool.keeper.device(uuid);
    (record.failed.is_none()
        && device.is_online()
        && device.abandoned() == 0
        && !known.trouble.hangs()
        && known.config.is_over(pool.clock.now()))
    .then(|| device.clone())
}

/// Reads the location of a device's copy of the configuration from its label.
pub(super) async fn config_place<D: BlockDevice>(device: &Arc<Device<D>>) -> Option<Replica<D>> {
    let label = pool_device::device::read_label(device).await.ok()?;
    Some(Replica {
        uuid: device.uuid(),
        device: device.clone(),
        offset_bytes: label.areas.config_offset_bytes,
        length_bytes: label.areas.config_length_bytes,
    })
}

/// Gives a copy to every device that has none and can have one now.
pub async fn spread<D: BlockDevice>(pool: &Pool<D>) {
    if pool.inner.lock().await.has_computers() {
        return voters::adjust_voters(pool).await;
    }
    loop {
        let found = {
            let inner = pool.inner.lock().await;
            let Some(store) = &inner.config else {
                return;
            };
            if store.is_unsettled() {
                return;
            }
            let members = store.health();
            let mut without = store
                .config()
                .devices
                .keys()
                .filter(|device| members.iter().all(|member| member.uuid != **device));
            without.find_map(|device| device_fit_for_config(pool, &inner, *device))
        };
        let Some(device) = found else {
            return;
        };
        let place = config_place(&device).await;
        let mut inner = pool.inner.lock().await;
        // It may have left meanwhile.
        let known = inner
            .config()
            .is_ok_and(|config| config.devices.contains_key(&device.uuid()));
        let added = match (&mut inner.config, place) {
            (Some(store), Some(replica)) if known => store
                .add_replica(replica, Vec::new())
                .await
                .map_err(|error| error.to_string()),
            _ => Err("it has no label".to_owned()),
        };
        drop(inner);
        match added {
            Ok(()) => {
                pool.keeper.device(device.uuid()).config.worked();
                pool.keeper.record_event(PoolEvent::ConfigReplicaRepaired {
                    device: device.name(),
                });
            }
            Err(error) => {
                let mut known = pool.keeper.device(device.uuid());
                known.config.failed(pool.clock.now());
                tracing::warn!(
                    device = device.name(),
                    error,
                    "it has no copy of the configuration yet"
                );
            }
        }
    }
}
