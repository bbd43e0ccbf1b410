//! Devices that still answer, but are slow, hang again and again, or fail all reads.

use super::*;
use block::simulation::{Damage, Effect, Fault, Operations};
use pool_device::counter::COUNTER_OFFSET_BYTES;
use pool_device::device::DeviceTrouble;
use pool_device::label::COPY_OFFSETS_BYTES;
use pool_device::mark::{MARK_OFFSET_BYTES, Server};
use volume_manager::pool::{devices, keeper, servers};

/// A served pool of `disks` devices. The volume `v` is mirrored on d0 and d1, and may move to the others.
async fn served(
    world: &SimWorld,
    disks: usize,
) -> (TestPool, Arc<EventList>, Arc<Volume<SimDevice>>) {
    let me = Server {
        computer: "a".into(),
        boot: BOOT,
        daemon: Uuid::from_u128(1),
    };
    let pool = Arc::new(Pool::open_as(Vec::new(), me, world.clock()).await.unwrap());
    let events = watch(&pool);
    for disk in 0..disks {
        // The disk with the most room gets the first copy.
        world.add((72 - 4 * disk as u64) * MIB, 512);
        add(&pool, world, disk).await;
    }
    keep(&pool);
    let living = pool.clone();
    spawn(async move { servers::run_heartbeat(&living).await });
    let volume = pool.volume_create(request("v", 8, 2, &[]));
    (pool.clone(), events, volume.await.unwrap())
}

/// Waits for `seconds`, and returns the trouble of each device.
async fn troubles_after(
    world: &SimWorld,
    pool: &TestPool,
    seconds: u64,
) -> Vec<Option<DeviceTrouble>> {
    world.clock().sleep(Duration::from_secs(seconds)).await;
    devices::list(pool)
        .await
        .iter()
        .map(|it| it.trouble)
        .collect()
}

fn delay(millis: u64) -> Fault {
    Fault::new(Effect::Hang(Some(Duration::from_millis(millis)))).on(Operations::CHANGES)
}

#[test]
fn a_disk_whose_writes_take_a_second_is_slow_until_it_recovers() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, _, _) = served(&world, 3).await;
        assert_eq!(troubles_after(&world, &pool, 30).await, [None; 3]);
        world.inject(1, delay(1000));
        assert_eq!(troubles_after(&world, &pool, 8).await, [None; 3]);
        let troubles = troubles_after(&world, &pool, 17).await;
        assert!(
            matches!(troubles[..], [None, Some(DeviceTrouble::Slow { takes, .. }), None] if takes.as_millis() >= 100),
            "{troubles:?}"
        );
        world.clear_faults(1);
        assert_eq!(troubles_after(&world, &pool, 10).await, [None; 3]);
    });
}

#[test]
fn a_hard_disk_with_a_long_queue_is_busy_and_not_slow() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let (pool, _, _) = served(&world, 3).await;
        let volume = pool
            .volume_create(request("w", 32, 1, &["d2"]))
            .await
            .unwrap();
        world.hard_disk(2, 40_000_000);
        for part in 0..32 {
            let volume = volume.clone();
            spawn(async move {
                loop {
                    volume
                        .read(part * MIB, aligned_buffer(MIB as usize))
                        .await
                        .0
                        .unwrap();
                }
            });
        }
        assert_eq!(troubles_after(&world, &pool, 20).await, [None; 3]);
        // Keep the same load, but reduce the disk to a quarter of its speed. Now it must count as slow.
        world.hard_disk(2, 10_000_000);
        let troubles = troubles_after(&world, &pool, 45).await;
        assert!(
            matches!(troubles[2], Some(DeviceTrouble::Slow { .. })),
            "{troubles:?}"
        );
    });
}

/// Makes one write hang on d1 for so long that the copy there is detached.
async fn hang_once(world: &SimWorld, volume: &Volume<SimDevice>) {
    until(world, 400, "both copies are current", || is_whole(volume)).await;
    let data = volume.record().plexes[1].columns[0].extents[0];
    let range = data.offset_bytes..data.offset_bytes + data.length_bytes;
    world.inject(1, delay(10_000).range(range).once());
    volume.write(0, filled(1)).await.unwrap();
    assert!(!volume.record().plexes[1].is_attached());
}

#[test]
fn a_disk_that_hangs_again_stays_out_for_longer_and_is_never_failed() {
    let world = SimWorld::seeded(3);
    world.run(async {
        let (pool, events, volume) = served(&world, 3).await;
        let stays_out_for = async || {
            hang_once(&world, &volume).await;
            let since = world.time();
            until(&world, 400, "the copy is back", || is_whole(&volume)).await;
            (world.time() - since).as_secs()
        };
        // The ranges are the seconds for which the copy stays detached after each further hang. After the first hang it waits
        // only for the hung write, which ends 4 s after the detach, and for the probe that notices that.
        for seconds in [4..10, 10..13, 20..23, 40..43, 80..83] {
            let found = stays_out_for().await;
            assert!(seconds.contains(&found), "{found} s are not in {seconds:?}");
        }
        world.clock().sleep(Duration::from_secs(3600)).await;
        assert!(stays_out_for().await < 10);
        assert!(!events.any(|it| matches!(it, PoolEvent::DeviceFailed { .. })));
        plexes_are_the_same(&world, &pool, &volume).await;
    });
}

#[test]
fn an_operator_ends_the_rest_of_a_disk_that_was_left_out() {
    let world = SimWorld::seeded(3);
    world.run(async {
        let (pool, _, volume) = served(&world, 3).await;
        for _ in 0..5 {
            hang_once(&world, &volume).await;
        }
        let troubles = troubles_after(&world, &pool, 30).await;
        assert!(
            matches!(
                troubles[..],
                [None, Some(DeviceTrouble::LeftOut { .. }), None]
            ),
            "{troubles:?}"
        );
        keeper::try_again(&pool, "d1").await.unwrap();
        until(&world, 5, "the copy is back", || is_whole(&volume)).await;
    });
}

#[test]
fn a_copy_that_stays_out_is_rebuilt_on_another_disk() {
    let world = SimWorld::seeded(3);
    world.run(async {
        let (pool, _, volume) = served(&world, 3).await;
        for _ in 0..3 {
            hang_once(&world, &volume).await;
        }
        world.inject(1, delay(300));
        let slow = volume.record().plexes[1].log.device;
        let has_moved =
            || is_whole(&volume) && !volume.record().plexes.iter().any(|it| it.is_on(slow));
        world.clock().sleep(Duration::from_secs(500)).await;
        assert!(!is_whole(&volume));
        until(&world, 300, "the copy is elsewhere", has_moved).await;
        plexes_are_the_same(&world, &pool, &volume).await;
    });
}

#[test]
fn a_long_deallocation_on_a_disk_that_works_is_no_hang() {
    let world = SimWorld::seeded(6);
    world.run(async {
        let (pool, events, _) = served(&world, 3).await;
        let volume = pool
            .volume_create(request("w", 32, 2, &["d0", "d1"]))
            .await
            .unwrap();
        volume.write(0, filled(1)).await.unwrap();
        let data = volume.record().plexes[1].columns[0].extents[0];
        let range = data.offset_bytes..data.offset_bytes + data.length_bytes;
        world.inject(1, delay(20_000).range(range).once());
        let since = world.time();
        volume.write_zeroes(0, 32 * MIB, true).await.unwrap();
        assert!(world.time() - since >= Duration::from_secs(20));
        assert!(!events.any(|it| matches!(it, PoolEvent::PlexDetached { .. })));
    });
}

#[test]
fn the_last_write_of_a_failed_disk_is_awaited_unless_it_hangs() {
    for (millis, is_released) in [(3000, true), (60_000, false)] {
        let world = SimWorld::seeded(3);
        world.run(async {
            let (pool, _, volume) = served(&world, 3).await;
            world.inject(1, delay(millis));
            let write = volume.write(0, filled(1));
            let written = world
                .clock()
                .at_most(Duration::from_millis(100), write)
                .await;
            assert!(written.is_none());
            let uuid = testing::device_record(&pool, "d1").await.unwrap().uuid;
            pool.handle_of(uuid).unwrap().fail("it is slow");
            assert!(devices::release(&pool, "d1").await.is_err());
            devices::wait_until_idle(&pool, "d1").await.unwrap();
            assert_eq!(devices::release(&pool, "d1").await.is_ok(), is_released);
        });
    }
}

#[test]
fn a_disk_with_the_only_copy_of_a_volume_is_not_failed_for_its_hangs() {
    let world = SimWorld::seeded(4);
    world.run(async {
        let (pool, _, volume) = served(&world, 3).await;
        let only = pool
            .volume_create(request("only", 4, 1, &["d1"]))
            .await
            .unwrap();
        for _ in 0..4 {
            hang_once(&world, &volume).await;
        }
        until(&world, 400, "the copy is back", || is_whole(&volume)).await;
        only.write(0, filled(2)).await.unwrap();
    });
}

#[test]
fn a_copy_returns_as_soon_after_its_ninth_bad_sector_as_after_its_first() {
    let world = SimWorld::seeded(4);
    world.run(async {
        let (pool, _, volume) = served(&world, 3).await;
        let only = pool
            .volume_create(request("only", 4, 1, &["d1"]))
            .await
            .unwrap();
        let start = only.record().plexes[0].columns[0].extents[0].offset_bytes;
        world.hard_disk(1, 150_000_000);
        world.clock().sleep(Duration::from_secs(20)).await;
        for at in (0..9).map(|it| it * 65536) {
            world.damage(1, start + at, Damage::LATE);
            let writing = async {
                world.clock().sleep(Duration::from_millis(100)).await;
                volume.write(0, filled(1)).await.unwrap();
                assert!(
                    !is_whole(&volume),
                    "the write has not waited for the bad sector"
                );
            };
            let reading = only.read(at, aligned_buffer(4096));
            let ((read, _), ()) = futures_lite::future::zip(reading, writing).await;
            assert!(read.is_err());
            until(&world, 30, "the copy is back", || is_whole(&volume)).await;
        }
    });
}

#[test]
fn the_errors_of_a_dead_disk_are_an_outage_and_those_of_a_bad_sector_are_not() {
    let world = SimWorld::seeded(5);
    world.run(async {
        let (pool, _, _) = served(&world, 3).await;
        let only = pool
            .volume_create(request("only", 4, 1, &["d2"]))
            .await
            .unwrap();
        let read = async || only.read(0, aligned_buffer(4096)).await.0;
        let at = only.record().plexes[0].columns[0].extents[0].offset_bytes;
        let errors = Fault::new(Effect::Error).on(Operations::READS);
        // A bad sector in the label does not make the disk a dead one.
        for bad in [at..at + 512, 0..512] {
            world.inject(2, errors.clone().range(bad));
        }
        assert_eq!(troubles_after(&world, &pool, 10).await, [None; 3]);
        assert!(!read().await.unwrap_err().is_outage());

        world.inject(2, errors);
        let unreadable = [None, None, Some(DeviceTrouble::Unreadable)];
        assert_eq!(troubles_after(&world, &pool, 10).await, unreadable);
        assert!(read().await.unwrap_err().is_outage());

        world.clear_faults(2);
        assert_eq!(troubles_after(&world, &pool, 3).await, [None; 3]);
        read().await.unwrap();
    });
}

/// The heartbeat and the probes read the label, the serving mark and the device counter repeatedly. A hard disk does nothing else
/// while it retries a bad sector, so a bad sector there must be rewritten after a few failed reads.
#[test]
fn a_bad_sector_in_the_label_the_mark_or_the_counter_is_rewritten_while_the_pool_is_served() {
    let ([first, second], counter) = (COPY_OFFSETS_BYTES, COUNTER_OFFSET_BYTES);
    for at in [first, second, MARK_OFFSET_BYTES, counter, counter + 4096] {
        for (damage, is_written) in [
            (Damage::PROMPT, false),
            (Damage::LATE, false),
            (Damage::LATE, true),
        ] {
            let world = SimWorld::seeded(7);
            world.run(async {
                let (pool, _, volume) = served(&world, 3).await;
                world.hard_disk(1, 150_000_000);
                world.clock().sleep(Duration::from_secs(20)).await;
                world.damage(1, at, damage);
                for _ in 0..120 {
                    if is_written {
                        volume.write(0, filled(1)).await.unwrap();
                    }
                    world.clock().sleep(Duration::from_secs(1)).await;
                }
                let what = format!("{damage:?} at {at}, writes: {is_written}");
                assert!(!world.is_unreadable(1, &(at..at + 1)), "{what}");
                assert!(
                    world.failed_sector_reads(1) <= 10,
                    "{what}: {}",
                    world.failed_sector_reads(1)
                );
                assert!(is_whole(&volume), "{what}");
                assert_eq!(troubles_after(&world, &pool, 1).await, [None; 3], "{what}");
            });
        }
    }
}
