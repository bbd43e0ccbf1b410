//! Devices.

use std::path::PathBuf;

use derive_more::Display;
use pool_model::DeviceErrors;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;
use super::{DeviceLatency, PhysicalDisk, Symptom};
use crate::schemas;

/// The state of a device.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[display(rename_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum DeviceStatus {
    /// The device is healthy.
    Online,
    /// Jobs are moving all data off it.
    Evacuating,
    /// It is empty, and nothing new is put on it.
    Evacuated,
    /// Its copy of the configuration is being brought up to date.
    Stale,
    /// The file system that holds it is full.
    Full,
    /// Its file was deleted. The device remains in use until the daemon stops.
    Deleted,
    /// Its path no longer refers to it.
    Moved,
    /// It does not respond.
    Hung,
    /// It is not used until it is brought back online.
    Failed,
    /// It is not present.
    Missing,
}

/// A device of the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Device {
    /// Its name in the pool.
    pub name: String,
    /// The path at which it was opened.
    pub path: PathBuf,
    /// The server or witness that it is in, if the pool is made of the local disks of several. `path` is a path there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "head")]
    pub server: Option<String>,
    /// UUID in its label.
    pub uuid: String,
    /// The state of the device.
    pub state: DeviceStatus,
    /// Why it is not `online`.
    pub reason: Option<String>,
    /// Conditions that may later cause data loss or a failed fence, and what to do about them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// What is wrong with it, for programs. Omitted if no cause applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<DeviceCause>,
    /// What the device stores.
    pub role: DeviceRole,
    /// Usable size.
    pub size_bytes: u64,
    /// Space allocated to volumes.
    pub used_bytes: u64,
    /// Space left.
    pub free_bytes: u64,
    /// Whether it was opened with O_DIRECT.
    pub direct: bool,
    /// Whether dm-crypt encrypts its data.
    #[serde(default)]
    pub encryption: super::Encryption,
    /// Whether it is `missing` only because it has not been unlocked, or its file system has not been mounted since.
    #[serde(default)]
    pub locked: bool,
    /// Volumes with an extent on it, by name.
    pub volumes: Vec<String>,
    /// Volumes whose keys are on it, by name.
    pub keys_of: Vec<String>,
    /// The errors on it since it was opened.
    #[schemars(with = "schemas::DeviceErrors")]
    pub errors: DeviceErrors,
    /// The blocks of 4 KiB that it has returned damaged, since its errors were last cleared.
    #[serde(default)]
    pub checksum_errors: u64,
    /// Its latency in the last five minutes.
    #[serde(default)]
    pub latency: DeviceLatency,
    /// The disks that hold it. A failed or missing device keeps the last known ones until the daemon stops.
    #[serde(default)]
    pub disks: Vec<PhysicalDisk>,
    /// Why `disks` is empty.
    pub no_disks: Option<String>,
    /// The signs that one of its disks may fail, the worst first.
    #[serde(default)]
    pub symptoms: Vec<Symptom>,
}

/// What is wrong with a device, beyond its state. A later version may add causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeviceCause {
    /// It is much slower than the others. The last of its `warnings` has the times.
    Slow,
    /// All its reads fail. The last of its `warnings` says so.
    Unreadable,
    /// It is missing because its server cannot be reached.
    Disconnected,
    /// It is missing because it was not named in `pool import`.
    LeftOut,
    /// It is missing because it has not answered since the pool was opened, or since its connection returned.
    Hung,
    /// No other cause applies.
    #[serde(other)]
    Other,
}

impl Device {
    /// Whether the device is healthy, even if it accepts no new data.
    pub fn is_well(&self) -> bool {
        use DeviceStatus::{Evacuated, Evacuating, Online};
        matches!(self.state, Online | Evacuating | Evacuated)
    }
}

words! {
    /// What a device stores.
    pub enum DeviceRole {
        /// The device stores volume data.
        Data => "data",
        /// The device stores only the configuration and keys. It is a tiebreaker, or the file of a witness.
        Witness => "witness",
    }
}

impl From<pool_model::DeviceRole> for DeviceRole {
    fn from(source: pool_model::DeviceRole) -> Self {
        use pool_model::DeviceRole as Source;
        match source {
            Source::Data => Self::Data,
            Source::Witness => Self::Witness,
        }
    }
}
