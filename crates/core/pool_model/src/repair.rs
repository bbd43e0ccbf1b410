//! The settings of automatic repair, and its state for each volume.

use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// How long a device is failed or missing before its copies are rebuilt on other devices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RepairAfter {
    /// An older version made the pool, and nobody has chosen. Nothing is rebuilt.
    #[default]
    Unset,
    /// Nothing is rebuilt.
    Never,
    /// After this many seconds.
    Seconds(u64),
}

impl RepairAfter {
    /// The setting of a new pool: 10 minutes.
    pub const NEW_POOL: RepairAfter = RepairAfter::Seconds(600);

    /// The delay; `None` when nothing is rebuilt.
    pub fn delay(self) -> Option<Duration> {
        match self {
            RepairAfter::Unset | RepairAfter::Never => None,
            RepairAfter::Seconds(seconds) => Some(Duration::from_secs(seconds)),
        }
    }
}

/// Where the repair of a volume stands.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
#[display(rename_all = "kebab-case")]
pub enum RepairState {
    /// The device has not been away for long enough.
    Waiting,
    /// It is next, when other repairs have ended.
    Queued,
    /// Its job runs.
    Running,
    /// An operator paused its job.
    Paused,
    /// Its job waits for a device.
    Stalled,
    /// The pool does not repair itself.
    Off,
    /// An operator suspended repair.
    Suspended,
    /// An operator cancelled its job.
    Cancelled,
    /// A server of the pool runs a version without repair.
    #[display("old-head")]
    OldServer,
    /// Too few devices are left to record a job.
    NoQuorum,
    /// The volume has another job, which runs.
    Busy,
    /// The volume has another job, which is paused or stalled.
    BlockedByJob,
    /// No complete copy is left to rebuild from.
    NoSource,
    /// The rules of placement allow no other device.
    NoDevice,
    /// The allowed devices have too little room.
    NoRoom,
    /// The job could not be started. It is tried again.
    Failed,
}

/// A volume that has lost a copy, or is being repaired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeRepair {
    /// The volume.
    pub volume: String,
    /// Where its repair stands.
    pub state: RepairState,
    /// The same in words.
    pub reason: String,
    /// While it is [`RepairState::Waiting`]: for how much longer.
    pub starts_in: Option<Duration>,
    /// Bytes that the new copy needs on other devices; 0 once it has them.
    pub needed_bytes: u64,
}

/// The settings of repair, and the volumes that need it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairStatus {
    /// When copies are rebuilt.
    pub after: RepairAfter,
    /// When an operator suspended repair, in seconds since 1970.
    pub suspended_at_s: Option<i64>,
    /// Whether every server supports repair. Until then no job is started.
    pub is_understood: bool,
    /// The volumes, by LUN. Those that are not served are left out.
    pub volumes: Vec<VolumeRepair>,
}
