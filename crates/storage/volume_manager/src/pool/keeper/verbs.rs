//! The keeper's interface to the rest of the pool. Its state is otherwise private.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{MappedMutexGuard, MutexGuard};
use uuid::Uuid;

use super::state::{DeviceKeeper, VolumeKeeper};
use super::{Keeper, PoolEvent};
use crate::pool::jobs::{JobControl, JobName};
use crate::pool::space::Reserved;
use block::BlockDevice;
use job_engine::{Job, Settings, Stall};

/// The state of the copier in a volume.
pub(in crate::pool) struct CopyStatus {
    pub(in crate::pool) stall: Option<Stall>,
    /// What an operator has set for the resyncs of the volume.
    pub(in crate::pool) resync: Settings,
    /// The bytes that are copied of regions that are not valid yet, by region.
    pub(in crate::pool) ahead: BTreeMap<u32, u64>,
}

impl<D: BlockDevice> Keeper<D> {
    pub(in crate::pool) fn record_event(&self, event: PoolEvent) {
        self.events.record(event);
    }

    /// Makes the keeper scan again soon.
    pub(in crate::pool) fn wake(&self) {
        self.wake.notify(usize::MAX);
    }

    /// Whether [`Pool::keep`](crate::Pool::keep) runs.
    pub(in crate::pool) fn is_running(&self) -> bool {
        self.running.load(Ordering::SeqCst)
    }

    /// Forgets everything about a pool that was exported or is about to be replaced. Only the `closing` flag is kept.
    pub(in crate::pool) fn forget_pool(&self) {
        let mut state = self.state.lock();
        let closing = state.closing;
        let old = std::mem::take(&mut *state);
        state.closing = closing;
        drop(state);
        let retired = std::mem::take(&mut *self.retired.lock());
        self.handles.store(Arc::default());
        drop((old, retired, self.reports.take()));
    }

    /// Whether the last attempt to change the configuration failed.
    pub(in crate::pool) fn config_is_lost(&self) -> bool {
        self.state.lock().config_lost
    }

    // ---- volumes

    /// Locks the keeper's state and returns that of a volume. The caller must not lock it again meanwhile.
    pub(super) fn volume(&self, volume: Uuid) -> MappedMutexGuard<'_, VolumeKeeper> {
        MutexGuard::map(self.state.lock(), |state| {
            state.volumes.entry(volume).or_default()
        })
    }

    /// The lock for changing the replicas of a volume's keys; see [`crate::pool::change`].
    pub(in crate::pool) fn keys_change(&self, volume: Uuid) -> Arc<async_lock::Mutex<()>> {
        self.volume(volume).keys_change.clone()
    }

    /// The lock for changing the plexes of a volume; see [`crate::pool::change`].
    pub(in crate::pool) fn plexes_change(&self, volume: Uuid) -> Arc<async_lock::Mutex<()>> {
        self.volume(volume).plexes_change.clone()
    }

    /// The lock for taking or deleting snapshots of a volume. It is taken before all others.
    pub(in crate::pool) fn snapshots_change(&self, volume: Uuid) -> Arc<async_lock::Mutex<()>> {
        self.volume(volume).snapshots_change.clone()
    }

    /// Keeps free space for the store of a volume's snapshots, and frees what was kept before.
    pub(in crate::pool) fn set_earmark(&self, volume: Uuid, earmark: Option<(Reserved, u64)>) {
        let before = std::mem::replace(&mut self.volume(volume).earmark, earmark);
        before.into_iter().for_each(|(before, _)| before.freed());
    }

    /// How much is kept for each copy of that store.
    pub(in crate::pool) fn earmarked_bytes(&self, volume: Uuid) -> Option<u64> {
        self.volume(volume)
            .earmark
            .as_ref()
            .map(|(_, bytes)| *bytes)
    }

    /// The size to which that store may have to grow for clones.
    pub(in crate::pool) fn promised_bytes(&self, volume: Uuid) -> u64 {
        self.volume(volume).promised_bytes
    }

    pub(in crate::pool) fn set_promised_bytes(&self, volume: Uuid, bytes: u64) {
        self.volume(volume).promised_bytes =
            bytes.next_multiple_of(crate::allocator::DATA_UNIT_BYTES);
    }

    /// Notes that a job begins, so that earlier failures are retried at once.
    pub(in crate::pool) fn job_begins(&self, volume: Uuid) {
        let mut known = self.volume(volume);
        known.copy.worked();
        known.clear_stall();
        known.ending = None;
    }

    /// Notes that a job was cancelled, and that its fresh plexes are gone.
    pub(in crate::pool) fn job_is_cancelled(&self, volume: Uuid, fresh: &[Uuid]) {
        let mut known = self.volume(volume);
        known.stall = None;
        known.trouble.retain(|plex, _| !fresh.contains(plex));
    }

    /// Tells the copier what an operator has done with a job.
    pub(in crate::pool) fn control(&self, job: &Job, control: JobControl) {
        let is_resync = job.kind() == JobName::Resync;
        if !is_resync && !job.kind().moves_data() {
            return;
        }
        let mut known = self.volume(job.volume());
        if is_resync {
            let Settings { paused, rate } = &mut known.resync;
            control.apply(paused, rate);
        }
        match control {
            // The next pass does the work of the job that is not paused.
            JobControl::Pause | JobControl::Cancel => known.stop_pass(),
            JobControl::Resume => {
                known.copy.worked();
                known.finish.worked();
                if is_resync {
                    known.stop_pass();
                }
            }
            JobControl::Rate(_) => {}
        }
    }

    /// The state of the copier of a volume.
    pub(in crate::pool) fn copy_status(&self, volume: Uuid) -> CopyStatus {
        let known = self.volume(volume);
        CopyStatus {
            stall: known.stall.clone(),
            resync: known.resync,
            ahead: known.pass.as_ref().map(|it| it.ahead()).unwrap_or_default(),
        }
    }

    /// The plexes of a volume that were reported and not decided on yet.
    pub(in crate::pool) fn troubled_plexes(&self, volume: Uuid) -> Vec<Uuid> {
        self.volume(volume).trouble.keys().copied().collect()
    }

    /// Makes the keeper decide again about the failing plexes of a volume that it could not detach.
    pub(in crate::pool) fn retry_detaching(&self, volume: Uuid) {
        self.volume(volume).undetachable.clear();
    }

    /// Whether some failing plex of a volume could not be detached.
    pub(in crate::pool) fn has_undetachable_plex(&self, volume: Uuid) -> bool {
        !self.volume(volume).undetachable.is_empty()
    }

    /// Forgets the reports about a volume that is being reopened.
    pub(in crate::pool) fn forget_troubles(&self, volume: Uuid) {
        let mut known = self.volume(volume);
        known.trouble.clear();
        known.undetachable.clear();
        known.attach.clear();
        known.drained = None;
        known.stop_pass();
    }

    // ---- devices

    /// Locks the keeper's state and returns that of a device. The caller must not lock it again meanwhile.
    pub(super) fn device(&self, device: Uuid) -> MappedMutexGuard<'_, DeviceKeeper> {
        MutexGuard::map(self.state.lock(), |state| {
            state.devices.entry(device).or_default()
        })
    }

    /// Whether a device was last seen not to answer.
    pub(in crate::pool) fn hangs(&self, device: Uuid) -> bool {
        self.device(device).hung_since.is_some()
    }

    /// Notes that a device was reopened, and forgets its old state.
    pub(in crate::pool) fn device_is_back(&self, device: Uuid) {
        let mut state = self.state.lock();
        state.devices.remove(&device);
        state.config_at = Duration::ZERO;
        state.awake.mark_all_changed();
        for known in state.volumes.values_mut() {
            known.attach.clear();
            known.undetachable.clear();
            known.copy.worked();
            known.finish.worked();
            known.keys.worked();
            known.store.worked();
            known.map_move.worked();
            known.keys_at = Duration::ZERO;
        }
    }

    /// Makes the keeper check the voters and the placement of keys again soon.
    pub(in crate::pool) fn voters_may_change(&self) {
        let mut state = self.state.lock();
        state.config_at = Duration::ZERO;
        state.awake.mark_all_changed();
        for known in state.volumes.values_mut() {
            known.keys_at = Duration::ZERO;
            known.keys.worked();
        }
        drop(state);
        self.wake();
    }

    /// Notes that a replaced device cannot leave the pool yet.
    pub(in crate::pool) fn device_stays(&self, device: Uuid, now: Duration) {
        self.device(device).remove_replaced_device.failed(now);
    }
}
