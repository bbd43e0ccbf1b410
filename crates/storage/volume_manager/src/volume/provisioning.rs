//! Zeroing ranges of a volume, and asking which ranges are allocated.

use block::{Allocation, BlockDevice};

use super::{Volume, Writer};
use crate::error::VolumeError;

impl<D: BlockDevice> Volume<D> {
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
        self.zero_data(offset_bytes, length_bytes, deallocate, writer)
            .await?;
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

    /// How many bytes of one copy take space on its devices. It asks them about every run, which can take long.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn allocated_bytes(&self) -> Result<u64, VolumeError> {
        let (mut at, mut bytes) = (0, 0);
        let size_bytes = if self.record().is_view() {
            0
        } else {
            self.size_bytes()
        };
        while at < size_bytes {
            let run = self.own_allocation(at, size_bytes - at).await?;
            bytes += if run.allocated { run.length_bytes } else { 0 };
            at += run.length_bytes;
            futures_lite::future::yield_now().await;
        }
        Ok(bytes)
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
        match self.bytes_of_origin(offset_bytes, length_bytes) {
            0 => self.own_allocation(offset_bytes, length_bytes).await,
            length_bytes => Ok(Allocation {
                allocated: true,
                length_bytes,
            }),
        }
    }

    async fn own_allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Allocation, VolumeError> {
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
