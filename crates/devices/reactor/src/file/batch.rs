//! Reads and writes of the page cache that come together share a system call, where those are dear.
//!
//! Entering the kernel takes a tenth of a microsecond on some computers and a whole one on others (those with page table
//! isolation): then it is two fifths of a 4 KiB read. A request of a batch has a price, too.

use std::cell::RefCell;
use std::os::fd::AsFd;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use block::{BATCH_MAX, Batched, BlockDevice};
use rustix::io::ReadWriteFlags;
use smallvec::SmallVec;

use super::io::{Way, check_range, way_to_read, way_to_write};
use super::{FileDevice, inline};
use crate::sys::Aio;

/// What the kernel takes longer for a request of a batch than for the work of a call.
const REQUEST_TIME: Duration = Duration::from_nanos(300);

/// What it takes to enter the kernel and leave it: the least of a few tries.
static CALL_TIME: LazyLock<Duration> = LazyLock::new(|| {
    const CALLS: u32 = 16;
    let tries = (0..8).map(|_| {
        let start = Instant::now();
        for _ in 0..CALLS {
            std::hint::black_box(rustix::process::getppid());
        }
        start.elapsed() / CALLS
    });
    tries.min().unwrap_or_default()
});

thread_local! {
    /// `None` where the kernel refuses.
    static AIO: RefCell<Option<Aio>> = RefCell::new(
        Aio::new()
            .inspect_err(|error| tracing::info!(%error, "no io_setup here; each read and write is a system call"))
            .ok(),
    );
}

/// Whether so many take less time with one call than with one each.
fn is_worth_it(count: usize, call_time: Duration) -> bool {
    let count = count.min(BATCH_MAX) as u32;
    call_time * count > call_time + REQUEST_TIME * count
}

/// See [`BlockDevice::batch_now`].
pub(super) fn batch_now(device: &FileDevice, batch: &mut [Batched<'_>]) {
    // A file system that may wait for long has its own idea of when a request ends.
    if batch.len() > 1 && !device.blocks && is_worth_it(batch.len(), *CALL_TIME) {
        together(device, batch);
    } else {
        batch.iter_mut().for_each(|one| one.alone(device));
    }
}

/// With one system call.
fn together(device: &FileDevice, batch: &mut [Batched<'_>]) {
    if !device.answers_now() {
        return;
    }
    let (read, write) = (way_to_read(device), way_to_write(device));
    let may_sleep = write == Some(Way::Plain) && batch.iter().any(Batched::writes);
    if !may_sleep {
        return submit(device, batch, read, write);
    }
    let watched = || submit(device, batch, read, write);
    if device.inline_writes.run(watched).is_none() {
        submit(device, batch, read, None);
    }
}

/// Does those of `batch` that have a way.
fn submit(device: &FileDevice, batch: &mut [Batched<'_>], read: Option<Way>, write: Option<Way>) {
    let Ok(file) = device.file.borrow() else {
        return; // the other way says so
    };
    let mut chosen: SmallVec<[_; BATCH_MAX]> = SmallVec::new();
    for one in batch {
        let (offset_bytes, length_bytes) = (one.offset_bytes, one.length_bytes());
        if check_range(device, offset_bytes, length_bytes as u64).is_err() {
            continue;
        }
        match if one.writes() { write } else { read } {
            None => {}
            Some(Way::Nowait) => chosen.push((one, ReadWriteFlags::NOWAIT)),
            Some(Way::Plain) if !one.writes() => chosen.push((one, ReadWriteFlags::empty())),
            Some(Way::Plain) if !inline::takes(offset_bytes, length_bytes) => {}
            Some(Way::Plain) if device.pieces().may_cut(length_bytes) => one.alone(device),
            Some(Way::Plain) => chosen.push((one, ReadWriteFlags::empty())),
        }
    }
    let taken = AIO.with_borrow_mut(|aio| match aio {
        Some(aio) => aio.run(file.as_fd(), &mut chosen),
        None => 0,
    });
    for (one, _) in &mut chosen[taken..] {
        one.alone(device);
    }
}

#[cfg(test)]
mod tests;
