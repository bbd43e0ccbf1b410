//! What a dashboard shows, and how that changes.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Computer, Device, Domain, Job, Pool, ReservationType, ServerStatus, Session, VolumeHealth,
};
use crate::health::Health;

/// The objects that have changed since a cursor.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Overview {
    /// The cursor for the next request.
    pub cursor: String,
    /// All objects are listed, because no cursor was given or it is not known. Forget the others.
    pub complete: bool,
    /// A number that changes whenever an event is recorded.
    pub events: u64,
    /// The pool as a whole. Null if it has not changed.
    pub summary: Option<Summary>,
    /// New and changed volumes.
    pub volumes: Vec<VolumeSummary>,
    /// New and changed fence domains.
    pub domains: Vec<Domain>,
    /// New and changed sessions.
    pub sessions: Vec<Session>,
    /// What is gone: `volume/NAME`, `domain/NAME` or `session/ID`.
    pub removed: Vec<String>,
}

/// The pool as a whole.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Summary {
    /// Its problems.
    pub health: Health,
    /// Its space and state.
    pub pool: Pool,
    /// Its devices, without their lists of volumes.
    pub devices: Vec<Device>,
    /// The job of each volume that has one.
    pub jobs: Vec<Job>,
    /// All other jobs in progress: those of other kinds, and further jobs of a volume.
    #[serde(default)]
    pub more_jobs: Vec<Job>,
    /// All jobs once more, with the work on a device or on the pool as one job.
    #[serde(default)]
    pub combined_jobs: Vec<Job>,
    /// The servers, without the times that they were last seen.
    #[serde(rename = "heads")]
    pub servers: Vec<ServerStatus>,
    /// The servers and the witness, if the pool is made of local disks.
    #[serde(rename = "machines")]
    pub computers: Vec<Computer>,
}

/// A volume in a list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeSummary {
    /// Its name.
    pub name: String,
    /// Its LUN.
    pub lun: u16,
    /// Its capacity.
    pub size_bytes: u64,
    /// Whether it is thin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub thin: bool,
    /// Its health.
    pub health: VolumeHealth,
    /// How many copies of its data it has.
    pub mirrors: usize,
    /// How many of them are complete and in use. It is missing if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub good_copies: Option<usize>,
    /// The devices of those copies.
    pub devices: Vec<String>,
    /// How many snapshots it has.
    pub snapshots: usize,
    /// How many initiators have it as a disk.
    pub users: usize,
    /// How many initiators are registered.
    pub registered: usize,
    /// Its fence domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Whether it is the mailbox of that domain.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mailbox: bool,
    /// Its labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The initiators that hold its reservation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holders: Vec<String>,
    /// The initiators that have it as a disk, and that a reservation or a fence keeps out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<String>,
}

/// The reservation of a volume as it is enforced now, and whom it concerns.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Fencing {
    /// Whether the keys are known. They are not while the volume is not served.
    pub known: bool,
    /// The type of the persistent reservation.
    pub reservation: Option<ReservationType>,
    /// Whether there is a SCSI-2 reservation.
    pub scsi2: bool,
    /// The generation of the keys.
    pub generation: u32,
    /// The initiators that are registered, fenced or have the volume as a disk, by name.
    pub initiators: Vec<FencingInitiator>,
}

/// What one initiator may do with a volume now.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct FencingInitiator {
    /// Its name.
    pub initiator: String,
    /// Its registered keys, each once.
    pub keys: Vec<String>,
    /// Whether it holds the reservation.
    pub holder: bool,
    /// Whether a fence domain has fenced it.
    pub fenced: bool,
    /// How many of its sessions or NVMe queues have the volume as a disk.
    pub paths: usize,
    /// On how many of those a reservation or a fence refuses reads.
    pub reads_refused: usize,
    /// On how many of those a reservation or a fence refuses writes that its grant allows.
    pub writes_refused: usize,
    /// Whether its grant allows only reads.
    pub read_only: bool,
    /// How many of its commands got RESERVATION CONFLICT since the volume is served.
    pub conflicts: u64,
}

/// What would be lost if a device failed now.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Impact {
    /// The volumes whose only valid copy of some data is on it.
    pub data: Vec<String>,
    /// The volumes whose keys would lose their majority.
    pub keys: Vec<String>,
    /// Whether the pool's configuration would lose its majority.
    pub configuration: bool,
    /// Who would lose a quorum device.
    pub quorum_devices: Vec<String>,
}
