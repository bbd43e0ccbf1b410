//! Writes back the kernel's cached data of a device before the device joins the pool. This can take minutes, during which the
//! device serves no other I/O. So the client gets progress reports.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::channel;
use std::time::Duration;

use api::failure::Failure;
use api::protocol::Sink;
use block::BlockDevice;
use disks::disk::Disk;

use super::DeviceOps;
use crate::operations::progress;

/// The name of this work in [`api::model::Progress`].
const JOB: &str = "writing back the kernel's cache";
/// The timeout for each step of the write-back. A step normally takes about a second.
const PATIENCE: Duration = Duration::from_secs(60);

/// Writes back the whole device step by step, and then flushes it. Each step and the flush must end within `patience`.
async fn write_back<D: BlockDevice>(
    device: &D,
    done_bytes: &AtomicU64,
    patience: Duration,
) -> io::Result<()> {
    let late = || io::Error::new(io::ErrorKind::TimedOut, "it does not answer");
    let mut at = 0;
    while at < device.size_bytes() {
        let part = reactor::timeout(patience, device.write_back(at)).await;
        at = part.map_err(|_| late())??;
        done_bytes.store(at, Relaxed);
    }
    let flushed = reactor::timeout(patience, device.flush()).await;
    flushed.map_err(|_| late())?
}

impl DeviceOps {
    pub(super) fn write_back(
        &self,
        name: &str,
        device: &Arc<Disk>,
        sink: &mut dyn Sink,
    ) -> Result<(), Failure> {
        let done = Arc::new(AtomicU64::new(0));
        let (report, result) = channel();
        let (working, seen) = (Arc::clone(device), Arc::clone(&done));
        // The task is detached. It sends its result through the channel.
        drop(self.threads.background.spawn(move || async move {
            let _ = report.send(write_back(&*working, &seen, PATIENCE).await);
        }));
        let total_bytes = device.size_bytes();
        let reached = || (done.load(Relaxed), total_bytes);
        let written = progress::wait(&result, sink, (name, JOB), reached)?
            .ok_or_else(|| Failure::failed("writing back did not finish"))?;
        written.map_err(|error| {
            let path = device.to_string();
            Failure::failed(format!(
                "the kernel's cached data for {path} cannot be written: {error}"
            ))
            .advise("the disk or its path is faulty: see the kernel's log ('dmesg')")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use block::Allocation;
    use bytes::{Bytes, BytesMut};

    use super::*;

    const PARTS: u64 = 1000;

    /// A disk whose write-back takes [`PARTS`] steps. The first `answers` steps complete, and the next one hangs.
    struct Slow {
        answers: u64,
        flushed: AtomicBool,
    }

    impl BlockDevice for Slow {
        fn size_bytes(&self) -> u64 {
            PARTS
        }

        fn alignment_bytes(&self) -> usize {
            1
        }

        async fn read(&self, _: u64, buf: BytesMut) -> (io::Result<()>, BytesMut) {
            (Err(io::ErrorKind::Unsupported.into()), buf)
        }

        async fn write(&self, _: u64, _: Bytes) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }

        async fn flush(&self) -> io::Result<()> {
            self.flushed.store(true, Relaxed);
            Ok(())
        }

        async fn write_back(&self, offset_bytes: u64) -> io::Result<u64> {
            if offset_bytes >= self.answers {
                std::future::pending::<()>().await;
            }
            Ok(offset_bytes + 1)
        }

        async fn write_zeroes(&self, _: u64, _: u64, _: bool) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }

        async fn allocation(&self, _: u64, _: u64) -> io::Result<Allocation> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn in_flight(&self) -> u64 {
            0
        }
    }

    /// Writes back a [`Slow`] disk. Returns the result, the bytes written back, and whether the disk was flushed.
    fn written_back(answers: u64, patience: Duration) -> (Result<(), io::ErrorKind>, u64, bool) {
        let config = reactor::Config {
            reactors: 1,
            ..reactor::Config::default()
        };
        let runtime = reactor::Runtime::start(&config).unwrap();
        let task = runtime.handles()[0].spawn(move || async move {
            let disk = Slow {
                answers,
                flushed: AtomicBool::new(false),
            };
            let done = AtomicU64::new(0);
            let result = write_back(&disk, &done, patience).await;
            let result = result.map_err(|error| error.kind());
            (result, done.load(Relaxed), disk.flushed.load(Relaxed))
        });
        let result = task.wait().unwrap();
        runtime.shutdown();
        result
    }

    #[test]
    fn much_to_write_back_is_waited_for_part_by_part_and_a_disk_that_hangs_is_not() {
        let all = written_back(PARTS, Duration::from_secs(600));
        assert_eq!(all, (Ok(()), PARTS, true));
        let some = written_back(7, Duration::from_millis(1));
        assert!(
            matches!(some, (Err(io::ErrorKind::TimedOut), _, false)),
            "{some:?}"
        );
    }
}
