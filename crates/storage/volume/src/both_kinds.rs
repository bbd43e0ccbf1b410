//! Questions about a volume's data, whether it is thick or thin.
//!
//! The mirror can answer them only for its own copies. Its methods have other names, so that no call through
//! [`Volume::mirror`] is taken for one of these.

use std::time::Duration;

use block::BlockDevice;
use pool_device::error::VolumeError;

use crate::thin::ThinUsage;
use crate::{Awaited, Volume};

impl<D: BlockDevice> Volume<D> {
    /// Whether the path that does not wait is worth a try. It is not if every device has to be waited for.
    pub fn answers_now(&self) -> bool {
        self.thin().answers_now()
    }

    /// Whether it can make a range read as zeroes without writing it. A thin volume always can. `None` while the volume is not
    /// served.
    pub fn deallocates(&self) -> Option<bool> {
        Some(self.mirror().copies_deallocate()? || self.thin().is_on())
    }

    /// What writes wait for, when one copy has failed them and the other one does not answer. It may be a copy of a slab.
    pub fn awaited(&self) -> Option<Awaited> {
        self.thin().awaited()
    }

    /// Flushes, and waits for at most `limit`.
    ///
    /// # Errors
    /// [`VolumeError`]. If the time is up, it names the devices that have not answered.
    pub async fn flush_in_time(&self, limit: Duration) -> Result<(), VolumeError> {
        if let Some(flushed) = self.context.clock.at_most(limit, self.flush()).await {
            return flushed;
        }
        self.mirror().layout()?;
        let hung = match self.thin().is_on() {
            true => self.thin().count_hangs(),
            false => self.mirror().count_hangs(),
        };
        let device = match hung.is_empty() {
            true => format!("of volume {}", self.context.name()),
            false => hung.join(", "),
        };
        Err(VolumeError::hang(device, "flush", limit))
    }

    /// Deals with the atomic writes that a crash has interrupted, and returns their number. It runs before the volume is served.
    /// A thick volume replays them now. A thin one does so when its tables are read, before it serves data.
    ///
    /// # Errors
    /// [`VolumeError`], if no log can be read or a replay fails.
    pub async fn replay_intents(&self) -> Result<u32, VolumeError> {
        self.thin().find_intents().await
    }

    /// Whether [`Volume::finish_intents`] has something to do.
    pub fn has_stuck_intents(&self) -> bool {
        self.thin().has_stuck_intents()
    }

    /// Finishes the atomic writes that are stuck, or that still wait for their replay. Only one call may run at a time.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn finish_intents(&self) -> Result<(), VolumeError> {
        self.thin().replay(&|| false).await?;
        let write_thin = async |at, data| self.thin().repeat_stuck(at, data).await;
        self.mirror().finish_unerased_intents(write_thin).await
    }

    /// How much of the data in its own copies has no checksums. `None` if that is not known. Slabs answer for themselves.
    pub fn missing_checksum_bytes(&self) -> Option<u64> {
        match self.record().thin {
            Some(_) => Some(0),
            None => self.mirror().checksum_status()?.missing_bytes,
        }
    }

    /// The space of a thin volume. It waits for nothing. `None` for a thick volume.
    pub fn thin_usage(&self) -> Option<ThinUsage> {
        self.thin().usage()
    }

    /// Waits after a change of `length_bytes` has failed with [`VolumeError::NoSlot`], until it is worth repeating. The keeper
    /// sees a waiting write meanwhile. The future may be dropped.
    pub async fn wait_for_slot(&self, length_bytes: u64) {
        self.thin().wait_for_slot(length_bytes).await;
    }
}
