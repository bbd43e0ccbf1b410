//! The pool.

use pool_model::recovery::{RecoveryVersion, RecoveryVolume};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;
use super::{PoolSpace, Quorum, Repair};

/// The pool that the daemon serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Pool {
    /// Its UUID. Null if it has no device.
    pub uuid: Option<String>,
    /// The overall state of the pool.
    pub state: PoolState,
    /// Its devices, by name.
    pub devices: Vec<String>,
    /// The names of the devices that are not healthy, for example missing or failed.
    pub devices_missing: Vec<String>,
    /// How many volumes it has.
    pub volumes: usize,
    /// The names of the volumes that are not served.
    pub volumes_not_served: Vec<String>,
    /// The names of the volumes that have no complete copy of their data.
    pub volumes_failed: Vec<String>,
    /// The names of the volumes that have fewer good copies of their data or keys than they should.
    pub volumes_degraded: Vec<String>,
    /// The names of the volumes that have a copy that is being brought up to date.
    pub volumes_resync: Vec<String>,
    /// Space of all data devices.
    pub size_bytes: u64,
    /// Space allocated to volumes and to the slabs of thin volumes.
    pub used_bytes: u64,
    /// Space left.
    pub free_bytes: u64,
    /// The copies of its configuration.
    pub config: Quorum,
    /// How full its configuration is. Omitted if the pool has no device, for a tenant, and by older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<crate::schemas::ConfigSpace>")]
    pub config_space: Option<pool_model::ConfigSpace>,
    /// The state of automatic repair. Null if the pool has no device.
    #[serde(default)]
    pub repair: Option<Repair>,
    /// Whether only encrypted devices may be added.
    #[serde(default)]
    pub require_encryption: bool,
    /// Its settings for checksums and verification. Omitted if the pool has no device, for a tenant, and by older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<super::PoolChecksums>,
    /// The most data that has to be compared after a crash, unless `dirty_unlimited` lifts that. Omitted like `checksums`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dirty_limit_bytes: Option<u64>,
    /// Whether that limit is lifted for volumes that have checksums and current copies on two servers. Omitted if it is not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dirty_unlimited: bool,
    /// What is used, shared, promised and free. Omitted if the pool has no device, and by older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space: Option<PoolSpace>,
    /// Where it is backed up, and when that last succeeded. Omitted if it never was, for a tenant, and by older versions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<super::BackupState>,
}

/// The dirty limit of a new pool in bytes, for the volumes that have one.
pub const DIRTY_LIMIT_BYTES: u64 = 8 << 30;

/// [`Pool::dirty_limit_bytes`] and [`Pool::dirty_unlimited`] in words.
pub fn dirty_limit_text(bytes: u64, is_unlimited: bool) -> String {
    let size = crate::size::HumanSize(bytes);
    match is_unlimited {
        true => format!("unlimited for volumes with checksums on two servers, otherwise {size}"),
        false => size.to_string(),
    }
}

/// When the data of the pool was verified. It covers the volumes that have several copies or checksums.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PoolVerification {
    /// How many such volumes there are.
    pub volumes: usize,
    /// How many of them have never been verified completely.
    pub never_verified: usize,
    /// All the others have been verified at this time or later. Null if there are none.
    pub oldest: Option<jiff::Timestamp>,
    /// What the last verification of each has repaired.
    pub repaired_bytes: u64,
    /// The running or the last `pool verify`. Null if there has been none.
    pub run: Option<VerificationRun>,
}

/// What a verification of the whole pool has found so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VerificationRun {
    /// When it ended. Null while it runs.
    pub ended: Option<jiff::Timestamp>,
    /// Whether an operator has ended it early.
    pub cancelled: bool,
    /// The bytes that were compared.
    pub checked_bytes: u64,
    /// The bytes that were repaired.
    pub repaired_bytes: u64,
    /// What was not verified, or could not be repaired. Null if there is nothing.
    pub problem: Option<String>,
}

/// What `pool recover` would continue with, and what would be missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PoolRecovery {
    /// The UUID of the pool.
    pub pool: String,
    /// Whether the pool was recovered. False if it was only examined.
    pub recovered: bool,
    /// The copy of the configuration that the recovery uses.
    pub chosen: RecoveryVersion,
    /// Other versions on the devices that were given.
    pub others: Vec<RecoveryVersion>,
    /// The given devices that cannot be used, with the reasons.
    pub unusable: Vec<String>,
    /// The devices of the pool that were not given, by name.
    pub missing: Vec<MissingDevice>,
    /// The volumes, by name.
    pub volumes: Vec<RecoveryVolume>,
}

/// A device that was not given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MissingDevice {
    /// Its name.
    pub device: String,
    /// Its last known path.
    pub path: String,
    /// Whether that path exists on this server.
    pub exists: bool,
}

/// What `pool restore` creates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Restore {
    /// Whether the backup was restored. False if it was only checked.
    pub restored: bool,
    /// The volumes, excluding mailboxes, sorted by LUN.
    pub volumes: Vec<String>,
    /// The fence domains, by name.
    pub domains: Vec<String>,
    /// What will be different for initiators, and what to do about it.
    pub warnings: Vec<String>,
}

words! {
    /// The overall state of a pool.
    pub enum PoolState {
        /// The pool has no device.
        Empty => "empty",
        /// All devices and volumes are healthy.
        Online => "online",
        /// Copies are being brought up to date.
        Resync => "resync",
        /// A device is not healthy, or a volume is not served or has fewer good copies than it should.
        Degraded => "degraded",
    }
}
