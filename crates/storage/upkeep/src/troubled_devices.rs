//! Handling devices that return errors or do not answer.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use parking_lot::MappedMutexGuard;
use pool_device::device::{Device, DeviceHealth, repair_label};
use pool_model::PoolEvent;
use uuid::Uuid;
use volume_manager::Pool;
use volume_manager::pool::keeper::{self, DeviceTrouble};
use volume_manager::pool::{filling, opening};

fn trouble_of<D: BlockDevice>(pool: &Pool<D>, device: Uuid) -> MappedMutexGuard<'_, DeviceTrouble> {
    MappedMutexGuard::map(pool.keeper().device(device), |known| &mut known.trouble)
}

/// Handles one device. A device that returns errors is recorded as failed in the configuration, unless it has the only copy of
/// some data. A device that hung is probed until it answers again. An unreadable copy of the device's label is rewritten.
pub(super) async fn look_after<D: BlockDevice>(pool: &Pool<D>, device: Arc<Device<D>>) {
    let uuid = device.uuid();
    let suspect = trouble_of(pool, uuid).take_error();
    let hung = trouble_of(pool, uuid).hangs();
    if device.is_disconnected() {
        // The device is unreachable, not broken. No failure is committed, and it is used again when its server answers.
        let mut known = trouble_of(pool, uuid);
        known.report_failure();
        known.stop_probing();
        return;
    }

    let broken = match device.health() {
        DeviceHealth::Failed { reason } => device.failure_cause().map(|cause| (cause, reason)),
        DeviceHealth::Online => suspect,
    };
    if let Some((cause, reason)) = broken {
        // Wait until all volumes are open, because only an open volume knows which of its copies are complete.
        opening::ended(pool).await;
        let needing = keeper::needing(pool, uuid);
        if needing.is_empty() {
            if let Err(error) = keeper::device_down(pool, uuid, cause, &reason).await {
                keeper::note_config_failed(pool, &error);
                trouble_of(pool, uuid).keep_error(cause, reason);
                pool.clock().sleep(Duration::from_secs(1)).await;
                return;
            }
        } else if !device.is_online() && trouble_of(pool, uuid).report_failure() {
            // Only report the failure, and do not record it in the configuration. This device has the only copy of some data, so
            // the next start should try to use it again.
            pool.keeper().record_event(PoolEvent::DeviceFailed {
                device: device.name(),
                reason: format!("{reason}; the only copy of {}", needing.join(", ")),
            });
        }
    }
    if hung {
        probe(pool, &device).await;
    }
    if device.needs_label_repair()
        && let Ok(Err(error)) = device.while_online("write", repair_label(&device)).await
    {
        tracing::warn!(%error, "a label could not be repaired");
    }
    pool.keeper().wake();
}

async fn probe<D: BlockDevice>(pool: &Pool<D>, device: &Device<D>) {
    let uuid = device.uuid();
    if trouble_of(pool, uuid).report_hang() {
        pool.keeper().record_event(PoolEvent::DeviceHung {
            device: device.name(),
            reason: "operations on it do not end".into(),
        });
    }
    // A device with abandoned (timed-out) operations in flight still hangs, so there is no need to probe it. The probe's read has
    // no time limit, because a working disk can take long over a bad sector. The crate `diagnosis` decides whether a device that
    // answers is fast enough.
    let answers = device.is_online()
        && device.abandoned() == 0
        && matches!(
            device.while_online("read", device.verify()).await,
            Ok(Ok(_))
        );
    trouble_of(pool, uuid).note_probe(answers, pool.clock().now());
    if answers {
        filling::retry_stalled(pool);
    }
}
