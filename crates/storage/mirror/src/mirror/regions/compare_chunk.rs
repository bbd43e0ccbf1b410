//! Compares the copies of one locked chunk, block by block, and repairs them.

use std::ops::Range;

use block::join::boxed;
use block::{BlockDevice, aligned_buffer};

use super::RegionTracker;
use super::compare::{Compared, Mismatch, Repair};
use super::copy::{BLOCK_BYTES, SyncError};
use crate::chunks::push_range;
use crate::damage::{fill_with_marks, is_mark};
use crate::mirror::checksums::{Sum, Sums, Table};
use crate::mirror::examine::offsets;
use crate::mirror::judge::{BlockVerdict, Evidence, VersionProof};
use crate::mirror::plex_fan_out::OperationKind;
use crate::mirror::write::{Change, push_copies};
use crate::mirror::{Layout, Mirror, Plexes};

/// The plex from which `repair` rewrites the others.
fn source(verdict: BlockVerdict, readable: Plexes, repair: Repair) -> Option<usize> {
    let (plex, proof) = verdict.winner?;
    let is_enough = match repair {
        Repair::No => false,
        // Where only bad sectors are rewritten, no version is lost.
        Repair::ByChecksum => {
            proof == VersionProof::Checksum || readable - verdict.agree == verdict.unreadable
        }
        Repair::ByMajority | Repair::Believing(_) => proof != VersionProof::First,
    };
    is_enough.then_some(plex)
}

impl<D: BlockDevice> Mirror<D> {
    /// `stored` is the chunk's checksum at rest. A copy is believed only in `within`. It returns `None`, and changes nothing, if
    /// a plex is late or has just returned.
    pub(super) async fn compare_chunk(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: Option<&Table>,
        chunk: &Range<u64>,
        (repair, within): (Repair, &Range<u64>),
        stored: Option<u32>,
    ) -> Result<Option<Compared>, SyncError> {
        let region = tracker.regions_of(chunk).start;
        let readable = layout.readable(region);
        let mut examined = self.read_each(layout, readable, chunk).await;
        let table = table.filter(|_| !tracker.is_in_doubt(chunk));
        let sums = match table {
            Some(table) => self.sums(table, chunk).await?,
            None => Sums::from_elem(Sum::MISSING, offsets(chunk).count()),
        };
        let mut compared = Compared::default();
        let stored = stored.filter(|_| sums.iter().all(|sum| *sum == Sum::MISSING));
        let mut whole = examined
            .contents
            .iter()
            .map(|(_, it)| it)
            .filter(|it| it.unreadable.is_empty());
        let is_all_read = whole.clone().count() == readable.len();
        // A plex that passes the checksum at rest gives each block its checksum.
        let proven = stored.and_then(|sum| whole.find(|it| crc32c::crc32c(&it.data) == sum));
        let evidence = Vec::from_iter(offsets(chunk).zip(&sums).map(|(at, sum)| {
            Evidence::certain(
                proven.and_then(|it| it.block(at)).map_or(*sum, Sum::of),
                readable,
            )
        }));
        let believed = layout
            .select(|it| repair == Repair::Believing(it.uuid))
            .first();
        let believed = |at| believed.filter(|_| within.contains(&at));
        boxed(self.decide(layout, &mut examined, &evidence, &believed)).await;
        for (verdict, _) in examined
            .verdicts
            .iter_mut()
            .zip(&sums)
            .filter(|(_, sum)| **sum == Sum::UNUSED)
        {
            *verdict = BlockVerdict {
                agree: readable,
                ..BlockVerdict::default()
            };
        }
        if table.is_some_and(|table| !table.is_active()) {
            // The checksums were turned off, so the data may be newer than they are.
            compared.stopped = true;
            return Ok(Some(compared));
        }
        if examined.lacks_new_plex || examined.is_unanswered() && self.awaits_late_read() {
            return Ok(None);
        }
        if table.is_some()
            && (examined.lacks_answer() || examined.is_unanswered() && sums.contains(&Sum::MISSING))
        {
            return Err(self.unanswered().into());
        }
        let is_decided =
            |verdict: BlockVerdict| source(verdict, readable, Repair::ByMajority).is_some();
        let right = |at: u64| {
            examined
                .winner(at)
                .filter(|_| is_decided(examined.verdict(at)))
        };
        if stored.is_some() {
            let sum =
                offsets(chunk).try_fold(0, |sum, at| Some(crc32c::crc32c_append(sum, right(at)?)));
            if sum != stored && is_all_read && !matches!(repair, Repair::Believing(_)) {
                compared.corrupt.push(chunk.clone());
                return Ok(Some(compared));
            }
        }

        let names = |plexes: Plexes| plexes.iter().map(|index| layout.plexes[index].uuid);
        let (mut has_written, mut counted) = (false, Vec::new());
        let (mut for_stale_plexes, mut without_winner) = (Vec::new(), Vec::new());
        for (range, verdict) in examined.runs().filter(|(_, it)| it.agree != readable) {
            let wrong = readable - verdict.agree;
            let by_checksum = matches!(verdict.winner, Some((_, VersionProof::Checksum)));
            let source = source(verdict, readable, repair).and_then(|plex| examined.of(plex));
            let is_believed = offsets(&range).all(|at| believed(at).is_some());
            if is_believed && table.is_some() && verdict.is_damaged && verdict.differ.is_empty() {
                // No plex has anything that the operator could accept, so the blocks get the text of a lost block.
                let mut marks = aligned_buffer((range.end - range.start) as usize);
                fill_with_marks(&mut marks);
                let change = Change::Data(marks.freeze());
                boxed(self.write_locked(layout, tracker, range.clone(), change)).await?;
                has_written = true;
                compared.mismatches.push(Mismatch {
                    range,
                    plexes: names(readable).collect(),
                    is_decided: true,
                    by_checksum: false,
                    was_marked: true,
                    repaired: true,
                });
                continue;
            }
            if verdict.winner.is_none() {
                without_winner.push(range.clone());
            }
            if let Some(found) = source {
                let within =
                    (range.start - chunk.start) as usize..(range.end - chunk.start) as usize;
                let change = Change::Data(found.data.slice(within));
                if verdict.is_damaged {
                    // The blocks get other checksums, so their region has to be dirty.
                    self.write_locked(layout, tracker, range.clone(), change)
                        .await?;
                } else {
                    let having = verdict.agree;
                    let mut fan_out =
                        self.fan_out(layout, tracker, OperationKind::Write, region..region + 1);
                    push_copies(&mut fan_out, layout, having, wrong, &range, &change)?;
                    fan_out.valid = wrong | having;
                    fan_out.for_client().await?;
                    // A logged write would put a checksum in doubt. That checksum also finds a plex that has missed the repair.
                    if !verdict.differ.is_empty() && !by_checksum {
                        for_stale_plexes.push((range.clone(), change));
                    }
                }
                has_written = true;
            }
            // Without checksums, nothing lists a block that no plex can read.
            let is_left_damaged = verdict.is_damaged
                && source.is_none()
                && (table.is_some() || !verdict.differ.is_empty());
            let news = match table {
                Some(table) if is_left_damaged => {
                    self.note_damaged(table, std::slice::from_ref(&range))
                }
                _ => Vec::from_iter(by_checksum.then(|| range.clone())),
            };
            for (new, index) in news
                .iter()
                .flat_map(|new| verdict.at_fault.iter().map(move |index| (new, index)))
            {
                self.count_checksum_errors(layout, index, new, &mut counted);
            }
            for plex in names(wrong - verdict.differ).filter(|_| !is_left_damaged) {
                compared
                    .unreadable
                    .push((plex, range.clone(), source.is_some()));
            }
            if is_left_damaged {
                push_range(&mut compared.corrupt, range);
            } else if !verdict.differ.is_empty() {
                // Damage that a recovery has carried over still has its data.
                let was_marked = sums[((range.start - chunk.start) / BLOCK_BYTES) as usize]
                    == Sum::DAMAGED
                    && examined.winner(range.start).is_some_and(is_mark);
                compared.mismatches.push(Mismatch {
                    range,
                    plexes: names(verdict.differ).collect(),
                    is_decided: is_decided(verdict),
                    by_checksum,
                    was_marked,
                    repaired: source.is_some(),
                });
            }
        }
        if has_written {
            // A repair must be durable before it is reported.
            self.flushes(layout, tracker, readable, 0..0)
                .for_client()
                .await?;
        }
        let is_all_compared = readable.len() == self.record().plexes.len();
        if !is_all_compared || tracker.has_absent_plex() {
            // A logged write also reaches the plexes that return or are being filled. It comes second, because settling after a
            // crash could otherwise spread the wrong version.
            for (range, change) in for_stale_plexes {
                boxed(self.write_locked(layout, tracker, range, change)).await?;
            }
        }
        if let Some(table) = table {
            let new = |number: usize| {
                let verdict = examined.verdicts[number];
                let is_equal =
                    source(verdict, readable, repair).is_some() || verdict.agree == readable;
                right(chunk.start + number as u64 * BLOCK_BYTES)
                    .filter(|_| is_equal)
                    .map_or(Sum::MISSING, Sum::of)
            };
            self.fill_missing(table, chunk.start, &sums, new);
            table.keep_damage(chunk, &without_winner);
        }
        Ok(Some(compared))
    }
}
