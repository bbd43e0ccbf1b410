//! The paths without a lock, on real threads. Outside of a run, the simulated disks answer at once.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures_lite::future::block_on;
use random::Random;

use super::rig::{GROUP, Rig, Shape, SimVolume, world};
use crate::tests::lab::read;
use crate::thin::Move;

const GUESTS: usize = 3;
const CHUNKS: usize = 8;

/// Each guest has one sector of some chunks that all guests share, and as many whole chunks.
fn guest(volume: &SimVolume, number: usize) {
    let (mut random, mut expected) = (Random::new(number as u64), [0u8; 2 * CHUNKS]);
    for _ in 0..1000 {
        let at = random.index(2 * CHUNKS);
        let (offset_bytes, length) = match at < CHUNKS {
            true => ((at * 4096 + number * 512) as u64, 512),
            false => (((at + number * CHUNKS) * 4096) as u64, 4096),
        };
        let found = block_on(read(volume, offset_bytes, length));
        assert!(
            found.iter().all(|it| *it == expected[at]),
            "guest {number} reads {} for {}",
            found[0],
            expected[at]
        );
        expected[at] = if random.one_in(3) {
            0
        } else {
            1 + random.below(200) as u8
        };
        match expected[at] {
            0 => block_on(volume.write_zeroes(offset_bytes, length as u64, true)).unwrap(),
            byte => block_on(volume.write(offset_bytes, vec![byte; length].into())).unwrap(),
        }
    }
}

/// Counts a guest out even if it panics.
struct Running<'a>(&'a AtomicUsize);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

#[test]
fn guests_on_several_threads_race_with_snapshots_collection_and_moves() {
    // There are slots for all writes, however long the keeper's thread does not run.
    let shape = Shape {
        slab_bytes: 14 << 20,
        slabs: 2,
        ..Shape::SMALL
    };
    let (world, running) = (world(1, shape), AtomicUsize::new(GUESTS));
    let rig = block_on(Rig::new(&world, shape));
    let lun = block_on(rig.create(None));
    let (volume, branch) = (rig.volume(lun), rig.branch_of(lun));
    std::thread::scope(|scope| {
        for number in 0..GUESTS {
            let (volume, running) = (&volume, Running(&running));
            scope.spawn(move || {
                let _running = running;
                guest(volume, number);
            });
        }
        for slab in (0..shape.slabs)
            .cycle()
            .take_while(|_| running.load(SeqCst) > 0)
        {
            block_on(async {
                let snapshot = rig.snapshot(lun).await;
                let read = async || {
                    volume
                        .read_snapshot(snapshot, 0, (GUESTS + 1) * CHUNKS * 4096)
                        .await
                        .unwrap()
                };
                let first = read().await;
                rig.pool.seal_slab(slab, true);
                rig.pool
                    .move_entries(
                        branch,
                        Move::OutOf(slab),
                        GROUP,
                        0,
                        64 << 10,
                        Default::default(),
                    )
                    .await
                    .unwrap();
                rig.pool.seal_slab(slab, false);
                rig.keep_once().await;
                assert!(read().await == first, "the snapshot has changed");
                rig.delete_snapshot(snapshot);
                rig.keep_once().await;
            });
        }
    });
    block_on(rig.keep());
    let usage = block_on(rig.pool.usage(branch)).unwrap();
    assert_eq!(
        u64::from(rig.used_slots()) * 4096,
        usage.readers[&volume.uuid()].mapped_bytes
    );
}
