//! One pass of the copier over a volume, as the rest of the keeper sees it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use event_listener::Event;
use futures_lite::future::or;
use parking_lot::Mutex;
use volume::regions::Regions;

/// A pass first resynchronizes the volume, and then fills its new copies. It copies each region at most once.
#[derive(Default)]
pub struct Pass {
    is_stopped: AtomicBool,
    stopping: Event,
    /// The bytes that are copied of regions that are not valid yet, by region.
    ahead: Mutex<BTreeMap<u32, u64>>,
    /// What the resync had to leave. `None` while the resync runs.
    left_by_resync: Mutex<Option<Regions>>,
}

impl Pass {
    /// The pass ends after the pieces that are in flight. The keeper starts another if work is left.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.stopping.notify(usize::MAX);
    }

    /// Whether [`Pass::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    /// Runs `waiting`, unless the pass is stopped first.
    pub async fn unless_stopped<T>(&self, waiting: impl Future<Output = Option<T>>) -> Option<T> {
        let stopped = async {
            let stopping = self.stopping.listen();
            if !self.is_stopped() {
                stopping.await;
            }
            None
        };
        or(stopped, waiting).await
    }

    pub(super) fn ahead(&self) -> BTreeMap<u32, u64> {
        self.ahead.lock().clone()
    }

    /// Notes progress in a region that is not valid yet.
    pub fn note_copied(&self, region: u32, bytes: u64) {
        *self.ahead.lock().entry(region).or_default() += bytes;
    }

    /// The region is valid or was given up, so the region log shows its progress.
    pub fn forget(&self, region: u32) {
        self.ahead.lock().remove(&region);
    }

    /// Whether the pass is still in its first part.
    pub fn is_resyncing(&self) -> bool {
        self.left_by_resync.lock().is_none()
    }

    /// Notes the end of the resync, and the regions that it had to leave.
    pub fn end_resync(&self, left: Regions) {
        *self.left_by_resync.lock() = Some(left);
    }

    /// Stops the filling of new copies if `urgent` has regions that the resync of this pass has not seen.
    pub fn make_way_for(&self, mut urgent: Regions) {
        if let Some(left) = &*self.left_by_resync.lock() {
            if left.count() == urgent.count() {
                urgent.subtract(left);
            }
            if !urgent.is_empty() {
                self.stop();
            }
        }
    }
}
