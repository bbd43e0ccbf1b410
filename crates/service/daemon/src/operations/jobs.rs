//! Listing jobs, controlling them, and waiting for them.

mod combined;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use api::model::{Job, JobEnd, JobKind, JobOutcome, JobStatus, Progress, Volume};
use api::protocol::{Frame, JobAction, JobChoice, JobLimit, JobName, JobScope, Sink};
use disks::disk::Disk;
use futures_lite::future::block_on;
use monitoring::combined_jobs::CombinedJobs;
use monitoring::job_endings::Endings;
use monitoring::job_history::finished_jobs;
use monitoring::job_rates::{Rates, eta_s};
use uuid::Uuid;
use volume_manager::Pool;
use volume_manager::config::StoreKind;
use volume_manager::pool::jobs::{self, DEFAULT_LIMIT, JobControl, JobInfo, JobState};

use super::verify::VerifyOps;
use super::{Operations, lock};
use crate::audit::Audit;
use crate::explain::explain;
use crate::lookup;
use crate::operations::context::Context;
use crate::threads::Threads;

/// The shortest and the longest interval for polling a job that a client waits for.
const FIRST_LOOK: Duration = Duration::from_millis(10);
const LOOK: Duration = Duration::from_millis(100);
/// How often a waiting client gets a progress report.
const TELL: Duration = Duration::from_millis(500);
/// How long a waiting client waits for the result of a job that is no longer in the job list. The result can come later, because
/// the end of a job is first committed, and then logged as an event.
const TOLD: Duration = Duration::from_secs(2);

api::handles! { Operations (self, operator, sink):
    JobList { show } => self.jobs.job_list(show),
    JobListCombined {} => Ok(self.jobs.list_combined()),
    JobShow { volume, job } => self.jobs.job_show(&volume, JobChoice(job.as_deref())),
    JobControl { volume, action, job } => self.jobs.job_control(&volume, JobChoice(job.as_deref()), action, operator, sink),
    JobEnded { volume, job } => self.jobs.job_ended(&volume, JobChoice(job.as_deref())).map(|end| vec![end]),
    JobLimitShow {} => Ok(limit_of(&self.pool)),
    JobLimitSet { limit } => self.locks.shared().and_then(|_pool| self.jobs.set_job_limit(limit, operator)),
    JobWait { jobs } => match &jobs[..] {
        [one] if combined::is_combined(&one.id) => self.jobs.wait_for_combined(one, sink).map(|end| vec![end]),
        all => self.jobs.job_wait(all, sink),
    },
}

/// Returns how many jobs the pool runs at a time.
pub(super) fn limit_of<D: block::BlockDevice>(pool: &volume_manager::Pool<D>) -> JobLimit {
    JobLimit {
        limit: u16::try_from(jobs::limit(pool)).unwrap_or(u16::MAX),
    }
}

/// Returns `limit`, or `None` if it is the default. The default is not stored, so that older versions can read a backup.
pub(super) fn chosen_limit(limit: u16) -> Option<u16> {
    (usize::from(limit) != DEFAULT_LIMIT).then_some(limit)
}

/// Lists and controls jobs, and measures their speed.
pub(crate) struct JobOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    audit: Arc<Audit>,
    endings: Arc<Endings>,
    verification: Arc<VerifyOps>,

    rates: Mutex<Rates>,
    combined: Mutex<CombinedJobs>,
}

impl JobOps {
    pub(super) fn new(context: &Context, verification: &Arc<VerifyOps>) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            audit: Arc::clone(&context.audit),
            endings: Arc::clone(&context.endings),
            rates: Default::default(),
            combined: Default::default(),
            verification: Arc::clone(verification),
        })
    }

    fn job_list(&self, show: Option<JobScope>) -> Result<Vec<Job>, Failure> {
        let infos = block_on(jobs::list(&self.pool));
        let Some(show) = show else {
            return Ok(self.describe_jobs(infos));
        };
        let mut jobs = self.with_rates(infos);
        if show == JobScope::All {
            jobs.extend(finished_jobs(self.audit.log()).map_err(|error| {
                Failure::failed(format!("the event log cannot be read: {error}"))
            })?);
        }
        Ok(jobs)
    }

    /// Describes jobs with their speed. Kinds of jobs that older clients do not know are left out.
    pub(super) fn describe_jobs(&self, infos: Vec<JobInfo>) -> Vec<Job> {
        let jobs = self.with_rates(infos).into_iter();
        jobs.filter(|job| job.job.is_basic())
            .map(Job::for_every_client)
            .collect()
    }

    fn with_rates(&self, infos: Vec<JobInfo>) -> Vec<Job> {
        let rates = lock(&self.rates);
        let jobs = infos.into_iter().map(|info| {
            let rate = rates.bytes_per_second(info.id);
            describe_exactly(info, rate)
        });
        jobs.collect()
    }

    /// Returns the running jobs that the descriptions in `volumes` do not already show in their field `job`.
    pub(super) fn jobs_beside(&self, volumes: &[Volume]) -> Vec<Job> {
        let shown = volumes.iter().filter_map(|it| Some(&it.job.as_ref()?.id));
        let shown: BTreeSet<&String> = shown.collect();
        let mut jobs = self.with_rates(block_on(jobs::known(&self.pool)));
        jobs.retain(|job| !shown.contains(&job.id));
        jobs
    }

    /// Describes the current job of a volume. If there is none, the result of the last job has been recorded by the time this
    /// returns.
    fn job_show(&self, volume: &str, choice: JobChoice<'_>) -> Result<Job, Failure> {
        if let Some(job) = self.find_combined(volume, choice) {
            return Ok(job);
        }
        self.job_of(volume, choice, false).or_else(|_| {
            // No job was found, but its result may not be recorded yet. The keeper removes a job from the volume's record and
            // records the job's result without yielding in between. So run an empty task on the keeper's thread: when that
            // returns, both steps are done.
            self.threads.run(|| async {})?;
            self.job_of(volume, choice, false)
        })
    }

    fn job_of(
        &self,
        volume: &str,
        choice: JobChoice<'_>,
        must_be_clear: bool,
    ) -> Result<Job, Failure> {
        let found = [self.volume_of_job(volume)?];
        let jobs = self.with_rates(block_on(jobs::of_volumes(&self.pool, &found)));
        choice
            .among(jobs, must_be_clear)?
            .ok_or_else(|| no_job(volume, choice))
    }

    fn job_control(
        &self,
        volume: &str,
        choice: JobChoice<'_>,
        action: JobAction,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Job, Failure> {
        if let Some(job) = self.find_combined(volume, choice) {
            return self.control_combined(job, action, operator, sink);
        }
        let id = self.job_of(volume, choice, true)?.id.parse();
        let id: Uuid = id.map_err(|_| no_job(volume, choice))?;
        let _acting = self.audit.acting(volume, operator);
        let control = match action {
            JobAction::Pause => JobControl::Pause,
            JobAction::Resume => JobControl::Resume,
            JobAction::Cancel => JobControl::Cancel,
            JobAction::Rate(rate) => JobControl::Rate(rate),
        };
        let (pool, name) = (Arc::clone(&self.pool), volume.to_owned());
        let (found, (report, result)) = (
            lookup::volume_or_store(&self.pool, volume)?,
            std::sync::mpsc::channel(),
        );
        drop(self.threads.background.spawn(move || async move {
            drop(report.send(jobs::control_of(&pool, &name, Some(id), control).await));
        }));
        // Cancelling can take long, because the pool first verifies the data that the job has copied. Report the progress of that
        // verification to the client. The cancellation continues if the client disconnects.
        let verification = || {
            jobs::verification_of(&self.pool, &found)
                .filter(|it| control == JobControl::Cancel && it.id() != id)
        };
        let info = super::progress::wait_for_job(&result, sink, volume, verification)
            .unwrap_or_else(|_| result.recv().ok())
            .ok_or_else(|| Failure::failed("the request did not finish"))?;
        let job = describe_exactly(info.map_err(|error| explain(&error))?, None);
        Ok(match control {
            // `job` describes the state before the cancellation, so correct it.
            JobControl::Cancel => Job {
                state: JobStatus::Cancelled,
                reason: None,
                waits_for: None,
                without_copy: Vec::new(),
                warnings: Vec::new(),
                ..job
            },
            _ => choice.shown(job),
        })
    }

    /// Sets how many jobs the pool runs at a time. The caller must hold the shared pool lock, which prevents an export.
    pub(super) fn set_job_limit(
        &self,
        limit: u16,
        operator: &Operator,
    ) -> Result<JobLimit, Failure> {
        JobLimit::check(limit)?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { jobs::set_limit(&pool, chosen_limit(limit)).await })?
            .map_err(|error| explain(&error))?;
        let by = operator.clone();
        self.audit
            .log()
            .record(Event::Service(ServiceEvent::JobLimitSet { limit, by }));
        Ok(JobLimit { limit })
    }

    /// Waits until each job in `names` has ended or stalled, and returns the results. The client gets progress reports meanwhile.
    /// If it disconnects, the jobs continue.
    pub(super) fn job_wait(
        &self,
        names: &[JobName],
        sink: &mut dyn Sink,
    ) -> Result<Vec<JobEnd>, Failure> {
        let mut last: Vec<Option<Job>> = vec![None; names.len()];
        let mut ends: Vec<Option<JobEnd>> = vec![None; names.len()];
        let mut gone: Vec<Option<Instant>> = vec![None; names.len()];
        let began = Instant::now();
        let mut tell = began;
        loop {
            // List the jobs on the keeper's thread. That fails when the daemon stops, which ends this wait.
            let (pool, looked_at) = (Arc::clone(&self.pool), Instant::now());
            let jobs = self.with_rates(
                self.threads
                    .run(move || async move { jobs::list(&pool).await })?,
            );
            let states = last.iter_mut().zip(&mut ends).zip(&mut gone);
            for (name, ((last, end), gone)) in names.iter().zip(states) {
                if end.is_some() {
                    continue;
                }
                match jobs.iter().find(|job| is(job, name)) {
                    Some(job) if job.state == JobStatus::Stalled => {
                        *end = Some(ended(job, JobOutcome::Stalled, job.reason.clone()));
                    }
                    Some(job) => {
                        *last = Some(job.clone());
                        *gone = None;
                    }
                    None => {
                        let since = gone.get_or_insert_with(Instant::now).elapsed();
                        *end = self.gone(name, last.as_ref(), since);
                    }
                }
            }
            if let Some(ends) = ends.iter().cloned().collect() {
                return Ok(ends);
            }
            if Instant::now() >= tell {
                tell = Instant::now() + TELL;
                for job in last.iter().flatten() {
                    let told = sink.send(&Frame::Progress(Progress::from(job)));
                    told.map_err(|error| {
                        Failure::failed(format!("the client is no longer waiting: {error}"))
                    })?;
                }
            }
            if sink.is_gone() {
                return Err(Failure::failed("the client is no longer waiting"));
            }
            // Sleep for 1% of the time waited so far, so that a short job is noticed quickly. Sleep at least ten times as long as
            // the poll took, so that polling a large pool takes little of the keeper's time.
            let rest = (began.elapsed() / 100).max(looked_at.elapsed() * 10);
            std::thread::sleep(rest.clamp(FIRST_LOOK, LOOK));
        }
    }

    /// Returns the result of a volume's last job. Fails if the job is still in progress.
    fn job_ended(&self, volume: &str, choice: JobChoice<'_>) -> Result<JobEnd, Failure> {
        if let Some(end) = self.last_combined_end(volume, choice)? {
            return Ok(end);
        }
        self.volume_of_job(volume)?;
        if self.job_of(volume, choice, false).is_ok() {
            return Err(Failure::wrong_state(format!(
                "the job of volume {volume} has not finished"
            ))
            .advise(format!(
                "wait for it with '{}'",
                advice::command!("job wait {}", volume)
            )));
        }
        let ended = self.endings.last_of(volume, choice);
        ended
            .map(JobEnd::from)
            .ok_or_else(|| no_job(volume, choice))
    }

    /// Returns the result of a job that left the list `since` ago, or `None` if the result is not known yet.
    fn gone(&self, name: &JobName, last: Option<&Job>, since: Duration) -> Option<JobEnd> {
        let id: Option<Uuid> = name.id.parse().ok();
        let volume = last.map_or(&name.volume, |last| &last.volume);
        if let Some(mut ended) = id.and_then(|id| self.endings.of(id)) {
            // `self.endings` does not keep the name of a volume that was deleted, so use the name that this request knows.
            if ended.volume.is_empty() {
                ended.volume.clone_from(volume);
            }
            return Some(JobEnd::from(ended));
        }
        let end = |outcome: JobOutcome, reason: Option<String>| {
            Some(JobEnd {
                volume: volume.clone(),
                job: last.map_or(JobKind::Unknown, |last| last.job),
                outcome,
                reason,
            })
        };
        let volumes = self.pool.volumes_and_stores();
        for volume in &volumes {
            let is_resync = Some(volume.uuid()) == id;
            let record = volume.record();
            let jobs = [
                record.job.as_ref().map(|job| job.uuid),
                record.thin_job().map(|job| job.uuid),
                record.filling().map(|origin| origin.uuid),
            ];
            if !is_resync && (id.is_none() || !jobs.contains(&id)) {
                continue;
            }
            return match volume.fault() {
                Some(fault) => end(
                    JobOutcome::Stalled,
                    Some(format!("the volume is not served: {fault}")),
                ),
                // A resync has the UUID of its volume as its ID. If the volume has no fault, the resync can have left the job
                // list only because nothing is left to copy.
                None if is_resync => end(JobOutcome::Done, None),
                None => None,
            };
        }
        if since < TOLD {
            return None;
        }
        let exists = |name: &str| volumes.iter().any(|other| other.record().name == name);
        // The job may have been moving a store or a slab. The pool deletes those as soon as no volume needs them. Nothing is left
        // to move then, so the job counts as done.
        let store_owner = StoreKind::in_name(volume).map(|(owner, _)| owner);
        let is_store = store_owner.is_some_and(exists) || StoreKind::slab_in_name(volume).is_some();
        if is_store && !exists(volume) {
            return end(JobOutcome::Done, None);
        }
        let reason = if exists(volume) {
            "the daemon no longer knows the result of the job"
        } else if lookup::device_infos(&self.pool, &self.threads)
            .is_ok_and(|devices| devices.is_empty())
        {
            "the pool was exported; the job continues where the pool is imported"
        } else {
            "the volume was deleted"
        };
        end(JobOutcome::Unknown, Some(reason.to_owned()))
    }

    /// Samples the progress of all jobs, from which their speed is computed.
    pub(super) fn measure(&self, now: Duration) {
        let pool = Arc::clone(&self.pool);
        let jobs = self
            .threads
            .run(move || async move { jobs::known(&pool).await });
        // This fails only when the daemon is stopping.
        let jobs = jobs.unwrap_or_default();
        let mut rates = lock(&self.rates);
        rates.retain(|id| jobs.iter().any(|job| job.id == id));
        for job in &jobs {
            rates.note(job.id, now, job.done_bytes);
        }
        drop(rates);
        self.combine(jobs);
    }
}

/// Whether `job` is the job that `name` refers to. Only the IDs are compared, because the job's volume may have been renamed.
fn is(job: &Job, name: &JobName) -> bool {
    job.id == name.id
}

fn ended(job: &Job, outcome: JobOutcome, reason: Option<String>) -> JobEnd {
    JobEnd {
        volume: job.volume.clone(),
        job: job.job,
        outcome,
        reason,
    }
}

fn no_job(volume: &str, choice: JobChoice<'_>) -> Failure {
    let named = choice.0.filter(|word| *word != JobChoice::ANY);
    let named = named.map_or(String::new(), |word| {
        format!(" '{}'", api::plain::plain(word))
    });
    Failure::not_found(format!("no job{named} is in progress on volume {volume}"))
        .advise("'ringfence job list' shows the jobs in progress")
}

/// Describes a job in a form that older clients can read too. `rate` is its speed in bytes per second.
pub(super) fn describe(info: JobInfo, rate: Option<u64>) -> Job {
    describe_exactly(info, rate).for_every_client()
}

fn describe_exactly(info: JobInfo, rate: Option<u64>) -> Job {
    let mut waits_for = None;
    let (state, reason, ranges) = match info.state {
        JobState::Queued { waits_for: what } => {
            waits_for = Some(what);
            (JobStatus::Queued, None, Vec::new())
        }
        JobState::Running => (JobStatus::Running, None, Vec::new()),
        JobState::Paused => (JobStatus::Paused, None, Vec::new()),
        JobState::Stalled { reason, ranges } => (JobStatus::Stalled, Some(reason), ranges),
    };
    let rate = rate.filter(|_| state == JobStatus::Running);
    let left_bytes = info.total_bytes.saturating_sub(info.done_bytes);
    Job {
        id: info.id.to_string(),
        combined: false,
        job: info.kind.into(),
        device: info.device,
        to: info.to,
        with: info.with,
        state,
        reason,
        waits_for,
        started: None,
        ended: None,
        without_copy: ranges,
        warnings: Vec::new(),
        done_bytes: info.done_bytes,
        total_bytes: info.total_bytes,
        // Show 0% instead of 100% for a job that does not know its size yet.
        percent: match (info.total_bytes, JobKind::from(info.kind).is_basic()) {
            (0, false) => 0,
            _ => Job::percent(info.done_bytes, info.total_bytes),
        },
        rate_bytes_per_second: rate,
        limit_bytes_per_second: info.limit_bytes_per_second,
        eta_s: eta_s(left_bytes, rate),
        volume: info.volume,
    }
}
