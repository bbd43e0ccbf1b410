//! Commands on snapshots.

use crate::model;
use crate::protocol::command::commands;

commands! { $
    /// Takes a snapshot of each volume, all at one instant.
    SnapshotCreate {
        /// The name of the snapshots.
        name: String,
        /// The volumes. Leave it out if `domain` is given.
        #[serde(default)]
        volumes: Vec<String>,
        /// A fence domain, for all of its volumes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
        /// Keep room for all data of each volume, so that its snapshot is never lost for lack of room.
        #[serde(default)]
        reserve: bool,
    } -> Vec<model::Snapshot>,
    route: POST "/snapshots", role: Operate, runs_on: Serving;

    /// Lists snapshots.
    SnapshotList {
        /// Only those of this volume.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        volume: Option<String>,
    } -> Vec<model::Snapshot>,
    route: GET "/snapshots", role: Read, runs_on: Serving;

    /// Shows one snapshot.
    SnapshotShow {
        /// The volume.
        volume: String,
        /// The snapshot.
        name: String,
    } -> model::Snapshot,
    route: GET "/volumes/{volume}/snapshots/{name}", role: Read, runs_on: Serving;

    /// Deletes a snapshot of each volume. In a fence domain, volumes without it are left out.
    SnapshotDelete {
        /// The name of the snapshots.
        name: String,
        /// The volumes. Leave it out if `domain` is given.
        #[serde(default)]
        volumes: Vec<String>,
        /// A fence domain, for all of its volumes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
        /// Delete it even if its volume is being rolled back to it. The volume is then served with a mixture of old and new data.
        #[serde(default)]
        force: bool,
    } -> (),
    route: POST "/snapshots/{name}/delete", role: Operate, runs_on: Serving;

    /// Begins to roll each volume back to its snapshot. The reply lists the new snapshots that undo this. The rollback continues
    /// in the background, and each volume shows it under `snapshots`.
    SnapshotRollback {
        /// The name of the snapshots.
        name: String,
        /// The volumes. Leave it out if `domain` is given.
        #[serde(default)]
        volumes: Vec<String>,
        /// A fence domain, for all of its volumes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
    } -> Vec<model::Snapshot>,
    route: POST "/snapshots/{name}/rollback", role: Operate, runs_on: Serving;

    /// Lists the ranges that were written between two snapshots of a volume, some thousands at a time.
    SnapshotChanges {
        /// The volume.
        volume: String,
        /// The later snapshot.
        name: String,
        /// The earlier snapshot. Without it, the ranges are those that may have other data than zeroes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        since: Option<String>,
        /// Begin at this byte of the volume.
        #[serde(default)]
        from_bytes: u64,
    } -> model::SnapshotChanges,
    route: GET "/volumes/{volume}/snapshots/{name}/changes", role: Read, runs_on: Serving;

    /// Reads data of a snapshot.
    SnapshotRead {
        /// The volume.
        volume: String,
        /// The snapshot.
        name: String,
        /// The first byte.
        offset_bytes: u64,
        /// How many bytes, at most 4 MiB.
        length_bytes: u64,
    } -> model::SnapshotData,
    route: POST "/volumes/{volume}/snapshots/{name}/read", role: Operate, runs_on: Serving;

    /// Creates a schedule, or changes the one with this name. A new schedule takes its first snapshot at once.
    ScheduleSet {
        /// The schedule.
        schedule: model::NewSchedule,
    } -> model::Schedule,
    route: POST "/schedules", role: Operate, runs_on: Serving;

    /// Lists the schedules.
    ScheduleList {} -> Vec<model::Schedule>,
    route: GET "/schedules", role: Read, runs_on: Serving;

    /// Removes a schedule. Its snapshots stay.
    ScheduleRemove {
        /// The schedule.
        name: String,
    } -> (),
    route: DELETE "/schedules/{name}", role: Operate, runs_on: Serving;
}
