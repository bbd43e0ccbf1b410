//! Zeroing, deallocating, and what is allocated.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use block::{Allocation, BlockDevice, IO_ALIGNMENT_BYTES, aligned_buffer};
use bytes::Bytes;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::io::{check_range, core, interrupted, write};
use super::{FileDevice, Kind, Work};
use crate::operation::Operation;
use crate::sys::Request;

/// Size of the buffer when zeroes have to be written.
const ZERO_CHUNK_BYTES: usize = 256 * 1024;

/// Zeroing a block device in one call keeps everybody from its pages until the end: `fallocate` holds a lock of the whole
/// device meanwhile, and where the device has no command for it the kernel writes all of the zeroes. So it is done in pieces
/// that take about as long as a read from a busy disk does anyway.
const PIECE_TIME: Duration = Duration::from_millis(10);
/// The first piece, and the smallest: what a slow disk writes in that time.
const MIN_PIECE_BYTES: u64 = 1 << 20;
/// The largest. A disk may take much at once and then nothing for a while.
const MAX_PIECE_BYTES: u64 = 16 << 20;

const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);
const ZERO: FallocateFlags = FallocateFlags::ZERO_RANGE.union(FallocateFlags::KEEP_SIZE);

/// The part of a range that fallocate(2) takes: on a block device whole logical blocks only; 4 KiB holds for all of them.
fn whole_units(device: &FileDevice, offset_bytes: u64, end_bytes: u64) -> Range<u64> {
    let unit = match device.kind {
        Kind::Regular => 1,
        Kind::Block => IO_ALIGNMENT_BYTES as u64,
    };
    let start = offset_bytes.next_multiple_of(unit).min(end_bytes);
    start..(end_bytes / unit * unit).max(start)
}

/// Zeroes a range. The kernel is asked for the cheapest way that is certain to read back as zeroes: punch a hole
/// (on a block device: a discard that zeroes), zero the range, and at last plain writes.
pub(super) async fn write_zeroes(
    device: &FileDevice,
    offset_bytes: u64,
    length_bytes: u64,
    deallocate: bool,
) -> io::Result<()> {
    check_range(device, offset_bytes, length_bytes)?;
    let end_bytes = offset_bytes + length_bytes; // checked above
    let inner = whole_units(device, offset_bytes, end_bytes);
    write_plain(device, offset_bytes, inner.start).await?;
    let done = inner.is_empty()
        || deallocate && try_to(device, &device.no_punch, PUNCH, &inner).await?
        || try_to(device, &device.no_zero_range, ZERO, &inner).await?;
    if !done {
        write_plain(device, inner.start, inner.end).await?;
    }
    write_plain(device, inner.end, end_bytes).await
}

/// Gives the space of a range back where that can be done without writing: what is there afterwards is not defined.
pub(super) async fn discard(
    device: &FileDevice,
    offset_bytes: u64,
    length_bytes: u64,
) -> io::Result<()> {
    check_range(device, offset_bytes, length_bytes)?;
    let inner = whole_units(device, offset_bytes, offset_bytes + length_bytes); // checked above
    if !inner.is_empty() {
        try_to(device, &device.no_punch, PUNCH, &inner).await?;
    }
    Ok(())
}

/// Finds out whether the file system of a file can punch holes, by punching one behind the end of the file.
pub(super) async fn probe(device: &FileDevice) -> io::Result<()> {
    if !device.is_probed.load(Ordering::Relaxed) {
        core()?;
        let fd = device.file.hold()?;
        // The file may have grown since it was opened, and another server may use the new space.
        let end = device
            .threads
            .run_if_wanted(move || seek(&*fd, SeekFrom::End(0)));
        let start = end.await.map_err(interrupted)??.saturating_add(1 << 20);
        let behind = start..start.saturating_add(IO_ALIGNMENT_BYTES as u64);
        try_to(device, &device.no_punch, PUNCH, &behind).await?;
        device.is_probed.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Takes the space of what has none yet in a range of a file; what is there stays. A file system that cannot be asked gives
/// no promise, and no error.
pub(super) async fn take_space(
    device: &FileDevice,
    offset_bytes: u64,
    length_bytes: u64,
) -> io::Result<()> {
    check_range(device, offset_bytes, length_bytes)?;
    if device.kind == Kind::Block || length_bytes == 0 {
        return Ok(());
    }
    match allocate(
        device,
        FallocateFlags::KEEP_SIZE,
        offset_bytes,
        length_bytes,
    )
    .await?
    {
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// False when the file system, or the device, does not know this way; that is remembered.
async fn try_to(
    device: &FileDevice,
    refused: &AtomicBool,
    mode: FallocateFlags,
    range: &Range<u64>,
) -> io::Result<bool> {
    if refused.load(Ordering::Relaxed) {
        return Ok(false);
    }
    match allocate_in_pieces(device, mode, range).await? {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            refused.store(true, Ordering::Relaxed);
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

async fn allocate_in_pieces(
    device: &FileDevice,
    mode: FallocateFlags,
    range: &Range<u64>,
) -> io::Result<Result<(), Errno>> {
    if device.kind == Kind::Regular {
        return allocate(device, mode, range.start, range.end - range.start).await;
    }
    // Between two pieces, too, no reactor uses the pages of the device itself.
    let _zeroing = device.zeroing.clone();
    let (mut at, mut piece_bytes, mut fastest) = (range.start, MIN_PIECE_BYTES, Duration::MAX);
    while at < range.end {
        let length_bytes = piece_bytes.min(range.end - at);
        let began = Instant::now();
        if let Err(error) = allocate(device, mode, at, length_bytes).await? {
            return Ok(Err(error));
        }
        let took = began.elapsed();
        fastest = fastest.min(took);
        piece_bytes = next_piece_bytes(piece_bytes, took, fastest);
        at += length_bytes;
    }
    Ok(Ok(()))
}

/// The length of the next piece after one that took so long. An SSD may need the same time for a deallocation of any length, so
/// a piece that was hardly slower than the `fastest` one is too short.
fn next_piece_bytes(piece_bytes: u64, took: Duration, fastest: Duration) -> u64 {
    if took > PIECE_TIME.max(3 * fastest) {
        (piece_bytes / 2).max(MIN_PIECE_BYTES)
    } else if took < (PIECE_TIME / 4).max(fastest * 3 / 2) {
        (piece_bytes * 2).min(MAX_PIECE_BYTES)
    } else {
        piece_bytes
    }
}

/// fallocate; the outer error is ours, the inner one the kernel's.
async fn allocate(
    device: &FileDevice,
    mode: FallocateFlags,
    offset_bytes: u64,
    length_bytes: u64,
) -> io::Result<Result<(), Errno>> {
    let core = core()?;
    if device.kind == Kind::Regular && !device.takes_thread(&core, Work::Waiting) {
        loop {
            let request = Request::Allocate {
                fd: device.file.hold()?,
                mode,
                offset_bytes,
                length_bytes,
            };
            match Operation::start(&core, request).await.result {
                Err(Errno::INTR | Errno::AGAIN) => {}
                other => return Ok(other.map(drop)),
            }
        }
    }
    let fd = device.file.hold()?;
    let zeroing = device.zeroing.clone();
    let work = move || {
        let done = rustix::io::retry_on_intr(|| fallocate(&*fd, mode, offset_bytes, length_bytes));
        drop(zeroing); // also when nobody waits for it any more
        done
    };
    device
        .threads
        .run_if_wanted(work)
        .await
        .map_err(interrupted)
}

async fn write_plain(device: &FileDevice, start: u64, end: u64) -> io::Result<()> {
    if start == end {
        return Ok(());
    }
    let longest = (end - start).min(ZERO_CHUNK_BYTES as u64);
    let zeroes: Bytes = aligned_buffer(longest as usize).freeze(); // at most ZERO_CHUNK_BYTES
    let mut offset = start;
    while offset < end {
        let length = (end - offset).min(longest);
        write(device, offset, zeroes.slice(..length as usize)).await?;
        offset += length;
    }
    Ok(())
}

/// Asks the file system with `SEEK_DATA` and `SEEK_HOLE`. A block device cannot tell.
pub(super) async fn allocation(
    device: &FileDevice,
    offset_bytes: u64,
    length_bytes: u64,
) -> io::Result<Allocation> {
    let end_bytes = offset_bytes.checked_add(length_bytes);
    let Some(end_bytes) = end_bytes.filter(|&end| end <= device.size_bytes() && end > offset_bytes)
    else {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "range outside of the device",
        ));
    };
    let whole = |allocated| Allocation {
        allocated,
        length_bytes,
    };
    if device.kind == Kind::Block {
        return Ok(whole(true));
    }
    let fd = device.file.hold()?;
    // Both may have to read the file's metadata. The file position they move is used by nobody.
    let work = move || match seek(&*fd, SeekFrom::Data(offset_bytes)) {
        Ok(data) if data > offset_bytes => Ok((false, data)),
        Ok(_) => seek(&*fd, SeekFrom::Hole(offset_bytes)).map(|hole| (true, hole)),
        Err(Errno::NXIO) => Ok((false, end_bytes)),
        Err(error) => Err(error),
    };
    core()?; // no more than the others does this work outside of a reactor
    let asked = device.threads.run_if_wanted(work).await;
    match asked.map_err(interrupted)? {
        Ok((allocated, until)) => Ok(Allocation {
            allocated,
            // A hole made meanwhile can put `until` at the offset itself; the answer still covers a byte.
            length_bytes: until.clamp(offset_bytes + 1, end_bytes) - offset_bytes,
        }),
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(whole(true)),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A device that takes `per_mib` for each MiB soon gets pieces of about the time that others may have to wait.
    #[test]
    fn pieces_take_as_long_as_others_may_wait() {
        for (each_us, per_mib_us, expected_mib) in [
            (0, 1, 16),
            (0, 700, 4),
            (0, 6_000, 2),
            (0, 50_000, 2),
            (10_000, 1, 16),
            (40_000, 100, 16),
        ] {
            let time = |piece: u64| Duration::from_micros(each_us + per_mib_us * (piece >> 20));
            let fastest = time(MIN_PIECE_BYTES);
            let next = |piece, _| next_piece_bytes(piece, time(piece), fastest);
            let [grown, shrunk] =
                [MIN_PIECE_BYTES, MAX_PIECE_BYTES].map(|first| (0..10).fold(first, next));
            assert_eq!(grown >> 20, expected_mib, "{each_us} + {per_mib_us}");
            assert!(
                (grown..=2 * grown).contains(&shrunk)
                    && time(shrunk) <= PIECE_TIME.max(2 * fastest),
                "{each_us} + {per_mib_us}: {shrunk}"
            );
        }
    }
}
