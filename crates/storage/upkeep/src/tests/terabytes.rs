//! On mirrors of 10 TiB, the work after an outage depends on how much was written, not on the volume's size.

use block::join::{boxed, join_all};
use block::simulation::{Access, Stop, tamper};
use pool_config::Writes;

use super::*;
use volume_manager::pool::Feature;
use volume_manager::pool::{devices, jobs, region_logs};

mod conversion;
mod overflow;

const GIB: u64 = 1 << 30;
const SIZE_BYTES: u64 = 10 << 40;
const WRITE_BYTES: u64 = 4096;
const DISKS: [usize; 3] = [0, 1, 2];

/// The kind and the history of the volume under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Thick,
    Thin,
    Grown,
    /// The volume was created and written while a server ran version 0.2.0. Its region log was converted to the new format
    /// afterwards.
    Converted,
    WithoutChecksums,
}

fn mirror(name: &str, size_bytes: u64) -> CreateVolume {
    CreateVolume {
        writes: Writes::Durable,
        ..request(name, size_bytes / MIB, 2, &["d0", "d1"])
    }
}

async fn large_pool(world: &SimWorld) -> TestPool {
    pool(world, &[11 << 20, 11 << 20, 256]).await.0
}

/// Creates a pool with a volume `v` of this kind, and waits until no part of `v` is dirty.
async fn pool_with(world: &SimWorld, kind: Kind, size_bytes: u64) -> TestPool {
    let pool = large_pool(world).await;
    pool.withhold(BTreeSet::from_iter(
        (kind == Kind::Converted).then_some(Feature::ExtentLog),
    ));
    let request = CreateVolume {
        thin: kind == Kind::Thin,
        checksums: Some(kind != Kind::WithoutChecksums),
        ..mirror("v", if kind == Kind::Grown { GIB } else { size_bytes })
    };
    let volume = pool.volume_create(request).await.unwrap();
    write_scattered(&volume, 1, 1).await;
    if kind == Kind::Grown {
        pool.volume_grow("v", size_bytes).await.unwrap();
    }
    pool.withhold(BTreeSet::new());
    until(world, 60, "idle", || active_bytes(&pool) == 0).await;
    pool
}

/// The offset of the write with this number. The offsets are spread evenly over the volume, in no order.
fn place(volume: &Volume<SimDevice>, number: u64) -> u64 {
    let fraction = u128::from(number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let blocks = u128::from(volume.size_bytes() / WRITE_BYTES);
    ((fraction * blocks) >> 64) as u64 * WRITE_BYTES
}

async fn write(volume: &Volume<SimDevice>, number: u64, round: u64) {
    let mut data = aligned_buffer(WRITE_BYTES as usize);
    fill(&mut data[..BLOCK as usize], number + round);
    volume
        .write_waiting(
            place(volume, number),
            data.freeze(),
            volume::Writer::Unless(&|| false),
        )
        .await
        .unwrap();
}

async fn write_scattered(volume: &Volume<SimDevice>, count: u64, round: u64) {
    let queue = async |first: u64| {
        for number in (first..count).step_by(32) {
            write(volume, number, round).await;
        }
    };
    join_all((0..32).map(|first| boxed(queue(first)))).await;
}

async fn check_scattered(volume: &Volume<SimDevice>, count: u64, round: u64) {
    for number in 0..count {
        let (read, data) = volume
            .read(place(volume, number), aligned_buffer(BLOCK as usize))
            .await;
        read.unwrap();
        assert_eq!(number_of(&data), number + round);
    }
}

/// How many bytes of all volumes and stores are dirty. After a crash now, their copies would have to be compared.
fn active_bytes(pool: &TestPool) -> u64 {
    let parts = pool.volumes_and_stores();
    let ranges = parts.iter().flat_map(|it| it.mirror().active());
    ranges.map(|it| it.end - it.start).sum()
}

fn unsettled_bytes(pool: &TestPool) -> u64 {
    let parts = pool.volumes_and_stores();
    parts.iter().map(|it| it.mirror().unsettled_bytes()).sum()
}

/// Begins to count the I/O of the disk `d1`. The first counter has the bytes read, and the second the bytes written or zeroed.
fn count_traffic() -> Rc<[Cell<u64>; 2]> {
    let counts = Rc::<[Cell<u64>; 2]>::default();
    let shared = counts.clone();
    tamper(move |request| {
        if request.disk == 1 {
            let count = &shared[usize::from(!matches!(request.access, Access::Read))];
            count.set(count.get() + request.range.end - request.range.start);
        }
        None
    });
    counts
}

/// Waits until the copies of all volumes are equal, and asserts that the jobs never have more than `most_bytes` to do in total.
/// Returns the progress that the jobs have reported meanwhile, as pairs of done and total bytes, without repetitions.
async fn resync(world: &SimWorld, pool: &TestPool, most_bytes: u64) -> Vec<(u64, u64)> {
    let mut seen = Vec::new();
    let deadline = world.time() + Duration::from_secs(120);
    while !pool.volumes_and_stores().iter().all(|it| is_whole(it)) {
        let jobs = jobs::list(pool).await;
        let total_bytes: u64 = jobs.iter().map(|it| it.total_bytes).sum();
        assert!(
            total_bytes <= most_bytes && world.time() < deadline,
            "{jobs:?}"
        );
        seen.extend(jobs.iter().map(|it| (it.done_bytes, it.total_bytes)));
        world.clock().sleep(Duration::from_millis(20)).await;
    }
    world.clock().sleep(Duration::from_secs(6)).await;
    seen.dedup();
    seen
}

/// Checks that a resync after an outage, and the comparison of the copies after a crash, need I/O in proportion to the writes. A
/// short run divides the size, the numbers of writes and the limits by 20, except for `Kind::Thick` and `Kind::Thin`.
fn work_follows_the_writes(kind: Kind) {
    let scale = if random::is_long() || matches!(kind, Kind::Thick | Kind::Thin) {
        1
    } else {
        20
    };
    let [size_bytes, recent, missed, most_settled, most_sent] =
        [SIZE_BYTES, 200, 1000, GIB, 128 * MIB].map(|it| it / scale);
    let world = SimWorld::seeded(6700);
    let crashed = world.run(async {
        let pool = pool_with(&world, kind, size_bytes).await;
        let volume = pool.volume("v").unwrap();
        write_scattered(&volume, recent, 1).await;
        let crashed = world.after(Stop::PowerCut, 1);
        until(&world, 60, "idle", || active_bytes(&pool) == 0).await;

        devices::fail(&pool, "d1").await.unwrap();
        write_scattered(&volume, missed, 2).await;
        let traffic = count_traffic();
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        resync(&world, &pool, most_sent).await;
        let sent_bytes = traffic[1].get();
        println!(
            "{kind:?}: {} KiB are sent after {missed} missed writes",
            sent_bytes >> 10
        );
        assert!((missed * WRITE_BYTES..=most_sent).contains(&sent_bytes));
        world.die(0);
        check_scattered(&volume, missed, 2).await;
        crashed
    });
    crashed.run(async {
        let (pool, _) = open(&crashed, &DISKS).await;
        let (unsettled_bytes, traffic) = (unsettled_bytes(&pool), count_traffic());
        assert!((1..=most_settled).contains(&unsettled_bytes), "{unsettled_bytes}");
        keep(&pool);
        resync(&crashed, &pool, most_settled).await;
        let [read, written] = [traffic[0].get(), traffic[1].get()];
        println!("{kind:?}: {} MiB are settled after {recent} writes; one copy has {read} bytes read and {written} written", unsettled_bytes / MIB);
        assert!(read <= most_settled && written <= most_settled / 16);
        check_scattered(&pool.volume("v").unwrap(), recent, 1).await;
    });
}

#[test]
fn work_follows_the_writes_of_a_thick_volume() {
    work_follows_the_writes(Kind::Thick);
}

#[test]
fn work_follows_the_writes_of_a_thin_volume() {
    work_follows_the_writes(Kind::Thin);
}

#[test]
fn work_follows_the_writes_of_a_grown_volume() {
    work_follows_the_writes(Kind::Grown);
}

#[test]
fn work_follows_the_writes_of_a_converted_volume() {
    work_follows_the_writes(Kind::Converted);
}

#[test]
fn work_follows_the_writes_of_a_volume_without_checksums() {
    work_follows_the_writes(Kind::WithoutChecksums);
}

#[test]
fn what_a_copy_has_missed_outlasts_a_power_cut_and_its_resync_shows_progress() {
    let world = SimWorld::seeded(6701);
    world.run(async {
        let pool = pool_with(&world, Kind::WithoutChecksums, SIZE_BYTES / 10).await;
        devices::fail(&pool, "d1").await.unwrap();
        write_scattered(&pool.volume("v").unwrap(), 100, 2).await;
        until(&world, 60, "idle", || active_bytes(&pool) == 0).await;
    });
    let world = world.after(Stop::PowerCut, 1);
    world.run(async {
        let (pool, _) = open(&world, &DISKS).await;
        keep(&pool);
        world.slow(1, 20);
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        let seen = resync(&world, &pool, 100 * (64 << 10)).await;
        assert!(seen.len() > 3 && seen.is_sorted(), "{seen:?}");
        world.die(0);
        check_scattered(&pool.volume("v").unwrap(), 100, 2).await;
    });
}

#[test]
fn settling_shows_progress_within_one_region() {
    let world = SimWorld::seeded(6702);
    world.run(async {
        let pool = pool_with(&world, Kind::WithoutChecksums, SIZE_BYTES / 10).await;
        for at in (0..8).map(|it| it * 8 * MIB) {
            pool.volume("v")
                .unwrap()
                .write(at, filled(2))
                .await
                .unwrap();
        }
    });
    let world = world.after(Stop::Kill, 1);
    world.run(async {
        let (pool, _) = open(&world, &DISKS).await;
        DISKS.into_iter().for_each(|disk| world.slow(disk, 200));
        keep(&pool);
        let seen = resync(&world, &pool, 32 * MIB).await;
        assert!(seen.len() > 3 && seen.is_sorted(), "{seen:?}");
    });
}

#[test]
fn a_copy_that_returns_during_the_settling_raises_the_total_for_good() {
    let world = SimWorld::seeded(6704);
    world.run(async {
        let pool = pool_with(&world, Kind::Thick, 64 * GIB).await;
        devices::fail(&pool, "d1").await.unwrap();
        write_scattered(&pool.volume("v").unwrap(), 4, 2).await;
    });
    let world = world.after(Stop::Kill, 1);
    world.run(async {
        let (pool, _) = open(&world, &DISKS).await;
        let slow = volume_manager::pool::jobs::JobControl::Rate(Some(MIB));
        keep(&pool);
        world.clock().sleep(Duration::from_micros(1)).await;
        jobs::control(&pool, "v", slow).await.unwrap();
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        let seen = resync(&world, &pool, 64 * MIB).await;
        assert!(seen.is_sorted_by_key(|it| it.1), "{seen:?}");
    });
}

/// Creates mirrors of these `sizes`, and writes `writes` scattered blocks to each. `limit_bytes` is the pool's limit for dirty
/// data. Returns the most bytes that were dirty at once, and the bytes whose copies must be compared after a power cut at the
/// end.
fn dirty_under_load(limit_bytes: Option<u64>, sizes: &[u64], writes: u64) -> [u64; 2] {
    let (world, most_bytes) = (SimWorld::seeded(6703), Cell::new(0));
    world.run(async {
        let pool = large_pool(&world).await;
        if let Some(bytes) = limit_bytes {
            region_logs::set_limit(&pool, bytes, false).await.unwrap();
        }
        for (number, size_bytes) in sizes.iter().enumerate() {
            pool.volume_create(mirror(&format!("v{number}"), *size_bytes))
                .await
                .unwrap();
        }
        let (volumes, began) = (pool.volumes(), world.time());
        let watching = async {
            loop {
                world.landings(writes / 20).await;
                most_bytes.set(most_bytes.get().max(active_bytes(&pool)));
            }
        };
        let guests = volumes
            .iter()
            .map(|it| boxed(write_scattered(it, writes, 1)));
        or(join_all(guests), watching).await;
        let took = world.time() - began;
        assert!(
            took < Duration::from_secs(2),
            "writes waited for a timer: {took:?}"
        );
    });
    let world = world.after(Stop::PowerCut, 1);
    world.run(async {
        let (pool, _) = open(&world, &DISKS).await;
        assert_eq!(
            region_logs::limit_bytes(&pool),
            limit_bytes.unwrap_or(8 * GIB)
        );
        [most_bytes.get(), unsettled_bytes(&pool)]
    })
}

#[test]
fn no_load_leaves_more_than_8_gib_to_settle() {
    let found = dirty_under_load(None, &[SIZE_BYTES], 3000);
    println!("{:?} MiB", found.map(|it| it / MIB));
    assert!(found.iter().all(|it| (GIB..=8 * GIB).contains(it)));
}

#[test]
fn large_and_small_volumes_share_the_limit() {
    let sizes = [1024, 1024, 32, 32, 1].map(|it| it * GIB);
    let found = dirty_under_load(Some(128 * MIB), &sizes, 100);
    // The volumes share the limit. Each may add a little to it, because a volume may always make its first extent dirty.
    let most_bytes = (128 + 4 * sizes.len() as u64) * MIB;
    assert!(
        found.iter().all(|it| (1..=most_bytes).contains(it)),
        "{found:?}"
    );
}
