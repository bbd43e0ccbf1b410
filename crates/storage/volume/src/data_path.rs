//! The reads and writes of guests. They enter the stack at its top. On a durable volume, a change is flushed unless
//! the devices have confirmed that it is durable.

use std::ops::Range;

use block::{Allocation, Batched, BlockDevice, Written};
use bytes::{Bytes, BytesMut};
use futures_util::TryFutureExt;
use pool_device::error::VolumeError;
use pool_device::queue::{Place, Work, take_place};

use crate::Volume;
use crate::layer::{Admission, Layer, Read, Wanting, Writer, bounds};

/// An unmap checks again after this many bytes whether all copies still deallocate.
const UNMAP_PIECE_BYTES: u64 = 128 << 20;

impl<D: BlockDevice> Volume<D> {
    /// Waits until a guest's request may go to the disks. The caller keeps the result until that request has ended.
    ///
    /// # Errors
    /// That of `check`, which withdraws a request that has had to wait.
    pub fn wait_for_disks<E>(
        &self,
        work: Work,
        offset_bytes: u64,
        length_bytes: u64,
        check: impl Fn() -> Result<(), E>,
    ) -> impl Future<Output = Result<Option<Place>, E>> {
        take_place(
            move || self.thin().queues_at(offset_bytes, work),
            work,
            self.uuid,
            work.cost_of(length_bytes),
            check,
        )
    }

    /// Whether all disks that have this byte are written through the page cache.
    pub fn is_cached_at(&self, offset_bytes: u64) -> bool {
        self.answers_now()
            && self
                .thin()
                .queues_at(offset_bytes, Work::Write)
                .is_some_and(|it| it.are_cached())
    }

    /// Fills all of `buf` from `offset_bytes`.
    pub async fn read(&self, offset_bytes: u64, mut buf: BytesMut) -> Read {
        if self.read_now(offset_bytes, &mut buf) {
            return (Ok(()), buf);
        }
        self.read_waiting(offset_bytes, buf, Writer::Patient).await
    }

    /// Fills `buf` if nothing has to be waited for. Most reads of cached devices end here, which saves a tenth of their cost.
    pub fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        self.stack.read_now(offset_bytes, buf)
    }

    /// [`Volume::read`] after [`Volume::read_now`] has failed. The `reader` may withdraw while it waits for the source of a
    /// clone.
    pub fn read_waiting(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
        reader: Writer<'_>,
    ) -> impl Future<Output = Read> {
        self.stack.read(offset_bytes, buf, reader)
    }

    /// Reads the volume's data even while it is closed to guests.
    pub async fn read_data(&self, offset_bytes: u64, buf: BytesMut) -> Read {
        self.snapshots()
            .read(offset_bytes, buf, Writer::Patient)
            .await
    }

    /// Writes all of `data`. It is durable on return if the volume [is durable](crate::Mirror::is_durable), and otherwise after a
    /// later [`Volume::flush`].
    ///
    /// # Errors
    /// [`VolumeError`]. Each sector of the range then has its old or its new content.
    pub async fn write(&self, offset_bytes: u64, data: Bytes) -> Result<(), VolumeError> {
        let wanted = Written::durable_if(self.is_durable());
        let written = match self.write_now(offset_bytes, &data) {
            true => Written::Cached,
            false => {
                self.write_as(offset_bytes, data, Writer::Patient, wanted)
                    .await?
            }
        };
        match written {
            Written::Durable => Ok(()),
            Written::Cached => self.flush_if_durable().await,
        }
    }

    /// Writes a part of a larger request. After the last part, the caller checks whether the volume is durable, and flushes if
    /// so.
    ///
    /// # Errors
    /// Those of [`Volume::write`].
    pub async fn write_part(&self, offset_bytes: u64, data: Bytes) -> Result<(), VolumeError> {
        if self.write_now(offset_bytes, &data) {
            return Ok(());
        }
        self.write_waiting(offset_bytes, data, Writer::Patient)
            .await
    }

    /// [`Volume::write_part`] if nothing has to be waited for. After `false` the content of the range is undefined.
    pub fn write_now(&self, offset_bytes: u64, data: &[u8]) -> bool {
        self.stack.write_now(offset_bytes, data, Writer::Patient)
    }

    /// [`Volume::read_now`] and [`Volume::write_now`] for several requests, in any order.
    pub fn batch_now(&self, batch: &mut [Batched<'_>]) {
        self.stack.batch_now(batch, Writer::Patient);
    }

    /// [`Volume::write_part`] after [`Volume::write_now`] has failed.
    ///
    /// # Errors
    /// Those of [`Volume::write`].
    pub fn write_waiting(
        &self,
        offset_bytes: u64,
        data: Bytes,
        writer: Writer<'_>,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        self.write_as(offset_bytes, data, writer, Written::Cached)
            .map_ok(drop)
    }

    /// [`Volume::write_waiting`] that can ask the devices for durability. After [`Written::Durable`] this write needs no flush.
    ///
    /// # Errors
    /// Those of [`Volume::write`].
    pub fn write_as(
        &self,
        offset_bytes: u64,
        data: Bytes,
        writer: Writer<'_>,
        wanted: Written,
    ) -> impl Future<Output = Result<Written, VolumeError>> {
        self.stack
            .write(offset_bytes, data, Wanting(writer, wanted))
    }

    /// Writes at most [`MAX_ATOMIC_BYTES`](crate::MAX_ATOMIC_BYTES), durably. After a power cut the range has all of `data` or
    /// none of it (WRITE ATOMIC (16), SBC-4 5.48). The caller has to exclude concurrent reads and writes of the range.
    ///
    /// # Errors
    /// [`VolumeError`]. The intent stays if the write in place has failed, or if it cannot be removed. Its replay would undo
    /// later writes. So they are refused until the keeper has completed the write, or the pool is opened again.
    pub async fn write_atomic(&self, offset_bytes: u64, data: Bytes) -> Result<(), VolumeError> {
        self.write_atomic_as(offset_bytes, data, Writer::Patient)
            .await
    }

    /// [`Volume::write_atomic`] for a writer that may withdraw.
    ///
    /// # Errors
    /// Those of [`Volume::write_atomic`].
    pub async fn write_atomic_as(
        &self,
        offset_bytes: u64,
        data: Bytes,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        self.stack.write_atomic(offset_bytes, data, writer).await
    }

    /// Takes a guest's advice that it does not need a range. If the volume [deallocates](Volume::deallocates), the range
    /// reads as zeroes afterwards, as durably as after [`Volume::write`]. Otherwise nothing changes. In a full pool, a thin
    /// volume keeps the data of shared chunks that the range covers only in part.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn unmap_as(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        let deallocates = || self.deallocates().ok_or_else(|| self.mirror().not_served());
        deallocates()?;
        let range = bounds(offset_bytes, length_bytes, self.size_bytes())?;
        if let Some(whole) = self.thin().whole_chunks(&range) {
            return block::join::boxed(self.unmap_thin(range, whole, writer)).await;
        }
        let mut at = range.start;
        while at < range.end && deallocates()? {
            let length_bytes = UNMAP_PIECE_BYTES.min(range.end - at);
            self.stack.deallocate(at, length_bytes, writer).await?;
            at += length_bytes;
        }
        match at > range.start {
            true => self.flush_if_durable().await,
            false => Ok(()),
        }
    }

    /// A part of a shared chunk needs a slot to be zeroed. In a full pool it keeps its data, so that the advice which frees
    /// space does not fail.
    async fn unmap_thin(
        &self,
        range: Range<u64>,
        whole: Range<u64>,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        self.stack
            .deallocate(whole.start, whole.end - whole.start, writer)
            .await?;
        let is_withdrawn = || writer.check().is_err();
        let stops_waiting = || is_withdrawn() || self.thin().is_pool_full();
        let parts = [range.start..whole.start, whole.end..range.end];
        for Range { start, end } in parts.into_iter().filter(|part| !part.is_empty()) {
            let zero = |writer| self.stack.deallocate(start, end - start, writer);
            match zero(Writer::Guest(&is_withdrawn)).await {
                Err(VolumeError::NoSlot { .. }) if self.thin().is_pool_full() => {}
                Err(VolumeError::NoSlot { .. }) if writer.waits_for_space() => {
                    match zero(Writer::Unless(&stops_waiting)).await {
                        Err(VolumeError::Withdrawn) => writer.check()?,
                        zeroed => zeroed?,
                    }
                }
                zeroed => zeroed?,
            }
        }
        self.flush_if_durable().await
    }

    /// Makes a range read as zeroes, as durably as [`Volume::write`]. With `deallocate`, devices that can do so free its space.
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
            true => {
                self.stack
                    .deallocate(offset_bytes, length_bytes, writer)
                    .await?
            }
            false => self.stack.zero(offset_bytes, length_bytes, writer).await?,
        }
        self.flush_if_durable().await
    }

    /// Whether the start of a range is allocated, and for how many bytes (1 to `length_bytes`) that holds.
    ///
    /// # Errors
    /// [`VolumeError`]. An empty range is out of bounds.
    pub async fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Allocation, VolumeError> {
        self.stack.allocation(offset_bytes, length_bytes).await
    }

    /// Makes every write durable that has ended before this call. Concurrent callers share the flushes of the devices.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub fn flush(&self) -> impl Future<Output = Result<(), VolumeError>> {
        self.stack.flush()
    }

    /// Runs at the end of a change, before the guest gets its answer.
    async fn flush_if_durable(&self) -> Result<(), VolumeError> {
        match self.is_durable() {
            true => self.flush().await,
            false => Ok(()),
        }
    }
}

impl<D: BlockDevice> Layer for Volume<D> {
    fn size_bytes(&self) -> u64 {
        self.stack.size_bytes()
    }

    fn check_readable(&self) -> Result<(), VolumeError> {
        self.stack.check_readable()
    }

    fn check_writable(&self) -> Result<(), VolumeError> {
        self.stack.check_writable()
    }

    fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        self.stack.read_now(offset_bytes, buf)
    }

    fn write_now(&self, offset_bytes: u64, data: &[u8], admission: impl Admission) -> bool {
        self.stack.write_now(offset_bytes, data, admission)
    }

    fn batch_now(&self, batch: &mut [Batched<'_>], admission: impl Admission) {
        self.stack.batch_now(batch, admission);
    }

    fn read(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
        admission: impl Admission,
    ) -> impl Future<Output = Read> {
        self.stack.read(offset_bytes, buf, admission)
    }

    fn write(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> impl Future<Output = Result<Written, VolumeError>> {
        self.stack.write(offset_bytes, data, admission)
    }

    fn write_atomic(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        self.stack.write_atomic(offset_bytes, data, admission)
    }

    fn zero(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        self.stack.zero(offset_bytes, length_bytes, admission)
    }

    fn deallocate(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        self.stack.deallocate(offset_bytes, length_bytes, admission)
    }

    fn flush(&self) -> impl Future<Output = Result<(), VolumeError>> {
        self.stack.flush()
    }

    fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> impl Future<Output = Result<Allocation, VolumeError>> {
        self.stack.allocation(offset_bytes, length_bytes)
    }
}
