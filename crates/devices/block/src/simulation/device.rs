//! The simulated disk as a [`BlockDevice`].

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::disk::{Door, Task, failure};
use super::executor::tamperer;
use super::history::Event;
use super::image::Change;
use super::operation::Counts;
use super::{Request, Silent, SimWorld};
use crate::device::without_reservations;
use crate::{
    Allocation, Announcement, BlockDevice, Changed, Computer, ContentCheck, DataWrite, ListName,
    Written,
};

/// A handle of one disk of a world.
pub struct SimDevice {
    world: SimWorld,
    disk: usize,
    computer: Option<Computer>,
    /// The disk's connection when this handle was made.
    connection: u64,
    counts: Arc<Counts>,
    /// A flush has succeeded.
    flushed: AtomicBool,
    /// The key that it was taken with last; 0 for none.
    key: AtomicU64,
    /// The computer that has this handle is off.
    is_off: AtomicBool,
    is_closed: AtomicBool,
    checked: Mutex<Checked>,
}

/// What a handle does after a reconnect.
struct Checked {
    check: Option<Arc<dyn ContentCheck>>,
    /// The reconnects of the disk that it has seen.
    reconnects: u64,
    outcome: Result<(), Changed>,
}

impl SimDevice {
    pub(super) fn new(world: SimWorld, disk: usize, computer: Option<Computer>) -> SimDevice {
        let connection = world.inner.lock().disks[disk].connection;
        let reconnects = world.inner.lock().disks[disk].reconnects;
        SimDevice {
            checked: Mutex::new(Checked {
                check: None,
                reconnects,
                outcome: Ok(()),
            }),
            world,
            disk,
            computer,
            connection,
            counts: Arc::default(),
            flushed: AtomicBool::new(false),
            key: AtomicU64::new(0),
            is_off: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
        }
    }

    /// The computer that has this handle loses its power: nothing comes through it any more, and what is under way never lands.
    pub fn switch_off(&self) {
        let mut inner = self.world.inner.lock();
        self.is_off.store(true, Ordering::SeqCst);
        inner.cut_off_owner(self.disk, &self.counts);
    }

    /// Whether it was told to give up its hold on the disk: a real one keeps others from opening it until then.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    fn is_hard_disk(&self) -> bool {
        self.world.inner.lock().disks[self.disk]
            .bytes_per_second
            .is_some()
    }

    fn door(&self) -> Door {
        Door {
            connection: self.connection,
            key: self.key.load(Ordering::SeqCst),
            is_off: self.is_off.load(Ordering::SeqCst),
        }
    }

    /// Number of the disk in its world.
    pub fn disk(&self) -> usize {
        self.disk
    }

    /// Runs the check if the disk has reconnected. After a failure every operation fails.
    fn check_content(&self) -> io::Result<()> {
        let inner = self.world.inner.lock();
        let disk = &inner.disks[self.disk];
        let mut checked = self.checked.lock();
        let is_new = std::mem::replace(&mut checked.reconnects, disk.reconnects) != disk.reconnects;
        if is_new
            && checked.outcome.is_ok()
            && let Some(check) = checked.check.clone()
        {
            let mut start = vec![0; check.length_bytes()];
            disk.image.read(0, &mut start);
            checked.outcome = check.check(&start);
        }
        Ok(checked.outcome.clone()?)
    }

    /// A count of operations, as the disk admits it.
    fn told(&self, count: &AtomicU64) -> u64 {
        match count.load(Ordering::SeqCst) {
            0 => 0,
            _ if self.world.inner.lock().disks[self.disk].hides_abandoned => 0,
            count => count,
        }
    }

    fn check(&self, offset_bytes: u64, length_bytes: u64, address: usize) -> io::Result<()> {
        self.check_content()?;
        let inner = self.world.inner.lock();
        let disk = &inner.disks[self.disk];
        let inside = offset_bytes
            .checked_add(length_bytes)
            .is_some_and(|end| end <= disk.size_bytes);
        let mask = disk.alignment_bytes as u64 - 1;
        let aligned =
            offset_bytes & mask == 0 && length_bytes & mask == 0 && address as u64 & mask == 0;
        if inside && aligned {
            Ok(())
        } else {
            Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{length_bytes} bytes at {offset_bytes} are outside or not aligned"),
            ))
        }
    }

    /// Gives an operation to the disk, and returns its number.
    fn begin(&self, task: Task, buf: Option<BytesMut>) -> u64 {
        let silent = self.silent_fault(&task, buf.as_ref().map_or(0, |buf| buf.len() as u64));
        let at = (self.disk, self.door());
        self.world
            .inner
            .lock()
            .begin(at, &self.counts, task, buf, silent)
    }

    fn silent_fault(&self, task: &Task, read_bytes: u64) -> Option<Silent> {
        let choose = tamperer(&self.world)?;
        let is_unreadable = matches!(task, Task::Read { offset_bytes: at } if self.world.is_unreadable(self.disk, &(*at..at + read_bytes)));
        let is_healthy =
            !is_unreadable && self.world.inner.lock().disks[self.disk].is_well(self.door());
        choose(&Request::of(self.disk, task, read_bytes, is_healthy)?).filter(|_| is_healthy)
    }

    /// Does at once what the disk's cache can do without waiting; the buffer of a read, an empty one for a write.
    fn run_now(&self, task: Task, buf: Option<BytesMut>) -> Option<BytesMut> {
        if !self.world.inner.lock().answers_now(self.disk, self.door()) {
            return None;
        }
        let number = self.begin(task, buf);
        let mut inner = self.world.inner.lock();
        inner.finish(number);
        let (result, buf) = inner.take_result(number)?;
        result.ok()?;
        Some(buf.unwrap_or_default())
    }

    async fn zero(&self, offset_bytes: u64, length_bytes: u64, is_discard: bool) -> io::Result<()> {
        self.check(offset_bytes, length_bytes, 0)?;
        let change = Change::Zero {
            offset_bytes,
            length_bytes,
            is_discard,
        };
        self.run(Task::Change(change), None).await.0
    }

    async fn run(&self, task: Task, buf: Option<BytesMut>) -> (io::Result<()>, Option<BytesMut>) {
        self.running(self.begin(task, buf)).await
    }

    fn running(&self, number: u64) -> Running<'_> {
        Running {
            world: &self.world,
            number,
            looked: false,
        }
    }
}

/// An operation that was given to its disk. Dropped, it goes on.
struct Running<'a> {
    world: &'a SimWorld,
    number: u64,
    looked: bool,
}

impl Future for Running<'_> {
    type Output = (io::Result<()>, Option<BytesMut>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut inner = self.world.inner.lock();
        if let Some(result) = inner.take_result(self.number) {
            return Poll::Ready(result);
        }
        let (now, scheduled) = (inner.now, inner.scheduled);
        let Some(operation) = inner.operations.get_mut(&self.number) else {
            // The world was left behind by a crash; its futures have no future.
            return Poll::Pending;
        };
        operation.waker = Some(context.waker().clone());
        // Without the scheduler it ends when it is looked at again, unless it hangs for ever.
        if !scheduled && operation.finish_at.is_some_and(|at| at <= now) && self.looked {
            inner.finish(self.number);
            return match inner.take_result(self.number) {
                Some(result) => Poll::Ready(result),
                None => Poll::Pending,
            };
        }
        if !scheduled && operation.finish_at.is_some() {
            context.waker().wake_by_ref();
        }
        drop(inner);
        self.looked = true;
        Poll::Pending
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.world.inner.lock().abandon(self.number);
    }
}

impl BlockDevice for SimDevice {
    fn size_bytes(&self) -> u64 {
        self.world.inner.lock().disks[self.disk].size_bytes
    }

    fn computer(&self) -> Option<&Computer> {
        self.computer.as_ref()
    }

    fn alignment_bytes(&self) -> usize {
        self.world.inner.lock().disks[self.disk].alignment_bytes
    }

    async fn read(&self, offset_bytes: u64, buf: BytesMut) -> (io::Result<()>, BytesMut) {
        let address = buf.as_ptr() as usize;
        if let Err(error) = self.check(offset_bytes, buf.len() as u64, address) {
            return (Err(error), buf);
        }
        let (result, buf) = self.run(Task::Read { offset_bytes }, Some(buf)).await;
        // A read is begun with its buffer, and gives it back.
        (result, buf.unwrap_or_default())
    }

    async fn write(&self, offset_bytes: u64, data: Bytes) -> io::Result<()> {
        self.check(offset_bytes, data.len() as u64, data.as_ptr() as usize)?;
        let change = Change::Write { offset_bytes, data };
        self.run(Task::Change(change), None).await.0
    }

    /// Like a disk with FUA, it makes only these bytes durable. While flushes have faults, it leaves the flush to the caller.
    async fn write_durably(&self, offset_bytes: u64, data: Bytes) -> io::Result<Written> {
        self.check(offset_bytes, data.len() as u64, data.as_ptr() as usize)?;
        let operation = self.begin(Task::Change(Change::Write { offset_bytes, data }), None);
        self.running(operation).await.0?;
        self.check_content()?;
        let (disk, mut inner) = (self.disk, self.world.inner.lock());
        let is_durable = !self.counts.has_doubtful_flush()
            && inner.disks[disk].flushes_well(self.door())
            && inner.disks[disk].persist(operation);
        if is_durable {
            inner.log(Event::Persist { disk, operation });
        }
        Ok(Written::durable_if(is_durable))
    }

    /// Like the disk of a server that remembers nothing.
    async fn write_remote(&self, at: u64, data: Bytes, how: DataWrite<'_>) -> io::Result<Written> {
        if let Some(announcing) = how.announcing {
            announcing.answer.set(Some(Ok(ListName::NONE)));
        }
        match how.wanted {
            Written::Cached => self.write(at, data).await.map(|()| Written::Cached),
            Written::Durable => self.write_durably(at, data).await,
        }
    }

    async fn announce(&self, _: &Announcement) -> io::Result<ListName> {
        Ok(ListName::NONE)
    }

    fn answers_now(&self) -> bool {
        true
    }

    fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        let range = offset_bytes..offset_bytes.saturating_add(buf.len() as u64);
        if self.check(offset_bytes, buf.len() as u64, 0).is_err()
            || self.world.is_unreadable(self.disk, &range)
        {
            return false;
        }
        let task = Task::Read { offset_bytes };
        let read = self.run_now(task, Some(BytesMut::zeroed(buf.len())));
        if let Some(read) = &read {
            buf.copy_from_slice(read);
        }
        read.is_some()
    }

    fn write_now(&self, offset_bytes: u64, data: &[u8]) -> bool {
        if self.check(offset_bytes, data.len() as u64, 0).is_err() {
            return false;
        }
        let data = Bytes::copy_from_slice(data);
        let change = Change::Write { offset_bytes, data };
        self.run_now(Task::Change(change), None).is_some()
    }

    async fn flush(&self) -> io::Result<()> {
        self.counts.flushes_given_up().await?;
        self.check_content()?;
        self.run(Task::Flush, None).await.0?;
        if !self.flushed.swap(true, Ordering::SeqCst) {
            self.world.forget(self.disk);
        }
        Ok(())
    }

    async fn write_zeroes(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        _deallocate: bool,
    ) -> io::Result<()> {
        self.zero(offset_bytes, length_bytes, false).await
    }

    fn deallocates(&self) -> bool {
        !self.is_hard_disk()
    }

    /// The last quarter stays as it was, the rest reads as zeroes then: nobody may count on either.
    async fn discard(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<()> {
        if self.is_hard_disk() {
            return self.check(offset_bytes, length_bytes, 0);
        }
        let alignment = self.alignment_bytes() as u64;
        let length_bytes = length_bytes / 4 * 3 / alignment * alignment;
        self.zero(offset_bytes, length_bytes, true).await
    }

    async fn allocation(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<Allocation> {
        self.check(offset_bytes, length_bytes, 0)?;
        let inner = self.world.inner.lock();
        let disk = &inner.disks[self.disk];
        if disk.dead || disk.fail_reads || disk.connection != self.connection {
            return Err(failure());
        }
        if disk.bytes_per_second.is_some() {
            return Ok(Allocation {
                allocated: true,
                length_bytes,
            });
        }
        Ok(disk.image.allocation(offset_bytes, length_bytes))
    }

    fn in_flight(&self) -> u64 {
        self.told(&self.counts.in_flight)
    }

    fn abandoned(&self) -> u64 {
        self.told(&self.counts.abandoned)
    }

    fn check_after_reconnect(&self, check: Arc<dyn ContentCheck>) {
        self.checked.lock().check = Some(check);
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    async fn take(&self, key: u64) -> io::Result<()> {
        // It takes as long as a read, and fails or hangs when that does.
        self.read(0, crate::aligned_buffer(crate::IO_ALIGNMENT_BYTES))
            .await
            .0?;
        let mut inner = self.world.inner.lock();
        if !inner.disks[self.disk].can_be_taken {
            return Err(without_reservations());
        }
        inner.take(self.disk, key, &self.counts);
        self.key.store(key, Ordering::SeqCst);
        Ok(())
    }

    async fn is_taken_with(&self, key: u64) -> io::Result<bool> {
        let disk = &self.world.inner.lock().disks[self.disk];
        match disk.can_be_taken {
            true => Ok(disk.taken_with == Some(key)),
            false => Err(without_reservations()),
        }
    }

    async fn let_go(&self, key: u64) -> io::Result<()> {
        let disk = &mut self.world.inner.lock().disks[self.disk];
        if disk.taken_with == Some(key) {
            disk.taken_with = None;
        }
        Ok(())
    }
}
