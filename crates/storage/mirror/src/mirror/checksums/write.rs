//! What checksums add to a write: it completes partial blocks, and slows down when too many checksums are not stored yet.

use std::ops::Range;
use std::time::Duration;

use block::join::boxed;
use block::{BlockDevice, Written, aligned_buffer};
use futures_lite::future::{or, zip};
use pool_device::error::VolumeError;

use super::format::{BLOCK_BYTES, Sum};
use super::memory::Pressure;
use super::probes::{self, RangeVerdict, Rule, keeps};
use super::table::{Store, Table};
use super::{Sums, blocks};
use crate::layer::Admission;
use crate::mirror::io::whole_blocks;
use crate::mirror::regions::RegionTracker;
use crate::mirror::write::Change;
use crate::mirror::{Layout, Mirror};

/// A write is delayed for at most this many steps. Between two, it checks whether it was withdrawn.
const DELAY_STEPS: u32 = 10;
const DELAY_STEP: Duration = Duration::from_millis(5);

impl Change {
    /// The checksums of its whole blocks. `None` for zeroes.
    pub(in crate::mirror) fn sums(&self) -> Option<Sums> {
        match self {
            Change::Data(data) | Change::Durable(data) => Some(blocks(data).map(Sum::of).collect()),
            Change::Zeroes { .. } => None,
        }
    }
}

impl Table {
    /// Notes the end of a write, with its [`Change::sums`]. Its blocks have no checksums after a failure, or if it has changed
    /// only a part of a block.
    #[inline]
    pub(in crate::mirror) fn note_write(
        &self,
        range: &Range<u64>,
        sums: Option<Sums>,
        has_failed: bool,
    ) {
        let whole = whole_blocks(range.start, range.end - range.start);
        match sums {
            _ if has_failed => self.fill(&whole, Sum::MISSING, Store::WithRegion),
            _ if whole != *range => self.note_partial_write(&whole),
            Some(sums) => self.set(range.start, &sums, Store::WithRegion),
            None => self.fill(range, Sum::ZEROES, Store::WithRegion),
        }
    }

    /// Whether writes have to call [`Mirror::slow_down`].
    #[inline]
    pub(in crate::mirror) fn is_crowded(&self) -> bool {
        self.pressure() >= Pressure::Delay
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Gives the write-back time to catch up. A write is refused only if that has not helped for long, because no checksum can be
    /// stored.
    pub(in crate::mirror) async fn slow_down(
        &self,
        table: &Table,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        for _ in 0..DELAY_STEPS {
            if !table.is_crowded() {
                return Ok(());
            }
            admission.check()?;
            self.clock.sleep(DELAY_STEP).await;
        }
        if table.pressure() < Pressure::Refuse {
            return Ok(());
        }
        probes::show(self, &(0..0), RangeVerdict::Crowded);
        Err(VolumeError::WritesRefused {
            volume: self.record().name.clone(),
            reason: "too many of its checksums are not stored yet".into(),
        })
    }

    /// Waits until no plex of the layout is leaving. Such a plex still gets data, but its log gets no dirty bits. If it were the
    /// only one left after a crash, it would have new data with old checksums.
    pub(in crate::mirror) async fn leavers_gone(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
    ) -> Result<(), VolumeError> {
        let is_any_leaving = || {
            layout
                .plexes
                .iter()
                .any(|plex| plex.slot.as_ref().is_some_and(|slot| slot.is_leaving()))
        };
        while is_any_leaving() {
            let listener = tracker.changed().listen();
            drop(self.writable()?);
            if is_any_leaving() {
                or(listener, self.clock.pause()).await;
            }
        }
        Ok(())
    }

    /// Writes a range that begins or ends within a block. The caller has locked the whole blocks. Their rest is read and
    /// verified, and written again, so that all copies have the data of the new checksum.
    ///
    /// # Errors
    /// [`VolumeError::Damaged`] if no copy has such a block intact. Nothing is written then.
    pub(in crate::mirror) async fn write_partial_blocks(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        range: Range<u64>,
        change: Change,
    ) -> Result<Written, VolumeError> {
        const BLOCK: usize = BLOCK_BYTES as usize;
        let whole = whole_blocks(range.start, range.end - range.start);
        let head = range.start..range.start.next_multiple_of(BLOCK_BYTES).min(range.end);
        let tail = (range.end / BLOCK_BYTES * BLOCK_BYTES).max(head.end)..range.end;
        for (edge, rest) in [
            (head.clone(), head.end..range.end),
            (tail.clone(), range.start..tail.start),
        ] {
            if !edge.is_empty()
                && self.sums(table, &whole_blocks(edge.start, 1)).await?[0] == Sum::MISSING
            {
                // Nothing says which copy has the rest of the block intact. So each keeps its own, for a verification to compare.
                // The table notes the write all the same, because a stored checksum may have been unreadable only this time.
                let part = |bytes: &Range<u64>| {
                    change.part(bytes.start - range.start, bytes.end - bytes.start)
                };
                let first = self
                    .write_blocks(layout, tracker, Some(table), edge.clone(), part(&edge))
                    .await?;
                let second = boxed(self.write_locked(layout, tracker, rest.clone(), part(&rest)));
                return Ok(first.min(second.await?));
            }
        }
        let read = async |start: u64, is_partial: bool| {
            if !is_partial {
                return Ok(None);
            }
            let block = start..start + BLOCK_BYTES;
            let buf = aligned_buffer(BLOCK);
            let (result, old, _) = match keeps(Rule::VerifiedRest) {
                true => {
                    self.read_verified(layout, tracker, table, &block, buf)
                        .await
                }
                false => self.read_runs(layout, tracker, &block, buf).await,
            };
            result.map(|()| Some(old))
        };
        let last = whole.end - BLOCK_BYTES;
        let is_one_block = last == whole.start;
        let first_read = read(whole.start, whole.start < range.start || is_one_block);
        let (first_block, last_block) = zip(
            first_read,
            read(last, range.end < whole.end && !is_one_block),
        )
        .await;
        let edges = [(whole.start, first_block?), (last, last_block?)];
        let edges = edges
            .into_iter()
            .filter_map(|(start, block)| Some((start, block?)));
        let within = |start: u64, end: u64| {
            (range.start.max(start) - start) as usize..(range.end.min(end) - start) as usize
        };
        let wanted = change.wanted();
        match change {
            Change::Data(data) | Change::Durable(data) => {
                let mut all = aligned_buffer((whole.end - whole.start) as usize);
                for (start, block) in edges {
                    all[(start - whole.start) as usize..][..BLOCK].copy_from_slice(&block);
                }
                all[within(whole.start, whole.end)].copy_from_slice(&data);
                self.write_blocks(
                    layout,
                    tracker,
                    Some(table),
                    whole,
                    Change::of(all.freeze(), wanted),
                )
                .await
            }
            Change::Zeroes { .. } => {
                for (start, mut block) in edges {
                    block[within(start, start + BLOCK_BYTES)].fill(0);
                    let change = Change::Data(block.freeze());
                    self.write_blocks(
                        layout,
                        tracker,
                        Some(table),
                        start..start + BLOCK_BYTES,
                        change,
                    )
                    .await?;
                }
                let inner = range.start.next_multiple_of(BLOCK_BYTES)
                    ..range.end / BLOCK_BYTES * BLOCK_BYTES;
                if inner.is_empty() {
                    return Ok(Written::Cached);
                }
                let zeroes = change.part(0, inner.end - inner.start);
                self.write_blocks(layout, tracker, Some(table), inner, zeroes)
                    .await
            }
        }
    }
}
