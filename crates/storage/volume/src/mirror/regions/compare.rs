//! Comparing plexes, region by region, while clients go on.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use uuid::Uuid;

use super::RegionTracker;
use super::copy::{BLOCK_BYTES, CHUNK_BYTES, Found, Pace, SyncError};
use crate::mirror::plex_fan_out::OperationKind;
use crate::mirror::write::{Change, push_copies};
use crate::mirror::write_table::Use;
use crate::mirror::{Layout, Mirror};
use crate::translate::Area;
use block::BlockDevice;

/// What is done where plexes differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Nothing.
    No,
    /// They are made like one that passes the stored checksum, or else like more than half of those that can be read. Without
    /// either nothing is written.
    ByMajority,
    /// The same, but this plex comes before the majority where it has valid data and can be read. It counts even if no copy
    /// passes the checksum.
    Believing(Uuid),
}

/// A place where plexes differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The bytes.
    pub range: Range<u64>,
    /// The plexes that differ from the one that is believed; if none is, from the first.
    pub plexes: Vec<Uuid>,
    /// A majority, a checksum or the operator says what is right.
    pub is_decided: bool,
    /// It is a checksum.
    pub by_checksum: bool,
    /// They were made the same.
    pub repaired: bool,
}

/// The index of the plex that is right, and whether its checksum says so.
type Believed = Option<(usize, bool)>;

/// What a comparison found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// Where plexes differ.
    pub mismatches: Vec<Mismatch>,
    /// What a plex could not read, and whether it was written again from another one.
    pub unreadable: Vec<(Uuid, Range<u64>, bool)>,
    /// The chunks that fail their checksum in every copy. They are left alone.
    pub corrupt: Vec<Range<u64>>,
    /// The pace said stop.
    pub stopped: bool,
    /// For each chunk, the checksum of what all copies have now. `None` where they still differ.
    pub sums: Vec<Option<u32>>,
}

impl<D: BlockDevice> Mirror<D> {
    /// Compares all plexes that have valid data in a region, block by block, and repairs as `repair` says. `stored`
    /// has the checksums of the region's chunks, or is empty. The caller keeps the region from becoming clean meanwhile.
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
        let mut compared = Compared::default();
        let mut at = None;
        loop {
            let Some(_permit) = pace.permit(CHUNK_BYTES).await else {
                compared.stopped = true;
                return Ok(compared);
            };
            let tracked = self.tracked()?;
            let (layout, tracker) = (tracked.layout(), tracked.tracker());
            let bytes = tracker.bytes_of(region, layout.map.size_bytes());
            let start = at.unwrap_or(bytes.start);
            if start >= bytes.end {
                return Ok(compared);
            }
            let chunk = start..(start + CHUNK_BYTES).min(bytes.end);
            let _locked = self.table.take(chunk.clone(), Use::Write).await;
            if tracker.is_retired() {
                compared.stopped = true;
                return Ok(compared);
            }
            let sum = stored
                .get(compared.sums.len())
                .copied()
                .filter(|_| !tracker.is_dirty(region..region + 1));
            self.compare_chunk(layout, tracker, &chunk, repair, sum, &mut compared)
                .await?;
            at = Some(chunk.end);
        }
    }

    /// What each copy has of a range within one region. It is for data that has failed its own checksum.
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
        let mut contents: Vec<(usize, Found)> = Vec::new();
        for index in order {
            let found = self.read_any(layout, 1 << index, chunk).await;
            contents.push((index, found));
        }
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
        // By block, then joined: (range, plexes that differ by bit, plexes that cannot read it by bit, the believed one).
        let mut places: Vec<(Range<u64>, u8, u8, Believed)> = Vec::new();
        while at < chunk.end {
            let block = at..(at + BLOCK_BYTES).min(chunk.end);
            let within = (block.start - chunk.start) as usize..(block.end - chunk.start) as usize;
            let copies = contents.iter().filter(|(_, found)| !is_bad(found, &block));
            let copies: Vec<(usize, &[u8])> = copies
                .map(|(index, found)| (*index, &found.data[within.clone()]))
                .collect();
            let believed = copies
                .iter()
                .find(|(index, _)| Some(*index) == proven)
                .or_else(|| believed(layout, &copies, &block, repair));
            let (mut differ, mut bad) = (0u8, 0u8);
            for (index, found) in &contents {
                if is_bad(found, &block) {
                    bad |= 1 << index;
                } else if let Some((_, right)) = believed.or(copies.first())
                    && found.data[within.clone()] != **right
                {
                    differ |= 1 << index;
                }
            }
            sum = sum
                .zip(believed)
                .map(|(sum, (_, data))| crc32c::crc32c_append(sum, data));
            if differ | bad != 0 {
                let source = believed.map(|(index, _)| (*index, proven.is_some()));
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
            // Nobody is told of a repair that a power cut undoes.
            self.flushes(layout, tracker, written, 0..0)
                .for_client()
                .await?;
        }
        Ok(())
    }
}

/// Which of the copies of a block is right, if that can be said. Each comes with the index of its plex in the layout.
fn believed<'a, 'b, D>(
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
