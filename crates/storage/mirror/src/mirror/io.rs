//! Reads and writes of the device ranges of one area: translation, splitting, and alignment for direct I/O.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use super::Layout;
use super::write_table::{Use, WriteTable};
use crate::layer::Read;
use crate::translate::{Area, DeviceRange};
use block::join::{boxed, join_all};
use block::{
    Allocation, BATCH_MAX, Batched, BlockDevice, DataWrite, IO_ALIGNMENT_BYTES, Written,
    aligned_buffer,
};
use pool_device::device::Device;
use pool_device::error::VolumeError;

impl<D: BlockDevice> Layout<D> {
    /// The device of a range. Without a tracker, every operation is a client's, so this notes a use by a client.
    fn device_for(&self, range: &DeviceRange) -> Result<&Arc<Device<D>>, VolumeError> {
        let device = self.device(range)?;
        if self.tracker.is_none() {
            device.note_client();
        }
        Ok(device)
    }

    /// Fills `buf` from the area, if one device can supply all of it without waiting.
    pub(super) fn read_now(&self, area: Area, offset_bytes: u64, buf: &mut [u8]) -> bool {
        let length_bytes = buf.len() as u64;
        self.at_one_place(area, offset_bytes, length_bytes)
            .is_some_and(|(device, place)| device.read_now(place, buf))
    }

    /// Writes to the only plex of a volume without a tracker, if one device accepts all of it without waiting.
    pub(super) fn write_now(&self, offset_bytes: u64, data: &[u8]) -> bool {
        // A write that must lock whole device blocks is left to `write_only`.
        !self.read_modify_write
            && self
                .at_one_place(self.only(), offset_bytes, data.len() as u64)
                .is_some_and(|(device, place)| device.write_now(place, data))
    }

    /// [`Layout::read_now`] and [`Layout::write_now`] for a batch, on the only plex. Each device gets its operations in one
    /// call.
    pub(super) fn batch_now(&self, batch: &mut [Batched<'_>], may_write: bool) {
        let may_write = may_write && !self.read_modify_write;
        let place = |one: &Batched<'_>| {
            let length_bytes = one.length_bytes() as u64;
            let place = self.at_one_place(self.only(), one.offset_bytes, length_bytes);
            place.filter(|_| may_write || !one.writes())
        };
        let mut places: SmallVec<[_; BATCH_MAX]> = SmallVec::new();
        places.extend(batch.iter().map(place));
        while let Some(&(device, _)) = places.iter().flatten().next() {
            let mut own: SmallVec<[_; BATCH_MAX]> = SmallVec::new();
            for (one, place) in batch.iter_mut().zip(&mut places) {
                if let Some((_, at)) = place.take_if(|(other, _)| std::ptr::eq(*other, device)) {
                    own.push(one.at(at));
                }
            }
            device.batch_now(&mut own);
        }
    }

    /// The device and offset of a range of an area, if the range is contiguous on one device.
    fn at_one_place(
        &self,
        area: Area,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Option<(&Device<D>, u64)> {
        let ranges = self.map.translate(area, offset_bytes, length_bytes);
        match ranges.as_deref() {
            Ok([range]) => Some((&**self.device_for(range).ok()?, range.device_offset_bytes)),
            _ => None,
        }
    }

    /// Fills `buf` from the area, without a time limit.
    pub(super) async fn read(&self, area: Area, offset_bytes: u64, buf: BytesMut) -> Read {
        let read = async |device: &Arc<Device<D>>, at, buf| device.read_data(at, buf).await;
        self.read_with(area, offset_bytes, buf, &read).await
    }

    /// Fills `buf` from the area by calling `read`. Parts on different device ranges are read in parallel.
    pub(super) async fn read_with(
        &self,
        area: Area,
        offset_bytes: u64,
        mut buf: BytesMut,
        read: &impl AsyncFn(&Arc<Device<D>>, u64, BytesMut) -> Read,
    ) -> Read {
        let ranges = match self.map.translate(area, offset_bytes, buf.len() as u64) {
            Ok(ranges) => ranges,
            Err(error) => return (Err(error), buf),
        };
        if let [range] = ranges.as_slice() {
            return self.read_one(range, buf, read).await;
        }
        // Split the buffer into parts, and rejoin them when all reads have ended.
        let parts: Vec<_> = ranges
            .iter()
            .map(|range| {
                let part = buf.split_to(range.length_bytes as usize);
                boxed(self.read_one(range, part, read))
            })
            .collect();
        let mut result = Ok(());
        let mut whole: Option<BytesMut> = None;
        for (part_result, part) in join_all(parts).await {
            result = result.and(part_result);
            match &mut whole {
                Some(whole) => whole.unsplit(part),
                None => whole = Some(part),
            }
        }
        (result, whole.unwrap_or(buf))
    }

    async fn read_one(
        &self,
        range: &DeviceRange,
        mut buf: BytesMut,
        read: &impl AsyncFn(&Arc<Device<D>>, u64, BytesMut) -> Read,
    ) -> Read {
        let (device, offset_bytes) = match self.device_for(range) {
            Ok(device) => (device, range.device_offset_bytes),
            Err(error) => return (Err(error), buf),
        };
        let alignment = device.alignment_bytes();
        if is_aligned(alignment, offset_bytes, &buf) {
            return read(device, offset_bytes, buf).await;
        }
        let alignment = alignment as u64;
        let start = offset_bytes / alignment * alignment;
        // The end of an extent is aligned, so rounding up stays inside it.
        let end = (offset_bytes + buf.len() as u64).next_multiple_of(alignment);
        let (result, whole) = read(device, start, aligned_buffer((end - start) as usize)).await;
        if result.is_ok() {
            let at = (offset_bytes - start) as usize;
            let length = buf.len();
            buf.copy_from_slice(&whole[at..at + length]);
        }
        (result, buf)
    }

    /// Writes to an area, with the parts on different device ranges in parallel. If a device needs a coarser alignment, the
    /// caller must exclude overlapping writes.
    pub(super) async fn write_as(
        &self,
        area: Area,
        offset_bytes: u64,
        mut data: Bytes,
        wanted: Written,
    ) -> Result<Written, VolumeError> {
        let ranges = self.map.translate(area, offset_bytes, data.len() as u64)?;
        if let [range] = ranges.as_slice() {
            return self
                .write_range(range, data, DataWrite::plain(wanted))
                .await;
        }
        let parts = ranges.iter().map(|range| {
            let part = data.split_to(range.length_bytes as usize);
            boxed(self.write_range(range, part, DataWrite::plain(wanted)))
        });
        let mut results = join_all(parts).await.into_iter();
        results.try_fold(wanted, |least, written| Ok(least.min(written?)))
    }

    /// [`Layout::write_as`] for data that a later flush makes durable.
    pub(super) async fn write(
        &self,
        area: Area,
        offset_bytes: u64,
        data: Bytes,
    ) -> Result<(), VolumeError> {
        self.write_as(area, offset_bytes, data, Written::Cached)
            .await
            .map(drop)
    }

    /// [`Layout::write_as`], and a flush if the write needs one. It covers no other write.
    pub(super) async fn write_durably(
        &self,
        area: Area,
        offset_bytes: u64,
        data: Bytes,
    ) -> Result<(), VolumeError> {
        match self
            .write_as(area, offset_bytes, data, Written::Durable)
            .await?
        {
            Written::Durable => Ok(()),
            Written::Cached => self.flush(area).await,
        }
    }

    /// How the volume's data is written to the plex at this position of [`Layout::plexes`].
    #[inline]
    pub(super) fn data_write(&self, plex: usize, wanted: Written) -> DataWrite<'static> {
        DataWrite {
            has_checksums: self.checksums.is_some() && self.remote.has(plex),
            ..DataWrite::plain(wanted)
        }
    }

    /// Writes `data` to a range of a device.
    pub(super) async fn write_range(
        &self,
        range: &DeviceRange,
        mut data: Bytes,
        how: DataWrite<'_>,
    ) -> Result<Written, VolumeError> {
        let wanted = how.wanted;
        let (device, mut offset_bytes) = (self.device_for(range)?, range.device_offset_bytes);
        if !planted::keeps_this_time(planted::Rule::EveryWrite) {
            return Ok(wanted);
        }
        if !planted::keeps_this_time(planted::Rule::WriteInPlace) {
            offset_bytes ^= 4096;
        }
        if !is_aligned(device.alignment_bytes(), offset_bytes, &data) {
            // Boxed: the rare case must not make the future of the common one larger.
            (offset_bytes, data) = boxed(aligned(device, offset_bytes, data)).await?;
        }
        match wanted {
            _ if how.has_checksums || how.announcing.is_some() => {
                let incarnation = self.incarnation(range)?;
                device
                    .write_remote(incarnation, offset_bytes, data, how)
                    .await
            }
            Written::Cached => device.write(offset_bytes, data).await.map(|()| wanted),
            Written::Durable => {
                let incarnation = self.incarnation(range)?;
                device
                    .try_write_durably(incarnation, offset_bytes, data)
                    .await
            }
        }
    }

    /// Writes to the only plex of a volume without a tracker. With devices that need whole blocks larger than the
    /// volume's, the blocks are locked, so that two writers of one block do not undo each other.
    pub(super) async fn write_only(
        &self,
        table: &WriteTable,
        offset_bytes: u64,
        data: Bytes,
        wanted: Written,
    ) -> Result<Written, VolumeError> {
        if !self.read_modify_write {
            return self.write_as(self.only(), offset_bytes, data, wanted).await;
        }
        let blocks = whole_blocks(offset_bytes, data.len() as u64);
        let _locked = table.take(blocks, Use::Write).await;
        self.write_as(self.only(), offset_bytes, data, wanted).await
    }

    /// Flushes the devices that back an area.
    pub(super) async fn flush(&self, area: Area) -> Result<(), VolumeError> {
        let devices = match area {
            Area::Public { plex } | Area::Log { plex } | Area::Checksums { plex } => {
                self.map.plex_devices(plex)
            }
            Area::Keys { .. } => &[],
        };
        if let [index] = devices {
            return self.flush_device(*index).await;
        }
        let flushes = devices.iter().map(|index| boxed(self.flush_device(*index)));
        join_all(flushes).await.into_iter().collect()
    }

    /// Zeroes a part of the only plex of a volume without a tracker.
    pub(super) async fn zero_only(
        &self,
        table: &WriteTable,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
    ) -> Result<(), VolumeError> {
        let ranges = self
            .map
            .translate(self.only(), offset_bytes, length_bytes)?;
        let _locked = if self.read_modify_write {
            let blocks = whole_blocks(offset_bytes, length_bytes);
            Some(table.take(blocks, Use::Write).await)
        } else {
            None
        };
        for range in &ranges {
            let device = self.device_for(range)?;
            zero_range(
                device,
                range.device_offset_bytes,
                range.length_bytes,
                deallocate,
            )
            .await?;
        }
        Ok(())
    }

    /// See `Volume::allocation`.
    pub(super) async fn allocation(
        &self,
        area: Area,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Allocation, VolumeError> {
        let ranges = self.map.translate(area, offset_bytes, length_bytes)?;
        let Some(range) = ranges.first() else {
            return Err(VolumeError::OutOfBounds {
                offset_bytes,
                length_bytes,
                size_bytes: self.map.size_bytes(),
            });
        };
        let device = self.device(range)?;
        let alignment = device.alignment_bytes() as u64;
        let start = range.device_offset_bytes / alignment * alignment;
        let end = (range.device_offset_bytes + range.length_bytes).next_multiple_of(alignment);
        let answer = device.allocation(start, end - start).await?;
        let known = answer
            .length_bytes
            .saturating_sub(range.device_offset_bytes - start);
        Ok(Allocation {
            allocated: answer.allocated,
            length_bytes: known.clamp(1, range.length_bytes),
        })
    }
}

/// The 4 KiB blocks of a volume that a range touches. Extents are multiples of them, so that they are blocks of the
/// device too.
#[inline]
pub(super) fn whole_blocks(offset_bytes: u64, length_bytes: u64) -> std::ops::Range<u64> {
    const BLOCK: u64 = IO_ALIGNMENT_BYTES as u64;
    let start = offset_bytes / BLOCK * BLOCK;
    let end = offset_bytes
        .saturating_add(length_bytes)
        .checked_next_multiple_of(BLOCK)
        .unwrap_or(u64::MAX);
    start..end
}

/// Whether the device accepts this offset and buffer as they are.
#[inline]
fn is_aligned(alignment: usize, offset_bytes: u64, data: &[u8]) -> bool {
    let mask = alignment - 1;
    (offset_bytes as usize | data.len() | data.as_ptr() as usize) & mask == 0
}

/// Widens a write to whole blocks of a device, in an aligned buffer. Returns the new offset and data.
async fn aligned<D: BlockDevice>(
    device: &Device<D>,
    offset_bytes: u64,
    data: Bytes,
) -> Result<(u64, Bytes), VolumeError> {
    let alignment = device.alignment_bytes() as u64;
    let start = offset_bytes / alignment * alignment;
    let end = (offset_bytes + data.len() as u64).next_multiple_of(alignment);
    let mut whole = aligned_buffer((end - start) as usize);
    let at = (offset_bytes - start) as usize;
    // Only blocks that are written in part must be read.
    let reads = match (
        start < offset_bytes,
        offset_bytes + (data.len() as u64) < end,
    ) {
        (false, false) => [None, None],
        (true, false) => [Some(start), None],
        (false, true) => [None, Some(end - alignment)],
        (true, true) if end - start == alignment => [Some(start), None],
        (true, true) => [Some(start), Some(end - alignment)],
    };
    for block in reads.into_iter().flatten() {
        let (result, old) = device.read(block, aligned_buffer(alignment as usize)).await;
        result?;
        let within = (block - start) as usize;
        whole[within..within + old.len()].copy_from_slice(&old);
    }
    whole[at..at + data.len()].copy_from_slice(&data);
    Ok((start, whole.freeze()))
}

/// Makes a range of a device read as zeroes. Partial device blocks at its ends are written as data.
pub(super) async fn zero_range<D: BlockDevice>(
    device: &Device<D>,
    start: u64,
    length_bytes: u64,
    deallocate: bool,
) -> Result<(), VolumeError> {
    let alignment = device.alignment_bytes() as u64;
    let end = start + length_bytes;
    let first = start.next_multiple_of(alignment).min(end);
    let last = (end / alignment * alignment).max(first);
    for (from, to) in [(start, first), (last, end)] {
        if from < to {
            let zeroes = Bytes::from(vec![0; (to - from) as usize]);
            let (at, block) = boxed(aligned(device, from, zeroes)).await?;
            device.write(at, block).await?;
        }
    }
    if first < last {
        device.write_zeroes(first, last - first, deallocate).await?;
    }
    Ok(())
}
