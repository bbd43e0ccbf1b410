//! Where new replicas of keys go.

use super::*;
use page_store::ReplicaHealth;
use volume_manager::pool::jobs::Migrate;
use volume_manager::pool::{devices, jobs};

/// A replica of the keys is lost, and one of the two devices that could take the new replica has died unnoticed. The new replica
/// must go to the other one.
#[test]
fn keys_go_to_a_device_that_works_when_another_one_turns_out_not_to() {
    for unused in 0..2 {
        let world = SimWorld::seeded(240);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 5]).await;
            let volume = pool
                .volume_create(request("v", 4, 1, &["d0"]))
                .await
                .unwrap();
            let region = volume.private_region().unwrap();
            let on = |region: Vec<page_store::ReplicaInfo>| -> Vec<usize> {
                let names = region.into_iter().map(|info| info.device_name);
                names.map(|name| name[1..].parse().unwrap()).collect()
            };
            let before = on(region.health_now().await.unwrap());
            let without: Vec<usize> = (0..5).filter(|disk| !before.contains(disk)).collect();
            let lost = before.iter().copied().find(|disk| *disk != 0).unwrap();
            world.die(without[unused]);
            world.die(lost);
            region.commit(&keys(1)).await.unwrap();
            event(&world, &events, "new replica", |event| {
                matches!(event, PoolEvent::KeysReplicaRebuilt { .. })
            })
            .await;
            let after = on(region.health_now().await.unwrap());
            assert!(after.contains(&without[1 - unused]), "{after:?}");
        });
    }
}

/// A volume that moves keeps as many copies of its keys as it had, at every moment.
#[test]
fn a_migration_leaves_no_fewer_copies_of_the_keys() {
    for named in [&[][..], &["d0", "d1", "d2"]] {
        let world = SimWorld::seeded(243);
        world.run(async {
            let (pool, _) = pool(&world, &[64; 4]).await;
            devices::remove(&pool, "d3").await.unwrap();
            let request = CreateVolume {
                keys_on: names(named),
                ..request("v", 4, 1, &["d0"])
            };
            let volume = pool.volume_create(request).await.unwrap();
            let region = volume.private_region().unwrap();
            region.commit(&keys(1)).await.unwrap();
            let to = Migrate {
                to: names(&["d1"]),
                ..Migrate::default()
            };
            jobs::migrate(&pool, "v", to).await.unwrap();
            while volume.record().job.is_some() {
                let health = region.health_now().await.unwrap();
                assert!(health.len() >= 3, "{health:?}");
                world.clock().sleep(Duration::from_millis(1)).await;
            }
            let health = region.health_now().await.unwrap();
            let whole = |info: &page_store::ReplicaInfo| {
                info.device.is_some() && info.health == ReplicaHealth::Current
            };
            assert!(health.len() == 3 && health.iter().all(whole), "{health:?}");
            assert_eq!(region.load().await.unwrap(), keys(1));
        });
    }
}

/// The only copy of the keys is on a device that is out of use when it is evacuated. The job continues when the device is back,
/// without any command from an initiator.
#[test]
fn a_change_of_the_keys_that_was_cut_off_goes_on() {
    let world = SimWorld::seeded(244);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 4]).await;
        let request = CreateVolume {
            keys_on: names(&["d3"]),
            ..request("v", 4, 1, &["d0"])
        };
        let volume = pool.volume_create(request).await.unwrap();
        let region = volume.private_region().unwrap();
        let before = region.load().await.unwrap();
        devices::fail_forced(&pool, "d3").await.unwrap();
        jobs::evacuate(&pool, "d3", None).await.unwrap();
        until(&world, 60, "a change that was cut off", || {
            region.is_unsettled() == Some(true)
        })
        .await;
        world.clock().sleep(Duration::from_secs(30)).await;
        assert!(volume.record().job.is_some());
        devices::online(&pool, "d3", source(&world, 3))
            .await
            .unwrap();
        until(&world, 60, "the end of the job", || {
            volume.record().job.is_none()
        })
        .await;
        assert_eq!(region.load().await.unwrap(), before);
        let on_d3 = region.health_now().await.unwrap();
        assert!(on_d3.iter().all(|info| info.device_name != "d3"));
    });
}

/// A job may leave four replicas where three are wanted. If one of the four is lost, it must be removed, so that the keys survive
/// the loss of another.
#[test]
fn a_lost_replica_more_than_there_should_be_leaves() {
    let world = SimWorld::seeded(242);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 5]).await;
        let volume = pool
            .volume_create(request("v", 4, 1, &["d0"]))
            .await
            .unwrap();
        let region = volume.private_region().unwrap();
        {
            let changing = pool.change_keys(&volume).await;
            let record = volume.record();
            let taken = record.keys.iter().map(|keys| keys.extent.device).collect();
            let (new, reserved) = pool.lock().await.place_keys(&taken).unwrap();
            let changed = changing.commit(|record| {
                record.keys.push(new);
                Ok(())
            });
            changed.await.unwrap();
            reserved.committed();
            let record = volume.record();
            changing.add_member(&record, new.uuid).await.unwrap();
        }
        let health = region.health_now().await.unwrap();
        assert_eq!(health.len(), 4);
        let other = health.iter().find(|info| info.device_name != "d0").unwrap();
        let lost: usize = other.device_name[1..].parse().unwrap();
        world.die(lost);
        region.commit(&keys(1)).await.unwrap();
        world.clock().sleep(Duration::from_secs(60)).await;
        let health = region.health_now().await.unwrap();
        let whole = health
            .iter()
            .all(|info| info.health == ReplicaHealth::Current);
        assert!(whole && health.len() == 3, "{health:?}");
        let record = volume.record();
        assert_eq!(record.keys.len(), 3, "{:?}", record.keys);
    });
}

/// The sorted names of the devices that have a replica of the keys. Asserts that all replicas are current.
async fn current_on(volume: &Volume<SimDevice>) -> Vec<String> {
    let region = volume.private_region().unwrap();
    let health = region.health_now().await.unwrap();
    let current = |info: &page_store::ReplicaInfo| {
        info.device.is_some() && info.health == ReplicaHealth::Current
    };
    assert!(health.iter().all(current), "{health:?}");
    let mut names: Vec<String> = health.into_iter().map(|info| info.device_name).collect();
    names.sort();
    names
}

async fn until_current_on(world: &SimWorld, volume: &Volume<SimDevice>, devices: &[&str]) {
    let region = volume.private_region().unwrap();
    for _ in 0..1200 {
        let health = region.health_now().await.unwrap();
        if health
            .iter()
            .all(|info| info.health == ReplicaHealth::Current)
            && current_on(volume).await == devices
        {
            return;
        }
        world.clock().sleep(Duration::from_millis(50)).await;
    }
    panic!("{:?}", region.health_now().await);
}

/// If a migration names devices for the keys, each of them gets a replica. The number of replicas is also stored as the wanted
/// number for later repairs.
#[test]
fn a_migration_makes_a_copy_of_the_keys_on_each_device_it_names() {
    for (created_on, keys_to, expected) in [
        (&[][..], &["d3", "d4"][..], &["d1", "d3", "d4"][..]),
        (&["d0"], &["d2", "d3", "d4"], &["d2", "d3", "d4"]),
        (&["d0"], &["d4"], &["d4"]),
        (&["d0", "d1", "d2"], &["d4"], &["d4"]),
        // If no device is named for the keys, they get as many replicas as those of a new volume, with at least one on a device
        // of the data.
        (&["d0"], &[], &["d1", "d3", "d4"]),
    ] {
        let world = SimWorld::seeded(245);
        world.run(async {
            let (pool, _) = pool(&world, &[64; 5]).await;
            let made = CreateVolume {
                keys_on: names(created_on),
                ..request("v", 4, 1, &["d0"])
            };
            let volume = pool.volume_create(made).await.unwrap();
            let region = volume.private_region().unwrap();
            region.commit(&keys(1)).await.unwrap();
            let to = Migrate {
                to: names(&["d3", "d4"]),
                keys_to: names(keys_to),
                ..Migrate::default()
            };
            jobs::migrate(&pool, "v", to).await.unwrap();
            until(&world, 60, "the end of the job", || {
                volume.record().job.is_none()
            })
            .await;
            assert_eq!(current_on(&volume).await, expected);
            let record = volume.record();
            assert_eq!(usize::from(record.keys_wanted), expected.len());
            assert_eq!(record.keys_placement.len(), keys_to.len());
            assert_eq!(region.load().await.unwrap(), keys(1));
        });
    }
}

/// If a named device cannot have the keys, another device stands in. The replica moves back when the named device works again.
#[test]
fn named_devices_of_the_keys_are_preferred_and_not_needed() {
    let world = SimWorld::seeded(246);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 5]).await;
        let made = CreateVolume {
            keys_on: names(&["d1", "d2", "d3"]),
            ..request("v", 4, 1, &["d0"])
        };
        let volume = pool.volume_create(made).await.unwrap();
        let region = volume.private_region().unwrap();
        region.commit(&keys(1)).await.unwrap();
        devices::fail(&pool, "d3").await.unwrap();
        until_current_on(&world, &volume, &["d0", "d1", "d2"]).await;
        devices::online(&pool, "d3", source(&world, 3))
            .await
            .unwrap();
        until_current_on(&world, &volume, &["d1", "d2", "d3"]).await;
        jobs::evacuate(&pool, "d1", None).await.unwrap();
        until(&world, 60, "the end of the job", || {
            volume.record().job.is_none()
        })
        .await;
        assert_eq!(current_on(&volume).await, ["d2", "d3", "d4"]);
        assert_eq!(region.load().await.unwrap(), keys(1));
    });
}

/// With two replicas the majority needs both, so the pool adds a third.
#[test]
fn two_named_devices_get_a_third_for_the_keys() {
    let world = SimWorld::seeded(247);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 4]).await;
        let made = CreateVolume {
            keys_on: names(&["d2", "d3"]),
            ..request("v", 4, 1, &["d0"])
        };
        let volume = pool.volume_create(made).await.unwrap();
        assert_eq!(current_on(&volume).await, ["d0", "d2", "d3"]);
    });
}

/// With two replicas the majority needs both. So if one is lost and no other device can take a replica, the keys continue with a
/// single one.
#[test]
fn an_evacuated_device_does_not_leave_keys_that_a_second_loss_ends() {
    let world = SimWorld::seeded(901);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let region = volume.private_region().unwrap();
        region.commit(&keys(1)).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        jobs::evacuate(&pool, "d2", None).await.unwrap();
        until(&world, 600, "evacuated", || volume.record().job.is_none()).await;
        assert!(
            devices::witness_needed(&pool).await,
            "as the third for the keys"
        );
        world.die(1);
        assert!(client.write(0).await);
        until(&world, 600, "alone", || volume.record().keys.len() == 1).await;
        region.commit(&keys(2)).await.unwrap();
        drop((pool, volume));
        let (pool, _) = open(&world, &[0, 2]).await;
        let volume = pool.volume("v").unwrap();
        let found = volume.private_region().unwrap().load().await;
        assert_eq!(found.unwrap(), keys(2));
    });
}

#[test]
fn keys_do_not_need_a_witness_beside_the_only_disk_that_is_not_evacuated() {
    let world = SimWorld::seeded(902);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 2]).await;
        world.add(volume_manager::pool::WITNESS_BYTES, 512);
        devices::witness_add(&pool, source(&world, 2))
            .await
            .unwrap();
        let volume = pool
            .volume_create(request("v", 4, 1, &["d0"]))
            .await
            .unwrap();
        volume
            .private_region()
            .unwrap()
            .commit(&keys(1))
            .await
            .unwrap();
        jobs::evacuate(&pool, "d1", None).await.unwrap();
        until(&world, 600, "alone", || volume.record().keys.len() == 1).await;
        assert!(
            devices::witnesses_to_remove(&pool).await.is_empty(),
            "the configuration needs it"
        );
        pool.close().await.unwrap();
        pool.export().await.unwrap();
        drop((pool, volume));
        let (pool, _) = open(&world, &[0, 1]).await;
        let volume = pool.volume("v").unwrap();
        let found = volume.private_region().unwrap().load().await;
        assert_eq!(found.unwrap(), keys(1));
    });
}

#[test]
fn a_migration_ends_although_one_of_three_copies_of_the_keys_is_on_a_failed_device() {
    for (failed, to) in [("d1", "d2"), ("d2", "d1")] {
        let world = SimWorld::seeded(244);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 3]).await;
            let volume = pool
                .volume_create(request("v", 4, 1, &["d0"]))
                .await
                .unwrap();
            let region = volume.private_region().unwrap();
            region.commit(&keys(1)).await.unwrap();
            devices::fail(&pool, failed).await.unwrap();
            let request = Migrate {
                to: names(&[to]),
                ..Migrate::default()
            };
            jobs::migrate(&pool, "v", request).await.unwrap();
            let is_done = |event: &PoolEvent| matches!(event, PoolEvent::JobDone { .. });
            event(&world, &events, "done", is_done).await;
            assert_eq!(region.load().await.unwrap(), keys(1));
            region.commit(&keys(2)).await.unwrap();
        });
    }
}

#[test]
fn keys_that_go_from_three_copies_to_one_never_depend_on_a_device_that_they_leave() {
    // The one copy that remains is either one of the original three (on d0), or a new one (on d3).
    for last in ["d0", "d3"] {
        let world = SimWorld::seeded(241);
        world.run(async {
            let (pool, _) = pool(&world, &[32; 4]).await;
            let create = CreateVolume {
                keys_on: names(&["d0", "d1", "d2"]),
                ..request("v", 1, 1, &["d0"])
            };
            let volume = pool.volume_create(create).await.unwrap();
            volume
                .private_region()
                .unwrap()
                .commit(&keys(1))
                .await
                .unwrap();
            let request = Migrate {
                to: names(&["d3"]),
                keys_to: names(&[last]),
                ..Migrate::default()
            };
            jobs::migrate(&pool, "v", request).await.unwrap();
            world.record();
            until(&world, 30, "the job is done", || {
                volume.record().job.is_none()
            })
            .await;
            assert_eq!(volume.record().keys.len(), 1);
        });
        let mut halfway = 0;
        world.crashes(0, 1, |crash| {
            if !crash.is_in_sample(5) {
                return;
            }
            let after = world.with_images(crash.images.clone());
            halfway += after.run(end_job_with_temporary_copy(&after, halfway % 3 == 0));
            for disks in [[0, 1, 3], [0, 2, 3]] {
                let world = world.with_images(crash.images.clone());
                world.run(async {
                    let volume = open(&world, &disks).await.0.volume("v").unwrap();
                    assert_eq!(
                        volume.private_region().unwrap().load().await.unwrap(),
                        keys(1)
                    );
                });
            }
        });
        assert!(halfway > 3);
    }
}

/// Cancels or finishes the job of `v`, if a crash has left it with a temporary copy of the keys. Returns 1 if so.
async fn end_job_with_temporary_copy(world: &SimWorld, cancels: bool) -> u32 {
    let (pool, _) = open(world, &[0, 1, 2, 3]).await;
    let volume = pool.volume("v").unwrap();
    let job = volume.record().job.clone();
    if !job.is_some_and(|job| job.keys_fresh.iter().any(|it| job.keys_retire.contains(it))) {
        return 0;
    }
    if cancels {
        jobs::control(&pool, "v", volume_manager::pool::jobs::JobControl::Cancel)
            .await
            .unwrap();
    }
    keep(&pool);
    until(world, 30, "the job has ended", || {
        volume.record().job.is_none()
    })
    .await;
    let health = volume.private_region().unwrap().health_now().await.unwrap();
    let members = BTreeSet::from_iter(health.iter().map(|it| it.uuid));
    assert_eq!(
        members,
        BTreeSet::from_iter(volume.record().keys.iter().map(|it| it.uuid))
    );
    assert_eq!(members.len(), if cancels { 3 } else { 1 });
    1
}

#[test]
fn keys_do_not_depend_on_the_tiebreaker_while_one_of_two_disks_is_evacuated() {
    let world = SimWorld::seeded(243);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 2]).await;
        world.add(volume_manager::pool::WITNESS_BYTES, 512);
        devices::witness_add(&pool, source(&world, 2))
            .await
            .unwrap();
        let volume = pool
            .volume_create(request("v", 1, 1, &["d0"]))
            .await
            .unwrap();
        assert_eq!(volume.record().keys.len(), 3);
        world.record();
        jobs::evacuate(&pool, "d1", None).await.unwrap();
        until(&world, 120, "one copy is left", || {
            volume.record().keys.len() == 1
        })
        .await;
    });
    world.crashes(0, 1, |crash| {
        if !crash.is_in_sample(5) {
            return;
        }
        let world = world.with_images(crash.images);
        world.run(async {
            assert_eq!(
                open(&world, &[0, 1]).await.0.volume("v").unwrap().fault(),
                None
            );
        });
    });
}

#[test]
fn a_job_that_removes_copies_of_the_keys_ends_although_one_of_their_devices_has_died_unnoticed() {
    // A slow job gives the keeper the time to replace the dead copy.
    for (dead, rate) in [(1, None), (2, None), (1, Some(32 << 10))] {
        let world = SimWorld::seeded(242);
        world.run(async {
            let (pool, _) = pool(&world, &[32; 4]).await;
            let create = CreateVolume {
                keys_on: names(&["d0", "d1", "d2"]),
                ..request("v", 1, 1, &["d0"])
            };
            let volume = pool.volume_create(create).await.unwrap();
            Client::new(&volume).fill().await;
            let region = volume.private_region().unwrap();
            region.commit(&keys(1)).await.unwrap();
            let request = Migrate {
                to: names(&["d3"]),
                keys_to: names(&["d0"]),
                rate,
                ..Migrate::default()
            };
            jobs::migrate(&pool, "v", request).await.unwrap();
            world.die(dead);
            if rate.is_some() {
                region.commit(&keys(1)).await.unwrap();
            }
            until(&world, 120, "the job is done", || {
                volume.record().job.is_none()
            })
            .await;
            region.commit(&keys(2)).await.unwrap();
            assert_eq!(volume.record().keys.len(), 1);
        });
    }
}

#[test]
fn a_tiebreaker_that_came_during_an_evacuation_gets_the_keys_before_the_third_copy_goes() {
    let world = SimWorld::seeded(244);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 3]).await;
        let volume = pool
            .volume_create(request("v", 1, 1, &["d2"]))
            .await
            .unwrap();
        Client::new(&volume).fill().await;
        jobs::evacuate(&pool, "d2", Some(32 << 10)).await.unwrap();
        let held = pool.change_keys(&volume).await;
        world.add(volume_manager::pool::WITNESS_BYTES, 512);
        devices::witness_add(&pool, source(&world, 3))
            .await
            .unwrap();
        let record = volume.record();
        let job = record.job.as_ref().unwrap();
        testing::move_keys(&held, &job.keys_fresh, &job.keys_retire)
            .await
            .unwrap();
        assert_eq!(current_on(&volume).await, ["d0", "d1", "witness"]);
        drop(held);
        until(&world, 120, "the job is done", || {
            volume.record().job.is_none()
        })
        .await;
        assert_eq!(volume.record().keys.len(), 3);
    });
}

#[test]
fn a_migration_that_leaves_the_last_copy_of_the_keys_on_a_full_device_is_refused() {
    let world = SimWorld::seeded(245);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 3]).await;
        pool.volume_create(request("v", 1, 1, &["d1"]))
            .await
            .unwrap();
        let full = devices::get(&pool, "d0").await.unwrap().uuid;
        let taken = pool.lock().await.take_room_for_keys(full).unwrap();
        let to = || Migrate {
            to: names(&["d2"]),
            keys_to: names(&["d0"]),
            ..Migrate::default()
        };
        let error = jobs::migrate(&pool, "v", to()).await.err().unwrap();
        assert!(
            error.to_string().contains("temporary second copy"),
            "{error}"
        );
        taken.freed();
        jobs::migrate(&pool, "v", to()).await.unwrap();
    });
}
