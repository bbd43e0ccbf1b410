//! Verifying the labels, the configuration and the keys while the pool is open.

use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_device::device::{LONGEST_READ, repair_label};
use uuid::Uuid;

use super::stale;
use crate::pool::{Pool, servers};

/// How long the verifications of different volumes share one of the labels and the configuration.
const SHARED_FOR: Duration = Duration::from_secs(3600);
/// The pause after each part, in which commits get their locks.
const PAUSE: Duration = Duration::from_millis(50);

/// Verifies and repairs the labels, the configuration, and the keys of all volumes.
pub async fn verify_everything<D: BlockDevice>(pool: &Pool<D>) {
    verify_labels_and_config(pool).await;
    for volume in pool.volumes_and_stores() {
        if pool.keeper.is_closing() {
            return;
        }
        if let Ok(keys) = volume.private_region()
            && let Err(error) = keys.verify(true).await
        {
            tracing::debug!(volume = volume.record().name, %error, "its keys were not verified");
        }
        pool.clock.sleep(PAUSE).await;
    }
}

/// Verifies and repairs the labels and the configuration for the verification of a volume. A round through many volumes
/// does that once. The next round begins when one of them is verified again.
pub(in crate::pool) async fn verify_for<D: BlockDevice>(pool: &Pool<D>, volume: Uuid) {
    {
        let now = pool.clock.now();
        let mut round = pool.keeper.metadata_round();
        if now < round.until && round.volumes.insert(volume) {
            return;
        }
        round.until = now + SHARED_FOR;
        round.volumes = [volume].into();
    }
    verify_labels_and_config(pool).await;
}

/// Verifies and repairs the label of a device. A bad sector may make that slow, so the pool is not locked meanwhile.
async fn verify_label<D: BlockDevice>(pool: &Pool<D>, uuid: Uuid) {
    let device = stale::device_fit_for_config(pool, &*pool.inner.lock().await, uuid);
    let Some(device) = device else { return };
    let repaired = device.in_time(LONGEST_READ, "read", repair_label(&device));
    if let Ok(Err(error)) | Err(error) = repaired.await {
        tracing::warn!(%error, "a label could not be verified");
    }
}

/// The pool's lock is held for one part of the configuration at a time.
async fn verify_labels_and_config<D: BlockDevice>(pool: &Pool<D>) {
    servers::renew_notice(pool);
    let devices = pool.device_view().await.devices.into_keys();
    join_all(devices.map(|it| boxed(verify_label(pool, it)))).await;
    let mut first_page = 0;
    loop {
        let mut inner = pool.inner.lock().await;
        let is_closing = pool.keeper.is_closing();
        let Some(store) = inner.config.as_mut().filter(|_| !is_closing) else {
            return;
        };
        let (findings, next) = match store.verify_part(first_page).await {
            Ok(verified) => verified,
            Err(error) => {
                pool.keeper.metadata_round().until = Duration::ZERO;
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
        pool.clock.sleep(PAUSE).await;
    }
}
