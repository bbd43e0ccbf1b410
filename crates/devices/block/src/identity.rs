//! Recognizing a device after it has reconnected.
//!
//! A device that is reached over a network can come back as another disk with the same identifiers, or as an older snapshot of
//! itself. Only its content shows that. The device knows when it has reconnected, and its user knows what it must contain.

use std::fmt;
use std::io;

/// What a device must contain to be the device that was opened. See [`BlockDevice::check_after_reconnect`](crate::BlockDevice).
pub trait ContentCheck: fmt::Debug + Send + Sync + 'static {
    /// How many bytes the check needs from the start of the device: a multiple of
    /// [`IO_ALIGNMENT_BYTES`](crate::IO_ALIGNMENT_BYTES), at most 1 MiB.
    fn length_bytes(&self) -> usize;

    /// Judges the first [`ContentCheck::length_bytes`] bytes. They were read after the reconnect, before any other operation.
    ///
    /// # Errors
    /// The device has other or older content.
    fn check(&self, start: &[u8]) -> Result<(), Changed>;
}

/// A device came back as another disk, as an older disk, or with settings that cannot be used. It holds the reason, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Changed {
    /// It is the same disk in an older state.
    Reverted(String),
    /// It has changed in another way.
    Other(String),
}

impl Changed {
    /// Whether this is why an operation failed.
    pub fn is_cause_of(error: &io::Error) -> bool {
        Self::of(error).is_some()
    }

    /// The change that has made an operation fail.
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl fmt::Display for Changed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Reverted(reason) | Self::Other(reason)) = self;
        f.write_str(reason)
    }
}

impl std::error::Error for Changed {}

impl From<Changed> for io::Error {
    fn from(changed: Changed) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, changed)
    }
}
