//! What the keeper remembers between two scans. A restart may lose all of it.
//!
//! Each subject has a type with private fields, and a lock that is held only for a few statements.

mod copying;
mod devices;
mod keys;
mod plexes;
mod stores;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use uuid::Uuid;

use super::awake::Awake;
use super::notices::Notices;
use super::pending_free::Releasing;
use crate::pool::repair::{Downtime, RepairMemory};

pub use copying::{CopyStatus, Copying};
pub use devices::DeviceTrouble;
pub use keys::KeysCare;
pub use plexes::{PlexTroubles, Trouble};
pub use stores::StoreDelays;
pub use timers::{Backoff, Timer};

/// The keeper's state of a volume, by subject.
#[derive(Default)]
pub struct VolumeKeeper {
    pub(super) locks: ChangeLocks,
    /// Its failing and its detached plexes.
    pub plexes: plexes::PlexTroubles,
    /// Its copier.
    pub copying: copying::Copying,
    /// Why each queued job could not begin although it was its turn.
    pub queue_troubles: BTreeMap<Uuid, String>,
    /// The checks of its keys.
    pub keys: keys::KeysCare,
    /// The delays after failed changes of its stores.
    pub stores: stores::StoreDelays,
    pub(in crate::pool) room: stores::KeptRoom,
    pub(super) releasing: Releasing,
    /// Why the last change of the format of its region log has failed.
    pub log_format_failure: Option<String>,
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
pub struct DeviceKeeper {
    /// Its errors and its hangs.
    pub trouble: DeviceTrouble,
    pub(in crate::pool) downtime: Downtime,
    /// Until when it is expected to follow the other disks of its server.
    pub(in crate::pool) awaited_until: Duration,
    /// An operator is about to fail it, so its vote moves to another disk of its server.
    pub(in crate::pool) gives_vote_up: bool,
    /// The next attempt to write its copy of the configuration.
    pub(in crate::pool) config: Backoff,
    /// The next attempt to remove it from the pool, after it was replaced.
    pub removal: Backoff,
}

/// The volumes that have shared the last verification of the labels and the configuration.
#[derive(Default)]
pub(in crate::pool) struct MetadataRound {
    pub(in crate::pool) volumes: BTreeSet<Uuid>,
    /// Until when more volumes may share it.
    pub(in crate::pool) until: Duration,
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
    generation: AtomicU64,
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

    /// How often the state was cleared.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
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
        self.generation.fetch_add(1, SeqCst);
        take(&mut *self.metadata_round());
        self.set_config_lost(false);
    }
}
