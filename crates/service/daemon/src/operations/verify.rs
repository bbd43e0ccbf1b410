//! `volume verify`, and the verifications that run without a command.

pub(super) mod pool_schedule;
mod schedule;
mod whole_pool;

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};

use api::events::{Event, Operator};
use api::failure::{Failure, FailureKind};
use api::model::{NotVerified, Verified, VerifiedAll};
use api::protocol::Sink;
use daemon_process::timer::{Task, Timer};
use disks::disk::Disk;
use jiff::Timestamp;
use monitoring::health::Differences;
use volume_manager::config::PoolVerifyRecord;
use volume_manager::job_engine::{Job, Settings, Stopped};
use volume_manager::pool::jobs::{self, Verification, VerifyOptions};
use volume_manager::pool::{PoolError, thin, verify_schedule};
use volume_manager::{Pool, Volume, VolumeRecord};

use self::pool_schedule::PoolSchedule;
use self::schedule::Verifier;
use self::whole_pool::WholePool;
use super::checksums::ChecksumOps;
use super::{Operations, progress};
use crate::audit::Audit;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::threads::Threads;

/// How many differences of each volume are listed when all volumes are verified.
const LISTED_OF_EACH: usize = 10;

/// How a verification has ended. `None` if its task was dropped.
pub(super) type Ending = Option<Result<jobs::Verified, PoolError>>;

/// A verification that runs on the background reactor.
pub(super) struct Run {
    pub(super) volume: Arc<Volume<Disk>>,
    pub(super) job: Job,
    pub(super) options: VerifyOptions,
    /// Whether the verification of a thin volume skips the slabs that hold its data. That is used when the caller verifies each
    /// slab separately.
    skips_slabs: bool,
    pub(super) result: Receiver<Result<jobs::Verified, PoolError>>,
}

impl Run {
    /// Returns who started the verification. An unknown kind of operator, stored by a later version, counts as a schedule.
    pub(super) fn operator(&self) -> Operator {
        serde_json::from_value(self.options.by.clone()).unwrap_or_else(|_| schedule::operator())
    }

    pub(super) fn is_scheduled(&self) -> bool {
        matches!(self.operator(), Operator::Schedule { .. })
    }

    /// Whether the pool's schedule has started it.
    pub(super) fn is_of_pool(&self) -> bool {
        self.operator() == pool_schedule::operator()
    }
}

api::handles! { Operations (self, operator, sink):
    VolumeVerify { name, repair, believe } => self.verification.volume_verify(&name, repair, believe, operator, sink),
    VolumeVerifyStart { name, repair, believe } => self.verification.volume_verify_start(&name, repair, believe, operator),
    VolumeVerifyAll { repair } => self.verification.volume_verify_all(repair, operator, sink),
}

/// Compares the copies of volumes, on request and on schedule.
pub(crate) struct VerifyOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    timer: Timer,
    checksums: Arc<ChecksumOps>,

    /// The volumes whose copies were found to differ.
    differences: Mutex<Differences>,
    verifier: Verifier,
    pool_schedule: PoolSchedule,
    whole_pool: WholePool,
}

impl VerifyOps {
    pub(super) fn new(context: &Context, checksums: &Arc<ChecksumOps>) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            checksums: Arc::clone(checksums),
            differences: Differences::load(&context.state).into(),
            verifier: Default::default(),
            pool_schedule: Default::default(),
            whole_pool: Default::default(),
        })
    }

    /// Makes the verification task reload the pool's schedule on its next run.
    pub(super) fn plan_again(&self) {
        self.pool_schedule.plan_again();
    }

    fn volume_verify(
        &self,
        name: &str,
        repair: bool,
        believe: Option<String>,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Verified, Failure> {
        let volume = lookup::volume_or_store(&self.pool, name)?;
        let believe = self.device_to_believe(&volume, repair, believe)?;
        self.verify_and_wait(volume, (repair, believe), false, operator, sink)?
    }

    fn volume_verify_start(
        &self,
        name: &str,
        repair: bool,
        believe: Option<String>,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let volume = lookup::volume_or_store(&self.pool, name)?;
        volume
            .check_served()
            .map_err(|error| explain(&error.into()))?;
        let believe = self.device_to_believe(&volume, repair, believe)?;
        self.verifier.leave(self.resume_or_begin(
            volume,
            (repair, believe),
            false,
            Settings::default(),
            operator,
        ));
        Ok(())
    }

    fn device_to_believe(
        &self,
        volume: &Volume<Disk>,
        repair: bool,
        believe: Option<String>,
    ) -> Result<Option<uuid::Uuid>, Failure> {
        if believe.is_some() && !repair {
            return Err(Failure::usage(
                "a device can be named as the trusted copy only for a repair",
            )
            .advise("request a repair as well"));
        }
        let record = volume.record();
        let name = &record.name;
        if let Some(replica) = record.replica.as_ref().filter(|_| believe.is_some()) {
            return Err(Failure::refused(format!("volume {name} is a replica, and damage that it accepts would never be sent again"))
                .advise(format!("run 'ringfence replica sync GROUP' at site {}. If that site is lost, promote this one first", replica.site)));
        }
        Ok(match believe {
            Some(device) => {
                let (pool, name) = (Arc::clone(&self.pool), name.to_owned());
                let found = self.threads.run(move || async move {
                    jobs::device_to_believe(&pool, &name, &device).await
                })?;
                Some(found.map_err(|error| explain(&error))?)
            }
            None => None,
        })
    }

    /// Verifies every volume. One that cannot be compared does not stop the others.
    fn volume_verify_all(
        &self,
        repair: bool,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<VerifiedAll, Failure> {
        let mut all = VerifiedAll {
            volumes: Vec::new(),
            not_verified: Vec::new(),
        };
        for listed in self.pool.volumes_and_stores() {
            if sink.is_gone() {
                return Err(Failure::failed("the client is no longer waiting"));
            }
            // Look the volume up again. This loop can take hours, and volumes may be renamed or deleted meanwhile.
            let now = || self.pool.volume_with(listed.uuid());
            // A clone that is not filled yet is not skipped here. Its verification fails below, and it is listed in
            // `not_verified`.
            let Some(volume) = now() else { continue };
            let name = volume.record().name.clone();
            // Skip the slabs of a thin volume. Volumes share them, so this loop verifies each slab separately.
            match self.verify_and_wait(volume, (repair, None), true, operator, sink)? {
                Ok(mut found) => {
                    found.mismatches.truncate(LISTED_OF_EACH);
                    found.damaged.truncate(LISTED_OF_EACH);
                    all.volumes.push(found);
                }
                Err(_) if now().is_none() => {}
                Err(failure) if failure.kind == FailureKind::Unreachable => return Err(failure),
                Err(failure) => all.not_verified.push(NotVerified {
                    volume: name,
                    reason: failure.message,
                }),
            }
        }
        Ok(all)
    }

    /// Returns a running verification of `volume` with the same options that no command waits for, such as one that was resumed
    /// after a restart. If there is none, starts a new verification.
    fn resume_or_begin(
        &self,
        volume: Arc<Volume<Disk>>,
        (repair, believe): (bool, Option<uuid::Uuid>),
        skips_slabs: bool,
        settings: Settings,
        operator: &Operator,
    ) -> Run {
        self.resume_verifications(&volume);
        let resumed = self.verifier.take(|run| {
            let is_same = run.job.volume() == volume.uuid()
                && (run.options.repair, run.options.believe) == (repair, believe);
            let is_own = match operator {
                Operator::Schedule { .. } => run.operator() == *operator,
                _ => !run.is_scheduled(),
            };
            is_same && is_own && run.job.check().is_ok()
        });
        resumed.unwrap_or_else(|| {
            let options = VerifyOptions {
                repair,
                believe,
                by: serde_json::json!(operator),
            };
            let mut verification = Verification::begin(&self.pool, volume, options);
            verification.job.configure(|it| *it = settings);
            if skips_slabs {
                verification = verification.without_slabs();
            }
            Run {
                skips_slabs,
                ..self.spawn_verification(verification)
            }
        })
    }

    /// Runs a verification and waits for it. The outer error means that the client has left, which cancels the job. The inner
    /// error means that the verification failed.
    fn verify_and_wait(
        &self,
        volume: Arc<Volume<Disk>>,
        (repair, believe): (bool, Option<uuid::Uuid>),
        skips_slabs: bool,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Result<Verified, Failure>, Failure> {
        let run = self.resume_or_begin(
            volume,
            (repair, believe),
            skips_slabs,
            Settings::default(),
            operator,
        );
        let name = run.volume.record().name.clone();
        let ending = progress::wait_for_job(&run.result, sink, &name, || Some(run.job.clone()));
        let ending = ending.inspect_err(|_| run.job.cancel())?;
        Ok(self.conclude_verification(&run, ending))
    }

    pub(super) fn spawn_verification(&self, verification: Verification<Disk>) -> Run {
        let (report, result) = channel();
        let run = Run {
            volume: Arc::clone(&verification.volume),
            job: verification.job.clone(),
            options: verification.options().clone(),
            skips_slabs: false,
            result,
        };
        let pool = Arc::clone(&self.pool);
        drop(self.threads.background.spawn(move || async move {
            // Sending fails if the command that started the verification no longer waits. That is harmless.
            let _ = report.send(verification.run(&pool).await);
        }));
        run
    }

    /// Stores the time of a complete verification, and how many bytes it repaired.
    fn note_time(&self, run: &Run, repaired_bytes: u64) -> Result<(), Failure> {
        let Some(part) = self.pool.volume_with(run.volume.uuid()) else {
            return Ok(());
        };
        let record = part.record();
        // If the slabs were skipped, store no time for the thin volume. Each slab records its own time and repairs.
        let is_in_slabs = run.skips_slabs && !thin::slabs_read_by(&self.pool, &record).is_empty();
        if !is_comparable(&record)
            || lacks_copy(&record)
            || (is_in_slabs && record.pool_verify.repaired_bytes == 0)
        {
            return Ok(());
        }
        let now_ms = (!is_in_slabs).then(|| Timestamp::now().as_millisecond());
        let change = move |it: &mut PoolVerifyRecord| {
            it.verified_ms = now_ms.or(it.verified_ms);
            it.repaired_bytes = repaired_bytes;
        };
        let (_shared, pool) = (self.locks.shared()?, Arc::clone(&self.pool));
        self.threads
            .run(
                move || async move { verify_schedule::change_schedule(&pool, &part, change).await },
            )?
            .map_err(|error| explain(&error))
    }

    /// Reports the result of a verification to health and to the event log, and returns it.
    pub(super) fn conclude_verification(
        &self,
        run: &Run,
        ending: Ending,
    ) -> Result<Verified, Failure> {
        let name = run.volume.record().name.clone();
        let verified = ending.transpose().map_err(|error| explain(&error))?;
        let verified = match verified {
            Some(verified) if verified.stopped.is_none() => verified,
            Some(verified) if verified.stopped == Some(Stopped::Cancelled) => {
                return Err(Failure::failed(format!(
                    "the verification of volume {name} was cancelled"
                )));
            }
            _ => {
                lookup::volume_or_store(&self.pool, &name)?;
                let message = format!(
                    "the verification of volume {name} was interrupted, because the daemon is stopping"
                );
                return Err(Failure::new(FailureKind::Unreachable, message)
                    .advise("repeat the command when a server is active; it continues from the last stored position"));
            }
        };
        let (gap, has_lost_copy) = (verified.gap(), verified.has_lost_copy);
        let found = Verified {
            volume: name.clone(),
            checked_bytes: verified.checked_bytes,
            skipped_bytes: verified.skipped_bytes,
            mismatched_bytes: verified.mismatched_bytes,
            repaired_bytes: verified.repaired_bytes,
            undecided_bytes: verified.undecided_bytes,
            mismatches: verified.mismatches,
            damaged: verified.damaged,
            no_checksums: None,
            keys_repaired: verified.keys.iter().filter(|key| key.repaired).count(),
            keys_stale: verified
                .keys
                .into_iter()
                .map(|it| match it.device_name.as_str() {
                    "" => format!("a missing device ({})", it.problem),
                    name => format!("{name} ({})", it.problem),
                })
                .collect(),
        };
        if gap.is_none()
            && let Err(failure) = self.note_time(run, found.repaired_bytes)
        {
            tracing::warn!(volume = name, %failure, "the time of its verification is not stored");
        }
        self.note_differences(&run.volume, &found);
        self.timer.wake(Task::Health);
        // `gap` is set if a part of the volume was not compared. If such a run found no difference, log no `VolumeVerified`
        // event, because it would suggest that the skipped part is good too. The event log has the job's failure instead.
        if gap.is_none() || found.mismatched_bytes > 0 {
            self.audit.log().record(Event::VolumeVerified {
                volume: name.clone(),
                mismatched_bytes: found.mismatched_bytes,
                repaired_bytes: found.repaired_bytes,
                by: run.operator(),
            });
        }
        // If a copy was lost during the verification, and no difference was found, return an error that says that the run is
        // incomplete. Otherwise return the result. If that lists differences, they make the command fail too.
        match gap.filter(|_| has_lost_copy && found.is_clean()) {
            Some(gap) => Err(Failure::failed(format!(
                "the verification of volume {name} is incomplete: {gap}"
            ))
            .advise(format!(
                "verify it again when '{}' shows two complete copies",
                advice::command!("volume show {}", name)
            ))),
            None => Ok(found),
        }
    }
}

/// Whether a volume can be verified: it has a second copy or checksums, and is not a view.
fn is_comparable(record: &VolumeRecord) -> bool {
    (record.plexes.len() > 1 || record.checksums.is_some()) && !record.is_view()
}

/// Whether one of the volume's copies is detached. `skipped_bytes` does not show this for a volume with checksums, because a
/// verification then checks the remaining copies against the checksums.
fn lacks_copy(record: &VolumeRecord) -> bool {
    record.plexes.iter().any(|plex| !plex.is_attached())
}

/// When all data of a volume was last verified. A thin volume may have been verified as a whole, or slab by slab.
pub(super) fn last_verified(pool: &Pool<Disk>, record: &VolumeRecord) -> Option<Timestamp> {
    // Take the latest of three times. Older versions did not store `verified_ms`, but only the last runs of the pool's schedule
    // and of the volume's own schedule.
    let last_ms = |it: &VolumeRecord| {
        let of_own_schedule = it.verify.as_ref().and_then(|verify| verify.last_ms);
        it.pool_verify
            .verified_ms
            .max(it.pool_verify.last_ms)
            .max(of_own_schedule)
    };
    let slabs = thin::slabs_read_by(pool, record);
    let of_slabs = slabs.iter().map(|slab| last_ms(&slab.record())).min();
    Timestamp::from_millisecond(last_ms(record).max(of_slabs.flatten())?).ok()
}
