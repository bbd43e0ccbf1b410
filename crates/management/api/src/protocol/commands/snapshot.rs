//! Commands on snapshots, clones, transfers of images and schedules.

use super::VolumeCreate;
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
        /// Keep room for all data of each volume, so that its snapshot is never lost for lack of room. For a thin volume, the
        /// room is only promised.
        #[serde(default)]
        reserve: bool,
    } -> Vec<model::Snapshot>,
    route: POST "/snapshots", role: Volumes, runs_on: Serving;

    /// Lists snapshots.
    SnapshotList {
        /// Only those of this tenant. The daemon sets it for a tenant's request.
        #[serde(skip)]
        tenant: Option<String>,
        /// Only those of this volume.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        volume: Option<String>,
        /// Return only what comes after this `VOLUME@NAME`. With this or `limit`, the list is sorted by it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
        /// Return at most this many.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        limit: Option<usize>,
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
        /// Likewise if a clone is being filled from it. The unfilled part of that clone is zeroed.
        #[serde(default)]
        force: bool,
    } -> (),
    route: POST "/snapshots/{name}/delete", role: Volumes, runs_on: Serving;

    /// Renames a snapshot of each volume. A schedule deletes only snapshots that have its names.
    SnapshotRename {
        /// The name of the snapshots.
        name: String,
        /// Their new name.
        new_name: String,
        /// The volumes. Leave it out if `domain` is given.
        #[serde(default)]
        volumes: Vec<String>,
        /// A fence domain, for those of its volumes that have the snapshot.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
    } -> Vec<model::Snapshot>,
    route: POST "/snapshots/{name}/rename", role: Volumes, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            4
        }
    };

    /// Begins to roll each volume back to its snapshot. The reply lists the new snapshots that undo this. Thin volumes are
    /// done at once. The rollback of a thick volume continues in the background, and the volume shows it under `snapshots`.
    SnapshotRollback {
        /// The name of the snapshots.
        name: String,
        /// The volumes. Leave it out if `domain` is given.
        #[serde(default)]
        volumes: Vec<String>,
        /// A fence domain, for all of its volumes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
        /// Take no snapshot of the present data, which is then gone for good. Only newer snapshots need room. The reply is empty.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        no_undo: bool,
        /// Allow `no_undo` although the snapshot has damaged blocks where the volume is intact.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        accept_damage: bool,
        /// Change nothing, and fail if the rollback would. Initiators that are logged in are checked last. The reply is empty.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        dry_run: bool,
    } -> Vec<model::Snapshot>,
    route: POST "/snapshots/{name}/rollback", role: Volumes, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.accept_damage { 4 } else { 1 }
        }
    };

    /// Holds or releases a snapshot of each volume, or notes that the next increment of a backup builds on it.
    SnapshotKeep {
        /// The name of the snapshots.
        name: String,
        /// The volumes. Leave it out if `domain` is given.
        #[serde(default)]
        volumes: Vec<String>,
        /// A fence domain, for those of its volumes that have the snapshot.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
        /// Whether it is held. Nobody can delete a held snapshot.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        held: Option<bool>,
        /// Whether it is the last one that was sent. No schedule deletes that one. `true` takes this mark from all older
        /// snapshots.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        last_sent: Option<bool>,
        /// With `last_sent`: an older snapshot that has the mark too, because the increment may not have arrived.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        base: Option<String>,
    } -> Vec<model::Snapshot>,
    route: POST "/snapshots/{name}/keep", role: Volumes, runs_on: Serving;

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
        /// Makes this read a part of a job.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        job: Option<model::SendProgress>,
        /// Do not fail at damaged blocks. The reply lists them, and has the text `ringfence: this block was lost.` in their
        /// place.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        skip_damaged: bool,
    } -> model::SnapshotData,
    route: POST "/volumes/{volume}/snapshots/{name}/read", role: Volumes, runs_on: Serving,
    rules: {
        fn link_version(&self) -> u8 {
            if self.skip_damaged {
                return 4;
            }
            if self.job.is_some() { 3 } else { 1 }
        }
    };

    /// Creates a clone or a read-only view of a snapshot. It can be used at once. A thin clone of a thin volume shares the
    /// snapshot's chunks, unless it asks for other copies, devices, layout or chunks. A job fills any other clone.
    SnapshotClone {
        /// The volume that has the snapshot.
        volume: String,
        /// The snapshot.
        name: String,
        /// The new volume. A size of 0 stands for the snapshot's. The block size is always that of `volume`. Unless it says
        /// otherwise, it is thin if `volume` is, and then has as many copies.
        new: Box<VolumeCreate>,
        /// Create a view, which takes no space and no writes.
        #[serde(default)]
        view: bool,
        /// Keep no room for the snapshot while the clone is filled. If the snapshot is lost meanwhile, so is the clone.
        #[serde(default)]
        no_reserve: bool,
    } -> model::Volume,
    route: POST "/volumes/{volume}/snapshots/{name}/clone", role: Volumes, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            self.new.link_version()
        }
    };

    /// Creates a volume that a transfer fills with an image. Its data is not served until the transfer is finished. If the
    /// transfer gets no request for 30 s, or the daemon stops and the transfer is not resumed, the volume is deleted.
    TransferCreate {
        /// The new volume.
        new: Box<VolumeCreate>,
    } -> model::Transfer,
    route: POST "/transfers", role: Volumes, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            self.new.link_version()
        }
    };

    /// Begins a transfer of what has changed since a snapshot. The volume must still have that snapshot's data, which is not
    /// served until the transfer is finished. If the transfer gets no request for 30 s, or the daemon stops and the transfer
    /// is not resumed, the volume is rolled back.
    TransferIncrement {
        /// The volume.
        volume: String,
        /// The UUID of the snapshot that the increment builds on.
        base_uuid: String,
        /// The name of the snapshot that the transfer will take.
        snapshot: String,
        /// A smaller volume grows to this size. That is not undone.
        size_bytes: u64,
    } -> model::Transfer,
    route: POST "/volumes/{volume}/transfers", role: Volumes, runs_on: Serving;

    /// Writes parts of an image. A request without parts keeps the transfer alive. After a failed write the transfer is undone.
    TransferWrite {
        /// The volume.
        volume: String,
        /// The transfer.
        id: String,
        /// At most 1,024 parts, which do not overlap. Their data is at most 4 MiB together.
        #[serde(default)]
        parts: Vec<model::TransferPart>,
    } -> (),
    route: POST "/volumes/{volume}/transfers/{id}/write", role: Volumes, runs_on: Serving;

    /// Lets a transfer survive a restart of the daemon or a failover. Send it once before the first write, and again after any
    /// request has failed. The reply has a new ID for the further writes. Repeat all writes that no flush has covered. The daemon
    /// waits 30 s for this request after it has started. The error `not-found` means that the transfer is finished or undone.
    TransferResume {
        /// The volume.
        volume: String,
        /// The first ID of the transfer.
        id: String,
        /// About how much data is still to come, without zeroes. If a thin volume has no room for it, the error is `no-space`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        data_bytes: Option<u64>,
        /// How much an increment has still to change, with zeroes. If a thick volume has no room for the old data, the error is
        /// `no-space`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        changed_bytes: Option<u64>,
        /// With `changed_bytes`: up to 256 offsets that are spread evenly over those changes.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        changed_offsets: Vec<u64>,
    } -> model::Transfer,
    route: POST "/volumes/{volume}/transfers/{id}/resume", role: Volumes, runs_on: Serving,
    rules: {
        fn link_version(&self) -> u8 {
            if self.data_bytes.or(self.changed_bytes).is_some() || !self.changed_offsets.is_empty() { 4 } else { 3 }
        }
    };

    /// Makes the writes durable that were sent with this ID, and were answered before this request was sent.
    TransferFlush {
        /// The volume.
        volume: String,
        /// The transfer.
        id: String,
    } -> (),
    route: POST "/volumes/{volume}/transfers/{id}/flush", role: Volumes, runs_on: Serving,
    rules: {
        fn link_version(&self) -> u8 {
            3
        }
    };

    /// Makes the data of a transfer durable, and serves it.
    TransferFinish {
        /// The volume.
        volume: String,
        /// The transfer.
        id: String,
        /// A snapshot to take of the result, for the next increment to build on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        snapshot: Option<model::ReceivedSnapshot>,
    } -> model::Volume,
    route: POST "/volumes/{volume}/transfers/{id}/finish", role: Volumes, runs_on: Serving;

    /// Undoes a transfer. It waits up to 10 s for that; a longer rollback continues in the background.
    TransferAbort {
        /// The volume.
        volume: String,
        /// The transfer.
        id: String,
    } -> (),
    route: DELETE "/volumes/{volume}/transfers/{id}", role: Volumes, runs_on: Serving;

    /// Creates a schedule, or changes the one with this name. A new schedule takes its first snapshot at once.
    ScheduleSet {
        /// The schedule.
        schedule: model::NewSchedule,
    } -> model::Schedule,
    route: POST "/schedules", role: Volumes, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.schedule.matching.is_some() { 5 } else { 1 }
        }
    };

    /// Lists the schedules.
    ScheduleList {} -> Vec<model::Schedule>,
    route: GET "/schedules", role: Read, runs_on: Serving;

    /// Removes a schedule. Its snapshots stay.
    ScheduleRemove {
        /// The schedule.
        name: String,
    } -> (),
    route: DELETE "/schedules/{name}", role: Volumes, runs_on: Serving;
}
