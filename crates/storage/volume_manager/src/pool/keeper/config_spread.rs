//! Adding copies of the configuration to devices that have none. After a recovery ([`crate::pool::Recovery`]), those are the
//! devices that lacked the chosen version, and those that have returned.

use super::PoolEvent;
use crate::pool::parts::ConfigCopies;
use block::BlockDevice;

impl<D: BlockDevice> ConfigCopies<'_, D> {
    /// Gives a copy to every device that has none and can have one now.
    pub(super) async fn spread(self) {
        if self.pool.inner.lock().await.has_machines() {
            return self.adjust_voters().await;
        }
        loop {
            let found = {
                let inner = self.pool.inner.lock().await;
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
                without.find_map(|device| self.device_fit_for_config(&inner, *device))
            };
            let Some(device) = found else {
                return;
            };
            let place = Self::config_place(&device).await;
            let mut inner = self.pool.inner.lock().await;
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
                    self.pool.keeper.device(device.uuid()).config.worked();
                    self.pool
                        .keeper
                        .record_event(PoolEvent::ConfigReplicaRepaired {
                            device: device.name(),
                        });
                }
                Err(error) => {
                    let mut known = self.pool.keeper.device(device.uuid());
                    known.config.failed(self.pool.clock.now());
                    tracing::warn!(
                        device = device.name(),
                        error,
                        "it has no copy of the configuration yet"
                    );
                }
            }
        }
    }
}
