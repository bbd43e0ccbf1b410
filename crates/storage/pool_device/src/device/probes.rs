//! What the small reads and writes that the pool sends to each device every second show about that device.

use std::io;
use std::time::Duration;

use block::BlockDevice;

use super::{Device, Opened};
use crate::error::{Outage, VolumeError};

/// A device is unreadable when neither its label nor its counter could be read for this long.
const UNREADABLE_FOR: Duration = Duration::from_secs(3);

/// The probes of one opening of a device.
#[derive(Default)]
pub(super) struct Probes {
    best: Option<Duration>,
    /// How many have ended, and the sum of their times.
    pub(super) done: (u64, Duration),
    /// The same for the reads of the label and the counter.
    pub(super) checks: (u64, Duration),
    /// The first and the last of the reads that have failed in a row.
    failing: Option<(Duration, Duration)>,
}

impl Probes {
    /// Notes that the label and the counter were read together.
    pub(super) fn note_check(&mut self, took: Duration) {
        self.checks = (self.checks.0 + 2, self.checks.1 + took);
    }
}

impl<D: BlockDevice> Device<D> {
    /// Notes how long the durable write of a probe took.
    pub fn note_probe(&self, took: Duration) {
        let opened = self.opened.load();
        let mut probes = opened.probes.lock();
        probes.best = Some(probes.best.map_or(took, |best| best.min(took)));
        probes.done = (probes.done.0 + 1, probes.done.1 + took);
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
}
