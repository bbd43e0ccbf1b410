//! Automatic repair: copies on a device that stays failed or missing are rebuilt on other devices.
//!
//! While a device is down or a repair job runs, one task surveys the pool every second (`survey`) and decides (`decide`).
//! Each start and each cancellation is a task of its own, so that one that hangs holds up no other volume. Otherwise this costs
//! nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use block::BlockDevice;
use pool_config::{DeviceRole, RepairAfter, RepairRecord};
use pool_model::PoolEvent;
use pool_model::repair::{RepairState, RepairStatus};
use uuid::Uuid;
use volume::Volume;

use super::decide::RepairVerdict;
use super::job;
use super::survey::{self, Survey};
use crate::pool::jobs::JobError;
use crate::pool::keeper::{Backoff, DeviceView, Keeper};
use crate::pool::{Pool, PoolError};

/// The interval between two surveys.
const SURVEY_EVERY: Duration = Duration::from_secs(1);

/// What the keeper remembers about repairs.
#[derive(Default)]
pub(in crate::pool) struct RepairMemory {
    /// The record was read since the pool was opened.
    is_loaded: bool,
    /// The last survey found nothing to do, and nothing to remove from the record.
    is_idle: bool,
    survey_at: Duration,
    /// Repair jobs at the last scan.
    jobs: usize,
    /// What is being done, by volume.
    pub(super) orders: BTreeMap<Uuid, Order>,
    pub(super) failures: BTreeMap<Uuid, Failure>,
    /// Volumes whose repair was logged as blocked, and by what.
    blocked: BTreeMap<Uuid, RepairState>,
    /// Devices that are missing only because they are locked. Their delay does not run.
    pub(super) locked: BTreeSet<Uuid>,
    /// The same for the devices of a server that is in maintenance.
    pub(super) maintained: BTreeSet<Uuid>,
}

/// How long a device has been failed or missing.
#[derive(Default)]
pub(in crate::pool) struct Downtime {
    /// When it was first seen to be down.
    pub(super) since: Option<Duration>,
    /// How long it was down before this opening of the pool.
    pub(super) before: Duration,
}

/// A verdict that is being carried out.
#[derive(Clone, Copy)]
pub struct Order {
    plex: Uuid,
    /// The job that it is about, if the volume had one.
    pub(super) job: Option<Uuid>,
    verdict: RepairVerdict,
    /// What was free when it was decided.
    pub(super) free_bytes: u64,
}

/// An order that could not be carried out.
#[derive(Default)]
pub(super) struct Failure {
    backoff: Backoff,
    attempts: usize,
    pub(super) problem: String,
    /// It lacked room.
    pub(super) was_room: bool,
    pub(super) free_bytes: u64,
}

impl Failure {
    /// Whether it is too early for the next attempt. More free space ends the wait.
    pub(super) fn holds(&self, now: Duration, free_bytes: u64) -> bool {
        !self.backoff.is_over(now) && free_bytes <= self.free_bytes
    }
}

/// No repair starts until this is dropped.
pub(in crate::pool) struct Held<'a>(&'a AtomicUsize);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl<D: BlockDevice> Keeper<D> {
    /// Keeps repairs from starting while an operator's command needs the volumes without a job.
    pub(in crate::pool) fn hold_repairs(&self) -> Held<'_> {
        self.repair_holds.fetch_add(1, SeqCst);
        Held(&self.repair_holds)
    }

    /// Whether an operator's command, or the closing of the pool, keeps repairs from starting.
    pub(in crate::pool) fn repairs_are_held(&self) -> bool {
        self.repair_holds.load(SeqCst) > 0 || self.is_closing()
    }

    /// Notes that the record of repair has changed.
    pub(in crate::pool) fn repair_changed(&self) {
        let mut repairs = self.repair_memory();
        repairs.is_idle = false;
        repairs.survey_at = Duration::ZERO;
        drop(repairs);
        self.wake();
    }
}

/// The settings of repair and the volumes that need it; `None` when there is no pool. Resting volumes cost nothing.
pub async fn status<D: BlockDevice>(pool: &Pool<D>) -> Option<RepairStatus> {
    let survey = survey::survey(pool).await?;
    let verdicts = survey::verdicts(pool, &survey);
    let volumes = verdicts.iter();
    let volumes = volumes.map(|(subject, verdict)| survey.describe(subject, *verdict));
    Some(RepairStatus {
        after: survey.record.after,
        suspended_at_s: survey.record.suspended_at_s,
        is_understood: survey.policy.is_understood,
        volumes: volumes.collect(),
    })
}

/// Names the devices that are missing only because they have not been unlocked. Their copies are not rebuilt. When a device
/// is no longer named and still missing, its delay starts from the beginning.
pub fn wait_for_locked<D: BlockDevice>(pool: &Pool<D>, devices: BTreeSet<Uuid>) {
    pool.keeper.repair_memory().locked = devices;
}

/// The same for the devices of a server that is in maintenance.
pub fn wait_for_maintenance<D: BlockDevice>(pool: &Pool<D>, devices: BTreeSet<Uuid>) {
    pool.keeper.repair_memory().maintained = devices;
}

/// Notes which devices are down, and how many repairs run. Returns whether [`plan`] is due.
pub fn watch<D: BlockDevice>(
    pool: &Pool<D>,
    snapshot: &DeviceView<D>,
    awake: &[Arc<Volume<D>>],
    now: Duration,
) -> bool {
    let is_repair =
        |volume: &&Arc<Volume<D>>| volume.record().job.as_ref().is_some_and(|job| job.repair);
    let jobs = awake.iter().filter(is_repair).count();

    let mut any_down = false;
    let awaited = {
        let repairs = pool.keeper.repair_memory();
        &repairs.locked | &repairs.maintained
    };
    for device in snapshot
        .records
        .values()
        .filter(|d| d.role == DeviceRole::Data)
    {
        let is_down = survey::is_down(pool, snapshot, device.uuid);
        let known = &mut pool.keeper.device(device.uuid).downtime;
        any_down |= is_down;
        if is_down && !awaited.contains(&device.uuid) {
            known.since.get_or_insert(now);
        } else {
            *known = Downtime::default();
        }
    }
    let mut repairs = pool.keeper.repair_memory();
    let has_ended = jobs < std::mem::replace(&mut repairs.jobs, jobs);
    if (any_down || jobs > 0 || !repairs.is_idle) && (has_ended || now >= repairs.survey_at) {
        repairs.survey_at = now.saturating_add(SURVEY_EVERY);
        return true;
    }
    false
}

/// What was decided and is not carried out yet, by volume.
pub fn pending<D: BlockDevice>(pool: &Pool<D>) -> BTreeMap<Uuid, Order> {
    pool.keeper.repair_memory().orders.clone()
}

/// Surveys the pool, and decides which repairs start or are abandoned. [`pending`] then lists them.
pub async fn plan<D: BlockDevice>(pool: &Pool<D>) {
    let Some(survey) = survey::survey(pool).await else {
        return;
    };
    if !pool.keeper.repair_memory().is_loaded {
        return load_repairs(pool, &survey);
    }
    let verdicts = survey::verdicts(pool, &survey);
    let (now, is_held) = (pool.clock.now(), pool.keeper.repairs_are_held());
    let mut events = Vec::new();
    {
        let repairs = &mut *pool.keeper.repair_memory();
        let concerned: BTreeSet<Uuid> = verdicts.iter().map(|(s, _)| s.volume.uuid()).collect();
        repairs.failures.retain(|uuid, _| concerned.contains(uuid));
        repairs.blocked.retain(|uuid, _| concerned.contains(uuid));
        for (subject, verdict) in &verdicts {
            let record = subject.volume.record();
            let failure = repairs.failures.get(&record.uuid);
            match *verdict {
                RepairVerdict::Stay(
                    state @ (RepairState::NoDevice | RepairState::NoRoom | RepairState::Failed),
                ) => {
                    if repairs.blocked.insert(record.uuid, state) != Some(state) {
                        events.push(PoolEvent::RepairBlocked {
                            volume: record.name.clone(),
                            reason: survey.describe(subject, *verdict).reason,
                        });
                    }
                }
                RepairVerdict::Stay(_) => {}
                _ if is_held || failure.is_some_and(|f| f.holds(now, survey.free_bytes)) => {}
                verdict => {
                    repairs.orders.entry(record.uuid).or_insert(Order {
                        plex: subject.plex,
                        job: record.job.as_ref().map(|job| job.uuid),
                        verdict,
                        free_bytes: survey.free_bytes,
                    });
                }
            }
        }
        let stored = &survey.record;
        repairs.is_idle =
            verdicts.is_empty() && stored.down_s.is_empty() && stored.cancelled.is_empty();
    }
    for event in events {
        pool.keeper.record_event(event);
    }
    record_repairs(pool, &survey).await;
}

/// On the first survey of a pool, restores the elapsed delay of devices that are still down.
fn load_repairs<D: BlockDevice>(pool: &Pool<D>, survey: &Survey<D>) {
    for (device, seconds) in &survey.record.down_s {
        if survey.down.contains_key(device) {
            pool.keeper.device(*device).downtime.before = Duration::from_secs(*seconds);
        }
    }
    pool.keeper.repair_memory().is_loaded = true;
    if survey.record.after == RepairAfter::Unset {
        let pool_id = survey.pool.to_string();
        pool.keeper
            .record_event(PoolEvent::RepairNotSet { pool: pool_id });
    }
}

/// Records how long devices have been down, and forgets the cancellations of volumes that have all their copies again.
async fn record_repairs<D: BlockDevice>(pool: &Pool<D>, survey: &Survey<D>) {
    let RepairRecord {
        after, cancelled, ..
    } = &survey.record;
    let after = after.delay().unwrap_or_default();
    let down = survey
        .down
        .iter()
        .map(|(device, down)| (*device, down.to_record_s(after)));
    let down_s: BTreeMap<Uuid, u64> = down.filter(|(_, seconds)| *seconds > 0).collect();
    let mut whole = cancelled.clone();
    if !whole.is_empty() {
        let inner = pool.inner.lock().await;
        let Ok(config) = inner.config() else { return };
        whole.retain(|uuid| {
            !config
                .volumes
                .get(uuid)
                .is_some_and(|v| survey.has_lost_copy(v))
        });
    }
    let can_write = survey.policy.has_quorum && survey.policy.is_understood;
    if !can_write || down_s == survey.record.down_s && whole.is_empty() {
        return;
    }
    let recorded = super::change(pool, |record| {
        // A commit after the closing would undo the mark of an export.
        if !pool.keeper.repairs_are_held() {
            record.down_s = down_s;
            record.cancelled.retain(|volume| !whole.contains(volume));
        }
    });
    if let Err(error) = recorded.await {
        tracing::debug!(%error, "the state of repair could not be recorded yet");
    }
}

/// Starts or abandons the repair of a volume. A failure delays the next attempt.
pub async fn carry_out<D: BlockDevice>(pool: &Pool<D>, uuid: Uuid, order: Order) {
    let attempts = pool
        .keeper
        .repair_memory()
        .failures
        .get(&uuid)
        .map_or(0, |failure| failure.attempts);
    let mut done = Ok(());
    if let Some(volume) = pool.volume_with(uuid) {
        let record = volume.record();
        let job = record
            .job
            .as_ref()
            .filter(|job| Some(job.uuid) == order.job);
        done = match (order.verdict, job) {
            (RepairVerdict::Start, _) => job::start(pool, &volume, order.plex, attempts).await,
            (RepairVerdict::KeepOld, Some(job)) => {
                let reason = "the old copy is back and complete";
                job::abandon(pool, &volume, job, reason).await
            }
            (RepairVerdict::StartOver, Some(job)) => {
                let reason = "a device of the new copy is lost too";
                job::abandon(pool, &volume, job, reason).await
            }
            _ => Ok(()),
        };
    }
    let repairs = &mut *pool.keeper.repair_memory();
    repairs.orders.remove(&uuid);
    match done {
        Ok(()) => {
            repairs.failures.remove(&uuid);
            repairs.blocked.remove(&uuid);
        }
        // The next survey decides again.
        Err(PoolError::Job(
            JobError::Changed { .. } | JobError::Busy { .. } | JobError::NoJob { .. },
        )) => {}
        Err(error) => {
            let failure = repairs.failures.entry(uuid).or_default();
            failure.backoff.failed(pool.clock.now());
            failure.attempts += 1;
            failure.was_room = matches!(error, PoolError::NoSpace { .. });
            failure.free_bytes = order.free_bytes;
            failure.problem = error.to_string();
        }
    }
}
