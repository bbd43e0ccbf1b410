//! Devices that break, hang, and come back, under load.

use super::*;
use volume_manager::pool::jobs::{JobControl, WhichPlex};
use volume_manager::pool::{devices, jobs};

const PAUSE: Duration = Duration::from_millis(3);

fn is_detached(event: &PoolEvent) -> bool {
    matches!(event, PoolEvent::PlexDetached { .. })
}

fn is_attached(event: &PoolEvent) -> bool {
    matches!(event, PoolEvent::PlexAttached { .. })
}

#[test]
fn a_device_that_dies_is_detached_without_an_error_and_resynchronized_when_it_is_back() {
    for seed in random::seeds(0..6, 2) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, events) = pool(&world, &[64, 64, 64]).await;
            let volume = pool
                .volume_create(request("v", 8, 2, &["d0", "d1"]))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            client.load(&world, 4, PAUSE);
            world.clock().sleep(Duration::from_secs(1)).await;
            world.die(1);
            event(&world, &events, "detach", is_detached).await;
            event(
                &world,
                &events,
                "device failed",
                |event| matches!(event, PoolEvent::DeviceFailed { device, .. } if device == "d1"),
            )
            .await;
            let info = devices::get(&pool, "d1").await.unwrap();
            assert!(info.failed.is_some());
            let before = client.writes.get();
            world.clock().sleep(Duration::from_secs(2)).await;
            assert!(client.writes.get() > before + 100, "the load goes on");
            assert_eq!(client.errors.get(), 0);
            // Meanwhile the replica of the keys on d1 has either moved to another device, or is waiting for d1.
            world.revive(1);
            devices::online(&pool, "d1", source(&world, 1))
                .await
                .unwrap();
            event(&world, &events, "attach", is_attached).await;
            until(&world, 60, "resync", || is_whole(&volume)).await;
            client.stop();
            world.clock().sleep(Duration::from_secs(1)).await;
            plexes_are_the_same(&world, &pool, &volume).await;
            client.check_all().await;
            assert_eq!(client.errors.get(), 0);
            assert!(events.any(|event| matches!(event, PoolEvent::ResyncDone { .. })));
        });
    }
}

#[test]
fn a_device_that_hangs_is_detached_and_taken_back_by_itself() {
    for seed in random::seeds(10..16, 2) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, events) = pool(&world, &[64, 64, 64]).await;
            let volume = pool
                .volume_create(request("v", 8, 2, &["d0", "d1"]))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            client.load(&world, 4, PAUSE);
            world.clock().sleep(Duration::from_secs(1)).await;
            world.hang(0);
            event(&world, &events, "detach", is_detached).await;
            let before = client.writes.get();
            world.clock().sleep(Duration::from_secs(5)).await;
            assert!(client.writes.get() > before + 100, "the load goes on");
            assert!(!events.any(is_attached), "it still hangs");
            world.resume(0);
            event(
                &world,
                &events,
                "back",
                |event| matches!(event, PoolEvent::DeviceBack { device } if device == "d0"),
            )
            .await;
            event(&world, &events, "attach", is_attached).await;
            until(&world, 120, "resync", || is_whole(&volume)).await;
            client.stop();
            world.clock().sleep(Duration::from_secs(1)).await;
            plexes_are_the_same(&world, &pool, &volume).await;
            client.check_all().await;
            assert_eq!(client.errors.get(), 0);
        });
    }
}

#[test]
fn what_hangs_in_one_volume_holds_up_no_other() {
    let world = SimWorld::seeded(20);
    world.run(async {
        let (pool, events) = pool(&world, &[64, 64, 64, 64, 64]).await;
        for number in 0..5 {
            pool.volume_create(request(&format!("stuck{number}"), 2, 1, &["d4"]))
                .await
                .unwrap();
        }
        let volume = pool
            .volume_create(request("v", 4, 1, &["d0"]))
            .await
            .unwrap();
        Client::new(&volume).fill().await;
        for number in 0..5 {
            jobs::add_mirror(
                &pool,
                &format!("stuck{number}"),
                &names(&["d3"]),
                Some(10_000),
            )
            .await
            .unwrap();
        }
        // This disk has the only copies of five volumes, and hangs while they are being copied.
        world.hang(4);
        world.clock().sleep(Duration::from_secs(30)).await;
        jobs::add_mirror(&pool, "v", &names(&["d1"]), None)
            .await
            .unwrap();
        event(
            &world,
            &events,
            "job",
            |event| matches!(event, PoolEvent::JobDone { volume, .. } if volume == "v"),
        )
        .await;
        world.resume(4);
        until(&world, 7200, "the others", || {
            pool.volumes().iter().all(|volume| is_whole(volume))
        })
        .await;
    });
}

#[test]
fn the_last_copy_is_never_detached() {
    let world = SimWorld::seeded(21);
    world.run(async {
        let (pool, events) = pool(&world, &[64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        let refused = pool.volume_create(request("w", 4, 1, &["d1"])).await;
        refused.unwrap();
        let error = devices::fail(&pool, "d1").await.unwrap_err().to_string();
        assert!(error.contains("volume w"), "{error}");
        pool.volume_delete("w").await.unwrap();
        devices::fail(&pool, "d1").await.unwrap();
        assert!(events.any(is_detached), "it is detached on return");
        let error = devices::fail(&pool, "d0").await.unwrap_err().to_string();
        assert!(error.contains("only valid copy"), "{error}");
        let error = jobs::remove_mirror(
            &pool,
            "v",
            volume_manager::pool::jobs::WhichPlex::Position(0),
        )
        .await
        .unwrap_err()
        .to_string();
        assert!(error.contains("only valid copy"), "{error}");
        // An error of the last copy is returned to the client. The copy works again when the errors stop.
        world.fail(0, false, true, false);
        assert!(!client.write(3).await);
        world.fail(0, false, false, false);
        client.check_all().await;
        assert!(client.write(3).await);
        client.check_all().await;
        assert!(volume.record().plexes[0].is_attached());
    });
}

#[test]
fn without_a_quorum_of_the_configuration_writes_are_refused_and_not_lost() {
    let world = SimWorld::seeded(22);
    world.run(async {
        let (pool, events) = pool(&world, &[64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        world.die(2);
        world.die(1);
        // The plex on d1 cannot be detached durably: one of three copies of the configuration is no majority.
        assert!(!client.write(1).await);
        event(&world, &events, "quorum lost", |event| {
            matches!(event, PoolEvent::QuorumLost { .. })
        })
        .await;
        client.check(1).await;
        assert_eq!(client.errors.get(), 1, "it is still read");
        // Every acknowledged write must be there after a restart. The refused write may or may not be.
        let (again, _) = {
            let world = world.clone();
            world.revive(1);
            world.revive(2);
            open(&world, &[0, 1, 2]).await
        };
        let volume = again.volume("v").unwrap();
        let client = client.again(&volume);
        client.check_all().await;
        client.check_all().await;
    });
}

#[test]
fn a_device_that_is_missing_at_open_is_detached_before_anything_is_served() {
    let world = SimWorld::seeded(23);
    world.run(async {
        let (pool, _) = pool(&world, &[64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let only = pool
            .volume_create(request("w", 4, 1, &["d1"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        pool.close().await.unwrap();
        drop((pool, volume, only));
        let (pool, events) = open(&world, &[0, 2]).await;
        let volume = pool.volume("v").unwrap();
        assert_eq!(volume.fault(), None);
        assert!(!volume.record().plexes[1].is_attached());
        // The message has the device's name, not its UUID.
        let fault = pool.volume("w").unwrap().fault().unwrap();
        assert_eq!(fault, "device d1 is missing");
        let detached = events.all();
        assert!(
            detached.iter().any(|event| matches!(
                event,
                PoolEvent::PlexDetached { devices, reason, .. }
                    if *devices == ["d1"] && reason == "device d1 is missing"
            )),
            "{detached:?}"
        );
        let refused = jobs::evacuate(&pool, "d1", None).await.unwrap_err();
        assert!(
            matches!(
                &refused,
                PoolError::Job(JobError::NotServed { device, volumes })
                    if device == "d1" && *volumes == ["w"]
            ),
            "{refused}"
        );
        let client = client.again(&volume);
        client.check_all().await;
        keep(&pool);
        for block in [0, 7, 1000] {
            assert!(client.write(block).await);
        }
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        event(&world, &events, "attach", is_attached).await;
        until(&world, 60, "resync", || is_whole(&volume)).await;
        plexes_are_the_same(&world, &pool, &volume).await;
        client.check_all().await;
    });
}

#[test]
fn keys_go_elsewhere_at_once_when_a_device_is_lost_and_are_repaired_when_it_comes_back() {
    let world = SimWorld::seeded(24);
    world.run(async {
        let (pool, events) = pool(&world, &[64, 64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        assert_eq!(volume.record().keys.len(), 3);
        let region = volume.private_region().unwrap();
        region.commit(&keys(1)).await.unwrap();
        let on = |pool: &TestPool, disk: &str| {
            let inner = pool.try_lock().unwrap();
            let config = inner.config().unwrap();
            let device = config.devices.values().find(|d| d.name == disk).unwrap();
            let record = pool.volume("v").unwrap().record();
            record
                .keys
                .iter()
                .any(|keys| keys.extent.device == device.uuid)
        };
        let lost = ["d0", "d1", "d2", "d3"]
            .into_iter()
            .find(|d| on(&pool, d))
            .unwrap();
        let spare = ["d0", "d1", "d2", "d3"]
            .into_iter()
            .find(|d| !on(&pool, d))
            .unwrap();
        let disk: usize = lost[1..].parse().unwrap();
        world.die(disk);
        region.commit(&keys(2)).await.unwrap();
        event(&world, &events, "rebuilt", |event| {
            matches!(event, PoolEvent::KeysReplicaRebuilt { device, .. } if device == spare)
        })
        .await;
        until(&world, 20, "the dead one goes", || {
            volume.record().keys.len() == 3
        })
        .await;
        assert!(on(&pool, spare) && !on(&pool, lost));
        region.commit(&keys(3)).await.unwrap();
        // A replica whose device hangs only for a while is repaired in place.
        let hung: usize = spare[1..].parse().unwrap();
        world.hang(hung);
        region.commit(&keys(4)).await.unwrap();
        world.clock().sleep(Duration::from_secs(2)).await;
        world.resume(hung);
        event(&world, &events, "repaired", |event| {
            matches!(event, PoolEvent::KeysReplicaRepaired { device, .. } if device == spare)
        })
        .await;
        let health = region.health().await;
        assert_eq!(health.len(), 3);
        drop((pool.clone(), region));
        let disks: Vec<usize> = (0..4).filter(|d| *d != disk).collect();
        let (again, _) = open(&world, &disks).await;
        let volume = again.volume("v").unwrap();
        assert_eq!(volume.fault(), None);
        let found = volume.private_region().unwrap().load().await.unwrap();
        assert_eq!(found, keys(4));
    });
}

#[test]
fn a_clean_stop_leaves_nothing_to_resynchronize() {
    let world = SimWorld::seeded(25);
    world.run(async {
        let (pool, _) = pool(&world, &[64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        pool.close().await.unwrap();
        drop((pool, volume));
        let (pool, _) = open(&world, &[0, 1, 2]).await;
        let volume = pool.volume("v").unwrap();
        assert!(is_whole(&volume), "nothing is unsettled");
        client.again(&volume).check_all().await;
    });
}

#[test]
fn a_witness_that_stayed_behind_is_replaced_and_one_that_is_not_needed_is_left() {
    let world = SimWorld::seeded(26);
    world.run(async {
        let (pool, _) = pool(&world, &[64, 64]).await;
        // A tiebreaker must be large enough for the largest possible configuration.
        world.add(volume_manager::pool::WITNESS_BYTES, 512);
        world.add(volume_manager::pool::WITNESS_BYTES, 512);
        devices::witness_add(&pool, source(&world, 2))
            .await
            .unwrap();
        let volume = pool
            .volume_create(request("v", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        assert_eq!(volume.record().keys.len(), 3);
        pool.close().await.unwrap();
        drop((pool, volume));
        // The disks move to another server, without the tiebreaker.
        let (pool, events) = open(&world, &[0, 1]).await;
        keep(&pool);
        world.clock().sleep(Duration::from_secs(5)).await;
        assert!(devices::witness_needed(&pool).await);
        devices::witness_add(&pool, source(&world, 3))
            .await
            .unwrap();
        event(&world, &events, "rebuilt", |event| {
            matches!(event, PoolEvent::KeysReplicaRebuilt { .. })
        })
        .await;
        world.clock().sleep(Duration::from_secs(5)).await;
        let gone = devices::witnesses_to_remove(&pool).await;
        assert_eq!(gone.len(), 1, "{gone:?}");
        assert!(gone[0].volumes.is_empty() && !gone[0].present, "{gone:?}");
        devices::remove(&pool, &gone[0].name).await.unwrap();
        // With a third disk, the tiebreaker is no longer needed, and its replica of the keys moves to that disk.
        world.add(64 * MIB, 512);
        devices::add(&pool, "d4", source(&world, 4)).await.unwrap();
        for _ in 0..100 {
            let gone = devices::witnesses_to_remove(&pool).await;
            if gone.len() == 1 && gone[0].volumes.is_empty() {
                devices::remove(&pool, &gone[0].name).await.unwrap();
                return;
            }
            world.clock().sleep(Duration::from_secs(1)).await;
        }
        panic!(
            "{:?} {:#?}",
            devices::witnesses_to_remove(&pool).await,
            events.all()
        );
    });
}

/// The old tiebreaker returns after a new one has replaced it. Exactly one of the two must become removable, even if both have
/// been given copies of keys by then.
#[test]
fn of_two_witnesses_one_stays() {
    for (seed, pause_s) in [(40, 0), (41, 20)] {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, _) = pool(&world, &[64, 64]).await;
            world.add(volume_manager::pool::WITNESS_BYTES, 512);
            world.add(volume_manager::pool::WITNESS_BYTES, 512);
            devices::witness_add(&pool, source(&world, 2))
                .await
                .unwrap();
            pool.volume_create(request("v", 4, 2, &["d0", "d1"]))
                .await
                .unwrap();
            pool.close().await.unwrap();
            drop(pool);
            let (pool, _) = open(&world, &[0, 1]).await;
            keep(&pool);
            let clock = world.clock();
            clock.sleep(Duration::from_secs(5)).await;
            devices::witness_add(&pool, source(&world, 3))
                .await
                .unwrap();
            clock.sleep(Duration::from_secs(pause_s)).await;
            devices::online(&pool, "witness", source(&world, 2))
                .await
                .unwrap();
            // The keys of new volumes may go to either tiebreaker.
            for name in ["w", "x", "y"] {
                pool.volume_create(request(name, 4, 2, &["d0", "d1"]))
                    .await
                    .unwrap();
            }
            for second in 0.. {
                let gone = devices::witnesses_to_remove(&pool).await;
                assert!(gone.len() == 1 && second < 60, "{gone:?}");
                if gone[0].present && gone[0].volumes.is_empty() {
                    break;
                }
                clock.sleep(Duration::from_secs(1)).await;
            }
            let gone = devices::witnesses_to_remove(&pool).await;
            devices::remove(&pool, &gone[0].name).await.unwrap();
            assert!(
                !devices::witness_needed(&pool).await
                    && devices::witnesses_to_remove(&pool).await.is_empty()
            );
        });
    }
}

#[test]
fn one_device_after_the_other_fails_and_comes_back() {
    for seed in random::seeds(30..33, 1) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 4]).await;
            let volume = pool
                .volume_create(request("v", 4, 2, &["d2", "d0"]))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            if seed != 30 {
                client.load(&world, 3, PAUSE);
            }
            let clock = world.clock();
            for disk in [0, 2, 0] {
                let name = format!("d{disk}");
                devices::fail(&pool, &name).await.unwrap();
                clock.sleep(Duration::from_secs(2)).await;
                until(&world, 30, "three replicas elsewhere", || {
                    volume.record().keys.len() == 3
                })
                .await;
                let health = volume.private_region().unwrap().health().await;
                assert!(
                    health
                        .iter()
                        .all(|info| info.health == page_store::ReplicaHealth::Current),
                    "{health:?} {:#?}",
                    events.all()
                );
                devices::online(&pool, &name, source(&world, disk))
                    .await
                    .unwrap();
                until(&world, 60, "whole", || is_whole(&volume)).await;
                clock.sleep(Duration::from_secs(2)).await;
            }
            client.stop();
            clock.sleep(Duration::from_secs(1)).await;
            assert_eq!(client.errors.get(), 0);
            plexes_are_the_same(&world, &pool, &volume).await;
            client.check_all().await;
            assert!(!events.any(|event| matches!(event, PoolEvent::LastCopyFails { .. })));
        });
    }
}

/// When the device with a volume's only copy returns, the volume is reopened as after a crash. The daemon needs no restart.
#[test]
fn a_device_with_the_only_copy_comes_back_with_a_volume_that_is_opened_anew() {
    for seed in 95..97 {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 4]).await;
            let old = pool
                .volume_create(request("v", 4, 2, &["d0", "d1"]))
                .await
                .unwrap();
            let single = request("w", 2, 1, &["d0"]);
            pool.volume_create(single).await.unwrap();
            old.private_region()
                .unwrap()
                .commit(&keys(7))
                .await
                .unwrap();
            let client = Client::new(&old);
            client.fill().await;
            devices::fail(&pool, "d1").await.unwrap();
            for block in 0..50 {
                assert!(client.write(block).await);
            }
            client.flush().await;
            client.load(&world, 3, PAUSE);
            world.clock().sleep(Duration::from_millis(50)).await;
            // A flush fails on d0, which has the only valid copy.
            world.fail(0, false, false, true);
            assert!(old.flush().await.is_err());
            world.fail(0, false, false, false);
            devices::online(&pool, "d0", source(&world, 0))
                .await
                .unwrap();
            // No I/O reaches a device through the old `Volume` any more.
            let region = old.private_region().unwrap();
            assert!(region.commit(&keys(8)).await.is_err());
            assert!(!client.write(3).await);
            client.stop();
            world.clock().sleep(Duration::from_secs(1)).await;
            let volume = pool.volume("v").unwrap();
            assert!(!Arc::ptr_eq(&old, &volume));
            assert_eq!(volume.fault(), None);
            let found = volume.private_region().unwrap().load().await.unwrap();
            assert_eq!(found, keys(7));
            assert!(events.any(|event| matches!(event, PoolEvent::VolumeReopened { .. })));
            // Flushed writes must be there. An unflushed block may have its old or its new data, but must not change once it was
            // read.
            client.model.borrow_mut().power_failed();
            let client = client.again(&volume);
            client.check_all().await;
            client.check_all().await;
            devices::online(&pool, "d1", source(&world, 1))
                .await
                .unwrap();
            until(&world, 60, "whole", || is_whole(&volume)).await;
            plexes_are_the_same(&world, &pool, &volume).await;
            // Now d1 has a current copy too. So after another failed flush, the copy on d0 is only detached and attached again,
            // and the volume is not reopened.
            world.fail(0, false, false, true);
            assert!(client.write(4).await);
            client.flush().await;
            world.fail(0, false, false, false);
            devices::online(&pool, "d0", source(&world, 0))
                .await
                .unwrap();
            assert!(Arc::ptr_eq(&volume, &pool.volume("v").unwrap()));
            until(&world, 60, "whole", || is_whole(&volume)).await;
            for block in 0..100 {
                assert!(client.write(block).await);
            }
            volume.flush().await.unwrap();
            plexes_are_the_same(&world, &pool, &volume).await;
            client.check_all().await;
            // A restart finds the same data.
            drop(pool);
            let (pool, _) = open(&world, &[0, 1, 2, 3]).await;
            let volume = pool.volume("v").unwrap();
            assert_eq!(volume.fault(), None);
            client.again(&volume).check_all().await;
        });
    }
}

/// The device has the only valid copy of half of the volume. After it returns, both halves must be intact.
#[test]
fn a_device_with_a_part_of_the_only_copy_comes_back_in_the_middle_of_a_resync() {
    for seed in 100..102 {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, _) = pool(&world, &[64; 4]).await;
            let old = pool
                .volume_create(request("v", 16, 2, &["d0", "d1"]))
                .await
                .unwrap();
            let client = Client::new(&old);
            client.fill().await;
            client.flush().await;
            devices::fail(&pool, "d1").await.unwrap();
            // After these writes, only d0 has the current data of the first half.
            for block in (0..client.limit.get() / 2).step_by(8) {
                assert!(client.write(block).await);
            }
            client.flush().await;
            devices::online(&pool, "d1", source(&world, 1))
                .await
                .unwrap();
            client.load(&world, 3, PAUSE);
            let paused = loop {
                if let Ok(info) = jobs::control(&pool, "v", JobControl::Pause).await {
                    break info;
                }
                world.clock().sleep(Duration::from_micros(500)).await;
            };
            assert_eq!(paused.to, ["d1"]);
            assert!(!is_whole(&old), "there is something left to copy");
            world.fail(0, false, false, true);
            // Either this flush or one of the client's gets the error, and fails the device.
            drop(old.flush().await);
            while devices::get(&pool, "d0").await.unwrap().online {
                world.clock().sleep(PAUSE).await;
            }
            world.fail(0, false, false, false);
            client.stop();
            world.clock().sleep(Duration::from_secs(1)).await;
            devices::online(&pool, "d0", source(&world, 0))
                .await
                .unwrap();
            client.model.borrow_mut().power_failed();
            let volume = pool.volume("v").unwrap();
            assert!(!Arc::ptr_eq(&old, &volume));
            let client = client.again(&volume);
            jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
            until(&world, 120, "whole", || is_whole(&volume)).await;
            client.check_all().await;
            plexes_are_the_same(&world, &pool, &volume).await;
            client.check_all().await;
        });
    }
}

#[test]
fn a_device_that_comes_back_may_be_what_the_configuration_lacks() {
    let world = SimWorld::seeded(91);
    world.run(async {
        let (pool, _events) = pool(&world, &[64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 4, 1, &["d2"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        devices::fail(&pool, "d0").await.unwrap();
        // d1 hangs, so the configuration has no quorum. Failing d1 still takes it out of use, and does not wait for ever.
        world.hang(1);
        let hung = pool.volume_rename("v", "x").await;
        assert!(hung.is_err());
        let error = devices::fail(&pool, "d1").await.unwrap_err().to_string();
        assert!(error.contains("could not be recorded"), "{error}");
        assert!(!devices::get(&pool, "d1").await.unwrap().online);
        let offered = devices::online(&pool, "d1", source(&world, 1)).await;
        let error = offered.unwrap_err().to_string();
        assert!(error.contains("no answer"), "{error}");
        world.resume(1);
        devices::online(&pool, "d0", source(&world, 0))
            .await
            .unwrap();
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        for name in ["d0", "d1"] {
            let info = devices::get(&pool, name).await.unwrap();
            assert!(info.online && info.failed.is_none(), "{info:?}");
        }
        pool.volume_rename("v", "w").await.unwrap();
        client.check_all().await;
    });
}

/// The space of a removed copy is freed in the background. Removing its device right afterwards must still succeed at once.
#[test]
fn a_device_is_removed_right_after_the_mirror_on_it() {
    let world = SimWorld::seeded(92);
    world.run(async {
        let (pool, _events) = pool(&world, &[64, 64, 64, 64, 64]).await;
        let request = CreateVolume {
            keys_on: names(&["d0", "d1", "d2"]),
            ..request("v", 4, 2, &["d0", "d4"])
        };
        let volume = pool.volume_create(request).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        jobs::remove_mirror(&pool, "v", WhichPlex::On("d4".into()))
            .await
            .unwrap();
        devices::remove(&pool, "d4").await.unwrap();
        client.check_all().await;
    });
}

/// A request to fail a device that the configuration's quorum needs is refused, and changes nothing.
#[test]
fn a_device_that_the_quorum_needs_is_not_failed() {
    let world = SimWorld::seeded(93);
    world.run(async {
        let (pool, events) = pool(&world, &[64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 4, 2, &["d1", "d2"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        devices::fail(&pool, "d0").await.unwrap();
        let before = devices::get(&pool, "d1").await.unwrap();
        let error = devices::fail(&pool, "d1").await.unwrap_err().to_string();
        assert!(error.contains("1 of the 2 copies"), "{error}");
        assert_eq!(devices::get(&pool, "d1").await.unwrap(), before);
        assert!(!events.any(is_detached), "nothing was changed");
        client.check_all().await;
        assert!(client.write(3).await);
        pool.volume_rename("v", "w").await.unwrap();
    });
}

/// Failing a device takes two commits: one records the failure, and one detaches its copies. If the configuration has no quorum
/// for them, the operator gets an error after a while. The keeper finishes the detach when there is a quorum again.
#[test]
fn a_detach_that_cannot_be_recorded_is_told_and_finished_later() {
    let world = SimWorld::seeded(94);
    world.run(async {
        let (pool, events) = pool(&world, &[64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 4, 2, &["d1", "d2"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        // Without a quorum, the keeper cannot commit the detach of the plex on d1. It keeps the volume's plexes locked until it
        // can.
        world.die(0);
        world.die(1);
        assert!(!client.write(3).await, "refused, not silent");
        until(&world, 60, "the loss of the quorum", || {
            events.any(|event| matches!(event, PoolEvent::QuorumLost { .. }))
        })
        .await;
        let began = world.time();
        assert!(devices::fail(&pool, "d1").await.is_err());
        assert!(
            devices::online(&pool, "d1", source(&world, 1))
                .await
                .is_err()
        );
        assert!(world.time() - began < Duration::from_secs(120));
        // d0 was never recorded as failed, so it needs no command to be used again.
        world.revive(0);
        event(&world, &events, "detach", is_detached).await;
        assert!(client.write(3).await);
        world.revive(1);
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        until(&world, 60, "whole", || is_whole(&volume)).await;
        client.check_all().await;
    });
}
