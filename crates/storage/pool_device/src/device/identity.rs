//! Whether a device is still the disk that was opened, and not an older state of it or a copy that was served elsewhere.
//!
//! A device that reconnects runs the check itself ([`ContentCheck`]). The others can change unnoticed, so all are also checked
//! before each write of their mark and counter ([`Device::verify`]).

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures_lite::future::zip;
use uuid::Uuid;

use super::{Device, FailureCause, Opened};
use crate::bad_sectors::{may_be_bad_sector, read_around};
use crate::counter::{
    self, COUNTER_BYTES, COUNTER_OFFSET_BYTES, DIVERGED, ROLLED_BACK, Recorded, Slots,
};
use crate::error::VolumeError;
use crate::label::{self, LABEL_AREA_BYTES, LabelError};
use block::Disconnected;
use block::{BlockDevice, Changed, ContentCheck};

/// What a device must contain.
#[derive(Debug)]
pub(super) struct Expected {
    pub(super) pool: Uuid,
    device: Uuid,
    /// The least value of its counter.
    pub(super) floor: AtomicU64,
    /// The history that it must have.
    history: OnceLock<Arc<Recorded>>,
    /// It has left its pool, and its label is erased.
    has_left: AtomicBool,
}

impl Expected {
    /// Checks the start of the label area and the counter. `floor` must have been loaded before they were read.
    fn judge(&self, labels: &[u8], slots: &Slots, floor: u64) -> Result<(), Changed> {
        if self.has_left.load(Ordering::SeqCst) {
            return Ok(());
        }
        let other = |what: String| {
            Err(Changed::Other(format!(
                "another disk is in its place: {what}"
            )))
        };
        match label::verdict(labels) {
            Ok(label) if label.pool != self.pool => {
                other(format!("it has the label of pool {}", label.pool))
            }
            Ok(label) if label.device != self.device => other(format!(
                "it has the label of device {}",
                label.name.escape_debug()
            )),
            Ok(_) => Ok(()),
            // The counter names pool and device, too.
            Err(LabelError::Torn) if slots.value() > 0 => Ok(()),
            Err(error) => other(error.to_string()),
        }?;
        if self.history.get().is_some_and(|own| own.is_foreign(slots)) {
            return Err(Changed::Other(diverged()));
        }
        match slots.value() {
            value if value < floor => Err(Changed::Reverted(rolled_back(value, floor))),
            _ => Ok(()),
        }
    }
}

/// The failure reason of a device whose counter shows `value` but had reached `recorded`.
pub fn rolled_back(value: u64, recorded: u64) -> String {
    format!("{ROLLED_BACK}, such as a snapshot (its counter is {value} and was {recorded})")
}

/// The failure reason of a device whose history differs from the pool's, with advice.
pub fn diverged() -> String {
    format!(
        "{DIVERGED}, or it is too old to tell, or the other devices were restored from a snapshot and served without it; keep \
         the disk, because it may have the only copy of some data, and see docs/operators/copied-pools.md"
    )
}

impl ContentCheck for Expected {
    fn length_bytes(&self) -> usize {
        COUNTER_OFFSET_BYTES as usize + COUNTER_BYTES
    }

    fn check(&self, start: &[u8]) -> Result<(), Changed> {
        if !planted::keeps(planted::Rule::CheckedReconnect) {
            return Ok(());
        }
        let labels = start.get(..LABEL_AREA_BYTES as usize).unwrap_or_default();
        let counter = start
            .get(COUNTER_OFFSET_BYTES as usize..)
            .unwrap_or_default();
        let slots = Slots::decode(counter, self.pool, self.device);
        self.judge(labels, &slots, self.floor.load(Ordering::SeqCst))
    }
}

impl<D: BlockDevice> Device<D> {
    /// From now on the device must have its label of `pool`, also in later incarnations.
    pub fn expect_label(&self, pool: Uuid) {
        let expected = self.expected.get_or_init(|| {
            Arc::new(Expected {
                pool,
                device: self.uuid,
                floor: AtomicU64::new(0),
                history: OnceLock::new(),
                has_left: AtomicBool::new(false),
            })
        });
        let opened = self.opened.load();
        opened.inner.check_after_reconnect(expected.clone());
    }

    /// From now on its counter must have the history of `recorded`, and at least the value that is recorded now.
    pub fn expect_history(&self, recorded: &Arc<Recorded>) {
        if let Some(expected) = self.expected.get() {
            expected.history.get_or_init(|| recorded.clone());
        }
        self.expect_counter(recorded.of(self.uuid));
    }

    /// From now on its counter must be at least `value`, which is durable on it.
    pub(super) fn expect_counter(&self, value: u64) {
        if let Some(expected) = self.expected.get() {
            expected.floor.fetch_max(value, Ordering::SeqCst);
        }
    }

    /// The device has left its pool: its label is about to be erased.
    pub fn expect_nothing(&self) {
        if let Some(expected) = self.expected.get() {
            expected.has_left.store(true, Ordering::SeqCst);
        }
    }

    /// Whether it has left its pool.
    pub(super) fn has_left(&self) -> bool {
        self.expected.get().is_some() && self.expected().is_none()
    }

    /// What is expected of a device that is in a pool.
    pub(super) fn expected(&self) -> Option<&Arc<Expected>> {
        let expected = self.expected.get();
        expected.filter(|expected| !expected.has_left.load(Ordering::SeqCst))
    }

    /// Reads label and counter past the page cache, and fails the device if it is another disk or an older one. Returns the
    /// counter; an empty one when nothing is expected of the device.
    ///
    /// # Errors
    /// [`VolumeError::Device`]. A read that fails is not counted, and does not fail the device.
    pub async fn verify(&self) -> Result<Slots, VolumeError> {
        let opened = self.opened("read")?;
        let Some(expected) = self.expected() else {
            return Ok(Slots::default());
        };
        let disk = &*opened.inner;
        let look = async |has_both_labels: bool| -> io::Result<_> {
            let floor = expected.floor.load(Ordering::SeqCst);
            let counter = counter::read_slots(disk, expected.pool, self.uuid, COUNTER_BYTES);
            let labels = async {
                if !has_both_labels {
                    return opened.label_turns.read(disk).await;
                }
                let (length, step) = (LABEL_AREA_BYTES as usize, label::COPY_STEP_BYTES);
                read_around(disk, 0, length, step, |area| label::verdict(area).is_ok()).await
            };
            let began = self.clock.now();
            let (labels, counter) = zip(labels, counter).await;
            let took = self.clock.now().saturating_sub(began);
            opened.probes.lock().note_check(took);
            self.note_readable(&opened, labels.is_ok() || counter.is_ok());
            let slots = counter?;
            expected.judge(&labels?, &slots, floor)?;
            if slots.has_damaged_slot() {
                // The next round of the counter then writes both slots.
                opened.activity.note_write();
            }
            Ok(slots)
        };
        let looked = match look(false).await {
            // That copy of the label may be damaged, or the read may have raced with a write.
            Err(error) if Changed::is_cause_of(&error) || may_be_bad_sector(&error) => {
                look(true).await
            }
            looked => looked,
        };
        looked.map_err(|source| self.failure(&opened, "read", source))
    }

    /// Checks that the device has its label of `pool`. Returns its counter with all that it has recorded.
    ///
    /// # Errors
    /// As for [`Device::verify`].
    pub async fn read_counter(&self, pool: Uuid) -> Result<Slots, VolumeError> {
        self.expect_label(pool);
        let slots = self.verify().await?;
        if !slots.may_have_table() {
            return Ok(slots);
        }
        let opened = self.opened("read")?;
        let read = counter::read(&*opened.inner, pool, self.uuid).await;
        read.map_err(|source| self.failure(&opened, "read", source))
    }

    /// The error of an operation of `opened`. If the disk has changed or is disconnected, the device fails for that reason.
    pub(super) fn failure(
        &self,
        opened: &Opened<D>,
        operation: &'static str,
        source: io::Error,
    ) -> VolumeError {
        self.fail_if_gone(opened, &source);
        self.error(operation, source)
    }

    pub(super) fn fail_if_gone(&self, opened: &Opened<D>, error: &io::Error) {
        if Disconnected::is_cause_of(error) {
            self.disconnect(opened, error.to_string());
        } else if let Some(changed) = Changed::of(error) {
            let cause = match changed {
                Changed::Reverted(_) => FailureCause::Reverted,
                Changed::Other(_) => FailureCause::Other,
            };
            opened.fail(cause, error.to_string());
            self.failing.notify(usize::MAX);
        }
    }
}
