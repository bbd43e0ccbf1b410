//! The health of a device, and its error counters.

use std::sync::atomic::{AtomicU64, Ordering};

pub use pool_model::DeviceErrors;

/// Whether a device is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceHealth {
    /// It is in use.
    Online,
    /// Every operation fails at once, until the device is reopened.
    Failed {
        /// The error, or who failed it.
        reason: String,
    },
}

/// The counters behind [`DeviceErrors`].
#[derive(Default)]
pub(super) struct ErrorCounters {
    pub(super) reads: AtomicU64,
    pub(super) writes: AtomicU64,
    pub(super) flushes: AtomicU64,
    pub(super) hangs: AtomicU64,
}

impl ErrorCounters {
    pub(super) fn count(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn read(&self) -> DeviceErrors {
        DeviceErrors {
            reads: self.reads.load(Ordering::Relaxed),
            writes: self.writes.load(Ordering::Relaxed),
            flushes: self.flushes.load(Ordering::Relaxed),
            hangs: self.hangs.load(Ordering::Relaxed),
        }
    }
}
