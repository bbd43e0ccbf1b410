//! Whether clients use a device: for copies that give way to them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Use by clients. Noting it costs a look at what hardly ever changes, unless somebody asks.
#[derive(Default)]
pub(super) struct InUse {
    /// A client has used it since somebody asked.
    used: AtomicBool,
    /// How often somebody asked and a client had.
    count: AtomicU64,
}

impl InUse {
    /// A client uses it.
    pub(super) fn note(&self) {
        // One that is missed for a moment does not matter, nor does any order.
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
    }

    /// Another number than before when a client has used it since anybody asked last.
    pub(super) fn ask(&self) -> u64 {
        if self.used.load(Ordering::Relaxed) && self.used.swap(false, Ordering::Relaxed) {
            self.count.fetch_add(1, Ordering::Relaxed);
        }
        self.count.load(Ordering::Relaxed)
    }
}
