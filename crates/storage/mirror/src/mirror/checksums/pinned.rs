//! Keeps known damage known after a crash.
//!
//! A crash leaves the checksums of dirty regions in doubt, and a damaged block would get the checksum of its wrong data. So the
//! ranges that the volume's record lists as damaged are *pinned*: their stored checksums are never out of date, and count even in
//! a region that is in doubt.
//!
//! | step of a write to a pinned block | a crash after it leaves |
//! | --- | --- |
//! | 1. The checksum is removed, durably | the old data without a checksum, as for any block that is being written |
//! | 2. The data is written and flushed | the new data without a checksum |
//! | 3. The new checksum is noted, and stored later | the same, or the new data with its checksum |

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use block::{BlockDevice, Ranges};
use parking_lot::Mutex;
use pool_config::VolumeRecord;
use pool_device::error::VolumeError;

use super::format::{BLOCK_BYTES, Sum, leaves_in};
use super::table::{Store, Table};
use crate::chunks::merged;
use crate::layer::Layer;
use crate::mirror::io::whole_blocks;
use crate::mirror::regions::RegionTracker;
use crate::mirror::write_table::Use;
use crate::mirror::{Layout, Mirror};

/// A resync waits for pins for at most this many steps. The keeper records new damage within about a second.
const WAIT_STEPS: u32 = 60;
const WAIT_STEP: Duration = Duration::from_millis(50);

/// The damage that a record has pinned.
pub(super) fn pinned_by(record: &VolumeRecord) -> Ranges {
    let pinned = record.checksums.iter().filter(|it| it.pinned);
    Ranges::from_iter(pinned.flat_map(|it| it.damage()))
}

/// The pinned ranges of a volume. They include all that its durable record may list.
#[derive(Default)]
pub(in crate::mirror) struct Pins {
    /// Every write reads this.
    has_any: AtomicBool,
    /// Sorted, and apart from each other.
    ranges: Mutex<Vec<Range<u64>>>,
}

impl Pins {
    fn change(&self, change: impl FnOnce(&mut Vec<Range<u64>>)) {
        let mut ranges = self.ranges.lock();
        let mut changed = std::mem::take(&mut *ranges);
        change(&mut changed);
        *ranges = merged(changed);
        self.has_any.store(!ranges.is_empty(), SeqCst);
    }

    /// Pins exactly the damage that a record lists.
    pub(super) fn follow(&self, record: &VolumeRecord) {
        let listed = record
            .checksums
            .iter()
            .filter(|it| it.pinned || it.carried_over)
            .flat_map(|it| it.damage());
        self.change(|ranges| *ranges = listed.collect());
    }

    /// The pinned blocks that `bytes` touch.
    fn within(&self, bytes: &Range<u64>) -> Vec<Range<u64>> {
        let ranges = self.ranges.lock();
        let parts = ranges[ranges.partition_point(|it| it.end <= bytes.start)..]
            .iter()
            .take_while(|it| it.start < bytes.end)
            .map(|it| it.start.max(bytes.start)..it.end.min(bytes.end));
        parts
            .filter(|part| !part.is_empty())
            .map(|part| whole_blocks(part.start, part.end - part.start))
            .collect()
    }

    /// Whether some of these bytes are pinned.
    pub(in crate::mirror) fn touch(&self, bytes: &Range<u64>) -> bool {
        self.has_any.load(SeqCst) && !self.within(bytes).is_empty()
    }

    /// Whether the checksum `sum` of the block at `at` counts although its region is in doubt.
    pub(in crate::mirror) fn prove(&self, at: u64, sum: Sum) -> bool {
        sum.is_checksum() && self.touch(&(at..at + BLOCK_BYTES))
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Pins ranges, before they are committed to the record as damaged. Guests may have overwritten them meanwhile.
    ///
    /// # Errors
    /// [`VolumeError`]. The ranges must not be committed then.
    pub async fn pin_damage(&self, ranges: &[Range<u64>]) -> Result<(), VolumeError> {
        if ranges.is_empty() {
            return Ok(());
        }
        let Some(table) = self.checksum_table() else {
            // A closed volume has no table either, but its checksums will count again.
            return self.layout().map(drop);
        };
        for range in ranges {
            // A pin makes the stored checksum binding. Until settling, only a standby's memory may have the right one.
            self.settle_in_doubt(range).await?;
        }
        table.pins.change(|pinned| pinned.extend_from_slice(ranges));
        for range in ranges {
            // This waits for the writes that have not seen the pin.
            drop(self.table.take(range.clone(), Use::Read).await);
        }
        Layer::flush(self).await?;
        for range in ranges {
            table.make_due(range);
            self.store_leaves(&table, leaves_in(range)).await?;
        }
        Ok(())
    }

    /// Waits until the record has pinned the known damage in regions that were just filled. Another server remembers the copied
    /// damage as a write, and would serve it as good data after a failover.
    ///
    /// The wait is limited, because a full configuration must not keep the regions without their second copy.
    pub(in crate::mirror) async fn wait_for_pins(&self, regions: &[u32]) {
        let has_remote = self.layout().is_ok_and(|it| !it.remote.is_empty());
        let Some(table) = self.checksum_table().filter(|_| has_remote) else {
            return;
        };
        for _ in 0..WAIT_STEPS {
            let (record, damaged) = (self.record(), Ranges::from_iter(table.lock().damaged()));
            let (pinned, size) = (pinned_by(&record), record.region_bytes);
            let is_pinned = |region: &u32| {
                let start = u64::from(*region) * size;
                let mut found = damaged.within(&(start..start + size));
                found.all(|it| pinned.covers(&it))
            };
            if regions.iter().all(is_pinned) {
                return;
            }
            self.clock.sleep(WAIT_STEP).await;
        }
        tracing::warn!(
            volume = self.record().name,
            "a copy got damaged blocks that the configuration does not list yet"
        );
    }

    /// Drops the pins that the record does not list. It is called after a commit of the damage has succeeded.
    pub fn release_pins(&self) {
        if let Some(table) = self.checksum_table() {
            table.pins.follow(&self.record());
        }
    }

    /// Removes the checksums of the pinned blocks in a locked and dirty range, durably. After an error they count as before.
    pub(in crate::mirror) async fn prepare_pinned_write(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        bytes: &Range<u64>,
    ) -> Result<(), VolumeError> {
        let mut old = Vec::new();
        for part in table.pins.within(bytes) {
            old.push((part.start, self.sums(table, &part).await?));
        }
        table.remove_pinned_sums(bytes);
        let stored = async {
            self.store_leaves(table, leaves_in(bytes)).await?;
            // A copy that is leaving would get the data, and keep the old checksums.
            self.leavers_gone(layout, tracker).await
        };
        stored.await.inspect_err(|_| {
            for (start, sums) in &old {
                table.replace(*start, sums);
            }
        })
    }
}

impl Table {
    /// Pins the damage of a record in a new table. Damage that a recovery has carried over gets the checksum that no data passes.
    /// The data stays, so an operator can still accept it.
    pub(super) fn adopt_damage(&self, record: &VolumeRecord) {
        self.pins.follow(record);
        if record.checksums.as_ref().is_some_and(|it| it.carried_over) {
            for part in self.pins.within(&(0..record.plex_bytes())) {
                self.fill(&part, Sum::DAMAGED, Store::Soon);
            }
        }
    }

    /// Removes the checksums of the pinned blocks in a range. The next write-back stores that. Returns whether there are any.
    pub(in crate::mirror) fn remove_pinned_sums(&self, bytes: &Range<u64>) -> bool {
        let parts = self.pins.within(bytes);
        for part in &parts {
            let blocks = (part.end - part.start) / BLOCK_BYTES;
            self.replace(part.start, &vec![Sum::MISSING; blocks as usize]);
        }
        !parts.is_empty()
    }
}
