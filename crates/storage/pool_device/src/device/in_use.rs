//! Whether clients use a device, so that background copies can yield to them.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

thread_local! {
    /// The thread is polling a future of [`in_background`].
    static IN_BACKGROUND: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` so that its I/O does not count as a guest's use of devices. Otherwise a job would yield to itself.
pub async fn in_background<T>(work: impl Future<Output = T>) -> T {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IN_BACKGROUND.set(self.0);
        }
    }
    let mut work = pin!(work);
    poll_fn(|context| {
        let _restore = Restore(IN_BACKGROUND.replace(true));
        work.as_mut().poll(context)
    })
    .await
}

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
    #[inline]
    pub(super) fn note(&self) {
        // Relaxed ordering is enough, and briefly missing a use does no harm.
        if !self.used.load(Ordering::Relaxed) && !IN_BACKGROUND.get() {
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
