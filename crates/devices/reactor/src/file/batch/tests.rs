//! The shared call, whether or not it is worth it on this computer.

use block::Data;
use random::Random;

use super::*;
use crate::file::OpenOptions;

const PAGE: usize = 4096;
const PAGES: usize = 64;

/// A file in memory, filled with sevens.
fn in_memory() -> (tempfile::NamedTempFile, FileDevice) {
    filled(tempfile::NamedTempFile::new_in("/dev/shm").unwrap())
}

fn filled(file: tempfile::NamedTempFile) -> (tempfile::NamedTempFile, FileDevice) {
    std::fs::write(file.path(), vec![7; PAGES * PAGE]).unwrap();
    let device = FileDevice::open(file.path(), OpenOptions::default()).unwrap();
    (file, device)
}

#[derive(Clone, Debug)]
struct Asked {
    offset: usize,
    writes: bool,
    data: Vec<u8>,
    is_done: bool,
}

fn asked(offset: usize, length: usize, writes: bool) -> Asked {
    Asked {
        offset,
        writes,
        data: vec![1; length],
        is_done: false,
    }
}

/// Which of them are done.
fn run(device: &FileDevice, all: &mut [Asked]) -> Vec<bool> {
    let mut batch: Vec<_> = (all.iter_mut())
        .map(|one| Batched {
            offset_bytes: one.offset as u64,
            data: match one.writes {
                true => Data::Write(&one.data),
                false => Data::Read(&mut one.data),
            },
            is_done: &mut one.is_done,
        })
        .collect();
    together(device, &mut batch);
    all.iter().map(|one| one.is_done).collect()
}

#[test]
fn batches_agree_with_a_model_in_memory() {
    compare_with_model(in_memory());
}

#[test]
#[ignore = "needs the build on ext4, XFS or btrfs"]
fn batches_agree_with_a_model_on_a_disk() {
    compare_with_model(filled(tools::direct_io::temporary_file().unwrap()));
}

/// The requests that are done have the same effect as on an array of bytes. The others have none.
fn compare_with_model((_file, device): (tempfile::NamedTempFile, FileDevice)) {
    let (mut random, mut copy) = (Random::new(1), vec![7; PAGES * PAGE]);
    let mut done = [0, 0];
    for _ in 0..100 {
        // Each at a page of its own, some beyond the end, and at times more than the kernel is given.
        let first = random.below(PAGES as u64) as usize;
        let mut all: Vec<_> = (first..=first + random.below(40) as usize)
            .map(|page| {
                let start = [0, 0, 512][random.below(3) as usize];
                let mut one = asked(page * PAGE + start, 0, random.below(2) == 0);
                one.data = random.bytes(PAGE - start);
                one
            })
            .collect();
        run(&device, &mut all);
        for one in all.iter().filter(|one| one.is_done) {
            let place = &mut copy[one.offset..][..one.data.len()];
            match one.writes {
                true => place.copy_from_slice(&one.data),
                false => assert!(one.data == place, "wrong data at {}", one.offset),
            }
            done[usize::from(one.writes)] += 1;
        }
        assert!(std::fs::read(device.path()).unwrap() == copy);
    }
    assert!(
        done[1] > 0 && (done[0] > 0 || way_to_read(&device).is_none()),
        "{done:?}"
    );
}

#[test]
fn a_read_of_what_is_cut_off_is_not_done() {
    let (_file, device) = in_memory();
    let file = std::fs::File::options().write(true).open(device.path());
    file.unwrap().set_len(PAGE as u64 + 512).unwrap();
    let mut reads = [0, 1, 2].map(|page| asked(page * PAGE, PAGE, false));
    assert_eq!(run(&device, &mut reads), [true, false, false]);
}

#[test]
fn nothing_is_tried_that_could_make_the_reactor_wait() {
    let (_file, device) = in_memory();
    // As the first write finds out.
    device
        .nowait_write
        .store(false, std::sync::atomic::Ordering::Relaxed);
    let both = || [asked(0, PAGE, false), asked(PAGE, PAGE, true)];
    let mut in_part = [asked(0, PAGE, false), asked(PAGE, 512, true)];
    assert_eq!(run(&device, &mut in_part), [true, false]);
    let zeroing = device.zeroing.clone();
    assert_eq!(run(&device, &mut both()), [false, false]);
    drop(zeroing);
    device
        .inline_writes
        .note(0, Duration::from_secs(3600), || true);
    assert_eq!(run(&device, &mut both()), [true, false]);
    device.never_block();
    assert_eq!(run(&device, &mut both()), [false, false]);
    assert!(std::fs::read(device.path()).unwrap() == vec![7; PAGES * PAGE]);
}

#[test]
fn without_a_context_each_has_a_call_of_its_own() {
    let (_file, device) = in_memory();
    AIO.set(None);
    let mut reads = [0, 1].map(|page| asked(page * PAGE, PAGE, false));
    assert_eq!(run(&device, &mut reads), [true, true]);
    assert!(reads.iter().all(|read| read.data == [7; PAGE]));
}

#[test]
fn calls_are_shared_where_they_are_dear() {
    let [cheap, middling, dear] = [100, 350, 900].map(Duration::from_nanos);
    assert!(!is_worth_it(BATCH_MAX, cheap));
    assert!(!is_worth_it(4, middling) && is_worth_it(16, middling));
    assert!(!is_worth_it(1, dear) && is_worth_it(2, dear));
}
