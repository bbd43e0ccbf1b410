//! Devices that fail, or that an operator fails, although something needs them.

use super::*;
use block::simulation::{Effect, Fault, Operations};
use page_store::StoreError;
use private_region::PrivateRegionError;
use volume_manager::pool::devices::Loss;
use volume_manager::pool::jobs::{JobControl, WhichPlex};
use volume_manager::pool::{devices, jobs};

async fn losses(pool: &TestPool, device: &str) -> Vec<Loss> {
    match devices::fail(pool, device).await {
        Ok(()) => Vec::new(),
        Err(PoolError::Job(JobError::WouldLose { losses, .. })) => losses,
        Err(error) => panic!("{error}"),
    }
}

fn keys_of(volume: &str, have: usize, need: usize) -> Loss {
    Loss::Keys {
        volume: volume.into(),
        have,
        need,
    }
}

/// The device to be failed has no data of the volumes, and the configuration keeps its majority without it. But the keys of two
/// volumes would lose their majority, so failing it needs force.
#[test]
fn a_device_with_the_majority_of_keys_is_failed_only_when_that_is_meant() {
    let world = SimWorld::seeded(250);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 5]).await;
        let create = async |name: &str, on: &[&str]| {
            let request = CreateVolume {
                keys_on: names(on),
                ..request(name, 4, 2, &["d0", "d1"])
            };
            pool.volume_create(request).await.unwrap()
        };
        let one = create("one", &["d4"]).await;
        let two = create("two", &["d4"]).await;
        create("three", &["d2", "d3", "d4"]).await;
        let client = Client::new(&one);
        client.fill().await;
        one.private_region()
            .unwrap()
            .commit(&keys(1))
            .await
            .unwrap();
        let before = devices::get(&pool, "d4").await.unwrap();
        let lost = [keys_of("one", 0, 1), keys_of("two", 0, 1)];
        assert_eq!(losses(&pool, "d4").await, lost);
        let error = devices::fail(&pool, "d4").await.unwrap_err().to_string();
        assert!(
            error.contains("the keys of volume one have 0 of the 1 copies")
                && error.contains("volume two"),
            "{error}"
        );
        assert_eq!(
            devices::get(&pool, "d4").await.unwrap(),
            before,
            "as it was"
        );
        assert!(!events.any(|event| matches!(event, PoolEvent::DeviceFailed { .. })));

        assert_eq!(devices::fail_forced(&pool, "d4").await.unwrap(), lost);
        let info = devices::get(&pool, "d4").await.unwrap();
        let failed = info.failed.unwrap();
        assert!(
            !info.online && failed.contains("although the keys of volume one"),
            "{failed}"
        );
        // The data is still served. A change of the keys is refused, and never acknowledged.
        client.check_all().await;
        assert!(client.write(3).await);
        for volume in [&one, &two] {
            let changed = volume.private_region().unwrap().commit(&keys(2)).await;
            assert!(
                matches!(
                    changed,
                    Err(PrivateRegionError::Store(
                        StoreError::NotCommitted { .. } | StoreError::Unsettled { .. }
                    ))
                ),
                "{changed:?}"
            );
        }
        devices::online(&pool, "d4", source(&world, 4))
            .await
            .unwrap();
        let clock = world.clock();
        clock.sleep(Duration::from_secs(30)).await;
        let found = one.private_region().unwrap().recover().await.unwrap();
        assert_eq!(found, keys(1));
        client.check_all().await;
    });
}

/// Two devices have two of the three replicas of the keys. Failing the second is refused while the first is failed.
#[test]
fn the_second_of_two_devices_with_keys_is_refused_while_the_first_is_away() {
    let world = SimWorld::seeded(251);
    world.run(async {
        let (pool, _events) = pool(&world, &[64; 5]).await;
        let request = CreateVolume {
            keys_on: names(&["d2", "d3", "d4"]),
            ..request("v", 4, 1, &["d0"])
        };
        let volume = pool.volume_create(request).await.unwrap();
        devices::fail(&pool, "d3").await.unwrap();
        assert_eq!(losses(&pool, "d4").await, [keys_of("v", 1, 2)]);
        devices::online(&pool, "d3", source(&world, 3))
            .await
            .unwrap();
        let current = async || {
            let health = volume.private_region().unwrap().health().await;
            let current = page_store::ReplicaHealth::Current;
            health.iter().all(|info| info.health == current)
        };
        // The replica is either still current, because nothing was committed meanwhile, or it gets repaired.
        for _ in 0..60 {
            if current().await {
                break;
            }
            world.clock().sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(losses(&pool, "d4").await, []);
    });
}

/// The device has the only copy of a volume, and the configuration needs it for its majority. Failing it is refused with a list
/// of the losses. A forced attempt succeeds.
#[test]
fn the_last_copy_and_the_quorum_of_the_configuration_go_when_that_is_meant() {
    let world = SimWorld::seeded(252);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 3]).await;
        let only = pool
            .volume_create(request("only", 4, 1, &["d1"]))
            .await
            .unwrap();
        let both = pool
            .volume_create(request("both", 4, 2, &["d1", "d2"]))
            .await
            .unwrap();
        let (alone, mirrored) = (Client::new(&only), Client::new(&both));
        alone.fill().await;
        mirrored.fill().await;
        alone.flush().await;
        mirrored.flush().await;
        devices::fail(&pool, "d0").await.unwrap();
        let lost = losses(&pool, "d1").await;
        let told: Vec<String> = lost.iter().map(Loss::to_string).collect();
        assert_eq!(
            told,
            [
                "volume only loses the only valid copy of 4 MiB at 0 B",
                "the keys of volume only have 1 of the 2 copies that they need",
                "the keys of volume both have 1 of the 2 copies that they need",
                "the configuration has 1 of the 2 copies that it needs",
            ]
        );
        assert_eq!(devices::fail_forced(&pool, "d1").await.unwrap(), lost);
        assert!(events.any(
            |event| matches!(event, PoolEvent::DeviceFailed { device, .. } if device == "d1")
        ));
        // The mirror keeps working, because its plex on d1 was detached while the configuration still had a quorum.
        assert!(!both.record().plexes[0].is_attached());
        assert!(mirrored.write(3).await);
        assert!(!alone.write(3).await);
        let renamed = pool.volume_rename("both", "x").await;
        assert!(renamed.is_err(), "the configuration has no quorum");
        // The failure is still known after a restart.
        drop(pool);
        let (pool, _events) = open(&world, &[0, 1, 2]).await;
        keep(&pool);
        assert!(pool.volume("only").unwrap().fault().is_some());
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        devices::online(&pool, "d0", source(&world, 0))
            .await
            .unwrap();
        let again = alone.again(&pool.volume("only").unwrap());
        again.check_all().await;
        assert!(again.write(4).await);
        let both = pool.volume("both").unwrap();
        until(&world, 60, "whole", || is_whole(&both)).await;
        mirrored.again(&both).check_all().await;
    });
}

/// The device of an idle copy dies unnoticed. Removing the other copy must then be refused.
#[test]
fn the_last_copy_that_answers_is_not_given_up() {
    for hangs in [false, true] {
        let world = SimWorld::seeded(253);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 5]).await;
            let on = CreateVolume {
                keys_on: names(&["d2", "d3", "d4"]),
                ..request("v", 4, 2, &["d0", "d1"])
            };
            let volume = pool.volume_create(on).await.unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            client.flush().await;
            let clock = world.clock();
            clock.sleep(Duration::from_secs(10)).await;
            // Only writes fail. The periodic check of the configuration would notice failing reads.
            let broken = if hangs {
                Effect::Hang(None)
            } else {
                Effect::Error
            };
            world.inject(1, Fault::new(broken).on(Operations::CHANGES));
            let removed = jobs::remove_mirror(&pool, "v", WhichPlex::On("d0".into()));
            let refused = removed.await.unwrap_err();
            assert!(refused.to_string().contains("does not answer"), "{refused}");
            event(&world, &events, "detach", |event| {
                matches!(event, PoolEvent::PlexDetached { plex: 1, .. })
            })
            .await;
            client.check_all().await;
            // The broken copy can be removed.
            jobs::remove_mirror(&pool, "v", WhichPlex::Any)
                .await
                .unwrap();
            client.check_all().await;
            assert_eq!(client.errors.get(), 0);
        });
    }
}

/// The old copy has stopped answering unnoticed. Cancelling the job must then be refused, because that would drop the new copy.
#[test]
fn a_job_is_not_cancelled_when_only_its_copy_answers() {
    let world = SimWorld::seeded(254);
    world.run(async {
        let (pool, _events) = pool(&world, &[64; 5]).await;
        let on = CreateVolume {
            keys_on: names(&["d2", "d3", "d4"]),
            ..request("v", 4, 1, &["d0"])
        };
        let volume = pool.volume_create(on).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        client.flush().await;
        // Limit the rate, so that the test can pause the job when it has copied some regions, but has not ended.
        jobs::add_mirror(&pool, "v", &names(&["d1"]), Some(2 * MIB))
            .await
            .unwrap();
        let fresh = volume.record().plexes[1].uuid;
        until(&world, 60, "some is copied", || {
            volume.mirror().stale_count(fresh) < 4
        })
        .await;
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        world.inject(0, Fault::new(Effect::Error).on(Operations::CHANGES));
        let cancelled = jobs::control(&pool, "v", JobControl::Cancel).await;
        let refused = cancelled.unwrap_err().to_string();
        assert!(refused.contains("does not answer"), "{refused}");
        assert_eq!(volume.record().plexes.len(), 2);
    });
}

#[test]
fn a_new_device_with_slow_flushes_is_waited_for() {
    let world = SimWorld::seeded(906);
    world.run(async {
        let (pool, _) = pool(&world, &[64]).await;
        world.add(64 * MIB, 512);
        let slow = Fault::new(Effect::Hang(Some(Duration::from_millis(2500))));
        world.inject(1, slow.on(Operations::FLUSHES));
        devices::add(&pool, "d1", source(&world, 1)).await.unwrap();
        let mirror = request("v", 4, 2, &["d0", "d1"]);
        pool.volume_create(mirror).await.unwrap();
    });
}

#[test]
fn a_new_device_that_hangs_holds_up_nobody_else() {
    let world = SimWorld::seeded(905);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        world.add(64 * MIB, 512);
        // The disk accepts the writes of its label, and then hangs.
        let hang = Fault::new(Effect::Hang(None)).on(Operations::CHANGES);
        world.inject(3, hang.after(2));
        let adding = devices::add(&pool, "d3", source(&world, 3)).await;
        assert!(adding.is_err());
        assert!(pool.try_lock().is_some());
        world.die(1);
        assert!(client.write(3).await);
        assert!(!volume.record().plexes[1].is_attached());
    });
}
