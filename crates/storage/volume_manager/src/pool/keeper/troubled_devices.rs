//! Handling devices that return errors or do not answer.

use std::sync::Arc;
use std::time::Duration;

use super::PoolEvent;
use super::state::DeviceKeeper;
use crate::pool::parts::Upkeep;
use block::{BlockDevice, IO_ALIGNMENT_BYTES, aligned_buffer};
use pool_device::device::{Device, DeviceHealth};

/// How long a device that hung may take to return its label.
const PROBE: Duration = Duration::from_secs(2);
/// A device that hangs this often within [`HANGS_WITHIN`] is failed: each of its hangs holds up the writes of guests.
const HANGS: usize = 3;
const HANGS_WITHIN: Duration = Duration::from_secs(3600);

impl DeviceKeeper {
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

impl<D: BlockDevice> Upkeep<'_, D> {
    /// Handles one device. A device that returns errors is failed durably, unless it has the only copy of some data. One that
    /// hung is probed until it answers again.
    pub(super) async fn look_after(self, device: Arc<Device<D>>) {
        let uuid = device.uuid();
        let (mut suspect, hung, is_failure_reported, check_end) = {
            let mut known = self.pool.keeper.device(uuid);
            let suspect = known.suspect.take();
            let check_end = std::mem::take(&mut known.check_end);
            (
                suspect,
                known.hung_since,
                known.is_failure_reported,
                check_end,
            )
        };
        if check_end && suspect.is_none() {
            suspect = self.check_last_block(&device).await;
        }
        if device.is_disconnected() {
            // It is missing, not broken. Nothing is recorded, and it is taken back when its server answers.
            let mut known = self.pool.keeper.device(uuid);
            (known.is_failure_reported, known.hung_since) = (true, None);
            return;
        }

        let broken = match device.health() {
            DeviceHealth::Failed { reason } => Some(reason),
            DeviceHealth::Online => suspect,
        };
        if let Some(reason) = broken {
            let needing = self.needing(uuid);
            if needing.is_empty() {
                if let Err(error) = self.device_down(uuid, &reason).await {
                    self.note_config_failed(&error);
                    self.pool.keeper.device(uuid).suspect = Some(reason);
                    self.pool.clock.sleep(Duration::from_secs(1)).await;
                    return;
                }
            } else if !device.is_online() && !is_failure_reported {
                // The failure is not committed. The next start may use the device again, because no other has the data.
                self.pool.keeper.device(uuid).is_failure_reported = true;
                self.pool.keeper.record_event(PoolEvent::DeviceFailed {
                    device: device.name().to_owned(),
                    reason: format!("{reason}; the only copy of {}", needing.join(", ")),
                });
            }
        }
        if hung.is_some() {
            self.probe(&device).await;
        }
        self.pool.keeper.wake();
    }

    /// Reports an error if the last block of a device cannot be read, as in a truncated file. A write past its end would extend
    /// it again, and the lost data would read as zeroes.
    async fn check_last_block(self, device: &Device<D>) -> Option<String> {
        let record = self
            .pool
            .device_view()
            .await
            .records
            .get(&device.uuid())
            .cloned()?;
        let block = IO_ALIGNMENT_BYTES as u64;
        let last = (record.data_offset_bytes + record.data_length_bytes).checked_sub(block)?;
        let reading = device.read(last, aligned_buffer(IO_ALIGNMENT_BYTES));
        match device.within(PROBE, reading).await {
            Some((Err(error), _)) => Some(format!("its end cannot be read: {error}")),
            _ => None,
        }
    }

    async fn probe(self, device: &Device<D>) {
        let uuid = device.uuid();
        {
            let mut known = self.pool.keeper.device(uuid);
            if !std::mem::replace(&mut known.is_hang_reported, true) {
                drop(known);
                self.pool.keeper.record_event(PoolEvent::DeviceHung {
                    device: device.name().to_owned(),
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
        let hangs = self.pool.keeper.device(uuid).hangs.len();
        if answers && hangs >= HANGS && self.pool.devices().can_do_without(uuid).await {
            let reason = format!("it has held up the I/O of guests {hangs} times within an hour");
            if let Err(error) = self.device_down(uuid, &reason).await {
                self.note_config_failed(&error);
            }
            self.pool.keeper.device(uuid).hung_since = None;
            return;
        }
        let now = self.pool.clock.now();
        let mut known = self.pool.keeper.device(uuid);
        if answers {
            known.hung_since = None;
            known.is_hang_reported = false;
            drop(known);
            self.pool.keeper.record_event(PoolEvent::DeviceBack {
                device: device.name().to_owned(),
            });
        } else {
            known.back.failed(now);
        }
    }
}
