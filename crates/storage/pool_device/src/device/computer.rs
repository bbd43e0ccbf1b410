//! A device that is a local disk of one of the pool's servers.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use block::{Announcement, BlockDevice, Computer, ListName, Moment, Ranges, Recalled, Statement};

use uuid::Uuid;

use super::{Device, FailureCause, Opened};
use crate::error::VolumeError;
use crate::lease::Lease;

impl<D: BlockDevice> Device<D> {
    /// See [`BlockDevice::computer`].
    pub fn computer(&self) -> Option<Computer> {
        self.opened.load().inner.computer().cloned()
    }

    /// Whether a server of the pool lends it.
    pub fn is_lent(&self) -> bool {
        self.opened.load().inner.computer().is_some()
    }

    /// See [`BlockDevice::vouch`]. It does not touch the disk, so an error is not counted against the device.
    ///
    /// # Errors
    /// Those of [`BlockDevice::vouch`].
    pub async fn vouch(&self, statement: Statement<'_>) -> std::io::Result<Moment> {
        self.opened.load_full().inner.vouch(statement).await
    }

    /// See [`BlockDevice::recall`].
    pub fn recall(&self, bytes: &Range<u64>) -> Vec<(Range<u64>, Recalled)> {
        self.opened.load().inner.recall(bytes)
    }

    /// See [`BlockDevice::announce`]. An error counts as that of a write.
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn announce(&self, write: &Announcement) -> Result<ListName, VolumeError> {
        let opened = self.opened("write")?;
        let answer = opened.inner.announce(write).await;
        answer.or_else(|error| self.written(&opened, Err(error)))
    }

    /// See [`BlockDevice::take_announced`].
    pub fn take_announced(&self, volume: Uuid) -> Option<Ranges> {
        self.opened.load().inner.take_announced(volume.as_u128())
    }

    /// Whether it is out of use only because its server stopped answering. That is not recorded as a failure.
    pub fn is_disconnected(&self) -> bool {
        self.opened.load().is_disconnected.load(Ordering::SeqCst)
    }

    /// Whether no other server can have written to the device since this one has opened the pool.
    pub fn is_under_lease(&self) -> bool {
        let lease = self.lease.get();
        lease.is_none_or(|lease| lease.is_in_force(self.clock.now()))
    }

    /// From now on `lease` learns of a disconnection before any operation returns its error.
    pub fn report_to(&self, lease: &Arc<Lease>) {
        // Its server may have stopped answering while the pool was being opened.
        if self.lease.set(lease.clone()).is_ok() && self.is_disconnected() {
            lease.disconnected(self.uuid, self.clock.now());
        }
    }

    pub(super) fn disconnect(&self, opened: &Opened<D>, reason: String) {
        if let Some(lease) = self.lease.get()
            && opened.incarnation == self.incarnation()
        {
            lease.disconnected(self.uuid, self.clock.now());
        }
        // A device that had failed before remains failed.
        if opened.failed.get().is_none() {
            opened.is_disconnected.store(true, Ordering::SeqCst);
        }
        opened.fail(FailureCause::Other, reason);
        self.failing.notify(usize::MAX);
    }
}
