//! What `pool backup` writes and `pool restore` reads: the requests that make a pool again, without its data and keys.

use std::collections::BTreeSet;
use std::path::PathBuf;

use pool_model::plan::Plan;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{DomainCreate, VolumeCreate};
use crate::failure::Failure;
use crate::model::{NewSchedule, PoolAddress};

mod unique_keys;

/// What [`Backup::format`] says.
pub const BACKUP_FORMAT: &str = "ringfence-pool-backup";

/// The last version of [`Backup`] that this program reads. A backup is written with the lowest version that can hold it: see
/// [`Backup::lowest_version`].
pub const BACKUP_VERSION: u32 = 6;

/// The fields of version 1: of a backup, of a device, and of a volume. A program of that version refuses any other, so every
/// newer field is left out while it has its default value.
const FIRST_FIELDS: [&str; 6] = [
    "format",
    "version",
    "target_name",
    "devices",
    "volumes",
    "domains",
];
const FIRST_DEVICE_FIELDS: [&str; 5] = ["name", "path", "size_bytes", "direct", "secret_file"];
const FIRST_VOLUME_FIELDS: [&str; 12] = [
    "name",
    "size_bytes",
    "on",
    "keys_on",
    "block_size_bytes",
    "persist_always",
    "writes",
    "shape",
    "lun",
    "identity",
    "registrants",
    "grants",
];

/// The configuration of a pool. It has no time and no counter, so that two of them can be compared.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Backup {
    /// [`BACKUP_FORMAT`].
    pub format: String,
    /// From 1 to [`BACKUP_VERSION`].
    pub version: u32,
    /// iSCSI name of the target.
    pub target_name: String,
    /// The CHAP accounts and webhooks of the pool, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<crate::credentials::Saved>,
    /// The value of `pool set --repair-after`, unless it is that of a new pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair_after: Option<String>,
    /// The value of `job limit`, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_limit: Option<u16>,
    /// The value of `pool set --overcommit`, unless it is 100%.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overcommit: Option<String>,
    /// The value of `pool set --warn-at`, unless it is 80%.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warn_at: Option<String>,
    /// The value of `pool set --give-up-snapshots`, if an operator has chosen another than a new pool has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub give_up_snapshots: Option<crate::model::GiveUpSnapshots>,
    /// Whether `pool set --require-encryption` is on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_encryption: bool,
    /// The value of `pool set --checksums`, if an operator has changed it or one of the next two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<crate::model::ChecksumsDefault>,
    /// The value of `pool set --checksum-cache`, if it was set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum_cache_bytes: Option<u64>,
    /// The value of `pool set --verify-every`. It is written together with `checksums`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_every: Option<String>,
    /// The value of `pool set --dirty-limit`, unless it is 8 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dirty_limit_bytes: Option<u64>,
    /// Whether a pool of local disks has `pool set --dirty-limit unlimited`. In other pools that setting has no effect.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dirty_unlimited: bool,
    /// The tenants, by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tenants: Vec<BackupTenant>,
    /// The devices that hold data, by name.
    pub devices: Vec<BackupDevice>,
    /// The volumes but for mailboxes, by LUN.
    pub volumes: Vec<VolumeCreate>,
    /// The names of the volumes that are protected from deletion and rollback.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protected: Vec<String>,
    /// The fence domains, by name.
    pub domains: Vec<DomainCreate>,
    /// The schedules of snapshots, by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<NewSchedule>,
    /// The other sites. A restore only says how to pair with them again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<BackupSite>,
    /// The groups that this site sends. A restore only says how to create them again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<super::commands::ReplicaCreate>,
    /// The aliases of initiators, by initiator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<crate::model::Alias>,
    /// The names and serial numbers of the certificates that the API refuses.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub refused_certificates: BTreeSet<String>,
    /// The pool's addresses. A restore does not take them; it tells the commands that do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<PoolAddress>,
    /// The options of `pool https on`, while that is on. The CA is in no backup, so a restore only tells the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub https: Option<crate::model::HttpsOptions>,
    /// How much of each volume is on which device, by volume. Only a pool that is so full that a restore would not find the
    /// places by itself has it.
    #[serde(default, skip_serializing_if = "Plan::is_empty")]
    #[schemars(with = "serde_json::Map<String, Value>")]
    pub placement: Plan,
}

/// Another site, without the keys by which the sites know each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupSite {
    /// Its name.
    pub name: String,
    /// Where it listens.
    pub addresses: Vec<String>,
    /// Its quota here.
    pub quota_bytes: Option<u64>,
}

impl Backup {
    /// The volumes, and then the mailboxes.
    pub fn all_volumes(&self) -> impl Iterator<Item = &VolumeCreate> {
        let mailboxes = self.domains.iter().filter_map(|d| d.mailbox.as_deref());
        self.volumes.iter().chain(mailboxes)
    }

    /// The lowest version that can hold this backup, so that older programs read it whenever they can.
    pub fn lowest_version(&self) -> u32 {
        fn has_only(part: &impl Serialize, fields: &[&str]) -> bool {
            matches!(serde_json::to_value(part), Ok(Value::Object(has)) if has.keys().all(|field| fields.contains(&field.as_str())))
        }
        let is_first = has_only(self, &FIRST_FIELDS)
            && self
                .devices
                .iter()
                .all(|device| has_only(device, &FIRST_DEVICE_FIELDS))
            && self
                .all_volumes()
                .all(|volume| has_only(volume, &FIRST_VOLUME_FIELDS));
        let has_thin = self.all_volumes().any(|volume| volume.thin.is_some());
        let has_space_settings = self.overcommit.is_some() || self.warn_at.is_some();
        let has_checksums = self.checksums.is_some()
            || self.checksum_cache_bytes.is_some()
            || self.verify_every.is_some()
            || self.all_volumes().any(|volume| volume.checksums.is_some());
        if self.dirty_unlimited {
            6
        } else if self.https.is_some() || self.schedules.iter().any(|it| it.matching.is_some()) {
            5
        } else if self.give_up_snapshots.is_some()
            || self.dirty_limit_bytes.is_some()
            || !self.protected.is_empty()
        {
            4
        } else if has_checksums
            || has_thin
            || has_space_settings
            || self.job_limit.is_some()
            || self.require_encryption
            || !self.sites.is_empty()
            || !self.replicas.is_empty()
        {
            3
        } else if is_first {
            1
        } else {
            2
        }
    }

    /// Refuses what has another format, or a version that this program does not read.
    ///
    /// # Errors
    /// A usage error that says which.
    pub fn check_format(format: Option<&str>, version: Option<u64>) -> Result<(), Failure> {
        if format != Some(BACKUP_FORMAT) {
            return Err(Failure::usage("it is JSON, but not a pool backup")
                .advise("'ringfence pool backup FILE' makes one"));
        }
        match version {
            Some(version) if version > u64::from(BACKUP_VERSION) => Err(Failure::usage(format!(
                "it was written by a newer ringfence: its version is {version}, and this program reads up to {BACKUP_VERSION}"
            ))
            .advise("restore it with that version of ringfence")),
            Some(1..) => Ok(()),
            _ => Err(Failure::usage("it is damaged: its version is missing, or is not a whole number without quotes")),
        }
    }

    /// What the content of a file says.
    ///
    /// # Errors
    /// It is no backup, or not one that this program can read whole.
    pub fn read(text: &str) -> Result<Self, Failure> {
        if text.trim().is_empty() {
            return Err(Failure::usage("it is empty"));
        }
        let value: Value = serde_json::from_str(text)
            .map_err(|error| Failure::usage(format!("it is not JSON: {error}")))?;
        Self::check_format(value["format"].as_str(), value["version"].as_u64())?;
        serde_json::from_str::<unique_keys::UniqueKeys>(text)
            .map_err(|error| Failure::usage(format!("it is damaged: {error}")))?;
        // From the text once more, so that an error has its line.
        serde_json::from_str(text)
            .map_err(|error| Failure::usage(format!("it is damaged: {error}")))
    }
}

/// A tenant. Its tokens are never in a backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupTenant {
    /// Its name and settings.
    pub tenant: super::commands::TenantCreate,
    /// Its CHAP accounts; only in a backup with secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub chap: Vec<crate::credentials::ChapAccount>,
    /// Their users, in a backup without secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub chap_left_out: Vec<String>,
}

/// A device of the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupDevice {
    /// Its name.
    pub name: String,
    /// Where it is: an absolute path, or the address of a disk over the network.
    pub path: PathBuf,
    /// Its size.
    pub size_bytes: u64,
    /// The size that a new device needs in its place, where that is more. A full device that has grown needs it: a new device
    /// keeps more space for the configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needs_bytes: Option<u64>,
    /// Opened with O_DIRECT.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub direct: bool,
    /// The file with the secret for a disk over the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
}

/// What operating systems and clusters know a volume by.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeIdentity {
    /// NAA identifier of VPD page 83h, `0x` and 16 or 32 digits. For an EUI-64, write `eui.` in place of `0x`.
    pub naa: String,
    /// Serial number of VPD page 80h.
    pub serial: String,
}

/// A member that a new domain has from the beginning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewMember {
    /// Its initiators.
    pub initiators: Vec<String>,
    /// Its votes.
    pub votes: u32,
    /// How it is fenced, in this order until one is proven. In a backup without secrets `?...` stands for the options of an
    /// agent.
    pub methods: Vec<String>,
}

/// What stands for the options of an agent that were left out.
pub const OPTIONS_LEFT_OUT: &str = "?...";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_backup_is_refused_with_the_reason() {
        let backup = Backup {
            format: BACKUP_FORMAT.to_owned(),
            version: 1,
            target_name: "iqn.x:t".to_owned(),
            ..Backup::default()
        };
        let text = serde_json::to_string_pretty(&backup).unwrap();
        assert_eq!(Backup::read(&text), Ok(backup));
        for (changed, why) in [
            (text.replace('}', ""), "not JSON"),
            ("{\"storage_objects\": []}".to_owned(), "not a pool backup"),
            (text.replace("\"version\": 1", "\"version\": 7"), "newer"),
            (
                text.replace("[]", "[{\"a\": 1, \"a\": 2}]"),
                "\"a\" appears twice",
            ),
            (
                text.replace("\"version\": 1", "\"version\": 0"),
                "version is missing",
            ),
            (
                text.replace("\"domains\"", "\"fences\""),
                "unknown field `fences`",
            ),
            (
                text.replace("\"volumes\": []", "\"volumes\": [{}]"),
                "missing field",
            ),
        ] {
            let failure = Backup::read(&changed).unwrap_err();
            assert!(failure.message.contains(why), "{failure}");
        }
    }
}
