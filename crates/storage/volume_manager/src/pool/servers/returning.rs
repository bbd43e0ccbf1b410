//! The disks of a server return one after another. Nothing is moved off the later ones meanwhile.

use std::time::Duration;

use block::BlockDevice;
use pool_config::DeviceRecord;

use crate::pool::Pool;

/// How long after one disk of a server the next one may return.
const PATIENCE: Duration = Duration::from_secs(30);

/// Call this before the device `returning` becomes usable.
pub(in crate::pool) async fn await_other_disks<D: BlockDevice>(
    pool: &Pool<D>,
    returning: &DeviceRecord,
) {
    if returning.computer.is_none() || returning.failed.is_some() {
        return;
    }
    let view = pool.device_view().await;
    for other in view.records.values() {
        if other.computer == returning.computer
            && other.uuid != returning.uuid
            && view.unusable(other.uuid).is_some()
        {
            pool.keeper.device(other.uuid).awaited_until = pool.clock.now() + PATIENCE;
        }
    }
}

/// How much longer a device [is awaited](is_awaited).
pub(in crate::pool) fn awaited_for<D: BlockDevice>(
    pool: &Pool<D>,
    device: &DeviceRecord,
) -> Duration {
    if device.failed.is_some() || device.closed {
        return Duration::ZERO;
    }
    let until = pool.keeper.device(device.uuid).awaited_until;
    until.saturating_sub(pool.clock.now())
}

/// Whether a device is only missing, and its server has just returned. It keeps its keys, its vote and its copies.
pub fn is_awaited<D: BlockDevice>(pool: &Pool<D>, device: &DeviceRecord) -> bool {
    !awaited_for(pool, device).is_zero()
}
