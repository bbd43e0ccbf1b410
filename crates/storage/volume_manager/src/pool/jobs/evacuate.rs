//! Emptying a device, to evacuate or to replace it.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use pool_config::{
    Change, DeviceRole, JobKind, Plex, QueuedJob, QueuedWork, StoredJob, VolumeRecord,
};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::{ByteRange, JobName};
use uuid::Uuid;
use volume::Volume;
use volume::regions::Regions;

use super::dispensable;
use super::error::JobError;
use super::moved::moved_ranges;
use super::plexes::{devices_of, new_job};
use super::progress::{self, JobInfo};
use super::start::{self, Draft};
use crate::pool::change::Edit;
use crate::pool::keeper::stale_in;
use crate::pool::placement::Placing;
use crate::pool::stores::lasting_plexes;
use crate::pool::{Feature, Inner, Pool, PoolError, devices, repair, thin};

/// The source and destination of a move.
#[derive(Clone, Copy)]
pub(super) struct Move {
    pub(super) from: Uuid,
    /// `None`: anywhere.
    pub(super) to: Option<Uuid>,
}

/// A device that is about to be emptied.
pub(in crate::pool) struct Emptying<D> {
    way: Move,
    /// The volumes that have another job, each with the job that it gets in its queue.
    busy: Vec<(Arc<Volume<D>>, StoredJob)>,
    /// The volumes that get no job, because they have it already or cannot be read.
    staying: Vec<Uuid>,
}

impl<D: BlockDevice> Emptying<D> {
    /// Refuses if the copies of the busy volumes would not fit. A lack of room is accepted if their jobs are about to free some,
    /// but a lack of devices is not. Nothing is taken.
    fn check_room(&self, inner: &Inner<D>) -> Result<(), PoolError> {
        let Move { from, to } = self.way;
        let mut targets = match to {
            Some(new) => vec![new],
            None => inner.data_devices(&[])?,
        };
        targets.retain(|device| *device != from);
        let records = Vec::from_iter(self.busy.iter().map(|(volume, _)| volume.record()));
        let frees_room = records.iter().any(|record| {
            let retires = |plex: &&Plex| {
                record
                    .job
                    .as_ref()
                    .is_some_and(|job| job.retire.contains(&plex.uuid))
            };
            let left = devices_of(record.plexes.iter().filter(retires));
            targets.iter().any(|device| left.contains(device))
        });
        let mut placing = inner.placing()?;
        for record in &records {
            for plex in lasting_plexes(record).filter(|it| it.is_on(from)) {
                let others = devices_of(lasting_plexes(record).filter(|it| it.uuid != plex.uuid));
                let may_fit = frees_room && targets.iter().any(|it| !others.contains(it));
                match placing.replacement(plex, &[from], &targets, &others) {
                    Err(PoolError::NoSpace { .. }) if may_fit => {}
                    placed => drop(placed?),
                }
            }
        }
        Ok(())
    }
}

/// Refuses a volume that is leaving the device already. Only a replacement may follow an evacuation, as the device may have died.
fn check_not_leaving(record: &VolumeRecord, way: Move) -> Result<(), JobError> {
    let conflicts = |kind: &JobKind| {
        kind.leaves() == Some(way.from)
            && (way.to.is_none() || matches!(kind, JobKind::Replace { .. }))
    };
    record.job_kinds().find(conflicts).map_or(Ok(()), |kind| {
        Err(JobError::Busy {
            volume: record.name.clone(),
            job: JobName::from(&kind).to_string(),
        })
    })
}

fn substitute(list: &mut Vec<Uuid>, old: Uuid, new: Uuid) {
    if list.contains(&old) {
        list.retain(|device| *device != old && *device != new);
        list.push(new);
    }
}

/// Gives `new` the place of `old` in the queued jobs of a volume, and in the job that moves its chunks.
pub(super) fn redirect_jobs(record: &mut VolumeRecord, old: Uuid, new: Uuid) {
    record.redirect_commands(old, new);
    for queued in &mut record.resume.queue {
        if let QueuedWork::Leave { to: Some(to), .. } = &mut queued.work
            && *to == old
        {
            *to = new;
        }
    }
    let pass = |list: &mut Vec<Uuid>| substitute(list, old, new);
    let of_relocation = record
        .resume
        .relocation
        .iter_mut()
        .flat_map(|it| &mut it.goal);
    for goal in of_relocation.chain(&mut record.resume.conversion_goal) {
        pass(&mut goal.placement);
        goal.keys_placement
            .iter_mut()
            .filter(|it| !it.contains(&new))
            .for_each(pass);
    }
}

/// Lets a volume that may use the device `old` use `new` instead.
pub(super) fn pass_on(record: &mut VolumeRecord, old: Uuid, new: Uuid) {
    redirect_jobs(record, old, new);
    let of_job = record
        .job
        .as_mut()
        .map(|job| (&mut job.placement, &mut job.keys_placement));
    for (data, keys) in of_job
        .into_iter()
        .chain([(&mut record.placement, &mut record.keys_placement)])
    {
        substitute(data, old, new);
        if !keys.contains(&new) {
            substitute(keys, old, new);
        }
    }
}

/// The initial stale regions of a plex that replaces `old`: those of `old`, and those on its own extents.
pub(in crate::pool) fn stale_in_replacement<D: BlockDevice>(
    volume: &Volume<D>,
    record: &VolumeRecord,
    old: &Plex,
    new: &Plex,
) -> Regions {
    let mut stale = stale_in(volume, record, old.uuid);
    if !old.is_attached() && volume.mirror().is_lent() {
        // Only its own log may know of the writes that were in flight on it, and that log is not read again.
        return Regions::new(stale.count(), true);
    }
    for range in moved_ranges(old, new, record.plex_bytes()) {
        for region in range.start / record.region_bytes..range.end.div_ceil(record.region_bytes) {
            // A volume has at most `MAX_REGIONS` regions, so the number fits.
            stale.set(u32::try_from(region).unwrap_or(u32::MAX));
        }
    }
    stale
}

/// Evacuates a device that stays in the pool, with one job for each volume that has data or keys there. The device is
/// closed to new data from then on. Returns when the jobs are durable.
///
/// # Errors
/// [`PoolError`]; no job was started then.
pub async fn evacuate<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    rate: Option<u64>,
) -> Result<Vec<JobInfo>, PoolError> {
    let from = devices::record(pool, name).await?.uuid;
    check_no_quorum_region(pool, name, from).await?;
    move_away(pool, Move { from, to: None }, rate).await
}

/// Replaces a device, which may be dead, with one job for each volume that has data or keys there. When the jobs are done,
/// the old device leaves the pool. Returns when the jobs are durable.
///
/// # Errors
/// [`JobError::PartlyReplaced`] if the old device is dead and had the only copy of some data. All other volumes have their jobs
/// then. After any other [`PoolError`], no job was started.
pub async fn replace<D: BlockDevice>(
    pool: &Pool<D>,
    old: &str,
    new: &str,
    rate: Option<u64>,
) -> Result<Vec<JobInfo>, PoolError> {
    if old == new {
        return Err(JobError::SameDevice { name: old.into() }.into());
    }
    let from = devices::record(pool, old).await?.uuid;
    check_no_quorum_region(pool, old, from).await?;
    let to = devices::record(pool, new).await?;
    {
        let inner = pool.inner.lock().await;
        inner.named(std::slice::from_ref(&to.name), Some(DeviceRole::Data))?;
    }
    let to = to.uuid;
    let moved = move_away(pool, Move { from, to: Some(to) }, rate).await?;
    pool.keeper.wake();
    Ok(moved)
}

/// Refuses a device with a quorum region. Such a region is never moved, because a grant could be lost on the way.
async fn check_no_quorum_region<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    device: Uuid,
) -> Result<(), PoolError> {
    let documents = pool.inner.lock().await.documents_on(device);
    if documents.is_empty() {
        return Ok(());
    }
    Err(PoolError::QuorumDevice {
        name: name.into(),
        documents: documents.join(", "),
    })
}

async fn move_away<D: BlockDevice>(
    pool: &Pool<D>,
    way: Move,
    rate: Option<u64>,
) -> Result<Vec<JobInfo>, PoolError> {
    let _held = pool.keeper.hold_repairs();
    let volumes = volumes_on(pool, way.from);
    let obstacle = {
        let inner = pool.inner.lock().await;
        match check_movable(pool, &inner, way.from, &volumes) {
            // The mirrors of a dead device must not wait until an operator has dealt with what is lost.
            Err(PoolError::Job(obstacle)) if way.to.is_some() && !inner.is_usable(way.from) => {
                Some(obstacle)
            }
            checked => checked.map(|()| None)?,
        }
    };
    repair::abandon_from(pool, way.from).await?;
    let begin = async || begin_moves(pool, way, rate, obstacle.is_some()).await;
    let begun = start::retry_when_changed(pool, begin).await?;
    match obstacle {
        None => Ok(begun),
        Some(obstacle) if begun.is_empty() => Err(obstacle.into()),
        Some(obstacle) => Err(JobError::PartlyReplaced {
            obstacle: Box::new(obstacle),
        }
        .into()),
    }
}

/// The volumes that have something on a device.
pub(in crate::pool) fn volumes_on<D: BlockDevice>(
    pool: &Pool<D>,
    from: Uuid,
) -> Vec<Arc<Volume<D>>> {
    let mut volumes = pool.volumes_and_stores();
    volumes.retain(|volume| volume.record().extents().any(|it| it.device == from));
    volumes
}

/// Refuses if one of these volumes cannot be read, and so cannot leave a device.
fn check_movable<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    from: Uuid,
    volumes: &[Arc<Volume<D>>],
) -> Result<(), PoolError> {
    let device = inner
        .config()?
        .devices
        .get(&from)
        .map(|it| it.name.clone())
        .unwrap_or_default();
    check_thin_parts(pool, inner, device.clone(), volumes)?;
    let not_served: Vec<String> = volumes
        .iter()
        .filter(|volume| volume.fault().is_some())
        .map(|volume| volume.record().name.clone())
        .collect();
    if !not_served.is_empty() {
        let volumes = not_served;
        return Err(JobError::NotServed { device, volumes }.into());
    }
    volumes
        .iter()
        .try_for_each(|it| check_not_lost(pool, inner, it, &it.record(), from))
}

/// Refuses if a slab or the own copies of a thin volume cannot be read. No volume has to be deleted for that, so this advice
/// comes before the one for thick volumes.
fn check_thin_parts<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    device: String,
    volumes: &[Arc<Volume<D>>],
) -> Result<(), PoolError> {
    if !thin::is_in_use(pool) {
        return Ok(());
    }
    let mut slabs = volumes.iter().filter(|it| it.key().is_slab());
    if let Some(slab) = slabs.find(|it| it.fault().is_some() || !inner.reaches(&it.record())) {
        // It deletes the slab if nobody reads it.
        thin::ask_for_survey(pool);
        return Err(thin::unmovable_slab_error(pool, slab.lun(), device));
    }
    let records = volumes.iter().map(|it| it.record());
    let lacking = records.filter(|it| inner.lacks_own_copies(it));
    let volumes = Vec::from_iter(lacking.map(|it| it.name.clone()));
    match volumes.is_empty() {
        true => Ok(()),
        false => Err(JobError::OwnCopiesLost { device, volumes }.into()),
    }
}

/// Refuses when a volume has something only on a device that cannot be read.
fn check_not_lost<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    volume: &Volume<D>,
    record: &VolumeRecord,
    from: Uuid,
) -> Result<(), PoolError> {
    let readable = inner.devices.get(&from).is_some_and(|d| d.is_online());
    let going: Vec<&Plex> = record.plexes.iter().filter(|p| p.is_on(from)).collect();
    if !readable {
        let attached: Vec<Uuid> = going
            .iter()
            .filter(|plex| plex.is_attached())
            .map(|plex| plex.uuid)
            .collect();
        if let Some(ranges) = dispensable::indispensable(volume, record, &attached) {
            let devices = &inner.config()?.devices;
            let device = devices.get(&from).map(|it| it.name.clone());
            let device = device.unwrap_or_default();
            if record.is_slab() {
                return Err(thin::unmovable_slab_error(pool, record.lun, device));
            }
            return Err(JobError::OnlyOnDead {
                volume: record.name.clone(),
                device,
                ranges: ByteRange::list(&ranges),
            }
            .into());
        }
    }
    Ok(())
}

async fn begin_moves<D: BlockDevice>(
    pool: &Pool<D>,
    way: Move,
    rate: Option<u64>,
    skips_lost: bool,
) -> Result<Vec<JobInfo>, PoolError> {
    let can_queue = pool.may_write(Feature::QueuedJobs);
    let (mut idle, mut busy) = (Vec::new(), Vec::new());
    let (mut staying, mut under_way) = (Vec::new(), Vec::new());
    let replacement = way.to.map(|new| JobKind::Replace { old: way.from, new });
    let inner = pool.inner.lock().await;
    for volume in volumes_on(pool, way.from) {
        let record = volume.record();
        match check_movable(pool, &inner, way.from, std::slice::from_ref(&volume)) {
            Err(_) if skips_lost => {
                staying.push(record.uuid);
                continue;
            }
            checked => checked?,
        }
        if record.job_kinds().any(|kind| Some(kind) == replacement) {
            staying.push(record.uuid);
            under_way.push(volume);
            continue;
        }
        check_not_leaving(&record, way)?;
        if can_queue && record.job.is_some() {
            let job = StoredJob {
                rate_bytes_per_second: rate,
                ..StoredJob::new(fresh_uuid())
            };
            busy.push((volume, job));
        } else {
            idle.push(volume);
        }
    }
    drop(inner);
    let emptying = Emptying { way, busy, staying };
    let mut infos = progress::of_volumes(pool, &under_way).await;
    infos.retain(|it| it.kind == JobName::Replace);
    if idle.is_empty() {
        let (mut inner, mut edits) = (pool.settled().await?, Vec::new());
        let closing = close_for(pool, &inner, &emptying, Vec::new(), &mut edits)?;
        pool.commit(&mut inner, edits, vec![closing]).await?;
    } else {
        let started = start::start_jobs(
            pool,
            idle,
            Some(&emptying),
            |inner, placing, volume, record| {
                draft_move(pool, inner, placing, volume, record, way, rate)
            },
        );
        let started = started.await.map_err(|error| match error {
            // The volume has got a job meanwhile, so the next attempt queues this one.
            PoolError::Job(JobError::Busy { volume, .. }) if can_queue => {
                JobError::Changed { volume }.into()
            }
            error => error,
        })?;
        infos.extend(started);
    }
    for (volume, job) in &emptying.busy {
        let listed = progress::of_volumes(pool, std::slice::from_ref(volume)).await;
        infos.extend(listed.into_iter().filter(|it| it.id == job.uuid));
    }
    Ok(infos)
}

/// The change that closes a device for the commit in which the volumes `leaving` begin to leave it. What changes in other
/// volumes is added to `edits`.
pub(super) fn close_for<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    emptying: &Emptying<D>,
    mut leaving: Vec<Uuid>,
    edits: &mut Vec<Edit<D>>,
) -> Result<Change, PoolError> {
    let Move { from, to } = emptying.way;
    emptying.check_room(inner)?;
    for (volume, job) in &emptying.busy {
        edits.push(pool.edit(inner, volume, |record| {
            if record.extents().all(|extent| extent.device != from) {
                let volume = record.name.clone();
                return Err(JobError::Changed { volume }.into());
            }
            check_not_leaving(record, emptying.way)?;
            check_not_lost(pool, inner, volume, record, from)?;
            let work = QueuedWork::Leave { from, to };
            let is_detached = |plex: &Plex| plex.is_on(from) && !plex.is_attached();
            let gives_up = to.is_some() || record.plexes.iter().any(is_detached);
            if let Some(new) = to {
                redirect_jobs(record, from, new);
            }
            record.resume.queue.push(QueuedJob {
                options: None,
                job: *job,
                gives_up,
                work,
            });
            Ok(())
        })?);
        leaving.push(volume.uuid());
    }
    leaving.extend(&emptying.staying);
    edits.extend(pass_placement(
        pool,
        inner,
        emptying.way,
        &emptying.staying,
    )?);
    let mut closing = inner.closing(from, &leaving)?;
    if let Change::Device(record) = &mut closing {
        record.replaced_by = to;
    }
    Ok(closing)
}

/// Volumes that may use `old` but have nothing on it, as after a repair, may use the device that replaces it. So may the thin
/// ones of `staying`, which need a place for new own copies.
fn pass_placement<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    Move { from: old, to: new }: Move,
    staying: &[Uuid],
) -> Result<Vec<Edit<D>>, PoolError> {
    let Some(new) = new else {
        return Ok(Vec::new());
    };
    let mut edits = Vec::new();
    for volume in pool.volumes_and_stores() {
        let record = volume.record();
        let needs_place = record.thin.is_some() && staying.contains(&record.uuid);
        if needs_place || record.extents().all(|e| e.device != old) {
            edits.push(pool.edit(inner, &volume, |record| {
                pass_on(record, old, new);
                Ok(())
            })?);
        }
    }
    Ok(edits)
}

pub(super) fn draft_move<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    placing: &mut Placing<'_>,
    volume: &Volume<D>,
    record: &VolumeRecord,
    way: Move,
    rate: Option<u64>,
) -> Result<Draft, PoolError> {
    let Move { from, to } = way;
    let kind = QueuedWork::Leave { from, to }.kind();
    let mut job = new_job(kind, record, rate);
    job.gives_up = to.is_some() || !inner.is_usable(from);
    for list in [&mut job.placement, &mut job.keys_placement] {
        if let (true, Some(new)) = (list.contains(&from), to)
            && !list.contains(&new)
        {
            list.push(new);
        }
        list.retain(|device| *device != from);
    }
    check_not_lost(pool, inner, volume, record, from)?;
    let going: Vec<&Plex> = record.plexes.iter().filter(|p| p.is_on(from)).collect();
    let mut fresh = Vec::new();
    for plex in going {
        let others = record.plexes.iter().filter(|other| other.uuid != plex.uuid);
        let mut avoid = devices_of(others);
        avoid.extend(devices_of(fresh.iter().map(|(plex, _): &(Plex, _)| plex)));
        let new = match to {
            Some(new) => placing.replacement(plex, &[from], &[new], &avoid)?,
            None => {
                let kept = inner.data_devices(&job.placement)?;
                match placing.replacement(plex, &[from], &kept, &avoid) {
                    // It must leave, so other devices will do if those of its placement have no room.
                    Err(PoolError::NoSpace { .. } | PoolError::Computers { .. })
                        if !job.placement.is_empty() =>
                    {
                        let any = inner.data_devices(&[])?;
                        placing.replacement(plex, &[from], &any, &avoid)?
                    }
                    placed => placed?,
                }
            }
        };
        if !job.placement.is_empty() {
            job.placement.extend(devices_of([&new]));
            job.placement.sort_unstable();
            job.placement.dedup();
        }
        let stale = stale_in_replacement(volume, record, plex, &new);
        job.retire.push(plex.uuid);
        fresh.push((new, stale));
    }
    let mut keys = Vec::new();
    let mut taken: BTreeSet<Uuid> = record.keys.iter().map(|keys| keys.extent.device).collect();
    for replica in record.keys.iter().filter(|k| k.extent.device == from) {
        let mut targets: Vec<Uuid> = to.into_iter().collect();
        targets.extend(inner.keys_devices(&job.keys_placement, &[])?);
        let staying = taken.iter().copied().filter(|device| *device != from);
        targets.retain(|device| {
            *device != from && placing.computers.allows_keys(*device, staying.clone())
        });
        if !targets.is_empty() {
            let new = placing.keys(&targets, &staying.collect())?;
            taken.insert(new.extent.device);
            keys.push(new);
        } else if record.keys.len() == 1 {
            // The last replica must not be removed without a replacement.
            return Err(PoolError::NoSpace {
                what: "the keys",
                needed_bytes: private_region::MIN_REGION_BYTES,
                places: "no other device can take them".into(),
            });
        }
        job.keys_retire.push(replica.uuid);
    }
    if keys.len() < job.keys_retire.len() && inner.is_usable(from) {
        let left = record.keys.len() + keys.len() - job.keys_retire.len();
        placing.computers.check_keys(record.plexes.len(), left)?;
    }
    Ok(Draft { fresh, keys, job })
}
