//! Volumes.

use pool_model::{DamagedRange, Mismatch};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;
use super::{Job, Origin, Quorum, Registrants, VolumeSnapshots, Writes};
use crate::schemas;

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Volume {
    /// Its name. The provider sees that of a tenant's volume as `TENANT/NAME`.
    pub name: String,
    /// Its logical unit number, in the target of its owner.
    pub lun: u16,
    /// UUID.
    pub uuid: String,
    /// NAA identifier of VPD page 83h, `0x` and 16 or 32 digits. A volume that has kept an EUI-64 has `eui.` in place of `0x`.
    pub naa: String,
    /// The serial number of VPD page 80h.
    #[serde(default)]
    pub serial: String,
    /// Whether the volume is served.
    pub state: VolumeState,
    /// Why the volume is not served or has failed, or why it is degraded if `plexes` does not show the cause.
    pub reason: Option<String>,
    /// Whether the volume is not served because a device reverted to an older state. `volume accept-older-data` serves the older
    /// data.
    #[serde(default)]
    pub rolled_back: bool,
    /// The volume is not served until an operator chooses its keys with `keys recover`, because the pool was recovered or a
    /// device went back to an older state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keys_doubtful: bool,
    /// It is `rolled_back` because a slab with its chunks was given up, or was accepted with older data. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub chunks_lost: bool,
    /// Guests can read it, but their writes are refused for `reason`. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub writes_refused: bool,
    /// Its keys were recovered, and initiators get an error until they register again. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keys_lost: bool,
    /// How far a guest's SANITIZE has come. Omitted unless one is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sanitize_percent: Option<u8>,
    /// A SANITIZE has failed or was stopped, and initiators get an error until it is repeated or cancelled. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sanitize_failed: bool,
    /// Capacity.
    pub size_bytes: u64,
    /// How much of one copy takes space on its devices. In a large pool the figure may be minutes old. Omitted until it has been
    /// measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocated_bytes: Option<u64>,
    /// It takes space only for the chunks that are written. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub thin: bool,
    /// The size of its chunks. Omitted unless it is thin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chunk_bytes: Option<u32>,
    /// The size of the chunks that hold its data, for one copy. Omitted unless it is thin and its tables have been read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// The part of `used_bytes` that snapshots or other volumes read too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_bytes: Option<u64>,
    /// Logical block size, 512 or 4096.
    pub block_size_bytes: u32,
    /// The layout of its data.
    pub layout: LayoutName,
    /// The number of stripe columns. It is 1 for a linear layout.
    pub columns: usize,
    /// The bytes stored in one column before the next column is used. Null for a linear layout.
    pub stripe_unit_bytes: Option<u64>,
    /// The number of copies of the data, excluding those that a job is still filling. It includes `missing_copies`.
    pub mirrors: usize,
    /// The copies that it has yet to get, because it was created while a device or a server was down.
    #[serde(default)]
    pub missing_copies: usize,
    /// The condition of its copies.
    pub health: VolumeHealth,
    /// Whether its keys survive a reboot of the server.
    pub persist: PersistMode,
    /// When a write is acknowledged. If a daemon does not report this field, it is `cached`.
    #[serde(default = "Volume::writes_untold")]
    pub writes: Writes,
    /// What counts as one registrant: a session, or an initiator with all of its sessions.
    #[serde(default)]
    pub registrants: Registrants,
    /// Devices with an extent of it, in the order of addresses.
    pub devices: Vec<String>,
    /// The devices that it is restricted to. Omitted if it may use any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub on: Vec<String>,
    /// Devices with a copy of its private region.
    pub keys_on: Vec<String>,
    /// The copies of its keys; null while they cannot be read.
    #[serde(default)]
    pub keys: Option<Quorum>,
    /// The number of sessions that have access to it.
    pub sessions: usize,
    /// The initiators with access that have sent it a command in a current session. They keep it from being deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_use_by: Vec<String>,
    /// The copies of the data.
    pub plexes: Vec<Plex>,
    /// The job in progress. Null if there is none.
    pub job: Option<Job>,
    /// The fence domain it is in, or whose mailbox it is; null when there is none.
    #[serde(default)]
    pub domain: Option<String>,
    /// Whether it is the mailbox of that domain.
    #[serde(default)]
    pub mailbox: bool,
    /// The members of that domain that have no access, by name.
    #[serde(default)]
    pub fenced: Vec<String>,
    /// It cannot be deleted or rolled back. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// Its labels. Omitted if it has none.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub labels: crate::labels::Labels,
    /// Its limit of commands per second. Omitted if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iops: Option<u64>,
    /// Its limit of bytes per second. Omitted if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_bytes_per_second: Option<u64>,
    /// The limits that its tenant cannot raise. Omitted if it has no tenant, or if the provider has set none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider_limits: Option<crate::limits::ProviderLimits>,
    /// The percentage of its latest writes that have waited for the region log. A thin volume counts all writes to its slabs.
    /// Omitted if there were few writes, or if it has no log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_wait_percent: Option<u8>,
    /// Its snapshots. Omitted if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<VolumeSnapshots>,
    /// The snapshot that it reads from. Omitted unless it is a view, or a clone that is not filled yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// How far its new space is zeroed. Omitted once all of it is. The volume can be used meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zeroing: Option<Zeroing>,
    /// The request that created or grew it had to zero the new space first. `warnings` says why. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub zeroed_first: bool,
    /// Its data is not served, because an image is being written to it. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub receiving: bool,
    /// Set if it is a replica, which no guest sees: the site that may write to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_of: Option<String>,
    /// Its checksums. Omitted if they are off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<super::VolumeChecksums>,
    /// The ranges of the volume and its snapshots that no copy has intact, as far as they have been found. A thin volume
    /// without checksums can have some, because it shares its slabs. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<schemas::DamagedRange>")]
    pub damaged: Vec<DamagedRange>,
    /// Its scheduled verification. Omitted if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VerifySchedule>,
    /// When it was last verified completely, by a schedule or by a command. Omitted before the first time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_verified: Option<jiff::Timestamp>,
    /// The volume whose snapshots, map or checksums it stores. Omitted unless it is such a hidden volume, which is not
    /// listed and not served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_of: Option<String>,
    /// Risks to the volume, and what to do about them. Only replies about a single volume include them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The part of a new or grown volume that is zeroed in the background. It reads as zeroes already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Zeroing {
    /// How much of it is zeroed.
    pub done_bytes: u64,
    /// Its size.
    pub total_bytes: u64,
    /// Why that part cannot be used. Null if it can.
    pub trouble: Option<String>,
}

words! {
    /// What is zeroed after the map of a volume's zeroed chunks was lost.
    #[derive(clap::ValueEnum)]
    pub enum ZeroAgain {
        /// The chunks that the readable part of the map does not mark. Data that guests wrote there is lost
        Unmarked => "unmarked",
        /// All of the new space. Everything that guests wrote there is lost
        All => "all",
        /// Nothing. The new space may show the data of deleted volumes
        None => "none",
    }
}

impl Volume {
    /// The problem of a volume that a SANITIZE keeps from its guests: its level, its text, and the advice.
    pub fn sanitize_problem(&self) -> Option<(crate::health::Level, String, String)> {
        use crate::health::Level;
        let name = &self.name;
        let (level, why, remedy) = match (self.sanitize_percent, self.sanitize_failed) {
            (Some(_), _) => (
                Level::Warning,
                "a guest is erasing it with SANITIZE",
                "wait until it ends",
            ),
            (None, true) => (
                Level::Critical,
                "a SANITIZE has failed or was stopped",
                "let a guest repeat it",
            ),
            (None, false) => return None,
        };
        Some((
            level,
            format!("volume {name} refuses I/O and reservations, because {why}"),
            format!(
                "{remedy}, or serve the partly erased volume: '{}'",
                advice::command!("volume cancel-sanitize {}", name)
            ),
        ))
    }

    /// Its damaged ranges in a few words, if there are any.
    pub fn damage_in_words(&self) -> Option<String> {
        (!self.damaged.is_empty()).then(|| DamagedRange::list(&self.damaged))
    }

    fn writes_untold() -> Writes {
        Writes::Cached
    }
}

/// How often the copies of a volume are compared and repaired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VerifySchedule {
    /// The time from the end of one comparison to the start of the next, in seconds.
    pub every_s: u64,
    /// When the last scheduled one ended. Null before the first.
    pub last: Option<jiff::Timestamp>,
    /// How much of the data has checksums.
    pub checksummed_bytes: u64,
    /// It is the pool's schedule, because the volume has none of its own. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub of_pool: bool,
}

/// A copy of the data of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Plex {
    /// The number of the copy, starting at 0. `volume map` shows it as `copy`.
    pub plex: usize,
    /// UUID.
    pub uuid: String,
    /// The state of the copy.
    pub state: PlexStatus,
    /// Why it is detached.
    pub reason: Option<String>,
    /// The layout of the copy.
    pub layout: LayoutName,
    /// The number of stripe columns. It is 1 for a linear layout.
    pub columns: usize,
    /// The bytes stored in one column before the next column is used. Null for a linear layout.
    pub stripe_unit_bytes: Option<u64>,
    /// Its devices, in the order of addresses.
    pub devices: Vec<String>,
    /// The number of bytes that are out of date.
    pub stale_bytes: u64,
    /// How much of it is up to date, in whole percent; 100 only when all of it is.
    pub synced_percent: u8,
}

/// Where a volume is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeMap {
    /// The volume.
    pub volume: String,
    /// The volume is thin, so its data lies in slabs. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub thin: bool,
    /// The extents, sorted by region and offset.
    pub extents: Vec<MapEntry>,
}

/// A range of a volume, and the range of a device that stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MapEntry {
    /// The region that the extent belongs to.
    pub region: MapRegion,
    /// The extent holds the checksums of a copy. Its region is then `log`. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checksums: bool,
    /// The slab that it belongs to, which may hold chunks of the thin volume and of others. The offset is then one in the slab.
    /// Omitted for any other extent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slab: Option<String>,
    /// The number of the copy of the data or of the keys, starting at 0.
    pub copy: u16,
    /// The column of a striped copy, from 0; null otherwise.
    pub column: Option<usize>,
    /// Offset in the region, or in the column where there is one.
    pub offset_bytes: u64,
    /// The length of the extent.
    pub length_bytes: u64,
    /// The device.
    pub device: String,
    /// Offset on the device.
    pub device_offset_bytes: u64,
}

/// What `volume verify` found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Verified {
    /// The volume.
    pub volume: String,
    /// The number of bytes compared.
    pub checked_bytes: u64,
    /// The number of bytes skipped because a copy is still being brought up to date there.
    pub skipped_bytes: u64,
    /// The number of bytes that differ between copies, or cannot be read from one of them.
    pub mismatched_bytes: u64,
    /// The number of those bytes that were repaired.
    pub repaired_bytes: u64,
    /// The number of differing bytes for which no majority or checksum shows which copy is correct. Use `believe` to repair
    /// them.
    #[serde(default)]
    pub undecided_bytes: u64,
    /// The first mismatches, sorted by offset.
    #[schemars(with = "Vec<schemas::Mismatch>")]
    pub mismatches: Vec<Mismatch>,
    /// The ranges of the volume and its snapshots that fail their checksums in every copy. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<schemas::DamagedRange>")]
    pub damaged: Vec<DamagedRange>,
    /// Copies of the keys that were not current.
    pub keys_stale: Vec<String>,
    /// How many of those were repaired.
    pub keys_repaired: usize,
    /// Why no checksums were used or stored, although the volume is to have them. Only older versions report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_checksums: Option<String>,
}

/// What the comparison of all volumes found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VerifiedAll {
    /// The volumes that were compared, sorted by LUN. Each lists at most ten mismatches.
    pub volumes: Vec<Verified>,
    /// The volumes that could not be compared.
    pub not_verified: Vec<NotVerified>,
}

/// A volume that could not be compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NotVerified {
    /// The volume.
    pub volume: String,
    /// Why it could not be compared.
    pub reason: String,
}

impl Verified {
    /// Whether every difference that was found has been repaired.
    pub fn is_clean(&self) -> bool {
        self.mismatched_bytes == self.repaired_bytes
            && self.keys_stale.len() == self.keys_repaired
            && self.damaged.is_empty()
    }
}

words! {
    /// Whether a volume is served.
    pub enum VolumeState {
        /// The volume is served.
        Online => "online",
        /// The volume is not served.
        NotServed => "not-served",
    }
}

words! {
    /// The condition of the copies of a volume.
    pub enum VolumeHealth {
        /// All copies are present and up to date.
        Good => "good",
        /// All copies are present, and one is being brought up to date.
        Resync => "resync",
        /// The volume has fewer good copies of its data or keys than it should, or its resync is paused or stalled, or it
        /// does not accept writes at the moment.
        Degraded => "degraded",
        /// No copy of the data is complete. Data that is in no copy cannot be read. A view or an unfilled clone has failed
        /// when its snapshot cannot be read, and a thin volume when one of its slabs cannot.
        Failed => "failed",
        /// The volume is not served.
        NotServed => "not-served",
    }
}

words! {
    /// Whether the keys of a volume survive a reboot of the server.
    pub enum PersistMode {
        /// They survive if they were registered with APTPL.
        Aptpl => "aptpl",
        /// They always survive.
        Always => "always",
    }
}

impl From<pool_model::Persist> for PersistMode {
    fn from(source: pool_model::Persist) -> Self {
        use pool_model::Persist as Source;
        match source {
            Source::Aptpl => Self::Aptpl,
            Source::Always => Self::Always,
        }
    }
}

words! {
    /// The layout of a copy of the data.
    #[derive(clap::ValueEnum)]
    pub enum LayoutName {
        /// Extents follow one another
        Linear => "linear",
        /// Data is striped across several devices
        Striped => "striped",
    }
}

words! {
    /// The state of a copy of the data.
    pub enum PlexStatus {
        /// The copy is in use.
        Attached => "attached",
        /// A job is copying data to it.
        Filling => "filling",
        /// The copy is not in use.
        Detached => "detached",
    }
}

words! {
    /// A region of a volume.
    pub enum MapRegion {
        /// The data.
        Public => "public",
        /// The keys.
        Private => "private",
        /// The intent records of atomic writes, and the list of regions that may differ between copies.
        Log => "log",
    }
}
