//! Thin volumes: their branches, and the slabs that hold their chunks.
//!
//! The [map](ThinPool) knows what is in the slabs. This module keeps the records, and tells the map about each commit.
//!
//! | module | subject |
//! | --- | --- |
//! | `volumes` | creating and growing a thin volume |
//! | `branches`, `groups` | which branches are read, and which volumes share slabs |
//! | `follow` | telling the map what is committed |
//! | `copies` | the copies of a thin volume as operators see them |
//! | `supply`, `sizes` | adding slabs, and listing them in branches |
//! | `leaving` | the old devices of volumes with one copy, which keep all data until a move has ended |
//! | `survey`, `merge` | removing slabs and branches that are no longer needed |
//! | `full` | what happens when no slab can be added |
//! | `quota` | snapshots of a tenant that stores more than its quota |
//! | `loss`, `own_copies` | slabs that are lost or reverted, and a volume's own copies that are lost |
//! | `recovery` | a configuration that may be older than the slabs |

mod branches;
mod copies;
mod follow;
mod full;
mod groups;
mod leaving;
mod loss;
mod merge;
mod own_copies;
mod quota;
mod recovery;
pub(super) mod servers;
mod sizes;
mod supply;
mod survey;
mod vacated;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use block::{BlockDevice, Clock};
use event_listener::{Event, EventListener};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use pool_config::VolumeKey;
use pool_device::error::VolumeError;
use uuid::Uuid;
use volume::Volume;
use volume::thin::{SlabUsage, ThinPool};

use super::{Pool, PoolError};

pub(super) use branches::{new_branch, reading, slabs_of};
pub(super) use copies::{add_slab, readers_of};
pub use copies::{changed_with, data_slabs, slabs_read_by};
pub(super) use follow::{ThinChanges, follow, follow_commit, wait_for_checksums};
pub(super) use full::release_room;
pub use full::{
    Shortage, Waiting, delete_empty_slabs, end_shortage, is_short, note_waiting, relieve, shortages,
};
pub(super) use groups::{Shape, group_for, layout_of};
pub use leaving::keeps_old_copy;
pub(super) use leaving::prepare_slab;
pub use loss::{SlabTrouble, give_up_lost_slabs, load, report_repairs, trouble};
pub(super) use loss::{
    accept_reverted_slabs, is_slab_error, unmovable_slab_error, volumes_stopped_by,
    volumes_that_read,
};
pub use merge::merge;
pub(super) use own_copies::with_advice;
pub(super) use quota::check_snapshots_fit;
pub use quota::{enforce_quotas, has_quotas_to_watch};
pub(super) use recovery::distrust;
pub use recovery::reclaim;
pub use servers::on_two_servers;
pub use sizes::ThinSizes;
pub(super) use sizes::room_for_each;
pub use supply::{
    Want, free_bytes, is_open, is_outdated, is_oversized, provide, provide_for_move, provide_now,
    supply, used_slots,
};
pub(super) use supply::{hold_spare, placement_of, without_supply};
pub use survey::{Found, survey, unrenewed_slabs};
pub(super) use vacated::free_vacated_slab;
pub use vacated::group_being_left;
pub(super) use volumes::{check_request, give_branch, grow, mark, shape_like};

/// The pause between two steps of long work.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// The state of this module.
pub(super) struct ThinState<D> {
    map: ArcSwap<ThinPool<D>>,
    sizes: Mutex<ThinSizes>,
    memory: Mutex<Memory>,
    /// Notified when the keeper of slabs may have something to do.
    wake: Event,
    pub(super) emptying: super::moves::Emptying,
    pub(super) claims: super::moves::Claims,
    pub(super) unwell_slabs: copies::UnwellSlabs,
    pub(super) outgoing_points: Mutex<super::replicas::OutgoingPoints>,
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
    #[cfg(feature = "simulation")]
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
            claims: Default::default(),
            unwell_slabs: Default::default(),
            outgoing_points: Mutex::new(|_| BTreeSet::new()),
        }
    }
}

/// The map of all thin volumes.
pub fn map<D: BlockDevice>(pool: &Pool<D>) -> Arc<ThinPool<D>> {
    pool.thin.map.load_full()
}

/// The state and the usage of each slab.
pub fn slabs<D: BlockDevice>(pool: &Pool<D>) -> Vec<SlabUsage> {
    map(pool).slabs()
}

/// The slab with this number.
pub fn slab<D: BlockDevice>(pool: &Pool<D>, number: u16) -> Option<Arc<Volume<D>>> {
    pool.volume_by_key(VolumeKey::slab(number))
}

/// The sizes of new chunks and slabs.
pub fn sizes<D: BlockDevice>(pool: &Pool<D>) -> ThinSizes {
    *pool.thin.sizes.lock()
}

/// Changes the sizes of new chunks and slabs.
pub fn set_sizes<D: BlockDevice>(pool: &Pool<D>, sizes: ThinSizes) {
    *pool.thin.sizes.lock() = sizes;
}

/// Whether the pool has a thin volume, or anything that one has left.
pub fn is_in_use<D: BlockDevice>(pool: &Pool<D>) -> bool {
    memory(pool).is_in_use
}

/// Whether nothing in the slabs is erased, because the configuration may be older than they are.
pub fn is_reclaim_held<D: BlockDevice>(pool: &Pool<D>) -> bool {
    memory(pool).is_reclaim_held
}

/// How many surveys there have been.
#[cfg(feature = "simulation")]
pub(super) fn surveys<D: BlockDevice>(pool: &Pool<D>) -> u64 {
    memory(pool).surveys
}

fn memory<D: BlockDevice>(pool: &Pool<D>) -> MutexGuard<'_, Memory> {
    pool.thin.memory.lock()
}

/// The work that the last survey found, locked. The keeper removes what it has done.
pub fn found<D: BlockDevice>(pool: &Pool<D>) -> MappedMutexGuard<'_, survey::Found> {
    MutexGuard::map(memory(pool), |memory| &mut memory.found)
}

/// The slabs whose table has to be read.
pub fn slabs_to_load<D: BlockDevice>(pool: &Pool<D>) -> Vec<u16> {
    let mut unloaded = map(pool).unloaded_slabs();
    // A slab that is being created is opened before it is formatted.
    unloaded.retain(|slab| !memory(pool).making.contains(slab));
    unloaded.retain(|number| slab(pool, *number).is_none_or(|it| !it.is_unopened()));
    unloaded
}

/// Resolves when the keeper of slabs may have something to do.
pub fn next_wake<D: BlockDevice>(pool: &Pool<D>) -> EventListener {
    pool.thin.wake.listen()
}

/// Whether anything has changed since the last survey began.
pub fn needs_survey<D: BlockDevice>(pool: &Pool<D>) -> bool {
    memory(pool).needs_survey
}

/// Notes that a survey begins, which sees all changes until now.
pub fn begin_survey<D: BlockDevice>(pool: &Pool<D>) {
    memory(pool).needs_survey = false;
}

/// Makes the keeper compare the records with the slabs again.
pub fn ask_for_survey<D: BlockDevice>(pool: &Pool<D>) {
    memory(pool).needs_survey = true;
    pool.thin.wake.notify(usize::MAX);
}

/// Forgets a pool that was exported, or could not be opened.
pub(super) fn forget_pool<D: BlockDevice>(pool: &Pool<D>) {
    let map = ThinPool::new(pool.clock.clone());
    pool.thin.map.store(map);
    *memory(pool) = Memory::default();
}

/// Tells the map that the object of a slab was added, replaced or removed.
pub(super) fn slab_has_changed<D: BlockDevice>(pool: &Pool<D>, number: u16) {
    let map = map(pool);
    match slab(pool, number) {
        Some(slab) => {
            map.open_slab(slab.clone());
            if let Some(reason) = loss::why_unusable(&slab).filter(|_| !slab.is_unopened()) {
                map.stop_slab(number, reason);
            }
        }
        None => map.remove_slab(number),
    }
    memory(pool).damaged.remove(&number);
    ask_for_survey(pool);
}

/// Repeats a step of the map until it reports that nothing is left, or the pool is closed.
pub async fn in_steps<D: BlockDevice>(
    pool: &Pool<D>,
    step: impl AsyncFn() -> Result<bool, VolumeError>,
) -> Result<(), PoolError> {
    while !pool.keeper.is_closing() && step().await? {
        pool.clock.sleep(STEP_PAUSE).await;
    }
    Ok(())
}

#[cfg(feature = "simulation")]
thread_local! {
    /// New slabs get only one table.
    pub static FORMATS_AS_0_2_0: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    /// New moves to one copy go chunk by chunk.
    pub static MOVES_AS_0_4_0: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}
