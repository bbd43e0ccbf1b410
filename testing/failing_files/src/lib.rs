//! Files that fail when told to: a FUSE file system of a few files, each kept in a real file beside it, whose reads and
//! writes can be made to fail, to hang or to take long while a daemon uses them. A file can also lose its unflushed writes,
//! have unreadable sectors, or behave like a hard disk.

mod bad_sectors;
mod hard_disk;
mod tree;
mod write_cache;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use fuser::BackgroundSession;
pub use fuser::Errno;

use self::bad_sectors::BadSectors;
use self::hard_disk::HardDisk;
use self::tree::Tree;
use self::write_cache::WriteCache;
use tools::process::{command, succeeds};

/// The rate of the slowest hard disk that the tests assume, in bytes per second.
pub const HARD_DISK_RATE: u64 = 40_000_000;

/// What is wrong with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Nothing.
    None,
    /// Reads fail with EIO.
    Reads,
    /// Everything that changes the file, and flushing, fails with this error.
    Writes(Errno),
    /// The storage below the file is full. A write that needs new space fails with ENOSPC. Other writes succeed.
    Full,
    /// Everything fails with EIO, opening too: the device is gone.
    Gone,
    /// Reads, writes and flushes do not end before [`FailingFiles::release`].
    Hangs,
    /// Flushes and durable writes do not end before [`FailingFiles::release`]. Other writes do.
    FlushesHang,
    /// Reads, writes and flushes take so long each.
    Slow(Duration),
}

/// How operations that hang end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// They are done after all, long after whoever asked may have given up.
    Late,
    /// They fail with EIO.
    Failed,
}

/// The rest of an operation: told the file, or the error it ends with.
type Work = Box<dyn FnOnce(Result<&File, Errno>) + Send>;

struct Backed {
    name: String,
    file: Arc<File>,
    fault: Fault,
    held: Vec<Work>,
    cache: Arc<WriteCache>,
    hard_disk: Option<HardDisk>,
    bad_sectors: BadSectors,
    written_bytes: u64,
    read_bytes: u64,
}

type Shared = Arc<Mutex<Vec<Backed>>>;

/// The mounted file system. It is unmounted when this value is dropped.
pub struct FailingFiles {
    mount_point: PathBuf,
    backing: PathBuf,
    files: Shared,
    session: Option<BackgroundSession>,
}

impl FailingFiles {
    /// Mounts it at `folder/failing`; the real files lie in `folder/backing`.
    ///
    /// # Errors
    /// When FUSE cannot be used: it takes root and `/dev/fuse`.
    pub fn mount(folder: &Path) -> Result<Self> {
        let (mount_point, backing) = (folder.join("failing"), folder.join("backing"));
        std::fs::create_dir_all(&mount_point)?;
        std::fs::create_dir_all(&backing)?;
        let files = Shared::default();
        let session = fuser::spawn_mount(
            Tree(Arc::clone(&files)),
            &mount_point,
            &fuser::Config::default(),
        )
        .context("cannot mount a FUSE file system (this takes root and /dev/fuse)")?;
        Ok(Self {
            mount_point,
            backing,
            files,
            session: Some(session),
        })
    }

    /// Adds a file of `size_mib` MiB, all holes; returns its path in the file system.
    ///
    /// # Errors
    /// When the real file cannot be made.
    pub fn create(&self, name: &str, size_mib: u64) -> Result<PathBuf> {
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(self.backing.join(name))?;
        file.set_len(size_mib << 20)?;
        lock(&self.files).push(Backed {
            name: name.into(),
            file: Arc::new(file),
            fault: Fault::None,
            held: Vec::new(),
            cache: Arc::default(),
            hard_disk: None,
            bad_sectors: BadSectors::default(),
            written_bytes: 0,
            read_bytes: 0,
        });
        Ok(self.mount_point.join(name))
    }

    /// Adds a file that behaves like a hard disk. It reads and writes `bytes_per_second`, one request after the other. It cannot
    /// deallocate, zeroes only by writing, and reports no holes.
    ///
    /// # Errors
    /// When the real file cannot be made.
    pub fn create_hard_disk(
        &self,
        name: &str,
        size_mib: u64,
        bytes_per_second: u64,
    ) -> Result<PathBuf> {
        let path = self.create(name, size_mib)?;
        self.set_rate(name, bytes_per_second);
        Ok(path)
    }

    /// Makes a file a [hard disk](Self::create_hard_disk) with this rate. Requests that wait for its earlier rate end at once.
    pub fn set_rate(&self, name: &str, bytes_per_second: u64) {
        self.set_queue(name, bytes_per_second, 0);
    }

    /// As [`Self::set_rate`], but flushes and requests below 64 KiB take no time. So a job crawls, and the commands that control
    /// it do not wait behind its requests.
    pub fn set_bulk_rate(&self, name: &str, bytes_per_second: u64) {
        self.set_queue(name, bytes_per_second, 64 << 10);
    }

    /// Makes a file a hard disk of 200 MB/s on which each request takes `seek_time` more.
    pub fn set_seek_time(&self, name: &str, seek_time: Duration) {
        for file in lock(&self.files).iter_mut().filter(|f| f.name == name) {
            file.hard_disk
                .insert(HardDisk::new(200_000_000, 0))
                .seek_time = seek_time;
        }
    }

    fn set_queue(&self, name: &str, bytes_per_second: u64, queued_from_bytes: u64) {
        for file in lock(&self.files).iter_mut().filter(|f| f.name == name) {
            file.hard_disk = Some(HardDisk::new(bytes_per_second, queued_from_bytes));
        }
    }

    /// How many bytes were read from a file so far.
    pub fn read_bytes(&self, name: &str) -> u64 {
        self.sum(name, |file| file.read_bytes)
    }

    /// How many bytes were written to a file so far.
    pub fn written_bytes(&self, name: &str) -> u64 {
        self.sum(name, |file| file.written_bytes)
    }

    fn sum<T: std::iter::Sum>(&self, name: &str, count: impl Fn(&Backed) -> T) -> T {
        let files = lock(&self.files);
        files.iter().filter(|f| f.name == name).map(count).sum()
    }

    /// Gives the file this fault, from the next operation on. What hangs already goes on hanging.
    pub fn set(&self, name: &str, fault: Fault) {
        for file in lock(&self.files).iter_mut().filter(|f| f.name == name) {
            file.fault = fault;
        }
    }

    /// Makes the sector with this byte unreadable until it is written again. Each read that touches it fails after `delay`.
    pub fn make_unreadable(&self, name: &str, offset_bytes: u64, delay: Duration) {
        for file in lock(&self.files).iter_mut().filter(|f| f.name == name) {
            file.bad_sectors.add(offset_bytes, delay);
        }
    }

    /// How many sectors of a file are unreadable.
    pub fn unreadable_sectors(&self, name: &str) -> usize {
        self.sum(name, |file| file.bad_sectors.count())
    }

    /// How many reads of a file have met an unreadable sector.
    pub fn failed_sector_reads(&self, name: &str) -> u64 {
        self.sum(name, |file| file.bad_sectors.failed_reads)
    }

    /// The real file behind a file.
    pub fn backing(&self, name: &str) -> PathBuf {
        self.backing.join(name)
    }

    /// Switches the power of a file on or off. Once it was switched on, the file has a volatile write cache: switching it off
    /// undoes all writes since the last flush. Without power, all operations fail.
    ///
    /// # Errors
    /// When the real file cannot be written.
    pub fn set_power(&self, name: &str, on: bool) -> io::Result<()> {
        for file in lock(&self.files).iter_mut().filter(|f| f.name == name) {
            file.fault = if on { Fault::None } else { Fault::Gone };
            file.cache.set_power(&file.file, on)?;
        }
        Ok(())
    }

    /// How many writes a power loss would undo now.
    pub fn unflushed(&self, name: &str) -> usize {
        self.sum(name, |file| file.cache.unflushed())
    }

    /// Ends what hangs, in the order in which it came; returns how many operations that were. The fault stays.
    pub fn release(&self, name: &str, how: Release) -> usize {
        let mut ended = 0;
        for file in lock(&self.files).iter_mut().filter(|f| f.name == name) {
            for work in file.held.drain(..) {
                ended += 1;
                match how {
                    Release::Late => work(Ok(&file.file)),
                    Release::Failed => work(Err(Errno::EIO)),
                }
            }
        }
        ended
    }

    /// How many operations hang.
    pub fn hanging(&self, name: &str) -> usize {
        self.sum(name, |file| file.held.len())
    }
}

impl Drop for FailingFiles {
    fn drop(&mut self) {
        // A process that waits for one of these cannot end, and what cannot end keeps the mount.
        for file in lock(&self.files).iter_mut() {
            file.fault = Fault::Gone;
            for work in file.held.drain(..) {
                work(Err(Errno::EIO));
            }
        }
        if let Some(session) = self.session.take() {
            // Lazily, so that a file still open somewhere does not leave the mount behind.
            succeeds(&mut command(
                "umount",
                ["-l"]
                    .map(OsStr::new)
                    .into_iter()
                    .chain([self.mount_point.as_os_str()]),
            ));
            drop(session);
        }
    }
}

fn lock(files: &Mutex<Vec<Backed>>) -> MutexGuard<'_, Vec<Backed>> {
    files.lock().unwrap_or_else(PoisonError::into_inner)
}

fn read_up_to(file: &File, data: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < data.len() {
        match file.read_at(&mut data[filled..], offset + filled as u64)? {
            0 => break,
            length => filled += length,
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests;
