//! The state of the devices without their content, so the cost does not depend on the number of volumes.

use block::BlockDevice;
use figures::Figures;
use pool_device::device::{Device, DeviceHealth, FailureCause};
use uuid::Uuid;

use crate::pool::Pool;

/// The state of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceState {
    /// Identity of the device.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// Where it was last opened.
    pub path: String,
    /// Why it is unusable; `None` when it is usable.
    pub unusable: Option<String>,
    /// The cause, if it has failed.
    pub failure_cause: Option<FailureCause>,
}

/// The names of the devices that are in use, but fail their reads.
pub async fn unreadable<D: BlockDevice>(pool: &Pool<D>) -> Vec<String> {
    let published = pool.inner.published();
    let unreadable = published.devices.values().filter(|it| it.is_unreadable());
    unreadable.map(|it| it.name()).collect()
}

/// The name of a local disk of this server that has requests which do not end.
pub fn hung_local_disk<D: BlockDevice>(pool: &Pool<D>) -> Option<String> {
    let (published, lease) = (pool.inner.published(), crate::pool::servers::lease(pool));
    // A frozen file system still answers reads.
    let holds_heartbeat =
        |it: &Device<D>| it.in_flight() > 0 && !lease.is_signed(it.uuid(), pool.clock.now());
    let mut local = published
        .devices
        .values()
        .filter(|it| it.computer().is_some_and(|it| it.is_local));
    local
        .find(|it| it.diagnosis().hangs || it.abandoned() > 0 || holds_heartbeat(it))
        .map(|it| it.name())
}

/// The states of all devices, sorted by name.
pub async fn states<D: BlockDevice>(pool: &Pool<D>) -> Vec<DeviceState> {
    let published = pool.inner.published();
    let records = published.records.values();
    let mut states: Vec<DeviceState> = records
        .map(|record| {
            let (name, device) = (&record.name, published.devices.get(&record.uuid));
            let device = device.filter(|device| !device.is_disconnected());
            let failed = match device.map(|device| device.health()) {
                Some(DeviceHealth::Failed { reason }) => Some(reason),
                _ => record.failed.clone(),
            };
            let unusable = match (failed, device) {
                (Some(reason), _) => Some(format!("device {name} failed: {reason}")),
                (None, None) => Some(format!("device {name} is missing")),
                (None, Some(_)) => None,
            };
            DeviceState {
                uuid: record.uuid,
                name: name.clone(),
                path: record.path.clone(),
                unusable,
                failure_cause: device
                    .and_then(|device| device.failure_cause())
                    .or(record.failure_cause()),
            }
        })
        .collect();
    states.sort_by(|a, b| a.name.cmp(&b.name));
    states
}

/// The I/O statistics of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceUsage {
    /// Identity of the device.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// Its operations since the daemon started.
    pub figures: Figures,
    /// Operations that have not ended.
    pub in_flight: u64,
    /// The blocks of 4 KiB that have failed their checksum since the pool was opened.
    pub checksum_errors: u64,
}

/// The statistics of the available devices, sorted by name.
pub async fn usage<D: BlockDevice>(pool: &Pool<D>) -> Vec<DeviceUsage> {
    let inner = pool.inner.lock().await;
    let devices = inner.devices.values().map(|device| DeviceUsage {
        uuid: device.uuid(),
        name: device.name(),
        figures: device.figures(),
        in_flight: device.in_flight(),
        checksum_errors: device.checksum_errors(),
    });
    let mut usage: Vec<DeviceUsage> = devices.collect();
    usage.sort_by(|a, b| a.name.cmp(&b.name));
    usage
}
