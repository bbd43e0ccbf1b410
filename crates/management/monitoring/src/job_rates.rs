//! Estimates the speed of jobs from samples of their progress.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use uuid::Uuid;

/// The rate is averaged over this much time.
const WINDOW: Duration = Duration::from_secs(10);

/// No rate is reported until the samples span this much time.
const LEAST: Duration = Duration::from_secs(1);

/// The recent progress samples of each job, by job ID.
#[derive(Debug, Default)]
pub struct Rates {
    seen: HashMap<Uuid, VecDeque<(Duration, u64)>>,
}

impl Rates {
    /// Notes that `job` had done `done_bytes` at the time `now`.
    pub fn note(&mut self, job: Uuid, now: Duration, done_bytes: u64) {
        let seen = self.seen.entry(job).or_default();
        if seen.back().is_some_and(|(_, last)| *last > done_bytes) {
            // The progress has gone backwards, so the earlier samples are useless.
            seen.clear();
        }
        seen.push_back((now, done_bytes));
        // Keep one sample that is older than the window, so that the samples cover the whole window.
        while seen
            .get(1)
            .is_some_and(|(time, _)| now.saturating_sub(*time) > WINDOW)
        {
            seen.pop_front();
        }
    }

    /// Forgets the jobs for which `lives` returns false.
    pub fn retain(&mut self, lives: impl Fn(Uuid) -> bool) {
        self.seen.retain(|job, _| lives(*job));
    }

    /// Bytes per second of `job`; `None` while that is not known.
    pub fn bytes_per_second(&self, job: Uuid) -> Option<u64> {
        let seen = self.seen.get(&job)?;
        let ((began, first), (now, last)) = (seen.front()?, seen.back()?);
        let time = now.checked_sub(*began).filter(|time| *time >= LEAST)?;
        let rate = u128::from(last - first) * 1000 / time.as_millis();
        Some(u64::try_from(rate).unwrap_or(u64::MAX))
    }
}

/// Seconds that `left_bytes` take at `bytes_per_second`, rounded up.
pub fn eta_s(left_bytes: u64, bytes_per_second: Option<u64>) -> Option<u64> {
    let rate = bytes_per_second.filter(|rate| *rate > 0)?;
    Some(left_bytes.div_ceil(rate))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Uuid = Uuid::from_u128(1);
    const B: Uuid = Uuid::from_u128(2);

    #[test]
    fn the_rate_is_that_of_the_last_seconds() {
        let mut rates = Rates::default();
        let at = Duration::from_secs;
        rates.note(A, at(0), 0);
        assert_eq!(rates.bytes_per_second(A), None);
        rates.note(A, Duration::from_millis(500), 100);
        assert_eq!(rates.bytes_per_second(A), None, "too early");
        for second in 1..=20 {
            rates.note(A, at(second), second * 1000);
        }
        assert_eq!(rates.bytes_per_second(A), Some(1000));
        for second in 21..=32 {
            rates.note(A, at(second), 20_000);
        }
        assert_eq!(rates.bytes_per_second(A), Some(0), "it stands still");
        rates.note(A, at(33), 5);
        assert_eq!(rates.bytes_per_second(A), None, "it began again");
        rates.note(B, at(33), 5);
        rates.retain(|job| job == B);
        assert!(!rates.seen.contains_key(&A) && rates.seen.contains_key(&B));
    }

    #[test]
    fn estimates() {
        assert_eq!(eta_s(1001, Some(1000)), Some(2));
        assert_eq!(eta_s(0, Some(1000)), Some(0));
        assert_eq!(eta_s(1000, Some(0)), None);
        assert_eq!(eta_s(1000, None), None);
    }
}
