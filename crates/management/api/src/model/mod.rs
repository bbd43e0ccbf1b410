//! The objects that the daemon reports, as printed by `--json`. `docs/json.md` documents their fields. Fields are only ever
//! added.

mod address;
mod available;
mod backup;
mod checksums;
mod cluster;
mod computer;
mod connection;
mod device;
mod disk;
mod domain;
mod encryption;
mod failover;
pub mod grant;
mod https;
mod job;
mod keys;
mod largest;
mod load;
mod overview;
mod pool;
mod reach;
mod registrants;
mod repair;
mod replica;
mod schedule;
mod server;
mod setting;
mod snapshot;
pub mod space;
mod support;
mod tenant;
mod token;
mod transfer;
mod volume;
mod words;

use std::path::PathBuf;

pub use address::{NvmeAddress, PoolAddress};
pub use available::AvailableDisk;
pub use backup::BackupState;
pub use checksums::{
    ChecksumsDefault, PoolChecksums, VERIFY_WITH_POOL, VolumeChecksums, damage_advice,
};
pub use cluster::{Cluster, ClusterSoftware};
pub use computer::{
    Computer, ComputerRole, Invitation, Link, Reachability, RiskCause, ServerRecovery,
};
pub use connection::{Connection, IscsiConnection, NvmeConnection, ServerPath};
pub use device::{Device, DeviceCause, DeviceRole, DeviceStatus};
pub use disk::{DeviceLatency, OperationLatency, PhysicalDisk, Smart, Symptom};
pub use domain::{
    Domain, DomainMember, DomainQuorum, DomainState, DomainVerdict, DomainVolume, Fence,
    FenceCause, MemberFence, MemberState, Prefer, QuorumState, RaceOutcome, RaceVerdict,
};
pub use encryption::Encryption;
pub use failover::{FailoverState, Maintenance, MaintenanceState, ServerCause, ServerStatus};
pub use grant::{Alias, Grant, GrantInForce, Grants, KeyLeft};
pub use https::{ClientKind, ClientSetup, Https, HttpsOptions, HttpsServer};
use jiff::Timestamp;
pub use job::{Job, JobEnd, JobKind, JobOutcome, JobStatus, Progress};
pub use keys::{
    Keys, KeysCopy, KeysRecovery, KeysRegistration, KeysReplica, KeysReservation, LostUntil,
    ReservationType, registration_key,
};
pub use largest::{LargeSnapshot, LargeVolume, Largest};
pub use load::{DeviceLoad, History, HistoryPoint, InitiatorLoad, Load, Rate, VolumeLoad, Work};
pub use overview::{Fencing, FencingInitiator, Impact, Overview, Summary, VolumeSummary};
pub use pool::{
    DIRTY_LIMIT_BYTES, MissingDevice, Pool, PoolRecovery, PoolState, PoolVerification, Restore,
    VerificationRun, dirty_limit_text,
};
pub use pool_model::check;
pub use reach::{PortalChoice, Reach, is_loopback_portal};
pub use registrants::Registrants;
pub use repair::{Repair, RepairMode, VolumeRepair, VolumeRepairState, repair_after};
pub use replica::{
    Lack, LackLevel, PromotedSite, Promotion, RecoveryPoint, Rejoined, ReplicaGroup, ReplicaRole,
    Site, SiteInvitation, Sites, SuspendedGrant, replica_keep, replica_period, replica_rate,
};
pub use schedule::{At, Calendar, Matching, NewSchedule, Schedule, schedule_period, verify_period};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use server::{Failover, LocalDisks, Server, ServerState};
pub use setting::Writes;
pub use snapshot::{
    ChangedRange, Origin, Rollback, SNAPSHOT_READ_BYTES, Snapshot, SnapshotChanges, SnapshotData,
    SnapshotState, VolumeSnapshots,
};
pub use space::{
    DegradedRoom, GiveUpSnapshots, PoolSpace, Room, SlabTrouble, SpaceLevel, ThinGroup,
};
pub use support::SupportFile;
pub use tenant::Tenant;
pub use token::{Token, TokenRole};
pub use transfer::{
    ReceivedSnapshot, SendProgress, TRANSFER_BYTES, TRANSFER_PARTS, Transfer, TransferPart,
};
pub use volume::{
    LayoutName, MapEntry, MapRegion, NotVerified, PersistMode, Plex, PlexStatus, Verified,
    VerifiedAll, VerifySchedule, Volume, VolumeHealth, VolumeMap, VolumeState, ZeroAgain, Zeroing,
};
use words::words;

use crate::failure::Failure;
use crate::health::Health;

words! {
    /// What an initiator may do with a volume.
    #[derive(clap::ValueEnum)]
    pub enum AccessRight {
        /// No access. REPORT LUNS does not list the volume
        None => "none",
        /// Read only
        #[value(name = "ro")]
        ReadOnly => "ro",
        /// Read, write and reserve
        #[value(name = "rw")]
        ReadWrite => "rw",
    }
}

/// The status of the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// Version of the daemon's build.
    pub version: String,
    /// The daemon was built without optimization, and is not meant for real use. Omitted if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unoptimized: bool,
    /// The process ID of the daemon.
    pub pid: u32,
    /// The state directory.
    pub state: PathBuf,
    /// iSCSI name of the target.
    pub target_name: String,
    /// The portals that the daemon listens on, sorted by relative target port.
    pub portals: Vec<Portal>,
    /// The NVMe subsystem, if the daemon has an NVMe portal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme: Option<NvmeStatus>,
    /// The I/O engine of the reactors.
    pub io: String,
    /// Number of reactors.
    pub reactors: usize,
    /// Its fence domains, by name.
    #[serde(default)]
    pub domains: Vec<StatusDomain>,
    /// The certificates of the API: the daemon's own, those of clients that have connected since it started, and those that it
    /// refuses.
    #[serde(default)]
    pub certificates: Vec<CertificateInfo>,
    /// The number of volumes in each write mode.
    #[serde(default)]
    pub writes: StatusWrites,
    /// The health of the daemon. Null if the daemon does not report it.
    #[serde(default)]
    pub health: Option<Health>,
    /// The servers that share the pool, sorted by name. Empty if the pool is not shared.
    #[serde(default)]
    #[serde(rename = "heads")]
    pub servers: Vec<ServerStatus>,
    /// The servers and the witness, if the pool is made of the local disks of several servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "machines")]
    pub computers: Vec<Computer>,
    /// The URLs of the web UI. Empty if the daemon does not serve it. Only the active server reports them, and not to a tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web: Option<Vec<String>>,
}

/// A certificate that the daemon knows, or refuses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CertificateInfo {
    /// The name in the certificate. For a refused certificate that has not been seen, the name or serial number that was given.
    pub name: String,
    /// Its serial number; null when it has not been seen.
    pub serial: Option<String>,
    /// Its file, or the address of the client that presented it.
    pub at: Option<String>,
    /// When it expires.
    pub ends: Option<Timestamp>,
    /// Whole days until it expires. Negative if it has expired.
    pub days_left: Option<i64>,
    /// Whether the daemon refuses it.
    pub refused: bool,
    /// The only fence domain in which it is valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Its owner has a newer one, and has not used this one since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaced: bool,
}

/// What a change would do to guests, one sentence each.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Warnings(pub Vec<String>);

/// The number of volumes in each write mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StatusWrites {
    /// Volumes that acknowledge a write when it is on the disk.
    pub durable: usize,
    /// Volumes that acknowledge a write when the server has received it.
    pub cached: usize,
}

/// A summary of a fence domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StatusDomain {
    /// Its name.
    pub domain: String,
    /// The overall state of the domain.
    pub state: DomainState,
    /// Number of the last decision.
    pub epoch: u64,
    /// How many members it has.
    pub members: usize,
    /// The names of the members that have no access.
    pub fenced: Vec<String>,
}

/// One portal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Portal {
    /// The bound address, `ADDR:PORT`.
    pub address: String,
    /// Relative target port identifier and target portal group tag.
    pub target_port: u16,
}

/// How NVMe hosts reach the volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NvmeStatus {
    /// The NQN of the subsystem.
    pub nqn: String,
    /// The bound addresses, `ADDR:PORT`. Those that move with the pool come first.
    pub portals: Vec<std::net::SocketAddr>,
}

/// An iSCSI session, or an NVMe controller with all its queues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Session {
    /// The ID for `session drop`. It is not reused while the daemon runs.
    pub id: u64,
    /// iSCSI name of the initiator, or NQN of the NVMe host.
    pub initiator: String,
    /// The tenant whose target it is logged in to. Omitted for the provider's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The ISID, as `0x` and 12 hexadecimal digits. Zero for an NVMe host.
    pub isid: String,
    /// The identifier of an NVMe host, in the form of a UUID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_id: Option<String>,
    /// The identifier of an NVMe controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub controller: Option<u16>,
    /// Target session identifying handle.
    pub tsih: u16,
    /// The type of the session.
    pub kind: SessionKind,
    /// Relative target port identifier, or the identifier of an NVMe port.
    pub target_port: u16,
    /// The portal's address.
    pub portal: String,
    /// The standby that forwards the session. Omitted if the initiator is connected to the active server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// The initiator's address.
    pub address: String,
    /// How the initiator authenticated.
    pub auth: SessionAuth,
    /// When the session entered the full feature phase.
    pub since: Timestamp,
    /// `DOMAIN/MEMBER` of the initiator. Null if it is not in a fence domain.
    #[serde(default)]
    pub member: Option<String>,
    /// Whether that member is fenced.
    #[serde(default)]
    pub fenced: bool,
}

/// The number of good copies of a volume's keys or of the pool's configuration, and the number that is required.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Quorum {
    /// The number of copies that are up to date.
    pub current: usize,
    /// The total number of copies.
    pub of: usize,
    /// The number of copies required to make a change, and to continue after a restart.
    pub needed: usize,
}

impl Quorum {
    /// `current` good copies out of `of`. More than half are required.
    pub fn new(current: usize, of: usize) -> Self {
        Self {
            current,
            of,
            needed: of / 2 + 1,
        }
    }
}

/// What `--json` prints to stderr for a failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ErrorObject {
    /// The failure.
    pub error: Failure,
}

words! {
    /// The type of an iSCSI session.
    pub enum SessionKind {
        /// A session for access to volumes.
        Normal => "normal",
        /// A session that only lists targets.
        Discovery => "discovery",
    }
}

words! {
    /// How a session was authenticated.
    pub enum SessionAuth {
        /// No authentication.
        None => "none",
        /// The initiator authenticated with CHAP.
        Chap => "chap",
        /// The initiator and the target both authenticated with CHAP.
        MutualChap => "mutual-chap",
    }
}

words! {
    /// Where a CHAP account is stored.
    pub enum ChapSource {
        /// In the file given with `--chap-file`.
        File => "file",
        /// In the pool.
        Pool => "pool",
    }
}

#[cfg(test)]
mod tests {
    use pool_model::DeviceErrors;
    use pool_model::recovery::{RecoveryVersion, RecoveryVolume};
    use pool_model::{ByteRange, Mismatch};
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::schemas;

    fn stays<T: Serialize + DeserializeOwned>(line: &str) {
        let value: T = serde_json::from_str(line).unwrap();
        assert_eq!(serde_json::to_string(&value).unwrap(), line);
    }

    fn fields<T: JsonSchema>(example: &str) {
        let schema = schemars::schema_for!(T).to_value();
        let example: serde_json::Value = serde_json::from_str(example).unwrap();
        let names = |value: &serde_json::Value| -> Vec<String> {
            let mut names: Vec<String> = value.as_object().unwrap().keys().cloned().collect();
            names.sort();
            names
        };
        assert_eq!(names(&schema["properties"]), names(&example));
    }

    /// The first lines are held to be what there is by the next test.
    #[test]
    fn what_other_crates_define_is_described_as_it_is() {
        fields::<schemas::ByteRange>(r#"{"offset_bytes":0,"length_bytes":4096}"#);
        fields::<schemas::DamagedRange>(
            r#"{"volume":"v","snapshot":"s","offset_bytes":0,"length_bytes":4096}"#,
        );
        fields::<schemas::DeviceErrors>(r#"{"read":1,"write":2,"flush":3,"hang":4}"#);
        fields::<schemas::Mismatch>(
            r#"{"offset_bytes":0,"length_bytes":4096,"plexes":[1],"problem":"why","repaired":true}"#,
        );
        let prefer = schemars::schema_for!(Prefer).to_value();
        for known in prefer["oneOf"].as_array().unwrap() {
            serde_json::from_value::<fencing::Prefer>(known["const"].clone()).unwrap();
        }
    }

    /// Scripts read these fields, and the volume manager defines them.
    #[test]
    fn what_the_pool_defines_is_shown_as_documented() {
        stays::<ByteRange>(r#"{"offset_bytes":0,"length_bytes":4096}"#);
        stays::<DeviceErrors>(r#"{"read":1,"write":2,"flush":3,"hang":4}"#);
        stays::<Mismatch>(
            r#"{"offset_bytes":0,"length_bytes":4096,"plexes":[1],"problem":"why","repaired":true}"#,
        );
        stays::<RecoveryVersion>(r#"{"sequence":7,"paths":["/dev/sdb"]}"#);
        stays::<RecoveryVolume>(r#"{"volume":"v","complete":true,"missing":["d1"]}"#);
        stays::<Quorum>(r#"{"current":2,"of":3,"needed":2}"#);
    }
}
