//! Adding slabs to a group, and listing them in the branches that need slots.
//!
//! A slab is committed first, then formatted, and listed last. One that a crash leaves without a table is listed nowhere, and
//! the [survey](mod@super::survey) deletes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use pool_config::{BranchRecord, Change, Config, DeviceRole, StoreKind, StoreRecord, VolumeRecord};
use pool_device::device::Device;
use uuid::Uuid;
use volume::thin::{Demand, Geometry, SlabState, SlabUsage};

use super::groups::{Shape, group_of, groups_with_checksums};
use super::servers::{Reach, in_own_servers};
use super::sizes::{ThinSizes, room_for_each};
use super::{full, leaving};
use crate::allocator::DATA_UNIT_BYTES;
use crate::pool::create::Purpose;
use crate::pool::jobs::devices_of;
use crate::pool::moves::slabs_in;
use crate::pool::space::Taking;
use crate::pool::volumes::LUNS;
use crate::pool::{CreateVolume, Inner, LayoutRequest, Pool, PoolError, tenants};

/// A branch that has few free slots in the slabs that it lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Want {
    /// The branch.
    pub branch: u32,
    /// The free slots in the slabs that it lists.
    pub free_slots: u64,
    /// It cannot continue without another slab.
    pub is_urgent: bool,
}

impl From<&Demand> for Want {
    fn from(demand: &Demand) -> Self {
        Want {
            branch: demand.branch,
            free_slots: demand.free_slots,
            is_urgent: demand.is_waiting,
        }
    }
}

/// Where the next slab of a group can go.
struct Room {
    shape: Shape,
    /// Fewer than those of the shape, if devices are out of use.
    copies: usize,
    has_checksums: bool,
    /// The names of the devices, the best first.
    devices: Vec<String>,
    /// For each copy.
    bytes: u64,
}

/// The size of a slab's free slots.
pub fn free_bytes(slab: &SlabUsage) -> u64 {
    u64::from(slab.free_slots) * slab.chunk_bytes
}

pub(super) fn capacity_bytes(slab: &SlabUsage) -> u64 {
    u64::from(slab.slots) * slab.chunk_bytes
}

/// How many slots of a slab are neither free nor being freed.
pub fn used_slots(slab: &SlabUsage) -> u64 {
    u64::from(
        slab.slots
            .saturating_sub(slab.free_slots + slab.freeing_slots),
    )
}

fn used_bytes(slab: &SlabUsage) -> u64 {
    used_slots(slab) * slab.chunk_bytes
}

/// Whether the map may put new entries into a slab.
pub fn is_open(slab: &SlabUsage) -> bool {
    matches!(slab.state, SlabState::Loaded) && !slab.is_sealed
}

/// Whether a volume or a store has an attached copy whose devices are all in use.
pub(super) fn is_reached<D: BlockDevice>(
    record: &VolumeRecord,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
) -> bool {
    let is_online = |device| devices.get(&device).is_some_and(|it| it.is_online());
    let mut attached = record.plexes.iter().filter(|plex| plex.is_attached());
    attached.any(|plex| plex.extents().all(|extent| is_online(extent.device)))
}

impl<D: BlockDevice> Inner<D> {
    /// [`is_reached`] with the devices of the pool.
    pub(in crate::pool) fn reaches(&self, record: &VolumeRecord) -> bool {
        is_reached(record, &self.devices)
    }
}

/// Lists one more slab of `group` in a branch, and adds a slab if none has room. It gives up no snapshot.
///
/// # Errors
/// [`PoolError::NoSpace`], or the error of a commit or of a device.
pub async fn provide<D: BlockDevice>(
    pool: &Pool<D>,
    branch: u32,
    group: Uuid,
) -> Result<(), PoolError> {
    let attempt = async || provide_now(pool, branch, group).await;
    pool.with_room(attempt).await
}

/// [`provide`] for a job that tries again by itself. It deletes no empty slab, and does not wait for space that
/// is being freed.
pub async fn provide_now<D: BlockDevice>(
    pool: &Pool<D>,
    branch: u32,
    group: Uuid,
) -> Result<(), PoolError> {
    provide_within(pool, branch, group, Reach::AllServers).await
}

/// [`provide_now`] for a relocation. If its old devices have to keep all data, it gets no slab elsewhere.
pub async fn provide_for_move<D: BlockDevice>(
    pool: &Pool<D>,
    branch: u32,
    group: Uuid,
) -> Result<(), PoolError> {
    provide_within(pool, branch, group, Reach::OldDevices).await
}

async fn provide_within<D: BlockDevice>(
    pool: &Pool<D>,
    branch: u32,
    group: Uuid,
    reach: Reach,
) -> Result<(), PoolError> {
    let want = Want {
        branch,
        free_slots: 0,
        is_urgent: true,
    };
    if supply_within(pool, group, vec![want], reach).await? {
        return Ok(());
    }
    let inner = pool.inner.lock().await;
    let devices = match leaving::old_shape(pool, &inner, group)? {
        Some(old) if reach == Reach::OldDevices => old.placement,
        _ => inner.data_devices(&placement_of(inner.config()?, group))?,
    };
    Err(inner
        .placing()?
        .no_space("a slab", DATA_UNIT_BYTES, &devices))
}

/// Lists slabs for `wants`, and adds one if they need it or the group soon will. Returns false if an urgent one gets none.
pub async fn supply<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    wants: Vec<Want>,
) -> Result<bool, PoolError> {
    supply_within(pool, group, wants, Reach::AllServers).await
}

/// Runs `work` while no slab is added to a group.
pub(in crate::pool) async fn without_supply<D: BlockDevice, T>(
    pool: &Pool<D>,
    group: Uuid,
    work: impl Future<Output = T>,
) -> T {
    let turn = super::memory(pool).turns.entry(group).or_default().clone();
    let _turn = turn.lock_arc().await;
    work.await
}

/// Adds a slab where the group needs it. `reach` says how far a group may go whose old devices are full.
async fn add_next_slab<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    is_urgent: bool,
    reach: Reach,
) -> Result<bool, PoolError> {
    let inner = pool.settled().await?;
    let is_leaving = leaving::old_shape(pool, &inner, group)?.is_some();
    drop(inner);
    if is_leaving {
        match boxed(add_slab(pool, group, is_urgent, Reach::OldDevices, 0)).await {
            Ok(true) => return Ok(true),
            added if !is_urgent || reach == Reach::OldDevices => return added,
            // A write must not fail while the new devices have room.
            added => tracing::warn!(
                %group,
                error = ?added.err(),
                "the old devices of a move cannot take a slab, so new chunks get no copy there"
            ),
        }
    }
    Ok(
        add_slab(pool, group, is_urgent, Reach::OwnServers, 0).await?
            || is_urgent && add_slab(pool, group, true, Reach::AllServers, 0).await?,
    )
}

async fn supply_within<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    wants: Vec<Want>,
    reach: Reach,
) -> Result<bool, PoolError> {
    let turn = super::memory(pool).turns.entry(group).or_default().clone();
    let _turn = turn.lock_arc().await;
    let mut left = list_slabs(pool, group, wants).await?;
    let is_urgent = |wants: &[Want]| wants.iter().any(|want| want.is_urgent);
    if add_next_slab(pool, group, is_urgent(&left), reach).await? {
        left = list_slabs(pool, group, left).await?;
    } else if is_urgent(&left) {
        list_for_unmap(pool, group, &left).await?;
    }
    Ok(!is_urgent(&left))
}

/// Adds and lists a slab that lacks as few copies as possible, and at most one for each device that is out of use. Returns
/// whether it did.
pub(super) async fn supply_degraded<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    demands: &[Demand],
) -> Result<bool, PoolError> {
    let turn = super::memory(pool).turns.entry(group).or_default().clone();
    let _turn = turn.lock_arc().await;
    let inner = pool.settled().await?;
    let config = inner.config()?;
    let Some(shape) = Shape::of_group(config, group) else {
        return Ok(false);
    };
    let out = config.devices.values().filter(|it| {
        it.role == DeviceRole::Data
            && (shape.placement.is_empty() || shape.placement.contains(&it.uuid))
            && !inner.is_usable(it.uuid)
    });
    let out = out.count();
    drop(inner);
    for lacking in (1..shape.copies).take(out) {
        for reach in [Reach::OwnServers, Reach::AllServers] {
            if add_slab(pool, group, true, reach, lacking).await? {
                list_slabs(pool, group, demands.iter().map(Want::from).collect()).await?;
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Whether a slab is far larger than all the data of its group, so that small slabs should take its place. It is not while
/// writes of the group find no room, or its chunks may be leaving anyway. `all` are the slabs of the pool.
pub fn is_oversized<D: BlockDevice>(pool: &Pool<D>, slab: &SlabUsage, all: &[SlabUsage]) -> bool {
    let making = {
        let memory = super::memory(pool);
        if !slab.branches.is_empty() && !memory.found.to_repack.contains(&slab.group) {
            return false;
        }
        memory.making.clone()
    };
    let group = all
        .iter()
        .filter(|it| it.group == slab.group && !making.contains(&it.number));
    let data_bytes = group.map(|it| match it.state {
        SlabState::Loaded => Some(used_bytes(it)),
        _ => None,
    });
    let (sizes, data_bytes) = (super::sizes(pool), data_bytes.sum::<Option<u64>>());
    data_bytes.is_some_and(|it| sizes.is_oversized(capacity_bytes(slab), it))
        && !full::is_short(pool, slab.group)
}

/// Whether a slab has the single table of version 0.2.0, and new slabs can take its place now.
pub fn is_outdated<D: BlockDevice>(pool: &Pool<D>, slab: &SlabUsage) -> bool {
    let is_listed = super::memory(pool).found.to_renew.contains(&slab.number);
    is_listed && slab.has_one_table && !full::is_short(pool, slab.group)
}

/// Whether new slabs with all their copies can take the chunks of a slab, and leave as much room again for everything else.
pub(super) fn has_room_to_renew<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    slab: &SlabUsage,
) -> bool {
    // A slab that is being emptied has taken a part of that room already.
    let needed_bytes = used_bytes(slab) * if slab.is_sealed { 1 } else { 2 };
    let room = room(pool, inner, slab.group, false, Reach::OwnServers, 0);
    matches!(room, Ok(Some(it)) if it.copies == it.shape.copies && it.bytes >= needed_bytes)
}

/// The slabs of a group that can take new chunks.
fn open_slabs<D: BlockDevice>(pool: &Pool<D>, inner: &Inner<D>, group: Uuid) -> Vec<SlabUsage> {
    let mut slabs = super::slabs(pool);
    let is_in_reach =
        |number| super::slab(pool, number).is_some_and(|it| inner.reaches(&it.record()));
    slabs.retain(|slab| slab.group == group && is_open(slab) && is_in_reach(slab.number));
    slabs
}

/// Lists the emptiest slab that it lacks in each branch, with one commit. Returns the wants that got none.
async fn list_slabs<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    wants: Vec<Want>,
) -> Result<Vec<Want>, PoolError> {
    if wants.is_empty() {
        return Ok(wants);
    }
    let mut inner = pool.settled().await?;
    let (map, mut slabs) = (super::map(pool), open_slabs(pool, &inner, group));
    slabs.sort_by_key(|slab| std::cmp::Reverse(slab.free_slots));
    let (mut changes, mut left) = (Vec::new(), Vec::new());
    for want in wants {
        let Some(branch) = inner.config()?.branches.get(&want.branch) else {
            continue;
        };
        let least_slots = if want.is_urgent { 0 } else { want.free_slots };
        let helps = |slab: &&SlabUsage| {
            u64::from(slab.free_slots) > least_slots
                && !branch.slabs.contains(&slab.number)
                // Entries that the branch has left there would count again.
                && !map.orphans(slab.number).contains(&want.branch)
        };
        match slabs.iter().find(helps) {
            Some(slab) => changes.push(listing(branch, [slab.number])),
            None => left.push(want),
        }
    }
    pool.commit(&mut inner, Vec::new(), changes).await?;
    Ok(left)
}

/// Lists a full slab in each waiting branch that lists none of the group. An UNMAP needs only a spare entry of its table.
async fn list_for_unmap<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    wants: &[Want],
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let (map, slabs) = (super::map(pool), open_slabs(pool, &inner, group));
    let mut changes = Vec::new();
    for want in wants.iter().filter(|want| want.is_urgent) {
        let Some(branch) = inner.config()?.branches.get(&want.branch) else {
            continue;
        };
        if slabs.iter().any(|slab| branch.slabs.contains(&slab.number)) {
            continue;
        }
        let clean = slabs
            .iter()
            .filter(|slab| !map.orphans(slab.number).contains(&want.branch));
        let largest = clean.max_by_key(|slab| slab.slots);
        changes.extend(largest.map(|slab| listing(branch, [slab.number])));
    }
    pool.commit(&mut inner, Vec::new(), changes).await
}

/// Adds a slab if that `is_urgent`, or if little is free in the group. Returns whether it did.
async fn add_slab<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    is_urgent: bool,
    reach: Reach,
    lacking_copies: usize,
) -> Result<bool, PoolError> {
    let mut all = super::slabs(pool);
    all.retain(|slab| slab.group == group);
    // A slab whose table is not read yet may have room.
    let is_loading = all.iter().any(|it| matches!(it.state, SlabState::Loading));
    let is_paused = pool.clock.now() < super::memory(pool).no_spares_until;
    if !is_urgent && (is_loading || is_paused) {
        return Ok(false);
    }
    // A slab that is being emptied counts with its chunks, so that the slabs which take them are no larger than they need be.
    let counted = |slab: &SlabUsage| match slab.is_sealed {
        true => used_bytes(slab),
        false => capacity_bytes(slab),
    };
    let (mut sizes, group_bytes) = (super::sizes(pool), all.iter().map(counted).sum());
    let inner = pool.settled().await?;
    let free: u64 = open_slabs(pool, &inner, group).iter().map(free_bytes).sum();
    let is_due =
        |sizes: ThinSizes, room_bytes| is_urgent || free < sizes.low_bytes(group_bytes, room_bytes);
    if !is_due(sizes, u64::MAX) {
        return Ok(false);
    }
    let Some(room) = room(
        pool,
        &inner,
        group,
        sizes.is_small(group_bytes),
        reach,
        lacking_copies,
    )?
    else {
        return Ok(false);
    };
    let members = inner
        .config()?
        .volumes
        .values()
        .filter(|it| group_of(it) == Some(group));
    let volumes_bytes = members.fold(0, |sum: u64, it| sum.saturating_add(it.size_bytes));
    sizes = sizes.for_volumes(volumes_bytes, group_bytes);
    if let Some(tenant) = &room.shape.tenant {
        let quota_bytes = tenants::quota_of(&inner, tenant)?;
        sizes = sizes.within_quota(quota_bytes / room.copies.max(1) as u64, group_bytes);
    }
    if !is_due(sizes, room.bytes) {
        return Ok(false);
    }
    drop(inner);
    // A linear slab can use room that a stripe cannot, and that is better than a write that fails.
    let mut layouts = vec![room.shape.layout, LayoutRequest::Linear];
    layouts.dedup();
    for layout in layouts {
        let fits = |size: &u64| Geometry::new(*size, room.shape.chunk_bytes, true).is_some();
        for size_bytes in sizes.next_slab(group_bytes, room.bytes).filter(fits) {
            match boxed(create_slab(pool, group, &room, layout, size_bytes)).await {
                Err(PoolError::NoSpace { .. }) => {}
                Err(PoolError::TooFewDevices { .. } | PoolError::Computers { .. }) => break,
                created => return created.map(|()| true),
            }
        }
    }
    Ok(false)
}

/// Where a group's next slab can go. `None` if the group has no volume. The slabs of a small group stay together.
fn room<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    group: Uuid,
    is_small: bool,
    reach: Reach,
    lacking_copies: usize,
) -> Result<Option<Room>, PoolError> {
    let config = inner.config()?;
    let shape = match reach {
        Reach::OldDevices => leaving::old_shape(pool, inner, group)?,
        _ => Shape::of_group(config, group),
    };
    let Some(shape) = shape else {
        return Ok(None);
    };
    let is_allowed = |uuid: &Uuid| shape.placement.is_empty() || shape.placement.contains(uuid);
    let mut usable = inner.data_devices(&[])?;
    usable.retain(is_allowed);
    let own = in_own_servers(config, group, shape.copies, &usable);
    match reach {
        // A device that is being emptied is closed.
        Reach::OldDevices if usable.is_empty() => usable.clone_from(&shape.placement),
        Reach::OldDevices => usable = own,
        Reach::OwnServers => usable = own,
        // These devices have just been tried.
        Reach::AllServers if own == usable => return Ok(None),
        Reach::AllServers => {}
    }
    if is_small {
        inner.prefer_home(group, &mut usable)?;
    }
    let (computers, free) = (inner.computers(), inner.space.free_bytes(config)?);
    let (sizes, mut devices) = (super::sizes(pool), Vec::new());
    // The places that can each hold one copy.
    let mut places: BTreeMap<&str, u64> = BTreeMap::new();
    for record in usable.iter().filter_map(|uuid| config.devices.get(uuid)) {
        let server = computers
            .of(record.uuid)
            .filter(|_| computers.separates_copies());
        let free_bytes = free.get(&record.uuid).map_or(0, |it| it.for_data);
        let spare_bytes = sizes.spare_bytes(record.data_length_bytes);
        *places.entry(server.unwrap_or(&record.name)).or_default() +=
            free_bytes.saturating_sub(spare_bytes);
        devices.push(record.name.clone());
    }
    let is_any_out = config.devices.values().any(|record| {
        record.role == DeviceRole::Data
            && (is_allowed(&record.uuid) || reach == Reach::OldDevices)
            && (record.closed || !inner.is_usable(record.uuid))
    });
    let mut members = config
        .volumes
        .values()
        .filter(|it| group_of(it) == Some(group));
    // The device that a volume waits for may have left the pool.
    let is_any_out = is_any_out || members.any(|it| it.queued_copies() > 0);
    // A slab gets fewer copies while a server or a disk is down or evacuated, but never for lack of room alone.
    let copies = match is_any_out {
        true => shape
            .copies
            .saturating_sub(lacking_copies)
            .min(places.len()),
        false => shape.copies,
    };
    if copies == 0 {
        return Err(PoolError::TooFewDevices {
            what: "a slab".into(),
            needed: 1,
            available: 0,
        });
    }
    let mut bytes = room_for_each(places.into_values().collect(), copies);
    if reach == Reach::OldDevices {
        // The slab has to fit on the new devices too. If they are full or dead, guests continue on the old ones.
        let new_bytes = room_on_new_devices(pool, inner, group)?;
        if new_bytes >= DATA_UNIT_BYTES {
            bytes = bytes.min(new_bytes);
        }
    }
    Ok(Some(Room {
        bytes,
        shape,
        copies,
        has_checksums: groups_with_checksums(config).contains(&group),
        devices,
    }))
}

/// What the devices that a group moves to will have free when its present slabs are copied.
fn room_on_new_devices<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    group: Uuid,
) -> Result<u64, PoolError> {
    let config = inner.config()?;
    let new = inner.data_devices(&placement_of(config, group))?;
    let free = inner.space.free_bytes(config)?;
    let room_of = |uuid: &Uuid| {
        let spare_bytes =
            super::sizes(pool).spare_bytes(config.devices.get(uuid)?.data_length_bytes);
        Some(free.get(uuid)?.for_data.saturating_sub(spare_bytes))
    };
    let is_waiting = |slab: &&VolumeRecord| {
        slab.job.is_none() && devices_of(&slab.plexes).iter().any(|it| !new.contains(it))
    };
    let waiting = slabs_in(config, group).filter(is_waiting);
    let waiting_bytes: u64 = waiting.map(|slab| slab.size_bytes).sum();
    let room_bytes: u64 = new.iter().filter_map(room_of).sum();
    Ok(room_bytes.saturating_sub(waiting_bytes))
}

async fn create_slab<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    room: &Room,
    layout: LayoutRequest,
    size_bytes: u64,
) -> Result<(), PoolError> {
    let number = take_number(pool)?;
    let request = CreateVolume {
        name: StoreKind::slab_name(number),
        lun: Some(number),
        size_bytes,
        layout,
        mirrors: room.copies,
        on: room.devices.clone(),
        checksums: Some(room.has_checksums),
        ..CreateVolume::default()
    };
    let store = StoreRecord {
        owner: group,
        kind: StoreKind::Slab,
        chunk_bytes: room.shape.chunk_bytes,
        went_back: false,
        duplicate: None,
        summed: None,
    };
    let created = async {
        pool.create(request, Purpose::Store(store)).await?;
        // A mirror needs the second table too, because a failover leaves it with one valid copy.
        let has_second_table = true;
        #[cfg(feature = "simulation")]
        let has_second_table = has_second_table && !super::FORMATS_AS_0_2_0.get();
        Ok(super::map(pool)
            .format_slab(number, has_second_table)
            .await?)
    }
    .await;
    super::memory(pool).making.remove(&number);
    super::ask_for_survey(pool);
    created
}

/// Takes the number of a new slab. The search starts behind the highest one, so that a name is not soon used again.
fn take_number<D: BlockDevice>(pool: &Pool<D>) -> Result<u16, PoolError> {
    let highest = super::slabs(pool).iter().map(|slab| slab.number).max();
    let first = highest.map_or(0, |number| number + 1).min(LUNS);
    let mut memory = super::memory(pool);
    (first..LUNS)
        .chain(0..first)
        .find(|number| super::slab(pool, *number).is_none() && memory.making.insert(*number))
        .ok_or_else(|| PoolError::InvalidLayout {
            problem: format!("the pool has {LUNS} slabs, and cannot have more"),
        })
}

/// Holds the space that slabs leave free on each device, while a slab is placed.
pub(in crate::pool) fn hold_spare<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
) -> Result<Taking, PoolError> {
    let (config, sizes, mut spare) = (inner.config()?, super::sizes(pool), inner.space.take());
    for device in config
        .devices
        .values()
        .filter(|it| it.role == DeviceRole::Data)
    {
        spare.data(
            config,
            device.uuid,
            sizes.spare_bytes(device.data_length_bytes),
        )?;
    }
    Ok(spare)
}

/// The devices that the slabs of a group are restricted to.
pub(in crate::pool) fn placement_of(config: &Config, group: Uuid) -> Vec<Uuid> {
    Shape::of_group(config, group).map_or_else(Vec::new, |shape| shape.placement)
}

/// The change that makes a branch list more slabs.
pub(super) fn listing(branch: &BranchRecord, slabs: impl IntoIterator<Item = u16>) -> Change {
    let mut branch = branch.clone();
    branch.slabs.extend(slabs);
    Change::Branch(branch)
}
