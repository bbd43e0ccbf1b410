//! Growing volumes of any layout, online.
//!
//! Every plex gets its new extents, and one commit makes all of them count. Before it they are zeroed without the pool's lock,
//! or get zeroes as their [origin](super::filling). If the plexes have changed meanwhile, the growth begins again.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use uuid::Uuid;

use super::filling::{Growth, ZeroedFirst};
use super::open::map_of;
use super::placement::{Need, Placing, arrange, column_bytes};
use super::space::Reserved;
use super::volumes::{check_size, padding_of};
use super::zeroing::zero;
use super::{Inner, Pool, PoolError};
use crate::allocator::DATA_UNIT_BYTES;
use block::BlockDevice;
use pool_config::{Extent, JobKind, Plex, PlexLayout, StoreKind, VolumeRecord};
use pool_device::device::Device;
use volume::regions::MAX_REGIONS;
use volume::translate::{Area, Map, capacity_bytes};

/// New extents of every plex of a volume, not committed.
pub(super) struct Grown {
    pub(super) record: VolumeRecord,
    pub(super) reserved: Reserved,
    /// The part of its old extents past the old size, which is zeroed too. It is held, so that it is not reallocated meanwhile.
    pub(super) tail: Reserved,
    /// Everything to be zeroed.
    zero: Vec<Extent>,
}

/// The volumes and stores whose size is being changed.
#[derive(Default)]
pub(super) struct Resizes(Mutex<BTreeSet<Uuid>>);

impl Resizes {
    /// `None` while the volume is already being resized.
    pub(super) fn begin(&self, volume: Uuid) -> Option<Resize<'_>> {
        let is_first = self.0.lock().insert(volume);
        is_first.then(|| Resize { all: self, volume })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// The exclusive right to change the size of a volume.
pub(super) struct Resize<'a> {
    all: &'a Resizes,
    volume: Uuid,
}

impl Drop for Resize<'_> {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.volume);
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Makes a volume larger, online; the new bytes read as zeroes. Plexes that are detached grow too, and their new part
    /// is stale.
    ///
    /// # Errors
    /// [`PoolError`]; the volume is as before then.
    pub async fn volume_grow(&self, name: &str, size_bytes: u64) -> Result<(), PoolError> {
        self.filling().grow(name, size_bytes).await.map(drop)
    }

    /// Refuses a volume whose size an operator cannot change.
    pub(super) fn check_may_grow(&self, name: &str) -> Result<(), PoolError> {
        let volume = self.own_volume(name)?;
        if volume.is_receiving() {
            return Err(super::SnapshotError::Receiving {
                volume: name.into(),
            }
            .into());
        }
        if volume.record().is_view() {
            return Err(super::SnapshotError::IsView {
                volume: name.into(),
            }
            .into());
        }
        Ok(())
    }

    /// Grows a volume or a store, and zeroes the new part first.
    pub(super) async fn grow(&self, name: &str, size_bytes: u64) -> Result<(), PoolError> {
        self.grow_with(name, size_bytes, false).await.map(drop)
    }

    /// Grows a volume or a store. If it `may_defer` the zeroing, the caller must not have the turn of the volume's stores.
    pub(super) async fn grow_with(
        &self,
        name: &str,
        size_bytes: u64,
        may_defer: bool,
    ) -> Result<Option<ZeroedFirst>, PoolError> {
        check_size(size_bytes, self.volume(name)?.block_size())?;
        self.check_padding(size_bytes)?;
        // With two concurrent grows, the zeroes of the slower one could land on space that is already in use.
        let uuid = self.volume(name)?.uuid();
        let _alone = self
            .resizes
            .begin(uuid)
            .ok_or_else(|| PoolError::Growing { name: name.into() })?;
        self.with_room(async || self.grow_alone(name, size_bytes, may_defer).await)
            .await
    }

    async fn grow_alone(
        &self,
        name: &str,
        capacity_bytes: u64,
        may_defer: bool,
    ) -> Result<Option<ZeroedFirst>, PoolError> {
        let padding_bytes = padding_of(capacity_bytes);
        let size_bytes = capacity_bytes + padding_bytes;
        loop {
            let mut inner = self.settled().await?;
            let volume = self.volume(name)?;
            if let Some(fault) = volume.fault() {
                return Err(pool_device::error::VolumeError::NotServed {
                    volume: name.into(),
                    reason: fault,
                }
                .into());
            }
            let before = volume.record();
            super::moves::check_not_converting(&before)?;
            if capacity_bytes <= before.capacity_bytes() {
                return Err(PoolError::NotLarger {
                    name: name.into(),
                    size_bytes: before.capacity_bytes(),
                });
            }
            if before.thin.is_some() {
                let grown = self.thin().grow(&mut inner, &volume, capacity_bytes).await;
                return grown.map(|()| None);
            }
            if size_bytes == before.size_bytes {
                // It grows into its padding, which no initiator has written.
                let edit = self.edit(&inner, &volume, |now| {
                    now.padding_bytes = padding_bytes;
                    Ok(())
                })?;
                return self
                    .commit(&mut inner, vec![edit], Vec::new())
                    .await
                    .map(|()| None);
            }
            self.tenants().check_growth(&inner, &before, size_bytes)?;
            self.capacity().check_growth(&inner, &before, size_bytes)?;
            let grown = grow(&inner, &before, size_bytes)?;
            // A detached plex may grow on a missing device, because its new part is stale.
            for extent in &grown.zero {
                if is_attached_on(&grown.record, extent.device) {
                    inner.check_usable(extent.device)?;
                }
            }
            // No slot of a store is read before it is written. On a hard disk, zeroing would keep the guests' writes waiting.
            let needs_zeroes = before.store_kind() != Some(StoreKind::Snapshots);
            let mut usable = inner.devices.clone();
            usable.retain(|device, _| needs_zeroes && inner.is_usable(*device));
            let is_quick = inner.deallocates(&grown.zero);
            drop(inner);
            let growth = match may_defer && !is_quick {
                true => {
                    self.filling()
                        .plan_growth(&volume, &grown.record, grown.zero.clone())
                        .await
                }
                false => Growth::at_once(grown.zero.clone()),
            };
            let on_device = |extent: &Extent| Some((usable.get(&extent.device)?.clone(), *extent));
            let zeroed: Vec<(Arc<Device<D>>, Extent)> =
                growth.zero_first.iter().filter_map(on_device).collect();
            let done = zero(&zeroed).await;
            // From here on no plex is detached, attached or retired. Zeroing takes too long to hold this lock.
            let _plexes = self.change_plexes(&volume).await;
            let mut inner = self.inner.lock().await;
            if let Err(error) = done {
                grown.reserved.freed();
                return Err(error);
            }
            self.settle(&mut inner).await?;
            // It may have been deleted or reopened meanwhile.
            let Some(now) = inner.config()?.volumes.get(&before.uuid).cloned() else {
                grown.reserved.freed();
                return Err(PoolError::NoSuchVolume { name: name.into() });
            };
            let volume = self.volume(&now.name)?;
            let mut record = now.clone();
            if !same_extents(&before, &now) || !growth.apply(&mut record) {
                grown.reserved.freed();
                continue;
            }
            if let Err(error) = self.tenants().check_growth(&inner, &now, size_bytes) {
                grown.reserved.freed();
                return Err(error);
            }
            // Keep what else has changed meanwhile: grants, states of plexes and the name.
            record.size_bytes = size_bytes;
            record.padding_bytes = padding_bytes;
            record.region_bytes = grown.record.region_bytes;
            for (plex, grown) in record.plexes.iter_mut().zip(grown.record.plexes) {
                plex.columns = grown.columns;
            }
            self.commit_resized(&mut inner, &volume, record).await?;
            grown.reserved.committed();
            grown.tail.committed();
            if growth.begins_job() {
                volume.origin().set_creating(true);
                drop(inner);
                self.filling().start(&volume).await;
            }
            return Ok(growth.reason);
        }
    }
}

/// Whether a device holds a part of an attached plex.
fn is_attached_on(record: &VolumeRecord, device: Uuid) -> bool {
    let mut attached = record.plexes.iter().filter(|plex| plex.is_attached());
    attached.any(|plex| plex.is_on(device))
}

/// Whether two records have the same plexes in the same places, and the same size.
fn same_extents(a: &VolumeRecord, b: &VolumeRecord) -> bool {
    a.size_bytes == b.size_bytes
        && a.region_bytes == b.region_bytes
        && a.job.as_ref().map(|job| job.uuid) == b.job.as_ref().map(|job| job.uuid)
        && a.plexes.len() == b.plexes.len()
        && a.plexes.iter().zip(&b.plexes).all(|(a, b)| {
            (a.uuid, &a.columns, a.is_attached()) == (b.uuid, &b.columns, b.is_attached())
        })
}

pub(super) fn grow<D: BlockDevice>(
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
    zero.extend(reserved.extents());
    let held = before.plexes.iter().flat_map(Plex::extents);
    let held = held
        .filter(|extent| tail.iter().any(|tail| tail.overlaps(extent)))
        .copied()
        .collect();
    Ok(Grown {
        record,
        reserved,
        tail: inner.space.hold(held),
        zero,
    })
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
    for index in 0..record.plexes.len() {
        let plex = &record.plexes[index];
        // A plex and its replacement share the new extents.
        let twin = before.plexes.iter().position(|other| {
            other.replaces == Some(plex.uuid) || plex.replaces == Some(other.uuid)
        });
        if twin.is_some_and(|twin| {
            placing.machines.of_plex(&before.plexes[twin]) != placing.machines.of_plex(plex)
        }) {
            let problem =
                "a copy is moving to another server; grow the volume when that job is done".into();
            return Err(PoolError::Machines { problem });
        }
        if let Some(twin) = twin.filter(|twin| *twin < index) {
            let added = added(&before.plexes[twin], &record.plexes[twin]);
            for (column, added) in record.plexes[index].columns.iter_mut().zip(added) {
                column.extents.extend(added);
            }
            continue;
        }
        // This includes the devices that earlier plexes have just grown onto.
        let mut avoid = avoided(&record, index);
        avoid.extend(placing.machines.outside(plex));
        avoid.extend(off.get(index).into_iter().flatten());
        let order = order(inner, before, index, twin)?;
        if !plex.is_attached() {
            placing.allow(plex.extents().map(|extent| extent.device));
        }
        let plex = &mut record.plexes[index];
        grow_plex(placing, plex, size_bytes, twin.is_none(), &order, &avoid)?;
    }
    Ok(record)
}

/// The extents that `now` has at the end of each column beyond those of `before`.
fn added(before: &Plex, now: &Plex) -> Vec<Vec<Extent>> {
    now.columns
        .iter()
        .zip(&before.columns)
        .map(|(now, before)| now.extents[before.extents.len()..].to_vec())
        .collect()
}

/// The devices that a plex must not grow on: those of the plexes that it must be independent of, and one that is being emptied.
fn avoided(record: &VolumeRecord, index: usize) -> BTreeSet<Uuid> {
    let plex = &record.plexes[index];
    let mut avoid = BTreeSet::new();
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
    Ok(order)
}

/// Bytes that each column of a plex has for a volume of `size_bytes`.
pub(super) fn column_target(plex: &Plex, size_bytes: u64) -> Result<u64, PoolError> {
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
