//! What a pool shares with its keeper, which is the crate `upkeep`.
//!
//! The pool never calls the keeper. A command leaves a note in [`Keeper`] and wakes it, and reads there what it has found.
//! This module also has the steps that both of them take: detaching plexes, changing the replicas of keys, and freeing extents.
//! The changes of many volumes share one commit ([`shared_commit`]).
//!
//! Invariants:
//! - A change of a volume's plexes, or of which are attached, holds the volume's `plexes` mutex from the decision to the
//!   publication.
//! - A detach is durable (region log, then configuration) before a write that waits for it is acknowledged.
//! - The last valid copy of a region is never discarded ([`mod@decide`]).
//! - An abandoned operation may still complete at any later time. So extents are freed only when no layout that has them is in
//!   use, and their device has no abandoned operations.

mod awake;
mod close;
mod decide;
mod detach;
mod events;
mod keys;
mod keys_move;
mod notices;
mod open;
mod pass;
mod pending_free;
mod shared_commit;
mod sick_parts;
mod snapshot_lock;
mod state;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use block::BlockDevice;
use event_listener::{Event, EventListener};
use job_engine::Job;
use parking_lot::{MappedMutexGuard, MutexGuard};
use pool_config::change_marks::ChangeMarks;
use pool_config::{DeviceRecord, Plex, VolumeRecord};
use pool_device::device::Device;
use pool_model::JobName;
use uuid::Uuid;
use volume::Volume;
use volume::regions::Regions;
use volume::reports::Reports;

use super::Pool;
use super::jobs::JobControl;
use super::repair::RepairMemory;
use super::servers::Computers;
use super::space::Reserved;
use pending_free::Returns;
use state::{MetadataRound, State};

#[cfg(feature = "simulation")]
pub(super) use {awake::ROUND, detach::commit_detach, shared_commit::GATHER};

pub(super) use decide::Decision;
pub(super) use detach::{decisions, note_config_committed, out_of_use};
pub use detach::{
    detach_troubled, device_down, needing, note_config_failed, note_reports, troubled,
};
pub use events::{EventList, PoolEvents};
pub use keys::unneeded_keys;
pub use notices::{FullDevice, KEYS_COPY_BYTES, KeysShortage, LiteralGrant};
pub(super) use open::{detach_missing, detach_missing_of};
pub use pass::Pass;
pub use pending_free::PendingFree;
pub(super) use pending_free::wait_until_quiet;
pub use pool_model::PoolEvent;
pub use sick_parts::{Connections, try_again, watch_disks};
pub use state::{
    Backoff, CopyStatus, Copying, DeviceKeeper, DeviceTrouble, KeysCare, PlexTroubles, StoreDelays,
    Timer, Trouble, VolumeKeeper,
};

/// The interval between two scans when nothing wakes the keeper.
pub const TICK: Duration = Duration::from_millis(500);

/// The state that commands and the keeper share. See the [module](self).
pub struct Keeper<D> {
    events: Arc<events::Recorder>,
    /// Notified when there may be something to do.
    wake: Event,
    /// `upkeep::keep` runs.
    running: AtomicBool,
    reports: Arc<Reports>,
    /// The devices at the last scan.
    handles: Arc<ArcSwap<BTreeMap<Uuid, Arc<Device<D>>>>>,
    state: State,
    sick: sick_parts::SickParts,
    retired: parking_lot::Mutex<Vec<PendingFree<D>>>,
    returns: Arc<Returns>,
    /// How many commands of operators keep repairs from starting.
    pub(super) repair_holds: AtomicUsize,
    commits: shared_commit::SharedCommits<D>,
    pub(super) map_setbacks: super::maps::Setbacks,
    pub(super) integrity: super::integrity::IntegrityState<D>,
}

impl<D> Default for Keeper<D> {
    fn default() -> Self {
        Keeper {
            events: Arc::default(),
            wake: Event::new(),
            running: AtomicBool::new(false),
            reports: Arc::default(),
            handles: Arc::default(),
            state: State::default(),
            sick: Default::default(),
            retired: parking_lot::Mutex::default(),
            returns: Arc::default(),
            repair_holds: AtomicUsize::new(0),
            commits: Default::default(),
            map_setbacks: Default::default(),
            integrity: Default::default(),
        }
    }
}

/// The devices at the keeper's last scan, for reading without the pool's lock.
pub(super) struct Handles<D>(Arc<ArcSwap<BTreeMap<Uuid, Arc<Device<D>>>>>);

impl<D> Handles<D> {
    pub(super) fn load(&self) -> arc_swap::Guard<Arc<BTreeMap<Uuid, Arc<Device<D>>>>> {
        self.0.load()
    }
}

/// Sets the keeper's `running` flag until it is dropped.
pub struct Running<'a>(&'a AtomicBool);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

/// The devices of the pool at one moment, for one decision of the keeper.
pub struct DeviceView<D> {
    /// The devices that are open.
    pub devices: BTreeMap<Uuid, Arc<Device<D>>>,
    /// The records of all devices, including the missing ones.
    pub records: BTreeMap<Uuid, DeviceRecord>,
    /// The tiebreaker that stays, if it works.
    pub(super) witness: Option<Uuid>,
    /// Several servers share the pool.
    pub is_shared: bool,
    /// The servers of a pool of local disks.
    pub computers: Computers,
}

impl<D: BlockDevice> DeviceView<D> {
    /// False before the first device is added, and after an export.
    pub fn has_pool(&self) -> bool {
        !self.devices.is_empty()
    }

    /// The name of a device, or its UUID if it has left the pool.
    pub fn name(&self, device: Uuid) -> String {
        device_name(&self.records, device)
    }

    /// Names of the devices of a plex, each once, in order of their appearance.
    pub fn names(&self, plex: &Plex) -> Vec<String> {
        device_names(&self.records, plex)
    }

    /// Why a device is unusable, if it is.
    pub fn unusable(&self, device: Uuid) -> Option<String> {
        if let Some(reason) = self.records.get(&device).and_then(|r| r.failed.as_ref()) {
            return Some(format!("device {} failed: {reason}", self.name(device)));
        }
        match self.devices.get(&device) {
            None => Some(format!("device {} is missing", self.name(device))),
            Some(opened) => match opened.health() {
                pool_device::device::DeviceHealth::Online => None,
                pool_device::device::DeviceHealth::Failed { reason } => {
                    Some(format!("device {} failed: {reason}", self.name(device)))
                }
            },
        }
    }

    /// Why a plex is unusable, if it is.
    pub fn plex_unusable(&self, plex: &Plex) -> Option<String> {
        plex.extents()
            .find_map(|extent| self.unusable(extent.device))
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Sets the sink for events. It first gets those of the opening. Call this before `upkeep::keep`.
    pub fn set_events(&self, sink: impl PoolEvents + 'static) {
        self.keeper.events.set_sink(sink);
    }

    /// A device, without the pool's lock.
    pub fn handle_of(&self, device: Uuid) -> Option<Arc<Device<D>>> {
        self.keeper.handles.load().get(&device).cloned()
    }

    /// The devices as they are now. It waits for the pool's lock.
    pub async fn device_view(&self) -> DeviceView<D> {
        let inner = self.inner.lock().await;
        DeviceView {
            devices: inner.devices.clone(),
            records: inner
                .config
                .as_ref()
                .map(|config| config.config().devices.clone())
                .unwrap_or_default(),
            witness: inner
                .witness_to_keep()
                .filter(|witness| inner.is_usable(*witness) && !self.life.is_server()),
            is_shared: self.life.is_server(),
            computers: inner.computers(),
        }
    }
}

fn device_name(records: &BTreeMap<Uuid, DeviceRecord>, device: Uuid) -> String {
    let record = records.get(&device);
    record.map_or_else(|| device.to_string(), |record| record.name.clone())
}

/// The names of the devices of a plex, each once, in the order of its extents.
pub(super) fn device_names(records: &BTreeMap<Uuid, DeviceRecord>, plex: &Plex) -> Vec<String> {
    let mut uuids: Vec<Uuid> = Vec::new();
    for extent in plex.extents() {
        if !uuids.contains(&extent.device) {
            uuids.push(extent.device);
        }
    }
    uuids
        .into_iter()
        .map(|uuid| device_name(records, uuid))
        .collect()
}

/// Number of regions of a volume.
pub fn region_count(record: &VolumeRecord) -> u32 {
    let regions = record.plex_bytes().div_ceil(record.region_bytes.max(1));
    // Every record that has a map has at most `MAX_REGIONS` regions.
    u32::try_from(regions).unwrap_or(u32::MAX)
}

/// The stale regions of a plex of `record`. If they are unknown, all regions count as stale.
pub fn stale_in<D: BlockDevice>(volume: &Volume<D>, record: &VolumeRecord, plex: Uuid) -> Regions {
    let count = region_count(record);
    match volume.mirror().stale_of(plex) {
        Some(stale) if stale.count() == count => stale,
        // Without a region log there is one plex, and it is complete.
        Some(_) if volume.mirror().regions() == 0 => Regions::new(count, false),
        _ => Regions::new(count, true),
    }
}

/// Whether a plex of `record` is attached, and has no stale region.
pub(in crate::pool) fn is_current<D: BlockDevice>(
    volume: &Volume<D>,
    record: &VolumeRecord,
    plex: &Plex,
) -> bool {
    plex.is_attached() && stale_in(volume, record, plex.uuid).is_empty()
}

/// The position of a plex in a record.
pub fn position(record: &VolumeRecord, plex: Uuid) -> usize {
    record
        .plexes
        .iter()
        .position(|p| p.uuid == plex)
        .unwrap_or(usize::MAX)
}

impl<D: BlockDevice> Keeper<D> {
    /// A function that records events, for the job engine.
    pub(super) fn event_sink(&self) -> impl Fn(PoolEvent) + Send + Sync + use<D> {
        let events = self.events.clone();
        move |event| events.record(event)
    }

    /// The queue to which volumes report their failing plexes.
    pub fn reports(&self) -> Arc<Reports> {
        self.reports.clone()
    }

    /// The volumes that have changed since the last scan.
    pub fn change_marks(&self) -> &Arc<ChangeMarks> {
        &self.reports.change_marks
    }

    /// The devices at the last scan. The result follows later scans.
    pub(super) fn handles(&self) -> Handles<D> {
        Handles(self.handles.clone())
    }

    /// Passes an event to the pool's sink.
    pub fn record_event(&self, event: PoolEvent) {
        self.events.record(event);
    }

    /// Makes the keeper scan again soon.
    pub fn wake(&self) {
        self.wake.notify(usize::MAX);
    }

    #[cfg(feature = "simulation")]
    pub(super) fn act_as_closing(&self) {
        self.state.set_closing(true);
    }

    /// Whether `upkeep::keep` runs.
    pub(super) fn is_running(&self) -> bool {
        self.running.load(Ordering::SeqCst)
    }

    /// Frees the state of deleted volumes and stores. `count` is the number of those that exist.
    pub(super) fn forget_deleted(&self, count: usize, exists: impl Fn(Uuid) -> bool) {
        self.state.forget_deleted(count, exists);
    }

    /// Tells commands that they can wait for the keeper, until the result is dropped.
    pub fn begin_running(&self) -> Running<'_> {
        self.running.store(true, Ordering::SeqCst);
        Running(&self.running)
    }

    /// Resolves at the next [`Keeper::wake`].
    pub fn next_wake(&self) -> EventListener {
        self.wake.listen()
    }

    /// Notes the devices that a scan works with. Returns a number that changes whenever a pool was forgotten, for example by an
    /// export. The keeper must then forget its own state too.
    pub fn begin_scan(&self, view: &DeviceView<D>) -> u64 {
        if view.records.is_empty() {
            // There is no pool, so forget the state of an earlier one.
            self.state.clear();
            self.state.set_closing(false);
        }
        self.handles.store(Arc::new(view.devices.clone()));
        self.state.generation()
    }

    /// Takes the extents that wait to be freed.
    pub fn take_retired(&self) -> Vec<PendingFree<D>> {
        std::mem::take(&mut *self.retired.lock())
    }

    /// Whether the copies of the configuration should be checked now. If so, the next check is due after `interval`.
    pub fn begin_config_check(&self, now: Duration, interval: Duration) -> bool {
        self.state.config_check().fires(now, interval)
    }

    /// Makes that check due at this time, unless it is due earlier.
    pub(super) fn check_config_at(&self, at: Duration) {
        self.state.config_check().advance_to(at);
    }

    pub(super) fn repair_memory(&self) -> MutexGuard<'_, RepairMemory> {
        self.state.repairs()
    }

    pub(super) fn metadata_round(&self) -> MutexGuard<'_, MetadataRound> {
        self.state.metadata_round()
    }

    /// Tells the next shared commit that a change is on its way, so that it waits for it.
    pub fn announce_change(&self, now: Duration) -> impl Drop {
        self.commits.announce(now)
    }

    /// Forgets everything about a pool that was exported or is about to be replaced. Only the `closing` flag is kept.
    pub(super) fn forget_pool(&self) {
        self.state.clear();
        let retired = std::mem::take(&mut *self.retired.lock());
        self.handles.store(Arc::default());
        drop((retired, self.reports.take()));
    }

    /// Whether the pool is being closed, so that no work may start.
    pub fn is_closing(&self) -> bool {
        self.state.is_closing()
    }

    /// Whether the last attempt to change the configuration failed.
    pub(super) fn config_is_lost(&self) -> bool {
        self.state.is_config_lost()
    }

    // ---- volumes

    /// The state of a volume, locked. The caller must not lock that of any volume meanwhile.
    pub fn volume(&self, volume: Uuid) -> MappedMutexGuard<'_, VolumeKeeper> {
        self.state.volume(volume)
    }

    /// The lock for changing the replicas of a volume's keys; see `crate::pool::change`.
    pub(super) fn keys_change(&self, volume: Uuid) -> Arc<async_lock::Mutex<()>> {
        self.volume(volume).locks.keys()
    }

    /// The lock for changing the plexes of a volume; see `crate::pool::change`.
    pub(super) fn plexes_change(&self, volume: Uuid) -> Arc<async_lock::Mutex<()>> {
        self.volume(volume).locks.plexes()
    }

    /// Keeps free space for the store of a volume's snapshots, and frees what was kept before.
    pub(super) fn set_earmark(&self, volume: Uuid, earmark: Option<(Reserved, u64)>) {
        let before = self.volume(volume).room.replace_earmark(earmark);
        before.into_iter().for_each(Reserved::freed);
    }

    /// Frees what was kept for that store.
    pub fn drop_earmark(&self, volume: Uuid) {
        self.set_earmark(volume, None);
    }

    /// How much is kept for each copy of that store.
    pub(super) fn earmarked_bytes(&self, volume: Uuid) -> Option<u64> {
        self.volume(volume).room.earmarked_bytes()
    }

    /// The size to which that store may have to grow for clones.
    pub(super) fn promised_bytes(&self, volume: Uuid) -> u64 {
        self.volume(volume).room.promised_bytes()
    }

    /// Sets the size to which a volume's snapshot store may have to grow for clones.
    pub fn set_promised_bytes(&self, volume: Uuid, bytes: u64) {
        self.volume(volume).room.promise(bytes);
    }

    /// Notes that a job begins, so that earlier failures are retried at once.
    pub(super) fn job_begins(&self, volume: Uuid) {
        let mut known = self.volume(volume);
        known.copying.retry_now();
        known.copying.clear_stall();
        known.releasing.forget_job();
    }

    /// Notes that a job was cancelled, and that its fresh plexes are gone.
    pub(super) fn job_is_cancelled(&self, volume: Uuid, fresh: &[Uuid]) {
        let mut known = self.volume(volume);
        known.copying.clear_stall();
        known.plexes.forget_reports(fresh);
    }

    /// Tells the copier what an operator has done with a job.
    pub(super) fn control(&self, job: &Job, control: JobControl) {
        let is_resync = job.kind() == JobName::Resync;
        if is_resync || job.kind().moves_data() {
            self.volume(job.volume())
                .copying
                .control(control, is_resync);
        }
    }

    /// Why a queued job could not begin although it was its turn.
    pub(super) fn queue_trouble(&self, volume: Uuid, job: Uuid) -> Option<String> {
        self.volume(volume).queue_troubles.get(&job).cloned()
    }

    /// The state of the copier of a volume.
    pub(super) fn copy_status(&self, volume: Uuid) -> CopyStatus {
        self.volume(volume).copying.status()
    }

    /// The plexes of a volume that were reported and not decided on yet.
    pub(super) fn troubled_plexes(&self, volume: Uuid) -> Vec<Uuid> {
        self.volume(volume)
            .plexes
            .reports()
            .keys()
            .copied()
            .collect()
    }

    /// Makes the keeper decide again about the failing plexes of a volume that it could not detach.
    pub(super) fn retry_detaching(&self, volume: Uuid) {
        self.volume(volume).plexes.retry_detaching();
    }

    /// Whether some failing plex of a volume could not be detached.
    pub(super) fn has_undetachable_plex(&self, volume: Uuid) -> bool {
        self.volume(volume).plexes.has_undetachable()
    }

    /// Forgets the reports about a volume that is being reopened.
    pub(super) fn forget_troubles(&self, volume: Uuid) {
        let mut known = self.volume(volume);
        known.plexes = Default::default();
        known.copying.set_drained(None);
        known.copying.stop_pass();
    }

    // ---- devices

    /// The state of a device, locked. The caller must not lock that of any device meanwhile.
    pub fn device(&self, device: Uuid) -> MappedMutexGuard<'_, DeviceKeeper> {
        self.state.device(device)
    }

    /// Whether a device was last seen not to answer.
    pub fn hangs(&self, device: Uuid) -> bool {
        self.device(device).trouble.hangs()
    }

    /// Whether a device has held up writes, and must not get them again yet.
    pub fn is_left_out(&self, device: Uuid) -> bool {
        self.hangs(device) || self.sick.is_left_out(device)
    }

    /// Whether a device is left out, and no attached copy is on it. A repair counts it as down.
    pub(super) fn is_idle_and_left_out(&self, device: Uuid) -> bool {
        self.sick.is_idle_and_left_out(device)
    }

    /// Notes that a device was reopened, and forgets its old state.
    pub(super) fn device_is_back(&self, device: Uuid) {
        self.state.forget_device(device);
        self.state.check_everything();
        self.state.for_each_volume(|known| {
            known.plexes.retry_now();
            known.copying.retry_now();
            known.keys.check_now();
            known.stores.retry_steps();
        });
    }

    /// Makes the keeper check the voters and the placement of keys again soon.
    pub(super) fn voters_may_change(&self) {
        self.state.check_everything();
        self.state.for_each_volume(|known| known.keys.check_now());
        self.wake();
    }

    /// Notes that a replaced device cannot leave the pool yet.
    pub(super) fn device_stays(&self, device: Uuid, now: Duration) {
        self.device(device).removal.failed(now);
    }
}
