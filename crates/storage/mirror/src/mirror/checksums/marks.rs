//! Blocks that are marked as damaged, because they are the copy of a damaged block. See [`crate::damage`].

use std::ops::Range;
use std::time::Duration;

use block::join::boxed;
use block::{BlockDevice, aligned_buffer};
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::FindingKind;
use super::format::{BLOCK_BYTES, Sum, leaves_in};
use super::table::{Store, Table};
use crate::chunks::push_range;
use crate::damage::{MarksDamage, damage_error, fill_with_marks, is_mark};
use crate::layer::{Layer, Writer};
use crate::mirror::examine::offsets;
use crate::mirror::regions::RegionTracker;
use crate::mirror::regions::copy::{CHUNK_BYTES, SyncError};
use crate::mirror::write::Change;
use crate::mirror::write_table::Use;
use crate::mirror::{Layout, Mirror};
use crate::translate::Area;

/// How long marks wait for the keeper to detach a failed copy. It refuses if no other copy has all the data.
const DETACH_LIMIT: Duration = Duration::from_secs(10);
/// How often they check meanwhile whether abandoned operations have ended.
const ABANDONED_CHECK: Duration = Duration::from_millis(50);

impl<D: BlockDevice> Mirror<D> {
    /// Whether its writes get checksums now, so that it can mark blocks as damaged.
    pub fn has_active_checksums(&self) -> bool {
        self.layout()
            .is_ok_and(|layout| layout.active_checksums().is_some())
    }

    /// The parts of some sorted ranges that are marks. No copy has the data of those blocks, not even an absent one.
    ///
    /// # Errors
    /// [`VolumeError`], if the checksums cannot be read now.
    pub async fn marks_in(&self, ranges: &[Range<u64>]) -> Result<Vec<Range<u64>>, VolumeError> {
        let (Some(table), mut marks) = (self.checksum_table(), Vec::new()) else {
            return Ok(Vec::new());
        };
        for range in ranges {
            let offsets = range.clone().step_by(BLOCK_BYTES as usize);
            for (at, sum) in offsets.zip(self.sums(&table, range).await?) {
                if sum == Sum::DAMAGED {
                    push_range(&mut marks, at..at + BLOCK_BYTES);
                }
            }
        }
        Ok(marks)
    }

    /// The parts of some damaged ranges that read as the text of a mark after [`Mirror::mark_lost`].
    ///
    /// # Errors
    /// [`VolumeError`], if the checksums or a copy cannot be asked now.
    pub async fn lost_in(&self, ranges: &[Range<u64>]) -> Result<Vec<Range<u64>>, VolumeError> {
        self.visit_lost(ranges, Use::Read).await
    }

    /// Writes the text of a mark over the lost blocks in some damaged ranges, durably. Without checksums, nothing else keeps a
    /// guest from reading the older version that a resync has left in one copy.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn mark_lost(&self, ranges: &[Range<u64>]) -> Result<(), VolumeError> {
        match self.visit_lost(ranges, Use::Write).await?.is_empty() {
            true => Ok(()),
            false => Layer::flush(self).await,
        }
    }

    /// Lists the lost blocks in some ranges. With [`Use::Write`], it marks them under the same lock, so it undoes no write.
    async fn visit_lost(
        &self,
        ranges: &[Range<u64>],
        usage: Use,
    ) -> Result<Vec<Range<u64>>, VolumeError> {
        let mut lost = Vec::new();
        for range in ranges {
            let mut at = range.start;
            while at < range.end.min(self.size_bytes()) {
                let end = (at / CHUNK_BYTES + 1) * CHUNK_BYTES;
                let part = at..end.min(range.end).min(self.size_bytes());
                let layout = self.layout()?.counted();
                let _locked = self.table.take(part.clone(), usage).await;
                let Some((tracker, table)) = layout.tracker.as_ref().zip(layout.active_checksums())
                else {
                    return Ok(lost);
                };
                if tracker.is_retired() {
                    // The volume has changed its size meanwhile, and has a new layout.
                    continue;
                }
                for bytes in boxed(self.lost_blocks(&layout, tracker, table, &part)).await? {
                    if usage == Use::Write {
                        drop(self.writable()?);
                        boxed(self.write_marks(&layout, tracker, table, &bytes)).await?;
                    }
                    push_range(&mut lost, bytes);
                }
                at = part.end;
            }
        }
        Ok(lost)
    }

    /// The damaged blocks in a locked part of a chunk that are marks, or whose copies have no common data. The others keep their
    /// data, which may be almost or entirely right.
    async fn lost_blocks(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        part: &Range<u64>,
    ) -> Result<Vec<Range<u64>>, VolumeError> {
        let sums = self.sums(table, part).await?;
        let evidence = layout.evidence(tracker, Some(table), part.start, &sums);
        let plexes = layout.readable(tracker.regions_of(part).start);
        let examined = self.examine(layout, plexes, part, &evidence).await;
        if examined.is_unanswered() {
            return Err(self.unanswered());
        }
        let mut lost = Vec::new();
        for (at, evidence) in offsets(part).zip(&evidence) {
            let versions = Vec::from_iter(plexes.iter().map(|it| examined.of(it)?.block(at)));
            let (is_damaged, is_unreadable) =
                (examined.verdict(at).is_damaged, versions.contains(&None));
            let is_lost = match evidence.known() == Some(Sum::DAMAGED) {
                true => {
                    is_unreadable
                        || versions.iter().any(|it| *it != versions[0])
                        || versions.iter().flatten().all(|it| is_mark(it))
                }
                false => is_damaged && is_unreadable && versions.iter().any(Option::is_some),
            };
            if is_lost {
                push_range(&mut lost, at..at + BLOCK_BYTES);
            }
        }
        Ok(lost)
    }

    /// Overwrites locked blocks with marks.
    async fn write_marks(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        bytes: &Range<u64>,
    ) -> Result<(), VolumeError> {
        // After a crash, this content tells the block from one that a guest has overwritten since.
        let mut marks = aligned_buffer((bytes.end - bytes.start) as usize);
        fill_with_marks(&mut marks);
        let change = Change::Data(marks.freeze());
        self.write_blocks(layout, tracker, Some(table), bytes.clone(), change)
            .await?;
        table.fill(bytes, Sum::DAMAGED, Store::Soon);
        self.note_damaged(table, std::slice::from_ref(bytes));
        Ok(())
    }

    /// The known damaged blocks in a range that should have the checksum `sum`. It locks nothing, so a write may change that.
    async fn damaged_with(&self, sum: Sum, within: &Range<u64>) -> Result<Vec<u64>, VolumeError> {
        let (damaged, mut found) = (self.checksum_status().map(|it| it.damaged), Vec::new());
        let parts = damaged
            .iter()
            .flatten()
            .map(|it| it.start.max(within.start)..it.end.min(within.end));
        for part in parts.filter(|it| !it.is_empty()) {
            let layout = self.layout()?.counted();
            if let Some((tracker, table)) = layout.tracker.as_ref().zip(layout.active_checksums()) {
                let evidence = layout.evidence(
                    tracker,
                    Some(table),
                    part.start,
                    &self.sums(table, &part).await?,
                );
                let blocks = offsets(&part).zip(evidence);
                found.extend(blocks.filter_map(|(at, it)| (it.known() == Some(sum)).then_some(at)));
            }
        }
        Ok(found)
    }

    /// Repairs the known damaged blocks whose stored checksums `block` passes, at the offsets in `within` that `is_here` allows.
    /// Returns whether there were any.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn heal(
        &self,
        block: &[u8],
        within: Range<u64>,
        is_here: &dyn Fn(u64) -> bool,
    ) -> Result<bool, VolumeError> {
        let (sum, mut has_healed) = (Sum::of(block), false);
        for at in self.damaged_with(sum, &within).await? {
            let (layout, bytes) = (self.writable()?.counted(), at..at + BLOCK_BYTES);
            let _locked = self.table.take(bytes.clone(), Use::Write).await;
            let tracker = layout.tracker.as_ref().filter(|it| !it.is_retired());
            if let Some((tracker, table)) = tracker.zip(layout.active_checksums())
                && layout.evidence(tracker, Some(table), at, &self.sums(table, &bytes).await?)[0]
                    .known()
                    == Some(sum)
                && is_here(at)
            {
                let mut data = aligned_buffer(block.len());
                data.copy_from_slice(block);
                self.write_locked(&layout, tracker, bytes.clone(), Change::Data(data.freeze()))
                    .await?;
                self.flushes(&layout, tracker, layout.all(), 0..0)
                    .for_client()
                    .await?;
                for plex in &layout.plexes {
                    let device = layout.map.translate(
                        Area::Public {
                            plex: plex.position,
                        },
                        at,
                        1,
                    )?[0]
                        .device;
                    self.report_finding(
                        bytes.clone(),
                        FindingKind::Repaired {
                            plex: plex.uuid,
                            device,
                        },
                    );
                }
                has_healed = true;
            }
        }
        Ok(has_healed)
    }

    /// Stores some leaves now. Like a write, it goes on without a copy that fails, once that copy is detached.
    pub(super) async fn store_leaves(
        &self,
        table: &Table,
        leaves: Range<u64>,
    ) -> Result<(), VolumeError> {
        let mut deadline = None;
        loop {
            let Err(error) = self.write_back_within(table, leaves.clone()).await else {
                return Ok(());
            };
            let (failed, is_slow) = match error {
                SyncError::Volume(error) => return Err(error),
                SyncError::Failed(ref failed) => (
                    Vec::from_iter(failed.iter().map(|it| it.0)),
                    self.layout()?.has_abandoned(),
                ),
                SyncError::Abandoned(_) => (Vec::new(), true),
                SyncError::NoCopy(_) => (Vec::new(), false),
            };
            // A slow copy may not be detached at all, because its operations end or because it is the last current one.
            let now = self.clock.now();
            if is_slow && now < *deadline.get_or_insert(now + DETACH_LIMIT) {
                self.clock.sleep(ABANDONED_CHECK).await;
                continue;
            }
            let detached = self.clock.at_most(DETACH_LIMIT, self.detached(&failed));
            if failed.is_empty() || detached.await != Some(true) {
                return Err(VolumeError::NotServed {
                    volume: self.record().name.clone(),
                    reason: error.to_string(),
                });
            }
        }
    }

    /// Waits until these plexes are detached. Returns false if no other plex would be left.
    async fn detached(&self, plexes: &[Uuid]) -> bool {
        loop {
            let changed = {
                let Ok(layout) = self.layout() else {
                    return false;
                };
                let has_other = layout.plexes.iter().any(|it| !plexes.contains(&it.uuid));
                match layout.tracker.as_ref().filter(|_| has_other) {
                    Some(tracker) => tracker.changed().listen(),
                    None => return false,
                }
            };
            if !plexes.iter().any(|plex| self.takes_part(*plex)) {
                return true;
            }
            changed.await;
        }
    }
}

impl<D: BlockDevice> MarksDamage for Mirror<D> {
    async fn mark_damaged(&self, bytes: Range<u64>) -> Result<(), VolumeError> {
        let length_bytes = bytes.end - bytes.start;
        let table = loop {
            let layout = self
                .admit_change(bytes.start, length_bytes, Writer::Patient)
                .await?
                .counted();
            self.bounds(&layout, bytes.start, length_bytes)?;
            let _locked = self.table.take(bytes.clone(), Use::Write).await;
            let tracker = layout.tracker.as_ref();
            if tracker.is_some_and(|it| it.is_retired()) {
                // The volume has changed its size meanwhile, and has a new layout.
                continue;
            }
            let table = layout.checksums.clone().filter(|it| it.is_active());
            let Some((tracker, table)) = tracker.zip(table) else {
                return Err(damage_error(self.record().name.clone(), bytes, false));
            };
            self.write_marks(&layout, tracker, &table, &bytes).await?;
            break table;
        };
        Layer::flush(self).await?;
        self.store_leaves(&table, leaves_in(&bytes)).await
    }
}
