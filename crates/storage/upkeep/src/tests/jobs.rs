//! Jobs from their beginning to their end, with clients and PERSISTENT RESERVE OUT beside them.

use super::*;
use volume_manager::pool::LayoutRequest;
use volume_manager::pool::jobs::{JobControl, JobName, JobState, Migrate, WhichPlex};
use volume_manager::pool::{devices, jobs};

const PAUSE: Duration = Duration::from_millis(3);

fn is_done(event: &PoolEvent) -> bool {
    matches!(event, PoolEvent::JobDone { .. })
}

/// Whether a device has no volume, and all its space is free.
async fn is_empty(pool: &TestPool, device: &str) -> bool {
    let info = devices::get(pool, device).await.unwrap();
    info.volumes.is_empty() && info.free_bytes == info.capacity_bytes
}

#[test]
fn mirrors_are_added_and_removed_under_load() {
    let world = SimWorld::seeded(100);
    world.run(async {
        let (pool, events) = pool(&world, &[64, 64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 8, 1, &["d0"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        client.load(&world, 4, PAUSE);
        let info = jobs::add_mirror(&pool, "v", &names(&["d1"]), None)
            .await
            .unwrap();
        assert_eq!((info.kind, info.total_bytes), (JobName::AddMirror, 8 * MIB));
        assert_eq!((info.from, info.to), (names(&["d0"]), names(&["d1"])));
        let busy = jobs::add_mirror(&pool, "v", &[], None).await.unwrap_err();
        assert!(busy.to_string().contains("has a job already"), "{busy}");
        event(&world, &events, "done", is_done).await;
        assert!(jobs::list(&pool).await.is_empty());
        assert_eq!(volume.record().plexes.len(), 2);
        jobs::remove_mirror(&pool, "v", WhichPlex::On("d0".into()))
            .await
            .unwrap();
        world.clock().sleep(Duration::from_secs(2)).await;
        client.stop();
        world.clock().sleep(Duration::from_secs(1)).await;
        assert_eq!(volume.record().plexes.len(), 1);
        client.check_all().await;
        assert_eq!(client.errors.get(), 0);
        let info = devices::get(&pool, "d0").await.unwrap();
        let keys = volume
            .record()
            .keys
            .iter()
            .any(|k| k.extent.device == info.uuid);
        assert_eq!(
            info.free_bytes == info.capacity_bytes,
            !keys,
            "its space is free"
        );
    });
}

#[test]
fn a_volume_migrates_with_its_keys_to_another_layout_under_load() {
    for seed in random::seeds(110..114, 2) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 7]).await;
            let volume = pool
                .volume_create(CreateVolume {
                    keys_on: names(&["d0", "d1", "d2"]),
                    ..request("v", 8, 1, &["d0"])
                })
                .await
                .unwrap();
            let identity = volume.record();
            let client = Client::new(&volume);
            client.fill().await;
            client.load(&world, 4, PAUSE);
            let generation = Rc::new(Cell::new(0));
            let fencing = {
                let (volume, generation, clock) =
                    (volume.clone(), generation.clone(), world.clock());
                spawn(async move {
                    let region = volume.private_region().unwrap();
                    for next in 1..60 {
                        region.commit(&keys(next)).await.unwrap();
                        generation.set(next);
                        clock.sleep(Duration::from_millis(20)).await;
                    }
                })
            };
            let request = Migrate {
                to: names(&["d3", "d4", "d5", "d6"]),
                layout: Some(LayoutRequest::Striped {
                    columns: Some(2),
                    stripe_unit_bytes: Some(65536),
                }),
                mirrors: Some(2),
                ..Migrate::default()
            };
            jobs::migrate(&pool, "v", request).await.unwrap();
            event(&world, &events, "done", is_done).await;
            fencing.await;
            client.stop();
            world.clock().sleep(Duration::from_secs(2)).await;
            client.check_all().await;
            assert_eq!(client.errors.get(), 0);
            plexes_are_the_same(&world, &pool, &volume).await;
            for device in ["d0", "d1", "d2"] {
                assert!(is_empty(&pool, device).await, "{device}");
            }
            let record = volume.record();
            assert_eq!((record.plexes.len(), record.keys.len()), (2, 3));
            assert_eq!(
                (record.lun, &record.naa, &record.serial),
                (identity.lun, &identity.naa, &identity.serial)
            );
            // The old devices are not needed any more.
            for device in ["d0", "d1", "d2"] {
                devices::remove(&pool, device).await.unwrap();
            }
            let (again, _) = open(&world, &[3, 4, 5, 6]).await;
            let volume = again.volume("v").unwrap();
            assert_eq!(volume.fault(), None);
            let found = volume.private_region().unwrap().load().await.unwrap();
            assert_eq!(found, keys(generation.get()));
            client.again(&volume).check_all().await;
        });
    }
}

#[test]
fn a_job_is_paused_resumed_slowed_and_cancelled() {
    let world = SimWorld::seeded(120);
    world.run(async {
        let (pool, events) = pool(&world, &[64, 64, 64]).await;
        let volume = pool
            .volume_create(request("v", 16, 1, &["d0"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        assert!(jobs::control(&pool, "v", JobControl::Pause).await.is_err());
        let rate = Some(MIB);
        jobs::add_mirror(&pool, "v", &names(&["d1"]), rate)
            .await
            .unwrap();
        let clock = world.clock();
        clock.sleep(Duration::from_secs(6)).await;
        let info = jobs::list(&pool).await.remove(0);
        assert_eq!(info.limit_bytes_per_second, rate);
        assert!(
            (3 * MIB..=8 * MIB).contains(&info.done_bytes),
            "{}",
            info.done_bytes
        );
        let info = jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        assert_eq!(info.state, JobState::Paused);
        clock.sleep(Duration::from_secs(2)).await;
        let done = jobs::list(&pool).await.remove(0).done_bytes;
        clock.sleep(Duration::from_secs(10)).await;
        assert_eq!(jobs::list(&pool).await.remove(0).done_bytes, done);
        let info = jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
        assert_eq!(info.state, JobState::Running);
        clock.sleep(Duration::from_secs(3)).await;
        assert!(jobs::list(&pool).await.remove(0).done_bytes > done);
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        assert!(jobs::list(&pool).await.is_empty());
        assert_eq!(volume.record().plexes.len(), 1);
        clock.sleep(Duration::from_secs(5)).await;
        client.check_all().await;
        // Start the job again, and remove its rate limit.
        jobs::add_mirror(&pool, "v", &names(&["d1"]), rate)
            .await
            .unwrap();
        jobs::control(&pool, "v", JobControl::Rate(None))
            .await
            .unwrap();
        event(&world, &events, "done", is_done).await;
        plexes_are_the_same(&world, &pool, &volume).await;
        for expected in ["JobPaused", "JobResumed", "JobCancelled"] {
            assert!(events.any(|event| format!("{event:?}").starts_with(expected)));
        }
    });
}

#[test]
fn a_device_is_evacuated_and_replaced_under_load() {
    let world = SimWorld::seeded(130);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 5]).await;
        let mut clients = Vec::new();
        for (name, mirrors, on) in [
            ("linear", 1, &["d0"][..]),
            ("mirror", 2, &["d0", "d1"]),
            ("other", 1, &["d1"]),
        ] {
            let volume = pool
                .volume_create(request(name, 6, mirrors, on))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            client.load(&world, 2, PAUSE);
            clients.push(client);
        }
        let striped = pool
            .volume_create(CreateVolume {
                layout: LayoutRequest::Striped {
                    columns: Some(2),
                    stripe_unit_bytes: Some(65536),
                },
                ..request("striped", 8, 1, &["d0", "d2"])
            })
            .await
            .unwrap();
        let client = Client::new(&striped);
        client.fill().await;
        client.load(&world, 2, PAUSE);
        clients.push(client);
        let jobs = jobs::evacuate(&pool, "d0", None).await.unwrap();
        assert!(jobs.len() >= 3, "{jobs:?}");
        for _ in 0..2000 {
            if is_empty(&pool, "d0").await {
                break;
            }
            world.clock().sleep(Duration::from_millis(100)).await;
        }
        assert!(is_empty(&pool, "d0").await, "{:#?}", events.all());
        until(&world, 60, "all whole", || {
            pool.volumes().iter().all(|volume| is_whole(volume))
        })
        .await;
        devices::remove(&pool, "d0").await.unwrap();
        // Now replace a device with a new one.
        let disk = world.disks();
        world.add(64 * MIB, 4096);
        add(&pool, &world, disk).await;
        let devices = pool.device_view().await.devices;
        let replaced = devices
            .values()
            .find(|device| device.name() == "d1")
            .unwrap();
        let below = replaced.bare().unwrap();
        jobs::replace(&pool, "d1", &format!("d{disk}"), None)
            .await
            .unwrap();
        event(
            &world,
            &events,
            "replaced",
            |event| matches!(event, PoolEvent::DeviceReplaced { device, .. } if device == "d1"),
        )
        .await;
        assert!(devices::get(&pool, "d1").await.is_err());
        // The replaced device is closed, although this test still holds a handle to it.
        assert!(!replaced.is_online() && below.is_closed());
        for client in &clients {
            client.stop();
        }
        world.clock().sleep(Duration::from_secs(1)).await;
        for client in &clients {
            assert_eq!(client.errors.get(), 0);
            client.check_all().await;
        }
        for volume in pool.volumes() {
            plexes_are_the_same(&world, &pool, &volume).await;
        }
    });
}

#[test]
fn a_dead_device_is_replaced_from_the_mirror() {
    let world = SimWorld::seeded(140);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 4]).await;
        let volume = pool
            .volume_create(CreateVolume {
                layout: LayoutRequest::Striped {
                    columns: Some(2),
                    stripe_unit_bytes: Some(65536),
                },
                ..request("v", 8, 2, &["d0", "d1", "d2", "d3"])
            })
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        client.load(&world, 4, PAUSE);
        world.die(0);
        event(&world, &events, "detach", |event| {
            matches!(event, PoolEvent::PlexDetached { .. })
        })
        .await;
        let disk = world.disks();
        world.add(64 * MIB, 4096);
        add(&pool, &world, disk).await;
        jobs::replace(&pool, "d0", &format!("d{disk}"), None)
            .await
            .unwrap();
        event(
            &world,
            &events,
            "replaced",
            |event| matches!(event, PoolEvent::DeviceReplaced { device, .. } if device == "d0"),
        )
        .await;
        until(&world, 30, "whole", || is_whole(&volume)).await;
        client.stop();
        world.clock().sleep(Duration::from_secs(1)).await;
        assert_eq!(client.errors.get(), 0);
        plexes_are_the_same(&world, &pool, &volume).await;
        client.check_all().await;
        assert_eq!(volume.record().plexes.len(), 2);
    });
}

#[test]
fn when_the_only_source_dies_the_job_stalls_says_what_is_lost_and_goes_on_when_it_is_back() {
    let world = SimWorld::seeded(150);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 8, 1, &["d0"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        let request = Migrate {
            to: names(&["d1"]),
            rate: Some(MIB),
            ..Migrate::default()
        };
        jobs::migrate(&pool, "v", request).await.unwrap();
        world.clock().sleep(Duration::from_secs(3)).await;
        world.fail(0, true, true, false);
        jobs::control(&pool, "v", JobControl::Rate(None))
            .await
            .unwrap();
        event(&world, &events, "stalled", |event| {
            matches!(event, PoolEvent::JobStalled { .. })
        })
        .await;
        let info = jobs::list(&pool).await.remove(0);
        let JobState::Stalled { ranges, .. } = &info.state else {
            panic!("{info:?}");
        };
        let lost: u64 = ranges.iter().map(|range| range.length_bytes).sum();
        assert!(!ranges.is_empty() && lost < 8 * MIB, "{ranges:?}");
        assert!(info.done_bytes > 0 && info.done_bytes < 8 * MIB);
        world.fail(0, false, false, false);
        event(&world, &events, "done", is_done).await;
        client.check_all().await;
        assert!(is_empty(&pool, "d0").await || volume.record().keys.len() == 3);
    });
}

#[test]
fn growing_and_punching_holes_while_a_mirror_is_added() {
    let world = SimWorld::seeded(160);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 8, 1, &["d0"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        client.limit.set((4 * MIB / BLOCK) as usize);
        client.load(&world, 4, PAUSE);
        jobs::add_mirror(&pool, "v", &names(&["d1"]), Some(2 * MIB))
            .await
            .unwrap();
        world.clock().sleep(Duration::from_secs(2)).await;
        volume.write_zeroes(4 * MIB, 3 * MIB, true).await.unwrap();
        for block in (4 * MIB / BLOCK) as usize..(7 * MIB / BLOCK) as usize {
            client.model.borrow_mut().zeroed(block);
        }
        pool.volume_grow("v", 12 * MIB).await.unwrap();
        jobs::control(&pool, "v", JobControl::Rate(None))
            .await
            .unwrap();
        event(&world, &events, "done", is_done).await;
        client.stop();
        world.clock().sleep(Duration::from_secs(1)).await;
        until(&world, 30, "whole", || is_whole(&volume)).await;
        assert_eq!(client.errors.get(), 0);
        plexes_are_the_same(&world, &pool, &volume).await;
        for block in 0..(8 * MIB / BLOCK) as usize {
            client.check(block).await;
        }
        let (result, tail) = volume.read(8 * MIB, aligned_buffer(4 << 20)).await;
        result.unwrap();
        assert!(block::is_zero(&tail), "new bytes are zeroes");
    });
}

#[test]
fn copies_are_compared_repaired_and_may_go_meanwhile() {
    let world = SimWorld::seeded(170);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 24, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        let clean = jobs::verify(&pool, "v", false).await.unwrap();
        assert_eq!((clean.checked_bytes, clean.mismatched_bytes), (24 * MIB, 0));
        // Damage in the second copy, in two places.
        let map = volume.map();
        for at in [5 * MIB, 5 * MIB + 4096, 7 * MIB + 8192] {
            let place = map.translate(Area::Public { plex: 1 }, at, 512).unwrap()[0];
            world.damage(1, place.device_offset_bytes, damage::kind());
        }
        let found = jobs::verify(&pool, "v", false).await.unwrap();
        let places: Vec<_> = found
            .mismatches
            .iter()
            .map(|found| (found.offset_bytes, found.length_bytes, found.plexes.clone()))
            .collect();
        assert_eq!(
            places,
            [(5 * MIB, 8192, vec![1]), (7 * MIB + 8192, 4096, vec![1])]
        );
        // If the damage is unreadable sectors, the verification rewrites them at once, because only one version of each block
        // exists. Flipped bits leave two versions, so they stay until the operator chooses a copy.
        let left_bytes = if damage::is_rot() { 12_288 } else { 0 };
        assert_eq!(
            (found.mismatched_bytes, found.repaired_bytes),
            (12_288, 12_288 - left_bytes)
        );
        let repaired = volume_repair_believing(&pool, "v", "d0").await.unwrap();
        assert_eq!(repaired.repaired_bytes, left_bytes);
        let clean = jobs::verify(&pool, "v", false).await.unwrap();
        assert!(clean.mismatches.is_empty());
        plexes_are_the_same(&world, &pool, &volume).await;
        client.check_all().await;
        // A verification stops when it is cancelled, and ends cleanly when the other copy is removed.
        let verification = volume_manager::pool::jobs::Verification::begin(
            &pool,
            volume.clone(),
            Default::default(),
        );
        verification.job.cancel();
        let stopped = verification.run(&pool).await.unwrap();
        assert_eq!(
            (stopped.stopped, stopped.checked_bytes),
            (Some(job_engine::Stopped::Cancelled), 0)
        );
        // Remove the copy after various delays, so that some removals happen during the verification.
        let mut in_the_middle = 0;
        for delay_ms in random::Sample::one_in(4).of(1..16) {
            let removing = {
                let (pool, clock) = (pool.clone(), world.clock());
                spawn(async move {
                    clock.sleep(Duration::from_millis(delay_ms)).await;
                    let any = WhichPlex::Any;
                    jobs::remove_mirror(&pool, "v", any).await.unwrap();
                })
            };
            while volume.record().plexes.len() > 1 {
                let left = jobs::verify(&pool, "v", false).await.unwrap();
                assert!(left.mismatches.is_empty(), "{left:?}");
                in_the_middle += u32::from(left.skipped_bytes > 0);
            }
            removing.await;
            jobs::add_mirror(&pool, "v", &[], None).await.unwrap();
            until(&world, 60, "whole", || is_whole(&volume)).await;
        }
        assert!(in_the_middle > 0);
        jobs::remove_mirror(&pool, "v", WhichPlex::Any)
            .await
            .unwrap();
        let alone = jobs::verify(&pool, "v", false).await.unwrap();
        assert_eq!((alone.checked_bytes, alone.mismatched_bytes), (0, 0));
        client.check_all().await;
    });
}

/// To end a migration, the keeper needs the lock on the volume's keys. Here a cancellation of the same job gets that lock first.
#[test]
fn a_job_that_is_cancelled_while_its_end_waits_leaves_no_keys_that_the_record_does_not_know() {
    let world = SimWorld::seeded(180);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 4]).await;
        let volume = pool
            .volume_create(CreateVolume {
                keys_on: names(&["d0", "d1", "d2"]),
                ..request("v", 8, 1, &["d0"])
            })
            .await
            .unwrap();
        let region = volume.private_region().unwrap();
        region.commit(&keys(1)).await.unwrap();
        let held = pool.change_keys(&volume).await;
        let request = Migrate {
            to: names(&["d3"]),
            keys_to: names(&["d3"]),
            ..Migrate::default()
        };
        jobs::migrate(&pool, "v", request).await.unwrap();
        let cancelling = {
            let pool = pool.clone();
            spawn(async move { jobs::control(&pool, "v", JobControl::Cancel).await })
        };
        // Wait until everything is copied. The keeper's task that ends the job then queues for the lock on the keys, behind the
        // cancellation.
        until(&world, 30, "copied", || {
            let record = volume.record();
            let mut plexes = record.plexes.iter();
            plexes.all(|plex| plex.is_attached() && volume.mirror().stale_count(plex.uuid) == 0)
        })
        .await;
        world.clock().sleep(Duration::from_secs(2)).await;
        drop(held);
        cancelling.await.unwrap();
        world.clock().sleep(Duration::from_secs(2)).await;
        let record = volume.record();
        assert_eq!((&record.job, record.plexes.len()), (&None, 1));
        let members = region.health_now().await.unwrap();
        let known = |uuid: &Uuid| record.keys.iter().any(|keys| keys.uuid == *uuid);
        assert!(members.iter().all(|info| known(&info.uuid)), "{members:?}");
        drop(pool);
        let (again, _) = open(&world, &[0, 1, 2, 3]).await;
        let volume = again.volume("v").unwrap();
        assert_eq!(volume.fault(), None);
        let found = volume.private_region().unwrap().load().await.unwrap();
        assert_eq!(found, keys(1));
    });
}

#[test]
fn keys_that_moved_before_a_crash_let_go_of_their_old_device_when_the_job_ends() {
    let world = SimWorld::seeded(185);
    world.run(async {
        for _ in 0..2 {
            world.add(64 * MIB, 512);
        }
        // No keeper runs, so the job takes only the steps that this test performs.
        let (pool, _) = open(&world, &[]).await;
        for disk in 0..2 {
            add(&pool, &world, disk).await;
        }
        let create = CreateVolume {
            keys_on: names(&["d0"]),
            ..request("v", 8, 1, &["d0"])
        };
        let volume = pool.volume_create(create).await.unwrap();
        let region = volume.private_region().unwrap();
        region.commit(&keys(1)).await.unwrap();
        let request = Migrate {
            to: names(&["d1"]),
            keys_to: names(&["d1"]),
            ..Migrate::default()
        };
        jobs::migrate(&pool, "v", request).await.unwrap();
        let record = volume.record();
        let job = record.job.as_ref().unwrap();
        let change = pool.change_keys(&volume).await;
        change.add_member(&record, job.keys_fresh[0]).await.unwrap();
        region.remove_replica(job.keys_retire[0]).await.unwrap();

        let (again, events) = open(&world, &[0, 1]).await;
        keep(&again);
        event(&world, &events, "done", is_done).await;
        let mut devices = again
            .device_view()
            .await
            .devices
            .values()
            .cloned()
            .collect::<Vec<_>>();
        devices.retain(|device| device.name() == "d0");
        let old = Arc::downgrade(&devices.remove(0));
        devices::remove(&again, "d0").await.unwrap();
        until(&world, 30, "let go", || old.strong_count() == 0).await;
        let volume = again.volume("v").unwrap();
        let found = volume.private_region().unwrap().load().await.unwrap();
        assert_eq!(found, keys(1));
    });
}

#[test]
fn a_job_is_cancelled_after_keys_that_it_was_to_move_were_lost() {
    let world = SimWorld::seeded(190);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 6]).await;
        let volume = pool
            .volume_create(request("v", 8, 1, &["d5"]))
            .await
            .unwrap();
        let region = volume.private_region().unwrap();
        region.commit(&keys(1)).await.unwrap();
        let before = volume.record();
        let lost = before.keys.iter().find(|keys| {
            let device = pool.published().devices.clone();
            device[&keys.extent.device].name() != "d5"
        });
        let lost = *lost.unwrap();
        let disk = (0..6)
            .find(|disk| {
                let handles = pool.published().devices.clone();
                handles[&lost.extent.device].name() == format!("d{disk}")
            })
            .unwrap();
        let to = if disk == 4 { "d3" } else { "d4" };
        let request = Migrate {
            to: names(&[to]),
            keys_to: names(&[to]),
            rate: Some(4096),
            ..Migrate::default()
        };
        jobs::migrate(&pool, "v", request).await.unwrap();
        let job = volume.record().job.clone().unwrap();
        assert!(job.keys_retire.contains(&lost.uuid), "{job:?}");
        world.die(disk);
        region.commit(&keys(2)).await.unwrap();
        event(&world, &events, "rebuilt", |event| {
            matches!(event, PoolEvent::KeysReplicaRebuilt { .. })
        })
        .await;
        world.clock().sleep(Duration::from_secs(5)).await;
        let record = volume.record();
        assert!(record.keys.iter().all(|keys| keys.uuid != lost.uuid));
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        assert_eq!(volume.record().job, None);
        assert_eq!(region.load().await.unwrap(), keys(2));
    });
}

/// When a disk is added, the keeper puts a copy of the volume's keys on it. A job that is started for the volume at the same
/// moment must not be refused.
#[test]
fn a_job_begins_while_keys_come_to_the_new_disk() {
    let mut beside = 0;
    // The keeper adds the copy of the keys about 470 ms after the disk was added. Try delays from 460 ms to 480 ms.
    for delay in (4600..4800)
        .step_by(5)
        .map(|tenth| Duration::from_micros(tenth * 100))
    {
        let world = SimWorld::seeded(160);
        world.run(async {
            let (pool, _events) = pool(&world, &[64, 64]).await;
            let volume = pool.volume_create(request("v", 8, 1, &["d0"])).await;
            let keys = || volume.as_ref().unwrap().record().keys.len();
            let disk = world.disks();
            world.add(64 * MIB, 4096);
            add(&pool, &world, disk).await;
            world.clock().sleep(delay).await;
            let before = keys();
            let begun = jobs::add_mirror(&pool, "v", &names(&["d1"]), None).await;
            assert!(begun.is_ok(), "after {delay:?}: {begun:?}");
            beside += u32::from(before != keys());
        });
    }
    assert!(beside > 0, "no keys came beside a job that began");
}

#[test]
fn a_verification_reports_that_its_volume_was_deleted() {
    let world = SimWorld::seeded(161);
    world.run(async {
        let (pool, _events) = pool(&world, &[64, 64]).await;
        for copies in [1, 2] {
            let volume = pool.volume_create(request("v", 8, copies, &[])).await;
            let options = jobs::VerifyOptions::default();
            let verification = jobs::Verification::begin(&pool, volume.unwrap(), options);
            pool.volume_delete("v").await.unwrap();
            let error = verification.run(&pool).await.unwrap_err();
            assert!(matches!(error, PoolError::NoSuchVolume { .. }), "{error}");
        }
    });
}

::damage::also_unreadable! {
    copies_are_compared_repaired_and_may_go_meanwhile,
}
