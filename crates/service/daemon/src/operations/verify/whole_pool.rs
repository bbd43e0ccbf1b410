//! `pool verify`: one job that verifies all volumes, stores and slabs, one after the other in the order of their UUIDs. Each of
//! them is a *part* of the job. A record in the pool's configuration stores the last finished part and the results so far.

use std::sync::mpsc::TryRecvError;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::events::{Event, Operator, ServiceEvent};
use api::failure::{Failure, FailureKind};
use api::model::{Job, JobKind, JobStatus, PoolVerification, VerificationRun, Verified};
use api::protocol::JobAction;
use daemon_process::timer::Task;
use disks::disk::Disk;
use futures_lite::future::block_on;
use jiff::Timestamp;
use monitoring::job_rates::eta_s;
use uuid::Uuid;
use volume_manager::Volume;
use volume_manager::config::{PoolVerificationRecord, StoredJob};
use volume_manager::job_engine::Settings;

use super::schedule::LOOK;
use super::{Run, VerifyOps, is_comparable, lacks_copy, last_verified};
use crate::explain::explain;
use crate::operations::{Operations, lock};

/// The shortest interval at which `pool verify` checks whether its current volume, store or slab is done. It is short, because
/// most of those are small in a large pool.
const FIRST_LOOK: Duration = Duration::from_millis(10);

api::handles! { Operations (self, operator, sink):
    PoolVerifyShow {} => Ok(self.verification.describe_pool()),
    PoolVerifyStart { rate_bytes_per_second } => self.verification.start_whole_pool(rate_bytes_per_second, operator),
}

/// The state of `pool verify` that is kept only in memory.
#[derive(Default)]
pub(super) struct WholePool {
    /// The part that is being verified. This lock is also held while the job's record is read and changed.
    part: Mutex<Option<Part>>,
    /// A copy of the job's status for job lists, so that they never wait for a commit.
    shown: Mutex<Option<Shown>>,
}

/// The volume, store or slab that is being verified.
struct Part {
    run: Run,
    begun: Instant,
    /// The result of the part, kept here until it is stored in the job's record.
    found: Option<Result<Verified, Failure>>,
}

struct Shown {
    /// The status of the whole `pool verify` job at the time when its current part (a volume, store or slab) began.
    job: Job,
    /// The ID of the part's job.
    part: String,
    part_bytes: u64,
    /// How much of the part was done when it was last listed.
    part_done_bytes: u64,
}

/// Returns how many bytes a volume, store or slab contributes to the total size of the `pool verify` job.
fn work_bytes(part: &Volume<Disk>) -> u64 {
    let record = part.record();
    match is_comparable(&record) {
        true => record.own_data_bytes(),
        false => 0,
    }
}

/// Adds the result of verifying `part`, which is a volume, store or slab, to the stored totals of `pool verify`.
fn add(
    record: &mut PoolVerificationRecord,
    part: &Volume<Disk>,
    found: &Result<Verified, Failure>,
) {
    let problem = match found {
        Ok(found) => {
            record.checked_bytes += found.checked_bytes;
            record.repaired_bytes += found.repaired_bytes;
            if found.mismatched_bytes > found.repaired_bytes || !found.damaged.is_empty() {
                "damage or a difference remains"
            } else if found.skipped_bytes > 0 || lacks_copy(&part.record()) {
                "a copy is detached or out of date"
            } else if !found.is_clean() {
                "a copy of the keys is missing or out of date"
            } else {
                return;
            }
        }
        Err(failure) => failure.message.as_str(),
    };
    let part = part.record();
    let name = if part.is_slab() {
        "thin volumes"
    } else {
        part.name.as_str()
    };
    record.problems += 1;
    record
        .first_problem
        .get_or_insert_with(|| format!("{name}: {problem}"));
}

impl VerifyOps {
    fn describe_pool(&self) -> PoolVerification {
        let records = self.pool.volumes().into_iter().map(|it| it.record());
        let times = Vec::from_iter(
            records
                .filter(|it| is_comparable(it))
                .map(|it| last_verified(&self.pool, &it)),
        );
        let parts = self.pool.volumes_and_stores();
        PoolVerification {
            volumes: times.len(),
            never_verified: times.iter().filter(|it| it.is_none()).count(),
            oldest: times.into_iter().flatten().min(),
            repaired_bytes: parts
                .iter()
                .map(|it| it.record().pool_verify.repaired_bytes)
                .sum(),
            run: self.last_run(),
        }
    }

    /// The running or the last verification of the whole pool.
    pub(in crate::operations) fn last_run(&self) -> Option<VerificationRun> {
        // `advance` holds this lock while it stores the end of the job and logs its event. Take the lock, so that a caller never
        // sees the end before the event is logged.
        let _part = lock(&self.whole_pool.part);
        let record = block_on(self.pool.verification())?;
        Some(VerificationRun {
            ended: record
                .ended_ms
                .map(|ms| Timestamp::from_millisecond(ms).unwrap_or_default()),
            cancelled: record.cancelled,
            checked_bytes: record.checked_bytes,
            repaired_bytes: record.repaired_bytes,
            problem: record.first_problem.map(|first| match record.problems {
                0 | 1 => first,
                count => format!("{first} (and {} more)", count - 1),
            }),
        })
    }

    fn running_record(&self) -> Option<PoolVerificationRecord> {
        block_on(self.pool.verification()).filter(|it| it.ended_ms.is_none())
    }

    fn store_record(&self, record: &PoolVerificationRecord) -> Result<(), Failure> {
        let (pool, record) = (Arc::clone(&self.pool), record.clone());
        self.threads
            .run(move || async move { pool.store_verification(record).await })?
            .map_err(|error| explain(&error))
    }

    fn log_request(&self, action: &str, operator: &Operator) {
        let (action, by) = (action.to_owned(), operator.clone());
        self.audit
            .log()
            .record(Event::Service(ServiceEvent::PoolVerifyRequested {
                action,
                by,
            }));
    }

    fn start_whole_pool(&self, rate: Option<u64>, operator: &Operator) -> Result<Job, Failure> {
        if rate == Some(0) {
            return Err(Failure::usage("the rate must be more than 0"));
        }
        let _shared = self.locks.shared()?;
        let mut part = lock(&self.whole_pool.part);
        let running = self.running_record();
        let is_new = running.is_none();
        let mut record = running.unwrap_or_else(|| PoolVerificationRecord {
            job: StoredJob::new(Uuid::new_v4()),
            ..Default::default()
        });
        record.job.rate_bytes_per_second = rate.or(record.job.rate_bytes_per_second);
        self.store_record(&record)?;
        if is_new {
            self.drop_part(&mut part);
            self.log_request("started", operator);
        }
        self.advance(&mut part)?;
        self.timer.wake(Task::Verification);
        // If the pool has no volumes, the job has already ended.
        let job = self.whole_pool_job(&mut Vec::new());
        Ok(job.unwrap_or_else(|| Job::combined(JobKind::Verify, Job::POOL, 0, 0)))
    }

    /// Pauses, resumes, limits or cancels the job.
    pub(in crate::operations) fn control_whole_pool(
        &self,
        action: JobAction,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let _shared = self.locks.shared()?;
        let mut part = lock(&self.whole_pool.part);
        let mut record = self
            .running_record()
            .ok_or_else(|| Failure::not_found("the verification of the pool has ended"))?;
        let done = match action {
            JobAction::Pause => {
                record.job.paused = true;
                Some("paused")
            }
            JobAction::Resume => {
                record.job.paused = false;
                Some("resumed")
            }
            JobAction::Cancel => {
                record.cancelled = true;
                record.ended_ms = Some(Timestamp::now().as_millisecond());
                Some("cancelled")
            }
            JobAction::Rate(rate) => {
                record.job.rate_bytes_per_second = rate;
                None
            }
        };
        self.store_record(&record)?;
        if let Some(done) = done {
            self.log_request(done, operator);
        }
        self.advance(&mut part)
    }

    /// Advances the job according to its stored record. Returns the time until this should be called again.
    pub(in crate::operations) fn advance_whole_pool(&self) -> Duration {
        let mut part = lock(&self.whole_pool.part);
        let failure = self.advance(&mut part).err();
        if let Some(shown) = lock(&self.whole_pool.shown).as_mut() {
            shown.job.reason = failure.map(|it| it.message);
        }
        part.as_ref()
            .map_or(LOOK, |it| (it.begun.elapsed() / 4).clamp(FIRST_LOOK, LOOK))
    }

    fn drop_part(&self, part: &mut Option<Part>) {
        if let Some(part) = part.take() {
            part.run.job.cancel();
        }
        *lock(&self.whole_pool.shown) = None;
    }

    fn advance(&self, current: &mut Option<Part>) -> Result<(), Failure> {
        let Some(mut record) = self.running_record() else {
            self.drop_part(current);
            return Ok(());
        };
        // Do not advance during an import or an export of the pool, because the list of volumes is incomplete then.
        let _shared = self.locks.shared()?;
        if let Some(part) = current.as_mut()
            && self.finish_part(part, &mut record)?
        {
            *current = None;
        }
        let (paused, rate) = (record.job.paused, record.job.rate_bytes_per_second);
        if current.is_none() {
            *current = self.begin_part(record.done, Settings { paused, rate });
        }
        let Some(part) = current.as_ref() else {
            record.ended_ms = Some(Timestamp::now().as_millisecond());
            self.store_record(&record)?;
            self.audit
                .log()
                .record(Event::Service(ServiceEvent::PoolVerified {
                    repaired_bytes: record.repaired_bytes,
                    problems: record.problems,
                }));
            *lock(&self.whole_pool.shown) = None;
            return Ok(());
        };
        part.run.job.configure(|it| *it = Settings { paused, rate });
        if let Some(shown) = lock(&self.whole_pool.shown).as_mut() {
            shown.job.state = if paused {
                JobStatus::Paused
            } else {
                JobStatus::Running
            };
            shown.job.limit_bytes_per_second = rate;
        }
        Ok(())
    }

    /// Stores the result of the volume, store or slab that `pool verify` is working on, if its verification has ended. Returns
    /// whether the next one may begin.
    fn finish_part(
        &self,
        part: &mut Part,
        record: &mut PoolVerificationRecord,
    ) -> Result<bool, Failure> {
        if part.found.is_none() {
            part.found = match part.run.result.try_recv() {
                Err(TryRecvError::Empty) => None,
                ending => Some(self.conclude_verification(&part.run, ending.ok())),
            };
        }
        let Some(found) = part.found.as_ref() else {
            return Ok(false);
        };
        let uuid = part.run.volume.uuid();
        // An interrupted part is not recorded as done, so it is verified again.
        let is_interrupted = matches!(found, Err(it) if it.kind == FailureKind::Unreachable);
        // Add the result only if `record.done` is still below this part's UUID, so that no part is counted twice. An earlier call
        // may have stored the result although its commit returned an error.
        if !is_interrupted && record.done < Some(uuid) && self.pool.volume_with(uuid).is_some() {
            add(record, &part.run.volume, found);
            record.done = Some(uuid);
            self.store_record(record)?;
        }
        // Do not begin the next volume, store or slab while the job is paused. A pause stops only the reading of data, so a
        // verification that reads nothing would complete despite the pause.
        Ok(!record.job.paused)
    }

    /// Starts to verify the volume, store or slab with the next UUID after `done`. Returns `None` if there is none.
    fn begin_part(&self, done: Option<Uuid>, settings: Settings) -> Option<Part> {
        let all = self.pool.volumes_and_stores();
        let left = || all.iter().filter(|it| Some(it.uuid()) > done);
        let next = left().min_by_key(|it| it.uuid())?;
        let total_bytes: u64 = all.iter().map(|it| work_bytes(it)).sum();
        let left_bytes: u64 = left().map(|it| work_bytes(it)).sum();
        let by = Operator::Schedule {
            schedule: "pool-verify".to_owned(),
        };
        let run = self.resume_or_begin(Arc::clone(next), (true, None), true, settings, &by);
        *lock(&self.whole_pool.shown) = Some(Shown {
            job: Job::combined(
                JobKind::Verify,
                Job::POOL,
                total_bytes.saturating_sub(left_bytes),
                total_bytes,
            ),
            part: run.job.id().to_string(),
            part_bytes: work_bytes(next),
            part_done_bytes: 0,
        });
        Some(Part {
            run,
            begun: Instant::now(),
            found: None,
        })
    }

    /// Returns the pool's verification job, if it is running. Removes the job of its current part from `jobs`.
    pub(in crate::operations) fn whole_pool_job(&self, jobs: &mut Vec<Job>) -> Option<Job> {
        let mut shown = lock(&self.whole_pool.shown);
        let shown = shown.as_mut()?;
        let mut job = shown.job.clone();
        if let Some(position) = jobs.iter().position(|it| it.id == shown.part) {
            let part = jobs.remove(position);
            shown.part_done_bytes = part
                .done_bytes
                .clamp(shown.part_done_bytes, shown.part_bytes);
            job.rate_bytes_per_second = part.rate_bytes_per_second;
            if job.state == JobStatus::Running {
                (job.state, job.reason, job.waits_for) = (part.state, part.reason, part.waits_for);
            }
        } else if job.reason.is_some() {
            job.state = JobStatus::Stalled;
        }
        job.done_bytes += shown.part_done_bytes;
        job.percent = Job::percent(job.done_bytes, job.total_bytes).min(99);
        job.eta_s = eta_s(
            job.total_bytes.saturating_sub(job.done_bytes),
            job.rate_bytes_per_second,
        );
        Some(job)
    }
}
