//! Devices in trouble: those that give errors, and those that do not answer.

use std::sync::Arc;
use std::time::Duration;

use super::PoolEvent;
use super::state::DeviceKeeper;
use crate::pool::parts::Upkeep;
use block::{BlockDevice, IO_ALIGNMENT_BYTES, aligned_buffer};
use pool_device::device::{Device, DeviceHealth};

/// How long a device that did not answer has for its label.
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
    /// Looks after one device: takes it out for good when it gives errors and nothing depends on it alone, and watches
    /// one that hung until it answers again.
    pub(super) async fn look_after(self, device: Arc<Device<D>>) {
        let uuid = device.uuid();
        let (mut suspect, hung, told, check_end) = {
            let mut known = self.pool.keeper.device(uuid);
            let suspect = known.suspect.take();
            let check_end = std::mem::take(&mut known.check_end);
            (suspect, known.hung_since, known.told, check_end)
        };
        if check_end && suspect.is_none() {
            suspect = self.without_end(&device).await;
        }
        if device.is_disconnected() {
            // It is missing, not broken: nothing is recorded, and it is taken back when its machine answers.
            let mut known = self.pool.keeper.device(uuid);
            (known.told, known.hung_since) = (true, None);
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
                    self.config_trouble(&error);
                    self.pool.keeper.device(uuid).suspect = Some(reason);
                    self.pool.clock.sleep(Duration::from_secs(1)).await;
                    return;
                }
            } else if !device.is_online() && !told {
                // Not durably: the next start may believe it again, because nobody else has the data.
                self.pool.keeper.device(uuid).told = true;
                self.pool.keeper.tell(PoolEvent::DeviceFailed {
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

    /// Says that the last block of a device cannot be read: a file that was cut short. A write behind its end would make it
    /// long again, with zeroes in between that nobody wrote.
    async fn without_end(self, device: &Device<D>) -> Option<String> {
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
            if !std::mem::replace(&mut known.hung_told, true) {
                drop(known);
                self.pool.keeper.tell(PoolEvent::DeviceHung {
                    device: device.name().to_owned(),
                    reason: "operations on it do not end".into(),
                });
            }
        }
        // As long as something is in flight that nobody waits for, it does not answer: no need to ask.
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
                self.config_trouble(&error);
            }
            self.pool.keeper.device(uuid).hung_since = None;
            return;
        }
        let now = self.pool.clock.now();
        let mut known = self.pool.keeper.device(uuid);
        if answers {
            known.hung_since = None;
            known.hung_told = false;
            drop(known);
            self.pool.keeper.tell(PoolEvent::DeviceBack {
                device: device.name().to_owned(),
            });
        } else {
            known.back.failed(now);
        }
    }
}
