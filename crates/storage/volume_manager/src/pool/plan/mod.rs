//! Planning where the volumes of a backup go, all together.
//!
//! Volumes that are created one by one take the emptiest device. In a restore, that can fill the only device that a later
//! volume may use. So a restore first plans all volumes ([`find`]), then holds the planned space
//! ([`Pool::hold_plan`](super::Pool::hold_plan)), and then creates the volumes in that space.
//!
//! The search is bounded and can miss a tight fit. A backup therefore runs the same search for empty devices of the pool's
//! sizes, and records the actual places where the search does worse ([`to_record`]). The search must stay deterministic,
//! and a later version must find at least what this one finds.

mod hold;
mod search;

use std::collections::{BTreeMap, BTreeSet};

use pool_config::{DeviceRole, Plex, PlexLayout, VolumeRecord};
use pool_device::label::Areas;
use private_region::MIN_REGION_BYTES;
use uuid::Uuid;
use volume::PLEX_LOG_BYTES;

use super::create::check_request;
use super::placement::{column_bytes, keys_goal, keys_wanted};
use super::quorum::REGION_BYTES as QUORUM_BYTES;
use super::{
    CreateVolume, DEFAULT_STRIPE_UNIT_BYTES, DeviceInfo, DisksBelow, LayoutRequest, PoolError,
    WITNESS_BYTES,
};
use crate::allocator::{DATA_UNIT_BYTES, PRIVATE_UNIT_BYTES};

pub(super) use hold::{Held, Placed};
pub use pool_model::plan::{CopyPlan, Plan, VolumePlan};
pub use search::{find, find_sharing, follow};

/// What one copy of a volume's keys takes of a device.
const KEYS_BYTES: u64 = MIN_REGION_BYTES.next_multiple_of(PRIVATE_UNIT_BYTES);

/// What is to be placed.
#[derive(Clone, Copy, Debug)]
pub struct Wanted<'a> {
    /// The volumes. Only those that ask for checksums get them, whatever the pool's default is.
    pub volumes: &'a [CreateVolume],
    /// The device of each quorum region.
    pub quorum: &'a [String],
}

/// The free space of a device that has no volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    /// The device's name.
    pub name: String,
    /// What the device is for.
    pub role: DeviceRole,
    /// The device is used only by volumes that name it.
    pub closed: bool,
    /// Its free bytes.
    pub free_bytes: u64,
    /// The physical disks below it.
    pub disks: DisksBelow,
}

/// The devices of a pool as they will be after they were all lost and added again.
#[derive(Clone, Debug)]
pub struct NewDevices {
    names: BTreeMap<Uuid, String>,
    /// Their space.
    pub rooms: Vec<Room>,
}

impl NewDevices {
    /// New devices with the names and sizes of the data devices of `devices`. Exactly two of them get a new tiebreaker.
    pub fn like(devices: &[DeviceInfo]) -> Self {
        let room = |name: &str, role, size_bytes| Room {
            name: name.to_owned(),
            role,
            closed: false,
            disks: DisksBelow::default(),
            free_bytes: capacity_bytes(size_bytes),
        };
        let (data, witnesses): (Vec<_>, Vec<_>) = devices
            .iter()
            .partition(|device| device.role == DeviceRole::Data);
        let mut new = Self {
            names: data.iter().map(|d| (d.uuid, d.name.clone())).collect(),
            rooms: data
                .iter()
                .map(|d| room(&d.name, d.role, d.size_bytes))
                .collect(),
        };
        let is_free = |name: &&str| data.iter().all(|device| device.name != *name);
        let witness = ["witness", "witness-2", "witness-3"]
            .into_iter()
            .find(is_free);
        if let (2, Some(name)) = (data.len(), witness) {
            let renamed = witnesses.iter().map(|old| (old.uuid, name.to_owned()));
            new.names.extend(renamed);
            new.rooms
                .push(room(name, DeviceRole::Witness, WITNESS_BYTES));
        }
        new
    }

    /// The new name of a device; `None` for one that has left the pool, or for a tiebreaker that will not exist.
    pub fn name(&self, device: Uuid) -> Option<&str> {
        self.names.get(&device).map(String::as_str)
    }

    /// The new names of those of `devices` that have one, each once, in the order given.
    pub fn names(&self, devices: impl IntoIterator<Item = Uuid>) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let names = devices.into_iter().filter_map(|device| self.name(device));
        let names = names.filter(|name| seen.insert(*name));
        names.map(str::to_owned).collect()
    }

    /// Size, layout and devices of a volume as a request. What a running job has added is left out.
    pub fn request(&self, record: &VolumeRecord) -> CreateVolume {
        let first = lasting(record).next();
        CreateVolume {
            name: record.name.clone(),
            size_bytes: record.size_bytes,
            thin: record.thin.is_some(),
            checksums: Some(record.checksums.is_some()),
            chunk_bytes: record.thin.map(|thin| thin.chunk_bytes),
            // All lasting plexes have the same layout.
            layout: match first.map(|plex| (plex.layout, plex.columns.len())) {
                Some((PlexLayout::Striped { stripe_unit_bytes }, columns)) => {
                    LayoutRequest::Striped {
                        columns: Some(columns),
                        stripe_unit_bytes: Some(stripe_unit_bytes),
                    }
                }
                Some((PlexLayout::Linear, _)) | None => LayoutRequest::Linear,
            },
            mirrors: lasting(record).count().max(record.queued_copies()).max(1),
            on: self.names(record.placement.iter().copied()),
            keys_on: self.names(record.keys_placement.iter().copied()),
            ..CreateVolume::default()
        }
    }

    /// Where the volume is now. What a running job has added is left out.
    pub fn places(&self, record: &VolumeRecord) -> VolumePlan {
        // A data device cannot leave the pool while it has an extent.
        let name = |device| self.name(device).unwrap_or_default().to_owned();
        let copies = lasting(record).map(|plex| {
            let columns = plex.columns.iter().map(|column| {
                let mut shares = BTreeMap::new();
                for extent in &column.extents {
                    *shares.entry(name(extent.device)).or_default() += extent.length_bytes;
                }
                shares
            });
            CopyPlan {
                columns: columns.collect(),
                log: name(plex.log.device),
            }
        });
        let fresh = record.job.as_ref().map_or(&[][..], |job| &job.keys_fresh);
        let keys = record
            .keys
            .iter()
            .filter(|keys| !fresh.contains(&keys.uuid));
        VolumePlan {
            copies: copies.collect(),
            keys: self.names(keys.map(|keys| keys.extent.device)),
        }
    }
}

/// The plexes of a volume without those that a job is filling.
fn lasting(record: &VolumeRecord) -> impl Iterator<Item = &Plex> {
    let fresh = record.job.as_ref().map_or(&[][..], |job| &job.fresh);
    let plexes = record.plexes.iter();
    plexes.filter(move |plex| !fresh.contains(&plex.uuid))
}

/// Bytes that volumes can use on a new device of `size_bytes`.
fn capacity_bytes(size_bytes: u64) -> u64 {
    Areas::of(size_bytes).map_or(0, |areas| areas.data_length_bytes)
}

/// The size, from `size_bytes` upwards, at which a new device has room for `used_bytes`.
///
/// A device that has grown keeps the small configuration area of its first size. It can hold up to 252 MiB more than a new
/// device of the same size.
pub fn size_for(used_bytes: u64, mut size_bytes: u64) -> u64 {
    while let Some(missing @ 1..) = used_bytes.checked_sub(capacity_bytes(size_bytes)) {
        size_bytes += missing.next_multiple_of(DATA_UNIT_BYTES);
    }
    size_bytes
}

/// The bytes that a plan and the quorum regions take from each device.
pub fn used_bytes<'a>(wanted: Wanted<'a>, plan: &'a Plan) -> BTreeMap<&'a str, u64> {
    let mut used = BTreeMap::<&str, u64>::new();
    let mut add = |device: &'a String, bytes: u64| {
        let sum = used.entry(device).or_default();
        *sum = sum.saturating_add(bytes);
    };
    wanted
        .quorum
        .iter()
        .for_each(|device| add(device, QUORUM_BYTES));
    for request in wanted.volumes {
        let Some(volume) = plan.get(&request.name) else {
            continue;
        };
        volume
            .keys
            .iter()
            .for_each(|device| add(device, KEYS_BYTES));
        for copy in &volume.copies {
            add(&copy.log, log_and_checksum_bytes(request));
            let shares = copy.columns.iter().flatten();
            shares.for_each(|(device, bytes)| add(device, *bytes));
        }
    }
    used
}

/// What a backup must record so that it fits `rooms`: nothing if [`find`] places all volumes with as many copies of their keys
/// as they have now, otherwise the places of `now`.
pub fn to_record(wanted: Wanted<'_>, rooms: &[Room], now: Plan) -> Plan {
    // A volume that has yet to get a copy has no places that a restore could follow.
    let lacks_copy = |it: &CreateVolume| {
        now.get(&it.name)
            .is_some_and(|places| places.copies.len() < it.mirrors)
    };
    if wanted.volumes.iter().any(lacks_copy) {
        return Plan::new();
    }
    let keys = |plan: &Plan| plan.values().map(|volume| volume.keys.len()).sum::<usize>();
    let Some(found) = find(wanted, rooms) else {
        return now;
    };
    let is_complete = short_of_keys(wanted, &found, rooms).is_empty();
    match !is_complete && follow(wanted, &now, rooms).is_some_and(|own| keys(&own) > keys(&found)) {
        true => now,
        false => Plan::new(),
    }
}

/// The volumes that get fewer copies of their keys than they would on devices with enough space.
pub fn short_of_keys<'a>(wanted: Wanted<'a>, plan: &Plan, rooms: &[Room]) -> Vec<&'a str> {
    let open = rooms.iter().filter(|room| !room.closed).count();
    let short = wanted.volumes.iter().filter(|request| {
        let has = plan
            .get(&request.name)
            .map_or(0, |volume| volume.keys.len());
        has < keys_goal(keys_of(request), open)
    });
    short.map(|request| request.name.as_str()).collect()
}

/// How many copies of its keys a volume wants.
fn keys_of(request: &CreateVolume) -> usize {
    keys_wanted(request.keys_on.len()).map_or(1, usize::from)
}

/// What a copy takes beside its data. A plan puts its checksums on the device of its log.
fn log_and_checksum_bytes(request: &CreateVolume) -> u64 {
    PLEX_LOG_BYTES + request.plex_size().checksum_bytes
}

/// Bytes of each of the `columns` columns of a copy.
fn bytes_of_column(request: &CreateVolume, columns: usize) -> Option<u64> {
    match request.layout {
        LayoutRequest::Linear => request
            .plex_bytes()
            .checked_next_multiple_of(DATA_UNIT_BYTES),
        LayoutRequest::Striped {
            stripe_unit_bytes, ..
        } => {
            let unit_bytes = stripe_unit_bytes.unwrap_or(DEFAULT_STRIPE_UNIT_BYTES);
            column_bytes(request.plex_bytes(), columns, unit_bytes)
        }
    }
}

/// Checks what does not depend on devices: a request, and the places that a backup has recorded for it.
///
/// # Errors
/// [`PoolError`] of the kind `Usage`.
pub fn check(request: &CreateVolume, recorded: Option<&VolumePlan>) -> Result<(), PoolError> {
    check_request(request)?;
    keys_wanted(request.keys_on.len())?;
    match recorded.and_then(|recorded| mismatch(request, recorded)) {
        None => Ok(()),
        Some(problem) => Err(PoolError::InvalidLayout {
            problem: format!(
                "its \"placement\" {problem}; remove \"placement\" from the backup to let the pool choose"
            ),
        }),
    }
}

/// Why `recorded` cannot hold the volume of `request`.
fn mismatch(request: &CreateVolume, recorded: &VolumePlan) -> Option<&'static str> {
    let columns = match request.layout {
        LayoutRequest::Linear => Some(1),
        LayoutRequest::Striped { columns, .. } => columns,
    };
    if recorded.copies.len() != request.mirrors.max(1) {
        return Some("has another number of copies");
    }
    let mut taken = BTreeSet::new();
    for copy in &recorded.copies {
        if Some(copy.columns.len()) != columns {
            return Some("has another number of columns");
        }
        let needed = bytes_of_column(request, copy.columns.len());
        for column in &copy.columns {
            let is_whole = |bytes: &u64| *bytes > 0 && bytes.is_multiple_of(DATA_UNIT_BYTES);
            if !column.values().all(is_whole) {
                return Some("has a length that is not a positive multiple of 1 MiB");
            }
            let sum = column.values().fold(0_u64, |sum, b| sum.saturating_add(*b));
            if needed.is_none_or(|needed| sum < needed) {
                return Some("is smaller than the volume");
            }
        }
        let devices = copy.columns.iter().flat_map(BTreeMap::keys);
        let devices: BTreeSet<&String> = devices.chain([&copy.log]).collect();
        if !devices.into_iter().all(|device| taken.insert(device)) {
            return Some("has two copies on one device");
        }
    }
    let keys: BTreeSet<&String> = recorded.keys.iter().collect();
    (keys.len() < recorded.keys.len()).then_some("has two copies of the keys on one device")
}
