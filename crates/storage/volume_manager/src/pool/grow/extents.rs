//! Where the new extents of a growing volume go.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{DeviceRole, Extent, JobKind, Plex, PlexLayout, StoreKind, VolumeRecord};
use uuid::Uuid;
use volume::regions::MAX_REGIONS;
use volume::translate::{Area, Map, capacity_bytes};

use crate::allocator::DATA_UNIT_BYTES;
use crate::pool::open::map_of;
use crate::pool::placement::{
    Need, Placing, arrange, column_bytes, own_devices, resized_area_bytes,
};
use crate::pool::space::Reserved;
use crate::pool::{Inner, PoolError};

/// New extents of every plex of a volume, not committed.
pub(in crate::pool) struct Grown {
    pub(in crate::pool) record: VolumeRecord,
    pub(in crate::pool) reserved: Reserved,
    /// Its old extents that are written before the commit: their part past the old size, and the checksums. They are held, so
    /// that they are not reallocated meanwhile.
    pub(in crate::pool) tail: Reserved,
    /// Everything to be zeroed.
    pub(super) zero: Vec<Extent>,
}

/// Takes the extents that the plexes of a volume need for `size_bytes`, with those for their checksums.
pub(in crate::pool) fn grow<D: BlockDevice>(
    inner: &Inner<D>,
    before: &VolumeRecord,
    size_bytes: u64,
) -> Result<Grown, PoolError> {
    let mut record = before.clone();
    record.size_bytes = size_bytes;
    // A region becomes larger when there would be too many.
    while size_bytes.div_ceil(record.region_bytes) > u64::from(MAX_REGIONS) {
        record.region_bytes *= 2;
    }
    let mut placing = inner.placing()?;
    let in_order = placing.together(|placing| grow_plexes(inner, placing, before, &record, &[]));
    record = match in_order {
        // A copy that grew first may have taken the only space that a later copy can use.
        Err(error @ PoolError::NoSpace { .. }) if before.plexes.len() > 1 => {
            grow_apart(inner, &mut placing, before, &record)?.ok_or(error)?
        }
        grown => grown?,
    };
    let tail = tail(before, size_bytes)?;
    let mut zero: Vec<Extent> = tail.clone();
    let reserved = placing.finish();
    zero.extend(
        reserved
            .extents()
            .iter()
            .filter(|extent| !is_for_checksums(&record, extent)),
    );
    let held = before.plexes.iter().flat_map(Plex::extents);
    let held = held
        .filter(|extent| {
            tail.iter().any(|tail| tail.overlaps(extent)) || is_for_checksums(before, extent)
        })
        .copied()
        .collect();
    Ok(Grown {
        record,
        reserved,
        tail: inner.space.hold(held),
        zero,
    })
}

fn is_for_checksums(record: &VolumeRecord, extent: &Extent) -> bool {
    let mut areas = record
        .plexes
        .iter()
        .filter_map(|plex| plex.checksums.as_ref());
    areas.any(|area| area.extents.contains(extent))
}

/// Grows the plexes by dividing the devices that none of them uses among them, if that is possible.
fn grow_apart<D: BlockDevice>(
    inner: &Inner<D>,
    placing: &mut Placing<'_>,
    before: &VolumeRecord,
    record: &VolumeRecord,
) -> Result<Option<VolumeRecord>, PoolError> {
    let mut common: BTreeSet<Uuid> = BTreeSet::new();
    let mut needs = Vec::with_capacity(before.plexes.len());
    for (index, plex) in before.plexes.iter().enumerate() {
        let own: BTreeSet<Uuid> = plex.extents().map(|extent| extent.device).collect();
        let own: Vec<Uuid> = own.into_iter().collect();
        let room = placing.rooms(&own)?.into_iter().sum();
        let more = more_bytes(plex, record.size_bytes)?;
        needs.push(Need::Together(more.saturating_sub(room)));
        common.extend(order(inner, before, index, None)?);
    }
    for extent in before.plexes.iter().flat_map(Plex::extents) {
        common.remove(&extent.device);
    }
    let common: Vec<Uuid> = common.into_iter().collect();
    let rooms = placing.rooms(&common)?;
    Ok(arrange(&needs, &rooms, |groups| {
        let off = groups.iter().map(|group| {
            let others = common.iter().enumerate();
            let others = others.filter(|(place, _)| !group.contains(place));
            others.map(|(_, device)| *device).collect()
        });
        let off: Vec<BTreeSet<Uuid>> = off.collect();
        let grown = placing.together(|placing| grow_plexes(inner, placing, before, record, &off));
        grown.ok()
    }))
}

/// Bytes that a plex lacks for a volume of `size_bytes`, in all of its columns.
fn more_bytes(plex: &Plex, size_bytes: u64) -> Result<u64, PoolError> {
    let target = column_target(plex, size_bytes)?;
    let more = plex.columns.iter().map(|column| {
        let extents = column.extents.iter();
        target.saturating_sub(extents.map(|extent| extent.length_bytes).sum())
    });
    Ok(more.fold(0, u64::saturating_add))
}

/// Grows every plex of `record`, which has its new size. `off` lists for each plex the devices that it must avoid.
fn grow_plexes<D: BlockDevice>(
    inner: &Inner<D>,
    placing: &mut Placing<'_>,
    before: &VolumeRecord,
    record: &VolumeRecord,
    off: &[BTreeSet<Uuid>],
) -> Result<VolumeRecord, PoolError> {
    let (mut record, size_bytes) = (record.clone(), record.size_bytes);
    for plex in record.plexes.iter().filter(|plex| !plex.is_attached()) {
        placing.allow(own_devices(plex));
        placing.allow(absent_devices(inner, before, plex)?);
    }
    for index in 0..record.plexes.len() {
        // Before the data, which can continue on another device. If there is no room, the checksums follow the data.
        match grow_area(placing, &mut record, index, &[], off) {
            Ok(()) | Err(PoolError::NoSpace { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    for index in 0..record.plexes.len() {
        let plex = &record.plexes[index];
        // A plex and its replacement share the new extents.
        let twin = before.plexes.iter().position(|other| {
            other.replaces == Some(plex.uuid) || plex.replaces == Some(other.uuid)
        });
        if twin.is_some_and(|twin| {
            placing.computers.of_plex(&before.plexes[twin]) != placing.computers.of_plex(plex)
        }) {
            let problem =
                "a copy is moving to another server; grow the volume when that job is done".into();
            return Err(PoolError::Computers { problem });
        }
        if let Some(twin) = twin.filter(|twin| *twin < index) {
            let added = added(&before.plexes[twin], &record.plexes[twin]);
            for (column, added) in record.plexes[index].columns.iter_mut().zip(added) {
                column.extents.extend(added);
            }
            continue;
        }
        // This includes the devices that earlier plexes have just grown onto.
        let avoid = avoided(placing, &record, index, off);
        let order = order(inner, before, index, twin)?;
        let plex = &mut record.plexes[index];
        grow_plex(placing, plex, size_bytes, twin.is_none(), &order, &avoid)?;
    }
    for index in 0..before.plexes.len() {
        if before.plexes[index].checksums.is_some() {
            grow_area(
                placing,
                &mut record,
                index,
                &order(inner, before, index, None)?,
                off,
            )?;
        }
    }
    Ok(record)
}

/// Gives a plex with checksums the room that they need for the size of `record`: on its own devices, or else on `others`.
fn grow_area(
    placing: &mut Placing<'_>,
    record: &mut VolumeRecord,
    index: usize,
    others: &[Uuid],
    off: &[BTreeSet<Uuid>],
) -> Result<(), PoolError> {
    let avoid = avoided(placing, record, index, off);
    let length_bytes = resized_area_bytes(record, record.size_bytes);
    let plex = &mut record.plexes[index];
    let devices = [&own_devices(plex)[..], others].concat();
    match &mut plex.checksums {
        Some(area) => placing.extend_area(area, length_bytes, &devices, &avoid),
        None => Ok(()),
    }
}

/// The extents that `now` has at the end of each column beyond those of `before`.
fn added(before: &Plex, now: &Plex) -> Vec<Vec<Extent>> {
    now.columns
        .iter()
        .zip(&before.columns)
        .map(|(now, before)| now.extents[before.extents.len()..].to_vec())
        .collect()
}

/// The devices that a plex must not grow on: those of the plexes that it must be independent of, those of other servers, one
/// that is being emptied, and those that `off` lists for it.
fn avoided(
    placing: &Placing<'_>,
    record: &VolumeRecord,
    index: usize,
    off: &[BTreeSet<Uuid>],
) -> BTreeSet<Uuid> {
    let plex = &record.plexes[index];
    let mut avoid = off.get(index).cloned().unwrap_or_default();
    avoid.extend(placing.computers.outside(plex));
    let job = record.job.as_ref();
    // A plex that a job fills may share devices with one that it retires, because only one of them remains.
    let apart = |a: &Plex, b: &Plex| {
        job.is_some_and(|job| job.fresh.contains(&a.uuid) && job.retire.contains(&b.uuid))
    };
    for (other, theirs) in record.plexes.iter().enumerate() {
        if other != index && !apart(plex, theirs) && !apart(theirs, plex) {
            avoid.extend(theirs.extents().map(|extent| extent.device));
        }
    }
    if let Some(JobKind::Evacuate { device } | JobKind::Replace { old: device, .. }) =
        job.map(|job| &job.kind)
    {
        avoid.insert(*device);
    }
    avoid
}

/// The devices that a plex grows on, in order: its own, then the others that the volume may use.
fn order<D: BlockDevice>(
    inner: &Inner<D>,
    record: &VolumeRecord,
    index: usize,
    twin: Option<usize>,
) -> Result<Vec<Uuid>, PoolError> {
    let plex = &record.plexes[index];
    let job = record.job.as_ref();
    let fresh = job.is_some_and(|job| job.fresh.contains(&plex.uuid));
    let placement = match job {
        Some(job) if fresh || twin.is_some() => &job.placement,
        _ => &record.placement,
    };
    let mut order: Vec<Uuid> = plex
        .columns
        .iter()
        .flat_map(|column| column.extents.iter().rev())
        .map(|extent| extent.device)
        .filter(|device| placement.is_empty() || placement.contains(device))
        .collect();
    order.extend(inner.data_devices(placement)?);
    let absent = absent_devices(inner, record, plex)?.into_iter();
    order.extend(absent.filter(|device| placement.is_empty() || placement.contains(device)));
    Ok(order)
}

/// The disks of an absent server on which a detached plex of a snapshot store may grow. Without them, a reboot of that server
/// could cost snapshots for lack of room.
fn absent_devices<D: BlockDevice>(
    inner: &Inner<D>,
    record: &VolumeRecord,
    plex: &Plex,
) -> Result<Vec<Uuid>, PoolError> {
    if plex.is_attached() || record.store_kind() != Some(StoreKind::Snapshots) {
        return Ok(Vec::new());
    }
    let devices = &inner.config()?.devices;
    let server = devices
        .get(&plex.log.device)
        .and_then(|it| it.computer.as_ref());
    let absent = devices.values().filter(|it| {
        server.is_some_and(|server| it.computer.as_ref() == Some(server))
            && it.role == DeviceRole::Data
            && !it.closed
            && it.failed.is_none()
            && inner
                .devices
                .get(&it.uuid)
                .is_none_or(|it| it.is_disconnected())
    });
    Ok(absent.map(|it| it.uuid).collect())
}

/// Bytes that each column of a plex has for a volume of `size_bytes`.
pub(in crate::pool) fn column_target(plex: &Plex, size_bytes: u64) -> Result<u64, PoolError> {
    match plex.layout {
        PlexLayout::Linear => Ok(size_bytes.next_multiple_of(DATA_UNIT_BYTES)),
        PlexLayout::Striped { stripe_unit_bytes } => {
            let count = plex.columns.len();
            column_bytes(size_bytes, count, stripe_unit_bytes).ok_or(PoolError::InvalidSize {
                size_bytes,
                problem: "the columns would have more bytes than can be counted",
            })
        }
    }
}

fn grow_plex(
    placing: &mut Placing<'_>,
    plex: &mut Plex,
    size_bytes: u64,
    in_place: bool,
    order: &[Uuid],
    avoid: &BTreeSet<Uuid>,
) -> Result<(), PoolError> {
    let count = plex.columns.len();
    let target = column_target(plex, size_bytes)?;
    for index in 0..count {
        let column = &plex.columns[index];
        let length: u64 = column
            .extents
            .iter()
            .map(|extent| extent.length_bytes)
            .sum();
        let need = target.saturating_sub(length);
        if need == 0 {
            continue;
        }
        let last = column.extents.last().copied();
        // A column prefers its own device, then one that no other column uses, then any.
        let others: BTreeSet<Uuid> = plex
            .columns
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != index)
            .flat_map(|(_, column)| &column.extents)
            .map(|extent| extent.device)
            .collect();
        let own = last.map(|extent| extent.device);
        let (shared, alone): (Vec<Uuid>, Vec<Uuid>) = own
            .into_iter()
            .chain(order.iter().copied())
            .partition(|device| others.contains(device));
        let (own, rest): (Vec<Uuid>, Vec<Uuid>) =
            alone.into_iter().partition(|device| Some(*device) == own);
        let order: Vec<Uuid> = own.into_iter().chain(rest).chain(shared).collect();
        let (longer, new) = placing.more(last, in_place, &order, avoid, need)?;
        let column = &mut plex.columns[index];
        if let (Some(longer), Some(last)) = (longer, column.extents.last_mut()) {
            last.length_bytes += longer.length_bytes;
        }
        column.extents.extend(new);
    }
    Ok(())
}

/// The parts of the plexes past the end of the volume. They were never written or copied, so they may hold anything.
fn tail(record: &VolumeRecord, size_bytes: u64) -> Result<Vec<Extent>, PoolError> {
    let mut tail = Vec::new();
    for (index, plex) in record.plexes.iter().enumerate() {
        let lengths = plex.columns.iter().map(|column| {
            column
                .extents
                .iter()
                .map(|extent| extent.length_bytes)
                .sum()
        });
        let backed = capacity_bytes(plex.layout, lengths)
            .unwrap_or(0)
            .min(size_bytes);
        if backed <= record.size_bytes {
            continue;
        }
        let mut alone = record.clone();
        alone.size_bytes = backed;
        alone.plexes = vec![Plex {
            replaces: None,
            checksums: None,
            ..record.plexes[index].clone()
        }];
        let map: Map = map_of(&alone)?;
        let ranges = map.translate(
            Area::Public { plex: 0 },
            record.size_bytes,
            backed - record.size_bytes,
        )?;
        tail.extend(ranges.iter().map(|range| Extent {
            device: range.device,
            offset_bytes: range.device_offset_bytes,
            length_bytes: range.length_bytes,
        }));
    }
    Ok(tail)
}
