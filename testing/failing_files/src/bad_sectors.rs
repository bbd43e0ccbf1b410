//! Sectors that cannot be read until they are written again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

const SECTOR: u64 = 512;

/// The unreadable sectors of one file.
#[derive(Default)]
pub(crate) struct BadSectors {
    /// The time until the error, by the first byte of the sector.
    delays: BTreeMap<u64, Duration>,
    /// How many reads have met one.
    pub(crate) failed_reads: u64,
}

impl BadSectors {
    pub(crate) fn add(&mut self, offset_bytes: u64, delay: Duration) {
        self.delays.insert(offset_bytes / SECTOR * SECTOR, delay);
    }

    pub(crate) fn count(&self) -> usize {
        self.delays.len()
    }

    /// The time until a read of these bytes fails. `None` if it succeeds.
    pub(crate) fn read(&mut self, bytes: &Range<u64>) -> Option<Duration> {
        let mut touched = self.delays.range(bytes.start / SECTOR * SECTOR..bytes.end);
        let delay = *touched.next()?.1;
        self.failed_reads += 1;
        Some(delay)
    }

    /// Makes the sectors readable that lie wholly in these bytes.
    pub(crate) fn heal(&mut self, bytes: &Range<u64>) {
        self.delays
            .retain(|at, _| *at < bytes.start || bytes.end < at + SECTOR);
    }
}
