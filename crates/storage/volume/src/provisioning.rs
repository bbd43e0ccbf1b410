//! Zeroing ranges of a volume, and asking which ranges are allocated.

use block::{Allocation, BlockDevice};

use super::{Volume, Writer};
use pool_device::error::VolumeError;

/// An unmap looks again after this many bytes whether all copies still deallocate.
const UNMAP_PIECE_BYTES: u64 = 128 << 20;

impl<D: BlockDevice> Volume<D> {
    /// Whether every copy can make a range read as zeroes without writing it; `None` while the volume is not served. The answer
    /// changes when copies come and go.
    pub fn deallocates(&self) -> Option<bool> {
        self.layout().ok().map(|layout| layout.deallocates())
    }

    /// Takes a guest's advice that it does not need a range. If the volume [deallocates](Volume::deallocates), the range reads
    /// as zeroes afterwards, as durably as after [`Volume::write`]. Otherwise nothing changes.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn unmap_as(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        let range = self.bounds(&*self.layout()?, offset_bytes, length_bytes)?;
        let mut at = range.start;
        while at < range.end && self.layout()?.deallocates() {
            let length_bytes = UNMAP_PIECE_BYTES.min(range.end - at);
            self.write_hole(at, length_bytes, writer).await?;
            at += length_bytes;
        }
        match at > range.start {
            true => self.settle_change().await,
            false => Ok(()),
        }
    }

    /// Makes the range read as zeroes; with `deallocate` gives its space back to the devices where they can. As durable as
    /// [`Volume::write`].
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn write_zeroes(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
    ) -> Result<(), VolumeError> {
        self.write_zeroes_as(offset_bytes, length_bytes, deallocate, Writer::Patient)
            .await
    }

    /// [`Volume::write_zeroes`] for a writer that may withdraw.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn write_zeroes_as(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        match deallocate {
            true => self.write_hole(offset_bytes, length_bytes, writer).await?,
            false => {
                self.zero_data(offset_bytes, length_bytes, false, writer)
                    .await?
            }
        }
        self.settle_change().await
    }

    pub(super) async fn zero_data(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        let layout = self
            .admit_change(offset_bytes, length_bytes, writer)
            .await?;
        if layout.tracker.is_none() {
            return layout
                .zero_only(&self.table, offset_bytes, length_bytes, deallocate)
                .await;
        }
        self.mirror_zero(layout, offset_bytes, length_bytes, deallocate, writer)
            .await
    }

    /// Whether the range starting at `offset_bytes` is allocated, and for how many bytes (1 to `length_bytes`) that
    /// holds.
    ///
    /// # Errors
    /// [`VolumeError`]; `length_bytes` 0 is out of bounds.
    pub async fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Allocation, VolumeError> {
        if let length_bytes @ 1.. = self.bytes_of_origin(offset_bytes, length_bytes) {
            return Ok(Allocation {
                allocated: true,
                length_bytes,
            });
        }
        let layout = self.layout()?;
        if layout.tracker.is_none() {
            return layout
                .allocation(layout.only(), offset_bytes, length_bytes)
                .await;
        }
        self.mirror_allocation(layout, offset_bytes, length_bytes)
            .await
    }
}
