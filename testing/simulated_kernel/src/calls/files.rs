//! The calls that find, open, lock and describe files.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::Duration;

use libc::{EINVAL, O_CREAT, O_EXCL, S_IFMT, S_IFREG};

use super::{Answer, Caller};
use crate::descriptor::{Descriptor, Kind, OpenFile};
use crate::executor::sleep;
use crate::file::{Condition, File, Operation};
use crate::tracee::Plain;

pub const ALLOWED_BY_UMASK: u32 = 0o755;
const DESCRIPTORS: &str = "/proc/self/fd";

pub fn set_mode(file: &File, mode: u32) -> Answer {
    let mut inode = file.inode.borrow_mut();
    inode.mode = inode.mode & S_IFMT | mode & !S_IFMT;
    Ok(0)
}

impl Caller {
    pub(super) fn file(&self, number: u64) -> Result<File, i32> {
        Ok(self.process.descriptor(number)?.file()?.file.clone())
    }

    /// Reads a path, and makes it absolute.
    pub(super) fn path(&self, directory: u64, address: u64) -> Result<PathBuf, i32> {
        let mut path = match directory as i32 {
            libc::AT_FDCWD => "/".into(),
            _ => self.process.descriptor(directory)?.file()?.path.clone(),
        };
        for part in Path::new(&self.tracee.text(address)).components() {
            match part {
                Component::ParentDir => _ = path.pop(),
                Component::CurDir => {}
                part => path.push(part),
            }
        }
        Ok(path)
    }

    /// An empty path means the descriptor itself.
    pub(super) fn find(&self, directory: u64, address: u64) -> Result<File, i32> {
        match address {
            0 => Err(libc::EFAULT),
            _ if self.tracee.get::<u8>(address) == 0 => self.file(directory).or(Err(libc::ENOENT)),
            _ => self.look_up(&self.path(directory, address)?),
        }
    }

    fn descriptor_at(&self, path: &Path) -> Option<Rc<Descriptor>> {
        let number = path
            .strip_prefix(DESCRIPTORS)
            .ok()?
            .to_str()?
            .parse()
            .ok()?;
        self.process.descriptor(number).ok()
    }

    fn look_up(&self, path: &Path) -> Result<File, i32> {
        if let Some(descriptor) = self.descriptor_at(path) {
            Ok(descriptor.file()?.file.clone())
        } else if path == "/proc/self/stat" {
            // Field 22 is the time of the start, which tells processes apart.
            let (file, id) = (File::new(0, S_IFREG), self.process.id);
            file.write(
                0,
                format!("{id} (program) R {}{id}\n", "0 ".repeat(18)).as_bytes(),
            );
            Ok(file)
        } else {
            self.process.computer.files.borrow().find(path)
        }
    }

    /// The path that a call creates, truncates, renames or removes.
    fn changed_path(&self, number: i64, [a, b, c, d]: [u64; 4]) -> Result<PathBuf, i32> {
        let changes = |flags: u64| flags as i32 & (O_CREAT | libc::O_TRUNC) != 0;
        match number {
            libc::SYS_open if changes(b) => self.path(libc::AT_FDCWD as u64, a),
            libc::SYS_mkdir | libc::SYS_unlink | libc::SYS_rmdir | libc::SYS_rename => {
                self.path(libc::AT_FDCWD as u64, a)
            }
            libc::SYS_openat if changes(c) => self.path(a, b),
            libc::SYS_unlinkat => self.path(a, b),
            libc::SYS_renameat | libc::SYS_renameat2 | libc::SYS_linkat => self.path(c, d),
            _ => Err(EINVAL),
        }
    }

    /// A call that changes a directory needs the journal, so it hangs or fails with the disk.
    pub(super) async fn wait_for_journal(
        &self,
        number: i64,
        arguments: [u64; 4],
    ) -> Result<(), i32> {
        let path = self.changed_path(number, arguments);
        let names = &self.process.computer.files;
        let Ok(directory) = path.and_then(|it| names.borrow().directory_of(&it)) else {
            return Ok(());
        };
        let condition = directory.inode.borrow().condition;
        match condition {
            Condition::Full if number == libc::SYS_mkdir => Err(libc::ENOSPC),
            Condition::Sound | Condition::Full => Ok(()),
            _ => directory.wait_for_disk(Operation::Transfer).await,
        }
    }

    pub(super) fn open(&self, path: PathBuf, flags: i32, mode: u32) -> Answer {
        let names = &self.process.computer.files;
        let file = match self.look_up(&path) {
            Ok(_) if flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL => return Err(libc::EEXIST),
            Err(_) if flags & O_CREAT != 0 => {
                let file = names
                    .borrow_mut()
                    .create(&path, S_IFREG | mode & ALLOWED_BY_UMASK)?;
                file.inode.borrow_mut().modified = self.process.computer.wall_clock();
                file
            }
            found => found?,
        };
        match file.is_directory() {
            true if flags & libc::O_ACCMODE != libc::O_RDONLY => return Err(libc::EISDIR),
            false if flags & libc::O_DIRECTORY != 0 => return Err(libc::ENOTDIR),
            false if flags & libc::O_TRUNC != 0 => file.inode.borrow_mut().resize(0),
            _ => {}
        }
        let entries = match path == Path::new(DESCRIPTORS) {
            true => self
                .process
                .has
                .descriptors
                .borrow()
                .keys()
                .map(i32::to_string)
                .collect(),
            false => names.borrow().list(&path).into(),
        };
        let open = OpenFile {
            file,
            path,
            position: 0.into(),
            lock: None.into(),
            entries: std::cell::RefCell::new(entries),
        };
        self.install(Kind::File(open), flags)
    }

    pub(super) fn read_link(&self, path: &Path, address: u64, length: u64) -> Answer {
        let target = match self.descriptor_at(path) {
            Some(descriptor) => descriptor.file()?.path.clone(),
            None if path == "/proc/self/exe" => "/usr/bin/program".into(),
            None => return self.look_up(path).and(Err(EINVAL)),
        };
        Ok(self.scatter(&[[address, length]], target.as_os_str().as_bytes()))
    }

    /// Gives one `linux_dirent64`.
    pub(super) fn next_entry(&self, number: u64, address: u64) -> Answer {
        let Some(name) = self
            .process
            .descriptor(number)?
            .file()?
            .entries
            .borrow_mut()
            .pop_front()
        else {
            return Ok(0);
        };
        let (inode_and_offset, length) = ([1; 16], (20 + name.len() as u16).next_multiple_of(8));
        let fields: [&[u8]; _] = [
            &inode_and_offset,
            &length.to_ne_bytes(),
            &[libc::DT_UNKNOWN],
            name.as_bytes(),
            &[0],
        ];
        self.tracee.write(address, &fields.concat());
        Ok(length.into())
    }

    pub(super) fn seek(&self, number: u64, offset: i64, from: i32) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        let open = descriptor.file()?;
        let position = match from {
            libc::SEEK_CUR => open.position.get().checked_add_signed(offset),
            libc::SEEK_END => open.file.size().checked_add_signed(offset),
            libc::SEEK_DATA | libc::SEEK_HOLE => {
                let found = open
                    .file
                    .inode
                    .borrow()
                    .seek(offset as u64, from == libc::SEEK_DATA);
                Some(found.ok_or(libc::ENXIO)?)
            }
            _ => offset.try_into().ok(),
        };
        position.inspect(|it| open.position.set(*it)).ok_or(EINVAL)
    }

    pub(super) async fn lock(&self, number: u64, operation: i32) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        let (open, is_exclusive) = (descriptor.file()?, operation & libc::LOCK_EX != 0);
        open.lock.take();
        if operation & libc::LOCK_UN != 0 {
            return Ok(0);
        }
        let inode = &open.file.inode;
        while inode
            .borrow()
            .locks
            .iter()
            .filter_map(Weak::upgrade)
            .any(|other| is_exclusive || *other)
        {
            if operation & libc::LOCK_NB != 0 {
                return Err(libc::EAGAIN);
            }
            sleep(Duration::from_millis(1)).await;
        }
        let lock = Rc::new(is_exclusive);
        inode.borrow_mut().locks.push(Rc::downgrade(&lock));
        open.lock.set(Some(lock));
        Ok(0)
    }

    pub(super) fn stat(&self, file: &File, address: u64) -> Answer {
        let (inode, mut it) = (file.inode.borrow(), libc::stat::zeroed());
        (it.st_dev, it.st_ino, it.st_mode, it.st_nlink) =
            (inode.device, inode.number, inode.mode, 1);
        (it.st_size, it.st_blksize, it.st_blocks) =
            (inode.size as i64, 4096, inode.allocated_sectors() as i64);
        (it.st_mtime, it.st_mtime_nsec) = (
            inode.modified.as_secs() as i64,
            inode.modified.subsec_nanos().into(),
        );
        self.put(address, it)
    }

    pub(super) fn statx(&self, file: &File, address: u64) -> Answer {
        let (inode, mut it) = (file.inode.borrow(), libc::statx::zeroed());
        it.stx_mask = libc::STATX_BASIC_STATS | libc::STATX_DIOALIGN;
        (it.stx_dev_minor, it.stx_ino, it.stx_mode, it.stx_nlink) =
            (inode.device as u32, inode.number, inode.mode as u16, 1);
        (it.stx_size, it.stx_blksize, it.stx_blocks) =
            (inode.size, 4096, inode.allocated_sectors());
        (it.stx_mtime.tv_sec, it.stx_mtime.tv_nsec) = (
            inode.modified.as_secs() as i64,
            inode.modified.subsec_nanos(),
        );
        (it.stx_dio_mem_align, it.stx_dio_offset_align) = (512, 512);
        self.put(address, it)
    }

    pub(super) fn statfs(&self, file: &File, address: u64) -> Answer {
        let mut it = libc::statfs::zeroed();
        (it.f_type, it.f_bsize, it.f_frsize, it.f_namelen) =
            (libc::EXT4_SUPER_MAGIC, 4096, 4096, 255);
        (it.f_blocks, it.f_files, it.f_ffree) = (1 << 36, 1 << 20, 1 << 19);
        if file.inode.borrow().condition != Condition::Full {
            (it.f_bfree, it.f_bavail) = (1 << 35, 1 << 35);
        }
        self.put(address, it)
    }
}
