//! Room in the state directory for what must be durable.
//!
//! The state directory often shares its file system with logs that can fill it. So the daemon keeps a file that only takes up
//! space. A write that must succeed deletes that file if there is no room, and afterwards takes back what is left.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{Access, FallocateFlags, access, fallocate, statvfs};
use rustix::io::Errno;

/// The name of the file in the state directory.
pub(super) const NAME: &str = "reserve";
const RESERVE_BYTES: u64 = 4 << 20;
/// The file grows in steps of this size.
const STEP_BYTES: u64 = 256 << 10;
/// A file system with less room is nearly full.
const LOW_BYTES: u64 = 16 << 20;
const LOW_INODES: u64 = 16;

/// The reserve of this process's state directory. The lock is held while the file changes.
static RESERVE: Mutex<Option<PathBuf>> = Mutex::new(None);

/// What is wrong with the file system of a state directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// In words, such as "has only 12 KiB free".
    pub what: String,
    /// Even what must be durable may not be stored.
    pub blocks_writes: bool,
}

/// Keeps a reserve in `state` from now on, and checks its file system. The caller holds the lock of that directory.
pub(super) fn keep(state: &Path) -> Option<Shortage> {
    *RESERVE.lock() = Some(state.join(NAME));
    shortage(state)
}

/// Checks the file system of `state`. If that has room, the reserve is filled up.
pub(super) fn shortage(state: &Path) -> Option<Shortage> {
    let found = |what: &str, blocks_writes| {
        Some(Shortage {
            what: what.to_owned(),
            blocks_writes,
        })
    };
    let usage = match access(state, Access::WRITE_OK).and_then(|()| statvfs(state)) {
        Ok(usage) => usage,
        Err(error) => return found(&format!("cannot be written ({error})"), true),
    };
    let free_bytes = usage.f_bavail.saturating_mul(usage.f_frsize);
    let reserve = RESERVE.lock();
    let reserve = reserve
        .as_deref()
        .filter(|path| path.parent() == Some(state));
    // Some file systems report no size, or no number of inodes.
    let lack = if usage.f_blocks > 0 && free_bytes < LOW_BYTES {
        format!("has only {} KiB free", free_bytes >> 10)
    } else if usage.f_files > 0 && usage.f_favail < LOW_INODES {
        format!("has only {} inodes free", usage.f_favail)
    } else {
        // A quota shows only here.
        format!("has no room ({})", grow(reserve?, RESERVE_BYTES).err()?)
    };
    let reserved_bytes = reserve.map_or(0, length);
    found(
        &lack,
        reserved_bytes.saturating_add(free_bytes) < STEP_BYTES,
    )
}

/// Runs `write`. If it finds no room, it runs once more with the room of the reserve.
///
/// # Errors
/// Those of `write`.
pub fn with_reserve<T>(mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let error = match write() {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded
            ) =>
        {
            error
        }
        done => return done,
    };
    let reserve = RESERVE.lock();
    let Some(path) = reserve.as_deref() else {
        return Err(error);
    };
    let had_bytes = length(path);
    if release(path).is_err() {
        return Err(error);
    }
    let done = write();
    // It usually ends for lack of room, and `shortage` reports that.
    let _ = grow(path, had_bytes);
    done
}

fn length(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |metadata| metadata.len())
}

/// Frees the blocks and the inode. A journaling file system reuses blocks only after a commit.
fn release(path: &Path) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    std::fs::remove_file(path)?;
    file.set_len(0)?;
    file.sync_all()
}

fn grow(path: &Path, to_bytes: u64) -> io::Result<()> {
    let from_bytes = length(path);
    if from_bytes >= to_bytes {
        return Ok(());
    }
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let file = options.open(path)?;
    // ZFS accepts `fallocate` without taking any space.
    const ZFS: u64 = 0x2fc1_2fc1;
    let may_allocate = rustix::fs::fstatfs(&file)?.f_type as u64 != ZFS; // a magic number of 32 bits
    for offset_bytes in (from_bytes..to_bytes).step_by(STEP_BYTES as usize) {
        if may_allocate {
            match fallocate(&file, FallocateFlags::empty(), offset_bytes, STEP_BYTES) {
                Ok(()) => continue,
                Err(Errno::OPNOTSUPP) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // A file system that compresses would store no zeroes.
        let mut noise = vec![0; STEP_BYTES as usize];
        getrandom::fill(&mut noise).map_err(|error| io::Error::other(error.to_string()))?;
        file.write_all_at(&noise, offset_bytes)?;
    }
    Ok(())
}
