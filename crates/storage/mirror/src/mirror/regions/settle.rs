//! Settling makes all plexes equal where a crash, or a write that failed on all of them, may have left them different.
//!
//! It locks a chunk, reads it from each plex, and writes and flushes the blocks that differ. Only then is the chunk read for a
//! client. So any data that is returned is on every plex that could serve it later. An unsettled chunk stays in the log, and
//! settling starts over after a crash. A write needs no settled chunk, because it makes the plexes equal in its range.
//!
//! A guest's read first compares only its own blocks. It needs the rest of the chunk only if they differ.
//!
//! The [judge](crate::mirror::judge) chooses each block, and the chunk gets the checksums of what all plexes have then. Blocks
//! that differed, or were accepted against their checksums, are reported. A single plex is not read if all its checksums are
//! known. A disk that has lost many writes does not win by its old checksums: see `checksums/lost_writes.rs`.
//!
//! A block that no plex can read stays unsettled, unless its checksum is known. The plexes may differ there when it is readable
//! again. Only a resync that needs the block gives it up.

use std::convert::identity;
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use futures_util::{StreamExt, stream};
use job_engine::{InFlight, run_pieces};
use pool_device::error::VolumeError;

use super::RegionTracker;
use super::copy::{BLOCK_BYTES, CHUNK_BYTES, Pace, SyncError, Synced};
use crate::chunks::push_range;
use crate::mirror::checksums::{Damage, Sum, Sums, Table};
use crate::mirror::examine::{Examined, offsets};
use crate::mirror::io::whole_blocks;
use crate::mirror::judge::{BlockVerdict, Evidence, VersionProof};
use crate::mirror::plex_fan_out::OperationKind;
use crate::mirror::write::push_copies;
use crate::mirror::write_table::Use;
use crate::mirror::{Layout, Mirror, Plexes};

/// How many chunks of a region are settled at the same time. They share their flushes.
const TOGETHER: usize = 4;
/// The most scattered writes of a chunk at a time. A hard disk must finish them well within the limit for a hang.
const WRITES_TOGETHER: usize = 8;

/// How long a clean stop reads the chunks of which this server remembers only a part.
const READING_AT_STOP: Duration = Duration::from_secs(2);

/// Whether settling may read data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reads {
    AsNeeded,
    /// As needed, but a chunk with disputed blocks is only counted, and stays unsettled.
    UnlessDisputed,
    /// From several plexes, for a part of a chunk. Its blocks only become [equal](RegionTracker::is_equal), if they are.
    IfEqual,
    /// Only from a single plex, and only if some checksum of the chunk is known.
    IfRemembered,
    /// A chunk that needs a read stays unsettled.
    None,
}

impl Reads {
    fn are_unlimited(self) -> bool {
        matches!(
            self,
            Reads::AsNeeded | Reads::UnlessDisputed | Reads::IfEqual
        )
    }
}

/// The first bytes of the chunks of some ranges.
fn chunks_in(ranges: Vec<Range<u64>>) -> impl Iterator<Item = u64> {
    let ranges = ranges.into_iter();
    ranges.flat_map(|it| it.step_by(CHUNK_BYTES as usize))
}

impl<D: BlockDevice> Layout<D> {
    /// The readable plexes of a region, and those that a log may call valid already.
    fn to_settle(&self, region: u32) -> Plexes {
        self.select_slots(|it| !it.is_leaving() && it.maybe_valid.get(region))
            | self.readable(region)
    }
}

/// The checksum that a block has after settling.
fn settled_sum(evidence: &Evidence, examined: &Examined, at: u64) -> Sum {
    match examined.winner(at) {
        Some(_) if examined.verdict(at).is_damaged => Sum::DAMAGED,
        Some(block) => match (examined.verdict(at).winner, &evidence.binding[..]) {
            (Some((_, VersionProof::Checksum)), [(proven, _)]) => *proven,
            _ => Sum::of(block),
        },
        None => evidence.known().unwrap_or(Sum::MISSING),
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Settles the chunks of a range, for a read. It fails if no plex can read a block of the range.
    pub async fn settle(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        range: Range<u64>,
    ) -> Result<(), VolumeError> {
        let mut at = range.start / CHUNK_BYTES * CHUNK_BYTES;
        while at < range.end {
            let end = (at + CHUNK_BYTES).min(layout.map.size_bytes());
            let part = at.max(range.start)..end.min(range.end);
            let blocks = whole_blocks(part.start, part.end - part.start);
            if blocks != (at..end) && blocks.end <= end && tracker.is_settling_in(&part) {
                boxed(self.settle_chunk(layout, tracker, blocks, Reads::IfEqual)).await?;
            }
            let is_unanswered = !tracker.is_equal(&part)
                && self
                    .settle_chunk(layout, tracker, at..end, Reads::AsNeeded)
                    .await?;
            if let Some(blocks) = tracker.unread_in(&part).pop()
                && !tracker.is_retired()
            {
                return Err(match is_unanswered {
                    true => self.unanswered(),
                    false => self.unreadable_error(blocks),
                });
            }
            at = end;
        }
        Ok(())
    }

    /// Settles the unsettled chunks of a region.
    ///
    /// # Errors
    /// [`SyncError`].
    pub async fn settle_region<P: Pace>(&self, region: u32, pace: &P) -> Result<Synced, SyncError> {
        let tracker = &self.tracked()?.tracker().clone();
        let bytes = tracker.bytes_of(region, u64::MAX);
        let settle = |start: u64| async move {
            if !self.settle_at(start, Reads::None).await?
                && !boxed(self.settle_for_job(start, pace)).await?
            {
                return Ok::<_, SyncError>(false);
            }
            pace.done(region, 0);
            Ok(true)
        };
        let starts = stream::iter(chunks_in(tracker.unsettled_in(&bytes)));
        let is_complete =
            run_pieces(InFlight::AnyOrder(TOGETHER), starts.map(settle), identity).await?;
        Ok(Synced {
            stopped: !is_complete,
            unreadable: tracker.unread_in(&bytes),
            ..Synced::default()
        })
    }

    /// Settles a chunk that has to be read. If it is disputed, the disputed blocks of the whole volume are counted first.
    /// Returns false if the job was stopped.
    async fn settle_for_job<P: Pace>(&self, start: u64, pace: &P) -> Result<bool, SyncError> {
        let table = self.checksum_table();
        if let Some(table) = table.filter(|it| !it.disputes.are_counted.load(SeqCst)) {
            let disputes = &table.disputes;
            let count = |start: u64| async move {
                match disputes.has_counted(start) {
                    true => Ok(true),
                    false => self.settle_paced(start, Reads::UnlessDisputed, pace).await,
                }
            };
            if !count(start).await? {
                return Ok(false);
            }
            if !disputes.has_counted(start) {
                return Ok(true);
            }
            let _turn = disputes.turn.lock().await;
            let chunks = stream::iter(chunks_in(self.ranges_in_doubt())).map(count);
            if !run_pieces(InFlight::AnyOrder(TOGETHER), chunks, identity).await? {
                return Ok(false);
            }
            disputes.are_counted.store(true, SeqCst);
        }
        self.settle_paced(start, Reads::AsNeeded, pace).await
    }

    /// [`Mirror::settle_at`] at the pace of a job. Returns false if the job was stopped.
    async fn settle_paced<P: Pace>(
        &self,
        start: u64,
        reads: Reads,
        pace: &P,
    ) -> Result<bool, SyncError> {
        // No layout is held during this wait, because a change of the layout may wait for its end.
        let Some(_permit) = pace.permit(CHUNK_BYTES).await else {
            return Ok(false);
        };
        self.settle_at(start, reads).await.map(|_| true)
    }

    /// Settles the chunks of a range whose checksums are in doubt.
    pub(in crate::mirror) async fn settle_in_doubt(
        &self,
        range: &Range<u64>,
    ) -> Result<(), VolumeError> {
        for start in
            (range.start / CHUNK_BYTES * CHUNK_BYTES..range.end).step_by(CHUNK_BYTES as usize)
        {
            // Another round follows only if the volume has changed its size meanwhile.
            loop {
                let layout = self.layout()?.counted();
                let Some(tracker) = layout
                    .tracker
                    .as_ref()
                    .filter(|it| it.is_in_doubt(&(start..start + 1)))
                else {
                    break;
                };
                let chunk = start..layout.map.size_bytes().min(start + CHUNK_BYTES);
                boxed(self.settle_chunk(&layout, tracker, chunk, Reads::AsNeeded)).await?;
            }
        }
        Ok(())
    }

    /// Uses the checksums from this server's time as a standby that the takeover has left. The next process would not know them.
    pub(super) async fn settle_from_memory(&self) -> Result<(), SyncError> {
        let (Ok(tracked), until) = (self.tracked(), self.clock.now() + READING_AT_STOP) else {
            return Ok(());
        };
        let is_alone = |start: &u64| {
            let region = tracked.tracker().regions_of(&(*start..start + 1)).start;
            tracked.layout().to_settle(region).len() == 1
        };
        let starts = Vec::from_iter(chunks_in(self.ranges_in_doubt()).filter(is_alone));
        drop(tracked);
        let pieces = stream::iter(starts).map(|start| self.settle_at(start, Reads::IfRemembered));
        let goes_on = |settled: Result<bool, SyncError>| settled.map(|_| self.clock.now() < until);
        run_pieces(InFlight::AnyOrder(TOGETHER), pieces, goes_on)
            .await
            .map(drop)
    }

    /// Settles the chunk that begins at `start`, in the present layout. Returns whether it is settled.
    async fn settle_at(&self, start: u64, reads: Reads) -> Result<bool, SyncError> {
        let tracked = self.tracked()?;
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let chunk = start..layout.map.size_bytes().min(start + CHUNK_BYTES);
        if !chunk.is_empty() && (reads.are_unlimited() || layout.is_lent()) {
            boxed(self.settle_chunk(layout, tracker, chunk.clone(), reads)).await?;
        }
        Ok(tracker.is_settled(&chunk))
    }

    /// Settles one chunk, if it is unsettled. Like any write, this waits for the keeper if a plex fails. So the keeper must run
    /// it concurrently with its other work. Returns whether a plex has not answered.
    async fn settle_chunk(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        chunk: Range<u64>,
        reads: Reads,
    ) -> Result<bool, VolumeError> {
        let locked = self.table.take(chunk.clone(), Use::Write).await;
        let regions = tracker.regions_of(&chunk);
        let (plexes, table) = (layout.to_settle(regions.start), layout.active_checksums());
        let is_mirrored = plexes.len() > 1;
        if tracker.is_retired()
            || tracker.is_settled(&chunk)
            || is_mirrored && !reads.are_unlimited()
            || reads == Reads::IfEqual && (!is_mirrored || tracker.is_equal(&chunk))
        {
            return Ok(false);
        }
        let old = match table {
            Some(table) => self.sums(table, &chunk).await?,
            None if is_mirrored => Sums::from_elem(Sum::MISSING, offsets(&chunk).count()),
            None => {
                tracker.note_settled(&chunk, Vec::new());
                return Ok(false);
            }
        };
        let evidence = layout.evidence(tracker, table, chunk.start, &old);
        let known: Option<Vec<Sum>> = evidence.iter().map(Evidence::known).collect();
        let mut saved = Vec::new();
        let (new, examined) = match known.filter(|_| !is_mirrored) {
            Some(known) => (known, None),
            None if reads == Reads::None => return Ok(false),
            None if reads == Reads::IfRemembered
                && evidence.iter().all(|it| it.binding.is_empty()) =>
            {
                return Ok(false);
            }
            None if self
                .is_settled_hole(layout, plexes, &chunk, &evidence)
                .await =>
            {
                (vec![Sum::ZEROES; old.len()], None)
            }
            None => {
                let mut examined = self.examine(layout, plexes, &chunk, &evidence).await;
                let is_equal = |it: &BlockVerdict| it.agree == plexes && !it.is_damaged;
                if reads == Reads::IfEqual && !examined.verdicts.iter().all(is_equal) {
                    return Ok(false);
                }
                if let Some(table) = table
                    && self.count_disputed(layout, table, &examined, &evidence)
                {
                    if reads == Reads::UnlessDisputed {
                        return Ok(false);
                    }
                    let deciding = self.decide_disputed(layout, table, &mut examined, &evidence);
                    saved = boxed(deciding).await;
                }
                if table.is_some_and(|it| !it.is_active()) {
                    // The checksums were turned off, so the data may be newer than they are.
                    drop(locked);
                    return boxed(self.settle_chunk(layout, tracker, chunk, reads)).await;
                }
                if examined.lacks_answer() {
                    return Err(self.unanswered());
                }
                self.write_differences(layout, tracker, plexes, &examined)
                    .await?;
                let blocks = offsets(&chunk).zip(&evidence).filter(|_| table.is_some());
                (
                    blocks
                        .map(|(at, it)| settled_sum(it, &examined, at))
                        .collect(),
                    Some(examined),
                )
            }
        };
        let (mut unread, mut differing, mut damage) = (Vec::new(), Vec::new(), Damage::default());
        let verdicts = examined.iter().flat_map(|it| &it.verdicts);
        for ((at, evidence), verdict) in offsets(&chunk).zip(&evidence).zip(verdicts) {
            let block = at..chunk.end.min(at + BLOCK_BYTES);
            damage.add(block.clone(), *verdict);
            match verdict.winner {
                None if is_mirrored && evidence.known().is_none() => push_range(&mut unread, block),
                Some(_) if !verdict.differ.is_empty() && evidence.stored != Sum::UNUSED => {
                    push_range(&mut differing, block)
                }
                _ => {}
            }
        }
        let names = Vec::from_iter(plexes.iter().map(|index| layout.plexes[index].uuid));
        // A pinned checksum must not become durable before its data.
        let is_pinned = table.is_some_and(|it| it.pins.touch(&chunk));
        if (is_mirrored || is_pinned || !differing.is_empty()) && tracker.must_flush(&chunk, &names)
        {
            self.flushes(layout, tracker, plexes, regions)
                .for_client()
                .await?;
            tracker.note_flushed(&names);
        }
        let mut accepted = Vec::new();
        if let Some(table) = table {
            if tracker.is_in_doubt(&chunk) {
                // Those that stay the same are set too, because another copy may have another version of their leaf.
                table.settle(chunk.start, &old, &new);
                let versions = |at| {
                    examined
                        .as_ref()
                        .map_or(plexes, |it| it.verdict(at).agree | it.verdict(at).differ)
                        .len()
                };
                accepted = note_unproven(table, &chunk, &evidence, &new, &versions);
            } else {
                self.fill_missing(table, chunk.start, &old, |number| new[number]);
            }
            self.report_damage(layout, table, &damage, |_| true);
        }
        self.reports
            .add_unverified(self.uuid, &accepted, &differing, saved);
        if reads == Reads::IfEqual {
            table.inspect(|it| it.doubt.note_write(&chunk));
            tracker.note_equal(chunk);
        } else {
            tracker.note_settled(&chunk, unread);
        }
        Ok(examined.is_some_and(|it| it.is_unanswered()))
    }

    /// Whether a chunk is a hole in all plexes, and no checksum contradicts that.
    async fn is_settled_hole(
        &self,
        layout: &Layout<D>,
        plexes: Plexes,
        chunk: &Range<u64>,
        evidence: &[Evidence],
    ) -> bool {
        !plexes.is_empty()
            && evidence
                .iter()
                .all(|it| it.known().unwrap_or(it.stored).allows_hole())
            && self.is_hole(layout, plexes, chunk).await
    }

    /// Writes the winners to the plexes that have another version or could not read theirs. Damaged blocks have no winner, and
    /// are left alone: a plex that could not read them may have them intact.
    async fn write_differences(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        plexes: Plexes,
        examined: &Examined,
    ) -> Result<(), VolumeError> {
        let runs = examined
            .runs()
            .filter(|(_, verdict)| verdict.agree != plexes);
        let runs = Vec::from_iter(
            runs.filter_map(|(run, it)| Some((run, it.agree, examined.of(it.winner?.0)?))),
        );
        for runs in runs.chunks(WRITES_TOGETHER) {
            // Another attempt finds the plexes equal, and must still flush them.
            tracker.unsettle(&examined.range);
            let mut fan_out = self.fan_out(
                layout,
                tracker,
                OperationKind::Write,
                tracker.regions_of(&examined.range),
            );
            fan_out.valid = plexes;
            for (run, having, found) in runs {
                let mut changes = Vec::new();
                found.push_changes(run.clone(), &mut changes);
                for (part, change) in changes {
                    push_copies(&mut fan_out, layout, *having, plexes, &part, &change)?;
                }
            }
            fan_out.for_client().await?;
        }
        Ok(())
    }
}

/// Looks at the blocks whose `new` checksums nothing proves. It notes them as provisional if fewer than two `versions` were
/// compared, and returns those that were accepted against their stored checksums.
fn note_unproven(
    table: &Table,
    chunk: &Range<u64>,
    evidence: &[Evidence],
    new: &[Sum],
    versions: &dyn Fn(u64) -> usize,
) -> Vec<Range<u64>> {
    let (mut accepted, mut provisional) = (Vec::new(), Vec::new());
    for ((at, evidence), &new) in offsets(chunk).zip(evidence).zip(new) {
        let old = evidence.stored;
        if old.is_checksum()
            && new.is_checksum()
            && old != new
            && evidence.binding.iter().all(|(sum, _)| *sum != new)
        {
            push_range(&mut accepted, at..at + BLOCK_BYTES);
        }
        if evidence.binding.is_empty()
            && versions(at) < 2
            && old != Sum::DAMAGED
            && (old != Sum::UNUSED || new == Sum::MISSING)
        {
            provisional.push((at, old, new));
        }
    }
    table.doubt.note_provisional(provisional.into_iter());
    accepted
}
