//! Which volumes the keeper scans. A volume with nothing to do rests and costs nothing, until it is [marked as
//! changed](pool_config::change_marks) or the state of a device changes. A timer also marks all volumes, a few at a time, so
//! that a forgotten mark cannot leave one unattended forever.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use pool_config::{DeviceRecord, VolumeKey};
use uuid::Uuid;
use volume::Volume;

use super::DeviceView;
use crate::pool::Pool;
use crate::pool::volumes::LUNS;

/// The timer marks each LUN once in this time.
pub(in crate::pool) const ROUND: Duration = Duration::from_secs(300);

/// The volumes that do not rest.
#[derive(Default)]
pub(super) struct Awake {
    keys: BTreeSet<VolumeKey>,
    /// The devices at the last scan.
    devices: Option<DevicesSeen>,
    /// The time of the last scan.
    scanned_at: Duration,
}

impl Awake {
    /// Makes the next scan visit all volumes.
    pub(super) fn mark_all_changed(&mut self) {
        self.devices = None;
    }
}

/// The state of the devices that affects volumes.
#[derive(PartialEq, Eq)]
struct DevicesSeen {
    records: BTreeMap<Uuid, DeviceRecord>,
    witness: Option<Uuid>,
    opened: Vec<OpenedSeen>,
}

#[derive(PartialEq, Eq)]
struct OpenedSeen {
    uuid: Uuid,
    incarnation: u64,
    is_online: bool,
    is_quiet: bool,
}

impl DevicesSeen {
    fn of<D: BlockDevice>(snapshot: &DeviceView<D>) -> Self {
        let opened = snapshot.devices.values().map(|device| OpenedSeen {
            uuid: device.uuid(),
            incarnation: device.incarnation(),
            is_online: device.is_online(),
            is_quiet: device.abandoned() == 0,
        });
        DevicesSeen {
            records: snapshot.records.clone(),
            witness: snapshot.witness,
            opened: opened.collect(),
        }
    }
}

/// The LUNs that the timer marks in this interval, each once.
fn by_the_clock(time: Range<Duration>) -> impl Iterator<Item = u16> {
    let luns = u128::from(LUNS);
    let [from, to] = [time.start, time.end].map(|at| at.as_millis() * luns / ROUND.as_millis());
    // Start with the highest LUN, because most pools use only the low ones.
    (from..to.min(from + luns)).map(move |turn| (luns - 1 - turn % luns) as u16) // below LUNS
}

impl<D: BlockDevice> Pool<D> {
    /// Wakes the volumes that the next scan must visit.
    pub fn wake_changed(&self, snapshot: &DeviceView<D>, now: Duration) {
        let mut marked = self.keeper.reports.change_marks.take();
        let devices = DevicesSeen::of(snapshot);
        let volumes = self.volumes.load();
        let mut awake = self.keeper.state.awake();
        let since = std::mem::replace(&mut awake.scanned_at, now);
        if awake.devices.as_ref() == Some(&devices) {
            let due = by_the_clock(since..now)
                .flat_map(|lun| VolumeKey::all_of(lun).chain([VolumeKey::slab(lun)]));
            marked.extend(due.filter(|key| key.kind.is_none() || volumes.get(*key).is_some()));
        } else {
            marked.extend(volumes.values().map(|volume| volume.key()));
            awake.devices = Some(devices);
        }
        self.keeper.reports.change_marks.tell_watchers(&marked);
        for volume in marked.into_iter().filter_map(|key| volumes.get(key)) {
            self.keeper.volume(volume.uuid()).keys.mark_changed();
            awake.keys.insert(volume.key());
        }
        awake.keys.retain(|key| volumes.get(*key).is_some());
    }

    /// The volumes that did not rest at the keeper's last scan. They include all that had a job or differing copies then.
    pub fn awake_volumes(&self) -> Vec<Arc<Volume<D>>> {
        let awake = self.keeper.state.awake();
        let keys = awake.keys.iter();
        let is_open = |it: &Arc<Volume<D>>| {
            !it.is_unopened() && self.owner_of(it).is_none_or(|it| !it.is_unopened())
        };
        keys.filter_map(|key| self.volume_by_key(*key))
            .filter(is_open)
            .collect()
    }

    /// Lets a volume rest, because there is nothing to do for it.
    pub fn let_rest(&self, key: VolumeKey) {
        self.keeper.state.awake().keys.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lun_has_one_turn_in_a_round_however_the_time_is_cut() {
        let start = Duration::from_millis(123_456_789);
        for step in [Duration::from_millis(2), Duration::from_millis(500), ROUND] {
            let steps = (ROUND.as_millis() / step.as_millis()) as u32;
            let times = (0..steps).map(|i| start + step * i..start + step * (i + 1));
            let mut luns: Vec<u16> = times.flat_map(by_the_clock).collect();
            luns.sort_unstable();
            assert!(luns.into_iter().eq(0..LUNS), "steps of {step:?}");
        }
        let after_a_long_time = by_the_clock(start..start + ROUND * 1000);
        assert_eq!(after_a_long_time.count(), usize::from(LUNS));
    }
}
