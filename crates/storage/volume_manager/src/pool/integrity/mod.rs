//! What the pool does about the findings of checksums.
//!
//! | module | subject |
//! | --- | --- |
//! | this one | what is remembered of each volume, store and slab, and what operators see of it |
//! | `findings` | repairs, events, and the damage that the records keep |
//! | `settled` | the event for what could not be verified after a crash |
//! | `unreadable` | the reason of a job that stalls at unreadable blocks |
//! | `locate` | from the addresses of a slab or a store to those of guests |
//! | `rescue` | the blocks that only one copy may have, before that copy is dropped |
//! | `at_rest` | the conversion of the checksums at rest of an earlier version |

mod at_rest;
mod findings;
mod locate;
mod rescue;
mod settled;
mod unreadable;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::BlockDevice;
use job_engine::Job;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use pool_config::{StoreKind, StoredJob, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::{ChecksumCounters, ChecksumState, DamagedRange, JobName};
use uuid::Uuid;
use volume::Volume;
use volume::regions::copy::SyncError;
use volume::snapshots::store::SavedDamage;

use super::jobs::{JobError, settings_of};
use super::{Pool, PoolError, thin};
use findings::{EventBudget, Unreported};

pub use at_rest::{checksums_at_rest, convert, is_conversion_due};
pub(super) use findings::end_verification;
pub use findings::{are_findings_due, attend_to_findings, note_compared, note_lost, take_findings};
pub(super) use locate::{locate, without_foreign};
#[cfg(feature = "simulation")]
pub(super) use rescue::filled_in;
pub use rescue::{Dropping, Rescued, is_job_held, note_copying, rescue};
pub(super) use rescue::{
    awaited_damage, awaits_copy, check_checksums_dispensable, hold_job, note_dropped, note_new_job,
};
pub(super) use settled::report_settled;
pub use unreadable::explain_unreadable;

/// The time between two tries after a failure.
pub const RETRY: Duration = Duration::from_secs(5);

/// The state of this module.
pub(super) struct IntegrityState<D> {
    volumes: Mutex<BTreeMap<Uuid, Known<D>>>,
    counters: Mutex<ChecksumCounters>,
    budget: Mutex<EventBudget>,
}

impl<D> Default for IntegrityState<D> {
    fn default() -> Self {
        Self {
            volumes: Mutex::default(),
            counters: Mutex::default(),
            budget: Mutex::default(),
        }
    }
}

impl<D> IntegrityState<D> {
    /// Forgets a volume that was deleted.
    pub(super) fn forget(&self, volume: Uuid) {
        self.volumes.lock().remove(&volume);
    }
}

/// What is remembered of one volume, store or slab. The ranges are in its own addresses.
struct Known<D> {
    /// Held while its findings are dealt with.
    turn: Arc<async_lock::Mutex<()>>,
    /// The opening of it in which the damage in its record was verified again.
    rechecked: Weak<Volume<D>>,
    /// The MiBs in which a copy is damaged, and another one is not.
    to_repair: BTreeSet<u64>,
    /// The attached copies at the last look, and whether each was complete.
    copies: Vec<(Option<u64>, bool)>,
    /// The damage that was dealt with.
    damaged: Vec<Range<u64>>,
    /// For a snapshot store: who reads that damage, once that is known.
    saved: Option<Vec<SavedDamage>>,
    unreported: Unreported,
    /// The job that has verified all its data, in order to drop an absent copy.
    verified_for: Option<Uuid>,
    /// Its job, and the bytes that the copier has not touched since that job began.
    uncopied: Option<(Uuid, Range<u64>)>,
    /// Each clone keeps its job from copying and from ending.
    job_holds: Arc<()>,
    /// The lost checksums that its record does not count yet.
    unrecorded_bytes: u64,
    /// The missing checksums that the last job could not compute.
    left_bytes: u64,
    /// Its findings and its checksums at rest are left alone until these times.
    findings_due: Duration,
    conversion_due: Duration,
}

impl<D> Default for Known<D> {
    fn default() -> Self {
        Self {
            turn: Arc::default(),
            rechecked: Weak::new(),
            to_repair: BTreeSet::new(),
            copies: Vec::new(),
            damaged: Vec::new(),
            saved: None,
            unreported: Unreported::default(),
            verified_for: None,
            uncopied: None,
            job_holds: Arc::default(),
            unrecorded_bytes: 0,
            left_bytes: 0,
            findings_due: Duration::ZERO,
            conversion_due: Duration::ZERO,
        }
    }
}

/// Whether a volume needs some work of the keeper.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// There is nothing to do.
    No,
    /// It is due after a delay.
    Later,
    /// It is due.
    Now,
}

impl Due {
    fn at(time: Duration, now: Duration) -> Due {
        if time <= now { Due::Now } else { Due::Later }
    }
}

/// The sum of the lengths of some ranges.
pub fn length_of(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Turns an error of a volume's copies into one that names the volume.
pub fn copies_error<D: BlockDevice>(volume: &Volume<D>) -> impl Fn(SyncError) -> PoolError {
    |error| {
        JobError::Copies {
            volume: volume.record().name.clone(),
            problem: error.to_string(),
        }
        .into()
    }
}

fn known<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    volume: &Volume<D>,
) -> MappedMutexGuard<'a, Known<D>> {
    MutexGuard::map(pool.keeper.integrity.volumes.lock(), |all| {
        all.entry(volume.uuid()).or_default()
    })
}

/// The stores and the slabs that hold a part of a volume or of its snapshots.
fn parts_of<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Vec<Arc<Volume<D>>> {
    let mut parts = pool.stores_of(volume);
    parts.retain(|store| store.key().kind != Some(StoreKind::Checksums));
    parts.extend(thin::slabs_read_by(pool, &volume.record()));
    parts
}

/// The checksums of a volume. `None` if it has none. It does no I/O, and any thread may call it.
pub fn of<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Option<ChecksumState> {
    volume.record().checksums.as_ref()?;
    let (mut state, parts) = (
        ChecksumState {
            damaged: damage_of(pool, volume),
            ..ChecksumState::default()
        },
        parts_of(pool, volume),
    );
    for part in parts.iter().map(|part| &**part).chain([volume]) {
        let record = part.record();
        let is_computing = record.checksums.as_ref().is_none_or(|it| it.computing);
        let missing_bytes = match part.missing_checksum_bytes() {
            Some(bytes) => bytes,
            None if is_computing => record.plex_bytes(),
            None => 0,
        };
        let known = known(pool, part);
        state.is_computing |= is_computing || missing_bytes > known.left_bytes;
        state.unprotected_bytes += missing_bytes;
        state.lost_bytes +=
            known.unrecorded_bytes + record.checksums.as_ref().map_or(0, |it| it.lost_bytes);
    }
    Some(state)
}

/// What no copy has intact in a volume and its snapshots. A thin volume can have such damage although its own checksums are
/// off, because it shares its slabs. It does no I/O, and any thread may call it.
pub fn damage_of<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Vec<DamagedRange> {
    let (record, parts, mut found) = (volume.record(), parts_of(pool, volume), Vec::new());
    let reader = Some(&*record).filter(|it| it.store.is_none());
    for part in parts.iter().map(|part| &**part).chain([volume]) {
        let ranges = damaged_in(pool, part);
        if !ranges.is_empty() {
            let saved = {
                let known = known(pool, part);
                known.saved.clone().filter(|_| known.damaged == ranges)
            };
            found.extend(locate::locate(
                pool,
                part,
                &ranges,
                saved.as_deref(),
                reader,
            ));
        }
    }
    locate::tidy(found)
}

/// The known blocks of a volume and its snapshots that read as the text of a lost block once its checksums are off.
///
/// # Errors
/// [`PoolError`], if the checksums cannot be read now.
pub async fn marks_of<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
) -> Result<Vec<DamagedRange>, PoolError> {
    let (record, parts, mut found) = (volume.record(), parts_of(pool, volume), Vec::new());
    for part in parts.iter().map(|part| &**part).chain([volume]) {
        let marks = part.mirror().lost_in(&damaged_in(pool, part)).await?;
        found.extend(locate::readers_of(pool, part, &marks, Some(&record)).await);
    }
    Ok(locate::tidy(found))
}

/// The damage of a thin volume in slabs that keep their checksums for another volume, whatever its own setting is.
pub fn damage_in_shared_slabs<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
) -> Vec<DamagedRange> {
    let (record, volumes) = (volume.record(), pool.volumes());
    let others = Vec::from_iter(
        volumes
            .iter()
            .map(|it| it.record())
            .filter(|it| it.uuid != record.uuid && it.checksums.is_some()),
    );
    let mut found = Vec::new();
    for slab in thin::slabs_read_by(pool, &record) {
        let (ranges, group) = (
            damaged_in(pool, &slab),
            slab.record().store.as_ref().map(|it| it.owner),
        );
        let uses_it = |other: &Arc<VolumeRecord>| {
            other.written_branch().map(|it| it.group) == group
                || thin::slabs_read_by(pool, other)
                    .iter()
                    .any(|it| it.uuid() == slab.uuid())
        };
        if !ranges.is_empty() && others.iter().any(uses_it) {
            found.extend(locate::locate(pool, &slab, &ranges, None, Some(&record)));
        }
    }
    locate::tidy(found)
}

/// The damage of one volume, store or slab. Its record counts until that was verified again.
pub fn damaged_in<D: BlockDevice>(pool: &Pool<D>, part: &Volume<D>) -> Vec<Range<u64>> {
    if !part.record().has_checksum_areas() {
        return Vec::new();
    }
    let mut ranges = part
        .mirror()
        .checksum_status()
        .map(|it| it.damaged)
        .unwrap_or_default();
    if !std::ptr::eq(known(pool, part).rechecked.as_ptr(), part) {
        ranges.extend(findings::recorded_damage(&part.record()));
    }
    volume::chunks::merged(ranges)
}

/// What was found since the pool was opened.
pub fn counters<D: BlockDevice>(pool: &Pool<D>) -> ChecksumCounters {
    *pool.keeper.integrity.counters.lock()
}

fn listed_job<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Option<Job> {
    pool.engine
        .jobs_of(volume.uuid())
        .into_iter()
        .find(|job| job.kind() == JobName::Checksums)
}

/// Lists the job of a volume, before the keeper runs it.
pub fn list_job<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Job {
    listed_job(pool, volume).unwrap_or_else(|| {
        let record = volume.record();
        let stored = record.checksums.as_ref().and_then(|it| it.job);
        let stored = stored.unwrap_or_else(|| StoredJob::new(fresh_uuid()));
        let job = pool.register_job(
            volume,
            stored.uuid,
            JobName::Checksums,
            settings_of(&stored),
            &[],
        );
        job.set_progress(0, record.size_bytes);
        job.announce();
        job
    })
}

/// Whether the job that computes checksums has something to do.
pub fn lacks_checksums<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> bool {
    let record = volume.record();
    let has_more = volume.missing_checksum_bytes().is_some_and(|bytes| {
        let mut known = known(pool, volume);
        known.left_bytes = known.left_bytes.min(bytes);
        bytes > known.left_bytes
    });
    has_more || record.is_computing_checksums() || listed_job(pool, volume).is_some()
}

/// Notes how much a job had to leave without checksums. The next job begins only when more than that lacks them.
pub fn note_uncomputed<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>, bytes: u64) {
    known(pool, volume).left_bytes = bytes;
}

/// Whether a thin volume or one of its snapshots reads the block at `at` of a slab at its own `offset_bytes`.
pub fn is_read_at<D: BlockDevice>(
    pool: &Pool<D>,
    slab: &Volume<D>,
    at: u64,
    reader: &VolumeRecord,
    offset_bytes: u64,
) -> bool {
    let places = locate(
        pool,
        slab,
        std::slice::from_ref(&(at..at + volume::damage::BLOCK_BYTES)),
        None,
        None,
    );
    places
        .iter()
        .any(|it| it.volume == reader.name && it.offset_bytes == offset_bytes)
}
