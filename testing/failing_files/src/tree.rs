//! What the kernel asks of the file system, and how each fault answers it.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyLseek, ReplyOpen, ReplyWrite,
    Request, WriteFlags,
};
use rustix::fs::{FallocateFlags, SeekFrom};

use super::write_cache::WriteCache;
use super::{Fault, Shared, Work, lock, read_up_to};

/// What an operation is, as far as faults care.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    Change,
    /// A flush, or a write that is durable when it ends.
    Flush,
}

/// The file system: a root folder whose files have the inodes from 2 on.
pub(super) struct Tree(pub(super) Shared);

/// Attributes are asked for anew every time.
const NOT_CACHED: Duration = Duration::ZERO;
const FIRST_FILE: u64 = 2;
/// Linux's flag for a write that is durable when it ends.
const O_DSYNC: i32 = 0o10000;

impl Tree {
    fn index(ino: INodeNo) -> Option<usize> {
        usize::try_from(u64::from(ino).checked_sub(FIRST_FILE)?).ok()
    }

    fn cache(&self, ino: INodeNo) -> Arc<WriteCache> {
        let files = lock(&self.0);
        let file = Self::index(ino).and_then(|index| files.get(index));
        file.map(|file| Arc::clone(&file.cache)).unwrap_or_default()
    }

    fn attributes(&self, ino: INodeNo) -> Result<FileAttr, Errno> {
        let mut attributes = FileAttr {
            ino,
            size: 0,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::Directory,
            perm: 0o700,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            flags: 0,
            blksize: 4096,
        };
        if ino == INodeNo::ROOT {
            return Ok(attributes);
        }
        let files = lock(&self.0);
        let file = Self::index(ino)
            .and_then(|index| files.get(index))
            .ok_or(Errno::ENOENT)?;
        let metadata = file.file.metadata().map_err(Errno::from)?;
        attributes.kind = FileType::RegularFile;
        attributes.perm = 0o600;
        attributes.size = metadata.size();
        attributes.blocks = match file.hard_disk {
            Some(_) => metadata.size().div_ceil(512),
            None => metadata.blocks(),
        };
        Ok(attributes)
    }

    fn is_hard_disk(&self, ino: INodeNo) -> bool {
        let files = lock(&self.0);
        let file = Self::index(ino).and_then(|index| files.get(index));
        file.is_some_and(|file| file.hard_disk.is_some())
    }

    /// Does the rest of an operation, now, later or not at all, as the fault wants it. `bytes` are those that it transfers.
    fn submit(&self, ino: INodeNo, kind: Kind, bytes: Range<u64>, work: Work) {
        let mut files = lock(&self.0);
        let Some(backed) = Self::index(ino).and_then(|index| files.get_mut(index)) else {
            drop(files);
            return work(Err(Errno::ENOENT));
        };
        let file = Arc::clone(&backed.file);
        let length = bytes.end - bytes.start;
        match kind {
            Kind::Read => backed.read_bytes += length,
            Kind::Change | Kind::Flush => backed.written_bytes += length,
        }
        if kind == Kind::Read
            && backed.fault == Fault::None
            && let Some(delay) = backed.bad_sectors.read(&bytes)
        {
            std::thread::spawn(move || {
                std::thread::sleep(delay);
                work(Err(Errno::EIO));
            });
            return;
        }
        match backed.fault {
            Fault::Hangs => backed.held.push(work),
            Fault::FlushesHang if kind == Kind::Flush => backed.held.push(work),
            Fault::Slow(duration) => {
                drop(files);
                std::thread::spawn(move || {
                    std::thread::sleep(duration);
                    work(Ok(&file));
                });
            }
            fault => {
                let outcome = match fault {
                    Fault::Gone => Err(Errno::EIO),
                    Fault::Reads if kind == Kind::Read => Err(Errno::EIO),
                    Fault::Writes(error) if kind != Kind::Read => Err(error),
                    Fault::Full if kind != Kind::Read && has_hole(&file, &bytes) => {
                        Err(Errno::ENOSPC)
                    }
                    _ => Ok(()),
                };
                if kind != Kind::Read && outcome.is_ok() {
                    backed.bad_sectors.heal(&bytes);
                }
                let finish = move || work(outcome.map(|()| &*file));
                match &mut backed.hard_disk {
                    Some(disk) if disk.queues(length) => disk.transfer(length, finish),
                    _ => {
                        drop(files);
                        finish();
                    }
                }
            }
        }
    }

    fn change(
        &self,
        ino: INodeNo,
        kind: Kind,
        reply: ReplyEmpty,
        change: impl FnOnce(&File) -> io::Result<()> + Send + 'static,
    ) {
        let work = move |file: Result<&File, Errno>| match file
            .and_then(|file| change(file).map_err(Errno::from))
        {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        };
        self.submit(ino, kind, 0..0, Box::new(work));
    }
}

fn has_hole(file: &File, bytes: &Range<u64>) -> bool {
    let hole = rustix::fs::seek(file, SeekFrom::Hole(bytes.start));
    hole.is_ok_and(|hole| hole < bytes.end)
}

impl Filesystem for Tree {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let index = lock(&self.0)
            .iter()
            .position(|file| parent == INodeNo::ROOT && OsStr::new(&file.name) == name);
        let found = index
            .ok_or(Errno::ENOENT)
            .and_then(|index| self.attributes(INodeNo(index as u64 + FIRST_FILE)));
        match found {
            Ok(attributes) => reply.entry(&NOT_CACHED, &attributes, Generation(0)),
            Err(error) => reply.error(error),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(ino) {
            Ok(attributes) => reply.attr(&NOT_CACHED, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let gone = lock(&self.0)
            .get(Self::index(ino).unwrap_or(usize::MAX))
            .is_none_or(|file| file.fault == Fault::Gone);
        if gone {
            return reply.error(Errno::EIO);
        }
        // Nothing is cached in between, and one write that hangs does not hold up the others.
        let flags = FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES;
        reply.opened(FileHandle(0), flags);
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let work = move |file: Result<&File, Errno>| {
            let mut data = vec![0; size as usize];
            match file.and_then(|file| read_up_to(file, &mut data, offset).map_err(Errno::from)) {
                Ok(length) => reply.data(&data[..length]),
                Err(error) => reply.error(error),
            }
        };
        self.submit(
            ino,
            Kind::Read,
            offset..offset + u64::from(size),
            Box::new(work),
        );
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let bytes = offset..offset + data.len() as u64;
        let (data, cache) = (data.to_vec(), self.cache(ino));
        let is_durable = flags.0 & O_DSYNC != 0;
        let work = move |file: Result<&File, Errno>| {
            let written = file.and_then(|file| {
                cache
                    .write(file, &data, offset, is_durable)
                    .map_err(Errno::from)
            });
            match written {
                // FUSE never writes 4 GiB at once.
                Ok(()) => reply.written(u32::try_from(data.len()).unwrap_or(u32::MAX)),
                Err(error) => reply.error(error),
            }
        };
        let kind = if is_durable {
            Kind::Flush
        } else {
            Kind::Change
        };
        self.submit(ino, kind, bytes, Box::new(work));
    }

    /// Of close(2), where there is nothing to do.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let cache = self.cache(ino);
        self.change(ino, Kind::Flush, reply, move |file| cache.flush(file));
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let mode = FallocateFlags::from_bits_retain(mode.cast_unsigned());
        let zeroes = FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE;
        if mode.intersects(zeroes) && self.is_hard_disk(ino) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        if mode.intersects(zeroes)
            && let Some(index) = Self::index(ino)
            && let Some(file) = lock(&self.0).get_mut(index)
            && file.fault == Fault::None
        {
            file.bad_sectors.heal(&(offset..offset + length));
        }
        self.change(ino, Kind::Change, reply, move |file| {
            Ok(rustix::fs::fallocate(file, mode, offset, length)?)
        });
    }

    fn lseek(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        const SEEK_DATA: i32 = 3;
        if self.is_hard_disk(ino) {
            return match self.attributes(ino) {
                Ok(file) if offset.cast_unsigned() >= file.size => reply.error(Errno::ENXIO),
                Ok(_) if whence == SEEK_DATA => reply.offset(offset),
                Ok(file) => reply.offset(file.size.cast_signed()),
                Err(error) => reply.error(error),
            };
        }
        let work = move |file: Result<&File, Errno>| {
            let offset = offset.cast_unsigned();
            let from = if whence == SEEK_DATA {
                SeekFrom::Data(offset)
            } else {
                SeekFrom::Hole(offset)
            };
            let found = file.and_then(|file| {
                rustix::fs::seek(file, from).map_err(|error| Errno::from(io::Error::from(error)))
            });
            match found {
                Ok(offset) => reply.offset(offset.cast_signed()),
                Err(error) => reply.error(error),
            }
        };
        self.submit(ino, Kind::Read, 0..0, Box::new(work));
    }
}
