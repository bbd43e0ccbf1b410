//! Ends settling before a stop, and reports what it could not verify. Each crash under load leaves such blocks, so they are no
//! problem of the pool's health.

use block::BlockDevice;
use block::join::boxed;
use futures_lite::future::yield_now;
use pool_model::PoolEvent;

use super::findings::{AtOnce, EVENT_RANGES};
use super::locate;
use crate::pool::Pool;

/// Settles the regions that a failover has left in doubt with only one current copy. This process knows which of their blocks
/// nobody wrote. The next one would accept damage there, and copy it to the server that returns.
pub(in crate::pool) async fn settle_before_stop<D: BlockDevice>(pool: &Pool<D>) {
    for volume in pool.volumes_and_stores() {
        let (mirror, record) = (volume.mirror(), volume.record());
        if !mirror.is_settling() || !mirror.is_lent() || record.plexes.len() < 2 {
            continue;
        }
        let attached = record
            .plexes
            .iter()
            .filter(|it| it.is_attached() && !mirror.is_leaving(it.uuid));
        let missing = Vec::from_iter(attached.filter_map(|it| mirror.missing_in(it.uuid)));
        for region in mirror.in_doubt().to_vec() {
            yield_now().await;
            if missing.iter().filter(|it| !it.get(region)).count() == 1
                && let Err(error) = boxed(mirror.settle_region(region, &AtOnce)).await
            {
                tracing::warn!(volume = record.name, %error, "it is not settled before the stop");
                break;
            }
        }
    }
    report_settled(pool);
}

/// Records one event for each volume whose settling has ended with such blocks.
pub(super) fn report_settled<D: BlockDevice>(pool: &Pool<D>) {
    let keeper = &pool.keeper;
    for uuid in keeper.reports().with_unverified() {
        let volume = pool.volume_with(uuid);
        if volume.as_ref().is_some_and(|it| it.mirror().is_settling()) {
            continue;
        }
        let Some((found, volume)) = keeper.reports().take_unverified(uuid).zip(volume) else {
            continue;
        };
        keeper.integrity.counters.lock().accepted_bytes += found.accepted_bytes;
        let mut ranges = locate::locate(
            pool,
            &volume,
            &Vec::from_iter(found.ranges.iter()),
            None,
            None,
        );
        ranges.truncate(EVENT_RANGES);
        keeper.record_event(PoolEvent::BlocksSettled {
            volume: volume.record().name.clone(),
            accepted_bytes: found.accepted_bytes,
            differing_bytes: found.differing_bytes,
            ranges,
        });
    }
}
