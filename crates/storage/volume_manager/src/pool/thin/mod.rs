//! Thin volumes: their branches, and the slabs that hold their chunks.
//!
//! The [map](ThinPool) knows what is in the slabs. This part keeps the records, and tells the map about each commit.
//!
//! | module | subject |
//! | --- | --- |
//! | `volumes` | creating and growing a thin volume |
//! | `branches`, `groups` | which branches are read, and which volumes share slabs |
//! | `keeper` | the background work, as one task for each piece |
//! | `supply`, `sizes` | adding slabs, and listing them in branches |
//! | `survey`, `merge` | removing slabs and branches that are no longer needed |
//! | `full` | what happens when no slab can be added |
//! | `quota` | snapshots of a tenant that stores more than its quota |
//! | `loss`, `own_copies` | slabs that are lost or reverted, and a volume's own copies that are lost |
//! | `recovery` | a configuration that may be older than the slabs |

mod branches;
mod full;
mod groups;
mod keeper;
mod loss;
mod merge;
mod own_copies;
mod quota;
mod recovery;
mod sizes;
mod supply;
mod survey;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use block::{BlockDevice, Clock};
use event_listener::Event;
use parking_lot::{Mutex, MutexGuard};
use pool_config::{Change, Config, VolumeKey, VolumeRecord};
use uuid::Uuid;
use volume::Volume;
use volume::thin::{SlabUsage, ThinPool};

use super::parts::ThinVolumes;

pub(super) use branches::{check, new_branch, reading, slabs_of};
pub use full::Shortage;
pub(super) use groups::{Shape, group_for, layout_of};
pub use loss::SlabTrouble;
pub(super) use own_copies::with_advice;
pub(super) use recovery::distrust;
pub use sizes::ThinSizes;
pub(super) use sizes::room_for_each;
pub(super) use volumes::check_request;

/// The state of [`ThinVolumes`].
pub(super) struct ThinState<D> {
    map: ArcSwap<ThinPool<D>>,
    sizes: Mutex<ThinSizes>,
    memory: Mutex<Memory>,
    /// Notified when the keeper of slabs may have something to do.
    wake: Event,
    pub(super) emptying: super::moves::Emptying,
    pub(super) unwell_slabs: super::thin_copies::UnwellSlabs,
}

/// What is remembered about one opening of a pool. A restart may lose all of it.
#[derive(Default)]
struct Memory {
    /// The configuration has a branch or a slab.
    is_in_use: bool,
    is_reclaim_held: bool,
    /// Something has changed since the last survey began.
    needs_survey: bool,
    /// The work that the last survey found.
    found: survey::Found,
    /// Slabs that are being created, and have no table yet.
    making: BTreeSet<u16>,
    /// Slabs whose damage was reported.
    damaged: BTreeSet<u16>,
    /// Until this time no slab is added ahead of need, because something else was given the room.
    no_spares_until: Duration,
    /// Held while a group is supplied with slabs.
    turns: BTreeMap<Uuid, Arc<async_lock::Mutex<()>>>,
    shortages: BTreeMap<Uuid, full::Waiting>,
    levels: quota::Levels,
    /// How many surveys there have been.
    #[cfg(test)]
    surveys: u64,
}

impl<D: BlockDevice> ThinState<D> {
    pub(super) fn new(clock: Clock) -> Self {
        ThinState {
            map: ArcSwap::new(ThinPool::new(clock)),
            sizes: Mutex::default(),
            memory: Mutex::default(),
            wake: Event::new(),
            emptying: Default::default(),
            unwell_slabs: Default::default(),
        }
    }
}

impl<'a, D: BlockDevice> ThinVolumes<'a, D> {
    /// The map of all thin volumes.
    pub fn map(self) -> Arc<ThinPool<D>> {
        self.pool.thin.map.load_full()
    }

    /// The state and the usage of each slab.
    pub fn slabs(self) -> Vec<SlabUsage> {
        self.map().slabs()
    }

    /// The slab with this number.
    pub fn slab(self, number: u16) -> Option<Arc<Volume<D>>> {
        self.pool.volume_by_key(VolumeKey::slab(number))
    }

    /// The sizes of new chunks and slabs.
    pub fn sizes(self) -> ThinSizes {
        *self.pool.thin.sizes.lock()
    }

    /// Changes the sizes of new chunks and slabs.
    pub fn set_sizes(self, sizes: ThinSizes) {
        *self.pool.thin.sizes.lock() = sizes;
    }

    /// Whether the pool has a thin volume, or anything that one has left.
    pub fn is_in_use(self) -> bool {
        self.memory().is_in_use
    }

    /// Whether nothing in the slabs is erased, because the configuration may be older than they are.
    pub fn is_reclaim_held(self) -> bool {
        self.memory().is_reclaim_held
    }

    /// How many surveys there have been.
    #[cfg(test)]
    pub(super) fn surveys(self) -> u64 {
        self.memory().surveys
    }

    fn memory(self) -> MutexGuard<'a, Memory> {
        self.pool.thin.memory.lock()
    }

    fn ask_for_survey(self) {
        self.memory().needs_survey = true;
        self.pool.thin.wake.notify(usize::MAX);
    }

    /// Forgets a pool that was exported, or could not be opened.
    pub(super) fn forget_pool(self) {
        let map = ThinPool::new(self.pool.clock.clone());
        self.pool.thin.map.store(map);
        *self.memory() = Memory::default();
    }

    /// Hands the committed branches and their readers to the map. Volumes adopt their records only afterwards.
    pub(super) fn follow(self, config: &Config) {
        let (map, is_held) = (self.map(), config.pool.reclaim_held);
        map.set_reclaim_held(is_held);
        map.follow(config.branches.values(), config.volumes.values());
        let is_in_use =
            !config.branches.is_empty() || config.volumes.values().any(VolumeRecord::is_slab);
        let was_in_use = {
            let mut memory = self.memory();
            memory.is_reclaim_held = is_held;
            std::mem::replace(&mut memory.is_in_use, is_in_use)
        };
        self.ask_for_survey();
        if is_in_use && !was_in_use {
            self.pool.keeper.wake();
        }
    }

    /// Tells the map that the object of a slab was added, replaced or removed.
    pub(super) fn slab_has_changed(self, number: u16) {
        let map = self.map();
        match self.slab(number) {
            Some(slab) => {
                map.open_slab(slab.clone());
                if let Some(reason) = loss::why_unusable(&slab) {
                    map.stop_slab(number, reason);
                }
            }
            None => map.remove_slab(number),
        }
        self.memory().damaged.remove(&number);
        self.ask_for_survey();
    }
}

/// Whether [`ThinVolumes::follow`] must be called after these changes. It visits all volumes, which a grant must not.
pub(super) fn is_affected(config: &Config, changes: &[Change]) -> bool {
    let is_thin = |record: &VolumeRecord| record.is_slab() || record.branches().next().is_some();
    changes.iter().any(|change| match change {
        Change::Branch(_) => true,
        Change::Pool(pool) => pool.reclaim_held != config.pool.reclaim_held,
        Change::Volume(now) => match config.volumes.get(&now.uuid) {
            Some(before) => (is_thin(before) || is_thin(now)) && !has_same_data(before, now),
            None => is_thin(now),
        },
        Change::Remove(uuid) => match config.volumes.get(uuid) {
            Some(record) => is_thin(record),
            None => config.branches.values().any(|it| it.uuid == *uuid),
        },
        Change::Device(_) | Change::Document(_) => false,
    })
}

fn has_same_data(a: &VolumeRecord, b: &VolumeRecord) -> bool {
    (a.thin, a.size_bytes) == (b.thin, b.size_bytes)
        && (&a.snapshots, &a.resume) == (&b.snapshots, &b.resume)
        && (&a.plexes, &a.job) == (&b.plexes, &b.job)
}
