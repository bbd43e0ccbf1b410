//! A power cut after every write of each job, while a guest writes.

use super::*;
use volume_manager::pool::{jobs, moves, thin};

/// How many chunks at the start of the volume `v` are written before the job begins. The guest also writes to the hole after
/// them.
const FILLED: u64 = 3;
const FIRST: u64 = 1000;

/// The index of the block that the guest changes with its write `number`. Each write goes to a different block.
fn block_of(number: u64) -> u64 {
    number % (FILLED + 1) * (CHUNK / BLOCK) + number / (FILLED + 1)
}

/// Starts a guest that writes and flushes one block after every `landings` writes to the disks. It passes the number of each
/// finished write to `SimWorld::mark`.
fn guest(world: &SimWorld, volume: Arc<Volume<SimDevice>>, landings: u64) {
    let world = world.clone();
    spawn(async move {
        for number in 1..=8 {
            world.landings(landings).await;
            volume
                .write(block_of(number) * BLOCK, filled(number))
                .await
                .unwrap();
            volume.flush().await.unwrap();
            world.mark(number);
        }
    });
}

/// Checks all blocks of `v`, given that the guest's writes up to the number `mark` were flushed. Returns the number in each
/// block.
async fn check(volume: &Volume<SimDevice>, mark: u64) -> Vec<u64> {
    let (read, data) = volume
        .read(0, aligned_buffer(((FILLED + 2) * CHUNK) as usize))
        .await;
    read.unwrap();
    let found = Vec::from_iter(data.chunks(BLOCK as usize).map(number_of));
    for (block, number) in (0..).zip(&found) {
        let written = (1..=mark + 1).find(|it| block_of(*it) == block);
        let first = if block * BLOCK < FILLED * CHUNK {
            FIRST
        } else {
            0
        };
        let is_right =
            Some(*number) == written || *number == first && written.is_none_or(|it| it > mark);
        assert!(is_right, "block {block} has {number} after write {mark}");
    }
    found
}

/// Creates `volume`, and runs `story`, which begins a job. Then it simulates a power cut after each write. After the restart, the
/// job must end without a command and change no data. `outcome` checks the pool, and returns whether the job has taken effect.
/// Both results must occur.
fn cut_everywhere(
    volume: CreateVolume,
    disks: &[usize],
    story: impl AsyncFn(&SimWorld, &TestPool),
    outcome: impl AsyncFn(&TestPool) -> bool,
) {
    let world = SimWorld::seeded(5600);
    world.run(async {
        let (pool, _) = thin_pool(&world, &vec![32; disks.len()]).await;
        for disk in disks {
            poison(&world, &pool, *disk, 666).await;
        }
        let v = pool.volume_create(volume).await.unwrap();
        put(&v, 0..FILLED, FIRST).await;
        world.clock().sleep(ms(5000)).await;
        world.record();
        guest(&world, v, 3 * disks.len() as u64);
        story(&world, &pool).await;
        jobs_end(&world, &pool).await;
    });
    // After each simulated crash the rest of the job has to run, which is slow. So only a sample of the crashes is checked.
    let stride = if disks.len() == 1 { 8 } else { 30 };
    let mut outcomes = BTreeSet::new();
    world.crashes(0, 1, |crash| {
        if !crash.is_in_sample(stride) {
            return;
        }
        let (world, mark) = (world.with_images(crash.images), crash.mark.unwrap_or(0));
        outcomes.insert(world.run(async {
            let (pool, _) = restart(&world, disks).await;
            let v = pool.volume("v").unwrap();
            let found = check(&v, mark).await;
            jobs_end(&world, &pool).await;
            assert!(v.record().resume.is_empty() && check(&v, mark).await == found);
            outcome(&pool).await
        }));
    });
    assert_eq!(outcomes.len(), 2);
}

async fn is_thin(pool: &TestPool) -> bool {
    let record = pool.volume("v").unwrap().record();
    let own_bytes: u64 = record.plexes[0].columns[0]
        .extents
        .iter()
        .map(|it| it.length_bytes)
        .sum();
    assert_eq!(own_bytes, if record.thin.is_some() { MIB } else { 2 * MIB });
    record.thin.is_some()
}

#[test]
fn while_a_volume_becomes_thin() {
    let story = async |world: &SimWorld, pool: &TestPool| {
        world.hard_disk(0, 400 * MIB);
        moves::convert(pool, "v", TO_THIN, None).await.unwrap();
    };
    cut_everywhere(request("v", 2, 1, &[]), &[0], story, is_thin);
}

#[test]
fn while_a_mirror_becomes_thin() {
    let story = async |_: &SimWorld, pool: &TestPool| {
        drop(moves::convert(pool, "v", TO_THIN, None).await.unwrap())
    };
    cut_everywhere(request("v", 2, 2, &[]), &[0, 1], story, is_thin);
}

#[test]
fn while_a_mirror_becomes_thick() {
    let story = async |_: &SimWorld, pool: &TestPool| {
        drop(
            moves::convert(pool, "v", Convert::Thick, None)
                .await
                .unwrap(),
        )
    };
    let outcome = async |pool: &TestPool| {
        assert_eq!(
            jobs::verify(pool, "v", false)
                .await
                .unwrap()
                .mismatched_bytes,
            0
        );
        is_thin(pool).await
    };
    cut_everywhere(thin("v", 2, 2, &[]), &[0, 1], story, outcome);
}

#[test]
fn while_a_conversion_is_cancelled() {
    let story = async |world: &SimWorld, pool: &TestPool| {
        moves::convert(pool, "v", Convert::Thick, Some(CHUNK))
            .await
            .unwrap();
        world.clock().sleep(ms(500)).await;
        jobs::control(pool, "v", JobControl::Cancel).await.unwrap();
    };
    cut_everywhere(thin("v", 2, 1, &[]), &[0], story, is_thin);
}

async fn has_moved(pool: &TestPool) -> bool {
    let copies = copies_of(pool, "v").await;
    assert!(copies == ["d0"] || copies == ["d1"], "{copies:?}");
    copies == ["d1"]
}

#[test]
fn while_a_thin_volume_moves() {
    let story = async |_: &SimWorld, pool: &TestPool| {
        drop(jobs::migrate(pool, "v", to(&["d1"], None)).await.unwrap())
    };
    cut_everywhere(thin("v", 2, 1, &["d0"]), &[0, 1], story, has_moved);
}

#[test]
fn while_a_volume_moves_and_becomes_thin() {
    let story = async |_: &SimWorld, pool: &TestPool| {
        let begun = moves::move_as_thin(pool, "v", None, names(&["d1"]), Vec::new(), None);
        begun.await.unwrap();
    };
    let outcome = async |pool: &TestPool| {
        assert_eq!(is_thin(pool).await, has_moved(pool).await);
        is_thin(pool).await
    };
    cut_everywhere(request("v", 2, 1, &["d0"]), &[0, 1], story, outcome);
}

#[test]
fn while_slabs_get_a_copy_in_place() {
    let story = async |_: &SimWorld, pool: &TestPool| {
        jobs::add_mirror(pool, "v", &names(&["d1"]), None)
            .await
            .unwrap();
    };
    let outcome = async |pool: &TestPool| {
        let record = pool.volume("v").unwrap().record();
        let slabs = thin::slabs_read_by(pool, &record);
        assert!(
            slabs
                .iter()
                .all(|it| it.record().plexes.len() == record.plexes.len())
        );
        record.plexes.len() == 2
    };
    cut_everywhere(thin("v", 2, 1, &["d0"]), &[0, 1], story, outcome);
}

#[test]
fn while_a_move_is_cancelled() {
    let story = async |world: &SimWorld, pool: &TestPool| {
        jobs::migrate(pool, "v", to(&["d1"], Some(CHUNK)))
            .await
            .unwrap();
        world.clock().sleep(ms(1200)).await;
        jobs::control(pool, "v", JobControl::Cancel).await.unwrap();
    };
    cut_everywhere(thin("v", 2, 1, &["d0"]), &[0, 1], story, has_moved);
}

#[test]
fn while_a_slab_is_emptied() {
    let world = SimWorld::seeded(5610);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[32]).await;
        let v = pool.volume_create(thin("v", 4, 1, &[])).await.unwrap();
        put(&v, 0..FILLED, FIRST).await;
        put(&v, 8..40, 1).await;
        v.unmap_as(8 * CHUNK, 30 * CHUNK, volume::Writer::Patient)
            .await
            .unwrap();
        world.clock().sleep(ms(5000)).await;
        assert_eq!(thin::slabs(&pool).len(), 2);
        world.record();
        guest(&world, v, 1);
        until(&world, 60, "one slab is left", || {
            thin::slabs(&pool).len() == 1
        })
        .await;
    });
    world.crashes(1, 1, |crash| {
        if !crash.is_in_sample(4) {
            return;
        }
        let (world, mark) = (world.with_images(crash.images), crash.mark.unwrap_or(0));
        world.run(async {
            let (pool, _) = restart(&world, &[0]).await;
            let v = pool.volume("v").unwrap();
            let found = check(&v, mark).await;
            until(&world, 60, "one slab is left", || {
                thin::slabs(&pool).len() == 1
            })
            .await;
            assert_eq!(check(&v, mark).await, found);
            assert_holds(&v, 38..40, 1).await;
        });
    });
}
