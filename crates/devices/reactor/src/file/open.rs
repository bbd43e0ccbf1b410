//! Opening a device and taking hold of it.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use block::{GroupFlush, IO_ALIGNMENT_BYTES};
use rustix::fs::{
    AtFlags, FileType, FlockOperation, Mode, OFlags, SeekFrom, StatxFlags, fcntl_getfl,
    fcntl_setfl, flock, fstat, ioctl_blksszget, openat, seek, statx,
};
use rustix::io::Errno;

use super::{
    Caching, CommitQueue, DEVICE_THREADS, FileDevice, HeldFile, InlineWrites, Kind, OpenError,
    OpenOptions, Pool, WriterThread,
};
use super::{condition, second, submission, sysfs};
use crate::descriptor::{self, DeviceFd, FileIdentity};

/// How long an open waits for an earlier descriptor of the same file that this process is closing.
const CLOSING_PATIENCE: Duration = Duration::from_secs(5);
/// How long an open tries again where a block device is in use. A process that another thread is just starting has copies of
/// all descriptors for a moment, and with them the claim on a device that was closed.
const STARTING_PATIENCE: Duration = Duration::from_millis(500);
/// Between two of these tries.
const TRY_AGAIN: Duration = Duration::from_millis(5);

pub(super) fn open(
    path: &Path,
    options: OpenOptions,
    writes: bool,
) -> Result<FileDevice, OpenError> {
    let failed = |error: Errno| OpenError::Io {
        path: path.to_owned(),
        source: error.into(),
    };
    let access = if writes { OFlags::RDWR } else { OFlags::RDONLY };
    let mut flags = access | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let (kind, identity) = look_at(path)?;
    descriptor::wait_until_closed(identity, CLOSING_PATIENCE);
    if kind == Kind::Block {
        // Without O_CREAT: the kernel's exclusive claim on the device (open(2)).
        flags |= OFlags::EXCL;
    }
    if options.caching == Caching::Direct {
        flags |= OFlags::DIRECT;
    }
    let fd = open_claiming(path, flags).map_err(|error| match error {
        Errno::BUSY => OpenError::InUse {
            path: path.to_owned(),
        },
        Errno::ROFS => OpenError::ReadOnly {
            path: path.to_owned(),
        },
        // Some drivers say it at once.
        Errno::ACCESS | Errno::PERM if kind == Kind::Block && is_read_only(identity.device) => {
            OpenError::ReadOnly {
                path: path.to_owned(),
            }
        }
        Errno::INVAL if options.caching == Caching::Direct => OpenError::NoDirectIo {
            path: path.to_owned(),
        },
        error => failed(error),
    })?;
    if kind_of_type(FileType::from_raw_mode(fstat(&fd).map_err(failed)?.st_mode)) != Some(kind) {
        // It was replaced between the two looks.
        return Err(OpenError::Unsuitable {
            path: path.to_owned(),
        });
    }
    // NONBLOCK was for the open only (a FIFO in its place must not hang us); reads and writes shall wait.
    rustix::io::ioctl_fionbio(&fd, false).map_err(failed)?;
    // When it was read last interests nobody, and costs 2% of a read from the page cache. Only the owner may say so.
    let flags = fcntl_getfl(&fd).map_err(failed)?;
    let _ = fcntl_setfl(&fd, flags | OFlags::NOATIME);
    flock(&fd, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error {
        Errno::WOULDBLOCK => OpenError::InUse {
            path: path.to_owned(),
        },
        error => failed(error),
    })?;
    if kind == Kind::Block {
        check_block_device(&fd, path, writes)?;
    }
    let size_bytes = match kind {
        Kind::Regular => u64::try_from(fstat(&fd).map_err(failed)?.st_size).unwrap_or(0),
        Kind::Block => seek(&fd, SeekFrom::End(0)).map_err(failed)?,
    };
    let (alignment_bytes, memory_alignment_bytes) = match options.caching {
        Caching::PageCache => (1, 1),
        Caching::Direct => direct_alignment(&fd, kind).map_err(failed)?,
    };
    let blocks = submission::may_block(&fd, kind);
    // A local file system closes at once; a block device writes back first.
    let slow_to_close = (blocks || kind == Kind::Block).then_some(identity);
    let second = (options.caching == Caching::PageCache).then(|| second::open(&fd, path, access));
    let second = second.transpose().map_err(failed)?;
    let in_memory = condition::is_in_memory(fd.as_fd(), kind);
    let nowait = options.caching == Caching::PageCache && !blocks;
    Ok(FileDevice {
        file: HeldFile::new(DeviceFd::new(fd, slow_to_close).with_second(second)),
        path: path.to_owned(),
        moved_to: Default::default(),
        kind,
        caching: options.caching,
        size_bytes: AtomicU64::new(size_bytes),
        alignment_bytes,
        memory_alignment_bytes,
        nowait_read: AtomicBool::new(nowait && !in_memory),
        in_memory,
        nowait_write: AtomicBool::new(nowait),
        inline_writes: InlineWrites::default(),
        blocks,
        never_block: AtomicBool::new(false),
        writer_thread: WriterThread::default(),
        threads: Pool::new("device", DEVICE_THREADS),
        no_punch: AtomicBool::new(false),
        no_zero_range: AtomicBool::new(false),
        writes_its_zeroes: kind == Kind::Block
            && !sysfs::deallocates(&sysfs::folder_of(identity.device)),
        is_probed: AtomicBool::new(kind == Kind::Block),
        zeroing: std::sync::Arc::default(),
        flush: GroupFlush::default(),
        commits: CommitQueue::default(),
        uses_fua: kind == Kind::Block
            && options.caching == Caching::Direct
            && sysfs::prefers_fua(&sysfs::folder_of(identity.device)),
    })
}

impl Caching {
    /// The default for a new device. Block devices and files on ext4 and XFS bypass the page cache, because their durable writes
    /// are faster that way. Other file systems use it. So does a path that cannot be examined, whose opening then says why.
    pub fn default_for(path: &Path) -> Caching {
        const EXT4_AND_XFS: [u64; 2] = [0xef53, 0x5846_5342];
        let is_direct = match look_at(path) {
            Ok((Kind::Block, _)) => true,
            // ext4 refuses direct I/O with `data=journal`.
            Ok((Kind::Regular, _)) => {
                rustix::fs::statfs(path)
                    .is_ok_and(|it| EXT4_AND_XFS.contains(&u64::try_from(it.f_type).unwrap_or(0)))
                    && rustix::fs::open(
                        path,
                        OFlags::DIRECT | OFlags::CLOEXEC | OFlags::NONBLOCK,
                        Mode::empty(),
                    )
                    .is_ok()
            }
            Err(_) => false,
        };
        if is_direct {
            Caching::Direct
        } else {
            Caching::PageCache
        }
    }
}

/// What a block device must be able to do.
fn check_block_device(fd: &OwnedFd, path: &Path, writes: bool) -> Result<(), OpenError> {
    let path = || path.to_owned();
    let failed = |source: Errno| OpenError::Io {
        path: path(),
        source: source.into(),
    };
    let block_bytes = ioctl_blksszget(fd).map_err(failed)?;
    if block_bytes as usize > IO_ALIGNMENT_BYTES {
        return Err(OpenError::LargeBlocks {
            path: path(),
            block_bytes,
        });
    }
    // It opens for writing all the same, and then refuses each write.
    if writes && is_read_only(fstat(fd).map_err(failed)?.st_rdev) {
        return Err(OpenError::ReadOnly { path: path() });
    }
    Ok(())
}

/// What the kernel says of the block device with this number; where it says nothing, the first write will.
fn is_read_only(number: u64) -> bool {
    let told = std::fs::read_to_string(sysfs::folder_of(number).join("ro"));
    told.is_ok_and(|told| told.trim() == "1")
}

fn open_claiming(path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let begun = Instant::now();
    loop {
        match openat(rustix::fs::CWD, path, flags, Mode::empty()) {
            Err(Errno::BUSY) if begun.elapsed() < STARTING_PATIENCE => {
                std::thread::sleep(TRY_AGAIN);
            }
            result => return result,
        }
    }
}

fn look_at(path: &Path) -> Result<(Kind, FileIdentity), OpenError> {
    let metadata = std::fs::metadata(path).map_err(|source| OpenError::Io {
        path: path.to_owned(),
        source,
    })?;
    match kind_of_type(FileType::from_raw_mode(metadata.mode())) {
        Some(Kind::Regular) => {
            let (device, inode) = (metadata.dev(), metadata.ino());
            Ok((Kind::Regular, FileIdentity { device, inode }))
        }
        Some(Kind::Block) => {
            let (device, inode) = (metadata.rdev(), 0);
            Ok((Kind::Block, FileIdentity { device, inode }))
        }
        None => Err(OpenError::Unsuitable {
            path: path.to_owned(),
        }),
    }
}

fn kind_of_type(file_type: FileType) -> Option<Kind> {
    match file_type {
        FileType::RegularFile => Some(Kind::Regular),
        FileType::BlockDevice => Some(Kind::Block),
        _ => None,
    }
}

/// Alignment of offsets and lengths, and of memory, for direct I/O.
fn direct_alignment(fd: &OwnedFd, kind: Kind) -> Result<(usize, usize), Errno> {
    let known = |bytes: u32| {
        let bytes = bytes as usize;
        (bytes.is_power_of_two() && bytes <= IO_ALIGNMENT_BYTES).then_some(bytes)
    };
    let stat = statx(
        fd.as_fd(),
        "",
        AtFlags::EMPTY_PATH,
        StatxFlags::from_bits_retain(0x2000),
    ); // STATX_DIOALIGN
    let told = stat.ok().and_then(|stat| {
        let memory = known(stat.stx_dio_mem_align)?;
        Some((known(stat.stx_dio_offset_align)?, memory))
    });
    if let Some(told) = told {
        return Ok(told);
    }
    match kind {
        Kind::Block => {
            let sector = known(ioctl_blksszget(fd)?).unwrap_or(IO_ALIGNMENT_BYTES);
            Ok((sector, sector))
        }
        Kind::Regular => Ok((IO_ALIGNMENT_BYTES, IO_ALIGNMENT_BYTES)),
    }
}
