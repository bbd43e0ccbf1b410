//! Settling makes all plexes equal where a crash, or a write that failed on all of them, may have left them different.
//!
//! It locks a chunk, reads it from each plex, and writes and flushes the blocks that differ. Only then is the chunk read for a
//! client. So any data that is returned is on every plex that could serve it later. An unsettled chunk stays in the log, and
//! settling starts over after a crash. A write needs no settled chunk, because it makes the plexes equal in its range.
//!
//! A block that no plex can read stays unsettled, and so does its region. The plexes may differ there when it is readable again.
//!
//! A block comes from a plex that passes its checksum, or else from the first readable plex. The chunk then gets the checksums of
//! what all plexes have. Blocks that differed, or were accepted against their checksums, are reported.

use std::convert::identity;
use std::ops::Range;

use block::join::{boxed, join_all};
use block::{BlockDevice, aligned_buffer};
use bytes::Bytes;
use futures_lite::future::zip;
use futures_util::{StreamExt, stream};
use job_engine::{InFlight, run_pieces};
use pool_device::error::VolumeError;

use super::RegionTracker;
use super::copy::{BLOCK_BYTES, CHUNK_BYTES, Pace, SyncError, Synced};
use super::found::Found;
use crate::chunks::push_range;
use crate::damage::is_mark;
use crate::mirror::checksums::{Sum, Sums, Table};
use crate::mirror::plex_fan_out::OperationKind;
use crate::mirror::write::push_copies;
use crate::mirror::write_table::Use;
use crate::mirror::{Layout, Mirror};

/// How many chunks of a region are settled at the same time. They share their flushes.
const TOGETHER: usize = 4;
/// The most scattered writes of a chunk at a time. A hard disk must finish them well within the limit for a hang.
const WRITES_TOGETHER: usize = 8;

/// What the readable plexes have of a chunk.
struct Copies {
    /// The content that all plexes are to have.
    found: Found,
    /// Each plex, with its content if it could read all of it. The first one is the source of `found`.
    each: Vec<(usize, Option<Bytes>)>,
}

impl Copies {
    /// The plexes that have the block at this offset as it was found, and those that have another one.
    fn compare(&self, at: u64) -> (u8, u8) {
        let (mut same, mut other) = (0, 0);
        for (index, data) in &self.each {
            if let Some((data, block)) = data.as_ref().zip(self.found.block(at)) {
                match data[(at - self.found.range.start) as usize..].starts_with(block) {
                    true => same |= 1 << index,
                    false => other |= 1 << index,
                }
            }
        }
        (same, other)
    }
}

fn offsets(range: &Range<u64>) -> impl Iterator<Item = u64> + use<> {
    range.clone().step_by(BLOCK_BYTES as usize)
}

impl<D: BlockDevice> Layout<D> {
    /// The readable plexes of a region, and those that a log may call valid already, as a bit mask.
    fn to_settle(&self, region: u32) -> u8 {
        let mut filled = 0;
        for (index, plex) in self.plexes.iter().enumerate() {
            let slot = plex.slot.as_ref().filter(|it| !it.is_leaving());
            filled |= u8::from(slot.is_some_and(|it| it.maybe_valid.get(region))) << index;
        }
        filled | self.readable(region)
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
            let is_unanswered = self.settle_chunk(layout, tracker, at..end).await?;
            let part = at.max(range.start)..end.min(range.end);
            if !tracker.is_retired() && !tracker.unread_in(&part).is_empty() {
                return Err(match is_unanswered {
                    true => self.unanswered(),
                    false => VolumeError::Device {
                        device: format!("of volume {}", self.record().name),
                        operation: "read",
                        source: std::io::Error::other("no copy can be read there"),
                    },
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
            // No layout is held during this wait, because a change of the layout may wait for its end.
            let Some(_permit) = pace.permit(CHUNK_BYTES).await else {
                return Ok::<_, SyncError>(false);
            };
            let tracked = self.tracked()?;
            let chunk = start..tracked.layout().map.size_bytes().min(start + CHUNK_BYTES);
            if !chunk.is_empty() {
                self.settle_chunk(tracked.layout(), tracked.tracker(), chunk)
                    .await?;
            }
            pace.done(region, 0);
            Ok(true)
        };
        let ranges = tracker.unsettled_in(&bytes).into_iter();
        let starts = stream::iter(ranges.flat_map(|it| it.step_by(CHUNK_BYTES as usize)));
        let is_complete =
            run_pieces(InFlight::AnyOrder(TOGETHER), starts.map(settle), identity).await?;
        Ok(Synced {
            stopped: !is_complete,
            unreadable: tracker.unread_in(&bytes),
            ..Synced::default()
        })
    }

    /// Settles one chunk, if it is unsettled. Like any write, this waits for the keeper if a plex fails. So the keeper must run
    /// it concurrently with its other work. Returns whether a plex has not answered.
    async fn settle_chunk(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        chunk: Range<u64>,
    ) -> Result<bool, VolumeError> {
        let _locked = self.table.take(chunk.clone(), Use::Write).await;
        if tracker.is_retired() || tracker.is_settled(&chunk) {
            return Ok(false);
        }
        let regions = tracker.regions_of(&chunk);
        let readable = layout.to_settle(regions.start);
        let plexes =
            Vec::from_iter((0..layout.plexes.len()).filter(|index| readable >> index & 1 == 1));
        let (is_mirrored, table) = (plexes.len() > 1, layout.active_checksums());
        let old = match table {
            Some(table) => self.sums(table, &chunk).await?,
            None if is_mirrored => Sums::from_elem(Sum::MISSING, offsets(&chunk).count()),
            None => {
                tracker.note_settled(&chunk, Vec::new());
                return Ok(false);
            }
        };
        let mut is_hole = !plexes.is_empty() && old.iter().all(|sum| sum.allows_hole());
        for index in &plexes {
            is_hole = is_hole && self.is_hole(layout, *index, &chunk).await;
        }
        let mut new = vec![Sum::ZEROES; old.len()];
        let (mut unread, mut differing, mut is_unanswered) = (Vec::new(), Vec::new(), false);
        if !is_hole {
            let mut copies = self.read_to_settle(layout, readable, &plexes, &chunk).await;
            if is_mirrored {
                unread.clone_from(&copies.found.unreadable);
            }
            if let Some(table) = table {
                self.confirm(layout, &old, &mut copies).await;
                new = boxed(self.choose(layout, tracker, table, &old, &mut copies)).await?;
            }
            differing = self
                .write_differences(layout, tracker, readable, &old, &copies)
                .await?;
            is_unanswered = copies.found.is_unanswered;
        }
        let names = Vec::from_iter(plexes.iter().map(|index| layout.plexes[*index].uuid));
        // A pinned checksum must not become durable before its data.
        let is_pinned = table.is_some_and(|it| it.pins.touch(&chunk));
        if (is_mirrored || is_pinned || !differing.is_empty()) && tracker.must_flush(&chunk, &names)
        {
            self.flushes(layout, tracker, readable, regions)
                .for_client()
                .await?;
            tracker.note_flushed(&names);
        }
        let mut accepted = Vec::new();
        match table {
            Some(table) if tracker.is_in_doubt(&chunk) => {
                // Those that stay the same are set too, because another copy may have another version of their leaf.
                table.settle(chunk.start, &old, &new);
                for ((at, old), new) in offsets(&chunk).zip(&old).zip(&new) {
                    if old.is_checksum() && new.is_checksum() && old != new {
                        push_range(&mut accepted, at..at + BLOCK_BYTES);
                    }
                }
            }
            Some(table) => self.fill_missing(table, chunk.start, &old, |number| new[number]),
            None => {}
        }
        self.reports
            .add_unverified(self.uuid, &accepted, &differing);
        tracker.note_settled(&chunk, unread);
        Ok(is_unanswered)
    }

    /// Reads a chunk from each readable plex, at the same time.
    async fn read_to_settle(
        &self,
        layout: &Layout<D>,
        readable: u8,
        plexes: &[usize],
        chunk: &Range<u64>,
    ) -> Copies {
        let others = plexes
            .iter()
            .skip(1)
            .map(|index| boxed(self.read_whole(layout, *index, chunk)));
        let (found, others) = zip(self.read_any(layout, readable, chunk), join_all(others)).await;
        let first = found.bad.is_empty().then(|| found.data.clone());
        let contents = std::iter::once(first).chain(others);
        Copies {
            found,
            each: plexes.iter().copied().zip(contents).collect(),
        }
    }

    /// Reads the blocks again that neither their checksum nor another plex confirms. One read never gives a block its checksum.
    async fn confirm(&self, layout: &Layout<D>, sums: &[Sum], copies: &mut Copies) {
        let found = &copies.found;
        let is_alone = |(at, sum): &(u64, &Sum)| {
            copies.compare(*at).0.count_ones() < 2
                && found.block(*at).is_some_and(|it| Sum::of(it) != **sum)
        };
        let alone = Vec::from_iter(
            offsets(&found.range)
                .zip(sums)
                .filter(is_alone)
                .map(|(at, _)| at),
        );
        let is_whole = found.bad.is_empty() && found.unreadable.is_empty();
        let Some((first, last)) = alone.first().zip(alone.last()).filter(|_| is_whole) else {
            return;
        };
        let range = *first..last + BLOCK_BYTES;
        let within =
            (range.start - found.range.start) as usize..(range.end - found.range.start) as usize;
        let mut part = Found {
            range,
            data: found.data.slice(within.clone()),
            bad: Vec::new(),
            unreadable: Vec::new(),
            ..*found
        };
        self.read_again(layout, &mut part).await;
        if part.data != found.data[within.clone()] {
            let mut data = aligned_buffer(found.data.len());
            data.copy_from_slice(&found.data);
            data[within].copy_from_slice(&part.data);
            copies.found.data = data.freeze();
            copies.each[0].1 = Some(copies.found.data.clone());
        }
        copies.found.is_unanswered = part.is_unanswered;
    }

    /// Takes each block from a plex that passes its checksum, if one does. Returns the checksums that the chunk is to have.
    async fn choose(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        sums: &[Sum],
        copies: &mut Copies,
    ) -> Result<Vec<Sum>, VolumeError> {
        let chunk = copies.found.range.clone();
        let all = copies
            .each
            .iter()
            .fold(0u8, |mask, (index, _)| mask | 1 << index);
        let is_in_doubt = tracker.is_in_doubt(&chunk);
        let is_binding = |at: u64| {
            let sum = sums[((at - chunk.start) / BLOCK_BYTES) as usize];
            !is_in_doubt || table.pins.prove(at, sum) || layout.unchanged(all, at) != 0
        };
        // Where all plexes agree, a checksum that is in doubt decides nothing, and need not cause further reads.
        let to_check = offsets(&chunk).zip(sums).map(|(at, sum)| {
            match *sum == Sum::DAMAGED || copies.compare(at).0 != all || is_binding(at) {
                true => *sum,
                false => Sum::MISSING,
            }
        });
        let to_check = Vec::from_iter(to_check);
        let found = &mut copies.found;
        let damaged = self
            .correct_found(layout, tracker, table, &to_check, found)
            .await?;
        // Damaged blocks are not copied, because a plex that could not read them may have them intact. A mark that is in doubt is
        // copied, because a write may have replaced it on another plex.
        let left = damaged
            .iter()
            .flat_map(offsets)
            .filter(|at| is_binding(*at));
        found.unreadable.extend(left.map(|at| at..at + BLOCK_BYTES));
        let new = offsets(&chunk)
            .zip(sums)
            .map(|(at, sum)| match found.block(at) {
                Some(block)
                    if table.pins.prove(at, *sum) || *sum == Sum::DAMAGED && is_mark(block) =>
                {
                    *sum
                }
                Some(block) => Sum::of(block),
                None if is_binding(at) => *sum,
                None => Sum::MISSING,
            });
        Ok(new.collect())
    }

    /// Writes the blocks that some plex lacks or could not read. Returns the used blocks of which a plex had another version.
    async fn write_differences(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        readable: u8,
        sums: &[Sum],
        copies: &Copies,
    ) -> Result<Vec<Range<u64>>, VolumeError> {
        let (found, chunk) = (&copies.found, &copies.found.range);
        let (mut runs, mut differing) = (Vec::<(Range<u64>, u8)>::new(), Vec::new());
        for (at, sum) in offsets(chunk)
            .zip(sums)
            .filter(|(at, _)| found.block(*at).is_some())
        {
            let ((having, other), end) = (copies.compare(at), chunk.end.min(at + BLOCK_BYTES));
            if other != 0 && *sum != Sum::UNUSED {
                push_range(&mut differing, at..end);
            }
            match runs.last_mut() {
                _ if having == readable => {}
                Some((run, same)) if (run.end, *same) == (at, having) => run.end = end,
                _ => runs.push((at..end, having)),
            }
        }
        for runs in runs.chunks(WRITES_TOGETHER) {
            // Another attempt finds the plexes equal, and must still flush them.
            tracker.unsettle(chunk);
            let mut fan_out = self.fan_out(
                layout,
                tracker,
                OperationKind::Write,
                tracker.regions_of(chunk),
            );
            fan_out.valid = readable;
            for (run, having) in runs {
                let mut changes = Vec::new();
                found.push_changes(run.clone(), &mut changes);
                for (part, change) in changes {
                    push_copies(&mut fan_out, layout, *having, readable, &part, &change)?;
                }
            }
            fan_out.for_client().await?;
        }
        Ok(differing)
    }
}
