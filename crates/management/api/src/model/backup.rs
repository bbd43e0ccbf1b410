//! What a pool remembers of the runs of `ringfence backup create`.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The backups of one choice of volumes to one directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupState {
    /// The directory, as the computer that makes the backups names it.
    pub directory: String,
    /// Which volumes are backed up, in words.
    pub volumes: String,
    /// When the last run began that backed up all of these volumes. Null if none has.
    pub last_good: Option<Timestamp>,
    /// When the first run began.
    pub first: Timestamp,
    /// Why the last run that ended has failed. Null if it has not.
    pub failure: Option<String>,
    /// `health` warns when the last good backup is older. Null if it never does.
    pub warn_after_s: Option<u32>,
}

impl BackupState {
    /// The age of the last good backup in seconds. Without one, it is the time since the first run.
    pub fn age_s(&self, now: Timestamp) -> u64 {
        let age = now.duration_since(self.last_good.unwrap_or(self.first));
        age.as_secs().try_into().unwrap_or(0)
    }
}
