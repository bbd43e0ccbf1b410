//! The recent latency of a device, from counters that only grow.

use std::collections::VecDeque;
use std::time::Duration;

use api::model::{DeviceLatency, OperationLatency};
use figures::{Figures, Kind};

/// The time between two samples. The reported latency changes only this often.
const STEP: Duration = Duration::from_secs(60);
/// The time until the first sample.
const FIRST_STEP: Duration = Duration::from_secs(10);
/// How many steps the latency covers.
const STEPS: usize = 5;

/// The last few samples of one device's counters.
pub(super) struct Window {
    /// The oldest sample comes first. Until the window is full, that sample is all zeroes.
    samples: VecDeque<Figures>,
    next_at: Duration,
}

impl Window {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            samples: VecDeque::from([Figures::default()]),
            next_at: now + FIRST_STEP,
        }
    }

    /// Takes a sample if one is due.
    pub(super) fn note(&mut self, figures: &Figures, now: Duration) {
        if now >= self.next_at {
            self.next_at = now + STEP;
            self.samples.push_back(*figures);
            if self.samples.len() > STEPS + 1 {
                self.samples.pop_front();
            }
        }
    }

    pub(super) fn latency(&self) -> DeviceLatency {
        let of = |kind: Kind| {
            let (oldest, newest) = (self.samples.front()?, self.samples.back()?);
            let added = newest.of(kind).latency.since(&oldest.of(kind).latency);
            Some(OperationLatency {
                mean_us: added.sum_ns.checked_div(added.count())? / 1000,
                p99_us: added.percentile(99.0)?.as_micros().try_into().ok()?,
            })
        };
        DeviceLatency {
            read: of(Kind::Read),
            write: of(Kind::Write),
            flush: of(Kind::Flush),
        }
    }
}

#[cfg(test)]
mod tests {
    use figures::Counters;

    use super::*;

    #[test]
    fn a_slow_write_counts_for_five_minutes() {
        let (counters, mut window) = (Counters::default(), Window::new(Duration::ZERO));
        counters.done(Kind::Write, 0, Duration::from_millis(90));
        counters.done(Kind::Write, 0, Duration::from_millis(10));
        counters.cached(Kind::Read, 4096);
        let mut means = Vec::new();
        for second in (0..=320).step_by(5) {
            counters.done(Kind::Flush, 0, Duration::from_micros(100));
            window.note(&counters.read(), Duration::from_secs(second));
            means.push((second, window.latency().write.map(|it| it.mean_us)));
        }
        means.dedup_by_key(|(_, mean)| *mean);
        assert_eq!(means, [(0, None), (10, Some(50_000)), (310, None)]);
        let DeviceLatency { read, flush, .. } = window.latency();
        assert_eq!((read, flush.unwrap().mean_us), (None, 100));
        assert!((96..=128).contains(&flush.unwrap().p99_us));
    }
}
