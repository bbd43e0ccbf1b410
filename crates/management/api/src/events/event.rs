//! What happens, field by field, and what it reads like: the schema of the audit trail.

use derive_more::Display;
use pool_model::PoolEvent;
use serde::{Deserialize, Serialize};

use super::attributed::Attributed;
use super::device::DeviceEvent;
use super::domain::DomainEvent;
use super::server::ServerEvent;
use super::service::{Crash, ServiceEvent};
use super::text::{after, by_other, differences, holder_name, lost_until, when};
use super::{Actor, FencingEvent, Operator, Party};
use crate::model::{LostUntil, Registrants, Writes};
use crate::size::HumanSize;

/// What happened, field by field, with what it reads like. The comments are the documentation of the log (`docs/events.md`).
#[derive(Clone, Debug, Display, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self", tag = "event", rename_all = "kebab-case")]
pub enum Event {
    /// The daemon is ready.
    #[display("daemon {version} started (pid {pid}) on {}{}", portals.join(", "), after(" ", after_crash))]
    DaemonStarted {
        /// Its build.
        version: String,
        /// Its process.
        pid: u32,
        /// The bound portals.
        portals: Vec<String>,
        /// How the previous daemon ended: `daemon` if only the daemon died, `machine` if the whole server went down; missing
        /// after a clean shutdown.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after_crash: Option<Crash>,
    },
    /// The daemon stops.
    #[display("daemon stopped: {reason}")]
    DaemonStopped {
        /// The reason.
        reason: String,
    },
    /// A device joined the pool.
    #[display("device {device} ({path}) added by {by}")]
    DeviceAdded {
        /// The device.
        device: String,
        /// The path of the device.
        path: String,
        /// Who requested it.
        by: Operator,
    },
    /// A device left the pool.
    #[display("device {device} removed by {by}")]
    DeviceRemoved {
        /// The device.
        device: String,
        /// Who requested it.
        by: Operator,
    },
    /// A device of the pool could not be opened.
    #[display("device {path} was NOT OPENED: {reason}")]
    DeviceNotOpened {
        /// The expected path.
        path: String,
        /// The reason.
        reason: String,
    },
    /// A volume was created.
    #[display("{volume}: created as LUN {lun}, {},{}{} by {by}", HumanSize(*size_bytes), when(*thin, " thin,"), after(" from ", from))]
    VolumeCreated {
        /// The volume.
        volume: String,
        /// Its LUN.
        lun: u16,
        /// Capacity.
        size_bytes: u64,
        /// It is thin; missing for a thick volume.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        thin: bool,
        /// The snapshot that it is a clone or view of; missing for other volumes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from: Option<String>,
        /// Who requested it.
        by: Operator,
    },
    /// A volume was deleted.
    #[display("{volume}: deleted{} by {by}", when(*forced, " although in use"))]
    VolumeDeleted {
        /// The volume.
        volume: String,
        /// It was deleted although it was in use.
        forced: bool,
        /// Who requested it.
        by: Operator,
    },
    /// A volume was grown.
    #[display("{volume}: grown to {} by {by}", HumanSize(*size_bytes))]
    VolumeGrown {
        /// The volume.
        volume: String,
        /// Capacity now.
        size_bytes: u64,
        /// Who requested it.
        by: Operator,
    },
    /// A snapshot was taken.
    #[display("{volume}: snapshot {snapshot} taken by {by}")]
    SnapshotCreated {
        /// The volume.
        volume: String,
        /// The snapshot.
        snapshot: String,
        /// Who requested it.
        by: Operator,
    },
    /// An image has arrived whole, and the volume is served with its data.
    #[display(
        "{volume}: image received{}, by {by}",
        after(" as snapshot ", snapshot)
    )]
    ImageReceived {
        /// The volume.
        volume: String,
        /// The snapshot that was taken of it. Null if none was.
        snapshot: Option<String>,
        /// Who requested it.
        by: Operator,
    },
    /// How often the copies of a volume are compared has changed.
    #[display("{volume}: verification set to {every} by {by}")]
    VerifyScheduled {
        /// The volume.
        volume: String,
        /// The period, `never`, or `pool` for the pool's schedule.
        every: String,
        /// Who requested it.
        by: Operator,
    },
    /// A snapshot was deleted.
    #[display("{volume}: snapshot {snapshot} deleted by {by}")]
    SnapshotDeleted {
        /// The volume.
        volume: String,
        /// The snapshot.
        snapshot: String,
        /// Who requested it.
        by: Operator,
    },
    /// A rollback to a snapshot has begun. The volume's data is not served until it has ended.
    #[display(
        "{volume}: rollback to snapshot {snapshot} begun by {by}; {}",
        if undo.is_empty() { "it cannot be undone".to_owned() } else { format!("snapshot {undo} undoes it") }
    )]
    RollbackStarted {
        /// The volume.
        volume: String,
        /// The snapshot.
        snapshot: String,
        /// The new snapshot with the data from before the rollback; empty with `--no-undo`.
        undo: String,
        /// Who requested it.
        by: Operator,
    },
    /// A volume is not served: its private region or a device of it cannot be trusted.
    #[display("{volume}: NOT SERVED: {reason}")]
    VolumeNotServed {
        /// The volume.
        volume: String,
        /// The reason.
        reason: String,
    },
    /// A volume that was not served is served now.
    #[display("{volume}: served again")]
    VolumeServed {
        /// The volume.
        volume: String,
    },
    /// An initiator's access has changed. If access was reduced, its I/O has ended.
    #[display("{volume}: {initiator} granted {access} by {by}")]
    GrantChanged {
        /// The volume.
        volume: String,
        /// iSCSI name, host NQN, `PREFIX*`, or `*`.
        initiator: String,
        /// `rw`, `ro` or `none`.
        access: String,
        /// Who requested it.
        by: Operator,
    },
    /// A grant was removed, so that the more general ones apply.
    #[display("{volume}: grant to {initiator} removed by {by}")]
    GrantRemoved {
        /// The volume.
        volume: String,
        /// The initiator that had the grant.
        initiator: String,
        /// Who requested it.
        by: Operator,
    },
    /// A nexus was registered, or its key changed.
    #[display(
        "{volume}: {party} registered{}{}",
        after(" in place of ", replaced),
        by_other(by, Some(party))
    )]
    Registered {
        /// The volume.
        volume: String,
        /// The registrant, with the new key.
        party: Party,
        /// The previous key; missing if there was none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replaced: Option<String>,
        /// Who did it. Differs from `party` with SPEC_I_PT and REGISTER AND MOVE.
        by: Option<Actor>,
    },
    /// A registration ended for a reason other than PREEMPT or CLEAR.
    #[display(
        "{volume}: {party} unregistered ({cause}){}",
        by_other(by, Some(party))
    )]
    Unregistered {
        /// The volume.
        volume: String,
        /// The former registrant, with the old key.
        party: Party,
        /// `own`, `unregistered`, `replace-lost`, `power-on` or `fence`.
        cause: String,
        /// Who did it.
        by: Option<Actor>,
    },
    /// A registration ended by PREEMPT or PREEMPT AND ABORT.
    #[display("{volume}: {party} PREEMPTED{}", after(" by ", by))]
    Preempted {
        /// The volume.
        volume: String,
        /// The former registrant, with the old key.
        party: Party,
        /// Who preempted; an operator with `keys remove` or `keys clear`.
        by: Option<Actor>,
    },
    /// A registration ended by CLEAR.
    #[display("{volume}: {party} cleared{}", after(" by ", by))]
    Cleared {
        /// The volume.
        volume: String,
        /// The former registrant, with the old key.
        party: Party,
        /// The initiator that sent the CLEAR.
        by: Option<Actor>,
    },
    /// A reservation was established.
    #[display("{volume}: {kind} reserved for {}{}", holder_name(holder), by_other(by, holder.as_ref()))]
    Reserved {
        /// The volume.
        volume: String,
        /// Type as in `keys --json`.
        #[serde(rename = "type")]
        kind: String,
        /// Its holder; null for the all-registrants types, which every registrant holds.
        holder: Option<Party>,
        /// Who did it.
        by: Option<Actor>,
    },
    /// A reservation ended.
    #[display("{volume}: {kind} of {} released ({cause}){}", holder_name(holder), by_other(by, holder.as_ref()))]
    Released {
        /// The volume.
        volume: String,
        /// Type as in `keys --json`.
        #[serde(rename = "type")]
        kind: String,
        /// Who held it; null for the all-registrants types.
        holder: Option<Party>,
        /// `own`, `clear`, `preempt`, `unregistered`, `replace-lost`, `power-on` or `fence`.
        cause: String,
        /// Who did it.
        by: Option<Actor>,
    },
    /// REGISTER AND MOVE gave the reservation to another nexus.
    #[display(
        "{volume}: {kind} moved from {party} to {to}{}",
        by_other(by, Some(party))
    )]
    ReservationMoved {
        /// The volume.
        volume: String,
        /// Type as in `keys --json`.
        #[serde(rename = "type")]
        kind: String,
        /// The holder before.
        party: Party,
        /// The holder now.
        to: Party,
        /// Who did it.
        by: Option<Actor>,
    },
    /// The logical unit's APTPL setting changed.
    #[display("{volume}: APTPL set to {}{}", u8::from(*aptpl), after(" by ", by))]
    PersistThroughPowerLoss {
        /// The volume.
        volume: String,
        /// The setting now.
        aptpl: bool,
        /// Who did it.
        by: Option<Actor>,
    },
    /// The loss of persistent reservation information was recorded.
    #[display("{volume}: reservation information LOST{}", after(" by ", by))]
    ReservationInformationLost {
        /// The volume.
        volume: String,
        /// Who did it.
        by: Option<Actor>,
    },
    /// REPLACE LOST RESERVATION, or an operator with `keys recover --clear`, ended the lost condition.
    #[display("{volume}: lost reservation replaced{}", after(" by ", by))]
    LostReservationReplaced {
        /// The volume.
        volume: String,
        /// Who did it.
        by: Option<Actor>,
    },
    /// The lost condition ended automatically: an initiator has registered since, and no recovered registration is left.
    #[display(
        "{volume}: reservation information is no longer marked as lost, no recovered registration is left{}",
        after(" by ", by)
    )]
    LostReservationConfirmed {
        /// The volume.
        volume: String,
        /// Who ended the condition, by registering or by removing the last recovered registration.
        by: Option<Actor>,
    },
    /// A SCSI-2 reservation began.
    #[display("{volume}: {party} reserved (SCSI-2)")]
    Scsi2Reserved {
        /// The volume.
        volume: String,
        /// The holder.
        party: Party,
    },
    /// A SCSI-2 reservation ended.
    #[display("{volume}: {party} released (SCSI-2){}", by_other(by, Some(party)))]
    Scsi2Released {
        /// The volume.
        volume: String,
        /// The initiator of the session.
        party: Party,
        /// Who did it.
        by: Option<Actor>,
    },
    /// A nexus lost access to the medium that it had before, and all its I/O has ended.
    #[display("{volume}: {party} FENCED{}{}", after(" by ", by), when(*aborted, ", its commands aborted"))]
    Fenced {
        /// The volume.
        volume: String,
        /// Who lost access.
        party: Party,
        /// Its tasks were aborted as well.
        aborted: bool,
        /// Who did it.
        by: Option<Actor>,
    },
    /// A logical unit or the target was reset by task management.
    #[display("{}{}: reset{}", volume.as_deref().unwrap_or("all volumes"), after(" of tenant ", tenant), after(" by ", by))]
    Reset {
        /// The tenant; missing for the provider.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tenant: Option<String>,

        /// The volume; null for all.
        volume: Option<String>,
        /// Who did it.
        by: Option<Actor>,
    },
    /// SANITIZE began.
    #[display("{volume}: SANITIZE began{}", after(" by ", by))]
    SanitizeStarted {
        /// The volume.
        volume: String,
        /// Who did it.
        by: Option<Actor>,
    },
    /// SANITIZE ended.
    #[display("{volume}: SANITIZE {}", if *complete { "done" } else { "NOT COMPLETE" })]
    SanitizeEnded {
        /// The volume.
        volume: String,
        /// The whole medium was sanitized.
        complete: bool,
    },
    /// An operator ended a SANITIZE that was running or had failed.
    #[display(
        "{volume}: SANITIZE cancelled by {by}; the volume is served, and is not completely erased"
    )]
    SanitizeCancelled {
        /// The volume.
        volume: String,
        /// Who did it.
        by: Operator,
    },
    /// An operator deleted a record of the pool that could not be read.
    #[display("the pool's unreadable record {record} was discarded by {by}")]
    RecordDiscarded {
        /// `target-ports`, `boots` or `repair`.
        record: String,
        /// Who did it.
        by: Operator,
    },
    /// The daemon imported a pool that it did not own before.
    #[display("pool {pool} imported from {} by {by}", devices.join(", "))]
    PoolImported {
        /// Identity of the pool.
        pool: String,
        /// The paths it was found on.
        devices: Vec<String>,
        /// Who requested it.
        by: Operator,
    },
    /// The daemon released its pool and marked it as cleanly exported.
    #[display("pool {pool} exported{} by {by}", when(*forced, " although in use"))]
    PoolExported {
        /// Identity of the pool.
        pool: String,
        /// It was exported although initiators were logged in.
        forced: bool,
        /// Who requested it.
        by: Operator,
    },
    /// A copy was removed from a mirrored volume.
    #[display("{volume}: copy on {} removed by {by}", devices.join(", "))]
    MirrorRemoved {
        /// The volume.
        volume: String,
        /// The devices that the copy was on.
        devices: Vec<String>,
        /// Who requested it.
        by: Operator,
    },
    /// The copies of the data and of the keys were compared.
    #[display("{volume}: verified by {by}, {}", differences(*mismatched_bytes, *repaired_bytes))]
    VolumeVerified {
        /// The volume.
        volume: String,
        /// How much differed.
        mismatched_bytes: u64,
        /// How much of it was repaired.
        repaired_bytes: u64,
        /// Who requested it.
        by: Operator,
    },
    /// A volume was renamed.
    #[display("{volume}: renamed to {name} by {by}")]
    VolumeRenamed {
        /// The name before.
        volume: String,
        /// The name now.
        name: String,
        /// Who requested it.
        by: Operator,
    },
    /// The daemon added a device without data: the file of a witness, or a tiebreaker in a pool with two devices.
    #[display("device {device} ({path}) added to hold a vote, keys and the configuration")]
    WitnessAdded {
        /// The device.
        device: String,
        /// The path of the device.
        path: String,
    },
    /// A tiebreaker is not needed any more.
    #[display("tiebreaker {device} removed")]
    WitnessRemoved {
        /// The device.
        device: String,
    },
    /// An operator chose one copy of the keys over the quorum.
    #[display("{volume}: keys RECOVERED from {device} (sequence {copy_sequence}){} by {by}", lost_until(*until))]
    KeysRecovered {
        /// The volume.
        volume: String,
        /// The device whose copy was taken.
        device: String,
        /// The sequence number of that copy.
        copy_sequence: u64,
        /// What ends the condition that information was lost: `registered` or `replaced`; null with `--clear`.
        #[serde(default)]
        until: Option<LostUntil>,
        /// Who requested it.
        by: Operator,
    },
    /// The write mode of a volume changed.
    #[display("{volume}: writes are {writes} by {by}")]
    VolumeWritesChanged {
        /// The volume.
        volume: String,
        /// The new write mode: `durable` or `cached`.
        writes: Writes,
        /// Who requested it.
        by: Operator,
    },
    /// What counts as one registrant of a volume has changed.
    #[display("{volume}: each {registrants} is one registrant, by {by}")]
    VolumeRegistrantsChanged {
        /// The volume.
        volume: String,
        /// The new registrant mode: `session` or `initiator`.
        registrants: Registrants,
        /// Who requested it.
        by: Operator,
    },
    /// Events of the pool and its background work.
    #[serde(untagged)]
    Pool(Attributed<PoolEvent>),
    /// Events of races and fences.
    #[serde(untagged)]
    Fencing(Attributed<FencingEvent>),
    /// Events of the storage under a device.
    #[serde(untagged)]
    Device(DeviceEvent),
    /// Events of the sessions of initiators.
    #[serde(untagged)]
    Session(super::session::SessionEvent),
    /// Events of a fence domain.
    #[serde(untagged)]
    Domain(DomainEvent),
    /// Events of access to the daemon: files, names, certificates.
    #[serde(untagged)]
    Service(ServiceEvent),
    /// Events of schedules of snapshots.
    #[serde(untagged)]
    Schedule(super::schedule::ScheduleEvent),
    /// Events of the settings of automatic repair.
    #[serde(untagged)]
    Repair(super::repair::RepairEvent),
    /// Events of the pool's space.
    #[serde(untagged)]
    Space(super::space::SpaceEvent),
    /// Changes of the settings of checksums.
    #[serde(untagged)]
    Checksums(super::checksums::ChecksumEvent),
    /// Events of encryption at rest.
    #[serde(untagged)]
    Encryption(super::encryption::EncryptionEvent),
    /// Events of other sites and of replica groups.
    #[serde(untagged)]
    Replica(super::replica::ReplicaEvent),
    /// Events of servers that share the pool.
    #[serde(untagged)]
    #[serde(rename = "head")]
    Server(ServerEvent),
}
