//! What the kernel lost: writes that were in the page cache and never reached the disk.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use block::{BlockDevice, aligned_buffer};
use reactor::{FileDevice, OpenOptions};
use rustix::fs::{Advice, fadvise};

use crate::loop_device::LoopDevice;
use crate::support::{BOTH, on_each};

const MIB: u64 = 1 << 20;
const DEVICE_MIB: u64 = 16;

/// A file system in memory with room for a quarter of the device: the rest of what is written is lost.
struct SmallFolder(tempfile::TempDir);

impl SmallFolder {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=4m", "tmpfs"])
            .arg(folder.path())
            .status()
            .unwrap();
        assert!(mounted.success());
        Self(folder)
    }

    fn device(&self) -> LoopDevice {
        let path = self.0.path().join("disk");
        let _ = std::fs::remove_file(&path);
        let file = File::create(&path).unwrap();
        file.set_len(DEVICE_MIB * MIB).unwrap();
        LoopDevice::new(&path)
    }
}

impl Drop for SmallFolder {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(self.0.path())
            .status();
    }
}

fn open(path: &Path) -> FileDevice {
    FileDevice::open(path, OpenOptions::default()).unwrap()
}

async fn fill(device: &FileDevice, value: u8) {
    let mut data = aligned_buffer(MIB as usize);
    data.fill(value);
    let data = data.freeze();
    for part in 0..DEVICE_MIB {
        device.write(part * MIB, data.clone()).await.unwrap();
    }
}

/// The kernel tells of a lost write once. Who gave the flush up that was told does not keep it from the others.
#[test]
#[ignore = "needs root, loop devices and io_uring"]
fn a_flush_that_was_given_up_fails_the_next_one() {
    let folder = SmallFolder::new();
    for in_thread in [false, true] {
        on_each(BOTH, || {
            let disk = folder.device();
            async move {
                let device = open(&disk.path);
                device.flush().await.unwrap();
                if in_thread {
                    device.never_block();
                }
                fill(&device, 7).await;
                {
                    let mut flush = Box::pin(device.flush());
                    if let Some(result) = futures_lite::future::poll_once(&mut flush).await {
                        // Something held this thread up: the flush has ended, and who asked was told.
                        assert!(result.is_err());
                        return;
                    }
                    // Long enough for it to begin, as a rule; it takes milliseconds.
                    reactor::sleep(Duration::from_micros(200)).await;
                }
                while device.abandoned() > 0 {
                    // The pace of this poll.
                    reactor::sleep(Duration::from_millis(1)).await;
                }
                assert!(device.flush().await.is_err(), "in a thread: {in_thread}");
            }
        });
    }
}

/// The flush that the writing thread makes is a real one: it finds the earlier writes lost, and later flushes fail too.
#[test]
#[ignore = "needs root, loop devices and io_uring"]
fn the_flush_that_comes_with_a_write_reports_lost_writes() {
    on_each(BOTH, || {
        // The kernel releases a loop device's file late, so an earlier device could still fill a shared folder.
        let folder = SmallFolder::new();
        let disk = folder.device();
        async move {
            let _folder = folder;
            let device = open(&disk.path);
            let block = || {
                let mut data = aligned_buffer(4096);
                data.fill(5);
                data.freeze()
            };
            for _ in 0..2 {
                assert!(device.write_durably(0, block()).await.unwrap().is_durable());
            }
            // Direct I/O cannot write this one.
            let short = device.write_durably(4096, block().slice(..100)).await;
            assert!(short.unwrap().is_durable());
            assert_eq!(content(&device).await[..3], [5, 5, 0]);
            fill(&device, 7).await;
            let written = device.write_durably(0, block()).await.unwrap();
            assert!(!written.is_durable() && device.flush().await.is_err());
        }
    });
}

/// A heartbeat calls `sync_file_range`, which reports any lost write of the whole device.
#[test]
#[ignore = "needs root, loop devices and io_uring"]
fn a_write_through_does_not_keep_a_lost_write_from_the_next_flush() {
    on_each(BOTH, || {
        let folder = SmallFolder::new();
        let disk = folder.device();
        async move {
            let (_folder, device) = (folder, open(&disk.path));
            let beat = || device.write_through(0, vec![1; 4096].into());
            beat().await.unwrap();
            device.flush().await.unwrap();
            fill(&device, 7).await;
            // This stands for the kernel's writing in the background.
            assert!(File::open(&disk.path).unwrap().sync_data().is_err());
            assert!(beat().await.is_err());
            beat().await.unwrap();
            assert!(device.flush().await.is_err());
        }
    });
}

/// What did not reach the disk is not served from memory by the next opening: it would be gone some time later.
#[test]
#[ignore = "needs root, loop devices and io_uring"]
fn the_first_flush_of_an_opening_ends_what_was_lost() {
    let folder = SmallFolder::new();
    on_each(BOTH, || {
        let disk = folder.device();
        async move {
            // The kernel keeps the pages of a block device as long as anybody has it open; those of a file it keeps anyway.
            let somebody = File::open(&disk.path).unwrap();
            let device = open(&disk.path);
            fill(&device, 7).await;
            assert!(device.flush().await.is_err());
            drop(device);
            let device = open(&disk.path);
            device.flush().await.unwrap();
            let served = content(&device).await;
            // As when memory becomes short.
            fadvise(&somebody, 0, None, Advice::DontNeed).unwrap();
            assert!(served == content(&device).await);
            assert!(served.contains(&0), "nothing was lost");
        }
    });
}

/// The first byte of each page.
async fn content(device: &FileDevice) -> Vec<u8> {
    let length = (DEVICE_MIB * MIB) as usize;
    let (result, buf) = device.read(0, aligned_buffer(length)).await;
    result.unwrap();
    buf.iter().copied().step_by(4096).collect()
}
