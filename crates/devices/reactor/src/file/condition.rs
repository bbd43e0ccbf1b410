//! What can be said of an open device without reading it: whether its path leads to it, its size, the space below.
//!
//! All of it is asked of the open file, and by threads of the device: a network file system may take its time.

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use block::{Below, BlockDevice, Changed, Condition, Place, Room};
use rustix::fs::{IFlags, SeekFrom, fstat, fstatfs, fstatvfs, ioctl_getflags, seek};

use super::io::{core, interrupted};
use super::{FileDevice, Kind};

/// File systems by their magic numbers (`linux/magic.h`, statfs(2)).
const BTRFS: u64 = 0x9123_683e;
const ALWAYS_COPYING: [(u64, &str); 3] = [
    (0x2fc1_2fc1, "ZFS"),
    (0xca45_1a4e, "bcachefs"),
    (0x3434, "NILFS2"),
];
const MEMORY: [u64; 2] = [0x0102_1994, 0x8584_58f6];
/// Blocks of `st_blocks`, stat(2), in bytes.
const STAT_BLOCK_BYTES: u64 = 512;

pub(super) async fn condition(device: &FileDevice) -> io::Result<Condition> {
    let fd = device.file.hold()?;
    let (moved_to, kind) = (device.moved_to.load_full(), device.kind);
    let path = moved_to.as_deref().unwrap_or(&device.path).clone();
    core()?; // no more than the others does this work outside of a reactor
    let work = move || look(fd.as_fd(), &path, kind);
    let looked = device.threads.run_if_wanted(work).await;
    looked.map_err(interrupted)?
}

/// Linux answers a write beyond the end of a block device with "no space", and a disk that was pulled has the size 0.
pub(super) fn unless_shrunk(device: &FileDevice, error: io::Error) -> io::Error {
    if device.kind != Kind::Block || error.kind() != ErrorKind::StorageFull {
        return error;
    }
    let size = |fd: BorrowedFd<'_>| seek(fd, SeekFrom::End(0)).ok();
    let known_bytes = device.size_bytes();
    match device.file.hold().ok().and_then(|fd| size(fd.as_fd())) {
        Some(size_bytes) if size_bytes < known_bytes => Changed::Other(format!(
            "it has shrunk from {known_bytes} to {size_bytes} bytes"
        ))
        .into(),
        _ => error,
    }
}

fn look(fd: BorrowedFd<'_>, path: &Path, kind: Kind) -> io::Result<Condition> {
    let stat = fstat(fd)?;
    let place = place(
        (stat.st_dev, stat.st_ino, stat.st_rdev),
        stat.st_nlink > 0,
        kind,
        std::fs::metadata(path),
        || moved_to(fd, path),
    );
    if kind == Kind::Block {
        // The file position is used by nobody.
        let size_bytes = seek(fd, SeekFrom::End(0))?;
        return Ok(Condition {
            place,
            ..Condition::of_size(size_bytes)
        });
    }
    let size_bytes = u64::try_from(stat.st_size).unwrap_or(0);
    let taken_bytes = u64::try_from(stat.st_blocks)
        .unwrap_or(0)
        .saturating_mul(STAT_BLOCK_BYTES);
    let system = fstatvfs(fd)?;
    Ok(Condition {
        size_bytes,
        place,
        // Some file systems (FUSE) do not say how large they are.
        room: (system.f_blocks > 0).then(|| Room {
            free_bytes: system.f_bavail.saturating_mul(system.f_frsize),
            missing_bytes: size_bytes.saturating_sub(taken_bytes),
        }),
        below: below(fd),
    })
}

/// Judges what is at the path of a device: numbers of its file system, inode and block device.
fn place(
    device: (u64, u64, u64),
    has_links: bool,
    kind: Kind,
    there: io::Result<Metadata>,
    moved_to: impl FnOnce() -> Option<String>,
) -> Place {
    let there = match there {
        Ok(there) => (there.dev(), there.ino(), there.rdev()),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            (0, 0, 0)
        }
        // It cannot be seen now, which says nothing.
        Err(_) => return Place::Here,
    };
    let same = match kind {
        Kind::Regular => (there.0, there.1) == (device.0, device.1),
        // Through whatever node: the node may be made anew.
        Kind::Block => there.2 == device.2,
    };
    if same {
        Place::Here
    } else if kind == Kind::Regular && !has_links {
        Place::Deleted
    } else {
        Place::Moved(moved_to())
    }
}

/// Where the kernel says that an open file is, if that is not where it was opened.
fn moved_to(fd: BorrowedFd<'_>, path: &Path) -> Option<String> {
    let link = std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd())).ok()?;
    (link != path && link.exists()).then(|| link.display().to_string())
}

/// Whether a file is in memory: reading it waits for no disk, unless it was swapped out.
///
/// The file system of a block device is that of its node. `/dev` is in memory, but the disk is not.
pub(super) fn is_in_memory(fd: BorrowedFd<'_>, kind: Kind) -> bool {
    kind == Kind::Regular && below(fd) == Some(Below::Memory)
}

fn below(fd: BorrowedFd<'_>) -> Option<Below> {
    let magic = u64::try_from(fstatfs(fd).ok()?.f_type).unwrap_or(0);
    if MEMORY.contains(&magic) {
        return Some(Below::Memory);
    }
    let file_system = match ALWAYS_COPYING.iter().find(|known| known.0 == magic) {
        Some((_, name)) => name,
        // There it is a matter of the file.
        None if magic == BTRFS => match ioctl_getflags(fd) {
            Ok(flags) if flags.contains(IFlags::NOCOW) => return None,
            _ => "btrfs",
        },
        None => return None,
    };
    Some(Below::CopyOnWrite { file_system })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    fn look_at(file: &File, path: &Path) -> Condition {
        look(file.as_fd(), path, Kind::Regular).unwrap()
    }

    #[test]
    fn a_file_that_was_deleted_replaced_or_moved_is_told_from_one_that_is_there() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        let make = || {
            let file = File::create(&path).unwrap();
            file.set_len(1 << 20).unwrap();
            file
        };
        let file = make();
        let condition = look_at(&file, &path);
        assert_eq!(
            (condition.size_bytes, condition.place),
            (1 << 20, Place::Here)
        );
        let missing = condition.room.map(|room| room.missing_bytes);
        assert_eq!(missing, Some(1 << 20));

        let elsewhere = folder.path().join("elsewhere");
        fs::rename(&path, &elsewhere).unwrap();
        let moved = Place::Moved(Some(elsewhere.display().to_string()));
        assert_eq!(look_at(&file, &path).place, moved);
        let _another = make();
        assert_eq!(look_at(&file, &path).place, moved);

        fs::remove_file(&elsewhere).unwrap();
        assert_eq!(look_at(&file, &path).place, Place::Deleted);
        fs::remove_file(&path).unwrap();
        assert_eq!(look_at(&file, &path).place, Place::Deleted);
    }

    #[test]
    fn a_path_that_cannot_be_looked_at_says_nothing() {
        let refused = Err(ErrorKind::PermissionDenied.into());
        let here = place((1, 2, 0), true, Kind::Regular, refused, || None);
        assert_eq!(here, Place::Here);
    }

    #[test]
    fn memory_is_no_place_to_stay() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = folder.path().join("disk");
        let file = File::create(&path).unwrap();
        assert_eq!(look_at(&file, &path).below, Some(Below::Memory));
    }
}
