//! Whether clients use a device, so that background copies can yield to them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Tracks use by clients. Noting a use usually only reads a flag, which changes only after [`InUse::ask`].
#[derive(Default)]
pub(super) struct InUse {
    /// A client has used the device since the last [`InUse::ask`].
    used: AtomicBool,
    /// How often [`InUse::ask`] found the flag set.
    count: AtomicU64,
}

impl InUse {
    /// Notes a use by a client.
    pub(super) fn note(&self) {
        // Relaxed ordering is enough, and briefly missing a use does no harm.
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
    }

    /// A number that changes when a client has used the device since the last call.
    pub(super) fn ask(&self) -> u64 {
        if self.used.load(Ordering::Relaxed) && self.used.swap(false, Ordering::Relaxed) {
            self.count.fetch_add(1, Ordering::Relaxed);
        }
        self.count.load(Ordering::Relaxed)
    }
}
