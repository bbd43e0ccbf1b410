//! Extents that a commit took from a volume: given to others only when nothing can reach them any more.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use uuid::Uuid;

use crate::config::Extent;
use crate::device::Device;
use crate::fresh_uuid::fresh_uuid;
use crate::pool::space::Reserved;
use crate::pool::{Pool, PoolError};
use crate::volume::Volume;
use block::BlockDevice;

/// Between two looks at a device with operations that nobody waits for.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// How long what does not fit waits for extents that are being given back, and between two looks at them.
const ROOM_PATIENCE: Duration = Duration::from_secs(10);
const ROOM_LOOK: Duration = Duration::from_millis(20);

/// How often extents were left to the keeper, and how often it was done with them.
#[derive(Default)]
pub(super) struct Returns {
    begun: AtomicU64,
    ended: AtomicU64,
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

/// Extents that no record has any more, held until they are really free.
pub(in crate::pool) struct PendingFree<D> {
    /// Tells it from others.
    pub(in crate::pool) id: Uuid,
    /// Whose they were, when its layouts may still be in use.
    volume: Option<Arc<Volume<D>>>,
    /// The outcome of the commit that takes them from the volume is not known: its record may have them still.
    is_uncertain: bool,
    reserved: Reserved,
    /// From when the keeper has them.
    counted: Option<Return>,
}

impl<D> PendingFree<D> {
    /// What was placed for something that did not come about: nobody has it, but something may be on its way there.
    pub(in crate::pool) fn unused(reserved: Reserved) -> Self {
        PendingFree {
            id: fresh_uuid(),
            volume: None,
            is_uncertain: false,
            reserved,
            counted: None,
        }
    }

    /// What a commit took from a volume.
    pub(in crate::pool) fn of(volume: Arc<Volume<D>>, reserved: Reserved) -> Self {
        PendingFree {
            volume: Some(volume),
            ..PendingFree::unused(reserved)
        }
    }

    /// What a commit was to take from a volume that failed: it may have happened all the same.
    pub(in crate::pool) fn perhaps_of(volume: Arc<Volume<D>>, reserved: Reserved) -> Self {
        PendingFree {
            is_uncertain: true,
            ..PendingFree::of(volume, reserved)
        }
    }
}

impl<D: BlockDevice> Pool<D> {
    /// To be given back by the keeper.
    pub(in crate::pool) fn retire(&self, mut retired: PendingFree<D>) {
        retired.counted = Some(Return::begin(&self.keeper.returns));
        self.keeper.retired.lock().push(retired);
        self.keeper.wake();
    }

    /// Does what takes space; once more when there was none, and extents were on their way back. Who has seen a job end counts
    /// on the room that it leaves, which comes a moment later.
    ///
    /// # Errors
    /// Those of `take`.
    pub(in crate::pool) async fn with_room<T>(
        &self,
        take: impl AsyncFn() -> Result<T, PoolError>,
    ) -> Result<T, PoolError> {
        let Returns { begun, ended } = &*self.keeper.returns;
        let ended_before = ended.load(SeqCst);
        match take().await {
            Err(PoolError::NoSpace { .. }) if begun.load(SeqCst) > ended_before => {}
            taken => return taken,
        }
        let deadline = self.clock.now() + ROOM_PATIENCE;
        while ended.load(SeqCst) < begun.load(SeqCst)
            && self.keeper.running.load(SeqCst)
            && self.clock.now() < deadline
        {
            self.clock.sleep(ROOM_LOOK).await;
        }
        take().await
    }

    /// Waits until no layout with the extents is in use and no operation is left on their devices, gives the space back to
    /// the devices, and frees them. Not if the pool was exported since: then the space may be in use elsewhere, or here again.
    /// The devices are those of the same opening of the pool, and take nothing after an export.
    pub(super) async fn give_back(&self, retired: PendingFree<D>) {
        if let Some(volume) = &retired.volume {
            if retired.is_uncertain && !self.is_gone(volume, retired.reserved.extents()).await {
                retired.reserved.committed();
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
        // One that is not there has nothing in flight from this process.
        for (device, extent) in devices {
            wait_until_quiet(&device).await;
            let given = device.discard(extent.offset_bytes, extent.length_bytes);
            if let Err(error) = given.await {
                tracing::debug!(%error, "space could not be given back to a device");
            }
            wait_until_quiet(&device).await;
        }
        retired.reserved.freed();
    }

    /// Waits until it is known whether a volume has any of these extents. That of a volume that was deleted counts as its
    /// own: the deletion gives it back.
    async fn is_gone(&self, volume: &Volume<D>, extents: &[Extent]) -> bool {
        let record = self.known_record(volume).await;
        !record
            .extents()
            .any(|extent| extents.iter().any(|other| extent.overlaps(other)))
    }
}

/// Waits until nothing is in flight on a device that somebody gave up.
pub(in crate::pool) async fn wait_until_quiet<D: BlockDevice>(device: &Device<D>) {
    while device.abandoned() > 0 {
        device.clock().sleep(LOOK_AGAIN).await;
    }
}
