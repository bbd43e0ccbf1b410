//! Both kinds of caching on a loop device, on ext4 and on XFS.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use block::{BlockDevice, aligned_buffer};
use futures_lite::future::{poll_once, zip};
use reactor::{Caching, FileDevice, OpenOptions};

use crate::loop_device::LoopDevice;
use crate::support::{BOTH, on_each};

fn run(program: &str, options: &[&str], path: &Path) {
    let output = Command::new(program)
        .args(options)
        .arg(path)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn sparse_file(path: PathBuf, mib: u64) -> PathBuf {
    File::create(&path).unwrap().set_len(mib << 20).unwrap();
    path
}

/// A file system of its own, on a loop device.
struct Mounted {
    path: PathBuf,
    _folder: tempfile::TempDir,
}

impl Mounted {
    fn new(kind: &str) -> Mounted {
        let folder = tempfile::tempdir().unwrap();
        let (image, path) = (
            sparse_file(folder.path().join("image"), 512),
            folder.path().join("mounted"),
        );
        run(&format!("mkfs.{kind}"), &["-q"], &image);
        std::fs::create_dir(&path).unwrap();
        run("mount", &["-o", "loop", image.to_str().unwrap()], &path);
        Mounted {
            path,
            _folder: folder,
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        run("umount", &["--lazy"], &self.path);
    }
}

#[test]
#[ignore = "needs root, loop devices, XFS and io_uring"]
fn a_durable_write_and_another_change_of_the_same_page_do_not_fail_the_device() {
    let (folder, systems) = (
        tempfile::tempdir().unwrap(),
        ["ext4", "xfs"].map(Mounted::new),
    );
    let disk = LoopDevice::new(&sparse_file(folder.path().join("disk"), 1));
    let files = systems
        .iter()
        .map(|it| sparse_file(it.path.join("disk"), 1));
    for path in files.chain([disk.path.clone()]) {
        assert_eq!(Caching::default_for(&path), Caching::Direct);
        for caching in [Caching::PageCache, Caching::Direct] {
            on_each(BOTH, || {
                let device = FileDevice::open(&path, OpenOptions { caching }).unwrap();
                async move {
                    for round in 1..=100 {
                        let neighbour = async {
                            for _ in 0..4 {
                                reactor::yield_now().await;
                                device.write(512, vec![round; 512].into()).await.unwrap();
                                device.write_zeroes(512, 512, false).await.unwrap();
                            }
                        };
                        let (written, ()) =
                            zip(device.write_durably(0, vec![round; 512].into()), neighbour).await;
                        assert!(written.unwrap().is_durable(), "{device:?}, round {round}");
                        let (read, page) = device.read_past_cache(0, aligned_buffer(4096)).await;
                        assert_eq!(read.map(|()| (page[511], page[512])).unwrap(), (round, 0));
                    }
                    device.flush().await.unwrap();
                }
            });
        }
    }
}

#[test]
#[ignore = "needs root, loop devices, XFS and io_uring"]
fn a_frozen_file_system_does_not_stop_the_reactor_of_a_mirror() {
    for system in ["ext4", "xfs"].map(Mounted::new) {
        let path = sparse_file(system.path.join("disk"), 1);
        on_each(BOTH, || {
            let (device, mounted) = (
                FileDevice::open(&path, OpenOptions::default()).unwrap(),
                system.path.clone(),
            );
            device.never_block();
            run("fsfreeze", &["--freeze"], &mounted);
            let (is_running, asked) = mpsc::channel();
            let thawing = std::thread::spawn(move || {
                // Without this limit, a failure would hang.
                let answer = asked.recv_timeout(Duration::from_secs(30));
                run("fsfreeze", &["--unfreeze"], &mounted);
                answer
            });
            async move {
                let mut write = Box::pin(device.write(0, vec![1; 4096].into()));
                assert!(poll_once(&mut write).await.is_none());
                reactor::sleep(Duration::from_millis(10)).await;
                is_running.send(()).unwrap();
                thawing.join().unwrap().unwrap();
                write.await.unwrap();
            }
        });
    }
}

#[test]
#[ignore = "needs root, loop devices, XFS and io_uring"]
fn a_reactor_with_a_write_on_its_ring_does_not_write_to_a_file_itself() {
    let system = Mounted::new("xfs");
    on_each(&[reactor::BackendChoice::IoUring], || {
        let [direct, cached] = [Caching::Direct, Caching::PageCache].map(|caching| {
            FileDevice::open(
                &sparse_file(system.path.join(format!("{caching:?}")), 1),
                OpenOptions { caching },
            )
            .unwrap()
        });
        async move {
            let page = aligned_buffer(4096).freeze();
            for _ in 0..20 {
                cached.write(0, page.clone()).await.unwrap();
                let mut write = Box::pin(direct.write(0, page.clone()));
                assert!(poll_once(&mut write).await.is_none() && !cached.write_now(0, &page));
                write.await.unwrap();
            }
        }
    });
}
