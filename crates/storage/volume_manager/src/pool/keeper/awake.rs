//! Which volumes the keeper looks at. One in which nothing is to be done rests, and costs nothing, until it is
//! [marked as changed](pool_config::change_marks) or something becomes different about a device. So that no forgotten mark can
//! leave a volume alone for ever, each is also marked as changed by the clock, a few at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::DeviceView;
use crate::pool::Pool;
use crate::pool::volumes::LUNS;
use block::BlockDevice;
use pool_config::{DeviceRecord, VolumeKey};
use volume::Volume;

/// The clock marks all LUNs once in this time.
pub(super) const ROUND: Duration = Duration::from_secs(300);

/// The volumes that do not rest.
#[derive(Default)]
pub(super) struct Awake {
    keys: BTreeSet<VolumeKey>,
    /// As they were at the last look.
    devices: Option<DevicesSeen>,
    /// When that was.
    looked_at: Duration,
}

impl Awake {
    /// The next look is at all volumes.
    pub(super) fn mark_all_changed(&mut self) {
        self.devices = None;
    }
}

/// What of the devices bears on volumes.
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

/// The LUNs whose turn has come in this time, each once.
fn by_the_clock(time: Range<Duration>) -> impl Iterator<Item = u16> {
    let luns = u128::from(LUNS);
    let [from, to] = [time.start, time.end].map(|at| at.as_millis() * luns / ROUND.as_millis());
    // They begin with the last: most pools have only the first.
    (from..to.min(from + luns)).map(move |turn| (luns - 1 - turn % luns) as u16) // below LUNS
}

impl<D: BlockDevice> Pool<D> {
    /// Wakes the volumes that are to be looked at now.
    pub(super) fn wake_changed(&self, snapshot: &DeviceView<D>, now: Duration) {
        let mut marked = self.keeper.reports.change_marks.take();
        let devices = DevicesSeen::of(snapshot);
        let volumes = self.volumes.load();
        let mut state = self.keeper.state.lock();
        let state = &mut *state;
        let awake = &mut state.awake;
        let since = std::mem::replace(&mut awake.looked_at, now);
        if awake.devices.as_ref() == Some(&devices) {
            let due = by_the_clock(since..now).flat_map(VolumeKey::all_of);
            marked.extend(due.filter(|key| key.kind.is_none() || volumes.get(*key).is_some()));
        } else {
            marked.extend(volumes.values().map(|volume| volume.key()));
            awake.devices = Some(devices);
        }
        self.keeper.reports.change_marks.tell_watchers(&marked);
        for volume in marked.into_iter().filter_map(|key| volumes.get(key)) {
            state.volumes.entry(volume.uuid()).or_default().change_marks += 1;
            awake.keys.insert(volume.key());
        }
        awake.keys.retain(|key| volumes.get(*key).is_some());
    }

    /// The volumes that did not rest at the keeper's last look: all that had a job then, or copies that differed, are among them.
    pub fn awake_volumes(&self) -> Vec<Arc<Volume<D>>> {
        let state = self.keeper.state.lock();
        let keys = state.awake.keys.iter();
        keys.filter_map(|key| self.volume_by_key(*key)).collect()
    }

    /// Nothing is to be done in this volume as it is.
    pub(super) fn let_rest(&self, key: VolumeKey) {
        self.keeper.state.lock().awake.keys.remove(&key);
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
