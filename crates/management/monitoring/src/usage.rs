//! Samples of the I/O counters of volumes and devices, and the load between two samples.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::model::{DeviceLoad, InitiatorLoad, Load, Rate, VolumeLoad, Work};
use figures::{Figures, Kind, Operations};
use jiff::Timestamp;
use logical_unit::Usage;
use uuid::Uuid;
use volume_manager::pool::DeviceUsage;

/// The name under which the counters of all initiators that left long ago are combined.
const OTHERS: &str = "others";

/// The I/O counters of all volumes and devices at one moment.
#[derive(Clone, Debug)]
pub struct Sample {
    /// When the sample was taken.
    pub at: Instant,
    /// The volumes that are served.
    pub volumes: BTreeMap<Uuid, VolumeUsage>,
    /// The open devices, sorted by name.
    pub devices: Vec<DeviceUsage>,
}

/// The I/O counters of one volume.
#[derive(Clone, Debug)]
pub struct VolumeUsage {
    /// Its name.
    pub name: String,
    /// For how long the volume's own rate limits have held commands back, in total.
    pub limited: Duration,
    /// The counters of each initiator, from [`logical_unit::LogicalUnit::usage`].
    pub by: BTreeMap<Option<Arc<str>>, Usage>,
}

impl VolumeUsage {
    /// Reads the current counters of a logical unit. `name` is the volume's name.
    pub fn of<D: block::BlockDevice>(name: String, unit: &logical_unit::LogicalUnit<D>) -> Self {
        Self {
            name,
            limited: unit.limiter.waited(),
            by: unit.usage(),
        }
    }

    /// The sum of the counters of all initiators.
    pub fn all(&self) -> Usage {
        let mut all = Usage::default();
        for usage in self.by.values() {
            all.figures += &usage.figures;
            all.in_flight += usage.in_flight;
        }
        all
    }

    /// Each initiator's name and counters.
    pub fn initiators(&self) -> impl Iterator<Item = (&str, &Usage)> {
        let by = self.by.iter();
        by.map(|(name, usage)| (name.as_deref().unwrap_or(OTHERS), usage))
    }
}

impl Sample {
    /// The load between the earlier sample `before` and this one.
    pub fn since(&self, before: &Self) -> Load {
        let time = self.at.saturating_duration_since(before.at);
        let (mut volumes, mut initiators) = (Vec::new(), Vec::new());
        for (uuid, usage) in &self.volumes {
            let earlier = before.volumes.get(uuid);
            let all = earlier.map(|earlier| earlier.all().figures);
            let Some(work) = work(&usage.all(), all.as_ref(), time) else {
                continue;
            };
            let volume = usage.name.clone();
            for (name, by) in &usage.by {
                let earlier = earlier.and_then(|earlier| earlier.by.get(name));
                let earlier = earlier.map(|usage| &usage.figures);
                initiators.extend(self::work(by, earlier, time).map(|work| InitiatorLoad {
                    volume: volume.clone(),
                    initiator: name.as_deref().unwrap_or(OTHERS).to_owned(),
                    work,
                }));
            }
            let rate_limited = earlier.is_some_and(|earlier| usage.limited > earlier.limited);
            volumes.push(VolumeLoad {
                volume,
                rate_limited,
                work,
            });
        }
        let devices = self.devices.iter().filter_map(|device| {
            let earlier = before.devices.iter().find(|old| old.uuid == device.uuid);
            let usage = Usage {
                figures: device.figures,
                in_flight: device.in_flight,
            };
            let work = work(&usage, earlier.map(|old| &old.figures), time)?;
            let device = device.name.clone();
            Some(DeviceLoad { device, work })
        });
        Load {
            at: Timestamp::now(),
            seconds: rounded(time.as_secs_f64()),
            devices: devices.collect(),
            volumes,
            initiators,
        }
    }
}

/// The rates over `time`, from the counters `before` to those of `usage`. `None` if nothing has completed and nothing is in
/// flight.
fn work(usage: &Usage, before: Option<&Figures>, time: Duration) -> Option<Work> {
    let done = match before {
        Some(before) => usage.figures.since(before),
        None => usage.figures,
    };
    let all = done.all();
    if all == Operations::default() && usage.in_flight == 0 {
        return None;
    }
    let load = match all.count() {
        // No operation has completed, perhaps because all hang, so there is no latency to derive the load from.
        0 => usage.in_flight as f64,
        _ => all.latency.sum_ns as f64 / time.as_nanos().max(1) as f64,
    };
    let rate = |kind| rate(done.of(kind), time);
    Some(Work {
        load: rounded(load),
        in_flight: usage.in_flight,
        conflicts: all.conflicts,
        errors: all.errors,
        all: self::rate(&all, time),
        read: rate(Kind::Read),
        write: rate(Kind::Write),
        flush: rate(Kind::Flush),
    })
}

fn rate(done: &Operations, time: Duration) -> Rate {
    let seconds = time.as_secs_f64().max(1e-9);
    let percentile = |percent| {
        let time = done.latency.percentile(percent)?;
        Some(rounded(time.as_secs_f64() * 1e6))
    };
    Rate {
        per_second: rounded(done.count() as f64 / seconds),
        bytes_per_second: (done.bytes as f64 / seconds) as u64,
        p50_us: percentile(50.0),
        p99_us: percentile(99.0),
    }
}

/// Rounds to three decimal places.
fn rounded(number: f64) -> f64 {
    (number * 1000.0).round() / 1000.0
}

#[cfg(test)]
mod tests {
    use figures::Counters;

    use super::*;

    const SHARED: Uuid = Uuid::from_u128(1);

    fn sample(at: Instant, by: &[(Option<&str>, &Counters, u64)]) -> Sample {
        let by = by.iter().map(|(name, counters, in_flight)| {
            let figures = counters.read();
            let usage = Usage {
                figures,
                in_flight: *in_flight,
            };
            (name.map(Arc::from), usage)
        });
        let usage = VolumeUsage {
            name: "shared".into(),
            by: by.collect(),
            limited: Duration::ZERO,
        };
        Sample {
            at,
            volumes: BTreeMap::from([(SHARED, usage)]),
            devices: Vec::new(),
        }
    }

    #[test]
    fn rates_are_those_of_the_time_between() {
        let (busy, idle, hung) = (
            Counters::default(),
            Counters::default(),
            Counters::default(),
        );
        let began = Instant::now();
        busy.done(Kind::Read, 4096, Duration::from_secs(9));
        idle.done(Kind::Read, 4096, Duration::from_secs(9));
        let before = sample(began, &[(Some("busy"), &busy, 0), (None, &idle, 0)]);
        for _ in 0..1000 {
            busy.done(Kind::Write, 512, Duration::from_millis(3));
        }
        busy.conflict(Kind::Write);
        let by = [
            (Some("busy"), &busy, 2),
            (None, &idle, 0),
            (Some("hung"), &hung, 7),
        ];
        let load = sample(began + Duration::from_secs(2), &by).since(&before);
        assert_eq!(load.seconds, 2.0);
        let names: Vec<&str> = load.initiators.iter().map(|by| &*by.initiator).collect();
        assert_eq!(names, ["busy", "hung"], "who did nothing is left out");
        let work = &load.initiators[0].work;
        assert_eq!((work.load, work.conflicts, work.errors), (1.5, 1, 0));
        let write = work.write;
        assert_eq!((write.per_second, write.bytes_per_second), (500.0, 256_000));
        assert!((2000.0..=4000.0).contains(&write.p99_us.unwrap()));
        assert_eq!(work.read, Rate::default());
        assert_eq!(load.initiators[1].work.load, 7.0);
        assert_eq!(load.volumes[0].work.in_flight, 9);
        assert_eq!(load.volumes[0].work.all, work.all);
    }

    #[test]
    fn a_volume_that_is_served_anew_begins_at_nothing() {
        let (old, new) = (Counters::default(), Counters::default());
        old.done(Kind::Read, 4096, Duration::from_millis(1));
        let began = Instant::now();
        let before = sample(began, &[(Some("a"), &old, 0)]);
        let now = sample(began + Duration::from_secs(1), &[(Some("a"), &new, 0)]);
        assert!(now.since(&before).volumes.is_empty());
    }
}
