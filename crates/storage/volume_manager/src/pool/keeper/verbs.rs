//! What the rest of the pool says to the keeper, and asks it. Nobody else sees what it remembers.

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

/// How the copying in a volume stands.
pub(in crate::pool) struct CopyStatus {
    pub(in crate::pool) stall: Option<Stall>,
    /// What an operator has set for the resyncs of the volume.
    pub(in crate::pool) resync: Settings,
    /// Bytes that are done of regions that do not count as done yet, by region.
    pub(in crate::pool) ahead: BTreeMap<u32, u64>,
}

impl<D: BlockDevice> Keeper<D> {
    pub(in crate::pool) fn tell(&self, event: PoolEvent) {
        self.events.record(event);
    }

    /// Makes the keeper look again soon.
    pub(in crate::pool) fn wake(&self) {
        self.wake.notify(usize::MAX);
    }

    /// Whether [`Pool::keep`](crate::Pool::keep) runs.
    pub(in crate::pool) fn is_running(&self) -> bool {
        self.running.load(Ordering::SeqCst)
    }

    /// Forgets everything about a pool that is not, or not yet, this one's. Whether the keeper is to rest stays as it is.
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

    /// Whether the configuration could not be changed when that was tried last.
    pub(in crate::pool) fn config_is_lost(&self) -> bool {
        self.state.lock().config_lost
    }

    // ---- volumes

    /// What is known of a volume. The caller asks for nothing else meanwhile.
    pub(super) fn volume(&self, volume: Uuid) -> MappedMutexGuard<'_, VolumeKeeper> {
        MutexGuard::map(self.state.lock(), |state| {
            state.volumes.entry(volume).or_default()
        })
    }

    /// The mutex of whoever changes the replicas of a volume's keys; see [`crate::pool::change`].
    pub(in crate::pool) fn keys_change(&self, volume: Uuid) -> Arc<async_lock::Mutex<()>> {
        self.volume(volume).keys_change.clone()
    }

    /// The mutex of whoever changes the plexes of a volume; see [`crate::pool::change`].
    pub(in crate::pool) fn plexes_change(&self, volume: Uuid) -> Arc<async_lock::Mutex<()>> {
        self.volume(volume).plexes_change.clone()
    }

    /// The mutex of whoever takes or deletes snapshots of a volume. It is taken before all others.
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

    /// A job begins: what failed before is tried again at once.
    pub(in crate::pool) fn job_begins(&self, volume: Uuid) {
        let mut known = self.volume(volume);
        known.copy.worked();
        known.clear_stall();
        known.ending = None;
    }

    /// A job was cancelled, and the plexes that it had filled are gone.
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

    /// Plexes of a volume that nothing could be done about are decided on again.
    pub(in crate::pool) fn not_hopeless(&self, volume: Uuid) {
        self.volume(volume).hopeless.clear();
    }

    /// Whether nothing could be done about some plex of a volume.
    pub(in crate::pool) fn is_hopeless(&self, volume: Uuid) -> bool {
        !self.volume(volume).hopeless.is_empty()
    }

    /// Forgets what was reported of a volume that is opened anew.
    pub(in crate::pool) fn forget_troubles(&self, volume: Uuid) {
        let mut known = self.volume(volume);
        known.trouble.clear();
        known.hopeless.clear();
        known.attach.clear();
        known.drained = None;
        known.stop_pass();
    }

    // ---- devices

    /// What is known of a device. The caller asks for nothing else meanwhile.
    pub(super) fn device(&self, device: Uuid) -> MappedMutexGuard<'_, DeviceKeeper> {
        MutexGuard::map(self.state.lock(), |state| {
            state.devices.entry(device).or_default()
        })
    }

    /// Whether a device was last seen not to answer.
    pub(in crate::pool) fn hangs(&self, device: Uuid) -> bool {
        self.device(device).hung_since.is_some()
    }

    /// A device was opened anew: nothing that was known of the old one counts.
    pub(in crate::pool) fn device_is_back(&self, device: Uuid) {
        let mut state = self.state.lock();
        state.devices.remove(&device);
        state.config_at = Duration::ZERO;
        state.awake.mark_all_changed();
        for known in state.volumes.values_mut() {
            known.attach.clear();
            known.hopeless.clear();
            known.copy.worked();
            known.finish.worked();
            known.keys.worked();
            known.store.worked();
            known.keys_at = Duration::ZERO;
        }
    }

    /// The voters, and the places of keys with them, are looked at again soon.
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

    /// A device that was replaced cannot leave the pool yet.
    pub(in crate::pool) fn device_stays(&self, device: Uuid, now: Duration) {
        self.device(device).remove_replaced_device.failed(now);
    }
}
