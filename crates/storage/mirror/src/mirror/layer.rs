//! The mirror as a [`Layer`]. Each request takes the path for one copy, or the one with a region log.

use std::sync::atomic::Ordering;

use block::join::boxed;
use block::{Allocation, Batched, BlockDevice, Written};
use bytes::{Bytes, BytesMut};
use pool_device::error::VolumeError;

use super::write::Change;
use super::{LayoutGuard, Mirror};
use crate::layer::{Admission, Layer, Read, atomic_length, one_by_one};

impl<D: BlockDevice> Mirror<D> {
    /// The layout through which a range may be changed now. It must be held until the change has ended.
    ///
    /// The layout is taken before the admission is tested. A command changes a condition first, then replaces the layout, and
    /// waits until the old one is not in use. So a write is either waited for, or sees the change.
    pub(super) async fn admit_change(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> Result<LayoutGuard<D>, VolumeError> {
        loop {
            let bytes = {
                let layout = self.writable()?;
                if admission.admits(offset_bytes, length_bytes) {
                    return Ok(layout);
                }
                admission.check()?;
                self.bounds(&layout, offset_bytes, length_bytes)?
            };
            boxed(admission.wait(bytes)).await?;
        }
    }

    pub(super) fn may_write_now(&self) -> bool {
        !self.is_durable() && self.writes_refused().is_none()
    }

    /// [`Layer::read`]. The mirror never makes a read wait for a background task, so it needs no admission.
    pub(super) async fn read_range(&self, offset_bytes: u64, buf: BytesMut) -> Read {
        if self.is_undecided.load(Ordering::Acquire)
            && let Err(error) = self.check_decided(offset_bytes, buf.len() as u64)
        {
            return (Err(error), buf);
        }
        match self.layout() {
            Ok(layout) if layout.tracker.is_none() => {
                let layout = layout.counted();
                self.read_only(&layout, offset_bytes, buf).await
            }
            // Boxed: a device takes longer than an allocation, and otherwise every request would need room for it.
            Ok(layout) => boxed(self.mirror_read(layout, offset_bytes, buf)).await,
            Err(error) => (Err(error), buf),
        }
    }

    async fn zero_range(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        let layout = self
            .admit_change(offset_bytes, length_bytes, admission)
            .await?;
        if layout.tracker.is_none() {
            return layout
                .zero_only(&self.table, offset_bytes, length_bytes, deallocate)
                .await;
        }
        self.mirror_zero(layout, offset_bytes, length_bytes, deallocate, admission)
            .await
    }
}

impl<D: BlockDevice> Layer for Mirror<D> {
    fn size_bytes(&self) -> u64 {
        self.record.load().plex_bytes()
    }

    fn check_readable(&self) -> Result<(), VolumeError> {
        self.layout().map(drop)
    }

    fn check_writable(&self) -> Result<(), VolumeError> {
        self.writable().map(drop)
    }

    fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        if self.is_undecided.load(Ordering::Acquire) {
            return false;
        }
        match self.layout() {
            Ok(layout) if layout.tracker.is_none() => {
                layout.read_now(layout.only(), offset_bytes, buf)
            }
            Ok(layout) => self.mirror_read_now(&layout, offset_bytes, buf),
            // The path that waits reports the error.
            Err(_) => false,
        }
    }

    fn write_now(&self, offset_bytes: u64, data: &[u8], admission: impl Admission) -> bool {
        self.may_write_now()
            && self.layout().is_ok_and(|layout| {
                layout.tracker.is_none()
                    && admission.admits(offset_bytes, data.len() as u64)
                    && layout.write_now(offset_bytes, data)
            })
    }

    fn batch_now(&self, batch: &mut [Batched<'_>], admission: impl Admission) {
        if batch.len() > 1 && !self.is_undecided.load(Ordering::Acquire) {
            let may_write = self.may_write_now();
            let is_admitted = |one: &Batched<'_>| {
                !one.writes() || admission.admits(one.offset_bytes, one.length_bytes() as u64)
            };
            if let Ok(layout) = self.layout()
                && layout.tracker.is_none()
                && batch.iter().all(is_admitted)
            {
                return layout.batch_now(batch, may_write);
            }
        }
        one_by_one(self, batch, admission);
    }

    fn read(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
        _: impl Admission,
    ) -> impl Future<Output = Read> {
        self.read_range(offset_bytes, buf)
    }

    async fn write(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> Result<Written, VolumeError> {
        let layout = self
            .admit_change(offset_bytes, data.len() as u64, admission)
            .await?;
        let wanted = admission.wanted().max(self.least_wanted());
        if layout.tracker.is_none() {
            let layout = layout.counted();
            return layout
                .write_only(&self.table, offset_bytes, data, wanted)
                .await;
        }
        // Boxed, as in `read_range`.
        boxed(self.mirror_write(layout, offset_bytes, Change::of(data, wanted), admission)).await
    }

    async fn write_atomic(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        let length_bytes = atomic_length(&data)?;
        // It is admitted before the intent is written, because the replay of an intent does not pass the layers above.
        let layout = self
            .admit_change(offset_bytes, length_bytes, admission)
            .await?;
        if data.is_empty() {
            return layout
                .map
                .translate(layout.only(), offset_bytes, 0)
                .map(drop);
        }
        if layout.tracker.is_none() {
            return self.atomic_write_only(layout, offset_bytes, data).await;
        }
        self.mirror_write_atomic(layout, offset_bytes, data, admission)
            .await
    }

    async fn zero(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        self.zero_range(offset_bytes, length_bytes, false, admission)
            .await
    }

    async fn deallocate(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        self.zero_range(offset_bytes, length_bytes, true, admission)
            .await
    }

    async fn flush(&self) -> Result<(), VolumeError> {
        let layout = self.layout()?;
        if layout.tracker.is_none() {
            return layout.flush(layout.only()).await;
        }
        self.mirror_flush(layout).await
    }

    async fn allocation(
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
