//! What the recovery of a pool finds.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A version of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryVersion {
    /// Number of the commit.
    pub sequence: u64,
    /// The paths of the devices that have this version.
    pub paths: Vec<String>,
}

/// A volume in a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryVolume {
    /// Its name.
    #[serde(rename = "volume")]
    pub name: String,
    /// The available devices hold a complete copy of its data.
    pub complete: bool,
    /// Names of the missing devices that hold some of its data.
    pub missing: Vec<String>,
}

/// What a server has of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Surviving {
    /// A copy that has missed no write, as far as the server knows.
    Complete,
    /// A copy that has missed writes. If its resync had begun, it is a mixture of old and new data.
    Older,
    /// No copy.
    Nothing,
}

/// A volume in the recovery on a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SurvivingVolume {
    /// Its name.
    pub volume: String,
    /// What the server has of it.
    pub data: Surviving,
    /// How many of its snapshots stay.
    pub snapshots_kept: usize,
    /// How many of its snapshots are lost.
    pub snapshots_lost: usize,
}
