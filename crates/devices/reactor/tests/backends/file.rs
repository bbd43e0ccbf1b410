//! Files and block devices on both backends.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use block::{BlockDevice, aligned_buffer};
use bytes::{Bytes, BytesMut};
use reactor::{Caching, FileDevice, OpenError, OpenOptions, begin_detached, spawn_local};

use crate::loop_device::LoopDevice;
use crate::support::{BOTH, Backends, configs, on_each, pattern, with_each};

test_each_backend! {
    regular_file_conforms,
    direct_file_conforms,
    what_was_written_past_the_cache_is_read_through_it,
    outside_a_reactor_it_says_so,
    deallocation_gives_space_back,
    cold_pages_are_read,
    truncated_file_is_an_error,
    dropped_operations_do_no_harm,
    shutdown_frees_the_buffers_of_writes_in_flight,
    one_device_on_several_reactors,
    what_is_given_up_is_counted_until_it_has_ended,
    a_closed_device_can_be_opened_again,
}

const DEVICE_BYTES: u64 = 8 << 20;
/// Random operations of the conformance suite, for each backend and kind of device.
const STEPS: u32 = 400;

const DIRECT: OpenOptions = OpenOptions {
    caching: Caching::Direct,
};

fn sparse_file(folder: &Path, size_bytes: u64) -> PathBuf {
    let path = folder.join("device");
    File::create(&path).unwrap().set_len(size_bytes).unwrap();
    path
}

/// Beside the build, which is on a real file system; the temporary folder may be a tmpfs without direct I/O.
fn folder() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn conforms(backends: Backends, path: &Path, options: OpenOptions) {
    let path = path.to_owned();
    on_each(backends, || {
        let path = path.clone();
        async move {
            let device = FileDevice::open(&path, options).unwrap();
            device_contract::check(&device, 0x5eed, STEPS).await;
        }
    });
}

fn regular_file_conforms(backends: Backends) {
    let folder = folder();
    // Not a multiple of anything.
    conforms(
        backends,
        &sparse_file(folder.path(), DEVICE_BYTES + 777),
        OpenOptions::default(),
    );
}

fn direct_file_conforms(backends: Backends) {
    let folder = folder();
    conforms(backends, &sparse_file(folder.path(), DEVICE_BYTES), DIRECT);
}

#[test]
#[ignore = "needs root, loop devices and io_uring"]
fn loop_device_conforms() {
    let folder = folder();
    let device = LoopDevice::new(&sparse_file(folder.path(), DEVICE_BYTES));
    conforms(BOTH, &device.path, OpenOptions::default());
    conforms(BOTH, &device.path, DIRECT);
}

/// A block that is read through the page cache while it is written past it: what is read afterwards is what was written. On files
/// and on block devices, whose reads and writes of this kind the kernel keeps in line in different ways.
fn is_coherent(backends: Backends, path: &Path) {
    const BLOCKS: u64 = 16;
    let rounds = u64::from(random::tries(3000, 300));

    with_each(backends, 2, move |runtime| {
        let device = Arc::new(FileDevice::open(path, OpenOptions::default()).unwrap());
        let reading = Arc::clone(&device);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let reader = runtime.handles()[1].spawn(move || async move {
            for block in (0..BLOCKS).cycle() {
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                reading
                    .read(block * 4096, BytesMut::zeroed(4096))
                    .await
                    .0
                    .unwrap();
            }
        });
        let writer = runtime.handles()[0].spawn(move || async move {
            for round in 0..rounds {
                let at = round * 7 % BLOCKS * 4096;
                let data = Bytes::from(pattern(round, 4096));
                device.write_durably(at, data.clone()).await.unwrap();
                let (result, read) = device.read(at, BytesMut::zeroed(4096)).await;
                result.unwrap();
                assert!(read == data, "round {round}: an older write is read");
            }
        });
        let written = writer.wait();
        stop.store(true, Ordering::Relaxed);
        reader.wait().unwrap();
        written.unwrap();
    });
}

fn what_was_written_past_the_cache_is_read_through_it(backends: Backends) {
    let folder = folder();
    is_coherent(backends, &sparse_file(folder.path(), DEVICE_BYTES));
}

#[test]
#[ignore = "needs root, loop devices and io_uring"]
fn what_was_written_past_the_cache_of_a_block_device_is_read_through_it() {
    let folder = folder();
    let device = LoopDevice::new(&sparse_file(folder.path(), DEVICE_BYTES));
    is_coherent(BOTH, &device.path);
}

#[test]
#[ignore = "needs root and loop devices"]
fn block_device_is_claimed_exclusively() {
    let folder = folder();
    let device = LoopDevice::new(&sparse_file(folder.path(), DEVICE_BYTES));
    let first = FileDevice::open(&device.path, OpenOptions::default()).unwrap();
    assert!(first.is_block_device());
    assert_eq!(first.size_bytes(), DEVICE_BYTES);
    let second = FileDevice::open(&device.path, OpenOptions::default());
    assert!(matches!(second, Err(OpenError::InUse { .. })), "{second:?}");
    drop(first);
    FileDevice::open(&device.path, DIRECT).unwrap();
}

#[test]
#[ignore = "needs root, loop devices and io_uring"]
fn a_block_device_whose_size_drops_to_zero_is_not_called_full() {
    for options in [OpenOptions::default(), DIRECT] {
        on_each(BOTH, || {
            let folder = folder();
            let file = sparse_file(folder.path(), DEVICE_BYTES);
            let disk = LoopDevice::new(&file);
            let device = FileDevice::open(&disk.path, options).unwrap();
            std::fs::File::create(&file).unwrap();
            let mut losetup = std::process::Command::new("losetup");
            assert!(
                losetup
                    .arg("--set-capacity")
                    .arg(&disk.path)
                    .status()
                    .unwrap()
                    .success()
            );
            async move {
                let data = || vec![1; 4096].into();
                let errors = [
                    device.write(4096, data()).await.unwrap_err(),
                    device.write_through(4096, data()).await.unwrap_err(),
                    device.write_durably(4096, data()).await.unwrap_err(),
                ];
                for error in errors {
                    assert!(error.to_string().contains("has shrunk"), "{error}");
                }
                drop((device, disk, folder));
            }
        });
    }
}

#[test]
fn second_opener_is_refused_until_the_first_is_gone() {
    let folder = folder();
    let path = sparse_file(folder.path(), DEVICE_BYTES);
    let first = FileDevice::open(&path, OpenOptions::default()).unwrap();
    let second = FileDevice::open(&path, DIRECT);
    assert!(matches!(second, Err(OpenError::InUse { .. })), "{second:?}");
    drop(first);
    FileDevice::open(&path, OpenOptions::default()).unwrap();
}

#[test]
fn what_is_no_device_is_refused() {
    let folder = folder();
    for path in [folder.path(), Path::new("/dev/null")] {
        let opened = FileDevice::open(path, OpenOptions::default());
        assert!(
            matches!(opened, Err(OpenError::Unsuitable { .. })),
            "{opened:?}"
        );
    }
    let opened = FileDevice::open(&folder.path().join("none"), OpenOptions::default());
    let Err(OpenError::Io { source, .. }) = opened else {
        panic!("{opened:?}");
    };
    assert_eq!(source.kind(), std::io::ErrorKind::NotFound);
}

fn outside_a_reactor_it_says_so(backends: Backends) {
    let folder = folder();
    let path = sparse_file(folder.path(), DEVICE_BYTES);
    let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
    let error = futures_lite::future::block_on(device.flush()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::Unsupported);
    // That was no failed flush: the device is as good as before.
    on_each(backends, move || {
        let path = path.clone();
        async move {
            let other = folder_device(&path);
            other.flush().await.unwrap();
        }
    });

    fn folder_device(path: &Path) -> FileDevice {
        let copy = path.with_extension("copy");
        File::create(&copy).unwrap().set_len(DEVICE_BYTES).unwrap();
        FileDevice::open(&copy, OpenOptions::default()).unwrap()
    }
}

/// Zeroing with deallocation gives the space back; without it, keeps it.
fn deallocation_gives_space_back(backends: Backends) {
    on_each(backends, || async {
        let folder = folder();
        let path = sparse_file(folder.path(), DEVICE_BYTES);
        let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
        let told = device.allocation(0, DEVICE_BYTES).await.unwrap();
        assert_eq!((told.allocated, told.length_bytes), (false, DEVICE_BYTES));
        let data = Bytes::from(pattern(1, DEVICE_BYTES as usize));
        device.write(0, data).await.unwrap();
        device.flush().await.unwrap();
        let told = device.allocation(0, DEVICE_BYTES).await.unwrap();
        assert_eq!((told.allocated, told.length_bytes), (true, DEVICE_BYTES));
        device.write_zeroes(1 << 20, 1 << 20, true).await.unwrap();
        let told = device.allocation(1 << 20, 2 << 20).await.unwrap();
        assert_eq!((told.allocated, told.length_bytes), (false, 1 << 20));
        let told = device.allocation(0, DEVICE_BYTES).await.unwrap();
        assert_eq!((told.allocated, told.length_bytes), (true, 1 << 20));
    });
}

/// Pages that are not in the cache come from the disk all the same.
fn cold_pages_are_read(backends: Backends) {
    on_each(backends, || async {
        let folder = folder();
        let path = sparse_file(folder.path(), DEVICE_BYTES);
        let data = pattern(9, DEVICE_BYTES as usize);
        let file = File::options().read(true).write(true).open(&path).unwrap();
        file.write_all_at(&data, 0).unwrap();
        file.sync_all().unwrap();
        let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
        for offset in (0..DEVICE_BYTES).step_by(1 << 20) {
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
            let length = 300_000;
            let (result, buf) = device.read(offset, aligned_buffer(length)).await;
            result.unwrap();
            assert!(buf[..] == data[offset as usize..][..length]);
        }
    });
}

/// What the page cache has and takes needs no future; what it has not is left to one.
fn answers_now(folder: &Path) {
    let path = sparse_file(folder, DEVICE_BYTES);
    let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
    let data = pattern(3, 8192);
    std::fs::write(&path, vec![1; DEVICE_BYTES as usize]).unwrap();
    // The first one may have to find out how.
    assert!(device.write_now(4096, &data) || device.write_now(4096, &data));
    let mut buf = vec![0; 8192];
    let file = File::options().read(true).write(true).open(&path).unwrap();
    assert!(device.read_now(4096, &mut buf));
    assert!(buf == data);
    file.set_len(8192).unwrap();
    assert!(!device.read_now(4096, &mut buf), "half of it is gone");
    device.close();
    assert!(!device.write_now(4096, &data) && !device.read_now(4096, &mut buf[..4096]));
}

#[test]
fn a_file_in_memory_answers_now() {
    answers_now(tempfile::tempdir_in("/dev/shm").unwrap().path());
}

#[test]
#[ignore = "needs the build on ext4, XFS or btrfs"]
fn the_page_cache_answers_now() {
    answers_now(folder().path());
}

/// A file that shrank behind our back is an error, not a short or endless read.
fn truncated_file_is_an_error(backends: Backends) {
    on_each(backends, || async {
        let folder = folder();
        let path = sparse_file(folder.path(), DEVICE_BYTES);
        let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
        File::options()
            .write(true)
            .open(&path)
            .unwrap()
            .set_len(5000)
            .unwrap();
        let (result, _) = device.read(4096, aligned_buffer(4096)).await;
        assert_eq!(
            result.unwrap_err().kind(),
            std::io::ErrorKind::UnexpectedEof
        );
    });
}

/// Operations that are dropped in flight finish by themselves, and their memory lives as long.
fn dropped_operations_do_no_harm(backends: Backends) {
    on_each(backends, || async {
        let folder = folder();
        let path = sparse_file(folder.path(), DEVICE_BYTES);
        let device = Rc::new(FileDevice::open(&path, DIRECT).unwrap());
        for round in 0..40_u64 {
            let offset = round % 8 * (1 << 20);
            let tasks: Vec<_> = (0..4)
                .map(|part| {
                    let device = device.clone();
                    spawn_local(async move {
                        let at = offset + part * 65_536;
                        let mut data = aligned_buffer(65_536);
                        data.fill(round as u8 + 1);
                        device.write(at, data.freeze()).await.unwrap();
                        device.read(at, aligned_buffer(65_536)).await.0.unwrap();
                    })
                })
                .collect();
            for _ in 0..round % 3 {
                reactor::yield_now().await;
            }
            for task in &tasks {
                task.abort();
            }
        }
        // Whatever happened, later operations are served; what was given up may land until it has ended.
        device.flush().await.unwrap();
        while device.abandoned() > 0 {
            // The pace of this poll.
            reactor::sleep(std::time::Duration::from_millis(1)).await;
        }
        let mut data = aligned_buffer(65_536);
        data.fill(0xaa);
        device.write(0, data.freeze()).await.unwrap();
        let (result, buf) = device.read(0, aligned_buffer(65_536)).await;
        result.unwrap();
        assert!(buf.iter().all(|&byte| byte == 0xaa));
    });
}

/// Writes that are in flight at a shutdown are carried out with their own data or not at all, and no buffer is leaked.
fn shutdown_frees_the_buffers_of_writes_in_flight(backends: Backends) {
    const PART_BYTES: usize = 65_536;
    /// The channel is disconnected when all of them are freed.
    struct Buffer {
        data: BytesMut,
        _alive: mpsc::Sender<()>,
    }
    impl AsRef<[u8]> for Buffer {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }
    for config in configs(backends, 1) {
        let folder = folder();
        let path = sparse_file(folder.path(), DEVICE_BYTES);
        let device = Arc::new(FileDevice::open(&path, DIRECT).unwrap());
        let (alive, freed) = mpsc::channel();
        let start_writes = async move {
            for part in 1..=64_u8 {
                let (mut data, _alive) = (aligned_buffer(PART_BYTES), alive.clone());
                data.fill(part);
                let data = Bytes::from_owner(Buffer { data, _alive });
                let (device, offset) = (device.clone(), u64::from(part) * PART_BYTES as u64);
                begin_detached(async move { device.write(offset, data).await.unwrap() });
            }
        };
        reactor::block_on(&config, start_writes).unwrap();
        let freed = freed.recv_timeout(Duration::from_secs(60));
        assert_eq!(freed, Err(mpsc::RecvTimeoutError::Disconnected));
        let file = std::fs::read(&path).unwrap();
        for (part, data) in (0..=64).zip(file.chunks(PART_BYTES)) {
            let is_whole = data == [part; PART_BYTES] || data == [0; PART_BYTES];
            assert!(is_whole, "part {part} on {:?}", config.backend);
        }
    }
}

/// One device from several reactors; flushes are shared, and none is lost.
fn one_device_on_several_reactors(backends: Backends) {
    with_each(backends, 3, |runtime| {
        let folder = folder();
        let path = sparse_file(folder.path(), DEVICE_BYTES);
        let device = Arc::new(FileDevice::open(&path, OpenOptions::default()).unwrap());
        let tasks: Vec<_> = (0..24_u64)
            .map(|number| {
                let device = device.clone();
                runtime.handles()[number as usize % 3].spawn(move || async move {
                    for round in 0..20_u64 {
                        let offset = number * 65_536 + round * 1000;
                        let data = Bytes::from(pattern(number * 100 + round, 1000));
                        device.write(offset, data.clone()).await.unwrap();
                        device.flush().await.unwrap();
                        let (result, buf) = device.read(offset, BytesMut::zeroed(1000)).await;
                        result.unwrap();
                        assert!(buf == data);
                    }
                })
            })
            .collect();
        for task in tasks {
            task.wait().unwrap();
        }
    });
}

fn what_is_given_up_is_counted_until_it_has_ended(backends: Backends) {
    let folder = folder();
    let path = sparse_file(folder.path(), DEVICE_BYTES);
    for config in configs(backends, 1) {
        let path = path.clone();
        // The threads of the other one may have ended it by the time we look.
        let exact = config.backend == reactor::BackendChoice::IoUring;
        let test = async move {
            let device = FileDevice::open(&path, DIRECT).unwrap();
            let page = |value: u8| Bytes::from(vec![value; 4096]);
            device.write(0, page(1)).await.unwrap();
            assert_eq!((device.in_flight(), device.abandoned()), (0, 0));
            let mut write = Box::pin(device.write(4096, page(2)));
            let ended = futures_lite::future::poll_once(&mut write).await;
            assert!(!exact || ended.is_none());
            assert!(!exact || (device.in_flight(), device.abandoned()) == (1, 0));
            drop(write);
            assert!(!exact || (device.in_flight(), device.abandoned()) == (1, 1));
            // What begins later is not counted with it.
            let mut later = Box::pin(device.write(8192, page(3)));
            let ended = futures_lite::future::poll_once(&mut later).await;
            assert!(!exact || ended.is_none());
            assert!(!exact || (device.in_flight(), device.abandoned()) == (2, 1));
            assert!(device.abandoned() <= 1);
            match ended {
                Some(result) => result.unwrap(),
                None => later.await.unwrap(),
            }
            while device.abandoned() > 0 {
                // The pace of this poll.
                reactor::sleep(std::time::Duration::from_millis(1)).await;
            }
            assert_eq!(device.in_flight(), 0);
            let (result, read) = device.read(4096, aligned_buffer(8192)).await;
            result.unwrap();
            // Without a ring, a write that no thread has begun is taken back.
            let is_taken_back = !exact && read[0] == 0;
            assert!(read[0] == 2 || is_taken_back, "it ended all the same");
            assert_eq!(read[4096], 3);
        };
        reactor::block_on(&config, test).unwrap();
    }
}

fn a_closed_device_can_be_opened_again(backends: Backends) {
    let folder = folder();
    let path = sparse_file(folder.path(), DEVICE_BYTES);
    on_each(backends, || {
        let path = path.clone();
        async move {
            let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
            assert!(matches!(
                FileDevice::open(&path, OpenOptions::default()),
                Err(OpenError::InUse { .. })
            ));
            device.close();
            for _ in 0..2 {
                assert!(device.write(0, Bytes::from(vec![0; 4096])).await.is_err());
                assert!(device.read(0, aligned_buffer(4096)).await.0.is_err());
                assert!(device.flush().await.is_err());
                assert!(device.write_zeroes(0, 4096, true).await.is_err());
                assert!(device.allocation(0, 4096).await.is_err());
            }
            let again = FileDevice::open(&path, OpenOptions::default()).unwrap();
            again.write(0, Bytes::from(vec![0; 4096])).await.unwrap();
        }
    });
}

#[test]
#[ignore = "needs root and loop devices"]
fn disks_that_cannot_be_used_are_refused_with_the_cause() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("disk");
    std::fs::File::create(&file)
        .unwrap()
        .set_len(16 << 20)
        .unwrap();
    let open = |disk: &LoopDevice| FileDevice::open(&disk.path, OpenOptions::default()).map(drop);
    let disk = LoopDevice::with(&file, &["--read-only"]).unwrap();
    let read_only = open(&disk);
    assert!(
        matches!(read_only, Err(OpenError::ReadOnly { .. })),
        "{read_only:?}"
    );
    drop(disk);

    let disk = LoopDevice::with(&file, &["--sector-size", "4096"]).unwrap();
    open(&disk).unwrap();
}

#[test]
#[ignore = "needs root, loop devices and Linux 6.15"]
fn a_disk_with_blocks_larger_than_a_page_is_refused() {
    let folder = folder();
    let file = sparse_file(folder.path(), DEVICE_BYTES);
    let disk = LoopDevice::with(&file, &["--sector-size", "16384"]).unwrap();
    let error = FileDevice::open(&disk.path, OpenOptions::default())
        .unwrap_err()
        .to_string();
    assert!(error.contains("blocks of 16384 bytes"), "{error}");
}
