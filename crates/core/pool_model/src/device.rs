//! The role of a device, and its errors.

use serde::{Deserialize, Serialize};

/// Why a device has failed. This decides how it may come back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureCause {
    /// It went back to an older state. The daemon brings it online, and rebuilds its copies.
    Reverted,
    /// It was missing when the pool was recovered, and may have newer data. Bringing it online needs `--force`.
    LeftBehind,
    /// An error or an operator has failed it. It waits for an operator.
    #[default]
    #[serde(other)]
    Other,
}

/// The role of a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeviceRole {
    /// It may hold anything.
    #[default]
    Data,
    /// A tiebreaker. It holds only the configuration and private regions, as a third vote beside two disks.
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
    /// Operations that were abandoned because they took too long.
    #[serde(rename = "hang")]
    pub hangs: u64,
}

impl DeviceErrors {
    /// The sum of all errors.
    pub fn total(&self) -> u64 {
        self.reads
            .saturating_add(self.writes)
            .saturating_add(self.flushes)
            .saturating_add(self.hangs)
    }
}
