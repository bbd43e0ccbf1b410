//! Compares the copies of one locked chunk, block by block, and repairs them.

use std::collections::BTreeMap;
use std::ops::Range;

use block::BlockDevice;
use block::join::{boxed, join_all};
use uuid::Uuid;

use super::RegionTracker;
use super::compare::{Compared, Mismatch, Repair};
use super::copy::{BLOCK_BYTES, SyncError};
use super::found::Found;
use crate::chunks::push_range;
use crate::damage::is_mark;
use crate::mirror::checksums::{Sum, Sums, Table};
use crate::mirror::plex_fan_out::OperationKind;
use crate::mirror::write::{Change, push_copies};
use crate::mirror::{Layout, Mirror};
use crate::translate::Area;

/// What some plexes have in a chunk, each with its index in the layout.
type Contents = Vec<(usize, Found)>;

/// Why a plex is trusted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proof {
    Checksum,
    /// The majority or the operator says so, or all agree.
    Vote,
    /// No plex passes the checksum, and the operator accepts this one.
    Accepted,
}

/// What was found in a block.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Verdict {
    /// The plexes with other data than the trusted one, or than the first if none is trusted.
    differ: u8,
    unreadable: u8,
    trusted: Option<(usize, Proof)>,
    /// It has a checksum, and all plexes that can be read fail it.
    is_damaged: bool,
    /// It is the copy of a damaged block, so its devices are not at fault.
    is_marked: bool,
}

impl Verdict {
    /// The plex from which `repair` rewrites the others.
    fn source(&self, repair: Repair) -> Option<(usize, Proof)> {
        self.trusted.filter(|(_, proof)| match repair {
            Repair::No => false,
            Repair::ByChecksum => *proof == Proof::Checksum,
            Repair::ByMajority | Repair::Believing(_) => true,
        })
    }
}

/// The copies of a block that could be read.
fn copies_at(contents: &Contents, at: u64) -> Vec<(usize, &[u8])> {
    let copies = contents
        .iter()
        .filter_map(|(index, found)| Some((*index, found.block(at)?)));
    copies.collect()
}

fn mask(indexes: impl Iterator<Item = usize>) -> u8 {
    indexes.fold(0, |mask, index| mask | 1 << index)
}

/// Judges the block at `at`. `proven` is the plex that passes the chunk's checksum at rest.
fn judge<D>(
    layout: &Layout<D>,
    contents: &Contents,
    at: u64,
    sum: Sum,
    proven: Option<usize>,
    repair: Repair,
) -> Verdict {
    if sum == Sum::UNUSED {
        return Verdict::default();
    }
    let copies = copies_at(contents, at);
    let by_checksum = copies.iter().find(|(index, data)| match sum.is_checksum() {
        true => !sum.rejects(data),
        false => Some(*index) == proven,
    });
    let right = match by_checksum {
        Some(copy) => Some((copy, Proof::Checksum)),
        None if sum.is_checksum() => {
            believed(layout, &copies, repair).map(|copy| (copy, Proof::Accepted))
        }
        None => trusted(layout, &copies, &(at..at + BLOCK_BYTES), repair)
            .map(|copy| (copy, Proof::Vote)),
    };
    let is_damaged = sum.is_checksum() && by_checksum.is_none() && !copies.is_empty();
    let reference = right.map(|(copy, _)| copy).or(copies.first());
    let differ = copies
        .iter()
        .filter(|(_, data)| is_damaged || reference.is_some_and(|(_, right)| data != right));
    Verdict {
        differ: mask(differ.map(|(index, _)| *index)),
        unreadable: mask(contents.iter().map(|(index, _)| *index))
            & !mask(copies.iter().map(|(index, _)| *index)),
        trusted: right.map(|((index, _), proof)| (*index, proof)),
        is_damaged,
        is_marked: sum == Sum::DAMAGED,
    }
}

impl<D: BlockDevice> Mirror<D> {
    async fn read_each(&self, layout: &Layout<D>, plexes: u8, chunk: &Range<u64>) -> Contents {
        let order = (0..layout.plexes.len()).filter(|index| plexes >> index & 1 == 1);
        let read = |index: usize| {
            boxed(async move { (index, self.read_any(layout, 1 << index, chunk).await) })
        };
        join_all(order.map(read)).await
    }

    /// `stored` is the chunk's checksum at rest. A copy is believed only in `within`.
    pub(super) async fn compare_chunk(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: Option<&Table>,
        chunk: &Range<u64>,
        (repair, within): (Repair, &Range<u64>),
        stored: Option<u32>,
    ) -> Result<Compared, SyncError> {
        let region = tracker.regions_of(chunk).start;
        // Both are taken at one moment, because a stale plex can become valid during the reads.
        let (readable, stale) = (layout.readable(region), !layout.valid(region));
        let mut contents = self.read_each(layout, readable, chunk).await;
        let offsets = || chunk.clone().step_by(BLOCK_BYTES as usize);
        let table = table.filter(|_| !tracker.is_in_doubt(chunk));
        let sums = match table {
            Some(table) => self.sums(table, chunk).await?,
            None => Sums::from_elem(Sum::MISSING, offsets().count()),
        };
        let mut compared = Compared::default();
        let stored = stored.filter(|_| sums.iter().all(|sum| *sum == Sum::MISSING));
        let whole = || {
            contents
                .iter()
                .filter(|(_, found)| found.unreadable.is_empty())
        };
        let proven =
            stored.and_then(|sum| whole().find(|(_, found)| crc32c::crc32c(&found.data) == sum));
        let (proven, is_all_read) = (
            proven.map(|(index, _)| *index),
            whole().count() == contents.len(),
        );
        let has_one_read = table.is_some() && whole().count() == 1 && sums.contains(&Sum::MISSING);
        let repair_at = |at: u64| match repair {
            Repair::Believing(_) if !within.contains(&at) => Repair::ByMajority,
            _ => repair,
        };
        let judge_all = |contents: &Contents| -> Vec<Verdict> {
            let blocks = offsets().zip(&sums);
            blocks
                .map(|(at, sum)| judge(layout, contents, at, *sum, proven, repair_at(at)))
                .collect()
        };
        let mut verdicts = judge_all(&contents);
        if has_one_read || verdicts.iter().any(|verdict| verdict.is_damaged) {
            for (_, found) in &mut contents {
                self.read_again(layout, found).await;
            }
            verdicts = judge_all(&contents);
        }

        if verdicts.iter().any(|verdict| verdict.is_damaged) {
            // A plex can be stale in a region, and still have most of its blocks.
            let stale = self.read_each(layout, stale, chunk).await;
            for ((at, sum), verdict) in offsets()
                .zip(&sums)
                .zip(&mut verdicts)
                .filter(|(_, it)| it.is_damaged)
            {
                if let Some((index, _)) = copies_at(&stale, at)
                    .into_iter()
                    .find(|(_, data)| !sum.rejects(data))
                {
                    (verdict.trusted, verdict.is_damaged) = (Some((index, Proof::Checksum)), false);
                }
            }
            contents.extend(stale);
        }
        if table.is_some_and(|table| !table.is_active()) {
            // The checksums were turned off, so the data may be newer than they are.
            compared.stopped = true;
            return Ok(compared);
        }
        let needs_all =
            |(sum, it): (&Sum, &Verdict)| *sum == Sum::MISSING || it.is_damaged && !it.is_marked;
        if table.is_some()
            && contents.iter().any(|(_, it)| it.is_unanswered)
            && sums.iter().zip(&verdicts).any(needs_all)
        {
            return Err(self.unanswered().into());
        }
        let found_on = |index: usize| {
            contents
                .iter()
                .find(|(it, _)| *it == index)
                .map(|(_, found)| found)
        };
        let right = |number: usize| {
            found_on(verdicts[number].trusted?.0)?.block(chunk.start + number as u64 * BLOCK_BYTES)
        };
        if stored.is_some() {
            let sum = (0..verdicts.len()).try_fold(0, |sum, number| {
                Some(crc32c::crc32c_append(sum, right(number)?))
            });
            if sum != stored && is_all_read && !matches!(repair, Repair::Believing(_)) {
                compared.corrupt.push(chunk.clone());
                return Ok(compared);
            }
        }

        let (mut at, mut written, mut counted) = (chunk.start, 0u8, Vec::new());
        let mut for_stale_plexes = Vec::new();
        for run in verdicts.chunk_by(|one, next| one == next) {
            let (verdict, range) = (
                run[0],
                at..chunk.end.min(at + run.len() as u64 * BLOCK_BYTES),
            );
            at = range.end;
            let wrong = verdict.differ | verdict.unreadable;
            if wrong == 0 {
                continue;
            }
            let source = verdict.source(repair);
            let source = source.and_then(|(index, proof)| Some((index, proof, found_on(index)?)));
            if let Some((index, proof, found)) = source {
                let within =
                    (range.start - chunk.start) as usize..(range.end - chunk.start) as usize;
                let change = Change::Data(found.data.slice(within));
                if proof == Proof::Accepted {
                    // The blocks get other checksums, so their region has to be dirty.
                    self.write_locked(layout, tracker, range.clone(), change)
                        .await?;
                } else {
                    let having = readable & 1 << index;
                    let mut fan_out =
                        self.fan_out(layout, tracker, OperationKind::Write, region..region + 1);
                    push_copies(&mut fan_out, layout, having, wrong, &range, &change)?;
                    fan_out.valid = wrong | having;
                    fan_out.for_client().await?;
                    // A logged write would put a checksum in doubt. That checksum also finds a plex that has missed the repair.
                    if verdict.differ != 0 && proof == Proof::Vote {
                        for_stale_plexes.push((range.clone(), change));
                    }
                }
                written |= readable;
            }
            let indexes =
                |mask: u8| (0..layout.plexes.len()).filter(move |index| mask >> index & 1 == 1);
            let names = |mask: u8| -> Vec<Uuid> {
                indexes(mask)
                    .map(|index| layout.plexes[index].uuid)
                    .collect()
            };
            let by_checksum = verdict
                .trusted
                .is_some_and(|(_, proof)| proof == Proof::Checksum);
            let is_left_damaged = verdict.is_damaged && source.is_none();
            let news = match table {
                Some(table) if is_left_damaged => {
                    self.note_damaged(table, std::slice::from_ref(&range))
                }
                _ => Vec::from_iter(by_checksum.then(|| range.clone())),
            };
            for (new, index) in news
                .iter()
                .filter(|_| !verdict.is_marked)
                .flat_map(|new| indexes(verdict.differ).map(move |index| (new, index)))
            {
                self.count_checksum_errors(layout, index, new, &mut counted);
            }
            for plex in names(verdict.unreadable) {
                compared
                    .unreadable
                    .push((plex, range.clone(), source.is_some()));
            }
            if is_left_damaged {
                push_range(&mut compared.corrupt, range);
            } else if verdict.differ != 0 {
                // Damage that a recovery has carried over still has its data.
                let was_marked = verdict.is_marked
                    && copies_at(&contents, range.start)
                        .iter()
                        .any(|(_, data)| is_mark(data));
                compared.mismatches.push(Mismatch {
                    range,
                    plexes: names(verdict.differ),
                    is_decided: verdict.trusted.is_some(),
                    by_checksum,
                    was_marked,
                    repaired: source.is_some(),
                });
            }
        }
        if written != 0 {
            // A repair must be durable before it is reported.
            self.flushes(layout, tracker, written, 0..0)
                .for_client()
                .await?;
        }
        let is_all_compared = readable.count_ones() as usize == self.record().plexes.len();
        if !is_all_compared || tracker.has_absent_plex() {
            // A logged write also reaches the plexes that return or are being filled. It comes second, because settling after a
            // crash could otherwise spread the wrong version.
            for (range, change) in for_stale_plexes {
                boxed(self.write_locked(layout, tracker, range, change)).await?;
            }
        }
        if let Some(table) = table {
            let is_equal =
                |it: &Verdict| it.source(repair).is_some() || it.differ | it.unreadable == 0;
            let new = |number: usize| {
                right(number)
                    .filter(|_| is_equal(&verdicts[number]))
                    .map_or(Sum::MISSING, Sum::of)
            };
            self.fill_missing(table, chunk.start, &sums, new);
            table.keep_damage(chunk, &compared.corrupt);
        }
        Ok(compared)
    }
}

/// The copy that the operator has named, if it could be read.
fn believed<'a, 'b, D>(
    layout: &Layout<D>,
    copies: &'a [(usize, &'b [u8])],
    repair: Repair,
) -> Option<&'a (usize, &'b [u8])> {
    copies
        .iter()
        .find(|(index, _)| repair == Repair::Believing(layout.plexes[*index].uuid))
}

/// Which of the copies of a block is right, if that can be said. Each comes with the index of its plex in the layout.
fn trusted<'a, 'b, D>(
    layout: &Layout<D>,
    copies: &'a [(usize, &'b [u8])],
    block: &Range<u64>,
    repair: Repair,
) -> Option<&'a (usize, &'b [u8])> {
    if let Some(named) = believed(layout, copies, repair) {
        return Some(named);
    }
    let (first, others) = copies.split_first()?;
    if others.iter().all(|(_, data)| *data == first.1) {
        return Some(first);
    }
    // A plex and the one that replaces it share extents: one place on a disk has one vote.
    let place = |index: usize| {
        let area = Area::Public {
            plex: layout.plexes[index].position,
        };
        let ranges = layout
            .map
            .translate(area, block.start, block.end - block.start)
            .ok()?;
        ranges
            .first()
            .map(|range| (range.device, range.device_offset_bytes))
    };
    let votes: BTreeMap<_, &[u8]> = copies
        .iter()
        .map(|(index, data)| (place(*index), *data))
        .collect();
    copies
        .iter()
        .find(|(_, data)| 2 * votes.values().filter(|vote| *vote == data).count() > votes.len())
}
