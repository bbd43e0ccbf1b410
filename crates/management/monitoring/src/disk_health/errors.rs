//! The errors of each device: what the pool stores about them, and when a device is evacuated because of them.

use std::collections::BTreeMap;
use std::time::Duration;

use api::model::{Device, PhysicalDisk, Smart};
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use volume_manager::config::DocumentKind;
use volume_manager::pool::DeviceUsage;

use super::latency::Window;

/// A device is evacuated only if it has damaged at least this many blocks of 4 KiB.
const DAMAGED_BLOCKS: u64 = 100;

/// The type of the document in the pool's configuration that stores the [`Records`]. Older versions keep that document unchanged.
pub const DOCUMENT: DocumentKind<Records> =
    DocumentKind::new(DOCUMENT_NAME).removed_when(Records::is_empty);
/// The name of that document.
pub const DOCUMENT_NAME: &str = "device-errors";

/// The content of the pool's document. A device with nothing to remember has no record.
pub type Records = BTreeMap<Uuid, Record>;

/// What the pool remembers about a device, since its errors were last cleared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The number of blocks that the device has returned damaged.
    pub checksum_errors: u64,
    /// When the first of them was counted, in seconds since 1970.
    first_s: i64,
    /// When the last one was counted.
    last_s: i64,
    /// Whether an evacuation has begun. It is not started again automatically, so an operator can cancel it or put the device
    /// back into use.
    is_evacuated: bool,
    /// The SMART values that an operator has accepted, by the disk's serial number.
    accepted: BTreeMap<String, Defects>,
}

/// The SMART values of a disk that cause a warning when they grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Defects {
    pub(super) reallocated_sectors: u64,
    pub(super) pending_sectors: u64,
    pub(super) media_errors: u64,
    pub(super) wear_percent: u64,
    pub(super) offline_uncorrectable_sectors: u64,
    pub(super) end_to_end_errors: u64,
    pub(super) failed_self_tests: u64,
    pub(super) new_cable_errors: u64,
    pub(super) worn_attributes: u64,
}

impl Defects {
    pub(super) fn of(disk: &PhysicalDisk) -> Option<Self> {
        let mut defects = Self::default();
        defects.update(disk.smart.as_ref()?, |_, now| now);
        Some(defects)
    }

    /// Replaces each value with `choose(stored, reported)`. A value that the disk does not report stays unchanged.
    fn update(&mut self, smart: &Smart, choose: fn(u64, u64) -> u64) {
        for (own, now) in [
            (&mut self.reallocated_sectors, smart.reallocated_sectors),
            (&mut self.pending_sectors, smart.pending_sectors),
            (&mut self.media_errors, smart.media_errors),
            (&mut self.wear_percent, smart.wear_percent),
            (
                &mut self.offline_uncorrectable_sectors,
                smart.offline_uncorrectable_sectors,
            ),
            (&mut self.end_to_end_errors, smart.end_to_end_errors),
            (&mut self.failed_self_tests, smart.failed_self_tests),
            (&mut self.new_cable_errors, smart.new_cable_errors),
            (
                &mut self.worn_attributes,
                Some(smart.worn_attributes.len() as u64),
            ),
        ] {
            *own = now.map_or(*own, |now| choose(*own, now));
        }
    }
}

fn identity(disk: &PhysicalDisk) -> &String {
    disk.serial.as_ref().unwrap_or(&disk.kernel_name)
}

impl Record {
    pub(super) fn accepted(&self, disk: &PhysicalDisk) -> Defects {
        self.accepted
            .get(identity(disk))
            .copied()
            .unwrap_or_default()
    }

    /// The record after an operator has cleared the errors, and accepted the present values of `disks`.
    #[must_use]
    pub fn cleared(&self, disks: &[PhysicalDisk]) -> Self {
        // A disk that has no SMART data at the moment keeps the values that were accepted before.
        let mut accepted = self.accepted.clone();
        accepted.extend(
            disks
                .iter()
                .filter_map(|disk| Some((identity(disk).clone(), Defects::of(disk)?))),
        );
        accepted.retain(|_, defects| *defects != Defects::default());
        Self {
            accepted,
            ..Self::default()
        }
    }

    /// Lowers each SMART value that an operator has accepted to the disk's present value, if that is lower. Otherwise, after a
    /// count has fallen, new defects would cause no warning until they exceeded the old count.
    #[must_use]
    pub fn lowered(mut self, disks: &[PhysicalDisk]) -> Self {
        for disk in disks {
            if let (Some(accepted), Some(smart)) =
                (self.accepted.get_mut(identity(disk)), &disk.smart)
            {
                accepted.update(smart, u64::min);
            }
        }
        self.accepted
            .retain(|_, defects| *defects != Defects::default());
        self
    }

    /// Whether the device has damaged at least [`DAMAGED_BLOCKS`], over a period of at least `delay`.
    fn keeps_damaging(&self, delay: Duration) -> bool {
        let lasted_s = u64::try_from(self.last_s.saturating_sub(self.first_s)).unwrap_or(0);
        self.checksum_errors >= DAMAGED_BLOCKS && lasted_s >= delay.as_secs()
    }
}

/// What automatic repair does about a device that keeps damaging data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evacuation {
    /// It evacuates the device.
    Start,
    /// It does nothing, because other devices damage data too. The cause is then likely a part that the devices share, and
    /// copying would spread the damage.
    SeveralDevices,
}

/// The counters of an open device at the last call of [`DeviceLog::count`].
struct Seen {
    checksum_errors: u64,
    operations: u64,
    window: Window,
}

/// The errors and the latency of all devices of one pool.
#[derive(Default)]
pub struct DeviceLog {
    records: Records,
    seen: BTreeMap<Uuid, Seen>,
}

impl DeviceLog {
    /// Continues with the records that the pool has stored.
    pub fn new(records: Records) -> Self {
        Self {
            records,
            seen: BTreeMap::new(),
        }
    }

    /// What the pool should store.
    pub fn records(&self) -> &Records {
        &self.records
    }

    /// The record of a device.
    pub fn record(&self, device: Uuid) -> Record {
        self.records.get(&device).cloned().unwrap_or_default()
    }

    /// Replaces the record of a device.
    pub fn set(&mut self, device: Uuid, record: Record) {
        self.records.insert(device, record);
        self.records
            .retain(|_, record| *record != Record::default());
    }

    /// Forgets the devices that have left the pool.
    pub fn retain(&mut self, is_in_pool: impl Fn(Uuid) -> bool) {
        self.records.retain(|device, _| is_in_pool(*device));
    }

    /// Adds what the open devices have counted since the last call. `uptime` is a monotonic time, and `now_s` the time in seconds
    /// since 1970. The samples must be passed in the order in which they were taken.
    pub fn count(&mut self, devices: &[DeviceUsage], uptime: Duration, now_s: i64) {
        let mut before = std::mem::take(&mut self.seen);
        for device in devices {
            let operations = device.figures.all().count();
            // The counters start at zero when a pool is opened again.
            let continues = |seen: &Seen| {
                seen.operations <= operations && seen.checksum_errors <= device.checksum_errors
            };
            let (counted, mut window) = match before.remove(&device.uuid).filter(continues) {
                Some(seen) => (seen.checksum_errors, seen.window),
                None => (0, Window::new(uptime)),
            };
            window.note(&device.figures, uptime);
            if device.checksum_errors > counted {
                let record = self.records.entry(device.uuid).or_default();
                if record.checksum_errors == 0 {
                    record.first_s = now_s;
                }
                record.checksum_errors = record
                    .checksum_errors
                    .saturating_add(device.checksum_errors - counted);
                record.last_s = now_s;
            }
            let seen = Seen {
                checksum_errors: device.checksum_errors,
                operations,
                window,
            };
            self.seen.insert(device.uuid, seen);
        }
    }

    /// Adds the checksum errors and the latency to the description of a device.
    pub fn describe(&self, uuid: Uuid, device: &mut Device) {
        device.checksum_errors = self
            .records
            .get(&uuid)
            .map_or(0, |record| record.checksum_errors);
        device.latency = self
            .seen
            .get(&uuid)
            .map(|seen| seen.window.latency())
            .unwrap_or_default();
    }

    /// Whether any device has damaged at least `DAMAGED_BLOCKS` blocks, and has not been evacuated. If not,
    /// [`DeviceLog::evacuations`] returns nothing.
    pub fn has_suspects(&self) -> bool {
        self.records
            .values()
            .any(|record| record.keeps_damaging(Duration::ZERO) && !record.is_evacuated)
    }

    /// Decides what to do about each device that has been damaging data for `delay`, which is the delay of automatic repair.
    /// `in_service` are the data devices that work and accept new data.
    pub fn evacuations(&self, in_service: &[Uuid], delay: Duration) -> Vec<(Uuid, Evacuation)> {
        let records = in_service
            .iter()
            .filter_map(|device| Some((*device, self.records.get(device)?)));
        let suspects: Vec<_> = records
            .filter(|(_, record)| record.keeps_damaging(Duration::ZERO))
            .collect();
        // Count the devices that were already evacuated too. Otherwise a shared fault would get all devices evacuated one by one.
        let evacuated = self
            .records
            .iter()
            .filter(|(device, record)| record.is_evacuated && !in_service.contains(device));
        let verdict = match suspects.len() + evacuated.count() {
            1 => Evacuation::Start,
            _ => Evacuation::SeveralDevices,
        };
        let due = suspects
            .into_iter()
            .filter(|(_, record)| record.keeps_damaging(delay) && !record.is_evacuated);
        due.map(|(device, _)| (device, verdict)).collect()
    }

    /// Records that a device is being evacuated, or has been. It is recorded only if the device has damaged many blocks.
    pub fn note_evacuation(&mut self, device: Uuid) {
        if let Some(record) = self.records.get_mut(&device) {
            record.is_evacuated |= record.keeps_damaging(Duration::ZERO);
        }
    }
}

#[cfg(test)]
mod tests {
    use figures::{Figures, Kind};
    use proptest::prelude::*;

    use super::*;

    const A: Uuid = Uuid::from_u128(1);
    const B: Uuid = Uuid::from_u128(2);
    const DELAY: Duration = Duration::from_secs(600);

    fn usage(uuid: Uuid, checksum_errors: u64, reads: u64) -> DeviceUsage {
        let mut figures = Figures::default();
        figures.of_mut(Kind::Read).cached = reads;
        DeviceUsage {
            uuid,
            name: String::new(),
            figures,
            in_flight: 0,
            checksum_errors,
        }
    }

    fn count(log: &mut DeviceLog, [a, b]: [u64; 2], now_s: i64) {
        log.count(&[usage(A, a, a), usage(B, b, b)], Duration::ZERO, now_s);
    }

    /// The log as another server would load it after a failover.
    fn reloaded(log: &DeviceLog) -> DeviceLog {
        DeviceLog::new(serde_json::from_slice(&serde_json::to_vec(log.records()).unwrap()).unwrap())
    }

    proptest! {
        /// Compares the log's count with a plain sum of the errors, across failovers, reopened devices and cleared errors.
        #[test]
        fn each_error_counts_once(steps in prop::collection::vec((0..8_u8, 0..5_u64), 0..60)) {
            let (mut log, mut errors, mut reads, mut expected) = (DeviceLog::default(), 0, 0, 0);
            for (step, new) in steps {
                match step {
                    0 => (log, errors, reads) = (reloaded(&log), 0, 0),
                    // The device was opened again, and its counters have restarted from zero.
                    1 if reads > 100 => (errors, reads) = (0, 0),
                    2 => {
                        log.set(A, log.record(A).cleared(&[]));
                        expected = 0;
                    }
                    _ => reads += 100,
                }
                (errors, reads, expected) = (errors + new, reads + new, expected + new);
                log.count(&[usage(A, errors, reads)], Duration::ZERO, 0);
                prop_assert_eq!(log.record(A).checksum_errors, expected);
                prop_assert_eq!(log.records().is_empty(), expected == 0);
            }
        }
    }

    #[test]
    fn a_device_is_evacuated_once_when_it_keeps_damaging_data() {
        let mut log = DeviceLog::default();
        count(&mut log, [1000, 1], 5000);
        count(&mut log, [1000, 99], 9000);
        assert_eq!(
            log.evacuations(&[A, B], DELAY),
            [],
            "one burst, and too few blocks"
        );
        let mut log = reloaded(&log);
        count(&mut log, [1, 0], 5599);
        assert_eq!(log.evacuations(&[A, B], DELAY), []);
        count(&mut log, [2, 0], 5600);
        assert_eq!(log.evacuations(&[A, B], DELAY), [(A, Evacuation::Start)]);
        assert_eq!(log.evacuations(&[B], DELAY), []);

        log.note_evacuation(A);
        log.note_evacuation(B);
        let mut log = reloaded(&log);
        assert!(!log.has_suspects());
        assert_eq!(
            log.evacuations(&[A, B], DELAY),
            [],
            "an operator has cancelled it"
        );
        count(&mut log, [0, 1], 9000);
        assert_eq!(
            log.evacuations(&[A, B], DELAY),
            [(B, Evacuation::SeveralDevices)]
        );
        assert_eq!(
            log.evacuations(&[B], DELAY),
            [(B, Evacuation::SeveralDevices)],
            "the other one is empty"
        );
        log.retain(|device| device == B);
        assert_eq!(log.evacuations(&[B], DELAY), [(B, Evacuation::Start)]);
    }
}
