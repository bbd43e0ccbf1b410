//! Writes, zeroes and flushes of a volume with a region log.
//!
//! A write locks its range in the write table, and makes its extents active in the log unless they are. It then goes in parallel
//! to all plexes that take writes there. Those are looked up after the regions are dirty, because that step makes the other
//! plexes stale there. The write is acknowledged when all have completed it. [`super::plex_fan_out`] describes what happens
//! when one does not.

use std::ops::Range;
use std::pin::pin;

use bytes::Bytes;
use smallvec::SmallVec;

use super::checksums::Table;
use super::checksums::probes::{Rule, keeps};
use super::io::{whole_blocks, zero_range};
use super::plex_fan_out::{OperationKind, PlexFanOut};
use super::regions::{RegionTracker, Writing};
use super::reports::Report;
use super::write_table::{RangeGuard, Use};
use super::{Layout, LayoutGuard, Mirror, Plexes};
use crate::layer::{Admission, bounds};
use crate::translate::{Area, DeviceRange};
use block::join::boxed;
use block::{Announcement, BlockDevice, DataWrite, Written};
use pool_device::device::Device;
use pool_device::error::VolumeError;

/// The most bytes that a mirrored volume zeroes in one operation.
const ZERO_BYTES: u64 = 32 << 20;

/// A run of a volume whose regions are all on the same plexes.
pub(super) struct Run {
    pub(super) range: Range<u64>,
    /// The plexes that receive writes or may serve reads.
    pub(super) plexes: Plexes,
    /// Those that have valid data.
    pub(super) valid: Plexes,
}

/// Where a run lies on a plex that has it in one piece.
pub(super) struct Place<'a, D> {
    /// Position in [`Layout::plexes`].
    pub(super) plex: usize,
    pub(super) range: DeviceRange,
    device: &'a Device<D>,
}

impl<D: BlockDevice> Place<'_, D> {
    /// Writes if the device accepts all of it without waiting. After `false`, the content of the range is undefined.
    fn write_now(&self, layout: &Layout<D>, data: &Bytes) -> bool {
        !layout.read_modify_write && self.device.write_now(self.range.device_offset_bytes, data)
    }

    pub(super) fn write(
        &self,
        layout: &Layout<D>,
        data: &Bytes,
        how: DataWrite<'_>,
    ) -> impl Future<Output = Result<Written, VolumeError>> {
        layout.write_range(&self.range, data.clone(), how)
    }
}

impl<D: BlockDevice> Layout<D> {
    /// The runs of a range, by the plexes that writes go to.
    pub(super) fn runs(
        &self,
        tracker: &RegionTracker<D>,
        range: &Range<u64>,
    ) -> SmallVec<[Run; 2]> {
        let mut runs = SmallVec::<[Run; 2]>::new();
        for region in tracker.regions_of(range) {
            let bytes = tracker.bytes_of(region, self.map.size_bytes());
            let part = bytes.start.max(range.start)..bytes.end.min(range.end);
            let takers = self.select_slots(|slot| slot.takes_writes(region));
            let valid = self.valid(region);
            // A plex may have become valid between the two checks.
            let plexes = takers | valid;
            match runs.last_mut() {
                Some(last) if (last.plexes, last.valid) == (plexes, valid) => {
                    last.range.end = part.end;
                }
                _ => runs.push(Run {
                    range: part,
                    plexes,
                    valid,
                }),
            }
        }
        runs
    }

    /// The two places of a run, if exactly two plexes have it, each in one piece, and no extents are shared. A plex on another
    /// server comes first, so that its write travels while the local one runs.
    fn two_places(&self, run: &Run) -> Option<[Place<'_, D>; 2]> {
        if self.shares || run.plexes.len() != 2 {
            return None;
        }
        let mut order = (run.plexes & self.remote)
            .iter()
            .chain((run.plexes - self.remote).iter());
        let (first, second) = (order.next()?, order.next()?);
        Some([self.place(first, run)?, self.place(second, run)?])
    }

    fn place(&self, plex: usize, run: &Run) -> Option<Place<'_, D>> {
        let area = Area::Public {
            plex: self.plexes[plex].position,
        };
        let length_bytes = run.range.end - run.range.start;
        let ranges = self.map.translate(area, run.range.start, length_bytes);
        // The general path reports any error.
        let [range] = ranges.ok()?.into_inner().ok()?;
        let device = self.device(&range).ok()?;
        Some(Place {
            plex,
            range,
            device,
        })
    }

    /// The range that a write must lock.
    pub(super) fn locked(&self, range: &Range<u64>) -> Range<u64> {
        if self.read_modify_write || self.checksums.is_some() {
            whole_blocks(range.start, range.end - range.start)
        } else {
            range.clone()
        }
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// The bytes of an operation.
    ///
    /// # Errors
    /// [`VolumeError::OutOfBounds`].
    pub(super) fn bounds(
        &self,
        layout: &Layout<D>,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Range<u64>, VolumeError> {
        bounds(offset_bytes, length_bytes, layout.map.size_bytes())
    }

    /// Zeroes in pieces. Devices zero at very different speeds, and the slower one must not count as hung.
    pub(super) async fn mirror_zero(
        &self,
        mut layout: LayoutGuard<D>,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        let range = self.bounds(&layout, offset_bytes, length_bytes)?;
        let mut at = range.start;
        loop {
            let end = (at / ZERO_BYTES + 1) * ZERO_BYTES;
            let end = end.min(range.end);
            let change = Change::Zeroes {
                length_bytes: end - at,
                deallocate,
            };
            self.mirror_write(layout, at, change, admission).await?;
            if end == range.end {
                return Ok(());
            }
            at = end;
            layout = self.admit_change(at, range.end - at, admission).await?;
        }
    }

    pub(super) async fn mirror_write(
        &self,
        layout: LayoutGuard<D>,
        offset_bytes: u64,
        change: Change,
        admission: impl Admission,
    ) -> Result<Written, VolumeError> {
        let mut layout = layout.counted();
        loop {
            let range = self.bounds(&layout, offset_bytes, change.length_bytes())?;
            let Some(tracker) = &layout.tracker else {
                // The volume has dropped its tracker since the first check of the layout.
                let wanted = change.wanted();
                return match change {
                    Change::Data(data) | Change::Durable(data) => {
                        layout
                            .write_only(&self.table, offset_bytes, data, wanted)
                            .await
                    }
                    Change::Zeroes {
                        length_bytes,
                        deallocate,
                    } => layout
                        .zero_only(&self.table, offset_bytes, length_bytes, deallocate)
                        .await
                        .map(|()| Written::Cached),
                };
            };
            if let Some(table) = layout.checksums.as_ref().filter(|table| table.is_crowded()) {
                boxed(self.slow_down(table, admission)).await?;
            }
            if tracker.lacks_room(&range) {
                boxed(self.wait_for_room(tracker, &range, admission)).await?;
            }
            let locked = self.lock_for(layout.locked(&range), admission).await?;
            if tracker.is_retired() {
                drop((locked, layout));
                let admitted = self.admit_change(offset_bytes, change.length_bytes(), admission);
                layout = admitted.await?.counted();
                continue;
            }
            let _load = tracker.load();
            layout.note_client();
            return self.write_locked(&layout, tracker, range, change).await;
        }
    }

    /// Locks the range of a write. A fence can withdraw it meanwhile, because a job may hold the range while it waits for a disk.
    pub(super) async fn lock_for(
        &self,
        range: Range<u64>,
        admission: impl Admission,
    ) -> Result<RangeGuard<'_>, VolumeError> {
        if let Some(locked) = self.table.take_now(range.clone(), Use::Write) {
            return Ok(locked);
        }
        let locking = async { Ok(self.table.take(range, Use::Write).await) };
        let withdrawn = async {
            loop {
                self.clock.pause().await;
                admission.check()?;
            }
        };
        boxed(futures_lite::future::or(locking, withdrawn)).await
    }

    /// Writes a range that the caller has locked.
    pub(super) async fn write_locked(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        range: Range<u64>,
        change: Change,
    ) -> Result<Written, VolumeError> {
        let table = layout.active_checksums();
        match table {
            _ if range.is_empty() => Ok(change.wanted()),
            Some(table) if layout.locked(&range) != range => {
                boxed(self.write_partial_blocks(layout, tracker, table, range, change)).await
            }
            _ => {
                self.write_blocks(layout, tracker, table, range, change)
                    .await
            }
        }
    }

    /// Writes a locked range. With a `table`, it has only whole blocks, or lies within one block.
    pub(super) async fn write_blocks(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: Option<&Table>,
        range: Range<u64>,
        change: Change,
    ) -> Result<Written, VolumeError> {
        let mut writing = tracker.begin_write(&range);
        if let Some(sequence) = writing.needed() {
            self.make_dirty(
                layout,
                tracker,
                &writing,
                tracker.regions_of(&range),
                sequence,
            )
            .await?;
        }
        let pinned = table.filter(|table| table.pins.touch(&range));
        if let Some(table) = pinned {
            boxed(self.prepare_pinned_write(layout, tracker, table, &range)).await?;
        }
        let mut least = change.wanted();
        for run in layout.runs(tracker, &range) {
            let part = change.part(
                run.range.start - range.start,
                run.range.end - run.range.start,
            );
            let summed = table.map(|table| (table, run.range.clone(), part.sums()));
            let announcement = writing.announcement(&run.range);
            let mut written = self
                .write_run(layout, tracker, run, part, announcement)
                .await;
            if pinned.is_some() && written.is_ok() {
                // A pinned checksum must not become durable before its data.
                written = boxed(
                    self.flushes(layout, tracker, layout.all(), 0..0)
                        .for_client(),
                )
                .await
                .and(written);
            }
            if let Some((table, range, sums)) = summed {
                table.note_write(&range, sums, written.is_err());
                if pinned.is_some() {
                    // Until the new checksums are stored, the range is reported as unprotected.
                    table.make_due(&range);
                }
            }
            least = least.min(written?);
        }
        writing.is_durable = least.is_durable();
        Ok(least)
    }

    /// Makes the extents of a write active, durably.
    async fn make_dirty(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        writing: &Writing<'_, D>,
        regions: Range<u32>,
        sequence: u64,
    ) -> Result<(), VolumeError> {
        if writing.wants_room() {
            self.ask_for_room(tracker);
        }
        let rule = match layout.checksums {
            Some(_) => Rule::DirtyBeforeWrite,
            None => Rule::DirtyWithoutChecksums,
        };
        if keeps(rule) {
            self.log_dirty(layout, tracker, regions, sequence).await?;
        }
        if layout.checksums.is_some() {
            boxed(self.leavers_gone(layout, tracker)).await?;
        }
        writing.show();
        Ok(())
    }

    /// The fan-out that makes change `sequence` durable in all logs.
    pub(super) fn logs<'a>(
        &'a self,
        layout: &'a Layout<D>,
        tracker: &'a RegionTracker<D>,
        regions: Range<u32>,
        sequence: u64,
    ) -> PlexFanOut<'a, D> {
        self.change_mark.note();
        let mut fan_out = self.fan_out(layout, tracker, OperationKind::Log, regions);
        // Not the plexes of the layout: a joining plex needs the change before this layout is replaced.
        fan_out.names = tracker.logged();
        for index in 0..fan_out.names.len() {
            let uuid = fan_out.names[index];
            let device = tracker.log_device(uuid).unwrap_or_default();
            fan_out.push(index, device, tracker.persist(uuid, sequence));
            fan_out.valid.insert(index);
        }
        fan_out
    }

    pub(super) fn fan_out<'a>(
        &'a self,
        layout: &'a Layout<D>,
        tracker: &'a RegionTracker<D>,
        what: OperationKind,
        regions: Range<u32>,
    ) -> PlexFanOut<'a, D> {
        PlexFanOut {
            volume: self,
            tracker,
            what,
            names: layout.plexes.iter().map(|plex| plex.uuid).collect(),
            regions,
            valid: Plexes::NONE,
            parts: SmallVec::new(),
            starts_untimed: false,
            is_patient: false,
        }
    }

    /// An empty fan-out for the write of a run.
    #[inline]
    pub(super) fn fan_out_of<'a>(
        &'a self,
        layout: &'a Layout<D>,
        tracker: &'a RegionTracker<D>,
        run: &Run,
    ) -> PlexFanOut<'a, D> {
        let regions = tracker.regions_of(&run.range);
        PlexFanOut {
            valid: run.valid,
            ..self.fan_out(layout, tracker, OperationKind::Write, regions)
        }
    }

    /// Writes a run to its plexes.
    async fn write_run(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        run: Run,
        change: Change,
        announcement: Option<Announcement>,
    ) -> Result<Written, VolumeError> {
        if run.valid.is_empty() {
            return Err(self.no_copy_of(&run.range));
        }
        let regions = tracker.regions_of(&run.range);
        let fan_out = || self.fan_out_of(layout, tracker, &run);
        let is_shared = run.plexes.len() > 1 && run.plexes.overlaps(layout.remote);
        let announcement = announcement.filter(|_| is_shared);
        let result = match (layout.two_places(&run), &change, announcement) {
            (Some(places), Change::Data(data) | Change::Durable(data), Some(announcement))
                if !layout.remote.has(places[1].plex) =>
            {
                let data = (data, change.wanted());
                self.write_announced(layout, tracker, &run, places, data, announcement)
                    .await
            }
            (Some([one, other]), Change::Data(data) | Change::Durable(data), None) => {
                let wanted = change.wanted();
                if !wanted.is_durable()
                    && one.write_now(layout, data)
                    && other.write_now(layout, data)
                {
                    self.note_operation(OperationKind::Write);
                    return Ok(Written::Cached);
                }
                // The common asynchronous case, which needs no allocation.
                let first = pin!(one.write(layout, data, layout.data_write(one.plex, wanted)));
                let second = pin!(other.write(layout, data, layout.data_write(other.plex, wanted)));
                let mut fan_out = fan_out();
                fan_out.lend(one.plex, one.range.device, first);
                fan_out.lend(other.plex, other.range.device, second);
                fan_out.starts_untimed = true;
                fan_out.for_client().await.map(|()| fan_out.written())
            }
            (.., announcement) => {
                let mut plexes = run.plexes;
                if let Some(announcement) = announcement {
                    plexes = boxed(self.announce(layout, fan_out(), plexes, announcement)).await?;
                }
                let mut fan_out = fan_out();
                push_writes(&mut fan_out, layout, plexes, &run.range, &change)?;
                fan_out.for_client().await.map(|()| fan_out.written())
            }
        };
        if result.is_err() {
            // Each plex may have a part of the write. Mark the regions before the range is unlocked, so that no read sees the
            // difference. A plex that is being filled must copy them again, unless it is about to become valid.
            let mut trusted = run.valid.len();
            for (index, plex) in layout.plexes.iter().enumerate() {
                if (run.plexes - run.valid).has(index) {
                    let given_up = regions
                        .clone()
                        .all(|region| tracker.give_up_if_stale(plex.uuid, region..region + 1));
                    trusted += usize::from(!given_up);
                }
            }
            // Settling also gives the range checksums again.
            if trusted > 1 || layout.checksums.is_some() {
                tracker.unsettle(&run.range);
            }
        }
        result
    }

    /// Makes all completed writes durable on every attached plex.
    pub(super) async fn mirror_flush(&self, layout: LayoutGuard<D>) -> Result<(), VolumeError> {
        let Some(tracker) = &layout.tracker else {
            return layout.flush(layout.only()).await;
        };
        self.flushes(&layout, tracker, layout.all(), 0..0)
            .for_client()
            .await
    }

    /// The fan-out that flushes the devices of some plexes.
    pub(super) fn flushes<'a>(
        &'a self,
        layout: &'a Layout<D>,
        tracker: &'a RegionTracker<D>,
        plexes: Plexes,
        regions: Range<u32>,
    ) -> PlexFanOut<'a, D> {
        let mut fan_out = self.fan_out(layout, tracker, OperationKind::Flush, regions);
        let mut devices = SmallVec::<[usize; 4]>::new();
        for (index, plex) in layout.plexes.iter().enumerate() {
            if !plexes.has(index) {
                continue;
            }
            fan_out.valid.insert(index);
            for device in layout.map.plex_devices(plex.position) {
                match devices.iter().position(|seen| seen == device) {
                    Some(part) => fan_out.share(part, index),
                    None => {
                        devices.push(*device);
                        let uuid = layout.map.devices()[*device];
                        fan_out.push(index, uuid, layout.flush_device(*device));
                    }
                }
            }
        }
        fan_out
    }

    /// Whether the plex is in the present layout. A volume that is closed has none.
    pub(super) fn takes_part(&self, plex: uuid::Uuid) -> bool {
        self.layout
            .load()
            .as_ref()
            .is_some_and(|layout| layout.plex(plex).is_some())
    }

    pub(super) fn report(&self, report: Report) {
        self.reports.push(report);
    }

    pub(super) fn no_copy(&self) -> VolumeError {
        self.no_copy_of(&(0..0))
    }

    pub(super) fn no_copy_of(&self, range: &Range<u64>) -> VolumeError {
        VolumeError::NoCopy {
            volume: self.record.load().name.clone(),
            offset_bytes: range.start,
            length_bytes: range.end - range.start,
        }
    }
}

/// Adds the device operations of a change on some plexes. An extent that two plexes share is written once, and the operation
/// counts for both, even if only one is in `plexes`. Otherwise it could be abandoned with that plex, and land after a later
/// write to the other.
pub(super) fn push_writes<'a, D: BlockDevice>(
    fan_out: &mut PlexFanOut<'a, D>,
    layout: &'a Layout<D>,
    plexes: Plexes,
    range: &Range<u64>,
    change: &Change,
) -> Result<(), VolumeError> {
    push_copies(fan_out, layout, Plexes::NONE, plexes, range, change)
}

/// As [`push_writes`], for data that the plexes `having` already have. None of their extents is written.
pub(super) fn push_copies<'a, D: BlockDevice>(
    fan_out: &mut PlexFanOut<'a, D>,
    layout: &'a Layout<D>,
    having: Plexes,
    plexes: Plexes,
    range: &Range<u64>,
    change: &Change,
) -> Result<(), VolumeError> {
    let length_bytes = range.end - range.start;
    let mut places = SmallVec::<[DeviceRange; 4]>::new();
    let first = fan_out.parts.len();
    let others = if layout.shares {
        layout.all() - plexes - having
    } else {
        Plexes::NONE
    };
    for index in [having, plexes - having, others]
        .into_iter()
        .flat_map(Plexes::iter)
    {
        let plex = &layout.plexes[index];
        let area = Area::Public {
            plex: plex.position,
        };
        for place in layout.map.translate(area, range.start, length_bytes)? {
            let shared = layout
                .shares
                .then(|| places.iter().position(|other| *other == place))
                .flatten();
            if let Some(part) = shared {
                fan_out.share(first + part, index);
                continue;
            }
            if others.has(index) {
                continue;
            }
            places.push(place);
            if having.has(index) {
                fan_out.push(index, place.device, async { Ok(()) });
                continue;
            }
            let part = change.part(place.area_offset_bytes - range.start, place.length_bytes);
            fan_out.push_write(index, place.device, async move {
                let wanted = part.wanted();
                match part {
                    Change::Data(data) | Change::Durable(data) => {
                        let how = layout.data_write(index, wanted);
                        layout.write_range(&place, data, how).await
                    }
                    Change::Zeroes {
                        length_bytes,
                        deallocate,
                    } => {
                        let at = place.device_offset_bytes;
                        zero_range(layout.device(&place)?, at, length_bytes, deallocate).await?;
                        Ok(Written::Cached)
                    }
                }
            });
        }
    }
    Ok(())
}

/// What is written.
#[derive(Clone)]
pub(super) enum Change {
    /// These bytes.
    Data(Bytes),
    /// These bytes, and the devices are asked to make them durable.
    Durable(Bytes),
    /// Zeroes.
    Zeroes {
        /// Their length.
        length_bytes: u64,
        /// The space may be deallocated.
        deallocate: bool,
    },
}

impl Change {
    #[inline]
    pub(super) fn of(data: Bytes, wanted: Written) -> Change {
        match wanted {
            Written::Cached => Change::Data(data),
            Written::Durable => Change::Durable(data),
        }
    }

    pub(super) fn wanted(&self) -> Written {
        Written::durable_if(matches!(self, Change::Durable(_)))
    }

    pub(super) fn length_bytes(&self) -> u64 {
        match self {
            Change::Data(data) | Change::Durable(data) => data.len() as u64,
            Change::Zeroes { length_bytes, .. } => *length_bytes,
        }
    }

    /// A part of it.
    pub(super) fn part(&self, start: u64, length_bytes: u64) -> Change {
        match self {
            Change::Data(data) | Change::Durable(data) => {
                let part = data.slice(start as usize..(start + length_bytes) as usize);
                Change::of(part, self.wanted())
            }
            Change::Zeroes { deallocate, .. } => Change::Zeroes {
                length_bytes,
                deallocate: *deallocate,
            },
        }
    }
}
