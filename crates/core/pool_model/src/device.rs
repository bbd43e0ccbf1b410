//! The role of a device, and its errors.

use serde::{Deserialize, Serialize};

/// What a device is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeviceRole {
    /// Anything.
    #[default]
    Data,
    /// The configuration and private regions only: a third vote beside two disks.
    Witness,
}

/// What has gone wrong on a device since the daemon opened it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceErrors {
    /// Reads that failed.
    #[serde(rename = "read")]
    pub reads: u64,
    /// Writes that failed, zeroing included.
    #[serde(rename = "write")]
    pub writes: u64,
    /// Flushes that failed.
    #[serde(rename = "flush")]
    pub flushes: u64,
    /// Operations that were given up because they took too long.
    #[serde(rename = "hang")]
    pub hangs: u64,
}

impl DeviceErrors {
    /// All of them.
    pub fn total(&self) -> u64 {
        self.reads
            .saturating_add(self.writes)
            .saturating_add(self.flushes)
            .saturating_add(self.hangs)
    }
}
