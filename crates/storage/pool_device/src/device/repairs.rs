//! Verifying the metadata on a device. Its repairs wait here until the pool records them as events.

use uuid::Uuid;

use super::Device;
use crate::error::VolumeError;
use block::{BlockDevice, aligned_buffer};

/// How many repairs of one device wait for the pool. Further ones are only logged.
const MOST_WAITING: usize = 1000;

/// A kind of metadata that a device holds twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metadata {
    /// Its label.
    Label,
    /// The pool's configuration.
    Configuration,
    /// The keys of this volume.
    Keys(Uuid),
    /// The quorum region of a fence domain.
    QuorumRegion,
    /// The region log of this volume.
    RegionLog(Uuid),
}

impl<D: BlockDevice> Device<D> {
    /// Reads whole blocks from the disk itself. The page cache would hide damage that has come since they were last used.
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn read_medium(
        &self,
        offset_bytes: u64,
        length_bytes: usize,
    ) -> Result<bytes::BytesMut, VolumeError> {
        let opened = self.opened("read")?;
        let reading = opened
            .inner
            .read_past_cache(offset_bytes, aligned_buffer(length_bytes));
        let (result, buf) = reading.await;
        result.map(|()| buf).map_err(|source| {
            self.note(&self.errors.reads, format!("read: {source}"));
            self.failure(&opened, "read", source)
        })
    }

    /// Notes that `what` had `problem`, and was written again.
    pub fn note_repair(&self, what: Metadata, problem: String) {
        tracing::warn!(
            device = self.name(),
            ?what,
            problem,
            "metadata was repaired"
        );
        let mut repairs = self.repairs.lock();
        if repairs.len() < MOST_WAITING {
            repairs.push((what, problem));
        }
    }

    /// The repairs since the last call.
    pub fn take_repairs(&self) -> Vec<(Metadata, String)> {
        std::mem::take(&mut self.repairs.lock())
    }
}
