//! Advancing the [counters](pool_device::counter) of a pool's devices.

use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_device::counter::Counters;
use pool_device::device::Device;
use uuid::Uuid;

use super::majority::on_majority;
use crate::pool::{Feature, Pool};

/// How long a clean stop waits for each of its two rounds.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long `device fail` waits for the last round of a device, which may be broken.
const FAIL_PATIENCE: Duration = Duration::from_secs(3);

/// The values that the counters of the devices have durably reached. A caller that stores them outside the pool and passes
/// them to [`Pool::open_knowing`](crate::pool::Pool::open_knowing) also detects a pool whose disks were all reverted
/// together.
pub fn counters<D: BlockDevice>(pool: &Pool<D>) -> Counters {
    pool.recorded.all().1
}

/// Advances each device's counter, and then records the values of all others on it. Afterwards every snapshot from before
/// this opening is recognized. It is for the time before guests write, and waits as long as any device does.
pub async fn begin_counters<D: BlockDevice>(pool: &Pool<D>) {
    let handles = pool.device_view().await.devices;
    for _ in 0..2 {
        let rounds = handles
            .values()
            .map(|device| boxed(write_counter(pool, device, true)));
        join_all(rounds).await;
    }
}

/// One round of a device's counter.
pub(super) async fn count<D: BlockDevice>(pool: &Pool<D>, device: &Device<D>, last: bool) {
    let is_closing = pool.keeper.is_closing();
    if is_closing == last {
        round(pool, device, last).await;
    }
}

/// Advances a device's counter past all its data before an operator fails it, so that every snapshot of it is older.
pub(in crate::pool) async fn finish_counter<D: BlockDevice>(pool: &Pool<D>, device: Uuid) {
    if let Some(handle) = pool.handle_of(device)
        && !pool.keeper.hangs(device)
    {
        let round = round(pool, &handle, true);
        pool.clock.at_most(FAIL_PATIENCE, round).await;
    }
}

async fn round<D: BlockDevice>(pool: &Pool<D>, device: &Device<D>, last: bool) {
    // Before the keeper runs, the features of the other servers may be unknown.
    if pool.keeper.is_running() {
        write_counter(pool, device, last).await;
    }
}

async fn write_counter<D: BlockDevice>(pool: &Pool<D>, device: &Device<D>, last: bool) {
    let counts = pool.may_write(Feature::DeviceCounters) && pool.life.is_serving();
    if !counts || !device.is_online() || device.abandoned() > 0 {
        return;
    }
    let round = device.while_online("write", device.count(&pool.recorded, last));
    if let Err(error) = round.await.and_then(|counted| counted) {
        tracing::debug!(device = device.name(), %error, "the counter was not advanced");
    }
}

/// At a clean stop, advances each device's counter past all its data, and then records the values of all others on it.
pub(in crate::pool) async fn finish_counters<D: BlockDevice>(pool: &Pool<D>) {
    if !pool.life.has_started() {
        return;
    }
    let mut devices = Vec::from_iter(pool.device_view().await.devices.into_values());
    devices.retain(|it| it.is_online() && !pool.keeper.hangs(it.uuid()));
    let last_round = async |device: &Device<D>| count(pool, device, true).await;
    for _ in 0..2 {
        // No guest waits for a single server to stop.
        if pool.life.is_server() {
            devices = on_majority(&pool.clock, &devices, PATIENCE, last_round).await;
        } else {
            let rounds = devices
                .iter()
                .map(|it| boxed(it.unless_hung(last_round(it))));
            pool.clock.at_most(PATIENCE, join_all(rounds)).await;
        }
    }
}
