//! Automatic repair.

use jiff::Timestamp;
use pool_model::repair::{RepairAfter, RepairState, RepairStatus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;
use crate::time::parse_seconds;

/// The longest delay in seconds: 30 days.
const LONGEST_S: u64 = 30 * 86_400;

/// Whether the pool rebuilds lost copies, and the volumes that need it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Repair {
    /// Whether automatic repair is enabled.
    pub state: RepairMode,
    /// How many seconds a device must be failed or missing before its copies are rebuilt. Null if automatic repair is off.
    pub after_s: Option<u64>,
    /// When an operator suspended it; null when it is not suspended.
    pub suspended_since: Option<Timestamp>,
    /// The volumes that are served and have lost a copy or are being repaired, by LUN.
    pub volumes: Vec<VolumeRepair>,
}

/// The repair status of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeRepair {
    /// The volume.
    pub volume: String,
    /// The state of its repair.
    pub state: VolumeRepairState,
    /// An explanation of the state.
    pub reason: String,
    /// The seconds until the repair starts, if the state is `waiting`. Otherwise null.
    pub starts_in_s: Option<u64>,
    /// The space that the new copy needs on other devices. It is 0 once that space is allocated.
    pub needed_bytes: u64,
}

impl Repair {
    /// The volumes by state, in the order in which the states first appear.
    pub fn by_state(&self) -> Vec<(VolumeRepairState, Vec<&VolumeRepair>)> {
        let mut groups: Vec<(VolumeRepairState, Vec<&VolumeRepair>)> = Vec::new();
        for volume in &self.volumes {
            match groups.iter_mut().find(|(state, _)| *state == volume.state) {
                Some((_, group)) => group.push(volume),
                None => groups.push((volume.state, vec![volume])),
            }
        }
        groups
    }
}

impl From<RepairStatus> for Repair {
    fn from(status: RepairStatus) -> Self {
        let state = match status.after {
            RepairAfter::Unset => RepairMode::Unset,
            RepairAfter::Never => RepairMode::Off,
            RepairAfter::Seconds(_) if status.suspended_at_s.is_some() => RepairMode::Suspended,
            RepairAfter::Seconds(_) if !status.is_understood => RepairMode::OldServer,
            RepairAfter::Seconds(_) => RepairMode::On,
        };
        let volumes = status.volumes.into_iter().map(|volume| VolumeRepair {
            volume: volume.volume,
            state: volume.state.into(),
            reason: volume.reason,
            starts_in_s: volume
                .starts_in
                .map(|left| left.as_secs() + u64::from(left.subsec_nanos() > 0)),
            needed_bytes: volume.needed_bytes,
        });
        let time = |seconds| Timestamp::from_second(seconds).unwrap_or_default();
        Repair {
            state,
            after_s: status.after.delay().map(|delay| delay.as_secs()),
            suspended_since: status.suspended_at_s.map(time),
            volumes: volumes.collect(),
        }
    }
}

/// Reads the value of `--repair-after`.
///
/// # Errors
/// What is wrong with it, and what to give.
pub fn repair_after(text: &str) -> Result<RepairAfter, String> {
    match parse_seconds(text) {
        Some(seconds @ 1..=LONGEST_S) => Ok(RepairAfter::Seconds(seconds)),
        _ if text.trim().eq_ignore_ascii_case("never") => Ok(RepairAfter::Never),
        _ => Err(
            "the delay before a repair must be 1s to 30d, like 10m or 1h30m, or 'never'".to_owned(),
        ),
    }
}

words! {
    /// Whether a pool rebuilds lost copies automatically.
    pub enum RepairMode {
        /// Automatic repair is enabled.
        On => "on",
        /// Automatic repair is disabled.
        Off => "off",
        /// An operator suspended automatic repair.
        Suspended => "suspended",
        /// An older version created the pool. Automatic repair is disabled until an operator chooses a setting.
        Unset => "unset",
        /// Automatic repair is enabled, but waits until every server is upgraded.
        OldServer => "old-head",
    }
}

words! {
    /// The state of the repair of one volume.
    pub enum VolumeRepairState {
        /// The device has not been failed or missing for long enough.
        Waiting => "waiting",
        /// The repair starts when other repairs have ended.
        Queued => "queued",
        /// The repair job is running.
        Running => "running",
        /// An operator paused the repair job.
        Paused => "paused",
        /// The repair job is waiting for a device.
        Stalled => "stalled",
        /// Automatic repair is disabled.
        Off => "off",
        /// An operator suspended automatic repair.
        Suspended => "suspended",
        /// An operator cancelled the repair job.
        Cancelled => "cancelled",
        /// A server of the pool runs a version that does not support repair.
        OldServer => "old-head",
        /// Too few devices are left to record a job.
        NoQuorum => "no-quorum",
        /// Another job is running on the volume.
        Busy => "busy",
        /// Another job on the volume is paused or stalled.
        BlockedByJob => "blocked-by-job",
        /// No complete copy is left to rebuild from.
        NoSource => "no-source",
        /// The placement rules allow no other device.
        NoDevice => "no-device",
        /// The allowed devices have too little free space.
        NoRoom => "no-room",
        /// The repair job could not be started. The daemon tries again.
        Failed => "failed",
    }
}

impl From<RepairState> for VolumeRepairState {
    fn from(source: RepairState) -> Self {
        match source {
            RepairState::Waiting => Self::Waiting,
            RepairState::Queued => Self::Queued,
            RepairState::Running => Self::Running,
            RepairState::Paused => Self::Paused,
            RepairState::Stalled => Self::Stalled,
            RepairState::Off => Self::Off,
            RepairState::Suspended => Self::Suspended,
            RepairState::Cancelled => Self::Cancelled,
            RepairState::OldServer => Self::OldServer,
            RepairState::NoQuorum => Self::NoQuorum,
            RepairState::Busy => Self::Busy,
            RepairState::BlockedByJob => Self::BlockedByJob,
            RepairState::NoSource => Self::NoSource,
            RepairState::NoDevice => Self::NoDevice,
            RepairState::NoRoom => Self::NoRoom,
            RepairState::Failed => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::seconds_text;

    #[test]
    fn the_delay_is_read_as_it_is_shown() {
        for (text, seconds) in [
            ("1s", 1),
            ("10m", 600),
            ("1h30m", 5400),
            ("1d1s", 86_401),
            ("30d", LONGEST_S),
        ] {
            assert_eq!(repair_after(text), Ok(RepairAfter::Seconds(seconds)));
            assert_eq!(seconds_text(seconds), text);
        }
        assert_eq!(repair_after("never"), Ok(RepairAfter::Never));
        for bad in [
            "",
            "0s",
            "10",
            "30d1s",
            "-1m",
            "5ms",
            "off",
            "99999999999999999999s",
        ] {
            assert!(repair_after(bad).is_err(), "{bad}");
        }
    }
}
