//! What the small reads and writes that the pool sends to each device every second show about that device.
//!
//! They are the same on all devices and do not depend on what guests do, so their times can be compared.

use std::io;
use std::time::Duration;

use block::BlockDevice;
use figures::Kind;

use super::{Device, Opened};
use crate::error::{Outage, VolumeError};

/// A probe that takes at least this long is slow.
const SLOW: Duration = Duration::from_millis(500);
/// A device is slow when all its probes were slow for this long, and there were at least [`PROBES`].
const SLOW_FOR: Duration = Duration::from_secs(15);
/// It stops counting as slow after this many fast probes in a row.
const PROBES: u32 = 4;
/// A device is unreadable when neither its label nor its counter could be read for this long.
const UNREADABLE_FOR: Duration = Duration::from_secs(3);

/// What the slowest healthy hard disk does in a second. A device that does more is busy, however long its probes wait.
const OPERATIONS_PER_SECOND: f64 = 50.0;
const BYTES_PER_SECOND: f64 = 25e6;

/// What is wrong with a device that is still in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceTrouble {
    /// Its reads fail, including those of its label.
    Unreadable,
    /// It is far slower than it was, or than another device of the pool.
    Slow {
        /// The least time that a small read or write takes now.
        takes: Duration,
        /// The best time of all data devices.
        best: Duration,
    },
}

/// The probes of one opening of a device.
#[derive(Default)]
pub(super) struct Probes {
    best: Option<Duration>,
    /// The slow probes since the last fast one, until they are judged.
    streak: Option<Streak>,
    /// The fastest probe of the last streak, while the device counts as slow.
    slow: Option<Duration>,
    fast_in_a_row: u32,
    /// The first and the last of the reads that have failed in a row.
    failing: Option<(Duration, Duration)>,
}

struct Streak {
    since: Duration,
    /// [`Device::work`] at that time.
    work: Duration,
    probes: u32,
    fastest: Duration,
}

impl<D: BlockDevice> Device<D> {
    /// Notes how long a probe took.
    pub fn note_probe(&self, took: Duration) {
        let opened = self.opened.load();
        let mut probes = opened.probes.lock();
        probes.best = Some(probes.best.map_or(took, |best| best.min(took)));
        if took < SLOW {
            probes.streak = None;
            return probes.note_fast();
        }
        probes.fast_in_a_row = 0;
        let (now, work) = (self.clock.now(), self.work());
        let streak = probes.streak.get_or_insert(Streak {
            since: now,
            work,
            probes: 0,
            fastest: took,
        });
        streak.probes += 1;
        streak.fastest = streak.fastest.min(took);
        let lasted = now.saturating_sub(streak.since);
        if lasted >= SLOW_FOR && streak.probes >= PROBES {
            let is_busy = work.saturating_sub(streak.work) >= lasted;
            let fastest = streak.fastest;
            probes.slow = (!is_busy).then_some(fastest);
            probes.streak = None;
        }
    }

    /// How long a slow but healthy hard disk would have needed for all that this device has done.
    fn work(&self) -> Duration {
        let figures = self.done.read();
        let (reads, writes) = (figures.of(Kind::Read), figures.of(Kind::Write));
        // Reads from the page cache cost the disk nothing.
        let uncached = reads.latency.count() as f64 / reads.count().max(1) as f64;
        let bytes = reads.bytes as f64 * uncached + writes.bytes as f64;
        let operations = figures.all().latency.count() as f64;
        Duration::from_secs_f64(operations / OPERATIONS_PER_SECOND + bytes / BYTES_PER_SECOND)
    }

    /// Notes whether the label or the counter could be read.
    pub(super) fn note_readable(&self, opened: &Opened<D>, is_readable: bool) {
        let now = self.clock.now();
        let mut probes = opened.probes.lock();
        let first = probes.failing.map_or(now, |(first, _)| first);
        probes.failing = (!is_readable).then_some((first, now));
    }

    /// Whether the device fails the reads of its label and counter. That ends with the first one that succeeds.
    pub fn is_unreadable(&self) -> bool {
        let failing = self.opened.load().probes.lock().failing;
        failing.is_some_and(|(first, last)| last.saturating_sub(first) >= UNREADABLE_FOR)
    }

    /// The error of a read or write. It is an [`Outage`] if the device is unreadable.
    pub(super) fn transfer_failure(
        &self,
        opened: &Opened<D>,
        operation: &'static str,
        source: io::Error,
    ) -> VolumeError {
        self.fail_if_gone(opened, &source);
        match self.is_unreadable() {
            true => self.error(
                operation,
                io::Error::new(source.kind(), Outage(source.to_string())),
            ),
            false => self.error(operation, source),
        }
    }

    /// The time of its fastest probe.
    pub fn best_probe(&self) -> Option<Duration> {
        self.opened.load().probes.lock().best
    }

    /// What is wrong with it. `best` gives the fastest probe of the devices that it is compared with, including itself.
    pub fn trouble(&self, best: impl FnOnce() -> Option<Duration>) -> Option<DeviceTrouble> {
        if !self.is_online() {
            return None;
        }
        if self.is_unreadable() {
            return Some(DeviceTrouble::Unreadable);
        }
        let takes = self.opened.load().probes.lock().slow?;
        let best = best().filter(|best| takes >= *best * 10)?;
        Some(DeviceTrouble::Slow { takes, best })
    }
}

impl Probes {
    fn note_fast(&mut self) {
        self.fast_in_a_row = self.fast_in_a_row.saturating_add(1);
        if self.fast_in_a_row >= PROBES {
            self.slow = None;
        }
    }
}
