//! Scheduled verification, one volume at a time, and the verifications that continue after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::mpsc::TryRecvError;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::events::Operator;
use api::failure::Failure;
use api::health::Level;
use disks::disk::Disk;
use jiff::{SignedDuration, Timestamp};
use monitoring::health::Differences;
use monitoring::health::Finding;
use uuid::Uuid;
use volume_manager::Volume;
use volume_manager::config::StoreKind;
use volume_manager::job_engine::Stopped;
use volume_manager::pool::jobs::{Verification, VerifyOptions};

use super::verify::{Ending, Run};
use super::{Base, lock};
use crate::explain::explain;
use crate::timer::{Next, Task};

/// How often the daemon looks for volumes that are due.
const LOOK: Duration = Duration::from_secs(1);
/// The longest time until a verification that has failed is tried again.
const RETRY: SignedDuration = SignedDuration::from_mins(10);
/// A verification is overdue after a further period, but at least after this.
const OVERDUE: SignedDuration = SignedDuration::from_hours(24);

struct Planned {
    due: Timestamp,
    period: SignedDuration,
    /// When the next attempt is, and why the last one failed. One that was cancelled has no reason.
    postponed: Option<(Timestamp, Option<String>)>,
}

/// The volumes that are verified regularly, and the verifications that no command waits for.
#[derive(Default)]
pub(super) struct Verifier {
    /// By LUN.
    planned: Mutex<BTreeMap<u16, Planned>>,
    /// Why the last verification of a volume could not store checksums.
    without_checksums: Mutex<BTreeMap<Uuid, String>>,
    unattended: Mutex<Vec<Run>>,
    /// When each job was last resumed. One that fails at once, and whose end cannot be stored, must not run again and again.
    resumed_at: Mutex<BTreeMap<Uuid, Timestamp>>,
}

/// The operator of scheduled verifications.
pub(super) fn operator() -> Operator {
    Operator::Schedule {
        schedule: "verify-every".to_owned(),
    }
}

impl Verifier {
    /// Hands an unattended verification to a command.
    pub(super) fn take(&self, is_wanted: impl Fn(&Run) -> bool) -> Option<Run> {
        lock(&self.unattended)
            .extract_if(.., |run| is_wanted(run))
            .next()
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

    /// The LUNs that have a scheduled verification, and whether all of those are paused.
    fn scheduled(&self) -> (BTreeSet<u16>, bool) {
        let unattended = lock(&self.unattended);
        let mut runs = unattended.iter().filter(|run| run.is_scheduled());
        let luns = runs.clone().map(|run| run.volume.lun()).collect();
        (luns, runs.all(|run| run.job.settings().paused))
    }
}

/// Compares the copies of volumes, on request and on schedule.
pub(crate) struct VerifyOps {
    base: Arc<Base>,
    /// The volumes whose copies were found to differ.
    differences: Mutex<Differences>,
    pub(super) verifier: Verifier,
}

derefs_to_base!(VerifyOps);

impl VerifyOps {
    pub(super) fn new(base: &Arc<Base>) -> Arc<Self> {
        Arc::new(Self {
            base: Arc::clone(base),
            differences: Differences::load(&base.state).into(),
            verifier: Default::default(),
        })
    }

    /// The volumes whose copies differed in their last verification.
    pub(super) fn difference_findings(&self) -> Vec<Finding> {
        lock(&self.differences)
            .findings(|uuid, _| Some(self.pool.volume_with(uuid)?.record().name.clone()))
    }

    /// Notes what a verification of a volume has found.
    pub(super) fn note_differences(&self, volume: &Volume<Disk>, found: &api::model::Verified) {
        lock(&self.differences).note(volume.uuid(), volume.lun(), found);
    }

    pub(super) fn start_verifying(self: &Arc<Self>) -> io::Result<()> {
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
                let thin = this.pool.thin();
                for slab in thin
                    .slabs()
                    .into_iter()
                    .filter_map(|slab| thin.slab(slab.number))
                {
                    this.resume_verifications(&slab);
                }
                this.conclude_unattended();
                this.plan_verification(luns);
                this.verify_next();
                Next::After(LOOK)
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

    /// Reads the settings of the volumes with these LUNs again, and of all that have a schedule.
    fn plan_verification(&self, mut luns: Vec<u16>) {
        let (mut planned, now) = (lock(&self.verifier.planned), Timestamp::now());
        luns.extend(planned.keys());
        for lun in luns {
            let before = planned.remove(&lun);
            let volume = self.pool.volume_at(lun);
            let record = volume.as_ref().map(|volume| volume.record());
            let is_wanted = volume.is_some_and(|volume| volume.wants_verification());
            // A clone or an import is verified when it is whole.
            let Some(verify) = record
                .as_ref()
                .filter(|it| (it.filling().is_none() || it.zeroing().is_some()) && !it.incomplete)
                .filter(|it| it.resume.conversion.is_none())
                .and_then(|it| it.verify.as_ref())
            else {
                continue;
            };
            let period = SignedDuration::from_secs(verify.every_s.min(u32::MAX.into()) as i64);
            // A time in the future comes from a clock that was wrong.
            let last = verify
                .last_ms
                .and_then(|ms| Timestamp::from_millisecond(ms).ok())
                .filter(|last| *last <= now && !is_wanted);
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

    fn verify_next(&self) {
        // A mirror waits until its copies are complete. Health warns of that by itself. A run that a job has asked for waits
        // until the job has ended, because no store of checksums is created before.
        let is_whole = |lun: u16| {
            self.pool.volume_at(lun).is_some_and(|volume| {
                let record = volume.record();
                (record.job.is_none() || !volume.wants_verification())
                    && self
                        .pool
                        .thin()
                        .slabs_read_by(&record)
                        .iter()
                        .chain([&volume])
                        .all(|part| {
                            let record = part.record();
                            let mut plexes = record.plexes.iter().enumerate();
                            plexes.all(|(at, plex)| plex.is_attached() && part.stale_bytes(at) == 0)
                        })
            })
        };
        // A verification that is paused does not hold up those of other volumes.
        let (busy, are_paused) = self.verifier.scheduled();
        if !are_paused {
            return;
        }
        let next = lock(&self.verifier.planned)
            .iter()
            .map(|(lun, it)| {
                (
                    it.postponed.as_ref().map_or(it.due, |(time, _)| *time),
                    *lun,
                )
            })
            .filter(|(time, lun)| {
                *time <= Timestamp::now() && !busy.contains(lun) && is_whole(*lun)
            })
            .min();
        if let Some(volume) = next.and_then(|(_, lun)| self.pool.volume_at(lun)) {
            volume.begins_verification();
            self.begin_scheduled(volume);
        }
    }

    fn begin_scheduled(&self, volume: Arc<Volume<Disk>>) {
        let options = VerifyOptions {
            repair: true,
            believe: None,
            by: serde_json::json!(operator()),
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
            .filter(|run| run.is_scheduled() && !has_schedule(run))
        {
            run.job.cancel();
        }
        for (run, ending) in verifier.take_ended() {
            let is_cancelled = matches!(&ending, Some(Ok(verified)) if verified.stopped == Some(Stopped::Cancelled));
            let found = self.conclude_verification(&run, ending);
            if !run.is_scheduled() {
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
            self.health_may_have_changed();
        }
    }

    /// A scheduled run verifies the volume, then its snapshot store, and then stores the time. `part` is what has ended.
    fn continue_schedule(
        &self,
        part: &Arc<Volume<Disk>>,
        found: Result<api::model::Verified, Failure>,
    ) -> Result<(), Failure> {
        let Some(volume) = self.pool.volume_at(part.lun()) else {
            return Ok(());
        };
        let no_checksums = match found {
            Ok(found) if found.skipped_bytes > 0 => {
                return Err(Failure::refused(format!(
                    "a copy of {} is not complete",
                    found.volume
                )));
            }
            Ok(found) => found.no_checksums,
            // The store goes with the last snapshot.
            Err(_) if part.is_store() && self.pool.volume_with(part.uuid()).is_none() => None,
            Err(failure) => return Err(failure),
        };
        let name = volume.record().name.clone();
        if !part.is_store() {
            let mut without_checksums = lock(&self.verifier.without_checksums);
            match no_checksums {
                Some(reason) => {
                    tracing::warn!(volume = name, reason, "it was verified without checksums");
                    without_checksums.insert(volume.uuid(), reason)
                }
                None => without_checksums.remove(&volume.uuid()),
            };
            drop(without_checksums);
            if let Some(store) = self.pool.store_of(&volume, StoreKind::Snapshots) {
                self.begin_scheduled(store);
                return Ok(());
            }
        }
        let (_shared, pool) = (self.shared()?, Arc::clone(&self.pool));
        self.run(move || async move {
            pool.volume_verified(&name, Timestamp::now().as_millisecond())
                .await
        })?
        .map_err(|error| explain(&error))
    }

    /// The verifications that fail, are overdue, or could not store checksums.
    pub(super) fn verification_findings(&self, now: Timestamp) -> Vec<Finding> {
        let planned = lock(&self.verifier.planned);
        let finding = |(lun, planned): (&u16, &Planned)| {
            let record = self.pool.volume_at(*lun)?.record();
            let name = record.verify.as_ref().map(|_| &record.name)?;
            let what = match (
                &planned.postponed,
                lock(&self.verifier.without_checksums).get(&record.uuid),
            ) {
                (Some((_, Some(reason))), _) => {
                    format!("the scheduled verification of volume {name} fails: {reason}")
                }
                _ if now > planned.due + planned.period.max(OVERDUE) => format!(
                    "the verification of volume {name} that was due at {:.0} has not ended",
                    planned.due
                ),
                (_, Some(reason)) => {
                    format!("volume {name} has no checksums until its next verification: {reason}")
                }
                _ => return None,
            };
            Some(Finding::new("verify", name, Level::Warning, what).advise(format!("remove the cause, and the daemon tries again within 10 minutes; or run 'ringfence volume set {name} --verify-every never'")))
        };
        planned.iter().filter_map(finding).collect()
    }
}
