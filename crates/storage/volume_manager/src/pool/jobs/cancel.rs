//! Pausing, resuming, cancelling, and changing the rate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::progress::JobName;
use super::{JobControl, JobError, JobInfo};
use crate::pool::keeper::PoolEvent;
use crate::pool::{Feature, Pool, PoolError};
use block::BlockDevice;
use pool_config::{DeviceRecord, Job, VolumeRecord};
use volume::Volume;

/// How long whoever cancels waits for what else is being changed, and again to learn what became of the commit.
const PATIENCE: Duration = Duration::from_secs(20);

impl<D: BlockDevice> Pool<D> {
    /// Controls the job of a volume, or else its resynchronization, or else its filling as a clone. Returns the job as it is
    /// then, or was when it was cancelled.
    ///
    /// # Errors
    /// [`JobError::NoJob`]; [`JobError::Resync`] for what cannot be cancelled; [`JobError::LastCopy`] when cancelling would
    /// lose data; [`JobError::NotNow`] when what else is being changed in the volume does not end, and nothing was changed;
    /// [`JobError::NotKnown`] when it is cancelled or not, which shows when the configuration has a quorum again.
    pub async fn job_control(
        &self,
        volume: &str,
        control: JobControl,
    ) -> Result<JobInfo, PoolError> {
        let found = self.volume(volume)?;
        let no_job = || {
            PoolError::from(JobError::NoJob {
                volume: volume.into(),
            })
        };
        let snapshot = self.snapshot().await;
        let record = found.record();
        let Some(info) = self.job_info(&snapshot.records, &found, &record) else {
            return self.control_clone(&snapshot.records, &found, control).await;
        };
        let Some(job) = record.job.clone() else {
            return self.control_resync(&snapshot.records, &found, control);
        };
        let name = JobName::from(&job);
        let event = match control {
            JobControl::Cancel => {
                // First, so that the keeper does not start it again. It starts none while a head is too old.
                if job.repair && self.may_write(Feature::AutomaticRepair) {
                    self.change_repair(|repair| repair.cancelled.extend([record.uuid]))
                        .await?;
                }
                self.cancel_job(&found, &job).await?;
                self.wait_for_release(record.uuid).await;
                return Ok(info);
            }
            JobControl::Pause => Some(PoolEvent::JobPaused {
                volume: record.name.clone(),
                id: job.uuid,
                job: name,
            }),
            JobControl::Resume => Some(PoolEvent::JobResumed {
                volume: record.name.clone(),
                id: job.uuid,
                job: name,
            }),
            JobControl::Rate(_) => None,
        };
        self.change_settings(&found, |record| {
            let job = record
                .job
                .as_mut()
                .filter(|now| now.uuid == job.uuid)
                .ok_or_else(no_job)?;
            match control {
                JobControl::Pause => job.paused = true,
                JobControl::Resume => job.paused = false,
                JobControl::Rate(rate) => job.rate_bytes_per_second = rate,
                JobControl::Cancel => {}
            }
            Ok(())
        })
        .await?;
        self.keeper.control(&record, control);
        if let Some(event) = event {
            self.keeper.tell(event);
        }
        self.keeper.wake();
        let record = found.record();
        self.job_info(&snapshot.records, &found, &record)
            .ok_or_else(no_job)
    }

    fn control_resync(
        &self,
        devices: &BTreeMap<Uuid, DeviceRecord>,
        volume: &Arc<Volume<D>>,
        control: JobControl,
    ) -> Result<JobInfo, PoolError> {
        let record = volume.record();
        if control == JobControl::Cancel {
            let volume = record.name.clone();
            return Err(JobError::Resync { volume }.into());
        }
        self.keeper.control(&record, control);
        self.keeper.wake();
        self.job_info(devices, volume, &record).ok_or_else(|| {
            let volume = record.name.clone();
            JobError::NoJob { volume }.into()
        })
    }

    /// Cancels a job and records the event.
    pub(super) async fn cancel_job(
        &self,
        volume: &Arc<Volume<D>>,
        job: &Job,
    ) -> Result<(), PoolError> {
        self.cancel(volume, job.uuid).await?;
        self.keeper.tell(PoolEvent::JobCancelled {
            volume: volume.record().name.clone(),
            id: job.uuid,
            job: JobName::from(job),
        });
        self.keeper.wake();
        Ok(())
    }

    async fn cancel(&self, volume: &Arc<Volume<D>>, id: Uuid) -> Result<(), PoolError> {
        // A detach has them until the configuration has a quorum.
        let changing = self.clock.at_most(PATIENCE, self.change(volume)).await;
        let (keys, plexes) = changing.ok_or_else(|| JobError::NotNow {
            volume: volume.record().name.clone(),
        })?;
        let record = volume.record();
        let no_job = || {
            PoolError::from(JobError::NoJob {
                volume: record.name.clone(),
            })
        };
        let job = record.job.clone().filter(|job| job.uuid == id);
        let job = job.ok_or_else(no_job)?;
        plexes
            .check_others_answer(&job.fresh, "what the job has filled")
            .await?;
        let stays = record
            .plexes
            .iter()
            .any(|plex| plex.is_attached() && !job.fresh.contains(&plex.uuid));
        if !stays {
            return Err(JobError::LastCopy {
                volume: record.name.clone(),
                what: "what the job has filled".into(),
                ranges: "everything".into(),
                advice: "bring other copies back first",
            }
            .into());
        }
        self.keeper.control(&record, JobControl::Cancel);
        // The members as they were: nothing of the job is believed any more when it is gone from the record.
        keys.move_members(&record, &job.keys_retire, &job.keys_fresh)
            .await?;
        let changed = plexes
            .commit(|record| {
                if record.job.as_ref().is_none_or(|job| job.uuid != id) {
                    return Err(no_job());
                }
                roll_back(record, &job.fresh, &job.keys_fresh);
                Ok(())
            })
            .await;
        if let Err(error) = changed {
            let known = self.clock.at_most(PATIENCE, plexes.known_record()).await;
            let known = known.ok_or_else(|| JobError::NotKnown {
                volume: record.name.clone(),
                problem: error.to_string(),
            })?;
            if known.job.as_ref().is_some_and(|job| job.uuid == id) {
                return Err(error);
            }
        }
        self.keeper.job_is_cancelled(record.uuid, &job.fresh);
        Ok(())
    }
}

/// The record without what a job brought.
fn roll_back(record: &mut VolumeRecord, fresh: &[Uuid], keys: &[Uuid]) {
    record.plexes.retain(|plex| !fresh.contains(&plex.uuid));
    record.keys.retain(|replica| !keys.contains(&replica.uuid));
    record.job = None;
}
