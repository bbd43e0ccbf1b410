//! How long operations took: a histogram with two buckets for each power of two of microseconds.

use std::ops::AddAssign;
use std::time::Duration;

/// How many buckets there are. The first ends at 1 µs; the last has no end and begins at 100 s.
pub const BUCKETS: usize = 54;

/// The bucket of a time.
#[inline]
pub(crate) fn bucket(nanoseconds: u64) -> usize {
    let microseconds = nanoseconds / 1000;
    let index = match microseconds.checked_ilog2() {
        None => 0,
        Some(0) => 1,
        Some(power) => 2 * power as usize + (microseconds >> (power - 1) & 1) as usize,
    };
    index.min(BUCKETS - 1)
}

/// Where a bucket ends, which is where the next one begins; `None` for the last.
pub fn bucket_end(index: usize) -> Option<Duration> {
    let microseconds = match index {
        0 => 1,
        1 => 2,
        index if index < BUCKETS - 1 => (index as u64 % 2 + 3) << (index / 2 - 1),
        _ => return None,
    };
    Some(Duration::from_micros(microseconds))
}

/// How long operations took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latency {
    /// How many, by bucket: see [`bucket_end`].
    pub buckets: [u64; BUCKETS],
    /// How long all of them took together, in nanoseconds.
    pub sum_ns: u64,
}

impl Default for Latency {
    fn default() -> Self {
        Self {
            buckets: [0; BUCKETS],
            sum_ns: 0,
        }
    }
}

impl Latency {
    /// How many operations there were.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// What was added since `before`.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let mut added = *self;
        for (now, before) in added.buckets.iter_mut().zip(before.buckets) {
            *now = now.saturating_sub(before);
        }
        added.sum_ns = self.sum_ns.saturating_sub(before.sum_ns);
        added
    }

    /// The time that `percent` of the operations stayed below, as if those of a bucket were spread evenly over it. `None`
    /// without any operation.
    pub fn percentile(&self, percent: f64) -> Option<Duration> {
        let wanted = self.count() as f64 * percent / 100.0;
        let mut below = 0.0;
        let mut begin = Duration::ZERO;
        for (index, &count) in self.buckets.iter().enumerate() {
            let count = count as f64;
            // What the last one reaches to is not known: it counts as where it begins.
            let end = bucket_end(index).unwrap_or(begin);
            if count > 0.0 && below + count >= wanted {
                let share = ((wanted - below) / count).clamp(0.0, 1.0);
                return Some(begin + (end - begin).mul_f64(share));
            }
            below += count;
            begin = end;
        }
        None
    }
}

impl AddAssign<&Latency> for Latency {
    fn add_assign(&mut self, other: &Latency) {
        for (count, other) in self.buckets.iter_mut().zip(other.buckets) {
            *count += other;
        }
        self.sum_ns += other.sum_ns;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each bucket begins where the one before ends, and a time is in the bucket whose bounds it is between.
    #[test]
    fn buckets_have_no_gaps() {
        let mut begin = Duration::ZERO;
        for index in 0..BUCKETS {
            assert_eq!(bucket(begin.as_nanos() as u64), index);
            let Some(end) = bucket_end(index) else {
                assert_eq!(index, BUCKETS - 1);
                break;
            };
            assert!(end > begin && end <= 2 * begin.max(Duration::from_micros(1)));
            assert_eq!(bucket(end.as_nanos() as u64 - 1), index);
            begin = end;
        }
        assert_eq!(begin, Duration::from_micros(3 << 25));
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn percentiles_are_within_a_bucket_of_the_truth() {
        let mut latency = Latency::default();
        assert_eq!(latency.percentile(50.0), None);
        for microseconds in 1..=1000 {
            latency.buckets[bucket(microseconds * 1000)] += 1;
        }
        for (percent, truth) in [(50.0, 500.0), (90.0, 900.0), (99.0, 990.0), (100.0, 1000.0)] {
            let told = latency.percentile(percent).unwrap().as_secs_f64() * 1e6;
            assert!((told / truth - 1.0).abs() < 0.05, "p{percent}: {told}");
        }
        // One that hangs is seen, and what the last bucket holds is not invented.
        let mut hung = Latency::default();
        hung.buckets[BUCKETS - 1] = 1;
        assert_eq!(hung.percentile(99.0), bucket_end(BUCKETS - 2));
    }
}
