//! Commands on combined jobs. A combined job shows many jobs of volumes, its *parts*, as one job of a device or of the pool.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use api::events::Operator;
use api::failure::{Failure, FailureKind};
use api::model::{Job, JobEnd, JobKind, JobOutcome, JobStatus, Progress};
use api::protocol::{Frame, JobAction, JobChoice, JobName, Sink};
use disks::disk::Disk;
use futures_lite::future::block_on;
use monitoring::combined_jobs::{combined_name, is_requested};
use monitoring::job_endings::Ending;
use uuid::Uuid;
use volume_manager::pool::jobs::{self, JobInfo};
use volume_manager::{DeviceClosed, Volume, VolumeRecord};

use super::{FIRST_LOOK, JobOps, TELL, ended};
use crate::lookup;
use crate::operations::lock;

/// Whether `id` is the ID of a combined job. Only those IDs contain a colon, because the IDs of ordinary jobs are UUIDs.
pub(super) fn is_combined(id: &str) -> bool {
    id.contains(':')
}

fn is_pool_verification(id: &str) -> bool {
    id == Job::combined_id(JobKind::Verify, Job::POOL)
}

fn end_of(kind: JobKind, name: &str, outcome: JobOutcome, reason: Option<String>) -> JobEnd {
    ended(&Job::combined(kind, name, 0, 0), outcome, reason)
}

impl JobOps {
    /// Returns the job list that operators see, with the parts merged into combined jobs. `infos` must be all current jobs.
    pub(super) fn combine(&self, infos: Vec<JobInfo>) -> Vec<Job> {
        let mut jobs = self.with_rates(infos);
        let of_pool = self.verification.whole_pool_job(&mut jobs);
        let others = lock(&self.combined).combine(jobs);
        of_pool.into_iter().chain(others).collect()
    }

    pub(super) fn list_combined(&self) -> Vec<Job> {
        self.combine(block_on(jobs::list(&self.pool)))
    }

    /// Like `list_combined`, but cheaper because it skips idle volumes. A resync that has just become necessary may be missing.
    pub(in crate::operations) fn known_combined(&self) -> Vec<Job> {
        self.combine(block_on(jobs::known(&self.pool)))
    }

    /// Records `jobs` as the parts of a combined job that a command has just started for `device`. Otherwise a part that ends
    /// before the jobs are next listed would be missed.
    pub(in crate::operations) fn note_begun(&self, device: &str, kind: JobKind, jobs: &[Job]) {
        lock(&self.combined).begin(device, kind, jobs);
    }

    /// Whether a request for the job `choice` of `name` may refer to a combined job of a device or the pool. If a volume is also
    /// called `name`, the request means the volume's job, unless `choice` is the ID of a combined job.
    fn may_mean_combined(&self, name: &str, choice: JobChoice<'_>) -> bool {
        choice
            .0
            .is_some_and(|word| is_combined(word) || self.pool.volume(name).is_err())
    }

    /// Looks up the volume `name`, for a request that matched no combined job. If `name` is instead a device or the pool, the
    /// error says "no such job" and not "no such volume".
    pub(super) fn volume_of_job(&self, name: &str) -> Result<Arc<Volume<Disk>>, Failure> {
        lookup::volume_or_store(&self.pool, name).map_err(|no_volume| {
            match name == Job::POOL || lookup::device_info(&self.pool, &self.threads, name).is_ok()
            {
                true => Failure::not_found(format!("{name} has no such job"))
                    .advise("'ringfence job list' shows the jobs in progress"),
                false => no_volume,
            }
        })
    }

    pub(super) fn find_combined(&self, name: &str, choice: JobChoice<'_>) -> Option<Job> {
        if !self.may_mean_combined(name, choice) {
            return None;
        }
        if name == Job::POOL {
            // Right after a start of the daemon, the pool's verification may not have been resumed yet. Do that now.
            self.verification.advance_whole_pool();
        }
        let mut jobs = self.list_combined().into_iter();
        jobs.find(|it| it.combined && it.volume == name && choice.allows(it.job, &it.id))
    }

    /// The current parts of the combined job with this ID.
    fn parts(&self, id: &str) -> Vec<Job> {
        let mut jobs = self.with_rates(block_on(jobs::list(&self.pool)));
        self.verification.whole_pool_job(&mut jobs);
        jobs.retain(|it| {
            combined_name(it).is_some_and(|name| Job::combined_id(it.job, name) == id)
        });
        jobs
    }

    pub(super) fn control_combined(
        &self,
        job: Job,
        action: JobAction,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Job, Failure> {
        if is_pool_verification(&job.id) {
            self.verification.control_whole_pool(action, operator)?;
        }
        // Apply the action to all parts, even if some refuse it.
        let (parts, mut failures) = (self.parts(&job.id), Vec::new());
        for part in &parts {
            let done = self.job_control(
                &part.volume,
                JobChoice(Some(&part.id)),
                action,
                operator,
                sink,
            );
            failures.extend(done.err().filter(|it| it.kind != FailureKind::NotFound));
        }
        let count = failures.len();
        if let Some(first) = failures.into_iter().next() {
            return Err(first.about(&format!(
                "{count} of the job's {} parts are unchanged",
                parts.len()
            )));
        }
        Ok(match action {
            JobAction::Cancel => Job {
                state: JobStatus::Cancelled,
                reason: None,
                waits_for: None,
                ..job
            },
            _ => {
                let now = self.list_combined().into_iter().find(|it| it.id == job.id);
                now.unwrap_or(job)
            }
        })
    }

    /// Waits until a combined job ends or stalls, and reports its progress. If the client leaves, the job continues.
    pub(super) fn wait_for_combined(
        &self,
        name: &JobName,
        sink: &mut dyn Sink,
    ) -> Result<JobEnd, Failure> {
        let (parts, began) = (self.parts(&name.id), Instant::now());
        let mut tell = began;
        loop {
            // List the jobs on the keeper's thread. That fails when the daemon stops, which ends this wait.
            let (pool, looked_at) = (Arc::clone(&self.pool), Instant::now());
            let jobs = self.combine(
                self.threads
                    .run(move || async move { jobs::list(&pool).await })?,
            );
            let mut is_heard = !sink.is_gone();
            match jobs.iter().find(|it| it.id == name.id) {
                Some(job) if job.state == JobStatus::Stalled => {
                    return Ok(ended(job, JobOutcome::Stalled, job.reason.clone()));
                }
                Some(job) if looked_at >= tell => {
                    tell = looked_at + TELL;
                    is_heard &= sink.send(&Frame::Progress(Progress::from(job))).is_ok();
                }
                Some(_) => {}
                None => {
                    if let Some(end) = self.result_of(name, &parts, sink)? {
                        return Ok(end);
                    }
                }
            }
            if !is_heard {
                return Err(Failure::failed("the client is no longer waiting"));
            }
            let rest = (began.elapsed() / 100).max(looked_at.elapsed() * 10);
            std::thread::sleep(rest.clamp(FIRST_LOOK, TELL));
        }
    }

    /// Returns the result of a combined job that is no longer listed and had these `parts`, or `None` if it is not known yet.
    fn result_of(
        &self,
        name: &JobName,
        parts: &[Job],
        sink: &mut dyn Sink,
    ) -> Result<Option<JobEnd>, Failure> {
        if is_pool_verification(&name.id) {
            return self.end_of_verification();
        }
        if let Some((kind, ids)) = self.requested(&name.volume, JobChoice(Some(&name.id))) {
            return self.end_of_emptying(kind, &name.volume, &ids);
        }
        let Some(first) = parts.first() else {
            let reason = "it had ended already; see 'ringfence job list --all'".to_owned();
            return Ok(Some(end_of(
                JobKind::Unknown,
                &name.volume,
                JobOutcome::Unknown,
                Some(reason),
            )));
        };
        let names = parts.iter().map(|it| JobName {
            volume: it.volume.clone(),
            id: it.id.clone(),
        });
        let mut ends = self.job_wait(&Vec::from_iter(names), sink)?.into_iter();
        let done = end_of(first.job, &name.volume, JobOutcome::Done, None);
        Ok(ends
            .find(|it| it.outcome != JobOutcome::Done)
            .or(Some(done)))
    }

    /// Returns the result of the last combined job of the device or pool `name`. Returns `None` if no such job is known, and the
    /// caller then looks for a job of the volume `name`. Fails if the combined job has not finished.
    pub(super) fn last_combined_end(
        &self,
        name: &str,
        choice: JobChoice<'_>,
    ) -> Result<Option<JobEnd>, Failure> {
        if !self.may_mean_combined(name, choice) {
            return Ok(None);
        }
        let end = if self.find_combined(name, choice).is_some() {
            None
        } else if let Some((kind, ids)) = self.requested(name, choice) {
            self.end_of_emptying(kind, name, &ids)?
        } else if name == Job::POOL {
            self.end_of_verification()?
        } else {
            return Ok(None);
        };
        end.map(Some)
            .ok_or_else(|| Failure::wrong_state(format!("the job of {name} has not finished")))
    }

    /// The last evacuation or replacement of a device, with the IDs of its parts.
    fn requested(&self, device: &str, choice: JobChoice<'_>) -> Option<(JobKind, Vec<String>)> {
        let mut known = lock(&self.combined).parts_of(device).into_iter();
        known.rfind(|(kind, _)| {
            is_requested(*kind) && choice.allows(*kind, &Job::combined_id(*kind, device))
        })
    }

    fn end_of_verification(&self) -> Result<Option<JobEnd>, Failure> {
        let run = self
            .verification
            .last_run()
            .ok_or_else(|| Failure::not_found("no verification of the pool is known here"))?;
        let outcome = match (run.ended, run.cancelled, &run.problem) {
            (None, ..) => return Ok(None),
            (_, true, _) => JobOutcome::Cancelled,
            (_, _, Some(_)) => JobOutcome::Failed,
            (_, _, None) => JobOutcome::Done,
        };
        Ok(Some(end_of(
            JobKind::Verify,
            Job::POOL,
            outcome,
            run.problem,
        )))
    }

    /// Returns the result of an evacuation or a replacement, or `None` if it has not ended. The result is derived from the
    /// device's state, because the daemon remembers the results of only a limited number of parts.
    fn end_of_emptying(
        &self,
        kind: JobKind,
        name: &str,
        ids: &[String],
    ) -> Result<Option<JobEnd>, Failure> {
        let end = |outcome, reason| Some(end_of(kind, name, outcome, reason));
        let devices = lookup::device_infos(&self.pool, &self.threads)?;
        if devices.is_empty() {
            let reason = "the pool was exported; the job continues where the pool is imported";
            return Ok(end(JobOutcome::Unknown, Some(reason.to_owned())));
        }
        let Some(device) = devices.iter().find(|it| it.name == name) else {
            // No device has this name any more. Normally that means that the job has finished and the device has left the pool.
            // But if one of the jobs in `ids` is unfinished or has failed, the device may only have been renamed.
            let ids = BTreeSet::from_iter(ids.iter().filter_map(|id| id.parse::<Uuid>().ok()));
            let has_part = |record: &VolumeRecord| {
                let waiting = record.waiting_jobs().map(|it| it.job.uuid);
                waiting
                    .chain(record.job.as_ref().map(|it| it.uuid))
                    .any(|id| ids.contains(&id))
            };
            let mut endings = ids.iter().filter_map(|id| self.endings.of(*id));
            let is_unfinished = endings
                .any(|it| matches!(it.ending, Ending::Cancelled | Ending::Failed(_)))
                || self
                    .pool
                    .volumes_and_stores()
                    .iter()
                    .any(|it| has_part(&it.record()));
            return Ok(match is_unfinished {
                true => end(
                    JobOutcome::Unknown,
                    Some("no device has that name now".to_owned()),
                ),
                false => end(JobOutcome::Done, None),
            });
        };
        Ok(match device.closed {
            Some(DeviceClosed::Emptied) => end(JobOutcome::Done, None),
            // The device is still being emptied, although none of its jobs is listed. The jobs of a volume that is not served are
            // not listed, so report such a volume on this device as the reason for a stall.
            Some(DeviceClosed::Emptying) => {
                self.pool.volumes_and_stores().iter().find_map(|volume| {
                    let (fault, record) = (volume.fault()?, volume.record());
                    record.extents().find(|it| it.device == device.uuid)?;
                    end(
                        JobOutcome::Stalled,
                        Some(format!("{} is not served: {fault}", record.name)),
                    )
                })
            }
            // The device is open for new data again. Either some data could not be moved, or an operator brought the device
            // online.
            None => {
                let mut endings = ids
                    .iter()
                    .map(|id| Some(self.endings.of(id.parse().ok()?)?.ending));
                match endings.find(|it| !matches!(it, Some(Ending::Done | Ending::VolumeDeleted))) {
                    None if device.volumes.is_empty() => end(JobOutcome::Done, None),
                    Some(Some(Ending::Failed(reason))) => end(JobOutcome::Failed, Some(reason)),
                    _ => end(JobOutcome::Cancelled, None),
                }
            }
        })
    }
}
