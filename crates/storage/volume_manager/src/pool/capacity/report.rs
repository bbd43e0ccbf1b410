//! The report of the pool's space. Its cost follows the number of devices, slabs and groups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use block::BlockDevice;
use pool_config::{Config, DeviceRole, Plex};
use pool_model::Overcommit;
use uuid::Uuid;
use volume::PLEX_LOG_BYTES;
use volume::thin::{SlabState, SlabUsage};

use super::fit::Places;
use super::promise::{promise_limit_bytes, size_bytes};
use super::tally::{SlabUsers, Tally};
use crate::allocator::DATA_UNIT_BYTES;
use crate::pool::create::MAX_MIRRORS;
use crate::pool::keeper::KEYS_COPY_BYTES;
use crate::pool::placement::PlexSize;
use crate::pool::{Inner, Pool, PoolError, block_checksums, thin};

/// What a new volume may take of a device beside its data.
const BESIDE_DATA_BYTES: u64 = (PLEX_LOG_BYTES + KEYS_COPY_BYTES).next_multiple_of(DATA_UNIT_BYTES);

/// For how long a full group counts as blocked after a write has waited.
const BLOCKED_TIME: Duration = Duration::from_secs(60);

/// The space of a pool. Its own figures count all copies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpaceReport {
    /// The space of all data devices.
    pub size_bytes: u64,
    /// The part that is in no volume, store or slab.
    pub unallocated_bytes: u64,
    /// The part of that on devices that are missing or have failed.
    pub out_of_use_bytes: u64,
    /// The part of it on the other devices that slabs leave free.
    pub spare_bytes: u64,
    /// The data of thick volumes.
    pub thick_bytes: u64,
    /// Their snapshot stores.
    pub snapshot_store_bytes: u64,
    /// The slots that are in use. A slab whose table is not read counts whole.
    pub thin_bytes: u64,
    /// The slots that several volumes or snapshots read, as last measured.
    pub shared_bytes: u64,
    /// The slots that are free, or are about to be.
    pub free_in_slabs_bytes: u64,
    /// What all volumes and reserved snapshots would take if they were full.
    pub promised_bytes: u64,
    /// The most that may be promised; `None` if there is no limit.
    pub promise_limit_bytes: Option<u64>,
    /// The setting behind that limit.
    pub overcommit: Overcommit,
    /// The percentage in use at which the pool warns.
    pub warn_at_percent: u8,
    /// Whose snapshots a full pool may give up. `None` if a pool from an older version has not got the setting.
    pub give_up_snapshots: Option<pool_model::GiveUpSnapshots>,
    /// How many copies a new volume gets by default.
    pub default_copies: usize,
    /// The room for each number of copies that a new volume can have.
    pub rooms: Vec<CopiesRoom>,
    /// The groups that have volumes.
    pub groups: Vec<GroupSpace>,
    /// The slabs that cannot be used.
    pub unusable_slabs: Vec<UnusableSlab>,
    /// No space is given back until an operator agrees.
    pub is_reclaim_held: bool,
}

/// The room for new volumes with a number of copies, in bytes of one copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopiesRoom {
    /// The number of copies.
    pub copies: usize,
    /// What the devices would hold if they were empty.
    pub size_bytes: u64,
    /// What thin volumes can still write.
    pub free_bytes: u64,
    /// The largest thick volume that can be created, with checksums if it gets them by default.
    pub thick_bytes: u64,
    /// The largest thin volume that can be created; `None` if there is no limit.
    pub thin_bytes: Option<u64>,
    /// `thick_bytes` and `thin_bytes` for a volume that may get copies later; `None` if no copy could wait for a device.
    pub degraded: Option<(u64, Option<u64>)>,
}

/// The space of a group of thin volumes, in bytes of one copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupSpace {
    /// Identity of the group.
    pub uuid: Uuid,
    /// The tenant of its volumes.
    pub tenant: Option<String>,
    /// Their number of copies.
    pub copies: usize,
    /// The names of the devices that they are restricted to; empty for any.
    pub on: Vec<String>,
    /// The size of their chunks.
    pub chunk_bytes: u32,
    /// How many they are.
    pub volumes: usize,
    /// The first of them by name.
    pub first_volume: String,
    /// How many slabs it has.
    pub slabs: usize,
    /// The names of the devices that they lie on.
    pub slab_devices: Vec<String>,
    /// The names of those that cannot be used.
    pub unusable_slabs: Vec<String>,
    /// Their slots that are in use.
    pub used_bytes: u64,
    /// Their free slots, and the new slabs that would fit.
    pub free_bytes: u64,
    /// What its devices would hold if they were empty.
    pub size_bytes: u64,
    /// Tables are being read, or a slab is being created, so `free_bytes` may be too low for a moment.
    pub is_loading: bool,
    /// A conversion or a relocation moves the data of one of its volumes.
    pub has_job: bool,
    /// None of the devices that it may use is in use. That is no lack of space.
    pub is_cut_off: bool,
    /// Writes wait for a slot that the keeper cannot give them, or have just done so and there is still none.
    pub is_blocked: bool,
}

/// A slab whose volumes are stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnusableSlab {
    /// Its name.
    pub name: String,
    /// Its devices work, but its table cannot be used.
    pub is_damaged: bool,
    /// It is on a disk that went back to an older state.
    pub is_reverted: bool,
    /// What is wrong.
    pub reason: String,
    /// The names of its devices.
    pub devices: Vec<String>,
    /// Its volumes.
    pub users: SlabUsers,
}

/// A device that takes new data, or will when it is back.
struct Open {
    uuid: Uuid,
    server: Option<String>,
    is_usable: bool,
    size_bytes: u64,
    /// What the data of a new volume or slab can take. Empty slabs count, because they are deleted when their room is needed.
    free_bytes: u64,
    /// The part that slabs leave free.
    spare_bytes: u64,
}

struct OpenDevices {
    all: Vec<Open>,
    by_server: bool,
}

impl OpenDevices {
    /// `bytes` of each device in `placement` for which it is `Some`.
    fn places(&self, placement: &[Uuid], bytes: impl Fn(&Open) -> Option<u64>) -> Places {
        let mut servers: BTreeMap<&Option<String>, Vec<u64>> = BTreeMap::new();
        for device in &self.all {
            let is_allowed = placement.is_empty() || placement.contains(&device.uuid);
            if let Some(bytes) = bytes(device).filter(|_| is_allowed) {
                servers.entry(&device.server).or_default().push(bytes);
            }
        }
        Places {
            servers: servers.into_values().collect(),
            by_server: self.by_server,
        }
    }

    /// How many devices or servers of `placement` are usable, or how many are not.
    fn count(&self, placement: &[Uuid], is_usable: bool) -> usize {
        self.places(placement, |it| (it.is_usable == is_usable).then_some(0))
            .most_copies()
    }

    /// What the usable devices would hold in slabs if they were empty, and what they still hold. While devices are out of use, a
    /// new slab gets as many copies as fit, and lacks at most one for each of those devices.
    fn for_slabs(&self, placement: &[Uuid], copies: usize) -> (u64, u64) {
        let sizes = self.places(placement, |it| it.is_usable.then_some(it.size_bytes));
        let free = self.places(placement, |it| {
            it.is_usable
                .then(|| it.free_bytes.saturating_sub(it.spare_bytes))
        });
        let out = self.places(placement, |it| (!it.is_usable).then_some(0));
        let fewest = copies.saturating_sub(out.servers.concat().len());
        let copies = copies.min(sizes.most_copies());
        (
            sizes.in_pieces_down_to(copies, fewest),
            free.in_pieces_down_to(copies, fewest),
        )
    }
}

fn device_names(config: &Config, devices: impl IntoIterator<Item = Uuid>) -> Vec<String> {
    let records = devices
        .into_iter()
        .filter_map(|uuid| config.devices.get(&uuid));
    let names: BTreeSet<String> = records.map(|record| record.name.clone()).collect();
    names.into_iter().collect()
}

/// The slots of a group's slabs, for one copy.
#[derive(Clone, Default)]
struct Slots {
    slabs: usize,
    devices: BTreeSet<Uuid>,
    unusable: Vec<String>,
    used_bytes: u64,
    /// Without those of empty slabs.
    free_bytes: u64,
    is_loading: bool,
}

/// What the slabs add up to.
#[derive(Default)]
struct Slabs {
    groups: BTreeMap<Uuid, Slots>,
    /// What empty slabs take of each device.
    empty_bytes: BTreeMap<Uuid, u64>,
}

/// The space of the pool; `None` if there is no pool.
///
/// # Errors
/// [`PoolError::Inconsistent`].
pub async fn report<D: BlockDevice>(pool: &Pool<D>) -> Result<Option<SpaceReport>, PoolError> {
    let inner = pool.inner.lock().await;
    let Some(store) = &inner.config else {
        return Ok(None);
    };
    let config = store.config();
    let (tally, size_bytes) = (inner.tally.of(config, store.sequence()), size_bytes(config));
    let mut report = SpaceReport {
        size_bytes,
        thick_bytes: tally.thick_bytes,
        snapshot_store_bytes: tally.snapshot_store_bytes,
        promised_bytes: tally.promised_bytes,
        promise_limit_bytes: promise_limit_bytes(size_bytes, config.pool.overcommit),
        overcommit: config.pool.overcommit,
        warn_at_percent: config.pool.warn_at_percent(),
        give_up_snapshots: config.pool.give_up_snapshots,
        is_reclaim_held: config.pool.reclaim_held,
        ..SpaceReport::default()
    };
    let (map, mut slabs) = (thin::map(pool), Slabs::default());
    for slab in map.slabs() {
        add_slab(pool, &inner, &tally, &slab, &mut slabs, &mut report)?;
    }
    let shared = tally.sharing.iter();
    let shared =
        shared.filter_map(|(root, copies)| Some(map.last_usage(*root)?.shared_bytes * copies));
    report.shared_bytes = shared.sum::<u64>().min(report.thin_bytes);
    let devices = open_devices(pool, &inner, &slabs, &mut report)?;
    report.default_copies = 1 + usize::from(devices.by_server);
    report.groups = groups(pool, config, &tally, &slabs, &devices);
    // The room of a slab that is being created is neither free nor in its group yet.
    if inner.making.values().any(|key| key.is_slab()) {
        for group in &mut report.groups {
            group.is_loading = true;
        }
    }
    report.rooms = (1..=MAX_MIRRORS)
        .map(|copies| {
            let has_checksums = block_checksums::are_default(pool, config, copies);
            let room = |at_once| room(&report, &devices, copies, at_once, has_checksums);
            let fewest = copies.saturating_sub(devices.count(&[], false)).max(1);
            let degraded = (fewest < copies).then(|| room(fewest));
            CopiesRoom {
                degraded: degraded.map(|it| (it.thick_bytes, it.thin_bytes)),
                ..room(copies)
            }
        })
        .collect();
    Ok(Some(report))
}

/// By the name of their first volume.
fn groups<D: BlockDevice>(
    pool: &Pool<D>,
    config: &Config,
    tally: &Tally,
    slabs: &Slabs,
    devices: &OpenDevices,
) -> Vec<GroupSpace> {
    let shortages = thin::shortages(pool);
    let groups = tally.groups.iter().map(|(uuid, group)| {
        let (own, shape) = (
            slabs.groups.get(uuid).cloned().unwrap_or_default(),
            &group.shape,
        );
        let (size_bytes, free_bytes) = devices.for_slabs(&shape.placement, shape.copies);
        let free_bytes = free_bytes + own.free_bytes;
        let is_recent = |ago| free_bytes == 0 && ago < BLOCKED_TIME;
        GroupSpace {
            uuid: *uuid,
            tenant: shape.tenant.clone(),
            copies: shape.copies,
            on: device_names(config, shape.placement.iter().copied()),
            chunk_bytes: shape.chunk_bytes,
            volumes: group.volumes,
            first_volume: group.first_volume.clone(),
            slabs: own.slabs,
            slab_devices: device_names(config, own.devices),
            unusable_slabs: own.unusable,
            used_bytes: own.used_bytes,
            free_bytes,
            // Its slabs may lie on devices that take no new data.
            size_bytes: size_bytes.max(own.used_bytes + free_bytes),
            is_loading: own.is_loading,
            has_job: group.has_job,
            is_cut_off: devices.count(&shape.placement, true) == 0
                && devices.count(&shape.placement, false) > 0,
            is_blocked: shortages
                .get(uuid)
                .is_some_and(|it| it.ended_ago.is_none_or(is_recent)),
        }
    });
    let mut groups: Vec<GroupSpace> = groups.collect();
    groups.sort_by(|a, b| a.first_volume.cmp(&b.first_volume));
    groups
}

/// Also adds the unallocated bytes of all data devices to `report`.
fn open_devices<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    slabs: &Slabs,
    report: &mut SpaceReport,
) -> Result<OpenDevices, PoolError> {
    let (config, sizes) = (inner.config()?, thin::sizes(pool));
    let free = inner.space.free_bytes(config)?;
    let free_of = |uuid| free.get(&uuid).copied().unwrap_or_default();
    let data = config
        .devices
        .values()
        .filter(|it| it.role == DeviceRole::Data);
    let open = data.clone().filter(|it| !it.closed).map(|record| {
        let empty_bytes = slabs.empty_bytes.get(&record.uuid).copied().unwrap_or(0);
        Open {
            uuid: record.uuid,
            server: record.computer.clone(),
            is_usable: inner.is_usable(record.uuid),
            size_bytes: record.data_length_bytes,
            free_bytes: (free_of(record.uuid).for_data + empty_bytes)
                .saturating_sub(BESIDE_DATA_BYTES),
            spare_bytes: sizes.spare_bytes(record.data_length_bytes),
        }
    });
    let devices = OpenDevices {
        all: open.collect(),
        by_server: inner.computers().separates_copies(),
    };
    for record in data {
        let free_bytes = free_of(record.uuid).all;
        report.unallocated_bytes += free_bytes;
        if !inner.is_usable(record.uuid) {
            report.out_of_use_bytes += free_bytes;
        } else if !slabs.groups.is_empty() {
            report.spare_bytes += free_bytes.min(sizes.spare_bytes(record.data_length_bytes));
        }
    }
    Ok(devices)
}

fn add_slab<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    tally: &Tally,
    slab: &SlabUsage,
    slabs: &mut Slabs,
    report: &mut SpaceReport,
) -> Result<(), PoolError> {
    let (Some(copies), Some(volume)) = (
        tally.slab_copies.get(&slab.number),
        thin::slab(pool, slab.number),
    ) else {
        return Ok(());
    };
    let (config, record) = (inner.config()?, volume.record());
    let is_listed = tally.listed.contains(&slab.number);
    let free_slots = slab.slots.min(slab.free_slots + slab.freeing_slots);
    let (used_bytes, free_bytes) = match slab.state {
        SlabState::Loaded => (
            u64::from(slab.slots - free_slots) * slab.chunk_bytes,
            u64::from(free_slots) * slab.chunk_bytes,
        ),
        _ if is_listed => (record.size_bytes, 0),
        _ => (0, record.size_bytes),
    };
    report.thin_bytes += used_bytes * copies;
    report.free_in_slabs_bytes += free_bytes * copies;
    let of_group = slabs.groups.entry(slab.group).or_default();
    let extents = record.plexes.iter().flat_map(Plex::extents);
    let devices: BTreeSet<Uuid> = extents.map(|it| it.device).collect();
    of_group.slabs += 1;
    of_group.devices.extend(&devices);
    of_group.used_bytes += used_bytes;
    of_group.is_loading |= is_listed && matches!(slab.state, SlabState::Loading);
    if used_bytes == 0 && !config.pool.reclaim_held {
        let columns = record.plexes.iter().flat_map(|plex| &plex.columns);
        for extent in columns.flat_map(|column| &column.extents) {
            *slabs.empty_bytes.entry(extent.device).or_default() += extent.length_bytes;
        }
    } else if inner.reaches(&record) {
        of_group.free_bytes += free_bytes;
    }
    let reason = match &slab.state {
        SlabState::Failed(reason) | SlabState::Stopped(reason) => Some(reason.clone()),
        // The map keeps the table of a slab whose last device fails while it is open.
        _ => (!inner.reaches(&record))
            .then(|| "no copy of it is on devices that are in use".to_owned()),
    };
    if let Some(reason) = reason.filter(|_| is_listed) {
        of_group.unusable.push(record.name.clone());
        report.unusable_slabs.push(UnusableSlab {
            name: record.name.clone(),
            is_damaged: volume.fault().is_none() && inner.reaches(&record),
            is_reverted: record.rolled_back.is_some(),
            reason,
            devices: device_names(config, devices),
            users: tally.users_of(config, slab.number),
        });
    }
    Ok(())
}

/// The room for new volumes of the provider that may use all devices. They get `at_once` of their copies when they are created.
fn room(
    report: &SpaceReport,
    devices: &OpenDevices,
    copies: usize,
    at_once: usize,
    has_checksums: bool,
) -> CopiesRoom {
    let mut room = CopiesRoom {
        copies,
        thin_bytes: Some(0),
        ..CopiesRoom::default()
    };
    if devices.places(&[], |_| Some(0)).most_copies() < copies {
        return room;
    }
    (room.size_bytes, room.free_bytes) = devices.for_slabs(&[], copies);
    let alike = report.groups.iter();
    let alike = alike.filter(|it| it.copies == copies && it.tenant.is_none() && it.on.is_empty());
    room.free_bytes = alike.fold(room.free_bytes, |most, it| most.max(it.free_bytes));
    let for_data = |it: &Open| it.is_usable.then_some(it.free_bytes);
    room.thick_bytes = devices.places(&[], for_data).in_one_piece(at_once);
    // A thin volume needs room for its keys and logs too.
    let has_room = room.thick_bytes >= DATA_UNIT_BYTES;
    let checksum_bytes = PlexSize::new(room.thick_bytes, has_checksums).checksum_bytes;
    room.thick_bytes = room
        .thick_bytes
        .saturating_sub(checksum_bytes.next_multiple_of(DATA_UNIT_BYTES));
    if has_room {
        room.thin_bytes = report.promise_limit_bytes.map(|limit_bytes| {
            let left_bytes = limit_bytes.saturating_sub(report.promised_bytes) / copies as u64;
            left_bytes / DATA_UNIT_BYTES * DATA_UNIT_BYTES
        });
    }
    if !report.groups.is_empty() {
        room.thick_bytes = room.thick_bytes.min(room.thin_bytes.unwrap_or(u64::MAX));
    }
    room
}
