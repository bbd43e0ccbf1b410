//! The metrics of the disks below the devices.

use std::fmt;

use api::model::{PhysicalDisk, Smart};
use prometheus_client::registry::Unit;

use super::Metrics;
use super::families::{Families, name, name_in};

impl Metrics {
    /// Each disk with the name of its device.
    fn each_disk(&self) -> impl Iterator<Item = (&str, &PhysicalDisk)> {
        let devices = self.facts.devices.iter();
        devices.flat_map(|device| {
            device
                .disks
                .iter()
                .map(move |disk| (device.name.as_str(), disk))
        })
    }

    /// One value of the SMART data, for the disks that report it.
    fn smart<V>(&self, value: impl Fn(&Smart) -> Option<V>) -> Vec<([(&'static str, &str); 2], V)> {
        let mut values = Vec::new();
        for (device, disk) in self.each_disk() {
            let labels = [("device", device), ("disk", disk.kernel_name.as_str())];
            values.extend(
                disk.smart
                    .as_ref()
                    .and_then(&value)
                    .map(|value| (labels, value)),
            );
        }
        values
    }

    pub(super) fn disks(&self, families: &mut Families<'_>) -> fmt::Result {
        // A disk may report any 64-bit number, but the metrics formats support only signed 64-bit integers.
        let number =
            |count: Option<u64>| count.map(|count| i64::try_from(count).unwrap_or(i64::MAX));
        let ratio = |percent: Option<u64>| percent.map(|percent| percent as f64 / 100.0);
        families.counter(
            name(
                "device_checksum_errors",
                "Blocks of 4 KiB that the device has returned damaged, since its errors were cleared.",
            ),
            self.facts.devices.iter().map(|device| ([("device", &*device.name)], device.checksum_errors)),
        )?;
        families.gauge(
            name(
                "disk_info",
                "Each disk below a device, with its model and serial number.",
            ),
            self.each_disk().map(|(device, disk)| {
                let labels = [
                    ("device", device),
                    ("disk", disk.kernel_name.as_str()),
                    ("model", disk.model.as_deref().unwrap_or_default()),
                    ("serial", disk.serial.as_deref().unwrap_or_default()),
                ];
                (labels, 1_u64)
            }),
        )?;
        families.gauge(
            name_in(
                Unit::Seconds,
                "disk_smart_timestamp",
                "When the disk's SMART data was last read.",
            ),
            self.smart(|smart| Some(smart.read_at.as_second())),
        )?;
        families.gauge(
            name(
                "disk_smart_passed",
                "1 while the disk's own overall verdict is good.",
            ),
            self.smart(|smart| smart.passed.map(u64::from)),
        )?;
        families.gauge(
            name(
                "disk_wear_ratio",
                "How much of an SSD's rated endurance is used. It can exceed 1.",
            ),
            self.smart(|smart| ratio(smart.wear_percent)),
        )?;
        families.gauge(
            name(
                "disk_spare_ratio",
                "How much of an NVMe disk's spare space is left.",
            ),
            self.smart(|smart| ratio(smart.spare_percent)),
        )?;
        families.gauge(
            name_in(Unit::Celsius, "disk_temperature", "The disk's temperature."),
            self.smart(|smart| smart.temperature_celsius),
        )?;
        families.gauge(
            name(
                "disk_reallocated_sectors",
                "Sectors that the disk has replaced with spare ones.",
            ),
            self.smart(|smart| number(smart.reallocated_sectors)),
        )?;
        families.gauge(
            name(
                "disk_pending_sectors",
                "Sectors that the disk cannot read, and has not replaced yet.",
            ),
            self.smart(|smart| number(smart.pending_sectors)),
        )?;
        families.gauge(
            name(
                "disk_media_errors",
                "Errors that the disk could not correct.",
            ),
            self.smart(|smart| number(smart.media_errors)),
        )
    }
}
