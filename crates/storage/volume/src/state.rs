//! The state that the mirror keeps for the whole volume, whether that is thick or thin.

use std::sync::Arc;

use block::BlockDevice;
use pool_device::error::VolumeError;

use crate::Volume;
use crate::opening::UNOPENED;
use crate::translate::Map;

impl<D> Volume<D> {
    /// Makes the keeper and the health check examine it again.
    pub fn mark_changed(&self) {
        self.mirror().mark_changed();
    }
}

impl<D: BlockDevice> Volume<D> {
    /// Where its own copies are now. A volume that is not served has a map too.
    pub fn map(&self) -> Arc<Map> {
        self.mirror().map()
    }

    /// Why it is not served, for example a missing device. `None` if it is served.
    pub fn fault(&self) -> Option<String> {
        match self.is_unopened() {
            true => Some(UNOPENED.into()),
            false => self.mirror().fault(),
        }
    }

    /// Fails if it is not open yet, or could not be opened.
    pub fn check_served(&self) -> Result<(), VolumeError> {
        if self.is_unopened() {
            let (volume, reason) = (self.context.name(), UNOPENED.into());
            return Err(VolumeError::NotServed { volume, reason });
        }
        self.mirror().check_served()
    }

    /// Whether [`Volume::close`] or [`Volume::shut`] was called.
    pub fn is_closed(&self) -> bool {
        self.mirror().is_closed()
    }

    /// See [`crate::Mirror::writes_refused`].
    pub fn writes_refused(&self) -> Option<String> {
        self.mirror().writes_refused()
    }

    /// Whether writes are durable when they are acknowledged.
    pub fn is_durable(&self) -> bool {
        self.mirror().is_durable()
    }

    /// See [`crate::Mirror::make_durable`].
    pub fn make_durable(&self, wanted: bool) -> bool {
        self.mirror().make_durable(wanted)
    }

    /// Waits until no request uses an older layout than the present one.
    pub fn drained(&self) -> impl Future<Output = ()> {
        self.mirror().drained()
    }
}
