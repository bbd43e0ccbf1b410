//! The filling of a clone, as a job that operators see and control. It can run beside a job that moves the clone.

use std::collections::BTreeMap;
use std::sync::Arc;

use block::BlockDevice;
use uuid::Uuid;

use super::progress::devices_by_name;
use super::{JobControl, JobError, JobInfo, JobName, JobState};
use crate::pool::keeper::PoolEvent;
use crate::pool::{Pool, PoolError};
use pool_config::DeviceRecord;
use volume::Volume;

impl<D: BlockDevice> Pool<D> {
    pub(in crate::pool) fn clone_job(
        &self,
        devices: &BTreeMap<Uuid, DeviceRecord>,
        volume: &Volume<D>,
    ) -> Option<JobInfo> {
        let record = volume.record();
        let (origin, status) = (record.filling()?, self.origin_status(volume)?);
        let source = origin
            .source
            .and_then(|source| self.volume_with(source.volume))
            .map(|source| source.record());
        Some(JobInfo {
            id: origin.uuid,
            volume: record.name.clone(),
            kind: JobName::Clone,
            device: None,
            state: match status.trouble {
                Some(reason) => JobState::Stalled {
                    reason,
                    ranges: Vec::new(),
                },
                None if origin.paused => JobState::Paused,
                None => JobState::Running,
            },
            done_bytes: status.filled_bytes,
            total_bytes: origin.size_bytes,
            limit_bytes_per_second: origin.rate_bytes_per_second,
            from: devices_by_name(devices, source.iter().flat_map(|source| &source.plexes)),
            to: devices_by_name(devices, &record.plexes),
        })
    }

    pub(super) async fn control_clone(
        &self,
        devices: &BTreeMap<Uuid, DeviceRecord>,
        volume: &Arc<Volume<D>>,
        control: JobControl,
    ) -> Result<JobInfo, PoolError> {
        let name = volume.record().name.clone();
        let mut job = self
            .clone_job(devices, volume)
            .ok_or_else(|| JobError::NoJob {
                volume: name.clone(),
            })?;
        self.change_settings(volume, |record| {
            let origin = record.origin.as_mut().ok_or_else(|| JobError::NoJob {
                volume: name.clone(),
            })?;
            match control {
                JobControl::Pause => origin.paused = true,
                JobControl::Resume => origin.paused = false,
                JobControl::Rate(rate) => origin.rate_bytes_per_second = rate,
                JobControl::Cancel => {
                    return Err(JobError::Clone {
                        volume: name.clone(),
                    }
                    .into());
                }
            }
            Ok(())
        })
        .await?;
        match control {
            JobControl::Pause => self.keeper.tell(PoolEvent::JobPaused {
                volume: name,
                id: job.id,
                job: job.kind,
            }),
            JobControl::Resume => {
                job.state = JobState::Running;
                self.keeper.tell(PoolEvent::JobResumed {
                    volume: name,
                    id: job.id,
                    job: job.kind,
                });
            }
            JobControl::Rate(_) | JobControl::Cancel => {}
        }
        // It may have ended by now.
        Ok(self.clone_job(devices, volume).unwrap_or(job))
    }
}
