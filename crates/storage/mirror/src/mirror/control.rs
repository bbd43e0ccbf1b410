//! What the pool does with a volume's layout and plexes: publishing, detaching, attaching, growing.

pub use job_engine::ClientLoad;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use uuid::Uuid;

use super::plex_fan_out::{Failure, OperationKind};
use super::regions::copy::SyncError;
use super::regions::{DetachError, RegionTracker, Regions};
use super::write_table::{RangeGuard, Use};
use super::{HANG_LIMIT, Layout, Mirror};
use crate::translate::Map;
use block::BlockDevice;
use pool_config::VolumeRecord;
use pool_device::device::Device;
use pool_device::error::VolumeError;

type Devices<D> = std::collections::BTreeMap<Uuid, Arc<Device<D>>>;

/// A volume that is about to grow; see [`Mirror::begin_grow`].
pub struct Grow<'a, D> {
    /// Blocks all reads and writes.
    _everything: Option<RangeGuard<'a>>,
    /// Blocks detaching.
    _changing: Option<async_lock::MutexGuard<'a, ()>>,
    old: Option<Arc<RegionTracker<D>>>,
    new: Option<Arc<RegionTracker<D>>>,
}

impl<D: BlockDevice> Mirror<D> {
    // ---- layouts

    /// Builds the layout of a record that is about to be committed. It keeps the volume's tracker even if only one plex
    /// remains. Operations on the previous layout may still write back data that they read earlier, and only the write table
    /// orders them before later writes. [`Mirror::drop_region_log`] releases the tracker.
    ///
    /// # Errors
    /// What is missing or impossible, in words.
    pub fn prepare_layout(
        &self,
        record: &VolumeRecord,
        devices: &Devices<D>,
    ) -> Result<Layout<D>, String> {
        let map = Map::new(record).map_err(|error| error.to_string())?;
        // A tracker that is only prepared belongs to the change that needs it, which may still fail.
        let has_log = record.has_region_log() || self.tracked().is_ok();
        Layout::new(
            record,
            map,
            devices,
            self.tracker.load_full().filter(|_| has_log),
        )
    }

    /// Whether the volume has a region log that it no longer needs: it has one complete plex, and no job, checksums or stuck
    /// intent.
    pub fn needs_no_log(&self) -> bool {
        let record = self.record.load();
        let tracker = self.tracker.load();
        let (Some(tracker), [plex]) = (&*tracker, record.plexes.as_slice()) else {
            return false;
        };
        let is_complete = tracker
            .stale(plex.uuid)
            .is_some_and(|stale| stale.is_empty());
        record.job.is_none()
            && !record.has_region_log()
            && plex.is_attached()
            && is_complete
            && !self.has_unerased_intents()
    }

    /// Returns to the direct path without a tracker, if the volume needs none and no older layout is in use. With one plex,
    /// only clients write. The caller holds the pool's lock and the lock of the volume's plexes.
    ///
    /// # Errors
    /// What is missing, in words.
    pub fn drop_region_log(&self, devices: &Devices<D>) -> Result<(), String> {
        if self.is_closed() || !self.needs_no_log() || !self.generations.is_drained() {
            return Ok(());
        }
        let record = VolumeRecord::clone(&self.record());
        let map = Map::new(&record).map_err(|error| error.to_string())?;
        let layout = Layout::new(&record, map, devices, None)?;
        self.set_layout(record, layout, |_| {});
        if let Some(tracker) = self.tracker.swap(None) {
            tracker.retire();
        }
        Ok(())
    }

    /// Publishes a committed record and its layout. Operations in flight keep the layout that they have; see
    /// [`Mirror::drained`].
    ///
    /// It leaves the tracker of the next layout alone. Only the holder of the lock of the plexes changes that, and may have
    /// prepared one while this record was being committed.
    pub fn set_layout(
        &self,
        record: VolumeRecord,
        mut layout: Layout<D>,
        follow: impl FnOnce(&VolumeRecord),
    ) {
        let attached: Vec<Uuid> = layout.plexes.iter().map(|plex| plex.uuid).collect();
        let recorded: Vec<Uuid> = record.plexes.iter().map(|plex| plex.uuid).collect();
        let generation = self.generations.begin();
        let number = generation.number();
        layout.generation = Some(generation);
        let previous = self.layout.load_full();
        self.give_table(&mut layout, previous.as_deref());
        drop(previous);
        let tracker = layout.tracker.clone();
        if let Some(tracker) = &tracker {
            debug_assert!(
                self.is_present(tracker),
                "the layout has an outdated region log"
            );
            tracker.change(|it| it.before_publish(&attached));
        }
        self.map.store(layout.map.clone());

        self.set_record(record, follow);
        let old = self.layout.swap(Some(Arc::new(layout)));
        self.note_published();
        if let Some(tracker) = &tracker {
            tracker.change(|it| it.after_publish(number, &attached, &recorded));
        }
        if let Some(earlier) = old.as_ref().and_then(|old| old.tracker.as_ref())
            && !tracker.as_ref().is_some_and(|it| Arc::ptr_eq(it, earlier))
        {
            earlier.retire();
            // Operations that wait on the old tracker must check the new layout.
            earlier.notify();
        }
        self.change_mark.note();
    }

    /// Puts a committed record in place. `follow` passes it on to the layers above.
    pub fn set_record(&self, record: VolumeRecord, follow: impl FnOnce(&VolumeRecord)) {
        let record = Arc::new(record);
        self.durability.follow(&record);
        self.let_log_follow(&record);
        // In this order: a reader of a snapshot must see that it is lost before any write may change its data.
        self.record.store(record.clone());
        follow(&record);
        self.allow_writes_if_detached();
    }

    /// Waits until no layout older than the current one is in use. From then on, the plexes that it added receive every write.
    pub async fn drained(&self) {
        let number = self.generations.drained().await;
        if let Some(tracker) = self.tracker.load_full() {
            tracker.change(|it| it.drained(number));
        }
    }

    /// Waits until no request is in flight. The mirror must be shut.
    pub async fn all_ended(&self) {
        self.generations.all_ended().await;
    }

    /// Makes all later requests fail.
    pub fn shut(&self) {
        self.refuse_as_deleted();
        drop(self.layout.swap(None));
        if let Some(tracker) = self.tracker.load_full() {
            tracker.leave_budget();
            // Operations that wait for a plex must see that the layout is gone.
            tracker.notify();
        }
    }

    /// Whether `Volume::close` or `Volume::shut` was called.
    pub fn is_closed(&self) -> bool {
        self.layout.load().is_none()
    }

    // ---- state

    /// Number of regions; 0 without a region log.
    pub fn regions(&self) -> u32 {
        self.tracker
            .load()
            .as_ref()
            .map_or(0, |tracker| tracker.count())
    }

    /// The regions in which a plex has no valid data. Empty without a region log, and `None` for an unknown plex.
    pub fn stale_of(&self, plex: Uuid) -> Option<Regions> {
        match &*self.tracker.load() {
            Some(tracker) => tracker.stale(plex),
            None => Some(Regions::new(0, false)),
        }
    }

    /// Number of regions in which a plex has no valid data.
    pub fn stale_count(&self, plex: Uuid) -> u32 {
        self.stale_of(plex).map_or(0, |stale| stale.count_ones())
    }

    /// How many copies take part. Each may be the good one for some block.
    pub fn attached_copies(&self) -> usize {
        self.layout().map_or(0, |it| it.plexes.len())
    }

    /// How many copies take part, and have all the data.
    pub fn complete_copies(&self) -> usize {
        let is_complete = |plex| !self.is_leaving(plex) && self.stale_count(plex) == 0;
        self.layout()
            .map_or(0, |it| it.select(|plex| is_complete(plex.uuid)).len())
    }

    /// The regions in which the log says that writes may be in flight.
    pub fn dirty(&self) -> Regions {
        match &*self.tracker.load() {
            Some(tracker) => tracker.dirty(),
            None => Regions::new(0, false),
        }
    }

    /// The regions in which plexes may differ since the last crash.
    pub fn unsettled(&self) -> Regions {
        match &*self.tracker.load() {
            Some(tracker) => tracker.unsettled.load(tracker.count()),
            None => Regions::new(0, false),
        }
    }

    /// The unsettled regions whose checksums a crash has left in doubt. Damage there is not noticed.
    pub fn in_doubt(&self) -> Regions {
        match &*self.tracker.load() {
            Some(tracker) => tracker.in_doubt.load(tracker.count()),
            None => Regions::new(0, false),
        }
    }

    /// The regions in which a plex is not read. Unlike [`Mirror::stale_of`], this includes a copied region until the copy is
    /// recorded durably. Operators see this set.
    pub fn missing_in(&self, plex: Uuid) -> Option<Regions> {
        let mut stale = self.stale_of(plex)?;
        let tracker = self.tracker.load();
        if let Some(tracker) = tracker.as_ref()
            && tracker.count() == stale.count()
            && let Some(slot) = tracker.slot(plex)
        {
            stale.union(&slot.stale.load(stale.count()));
        }
        Some(stale)
    }

    /// The bytes of [`Mirror::missing_in`]. All of them for a plex that the region log does not know.
    pub fn missing_bytes(&self, plex: Uuid) -> u64 {
        let missing = self.missing_in(plex);
        missing.map_or(self.size_bytes(), |missing| self.bytes_in(&missing))
    }

    /// Bytes in which the plex at this position in the record has no valid data. A region that was copied counts until that
    /// is recorded durably, because it is not read before.
    pub fn stale_bytes(&self, plex: usize) -> u64 {
        let record = self.record();
        let plex = record.plexes.get(plex);
        plex.map_or(0, |plex| self.missing_bytes(plex.uuid))
    }

    pub(super) fn bytes_in(&self, regions: &Regions) -> u64 {
        let size_bytes = self.size_bytes();
        match &*self.tracker.load() {
            Some(tracker) => regions
                .iter()
                .map(|region| tracker.bytes_of(region, size_bytes))
                .map(|bytes: Range<u64>| bytes.end - bytes.start)
                .sum(),
            None => 0,
        }
    }

    /// The activity of clients. Nothing is counted without a region log.
    pub fn client_load(&self) -> ClientLoad {
        match &*self.tracker.load() {
            Some(tracker) => ClientLoad {
                operations: tracker.operations.load(Ordering::Relaxed),
                in_flight: tracker.in_flight.load(Ordering::Relaxed),
            },
            None => ClientLoad::default(),
        }
    }

    /// The plexes that must be detached before an opened volume is served, each with the reason.
    pub fn to_detach(&self) -> Vec<(Uuid, String)> {
        match &*self.tracker.load() {
            Some(tracker) => tracker.to_detach(),
            None => Vec::new(),
        }
    }

    // ---- detaching plexes

    /// The first step of a detach. It marks the regions that the plexes may miss as stale, durably in the logs of all other
    /// attached plexes. The caller then commits the detach and publishes the layout without them. This cannot be undone: writes
    /// that fail on them wait for that layout.
    ///
    /// # Errors
    /// [`DetachError::LastCopy`] changes nothing. After [`DetachError::Logs`], other plexes have failed too. `plexes` are still
    /// leaving, and the caller must repeat the call with the failed ones added.
    pub async fn begin_detach(&self, plexes: &[Uuid]) -> Result<(), DetachError> {
        let _changing = self.changing.lock().await;
        let Ok(tracked) = self.tracked() else {
            return Ok(());
        };
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let sequence = tracker.change(|it| it.begin_leaving(plexes))?;
        self.logs(layout, tracker, 0..0, sequence)
            .for_keeper()
            .await
            .map_err(DetachError::Logs)
    }

    /// Probes all attached plexes: it writes their region logs, and reads a block of each device and flushes it. Otherwise a
    /// dead device of an idle volume would go unnoticed. Returns the plexes that fail or do not answer.
    pub async fn unresponsive_plexes(&self) -> Vec<Failure> {
        let _changing = self.changing.lock().await;
        let Ok(tracked) = self.tracked() else {
            return Vec::new();
        };
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let sequence = tracker.touch_all();
        let logs = self.logs(layout, tracker, 0..0, sequence).for_keeper();
        let mut silent = logs.await.err().unwrap_or_default();
        let mut asking = self.fan_out(layout, tracker, OperationKind::Flush, 0..0);
        for (index, plex) in layout.plexes.iter().enumerate() {
            for device in layout.map.plex_devices(plex.position) {
                let uuid = layout.map.devices()[*device];
                asking.push(index, uuid, layout.probe_device(*device));
            }
        }
        silent.extend(asking.for_keeper().await.err().unwrap_or_default());
        silent
    }

    /// Whether a detach of the plex has begun ([`Mirror::begin_detach`]) and has not ended.
    pub fn is_leaving(&self, plex: Uuid) -> bool {
        let tracker = self.tracker.load();
        let slot = tracker.as_ref().and_then(|tracker| tracker.slot(plex));
        slot.is_some_and(|slot| slot.is_leaving())
    }

    /// Whether all these plexes are leaving, and the regions that they may miss are durably stale in the logs of all other
    /// attached plexes. If so, those regions are no longer read from them, even if they answer again.
    pub async fn is_detaching(&self, plexes: &[Uuid]) -> bool {
        if !plexes.iter().all(|plex| self.is_leaving(*plex))
            || self.begin_detach(plexes).await.is_err()
        {
            return false;
        }
        let _changing = self.changing.lock().await;
        let Ok(tracked) = self.tracked() else {
            return false;
        };
        let staying: Vec<Uuid> = tracked
            .layout()
            .plexes
            .iter()
            .map(|plex| plex.uuid)
            .filter(|plex| !plexes.contains(plex))
            .collect();
        tracked.tracker().change(|it| it.before_publish(&staying));
        true
    }

    /// Marks regions of an attached plex as stale, durably in every log including its own. Writes that wait for the plex in
    /// those regions complete.
    ///
    /// # Errors
    /// [`DetachError`]; nothing has changed.
    pub async fn mark_stale(&self, plex: Uuid, regions: &Regions) -> Result<(), DetachError> {
        let _changing = self.changing.lock().await;
        let Ok(tracked) = self.tracked() else {
            return Ok(());
        };
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let sequence = tracker.change(|it| it.mark_stale(plex, regions))?;
        let logged = self
            .logs(layout, tracker, 0..0, sequence)
            .for_keeper()
            .await;
        if let Err(failed) = logged {
            tracker.change(|it| it.unmark_stale(plex, regions));
            return Err(DetachError::Logs(failed));
        }
        tracker.change(|it| it.show_stale(plex, regions));
        Ok(())
    }

    /// Declares that a plex holds the only copy of some data, so it stays attached. Operations that failed on it and were
    /// reported before this call return their error. Those that hang keep waiting.
    pub fn last_copy(&self, plex: Uuid) {
        if let Some(tracker) = self.tracker.load_full() {
            if let Some(slot) = tracker.slot(plex) {
                slot.refuse();
            }
            tracker.notify();
        }
    }

    // ---- attaching plexes

    /// Prepares the commit of a record that attaches new or returning plexes. Their logs are formatted, and from now on written
    /// with all others. `stale` gives the regions in which they have no valid data. For a returning plex, the known stale
    /// regions and those in its own log are added. The caller continues with [`Mirror::prepare_layout`], the commit,
    /// `Volume::publish` and [`Mirror::drained`], or calls [`Mirror::abort_attach`]. The same
    /// steps, without a new plex, give a single plex the region log that its checksums need.
    ///
    /// Their devices must have no abandoned operations. This ends within a few times [`HANG_LIMIT`], because no failing plex
    /// can be detached while the caller waits here.
    ///
    /// # Errors
    /// [`VolumeError`]; nothing has changed.
    pub async fn prepare_attach(
        &self,
        next: &VolumeRecord,
        devices: &Devices<D>,
        stale: &[(Uuid, Regions)],
    ) -> Result<(), SyncError> {
        // An operation on an older layout may still use a returning plex, so wait for it. The wait is limited: the operation
        // may wait for a detach, and the detach may wait for the caller.
        self.layout()?;
        if self
            .clock
            .at_most(HANG_LIMIT, self.drained())
            .await
            .is_none()
        {
            return Err(self
                .impossible("operations in flight do not end".into())
                .into());
        }
        let map = Map::new(next).map_err(|error| self.impossible(error.to_string()))?;
        let known = self.tracker.load_full();
        for (position, plex) in next.plexes.iter().enumerate() {
            // An abandoned write could land in the log that is formatted here. From now on no more are abandoned on this plex.
            let begins = plex.is_attached()
                && !known
                    .as_ref()
                    .is_some_and(|known| known.is_member(plex.uuid));
            let mut on = map.plex_devices(position).iter().map(|i| map.devices()[*i]);
            let busy = |uuid| devices.get(&uuid).is_some_and(|d| d.abandoned() > 0);
            if begins && on.any(busy) {
                return Err(SyncError::Abandoned(plex.uuid));
            }
        }
        let tracker = match known {
            Some(tracker) => tracker,
            None => {
                let record = self.record();
                let now = Map::new(&record).map_err(|error| self.impossible(error.to_string()))?;
                let mut record = VolumeRecord::clone(&record);
                record.region_bytes = next.region_bytes;
                let tracker = RegionTracker::create(&record, &now, devices).await?;
                self.tracker.store(Some(tracker.clone()));
                tracker
            }
        };
        // Their logs are erased now.
        self.note_missed_write();
        let sequence = tracker.join(next, &map, devices, stale).await?;
        let layout = self.layout()?;
        let logged = self
            .logs(&layout, &tracker, 0..0, sequence)
            .for_keeper()
            .await;
        if let Err(failed) = logged {
            let coming: Vec<Uuid> = next.plexes.iter().map(|plex| plex.uuid).collect();
            self.abort_attach(&coming);
            return Err(SyncError::Failed(failed));
        }
        Ok(())
    }

    /// Undoes [`Mirror::prepare_attach`] after its commit has definitely failed.
    pub fn abort_attach(&self, plexes: &[Uuid]) {
        let record = self.record();
        let recorded: Vec<Uuid> = record.plexes.iter().map(|plex| plex.uuid).collect();
        if let Some(tracker) = self.tracker.load_full() {
            tracker.change(|it| it.abort_join(plexes, &recorded));
        }
        let tracked = self
            .layout
            .load()
            .as_ref()
            .is_some_and(|layout| layout.tracker.is_some());
        if !tracked {
            self.tracker.store(None);
        }
    }

    /// Whether this is still the volume's tracker. The caller holds `changing`.
    pub(super) fn is_present(&self, tracker: &Arc<RegionTracker<D>>) -> bool {
        let present = self.tracker.load();
        present
            .as_ref()
            .is_some_and(|present| Arc::ptr_eq(present, tracker))
    }

    fn impossible(&self, reason: String) -> VolumeError {
        VolumeError::NotServed {
            volume: self.record().name.clone(),
            reason,
        }
    }

    // ---- growing

    /// Prepares the commit of a larger record. With a region log, this briefly blocks reads and writes, and writes the logs for
    /// the new size. The caller continues with [`Mirror::prepare_layout`], the commit and
    /// `Volume::publish` and then drops the result, or calls [`Mirror::cancel_grow`].
    ///
    /// The caller holds the pool's lock throughout. Otherwise a detach could take that lock and wait for the grow forever. The
    /// new bytes read as zeroes on every attached plex.
    ///
    /// # Errors
    /// [`SyncError`]; also when operations in flight do not end in time. The volume is as before.
    pub async fn begin_grow(&self, next: &VolumeRecord) -> Result<Grow<'_, D>, SyncError> {
        let Some(old) = self.tracker.load_full() else {
            return Ok(Grow {
                _everything: None,
                _changing: None,
                old: None,
                new: None,
            });
        };
        self.layout()?;
        let everything = self.table.take(0..u64::MAX, Use::Write);
        // An operation may be waiting for the keeper to detach a plex, and the keeper may wait for the caller, so this wait is
        // limited. A store grows automatically and retries, so its limit is short and does not delay the commit of a fence.
        let patience = if self.record().store.is_some() {
            HANG_LIMIT / 50
        } else {
            2 * HANG_LIMIT
        };
        let everything = self
            .clock
            .at_most(patience, everything)
            .await
            .ok_or_else(|| self.impossible("operations in flight do not end".into()))?;
        let changing = self.changing.lock().await;
        let layout = self.layout()?;
        let new = old.resized(next)?;
        if let Err(failed) = self.write_twice(&layout, &new).await {
            old.continue_from(&new);
            // Best effort. If this fails too, the logs may have both sizes, with the same content.
            let again = self.write_twice(&layout, &old).await;
            tracing::warn!(volume = %self.uuid, restored = again.is_ok(), "growing was abandoned");
            return Err(SyncError::Failed(failed));
        }
        self.tracker.store(Some(new.clone()));
        Ok(Grow {
            _everything: Some(everything),
            _changing: Some(changing),
            old: Some(old),
            new: Some(new),
        })
    }

    /// Writes both copies of every page.
    async fn write_twice(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
    ) -> Result<(), Vec<Failure>> {
        for _ in 0..2 {
            let sequence = tracker.touch_all();
            self.logs(layout, tracker, 0..0, sequence)
                .for_keeper()
                .await?;
        }
        Ok(())
    }

    /// Undoes [`Mirror::begin_grow`] after its commit has definitely failed.
    ///
    /// # Errors
    /// [`SyncError`] when the logs could not be rewritten for the old size. They then have both sizes, with the same content.
    pub async fn cancel_grow(&self, grow: Grow<'_, D>) -> Result<(), SyncError> {
        if let (Some(old), Some(new)) = (&grow.old, &grow.new) {
            self.tracker.store(Some(old.clone()));
            old.continue_from(new);
            let layout = self.layout()?;
            self.write_twice(&layout, old)
                .await
                .map_err(SyncError::Failed)?;
        }
        Ok(())
    }
}
