//! Verifying the labels, the configuration and the keys while the pool is open, and recording repairs of them as events.

use std::time::Duration;

use uuid::Uuid;

use super::{DeviceView, PoolEvent};
use crate::pool::parts::ConfigCopies;
use block::BlockDevice;
use page_store::REPAIR_PATIENCE;
use pool_device::device::{Metadata, repair_label};

/// The time from the opening, which checks most of it, to the first verification.
const FIRST_AFTER: Duration = Duration::from_secs(3600);
/// The time between two verifications.
const EVERY: Duration = Duration::from_secs(24 * 3600);
/// How long the verifications of different volumes share one of the labels and the configuration.
const SHARED_FOR: Duration = Duration::from_secs(3600);
/// The pause after each part, in which commits get their locks.
const PAUSE: Duration = Duration::from_millis(50);

impl<D: BlockDevice> ConfigCopies<'_, D> {
    /// Whether the daily verification should begin now.
    pub(super) fn is_verification_due(self, now: Duration) -> bool {
        let mut next = self.pool.keeper.state.metadata_check();
        let is_due = now >= *next.get_or_insert(now + FIRST_AFTER);
        if is_due {
            *next = Some(now + EVERY);
        }
        is_due
    }

    /// Verifies and repairs the labels, the configuration, and the keys of all volumes.
    pub(super) async fn verify_everything(self) {
        self.verify_labels_and_config().await;
        for volume in self.pool.volumes_and_stores() {
            if self.pool.keeper.state.is_closing() {
                return;
            }
            if let Ok(keys) = volume.private_region()
                && let Err(error) = keys.verify(true).await
            {
                tracing::debug!(volume = volume.record().name, %error, "its keys were not verified");
            }
            self.pool.clock.sleep(PAUSE).await;
        }
    }

    /// Verifies and repairs the labels and the configuration for the verification of a volume. A round through many volumes
    /// does that once. The next round begins when one of them is verified again.
    pub(in crate::pool) async fn verify_for(self, volume: Uuid) {
        {
            let now = self.pool.clock.now();
            let mut round = self.pool.keeper.state.metadata_round();
            if now < round.until && round.volumes.insert(volume) {
                return;
            }
            round.until = now + SHARED_FOR;
            round.volumes = [volume].into();
        }
        self.verify_labels_and_config().await;
    }

    /// The pool's lock is held for one label or one part of the configuration at a time.
    async fn verify_labels_and_config(self) {
        for uuid in self.pool.device_view().await.devices.into_keys() {
            let inner = self.pool.inner.lock().await;
            let Some(device) = self.device_fit_for_config(&inner, uuid) else {
                continue;
            };
            let repaired = device.in_time(REPAIR_PATIENCE, "read", repair_label(&device));
            if let Ok(Err(error)) | Err(error) = repaired.await {
                tracing::warn!(%error, "a label could not be verified");
            }
        }
        let mut first_page = 0;
        loop {
            let mut inner = self.pool.inner.lock().await;
            let is_closing = self.pool.keeper.state.is_closing();
            let Some(store) = inner.config.as_mut().filter(|_| !is_closing) else {
                return;
            };
            let (findings, next) = match store.verify_part(first_page).await {
                Ok(verified) => verified,
                Err(error) => {
                    self.pool.keeper.state.metadata_round().until = Duration::ZERO;
                    return tracing::warn!(%error, "the configuration was not verified");
                }
            };
            for finding in findings.iter().filter(|it| !it.repaired) {
                tracing::warn!(
                    ?finding,
                    "a copy of the configuration could not be repaired"
                );
            }
            let Some(next) = next else { return };
            first_page = next;
            drop(inner);
            self.pool.clock.sleep(PAUSE).await;
        }
    }

    /// Records an event for each repair that a device has noted.
    pub(super) fn record_repairs(self, view: &DeviceView<D>) {
        for device in view.devices.values() {
            for (metadata, problem) in device.take_repairs() {
                let (what, volume) = match metadata {
                    Metadata::Label => ("label", None),
                    Metadata::Configuration => ("configuration", None),
                    Metadata::QuorumRegion => ("quorum region", None),
                    Metadata::Keys(volume) => ("keys", self.pool.volume_with(volume)),
                };
                self.pool.keeper.record_event(PoolEvent::MetadataRepaired {
                    device: device.name(),
                    what: what.into(),
                    volume: volume.map(|it| it.record().name.clone()),
                    problem,
                });
            }
        }
    }
}
