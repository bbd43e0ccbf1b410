//! The schedule on which the labels, the configuration and the keys are verified, and the events for their repairs.

use std::cell::Cell;
use std::time::Duration;

use block::BlockDevice;
use pool_device::device::Metadata;
use pool_model::PoolEvent;
use volume_manager::Pool;
use volume_manager::pool::keeper::DeviceView;

/// The time from opening the pool to the first verification. Opening the pool already checks most of the metadata.
const FIRST_AFTER: Duration = Duration::from_secs(3600);
/// The time between two verifications.
const EVERY: Duration = Duration::from_secs(24 * 3600);

/// Whether the daily verification should begin now.
pub(super) fn is_verification_due(next: &Cell<Option<Duration>>, now: Duration) -> bool {
    let due = next.get().unwrap_or(now + FIRST_AFTER);
    let is_due = now >= due;
    next.set(Some(if is_due { now + EVERY } else { due }));
    is_due
}

/// Records an event for each repair of metadata, such as a label or a region log, that was made on a device since the last call.
pub(super) fn record_repairs<D: BlockDevice>(pool: &Pool<D>, view: &DeviceView<D>) {
    for device in view.devices.values() {
        for (metadata, problem) in device.take_repairs() {
            let (what, volume) = match metadata {
                Metadata::Label => ("label", None),
                Metadata::Configuration => ("configuration", None),
                Metadata::QuorumRegion => ("quorum region", None),
                Metadata::RegionLog(volume) => ("region log", pool.volume_with(volume)),
                Metadata::Keys(volume) => ("keys", pool.volume_with(volume)),
            };
            pool.keeper().record_event(PoolEvent::MetadataRepaired {
                device: device.name(),
                what: what.into(),
                volume: volume.map(|it| it.record().name.clone()),
                problem,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_verification_is_due_after_an_hour_and_the_next_a_day_later() {
        let next = Cell::new(None);
        let is_due = |hour: &u64| is_verification_due(&next, Duration::from_secs(hour * 3600));
        assert_eq!(Vec::from_iter((5..60).filter(is_due)), [6, 30, 54]);
    }
}
