//! What a device of the pool may be: a file or block device of this computer, a disk over the network, an image of Ceph, or
//! a local disk of one of the pool's computers.

mod kernel;
mod protection;
mod remote;
pub mod threads;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use api::failure::Failure;
use block::{
    Allocation, Announcement, BlockDevice, Computer, Condition, ContentCheck, DataWrite, ListName,
    Moment, Ranges, Recalled, Statement, Taken, Written,
};
use bytes::{Bytes, BytesMut};
use iscsi_disk::IscsiDisk;
use links::LentDisk;
use rbd_disk::RbdDisk;
use reactor::FileDevice;
use rustix::io::Errno;

pub use self::remote::{Address, address, lent};

/// The kernel's error for a write that conflicts with another initiator's reservation (EBADE).
const CONFLICT: i32 = Errno::BADE.raw_os_error();

/// The kind of storage behind a [`Disk`].
#[derive(Debug)]
enum Medium {
    /// A file or block device.
    File(FileDevice),
    /// A logical unit of an iSCSI target.
    Iscsi(Box<IscsiDisk>),
    /// An image of a Ceph cluster.
    Rbd(Box<RbdDisk>),
    /// A local disk of one of the pool's computers.
    Lent(Box<LentDisk>),
}

/// A callback for when an operation finds that another server has taken the device, and so has fenced this server. If the
/// callback returns, the operation fails with its original error.
pub type OnTaken = fn(&dyn fmt::Display);

/// A storage device.
#[derive(Debug)]
pub struct Disk {
    medium: Medium,
    on_taken: OnTaken,
}

/// Makes the same call on any kind of medium.
macro_rules! each {
    ($disk:expr, $inner:ident => $call:expr) => {
        match &$disk.medium {
            Medium::File($inner) => $call,
            Medium::Iscsi($inner) => $call,
            Medium::Rbd($inner) => $call,
            Medium::Lent($inner) => $call,
        }
    };
}

/// As `each`, and awaits the call. The futures of network disks are boxed, so that they do not enlarge the future of every
/// request to a file.
macro_rules! transfer {
    ($disk:expr, $inner:ident => $call:expr) => {
        match &$disk.medium {
            Medium::File($inner) => $call.await,
            Medium::Iscsi($inner) => Box::pin($call).await,
            Medium::Rbd($inner) => Box::pin($call).await,
            Medium::Lent($inner) => Box::pin($call).await,
        }
    };
}

impl Disk {
    /// A file or block device.
    pub fn file(file: FileDevice, on_taken: OnTaken) -> Self {
        Self {
            medium: Medium::File(file),
            on_taken,
        }
    }

    /// A logical unit of an iSCSI target.
    pub fn iscsi(disk: IscsiDisk, on_taken: OnTaken) -> Self {
        Self {
            medium: Medium::Iscsi(Box::new(disk)),
            on_taken,
        }
    }

    /// An image of a Ceph cluster.
    pub fn rbd(disk: RbdDisk, on_taken: OnTaken) -> Self {
        Self {
            medium: Medium::Rbd(Box::new(disk)),
            on_taken,
        }
    }

    /// A local disk of one of the pool's computers.
    pub fn lent(disk: LentDisk, on_taken: OnTaken) -> Self {
        Self {
            medium: Medium::Lent(Box::new(disk)),
            on_taken,
        }
    }

    /// The file or block device, if this server has opened it directly. `None` for a network disk, and for a disk behind a
    /// lender.
    pub fn as_file(&self) -> Option<&FileDevice> {
        match &self.medium {
            Medium::File(file) => Some(file),
            Medium::Iscsi(_) | Medium::Rbd(_) | Medium::Lent(_) => None,
        }
    }

    /// See [`LentDisk::is_reconnecting`].
    pub fn is_reconnecting(&self) -> bool {
        matches!(&self.medium, Medium::Lent(disk) if disk.is_reconnecting())
    }

    /// Returns `result` unchanged. If it shows that another server has taken the device, calls [`OnTaken`] first.
    fn told<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result
            && (Taken::is_cause_of(error) || error.raw_os_error() == Some(CONFLICT))
        {
            (self.on_taken)(self);
        }
        result
    }
}

impl BlockDevice for Disk {
    #[inline]
    fn size_bytes(&self) -> u64 {
        each!(self, disk => disk.size_bytes())
    }

    #[inline]
    fn alignment_bytes(&self) -> usize {
        each!(self, disk => disk.alignment_bytes())
    }

    fn computer(&self) -> Option<&Computer> {
        each!(self, disk => disk.computer())
    }

    async fn vouch(&self, statement: Statement<'_>) -> io::Result<Moment> {
        each!(self, disk => disk.vouch(statement).await)
    }

    fn recall(&self, bytes: &Range<u64>) -> Vec<(Range<u64>, Recalled)> {
        each!(self, disk => disk.recall(bytes))
    }

    async fn write_remote(
        &self,
        offset_bytes: u64,
        data: Bytes,
        how: DataWrite<'_>,
    ) -> io::Result<Written> {
        self.told(each!(self, disk => disk.write_remote(offset_bytes, data, how).await))
    }

    async fn announce(&self, write: &Announcement) -> io::Result<ListName> {
        self.told(each!(self, disk => disk.announce(write).await))
    }

    fn take_announced(&self, volume: u128) -> Option<Ranges> {
        each!(self, disk => disk.take_announced(volume))
    }

    async fn digests(&self, bytes: Range<u64>) -> io::Result<Vec<u64>> {
        each!(self, disk => disk.digests(bytes).await)
    }

    async fn read(&self, offset_bytes: u64, buf: BytesMut) -> (io::Result<()>, BytesMut) {
        let (done, buf) = transfer!(self, disk => disk.read(offset_bytes, buf));
        // Ceph also refuses the reads of a fenced client, so a read can show that the device was taken.
        (self.told(done), buf)
    }

    async fn write(&self, offset_bytes: u64, data: Bytes) -> io::Result<()> {
        self.told(transfer!(self, disk => disk.write(offset_bytes, data)))
    }

    async fn write_durably(&self, offset_bytes: u64, data: Bytes) -> io::Result<Written> {
        self.told(transfer!(self, disk => disk.write_durably(offset_bytes, data)))
    }

    async fn read_fresh(&self, offset_bytes: u64, buf: BytesMut) -> (io::Result<()>, BytesMut) {
        let (done, buf) = each!(self, disk => disk.read_fresh(offset_bytes, buf).await);
        (self.told(done), buf)
    }

    async fn read_past_cache(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> (io::Result<()>, BytesMut) {
        let (done, buf) = each!(self, disk => disk.read_past_cache(offset_bytes, buf).await);
        (self.told(done), buf)
    }

    async fn write_through(&self, offset_bytes: u64, data: Bytes) -> io::Result<()> {
        self.told(each!(self, disk => disk.write_through(offset_bytes, data).await))
    }

    #[inline]
    fn answers_now(&self) -> bool {
        each!(self, disk => disk.answers_now())
    }

    #[inline]
    fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        each!(self, disk => disk.read_now(offset_bytes, buf))
    }

    #[inline]
    fn write_now(&self, offset_bytes: u64, data: &[u8]) -> bool {
        each!(self, disk => disk.write_now(offset_bytes, data))
    }

    #[inline]
    fn batch_now(&self, batch: &mut [block::Batched<'_>]) {
        each!(self, disk => disk.batch_now(batch));
    }

    async fn flush(&self) -> io::Result<()> {
        let flushed = transfer!(self, disk => disk.flush());
        match self.medium {
            // A flush of a lent disk may wait through a reconnect, and then learn that another server has taken the disk.
            Medium::Lent(_) => self.told(flushed),
            _ => flushed,
        }
    }

    async fn write_back(&self, offset_bytes: u64) -> io::Result<u64> {
        each!(self, disk => disk.write_back(offset_bytes).await)
    }

    async fn write_zeroes(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
    ) -> io::Result<()> {
        self.told(
            each!(self, disk => disk.write_zeroes(offset_bytes, length_bytes, deallocate).await),
        )
    }

    fn deallocates(&self) -> bool {
        each!(self, disk => disk.deallocates())
    }

    async fn probe_deallocation(&self) {
        each!(self, disk => disk.probe_deallocation().await);
    }

    async fn discard(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<()> {
        self.told(each!(self, disk => disk.discard(offset_bytes, length_bytes).await))
    }

    async fn allocate(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<()> {
        self.told(each!(self, disk => disk.allocate(offset_bytes, length_bytes).await))
    }

    async fn condition(&self) -> io::Result<Condition> {
        each!(self, disk => disk.condition().await)
    }

    fn extend(&self, size_bytes: u64) {
        each!(self, disk => disk.extend(size_bytes));
    }

    async fn allocation(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<Allocation> {
        each!(self, disk => disk.allocation(offset_bytes, length_bytes).await)
    }

    fn in_flight(&self) -> u64 {
        each!(self, disk => disk.in_flight())
    }

    #[inline]
    fn abandoned(&self) -> u64 {
        each!(self, disk => disk.abandoned())
    }

    fn never_block(&self) {
        each!(self, disk => disk.never_block());
    }

    fn check_after_reconnect(&self, check: Arc<dyn ContentCheck>) {
        each!(self, disk => disk.check_after_reconnect(check));
    }

    fn close(&self) {
        each!(self, disk => disk.close());
    }

    async fn take(&self, key: u64) -> io::Result<()> {
        match &self.medium {
            Medium::File(file) => scsi_client::take(&kernel::paths_of(file).await?, key).await,
            Medium::Iscsi(disk) => disk.take(key).await,
            Medium::Rbd(disk) => disk.take(key).await,
            // A lender refuses to let this server take the disk only if a newer active server has replaced this one. So report
            // the refusal as a fence.
            Medium::Lent(disk) => self.told(disk.take(key).await),
        }
    }

    async fn is_taken_with(&self, key: u64) -> io::Result<bool> {
        match &self.medium {
            Medium::File(file) => {
                scsi_client::is_taken_with(&kernel::paths_of(file).await?, key).await
            }
            Medium::Iscsi(disk) => disk.is_taken_with(key).await,
            Medium::Rbd(disk) => disk.is_taken_with(key).await,
            Medium::Lent(disk) => disk.is_taken_with(key).await,
        }
    }

    async fn let_go(&self, key: u64) -> io::Result<()> {
        match &self.medium {
            Medium::File(file) => scsi_client::let_go(&kernel::paths_of(file).await?, key).await,
            Medium::Iscsi(disk) => disk.let_go(key).await,
            Medium::Rbd(disk) => disk.let_go(key).await,
            Medium::Lent(disk) => disk.let_go(key).await,
        }
    }
}

impl std::fmt::Display for Disk {
    /// Shows the device's path or address.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.medium {
            Medium::File(disk) => disk.path().display().fmt(f),
            Medium::Iscsi(disk) => disk.address().fmt(f),
            Medium::Rbd(disk) => disk.address().fmt(f),
            Medium::Lent(disk) => disk.address().fmt(f),
        }
    }
}

/// Returns a device's location in the form in which it is stored: a normalized address, or an absolute path. A relative path is
/// an error.
pub fn kept_form(path: PathBuf) -> Result<PathBuf, Failure> {
    match address(&path)? {
        Some(address) => Ok(address.to_string().into()),
        None if path.is_absolute() => Ok(path),
        None => Err(Failure::usage(format!(
            "the path {} of a device is not absolute",
            path.display()
        ))),
    }
}
