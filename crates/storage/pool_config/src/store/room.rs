//! The reserve of the configuration: which commit may use how much of its room.
//!
//! A failed disk changes the record of every volume on it, so a fixed number of spare pages is not enough. Each record is counted
//! with some bytes more than it has. The less urgent a commit is, the more it must leave.

use super::{Change, Config};
use crate::envelope::PAYLOAD_BYTES;
use crate::{Access, DeviceRecord, DocumentRecord, VolumeRecord};
use iscsi_name::Grantee;
use page_store::{Geometry, PAGE_BYTES};
use pool_device::label::CONFIG_MAX_BYTES;
use pool_model::ConfigSpace;

/// Why a commit is made, from the least urgent purpose to the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Somebody wants more, such as a volume, a snapshot or a grant.
    Addition,
    /// Existing data needs more extents: for a new copy, a slab or a snapshot store.
    Upkeep,
    /// Everything else. That includes revokes, fences, and detaching a copy.
    Protection,
}

impl Purpose {
    pub(super) fn of(config: &Config, change: &Change) -> Purpose {
        match change {
            Change::Volume(after) => of_volume(config.volumes.get(&after.uuid), after),
            Change::Document(after) => of_document(config, after),
            Change::Pool(_) | Change::Device(_) | Change::Branch(_) | Change::Remove(_) => {
                Purpose::Protection
            }
        }
    }

    /// The pages that a record counts for. A length of 0 stands for no record.
    fn pages_for(self, length_bytes: usize) -> usize {
        let spare_bytes = match self {
            _ if length_bytes == 0 => 0,
            // A job with a new copy, and then the reason of a detach.
            Purpose::Addition => 1536,
            Purpose::Upkeep => 512,
            Purpose::Protection => 0,
        };
        (length_bytes + spare_bytes).div_ceil(PAYLOAD_BYTES)
    }

    /// How many of `room_pages` all records together may count for.
    pub(super) fn limit_pages(self, room_pages: u32) -> usize {
        let spare_pages = match self {
            Purpose::Addition => room_pages / 16,
            Purpose::Upkeep => room_pages / 32,
            Purpose::Protection => 0,
        };
        (room_pages - spare_pages) as usize
    }
}

fn of_volume(before: Option<&VolumeRecord>, after: &VolumeRecord) -> Purpose {
    let Some(before) = before else {
        return match after.store {
            Some(_) => Purpose::Upkeep,
            None => Purpose::Addition,
        };
    };
    // The promotion of a replica brings the grants and labels of its source.
    if before.replica.is_none() && (adds_grant(before, after) || after.labels != before.labels)
        || after.snapshots.len() > before.snapshots.len()
        || after.waiting_commands().count() > before.waiting_commands().count()
        || further_damage(after) > further_damage(before)
        || after.store.is_none() && after.size_bytes > before.size_bytes
    {
        Purpose::Addition
    } else if !restores_redundancy(before, after) && data_extents(after) > data_extents(before) {
        Purpose::Upkeep
    } else {
        Purpose::Protection
    }
}

/// A dying disk can add thousands of these ranges to each of its volumes, and must leave the room for its replacement.
fn further_damage(record: &VolumeRecord) -> usize {
    record
        .checksums
        .as_ref()
        .map_or(0, |it| it.more_damaged.len())
}

fn data_extents(record: &VolumeRecord) -> usize {
    record.plexes.iter().flat_map(|plex| plex.extents()).count()
}

/// Whether there is a new grant that takes no access away.
fn adds_grant(before: &VolumeRecord, after: &VolumeRecord) -> bool {
    // A new grant of `ro` may override a general one of `rw`.
    let general = before
        .grants
        .iter()
        .filter(|(name, _)| matches!(Grantee::parse(name), Grantee::Everyone | Grantee::Domain(_)));
    let most = general
        .chain(&before.prefix_grants)
        .map(|(_, access)| *access)
        .max();
    let least_added = most.unwrap_or_default().max(Access::Ro);
    let lists = [
        (&before.grants, &after.grants),
        (&before.prefix_grants, &after.prefix_grants),
    ];
    lists.into_iter().any(|(before, after)| {
        after
            .iter()
            .any(|(name, access)| *access >= least_added && !before.contains_key(name))
    })
}

/// Whether a job begins that replaces a detached copy or empties a device. Additions have left room for one such job.
fn restores_redundancy(before: &VolumeRecord, after: &VolumeRecord) -> bool {
    let is_degraded = before.plexes.iter().any(|plex| !plex.is_attached());
    before.job.is_none()
        && after
            .job
            .as_ref()
            .is_some_and(|job| is_degraded || job.kind.leaves().is_some())
}

fn of_document(config: &Config, after: &DocumentRecord) -> Purpose {
    match after.kind.as_str() {
        "aliases" | "schedules" => Purpose::Addition,
        // These shrink when access is taken away, but grow when a leaked secret is replaced.
        "credentials" | "tenant-access" => Purpose::Upkeep,
        "tenant" | "replica" | "sites" if !config.documents.contains_key(&after.uuid) => {
            Purpose::Addition
        }
        // A race in another pool may be waiting for a new register, but the fences of this pool come first.
        "quorum" if !config.documents.contains_key(&after.uuid) => Purpose::Upkeep,
        _ => Purpose::Protection,
    }
}

/// The pages that some records count for, by purpose.
#[derive(Clone, Copy, Default)]
pub(super) struct Counted([usize; 3]);

impl Counted {
    pub(super) fn pages(self, purpose: Purpose) -> usize {
        self.0[purpose as usize]
    }

    /// The sums after a record has changed its length. A length of 0 stands for no record.
    pub(super) fn resized(mut self, before_bytes: usize, after_bytes: usize) -> Counted {
        for purpose in [Purpose::Addition, Purpose::Upkeep, Purpose::Protection] {
            self.0[purpose as usize] += purpose.pages_for(after_bytes);
            self.0[purpose as usize] -= purpose.pages_for(before_bytes);
        }
        self
    }
}

/// The pages that fit on a device.
pub(super) fn room_pages_of(device: &DeviceRecord) -> u32 {
    Geometry::of(device.config_length_bytes()).map_or(u32::MAX, |it| it.capacity_pages)
}

impl Config {
    /// The pages that fit on every device of the pool. Missing devices count too, because their copies must be able to rejoin.
    pub(super) fn room_pages(&self) -> u32 {
        self.devices
            .values()
            .map(room_pages_of)
            .min()
            .unwrap_or(u32::MAX)
    }

    /// How full the configuration is for additions.
    pub(super) fn space(&self, counted: Counted) -> ConfigSpace {
        let room_pages = self.room_pages();
        let used_pages = counted.pages(Purpose::Addition);
        let limits = |it: &&DeviceRecord| {
            room_pages_of(it) == room_pages && it.config_length_bytes() < CONFIG_MAX_BYTES
        };
        let mut limited_by: Vec<_> = self
            .devices
            .values()
            .filter(limits)
            .map(|it| it.name.clone())
            .collect();
        limited_by.sort();
        ConfigSpace {
            used_bytes: used_pages as u64 * PAGE_BYTES,
            size_bytes: Purpose::Addition.limit_pages(room_pages) as u64 * PAGE_BYTES,
            limited_by,
        }
    }
}
