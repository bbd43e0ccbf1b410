//! The mode parameters that can be changed, shared by all nexuses (SPC-4 7.5).

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use block::BlockDevice;
use scsi::unit_attention::UnitAttention;
use volume_manager::private_region::{MediumState, PrivateRegion, PrivateRegionError};
use volume_manager::{VolumeError, Writes};

use super::LogicalUnit;
use super::changing::Changing;
use crate::response::Failure;

/// The current values. Power on and resets restore the defaults, except that a write cache stays off. The initiator that turned
/// it off no longer flushes, and would not notice another initiator's reset.
#[derive(Debug)]
pub(crate) struct ModeParameters {
    descriptor_sense: AtomicBool,
    write_protected: AtomicBool,
    task_aborted_status: AtomicBool,
    /// The volume has a write cache, as far as initiators have been told.
    has_write_cache: AtomicBool,
    /// An initiator has turned it off. The private region has it too, so that a restart does not forget it.
    write_cache_off: AtomicBool,
}

impl ModeParameters {
    /// The defaults for a volume with this write mode.
    pub(crate) fn of(writes: Writes, write_cache_off: bool) -> Self {
        Self {
            has_write_cache: AtomicBool::new(writes == Writes::Cached),
            write_cache_off: AtomicBool::new(write_cache_off),
            descriptor_sense: AtomicBool::new(false),
            write_protected: AtomicBool::new(false),
            task_aborted_status: AtomicBool::new(Self::DEFAULT_TAS),
        }
    }

    /// TAS is set by default, so that a guest learns at once that another has aborted its tasks.
    pub(crate) const DEFAULT_TAS: bool = true;

    /// D_SENSE in the Control mode page.
    pub(crate) fn descriptor_sense(&self) -> bool {
        self.descriptor_sense.load(SeqCst)
    }

    /// SWP in the Control mode page.
    pub(crate) fn write_protected(&self) -> bool {
        self.write_protected.load(SeqCst)
    }

    /// TAS in the Control mode page.
    pub(crate) fn task_aborted_status(&self) -> bool {
        self.task_aborted_status.load(SeqCst)
    }

    /// WCE in the Caching mode page by default; also whether MODE SELECT may change it. Nobody turns on a cache that the
    /// operator has not allowed.
    pub(crate) fn has_write_cache(&self) -> bool {
        self.has_write_cache.load(SeqCst)
    }

    /// WCE in the Caching mode page.
    pub(crate) fn write_cache_enabled(&self) -> bool {
        self.has_write_cache() && !self.write_cache_off.load(SeqCst)
    }

    /// Sets all but WCE; true when anything changed.
    pub(crate) fn set(&self, descriptor_sense: bool, swp: bool, tas: bool) -> bool {
        let mut changed = self.descriptor_sense.swap(descriptor_sense, SeqCst) != descriptor_sense;
        changed |= self.write_protected.swap(swp, SeqCst) != swp;
        changed |= self.task_aborted_status.swap(tas, SeqCst) != tas;
        changed
    }

    /// Brings back the defaults.
    pub(crate) fn reset(&self) {
        self.set(false, false, Self::DEFAULT_TAS);
    }
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// Prepares to turn the write cache off: makes new writes durable, and flushes the earlier ones. It holds no lock, because a
    /// flush may take long.
    ///
    /// # Errors
    /// The flush's [`VolumeError`]. New writes stay durable, but initiators must keep flushing.
    pub(crate) async fn write_back(&self) -> Result<(), VolumeError> {
        self.volume.make_durable(true);
        self.volume.flush().await
    }

    /// Applies the volume's write mode, and tells all initiators if it has changed.
    ///
    /// # Errors
    /// [`VolumeError`] of a flush: initiators go on flushing themselves.
    pub(crate) async fn follow_writes(&self) -> Result<(), VolumeError> {
        while !self.follows_writes() {
            if self.mode.has_write_cache() {
                // Initiators stop flushing when they learn that there is no cache, so earlier writes are flushed first. The lock
                // is not held, so that no fence waits for the flush.
                self.volume.flush().await?;
            }
            let change = self.changing().await;
            let cached = self.volume.record().writes == Writes::Cached;
            if self.mode.has_write_cache() != cached {
                if self.mode.write_cache_off.load(SeqCst) {
                    // The operator's setting overrides an initiator's. If that cannot be stored, the cache stays off.
                    let _ = change.turn_write_cache(true).await;
                }
                self.mode.has_write_cache.store(cached, SeqCst);
                self.attention_all(UnitAttention::ModeParametersChanged, None);
            }
        }
        Ok(())
    }

    /// Takes over the stored setting of the cache, before any initiator has seen it.
    pub(super) fn restore_write_cache_off(&self, is_off: bool) {
        self.volume.make_durable(is_off);
        self.mode.write_cache_off.store(is_off, SeqCst);
    }

    /// Restores the cache's setting after a failure of the private region. A cache that initiators believe to be off stays off.
    pub(super) async fn restore_write_cache(
        &self,
        region: &PrivateRegion<D>,
    ) -> Result<(), PrivateRegionError> {
        let known = self.mode.write_cache_off.load(SeqCst);
        let off = |medium: &mut MediumState| medium.write_cache_off |= known;
        region.change_medium(off).await?;
        if !known && region.medium().await?.write_cache_off {
            self.volume.make_durable(true);
            self.mode.write_cache_off.store(true, SeqCst);
            self.attention_all(UnitAttention::ModeParametersChanged, None);
        }
        Ok(())
    }

    /// Whether initiators have been told the volume's current write mode.
    pub(crate) fn follows_writes(&self) -> bool {
        self.mode.has_write_cache() == (self.volume.record().writes == Writes::Cached)
    }
}

impl<D: BlockDevice> Changing<'_, D> {
    /// Sets WCE for an initiator, and returns whether it changed. Call [`LogicalUnit::write_back`] before turning it off. `None`
    /// means that the cache was turned on since that call, which must be repeated.
    pub(crate) async fn enable_write_cache(&self, enabled: bool) -> Result<Option<bool>, Failure> {
        if !self.mode.has_write_cache() {
            return Ok(Some(false));
        }
        if !enabled && !self.volume.make_durable(true) {
            return Ok(None);
        }
        self.turn_write_cache(enabled).await.map(Some)
    }

    /// Turns the write cache on or off durably. Returns whether it changed.
    async fn turn_write_cache(&self, enabled: bool) -> Result<bool, Failure> {
        self.keep_medium(|medium| medium.write_cache_off = !enabled)
            .await?;
        self.volume.make_durable(!enabled);
        Ok(self.mode.write_cache_off.swap(!enabled, SeqCst) == enabled)
    }
}
