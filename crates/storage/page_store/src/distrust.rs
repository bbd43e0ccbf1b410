//! Replicas on a reverted disk. They have lost flushed writes, so they must not vote.

use uuid::Uuid;

use super::replica::geometry_of;
use super::{PAGE_BYTES, PageStore, Replica, StoreError};
use block::{BlockDevice, aligned_buffer};

impl<D: BlockDevice> Replica<D> {
    /// Erases both headers: the replica is empty until it is repaired. The caller flushes the device.
    ///
    /// # Errors
    /// [`StoreError::AreaTooSmall`], or the device's error.
    pub async fn erase_headers(&self) -> Result<(), StoreError> {
        let geometry = geometry_of(self)?;
        for copy in [0, 1] {
            let place = self.place(geometry.header_offset_bytes(copy), PAGE_BYTES)?;
            let zeroes = aligned_buffer(PAGE_BYTES as usize).freeze();
            self.device.write(place, zeroes).await?;
        }
        Ok(())
    }
}

impl<D: BlockDevice> PageStore<D> {
    /// Marks the replicas on `device` as stale, although they have missed no commit. A repair rewrites them completely.
    pub fn distrust(&mut self, device: Uuid) {
        let store = self.identity.store;
        for state in &mut self.replicas {
            if state.replica.device.uuid() == device {
                state.missed(store, "its device went back to an older state".into());
            }
        }
    }
}
