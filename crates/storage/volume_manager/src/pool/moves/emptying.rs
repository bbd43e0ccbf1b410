//! The slab that the keeper is emptying, and how guests get its free slots back.

use block::BlockDevice;
use parking_lot::Mutex;
use uuid::Uuid;
use volume::Volume;
use volume::thin::SlabUsage;

use super::RETRY;
use crate::pool::{Pool, PoolError, thin};

/// The slab that is being emptied, and its job. One slab is emptied at a time.
#[derive(Default)]
pub(in crate::pool) struct Emptying(Mutex<Option<(Uuid, Uuid)>>);

impl Emptying {
    /// The job that empties this slab.
    pub(super) fn job_of(&self, slab: Uuid) -> Option<Uuid> {
        self.0.lock().filter(|it| it.0 == slab).map(|it| it.1)
    }
}

/// Lists the job of a slab, until it is dropped.
pub struct BeingEmptied<'a>(&'a Emptying);

impl Drop for BeingEmptied<'_> {
    fn drop(&mut self) {
        *self.0.0.lock() = None;
    }
}

/// Lists `job` as the one that empties a slab, until the result is dropped.
pub fn begin_emptying<D: BlockDevice>(pool: &Pool<D>, slab: Uuid, job: Uuid) -> BeingEmptied<'_> {
    *pool.thin.emptying.0.lock() = Some((slab, job));
    BeingEmptied(&pool.thin.emptying)
}

/// Gives guests the free slots of a slab of `group` that is being emptied. Its job then ends. Returns whether there is one.
pub(in crate::pool) async fn stop_emptying<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
) -> Result<bool, PoolError> {
    let running = *pool.thin.emptying.0.lock();
    let Some(slab) = running.and_then(|(slab, _)| pool.volume_with(slab)) else {
        return Ok(false);
    };
    // As in `unseal`.
    let _inner = pool.settled().await?;
    let helps = |it: &SlabUsage| {
        it.number == slab.lun() && it.group == group && it.is_sealed && it.free_slots > 0
    };
    let stops = pool.volume_with(slab.uuid()).is_some() && thin::slabs(pool).iter().any(helps);
    if stops {
        thin::map(pool).seal_slab(slab.lun(), false);
    }
    Ok(stops)
}

/// Lets a slab take chunks again. The survey relies on the seal while it commits the slab's deletion, so this waits for that.
pub async fn unseal<D: BlockDevice>(pool: &Pool<D>, slab: &Volume<D>) {
    while !pool.keeper.is_closing() {
        if let Ok(_inner) = pool.settled().await {
            if pool.volume_with(slab.uuid()).is_some() {
                thin::map(pool).seal_slab(slab.lun(), false);
            }
            return;
        }
        pool.clock.sleep(RETRY).await;
    }
}
