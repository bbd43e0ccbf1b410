//! Whether a cached volume has writes that guests have not flushed, and how often such writes may have been lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use uuid::Uuid;

use super::Mirror;

/// The state of one volume's write cache. It stays the same when the volume is opened again.
#[derive(Debug, Default)]
pub struct WriteCache {
    /// It is odd if a write has ended since the last flush began. That flush makes it even.
    changes: AtomicU64,
    /// The value of `changes` up to which all writes are flushed, or were counted as lost.
    flushed: AtomicU64,
    losses: AtomicU64,
}

impl WriteCache {
    /// Notes a guest's write, before it is acknowledged. Only the first write after a flush stores anything.
    #[inline]
    pub fn note_write(&self) {
        if self.changes.load(SeqCst) & 1 == 0 {
            self.changes.fetch_or(1, SeqCst);
        }
    }

    /// Returns a number for all writes so far. Later writes get higher ones.
    fn writes_so_far(&self) -> u64 {
        let even = |changes: u64| changes.next_multiple_of(2);
        let update = |changes| Some(even(changes));
        let (Ok(before) | Err(before)) = self.changes.fetch_update(SeqCst, SeqCst, update);
        even(before)
    }

    /// Runs a flush of the whole volume. If it succeeds, the writes before it can no longer be lost.
    ///
    /// # Errors
    /// That of `flush`.
    pub async fn flush_with<E>(&self, flush: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        let writes = self.writes_so_far();
        flush.await?;
        self.flushed.fetch_max(writes, SeqCst);
        Ok(())
    }

    /// Notes that the device with the only copy has failed. That counts as a loss if some writes were not flushed.
    pub fn note_failed_device(&self) {
        let writes = self.writes_so_far();
        if self.flushed.fetch_max(writes, SeqCst) < writes {
            self.losses.fetch_add(1, SeqCst);
        }
    }

    /// How often acknowledged writes may have been lost.
    pub fn losses(&self) -> u64 {
        self.losses.load(SeqCst)
    }
}

/// The write caches of a pool's volumes. Each lives as long as a session uses its volume.
#[derive(Default)]
pub(super) struct WriteCaches(Mutex<BTreeMap<Uuid, Weak<WriteCache>>>);

impl<D> Mirror<D> {
    /// The state of the volume's write cache. It is forgotten when nobody keeps the result.
    pub fn write_cache(&self) -> Arc<WriteCache> {
        let mut all = self.reports.write_caches.0.lock();
        if let Some(cache) = all.get(&self.uuid).and_then(Weak::upgrade) {
            return cache;
        }
        if all.len().is_power_of_two() {
            all.retain(|_, cache| cache.strong_count() > 0);
        }
        let cache = Arc::default();
        all.insert(self.uuid, Arc::downgrade(&cache));
        cache
    }
}
