//! Reading, writing and flushing.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use block::{BlockDevice, Turn, aligned_buffer};
use bytes::{Buf, Bytes, BytesMut};
use rustix::fs::{Advice, fadvise, fdatasync};
use rustix::io::{Errno, ReadWriteFlags, pread, preadv2, pwrite, pwritev2};

use super::{Caching, FileDevice, Kind, Pieces, Work, inline};
use crate::descriptor::DeviceFd;
use crate::executor::Core;
use crate::join::JoinError;
use crate::operation::Operation;
use crate::sys::{Request, sync_file_range};

/// How long a call of [`write_back`] goes on, and what it asks the kernel for at a time: a disk that seeks for every page
/// still has an end of that in sight.
const WRITE_BACK_TIME: Duration = Duration::from_secs(1);
const WRITE_BACK_BYTES: u64 = 64 << 20;

thread_local! {
    /// Each write to a regular file holds a reference while it is on this thread's ring.
    static FILE_WRITES: Arc<()> = Arc::default();
}

/// A write for the ring of this thread.
pub(super) fn write_request(
    device: &FileDevice,
    offset_bytes: u64,
    data: Bytes,
    is_durable: bool,
) -> io::Result<Request> {
    Ok(Request::Write {
        fd: device.file.hold()?,
        offset_bytes,
        data,
        _counted: (device.kind == Kind::Regular).then(|| FILE_WRITES.with(Arc::clone)),
        is_durable,
    })
}

/// The reactor that polls.
#[inline]
pub(super) fn core() -> io::Result<Rc<Core>> {
    Core::current().ok_or_else(|| {
        io::Error::new(
            ErrorKind::Unsupported,
            "device I/O was polled outside a reactor",
        )
    })
}

/// Checks that a range lies in the device and is aligned.
pub(super) fn check_range(
    device: &FileDevice,
    offset_bytes: u64,
    length_bytes: u64,
) -> io::Result<()> {
    let end = offset_bytes.checked_add(length_bytes);
    if end.is_none_or(|end| end > device.size_bytes()) {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "range outside of the device",
        ));
    }
    let mask = device.alignment_bytes as u64 - 1; // a power of two
    if (offset_bytes | length_bytes) & mask != 0 {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "range not aligned for direct I/O",
        ));
    }
    Ok(())
}

pub(super) fn interrupted(error: JoinError) -> io::Error {
    io::Error::other(error)
}

fn is_aligned(device: &FileDevice, address: *const u8) -> bool {
    address.addr() & (device.memory_alignment_bytes - 1) == 0 // a power of two
}

/// Moves data to aligned memory, if the device needs that.
pub(super) fn aligned(device: &FileDevice, data: Bytes) -> Bytes {
    if is_aligned(device, data.as_ptr()) {
        return data;
    }
    let mut bounce = aligned_buffer(data.len());
    bounce.copy_from_slice(&data);
    bounce.freeze()
}

pub(super) async fn read(
    device: &FileDevice,
    offset_bytes: u64,
    mut buf: BytesMut,
) -> (io::Result<()>, BytesMut) {
    if let Err(error) = check_range(device, offset_bytes, buf.len() as u64) {
        return (Err(error), buf);
    }
    if buf.is_empty() {
        return (Ok(()), buf);
    }
    let mut filled_bytes = 0;
    if device.caching == Caching::PageCache {
        filled_bytes = read_cached(device, offset_bytes, &mut buf);
        if filled_bytes == buf.len() {
            return (Ok(()), buf);
        }
    } else if !is_aligned(device, buf.as_ptr()) {
        let (result, bounce) =
            read_slowly(device, offset_bytes, aligned_buffer(buf.len()), 0).await;
        if result.is_ok() {
            buf.copy_from_slice(&bounce);
        }
        return (result, buf);
    }
    read_slowly(device, offset_bytes, buf, filled_bytes).await
}

/// See [`block::BlockDevice::read_now`].
pub(super) fn read_now(device: &FileDevice, offset_bytes: u64, buf: &mut [u8]) -> bool {
    device.answers_now()
        && check_range(device, offset_bytes, buf.len() as u64).is_ok()
        && read_cached(device, offset_bytes, buf) == buf.len()
}

/// See [`block::BlockDevice::write_now`].
pub(super) fn write_now(device: &FileDevice, offset_bytes: u64, data: &[u8]) -> bool {
    device.answers_now()
        && check_range(device, offset_bytes, data.len() as u64).is_ok()
        && write_cached(device, offset_bytes, data) == data.len()
}

/// How a reactor itself reads or writes the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// It asks the kernel not to wait.
    Nowait,
    /// The file system cannot be asked, and seldom waits.
    Plain,
}

/// `None` where a read might have to wait.
pub(super) fn way_to_read(device: &FileDevice) -> Option<Way> {
    if device.is_locked() {
        None
    } else if device.in_memory && !device.never_block.load(Ordering::Relaxed) {
        Some(Way::Plain)
    } else {
        let nowait = device.nowait_read.load(Ordering::Relaxed);
        nowait.then_some(Way::Nowait)
    }
}

/// `None` where a write might have to wait.
pub(super) fn way_to_write(device: &FileDevice) -> Option<Way> {
    let never_block = device.never_block.load(Ordering::Relaxed);
    // A write to a frozen file system waits even with `RWF_NOWAIT`. The freeze itself waits for the writes on a ring, which end
    // only when their thread looks at that ring again.
    let may_freeze = device.kind == Kind::Regular && !device.in_memory;
    if device.blocks
        || device.is_locked()
        || may_freeze && (never_block || FILE_WRITES.with(Arc::strong_count) > 1)
    {
        None
    } else if device.nowait_write.load(Ordering::Relaxed) {
        Some(Way::Nowait)
    } else {
        (!never_block).then_some(Way::Plain)
    }
}

/// Takes what the page cache has, without waiting; the number of bytes.
fn read_cached(device: &FileDevice, offset_bytes: u64, buf: &mut [u8]) -> usize {
    let Some(way) = way_to_read(device) else {
        return 0;
    };
    let Ok(file) = device.file.borrow() else {
        return 0; // the other way says so
    };
    if way == Way::Plain {
        // What failed is tried again by the other way, which reports the error.
        return pread(&*file, buf, offset_bytes).unwrap_or(0);
    }
    let slices = &mut [IoSliceMut::new(buf)];
    match preadv2(&*file, slices, offset_bytes, ReadWriteFlags::NOWAIT) {
        Ok(count) => count,
        Err(error) => {
            note_refusal(&device.nowait_read, error);
            0
        }
    }
}

fn note_refusal(supported: &AtomicBool, error: Errno) {
    if matches!(error, Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) {
        supported.store(false, Ordering::Relaxed);
    }
}

async fn read_slowly(
    device: &FileDevice,
    offset_bytes: u64,
    mut buf: BytesMut,
    mut filled_bytes: usize,
) -> (io::Result<()>, BytesMut) {
    let core = match core() {
        Ok(core) => core,
        Err(error) => return (Err(error), buf),
    };
    while filled_bytes < buf.len() {
        let fd = match device.file.hold() {
            Ok(fd) => fd,
            Err(error) => return (Err(error), buf),
        };
        if device.takes_thread(&core, Work::Transfer) {
            return read_in_thread(device, fd, offset_bytes, buf, filled_bytes).await;
        }
        let request = Request::Read {
            fd,
            offset_bytes: offset_bytes + filled_bytes as u64,
            buf,
            filled_bytes,
        };
        let completion = Operation::start(&core, request).await;
        buf = match completion.request {
            Request::Read { buf, .. } => buf,
            _ => return (Err(ErrorKind::InvalidData.into()), BytesMut::new()), // cannot be: it comes back as it went
        };
        match completion.result {
            Ok(0) => return (Err(ErrorKind::UnexpectedEof.into()), buf),
            Ok(count) => filled_bytes += count,
            Err(Errno::INTR | Errno::AGAIN) => {}
            Err(error) => return (Err(error.into()), buf),
        }
    }
    (Ok(()), buf)
}

async fn read_in_thread(
    device: &FileDevice,
    fd: Arc<DeviceFd>,
    offset_bytes: u64,
    mut buf: BytesMut,
    mut filled_bytes: usize,
) -> (io::Result<()>, BytesMut) {
    let work = move || {
        while filled_bytes < buf.len() {
            match pread(
                &*fd,
                &mut buf[filled_bytes..],
                offset_bytes + filled_bytes as u64,
            ) {
                Ok(0) => return (Err(ErrorKind::UnexpectedEof.into()), buf),
                Ok(count) => filled_bytes += count,
                Err(Errno::INTR) => {}
                Err(error) => return (Err(error.into()), buf),
            }
        }
        (Ok(()), buf)
    };
    match device.threads.run_if_wanted(work).await {
        Ok(outcome) => outcome,
        Err(error) => (Err(interrupted(error)), BytesMut::new()),
    }
}

pub(super) async fn write(device: &FileDevice, offset_bytes: u64, data: Bytes) -> io::Result<()> {
    let written = write_in_any_way(device, offset_bytes, data).await;
    written.map_err(|error| super::condition::unless_shrunk(device, error))
}

async fn write_in_any_way(
    device: &FileDevice,
    offset_bytes: u64,
    mut data: Bytes,
) -> io::Result<()> {
    check_range(device, offset_bytes, data.len() as u64)?;
    if data.is_empty() {
        return Ok(());
    }
    let core = core()?;
    let mut offset_bytes = offset_bytes;
    if device.caching == Caching::PageCache {
        let count = write_cached(device, offset_bytes, &data);
        data.advance(count);
        offset_bytes += count as u64;
        if data.is_empty() {
            return Ok(());
        }
    } else {
        data = aligned(device, data);
    }
    if device.takes_writer_thread()
        && let Some(result) = write_in_writer_thread(device, offset_bytes, data.clone()).await
    {
        return result;
    }
    // A ring would take a thread for it, too, and write everything at once.
    let in_pieces = device.pieces().may_cut(data.len());
    // On the ring, it would also keep the next writes from being made at once.
    let is_cached_file = device.caching == Caching::PageCache && device.kind == Kind::Regular;
    if in_pieces || is_cached_file || device.takes_thread(&core, Work::Transfer) {
        return write_in_thread(device, offset_bytes, data).await;
    }
    while !data.is_empty() {
        let request = write_request(device, offset_bytes, data.clone(), false)?;
        let completion = Operation::start(&core, request).await;
        match completion.result {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => {
                data.advance(count);
                offset_bytes += count as u64;
            }
            Err(Errno::INTR | Errno::AGAIN) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Puts what it can into the page cache, without waiting if that can be had; the number of bytes.
fn write_cached(device: &FileDevice, offset_bytes: u64, data: &[u8]) -> usize {
    let Some(way) = way_to_write(device) else {
        return 0;
    };
    let Ok(file) = device.file.borrow() else {
        return 0; // the other way says so
    };
    // What fails is tried again by the other way, which reports the error.
    if way == Way::Nowait {
        let slices = &[IoSlice::new(data)];
        let written = pwritev2(&*file, slices, offset_bytes, ReadWriteFlags::NOWAIT);
        return written.unwrap_or_else(|error| {
            note_refusal(&device.nowait_write, error);
            0
        });
    }
    if !inline::takes(offset_bytes, data.len()) {
        return 0;
    }
    let write = || write_all(&file, device.pieces(), offset_bytes, data);
    match device.inline_writes.run(write) {
        Some(Ok(())) => data.len(),
        _ => 0,
    }
}

/// Writes all of `data`, waiting as long as it takes.
pub(super) fn write_all(
    fd: &DeviceFd,
    pieces: Pieces,
    mut offset_bytes: u64,
    mut data: &[u8],
) -> io::Result<()> {
    let piece_bytes = pieces.bytes(fd.as_fd(), offset_bytes, data.len());
    while !data.is_empty() {
        let piece = &data[..data.len().min(piece_bytes)];
        match pwrite(fd, piece, offset_bytes) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => {
                data = &data[count..];
                offset_bytes += count as u64;
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

async fn write_in_thread(device: &FileDevice, offset_bytes: u64, data: Bytes) -> io::Result<()> {
    let fd = device.file.hold()?;
    let pieces = device.pieces();
    let work = move || write_all(&fd, pieces, offset_bytes, &data);
    device
        .threads
        .run_if_wanted(work)
        .await
        .map_err(interrupted)?
}

/// `None` when the writer thread has no thread and none can be started: nothing is written.
async fn write_in_writer_thread(
    device: &FileDevice,
    offset_bytes: u64,
    data: Bytes,
) -> Option<io::Result<()>> {
    let fd = match device.file.hold() {
        Ok(fd) => fd,
        Err(error) => return Some(Err(error)),
    };
    let pieces = device.pieces();
    let work = move || write_all(&fd, pieces, offset_bytes, &data);
    match device.writer_thread.run(work) {
        Ok(waiting) => Some(waiting.await.map_err(interrupted).flatten()),
        Err(error) => {
            tracing::warn!(%error, "cannot start a device's thread");
            None
        }
    }
}

/// Writes back what is dirty from `offset_bytes` on, for [`WRITE_BACK_TIME`]; returns where to go on.
pub(super) async fn write_back(
    device: &FileDevice,
    mut turn: Turn,
    offset_bytes: u64,
) -> io::Result<u64> {
    let fd = device.file.hold()?;
    let (size_bytes, begun) = (device.size_bytes(), Instant::now());
    let work = move || {
        let mut at = offset_bytes;
        while at < size_bytes && begun.elapsed() < WRITE_BACK_TIME {
            let length_bytes = WRITE_BACK_BYTES.min(size_bytes - at);
            match sync_file_range(fd.as_fd(), at, length_bytes) {
                Ok(()) | Err(Errno::INTR) => {}
                // Some file systems leave all of it to the flush.
                Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP | Errno::SPIPE) => {
                    return Ok(size_bytes);
                }
                Err(error) => {
                    turn.note(Err(error));
                    return Err(error.into());
                }
            }
            at += length_bytes;
        }
        Ok(at.min(size_bytes))
    };
    device
        .threads
        .run_if_wanted(work)
        .await
        .map_err(interrupted)?
}

/// fdatasync, once. The first one of an opening also makes the kernel forget what it has in the page cache: after a write
/// that failed, perhaps long before, its pages look like any others and hold what is not on the disk.
pub(super) async fn datasync(device: &FileDevice, mut turn: Turn) -> io::Result<()> {
    let core = core()?;
    let fd = device.file.hold()?;
    let first = turn.is_first();
    if !first && !device.takes_thread(&core, Work::Waiting) {
        let request = Request::Datasync { turn, fd };
        Operation::start(&core, request).await.result?;
        return Ok(());
    }
    let work = move || {
        let mut outcome = fdatasync(fd.second());
        if first && outcome.is_ok() {
            outcome = fadvise(&*fd, 0, None, Advice::DontNeed);
        }
        turn.note(outcome);
        drop(turn); // before the file: who sees that nothing is in flight learns how it ended
        outcome.map_err(io::Error::from)
    };
    device
        .threads
        .run_if_wanted(work)
        .await
        .map_err(interrupted)?
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::file::OpenOptions;

    #[test]
    fn files_in_memory_are_read_at_once() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = folder.path().join("device");
        std::fs::write(&path, [7; 8192]).unwrap();
        let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
        let mut buf = [0; 4096];
        assert_eq!(read_cached(&device, 4096, &mut buf), 4096);
        assert_eq!(buf, [7; 4096]);
        device.never_block.store(true, Ordering::Relaxed);
        assert_eq!(
            read_cached(&device, 0, &mut buf),
            0,
            "it may be swapped out"
        );
    }

    #[test]
    #[ignore = "needs root and loop devices"]
    fn a_reactor_makes_no_blocking_read_of_a_block_device() {
        let folder = tempfile::tempdir().unwrap();
        let disk = tools::loops::LoopDevice::create(&folder.path().join("disk"), 1).unwrap();
        let device = FileDevice::open(disk.path(), OpenOptions::default()).unwrap();
        assert_ne!(way_to_read(&device), Some(Way::Plain));
    }

    /// The kernel would make the thread wait that asks it not to.
    #[test]
    fn pages_are_left_alone_while_a_part_is_zeroed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("device");
        std::fs::write(&path, [7; 8192]).unwrap();
        let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
        let data = Bytes::from_static(&[8; 4096]);
        let mut buf = BytesMut::zeroed(4096);
        let zeroing: Arc<()> = device.zeroing.clone();
        assert_eq!(read_cached(&device, 0, &mut buf), 0);
        assert_eq!(write_cached(&device, 0, &data), 0);
        assert!(device.is_locked());
        drop(zeroing);
        assert!(!device.is_locked());
    }
}
