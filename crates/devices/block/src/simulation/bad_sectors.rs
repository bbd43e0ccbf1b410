//! Sectors that have gone bad: they return other bytes, or cannot be read until they are written again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::SimWorld;
use crate::SECTOR_BYTES;

const SECTOR: u64 = SECTOR_BYTES as u64;

/// How a sector goes bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// A bit flips, and the disk reports no error.
    Rot,
    /// Each read that touches it fails after this long. A hard disk does nothing else meanwhile.
    Unreadable(Duration),
}

impl Damage {
    /// The error comes at once, as from an SSD.
    pub const PROMPT: Damage = Damage::Unreadable(Duration::ZERO);
    /// The error comes after 7 s, as from a hard disk for RAID.
    pub const LATE: Damage = Damage::Unreadable(Duration::from_secs(7));
    /// The error comes after a minute, as from a desktop disk.
    pub const VERY_LATE: Damage = Damage::Unreadable(Duration::from_secs(60));
    /// The kinds that each test of a damaged block runs with.
    pub const KINDS: [Damage; 3] = [Damage::Rot, Damage::PROMPT, Damage::LATE];
}

/// The unreadable sectors of one disk.
#[derive(Clone, Default)]
pub(super) struct Unreadable {
    /// The time until the error, by the first byte of the sector.
    sectors: BTreeMap<u64, Duration>,
    /// How many reads have met one.
    pub(super) failed_reads: u64,
}

impl Unreadable {
    /// The time until a read of this range fails. `None` if it succeeds.
    pub(super) fn delay(&self, range: &Range<u64>) -> Option<Duration> {
        let mut touched = self.sectors.range(range.start / SECTOR * SECTOR..range.end);
        touched.next().map(|(_, delay)| *delay)
    }

    /// Makes the sectors readable that lie wholly in this range.
    pub(super) fn heal(&mut self, range: &Range<u64>) {
        self.sectors
            .retain(|at, _| *at < range.start || range.end < at + SECTOR);
    }
}

impl SimWorld {
    /// Damages the sector that has this byte. The damage survives a crash, and a write of the sector ends it.
    pub fn damage(&self, disk: usize, offset_bytes: u64, damage: Damage) {
        match damage {
            Damage::Rot => self.rot(disk, offset_bytes, 0),
            Damage::Unreadable(delay) => {
                let sectors = &mut self.inner.lock().disks[disk].unreadable.sectors;
                sectors.insert(offset_bytes / SECTOR * SECTOR, delay);
            }
        }
    }

    /// Whether a read of this range meets an unreadable sector.
    pub fn is_unreadable(&self, disk: usize, range: &Range<u64>) -> bool {
        let inner = self.inner.lock();
        inner.disks[disk].unreadable.delay(range).is_some()
    }

    /// The unreadable sectors of this range can be read again, with the data that they had.
    pub fn make_readable(&self, disk: usize, range: &Range<u64>) {
        self.inner.lock().disks[disk].unreadable.heal(range);
    }

    /// How many reads of a disk have met an unreadable sector.
    pub fn failed_sector_reads(&self, disk: usize) -> u64 {
        self.inner.lock().disks[disk].unreadable.failed_reads
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};

    use super::*;
    use crate::BlockDevice;
    use crate::simulation::Stop;

    #[test]
    fn an_unreadable_sector_fails_late_until_it_is_written() {
        let world = SimWorld::seeded(1);
        world.add(1 << 20, 1);
        world.damage(0, 5000, Damage::LATE);
        let world = world.after(Stop::PowerCut, 1);
        let device = world.device(0);
        let is_read = async |at, length| device.read(at, BytesMut::zeroed(length)).await.0.is_ok();
        world.run(async {
            assert!(is_read(0, 4608).await && is_read(5120, 512).await);
            let began = world.time();
            assert!(!is_read(4096, 4096).await);
            assert_eq!(world.time() - began, Duration::from_secs(7));
            for (length, heals) in [(100, false), (512, true)] {
                let data = Bytes::from(vec![1; length]);
                device.write(4608, data).await.unwrap();
                assert_eq!(is_read(4096, 4096).await, heals);
            }
        });
        assert_eq!(world.failed_sector_reads(0), 2);
    }
}
