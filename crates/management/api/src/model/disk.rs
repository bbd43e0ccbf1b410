//! The physical disks below a device, and the signs that one of them is failing.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A disk that holds a device, or a part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PhysicalDisk {
    /// The kernel's name for it in its server, such as `sda`. It may change at the next boot.
    pub kernel_name: String,
    /// Its model.
    pub model: Option<String>,
    /// Its serial number.
    pub serial: Option<String>,
    /// The last SMART data that could be read.
    pub smart: Option<Smart>,
    /// Why there is no SMART data, or why the last attempt gave no newer data.
    pub no_smart: Option<String>,
}

impl std::fmt::Display for PhysicalDisk {
    /// What a person needs to find the disk.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.kernel_name)?;
        match (&self.model, &self.serial) {
            (Some(model), Some(serial)) => write!(f, " ({model}, serial number {serial})"),
            (Some(model), None) => write!(f, " ({model})"),
            (None, Some(serial)) => write!(f, " (serial number {serial})"),
            (None, None) => Ok(()),
        }
    }
}

/// What a disk reports about itself. A value is null if the disk does not report it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Smart {
    /// When the data was read.
    pub read_at: Timestamp,
    /// The disk's own overall verdict.
    pub passed: Option<bool>,
    /// The reasons that the disk gives for expecting to fail. A high temperature is not among them.
    #[serde(default)]
    pub failures: Vec<String>,
    /// How much of an SSD's rated endurance is used. It can exceed 100.
    pub wear_percent: Option<u64>,
    /// How much of an NVMe disk's spare space is left.
    pub spare_percent: Option<u64>,
    /// Its temperature.
    pub temperature_celsius: Option<i64>,
    /// Whether the temperature is outside the disk's own limits. For a disk that states no limit, the limit is 60 °C for a
    /// hard disk and 70 °C for an SSD.
    #[serde(default)]
    pub temperature_warning: bool,
    /// Sectors that the disk has replaced with spare ones. For a SAS disk, this is the length of its grown defect list.
    pub reallocated_sectors: Option<u64>,
    /// Sectors that the disk cannot read, and has not replaced yet.
    pub pending_sectors: Option<u64>,
    /// Errors that the disk could not correct.
    pub media_errors: Option<u64>,
    /// Sectors that a SATA disk could not read in its own last scan.
    pub offline_uncorrectable_sectors: Option<u64>,
    /// How often a SATA disk has found data damaged between its port and its medium.
    pub end_to_end_errors: Option<u64>,
    /// The self-tests of a SATA or SAS disk that have failed since its last good extended one.
    pub failed_self_tests: Option<u64>,
    /// The transfers that were damaged on a SATA disk's cable since the daemon of its server first read the disk.
    pub new_cable_errors: Option<u64>,
    /// The old-age attributes of a SATA disk that have reached their thresholds, by name.
    #[serde(default)]
    pub worn_attributes: Vec<String>,
    /// How long it has been switched on in total.
    pub power_on_hours: Option<u64>,
}

/// A sign that a disk may fail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Symptom {
    /// The kind of the problem in `health`: `disk-failing`, `disk-checksum-errors`, `disk-self-test`, `disk-bad-sectors`,
    /// `disk-worn`, `disk-hot` or `disk-cable`. Later versions may add kinds.
    pub kind: String,
    /// What was observed.
    pub what: String,
    /// What to do.
    pub advice: String,
}

impl Symptom {
    /// Whether the disk itself expects to fail.
    pub fn is_failing(&self) -> bool {
        self.kind == "disk-failing"
    }
}

/// The latency of a device in the last five minutes. A kind is null if no such operation had to wait for the device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceLatency {
    /// The latency of reads.
    pub read: Option<OperationLatency>,
    /// The latency of writes.
    pub write: Option<OperationLatency>,
    /// The latency of flushes.
    pub flush: Option<OperationLatency>,
}

/// The latency of one kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OperationLatency {
    /// The mean, in microseconds.
    pub mean_us: u64,
    /// The 99th percentile, in microseconds.
    pub p99_us: u64,
}
