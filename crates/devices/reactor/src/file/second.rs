//! The second opening of a device that uses the page cache. It makes the flushes, and the reads that must reach the disk.
//!
//! Linux reports a lost write once to each opening, in whichever call looks first. That can be `sync_file_range`, and on NFS even
//! a write. Those calls use the first opening, so the next flush still gets the error.
//!
//! It never writes. If a direct write meets a dirty page in the cache, Linux fails the next flush of the whole device.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use block::aligned_buffer;
use bytes::BytesMut;
use rustix::fs::{Mode, OFlags, fstat};
use rustix::io::{Errno, pread};

use super::{Caching, FileDevice, io as cached};

/// Opens the file of `first` once more, past the page cache if its file system allows that.
pub(super) fn open(first: &OwnedFd, path: &Path, access: OFlags) -> Result<OwnedFd, Errno> {
    let open = |path: &Path| {
        let with = |flags| rustix::fs::open(path, access | OFlags::CLOEXEC | flags, Mode::empty());
        with(OFlags::DIRECT).or_else(|_| with(OFlags::empty()))
    };
    // By this name it is the same file, whatever is at its path by now. A container may lack `/proc`.
    let second =
        open(format!("/proc/self/fd/{}", first.as_raw_fd()).as_ref()).or_else(|_| open(path))?;
    let node = |fd| fstat(fd).map(|it| (it.st_dev, it.st_ino));
    if node(first)? != node(&second)? {
        return Err(Errno::STALE);
    }
    Ok(second)
}

/// See [`block::BlockDevice::read_past_cache`]. Where the file system cannot do that, it is an ordinary read.
pub(super) async fn read(
    device: &FileDevice,
    offset_bytes: u64,
    mut buf: BytesMut,
) -> (io::Result<()>, BytesMut) {
    if device.caching == Caching::PageCache {
        let length_bytes = buf.len();
        let reading = async {
            cached::check_range(device, offset_bytes, length_bytes as u64)?;
            let fd = device.file.hold()?;
            let work = move || {
                let mut own = aligned_buffer(length_bytes);
                let count = pread(fd.second(), &mut own[..], offset_bytes);
                count.map(|count| own.split_to(count))
            };
            let read = device.threads.run_if_wanted(work).await;
            read.map_err(cached::interrupted)
        };
        match reading.await {
            Ok(Ok(data)) if data.len() == length_bytes => {
                buf.copy_from_slice(&data);
                return (Ok(()), buf);
            }
            // The ordinary read says what a short one means.
            Ok(Ok(_) | Err(Errno::INTR | Errno::AGAIN | Errno::INVAL | Errno::OPNOTSUPP)) => {}
            Ok(Err(error)) => return (Err(error.into()), buf),
            Err(error) => return (Err(error), buf),
        }
    }
    cached::read(device, offset_bytes, buf).await
}
