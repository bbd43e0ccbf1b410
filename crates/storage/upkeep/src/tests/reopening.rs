//! Volumes that are reopened in a running daemon. No I/O from before the reopening may reach them.

use super::*;
use block::simulation::{Effect, Fault, Operations};
use volume_manager::pool::jobs::{JobControl, WhichPlex};
use volume_manager::pool::{block_checksums, devices, jobs, moves};

/// Where a block of the first extent of a plex is.
fn place(volume: &Volume<SimDevice>, plex: usize, block: usize) -> std::ops::Range<u64> {
    let extent = volume.record().plexes[plex].columns[0].extents[0];
    let at = extent.offset_bytes + block as u64 * BLOCK;
    at..at + BLOCK
}

/// Creates a volume with a complete copy on d0 and a partly stale one on d1. Its resync is paused.
async fn half_copied(world: &SimWorld, pool: &TestPool) -> Client {
    let old = pool
        .volume_create(request("v", 16, 2, &["d0", "d1"]))
        .await
        .unwrap();
    let client = Client::new(&old);
    client.fill().await;
    // Wait until the log is clean. Regions that are dirty when a copy is detached would have to be copied to it again.
    until(world, 30, "idle", || old.mirror().dirty().is_empty()).await;
    let blocks = client.limit.get();
    devices::fail(pool, "d1").await.unwrap();
    for block in (0..blocks / 2).step_by(8) {
        assert!(client.write(block).await);
    }
    client.flush().await;
    devices::online(pool, "d1", source(world, 1)).await.unwrap();
    while jobs::control(pool, "v", JobControl::Pause).await.is_err() {
        world.clock().sleep(Duration::from_micros(500)).await;
    }
    until(world, 30, "both take part", || {
        let record = old.record();
        record.plexes.iter().all(|plex| plex.is_attached())
    })
    .await;
    // Wait until no I/O from before the attach is in flight. Until then, a write would not reach d1, and would make its region
    // stale there.
    old.mirror().drained().await;
    let last = old.mirror().regions() - 1;
    let stale = old.mirror().stale_of(old.record().plexes[1].uuid).unwrap();
    assert!(!stale.is_empty() && !stale.get(last), "in part");
    client
}

/// Makes a flush fail on d0, so that the device stays failed until it is opened again.
async fn lose_a_flush(world: &SimWorld, pool: &TestPool) {
    world.fail(0, false, false, true);
    let volume = pool.volume("v").unwrap();
    // Committing the keys causes a flush on d0. The result is ignored: the commit succeeds if the keys have a majority on other
    // devices.
    drop(volume.private_region().unwrap().commit(&keys(1)).await);
    while devices::get(pool, "d0").await.unwrap().online {
        world.clock().sleep(Duration::from_millis(1)).await;
    }
    world.fail(0, false, false, false);
}

#[test]
fn a_write_that_is_stuck_does_not_reach_the_volume_that_is_opened_anew() {
    let mut stuck = 0;
    for seed in random::seeds(300..306, 2) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, _) = pool(&world, &[64; 4]).await;
            let client = half_copied(&world, &pool).await;
            // After this write, the block's region is dirty, and valid on both copies.
            let block = client.limit.get() - 1;
            assert!(client.write(block).await);
            let hang = Fault::new(Effect::Hang(None)).on(Operations::CHANGES);
            world.inject(1, hang.range(place(&client.volume, 1, block)).once());
            lose_a_flush(&world, &pool).await;
            let writing = {
                let client = client.clone();
                spawn(async move { client.write(block).await })
            };
            world.clock().sleep(Duration::from_millis(100)).await;
            if world.going_wrong(1) == 0 {
                // The write failed before it was sent to d1.
                assert!(!writing.await);
                return;
            }
            stuck += 1;
            let refused = devices::online(&pool, "d0", source(&world, 0)).await;
            assert!(
                matches!(refused, Err(PoolError::Job(JobError::NotAtRest { .. }))),
                "{refused:?}"
            );
            world.resume(1);
            devices::online(&pool, "d0", source(&world, 0))
                .await
                .unwrap();
            assert!(!writing.await, "nobody was told that it was written");
            client.model.borrow_mut().power_failed();
            let volume = pool.volume("v").unwrap();
            assert_eq!(volume.fault(), None);
            let client = client.again(&volume);
            assert!(client.write(block).await);
            jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
            until(&world, 120, "whole", || is_whole(&volume)).await;
            client.check_all().await;
            plexes_are_the_same(&world, &pool, &volume).await;
        });
    }
    assert!(stuck > 0);
}

/// Unflushed writes may be lost with the only valid copy. A flush must not be acknowledged just because it succeeded on another
/// copy that is still being filled.
#[test]
fn a_flush_that_is_under_way_when_the_volume_closes_does_not_succeed() {
    for seed in random::seeds(340..346, 2) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, _) = pool(&world, &[64; 4]).await;
            let client = half_copied(&world, &pool).await;
            for block in (client.limit.get() / 2..client.limit.get()).step_by(64) {
                assert!(client.write(block).await);
            }
            lose_a_flush(&world, &pool).await;
            let stop = Rc::new(Cell::new(false));
            let flushed = Rc::new(Cell::new(0));
            for _ in 0..4 {
                let (volume, clock) = (client.volume.clone(), world.clock());
                let (stop, flushed) = (stop.clone(), flushed.clone());
                spawn(async move {
                    while !stop.get() {
                        flushed.set(flushed.get() + u32::from(volume.flush().await.is_ok()));
                        clock.sleep(Duration::from_micros(100)).await;
                    }
                });
            }
            world.clock().sleep(Duration::from_secs(1)).await;
            world.forget(0);
            devices::online(&pool, "d0", source(&world, 0))
                .await
                .unwrap();
            stop.set(true);
            assert_eq!(flushed.get(), 0, "seed {seed}");
        });
    }
}

/// The pool's lock is held while a volume is reopened, so a device that does not answer is left out.
#[test]
fn a_copy_that_hangs_while_the_volume_is_opened_anew_is_left_out() {
    for (seed, at) in [(310, 0), (311, volume::atomic_write::AREA_BYTES)] {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 4]).await;
            let client = half_copied(&world, &pool).await;
            lose_a_flush(&world, &pool).await;
            let log = client.volume.record().plexes[1].log;
            // The read that hangs is that of an atomic write's intent, or of the region log.
            let at = log.offset_bytes + at;
            let hang = Fault::new(Effect::Hang(None)).on(Operations::READS);
            world.inject(1, hang.range(at..at + 4096).once());
            devices::online(&pool, "d0", source(&world, 0))
                .await
                .unwrap();
            assert_eq!(world.going_wrong(1), 1);
            pool.volume_rename("v", "w").await.unwrap();
            client.model.borrow_mut().power_failed();
            let volume = pool.volume("w").unwrap();
            assert_eq!(volume.fault(), None);
            assert!(!volume.record().plexes[1].is_attached());
            let client = client.again(&volume);
            client.check_all().await;
            assert!(client.write(3).await);
            world.resume(1);
            event(
                &world,
                &events,
                "attach",
                |event| matches!(event, PoolEvent::PlexAttached { volume, .. } if volume == "w"),
            )
            .await;
            drop(jobs::control(&pool, "w", JobControl::Resume).await);
            until(&world, 120, "whole", || is_whole(&volume)).await;
            client.check_all().await;
            plexes_are_the_same(&world, &pool, &volume).await;
        });
    }
}

#[test]
fn the_only_copy_of_a_volume_that_hangs_at_the_start_keeps_no_other_from_being_served() {
    let world = SimWorld::seeded(320);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let first = pool
            .volume_create(request("v", 4, 1, &["d0"]))
            .await
            .unwrap();
        pool.volume_create(request("w", 4, 1, &["d0"]))
            .await
            .unwrap();
        let log = first.record().plexes[0].log.offset_bytes;
        pool.close().await.unwrap();
        drop((pool, first));
        let hang = Fault::new(Effect::Hang(None)).on(Operations::READS);
        world.inject(0, hang.range(log..log + 4096).once());
        let (pool, _) = open(&world, &[0, 1, 2]).await;
        assert!(pool.volume("v").unwrap().fault().is_some());
        assert_eq!(pool.volume("w").unwrap().fault(), None);
        // The operation that timed out is a read, but the pool treats every such operation as a write that may still land. So the
        // volume cannot be reopened until the operation ends.
        assert!(pool.volume_reopen("v").await.unwrap().fault().is_some());
        world.resume(0);
        world.clock().sleep(Duration::from_secs(1)).await;
        assert_eq!(pool.volume_reopen("v").await.unwrap().fault(), None);
    });
}

/// An evacuation locks the plexes of all its volumes while it prepares their jobs. A hung device must not keep them locked for
/// ever.
#[test]
fn a_device_that_hangs_while_it_is_evacuated_is_taken_out_of_its_mirrors() {
    for seed in 330..334 {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 4]).await;
            let single = pool
                .volume_create(request("s", 4, 1, &["d0"]))
                .await
                .unwrap();
            let volume = pool
                .volume_create(request("v", 4, 2, &["d0", "d1"]))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            let log = single.record().plexes[0].log;
            let hang = Fault::new(Effect::Hang(None)).on(Operations::CHANGES);
            world.inject(
                0,
                hang.range(log.offset_bytes..log.offset_bytes + log.length_bytes),
            );
            let evacuating = {
                let pool = pool.clone();
                spawn(async move { jobs::evacuate(&pool, "d0", None).await.map(drop) })
            };
            until(&world, 10, "it hangs", || world.going_wrong(0) > 0).await;
            world.hang(0);
            let began = world.time();
            assert!(client.write(1).await);
            let took = world.time() - began;
            assert!(took < Duration::from_secs(60), "{took:?}");
            event(
                &world,
                &events,
                "detach",
                |event| matches!(event, PoolEvent::PlexDetached { volume, .. } if volume == "v"),
            )
            .await;
            assert!(evacuating.await.is_err());
            // A new job would write the region log of `s`. It is refused, because the hung write may still land on that log.
            let refused = jobs::add_mirror(&pool, "s", &names(&["d2"]), None).await;
            assert!(refused.is_err());
            world.resume(0);
            until(&world, 120, "whole", || is_whole(&volume)).await;
            jobs::add_mirror(&pool, "s", &names(&["d2"]), None)
                .await
                .unwrap();
            until(&world, 120, "mirrored", || is_whole(&single)).await;
            client.check_all().await;
            plexes_are_the_same(&world, &pool, &volume).await;
        });
    }
}

/// The region logs of a volume that is not served are unknown, so the remaining copy might be the one that has missed writes.
#[test]
fn no_copy_is_taken_away_from_a_volume_that_is_not_served() {
    let world = SimWorld::seeded(330);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 4]).await;
        let client = half_copied(&world, &pool).await;
        pool.close().await.unwrap();
        drop(pool);
        let (pool, _) = open(&world, &[1, 2, 3]).await;
        assert!(pool.volume("v").unwrap().fault().is_some());
        for which in [WhichPlex::On("d0".into()), WhichPlex::Any] {
            let removed = jobs::remove_mirror(&pool, "v", which).await;
            assert!(removed.is_err(), "{removed:?}");
        }
        drop(pool);
        let (pool, _) = open(&world, &[0, 1, 2, 3]).await;
        client.again(&pool.volume("v").unwrap()).check_all().await;
    });
}

/// Changes the layout of the volume `v`. The change may fail.
async fn change_layout(pool: TestPool, change: &str) {
    let thin = volume_manager::pool::Convert::Thin { chunk_bytes: None };
    match change {
        "grow" => drop(pool.volume_grow("v", 3 * MIB).await),
        "checksums" => drop(block_checksums::set(&pool, "v", false).await),
        "thin" => drop(moves::convert(&pool, "v", thin, None).await),
        "thick" => {
            drop(moves::convert(&pool, "v", volume_manager::pool::Convert::Thick, None).await)
        }
        _ => {
            let request = volume_manager::pool::jobs::Migrate {
                to: names(&["d0"]),
                ..Default::default()
            };
            drop(jobs::migrate(&pool, "v", request).await);
        }
    }
}

#[test]
fn the_only_device_returns_after_failing_while_a_volume_grows() {
    fail_only_device_during("grow");
}

#[test]
fn the_only_device_returns_after_failing_while_a_volume_drops_its_checksums() {
    fail_only_device_during("checksums");
}

#[test]
fn the_only_device_returns_after_failing_while_a_volume_becomes_thin() {
    fail_only_device_during("thin");
}

#[test]
fn the_only_device_returns_after_failing_while_a_volume_becomes_thick() {
    fail_only_device_during("thick");
}

#[test]
fn the_only_device_returns_after_failing_while_a_volume_moves() {
    fail_only_device_during("migrate");
}

/// Runs a change of layout again and again, each time on a new pool with one disk. The disk dies after 2, 5, 8, ... writes, or at
/// a sample of those points. It is then brought online again, and the data is checked.
fn fail_only_device_during(change: &'static str) {
    for landed in random::Sample::one_in(4).of((2_u64..).step_by(3)) {
        println!("{change}, after {landed} writes");
        let world = SimWorld::seeded(400 + landed);
        let has_failed = world.run(async {
            let (pool, _) = pool(&world, &[96]).await;
            let request = CreateVolume {
                checksums: Some(true),
                thin: change == "thick",
                ..request("v", 1, 1, &[])
            };
            let client = Client::new(&pool.volume_create(request).await.unwrap());
            assert!(client.write(0).await && client.write(100).await);
            client.flush().await;
            let changing = spawn(change_layout(pool.clone(), change));
            let clock = world.clock();
            if clock
                .at_most(Duration::from_secs(20), world.landings(landed))
                .await
                .is_none()
            {
                return false;
            }
            world.die(0);
            clock.sleep(Duration::from_secs(2)).await;
            for device in pool.device_view().await.devices.values() {
                device.fail("a flush has failed".to_owned());
            }
            clock.sleep(Duration::from_secs(20)).await;
            world.revive(0);
            let back = devices::online(&pool, "d0", source(&world, 0)).await;
            back.unwrap();
            until(&world, 120, "the end of the change", || changing.is_done()).await;
            clock.sleep(Duration::from_secs(20)).await;
            let client = client.again(&pool.volume("v").unwrap());
            assert!(client.write(1).await);
            client.check_all().await;
            true
        });
        if !has_failed {
            break;
        }
    }
}
