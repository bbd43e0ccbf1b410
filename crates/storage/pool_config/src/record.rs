//! The records of a pool's configuration, as data.

use iscsi_name::Grantee;
pub use pool_model::{DeviceRole, Persist, Writes};
use pool_model::{FailureCause, JobName};
pub(crate) mod checksums;
pub(crate) mod hidden;
pub(crate) mod moves;
pub(crate) mod numbered_stores;
pub(crate) mod pool;
pub(crate) mod queue;
pub(crate) mod replica;
pub(crate) mod resume;
pub(crate) mod snapshot;
pub(crate) mod tenant;
pub(crate) mod thin;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::hidden::{StoreRecord, VerifyRecord};
use self::snapshot::{OriginRecord, SnapshotRecord};
use pool_device::label::CONFIG_OFFSET_BYTES;

/// What an initiator may do with a volume. Ordered: `None < Ro < Rw`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Access {
    /// The initiator does not see the volume.
    #[default]
    None,
    /// Reads.
    Ro,
    /// Reads and writes.
    Rw,
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Access::None => "none",
            Access::Ro => "ro",
            Access::Rw => "rw",
        })
    }
}

/// Logical block size of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub enum BlockSize {
    /// 512 bytes.
    #[default]
    B512,
    /// 4,096 bytes.
    B4096,
}

impl BlockSize {
    /// The size in bytes.
    pub const fn bytes(self) -> u32 {
        match self {
            BlockSize::B512 => 512,
            BlockSize::B4096 => 4096,
        }
    }
}

impl From<BlockSize> for u32 {
    fn from(size: BlockSize) -> u32 {
        size.bytes()
    }
}

impl TryFrom<u32> for BlockSize {
    type Error = String;

    fn try_from(bytes: u32) -> Result<Self, String> {
        match bytes {
            512 => Ok(BlockSize::B512),
            4096 => Ok(BlockSize::B4096),
            other => Err(format!(
                "logical block size {other}: it must be 512 or 4096"
            )),
        }
    }
}

/// A device of the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRecord {
    /// Identity of the device; also in its label.
    pub uuid: Uuid,
    /// The operator's name for it.
    pub name: String,
    /// Where it was last opened.
    pub path: String,
    /// Size in bytes that ringfence uses.
    pub size_bytes: u64,
    /// First byte of the area that extents come from; a multiple of 1 MiB.
    pub data_offset_bytes: u64,
    /// Length of that area in bytes; a multiple of 1 MiB.
    pub data_length_bytes: u64,
    /// Its role.
    #[serde(default)]
    pub role: DeviceRole,
    /// Why it is failed, by an error or by an operator. Nothing on it is used until it is brought online.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
    /// The cause of `failed`. Versions up to 0.2.0 leave it out, so read it with [`DeviceRecord::failure_cause`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_for: Option<FailureCause>,
    /// Nothing new is placed on it. It is being emptied, or was emptied and has not been put back into use.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
    /// Its replacement. This device leaves the pool when it is empty. Set only while it is `closed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<Uuid>,
    /// The server that it is in, if the pool is made of the local disks of several servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "machine")]
    pub computer: Option<String>,
    /// Its server is being removed from the pool. It stays `closed` although copies and keys are still on it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub released: bool,
}

/// Reads the cause from a failure reason that a version up to 0.2.0 has stored.
fn cause_in_old_record(reason: &str) -> FailureCause {
    if reason.contains("left behind when the pool was recovered") {
        FailureCause::LeftBehind
    } else if reason.contains("it went back to an older state") {
        FailureCause::Reverted
    } else {
        FailureCause::Other
    }
}

impl DeviceRecord {
    /// The cause of its failure, or `None` if it has not failed.
    pub fn failure_cause(&self) -> Option<FailureCause> {
        let reason = self.failed.as_deref()?;
        Some(
            self.failed_for
                .unwrap_or_else(|| cause_in_old_record(reason)),
        )
    }

    /// Marks it as failed.
    pub fn fail(&mut self, cause: FailureCause, reason: &str) {
        (self.failed_for, self.failed) = (Some(cause), Some(reason.to_owned()));
    }

    /// Length in bytes of the area for the configuration, which a device keeps when it grows.
    pub fn config_length_bytes(&self) -> u64 {
        self.data_offset_bytes.saturating_sub(CONFIG_OFFSET_BYTES)
    }
}

/// A contiguous range of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The device.
    pub device: Uuid,
    /// First byte on the device.
    pub offset_bytes: u64,
    /// Length in bytes.
    pub length_bytes: u64,
}

impl Extent {
    /// Whether the two have a byte in common.
    pub fn overlaps(&self, other: &Extent) -> bool {
        self.device == other.device
            && self.offset_bytes < other.offset_bytes.saturating_add(other.length_bytes)
            && other.offset_bytes < self.offset_bytes.saturating_add(self.length_bytes)
    }
}

/// A replica of a volume's private region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysReplica {
    /// Identity of the replica; also in its headers.
    pub uuid: Uuid,
    /// Where it is.
    #[serde(flatten)]
    pub extent: Extent,
}

/// How the columns of a plex make up its address space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "layout")]
pub enum PlexLayout {
    /// One column; its extents follow one another.
    Linear,
    /// Stripe units are assigned to the columns in rotation, starting with the first column.
    Striped {
        /// Bytes of a stripe unit; a power of two, 4 KiB to 16 MiB.
        stripe_unit_bytes: u64,
    },
}

/// A sequence of extents that follow one another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    /// The extents in address order.
    pub extents: Vec<Extent>,
}

/// Whether a plex takes part in the volume's I/O.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "state")]
pub enum PlexState {
    /// It takes part, in the regions that are not stale.
    #[default]
    Attached,
    /// It does not take part. When it is reattached, only the regions that its stale bitmap does not mark are trusted.
    Detached {
        /// Why, for people.
        reason: String,
    },
}

/// One complete copy of a volume's public region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plex {
    /// Identity of the plex.
    pub uuid: Uuid,
    /// How the columns combine.
    #[serde(flatten)]
    pub layout: PlexLayout,
    /// The columns; one when linear.
    pub columns: Vec<Column>,
    /// Its intents of atomic writes and its region log, on a device of the plex.
    pub log: Extent,
    /// Room for the missed ranges that do not fit into its log, on the same device. It is added when it is first needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overflow: Option<Extent>,
    /// Whether it takes part in I/O.
    #[serde(flatten)]
    pub state: PlexState,
    /// The plex that this one will replace. Extents that are the same in both are shared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<Uuid>,
    /// Its copy of the volume's checksums.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<checksums::ChecksumArea>,
}

impl Plex {
    /// Every extent of it, including those of its log and its checksums.
    pub fn extents(&self) -> impl Iterator<Item = &Extent> {
        self.columns
            .iter()
            .flat_map(|column| &column.extents)
            .chain(std::iter::once(&self.log))
            .chain(&self.overflow)
            .chain(self.checksums.iter().flat_map(|area| &area.extents))
    }

    /// Whether any of it is on `device`.
    pub fn is_on(&self, device: Uuid) -> bool {
        self.extents().any(|extent| extent.device == device)
    }

    /// Whether it takes part in I/O.
    pub fn is_attached(&self) -> bool {
        self.state == PlexState::Attached
    }
}

/// What a job is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub enum JobKind {
    /// Adds a plex.
    AddMirror,
    /// Moves the volume to other devices or another layout.
    Migrate,
    /// Moves the volume off a device that stays in the pool.
    Evacuate {
        /// The device.
        device: Uuid,
    },
    /// Moves the volume from a device to its replacement.
    Replace {
        /// The device that is replaced.
        old: Uuid,
        /// The replacement.
        new: Uuid,
    },
}

impl JobKind {
    /// The device that everything moves away from.
    pub fn leaves(&self) -> Option<Uuid> {
        match self {
            Self::AddMirror | Self::Migrate => None,
            Self::Evacuate { device } | Self::Replace { old: device, .. } => Some(*device),
        }
    }
}

impl From<&Job> for JobName {
    fn from(job: &Job) -> Self {
        match job.repair {
            true => Self::Repair,
            false => Self::from(&job.kind),
        }
    }
}

impl From<&JobKind> for JobName {
    fn from(kind: &JobKind) -> Self {
        match kind {
            JobKind::AddMirror => Self::AddMirror,
            JobKind::Migrate => Self::Migrate,
            JobKind::Evacuate { .. } => Self::Evacuate,
            JobKind::Replace { .. } => Self::Replace,
        }
    }
}

/// Work on a volume that survives restarts: the plexes that are being filled, and what is removed afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Identity of the job.
    pub uuid: Uuid,
    /// Its role.
    #[serde(flatten)]
    pub kind: JobKind,
    /// Plexes that are being filled.
    pub fresh: Vec<Uuid>,
    /// Plexes that are removed when the job is done.
    pub retire: Vec<Uuid>,
    /// Replicas of the private region that are added. They are candidates in [`VolumeRecord::keys`].
    #[serde(default)]
    pub keys_fresh: Vec<Uuid>,
    /// Replicas of the private region that are removed.
    #[serde(default)]
    pub keys_retire: Vec<Uuid>,
    /// The limit in bytes per second. With `None`, the job slows down while clients are active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_bytes_per_second: Option<u64>,
    /// An operator paused it.
    #[serde(default)]
    pub paused: bool,
    /// The pool started it to replace a lost copy. Its kind is [`JobKind::Evacuate`], so an older version completes it as an
    /// evacuation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repair: bool,
    /// An operator has given up the retired plexes, so the job does not wait for them if blocks are damaged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gives_up: bool,
    /// [`VolumeRecord::placement`] when it is done.
    #[serde(default)]
    pub placement: Vec<Uuid>,
    /// [`VolumeRecord::keys_placement`] when it is done.
    #[serde(default)]
    pub keys_placement: Vec<Uuid>,
}

/// Why a volume waits for an operator: disks were reverted, and no other device has its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolledBack {
    /// The devices.
    pub devices: BTreeSet<Uuid>,
    /// The configuration may have been reverted with them, so no plex is proven current.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub configuration: bool,
    /// The devices were not reverted. They came from a copy of the pool that was served separately.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub diverged: bool,
    /// It is a thin volume, and an operator has given up its own copies or one of its slabs, or has accepted a reverted slab.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub slabs: bool,
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Identity of the volume.
    pub uuid: Uuid,
    /// The operator's name for it.
    pub name: String,
    /// Logical unit number, 0 to 16383, for the life of the volume. A [store](Self::store) has that of its owner.
    pub lun: u16,
    /// NAA designator (SPC-4 7.8.6.6) in hexadecimal digits. It is locally assigned (NAA=3h), unless it was kept from other
    /// storage. A kept EUI-64 (SPC-4 7.8.6.5) has `eui.` before its digits.
    pub naa: String,
    /// Unit serial number, 1 to 64 ASCII characters.
    pub serial: String,
    /// Size of the public region in bytes; a multiple of 4096.
    pub size_bytes: u64,
    /// The bytes at the end of the public region that initiators do not see: a multiple of the block size, less than 4096.
    #[serde(default, skip_serializing_if = "is_default")]
    pub padding_bytes: u64,
    /// Logical block size.
    pub block_size: BlockSize,
    /// What survives a reboot.
    pub persist: Persist,
    /// When a write is acknowledged.
    #[serde(default, skip_serializing_if = "Writes::is_cached")]
    pub writes: Writes,
    /// Bytes of a region of the region log: a power of two, at least 1 MiB.
    pub region_bytes: u64,
    /// Set if its region log may list active extents of this size, and the ranges that copies have missed. It is a power of two
    /// of at least 1 MiB, and does not change while the volume has a log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extent_bytes: Option<u64>,
    /// The copies of the public region, 1 to [`MAX_PLEXES`].
    pub plexes: Vec<Plex>,
    /// The candidates for replicas of the private region (keys). Their own headers say which of them are members.
    pub keys: Vec<KeysReplica>,
    /// The wanted number of replicas of the private region.
    pub keys_wanted: u8,
    /// The devices that the data is restricted to; empty for any.
    #[serde(default)]
    pub placement: Vec<Uuid>,
    /// The devices that an operator chose for the private region. They are used where possible.
    #[serde(default)]
    pub keys_placement: Vec<Uuid>,
    /// Intact copies of the keys may be old, and no operator has chosen one yet. The pool was recovered without a majority of
    /// its configuration, or disks were reverted. The volume is not served.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keys_doubtful: bool,
    /// Its data may be old. It is not served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rolled_back: Option<RolledBack>,
    /// The job in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Job>,
    /// Grants by initiator name; `*` is everyone not named, `domain:NAME` the members of a fence domain.
    /// A `*` inside a name is an ordinary character here.
    pub grants: BTreeMap<String, Access>,
    /// Grants to all initiators whose names begin with a prefix, by that prefix without its `*`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub prefix_grants: BTreeMap<String, Access>,
    /// An operator has protected it from deletion and rollback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// Labels that programs have attached to it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Set if it belongs to a tenant. [`VolumeRecord::lun`] is then only its number in the pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenancy: Option<tenant::Tenancy>,
    /// Its rate limits.
    #[serde(default, skip_serializing_if = "tenant::Limits::is_empty")]
    pub limits: tenant::Limits,
    /// Its snapshots, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<SnapshotRecord>,
    /// The snapshot that it is being rolled back to. Its data is not served meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<Uuid>,
    /// Set while it is a view, or a clone that is not filled yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<OriginRecord>,
    /// It was created for an image that has not fully arrived. Its data is not served, and it is deleted if the transfer ends
    /// early.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
    /// Its jobs other than [`VolumeRecord::job`] that continue after a restart.
    #[serde(default, skip_serializing_if = "resume::Resume::is_empty")]
    pub resume: resume::Resume,
    /// Set if its copies are compared regularly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VerifyRecord>,
    /// Its part in the pool's schedule of verifications. An older version may drop it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pool_verify: checksums::PoolVerifyRecord,
    /// Set if every read is verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<checksums::ChecksumsRecord>,
    /// Set if it is a store of another volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreRecord>,
    /// Set if its data is in slabs, and not in its plexes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thin: Option<thin::ThinRecord>,
    /// Set while another site serves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<replica::ReplicaRecord>,
    /// The UUID of the other site's volume, if this one was adopted as its replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known_as: Option<Uuid>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A record whose content the pool does not interpret. It is stored as one line of JSON with these fields, a newline, and the
/// content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentRecord {
    /// Identity of the document.
    pub uuid: Uuid,
    /// What it is, such as `domain`.
    pub kind: String,
    /// Its name, unique in its kind.
    pub name: String,
    /// The extents that it owns, the quorum region first. They are not allocated to anything else.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extents: Vec<Extent>,
    /// The content, at most [`MAX_DOCUMENT_BYTES`].
    #[serde(skip)]
    pub body: Vec<u8>,
}

/// Most bytes of a document's content.
pub const MAX_DOCUMENT_BYTES: usize = 2 << 20;

/// Most plexes of a volume, those that a job is filling included.
pub const MAX_PLEXES: usize = 8;

/// What marks an EUI-64 in [`VolumeRecord::naa`].
const EUI_PREFIX: &str = "eui.";

impl VolumeRecord {
    /// The tenant that owns it. `None` stands for the provider.
    pub fn tenant(&self) -> Option<&str> {
        iscsi_name::tenant::of(&self.name)
    }

    /// The LUN at which initiators find it, in the target of its owner.
    pub fn public_lun(&self) -> u16 {
        self.tenancy.map_or(self.lun, |tenancy| tenancy.lun)
    }

    /// Every extent of every region. An extent that two plexes share appears twice.
    pub fn extents(&self) -> impl Iterator<Item = &Extent> {
        self.plexes
            .iter()
            .flat_map(Plex::extents)
            .chain(self.keys.iter().map(|replica| &replica.extent))
    }

    /// What `initiator` may do: its own grant, else that of its longest prefix, else that of `*`, else nothing. The record does
    /// not know the members of fence domains.
    pub fn access_of(&self, initiator: &str) -> Access {
        let own = self.grants.get(initiator).copied();
        own.or_else(|| self.prefix_grant(initiator).map(|(_, access)| access))
            .or_else(|| self.grants.get("*").copied())
            .unwrap_or_default()
    }

    /// The longest prefix of `name` that has a grant, and that grant.
    pub fn prefix_grant(&self, name: &str) -> Option<(&str, Access)> {
        // Of two prefixes of one name, the longer one sorts later.
        let mut prefixes = self.prefix_grants.iter().rev();
        let (prefix, access) = prefixes.find(|(prefix, _)| name.starts_with(prefix.as_str()))?;
        Some((prefix, *access))
    }

    /// The grants whose names look like patterns but match only an initiator of exactly that name.
    pub fn literal_patterns(&self) -> impl Iterator<Item = (&str, Access)> {
        let grants = self.grants.iter();
        let patterns = grants.filter(|(name, _)| Grantee::parse(name).is_pattern());
        patterns.map(|(name, access)| (name.as_str(), *access))
    }

    /// Whether it has an EUI-64 in place of an NAA designator. It never has both, because udev and multipath would prefer the
    /// NAA designator.
    pub fn has_eui(&self) -> bool {
        self.naa.starts_with(EUI_PREFIX)
    }

    /// The hexadecimal digits of its designator.
    pub fn designator_digits(&self) -> &str {
        self.naa.strip_prefix(EUI_PREFIX).unwrap_or(&self.naa)
    }

    /// Its designator as operators and programs see it: `0x` or `eui.`, and the digits.
    pub fn designator_text(&self) -> String {
        let prefix = if self.has_eui() { "" } else { "0x" };
        format!("{prefix}{}", self.naa)
    }

    /// The DESIGNATOR TYPE (SPC-4 7.8.6.1) and the bytes of its designator. `None` if the stored text is not hexadecimal.
    pub fn designator(&self) -> Option<(u8, Vec<u8>)> {
        let digits = self.designator_digits();
        let bytes = u128::from_str_radix(digits, 16).ok()?.to_be_bytes();
        let bytes = bytes[bytes.len().checked_sub(digits.len() / 2)?..].to_vec();
        Some((if self.has_eui() { 2 } else { 3 }, bytes))
    }

    /// Whether it has an NAA designator or a serial number that ringfence would not have given it.
    pub fn has_foreign_identity(&self) -> bool {
        !self.naa.starts_with('3') || !self.serial.bytes().all(|byte| byte.is_ascii_alphanumeric())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pool_device::label::Areas;

    #[test]
    fn a_device_that_grew_has_the_room_for_the_configuration_that_it_had() {
        let areas = Areas::of(1 << 30).unwrap();
        let mut record = DeviceRecord {
            uuid: Uuid::nil(),
            name: "d".into(),
            path: "/d".into(),
            size_bytes: 1 << 30,
            data_offset_bytes: areas.data_offset_bytes,
            data_length_bytes: areas.data_length_bytes,
            role: DeviceRole::Data,
            failed: None,
            failed_for: None,
            closed: false,
            replaced_by: None,
            released: false,
            computer: None,
        };
        assert_eq!(record.config_length_bytes(), areas.config_length_bytes);
        record.size_bytes = 1 << 40;
        assert_eq!(record.config_length_bytes(), areas.config_length_bytes);
    }

    #[test]
    fn the_reason_of_a_failure_decides_only_in_a_record_without_a_cause() {
        use FailureCause::{LeftBehind, Other, Reverted};
        let reverted = "it went back to an older state, such as a snapshot";
        for (reason, stored, cause) in [
            (Some(reverted), None, Some(Reverted)),
            (
                Some("left behind when the pool was recovered"),
                None,
                Some(LeftBehind),
            ),
            (Some("an operator said so"), None, Some(Other)),
            (Some(reverted), Some("other"), Some(Other)),
            (Some(reverted), Some("of-a-later-version"), Some(Other)),
            (Some("other words"), Some("reverted"), Some(Reverted)),
            (None, None, None),
        ] {
            let record = serde_json::json!({
                "uuid": Uuid::nil(), "name": "d", "path": "/d", "size_bytes": 0, "data_offset_bytes": 0, "data_length_bytes": 0,
                "failed": reason, "failed_for": stored,
            });
            let record: DeviceRecord = serde_json::from_value(record).unwrap();
            assert_eq!(record.failure_cause(), cause, "{record:?}");
        }
    }
}
