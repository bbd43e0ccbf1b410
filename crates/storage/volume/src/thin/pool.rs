//! The slabs and the families of a pool.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use block::{BlockDevice, Clock};
use event_listener::EventListener;
use parking_lot::Mutex;
use pool_config::StoreKind;
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::family::follow::Supply;
use super::family::moving::{Keep, Move, Moved, Step};
use super::family::plan::LOW_SLOTS;
use super::family::usage::FamilyUsage;
use super::family::{Family, Obstacle};
use super::grace::Grace;
use super::signals::Signals;
use super::slab::Slab;
use super::view::View;
use crate::Volume;

mod damage;
mod follow;
mod slabs;

pub use damage::SlabContent;
pub use follow::Changed;

/// The thin volumes of a pool. The pool tells it what is committed and which slabs are open, and its keeper does the work.
///
/// A family is named by any of its branches, and a slab by its number. The futures that write must not be dropped midway.
pub struct ThinPool<D> {
    pub(super) signals: Arc<Signals>,
    state: Mutex<State<D>>,
}

struct State<D> {
    slabs: BTreeMap<u16, Opened<D>>,
    /// The family of each branch.
    families: BTreeMap<u32, Arc<Family<D>>>,
    /// The requests that may still use entries which belong to no family any more.
    departed: Grace,
}

struct Opened<D> {
    /// `None` for a slab that was stopped without having been opened.
    volume: Option<Arc<Volume<D>>>,
    stage: Stage<D>,
    /// Held while it is formatted or loaded.
    loading: Arc<async_lock::Mutex<()>>,
}

enum Stage<D> {
    Unread,
    Failed(String),
    Stopped(String),
    /// Its table is read, and the families are getting its entries.
    Read(Arc<Slab<D>>),
    Loaded(Arc<Slab<D>>),
}

/// A volume that needs slots, or will soon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Demand {
    /// The volume.
    pub volume: Uuid,
    /// The branch that has to list a slab with room.
    pub branch: u32,
    /// The group that the slab has to belong to.
    pub group: Uuid,
    /// The size of a slot.
    pub chunk_bytes: u64,
    /// The slots that it can take now.
    pub free_slots: u64,
    /// The slots in its slabs that will be free soon.
    pub freeing_slots: u64,
    /// Whether a write is waiting.
    pub is_waiting: bool,
    /// The slots that the smallest waiting write needs at once. `None` until a write has tried again.
    pub needed_slots: Option<u64>,
}

impl<D> State<D> {
    fn supply(&self, number: u16) -> Supply<'_, D> {
        match self.slabs.get(&number).map(|it| &it.stage) {
            None | Some(Stage::Unread) => Supply::Missing(None),
            Some(Stage::Failed(reason) | Stage::Stopped(reason)) => Supply::Missing(Some(reason)),
            Some(Stage::Read(slab)) => Supply::Table {
                slab,
                is_complete: false,
            },
            Some(Stage::Loaded(slab)) => Supply::Table {
                slab,
                is_complete: true,
            },
        }
    }

    /// Each family once, with its lowest branch.
    fn each_family(&self) -> Vec<(u32, Arc<Family<D>>)> {
        let mut seen = std::collections::BTreeSet::new();
        let first = self
            .families
            .iter()
            .filter(|(_, it)| seen.insert(Arc::as_ptr(it)));
        first.map(|(branch, it)| (*branch, it.clone())).collect()
    }
}

/// The error of work on a family whose tables are not all there.
fn unavailable(branch: u32, obstacle: Obstacle) -> VolumeError {
    obstacle.into_error(format!("with branch {branch}"))
}

fn slab_not_served(number: u16, reason: &str) -> VolumeError {
    VolumeError::NotServed {
        volume: StoreKind::slab_name(number),
        reason: reason.to_owned(),
    }
}

impl<D: BlockDevice> ThinPool<D> {
    /// A pool without slabs and branches.
    pub fn new(clock: Clock) -> Arc<ThinPool<D>> {
        Arc::new(ThinPool {
            signals: Arc::new(Signals::new(clock)),
            state: Mutex::new(State {
                slabs: BTreeMap::new(),
                families: BTreeMap::new(),
                departed: Grace::default(),
            }),
        })
    }

    pub(super) fn family(&self, branch: u32) -> Option<Arc<Family<D>>> {
        self.state.lock().families.get(&branch).cloned()
    }

    pub(super) fn view(&self, branch: u32) -> Option<View<D>> {
        let family = self.family(branch)?;
        let head = family.state.lock().writers.get(&branch)?.head.clone();
        Some(View { family, head })
    }

    /// It visits only the families that have changed.
    fn families_that(&self, is_wanted: impl Fn(&Family<D>) -> bool) -> Vec<u32> {
        let mut changed = Vec::from_iter(self.signals.changed.lock().iter().copied());
        changed.retain(|branch| {
            self.family(*branch)
                .is_some_and(|it| it.stays_changed() && is_wanted(&it))
        });
        changed
    }

    /// The slabs that these branches read: those that they list, and those that their ancestors list.
    pub fn slabs_of(&self, branches: impl Iterator<Item = u32>) -> std::collections::BTreeSet<u16> {
        let branches = std::collections::BTreeSet::from_iter(branches).into_iter();
        branches
            .filter_map(|branch| Some(self.family(branch)?.slabs_of(branch)))
            .flatten()
            .collect()
    }

    /// One branch of each family.
    pub fn families(&self) -> Vec<u32> {
        let all = self.state.lock().each_family();
        all.into_iter().map(|(branch, _)| branch).collect()
    }

    /// While this is set, the configuration may lack readers. Only a guest's own UNMAP erases entries then, and no older
    /// generation is overwritten in place.
    pub fn set_reclaim_held(&self, is_held: bool) {
        if self.signals.is_reclaim_held.swap(is_held, SeqCst) != is_held {
            self.signals.wake_keeper();
        }
    }

    /// Ends when there may be new demand, or new work for the keeper. Call it before looking for work.
    pub fn next_work(&self) -> EventListener {
        self.signals.work.listen()
    }

    /// The volumes that wait for a slot, or have taken one and may use fewer than [`LOW_SLOTS`]. It visits no others.
    pub fn demand(&self) -> Vec<Demand> {
        let wanting = self.signals.wanting.lock().clone();
        let demand_of = |branch: u32| {
            let family = self.family(branch);
            // Under the family's lock, so that a write which asks now is not forgotten.
            let state = family.as_ref().map(|it| (it.state.lock(), it.chunk_bytes));
            let demand = state.as_ref().and_then(|(state, chunk_bytes)| {
                let writing = state.writers.get(&branch)?;
                let (free_slots, freeing_slots) = state.room(branch, writing.group);
                Some(Demand {
                    volume: writing.volume,
                    branch,
                    group: writing.group,
                    chunk_bytes: *chunk_bytes,
                    free_slots,
                    freeing_slots,
                    is_waiting: writing.waiting > 0,
                    needed_slots: writing.least_need.map(|(slots, _)| slots),
                })
            });
            let demand = demand.filter(|it| it.is_waiting || it.free_slots < LOW_SLOTS);
            if demand.is_none() {
                self.signals.wanting.lock().remove(&branch);
            }
            demand
        };
        wanting.into_iter().filter_map(demand_of).collect()
    }

    /// Notes that a group can get no slots, which counts for `lasting`. Meanwhile an UNMAP does not wait for one.
    pub fn set_full(&self, group: Uuid, lasting: Duration) {
        let (now, mut full_until) = (self.signals.clock.now(), self.signals.full_until.lock());
        full_until.insert(group, now + lasting);
        full_until.retain(|_, until| *until > now);
        drop(full_until);
        self.signals.wake_requests();
    }

    /// One branch of each family that [`ThinPool::collect`] has work in.
    pub fn families_with_work(&self) -> Vec<u32> {
        self.families_that(Family::has_work)
    }

    /// Whether entries that nobody reads are being erased, or are still to be looked for.
    pub fn is_collecting(&self) -> bool {
        self.signals.collections.load(SeqCst) > 0 || !self.families_with_work().is_empty()
    }

    /// Erases some entries of a family that nobody reads. [`ThinPool::tidy_slab`] frees their slots. Returns whether there is
    /// more to do.
    ///
    /// # Errors
    /// [`VolumeError`], if a slab fails. The step can be repeated.
    pub async fn collect(&self, branch: u32) -> Result<bool, VolumeError> {
        match self.family(branch) {
            Some(family) => family.collect().await,
            None => Ok(false),
        }
    }

    /// Whether a branch has no volume, no snapshot and no entry, even after a power cut.
    pub fn is_branch_empty(&self, branch: u32) -> bool {
        self.family(branch)
            .is_some_and(|it| it.is_branch_empty(branch))
    }

    /// Gives some entries of a branch to its child. It does nothing unless the branch has no volume, no snapshot and one child,
    /// which lists all its slabs. Returns whether there is more to do.
    ///
    /// # Errors
    /// [`VolumeError`], if a slab fails. The step can be repeated.
    pub async fn relabel(&self, parent: u32) -> Result<bool, VolumeError> {
        match self.family(parent) {
            Some(family) => family.relabel(parent).await,
            None => Ok(false),
        }
    }

    /// Moves up to `most_bytes` of a family's entries to slabs of `group`, from the chunk `from` on. Writes to the chunks
    /// of the step wait for it.
    ///
    /// # Errors
    /// [`VolumeError`], if a slab fails or its table is not read. The step can be repeated.
    pub async fn move_entries(
        &self,
        branch: u32,
        what: Move,
        group: Uuid,
        from: u32,
        most_bytes: u64,
        keep: Keep,
    ) -> Result<Moved, VolumeError> {
        let Some(family) = self.family(branch) else {
            return Ok(Moved::default());
        };
        let complete = family.check_complete(&family.state.lock());
        complete.map_err(|obstacle| unavailable(branch, obstacle))?;
        family
            .move_entries(&Step {
                what,
                group,
                from,
                most_bytes,
                keep,
            })
            .await
    }

    /// How much of a family a move still has to copy. A zero entry counts as a chunk.
    pub fn bytes_to_move(&self, branch: u32, what: Move) -> u64 {
        self.family(branch).map_or(0, |it| it.bytes_to_move(what))
    }

    /// Measures a family, unless it is unchanged since the last time. The future may be dropped.
    ///
    /// # Errors
    /// [`VolumeError::NotServed`], if one of its tables is not read.
    pub async fn usage(&self, branch: u32) -> Result<Arc<FamilyUsage>, VolumeError> {
        let family = self
            .family(branch)
            .ok_or_else(|| unavailable(branch, Obstacle::Retired))?;
        family
            .measure()
            .await
            .map_err(|obstacle| unavailable(branch, obstacle))
    }

    /// The last result of [`ThinPool::usage`] for a family.
    pub fn last_usage(&self, branch: u32) -> Option<Arc<FamilyUsage>> {
        let family = self.family(branch)?;
        family.state.lock().last_usage().cloned()
    }

    /// One branch of each family that has changed since it was measured, and has rested long enough.
    pub fn families_to_measure(&self) -> Vec<u32> {
        self.families_that(Family::is_measurement_due)
    }
}
