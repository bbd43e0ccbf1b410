//! Keeps a copy from being dropped while it may have the only intact version of a block. All code that drops a copy of
//! an open volume, store or slab asks [`rescue`] first.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use futures_lite::future::yield_now;
use job_engine::{Job, Outcome, Pace, Permit, Settings, in_background};
use pool_config::{Plex, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::{DamagedRange, JobName, PoolEvent};
use uuid::Uuid;
use volume::Volume;
use volume::chunks::merged;
use volume::damage::absent_copies;
use volume::regions::compare::Repair;

use super::findings::{self, EVENT_RANGES, chunks_of, difference};
use super::{copies_error, length_of, locate};
use crate::pool::jobs::{JobError, devices_by_name};
use crate::pool::keeper::stale_in;
use crate::pool::{Pool, PoolError, thin};

/// How long the verification of a cancelled copy of a slab goes on while guests wait for room.
const ROOM_PATIENCE: Duration = Duration::from_secs(1);

/// Why copies are dropped. It decides what is searched for damage that nobody has read yet.
#[derive(Clone, Copy)]
pub enum Dropping<'a> {
    /// They get no replacement. All data is verified.
    Removed,
    /// This job has replaced them, and has verified what it copied. All data is verified only for an absent copy that counts.
    Replaced(&'a Job),
    /// Their job is cancelled. What it has filled is verified.
    Cancelled,
    /// The pool ends their job to restore redundancy in another way. That must not wait, so only known damage is repaired.
    Abandoned,
}

/// The permission to drop some copies. It goes to [`note_dropped`] after the commit.
pub struct Rescued {
    copies: Vec<(Uuid, bool)>,
    loss: Option<PoolEvent>,
}

impl Rescued {
    /// Whether it still holds. A copy that has come or gone since was not asked for the damaged blocks.
    pub(in crate::pool) fn holds_for(&self, record: &VolumeRecord) -> bool {
        !record.has_checksum_areas() || self.copies == copies_of(record)
    }
}

fn copies_of(record: &VolumeRecord) -> Vec<(Uuid, bool)> {
    record
        .plexes
        .iter()
        .map(|it| (it.uuid, it.is_attached()))
        .collect()
}

/// The pace of a verification. That of a cancellation does not queue behind other jobs.
struct Verifying<'a> {
    job: &'a Job,
    cancels: bool,
}

impl Pace for Verifying<'_> {
    type Permit = Permit;

    async fn permit(&self, bytes: u64) -> Option<Permit> {
        match self.cancels {
            true => self.job.permit_unqueued(bytes).await.ok(),
            false => self.job.permit(bytes).await.ok(),
        }
    }
}

/// Begins to follow the position of a job that `record` has, and `before` has not.
pub(in crate::pool) fn note_new_job<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    before: &VolumeRecord,
    record: &VolumeRecord,
) {
    if let Some(job) = &record.job
        && record.has_checksum_areas()
        && before.job.is_none()
        && before.plexes.iter().all(|it| !job.fresh.contains(&it.uuid))
    {
        super::known(pool, volume).uncopied = Some((job.uuid, 0..record.plex_bytes()));
    }
}

/// The copier calls this before it begins a region.
pub fn note_copying<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>, region: u32) {
    let end = (u64::from(region) + 1) * volume.record().region_bytes;
    let mut volumes = pool.keeper.integrity.volumes.lock();
    if let Some((_, uncopied)) = volumes
        .get_mut(&volume.uuid())
        .and_then(|it| it.uncopied.as_mut())
    {
        uncopied.start = end.clamp(uncopied.start, uncopied.end);
    }
}

/// The bytes in which these plexes may have data. A region stays stale for a while after it was copied, so the region log
/// does not tell. That is all of the volume if the job is older than this opening of the pool.
pub(in crate::pool) fn filled_in<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    plexes: &[&Plex],
) -> Vec<Range<u64>> {
    let record = volume.record();
    let start_of = |region: u32| {
        record
            .plex_bytes()
            .min(u64::from(region) * record.region_bytes)
    };
    let position = super::known(pool, volume).uncopied.clone();
    let mut filled = Vec::new();
    for plex in plexes {
        let uncopied = match (&record.job, &position) {
            (Some(job), Some((id, uncopied)))
                if job.uuid == *id && job.fresh.contains(&plex.uuid) =>
            {
                uncopied.clone()
            }
            _ => 0..0,
        };
        let stale = stale_in(volume, &record, plex.uuid);
        for region in 0..stale.count() {
            let bytes = start_of(region)..start_of(region + 1);
            if !stale.get(region) || bytes.start < uncopied.start || bytes.end > uncopied.end {
                filled.push(bytes);
            }
        }
    }
    merged(filled)
}

/// The known damage of a volume, a store or a slab that somebody reads, and that an absent copy may have intact.
pub(in crate::pool) async fn awaited_damage<D: BlockDevice>(
    pool: &Pool<D>,
    part: &Volume<D>,
) -> Result<Vec<DamagedRange>, PoolError> {
    if absent_copies(&part.record()).next().is_none() {
        return Ok(Vec::new());
    }
    let damaged = super::damaged_in(pool, part);
    let awaited = difference(&damaged, &part.mirror().marks_in(&damaged).await?);
    Ok(locate::readers_of(pool, part, &awaited, None).await)
}

/// The refusal of something that would give up these `ranges`, which the `absent` copies may have.
pub(in crate::pool) fn awaits_copy<'p, D: BlockDevice>(
    pool: &Pool<D>,
    absent: impl IntoIterator<Item = &'p Plex>,
    ranges: &[DamagedRange],
) -> PoolError {
    JobError::AwaitsCopy {
        devices: devices_by_name(&pool.inner.published().records, absent).join(", "),
        ranges: DamagedRange::list(ranges),
    }
    .into()
}

/// Refuses to drop the checksums of a volume while they have to prove a block of an absent copy. Checksums that cannot be
/// read prove nothing, and dropping them may be the only way to serve the volume.
pub(in crate::pool) async fn check_checksums_dispensable<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
) -> Result<(), PoolError> {
    let (record, parts) = (volume.record(), super::parts_of(pool, volume));
    if record.checksums.is_none() || volume.fault().is_some() {
        return Ok(());
    }
    for part in parts.iter().map(|part| &**part).chain([volume]) {
        let mut awaited = awaited_damage(pool, part).await.unwrap_or_default();
        awaited.retain(|range| range.volume == record.name);
        if !awaited.is_empty() {
            return Err(awaits_copy(pool, absent_copies(&part.record()), &awaited));
        }
    }
    Ok(())
}

/// Repairs the other copies from the plexes `going`, before those are dropped. An absent one counts if it is among `awaited`,
/// and is given up otherwise. It may take long, so the caller holds no lock of the pool.
///
/// # Errors
/// [`JobError::AwaitsCopy`] if an absent copy that counts may have a damaged block. Another [`PoolError`] if the verification
/// fails or is cancelled. The plexes must stay then.
pub async fn rescue<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    going: &[Uuid],
    awaited: &[Uuid],
    why: Dropping<'_>,
) -> Result<Rescued, PoolError> {
    let record = volume.record();
    let copies = copies_of(&record);
    if going.is_empty() || !record.has_checksum_areas() {
        return Ok(Rescued { copies, loss: None });
    }
    let going = record.plexes.iter().filter(|it| going.contains(&it.uuid));
    let (attached, absent): (Vec<&Plex>, Vec<&Plex>) = going.partition(|it| it.is_attached());
    let awaited = Vec::from_iter(
        absent
            .iter()
            .copied()
            .filter(|it| awaited.contains(&it.uuid)),
    );
    for chunk in BTreeSet::from_iter(super::damaged_in(pool, volume).iter().flat_map(chunks_of)) {
        in_background(boxed(findings::verify_chunk(pool, volume, chunk))).await?;
    }
    boxed(check_not_awaited(pool, volume, &awaited)).await?;
    let all = 0..record.plex_bytes();
    let all = std::slice::from_ref(&all);
    let is_verified = |job: &Job| super::known(pool, volume).verified_for == Some(job.id());
    match why {
        Dropping::Removed if !attached.is_empty() || !awaited.is_empty() => {
            boxed(repair_as_job(pool, volume, all, false)).await?;
        }
        Dropping::Replaced(job) if !awaited.is_empty() && !is_verified(job) => {
            let pace = Verifying {
                job,
                cancels: false,
            };
            in_background(boxed(repair_ranges(pool, volume, all, &pace))).await?;
            super::known(pool, volume).verified_for = Some(job.id());
        }
        Dropping::Cancelled => {
            boxed(repair_as_job(
                pool,
                volume,
                &filled_in(pool, volume, &attached),
                true,
            ))
            .await?;
        }
        Dropping::Removed | Dropping::Replaced(_) | Dropping::Abandoned => {}
    }
    boxed(check_not_awaited(pool, volume, &awaited)).await?;
    let mut ranges = match absent.is_empty() {
        true => Vec::new(),
        false => boxed(awaited_damage(pool, volume)).await?,
    };
    ranges.truncate(EVENT_RANGES);
    let loss = (!ranges.is_empty()).then(|| PoolEvent::BlocksGivenUp {
        volume: record.name.clone(),
        devices: devices_by_name(&pool.inner.published().records, absent),
        ranges,
    });
    Ok(Rescued { copies, loss })
}

/// Records the damaged blocks that the dropped copies may have had intact.
pub(in crate::pool) fn note_dropped<D: BlockDevice>(pool: &Pool<D>, rescued: Rescued) {
    if let Some(event) = rescued.loss {
        pool.keeper.record_event(event);
    }
}

/// The job of a volume counts as paused until the result is dropped.
pub(in crate::pool) fn hold_job<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Arc<()> {
    super::known(pool, volume).job_holds.clone()
}

/// Whether somebody [holds](hold_job) the job of a volume.
pub fn is_job_held<D: BlockDevice>(pool: &Pool<D>, volume: Uuid) -> bool {
    let volumes = pool.keeper.integrity.volumes.lock();
    volumes
        .get(&volume)
        .is_some_and(|it| Arc::strong_count(&it.job_holds) > 1)
}

/// Whether a write waits for a slot of a thin volume, or for room in a snapshot store.
fn guests_lack_room<D: BlockDevice>(pool: &Pool<D>) -> bool {
    let (demands, volumes) = (thin::map(pool).demand(), pool.volumes());
    let mut layers = volumes.iter().map(|it| it.snapshots());
    demands.iter().any(|it| it.is_waiting)
        || layers.any(|it| it.requests().has_waiters() && it.look(|state| state.shortage.is_some()))
}

async fn check_not_awaited<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    absent: &[&Plex],
) -> Result<(), PoolError> {
    if absent.is_empty() {
        return Ok(());
    }
    match &awaited_damage(pool, volume).await?[..] {
        [] => Ok(()),
        ranges => {
            // The wait may last for days, so the job verifies again afterwards.
            super::known(pool, volume).verified_for = None;
            Err(awaits_copy(pool, absent.iter().copied(), ranges))
        }
    }
}

async fn repair_as_job<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    ranges: &[Range<u64>],
    cancels: bool,
) -> Result<(), PoolError> {
    if ranges.is_empty() {
        return Ok(());
    }
    let job = pool.register_job(
        volume,
        fresh_uuid(),
        JobName::Verify,
        Settings::default(),
        &[],
    );
    let _listed = job.leave_on_drop();
    job.set_progress(0, length_of(ranges));
    job.announce();
    let pace = Verifying { job: &job, cancels };
    let result = in_background(boxed(repair_ranges(pool, volume, ranges, &pace))).await;
    job.end(match &result {
        Ok(true) => Outcome::Done,
        Ok(false) => Outcome::Failed(
            "it has ended early, because guests needed the room of the cancelled copy".into(),
        ),
        Err(_) if job.check().is_err() => Outcome::Cancelled,
        Err(error) => Outcome::Failed(error.to_string()),
    });
    result.map(drop)
}

/// Verifies and repairs the regions of some ranges. Returns false if it has ended early for guests that wait for room.
async fn repair_ranges<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    ranges: &[Range<u64>],
    pace: &Verifying<'_>,
) -> Result<bool, PoolError> {
    let (job, clock, total_bytes) = (pace.job, &pool.clock, length_of(ranges));
    let (mut done_bytes, mut had_room_at) = (0, clock.now());
    let yields = pace.cancels && volume.key().is_slab();
    for range in ranges {
        let mut at = range.start;
        while at < range.end {
            let record = volume.record();
            if at >= record.plex_bytes() || !record.has_checksum_areas() {
                return Ok(true);
            }
            if job.check().is_err() || !pace.cancels && job.ready().await.is_err() {
                return Err(JobError::Copies {
                    volume: record.name.clone(),
                    problem: "the verification was stopped, so no copy was removed".into(),
                }
                .into());
            }
            if !yields || !guests_lack_room(pool) {
                had_room_at = clock.now();
            } else if clock.now() >= had_room_at + ROOM_PATIENCE {
                return Ok(false);
            }
            let region = at / record.region_bytes;
            let comparing =
                volume
                    .mirror()
                    .compare_region(region as u32, Repair::ByChecksum, &[], pace);
            let compared = boxed(comparing).await.map_err(copies_error(volume))?;
            findings::note_compared(pool, volume, &compared);
            if compared.stopped || volume.record().region_bytes != record.region_bytes {
                // The volume is changing its size. The region is compared again.
                clock.pause().await;
                continue;
            }
            let end = range.end.min((region + 1) * record.region_bytes);
            (done_bytes, at) = (done_bytes + end - at, end);
            if job.kind() == JobName::Verify {
                job.set_progress(done_bytes, total_bytes);
            }
            // A hole needs no I/O, and must not keep the thread from its other work.
            yield_now().await;
        }
    }
    Ok(true)
}
