//! Estimates how fast thin volumes grow, and when they will have used up their space. The caller passes in the time.

use std::collections::VecDeque;
use std::time::Duration;

/// The minimum time between two stored samples, and the shortest time from which a rate is computed.
const STEP: Duration = Duration::from_secs(10);
/// The rate is measured over each of these windows. The short one catches bursts, and the long one catches periodic writes.
const WINDOWS: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(3600)];
/// No prediction is made beyond this many seconds.
const HORIZON_S: u64 = 365 * 86_400;
/// Replaces [`HORIZON_S`] while the samples span less than the shorter of [`WINDOWS`]. The first writes to a new volume say
/// little about the next hours.
const EARLY_HORIZON_S: u64 = 1800;

/// Samples of the used space over the last hour: the time, and the bytes in use.
#[derive(Clone, Debug, Default)]
pub(super) struct Growth {
    samples: VecDeque<(Duration, u64)>,
}

impl Growth {
    /// Notes that `used_bytes` are in use at the time `now`, which never goes back.
    pub(super) fn note(&mut self, now: Duration, used_bytes: u64) {
        if self
            .samples
            .back()
            .is_none_or(|(last, _)| now >= *last + STEP)
        {
            self.samples.push_back((now, used_bytes));
        }
        self.samples.retain(|(at, _)| now <= *at + WINDOWS[1]);
    }

    /// In how many seconds `free_bytes` will be used up. The growth rate is measured over both [`WINDOWS`], and the faster rate
    /// counts. `None` if the used space does not grow, or if the result exceeds [`HORIZON_S`] (at first, [`EARLY_HORIZON_S`]).
    pub(super) fn full_in_s(&self, now: Duration, used_bytes: u64, free_bytes: u64) -> Option<u64> {
        let horizon_s = match now >= self.samples.front()?.0 + WINDOWS[0] {
            true => HORIZON_S,
            false => EARLY_HORIZON_S,
        };
        let at_rate_of = |window: &Duration| {
            let (then, before) = self.samples.iter().find(|(at, _)| now <= *at + *window)?;
            let time = now.checked_sub(*then).filter(|time| *time >= STEP)?;
            let grown_bytes = u128::from(used_bytes.checked_sub(*before)?);
            let seconds =
                (u128::from(free_bytes) * time.as_millis()).checked_div(grown_bytes * 1000)?;
            u64::try_from(seconds).ok().filter(|it| *it <= horizon_s)
        };
        WINDOWS.iter().filter_map(at_rate_of).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 40;

    /// The estimate after `seconds`, for a pool that has `used(second)` in use.
    fn estimate(seconds: u64, used: impl Fn(u64) -> u64) -> Option<u64> {
        let mut growth = Growth::default();
        for second in (0..=seconds).step_by(5) {
            growth.note(Duration::from_secs(second), used(second));
        }
        assert!(growth.samples.len() <= 361);
        growth.full_in_s(
            Duration::from_secs(seconds),
            used(seconds),
            SIZE - used(seconds),
        )
    }

    #[test]
    fn a_steady_writer_fills_the_pool_at_the_time_that_was_predicted() {
        for rate in [100_000, 7_000_000, 90_000_000] {
            for seconds in [300, 425, 4000, 9000] {
                let left = estimate(seconds, |second| second * rate).unwrap();
                let used_then = |more| (seconds + left + more) * rate;
                assert!(
                    used_then(0) <= SIZE && used_then(1) > SIZE,
                    "{rate} {seconds}"
                );
            }
        }
    }

    #[test]
    fn the_first_minutes_predict_only_the_next_minutes() {
        assert_eq!(estimate(295, |second| second << 25), None);
        assert_eq!(estimate(10, |second| second << 32), Some(246));
    }

    #[test]
    fn nothing_is_predicted_without_growth() {
        assert_eq!(estimate(5, |second| second << 30), None, "too early");
        assert_eq!(estimate(600, |_| SIZE / 2), None);
        assert_eq!(estimate(600, |second| SIZE / 2 - (second << 20)), None);
        assert_eq!(estimate(600, |second| second), None, "in more than a year");
        assert_eq!(
            estimate(4000, |second| second.min(100) << 30),
            None,
            "it ended an hour ago"
        );
    }

    #[test]
    fn a_burst_counts_at_once_and_a_pause_does_not_hide_it() {
        let burst = |second: u64| second.clamp(3300, 3600) - 3300;
        let free = SIZE - (300 << 30);
        assert_eq!(estimate(3600, |it| burst(it) << 30), Some(free >> 30));
        assert_eq!(
            estimate(4200, |it| burst(it) << 30),
            Some(12 * (free >> 30))
        );
    }

    #[test]
    fn growth_after_a_deletion_is_seen_within_minutes() {
        let used = |second: u64| (second << 20) + if second < 1000 { SIZE / 2 } else { 0 };
        assert_eq!(estimate(1300, used), Some((SIZE >> 20) - 1300));
    }
}
