//! The storage below a device: its allocation, its location and its size.

use crate::error::VolumeError;
use block::{BlockDevice, Changed, Condition};

use super::Device;

impl<D: BlockDevice> Device<D> {
    /// Allocates a range (see [`BlockDevice::allocate`]).
    ///
    /// # Errors
    /// [`VolumeError::Device`]; [`VolumeError::is_full`] when there is no space.
    pub async fn allocate(&self, offset_bytes: u64, length_bytes: u64) -> Result<(), VolumeError> {
        let opened = self.opened("allocate")?;
        let result = opened.inner.allocate(offset_bytes, length_bytes).await;
        result.map_err(|source| self.failure(&opened, "allocate", source))
    }

    /// See [`BlockDevice::condition`]. A device that has shrunk fails, because the data at its end is gone.
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn condition(&self) -> Result<Condition, VolumeError> {
        let opened = self.opened("look at")?;
        let known_bytes = opened.inner.size_bytes();
        let failure = |source| self.failure(&opened, "look at", source);
        let now = opened.inner.condition().await.map_err(failure)?;
        if now.size_bytes < known_bytes {
            let why = format!(
                "it has shrunk from {known_bytes} to {} bytes",
                now.size_bytes
            );
            return Err(failure(Changed::Other(why).into()));
        }
        Ok(now)
    }

    /// See [`BlockDevice::deallocates`]. A failed device keeps its answer.
    pub fn deallocates(&self) -> bool {
        self.opened.load().inner.deallocates()
    }

    /// See [`BlockDevice::probe_deallocation`].
    pub async fn probe_deallocation(&self) {
        self.opened.load_full().inner.probe_deallocation().await;
    }

    /// See [`BlockDevice::extend`]. It applies to the current incarnation.
    pub fn extend(&self, size_bytes: u64) {
        self.opened.load().inner.extend(size_bytes);
    }
}
