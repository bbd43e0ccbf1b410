//! `volume verify`, and the verifications that run without a command.

pub(super) mod pool_schedule;
mod schedule;

use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};

use api::events::{Event, Operator};
use api::failure::{Failure, FailureKind};
use api::model::{NotVerified, Verified, VerifiedAll};
use api::protocol::Sink;
use daemon_process::timer::{Task, Timer};
use disks::disk::Disk;
use monitoring::health::Differences;
use volume_manager::job_engine::{Job, Stopped};
use volume_manager::pool::PoolError;
use volume_manager::pool::jobs::{self, Verification, VerifyOptions};
use volume_manager::{Pool, Volume};

use self::pool_schedule::PoolSchedule;
use self::schedule::Verifier;
use super::checksums::ChecksumOps;
use super::{Operations, progress};
use crate::audit::Audit;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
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
    pub(super) result: Receiver<Result<jobs::Verified, PoolError>>,
}

impl Run {
    /// Who started it. That is a schedule if a later version has stored an unknown kind of operator.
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
}

impl VerifyOps {
    pub(super) fn new(
        pool: &Arc<Pool<Disk>>,
        threads: &Threads,
        locks: &Arc<ChangeLocks>,
        audit: &Arc<Audit>,
        timer: &Timer,
        state: &Path,
        checksums: &Arc<ChecksumOps>,
    ) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(pool),
            threads: threads.clone(),
            locks: Arc::clone(locks),
            audit: Arc::clone(audit),
            timer: timer.clone(),
            checksums: Arc::clone(checksums),
            differences: Differences::load(state).into(),
            verifier: Default::default(),
            pool_schedule: Default::default(),
        })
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
        if believe.is_some() && !repair {
            return Err(Failure::usage(
                "a device can be named as the trusted copy only for a repair",
            )
            .advise("request a repair as well"));
        }
        let believe = match believe {
            Some(device) => {
                let (pool, name) = (Arc::clone(&self.pool), name.to_owned());
                let found = self.threads.run(move || async move {
                    pool.jobs().device_to_believe(&name, &device).await
                })?;
                Some(found.map_err(|error| explain(&error))?)
            }
            None => None,
        };
        self.verify_and_wait(volume, (repair, believe), false, operator, sink)?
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
            // It may take hours: volumes are renamed and deleted meanwhile.
            let now = || self.pool.volume_with(listed.uuid());
            // A clone cannot be compared until it is filled, and is reported as not verified.
            let Some(volume) = now() else { continue };
            let name = volume.record().name.clone();
            // Thin volumes share their slabs, and each slab has its own turn.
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

    /// Takes over the same command's verification if a restart has interrupted it, or else begins one. The outer error says that
    /// the client has gone, which cancels the job. The inner one is the volume's.
    fn verify_and_wait(
        &self,
        volume: Arc<Volume<Disk>>,
        (repair, believe): (bool, Option<uuid::Uuid>),
        skips_slabs: bool,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Result<Verified, Failure>, Failure> {
        self.resume_verifications(&volume);
        let resumed = self.verifier.take(|run| {
            let is_same = run.job.volume() == volume.uuid()
                && (run.options.repair, run.options.believe) == (repair, believe);
            is_same && !run.is_scheduled() && run.job.check().is_ok()
        });
        let run = resumed.unwrap_or_else(|| {
            let options = VerifyOptions {
                repair,
                believe,
                by: serde_json::json!(operator),
            };
            let verification = Verification::begin(&self.pool, volume, options);
            self.spawn_verification(if skips_slabs {
                verification.without_slabs()
            } else {
                verification
            })
        });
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
            result,
        };
        let pool = Arc::clone(&self.pool);
        drop(self.threads.background.spawn(move || async move {
            // The command may have gone.
            let _ = report.send(verification.run(&pool).await);
        }));
        run
    }

    /// Gives the result of a verification to health and to the event log.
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
                .map(|difference| format!("{} ({})", difference.device_name, difference.problem))
                .collect(),
        };
        self.note_differences(&run.volume, &found);
        self.timer.wake(Task::Health);
        // The event would say "no difference" of the skipped part too. The job's failure is in the log instead.
        if gap.is_none() || found.mismatched_bytes > 0 {
            self.audit.log().record(Event::VolumeVerified {
                volume: name.clone(),
                mismatched_bytes: found.mismatched_bytes,
                repaired_bytes: found.repaired_bytes,
                by: run.operator(),
            });
        }
        // A result with a remaining difference is returned, because it fails the command too and lists the difference.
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
