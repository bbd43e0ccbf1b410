//! Tells each initiator once that a cached volume may have lost acknowledged writes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use scsi::Sense;
use scsi::sense::{AdditionalSense, SenseKey};
use volume_manager::volume::WriteCache;

use crate::response::Failure;

/// The write cache of a volume, as one initiator knows it.
pub(crate) struct SessionCache {
    pub(crate) shared: Arc<WriteCache>,
    /// The losses that the initiator was told of, or that are older than its use of the volume.
    known_losses: AtomicU64,
}

impl SessionCache {
    /// Fails once after each loss. It is not a MEDIUM ERROR, because Linux would repeat the flush, and that would succeed.
    pub(crate) fn report_loss(&self) -> Result<(), Failure> {
        let losses = self.shared.losses();
        match self.known_losses.fetch_max(losses, SeqCst) < losses {
            true => Err(Sense::new(SenseKey::HardwareError, AdditionalSense::WRITE_ERROR).into()),
            false => Ok(()),
        }
    }
}

/// The caches that an initiator knows, by LUN. They outlast a logical unit, which is replaced when its volume is reopened.
#[derive(Default)]
pub(crate) struct SessionCaches(Mutex<BTreeMap<u16, Arc<SessionCache>>>);

impl SessionCaches {
    /// What the initiator knows of the cache of the volume at `lun`.
    pub(crate) fn of(&self, lun: u16, shared: Arc<WriteCache>) -> Arc<SessionCache> {
        let mut all = self.0.lock();
        if let Some(known) = all.get(&lun).filter(|it| Arc::ptr_eq(&it.shared, &shared)) {
            return known.clone();
        }
        let cache = Arc::new(SessionCache {
            known_losses: AtomicU64::new(shared.losses()),
            shared,
        });
        all.insert(lun, cache.clone());
        cache
    }
}

/// The caches by initiator name. All paths and queues of a guest share them, or an idle path would report the loss days later.
#[derive(Default)]
pub(crate) struct AllCaches(Mutex<BTreeMap<Arc<str>, Weak<SessionCaches>>>);

impl AllCaches {
    /// They are forgotten when the last session of the initiator has ended.
    pub(crate) fn of(&self, initiator: &Arc<str>) -> Arc<SessionCaches> {
        let mut all = self.0.lock();
        if let Some(caches) = all.get(initiator).and_then(Weak::upgrade) {
            return caches;
        }
        all.retain(|_, caches| caches.strong_count() > 0);
        let caches = Arc::default();
        all.insert(initiator.clone(), Arc::downgrade(&caches));
        caches
    }
}
