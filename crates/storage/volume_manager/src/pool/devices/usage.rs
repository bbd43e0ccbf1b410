//! The I/O statistics of the devices.

use figures::Figures;
use uuid::Uuid;

use crate::pool::parts::Devices;
use block::BlockDevice;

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

impl<D: BlockDevice> Devices<'_, D> {
    /// The statistics of the available devices, sorted by name.
    pub async fn usage(self) -> Vec<DeviceUsage> {
        let inner = self.pool.inner.lock().await;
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
}
