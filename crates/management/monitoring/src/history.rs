//! The I/O of the last 24 hours, in memory.
//!
//! The history of one volume or device needs at most 12 KiB. Only the intervals in which it had I/O use memory.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use api::model::{self, HistoryPoint};
use block::BlockDevice;
use figures::{Figures, Kind};
use jiff::Timestamp;
use logical_unit::{ChangedUnits, Target};
use parking_lot::Mutex;
use uuid::Uuid;

/// How often the counters are read.
pub const PERIOD: Duration = Duration::from_secs(10);

/// The two resolutions: the last 15 minutes, and the last day. Each is the number of samples in an interval, and the number of
/// intervals that are kept.
const SCALES: [(u32, u32); 2] = [(1, 90), (30, 288)];

/// In this order: reads, writes, bytes read, bytes written, total read time (ns), total write time (ns), and reservation
/// conflicts.
type Counts<T> = [T; 7];

fn counts(figures: &Figures) -> Counts<u64> {
    let (read, write) = (figures.of(Kind::Read), figures.of(Kind::Write));
    [
        read.count(),
        write.count(),
        read.bytes,
        write.bytes,
        read.latency.sum_ns,
        write.latency.sum_ns,
        figures.all().conflicts,
    ]
}

/// The history of one volume or device. For each of [`SCALES`], it has the intervals that had I/O: the interval's sequence
/// number, and its counts.
#[derive(Debug, Default)]
struct Series {
    last: Counts<u64>,
    scales: [VecDeque<(u32, Counts<f32>)>; 2],
}

impl Series {
    /// Returns the increase of the counters since the last reading. Counters restart from zero when a volume is served again.
    fn advance(&mut self, now: Counts<u64>) -> Counts<f32> {
        let last = std::mem::replace(&mut self.last, now);
        let is_new = last.iter().zip(now).any(|(last, now)| now < *last);
        std::array::from_fn(|at| (now[at] - if is_new { 0 } else { last[at] }) as f32)
    }

    fn add(&mut self, sample: u32, done: Counts<f32>) {
        for (intervals, (samples, kept)) in self
            .scales
            .iter_mut()
            .zip(SCALES)
            .filter(|_| done != [0.0; 7])
        {
            let number = sample / samples;
            while intervals
                .front()
                .is_some_and(|(oldest, _)| oldest + kept <= number)
            {
                intervals.pop_front();
            }
            match intervals.back_mut() {
                Some((last, sum)) if *last == number => add(sum, &done),
                _ => {
                    intervals.reserve_exact(1);
                    intervals.push_back((number, done));
                }
            }
        }
    }
}

fn add(sum: &mut Counts<f32>, more: &Counts<f32>) {
    sum.iter_mut()
        .zip(more)
        .for_each(|(sum, more)| *sum += more);
}

#[derive(Debug, Default)]
struct Kept {
    /// How many sampling periods ([`PERIOD`]) have ended since the history was created.
    samples: u32,
    /// The history of each volume and device, by UUID.
    series: HashMap<Uuid, Series>,
    all_volumes: Series,
    /// The LUNs of the volumes that had users at the last sample.
    in_use: BTreeSet<u16>,
}

/// The I/O history of a daemon's volumes and devices.
#[derive(Debug)]
pub struct History {
    begun: Instant,
    changed: ChangedUnits,
    kept: Mutex<Kept>,
}

impl History {
    /// Creates an empty history. `changed` must have been created before the first session, so that it reports every volume in
    /// use.
    pub fn new(changed: ChangedUnits) -> Self {
        Self {
            begun: Instant::now(),
            changed,
            kept: Mutex::default(),
        }
    }

    /// The time until the current period ends.
    pub fn next_in(&self) -> Duration {
        (PERIOD * (self.kept.lock().samples + 1)).saturating_sub(self.begun.elapsed())
    }

    /// Samples the counters of `devices`, and of the volumes that have had users since the last sample. `exists` says whether a
    /// volume still exists; the history of the others is dropped.
    pub fn sample<D: BlockDevice>(
        &self,
        target: &Target<D>,
        devices: &[(Uuid, Figures)],
        exists: impl Fn(Uuid) -> bool,
    ) {
        let ended =
            u32::try_from(self.begun.elapsed().as_secs() / PERIOD.as_secs()).unwrap_or(u32::MAX);
        let (sample, kept) = (ended.saturating_sub(1), &mut *self.kept.lock());
        kept.samples = ended;
        kept.in_use.extend(self.changed.take());
        kept.in_use.retain(|number| {
            let Some(unit) = target.logical_unit(*number) else {
                return false;
            };
            // Check for users before reading the counters. If the last user leaves in between, the volume stays in `in_use` for
            // one more sample, so that user's last I/O is not missed.
            let is_used = !unit.standings().is_empty();
            let mut figures = Figures::default();
            unit.usage()
                .values()
                .for_each(|usage| figures += &usage.figures);
            if figures != Figures::default() {
                let series = kept.series.entry(unit.volume().uuid()).or_default();
                let done = series.advance(counts(&figures));
                series.add(sample, done);
                kept.all_volumes.add(sample, done);
            }
            is_used
        });
        for (uuid, figures) in devices {
            let series = kept.series.entry(*uuid).or_default();
            let done = series.advance(counts(figures));
            series.add(sample, done);
        }
        if sample % SCALES[1].0 == 0 {
            kept.series.retain(|uuid, _| {
                devices.iter().any(|(device, _)| device == uuid) || exists(*uuid)
            });
        }
    }

    /// The summed history of the volumes or devices in `which`, or of all volumes for `None`. It covers the last 15 minutes if
    /// `recent` is set, and otherwise the last day.
    pub fn of(&self, which: Option<&[Uuid]>, recent: bool) -> model::History {
        let kept = self.kept.lock();
        let series = match which {
            None => vec![&kept.all_volumes],
            Some(uuids) => uuids
                .iter()
                .filter_map(|uuid| kept.series.get(uuid))
                .collect(),
        };
        let scale = usize::from(!recent);
        let (first, points) = points(&series, scale, kept.samples);
        let (step, now) = (PERIOD * SCALES[scale].0, Timestamp::now());
        model::History {
            start: now
                .checked_sub(self.begun.elapsed().saturating_sub(step * first))
                .unwrap_or(now),
            step_s: step.as_secs(),
            points,
        }
    }
}

/// Sums `series` at one of [`SCALES`], after `ended` periods. Returns the number of the first interval, and the averages of each
/// interval. The last interval may be incomplete.
fn points(series: &[&Series], scale: usize, ended: u32) -> (u32, Vec<HistoryPoint>) {
    let (samples, kept) = SCALES[scale];
    let end = ended.div_ceil(samples);
    let first = end.saturating_sub(kept);
    let mut sums = vec![[0.0; 7]; (end - first) as usize];
    for (number, done) in series.iter().flat_map(|series| &series.scales[scale]) {
        if let Some(sum) = number
            .checked_sub(first)
            .and_then(|at| sums.get_mut(at as usize))
        {
            add(sum, done);
        }
    }
    let point = |(
        number,
        [
            reads,
            writes,
            read_bytes,
            write_bytes,
            read_ns,
            write_ns,
            conflicts,
        ],
    ): (u32, Counts<f32>)| {
        let seconds = (PERIOD * (ended - number * samples).min(samples)).as_secs_f32();
        HistoryPoint {
            reads: reads / seconds,
            writes: writes / seconds,
            read_bytes: read_bytes / seconds,
            write_bytes: write_bytes / seconds,
            read_us: read_ns / reads.max(1.0) / 1000.0,
            write_us: write_ns / writes.max(1.0) / 1000.0,
            conflicts: conflicts / seconds,
        }
    };
    (first, (first..).zip(sums).map(point).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_days_of_load_leave_one_day_in_bounded_memory() {
        let (mut series, ended) = (Series::default(), 3 * 8640 + 3);
        for sample in 0..ended {
            let reads = 100 * u64::from(sample + 1);
            let done = series.advance([reads, 0, reads * 512, 0, reads * 2000, 0, 0]);
            series.add(sample, done);
        }
        assert!(
            series
                .scales
                .iter()
                .map(|it| it.capacity() * 32)
                .sum::<usize>()
                <= 12 << 10
        );
        for (scale, count) in [(0, 90), (1, 288)] {
            let (_, points) = points(&[&series], scale, ended);
            let steady = HistoryPoint {
                reads: 10.0,
                read_bytes: 5120.0,
                read_us: 2.0,
                ..HistoryPoint::default()
            };
            assert_eq!(points, vec![steady; count]);
        }
        assert_eq!(
            points(&[&series], 1, ended + 9000).1,
            vec![HistoryPoint::default(); 288]
        );
    }

    #[test]
    fn counters_that_start_again_count_from_zero_and_series_add_up() {
        let mut series = Series::default();
        for (sample, writes) in [(0, 50), (1, 50), (2, 20)] {
            let done = series.advance([0, writes, 0, 0, 0, 0, 0]);
            series.add(sample, done);
        }
        let (_, points) = points(&[&series, &series], 0, 3);
        assert_eq!(
            points.iter().map(|it| it.writes).collect::<Vec<_>>(),
            [10.0, 0.0, 4.0]
        );
    }
}
