//! Waiting until all volumes of a domain follow its last change.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Counts changes of a domain that are durable, and that not all volumes follow yet.
#[derive(Debug, Default)]
pub(super) struct Following {
    count: Mutex<usize>,
    ended: Condvar,
}

impl Following {
    pub(super) fn begin(&self) {
        *self.count.lock() += 1;
    }

    pub(super) fn end(&self) {
        *self.count.lock() -= 1;
        self.ended.notify_all();
    }

    pub(super) fn is_under_way(&self) -> bool {
        *self.count.lock() > 0
    }

    /// Waits until all volumes follow, `patience` at most; says whether they do. Not to be called on a reactor.
    pub(super) fn wait(&self, patience: Duration) -> bool {
        let until = Instant::now() + patience;
        let mut count = self.count.lock();
        while *count > 0 {
            if self.ended.wait_until(&mut count, until).timed_out() {
                return *count == 0;
            }
        }
        true
    }
}
