//! Reports the I/O load of volumes, initiators and devices: the current load, and the history of the last 24 hours.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::{Failure, FailureKind};
use api::model::Load;
use daemon_process::timer::{Next, Task};
use monitoring::usage::{Sample, VolumeUsage};
use volume_manager::pool::devices;

use super::HealthOps;
use crate::lookup;
use crate::operations::Operations;

/// The interval over which `load` measures.
const INTERVAL: Duration = Duration::from_secs(1);

api::handles! { Operations (self, operator, sink):
    Load {} => self.health.load(),
    History { volume, device, recent } => self.health.history(volume.as_deref(), device.as_deref(), recent),
}

impl HealthOps {
    /// Reads the current I/O counters of all volumes and devices.
    pub(crate) fn sample(&self) -> Result<Sample, Failure> {
        let pool = Arc::clone(&self.pool);
        let devices = self
            .threads
            .run(move || async move { devices::usage(&pool).await })?;
        let units = self.target.logical_units();
        let volumes = units.iter().map(|unit| {
            let record = unit.volume().record();
            (record.uuid, VolumeUsage::of(record.name.clone(), unit))
        });
        Ok(Sample {
            at: Instant::now(),
            volumes: volumes.collect(),
            devices,
        })
    }

    /// Starts the periodic task that adds the I/O counters of volumes and devices to the history.
    pub(in crate::operations) fn start_history(self: &Arc<Self>) -> std::io::Result<()> {
        let (this, first) = (Arc::clone(self), Next::After(self.history.next_in()));
        self.timer.add(Task::History, first, move |_| {
            let pool = Arc::clone(&this.pool);
            let Ok(devices) = this
                .threads
                .run(move || async move { devices::usage(&pool).await })
            else {
                return Next::Never;
            };
            let devices: Vec<_> = devices.iter().map(|it| (it.uuid, it.figures)).collect();
            this.history.sample(&this.target, &devices, |uuid| {
                this.pool.volume_with(uuid).is_some()
            });
            Next::After(this.history.next_in())
        })
    }

    fn history(
        &self,
        volume: Option<&str>,
        device: Option<&str>,
        recent: bool,
    ) -> Result<api::model::History, Failure> {
        let which = match (volume, device) {
            (None, None) => None,
            (Some(volume), None) => Some([lookup::volume(&self.pool, volume)?.uuid()]),
            (None, Some(device)) => {
                Some([lookup::device_info(&self.pool, &self.threads, device)?.uuid])
            }
            _ => return Err(Failure::usage("name a volume or a device, not both")),
        };
        Ok(self.history.of(which.as_ref().map(|it| &it[..]), recent))
    }

    /// Measures the I/O during the next [`INTERVAL`], and blocks for that long.
    pub(in crate::operations) fn load(&self) -> Result<Load, Failure> {
        let before = self.sample()?;
        if !self.pause(INTERVAL) {
            return Err(Failure::new(
                FailureKind::Unreachable,
                "the daemon is stopping",
            ));
        }
        Ok(self.sample()?.since(&before))
    }

    /// Sleeps for `time`. Returns false if the daemon stops meanwhile. It waits on the event log, because the log wakes its
    /// waiters at shutdown.
    fn pause(&self, time: Duration) -> bool {
        let log = self.audit.log();
        let end = Instant::now() + time;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return true;
            }
            if !log.wait(log.written(), left) {
                return false;
            }
        }
    }
}
