//! Before a resync overwrites a plex that a crash has taken away, its blocks are compared with those that were settled without
//! it.
//!
//! The [judge](crate::mirror::judge) gets the same versions and the same old checksum as if both plexes had been there at the
//! opening. If it prefers the returned plex, that one wins under these conditions:
//!
//! - The volume has no cached writes. A guest may have flushed one since, which only the survivor has.
//! - Nobody has read or written the block since the opening.
//! - Few blocks of the pool are like that. A disk that has lost acknowledged writes passes the old checksums too, and loses many.
//!
//! The version that loses is saved first, unless that would take it out of its encryption. All differences are reported.

use std::ops::Range;

use block::join::boxed;
use block::{BlockDevice, Ranges, aligned_buffer};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use job_engine::{InFlight, run_pieces};

use super::format::{BLOCK_BYTES, Sum};
use super::table::Table;
use crate::chunks::push_range;
use crate::mirror::examine::offsets;
use crate::mirror::judge::{Evidence, VersionProof};
use crate::mirror::regions::copy::{CHUNK_BYTES, Pace, SyncError};
use crate::mirror::write::Change;
use crate::mirror::write_table::Use;
use crate::mirror::{Mirror, Plexes};
use crate::reports::FEW_BLOCKS;

/// How many chunks are compared at the same time.
const TOGETHER: usize = 4;

/// A block that a returned plex has in a better version.
struct Better {
    at: u64,
    data: Bytes,
    /// The version that it replaces.
    displaced: Bytes,
}

#[derive(Default)]
struct Differences {
    all: Vec<Range<u64>>,
    better: Vec<Better>,
}

fn copy_of(block: &[u8]) -> Bytes {
    let mut copy = aligned_buffer(block.len());
    copy.copy_from_slice(block);
    copy.freeze()
}

impl<D: BlockDevice> Mirror<D> {
    /// The provisional parts of a range that an attached plex with stale regions may know better.
    fn to_review(&self, table: &Table, bytes: &Range<u64>) -> Result<Ranges, SyncError> {
        let mut ranges = Ranges::default();
        for plex in self
            .layout()?
            .plexes
            .iter()
            .filter(|it| self.stale_count(it.uuid) > 0)
        {
            ranges.extend(table.doubt.to_compare(plex.uuid, bytes).iter());
        }
        Ok(ranges)
    }

    /// Reviews the whole volume, if a settled region that is to be filled has provisional checksums. Returns false if it was
    /// stopped.
    pub(in crate::mirror) async fn review<P: Pace>(
        &self,
        region: u32,
        pace: &P,
    ) -> Result<bool, SyncError> {
        let bytes = self.tracked()?.tracker().bytes_of(region, u64::MAX);
        let Some(table) = &self.checksum_table() else {
            return Ok(true);
        };
        let _turn = table.doubt.turn.lock().await;
        if self.to_review(table, &bytes)?.is_empty() {
            return Ok(true);
        }
        for region in self.in_doubt().iter() {
            if self.settle_region(region, pace).await?.stopped {
                return Ok(false);
            }
        }
        let attachments = || {
            self.layout()
                .map(|it| Vec::from_iter(it.plexes.iter().map(|it| (it.uuid, it.attachment))))
        };
        let attached = attachments()?;
        let ranges = self.to_review(table, &(0..self.size_bytes()))?;
        let mut chunks = Vec::from_iter(
            ranges
                .iter()
                .flat_map(|it| it.start / CHUNK_BYTES..it.end.div_ceil(CHUNK_BYTES)),
        );
        chunks.dedup();
        let pieces = stream::iter(chunks).map(|chunk| async move {
            let _permit = pace.permit(CHUNK_BYTES).await?;
            Some(boxed(self.review_chunk(table, chunk * CHUNK_BYTES)).await)
        });
        let mut found = Differences::default();
        let add = |next: Option<Result<Differences, SyncError>>| {
            let Some(next) = next.transpose()? else {
                return Ok(false);
            };
            found.all.extend(next.all);
            found.better.extend(next.better);
            found.better.truncate(FEW_BLOCKS + 1);
            Ok::<_, SyncError>(true)
        };
        // A plex that has left meanwhile was not compared everywhere.
        if !run_pieces(InFlight::InOrder(TOGETHER), pieces, add).await?
            || attachments()? != attached
        {
            return Ok(false);
        }
        if !self.reports.are_still_few(found.better.len()) {
            found.better.clear();
        }
        let mut saved = Vec::new();
        let restored = boxed(self.restore_all(table, found.better, &mut saved)).await;
        self.reports
            .add_unverified(self.uuid, &[], &found.all, saved);
        restored?;
        table.doubt.confirm(&ranges);
        Ok(true)
    }

    /// Compares one chunk. A block that only a returned plex can read is taken from it at once.
    async fn review_chunk(&self, table: &Table, start: u64) -> Result<Differences, SyncError> {
        let (tracked, mut found) = (self.tracked()?, Differences::default());
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let chunk = start..layout.map.size_bytes().clamp(start, start + CHUNK_BYTES);
        let locked = self.table.take(chunk.clone(), Use::Read).await;
        let region = tracker.regions_of(&chunk).start;
        let to_compare = |plex: usize| table.doubt.to_compare(layout.plexes[plex].uuid, &chunk);
        let stale = layout.all() - layout.valid(region);
        let returned = Plexes::from_iter(stale.iter().filter(|it| !to_compare(*it).is_empty()));
        // Any other valid plex was filled from this one, and has no vote of its own.
        let Some((survivor, first)) = layout.readable(region).first().zip(returned.first()) else {
            return Ok(found);
        };
        let plexes = returned | Plexes::only(survivor);
        if self.is_hole(layout, plexes, &chunk).await
            || returned.len() == 1
                && self
                    .has_equal_digests(layout, [survivor, first], &chunk)
                    .await
        {
            return Ok(found);
        }
        let sums = self.sums(table, &chunk).await?;
        let old = offsets(&chunk)
            .zip(&sums)
            .map(|(at, sum)| table.doubt.old_sum(at).unwrap_or(*sum));
        let evidence = Vec::from_iter(old.map(Evidence::in_doubt));
        let examined = self.examine(layout, plexes, &chunk, &evidence).await;
        if examined.is_unanswered() {
            return Err(self.unanswered().into());
        }
        let mut unreadable = Vec::new();
        for at in to_compare(first).iter().flat_map(|it| offsets(&it)) {
            let (verdict, sum) = (
                examined.verdict(at),
                sums[((at - start) / BLOCK_BYTES) as usize],
            );
            if !verdict.differ.is_empty() {
                push_range(&mut found.all, at..at + BLOCK_BYTES);
            }
            let has_lost = !verdict.agree.has(survivor)
                && verdict
                    .winner
                    .is_some_and(|(_, proof)| proof != VersionProof::First);
            // The resync itself repairs a block from a version that passes the present checksum.
            let Some(data) = examined
                .winner(at)
                .filter(|it| has_lost && !sum.passes(it))
                .map(copy_of)
            else {
                continue;
            };
            match examined.of(survivor).and_then(|it| it.block(at)) {
                Some(displaced) => found.better.push(Better {
                    at,
                    data,
                    displaced: copy_of(displaced),
                }),
                None if sum == Sum::MISSING => unreadable.push((at, data)),
                None => {}
            }
        }
        drop((locked, tracked));
        for (at, data) in unreadable {
            if self.restore(table, at, data).await? {
                found.all.push(at..at + BLOCK_BYTES);
            }
        }
        Ok(found)
    }

    /// Adds the files with the displaced versions to `saved`.
    async fn restore_all(
        &self,
        table: &Table,
        blocks: Vec<Better>,
        saved: &mut Vec<String>,
    ) -> Result<(), SyncError> {
        for Better {
            at,
            data,
            displaced,
        } in blocks
        {
            if !table.doubt.is_unseen(&(at..at + BLOCK_BYTES)) {
                continue;
            }
            match self.reports.save_displaced(self.uuid, at, displaced).await {
                Ok(file) => {
                    if self.restore(table, at, data).await? {
                        saved.extend(file);
                    }
                }
                Err(error) => {
                    tracing::warn!(volume = self.record().name, at, %error, "a block is kept, because it cannot be saved")
                }
            }
        }
        Ok(())
    }

    /// Writes a block durably, unless somebody has seen it. Returns whether it has.
    async fn restore(&self, table: &Table, at: u64, data: Bytes) -> Result<bool, SyncError> {
        let (tracked, block) = (self.tracked()?, at..at + BLOCK_BYTES);
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let _locked = self.table.take(block.clone(), Use::Write).await;
        if tracker.is_retired() || !table.is_active() || !table.doubt.is_unseen(&block) {
            return Ok(false);
        }
        boxed(self.write_locked(layout, tracker, block, Change::Data(data))).await?;
        self.flushes(layout, tracker, layout.all(), 0..0)
            .for_client()
            .await?;
        Ok(true)
    }
}
