//! The interface of a layer of the data path.
//!
//! A layer wraps the layer below it, and knows only the trait [`Layer`] of it. The stack is one static type, so a layer that has
//! nothing to do costs one atomic load.
//!
//! A layer that must delay a write does not wait in the write itself. It adds its [`Condition`] to the write's [`Admission`], and
//! passes the write down. The bottom layer registers the write as in flight, and only then tests all conditions. If one is not
//! met, it takes the registration back and waits. This gives two guarantees:
//!
//! - After a condition was changed, every write either sees the change or is found by
//!   [`Mirror::drained`](crate::Mirror::drained).
//! - A waiting write has no I/O in flight and holds no lock, so a fence can withdraw it.

use std::ops::Range;
use std::sync::Arc;

use arc_swap::ArcSwap;
use block::{Allocation, Batched, Clock, Data, Written};
use bytes::{Bytes, BytesMut};
use pool_config::VolumeRecord;
use pool_device::error::VolumeError;

/// The outcome of a read, and its buffer. After an error the buffer has the same length and an undefined content.
pub type Read = (Result<(), VolumeError>, BytesMut);

/// One layer of a volume's data path. A request beyond [`Layer::size_bytes`] fails and changes nothing. Changes are durable after
/// [`Layer::flush`].
#[expect(
    async_fn_in_trait,
    reason = "a request stays on the thread that has begun it"
)]
pub trait Layer {
    /// The number of bytes that can be addressed.
    fn size_bytes(&self) -> u64;

    /// Fails if the layer serves no reads now. A read that waits in a higher layer ends with this error.
    fn check_readable(&self) -> Result<(), VolumeError>;

    /// Fails if the layer takes no writes now. A write that waits in a higher layer ends with this error.
    fn check_writable(&self) -> Result<(), VolumeError>;

    /// Fills `buf` if that needs no waiting. Returns whether it has done so.
    fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool;

    /// Writes `data` if that needs no waiting. After `false` the range is undefined until [`Layer::write`] has written it.
    fn write_now(&self, offset_bytes: u64, data: &[u8], admission: impl Admission) -> bool;

    /// [`Layer::read_now`] and [`Layer::write_now`] for several requests, in any order.
    fn batch_now(&self, batch: &mut [Batched<'_>], admission: impl Admission) {
        one_by_one(self, batch, admission);
    }

    /// Fills `buf`.
    async fn read(&self, offset_bytes: u64, buf: BytesMut, admission: impl Admission) -> Read;

    /// Writes `data`. After an error each sector of the range has its old or its new content.
    ///
    /// The sender can ask for durability with [`Admission::wanted`]. Unless the result confirms it, the sender has to flush.
    async fn write(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> Result<Written, VolumeError>;

    /// Writes at most [`MAX_ATOMIC_BYTES`](crate::MAX_ATOMIC_BYTES), durably. A crash leaves all of `data` or none of it.
    async fn write_atomic(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> Result<(), VolumeError>;

    /// Makes a range read as zeroes. It keeps its space.
    async fn zero(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> Result<(), VolumeError>;

    /// Makes a range read as zeroes, and gives its space back where the devices can do that.
    async fn deallocate(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> Result<(), VolumeError>;

    /// Makes every change durable that has ended before this call.
    async fn flush(&self) -> Result<(), VolumeError>;

    /// Whether the start of a range is allocated, and for how many bytes that holds. What is not allocated reads as zeroes. An
    /// empty range is out of bounds.
    async fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Allocation, VolumeError>;

    /// [`Layer::read`] for a caller that boxes the future, so that its size does not matter.
    fn read_unboxed(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
        admission: impl Admission,
    ) -> impl Future<Output = Read> {
        self.read(offset_bytes, buf, admission)
    }

    /// [`Layer::write`] for a caller that boxes the future.
    fn write_unboxed(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> impl Future<Output = Result<Written, VolumeError>> {
        self.write(offset_bytes, data, admission)
    }

    /// Writes data that is copied from a snapshot or an image. Long runs of zeroes are deallocated.
    async fn write_sparse(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        // A whole number of blocks on any device.
        const UNIT: usize = 64 << 10;
        bounds(offset_bytes, data.len() as u64, self.size_bytes())?;
        let zeroes: Vec<bool> = data.chunks(UNIT).map(block::is_zero).collect();
        let mut start = 0;
        for run in zeroes.chunk_by(|one, next| one == next) {
            let at = offset_bytes + start as u64;
            let part = data.slice(start..data.len().min(start + run.len() * UNIT));
            start += part.len();
            match run[0] {
                true => self.deallocate(at, part.len() as u64, admission).await?,
                false => _ = self.write(at, part, admission).await?,
            }
        }
        Ok(())
    }
}

/// Does the requests of a batch separately.
pub fn one_by_one(
    layer: &(impl Layer + ?Sized),
    batch: &mut [Batched<'_>],
    admission: impl Admission,
) {
    for one in batch {
        *one.is_done = match &mut one.data {
            Data::Read(buf) => layer.read_now(one.offset_bytes, buf),
            Data::Write(data) => layer.write_now(one.offset_bytes, data, admission),
        };
    }
}

/// The bytes of a request to a layer of `size_bytes`.
///
/// # Errors
/// [`VolumeError::OutOfBounds`].
#[inline]
pub fn bounds(
    offset_bytes: u64,
    length_bytes: u64,
    size_bytes: u64,
) -> Result<Range<u64>, VolumeError> {
    match offset_bytes.checked_add(length_bytes) {
        Some(end) if end <= size_bytes => Ok(offset_bytes..end),
        _ => Err(VolumeError::OutOfBounds {
            offset_bytes,
            length_bytes,
            size_bytes,
        }),
    }
}

/// The length of an atomic write.
///
/// # Errors
/// [`VolumeError::AtomicTooLong`].
pub fn atomic_length(data: &[u8]) -> Result<u64, VolumeError> {
    let (length_bytes, max_bytes) = (data.len() as u64, crate::MAX_ATOMIC_BYTES);
    match length_bytes <= max_bytes {
        true => Ok(length_bytes),
        false => Err(VolumeError::AtomicTooLong {
            length_bytes,
            max_bytes,
        }),
    }
}

/// What the sender of a request and the layers above demand of it. A layer that changes addresses must wrap it, and translate
/// them back.
#[expect(
    async_fn_in_trait,
    reason = "a request stays on the thread that has begun it"
)]
pub trait Admission: Copy {
    /// Fails if the request must not wait any longer.
    fn check(self) -> Result<(), VolumeError>;

    /// Whether a fence can make [`Self::check`] fail.
    fn can_be_withdrawn(self) -> bool;

    /// Whether a range may be changed now.
    fn admits(self, offset_bytes: u64, length_bytes: u64) -> bool;

    /// Waits until each condition has been met once. The conditions of lower layers come first.
    async fn wait(self, bytes: Range<u64>) -> Result<(), VolumeError>;

    /// Whether the request waits inside the stack if a thin volume has no slot for it.
    fn waits_for_space(self) -> bool;

    /// How far the sender wants a write to come.
    fn wanted(self) -> Written {
        Written::Cached
    }

    /// Adds the condition of a layer.
    fn and<C: Condition>(self, condition: &C) -> impl Admission {
        Both {
            above: self,
            condition,
        }
    }
}

/// What one layer demands before a range is changed.
#[expect(
    async_fn_in_trait,
    reason = "a request stays on the thread that has begun it"
)]
pub trait Condition {
    /// Whether the range may be changed now. Every write calls it, so it takes no lock.
    fn is_met(&self, offset_bytes: u64, length_bytes: u64) -> bool;

    /// Fails if the layer refuses requests, so that waiting is pointless.
    fn check(&self) -> Result<(), VolumeError>;

    /// Waits until the condition is met, or until [`Admission::check`] of `above` fails.
    async fn wait(&self, bytes: Range<u64>, above: impl Admission) -> Result<(), VolumeError>;
}

struct Both<'a, A, C> {
    above: A,
    condition: &'a C,
}

impl<A: Copy, C> Clone for Both<'_, A, C> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A: Copy, C> Copy for Both<'_, A, C> {}

impl<A: Admission, C: Condition> Admission for Both<'_, A, C> {
    fn check(self) -> Result<(), VolumeError> {
        self.condition.check()?;
        self.above.check()
    }

    #[inline]
    fn admits(self, offset_bytes: u64, length_bytes: u64) -> bool {
        self.condition.is_met(offset_bytes, length_bytes)
            && self.above.admits(offset_bytes, length_bytes)
    }

    async fn wait(self, bytes: Range<u64>) -> Result<(), VolumeError> {
        self.condition.wait(bytes.clone(), self.above).await?;
        self.above.wait(bytes).await
    }

    fn can_be_withdrawn(self) -> bool {
        self.above.can_be_withdrawn()
    }

    fn waits_for_space(self) -> bool {
        self.above.waits_for_space()
    }

    fn wanted(self) -> Written {
        self.above.wanted()
    }
}

/// The sender of a read or write. It is the [`Admission`] with which a request enters a stack.
#[derive(Clone, Copy)]
pub enum Writer<'a> {
    /// It waits as long as it takes.
    Patient,
    /// Its request fails with [`VolumeError::Withdrawn`] if it has to wait for a layer while this returns true.
    Unless(&'a dyn Fn() -> bool),
    /// Like [`Writer::Unless`], but it does not wait for a slot of a thin volume. Its request fails at once with
    /// [`VolumeError::NoSlot`]. A write has then changed nothing, and zeroing can be repeated.
    Guest(&'a dyn Fn() -> bool),
}

impl Admission for Writer<'_> {
    fn check(self) -> Result<(), VolumeError> {
        match self {
            Writer::Unless(is_withdrawn) | Writer::Guest(is_withdrawn) if is_withdrawn() => {
                Err(VolumeError::Withdrawn)
            }
            _ => Ok(()),
        }
    }

    #[inline]
    fn admits(self, _: u64, _: u64) -> bool {
        true
    }

    async fn wait(self, _: Range<u64>) -> Result<(), VolumeError> {
        Ok(())
    }

    fn can_be_withdrawn(self) -> bool {
        !matches!(self, Writer::Patient)
    }

    fn waits_for_space(self) -> bool {
        !matches!(self, Writer::Guest(_))
    }
}

/// A writer, and how far it wants its write to come.
#[derive(Clone, Copy)]
pub struct Wanting<'a>(pub Writer<'a>, pub Written);

impl Admission for Wanting<'_> {
    fn check(self) -> Result<(), VolumeError> {
        self.0.check()
    }

    #[inline]
    fn admits(self, _: u64, _: u64) -> bool {
        true
    }

    async fn wait(self, _: Range<u64>) -> Result<(), VolumeError> {
        Ok(())
    }

    fn can_be_withdrawn(self) -> bool {
        self.0.can_be_withdrawn()
    }

    fn waits_for_space(self) -> bool {
        self.0.waits_for_space()
    }

    fn wanted(self) -> Written {
        self.1
    }
}

/// What the layers of one volume share: its record and the clock.
#[derive(Clone)]
pub struct Context {
    /// The record as last committed.
    pub record: Arc<ArcSwap<VolumeRecord>>,
    /// The clock of its pool.
    pub clock: Clock,
}

impl Context {
    /// The context of a volume with this record.
    pub fn new(record: VolumeRecord, clock: Clock) -> Self {
        Context {
            record: Arc::new(ArcSwap::from_pointee(record)),
            clock,
        }
    }

    /// The record as last committed.
    pub fn record(&self) -> Arc<VolumeRecord> {
        self.record.load_full()
    }

    /// The volume's name, for errors.
    pub fn name(&self) -> String {
        self.record.load().name.clone()
    }
}
