//! What a site says about the volumes of a point, besides their data.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use volume_manager::config::{Limits, ReplicaRecord};
use volume_manager::{
    Access, BlockSize, CreateVolume, Persist, VolumeIdentity, VolumeRecord, Writes,
};

use crate::attachments::without_attachments;
use crate::domain::SharedDomain;
use crate::error::{ReplicaError, Result};

/// The most volumes of a group.
pub const MAX_VOLUMES: usize = 2048;
/// The most grants of a replicated volume.
const MAX_GRANTS: usize = 1024;
/// The most labels of a volume, as elsewhere.
const MAX_LABELS: usize = 32;
/// The most points that a volume names as possible bases.
const MAX_BASES: usize = 64;
/// The largest replica.
const MAX_SIZE_BYTES: u64 = 1 << 60;
/// A volume's data ends at a multiple of this.
pub(crate) const BLOCK_BYTES: u64 = 4096;

/// The volumes of a group, in the order in which they are sent, and its domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) volumes: Vec<VolumeManifest>,
    pub(crate) domain: Option<SharedDomain>,
    pub(crate) source: SiteFacts,
    /// The volumes that have left the group, and that the sender still has. Version 0.2.0 names none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) outside: BTreeSet<Uuid>,
}

/// What guests rely on at a site, and what does not follow a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteFacts {
    /// It requires CHAP.
    pub has_chap: bool,
    /// It has an NVMe portal.
    pub has_nvme: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeManifest {
    pub(crate) uuid: Uuid,
    pub(crate) name: String,
    /// The size that initiators see.
    pub(crate) capacity_bytes: u64,
    pub(crate) block_size: BlockSize,
    pub(crate) naa: String,
    pub(crate) serial: String,
    pub(crate) lun: u16,
    pub(crate) copies: usize,
    is_thin: bool,
    chunk_bytes: Option<u32>,
    pub(crate) has_checksums: bool,
    pub(crate) persist: Persist,
    writes: Writes,
    grants: BTreeMap<String, Access>,
    prefix_grants: BTreeMap<String, Access>,
    labels: BTreeMap<String, String>,
    limits: Limits,
    /// Versions up to 0.3.0 do not send it, and ignore it.
    #[serde(default)]
    protected: Option<bool>,
    /// The earlier points of which the sender has a readable snapshot.
    pub(crate) bases: Vec<Uuid>,
}

pub(crate) fn check_text(what: &str, text: &str, length: RangeInclusive<usize>) -> Result<()> {
    match length.contains(&text.len()) && !text.chars().any(char::is_control) {
        true => Ok(()),
        false => Err(ReplicaError::invalid(format!(
            "{what} is too long, too short or has control characters"
        ))),
    }
}

/// Whether this can be the name of a group, or of a volume that belongs to no tenant.
pub(crate) fn is_plain_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    name.len() <= 64
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(is_allowed)
}

impl VolumeManifest {
    /// The volume as of the point, or as it is now.
    pub(crate) fn of(record: &VolumeRecord, point: Option<Uuid>, thin: bool) -> Self {
        let snapshot = record
            .snapshots
            .iter()
            .find(|it| point.is_some() && it.group == point);
        let earlier = record
            .good_snapshots()
            .filter_map(|it| it.group)
            .filter(|it| Some(*it) != point);
        let mut bases = Vec::from_iter(earlier);
        bases.drain(..bases.len().saturating_sub(MAX_BASES));
        VolumeManifest {
            uuid: record.public_uuid(),
            name: record.name.clone(),
            capacity_bytes: snapshot
                .map_or(u64::MAX, |it| it.size_bytes)
                .min(record.capacity_bytes()),
            block_size: record.block_size,
            naa: record.naa.clone(),
            serial: record.serial.clone(),
            lun: record.lun,
            copies: record.planned_copies(),
            is_thin: thin || record.thin.is_some(),
            chunk_bytes: record
                .thin
                .map(|thin| thin.chunk_bytes)
                .filter(|it| volume_manager::config::THIN_CHUNK_SIZES.contains(it)),
            has_checksums: record.checksums.is_some(),
            persist: record.persist,
            writes: record.writes,
            grants: without_attachments(&record.grants),
            prefix_grants: without_attachments(&record.prefix_grants),
            labels: record.labels.clone(),
            limits: record.limits,
            protected: Some(record.protected),
            bases,
        }
    }

    /// The size of its data.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.capacity_bytes.next_multiple_of(BLOCK_BYTES)
    }

    /// The request for its replica.
    pub(crate) fn request(&self, replica: ReplicaRecord) -> CreateVolume {
        CreateVolume {
            name: self.name.clone(),
            uuid: Some(self.uuid),
            identity: Some(VolumeIdentity {
                naa: self.naa.clone(),
                serial: self.serial.clone(),
            }),
            lun: Some(self.lun),
            size_bytes: self.capacity_bytes,
            block_size: self.block_size,
            mirrors: self.copies,
            thin: self.is_thin,
            chunk_bytes: self.chunk_bytes,
            checksums: self.has_checksums.then_some(true),
            persist: self.persist,
            writes: self.writes,
            replica: Some(replica),
            ..CreateVolume::default()
        }
    }

    /// Gives a replica the settings that follow. `may_protect` is false while a server of this site does not know protection.
    pub(crate) fn apply_to(&self, record: &mut VolumeRecord, may_protect: bool) {
        // This names every field, so a new one does not compile until it is classified.
        let VolumeRecord {
            // These follow with each point.
            grants,
            prefix_grants,
            labels,
            limits,
            protected,
            // These follow only towards more safety, because this site may need it. A round turns checksums on.
            writes,
            persist,
            checksums: _,
            // These follow when the replica is created. A round also renames and grows it.
            uuid: _,
            known_as: _,
            naa: _,
            serial: _,
            lun: _,
            block_size: _,
            name: _,
            size_bytes: _,
            padding_bytes: _,
            plexes: _,
            thin: _,
            // These are the settings of each site.
            placement: _,
            keys_placement: _,
            keys_wanted: _,
            verify: _,
            pool_verify: _,
            snapshots: _,
            tenancy: _,
            // These are state, and no settings.
            region_bytes: _,
            extent_bytes: _,
            keys: _,
            keys_doubtful: _,
            rolled_back: _,
            job: _,
            restoring: _,
            origin: _,
            incomplete: _,
            resume: _,
            store: _,
            replica: _,
        } = record;
        // A source of 0.2.0 sends all grants as they are.
        *grants = without_attachments(&self.grants);
        *prefix_grants = without_attachments(&self.prefix_grants);
        labels.clone_from(&self.labels);
        *limits = self.limits;
        *protected = self.protected.filter(|_| may_protect).unwrap_or(*protected);
        if self.writes == Writes::Durable {
            *writes = self.writes;
        }
        if self.persist == Persist::Always {
            *persist = self.persist;
        }
    }

    /// How a replica differs in what its guests or operators may notice.
    pub(crate) fn differences(
        &self,
        record: &VolumeRecord,
        may_protect: bool,
    ) -> impl Iterator<Item = String> {
        let (name, copies) = (&self.name, record.plexes.len());
        [
            (record.name != *name).then(|| {
                format!(
                    "volume {name} is called {} at the receiving site",
                    record.name
                )
            }),
            (record.lun != self.lun).then(|| {
                format!(
                    "volume {name} has LUN {} at the receiving site, and not {}",
                    record.lun, self.lun
                )
            }),
            (self.protected == Some(true) && !may_protect).then(|| {
                format!("volume {name} is not protected there until all servers are upgraded")
            }),
            (copies < self.copies)
                .then(|| format!("volume {name} has {copies} of {} copies there", self.copies)),
            (self.has_checksums && record.checksums.is_none()).then(|| {
                format!(
                    "volume {name} has no checksums there (try '{}')",
                    advice::command!("volume set {} --checksums on", record.name)
                )
            }),
        ]
        .into_iter()
        .flatten()
    }

    fn check(&self) -> Result<()> {
        let is_sound = is_plain_name(&self.name)
            && (1..=MAX_SIZE_BYTES).contains(&self.capacity_bytes)
            && (1..=volume_manager::config::MAX_PLEXES).contains(&self.copies)
            && self.grants.len() + self.prefix_grants.len() <= MAX_GRANTS
            && self.labels.len() <= MAX_LABELS
            && self.bases.len() <= MAX_BASES;
        if !is_sound {
            let what = format!(
                "volume {:?} is beyond the limits: at most {MAX_GRANTS} grants follow",
                self.name
            );
            return Err(ReplicaError::invalid(what));
        }
        VolumeIdentity {
            naa: self.naa.clone(),
            serial: self.serial.clone(),
        }
        .check()?;
        for grantee in self.grants.keys().chain(self.prefix_grants.keys()) {
            check_text("a grant", grantee, 1..=255)?;
        }
        self.labels.iter().try_for_each(|(key, value)| {
            check_text("a label", key, 1..=128)?;
            check_text("a label", value, 0..=256)
        })
    }
}

impl Manifest {
    /// Checks what another site has sent, and removes what it has no say in.
    pub(crate) fn checked(mut self) -> Result<Self> {
        let names = BTreeSet::from_iter(self.volumes.iter().map(|it| &it.name));
        let count = self.volumes.len();
        if !(1..=MAX_VOLUMES).contains(&count) || self.uuids().len() < count || names.len() < count
        {
            return Err(ReplicaError::invalid(format!(
                "a group must have 1 to {MAX_VOLUMES} different volumes"
            )));
        }
        self.volumes.iter().try_for_each(VolumeManifest::check)?;
        self.domain = self.domain.map(SharedDomain::without_local_parts);
        if let Some(shared) = &self.domain {
            shared
                .domain
                .check()
                .map_err(|error| ReplicaError::invalid(error.to_string()))?;
            if !is_plain_name(&shared.domain.name) {
                return Err(ReplicaError::invalid("the domain of a tenant"));
            }
            if let Some(mailbox) = &shared.mailbox {
                VolumeIdentity {
                    naa: mailbox.naa.clone(),
                    serial: mailbox.serial.clone(),
                }
                .check()?;
            }
        }
        Ok(self)
    }

    pub(crate) fn uuids(&self) -> BTreeSet<Uuid> {
        self.volumes.iter().map(|volume| volume.uuid).collect()
    }
}
