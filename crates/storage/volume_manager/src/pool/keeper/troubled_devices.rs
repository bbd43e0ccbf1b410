//! Handling devices that return errors or do not answer.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::MappedMutexGuard;
use uuid::Uuid;

use super::PoolEvent;
use super::state::Backoff;
use crate::pool::parts::Upkeep;
use block::BlockDevice;
use pool_device::device::{Device, DeviceHealth, FailureCause};

/// How long a device that hung may take to return its label.
const PROBE: Duration = Duration::from_secs(2);
/// A device that hangs this often within [`HANGS_WITHIN`] is failed: each of its hangs holds up the writes of guests.
const HANGS: usize = 3;
const HANGS_WITHIN: Duration = Duration::from_secs(3600);

/// The errors and the hangs of a device.
#[derive(Default)]
pub(super) struct DeviceTrouble {
    /// When it was first seen not to answer.
    hung_since: Option<Duration>,
    /// When it began to hang, the last few times.
    hangs: Vec<Duration>,
    /// The event for this hang was recorded.
    is_hang_reported: bool,
    /// When it is probed again.
    back: Backoff,
    /// The first error, if writes to it have failed.
    suspect: Option<(FailureCause, String)>,
    /// The event for its failure was recorded.
    is_failure_reported: bool,
}

impl DeviceTrouble {
    /// Whether the device was last seen not to answer.
    pub(super) fn hangs(&self) -> bool {
        self.hung_since.is_some()
    }

    /// Notes a failed write.
    pub(super) fn note_error(&mut self, cause: FailureCause, reason: &str) {
        self.suspect
            .get_or_insert_with(|| (cause, reason.to_owned()));
    }

    /// Whether [`Upkeep::look_after`] has work. `has_new_failure` is true if the device has failed and its record does not say
    /// so.
    pub(super) fn needs_care(&self, has_new_failure: bool, now: Duration) -> bool {
        self.suspect.is_some()
            || has_new_failure && !self.is_failure_reported
            || self.hangs() && self.back.is_over(now)
    }

    /// Notes a hang, unless the device is known to hang already.
    pub(super) fn begins_to_hang(&mut self, now: Duration) {
        if self.hung_since.is_none() {
            self.hung_since = Some(now);
            self.back.failed(now);
            self.hangs
                .retain(|at| now.saturating_sub(*at) < HANGS_WITHIN);
            self.hangs.push(now);
        }
    }
}

impl<'a, D: BlockDevice> Upkeep<'a, D> {
    fn trouble_of(self, device: Uuid) -> MappedMutexGuard<'a, DeviceTrouble> {
        MappedMutexGuard::map(self.pool.keeper.device(device), |known| &mut known.trouble)
    }

    /// Handles one device. A device that returns errors is failed durably, unless it has the only copy of some data. One that
    /// hung is probed until it answers again.
    pub(super) async fn look_after(self, device: Arc<Device<D>>) {
        let uuid = device.uuid();
        let (suspect, hung, is_failure_reported) = {
            let mut known = self.trouble_of(uuid);
            (
                known.suspect.take(),
                known.hung_since,
                known.is_failure_reported,
            )
        };
        if device.is_disconnected() {
            // It is missing, not broken. Nothing is recorded, and it is taken back when its server answers.
            let mut known = self.trouble_of(uuid);
            (known.is_failure_reported, known.hung_since) = (true, None);
            return;
        }

        let broken = match device.health() {
            DeviceHealth::Failed { reason } => device.failure_cause().map(|cause| (cause, reason)),
            DeviceHealth::Online => suspect,
        };
        if let Some((cause, reason)) = broken {
            let needing = self.needing(uuid);
            if needing.is_empty() {
                if let Err(error) = self.device_down(uuid, cause, &reason).await {
                    self.note_config_failed(&error);
                    self.trouble_of(uuid).suspect = Some((cause, reason));
                    self.pool.clock.sleep(Duration::from_secs(1)).await;
                    return;
                }
            } else if !device.is_online() && !is_failure_reported {
                // The failure is not committed. The next start may use the device again, because no other has the data.
                self.trouble_of(uuid).is_failure_reported = true;
                self.pool.keeper.record_event(PoolEvent::DeviceFailed {
                    device: device.name(),
                    reason: format!("{reason}; the only copy of {}", needing.join(", ")),
                });
            }
        }
        if hung.is_some() {
            self.probe(&device).await;
        }
        self.pool.keeper.wake();
    }

    async fn probe(self, device: &Device<D>) {
        let uuid = device.uuid();
        {
            let mut known = self.trouble_of(uuid);
            if !std::mem::replace(&mut known.is_hang_reported, true) {
                drop(known);
                self.pool.keeper.record_event(PoolEvent::DeviceHung {
                    device: device.name(),
                    reason: "operations on it do not end".into(),
                });
            }
        }
        // A device with abandoned operations in flight still hangs, so there is no need to probe it.
        let answers = device.is_online()
            && device.abandoned() == 0
            && matches!(
                device
                    .within(PROBE, pool_device::device::read_label(device))
                    .await,
                Some(Ok(_))
            )
            && matches!(device.within(PROBE, device.verify()).await, Some(Ok(_)));
        let hangs = self.trouble_of(uuid).hangs.len();
        if answers && hangs >= HANGS && self.pool.devices().can_do_without(uuid).await {
            let reason = format!("it has held up the I/O of guests {hangs} times within an hour");
            if let Err(error) = self.device_down(uuid, FailureCause::Other, &reason).await {
                self.note_config_failed(&error);
            }
            self.trouble_of(uuid).hung_since = None;
            return;
        }
        let now = self.pool.clock.now();
        let mut known = self.trouble_of(uuid);
        if answers {
            known.hung_since = None;
            known.is_hang_reported = false;
            drop(known);
            self.pool.filling().retry_stalled();
            self.pool.keeper.record_event(PoolEvent::DeviceBack {
                device: device.name(),
            });
        } else {
            known.back.failed(now);
        }
    }
}
