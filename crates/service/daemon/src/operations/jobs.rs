//! Jobs: what is under way, steering it, and waiting for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::Operator;
use api::failure::Failure;
use api::model::{Job, JobEnd, JobKind, JobOutcome, JobStatus, Progress};
use api::protocol::{Frame, JobAction, JobName, Sink};
use monitoring::job_rates::eta_s;
use uuid::Uuid;
use volume_manager::config::StoreKind;
use volume_manager::pool::jobs::{JobControl, JobInfo, JobState};

use super::{Operations, lock};
use crate::explain::explain;

/// How often a job that is waited for is looked at.
const LOOK: Duration = Duration::from_millis(100);
/// How often the one who waits is told how far it is.
const TELL: Duration = Duration::from_millis(500);
/// An ending is durable before it is told of; after this it will not be.
const TOLD: Duration = Duration::from_secs(2);

api::handles! { Operations (self, operator, sink):
    JobList {} => self.job_list(),
    JobShow { volume } => self.job_show(&volume),
    JobControl { volume, action } => self.job_control(&volume, action, operator),
    JobEnded { volume } => self.job_ended(&volume).map(|end| vec![end]),
    JobWait { jobs } => self.job_wait(&jobs, sink),
}

impl Operations {
    /// All jobs and resyncs by LUN.
    pub(super) fn job_list(&self) -> Result<Vec<Job>, Failure> {
        Ok(self.describe_jobs(self.job_infos()?))
    }

    /// Jobs as they are shown, with their speed.
    pub(super) fn describe_jobs(&self, infos: Vec<JobInfo>) -> Vec<Job> {
        let rates = lock(&self.noted.rates);
        let jobs = infos.into_iter().map(|info| {
            let rate = rates.bytes_per_second(info.id);
            describe(info, rate)
        });
        jobs.filter(|job| job.job.is_basic()).collect()
    }

    pub(super) fn job_infos(&self) -> Result<Vec<JobInfo>, Failure> {
        let pool = Arc::clone(&self.pool);
        self.run(move || async move { pool.jobs().await })
    }

    pub(super) fn job_show(&self, volume: &str) -> Result<Job, Failure> {
        // The volume's name is checked first, for a message that fits.
        let record = self.volume_or_store(volume)?.record();
        self.job_list()?
            .into_iter()
            .find(|job| job.volume == record.name)
            .ok_or_else(|| no_job(volume))
    }

    pub(super) fn job_control(
        &self,
        volume: &str,
        action: JobAction,
        operator: &Operator,
    ) -> Result<Job, Failure> {
        self.job_show(volume)?;
        let _acting = self.audit.acting(volume, operator);
        let cancels = matches!(action, JobAction::Cancel);
        let control = match action {
            JobAction::Pause => JobControl::Pause,
            JobAction::Resume => JobControl::Resume,
            JobAction::Cancel => JobControl::Cancel,
            JobAction::Rate(rate) => JobControl::Rate(rate),
        };
        let (pool, name) = (Arc::clone(&self.pool), volume.to_owned());
        self.run(move || async move { pool.job_control(&name, control).await })?
            .map(|info| match (describe(info, None), cancels) {
                // It is not there any more, and was described before.
                (job, true) => Job {
                    state: JobStatus::Cancelled,
                    reason: None,
                    without_copy: Vec::new(),
                    ..job
                },
                (job, false) => job,
            })
            .map_err(|error| explain(&error))
    }

    /// Waits for `names`. Who waits may go at any time; the jobs go on.
    pub(super) fn job_wait(
        &self,
        names: &[JobName],
        sink: &mut dyn Sink,
    ) -> Result<Vec<JobEnd>, Failure> {
        let mut last: Vec<Option<Job>> = vec![None; names.len()];
        let mut ends: Vec<Option<JobEnd>> = vec![None; names.len()];
        let mut gone: Vec<Option<Instant>> = vec![None; names.len()];
        let mut tell = Instant::now();
        loop {
            let jobs = self.job_list()?;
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
            std::thread::sleep(LOOK);
        }
    }

    /// How the last job of a volume ended, where none is under way.
    pub(super) fn job_ended(&self, volume: &str) -> Result<JobEnd, Failure> {
        self.volume_or_store(volume)?;
        if self.job_show(volume).is_ok() {
            return Err(
                Failure::refused(format!("the job of volume {volume} has not finished"))
                    .advise(format!("wait for it with 'ringfence job wait {volume}'")),
            );
        }
        let ended = self.endings.last_of(volume);
        ended.map(JobEnd::from).ok_or_else(|| no_job(volume))
    }

    /// What became of a job that has not been in the list for as long as `since`; `None` while that is not known.
    fn gone(&self, name: &JobName, last: Option<&Job>, since: Duration) -> Option<JobEnd> {
        let id: Option<Uuid> = name.id.parse().ok();
        if let Some(ended) = id.and_then(|id| self.endings.of(id)) {
            return Some(JobEnd::from(ended));
        }
        let volume = last.map_or(&name.volume, |last| &last.volume);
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
                // There is nothing left to do; a resync has no other ending.
                None if is_resync => end(JobOutcome::Done, None),
                None => None,
            };
        }
        if since < TOLD {
            return None;
        }
        let exists = |name: &str| volumes.iter().any(|other| other.record().name == name);
        // A store is deleted as soon as its volume no longer needs it. Then nothing of it is left to move.
        let store_owner = StoreKind::in_name(volume).map(|(owner, _)| owner);
        if store_owner.is_some_and(exists) && !exists(volume) {
            return end(JobOutcome::Done, None);
        }
        let reason = if exists(volume) {
            "the daemon no longer knows the result of the job"
        } else if self.device_infos().is_ok_and(|devices| devices.is_empty()) {
            "the pool was exported; the job continues where the pool is imported"
        } else {
            "the volume was deleted"
        };
        end(JobOutcome::Unknown, Some(reason.to_owned()))
    }
}

/// A job is known by its identity, over a change of the volume's name too.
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

fn no_job(volume: &str) -> Failure {
    Failure::not_found(format!("no job is in progress on volume {volume}"))
        .advise("'ringfence job list' shows the jobs in progress")
}

/// A job as the command line shows it, at `rate` bytes per second.
pub(super) fn describe(info: JobInfo, rate: Option<u64>) -> Job {
    let (state, reason, ranges) = match info.state {
        JobState::Running | JobState::Queued { .. } => (JobStatus::Running, None, Vec::new()),
        JobState::Paused => (JobStatus::Paused, None, Vec::new()),
        JobState::Stalled { reason, ranges } => (JobStatus::Stalled, Some(reason), ranges),
    };
    let rate = rate.filter(|_| state == JobStatus::Running);
    let left_bytes = info.total_bytes.saturating_sub(info.done_bytes);
    Job {
        id: info.id.to_string(),
        job: info.kind.into(),
        device: info.device,
        to: info.to,
        state,
        reason,
        without_copy: ranges,
        done_bytes: info.done_bytes,
        total_bytes: info.total_bytes,
        percent: Job::percent(info.done_bytes, info.total_bytes),
        rate_bytes_per_second: rate,
        limit_bytes_per_second: info.limit_bytes_per_second,
        eta_s: eta_s(left_bytes, rate),
        volume: info.volume,
    }
}
