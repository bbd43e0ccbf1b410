//! The events of schedules of snapshots, and of the holds that keep snapshots from them.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::Operator;

/// What happened to a schedule or a hold.
#[derive(Clone, Debug, Display, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ScheduleEvent {
    /// A schedule of snapshots was created or changed.
    #[display("schedule {schedule} set by {by}: every {every}, keeping {keep}")]
    ScheduleSet {
        /// The schedule.
        schedule: String,
        /// Its period.
        every: String,
        /// How many snapshots it keeps.
        keep: u16,
        /// Who requested it.
        by: Operator,
    },
    /// A schedule of snapshots was removed.
    #[display("schedule {schedule} removed by {by}")]
    ScheduleRemoved {
        /// The schedule.
        schedule: String,
        /// Who requested it.
        by: Operator,
    },
    /// A snapshot was renamed.
    #[display("snapshot {volume}@{snapshot} renamed to {new_name} by {by}")]
    SnapshotRenamed {
        /// The volume.
        volume: String,
        /// The name before.
        snapshot: String,
        /// The name now.
        new_name: String,
        /// Who requested it.
        by: Operator,
    },
    /// A snapshot was held, so that nobody can delete it.
    #[display("snapshot {volume}@{snapshot} held by {by}")]
    SnapshotHeld {
        /// The volume.
        volume: String,
        /// The snapshot.
        snapshot: String,
        /// Who requested it.
        by: Operator,
    },
    /// A snapshot was released, so that it can be deleted again, by a schedule too.
    #[display("snapshot {volume}@{snapshot} released by {by}")]
    SnapshotReleased {
        /// The volume.
        volume: String,
        /// The snapshot.
        snapshot: String,
        /// Who requested it.
        by: Operator,
    },
    /// A schedule has failed, or whole periods have passed without a snapshot.
    #[display("schedule {schedule} is behind: {reason}")]
    ScheduleMissed {
        /// The schedule.
        schedule: String,
        /// What happened.
        reason: String,
    },
}
