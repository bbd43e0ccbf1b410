//! Scheduled verification, one volume at a time, and the verifications that continue after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::mpsc::TryRecvError;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::events::Operator;
use api::failure::Failure;
use api::health::Level;
use daemon_process::timer::{Next, Task};
use disks::disk::Disk;
use jiff::{SignedDuration, Timestamp};
use monitoring::health::Finding;
use uuid::Uuid;
use volume_manager::Volume;
use volume_manager::config::{PoolVerifyRecord, StoreKind};
use volume_manager::job_engine::Stopped;
use volume_manager::pool::jobs::{Verification, VerifyOptions};
use volume_manager::pool::{thin, verify_schedule};

use super::{Ending, Run, VerifyOps, pool_schedule};
use crate::explain::explain;
use crate::operations::lock;

/// How often the daemon looks for volumes that are due.
pub(super) const LOOK: Duration = Duration::from_secs(1);
/// The longest time until a verification that has failed is tried again.
pub(super) const RETRY: SignedDuration = SignedDuration::from_mins(10);
/// A verification is reported as overdue when it is late by more than one period, and by more than this.
pub(super) const OVERDUE: SignedDuration = SignedDuration::from_hours(24);

struct Planned {
    due: Timestamp,
    period: SignedDuration,
    /// The time of the next attempt, and why the last attempt failed. The reason is `None` if it was cancelled.
    postponed: Option<(Timestamp, Option<String>)>,
}

/// The volumes that are verified regularly, and the verifications that no command waits for.
#[derive(Default)]
pub(super) struct Verifier {
    /// The volumes that have their own schedule, by LUN.
    planned: Mutex<BTreeMap<u16, Planned>>,
    unattended: Mutex<Vec<Run>>,
    /// When each verification job was last resumed from its volume's record. A job is not resumed again within [`RETRY`].
    /// Otherwise a job that fails at once, and whose end cannot be stored, would be resumed in an endless loop.
    resumed_at: Mutex<BTreeMap<Uuid, Timestamp>>,
}

/// Returns the operator to whom events attribute the verifications that a volume's own schedule starts.
pub(super) fn operator() -> Operator {
    Operator::Schedule {
        schedule: "verify-every".to_owned(),
    }
}

impl Verifier {
    /// Removes and returns an unattended verification that matches `is_wanted`, so that a command can wait for it.
    pub(in crate::operations) fn take(&self, is_wanted: impl Fn(&Run) -> bool) -> Option<Run> {
        lock(&self.unattended)
            .extract_if(.., |run| is_wanted(run))
            .next()
    }

    /// Adds a running verification that no command waits for. The periodic task collects its result.
    pub(super) fn leave(&self, run: Run) {
        lock(&self.unattended).push(run);
    }

    fn take_ended(&self) -> Vec<(Run, Ending)> {
        let (mut unattended, mut ended) = (lock(&self.unattended), Vec::new());
        for run in std::mem::take(&mut *unattended) {
            match run.result.try_recv() {
                Err(TryRecvError::Empty) => unattended.push(run),
                ending => ended.push((run, ending.ok())),
            }
        }
        ended
    }

    /// The volumes, stores and slabs that have a scheduled verification, and whether all of those are paused.
    fn scheduled(&self) -> (BTreeSet<Uuid>, bool) {
        let unattended = lock(&self.unattended);
        let mut runs = unattended.iter().filter(|run| run.is_scheduled());
        let busy = runs.clone().map(|run| run.volume.uuid()).collect();
        (busy, runs.all(|run| run.job.settings().paused))
    }
}

impl VerifyOps {
    /// The volumes whose copies differed in their last verification.
    pub(in crate::operations) fn difference_findings(&self) -> Vec<Finding> {
        lock(&self.differences)
            .findings(|uuid, _| Some(self.pool.volume_with(uuid)?.record().name.clone()))
    }

    /// Notes what a verification of a volume has found.
    pub(super) fn note_differences(&self, volume: &Volume<Disk>, found: &api::model::Verified) {
        lock(&self.differences).note(volume.uuid(), volume.lun(), found);
    }

    pub(in crate::operations) fn start_verifying(self: &Arc<Self>) -> io::Result<()> {
        let (this, changed) = (Arc::clone(self), self.pool.watch_volumes());
        self.timer
            .add(Task::Verification, Next::After(Duration::ZERO), move |_| {
                let luns = Vec::from_iter(changed.take());
                for volume in luns.iter().filter_map(|lun| this.pool.volume_at(*lun)) {
                    this.resume_verifications(&volume);
                    for store in StoreKind::ALL
                        .into_iter()
                        .filter_map(|kind| this.pool.store_of(&volume, kind))
                    {
                        this.resume_verifications(&store);
                    }
                }
                for slab in thin::slabs(&this.pool)
                    .into_iter()
                    .filter_map(|slab| thin::slab(&this.pool, slab.number))
                {
                    this.resume_verifications(&slab);
                }
                // After a restart, the code above also resumes the verification that `pool verify` had running. Advance
                // `pool verify` first, so that it takes over that verification before `conclude_unattended` can collect the
                // result.
                let rest = this.advance_whole_pool();
                this.conclude_unattended();
                this.plan_verification(luns);
                this.plan_for_pool();
                this.verify_next();
                Next::After(rest)
            })
    }

    /// Continues the verifications that a volume's record has from before a restart or a failover.
    pub(super) fn resume_verifications(&self, volume: &Arc<Volume<Disk>>) {
        if volume.record().resume.verifications.is_empty() || volume.fault().is_some() {
            return;
        }
        let (verifier, now) = (&self.verifier, Timestamp::now());
        let mut resumed_at = lock(&verifier.resumed_at);
        resumed_at.retain(|_, time| now < *time + RETRY);
        for stored in Verification::interrupted(&self.pool, volume) {
            if let std::collections::btree_map::Entry::Vacant(entry) =
                resumed_at.entry(stored.job.uuid)
            {
                entry.insert(now);
                let run = self.spawn_verification(Verification::resume(
                    &self.pool,
                    Arc::clone(volume),
                    stored,
                ));
                lock(&verifier.unattended).push(run);
            }
        }
    }

    /// Computes when each volume with its own verification schedule is due. It looks at the changed volumes in `luns`, and at
    /// those that are already known to have a schedule.
    fn plan_verification(&self, mut luns: Vec<u16>) {
        let (mut planned, now) = (lock(&self.verifier.planned), Timestamp::now());
        luns.extend(planned.keys());
        for lun in luns {
            let before = planned.remove(&lun);
            let volume = self.pool.volume_at(lun);
            let record = volume.as_ref().map(|volume| volume.record());
            let Some(verify) = record
                .as_ref()
                .filter(|it| pool_schedule::is_complete(it))
                .and_then(|it| it.verify.as_ref())
            else {
                continue;
            };
            let period = SignedDuration::from_secs(verify.every_s.min(u32::MAX.into()) as i64);
            // Ignore a last verification that lies in the future. Its time was recorded by a clock that was wrong.
            let last = verify
                .last_ms
                .and_then(|ms| Timestamp::from_millisecond(ms).ok())
                .filter(|last| *last <= now);
            let due = last.map_or(before.as_ref().map_or(now, |it| it.due.min(now)), |last| {
                last + period
            });
            planned.insert(
                lun,
                Planned {
                    due,
                    period,
                    postponed: before.and_then(|it| it.postponed),
                },
            );
        }
    }

    /// Reloads the pool's schedule if that is due, and cancels the running verifications that it no longer covers.
    fn plan_for_pool(&self) {
        let now = Timestamp::now();
        if !self.pool_schedule.begins_planning(now) {
            return;
        }
        // This fails only when the daemon is stopping.
        let Ok(settings) = self.checksums.settings() else {
            return;
        };
        let mut covered = Vec::new();
        if settings.verify_every_s.is_some() {
            covered = self.pool.volumes_and_stores();
            covered.retain(|part| self.is_covered_by_pool(part));
        }
        for run in lock(&self.verifier.unattended).iter() {
            if run.is_of_pool() && covered.iter().all(|it| it.uuid() != run.volume.uuid()) {
                run.job.cancel();
            }
        }
        let parts = covered.iter();
        let parts = parts.map(|part| (part.uuid(), part.record().pool_verify.last_ms));
        self.pool_schedule.plan(settings.verify_every_s, parts, now);
    }

    /// Whether the pool's schedule covers `part`, which may be a thick volume, a snapshot store or a slab. A thin volume is not
    /// covered itself. Its slabs are verified instead, because several thin volumes share each slab.
    fn is_covered_by_pool(&self, part: &Volume<Disk>) -> bool {
        let record = part.record();
        let follows = match self.pool.owner_of(part) {
            Some(owner) => {
                record.store_kind() == Some(StoreKind::Snapshots)
                    && pool_schedule::follows_pool(&owner.record())
            }
            None => record.is_slab() || pool_schedule::follows_pool(&record),
        };
        follows
            && record.thin.is_none()
            && record.has_region_log()
            && pool_schedule::is_complete(&record)
    }

    /// Whether all copies of the volume and its slabs are attached and up to date. A scheduled verification waits until they are.
    /// Health already warns about incomplete copies.
    fn has_all_copies(&self, volume: &Arc<Volume<Disk>>) -> bool {
        let slabs = thin::slabs_read_by(&self.pool, &volume.record());
        slabs.iter().chain([volume]).all(|part| {
            let record = part.record();
            let mut plexes = record.plexes.iter().enumerate();
            plexes.all(|(at, plex)| plex.is_attached() && part.mirror().stale_bytes(at) == 0)
        })
    }

    fn verify_next(&self) {
        // Only one scheduled verification runs at a time. Paused ones do not count, so that they do not hold up other volumes.
        let (busy, are_paused) = self.verifier.scheduled();
        if !are_paused {
            return;
        }
        let now = Timestamp::now();
        let is_ready = |volume: &Arc<Volume<Disk>>| {
            let store = self.pool.store_of(volume, StoreKind::Snapshots);
            let mut parts = store.iter().chain([volume]);
            parts.all(|part| !busy.contains(&part.uuid())) && self.has_all_copies(volume)
        };
        let own = lock(&self.verifier.planned)
            .iter()
            .map(|(lun, it)| {
                (
                    it.postponed.as_ref().map_or(it.due, |(time, _)| *time),
                    *lun,
                )
            })
            .filter(|(time, _)| *time <= now)
            .filter_map(|(time, lun)| Some((time, self.pool.volume_at(lun).filter(is_ready)?)))
            .min_by_key(|(time, _)| *time);
        if let Some((_, volume)) = own {
            return self.begin_scheduled(volume, operator());
        }
        let due = self.pool_schedule.due(now).into_iter();
        let mut due = due.filter_map(|uuid| self.pool.volume_with(uuid));
        if let Some(part) = due.find(|part| is_ready(part) && self.is_covered_by_pool(part)) {
            self.begin_scheduled(part, pool_schedule::operator());
        }
    }

    fn begin_scheduled(&self, volume: Arc<Volume<Disk>>, by: Operator) {
        let options = VerifyOptions {
            repair: true,
            believe: None,
            by: serde_json::json!(by),
        };
        let run = self.spawn_verification(Verification::begin(&self.pool, volume, options));
        lock(&self.verifier.unattended).push(run);
    }

    /// Records the results of the verifications that have ended, and cancels those whose schedule was removed.
    fn conclude_unattended(&self) {
        let verifier = &self.verifier;
        let has_schedule = |run: &Run| {
            self.pool
                .volume_at(run.volume.lun())
                .is_some_and(|it| it.record().verify.is_some())
        };
        for run in lock(&verifier.unattended)
            .iter()
            .filter(|run| run.is_scheduled() && !run.is_of_pool() && !has_schedule(run))
        {
            run.job.cancel();
        }
        for (run, ending) in verifier.take_ended() {
            let is_cancelled = matches!(&ending, Some(Ok(verified)) if verified.stopped == Some(Stopped::Cancelled));
            let found = self.conclude_verification(&run, ending);
            if !run.is_scheduled() {
                continue;
            }
            if run.is_of_pool() {
                let failure = self.note_pool_run(&run.volume, found).err();
                self.pool_schedule.note_end(
                    run.volume.uuid(),
                    failure,
                    is_cancelled,
                    Timestamp::now(),
                );
                self.timer.wake(Task::Health);
                continue;
            }
            let failure = self.continue_schedule(&run.volume, found).err();
            if let Some(planned) = lock(&verifier.planned).get_mut(&run.volume.lun()) {
                planned.postponed = failure.map(|failure| match is_cancelled {
                    true => (Timestamp::now() + planned.period, None),
                    false => (
                        Timestamp::now() + planned.period.min(RETRY),
                        Some(failure.message),
                    ),
                });
            }
            self.timer.wake(Task::Health);
        }
    }

    /// Runs the next step of a volume's scheduled verification, after the verification of `part` has ended with the result
    /// `found`. The steps are: verify the volume, verify its snapshot store, and store the time.
    fn continue_schedule(
        &self,
        part: &Arc<Volume<Disk>>,
        found: Result<api::model::Verified, Failure>,
    ) -> Result<(), Failure> {
        let Some(volume) = self.pool.volume_at(part.lun()) else {
            return Ok(());
        };
        match is_whole_run(found) {
            // The snapshot store was deleted together with the last snapshot. That is no failure.
            Err(_) if part.is_store() && self.pool.volume_with(part.uuid()).is_none() => {}
            ended => ended?,
        }
        if !part.is_store()
            && let Some(store) = self.pool.store_of(&volume, StoreKind::Snapshots)
        {
            self.begin_scheduled(store, operator());
            return Ok(());
        }
        let name = volume.record().name.clone();
        let (_shared, pool) = (self.locks.shared()?, Arc::clone(&self.pool));
        self.threads
            .run(move || async move {
                pool.volume_verified(&name, Timestamp::now().as_millisecond())
                    .await
            })?
            .map_err(|error| explain(&error))
    }

    /// Stores the time at which the pool's schedule has verified `part`. Fails instead if that verification failed or skipped any
    /// data.
    fn note_pool_run(
        &self,
        part: &Volume<Disk>,
        found: Result<api::model::Verified, Failure>,
    ) -> Result<(), Failure> {
        let Some(part) = self.pool.volume_with(part.uuid()) else {
            return Ok(());
        };
        is_whole_run(found)?;
        let (_shared, pool) = (self.locks.shared()?, Arc::clone(&self.pool));
        let last_ms = Some(Timestamp::now().as_millisecond());
        self.threads
            .run(move || async move {
                let change = |it: &mut PoolVerifyRecord| it.last_ms = last_ms;
                verify_schedule::change_schedule(&pool, &part, change).await
            })?
            .map_err(|error| explain(&error))
    }

    /// The verifications that fail or are overdue.
    pub(in crate::operations) fn verification_findings(&self, now: Timestamp) -> Vec<Finding> {
        let planned = lock(&self.verifier.planned);
        let finding =
            |(lun, planned): (&u16, &Planned)| {
                let record = self.pool.volume_at(*lun)?.record();
                let name = record.verify.as_ref().map(|_| &record.name)?;
                let what = match &planned.postponed {
                    Some((_, Some(reason))) => {
                        format!("the scheduled verification of volume {name} fails: {reason}")
                    }
                    _ if now > planned.due + planned.period.max(OVERDUE) => format!(
                        "the verification of volume {name} that was due at {:.0} has not ended",
                        planned.due
                    ),
                    _ => return None,
                };
                Some(Finding::new("verify", name, Level::Warning, what).advise(format!(
                "remove the cause, and the daemon tries again within 10 minutes; or run '{}'",
                advice::command!("volume set {} --verify-every never", name)
            )))
            };
        let name_of = |uuid| Some(self.pool.volume_with(uuid)?.record().name.clone());
        let of_pool = self.pool_schedule.finding(now, name_of);
        planned.iter().filter_map(finding).chain(of_pool).collect()
    }
}

/// Fails if a scheduled verification has failed, or has skipped data because a copy is incomplete.
fn is_whole_run(found: Result<api::model::Verified, Failure>) -> Result<(), Failure> {
    let found = found?;
    match found.skipped_bytes {
        0 => Ok(()),
        _ => Err(Failure::refused(format!(
            "a copy of {} is not complete",
            found.volume
        ))),
    }
}
