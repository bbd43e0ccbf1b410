//! The pool's lock. It protects the configuration, the open devices and the free space.
//!
//! - **Grants and fences go first.** A caller of [`PoolLock::lock_first`] waits for the present holder and for at most one
//!   ordinary caller, however many are queued. Ordinary callers still get their turns, so a stream of grants cannot stop a
//!   detach.
//! - **The devices can be read without the lock.** Each holder that has changed them publishes them when it lets go.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use arc_swap::ArcSwap;
use async_lock::{Mutex, MutexGuard};
use block::BlockDevice;
use event_listener::{Event, EventListener};
use pool_config::{ConfigStore, DeviceRecord};
use pool_device::device::Device;
use uuid::Uuid;

use super::Inner;

/// The devices of the pool, as the last holder of the lock left them.
pub struct PublishedDevices<D> {
    /// `None` while there is no pool.
    pub(super) pool: Option<Uuid>,
    /// The devices that are open.
    pub devices: BTreeMap<Uuid, Arc<Device<D>>>,
    /// The records of all devices, including the missing ones.
    pub records: BTreeMap<Uuid, DeviceRecord>,
}

/// See the [module](self).
pub(super) struct PoolLock<D> {
    /// An ordinary caller holds this until it lets go of `inner`. So only one of them at a time competes with the urgent ones.
    ordinary: Mutex<()>,
    /// Held by the one caller that waits for `inner`, so that no later caller can overtake it.
    next: Mutex<()>,
    inner: Mutex<Inner<D>>,
    published: ArcSwap<PublishedDevices<D>>,
    changed: Event,
}

/// The pool's lock, held.
pub struct PoolGuard<'a, D: BlockDevice> {
    lock: &'a PoolLock<D>,
    may_have_changed: bool,
    inner: MutexGuard<'a, Inner<D>>,
    _ordinary: Option<MutexGuard<'a, ()>>,
}

impl<D> Default for PoolLock<D> {
    fn default() -> Self {
        PoolLock {
            ordinary: Mutex::default(),
            next: Mutex::default(),
            inner: Mutex::default(),
            published: ArcSwap::from_pointee(PublishedDevices {
                pool: None,
                devices: BTreeMap::new(),
                records: BTreeMap::new(),
            }),
            changed: Event::new(),
        }
    }
}

impl<D: BlockDevice> PoolLock<D> {
    /// Waits for the lock behind all other callers.
    pub(super) async fn lock(&self) -> PoolGuard<'_, D> {
        let ordinary = self.ordinary.lock().await;
        let mut guard = self.lock_first().await;
        guard._ordinary = Some(ordinary);
        guard
    }

    /// Waits for the lock ahead of the callers of [`PoolLock::lock`].
    pub(super) async fn lock_first(&self) -> PoolGuard<'_, D> {
        let _next = self.next.lock().await;
        self.guard(self.inner.lock().await)
    }

    /// The lock, if it is free.
    pub(super) fn try_lock(&self) -> Option<PoolGuard<'_, D>> {
        self.inner.try_lock().map(|inner| self.guard(inner))
    }

    /// The devices. This never waits, and does not show a change that is still being made.
    pub(super) fn published(&self) -> Arc<PublishedDevices<D>> {
        self.published.load_full()
    }

    /// Resolves when [`PoolLock::published`] changes. Call it before reading that.
    pub(super) fn next_publication(&self) -> EventListener {
        self.changed.listen()
    }

    fn guard<'a>(&'a self, inner: MutexGuard<'a, Inner<D>>) -> PoolGuard<'a, D> {
        PoolGuard {
            lock: self,
            may_have_changed: false,
            inner,
            _ordinary: None,
        }
    }

    fn publish(&self, inner: &Inner<D>) {
        let (config, no_records) = (
            inner.config.as_ref().map(ConfigStore::config),
            BTreeMap::new(),
        );
        let pool = config.map(|config| config.pool.uuid);
        let records = config.map_or(&no_records, |config| &config.devices);
        let before = self.published.load();
        let opened = inner.devices.values().map(Arc::as_ptr);
        if before.pool == pool
            && before.records == *records
            && before.devices.values().map(Arc::as_ptr).eq(opened)
        {
            return;
        }
        self.published.store(Arc::new(PublishedDevices {
            pool,
            devices: inner.devices.clone(),
            records: records.clone(),
        }));
        self.changed.notify(usize::MAX);
    }
}

impl<D: BlockDevice> Deref for PoolGuard<'_, D> {
    type Target = Inner<D>;

    fn deref(&self) -> &Inner<D> {
        &self.inner
    }
}

impl<D: BlockDevice> DerefMut for PoolGuard<'_, D> {
    fn deref_mut(&mut self) -> &mut Inner<D> {
        self.may_have_changed = true;
        &mut self.inner
    }
}

impl<D: BlockDevice> Drop for PoolGuard<'_, D> {
    fn drop(&mut self) {
        if self.may_have_changed {
            self.lock.publish(&self.inner);
        }
    }
}
