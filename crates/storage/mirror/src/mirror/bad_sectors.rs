//! What a guest's read does about a sector that cannot be read.
//!
//! If another plex has served the read, the range is rewritten, which makes a disk replace the sector. A block that no plex can
//! read is damaged. With checksums, the [verified read](super::checksums) finds that out, because it can also ask stale plexes.

use std::ops::Range;

use block::BlockDevice;
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::checksums::{Finding, FindingKind, is_rejected};
use super::examine::offsets;
use super::io::whole_blocks;
use super::plex_fan_out::OperationKind;
use super::regions::copy::CHUNK_BYTES;
use super::write::{Change, push_copies};
use super::write_table::Use;
use super::{Layout, Mirror};
use crate::chunks::push_range;
use crate::damage::{absent_copies, damage_error};

impl<D: BlockDevice> Layout<D> {
    /// The whole blocks that a range touches. The last block of a volume can be short.
    fn blocks_around(&self, range: &Range<u64>) -> Range<u64> {
        let whole = whole_blocks(range.start, range.end - range.start);
        whole.start..whole.end.min(self.map.size_bytes())
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Fills `buf` block by block from the valid plexes of a volume without checksums, after a read has met a bad sector.
    ///
    /// # Errors
    /// [`VolumeError::Damaged`] for the first blocks that none can read.
    pub(super) async fn read_around_bad_sectors(
        &self,
        layout: &Layout<D>,
        offset_bytes: u64,
        buf: &mut [u8],
    ) -> Result<(), VolumeError> {
        let range = offset_bytes..offset_bytes + buf.len() as u64;
        let whole = layout.blocks_around(&range);
        for chunk in whole.start / CHUNK_BYTES..whole.end.div_ceil(CHUNK_BYTES) {
            let part =
                whole.start.max(chunk * CHUNK_BYTES)..whole.end.min((chunk + 1) * CHUNK_BYTES);
            let readable = layout.readable_in(&part);
            let found = self.read_any(layout, readable, &part).await;
            if let Some(blocks) = found.unreadable.first() {
                let has_other = found.is_unanswered || self.has_new_plex(layout, &part, readable);
                return Err(match has_other {
                    true => self.unanswered(),
                    false => self.unreadable_error(blocks.clone()),
                });
            }
            let wanted = part.start.max(range.start)..part.end.min(range.end);
            let from = |start: u64| (wanted.start - start) as usize..(wanted.end - start) as usize;
            buf[from(range.start)].copy_from_slice(&found.data[from(part.start)]);
        }
        Ok(())
    }

    /// The error for blocks that no valid plex can read. A detached plex may be valid there when it returns.
    pub(super) fn unreadable_error(&self, blocks: Range<u64>) -> VolumeError {
        let record = self.record();
        let may_return = absent_copies(&record).next().is_some();
        damage_error(record.name.clone(), blocks, may_return)
    }

    /// Rewrites a range that a plex could not read, as far as the other plexes have it intact. If the write fails, the plex is
    /// reported. Returns false if that plex is detached or stale now.
    pub(super) async fn rewrite(
        &self,
        plex: Uuid,
        range: &Range<u64>,
        is_bad_sector: bool,
    ) -> bool {
        let Ok(layout) = self.layout().map(|it| it.counted()) else {
            return true;
        };
        let Some(tracker) = &layout.tracker else {
            return true;
        };
        let range = layout.blocks_around(range);
        if range.is_empty() {
            return true;
        }
        let _locked = self.table.take(range.clone(), Use::Write).await;
        if tracker.is_retired() {
            return false;
        }
        let regions = tracker.regions_of(&range);
        let staying = layout.select_slots(|slot| {
            !slot.is_leaving()
                && self.takes_part(slot.uuid)
                && regions.clone().all(|region| slot.is_valid(region))
        });
        let lacking = staying & layout.select(|it| it.uuid == plex);
        let Some(bad) = lacking.first() else {
            return false;
        };
        let having = staying - lacking;
        let found = self.read_any(&layout, having, &range).await;
        let sums = match layout.active_checksums() {
            Some(table) => match self.sums(table, &range).await {
                Ok(sums) => sums,
                Err(_) => return false,
            },
            None => Default::default(),
        };
        let mut intact = Vec::new();
        for (number, at) in offsets(&range).enumerate() {
            let sum = sums.get(number..=number).unwrap_or_default();
            if let Some(block) = found.block(at).filter(|it| !is_rejected(sum, it)) {
                push_range(&mut intact, at..at + block.len() as u64);
            }
        }
        let written = async {
            let mut fan_out = self.fan_out(&layout, tracker, OperationKind::Write, regions);
            fan_out.valid = having | lacking;
            for part in &intact {
                let within = (part.start - range.start) as usize..(part.end - range.start) as usize;
                let change = Change::Data(found.data.slice(within));
                push_copies(&mut fan_out, &layout, having, lacking, part, &change)?;
            }
            fan_out.for_client().await?;
            let mut flushes = self.flushes(&layout, tracker, staying, 0..0);
            flushes.for_client().await
        };
        let is_repaired = !intact.is_empty() && written.await.is_ok() && self.takes_part(plex);
        tracing::warn!(
            volume = %self.uuid, copy = %plex, offset_bytes = range.start,
            length_bytes = range.end - range.start, repaired = is_repaired,
            "a read failed and was served from another copy"
        );
        // Nothing was judged, so the event names all that the disk could not return. It may have more than the bad blocks.
        for part in intact.iter().filter(|_| is_repaired && is_bad_sector) {
            if let Some(device) = layout.device_at(bad, part.start) {
                self.reports.add_finding(Finding {
                    volume: self.uuid,
                    range: part.clone(),
                    kind: FindingKind::Repaired { plex, device },
                });
            }
        }
        true
    }
}
