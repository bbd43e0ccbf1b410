//! Room that a store must have before a reservation or a rollback begins: in the pool, and in the file systems below sparse
//! files.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use pool_config::{Extent, Plex, VolumeRecord};
use pool_device::device::Device;
use pool_device::error::VolumeError;
use pool_model::HumanSize;
use uuid::Uuid;
use volume::Volume;
use volume::snapshots::store::Store;
use volume::translate::Area;

use super::error::SnapshotError;
use super::store;
use crate::allocator::DATA_UNIT_BYTES;
use crate::pool::devices::take;
use crate::pool::open::map_of;
use crate::pool::space::Reserved;
use crate::pool::{Pool, PoolError, tenants};

/// What a store leaves free in a file system, for the writes of guests. It is twice the amount below which a device counts as
/// full.
const MARGIN_BYTES: u64 = 128 << 20;
/// How much space is taken at a time.
const TAKEN_AT_ONCE: u64 = 1 << 30;
/// How long a device may take to say how much room it has.
const PATIENCE: Duration = Duration::from_secs(30);

/// The room that one store needs.
pub(super) struct Need<D> {
    pub(super) owner: Arc<Volume<D>>,
    pub(super) store: Arc<Store<D>>,
    /// How many free slots it needs, including those that are kept for reserved snapshots.
    pub(super) slots: u64,
    /// The space of all its slots is taken in sparse files, and not only that of the needed ones.
    pub(super) is_whole: bool,
    /// What needs them.
    pub(super) what: &'static str,
    /// What the operator can do instead of making room.
    pub(super) otherwise: Option<&'static str>,
}

impl<D: BlockDevice> Need<D> {
    /// By how much the store has to grow.
    fn lacking_bytes(&self) -> u64 {
        self.slots.saturating_sub(self.store.free_and_owed().0) * self.store.chunk_bytes
    }

    /// Up to which byte the space of the store is taken.
    fn end_bytes(&self) -> u64 {
        match self.is_whole {
            true => u64::MAX,
            false => self.store.end_of_free(self.slots),
        }
    }

    fn refusal(&self, reason: impl std::fmt::Display) -> PoolError {
        SnapshotError::NoRoom {
            volume: self.owner.record().name.clone(),
            what: self.what,
            reason: match self.otherwise {
                Some(otherwise) => format!("{reason}, or {otherwise}"),
                None => reason.to_string(),
            },
        }
        .into()
    }

    fn refusal_by_pool(&self) -> PoolError {
        self.refusal(format!(
            "its snapshot store needs {} more for each copy; delete snapshots, or add a device",
            HumanSize(self.lacking_bytes())
        ))
    }
}

/// Gives a store the free slots that it needs, and takes their space in sparse files too.
pub(super) async fn secure_room<D: BlockDevice>(
    pool: &Pool<D>,
    need: &Need<D>,
) -> Result<(), PoolError> {
    make_room(pool, need).await?;
    let allocated = allocate_slots(pool, &need.store, need.end_bytes(), true).await;
    allocated.map_err(|error| need.refusal(error))
}

/// Grows a store until it has the free slots, and if possible some more for the writes that arrive meanwhile.
async fn make_room<D: BlockDevice>(pool: &Pool<D>, need: &Need<D>) -> Result<(), PoolError> {
    let store = &need.store;
    let spare_bytes = store::sizes(pool).step_bytes.min(need.owner.size_bytes());
    let spare = store.slots_for(store.chunks_in(spare_bytes).into());
    let least_bytes = need.lacking_bytes();
    let wanted_bytes =
        (need.slots + spare).saturating_sub(store.free_and_owed().0) * store.chunk_bytes;
    if wanted_bytes == 0 {
        return Ok(());
    }
    match store::grow_store(
        pool,
        store,
        wanted_bytes,
        least_bytes.max(store.chunk_bytes),
    )
    .await
    {
        Err(PoolError::NoSpace { .. } | PoolError::OverQuota { .. }) if least_bytes == 0 => Ok(()),
        Err(PoolError::NoSpace { .. }) => Err(need.refusal_by_pool()),
        grown => grown,
    }
}

/// The records of the stores after they have grown, and the room for that. Dropping it frees it.
pub(super) async fn try_growth<D: BlockDevice>(
    pool: &Pool<D>,
    needs: &[Need<D>],
) -> Result<(Vec<VolumeRecord>, Vec<Reserved>), PoolError> {
    let (mut planned, mut held) = (Vec::new(), Vec::new());
    let mut wished: BTreeMap<Option<String>, u64> = BTreeMap::new();
    for need in needs {
        let mut record = VolumeRecord::clone(&need.store.volume.record());
        let kept_bytes = pool.keeper.earmarked_bytes(need.owner.uuid());
        let more_bytes = need
            .lacking_bytes()
            .next_multiple_of(DATA_UNIT_BYTES)
            .saturating_sub(kept_bytes.unwrap_or(0));
        if more_bytes > 0 {
            let wish = wished
                .entry(record.tenant().map(str::to_owned))
                .or_default();
            *wish += more_bytes * record.plexes.len() as u64;
            tenants::check_requested_quota(pool, &*pool.settled().await?, &record.name, *wish)?;
            let size_bytes = record.size_bytes + more_bytes;
            let grown = pool
                .with_room(async || {
                    crate::pool::grow::grow(&*pool.settled().await?, &record, size_bytes)
                })
                .await;
            let grown = grown.map_err(|error| match error {
                PoolError::NoSpace { .. } => need.refusal_by_pool(),
                error => error,
            })?;
            record = grown.record;
            held.push(grown.reserved);
        }
        planned.push(record);
    }
    Ok((planned, held))
}

/// Fails as [`secure_room`] would for these stores together. It takes nothing. Returns how many bytes they would
/// take in the sparse file of each device.
pub(super) async fn check_room<D: BlockDevice>(
    pool: &Pool<D>,
    needs: &[Need<D>],
) -> Result<BTreeMap<Uuid, u64>, PoolError> {
    let (planned, held) = try_growth(pool, needs).await?;
    drop(held);
    check_file_systems(pool, needs, planned).await
}

/// The part of [`check_room`] that concerns sparse files, for the records from [`try_growth`].
pub(super) async fn check_file_systems<D: BlockDevice>(
    pool: &Pool<D>,
    needs: &[Need<D>],
    planned: Vec<VolumeRecord>,
) -> Result<BTreeMap<Uuid, u64>, PoolError> {
    let mut taken: BTreeMap<Uuid, u64> = BTreeMap::new();
    for (need, record) in needs.iter().zip(planned) {
        let known = need.store.allocated_plexes();
        for (device, extents) in extents_up_to(pool, &record, need.end_bytes()).await? {
            let before = taken.entry(device.uuid()).or_default();
            let checked = check_file_system(&device, &extents, &known, *before).await;
            *before += checked.map_err(|error| need.refusal(error))?;
        }
    }
    Ok(taken)
}

/// Takes the space of a whole store in its sparse files, for a reserved snapshot.
pub async fn allocate_store<D: BlockDevice>(
    pool: &Pool<D>,
    store: &Store<D>,
) -> Result<(), PoolError> {
    // After a start it is not known which space the reservation has taken already, because that looks like holes.
    let is_checked = !store.allocated_plexes().is_empty();
    let allocated = allocate_slots(pool, store, u64::MAX, is_checked).await;
    allocated.map_err(|reason| {
        SnapshotError::NoRoom {
            volume: store.volume.record().name.clone(),
            what: "the reservation",
            reason,
        }
        .into()
    })
}

/// Takes the space of a store up to `end_bytes`. The error says why that is not possible.
async fn allocate_slots<D: BlockDevice>(
    pool: &Pool<D>,
    store: &Store<D>,
    end_bytes: u64,
    is_checked: bool,
) -> Result<(), String> {
    let (record, known) = (store.volume.record(), store.allocated_plexes());
    let allocation = store.begin_allocation();
    let extents = extents_up_to(pool, &record, end_bytes).await;
    // Each device is checked in its turn, because several may share a file system.
    for (device, extents) in extents.map_err(|error| error.to_string())? {
        if is_checked {
            check_file_system(&device, &extents, &known, 0).await?;
        }
        take_all(&device, &extents).await?;
    }
    if end_bytes >= record.size_bytes {
        allocation.has_covered(&record.plexes);
    }
    Ok(())
}

/// Where the attached copies of a store have their bytes before `end_bytes`, by device.
async fn extents_up_to<D: BlockDevice>(
    pool: &Pool<D>,
    record: &VolumeRecord,
    end_bytes: u64,
) -> Result<Vec<(Arc<Device<D>>, Vec<Extent>)>, PoolError> {
    let bytes = 0..end_bytes.min(record.size_bytes);
    extents_of(pool, record, &[bytes]).await
}

/// Where the attached copies of a volume have these ranges, by device.
pub(super) async fn extents_of<D: BlockDevice>(
    pool: &Pool<D>,
    record: &VolumeRecord,
    wanted: &[Range<u64>],
) -> Result<Vec<(Arc<Device<D>>, Vec<Extent>)>, PoolError> {
    let (map, mut extents) = (map_of(record)?, Vec::new());
    for (plex, _) in (0..).zip(&record.plexes).filter(|(_, it)| it.is_attached()) {
        for bytes in wanted {
            let ranges =
                map.translate(Area::Public { plex }, bytes.start, bytes.end - bytes.start)?;
            extents.extend(ranges.iter().map(|range| Extent {
                device: range.device,
                offset_bytes: range.device_offset_bytes,
                length_bytes: range.length_bytes,
            }));
        }
    }
    let mut by_device = BTreeMap::new();
    for (device, extent) in pool.inner.lock().await.on_devices(extents) {
        let (_, own) = by_device
            .entry(extent.device)
            .or_insert_with(|| (device, Vec::new()));
        own.push(extent);
    }
    Ok(by_device.into_values().collect())
}

/// Takes the space of `extents` in a sparse file.
pub(super) async fn take_all<D: BlockDevice>(
    device: &Device<D>,
    extents: &[Extent],
) -> Result<(), String> {
    for extent in extents {
        for done in (0..extent.length_bytes).step_by(TAKEN_AT_ONCE as usize) {
            let length_bytes = TAKEN_AT_ONCE.min(extent.length_bytes - done);
            let taken = take(device, extent.offset_bytes + done, length_bytes).await;
            taken.map_err(|error| error.to_string())?;
        }
    }
    Ok(())
}

/// Refuses to allocate `extents` if the file system below a sparse file would be left with less than the margin. The space of the
/// plexes `known` is allocated already, and `other_bytes` will be. Returns about how much the extents will take.
pub(super) async fn check_file_system<D: BlockDevice>(
    device: &Device<D>,
    extents: &[Extent],
    known: &[Plex],
    other_bytes: u64,
) -> Result<u64, String> {
    let looking = async {
        let Some(room) = device.condition().await?.room else {
            return Ok::<_, VolumeError>(None);
        };
        let mut hole_bytes = 0;
        for extent in extents {
            let end = extent.offset_bytes + extent.length_bytes;
            // A store grows at the end of its extents.
            let same = known.iter().flat_map(Plex::extents);
            let same = same.filter(|it| it.overlaps(extent));
            let mut at = same.fold(extent.offset_bytes, |at, it| {
                at.max(it.offset_bytes + it.length_bytes)
            });
            while at < end {
                let run = device.allocation(at, end - at).await?;
                hole_bytes += if run.allocated { 0 } else { run.length_bytes };
                at += run.length_bytes;
            }
        }
        Ok(Some((hole_bytes.min(room.missing_bytes), room.free_bytes)))
    };
    let found = device.in_time(PATIENCE, "look at", looking).await;
    match found.flatten().map_err(|error| error.to_string())? {
        Some((needed @ 1.., free)) if free < needed + other_bytes + MARGIN_BYTES => Err(format!(
            "it needs {} in the file system below device {}, which has {} free and must keep {} for the guests; make room in that \
             file system",
            HumanSize(needed + other_bytes),
            device.name(),
            HumanSize(free),
            HumanSize(MARGIN_BYTES)
        )),
        found => Ok(found.map_or(0, |(needed, _)| needed)),
    }
}
