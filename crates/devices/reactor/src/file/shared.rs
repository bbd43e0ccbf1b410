//! What several computers tell one another through a device that they share: past the page cache of each.

use std::io;
use std::os::fd::AsFd;

use bytes::{Bytes, BytesMut};
use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;

use super::io::{check_range, read, write, write_all};
use super::{Caching, FileDevice};
use crate::sys::sync_file_range;

/// See `BlockDevice::read_fresh`.
pub(super) async fn read_fresh(
    device: &FileDevice,
    offset_bytes: u64,
    buf: BytesMut,
) -> (io::Result<()>, BytesMut) {
    if device.caching == Caching::PageCache {
        // All of it: a large page that reaches over the end of a range would stay.
        let forgotten = match device.file.hold() {
            Ok(fd) => device
                .threads
                .run_if_wanted(move || fadvise(&*fd, 0, None, Advice::DontNeed))
                .await
                .map_err(io::Error::other)
                .and_then(|result| Ok(result?)),
            Err(error) => Err(error),
        };
        if let Err(error) = forgotten {
            return (Err(error), buf);
        }
    }
    read(device, offset_bytes, buf).await
}

/// See `BlockDevice::write_through`.
pub(super) async fn write_through(
    device: &FileDevice,
    offset_bytes: u64,
    data: Bytes,
) -> io::Result<()> {
    if device.caching == Caching::Direct {
        return write(device, offset_bytes, data).await;
    }
    check_range(device, offset_bytes, data.len() as u64)?;
    let fd = device.file.hold()?;
    let pieces = device.pieces();
    let work = move || {
        write_all(&fd, pieces, offset_bytes, &data)?;
        match sync_file_range(fd.as_fd(), offset_bytes, data.len() as u64) {
            // Some file systems write back by themselves, or have no other computers.
            Ok(()) | Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP | Errno::SPIPE) => Ok(()),
            Err(error) => Err(error.into()),
        }
    };
    device
        .threads
        .run_if_wanted(work)
        .await
        .map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::sync::Arc;

    use block::{BlockDevice, aligned_buffer};

    use super::*;
    use crate::file::OpenOptions;

    #[test]
    fn what_is_written_through_is_read_by_others_and_theirs_by_us() {
        let path = tools::direct_io::temporary_file().unwrap().into_temp_path();
        std::fs::write(&path, vec![0; 64 << 10]).unwrap();
        let runtime = crate::Runtime::start(&crate::Config {
            reactors: 1,
            ..crate::Config::default()
        })
        .unwrap();
        for caching in [Caching::PageCache, Caching::Direct] {
            let device = Arc::new(FileDevice::open(&path, OpenOptions { caching }).unwrap());
            let other = std::fs::OpenOptions::new()
                .read(true)
                .write(true)
                .open(&path)
                .unwrap();
            let ours = device.clone();
            let writing = runtime.handles()[0].spawn(move || async move {
                let mut data = aligned_buffer(4096);
                data.fill(7);
                ours.write_through(8192, data.freeze()).await
            });
            writing.wait().unwrap().unwrap();
            let mut found = [0; 4096];
            other.read_exact_at(&mut found, 8192).unwrap();
            assert_eq!(found, [7; 4096]);
            other.write_all_at(&[8; 4096], 8192).unwrap();
            other.sync_data().unwrap();
            let reading = runtime.handles()[0].spawn(move || async move {
                let (result, buf) = device.read_fresh(8192, aligned_buffer(4096)).await;
                result.map(|()| buf)
            });
            assert_eq!(reading.wait().unwrap().unwrap()[..], [8; 4096]);
        }
        runtime.shutdown();
    }
}
