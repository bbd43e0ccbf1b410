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
    /// Nobody reads or writes meanwhile.
    _everything: Option<RangeGuard<'a>>,
    /// No plex is taken out meanwhile.
    _changing: Option<async_lock::MutexGuard<'a, ()>>,
    old: Option<Arc<RegionTracker<D>>>,
    new: Option<Arc<RegionTracker<D>>>,
}

impl<D: BlockDevice> Mirror<D> {
    // ---- layouts

    /// The layout of a record that is about to be committed, with the volume's own tracker. Also where one plex stays:
    /// operations of the layout before may write there what they read before, and only the write table keeps them from
    /// doing so after a later write. [`Mirror::drop_region_log`] lets go of the tracker.
    ///
    /// # Errors
    /// What is missing or impossible, in words.
    pub fn prepare_layout(
        &self,
        record: &VolumeRecord,
        devices: &Devices<D>,
    ) -> Result<Layout<D>, String> {
        let map = Map::new(record).map_err(|error| error.to_string())?;
        Layout::new(record, map, devices, self.tracker.load_full())
    }

    /// Whether the volume has a region log that says nothing any more: it has one plex, complete, and nothing is under way.
    pub fn needs_no_log(&self) -> bool {
        let record = self.record.load();
        let tracker = self.tracker.load();
        let (Some(tracker), [plex]) = (&*tracker, record.plexes.as_slice()) else {
            return false;
        };
        let is_complete = tracker
            .stale(plex.uuid)
            .is_some_and(|stale| stale.is_empty());
        record.job.is_none() && plex.is_attached() && is_complete && !self.has_stuck_intents()
    }

    /// Back to the straight path, without a tracker, if the volume needs none and nobody uses an older layout: with one plex
    /// nothing but clients writes. The caller has the lock under which the configuration is committed, and that of the
    /// volume's plexes.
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
        Ok(())
    }

    /// Puts a committed record, and the layout made for it, in place. Operations that began before go on with the layout
    /// that they have; see [`Mirror::drained`].
    pub(crate) fn set_layout(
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
        layout.durability = self.durability.clone();
        let tracker = layout.tracker.clone();
        if let Some(tracker) = &tracker {
            tracker.before_publish(&attached);
        }
        self.map.store(layout.map.clone());

        self.set_record(record, follow);
        let old = self.layout.swap(Some(Arc::new(layout)));
        if let Some(tracker) = &tracker {
            tracker.after_publish(number, &attached, &recorded);
        }
        // A volume that went back to the straight path forgets its tracker; a later plex begins a new one.
        let had = self.tracker.swap(tracker.clone());
        let replaced = old.as_ref().and_then(|old| old.tracker.clone());
        for earlier in [had, replaced].into_iter().flatten() {
            let same = tracker
                .as_ref()
                .is_some_and(|tracker| Arc::ptr_eq(tracker, &earlier));
            if !same {
                earlier.retire();
                // Those who wait there look at the layout that is in place now.
                earlier.notify();
            }
        }
        self.change_mark.note();
    }

    /// Puts a committed record in place. `follow` passes it on to the layers above.
    pub(crate) fn set_record(&self, record: VolumeRecord, follow: impl FnOnce(&VolumeRecord)) {
        let record = Arc::new(record);
        self.durability.follow(&record);
        // In this order: a reader of a snapshot must see that it is lost before any write may change its data.
        self.record.store(record.clone());
        follow(&record);
    }

    /// Waits until nobody uses a layout that was published before the present one. Plexes that came with it take part in
    /// every write from then on.
    pub async fn drained(&self) {
        let number = self.generations.drained().await;
        if let Some(tracker) = self.tracker.load_full() {
            tracker.drained(number);
        }
    }

    /// Waits until no request is in flight. The mirror must be shut.
    pub(crate) async fn all_ended(&self) {
        self.generations.all_ended().await;
    }

    /// Makes all later requests fail.
    pub(crate) fn shut(&self) {
        self.refuse_as_deleted();
        drop(self.layout.swap(None));
        if let Some(tracker) = self.tracker.load_full() {
            // Those who wait for a plex see that there is no layout any more.
            tracker.notify();
        }
    }

    /// Whether [`Volume::close`](crate::Volume::close) or [`Volume::shut`](crate::Volume::shut) was called.
    pub fn is_closed(&self) -> bool {
        self.layout.load().is_none()
    }

    // ---- what is known

    /// Number of regions; 0 without a region log.
    pub fn regions(&self) -> u32 {
        self.tracker
            .load()
            .as_ref()
            .map_or(0, |tracker| tracker.count())
    }

    /// Where a plex has no valid data; empty without a region log, `None` for a plex that it does not know.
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

    /// Where writes may be in flight, as the region log has it.
    pub fn dirty(&self) -> Regions {
        match &*self.tracker.load() {
            Some(tracker) => tracker.dirty(),
            None => Regions::new(0, false),
        }
    }

    /// Where plexes may differ since the last crash.
    pub fn unsettled(&self) -> Regions {
        match &*self.tracker.load() {
            Some(tracker) => tracker.unsettled.load(tracker.count()),
            None => Regions::new(0, false),
        }
    }

    /// Where a plex is not read: as [`Mirror::stale_of`], but a region that was copied counts until that is recorded durably.
    /// This is what operators are shown.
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

    /// Bytes in which plexes may differ since the last crash, in writes that nobody was told of.
    pub fn unsettled_bytes(&self) -> u64 {
        self.bytes_in(&self.unsettled())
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

    /// What clients do; nothing is counted without a region log.
    pub fn client_load(&self) -> ClientLoad {
        match &*self.tracker.load() {
            Some(tracker) => ClientLoad {
                operations: tracker.operations.load(Ordering::Relaxed),
                in_flight: tracker.in_flight.load(Ordering::Relaxed),
            },
            None => ClientLoad::default(),
        }
    }

    /// What must be detached before an opened volume is served, and why.
    pub fn to_detach(&self) -> Vec<(Uuid, String)> {
        match &*self.tracker.load() {
            Some(tracker) => tracker.to_detach(),
            None => Vec::new(),
        }
    }

    // ---- plexes that go

    /// The first step of a detach: what the plexes may miss is stale there, durably on all other attached plexes. Next come
    /// the commit that says so and the layout without them. There is no way back: until then, writes that fail on them wait.
    ///
    /// # Errors
    /// [`DetachError::LastCopy`], and nothing has changed. [`DetachError::Logs`]: others failed; the plexes are leaving
    /// nevertheless, and the call is to be repeated with those as well.
    pub async fn begin_detach(&self, plexes: &[Uuid]) -> Result<(), DetachError> {
        let _changing = self.changing.lock().await;
        let Ok(tracked) = self.tracked() else {
            return Ok(());
        };
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let sequence = tracker.begin_leaving(plexes)?;
        self.logs(layout, tracker, 0..0, sequence)
            .for_keeper()
            .await
            .map_err(DetachError::Logs)
    }

    /// Asks all plexes that take part for a sign of life: a write of their region logs, a block of each device, a flush. Of
    /// an idle volume nobody notices otherwise that a device has died. Returns those that fail or do not answer.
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
                asking.push(index, uuid, layout.ask_device(*device));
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

    /// Whether all of these plexes are on their way out, and what they may miss is stale there,
    /// durably on all other attached plexes. If so, nobody reads that from them any more, even if they answer again.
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
        tracked.tracker().before_publish(&staying);
        true
    }

    /// Makes regions of an attached plex stale, durably on every log, its own too; writes that wait for the plex there are
    /// answered.
    ///
    /// # Errors
    /// [`DetachError`]; nothing has changed.
    pub async fn mark_stale(&self, plex: Uuid, regions: &Regions) -> Result<(), DetachError> {
        let _changing = self.changing.lock().await;
        let Ok(tracked) = self.tracked() else {
            return Ok(());
        };
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let sequence = tracker.mark_stale(plex, regions)?;
        let logged = self
            .logs(layout, tracker, 0..0, sequence)
            .for_keeper()
            .await;
        if let Err(failed) = logged {
            tracker.unmark_stale(plex, regions);
            return Err(DetachError::Logs(failed));
        }
        tracker.show_stale(plex, regions);
        Ok(())
    }

    /// Says that there is no other copy of something that a plex holds, so that it stays: operations that failed on it and
    /// were reported before this call get their error; those that hang go on.
    pub fn last_copy(&self, plex: Uuid) {
        if let Some(tracker) = self.tracker.load_full() {
            if let Some(slot) = tracker.slot(plex) {
                slot.refuse();
            }
            tracker.notify();
        }
    }

    // ---- plexes that come

    /// Before the commit of a record with attached plexes that do not take part yet (new ones, or ones that come back):
    /// their logs are formatted, and written from now on with all others. `stale` says where they have no valid data;
    /// for one that comes back that is added to what is known and to what its own log has. Next come
    /// [`Mirror::prepare_layout`], the commit, [`Volume::publish`](crate::Volume::publish) and [`Mirror::drained`]; or
    /// [`Mirror::abort_attach`].
    ///
    /// Nothing that was given up may be in flight on their devices. It ends within a few times [`HANG_LIMIT`]: who calls it keeps
    /// plexes that fail meanwhile from being taken out.
    ///
    /// # Errors
    /// [`VolumeError`]; nothing has changed.
    pub async fn prepare_attach(
        &self,
        next: &VolumeRecord,
        devices: &Devices<D>,
        stale: &[(Uuid, Regions)],
    ) -> Result<(), SyncError> {
        // What still has an older layout may have a plex that comes back in sight. Not for ever: it may wait for a plex to be
        // detached, and whoever does that may wait for the caller.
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
            // What was given up earlier may land in the log that is written here first; from now on nobody gives up more.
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

    /// The commit that was to attach them failed for sure.
    pub fn abort_attach(&self, plexes: &[Uuid]) {
        let record = self.record();
        let recorded: Vec<Uuid> = record.plexes.iter().map(|plex| plex.uuid).collect();
        if let Some(tracker) = self.tracker.load_full() {
            tracker.abort_join(plexes, &recorded);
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

    /// Whether the volume still goes by this tracker. Whoever asks holds `changing`.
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

    /// Before the commit of a larger record: with a region log, stops reads and writes for a moment and writes the logs for
    /// the new size. Next come [`Mirror::prepare_layout`], the commit and [`Volume::publish`](crate::Volume::publish), then the
    /// result is dropped; or [`Mirror::cancel_grow`]. Whoever calls it has the lock under which the configuration is committed,
    /// and keeps it until the end: a detach in between would wait for it for ever. The new bytes read as zeroes on every attached
    /// plex.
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
        // An operation that waits for a plex to be detached may take as long as the keeper does, and the keeper may wait
        // for the caller.
        // A store grows by itself and tries again, so it keeps no commit of a fence waiting.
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
            // Best effort: the logs may have both sizes then, and say the same.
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

    /// The commit that was to make it larger failed for sure.
    ///
    /// # Errors
    /// [`SyncError`]: the logs could not be written in the old size again; they have both sizes then, and say the same.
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
