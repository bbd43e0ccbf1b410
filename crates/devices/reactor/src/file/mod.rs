//! Regular files and block devices as [`BlockDevice`]s.

mod batch;
mod commit;
mod condition;
mod held;
mod inline;
mod io;
mod open;
mod pieces;
mod second;
mod shared;
mod submission;
mod sysfs;
mod writer_thread;
mod zero;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use block::{Allocation, Batched, BlockDevice, Condition, GroupFlush, Written};
use bytes::{Bytes, BytesMut};

use commit::CommitQueue;
use held::HeldFile;
use inline::InlineWrites;
use pieces::Pieces;
use writer_thread::WriterThread;

use crate::executor::Core;
use crate::pool::Pool;

/// Most threads of a device, for operations that cannot be left to a ring. When all of them hang, later operations wait
/// in memory, and end without having begun when nobody waits for them any more.
const DEVICE_THREADS: usize = 16;

/// How a device's data travels. All its writes take the same way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caching {
    /// Through the kernel's page cache; durable after a flush.
    #[default]
    PageCache,
    /// `O_DIRECT`: past the page cache. Offsets and lengths must be aligned.
    Direct,
}

/// How to open a [`FileDevice`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenOptions {
    /// Page cache or direct.
    pub caching: Caching,
}

/// Why a device cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process (or another handle in this one) holds it.
    #[error("{path} is in use by another process")]
    InUse {
        /// The path as given.
        path: PathBuf,
    },
    /// It is neither a regular file nor a block device.
    #[error("{path} is neither a regular file nor a block device")]
    Unsuitable {
        /// The path as given.
        path: PathBuf,
    },
    /// The file system has no direct I/O.
    #[error("{path}: direct I/O is not supported there")]
    NoDirectIo {
        /// The path as given.
        path: PathBuf,
    },
    /// It can only be read.
    #[error("{path} is read-only")]
    ReadOnly {
        /// The path as given.
        path: PathBuf,
    },
    /// A block device whose logical blocks are longer than [`block::IO_ALIGNMENT_BYTES`].
    #[error("{path} has logical blocks of {block_bytes} bytes, and at most 4096 can be used")]
    LargeBlocks {
        /// The path as given.
        path: PathBuf,
        /// Length of its blocks in bytes.
        block_bytes: u32,
    },
    /// The kernel refused.
    #[error("{path}: {source}")]
    Io {
        /// The path as given.
        path: PathBuf,
        /// What the kernel said.
        source: std::io::Error,
    },
}

/// What a path turned out to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Regular,
    Block,
}

/// What an operation asks of a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    /// A read or write, for which a ring needs no thread as a rule.
    Transfer,
    /// What always waits in a thread, the ring's own or another: a flush, changes of what is allocated.
    Waiting,
}

/// A regular file or block device, held exclusively from open to the end of its last operation.
///
/// Its operations must be polled on a reactor; elsewhere they answer `Unsupported`.
///
/// After a failed flush every later flush fails too, until the device is opened anew: the kernel reports a lost
/// write once and then forgets it, so that a later success would promise data that is gone.
pub struct FileDevice {
    file: HeldFile,
    path: PathBuf,
    /// See [`FileDevice::expect_at`].
    moved_to: ArcSwapOption<PathBuf>,
    kind: Kind,
    caching: Caching,
    /// It may grow.
    size_bytes: AtomicU64,
    alignment_bytes: usize,
    memory_alignment_bytes: usize,
    /// The file system can say "not in the cache" instead of waiting.
    nowait_read: AtomicBool,
    /// Its file system cannot say whether a read would wait, and hardly any does.
    in_memory: bool,
    nowait_write: AtomicBool,
    inline_writes: InlineWrites,
    /// Handing an operation to the kernel may itself wait for the device: see `submission`.
    blocks: bool,
    /// No write inline that might wait.
    never_block: AtomicBool,
    /// Its own, so that a device that hangs keeps no thread from others.
    threads: Pool,
    /// For writes into the page cache that could wait, when no reactor may.
    writer_thread: WriterThread,
    /// Ways of zeroing that the file system refused; not tried again.
    no_punch: AtomicBool,
    no_zero_range: AtomicBool,
    /// It is a block device that zeroes a range by writing it, itself or through the kernel.
    writes_its_zeroes: bool,
    /// It is known whether the file system can punch holes.
    is_probed: AtomicBool,
    /// Held by others as long as a part of a block device is being zeroed: see [`FileDevice::is_locked`].
    zeroing: Arc<()>,
    flush: GroupFlush,
    commits: CommitQueue,
    /// A durable write is one command, and needs no flush.
    uses_fua: bool,
}

impl FileDevice {
    /// Opens `path` for reading and writing and takes exclusive hold of it: an advisory lock (flock(2)), and for
    /// a block device also the kernel's exclusive claim, which mounts and other storage stacks respect. Blocks
    /// briefly; may be called on any thread.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(path: &Path, options: OpenOptions) -> Result<Self, OpenError> {
        open::open(path, options, true)
    }

    /// As [`FileDevice::open`], but every change fails. The file or block device may be read-only.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open_read_only(path: &Path, options: OpenOptions) -> Result<Self, OpenError> {
        open::open(path, options, false)
    }

    /// Whether an operation is done by a thread of the device. A ring has few threads, which all files share: what may
    /// hang in one of them is kept out of it.
    #[inline]
    fn takes_thread(&self, core: &Core, work: Work) -> bool {
        core.backend().ring().is_none()
            || self.blocks
            || self.is_locked()
            || (work == Work::Waiting && self.never_block.load(Ordering::Relaxed))
    }

    /// How the file is given a long write.
    fn pieces(&self) -> Pieces {
        // A file system that may wait for long has its own idea of a good length.
        let whole = self.caching == Caching::Direct
            || self.in_memory
            || self.blocks
            || self.nowait_write.load(Ordering::Relaxed);
        if whole {
            Pieces::Whole
        } else {
            Pieces::ForTheCache
        }
    }

    /// Whether the pages of a block device may be locked, because the kernel zeroes a part of it. Then even who asks not to
    /// wait does wait (`RWF_NOWAIT`, Linux 6.18), and so would a submission to a ring.
    fn is_locked(&self) -> bool {
        self.caching == Caching::PageCache && Arc::strong_count(&self.zeroing) > 1
    }

    /// Whether a write into the page cache goes to the device's own thread for them: no reactor may wait for it, and the
    /// kernel cannot say in advance whether it would. No file system can, because it may be frozen.
    #[inline]
    fn takes_writer_thread(&self) -> bool {
        self.caching == Caching::PageCache
            && self.never_block.load(Ordering::Relaxed)
            && !self.blocks
            && (self.kind == Kind::Regular || !self.nowait_write.load(Ordering::Relaxed))
    }

    /// The path it was opened by.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes [`BlockDevice::condition`] look for it at `path` from now on.
    pub fn expect_at(&self, path: &Path) {
        self.moved_to.store(Some(Arc::new(path.to_owned())));
    }

    /// The numbers of the file system, the inode and the device of what was opened. The path may lead elsewhere by now.
    ///
    /// # Errors
    /// The device is closed.
    pub fn node(&self) -> std::io::Result<[u64; 3]> {
        let stat = rustix::fs::fstat(&*self.file.hold()?)?;
        Ok([stat.st_dev, stat.st_ino, stat.st_rdev])
    }

    /// Page cache or direct.
    pub fn caching(&self) -> Caching {
        self.caching
    }

    /// True for a block device, false for a regular file.
    pub fn is_block_device(&self) -> bool {
        self.kind == Kind::Block
    }
}

impl fmt::Debug for FileDevice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("FileDevice")
            .field("path", &self.path)
            .field("caching", &self.caching)
            .field("size_bytes", &self.size_bytes())
            .finish_non_exhaustive()
    }
}

impl BlockDevice for FileDevice {
    fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    fn alignment_bytes(&self) -> usize {
        self.alignment_bytes
    }

    #[inline]
    fn read(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> impl Future<Output = (std::io::Result<()>, BytesMut)> {
        self.file.watch(io::read(self, offset_bytes, buf))
    }

    #[inline]
    fn write(&self, offset_bytes: u64, data: Bytes) -> impl Future<Output = std::io::Result<()>> {
        self.file.watch(io::write(self, offset_bytes, data))
    }

    fn read_fresh(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> impl Future<Output = (std::io::Result<()>, BytesMut)> {
        self.file.watch(shared::read_fresh(self, offset_bytes, buf))
    }

    fn read_past_cache(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> impl Future<Output = (std::io::Result<()>, BytesMut)> {
        self.file.watch(second::read(self, offset_bytes, buf))
    }

    fn write_through(
        &self,
        offset_bytes: u64,
        data: Bytes,
    ) -> impl Future<Output = std::io::Result<()>> {
        self.file.watch(async move {
            let written = shared::write_through(self, offset_bytes, data).await;
            written.map_err(|error| condition::unless_shrunk(self, error))
        })
    }

    fn write_durably(
        &self,
        offset_bytes: u64,
        data: Bytes,
    ) -> impl Future<Output = std::io::Result<Written>> {
        // Boxed, so that the future of a cached write needs no room for it.
        Box::pin(async move {
            let written = commit::write(self, offset_bytes, data).await;
            written.map_err(|error| condition::unless_shrunk(self, error))
        })
    }

    fn answers_now(&self) -> bool {
        self.caching == Caching::PageCache
    }

    fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        io::read_now(self, offset_bytes, buf)
    }

    fn write_now(&self, offset_bytes: u64, data: &[u8]) -> bool {
        io::write_now(self, offset_bytes, data)
    }

    #[inline]
    fn batch_now(&self, batch: &mut [Batched<'_>]) {
        batch::batch_now(self, batch);
    }

    async fn flush(&self) -> std::io::Result<()> {
        let flushing = self.flush.run(|turn| io::datasync(self, turn));
        self.file.watch(flushing).await
    }

    async fn write_back(&self, offset_bytes: u64) -> std::io::Result<u64> {
        // A flush of others meanwhile writes back all of it.
        let mut next_bytes = self.size_bytes();
        let next = &mut next_bytes;
        let flushing = self.flush.run(move |turn| async move {
            *next = io::write_back(self, turn, offset_bytes).await?;
            Ok(())
        });
        self.file.watch(flushing).await?;
        Ok(next_bytes)
    }

    async fn write_zeroes(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
    ) -> std::io::Result<()> {
        let zeroing = zero::write_zeroes(self, offset_bytes, length_bytes, deallocate);
        self.file.watch(zeroing).await
    }

    fn deallocates(&self) -> bool {
        !self.writes_its_zeroes && !self.no_punch.load(Ordering::Relaxed)
    }

    async fn probe_deallocation(&self) {
        // After an error, the first deallocation shows it.
        let _ = self.file.watch(zero::probe(self)).await;
    }

    async fn discard(&self, offset_bytes: u64, length_bytes: u64) -> std::io::Result<()> {
        let discarding = zero::discard(self, offset_bytes, length_bytes);
        self.file.watch(discarding).await
    }

    async fn allocate(&self, offset_bytes: u64, length_bytes: u64) -> std::io::Result<()> {
        let allocating = zero::take_space(self, offset_bytes, length_bytes);
        self.file.watch(allocating).await
    }

    async fn condition(&self) -> std::io::Result<Condition> {
        self.file.watch(condition::condition(self)).await
    }

    fn extend(&self, size_bytes: u64) {
        self.size_bytes.fetch_max(size_bytes, Ordering::Relaxed);
    }

    async fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> std::io::Result<Allocation> {
        let asking = zero::allocation(self, offset_bytes, length_bytes);
        self.file.watch(asking).await
    }

    fn in_flight(&self) -> u64 {
        self.file.in_flight()
    }

    fn abandoned(&self) -> u64 {
        self.file.abandoned()
    }

    fn never_block(&self) {
        self.never_block.store(true, Ordering::Relaxed);
    }

    fn close(&self) {
        self.file.close();
    }
}
