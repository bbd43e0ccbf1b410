//! The life of a position in a slab: free, reserved for a write, in use, erased, and free again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use planted::{Rule, keeps};
use pool_device::error::VolumeError;
use thin_table::{Entry, Table};
use uuid::Uuid;

use super::Slab;
use super::free::FreeSet;
use crate::chunks::push_range;
use crate::thin::grace::Grace;
use crate::{Layer, Volume, Writer};

/// One step deallocates at most this much, in at most so many runs.
const ZEROED_BYTES: u64 = 256 << 20;
const ZEROED_RUNS: usize = 256;

/// How long a step pauses when it only waits for I/O to erased slots.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Slots {
    /// The free slots with unknown content.
    dirty: FreeSet,
    /// The free slots that durably read as zeroes.
    zeroed: FreeSet,
    /// The free positions that have no slot.
    spare: FreeSet,
    /// The positions that are reserved or erased, with their branch.
    in_transit: BTreeMap<u32, u32>,
    /// Erased positions. They wait for the end of the requests that may have found their entries.
    erased: Vec<(Grace, Vec<u32>)>,
    /// The number of slots that are erased or are being deallocated.
    freeing: u32,
    /// A write to these slots has failed and may still land. They are not used again until the slab is opened again.
    tainted: BTreeSet<u32>,
    /// The tainted slots that would be free otherwise.
    withheld: BTreeSet<u32>,
    /// The branches whose entries were relabelled, and may come back after a power cut.
    relabelled: BTreeSet<u32>,
    is_sealed: bool,
}

impl Slots {
    pub(super) fn of(table: &Table, are_zeroed: bool) -> Slots {
        let geometry = table.header().geometry;
        let mut slots = Slots {
            dirty: FreeSet::new(geometry.slots()),
            zeroed: FreeSet::new(geometry.slots()),
            spare: FreeSet::new(geometry.entries()),
            in_transit: BTreeMap::new(),
            erased: Vec::new(),
            freeing: 0,
            tainted: BTreeSet::new(),
            withheld: BTreeSet::new(),
            relabelled: BTreeSet::new(),
            is_sealed: false,
        };
        for position in (0..geometry.entries()).filter(|it| table.get(*it).is_none()) {
            slots.free(position, geometry.slots(), are_zeroed);
        }
        slots
    }

    fn free(&mut self, position: u32, slots: u32, is_zeroed: bool) {
        self.in_transit.remove(&position);
        match is_zeroed {
            _ if position >= slots => self.spare.insert(position),
            _ if self.tainted.contains(&position) => _ = self.withheld.insert(position),
            true => self.zeroed.insert(position),
            false => self.dirty.insert(position),
        }
    }

    /// Call it when no failed write can land any more.
    pub(super) fn forget_failures(&mut self) {
        self.tainted.clear();
        for slot in std::mem::take(&mut self.withheld) {
            self.dirty.insert(slot);
        }
    }

    /// The branches that have no entry in the table in memory, but may have one on the devices.
    fn passing_branches(&self) -> impl Iterator<Item = u32> {
        self.in_transit.values().chain(&self.relabelled).copied()
    }

    fn free_count(&self) -> u32 {
        self.dirty.count() + self.zeroed.count()
    }
}

/// Whether a slab is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlabState {
    /// Its table has not been read yet.
    Loading,
    /// It is in use.
    Loaded,
    /// Its table could not be read, for this reason.
    Failed(String),
    /// The pool has stopped it, for this reason.
    Stopped(String),
}

/// The state and the figures of a slab. The counts are 0 unless it is loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlabUsage {
    /// Its number.
    pub number: u16,
    /// The group that it belongs to.
    pub group: Uuid,
    /// Whether it is in use.
    pub state: SlabState,
    /// It gets no new entries.
    pub is_sealed: bool,
    /// Its table is known to be stored only once on each copy.
    pub has_one_table: bool,
    /// The size of a slot.
    pub chunk_bytes: u64,
    /// The number of its slots.
    pub slots: u32,
    /// The slots that a write can take now.
    pub free_slots: u32,
    /// Those free slots that are known to read as zeroes.
    pub zeroed_slots: u32,
    /// The slots that will be free soon.
    pub freeing_slots: u32,
    /// The branches that have entries in it, or entries that are being written or erased.
    pub branches: Vec<u32>,
}

/// A position that is reserved for a new entry. It is free again when this is dropped.
pub(in crate::thin) struct Reserved<D> {
    pub(in crate::thin) slab: Arc<Slab<D>>,
    pub(in crate::thin) position: u32,
    /// Its slot durably reads as zeroes. Clear this before the slot is written.
    pub(in crate::thin) is_zeroed: bool,
    is_used: bool,
}

impl<D> Reserved<D> {
    /// Gives it its entry, in memory.
    pub(in crate::thin) fn enter(mut self, entry: Entry) {
        let mut state = self.slab.state.lock();
        state.slots.in_transit.remove(&self.position);
        state.set(self.position, Some(entry));
        self.is_used = true;
    }
}

impl<D> Drop for Reserved<D> {
    fn drop(&mut self) {
        if !self.is_used {
            let slots = &mut self.slab.state.lock().slots;
            slots.free(self.position, self.slab.geometry.slots(), self.is_zeroed);
        }
    }
}

impl<D> Slab<D> {
    fn reserve_with(
        self: &Arc<Self>,
        branch: u32,
        take: impl FnOnce(&mut Slots) -> Option<(u32, bool)>,
    ) -> Option<Reserved<D>> {
        let slots = &mut self.state.lock().slots;
        if slots.is_sealed {
            return None;
        }
        let (position, is_zeroed) = take(slots)?;
        slots.in_transit.insert(position, branch);
        Some(Reserved {
            slab: self.clone(),
            position,
            is_zeroed,
            is_used: false,
        })
    }

    /// Reserves a slot, if possible `wanted`. Zeroed slots come first, because they save a flush.
    pub(in crate::thin) fn reserve(
        self: &Arc<Self>,
        branch: u32,
        wanted: Option<u32>,
    ) -> Option<Reserved<D>> {
        self.reserve_with(branch, |slots| {
            let zeroed = slots.zeroed.take(wanted).map(|slot| (slot, true));
            zeroed.or_else(|| Some((slots.dirty.take(wanted)?, false)))
        })
    }

    /// Reserves a position for a zero entry.
    pub(in crate::thin) fn reserve_spare(self: &Arc<Self>, branch: u32) -> Option<Reserved<D>> {
        self.reserve_with(branch, |slots| Some((slots.spare.take_next()?, false)))
    }

    /// The slots that can be reserved now, and those that will be free soon.
    pub(in crate::thin) fn room(&self) -> (u64, u64) {
        let slots = &self.state.lock().slots;
        match slots.is_sealed {
            true => (0, 0),
            false => (slots.free_count().into(), slots.freeing.into()),
        }
    }

    /// Call it when a change of these bytes has failed. The slots are not reused if the change may still land.
    pub(in crate::thin) fn note_failure(&self, bytes: Range<u64>, error: &VolumeError) {
        if !matches!(error, VolumeError::Device { .. }) || error.is_full() || bytes.is_empty() {
            return;
        }
        let slot = |offset_bytes| self.geometry.slot_at(offset_bytes);
        if let Some((first, last)) = slot(bytes.start).zip(slot(bytes.end - 1)) {
            self.state.lock().slots.tainted.extend(first..=last);
        }
    }

    /// Erases an entry in memory. Returns false if the position has another entry by now. After the erasure has been written,
    /// the position goes to [`Slab::free_after`].
    pub(in crate::thin) fn erase(&self, position: u32, entry: Entry) -> bool {
        let mut state = self.state.lock();
        let found = state.table.get(position);
        if found == Some(entry) {
            state.set(position, None);
            state.slots.in_transit.insert(position, entry.point.branch);
        }
        found.is_none_or(|found| found == entry)
    }

    fn slots_among(&self, positions: &[u32]) -> u32 {
        let slots = positions.iter().filter(|it| **it < self.geometry.slots());
        slots.count() as u32
    }

    /// Has the keeper free erased positions when `grace` is over.
    pub(in crate::thin) fn free_after(&self, grace: Grace, positions: Vec<u32>) {
        let slots = &mut self.state.lock().slots;
        slots.freeing += self.slots_among(&positions);
        slots.erased.push((grace, positions));
        self.signals.wake_keeper();
    }

    /// Gives an entry another branch, in memory. The old branch uses the slab until [`Slab::note_labels_flushed`].
    pub(in crate::thin) fn relabel(&self, position: u32, old: Entry, new: Entry) -> bool {
        self.state.lock().slots.relabelled.insert(old.point.branch);
        self.replace(position, old, new)
    }

    pub(in crate::thin) fn note_labels_flushed(&self) {
        self.state.lock().slots.relabelled.clear();
    }

    /// Whether a zero entry can get a spare position now.
    pub(in crate::thin) fn has_spare(&self) -> bool {
        let slots = &self.state.lock().slots;
        !slots.is_sealed && slots.spare.count() > 0
    }

    pub(in crate::thin) fn seal(&self, is_sealed: bool) {
        self.state.lock().slots.is_sealed = is_sealed;
    }

    pub(in crate::thin) fn seal_if_empty(&self) -> bool {
        let mut state = self.state.lock();
        let is_empty = state.slots.in_transit.is_empty() && state.table.branches().is_empty();
        state.slots.is_sealed |= is_empty;
        is_empty
    }

    /// Whether a branch has entries in it, or entries that are being written or erased.
    pub(in crate::thin) fn is_used_by(&self, branch: u32) -> bool {
        let state = self.state.lock();
        state.table.count_of(branch) > 0 || state.slots.passing_branches().any(|it| it == branch)
    }

    pub(in crate::thin) fn usage(&self) -> SlabUsage {
        let state = self.state.lock();
        let mut branches = BTreeSet::from_iter(state.table.branches());
        branches.extend(state.slots.passing_branches());
        SlabUsage {
            number: self.number,
            group: self.group,
            state: SlabState::Loaded,
            is_sealed: state.slots.is_sealed,
            has_one_table: !self.geometry.has_second_table(),
            chunk_bytes: self.geometry.chunk_bytes(),
            slots: self.geometry.slots(),
            free_slots: state.slots.free_count(),
            zeroed_slots: state.slots.zeroed.count(),
            freeing_slots: state.slots.freeing,
            branches: branches.into_iter().collect(),
        }
    }

    pub(in crate::thin) fn bytes_of(&self, slots: Range<u32>) -> Range<u64> {
        self.geometry.slot_offset(slots.start)..self.geometry.slot_offset(slots.end)
    }

    /// The bytes of the slots for which `is_wanted` holds. It holds the lock only for a part of the slab at a time.
    fn ranges(&self, is_wanted: impl Fn(&super::State, u32) -> bool) -> Vec<Range<u64>> {
        const PART: u32 = 8192;
        let (mut ranges, slots) = (Vec::new(), self.geometry.slots());
        for first in (0..slots).step_by(PART as usize) {
            let state = self.state.lock();
            for slot in (first..slots.min(first + PART)).filter(|it| is_wanted(&state, *it)) {
                push_range(&mut ranges, self.bytes_of(slot..slot + 1));
            }
        }
        ranges
    }

    pub(in crate::thin) fn data_ranges(&self) -> Vec<Range<u64>> {
        self.ranges(|state, slot| state.table.get(slot).is_some_and(|it| it.is_data()))
    }

    /// The slots that nobody reads before they are written wholly. A zeroed slot is not among them.
    pub(in crate::thin) fn unused_ranges(&self) -> Vec<Range<u64>> {
        self.ranges(|state, slot| {
            state.slots.dirty.has(slot) || state.table.get(slot).is_some_and(|it| !it.is_data())
        })
    }

    pub(in crate::thin) fn free_ranges(&self) -> Vec<Range<u64>> {
        self.ranges(|state, slot| state.slots.dirty.has(slot) || state.slots.zeroed.has(slot))
    }
}

/// Whether the free slots of a slab are deallocated. While a copy is detached, that would make it stale in every region with a
/// free slot, and prolong its resync.
fn zeroes_ahead<D: BlockDevice>(volume: &Volume<D>) -> bool {
    volume.deallocates() == Some(true) && volume.record().plexes.iter().all(|it| it.is_attached())
}

impl<D: BlockDevice> Slab<D> {
    /// Whether [`Slab::tidy`] has something to do, or will have when some requests have ended.
    pub(in crate::thin) fn is_untidy(&self) -> bool {
        let deallocates = zeroes_ahead(&self.volume.load());
        let slots = &self.state.lock().slots;
        !self.is_settled() || !slots.erased.is_empty() || (deallocates && slots.dirty.count() > 0)
    }

    /// One step of the keeper's work on this slab.
    pub(in crate::thin) async fn tidy(&self) -> Result<(), VolumeError> {
        self.settle().await?;
        let has_progressed = self.free_erased().await? | self.zero_ahead().await?;
        if !has_progressed && self.is_untidy() {
            self.signals.clock.sleep(BUSY_PAUSE).await;
        }
        Ok(())
    }

    /// Returns whether there were any.
    async fn free_erased(&self) -> Result<bool, VolumeError> {
        let waits = keeps(Rule::IdleBeforeReuse);
        let positions: Vec<u32> = {
            let erased = &mut self.state.lock().slots.erased;
            let idle = erased.extract_if(.., |(grace, _)| grace.is_over() || !waits);
            idle.flat_map(|(_, positions)| positions).collect()
        };
        if positions.is_empty() {
            return Ok(false);
        }
        if keeps(Rule::ErasureBeforeReuse)
            && let Err(error) = self.flush().await
        {
            self.state
                .lock()
                .slots
                .erased
                .push((Grace::default(), positions));
            return Err(error);
        }
        for part in positions.chunks(4096) {
            let slots = &mut self.state.lock().slots;
            slots.freeing -= self.slots_among(part);
            part.iter()
                .for_each(|it| slots.free(*it, self.geometry.slots(), false));
        }
        self.signals.wake_requests();
        Ok(true)
    }

    /// Deallocates some free slots. That gives their space back to the devices, and saves their first write a flush.
    /// Returns whether there were any.
    async fn zero_ahead(&self) -> Result<bool, VolumeError> {
        let volume = self.volume.load_full();
        if !zeroes_ahead(&volume) {
            return Ok(false);
        }
        let mut runs: Vec<Range<u32>> = Vec::new();
        {
            let slots = &mut self.state.lock().slots;
            // Writes must find a slot meanwhile.
            let most = u64::from(slots.free_count().div_ceil(2));
            for _ in 0..most.min(ZEROED_BYTES.div_ceil(self.geometry.chunk_bytes())) {
                let Some(slot) = slots.dirty.take_next() else {
                    break;
                };
                slots.freeing += 1;
                match runs.last_mut() {
                    Some(last) if last.end == slot => last.end += 1,
                    _ => runs.push(slot..slot + 1),
                }
                if runs.len() == ZEROED_RUNS {
                    break;
                }
            }
        }
        if runs.is_empty() {
            return Ok(false);
        }
        self.zero_taken(&volume, runs).await.map(|()| true)
    }

    /// Zeroes slots that were taken from the free ones and count as `freeing`, and gives them back.
    async fn zero_taken(
        &self,
        volume: &Arc<Volume<D>>,
        runs: Vec<Range<u32>>,
    ) -> Result<(), VolumeError> {
        let zeroing = async {
            for bytes in runs.iter().map(|run| self.bytes_of(run.clone())) {
                let length_bytes = bytes.end - bytes.start;
                let mirror = volume.mirror();
                let zeroed = mirror
                    .deallocate(bytes.start, length_bytes, Writer::Patient)
                    .await;
                zeroed.inspect_err(|error| self.note_failure(bytes, error))?;
            }
            self.flush_writes_to(volume).await
        };
        let result = zeroing.await;
        let mut state = self.state.lock();
        for slot in runs.into_iter().flatten() {
            state.slots.freeing -= 1;
            state
                .slots
                .free(slot, self.geometry.slots(), result.is_ok());
        }
        drop(state);
        self.signals.wake_requests();
        result
    }
}

/// The slots of this many bytes are erased together, and writes cannot take them meanwhile.
const SCRUBBED_BYTES: u64 = 32 << 20;

impl<D: BlockDevice> Slab<D> {
    /// Erases every slot that has no entry now, unless `is_stopped`. A slot that gets an entry is overwritten wholly.
    pub(in crate::thin) async fn scrub(
        &self,
        is_stopped: impl Fn() -> bool,
    ) -> Result<(), VolumeError> {
        let (slots, step) = (
            self.geometry.slots(),
            SCRUBBED_BYTES.div_ceil(self.geometry.chunk_bytes()) as u32,
        );
        for first in (0..slots).step_by(step as usize) {
            let mut left = Vec::from_iter(first..slots.min(first + step));
            while !is_stopped() {
                let runs = self.take_unerased(&mut left);
                if !runs.is_empty() {
                    self.zero_taken(&self.volume.load_full(), runs).await?;
                }
                if left.is_empty() {
                    break;
                }
                if !self.free_erased().await? {
                    self.signals.clock.sleep(BUSY_PAUSE).await;
                }
            }
            futures_lite::future::yield_now().await;
        }
        Ok(())
    }

    /// Erases the slots whose entry a full slab has turned into a zero entry of one of these branches. The caller holds the
    /// routes of their family, so none of these slots is reused.
    pub(in crate::thin) async fn scrub_zero_entries(
        &self,
        branches: &[u32],
    ) -> Result<(), VolumeError> {
        let is_own = |entry: Entry| !entry.is_data() && branches.contains(&entry.point.branch);
        let ranges = self.ranges(|state, slot| state.table.get(slot).is_some_and(is_own));
        let volume = self.volume.load_full();
        for bytes in &ranges {
            let zeroed = volume
                .mirror()
                .deallocate(bytes.start, bytes.end - bytes.start, Writer::Patient)
                .await;
            zeroed.inspect_err(|error| self.note_failure(bytes.clone(), error))?;
        }
        match ranges.is_empty() {
            true => Ok(()),
            false => self.flush_writes_to(&volume).await,
        }
    }

    /// Takes those of some slots that are free and not zeroed. The slots that another task still holds stay in the list.
    fn take_unerased(&self, left: &mut Vec<u32>) -> Vec<Range<u32>> {
        let (state, mut runs) = (&mut *self.state.lock(), Vec::<Range<u32>>::new());
        left.retain(|&slot| {
            let slots = &mut state.slots;
            let entry = state.table.get(slot);
            if slots.zeroed.has(slot) || entry.is_some_and(|it| it.is_data()) {
                return false;
            }
            if slots.dirty.has(slot) {
                slots.dirty.remove(slot);
            } else if !slots.withheld.remove(&slot) {
                // Only the family of a zero entry can keep its slot from being reused meanwhile.
                return entry.is_none();
            }
            slots.freeing += 1;
            match runs.last_mut() {
                Some(last) if last.end == slot => last.end += 1,
                _ => runs.push(slot..slot + 1),
            }
            false
        });
        runs
    }
}
