//! The commit queue of a device, which all its durable writes pass.
//!
//! The writes that arrive in one turn of a reactor are a batch. They are submitted together, and one flush begins when the last
//! of them has ended. Batches that end during a flush share the next one. A disk with FUA and a file in memory need neither
//! batches nor flushes.
//!
//! No task leads a batch, so any of its writes may be dropped at any time. Decision 11 has the reasons.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread::ThreadId;

use block::{BlockDevice, GroupFlush, Written};
use bytes::Bytes;
use event_listener::Event;
use rustix::fs::fdatasync;
use rustix::io::Errno;

use super::io::{aligned, check_range, core, datasync, interrupted, write_all, write_request};
use super::{FileDevice, Work};
use crate::descriptor::DeviceFd;
use crate::executor::yield_now;
use crate::operation::Operation;

/// A batch takes no more writes once it has this many bytes, so that keys do not wait behind much data.
const BATCH_BYTES: usize = 2 << 20;

/// For each reactor, the batch that still takes writes, and its bytes. A shared batch would make one reactor wait for another.
type Open = HashMap<ThreadId, (Weak<Batch>, usize)>;

#[derive(Default)]
pub(super) struct CommitQueue(Mutex<Open>);

/// Each write holds its batch until it has ended. Dropping the batch lets them all go on to their flush.
struct Batch {
    flushes: GroupFlush,
    end: Arc<End>,
}

#[derive(Default)]
struct End {
    /// The first flush that covers all writes of the batch.
    flush: OnceLock<u64>,
    reached: Event,
}

impl CommitQueue {
    fn lock(&self) -> MutexGuard<'_, Open> {
        // It is valid at every point.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a write to a batch, and lets the other ready tasks add theirs. That also lets a mirror send to its peer first.
    async fn join(&self, flushes: &GroupFlush, length_bytes: usize) -> Arc<Batch> {
        let reactor = std::thread::current().id();
        let batch = {
            let mut all = self.lock();
            let open = all.entry(reactor).or_default();
            let joined = (open.1 < BATCH_BYTES).then(|| open.0.upgrade()).flatten();
            let batch = joined.unwrap_or_else(|| {
                let batch = Arc::new(Batch {
                    flushes: flushes.clone(),
                    end: Arc::default(),
                });
                *open = (Arc::downgrade(&batch), 0);
                batch
            });
            open.1 += length_bytes;
            batch
        };
        yield_now().await;
        if let Some(open) = self.lock().get_mut(&reactor)
            && std::ptr::eq(open.0.as_ptr(), Arc::as_ptr(&batch))
        {
            open.0 = Weak::new();
        }
        batch
    }
}

impl Batch {
    fn note_end(&self) {
        self.end.flush.get_or_init(|| self.flushes.next_number());
    }

    /// Flushes on the thread that has made the last write, unless a flush is running. That saves two hand-overs.
    fn flush_here(self, fd: &DeviceFd) {
        self.note_end();
        // The first flush of an opening has more to do.
        if let Some(mut turn) = self.flushes.begin_now().filter(|turn| !turn.is_first()) {
            turn.note(fdatasync(fd.second()));
        }
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.note_end();
        self.end.reached.notify(usize::MAX);
    }
}

impl End {
    async fn wait(&self) -> u64 {
        let mut listener = None;
        loop {
            match (self.flush.get(), listener.take()) {
                (Some(flush), _) => return *flush,
                (None, Some(reached)) => reached.await,
                (None, None) => listener = Some(self.reached.listen()),
            }
        }
    }
}

/// See [`BlockDevice::write_durably`].
pub(super) async fn write(
    device: &FileDevice,
    offset_bytes: u64,
    data: Bytes,
) -> io::Result<Written> {
    check_range(device, offset_bytes, data.len() as u64)?;
    let core = core()?;
    let data = aligned(device, data);
    // Zeroing holds the file's lock for long.
    if device.in_memory && !device.is_locked() {
        // A mirror sends to its peer first.
        yield_now().await;
        write_all(
            &*device.file.borrow()?,
            device.pieces(),
            offset_bytes,
            &data,
        )?;
        return Ok(Written::durable_if(!device.flush.has_failed()));
    }
    let takes_thread = device.takes_thread(&core, Work::Transfer);
    if device.uses_fua && !takes_thread {
        return with_fua(device, offset_bytes, data).await;
    }
    let batch = device.commits.join(&device.flush, data.len()).await;
    let end = batch.end.clone();
    // The write that ends last keeps the batch until it has flushed, so that the others wake up only once.
    let _kept = if takes_thread {
        device
            .file
            .watch(in_thread(device, offset_bytes, data, batch))
            .await?;
        None
    } else {
        device.write(offset_bytes, data).await?;
        Arc::into_inner(batch).inspect(Batch::note_end)
    };
    let flush = |turn| device.file.watch(datasync(device, turn));
    let flushed = device.flush.run_from(end.wait().await, flush).await;
    // The caller's flush reports a failure.
    Ok(Written::durable_if(flushed.is_ok()))
}

/// Whether a write with FUA has written all its bytes. If not, an ordinary write does all of it again.
fn is_complete(result: Result<usize, Errno>, length_bytes: usize) -> io::Result<bool> {
    match result {
        Ok(count) => Ok(count == length_bytes),
        Err(Errno::INTR | Errno::AGAIN | Errno::INVAL | Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn with_fua(device: &FileDevice, offset_bytes: u64, data: Bytes) -> io::Result<Written> {
    let (core, request) = (
        core()?,
        write_request(device, offset_bytes, data.clone(), true)?,
    );
    let completion = device.file.watch(Operation::start(&core, request)).await;
    let tried = is_complete(completion.result, data.len());
    if matches!(tried, Ok(true)) {
        return Ok(Written::durable_if(!device.flush.has_failed()));
    }
    // An error comes from these blocks, or from the disk's cache, which also holds other writes. An ordinary write shows which.
    device.write(offset_bytes, data).await?;
    if let Err(error) = tried {
        device.flush.fail(&error);
    }
    Ok(Written::Cached)
}

async fn in_thread(
    device: &FileDevice,
    offset_bytes: u64,
    data: Bytes,

    batch: Arc<Batch>,
) -> io::Result<()> {
    let (fd, pieces) = (device.file.hold()?, device.pieces());
    let work = move || -> io::Result<()> {
        write_all(&fd, pieces, offset_bytes, &data)?;
        if let Some(batch) = Arc::into_inner(batch) {
            batch.flush_here(&fd);
        }
        Ok(())
    };
    device
        .threads
        .run_if_wanted(work)
        .await
        .map_err(interrupted)?
}

#[cfg(test)]
mod tests {
    use block::join::{boxed, join_all};
    use futures_lite::future::poll_once;

    use super::*;
    use crate::file::OpenOptions;
    use crate::{Config, block_on};

    /// Runs `test` with a file in memory, and with one in the temporary folder.
    fn with_files<F: Future<Output = ()> + 'static>(test: impl Fn(FileDevice) -> F) {
        for parent in ["/dev/shm".into(), std::env::temp_dir()] {
            let file = tempfile::NamedTempFile::new_in(parent).unwrap();
            file.as_file().set_len(1 << 20).unwrap();
            let device = FileDevice::open(file.path(), OpenOptions::default()).unwrap();
            block_on(&Config::default(), test(device)).unwrap();
        }
    }

    async fn put(device: &FileDevice, block: u64) -> Written {
        device
            .write_durably(block * 4096, vec![7; 4096].into())
            .await
            .unwrap()
    }

    #[test]
    fn writes_that_begin_together_share_one_flush() {
        with_files(|device| async move {
            device.flush().await.unwrap();
            for count in [1, 2, 24] {
                let before = device.flush.next_number();
                let written = join_all((0..count).map(|block| boxed(put(&device, block)))).await;
                assert!(written.iter().all(|it| it.is_durable()));
                assert_eq!(
                    device.flush.next_number() - before,
                    u64::from(!device.in_memory),
                    "{count} writes"
                );
            }
        });
    }

    #[test]
    fn a_dropped_write_does_not_hold_up_its_batch() {
        with_files(|device| async move {
            let (mut first, mut second) = (boxed(put(&device, 0)), boxed(put(&device, 1)));
            assert_eq!(poll_once(&mut first).await, None);
            assert_eq!(poll_once(&mut second).await, None);
            drop(first);
            assert_eq!(second.await, Written::Durable);
            assert_eq!(device.abandoned(), 0);
        });
    }

    #[test]
    fn a_write_that_is_dropped_while_it_flushes_does_not_hold_up_its_batch() {
        for dropped in 0..2 {
            with_files(|mut device| async move {
                device.in_memory = false;
                let running = device.flush.begin_now().unwrap();
                let mut writes = vec![boxed(put(&device, 0)), boxed(put(&device, 1))];
                let both = join_all(writes.iter_mut().map(boxed));
                assert!(
                    crate::clock()
                        .at_most(std::time::Duration::from_millis(50), both)
                        .await
                        .is_none()
                );
                drop((writes.remove(dropped), running));
                assert_eq!(writes.remove(0).await, Written::Durable);
            });
        }
    }

    #[test]
    #[ignore = "needs root, loop devices and io_uring"]
    fn a_write_with_fua_reaches_the_medium_without_a_flush_of_the_queue() {
        let folder = tempfile::tempdir().unwrap();
        let disk = tools::loops::LoopDevice::create(&folder.path().join("disk"), 1).unwrap();
        let caching = crate::Caching::Direct;
        let mut device = FileDevice::open(disk.path(), OpenOptions { caching }).unwrap();
        (device.uses_fua, device.blocks) = (true, false);
        // A loop device has no FUA, so the kernel sends it a flush instead. That is the 16th number.
        let stat = crate::file::sysfs::folder_of(device.node().unwrap()[2]).join("stat");
        let flushes = move || {
            let text = std::fs::read_to_string(&stat).unwrap();
            text.split_whitespace()
                .nth(15)
                .unwrap()
                .parse::<u64>()
                .unwrap()
        };
        let test = async move {
            let before = flushes();
            assert_eq!(put(&device, 1).await, Written::Durable);
            assert!(flushes() > before);
            assert_eq!(device.flush.next_number(), 1);
        };
        block_on(&Config::default(), test).unwrap();
    }

    #[test]
    fn nothing_is_confirmed_after_a_failed_flush() {
        for uses_fua in [false, true] {
            with_files(|mut device| async move {
                device.uses_fua = uses_fua;
                assert_eq!(put(&device, 0).await, Written::Durable);
                device.flush.fail(&io::ErrorKind::StorageFull.into());
                assert_eq!(put(&device, 0).await, Written::Cached);
                assert!(device.flush().await.is_err());
            });
        }
    }
}
