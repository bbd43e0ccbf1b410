//! The keeper's interface to the rest of the pool. Its state is otherwise private.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::MappedMutexGuard;
use uuid::Uuid;

use super::state::{CopyStatus, DeviceKeeper, VolumeKeeper};
use super::{Handles, Keeper, PoolEvent};
use crate::pool::jobs::{JobControl, JobName};
use crate::pool::space::Reserved;
use block::BlockDevice;
use job_engine::Job;
use pool_config::change_marks::ChangeMarks;
use volume::reports::Reports;

impl<D: BlockDevice> Keeper<D> {
    /// A function that records events, for the job engine.
    pub(in crate::pool) fn event_sink(&self) -> impl Fn(PoolEvent) + Send + Sync + use<D> {
        let events = self.events.clone();
        move |event| events.record(event)
    }

    /// The queue to which volumes report their failing plexes.
    pub(in crate::pool) fn reports(&self) -> Arc<Reports> {
        self.reports.clone()
    }

    /// The volumes that have changed since the last scan.
    pub(in crate::pool) fn change_marks(&self) -> &Arc<ChangeMarks> {
        &self.reports.change_marks
    }

    /// The devices at the last scan. The result follows later scans.
    pub(in crate::pool) fn handles(&self) -> Handles<D> {
        Handles(self.handles.clone())
    }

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

    /// Frees the state of deleted volumes and stores. `count` is the number of those that exist.
    pub(in crate::pool) fn forget_deleted(&self, count: usize, exists: impl Fn(Uuid) -> bool) {
        self.state.forget_deleted(count, exists);
    }

    /// Forgets everything about a pool that was exported or is about to be replaced. Only the `closing` flag is kept.
    pub(in crate::pool) fn forget_pool(&self) {
        self.state.clear();
        let retired = std::mem::take(&mut *self.retired.lock());
        self.handles.store(Arc::default());
        drop((retired, self.reports.take()));
    }

    /// Whether the pool is being closed, so that no work may start.
    pub(in crate::pool) fn is_closing(&self) -> bool {
        self.state.is_closing()
    }

    /// Whether the last attempt to change the configuration failed.
    pub(in crate::pool) fn config_is_lost(&self) -> bool {
        self.state.is_config_lost()
    }

    // ---- volumes

    /// The state of a volume, locked. The caller must not lock that of any volume meanwhile.
    pub(super) fn volume(&self, volume: Uuid) -> MappedMutexGuard<'_, VolumeKeeper> {
        self.state.volume(volume)
    }

    /// The lock for changing the replicas of a volume's keys; see [`crate::pool::change`].
    pub(in crate::pool) fn keys_change(&self, volume: Uuid) -> Arc<async_lock::Mutex<()>> {
        self.volume(volume).locks.keys()
    }

    /// The lock for changing the plexes of a volume; see [`crate::pool::change`].
    pub(in crate::pool) fn plexes_change(&self, volume: Uuid) -> Arc<async_lock::Mutex<()>> {
        self.volume(volume).locks.plexes()
    }

    /// Keeps free space for the store of a volume's snapshots, and frees what was kept before.
    pub(in crate::pool) fn set_earmark(&self, volume: Uuid, earmark: Option<(Reserved, u64)>) {
        let before = self.volume(volume).room.replace_earmark(earmark);
        before.into_iter().for_each(Reserved::freed);
    }

    /// How much is kept for each copy of that store.
    pub(in crate::pool) fn earmarked_bytes(&self, volume: Uuid) -> Option<u64> {
        self.volume(volume).room.earmarked_bytes()
    }

    /// The size to which that store may have to grow for clones.
    pub(in crate::pool) fn promised_bytes(&self, volume: Uuid) -> u64 {
        self.volume(volume).room.promised_bytes()
    }

    pub(in crate::pool) fn set_promised_bytes(&self, volume: Uuid, bytes: u64) {
        self.volume(volume).room.promise(bytes);
    }

    /// Notes that a job begins, so that earlier failures are retried at once.
    pub(in crate::pool) fn job_begins(&self, volume: Uuid) {
        let mut known = self.volume(volume);
        known.copying.retry_now();
        known.copying.clear_stall();
        known.releasing.forget_job();
    }

    /// Notes that a job was cancelled, and that its fresh plexes are gone.
    pub(in crate::pool) fn job_is_cancelled(&self, volume: Uuid, fresh: &[Uuid]) {
        let mut known = self.volume(volume);
        known.copying.clear_stall();
        known.plexes.forget_reports(fresh);
    }

    /// Tells the copier what an operator has done with a job.
    pub(in crate::pool) fn control(&self, job: &Job, control: JobControl) {
        let is_resync = job.kind() == JobName::Resync;
        if is_resync || job.kind().moves_data() {
            self.volume(job.volume())
                .copying
                .control(control, is_resync);
        }
    }

    /// The state of the copier of a volume.
    pub(in crate::pool) fn copy_status(&self, volume: Uuid) -> CopyStatus {
        self.volume(volume).copying.status()
    }

    /// The plexes of a volume that were reported and not decided on yet.
    pub(in crate::pool) fn troubled_plexes(&self, volume: Uuid) -> Vec<Uuid> {
        self.volume(volume)
            .plexes
            .reports()
            .keys()
            .copied()
            .collect()
    }

    /// Makes the keeper decide again about the failing plexes of a volume that it could not detach.
    pub(in crate::pool) fn retry_detaching(&self, volume: Uuid) {
        self.volume(volume).plexes.retry_detaching();
    }

    /// Whether some failing plex of a volume could not be detached.
    pub(in crate::pool) fn has_undetachable_plex(&self, volume: Uuid) -> bool {
        self.volume(volume).plexes.has_undetachable()
    }

    /// Forgets the reports about a volume that is being reopened.
    pub(in crate::pool) fn forget_troubles(&self, volume: Uuid) {
        let mut known = self.volume(volume);
        known.plexes = Default::default();
        known.copying.set_drained(None);
        known.copying.stop_pass();
    }

    // ---- devices

    /// The state of a device, locked. The caller must not lock that of any device meanwhile.
    pub(super) fn device(&self, device: Uuid) -> MappedMutexGuard<'_, DeviceKeeper> {
        self.state.device(device)
    }

    /// Whether a device was last seen not to answer.
    pub(in crate::pool) fn hangs(&self, device: Uuid) -> bool {
        self.device(device).trouble.hangs()
    }

    /// Notes that a device was reopened, and forgets its old state.
    pub(in crate::pool) fn device_is_back(&self, device: Uuid) {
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
    pub(in crate::pool) fn voters_may_change(&self) {
        self.state.check_everything();
        self.state.for_each_volume(|known| known.keys.check_now());
        self.wake();
    }

    /// Notes that a replaced device cannot leave the pool yet.
    pub(in crate::pool) fn device_stays(&self, device: Uuid, now: Duration) {
        self.device(device).removal.failed(now);
    }
}
