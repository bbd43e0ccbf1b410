//! A job that stores chunks begins only if they fit, beside what the running jobs have still to store.
//!
//! The old slabs count as used until the end, because one chunk keeps a slab from being freed. The room is not held, so guests
//! can use it. The job then [yields](super::yielding). The filling of a clone cannot be undone, because guests write to
//! the clone. It is therefore checked again while it runs, and stops as soon as its rest does not fit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::BlockDevice;
use parking_lot::Mutex;
use pool_config::{Config, RelocationGoal, ThinRecord, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::PLEX_LOG_BYTES;
use volume::thin::Move;

use super::removal::own_parts;
use super::whole_slabs::{has_arrived, source_of};
use crate::allocator::DATA_UNIT_BYTES;
use crate::pool::create::place_plexes;
use crate::pool::jobs::{devices_of, request_of};
use crate::pool::placement::{Placing, PlexRequest, PlexSize};
use crate::pool::space::some_of;
use crate::pool::thin::{self, Shape, group_for, is_open, layout_of};
use crate::pool::{Inner, LayoutRequest, Pool, PoolError};

/// The most that is added to a job's chunks for the slots that it leaves to guests. A small job gets an eighth of its size.
const MOST_MARGIN_BYTES: u64 = 128 << 20;
/// The room is tried in so many pieces, because each slab chooses its own devices.
const PIECES: u64 = 16;
const LEAST_PIECE_BYTES: u64 = 16 << 20;

/// What is remembered about the room of jobs, by their identities. A restart may lose it.
#[derive(Default)]
pub(in crate::pool) struct Claims {
    /// The data that the branch of each job is expected to have at the end.
    estimates: Mutex<BTreeMap<Uuid, u64>>,
    /// The jobs that were cancelled for a guest's write, until they end. A transfer stays, under the ID that its client uses.
    pub(super) yielded: Mutex<BTreeSet<Uuid>>,
}

impl Claims {
    fn estimate(&self, job: Uuid) -> u64 {
        self.estimates.lock().get(&job).copied().unwrap_or(0)
    }

    /// Also forgets the jobs that have ended.
    fn set_estimate(&self, config: &Config, job: Uuid, bytes: u64) {
        let stored = config
            .volumes
            .values()
            .flat_map(|it| [filling_job(it), it.thin_job().map(|job| job.uuid)]);
        let running = BTreeSet::from_iter(stored.flatten());
        let mut estimates = self.estimates.lock();
        estimates.retain(|job, _| running.contains(job));
        estimates.insert(job, bytes);
    }

    pub(in crate::pool) fn has_yielded(&self, job: Uuid) -> bool {
        self.yielded.lock().contains(&job)
    }
}

/// The identity of the transfer, the recovery point or the filling from which a volume gets its data.
fn filling_job(record: &VolumeRecord) -> Option<Uuid> {
    let is_in_group = record.replica.as_ref().is_some_and(|it| it.group.is_some());
    // All volumes of a group get the same point.
    let of_point = record
        .arriving_point()
        .filter(|_| is_in_group)
        .map(|point| Uuid::from_u128(point.as_u128() ^ record.uuid.as_u128()));
    record
        .resume
        .transfer
        .map(|job| job.uuid)
        .or(of_point)
        .or(record.filling().map(|origin| origin.uuid))
}

/// One volume of each conversion and relocation, by the identity of the job.
pub(super) fn thin_jobs(config: &Config) -> BTreeMap<Uuid, &VolumeRecord> {
    let volumes = config.volumes.values();
    volumes
        .filter_map(|it| Some((it.thin_job()?.uuid, it)))
        .collect()
}

/// The size of the pieces in which this much room is tried.
fn piece_bytes(bytes: u64) -> u64 {
    (bytes / PIECES)
        .max(LEAST_PIECE_BYTES)
        .next_multiple_of(DATA_UNIT_BYTES)
}

/// Takes the room of jobs for a moment.
struct Trial<'a, D> {
    inner: &'a Inner<D>,
    placing: Placing<'a>,
    /// What is left of the free slots of each group.
    free_bytes: BTreeMap<Uuid, u64>,
}

impl<D: BlockDevice> Trial<'_, D> {
    /// Takes the room for the job of a volume that has `bytes` of chunks to store. If that fails, it returns the room that one
    /// copy needs.
    fn take(&mut self, record: &VolumeRecord, bytes: u64) -> Result<Option<u64>, PoolError> {
        let (Some(shape), Some(target)) = (Shape::of_member(record), record.written_branch())
        else {
            return Ok(None);
        };
        if record.is_copied_in_place()
            && let Some(needed_bytes) = self.copy_slabs(&shape, target.group)?
        {
            return Ok(Some(needed_bytes));
        }
        let source = Shape::of_source(record);
        if let Some(goal) = record.relocation_goal().filter(|_| source.is_some())
            && let Some(needed_bytes) = self.move_slabs(&shape, target.group, goal)?
        {
            return Ok(Some(needed_bytes));
        }
        let free_bytes = self.free_bytes.entry(target.group).or_default();
        let lacking_bytes = bytes.saturating_sub(*free_bytes);
        *free_bytes = free_bytes.saturating_sub(bytes);
        // The tables, logs and checksums of slabs take less than 1/128.
        let margin_bytes = lacking_bytes / 128 + MOST_MARGIN_BYTES.min(lacking_bytes / 8);
        let needed_bytes = (lacking_bytes + margin_bytes).next_multiple_of(DATA_UNIT_BYTES);
        // Each piece has a log, and data cannot use the rest of a unit that logs or keys have begun.
        let log_bytes = needed_bytes.div_ceil(piece_bytes(needed_bytes)) * PLEX_LOG_BYTES;
        let total_bytes =
            needed_bytes + log_bytes.next_multiple_of(DATA_UNIT_BYTES) + DATA_UNIT_BYTES;
        for shape in source.iter().chain([&shape]) {
            if !self.add_slabs(shape, needed_bytes)? {
                return Ok(Some(total_bytes));
            }
        }
        Ok(None)
    }

    /// The devices that a shape allows, the emptiest first.
    fn devices(&self, shape: &Shape) -> Result<Vec<Uuid>, PoolError> {
        let mut devices = self.inner.data_devices(&[])?;
        devices.retain(|it| shape.placement.is_empty() || shape.placement.contains(it));
        Ok(devices)
    }

    /// Returns whether new slabs of this size fit.
    fn add_slabs(&mut self, shape: &Shape, mut left_bytes: u64) -> Result<bool, PoolError> {
        let piece_bytes = piece_bytes(left_bytes);
        let mut copies = shape.copies;
        while left_bytes > 0 {
            let (size, on) = (
                PlexSize::new(piece_bytes.min(left_bytes), false),
                self.devices(shape)?,
            );
            match place_plexes(&mut self.placing, size, LayoutRequest::Linear, copies, &on) {
                Ok(_) => left_bytes = left_bytes.saturating_sub(piece_bytes),
                // Slabs get fewer copies while devices are out of use.
                Err(PoolError::TooFewDevices { .. } | PoolError::Computers { .. })
                    if copies > 1 =>
                {
                    copies -= 1
                }
                Err(
                    PoolError::NoSpace { .. }
                    | PoolError::TooFewDevices { .. }
                    | PoolError::Computers { .. },
                ) => {
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Takes the new copy of each slab that has not begun to move. If that fails, it returns their size.
    fn move_slabs(
        &mut self,
        shape: &Shape,
        group: Uuid,
        goal: &RelocationGoal,
    ) -> Result<Option<u64>, PoolError> {
        let slabs = super::slabs_in(self.inner.config()?, group);
        let slabs = slabs.filter(|it| it.job.is_none() && !has_arrived(it, goal));
        let (sizes, on) = (
            Vec::from_iter(slabs.map(PlexSize::of)),
            self.devices(shape)?,
        );
        for size in &sizes {
            match place_plexes(&mut self.placing, *size, layout_of(goal), 1, &on) {
                Ok(_) => {}
                Err(
                    PoolError::NoSpace { .. }
                    | PoolError::TooFewDevices { .. }
                    | PoolError::Computers { .. },
                ) => {
                    let sizes = sizes.iter().map(|it| it.total_bytes() + PLEX_LOG_BYTES);
                    return Ok(Some(sizes.sum()));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Takes a copy of each slab of a group that lacks one. If that fails, it returns their size.
    fn copy_slabs(&mut self, shape: &Shape, group: Uuid) -> Result<Option<u64>, PoolError> {
        let slabs = super::slabs_in(self.inner.config()?, group);
        let slabs = Vec::from_iter(slabs.filter(|it| it.plexes.len() < shape.copies));
        for slab in &slabs {
            let request = PlexRequest {
                size: PlexSize::of(slab),
                layout: slab.plexes.first().map(request_of).unwrap_or_default(),
                on: &self.devices(shape)?,
                avoid: &devices_of(&slab.plexes),
            };
            match self.placing.plex(&request) {
                Ok(_) => {}
                Err(
                    PoolError::NoSpace { .. }
                    | PoolError::TooFewDevices { .. }
                    | PoolError::Computers { .. },
                ) => {
                    let sizes = slabs
                        .iter()
                        .map(|it| PlexSize::of(it).total_bytes() + PLEX_LOG_BYTES);
                    return Ok(Some(sizes.sum()));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

/// The chunks of a family, for one copy.
pub fn stored_bytes<D: BlockDevice>(pool: &Pool<D>, thin: &ThinRecord) -> u64 {
    // No slab is of the nil group, so this counts all chunks.
    thin::map(pool).bytes_to_move(thin.branch, Move::ToGroup(Uuid::nil()))
}

/// What a thin volume has still to get from its snapshot or from a transfer, for one copy.
pub fn bytes_to_fill<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> u64 {
    let Some(thin) = &record.thin else { return 0 };
    let left_of = |bytes: u64| bytes.saturating_sub(stored_bytes(pool, thin));
    let estimates = &pool.thin.claims.estimates;
    let estimate = filling_job(record).and_then(|job| estimates.lock().get(&job).copied());
    let origin = record.filling().filter(|it| it.source.is_some());
    let Some(data_bytes) = estimate.or(origin.and_then(|it| it.data_bytes)) else {
        return 0;
    };
    let filled = pool
        .volume_with(record.uuid)
        .and_then(|it| it.origin().filled());
    left_of(data_bytes).min(filled.map_or(u64::MAX, |it| it.missing_count() * it.chunk_bytes))
}

/// What the conversion or the relocation of a volume has still to put into the slabs of its group, for one copy.
pub(super) fn bytes_to_store<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> u64 {
    let map = thin::map(pool);
    if let Some((target, job)) = record.conversion_target().zip(record.thin_job()) {
        return pool
            .thin
            .claims
            .estimate(job.uuid)
            .saturating_sub(stored_bytes(pool, target));
    }
    let moving = record.thin.filter(|_| record.resume.relocation.is_some());
    moving.map_or(0, |thin| {
        map.bytes_to_move(thin.branch, Move::ToGroup(thin.group))
    })
}

/// Returns the group for the relocation that `record` is about to get. That is its present one if the slabs get a copy in
/// place, or move whole. It gives the relocation a source if it needs one, and if there is room for that.
pub(super) fn admit_relocation<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    record: &mut VolumeRecord,
    thin: ThinRecord,
) -> Result<Uuid, PoolError> {
    let config = inner.config()?;
    let admit = |record: &VolumeRecord, group| {
        let record = VolumeRecord {
            thin: Some(ThinRecord { group, ..thin }),
            ..record.clone()
        };
        check_room(pool, inner, &record, bytes_to_store(pool, &record)).map(|()| group)
    };
    let has_own_slabs = own_parts(config, record.uuid).is_ok();
    if let Some(source) = source_of(config, record) {
        let mut keeping = record.clone();
        if let Some(relocation) = &mut keeping.resume.relocation {
            relocation.source = Some(source);
        }
        // In a new group, the chunks first get slabs of their own on the old devices.
        let present = has_own_slabs.then_some(thin.group);
        for group in present.into_iter().chain([fresh_uuid()]) {
            match admit(&keeping, group) {
                Err(PoolError::NoSpace { .. }) => {}
                admitted => {
                    *record = keeping;
                    return admitted;
                }
            }
        }
    }
    let by_moving = || admit(record, group_for(config, record, thin.chunk_bytes));
    match record.is_copied_in_place() && has_own_slabs && planted::keeps(planted::Rule::CopyInPlace)
    {
        true => admit(record, thin.group).or_else(|refusal| by_moving().map_err(|_| refusal)),
        false => by_moving(),
    }
}

/// Refuses a conversion whose data does not fit. `as_thin` is the volume as it will be.
pub(super) fn admit_conversion<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    as_thin: &VolumeRecord,
    job: Uuid,
    data_bytes: u64,
) -> Result<(), PoolError> {
    check_room(pool, inner, as_thin, data_bytes)?;
    pool.thin
        .claims
        .set_estimate(inner.config()?, job, data_bytes);
    Ok(())
}

/// Refuses a new thin clone whose data does not fit.
pub(in crate::pool) fn admit_clone<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    record: &VolumeRecord,
) -> Result<(), PoolError> {
    check_room(pool, inner, record, bytes_to_fill(pool, record))
}

/// Fails if the rest of a thin clone no longer fits. Other jobs do not count, or two clones could stop each other.
pub fn check_rest_fits<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    record: &VolumeRecord,
    rest_bytes: u64,
) -> Result<(), PoolError> {
    check_room_after(pool, inner, &[], record, rest_bytes)
}

/// Replaces the estimate of what a thin volume has still to get.
pub fn set_rest<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord, rest_bytes: u64) {
    if let Some((thin, job)) = record.thin.zip(filling_job(record)) {
        let bytes = stored_bytes(pool, &thin) + rest_bytes;
        pool.thin.claims.estimates.lock().insert(job, bytes);
    }
}

/// Admits the data of several thin volumes, or of none.
pub(in crate::pool) fn admit_together<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    volumes: &[(Arc<VolumeRecord>, u64)],
) -> Result<(), PoolError> {
    let forget = || {
        for job in volumes.iter().filter_map(|(record, _)| filling_job(record)) {
            pool.thin.claims.estimates.lock().remove(&job);
        }
    };
    forget();
    for (record, bytes) in volumes {
        let job = filling_job(record).unwrap_or_default();
        admit_transfer(pool, inner, record, job, *bytes).inspect_err(|_| forget())?;
    }
    Ok(())
}

/// Refuses a transfer that has more data than fits. A thick volume has its room already.
pub(in crate::pool) fn admit_transfer<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    record: &VolumeRecord,
    job: Uuid,
    data_bytes: u64,
) -> Result<(), PoolError> {
    let Some(thin) = &record.thin else {
        return Ok(());
    };
    let data_bytes = data_bytes.min(record.size_bytes);
    check_room(pool, inner, record, data_bytes)?;
    pool.thin
        .claims
        .set_estimate(inner.config()?, job, stored_bytes(pool, thin) + data_bytes);
    Ok(())
}

/// Fails unless `bytes` of a volume's chunks fit beside what the jobs of other volumes have still to store.
fn check_room<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    record: &VolumeRecord,
    bytes: u64,
) -> Result<(), PoolError> {
    let config = inner.config()?;
    let mut moving = thin_jobs(config);
    if let Some(own) = config
        .volumes
        .get(&record.uuid)
        .and_then(VolumeRecord::thin_job)
    {
        moving.remove(&own.uuid);
    }
    let moving = moving
        .into_values()
        .map(|it| (it, bytes_to_store(pool, it)));
    let filling = config
        .volumes
        .values()
        .map(|it| (it, bytes_to_fill(pool, it)));
    let filling = filling.filter(|(it, bytes)| it.uuid != record.uuid && *bytes > 0);
    check_room_after(
        pool,
        inner,
        &Vec::from_iter(moving.chain(filling)),
        record,
        bytes,
    )
}

/// The volumes `others` get their bytes first.
fn check_room_after<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    others: &[(&VolumeRecord, u64)],
    record: &VolumeRecord,
    bytes: u64,
) -> Result<(), PoolError> {
    let config = inner.config()?;
    let spare = thin::hold_spare(pool, inner)?;
    let mut trial = Trial {
        inner,
        placing: inner.placing()?,
        free_bytes: BTreeMap::new(),
    };
    for slab in thin::slabs(pool).iter().filter(|it| is_open(it)) {
        *trial.free_bytes.entry(slab.group).or_default() +=
            u64::from(slab.free_slots) * slab.chunk_bytes;
    }
    for (other, bytes) in others {
        trial.take(other, *bytes)?;
    }
    let lacking = trial.take(record, bytes)?;
    trial.placing.finish().freed();
    drop(spare);
    let (Some(needed_bytes), Some(shape)) = (lacking, Shape::of_member(record)) else {
        return Ok(());
    };
    let devices = inner.data_devices(&shape.placement)?;
    let capacities = devices
        .iter()
        .filter_map(|it| config.devices.get(it))
        .map(|it| it.data_length_bytes);
    let spare_bytes = thin::sizes(pool).spare_bytes(capacities.max().unwrap_or(0));
    let is_filled = record.thin_job().is_none() && filling_job(record).is_some();
    let what = match record.is_copied_in_place() || shape.copies == 1 {
        true if is_filled => "the volume's data",
        true => "a new copy",
        false => "new copies, each",
    };
    let mut refusal = inner
        .placing()?
        .no_space(what, needed_bytes + spare_bytes, &devices);
    if let PoolError::NoSpace { places, .. } = &mut refusal {
        *places += &format!(
            "; the size includes {} that slabs leave free on a device",
            pool_model::HumanSize(spare_bytes)
        );
        if !others.is_empty() {
            let names = some_of(&Vec::from_iter(
                others.iter().map(|(it, _)| it.name.clone()),
            ));
            *places += &format!("; the jobs of {names} get their room first");
        }
        *places += match is_filled {
            true => "; make room on these devices or name others",
            false => {
                "; the old copies stay until the job ends, so make room on these devices or name others"
            }
        };
    }
    Err(refusal)
}
