//! Extents that a commit removed from a volume. They are reused only when no I/O can reach them.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::BlockDevice;
use pool_config::Extent;
use pool_device::device::Device;
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::Volume;

use crate::pool::jobs::JobInfo;
use crate::pool::space::Reserved;
use crate::pool::{Pool, PoolError, thin};

/// How often a device with abandoned operations is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The most bytes of one discard. A large extent is discarded in steps, so that slow progress does not look like a hang.
const DISCARD_BYTES: u64 = 256 << 20;

/// How long a caller waits for the next step of freeing extents.
const ROOM_PATIENCE: Duration = Duration::from_secs(10);
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How many sets of extents were handed to the keeper, and how many it has freed.
#[derive(Default)]
pub(super) struct Returns {
    begun: AtomicU64,
    ended: AtomicU64,
    /// Discards that have completed.
    steps: AtomicU64,
}

/// Until when it is worth waiting for one [`PendingFree`]. It is dropped when the extents are free.
struct Release(parking_lot::Mutex<Duration>);

impl Release {
    fn is_awaited(release: &Weak<Release>, now: Duration) -> bool {
        release
            .upgrade()
            .is_some_and(|release| now < *release.0.lock())
    }
}

/// The extents that the last commit took from a volume, and the job that waits for them.
#[derive(Default)]
pub(super) struct Releasing {
    release: Weak<Release>,
    /// A job that has ended, and the return of the extents that it left.
    ending: Option<Box<(JobInfo, Weak<Release>)>>,
}

impl Releasing {
    /// Stops listing the job that has ended, because another one begins.
    pub(super) fn forget_job(&mut self) {
        self.ending = None;
    }
}

/// One of the [`Returns`]: it ends when this is dropped.
struct Return(Arc<Returns>);

impl Return {
    fn begin(returns: &Arc<Returns>) -> Self {
        returns.begun.fetch_add(1, SeqCst);
        Self(returns.clone())
    }
}

impl Drop for Return {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, SeqCst);
    }
}

/// Extents that no record owns, held until it is safe to free them.
pub struct PendingFree<D> {
    /// The key of its task.
    pub id: Uuid,
    /// Their former volume, if its layouts may still be in use.
    volume: Option<Arc<Volume<D>>>,
    /// The outcome of the commit that removes them is unknown, so the volume's record may still have them.
    is_uncertain: bool,
    reserved: Reserved,
    /// Set when they are handed to the keeper.
    counted: Option<Return>,
    release: Arc<Release>,
}

impl<D> PendingFree<D> {
    /// Extents that were placed for a change that failed. No record owns them, but writes to them may be in flight.
    pub(in crate::pool) fn unused(reserved: Reserved) -> Self {
        PendingFree {
            id: fresh_uuid(),
            volume: None,
            is_uncertain: false,
            reserved,
            counted: None,
            release: Arc::new(Release(parking_lot::Mutex::default())),
        }
    }

    /// Extents that a commit removed from a volume.
    pub(in crate::pool) fn of(volume: Arc<Volume<D>>, reserved: Reserved) -> Self {
        PendingFree {
            volume: Some(volume),
            ..PendingFree::unused(reserved)
        }
    }

    /// Extents that a failed commit was to remove from a volume. It may have succeeded after all.
    pub(in crate::pool) fn perhaps_of(volume: Arc<Volume<D>>, reserved: Reserved) -> Self {
        PendingFree {
            is_uncertain: true,
            ..PendingFree::of(volume, reserved)
        }
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Hands extents to the keeper, which frees them.
    pub(in crate::pool) fn retire(&self, mut retired: PendingFree<D>) {
        retired.counted = Some(Return::begin(&self.keeper.returns));
        *retired.release.0.lock() = self.clock.now() + ROOM_PATIENCE;
        if let Some(volume) = &retired.volume {
            self.keeper.volume(volume.uuid()).releasing.release = Arc::downgrade(&retired.release);
        }
        self.keeper.retired.lock().push(retired);
        self.keeper.wake();
    }

    /// Notes that a job has ended with the last commit of its volume. It stays in the list of jobs until the space that it left
    /// is free.
    pub fn list_until_free(&self, volume: Uuid, job: JobInfo) {
        let known = &mut self.keeper.volume(volume).releasing;
        known.ending = Some(Box::new((job, known.release.clone())));
    }

    /// The ended job of a volume, while the space that it left is being freed.
    pub(in crate::pool) fn ending_job(&self, volume: Uuid) -> Option<JobInfo> {
        let known = &mut self.keeper.volume(volume).releasing;
        let now = self.clock.now();
        known
            .ending
            .take_if(|ending| !Release::is_awaited(&ending.1, now));
        known.ending.as_ref().map(|ending| ending.0.clone())
    }

    /// Waits until the extents that the last commit removed from a volume are free, unless their devices make no progress.
    pub(in crate::pool) async fn wait_for_release(&self, volume: Uuid) {
        let release = self.keeper.volume(volume).releasing.release.clone();
        while Release::is_awaited(&release, self.clock.now()) && self.keeper.is_running() {
            self.clock.sleep(ROOM_POLL_INTERVAL).await;
        }
    }

    /// Runs `take`, which allocates space. If there is none, empty slabs are deleted. If extents were being freed meanwhile, it
    /// waits for them and retries once.
    ///
    /// # Errors
    /// The error of `take`.
    pub(in crate::pool) async fn with_room<T>(
        &self,
        take: impl AsyncFn() -> Result<T, PoolError>,
    ) -> Result<T, PoolError> {
        let Returns {
            begun,
            ended,
            steps,
        } = &*self.keeper.returns;
        let ended_before = ended.load(SeqCst);
        // These futures are large, and calls nest. Without the boxes, an unoptimized build overflows its stack.
        let taken = Box::pin(take()).await;
        if matches!(taken, Err(PoolError::NoSpace { .. })) {
            block::join::boxed(thin::release_room(self)).await;
        }
        match taken {
            Err(PoolError::NoSpace { .. }) if begun.load(SeqCst) > ended_before => {}
            taken => return taken,
        }
        let (awaited, mut seen) = (begun.load(SeqCst), steps.load(SeqCst));
        let mut deadline = self.clock.now() + ROOM_PATIENCE;
        while ended.load(SeqCst) < begun.load(SeqCst)
            && self.keeper.is_running()
            && self.clock.now() < deadline
        {
            self.clock.sleep(ROOM_POLL_INTERVAL).await;
            // Extend the wait only for the extents that were pending at first, because others may keep coming.
            if steps.load(SeqCst) != seen && ended.load(SeqCst) < awaited {
                seen = steps.load(SeqCst);
                deadline = self.clock.now() + ROOM_PATIENCE;
            }
        }
        Box::pin(take()).await
    }

    /// Waits until no layout with the extents is in use and their devices have no abandoned operations. It then discards and
    /// frees them. It does nothing if the pool was exported since, because the space may be in use again. The devices belong to
    /// the same opening of the pool, and accept no I/O after an export.
    pub async fn give_back(&self, retired: PendingFree<D>) {
        if let Some(volume) = &retired.volume {
            if retired.is_uncertain && !self.is_gone(volume, retired.reserved.extents()).await {
                // Dropping them rebuilds the free space from the records. The volume may have been deleted meanwhile.
                return;
            }
            if volume.is_closed() {
                self.drain_deleted(volume).await;
                if let Ok(region) = volume.private_region() {
                    region.close().await;
                }
            } else {
                volume.drained().await;
            }
        }
        let devices = {
            let inner = self.inner.lock().await;
            if !inner.space.holds(&retired.reserved) {
                return;
            }
            inner.on_devices(retired.reserved.extents().iter().copied())
        };
        // A missing device has nothing in flight from this process.
        for (device, extent) in devices {
            if device.abandoned() > 0 {
                // The device hangs, so no caller should wait for it.
                *retired.release.0.lock() = Duration::ZERO;
            }
            wait_until_quiet(&device).await;
            let end = extent.offset_bytes + extent.length_bytes;
            let mut at = extent.offset_bytes;
            while at < end {
                let length_bytes = DISCARD_BYTES.min(end - at);
                if let Err(error) = device.discard(at, length_bytes).await {
                    tracing::debug!(%error, "space could not be freed on a device");
                    break;
                }
                at += length_bytes;
                self.keeper.returns.steps.fetch_add(1, SeqCst);
                *retired.release.0.lock() = self.clock.now() + ROOM_PATIENCE;
            }
            wait_until_quiet(&device).await;
        }
        retired.reserved.freed();
        self.room_has_grown();
    }

    /// Waits until the outcome of the last commit is known, and returns whether the volume has lost all these extents. A
    /// deleted volume still counts as their owner, because the deletion frees them.
    async fn is_gone(&self, volume: &Volume<D>, extents: &[Extent]) -> bool {
        let record = self.known_record(volume).await;
        !record
            .extents()
            .any(|extent| extents.iter().any(|other| extent.overlaps(other)))
    }
}

/// Waits until a device has no abandoned operations.
pub(in crate::pool) async fn wait_until_quiet<D: BlockDevice>(device: &Device<D>) {
    while device.abandoned() > 0 {
        device.clock().sleep(POLL_INTERVAL).await;
    }
}
