//! Whether a disk keeps up, by the work that it completes.
//!
//! A long wait alone says nothing, because a healthy disk may have a long queue. So the time during which the disk had requests
//! is divided by the work that it did.

use std::time::Duration;

/// What the slowest healthy hard disk needs for one unit of work: a request, or [`UNIT_BYTES`].
const SLOWEST_HEALTHY: Duration = Duration::from_millis(40);
const UNIT_BYTES: u64 = 1 << 20;
/// A disk is slow when it has been behind for this much longer than it has kept up.
const SLOW_AFTER: Duration = Duration::from_millis(1500);
/// An operator is told after this long.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// It stops being slow when it has kept up for this long.
const WELL_AFTER: Duration = Duration::from_secs(5);
/// It has stalled when it has completed nothing for this long. A slow disk has not stalled until it hangs.
const STALLED_AFTER: Duration = Duration::from_secs(1);
const HANGS_AFTER: Duration = Duration::from_secs(3);
/// A disk whose requests take this long on average has a queue.
const QUEUED: Duration = Duration::from_millis(250);
/// Zeroing or deallocating this much may take seconds on a healthy disk.
const LONG_ZEROING_BYTES: u64 = 16 << 20;

/// How a disk is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pace {
    /// It answers promptly, or has nothing to do. A request that takes seconds on such a disk is stuck.
    #[default]
    Normal,
    /// Requests wait, but it works as fast as a healthy disk.
    Busy,
    /// It completes requests, but more slowly than any healthy disk.
    Slow,
    /// It has requests, and completes none.
    Stalled,
}

/// What a disk has done since the last sample.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// The time since the last sample.
    pub elapsed: Duration,
    /// The requests that have ended.
    pub requests: u64,
    /// The reads of its label and counter that have ended. Requests wait behind them, so they count as work. They are no
    /// progress, because a disk may still read when its writes hang.
    pub checks: u64,
    /// The bytes that the requests have transferred.
    pub bytes: u64,
    /// The sum of their times, without the way to another server and back.
    pub took: Duration,
    /// Some request is in flight now.
    pub has_requests: bool,
    /// The bytes that it is zeroing or deallocating now.
    pub zeroing_bytes: u64,
}

/// Turns the samples of one disk into its [`Pace`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Meter {
    had_requests: bool,
    silent_for: Duration,
    /// It grows while the disk is behind, and shrinks while it keeps up.
    behind_for: Duration,
    well_for: Duration,
    is_slow: bool,
    is_busy: bool,
    /// The times of its last requests add up to less than half of the time that has passed.
    has_time_to_spare: bool,
    /// The time for a unit of work, when it was last behind.
    takes: Duration,
}

impl Meter {
    /// Takes the next sample.
    pub fn note(&mut self, sample: Sample) {
        let had_requests = std::mem::replace(&mut self.had_requests, sample.has_requests);
        let silent_for = std::mem::take(&mut self.silent_for);
        if sample.requests == 0 && sample.has_requests {
            self.has_time_to_spare &= !had_requests;
            match had_requests {
                true => self.silent_for = silent_for + sample.elapsed,
                // The request may have begun a moment ago.
                false => self.well_for += sample.elapsed,
            }
            return;
        }
        let per = |time: Duration, count: u64| time.div_f64(count.max(1) as f64);
        let work =
            sample.requests + sample.checks + (sample.bytes + sample.zeroing_bytes) / UNIT_BYTES;
        // Requests overlap, so the disk cannot have worked for longer than the time that has passed.
        let takes = per(sample.took.min(sample.elapsed + silent_for), work);
        self.has_time_to_spare = 2 * sample.took < sample.elapsed;
        self.is_busy = takes <= SLOWEST_HEALTHY
            && (per(sample.took, sample.requests) >= QUEUED
                || sample.zeroing_bytes >= LONG_ZEROING_BYTES);
        if takes > SLOWEST_HEALTHY {
            // One stall does not make it slow, however long it was.
            self.behind_for += sample.elapsed + silent_for.min(sample.elapsed);
            (self.well_for, self.takes) = (Duration::ZERO, takes);
            self.is_slow |= self.behind_for >= SLOW_AFTER;
            return;
        }
        self.well_for += sample.elapsed;
        if self.well_for >= WELL_AFTER {
            (self.behind_for, self.is_slow) = (Duration::ZERO, false);
        } else if sample.requests > 0 {
            self.behind_for = self.behind_for.saturating_sub(sample.elapsed);
        }
    }

    /// How the disk is doing.
    pub fn pace(&self) -> Pace {
        match (self.is_slow, self.is_busy) {
            (true, _) if !self.hangs() => Pace::Slow,
            _ if self.silent_for >= STALLED_AFTER => Pace::Stalled,
            (_, true) => Pace::Busy,
            (_, false) => Pace::Normal,
        }
    }

    /// Whether it was idle for most of the time.
    pub fn has_time_to_spare(&self) -> bool {
        self.has_time_to_spare
    }

    /// Whether it has stalled for so long that work which can be left out should not wait for it.
    pub fn hangs(&self) -> bool {
        self.silent_for >= HANGS_AFTER
    }

    /// The time that it needs for a request, if it has been slow for long enough to tell an operator.
    pub fn slow_for_long(&self) -> Option<Duration> {
        (self.behind_for >= WARN_AFTER).then_some(self.takes)
    }
}

#[cfg(test)]
mod tests {
    use super::Pace::*;
    use super::*;

    const TICK: Duration = Duration::from_millis(500);

    /// Half a second in which so many requests of so many KiB have ended, each after so many milliseconds.
    fn done(requests: u64, kib: u64, millis: u64) -> Sample {
        Sample {
            elapsed: TICK,
            requests,
            checks: 0,
            bytes: requests * (kib << 10),
            took: Duration::from_millis(requests * millis),
            has_requests: millis >= 100,
            zeroing_bytes: 0,
        }
    }

    #[test]
    fn a_disk_is_judged_by_its_work_and_not_by_its_queue() {
        let (idle, silent, crawling) = (done(0, 0, 0), done(0, 0, 500), done(5, 4, 3000));
        let trimming = Sample {
            zeroing_bytes: 256 << 20,
            ..done(2, 4, 200)
        };
        let checked = |sample| Sample {
            checks: 4,
            ..sample
        };
        type Repeated = (Sample, usize);
        #[rustfmt::skip]
        let table: [(&str, &[Repeated], Pace); 17] = [
            ("an idle disk",                     &[(idle, 20)],                                         Normal),
            ("an SSD at full speed",             &[(done(50_000, 4, 1), 20)],                           Normal),
            ("a hard disk with one guest",       &[(done(3, 4, 12), 20)],                               Normal),
            ("a hard disk with a long queue",    &[(done(62, 4, 6000), 20)],                            Busy),
            ("a hard disk at 40 MB/s",           &[(done(5, 4096, 3000), 20)],                          Busy),
            ("requests behind the checks",       &[(checked(done(4, 4, 48)), 20)],                      Normal),
            ("only the checks end",              &[(checked(silent), 3)],                               Stalled),
            ("an SSD that deallocates",          &[(trimming, 20)],                                     Busy),
            ("0.1 s a request, under load",      &[(crawling, 3)],                                      Slow),
            ("0.25 s a request, nearly idle",    &[(done(1, 4, 250), 3)],                               Slow),
            ("1 s a request",                    &[(silent, 2), (done(1, 4, 1000), 1), (silent, 1), (done(1, 4, 1000), 1)], Slow),
            ("slow for a second",                &[(crawling, 2)],                                      Normal),
            ("no answer for a second",           &[(silent, 3)],                                        Stalled),
            ("just after a stall of 7 s",        &[(silent, 14), (done(2, 4, 7000), 1), (done(62, 4, 7000), 1)], Busy),
            ("slow, then fast for 4 s",          &[(crawling, 9), (done(9, 4, 1), 8)],                  Slow),
            ("fast, and sampled in a request",   &[(crawling, 9), (done(9, 4, 1), 8), (silent, 1), (done(9, 4, 1), 1)], Normal),
            ("slow, then fast for 5 s",          &[(crawling, 9), (done(9, 4, 1), 10)],                 Normal),
        ];
        for (what, samples, expected) in table {
            let mut meter = Meter::default();
            for (sample, times) in samples {
                (0..*times).for_each(|_| meter.note(*sample));
            }
            assert_eq!(meter.pace(), expected, "{what}");
        }
    }
}
