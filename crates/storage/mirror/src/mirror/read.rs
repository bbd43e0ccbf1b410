//! Reads of a volume with a region log.
//!
//! A read shares its range with other reads, and waits for overlapping writes. It goes to one plex that has valid data,
//! preferably on disks that keep up, and then on this server. A sequential read stays on the plex of the previous read, unless
//! that plex is busier than the others.
//! Otherwise the plex with the fewest reads in flight is chosen. If a plex fails the read or exceeds the time limit,
//! another plex serves it. See [`super::bad_sectors`] and [`super::late_reads`] for what follows.
//!
//! Regions that are unsettled are settled first. [`super::checksums`] verifies the data.

use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use smallvec::SmallVec;
use uuid::Uuid;

use super::checksums::probes::{Rule, keeps};
use super::late_reads::Reader;
use super::plex_fan_out::HANG_LIMIT;
use super::regions::{RegionTracker, Slot};
use super::write_table::Use;
use super::{Layout, LayoutGuard, Mirror, Plexes};
use crate::translate::Area;
use block::join::boxed;
use block::{Allocation, BlockDevice, aligned_buffer};
use pool_device::error::VolumeError;

/// A sequential run stays on its plex while that has at most this many more reads in flight than the least busy one.
const RUN_MAY_LAG: u32 = 4;

/// A read in flight on a plex.
struct Reading<'a>(&'a Slot);

impl<'a> Reading<'a> {
    fn new(slot: &'a Slot) -> Reading<'a> {
        // The counts only balance the load, so relaxed ordering is enough.
        slot.reads.fetch_add(1, Ordering::Relaxed);
        Reading(slot)
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.0.reads.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<D: BlockDevice> Layout<D> {
    /// Chooses the plex to read `range` from, among `plexes`, and if possible none of `avoided`. `None` when there is none.
    fn choose(&self, plexes: Plexes, avoided: Plexes, range: &Range<u64>) -> Option<usize> {
        let without =
            |all: Plexes, some| Some(all - some).filter(|it| !it.is_empty()).unwrap_or(all);
        let plexes = without(without(plexes, avoided), self.remote);
        let candidates = || {
            plexes
                .iter()
                .filter_map(|index| Some((index, self.plexes[index].slot.as_ref()?)))
        };
        let load = |slot: &Slot| slot.reads.load(Ordering::Relaxed);
        let count = plexes.len().max(1) as u64;
        let (least, _) = candidates()
            .map(|(index, slot)| {
                // Among equally busy plexes, the choice rotates with the offset.
                let turn = (range.start >> 20).wrapping_add(index as u64) % count;
                (load(slot), turn, index)
            })
            .min()
            .map(|(load, _, index)| (index, load))?;
        let least_load = self.plexes[least]
            .slot
            .as_ref()
            .map_or(0, |slot| load(slot));
        let run = candidates().find(|(_, slot)| {
            slot.next_read.load(Ordering::Relaxed) == range.start
                && load(slot) <= least_load + RUN_MAY_LAG
        });
        Some(run.map_or(least, |(index, _)| index))
    }

    /// Notes where a read on a plex ends, to detect sequential reads.
    fn note_read(&self, index: usize, range: &Range<u64>) {
        if let Some(slot) = &self.plexes[index].slot {
            slot.next_read.store(range.end, Ordering::Relaxed);
        }
    }

    /// The plexes that have valid data in the region.
    pub(super) fn valid(&self, region: u32) -> Plexes {
        self.select_slots(|slot| slot.is_valid(region))
    }

    /// The plexes that may serve a read of the region. Leaving plexes are included only if there is no other.
    pub(super) fn readable(&self, region: u32) -> Plexes {
        let staying = self.select_slots(|slot| slot.is_valid(region) && !slot.is_leaving());
        if staying.is_empty() {
            self.valid(region)
        } else {
            staying
        }
    }

    /// The plexes that may serve a read of the whole range.
    pub(super) fn readable_in(&self, range: &Range<u64>) -> Plexes {
        let regions = self.tracker.iter().flat_map(|it| it.regions_of(range));
        regions.fold(self.all(), |all, region| all & self.readable(region))
    }

    /// The device on which a plex has this byte.
    pub(super) fn device_at(&self, index: usize, offset_bytes: u64) -> Option<Uuid> {
        let plex = self.plexes[index].position;
        let places = self.map.translate(Area::Public { plex }, offset_bytes, 1);
        Some(places.ok()?.first()?.device)
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Reads from the best plex without waiting, if the range is not being written and is settled. Most reads of a mirror end
    /// here.
    pub(super) fn mirror_read_now(
        &self,
        layout: &Layout<D>,
        offset_bytes: u64,
        buf: &mut [u8],
    ) -> bool {
        let Some(tracker) = &layout.tracker else {
            return false;
        };
        let Ok(range) = self.bounds(layout, offset_bytes, buf.len() as u64) else {
            return false;
        };
        let regions = tracker.regions_of(&range);
        let Some(_locked) = self.table.take_now(range.clone(), Use::Read) else {
            return false;
        };
        if regions.len() != 1 || tracker.is_retired() || tracker.unsettled.get(regions.start) {
            return false;
        }
        let _load = tracker.load();
        let Some(index) = layout.choose(layout.readable(regions.start), layout.avoided(), &range)
        else {
            return false;
        };
        let area = Area::Public {
            plex: layout.plexes[index].position,
        };
        let read = |buf: &mut [u8]| layout.read_now(area, offset_bytes, buf);
        let done = match layout.active_checksums() {
            Some(table) => Self::read_verified_now(table, offset_bytes, buf, read),
            None => read(buf),
        };
        if done {
            layout.note_client();
            layout.note_read(index, &range);
            layout.note_seen(&range);
        }
        done
    }

    pub(super) async fn mirror_read(
        &self,
        mut layout: LayoutGuard<D>,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> (Result<(), VolumeError>, BytesMut) {
        let range = match self.bounds(&layout, offset_bytes, buf.len() as u64) {
            Ok(range) => range,
            Err(error) => return (Err(error), buf),
        };
        loop {
            let Some(tracker) = &layout.tracker else {
                return self.read_only(&layout, offset_bytes, buf).await;
            };
            let blocks = match layout.checksums {
                Some(_) if !range.is_empty() => layout.locked(&range),
                _ => range.clone(),
            };
            let locked = self.table.take(blocks, Use::Read).await;
            if tracker.is_retired() {
                drop(locked);
                layout = match self.layout() {
                    Ok(layout) => layout,
                    Err(error) => return (Err(error), buf),
                };
                continue;
            }
            let regions = tracker.regions_of(&range);
            // One copy cannot differ from another. Its checksums can wait for the keeper.
            let may_differ =
                |region| layout.checksums.is_none() || layout.readable(region).len() > 1;
            if tracker.unsettled.any(regions.clone())
                && regions.into_iter().any(may_differ)
                && !tracker.is_equal(&range)
            {
                drop(locked);
                if let Err(error) = self.settle(&layout, tracker, range.clone()).await {
                    return (Err(error), buf);
                }
                continue;
            }
            let locked = keeps(Rule::LockedRead).then_some(locked);
            let load = tracker.load();
            layout.note_client();
            let (result, buf, served) = match layout.active_checksums() {
                Some(table) if !range.is_empty() && keeps(Rule::VerifiedRead) => {
                    boxed(self.read_verified(&layout, tracker, table, &range, buf)).await
                }
                _ => match self.read_runs(&layout, tracker, &range, buf).await {
                    (Err(error), mut buf, served) if error.is_bad_sector() => {
                        let reading = self.read_around_bad_sectors(&layout, range.start, &mut buf);
                        (boxed(reading).await, buf, served)
                    }
                    read => read,
                },
            };
            if result.is_ok() {
                layout.note_seen(&range);
            }
            drop((locked, load));
            for (plex, part, is_bad_sector) in served.failed {
                boxed(self.rewrite(plex, &part, is_bad_sector)).await;
            }
            return (result, buf);
        }
    }

    /// Reads from the only plex of a volume without a tracker.
    pub(super) async fn read_only(
        &self,
        layout: &Layout<D>,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> (Result<(), VolumeError>, BytesMut) {
        match layout.read(layout.only(), offset_bytes, buf).await {
            (Err(error), mut buf) if error.is_bad_sector() => {
                let reading = self.read_around_bad_sectors(layout, offset_bytes, &mut buf);
                (boxed(reading).await, buf)
            }
            read => read,
        }
    }

    /// Reads a range that the caller has locked.
    pub(super) async fn read_runs(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        range: &Range<u64>,
        mut buf: BytesMut,
    ) -> (Result<(), VolumeError>, BytesMut, Served) {
        let mut served = Served::default();
        let mut runs = SmallVec::<[(Range<u64>, Plexes); 2]>::new();
        for region in tracker.regions_of(range) {
            let bytes = tracker.bytes_of(region, layout.map.size_bytes());
            let part = bytes.start.max(range.start)..bytes.end.min(range.end);
            let plexes = layout.readable(region);
            match runs.last_mut() {
                Some((last, same)) if *same == plexes => last.end = part.end,
                _ => runs.push((part, plexes)),
            }
        }
        let mut whole: Option<BytesMut> = None;
        let mut result = Ok(());
        for (run, plexes) in runs {
            let part = buf.split_to((run.end - run.start) as usize);
            let part = if result.is_ok() {
                let (part_result, part) =
                    self.read_run(layout, run, plexes, part, &mut served).await;
                result = part_result;
                part
            } else {
                part
            };
            match &mut whole {
                Some(whole) => whole.unsplit(part),
                None => whole = Some(part),
            }
        }
        (result, whole.unwrap_or(buf), served)
    }

    /// Reads a run from the best plex, and tries the others if that fails.
    async fn read_run(
        &self,
        layout: &Layout<D>,
        run: Range<u64>,
        mut plexes: Plexes,
        mut buf: BytesMut,
        served: &mut Served,
    ) -> (Result<(), VolumeError>, BytesMut) {
        let (mut last_error, late) = (None, self.late_plexes(layout));
        while let Some(index) = layout.choose(plexes, late, &run) {
            plexes.remove(index);
            layout.note_read(index, &run);
            served.sources.push((run.clone(), index));
            let plex = &layout.plexes[index];
            let length = buf.len();
            let area = Area::Public {
                plex: plex.position,
            };
            let _reading = plex.slot.as_deref().map(Reading::new);
            let read = match plexes.is_empty() {
                // The last plex has no time limit.
                true => Some(layout.read(area, run.start, buf).await),
                false => {
                    self.read_in_time(layout, (index, area), run.start, buf, Reader::Guest)
                        .await
                }
            };
            match read {
                Some((Ok(()), buf)) => return (Ok(()), buf),
                Some((Err(error), same)) => {
                    // The last plex can be rewritten only from one that has failed too, at another block.
                    if !plexes.is_empty() || last_error.is_some() {
                        served
                            .failed
                            .push((plex.uuid, run.clone(), error.is_bad_sector()));
                    }
                    (buf, last_error) = (same, Some(error));
                }
                None => buf = aligned_buffer(length),
            }
        }
        let error = last_error.unwrap_or_else(|| self.no_copy_of(&run));
        (Err(error), buf)
    }

    /// Waits for an operation on the plex at `position` of the map. After [`HANG_LIMIT`] it abandons the operation and returns
    /// `None`.
    pub(super) async fn ask_plex<T>(
        &self,
        layout: &Layout<D>,
        position: usize,
        operation: impl Future<Output = T>,
    ) -> Option<T> {
        let answer = self.clock.at_most(HANG_LIMIT, operation).await;
        if answer.is_none() {
            layout.count_hangs(layout.map.plex_devices(position).iter().copied());
        }
        answer
    }

    pub(super) async fn mirror_allocation(
        &self,
        layout: LayoutGuard<D>,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Allocation, VolumeError> {
        let range = self.bounds(&layout, offset_bytes, length_bytes)?;
        let Some(tracker) = &layout.tracker else {
            return layout
                .allocation(layout.only(), offset_bytes, length_bytes)
                .await;
        };
        let Some(first) = tracker.regions_of(&range).next() else {
            return layout
                .allocation(layout.only(), offset_bytes, length_bytes)
                .await;
        };
        let end = tracker
            .bytes_of(first, layout.map.size_bytes())
            .end
            .min(range.end);
        let _locked = self.table.take(range.start..end, Use::Read).await;
        let length_bytes = end - range.start;
        let source = layout.readable(first).first();
        // This answer is always safe.
        let allocated = Allocation {
            allocated: true,
            length_bytes,
        };
        let Some(index) = source.filter(|_| !tracker.unsettled.get(first)) else {
            // The plexes may differ.
            return Ok(allocated);
        };
        let area = Area::Public {
            plex: layout.plexes[index].position,
        };
        // The read or write that follows deals with a failing device, and has the other plexes.
        let Ok(answer) = layout.allocation(area, range.start, length_bytes).await else {
            return Ok(allocated);
        };
        match layout.active_checksums().filter(|_| !answer.allocated) {
            Some(table) => {
                layout.note_seen(&(range.start..range.start + answer.length_bytes));
                boxed(self.verify_hole(table, range.start, answer.length_bytes)).await
            }
            None => Ok(answer),
        }
    }
}

/// Which plexes a read has used.
#[derive(Default)]
pub(super) struct Served {
    /// Each run with the plex that it was read from, as its position in [`Layout::plexes`]. The last attempt counts.
    sources: SmallVec<[(Range<u64>, usize); 1]>,
    /// The ranges that a plex could not read, and that are to be rewritten. Each says whether it has met a bad sector.
    pub(super) failed: SmallVec<[(Uuid, Range<u64>, bool); 1]>,
}

impl Served {
    /// The plex that has returned the byte at this offset.
    pub(super) fn source_at(&self, offset_bytes: u64) -> Option<usize> {
        let found = self
            .sources
            .iter()
            .rfind(|(run, _)| run.contains(&offset_bytes));
        found.map(|(_, plex)| *plex)
    }
}
