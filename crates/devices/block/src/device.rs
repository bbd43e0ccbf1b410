//! The one door to storage: everything ringfence reads or writes goes through [`BlockDevice`].
//!
//! **I/O model.** Methods return futures that are driven by the reactor (or simulator) of the thread that polls
//! them; they need not be `Send`. A device handle is shared by all threads (`Send + Sync`). Buffers are owned by
//! the operation and handed back, so that a completion-based kernel interface can use them without copying;
//! a future that is dropped before it completes leaves the operation running, and the buffer with it, unless the
//! operation has not begun.
//!
//! **Ordering.** Operations in flight together may reach the medium in any order. `flush` covers exactly the
//! writes that *completed* before it was called. A completed write that was not followed by a completed flush
//! may be lost, wholly or in part, in units of [`SECTOR_BYTES`], by a power cut. The exception is a write that
//! [`BlockDevice::write_durably`] has confirmed.
//!
//! **Who validates what.** The caller (volume translation) guarantees offsets inside the device; an
//! implementation still checks, and answers `InvalidInput` instead of touching anything out of range.

use crate::batch::Data;
use std::future::Future;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::announced::{Announcement, Announcing, ListName};
use crate::computer::Computer;
use crate::ranges::Ranges;
use crate::write_memory::{Moment, Recalled, Statement};
use crate::{Batched, ContentCheck};

/// The unit in which a device may tear a write, in bytes.
pub const SECTOR_BYTES: usize = 512;

/// The alignment of buffers, offsets and lengths that every device accepts, in bytes (direct I/O included).
pub const IO_ALIGNMENT_BYTES: usize = buffers::ALIGNMENT_BYTES;

/// How far a write has come. A write of several parts has come as far as the least of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Written {
    /// It is durable after a flush.
    Cached,
    /// It survives a power cut.
    Durable,
}

impl Written {
    /// [`Written::Durable`] if the condition holds.
    pub fn durable_if(condition: bool) -> Self {
        if condition {
            Written::Durable
        } else {
            Written::Cached
        }
    }

    /// Whether it needs no flush.
    pub fn is_durable(self) -> bool {
        self == Written::Durable
    }
}

/// How the data of a volume is written to a disk of another server.
#[derive(Clone, Copy)]
pub struct DataWrite<'a> {
    /// Whether the device is asked to make it durable.
    pub wanted: Written,
    /// The volume has checksums, so the other server [remembers](crate::WriteMemory) those of this write.
    pub has_checksums: bool,
    /// The other server gets this before the data.
    pub announcing: Option<&'a Announcing>,
}

impl DataWrite<'_> {
    /// A write of which no other server notes anything.
    pub fn plain(wanted: Written) -> Self {
        DataWrite {
            wanted,
            has_checksums: false,
            announcing: None,
        }
    }
}

/// A storage device: a file or block device in production, a simulated disk in tests.
pub trait BlockDevice: Send + Sync + 'static {
    /// Size in bytes.
    fn size_bytes(&self) -> u64;

    /// The alignment in bytes that offsets, lengths and buffer addresses must have (1 when the page cache is
    /// used; the logical block size of the device under direct I/O). Always a power of two of at most
    /// [`IO_ALIGNMENT_BYTES`].
    fn alignment_bytes(&self) -> usize;

    /// The computer that the disk is in, if the pool is made of the local disks of several computers. It does not change.
    fn computer(&self) -> Option<&Computer> {
        None
    }

    /// Fills `buf` (its whole length) from `offset_bytes`. A read past the end is an error, never short.
    fn read(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> impl Future<Output = (io::Result<()>, BytesMut)>;

    /// Writes all of `data` at `offset_bytes`.
    fn write(&self, offset_bytes: u64, data: Bytes) -> impl Future<Output = io::Result<()>>;

    /// As [`BlockDevice::write`], and asks the device to make the write durable in the same request. **It covers no other
    /// write.** Writes that begin together share what that costs.
    ///
    /// After [`Written::Cached`] the caller has to flush. That is also the result if the device has tried a flush that failed.
    /// The caller's flush then reports the failure.
    fn write_durably(
        &self,
        offset_bytes: u64,
        data: Bytes,
    ) -> impl Future<Output = io::Result<Written>> {
        async move {
            self.write(offset_bytes, data)
                .await
                .map(|()| Written::Cached)
        }
    }

    /// As [`BlockDevice::read`], past the caches of this computer: what another one has written to the device is seen. For a few
    /// bytes of a device that nobody here uses yet.
    fn read_fresh(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> impl Future<Output = (io::Result<()>, BytesMut)> {
        self.read(offset_bytes, buf)
    }

    /// As [`BlockDevice::read_fresh`], for a device in use: what the caches of this computer hold stays there. Offset and length
    /// are multiples of [`IO_ALIGNMENT_BYTES`].
    fn read_past_cache(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> impl Future<Output = (io::Result<()>, BytesMut)> {
        self.read_fresh(offset_bytes, buf)
    }

    /// As [`BlockDevice::write`], and afterwards other computers that reach the device read it. It is not flushed, and holds up
    /// no other operation.
    fn write_through(
        &self,
        offset_bytes: u64,
        data: Bytes,
    ) -> impl Future<Output = io::Result<()>> {
        self.write(offset_bytes, data)
    }

    /// Whether [`BlockDevice::read_now`] and [`BlockDevice::write_now`] are worth a try: `false` where both always fail.
    fn answers_now(&self) -> bool {
        false
    }

    /// Fills `buf` from `offset_bytes` now, when that takes no waiting (a page cache that has it all). After `false`, which
    /// says nothing of why, `buf` holds anything and [`BlockDevice::read`] is to be asked.
    fn read_now(&self, _offset_bytes: u64, _buf: &mut [u8]) -> bool {
        false
    }

    /// Writes all of `data` now, when that takes no waiting. After `false` any part of it may have been written and
    /// [`BlockDevice::write`] is to be asked.
    fn write_now(&self, _offset_bytes: u64, _data: &[u8]) -> bool {
        false
    }

    /// [`BlockDevice::read_now`] and [`BlockDevice::write_now`] of several, in any order, for a device that does them faster
    /// together.
    fn batch_now(&self, batch: &mut [Batched<'_>]) {
        batch.iter_mut().for_each(|one| one.alone(self));
    }

    /// Makes every write that has completed durable (fdatasync). A lost write is told of once, so that a flush whose future
    /// was dropped is not forgotten: those that are called later begin when it has ended, and fail when it failed.
    ///
    /// What an earlier opening wrote and lost may still be read until the first flush of this one has succeeded, and never
    /// after it: whoever opens a device flushes before it believes what is there.
    fn flush(&self) -> impl Future<Output = io::Result<()>>;

    /// Writes back a part of what an earlier opening has left in the kernel's cache, from `offset_bytes` on, as much as takes
    /// a second or so; returns where to go on, at the end [`BlockDevice::size_bytes`]. It may be gigabytes: one flush of it all
    /// could not be told from a device that hangs. An error is one of a flush; what was written back is durable with the next.
    fn write_back(&self, _offset_bytes: u64) -> impl Future<Output = io::Result<u64>> {
        std::future::ready(Ok(self.size_bytes()))
    }

    /// Makes the range read as zeroes; with `deallocate`, gives the space back to what is below (hole punch,
    /// discard) where it can, otherwise keeps it allocated.
    fn write_zeroes(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
    ) -> impl Future<Output = io::Result<()>>;

    /// Whether [`BlockDevice::write_zeroes`] with `deallocate` gives the space back, instead of writing zeroes at the speed of
    /// the medium. The answer is reliable after [`BlockDevice::probe_deallocation`].
    fn deallocates(&self) -> bool {
        false
    }

    /// Finds out whether the device [deallocates](BlockDevice::deallocates), if that takes I/O. It changes no data.
    fn probe_deallocation(&self) -> impl Future<Output = ()> {
        std::future::ready(())
    }

    /// Says that nobody needs what is in the range: its space is given back to what is below, where that can be done without
    /// writing it. What the range holds afterwards is undefined: zeroes, what was there before, or some of each.
    fn discard(
        &self,
        _offset_bytes: u64,
        _length_bytes: u64,
    ) -> impl Future<Output = io::Result<()>> {
        std::future::ready(Ok(()))
    }

    /// Takes the space of a range now, without a change of what is there: later writes need no free space below. What is not
    /// made of space that may run out (a block device), or cannot be asked, has nothing to do.
    fn allocate(
        &self,
        _offset_bytes: u64,
        _length_bytes: u64,
    ) -> impl Future<Output = io::Result<()>> {
        std::future::ready(Ok(()))
    }

    /// What can be said of the device without reading it.
    fn condition(&self) -> impl Future<Output = io::Result<Condition>> {
        std::future::ready(Ok(Condition::of_size(self.size_bytes())))
    }

    /// From now on the device ends at `size_bytes`, which [`BlockDevice::condition`] has said; it never becomes smaller.
    fn extend(&self, _size_bytes: u64) {}

    /// Says whether the range starting at `offset_bytes` is allocated, and for how many bytes (at least 1, at
    /// most `length_bytes`) the answer holds. A device that cannot tell answers `true` for everything.
    fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> impl Future<Output = io::Result<Allocation>>;

    /// Tells the other server that lends this disk which checksums are stored, and returns the present moment. See
    /// [`crate::WriteMemory`].
    ///
    /// # Errors
    /// `Unsupported`: no other server remembers the writes to this disk.
    fn vouch(&self, _statement: Statement<'_>) -> impl Future<Output = io::Result<Moment>> {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }

    /// If this server lends the disk, it returns what it remembers of the blocks in a range. See [`crate::WriteMemory::recall`].
    fn recall(&self, _bytes: &Range<u64>) -> Vec<(Range<u64>, Recalled)> {
        Vec::new()
    }

    /// Writes a volume's data to a disk of another server.
    ///
    /// # Errors
    /// `Unsupported`: no other server lends this disk.
    fn write_remote(
        &self,
        _offset_bytes: u64,
        _data: Bytes,
        _how: DataWrite<'_>,
    ) -> impl Future<Output = io::Result<Written>> {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }

    /// Announces a write to the other server that lends this disk. A server of an older version keeps no list, and the result
    /// is [`ListName::NONE`] then. See [`crate::Announced`].
    ///
    /// # Errors
    /// `Unsupported`: no other server lends this disk.
    fn announce(&self, _write: &Announcement) -> impl Future<Output = io::Result<ListName>> {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }

    /// Where the copies of a volume may differ, as far as this server has learned that as a standby.
    /// See [`crate::Announced::take`].
    fn take_announced(&self, _volume: u128) -> Option<Ranges> {
        None
    }

    /// Has the other server that lends this disk read a range, and returns the [digests](crate::digests) of its blocks.
    ///
    /// # Errors
    /// Those of a read. `Unsupported`: no other server lends this disk, or it runs an older version.
    fn digests(&self, _bytes: Range<u64>) -> impl Future<Output = io::Result<Vec<u64>>> {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }

    /// Operations that were given to the device and have not ended, those whose futures were dropped included: as long
    /// as there are any, what they were to write may still land. Never too small.
    fn in_flight(&self) -> u64;

    /// Operations in flight whose futures were dropped: nobody learns how they end. Never too small; a device that
    /// cannot tell them from the others counts all.
    fn abandoned(&self) -> u64 {
        self.in_flight()
    }

    /// From now on no operation may make the thread that polls it wait, whatever that costs: other devices are served by
    /// the same thread, and it is the one that notices when this one hangs.
    ///
    /// A durable write to a file in memory is an exception. It has no disk to wait for, other than the swap space.
    fn never_block(&self) {}

    /// From now on the device runs `check` after every reconnect, before any waiting or new operation. If the check fails, all
    /// operations fail with [`Changed`](crate::Changed) until the device is opened again. A later call replaces the check. A
    /// device that never reconnects has nothing to do.
    fn check_after_reconnect(&self, _check: Arc<dyn ContentCheck>) {}

    /// Gives up the exclusive hold on what is below, as soon as the operations in flight have ended: those that begin
    /// later fail. For a device that others may open at the same time there is nothing to do.
    fn close(&self) {}

    /// Takes the device from all other computers: when it returns, only who takes it with `key` writes to it, what others have
    /// begun has ended or never lands, and what they begin fails with [`Taken`](crate::Taken). It holds until somebody takes it
    /// with another key, also when this program has ended. Reading it stays free to all.
    ///
    /// # Errors
    /// [`Taken`](crate::Taken): somebody else takes it at the same time. `Unsupported`: nothing can keep others from it.
    fn take(&self, _key: u64) -> impl Future<Output = io::Result<()>> {
        std::future::ready(Err(without_reservations()))
    }

    /// Whether the device is taken with `key`, and with no other one.
    ///
    /// # Errors
    /// It does not say. `Unsupported`: it cannot be taken at all.
    fn is_taken_with(&self, _key: u64) -> impl Future<Output = io::Result<bool>> {
        std::future::ready(Err(without_reservations()))
    }

    /// Lets go of a device that was taken with `key`: all may write to it again. Nothing happens when somebody else has it.
    ///
    /// # Errors
    /// It cannot be asked.
    fn let_go(&self, _key: u64) -> impl Future<Output = io::Result<()>> {
        std::future::ready(Ok(()))
    }
}

/// What can be said of a device without reading it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Its size now, in bytes; it may have grown since it was opened.
    pub size_bytes: u64,
    /// Whether its path still leads to it.
    pub place: Place,
    /// What is free below, where it was not all taken when the device was made.
    pub room: Option<Room>,
    /// What it is kept on, where that matters to those who rely on it.
    pub below: Option<Below>,
}

impl Condition {
    /// Of a device of which nothing else is to be said.
    pub fn of_size(size_bytes: u64) -> Self {
        Condition {
            size_bytes,
            place: Place::Here,
            room: None,
            below: None,
        }
    }
}

/// Whether the path of a device leads to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// It does.
    Here,
    /// Its file was deleted: it is there as long as somebody has it open.
    Deleted,
    /// It is elsewhere now, where that is known.
    Moved(Option<String>),
    /// It cannot be reached for some time, and why: what is asked of it waits.
    Unreachable(Duration, String),
}

/// What a device says that nobody can take.
pub(crate) fn without_reservations() -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        "it knows no persistent reservations",
    )
}

/// Free space of the file system that a device's file is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// Bytes that are free.
    pub free_bytes: u64,
    /// Bytes of the device that have no space yet.
    pub missing_bytes: u64,
}

/// What a device's file is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Below {
    /// A file system that writes everything to a new place, so that also overwriting needs free space.
    CopyOnWrite {
        /// Its name.
        file_system: &'static str,
    },
    /// Memory: it is gone when the computer restarts.
    Memory,
}

/// A run of a device that is wholly allocated or wholly deallocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allocation {
    /// True when the run is backed by storage.
    pub allocated: bool,
    /// Length of the run in bytes.
    pub length_bytes: u64,
}

impl Batched<'_> {
    /// Does it by itself, if that takes no waiting.
    pub fn alone<D: BlockDevice + ?Sized>(&mut self, device: &D) {
        *self.is_done = match &mut self.data {
            Data::Read(buf) => device.read_now(self.offset_bytes, buf),
            Data::Write(data) => device.write_now(self.offset_bytes, data),
        };
    }
}
