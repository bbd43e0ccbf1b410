//! Comparing plexes, region by region, while clients use the volume.

use std::ops::Range;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use job_engine::{InFlight, run_pieces};
use uuid::Uuid;

use super::copy::{CHUNK_BYTES, Pace, SyncError};
use crate::chunks::push_range;
use crate::mirror::checksums::{Sum, Table};
use crate::mirror::write_table::Use;
use crate::mirror::{Layout, Mirror, Plexes};
use crate::translate::Area;
use block::BlockDevice;

/// How many chunks of a region are compared at a time, if the pace allows it.
const CHUNKS_IN_FLIGHT: usize = 8;
/// How often a comparison checks whether a late read has ended.
const LATE_CHECK: Duration = Duration::from_secs(1);

/// What is done where plexes differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Nothing.
    No,
    /// Rewrite them only from a plex that passes the checksum. Without one, rewrite only the bad sectors.
    ByChecksum,
    /// Rewrite them from a plex that passes the stored checksum, or else from a majority of the readable plexes. Without
    /// either, nothing is written.
    ByMajority,
    /// The same, but this plex overrides the majority where it has valid data and can be read. It is used even if no copy
    /// passes the checksum.
    Believing(Uuid),
}

/// A place where plexes differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The bytes.
    pub range: Range<u64>,
    /// The plexes that differ from the trusted one, or from the first if none is trusted.
    pub plexes: Vec<Uuid>,
    /// A majority, a checksum or the operator decided which data is right.
    pub is_decided: bool,
    /// A checksum decided it.
    pub by_checksum: bool,
    /// The blocks were marks of lost blocks. Readers get the text of the mark from now on.
    pub was_marked: bool,
    /// The plexes were made equal.
    pub repaired: bool,
}

/// What a comparison found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// Where plexes differ.
    pub mismatches: Vec<Mismatch>,
    /// The ranges that a plex could not read, and whether each was rewritten from another plex.
    pub unreadable: Vec<(Uuid, Range<u64>, bool)>,
    /// The ranges that are unreadable or fail their checksums in every copy. They are left alone.
    pub corrupt: Vec<Range<u64>>,
    /// The comparison was stopped before the end of the region.
    pub stopped: bool,
}

impl Compared {
    /// Adds the result of the next chunk.
    fn append(&mut self, next: Compared) {
        self.mismatches.extend(next.mismatches);
        self.unreadable.extend(next.unreadable);
        self.corrupt.extend(next.corrupt);
        self.stopped |= next.stopped;
    }
}

fn checksum_of_zeroes(length_bytes: u64) -> u32 {
    static OF_CHUNK: OnceLock<u32> = OnceLock::new();
    let compute = || crc32c::crc32c(&vec![0; length_bytes as usize]);
    match length_bytes {
        CHUNK_BYTES => *OF_CHUNK.get_or_init(compute),
        _ => compute(),
    }
}

/// The parts of a region that are holes in all plexes with valid data, sorted. A plex that cannot say has no holes.
async fn common_holes<D: BlockDevice>(
    mirror: &Mirror<D>,
    layout: &Layout<D>,
    region: u32,
    bytes: Range<u64>,
) -> Vec<Range<u64>> {
    let readable = layout.readable(region);
    let (mut holes, mut at) = (Vec::<Range<u64>>::new(), bytes.start);
    'runs: while at < bytes.end && !readable.is_empty() {
        let mut end = bytes.end;
        for plex in readable.iter().map(|index| &layout.plexes[index]) {
            let asked = layout.allocation(
                Area::Public {
                    plex: plex.position,
                },
                at,
                end - at,
            );
            // The layout is held, so a disk that hangs must not be awaited without a limit.
            let Some(answer) = mirror.ask_plex(layout, plex.position, asked).await else {
                break 'runs;
            };
            match answer {
                Ok(run) if run.length_bytes == 0 => break 'runs,
                Ok(run) if run.allocated => {
                    at = (at + run.length_bytes).next_multiple_of(CHUNK_BYTES);
                    continue 'runs;
                }
                Ok(run) => end = end.min(at + run.length_bytes),
                Err(_) => break 'runs,
            }
        }
        push_range(&mut holes, at..end);
        at = end;
    }
    holes
}

impl<D: BlockDevice> Mirror<D> {
    /// Compares all plexes that have valid data in a region, block by block, and repairs as `repair` says. Several chunks are in
    /// flight at a time, and a chunk that is a hole in all plexes is not read. Each block is verified if the volume has
    /// checksums, even with one plex. A block without a checksum gets one, unless its copies still differ.
    ///
    /// `stored` has the checksums at rest that an earlier version has made of the region's chunks, or is empty. They count only
    /// for a chunk without any other checksum.
    ///
    /// # Errors
    /// [`SyncError`].
    pub async fn compare_region<P: Pace>(
        &self,
        region: u32,
        repair: Repair,
        stored: &[u32],
        pace: &P,
    ) -> Result<Compared, SyncError> {
        self.compare_range(region, 0..u64::MAX, repair, stored, pace)
            .await
    }

    /// [`Mirror::compare_region`] for the chunks of the region that `within` touches. A copy is believed only in `within`.
    ///
    /// # Errors
    /// [`SyncError`].
    pub async fn compare_range<P: Pace>(
        &self,
        region: u32,
        within: Range<u64>,
        repair: Repair,
        stored: &[u32],
        pace: &P,
    ) -> Result<Compared, SyncError> {
        let table = self.table_for_old_data().await?;
        let table = table.as_deref();
        self.settle_region(region, pace).await?;
        let tracked = self.tracked()?;
        let bytes = &tracked
            .tracker()
            .bytes_of(region, tracked.layout().map.size_bytes());
        let holes = &common_holes(self, tracked.layout(), region, bytes.clone()).await;
        drop(tracked);
        if let Some(table) = table {
            self.check_pages(table, bytes).await?;
        }
        let within = &within;
        let compare = |(index, start): (usize, u64)| async move {
            let (chunk, sum) = (
                start..bytes.end.min(start + CHUNK_BYTES),
                stored.get(index).copied(),
            );
            let hole = holes.get(holes.partition_point(|hole| hole.end < chunk.end));
            let of_zeroes = hole
                .filter(|hole| hole.start <= start)
                .map(|_| checksum_of_zeroes(chunk.end - start));
            let is_hole = of_zeroes.is_some() && (sum.is_none() || sum == of_zeroes);
            let needs_no_read = match table {
                Some(table) => self.needs_no_read(table, region, &chunk, is_hole).await?,
                None => is_hole,
            };
            if needs_no_read {
                return Ok::<_, SyncError>(Compared::default());
            }
            let stopped = Compared {
                stopped: true,
                ..Compared::default()
            };
            loop {
                let Some(permit) = pace.permit(CHUNK_BYTES).await else {
                    return Ok(stopped);
                };
                // The chunk is not locked during this wait, so guests go on with the other plexes.
                if self.awaits_late_read() {
                    drop(permit);
                    self.clock.sleep(LATE_CHECK).await;
                    continue;
                }
                let tracked = self.tracked()?;
                let (layout, tracker) = (tracked.layout(), tracked.tracker());
                let _locked = self.table.take(chunk.clone(), Use::Write).await;
                if tracker.is_retired()
                    || table.is_some_and(|table| !table.is_active())
                    || tracker.bytes_of(region, layout.map.size_bytes()) != *bytes
                {
                    return Ok(stopped);
                }
                let sum = sum.filter(|_| !tracker.is_dirty(region..region + 1));
                let comparing =
                    self.compare_chunk(layout, tracker, table, &chunk, (repair, within), sum);
                if let Some(compared) = comparing.await? {
                    return Ok(compared);
                }
            }
        };
        let starts = bytes.clone().step_by(CHUNK_BYTES as usize).enumerate();
        let starts =
            starts.filter(|(_, start)| *start < within.end && within.start < start + CHUNK_BYTES);
        let (pieces, mut all) = (stream::iter(starts).map(compare), Compared::default());
        run_pieces(InFlight::InOrder(CHUNKS_IN_FLIGHT), pieces, |compared| {
            all.append(compared?);
            Ok::<_, SyncError>(!all.stopped)
        })
        .await?;
        Ok(all)
    }

    /// Reads a range within one region from each copy. It is for data that has failed its own checksum.
    pub async fn read_copies(&self, offset_bytes: u64, length_bytes: u64) -> Vec<Bytes> {
        let (Ok(tracked), range) = (self.tracked(), offset_bytes..offset_bytes + length_bytes)
        else {
            return Vec::new();
        };
        let layout = tracked.layout();
        let readable = layout.readable(tracked.tracker().regions_of(&range).start);
        let mut copies = Vec::new();
        layout.note_seen(&range);
        for index in readable.iter() {
            let found = self.read_any(layout, Plexes::only(index), &range).await;
            copies.extend(found.unreadable.is_empty().then_some(found.data));
        }
        copies
    }

    /// Whether a chunk is unused, or a hole as its checksums say. A hole without checksums gets them.
    async fn needs_no_read(
        &self,
        table: &Table,
        region: u32,
        chunk: &Range<u64>,
        is_hole: bool,
    ) -> Result<bool, SyncError> {
        let sums = self.sums(table, chunk).await?;
        if !is_hole || !sums.contains(&Sum::MISSING) {
            return Ok(sums
                .iter()
                .all(|sum| *sum == Sum::UNUSED || is_hole && *sum == Sum::ZEROES));
        }
        let tracked = self.tracked()?;
        let _locked = self.table.take(chunk.clone(), Use::Write).await;
        let sums = self.sums(table, chunk).await?;
        let is_hole = !tracked.tracker().is_retired()
            && sums.iter().all(|sum| sum.allows_hole())
            && common_holes(self, tracked.layout(), region, chunk.clone())
                .await
                .contains(chunk);
        if is_hole {
            self.fill_missing(table, chunk.start, &sums, |_| Sum::ZEROES);
        }
        Ok(is_hole)
    }
}
