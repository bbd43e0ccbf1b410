//! Comparing plexes, region by region, while clients use the volume.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use uuid::Uuid;

use super::RegionTracker;
use super::copy::{BLOCK_BYTES, CHUNK_BYTES, Found, Pace, SyncError};
use crate::mirror::plex_fan_out::OperationKind;
use crate::mirror::write::{Change, push_copies};
use crate::mirror::write_table::Use;
use crate::mirror::{Layout, Mirror};
use crate::translate::Area;
use block::BlockDevice;
use block::join::{boxed, join_all};

/// How many chunks of a region are compared at a time, if the pace allows it.
const CHUNKS_IN_FLIGHT: usize = 8;

/// What is done where plexes differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Nothing.
    No,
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
    /// The plexes were made equal.
    pub repaired: bool,
}

/// The index of the plex that is right, and whether its checksum says so.
type Trusted = Option<(usize, bool)>;

/// What a comparison found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// Where plexes differ.
    pub mismatches: Vec<Mismatch>,
    /// The ranges that a plex could not read, and whether each was rewritten from another plex.
    pub unreadable: Vec<(Uuid, Range<u64>, bool)>,
    /// The chunks that fail their checksum in every copy. They are left alone.
    pub corrupt: Vec<Range<u64>>,
    /// The comparison was stopped before the end of the region.
    pub stopped: bool,
    /// For each chunk, the checksum of what all copies have now. `None` where they still differ.
    pub sums: Vec<Option<u32>>,
}

impl Compared {
    /// Adds the result of the next chunk.
    fn append(&mut self, next: Compared) {
        self.mismatches.extend(next.mismatches);
        self.unreadable.extend(next.unreadable);
        self.corrupt.extend(next.corrupt);
        self.sums.extend(next.sums);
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
    'runs: while at < bytes.end && readable != 0 {
        let mut end = bytes.end;
        for (_, plex) in layout
            .plexes
            .iter()
            .enumerate()
            .filter(|(index, _)| readable >> index & 1 == 1)
        {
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
        match holes.last_mut() {
            Some(last) if last.end == at => last.end = end,
            _ => holes.push(at..end),
        }
        at = end;
    }
    holes
}

impl<D: BlockDevice> Mirror<D> {
    /// Compares all plexes that have valid data in a region, block by block, and repairs as `repair` says. Several chunks are in
    /// flight at a time, and a chunk that is a hole in all plexes is not read. `stored` has the checksums of the region's chunks,
    /// or is empty. The caller keeps the region from becoming clean meanwhile.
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
        self.settle_region(region, pace).await?;
        let tracked = self.tracked()?;
        let bytes = &tracked
            .tracker()
            .bytes_of(region, tracked.layout().map.size_bytes());
        let holes = &common_holes(self, tracked.layout(), region, bytes.clone()).await;
        drop(tracked);
        let has_ended = &Cell::new(false);
        let compare = |(index, start): (usize, u64)| async move {
            let (chunk, sum) = (
                start..bytes.end.min(start + CHUNK_BYTES),
                stored.get(index).copied(),
            );
            let mut compared = Compared::default();
            let hole = holes.get(holes.partition_point(|hole| hole.end < chunk.end));
            let of_zeroes = hole
                .filter(|hole| hole.start <= start)
                .map(|_| checksum_of_zeroes(chunk.end - start));
            if of_zeroes.is_some() && (sum.is_none() || sum == of_zeroes) {
                compared.sums.push(of_zeroes);
                return Ok(compared);
            }
            let stopped = Compared {
                stopped: true,
                ..Compared::default()
            };
            let Some(_permit) = pace.permit(CHUNK_BYTES).await else {
                return Ok(stopped);
            };
            let tracked = self.tracked()?;
            let (layout, tracker) = (tracked.layout(), tracked.tracker());
            let _locked = self.table.take(chunk.clone(), Use::Write).await;
            if tracker.is_retired() || tracker.bytes_of(region, layout.map.size_bytes()) != *bytes {
                return Ok(stopped);
            }
            let sum = sum.filter(|_| !tracker.is_dirty(region..region + 1));
            self.compare_chunk(layout, tracker, &chunk, repair, sum, &mut compared)
                .await?;
            Ok::<_, SyncError>(compared)
        };
        let mut chunks = stream::iter(bytes.clone().step_by(CHUNK_BYTES as usize).enumerate())
            .take_while(|_| ready(!has_ended.get()))
            .map(compare)
            .buffered(CHUNKS_IN_FLIGHT);
        // Every chunk that was begun is awaited, because a repair must not be dropped halfway.
        let (mut all, mut failure) = (Compared::default(), None);
        while let Some(compared) = chunks.next().await {
            match compared {
                Ok(compared) => all.append(compared),
                Err(error) => failure = failure.or(Some(error)),
            }
            has_ended.set(all.stopped || failure.is_some());
        }
        failure.map_or(Ok(all), Err)
    }

    /// Reads a range within one region from each copy. It is for data that has failed its own checksum.
    pub(crate) async fn read_copies(&self, offset_bytes: u64, length_bytes: u64) -> Vec<Bytes> {
        let (Ok(tracked), range) = (self.tracked(), offset_bytes..offset_bytes + length_bytes)
        else {
            return Vec::new();
        };
        let layout = tracked.layout();
        let readable = layout.readable(tracked.tracker().regions_of(&range).start);
        let mut copies = Vec::new();
        for index in (0..layout.plexes.len()).filter(|index| readable >> index & 1 == 1) {
            let found = self.read_any(layout, 1 << index, &range).await;
            copies.extend(found.unreadable.is_empty().then_some(found.data));
        }
        copies
    }

    async fn compare_chunk(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        chunk: &Range<u64>,
        repair: Repair,
        stored: Option<u32>,
        compared: &mut Compared,
    ) -> Result<(), SyncError> {
        let region = tracker.regions_of(chunk).start;
        let readable = layout.readable(region);
        let order = (0..layout.plexes.len()).filter(|index| readable >> index & 1 == 1);
        let reads = order.map(|index| {
            boxed(async move { (index, self.read_any(layout, 1 << index, chunk).await) })
        });
        let contents: Vec<(usize, Found)> = join_all(reads).await;
        let is_bad = |found: &Found, block: &Range<u64>| {
            found
                .unreadable
                .iter()
                .any(|range| range.start < block.end && block.start < range.end)
        };
        let whole = || {
            contents
                .iter()
                .filter(|(_, found)| found.unreadable.is_empty())
        };
        let proven = stored
            .and_then(|sum| whole().find(|(_, found)| crc32c::crc32c(&found.data) == sum))
            .map(|(index, _)| *index);
        let mut sum = Some(0);
        let mut at = chunk.start;
        // Runs of blocks with the same result: (range, mask of differing plexes, mask of unreadable plexes, trusted plex).
        let mut places: Vec<(Range<u64>, u8, u8, Trusted)> = Vec::new();
        while at < chunk.end {
            let block = at..(at + BLOCK_BYTES).min(chunk.end);
            let within = (block.start - chunk.start) as usize..(block.end - chunk.start) as usize;
            let copies = contents.iter().filter(|(_, found)| !is_bad(found, &block));
            let copies: Vec<(usize, &[u8])> = copies
                .map(|(index, found)| (*index, &found.data[within.clone()]))
                .collect();
            let trusted = copies
                .iter()
                .find(|(index, _)| Some(*index) == proven)
                .or_else(|| trusted(layout, &copies, &block, repair));
            let (mut differ, mut bad) = (0u8, 0u8);
            for (index, found) in &contents {
                if is_bad(found, &block) {
                    bad |= 1 << index;
                } else if let Some((_, right)) = trusted.or(copies.first())
                    && found.data[within.clone()] != **right
                {
                    differ |= 1 << index;
                }
            }
            sum = sum
                .zip(trusted)
                .map(|(sum, (_, data))| crc32c::crc32c_append(sum, data));
            if differ | bad != 0 {
                let source = trusted.map(|(index, _)| (*index, proven.is_some()));
                match places.last_mut() {
                    Some((range, d, b, s))
                        if range.end == block.start && (*d, *b, *s) == (differ, bad, source) =>
                    {
                        range.end = block.end;
                    }
                    _ => places.push((block.clone(), differ, bad, source)),
                }
            }
            at = block.end;
        }
        let is_accepted = matches!(repair, Repair::Believing(_));
        if stored.is_some() && sum != stored && whole().count() == contents.len() && !is_accepted {
            compared.corrupt.push(chunk.clone());
            compared.sums.push(stored);
            return Ok(());
        }
        compared.sums.push(
            sum.filter(|_| {
                repair != Repair::No || places.iter().all(|(_, differ, ..)| *differ == 0)
            }),
        );
        let mut written = 0u8;
        for (range, differ, bad, source) in places {
            let mut repaired = false;
            if repair != Repair::No
                && let Some((source, _)) = source
                && let Some((_, right)) = contents.iter().find(|(index, _)| *index == source)
            {
                let data = right.data.slice(
                    (range.start - chunk.start) as usize..(range.end - chunk.start) as usize,
                );
                let regions = region..region + 1;
                let mut fan_out = self.fan_out(layout, tracker, OperationKind::Write, regions);
                let change = Change::Data(data);
                let having = 1 << source;
                push_copies(&mut fan_out, layout, having, differ | bad, &range, &change)?;
                fan_out.valid = differ | bad | 1 << source;
                fan_out.for_client().await?;
                written |= differ | bad | 1 << source;
                repaired = true;
            }
            let names = |mask: u8| -> Vec<Uuid> {
                layout
                    .plexes
                    .iter()
                    .enumerate()
                    .filter(|(index, _)| mask >> index & 1 == 1)
                    .map(|(_, plex)| plex.uuid)
                    .collect()
            };
            for plex in names(bad) {
                compared.unreadable.push((plex, range.clone(), repaired));
            }
            if differ != 0 {
                compared.mismatches.push(Mismatch {
                    range,
                    plexes: names(differ),
                    is_decided: source.is_some(),
                    by_checksum: source.is_some_and(|(_, by_checksum)| by_checksum),
                    repaired,
                });
            }
        }
        if written != 0 {
            // A repair must be durable before it is reported.
            self.flushes(layout, tracker, written, 0..0)
                .for_client()
                .await?;
        }
        Ok(())
    }
}

/// Which of the copies of a block is right, if that can be said. Each comes with the index of its plex in the layout.
fn trusted<'a, 'b, D>(
    layout: &Layout<D>,
    copies: &'a [(usize, &'b [u8])],
    block: &Range<u64>,
    repair: Repair,
) -> Option<&'a (usize, &'b [u8])> {
    let is_named =
        |(index, _): &&(usize, &[u8])| repair == Repair::Believing(layout.plexes[*index].uuid);
    if let Some(named) = copies.iter().find(is_named) {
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
