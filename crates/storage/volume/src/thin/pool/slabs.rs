//! Opening, loading, stopping and tidying the slabs of a pool.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use block::BlockDevice;
use futures_lite::future::yield_now;
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::{Opened, Stage, State, ThinPool, slab_not_served};
use crate::Volume;
use crate::chunks::merged;
use crate::thin::family::Family;
use crate::thin::slab::load::SlabError;
use crate::thin::slab::slots::{SlabState, SlabUsage};
use crate::thin::slab::{Blocks, Slab};

/// The locks are held for this many positions of a table at a time.
const POSITIONS_AT_ONCE: u32 = 1 << 16;

/// A family, and its branches that list some slab.
type Listing<D> = (Arc<Family<D>>, Vec<u32>);

fn parts_of<D>(slab: &Slab<D>, length: u32) -> impl Iterator<Item = Range<u32>> + use<D> {
    let end = slab.geometry.entries();
    (0..end)
        .step_by(length as usize)
        .map(move |first| first..end.min(first + length))
}

/// For each family, its entries in a slab, sorted by chunk. The index takes them several times faster in that order. A key has
/// the chunk in its high half, and the position in its low half.
fn keys_of<D>(slab: &Slab<D>, listing: &[Listing<D>]) -> Vec<Vec<u64>> {
    let branches = listing.iter().enumerate();
    let family_of = BTreeMap::from_iter(
        branches.flat_map(|(at, (_, it))| it.iter().map(move |branch| (*branch, at))),
    );
    let mut keys = vec![Vec::new(); listing.len()];
    for positions in parts_of(slab, POSITIONS_AT_ONCE).filter(|_| !listing.is_empty()) {
        slab.look(|table| {
            for (position, entry) in positions.filter_map(|it| Some((it, table.get(it)?))) {
                if let Some(at) = family_of.get(&entry.point.branch) {
                    keys[*at].push(u64::from(entry.chunk) << 32 | u64::from(position));
                }
            }
        });
    }
    keys.iter_mut().for_each(|it| it.sort_unstable());
    keys
}

impl<D: BlockDevice> State<D> {
    fn listing(&self, number: u16) -> Vec<Listing<D>> {
        let all = self.each_family().into_iter().map(|(_, it)| {
            let branches = it.listing(number);
            (it, branches)
        });
        all.filter(|(_, branches)| !branches.is_empty()).collect()
    }

    fn listing_branches(&self, number: u16) -> BTreeSet<u32> {
        self.listing(number)
            .into_iter()
            .flat_map(|(_, it)| it)
            .collect()
    }

    fn loaded(&self, number: u16) -> Option<&Arc<Slab<D>>> {
        match &self.slabs.get(&number)?.stage {
            Stage::Loaded(slab) => Some(slab),
            _ => None,
        }
    }

    fn is_loading(&self) -> bool {
        self.slabs
            .values()
            .any(|it| matches!(it.stage, Stage::Unread | Stage::Read(_)))
    }

    fn set_stage(&mut self, number: u16, stage: Stage<D>) {
        if let Some(opened) = self.slabs.get_mut(&number) {
            opened.stage = stage;
        }
        for (family, _) in self.listing(number) {
            let grace = family.follow(None, |number| self.supply(number));
            self.departed.join(grace);
        }
    }

    /// Whether the entries of this table are still being handed to the families.
    fn is_taking(&self, slab: &Arc<Slab<D>>) -> bool {
        let stage = self.slabs.get(&slab.number).map(|it| &it.stage);
        matches!(stage, Some(Stage::Read(it)) if Arc::ptr_eq(it, slab))
    }

    /// Whether a slab still waits for the table that was read from `volume`.
    fn awaits(&self, volume: &Arc<Volume<D>>) -> bool {
        self.slabs.get(&volume.lun()).is_some_and(|opened| {
            matches!(opened.stage, Stage::Unread | Stage::Failed(_))
                && opened
                    .volume
                    .as_ref()
                    .is_some_and(|it| Arc::ptr_eq(it, volume))
        })
    }
}

impl<D: BlockDevice> Opened<D> {
    fn new() -> Self {
        Opened {
            volume: None,
            stage: Stage::Unread,
            loading: Arc::default(),
        }
    }

    fn usage(&self, number: u16) -> SlabUsage {
        let state = match &self.stage {
            Stage::Loaded(slab) => return slab.usage(),
            Stage::Unread | Stage::Read(_) => SlabState::Loading,
            Stage::Failed(reason) => SlabState::Failed(reason.clone()),
            Stage::Stopped(reason) => SlabState::Stopped(reason.clone()),
        };
        let record = self.volume.as_ref().map(|it| it.record());
        let store = record.as_ref().and_then(|it| it.store.as_ref());
        SlabUsage {
            number,
            group: store.map(|it| it.owner).unwrap_or_default(),
            state,
            is_sealed: false,
            has_one_table: false,
            chunk_bytes: store.map_or(0, |it| it.chunk_bytes.into()),
            slots: 0,
            free_slots: 0,
            zeroed_slots: 0,
            freeing_slots: 0,
            branches: Vec::new(),
        }
    }
}

impl<D: BlockDevice> ThinPool<D> {
    pub(super) fn loaded(&self, number: u16) -> Option<Arc<Slab<D>>> {
        self.state.lock().loaded(number).cloned()
    }

    /// Takes the volume of a slab: when the pool is opened, when the slab is created, and whenever its volume is replaced. A
    /// slab that is loaded keeps its table. One that has failed or was stopped can be loaded again.
    pub fn open_slab(&self, volume: Arc<Volume<D>>) {
        let (number, mut state) = (volume.lun(), self.state.lock());
        let opened = state.slabs.entry(number).or_insert_with(Opened::new);
        let old = opened.volume.replace(volume.clone());
        match &opened.stage {
            Stage::Read(slab) | Stage::Loaded(slab)
                if old.as_ref().is_some_and(|it| it.uuid() == volume.uuid()) =>
            {
                slab.reopen(volume);
            }
            Stage::Unread => {}
            _ => state.set_stage(number, Stage::Unread),
        }
        self.signals.wake_keeper();
    }

    /// Forgets the table of a slab that is lost or was reverted. The volumes that list it serve no data.
    pub fn stop_slab(&self, number: u16, reason: String) {
        let mut state = self.state.lock();
        state.slabs.entry(number).or_insert_with(Opened::new);
        state.set_stage(number, Stage::Stopped(reason));
    }

    /// Forgets a slab whose deletion is committed.
    pub fn remove_slab(&self, number: u16) {
        let mut state = self.state.lock();
        state.slabs.remove(&number);
        state.set_stage(number, Stage::Stopped(String::new()));
    }

    /// Waits until no other task loads a slab. Returns its volume, or `None` if it is loaded.
    async fn begin_loading(
        &self,
        number: u16,
    ) -> Result<Option<(Arc<Volume<D>>, async_lock::MutexGuardArc<()>)>, VolumeError> {
        let unknown = || slab_not_served(number, "it is not open");
        let loading = self
            .state
            .lock()
            .slabs
            .get(&number)
            .map(|it| it.loading.clone());
        let turn = loading.ok_or_else(unknown)?.lock_arc().await;
        let mut state = self.state.lock();
        let opened = state.slabs.get(&number).ok_or_else(unknown)?;
        let volume = opened.volume.clone();
        match &opened.stage {
            Stage::Loaded(_) => return Ok(None),
            Stage::Stopped(reason) => return Err(slab_not_served(number, reason)),
            // An earlier load was dropped midway.
            Stage::Read(_) => state.set_stage(number, Stage::Unread),
            Stage::Unread | Stage::Failed(_) => {}
        }
        Ok(Some((volume.ok_or_else(unknown)?, turn)))
    }

    /// Writes the header and the empty tables of a new slab, durably. The slab is loaded afterwards, and may be listed.
    ///
    /// # Errors
    /// [`VolumeError`], also if a branch lists the slab or it is loaded.
    pub async fn format_slab(
        self: &Arc<Self>,
        number: u16,
        has_second_table: bool,
    ) -> Result<(), VolumeError> {
        let in_use = || slab_not_served(number, "it is in use, so it is not formatted");
        let (volume, _turn) = self.begin_loading(number).await?.ok_or_else(in_use)?;
        if !self.state.lock().listing(number).is_empty() {
            return Err(in_use());
        }
        let slab = Slab::format(volume.clone(), has_second_table, self.signals.clone()).await?;
        self.take_table(&volume, Arc::new(slab)).await
    }

    /// Reads the table of a slab, unless it is loaded, and rewrites the copies of sectors that are damaged or older.
    ///
    /// # Errors
    /// [`SlabError`]. The volumes that list the slab serve no data until a later call succeeds.
    pub async fn load_slab(self: &Arc<Self>, number: u16) -> Result<(), SlabError> {
        let Some((volume, _turn)) = self.begin_loading(number).await? else {
            return Ok(());
        };
        match Slab::load(volume.clone(), self.signals.clone()).await {
            Ok(slab) => Ok(self.take_table(&volume, Arc::new(slab)).await?),
            Err(error) => {
                let mut state = self.state.lock();
                if state.awaits(&volume) {
                    state.set_stage(number, Stage::Failed(error.to_string()));
                }
                Err(error)
            }
        }
    }

    /// Gives up the entries in those sectors of a slab's table that have no intact copy, and loads the rest. Returns the number
    /// of those sectors. No volume or snapshot that reads the slab may be served until an operator has accepted that.
    ///
    /// # Errors
    /// [`SlabError`] if the slab cannot be used even without them.
    pub async fn give_up_lost_sectors(self: &Arc<Self>, number: u16) -> Result<usize, SlabError> {
        let sectors = match self.begin_loading(number).await? {
            Some((volume, _turn)) => Slab::empty_lost_sectors(&volume, &self.signals.clock).await?,
            None => 0,
        };
        self.load_slab(number).await.map(|()| sectors)
    }

    /// The slabs whose tables were repaired since the last call, each with the devices that had the damage.
    pub fn take_repairs(&self) -> BTreeMap<u16, BTreeSet<Uuid>> {
        std::mem::take(&mut *self.signals.repairs.lock())
    }

    /// Hands the entries of a slab to their families, in steps.
    async fn take_table(
        self: &Arc<Self>,
        volume: &Arc<Volume<D>>,
        slab: Arc<Slab<D>>,
    ) -> Result<(), VolumeError> {
        let (number, replaced) = (slab.number, || {
            slab_not_served(slab.number, "it was closed while its table was read")
        });
        let listing = {
            let mut state = self.state.lock();
            if !state.awaits(volume) {
                return Err(replaced());
            }
            state.set_stage(number, Stage::Read(slab.clone()));
            state.listing(number)
        };
        let (clock, read, families) = (&self.signals.clock, slab.clone(), listing.clone());
        let keys = clock.compute(move || keys_of(&read, &families)).await;
        for ((family, branches), keys) in listing.iter().zip(keys) {
            // Without any entry too, the family has to give the slab its places.
            let parts = keys.chunks(POSITIONS_AT_ONCE as usize / 2);
            for keys in parts.chain(keys.is_empty().then_some(&[][..])) {
                let (pool, slab, keys) = (self.clone(), slab.clone(), keys.to_vec());
                let (family, branches) = (family.clone(), branches.clone());
                let absorb = move || {
                    let positions = keys.iter().map(|key| *key as u32);
                    let entries = slab.look(|table| {
                        Vec::from_iter(positions.filter_map(|it| Some((it, table.get(it)?))))
                    });
                    let state = pool.state.lock();
                    let is_taking = state.is_taking(&slab);
                    if is_taking {
                        family.absorb(&slab, &branches, entries, state);
                    }
                    is_taking
                };
                if !clock.compute(absorb).await {
                    return Err(replaced());
                }
            }
        }
        let mut state = self.state.lock();
        if !state.is_taking(&slab) {
            return Err(replaced());
        }
        state.set_stage(number, Stage::Loaded(slab.clone()));
        // A branch may have dropped the slab from its list since the first step.
        for (family, _) in listing
            .iter()
            .filter(|(it, _)| it.listing(number).is_empty())
        {
            family.follow(None, |number| state.supply(number));
        }
        self.signals.wake_keeper();
        Ok(())
    }

    /// The slabs that are open and wait for [`ThinPool::load_slab`]. Those of the volumes with the fewest slabs come first.
    pub fn unloaded_slabs(&self) -> Vec<u16> {
        let state = self.state.lock();
        let unloaded = state
            .slabs
            .iter()
            .filter(|(_, it)| matches!(it.stage, Stage::Unread | Stage::Failed(_)));
        let mut ranks = BTreeMap::from_iter(unloaded.map(|(number, _)| (*number, usize::MAX)));
        if ranks.is_empty() {
            return Vec::new();
        }
        for (count, awaited) in state
            .each_family()
            .iter()
            .flat_map(|(_, it)| it.awaited_slabs())
        {
            for number in awaited {
                ranks
                    .entry(number)
                    .and_modify(|rank| *rank = count.min(*rank));
            }
        }
        let mut numbers = Vec::from_iter(ranks.keys().copied());
        numbers.sort_by_key(|number| ranks[number]);
        numbers
    }

    /// Keeps new entries out of a loaded slab, or allows them again. It is not stored.
    pub fn seal_slab(&self, number: u16, is_sealed: bool) {
        if let Some(slab) = self.loaded(number) {
            slab.seal(is_sealed);
            self.signals.wake_requests();
        }
    }

    /// Seals a slab if it has no entry, no entry is on its way, and all erasures are durable. Returns whether that is so.
    pub fn seal_if_empty(&self, number: u16) -> bool {
        self.loaded(number).is_some_and(|it| it.seal_if_empty())
    }

    /// The state and the figures of all slabs.
    pub fn slabs(&self) -> Vec<SlabUsage> {
        let state = self.state.lock();
        state
            .slabs
            .iter()
            .map(|(number, it)| it.usage(*number))
            .collect()
    }

    /// The state and the figures of a slab.
    pub fn slab(&self, number: u16) -> Option<SlabUsage> {
        self.state
            .lock()
            .slabs
            .get(&number)
            .map(|it| it.usage(number))
    }

    /// The slabs that [`ThinPool::tidy_slab`] has work in.
    pub fn slabs_with_work(&self) -> Vec<u16> {
        let state = self.state.lock();
        let may_check = !state.is_loading();
        let has_work =
            |slab: &Arc<Slab<D>>| slab.is_untidy() || (may_check && slab.has_unchecked_copies());
        let numbers = state.slabs.keys().copied();
        numbers
            .filter(|it| state.loaded(*it).is_some_and(has_work))
            .collect()
    }

    /// One step of work on a slab. It rewrites table blocks whose write has failed, frees erased slots whose I/O has ended, and
    /// deallocates free slots where the devices can. Once all tables are read, it also checks the other copies of a mirrored
    /// table. Returns whether there is more to do. That may be only to wait for I/O, so the step then pauses for a moment.
    ///
    /// # Errors
    /// [`VolumeError`], if the slab fails. The step can be repeated.
    pub async fn tidy_slab(&self, number: u16) -> Result<bool, VolumeError> {
        let Some(slab) = self.loaded(number) else {
            return Ok(false);
        };
        slab.tidy().await?;
        if slab.is_untidy() {
            return Ok(true);
        }
        let may_check = !self.state.lock().is_loading();
        match may_check && slab.has_unchecked_copies() {
            true => slab.check_copies().await.map(|()| true),
            false => Ok(false),
        }
    }

    /// The branches that have entries in a slab, and are unknown or do not list it.
    pub fn orphans(&self, number: u16) -> Vec<u32> {
        let state = self.state.lock();
        let mut branches = state
            .loaded(number)
            .map_or(Vec::new(), |it| it.look(|table| table.branches()));
        let is_listed = |branch: &u32| {
            state
                .families
                .get(branch)
                .is_some_and(|it| it.lists(*branch, number))
        };
        branches.retain(|branch| !is_listed(branch));
        branches
    }

    /// Erases the entries of the [orphans](ThinPool::orphans) of a slab, and returns their number. Call it only if the
    /// configuration cannot have been reverted.
    ///
    /// # Errors
    /// [`VolumeError`], if the slab fails.
    pub async fn erase_orphans(&self, number: u16) -> Result<u32, VolumeError> {
        let (Some(slab), mut count) = (self.loaded(number), 0) else {
            return Ok(0);
        };
        for positions in parts_of(&slab, POSITIONS_AT_ONCE / 4) {
            if !self.signals.may_reclaim() || self.orphans(number).is_empty() {
                break;
            }
            let mut blocks = Blocks::default();
            let (grace, erased) = {
                let state = self.state.lock();
                let listing = state.listing_branches(number);
                let found = slab.look(|table| {
                    Vec::from_iter(positions.filter_map(|it| Some((it, table.get(it)?))))
                });
                let orphans = found
                    .into_iter()
                    .filter(|(_, it)| !listing.contains(&it.point.branch));
                let erased = orphans.filter(|(position, entry)| slab.erase(*position, *entry));
                (
                    state.departed.clone(),
                    Vec::from_iter(erased.map(|(position, _)| position)),
                )
            };
            erased
                .iter()
                .for_each(|position| blocks.add(&slab, *position));
            let written = blocks.write().await;
            count += erased.len() as u32;
            if !erased.is_empty() {
                slab.free_after(grace, erased);
            }
            written?;
            yield_now().await;
        }
        Ok(count)
    }

    /// The bytes of a loaded slab that matter: its headers, its tables, and its slots with data. They are sorted.
    pub fn used_ranges(&self, number: u16) -> Option<Vec<Range<u64>>> {
        let slab = self.loaded(number)?;
        let ranges = [slab.data_ranges(), super::damage::tables_of(&slab.geometry)].concat();
        Some(merged(ranges))
    }

    /// The bytes of the free slots of a loaded slab, sorted.
    pub fn free_ranges(&self, number: u16) -> Option<Vec<Range<u64>>> {
        Some(self.loaded(number)?.free_ranges())
    }
}
