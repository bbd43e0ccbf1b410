//! What the keeper remembers between two scans. A restart may lose all of it.
//!
//! Each subject has a type with private fields, and a lock that is held only for a few statements.

mod copying;
mod keys;
mod plexes;
mod stores;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use uuid::Uuid;

use super::awake::Awake;
use super::notices::Notices;
use super::pending_free::Releasing;
use super::repair::{Downtime, RepairMemory};
use super::troubled_devices::DeviceTrouble;

pub(in crate::pool) use copying::CopyStatus;
pub(in crate::pool) use plexes::Trouble;
pub(super) use timers::{Backoff, Timer};

/// The keeper's state of a volume, by subject.
#[derive(Default)]
pub(super) struct VolumeKeeper {
    pub(super) locks: ChangeLocks,
    pub(super) plexes: plexes::PlexTroubles,
    pub(super) copying: copying::Copying,
    pub(super) queue: super::queue::Attempts,
    pub(super) keys: keys::KeysCare,
    pub(super) stores: stores::StoreDelays,
    pub(super) room: stores::KeptRoom,
    pub(super) releasing: Releasing,
    pub(super) log_format: super::log_format::Attempt,
    /// The next sweep of its region log.
    pub(super) sweep: Timer,
    /// The next attempt to finish stuck atomic writes.
    pub(super) intents: Timer,
}

/// The locks that serialize the changes of one volume.
#[derive(Default)]
pub(super) struct ChangeLocks {
    plexes: Arc<async_lock::Mutex<()>>,
    keys: Arc<async_lock::Mutex<()>>,
    snapshots: Arc<async_lock::Mutex<()>>,
}

impl ChangeLocks {
    /// Whether a task holds one of them, or waits for one.
    fn are_in_use(&self) -> bool {
        let locks = [&self.plexes, &self.keys, &self.snapshots];
        locks.into_iter().any(|lock| Arc::strong_count(lock) > 1)
    }

    /// Held while the plexes change, or are attached or detached.
    pub(super) fn plexes(&self) -> Arc<async_lock::Mutex<()>> {
        self.plexes.clone()
    }

    /// Held while the replicas of the keys change, from reading the members to committing the record. With a member list older
    /// than the record, new members would look like leftovers.
    pub(super) fn keys(&self) -> Arc<async_lock::Mutex<()>> {
        self.keys.clone()
    }

    /// Held while snapshots of the volume are taken or deleted, or their store is deleted.
    pub(super) fn snapshots(&self) -> Arc<async_lock::Mutex<()>> {
        self.snapshots.clone()
    }
}

/// The keeper's state of a device, by subject.
#[derive(Default)]
pub(super) struct DeviceKeeper {
    pub(super) trouble: DeviceTrouble,
    pub(super) downtime: Downtime,
    /// The next attempt to write its copy of the configuration.
    pub(super) config: Backoff,
    /// The next attempt to remove it from the pool, after it was replaced.
    pub(super) removal: Backoff,
}

/// The volumes that have shared the last verification of the labels and the configuration.
#[derive(Default)]
pub(super) struct MetadataRound {
    pub(super) volumes: BTreeSet<Uuid>,
    /// Until when more volumes may share it.
    pub(super) until: Duration,
}

/// All state of the keeper. A caller must not lock a subject that it has locked already. It locks volumes and devices last.
#[derive(Default)]
pub(super) struct State {
    volumes: Mutex<BTreeMap<Uuid, VolumeKeeper>>,
    devices: Mutex<BTreeMap<Uuid, DeviceKeeper>>,
    awake: Mutex<Awake>,
    notices: Mutex<Notices>,
    repairs: Mutex<RepairMemory>,
    config_check: Mutex<Timer>,
    metadata_check: Mutex<Option<Duration>>,
    metadata_round: Mutex<MetadataRound>,
    is_config_lost: AtomicBool,
    is_closing: AtomicBool,
}

impl State {
    pub(super) fn volume(&self, volume: Uuid) -> MappedMutexGuard<'_, VolumeKeeper> {
        MutexGuard::map(self.volumes.lock(), |all| all.entry(volume).or_default())
    }

    /// Forgets the volumes that do not exist, once they are an eighth of the `count` that do. Removing each entry with its volume
    /// would not be enough, because a task that is still ending brings the entry back.
    pub(super) fn forget_deleted(&self, count: usize, exists: impl Fn(Uuid) -> bool) {
        let mut volumes = self.volumes.lock();
        if volumes.len() > count + count / 8 {
            let deleted =
                volumes.extract_if(.., |uuid, it| !exists(*uuid) && !it.locks.are_in_use());
            let deleted = Vec::from_iter(deleted);
            // Their reserved space is dropped outside the lock.
            drop(volumes);
            drop(deleted);
        }
    }

    pub(super) fn for_each_volume(&self, change: impl FnMut(&mut VolumeKeeper)) {
        self.volumes.lock().values_mut().for_each(change);
    }

    pub(super) fn device(&self, device: Uuid) -> MappedMutexGuard<'_, DeviceKeeper> {
        MutexGuard::map(self.devices.lock(), |all| all.entry(device).or_default())
    }

    pub(super) fn forget_device(&self, device: Uuid) {
        self.devices.lock().remove(&device);
    }

    pub(super) fn awake(&self) -> MutexGuard<'_, Awake> {
        self.awake.lock()
    }

    pub(super) fn notices(&self) -> MutexGuard<'_, Notices> {
        self.notices.lock()
    }

    pub(super) fn repairs(&self) -> MutexGuard<'_, RepairMemory> {
        self.repairs.lock()
    }

    /// The next check of the copies of the configuration.
    pub(super) fn config_check(&self) -> MutexGuard<'_, Timer> {
        self.config_check.lock()
    }

    /// When the labels, the configuration and the keys are verified next.
    pub(super) fn metadata_check(&self) -> MutexGuard<'_, Option<Duration>> {
        self.metadata_check.lock()
    }

    pub(super) fn metadata_round(&self) -> MutexGuard<'_, MetadataRound> {
        self.metadata_round.lock()
    }

    /// Makes the next scan check the configuration and all volumes.
    pub(super) fn check_everything(&self) {
        self.config_check().advance_to(Duration::ZERO);
        self.awake().mark_all_changed();
    }

    /// Whether the last commit of the configuration has failed.
    pub(super) fn is_config_lost(&self) -> bool {
        self.is_config_lost.load(SeqCst)
    }

    /// Notes the result of a commit. Returns whether it differs from the result before.
    pub(super) fn set_config_lost(&self, is_lost: bool) -> bool {
        self.is_config_lost.swap(is_lost, SeqCst) != is_lost
    }

    /// Whether the pool is being closed, so that the keeper starts nothing.
    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(SeqCst)
    }

    pub(super) fn set_closing(&self, is_closing: bool) {
        self.is_closing.store(is_closing, SeqCst);
    }

    /// Forgets everything but whether the pool is being closed.
    pub(super) fn clear(&self) {
        // The reserved space of the volumes is dropped outside the lock.
        let volumes = take(&mut *self.volumes.lock());
        drop(volumes);
        self.devices.lock().clear();
        take(&mut *self.awake());
        take(&mut *self.notices());
        take(&mut *self.repairs());
        take(&mut *self.config_check());
        take(&mut *self.metadata_check());
        take(&mut *self.metadata_round());
        self.set_config_lost(false);
    }
}
