//! Checksums of copies that are added, removed, detached and attached again.

use super::*;
use pool_config::RepairAfter;
use volume_manager::pool::jobs::{Migrate, WhichPlex};
use volume_manager::pool::{block_checksums, devices, jobs, repair};

#[test]
fn the_new_copy_of_each_job_has_all_checksums_by_itself() {
    for job in ["add", "migrate", "evacuate", "replace", "repair"] {
        let world = SimWorld::seeded(30);
        world.run(async {
            let (pool, _) = pool(&world, &[32; 5]).await;
            let request = CreateVolume {
                on: Vec::new(),
                ..summed("v", 5, &["d0", "d1"])
            };
            let volume = pool.volume_create(request).await.unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            all_rest(&world, &pool).await;
            let before = volume.record();
            client.load(&world, 2, Duration::from_millis(20));
            match job {
                "add" => drop(jobs::add_mirror(&pool, "v", &[], None).await.unwrap()),
                "migrate" => {
                    let to = Migrate {
                        to: names(&["d2", "d3"]),
                        ..Migrate::default()
                    };
                    jobs::migrate(&pool, "v", to).await.unwrap();
                }
                "evacuate" => drop(jobs::evacuate(&pool, "d1", None).await.unwrap()),
                "replace" => drop(jobs::replace(&pool, "d1", "d3", None).await.unwrap()),
                _ => {
                    repair::set_after(&pool, RepairAfter::Seconds(1))
                        .await
                        .unwrap();
                    devices::fail(&pool, "d1").await.unwrap();
                }
            }
            until(&world, 120, job, || is_whole(&volume)).await;
            client.stop();
            all_rest(&world, &pool).await;
            let record = volume.record();
            let new = record.plexes.last().unwrap();
            assert!(before.plexes.iter().all(|old| old.uuid != new.uuid));
            assert_eq!(
                BTreeSet::from_iter(new.extents().map(|it| it.device)).len(),
                1
            );
            space_adds_up(&pool).await.unwrap();
            // Erase the checksums of all other copies, so that only those of the new copy are left.
            for plex in 0..record.plexes.len() - 1 {
                for extent in area(&volume, plex) {
                    let disk = disk_of(&pool, extent.device);
                    world.overwrite(
                        disk,
                        extent.offset_bytes,
                        &vec![0; extent.length_bytes as usize],
                    );
                }
            }
            let devices = pool.published();
            let disks = Vec::from_iter(devices.devices.keys().map(|it| disk_of(&pool, *it)));
            stays_protected(&world, &disks, &client);
        });
    }
}

#[test]
fn checksums_that_are_alone_on_a_device_move_off_it() {
    for is_replaced in [false, true] {
        let world = SimWorld::seeded(31);
        world.run(async {
            let (pool, _) = pool(&world, &[96, 32, 32]).await;
            // The volume will grow only within its last MiB, which is allocated already. So only its checksums need more space.
            // The test fills d0 before the growth, so that they get that space on d1.
            let request = CreateVolume {
                size_bytes: 54 * MIB + 4096,
                on: Vec::new(),
                ..summed("v", 0, &["d0"])
            };
            let volume = pool.volume_create(request).await.unwrap();
            let home = volume.record().plexes[0].log.device;
            let taken = pool.lock().await.take_room(home, 96 * MIB).unwrap();
            pool.volume_grow("v", 55 * MIB).await.unwrap();
            drop(taken);
            assert_eq!(disk_of(&pool, area(&volume, 0)[1].device), 1);
            let places = [0, 55 * MIB - 4096];
            for at in places {
                volume.write(at, filled(7)).await.unwrap();
            }
            all_rest(&world, &pool).await;
            match is_replaced {
                true => jobs::replace(&pool, "d1", "d2", None).await.unwrap(),
                false => jobs::evacuate(&pool, "d1", None).await.unwrap(),
            };
            until(&world, 60, "moved", || is_whole(&volume)).await;
            assert!(
                volume.record().plexes[0]
                    .extents()
                    .all(|it| it.device == home)
            );
            pool.keeper().reports().checksum_memory.empty_cache();
            for at in places {
                assert!(notices_damage(&world, &pool, &volume, at).await, "at {at}");
            }
        });
    }
}

#[test]
fn a_copy_that_returns_has_no_say_about_what_was_written_without_it() {
    let world = SimWorld::seeded(32);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 4]).await;
        let (volume, client) = written(&pool, 2, &["d0", "d1"]).await;
        all_rest(&world, &pool).await;
        let attachments = || {
            Vec::from_iter(
                volume
                    .record()
                    .plexes
                    .iter()
                    .map(|it| it.checksums.clone().unwrap().attachment),
            )
        };
        let before = attachments();
        devices::fail(&pool, "d1").await.unwrap();
        pool.volume_grow("v", 5 * MIB).await.unwrap();
        let client = client.again(&volume);
        client.fill().await;
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        until(&world, 60, "whole", || is_whole(&volume)).await;
        assert!(attachments()[0] == before[0] && attachments()[1] != before[1]);
        all_rest(&world, &pool).await;
        stays_protected(&world, &[1, 2, 3], &client);
    });
}

#[test]
fn they_are_turned_on_while_a_copy_is_away_but_not_while_one_moves() {
    let world = SimWorld::seeded(33);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 4]).await;
        let volume = pool
            .volume_create(request("v", 2, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        jobs::add_mirror(&pool, "v", &names(&["d2"]), Some(MIB))
            .await
            .unwrap();
        let refused = block_checksums::set(&pool, "v", true).await;
        assert!(matches!(
            refused,
            Err(PoolError::Job(JobError::Busy { .. }))
        ));
        until(&world, 60, "whole", || is_whole(&volume)).await;

        devices::fail(&pool, "d1").await.unwrap();
        block_checksums::set(&pool, "v", true).await.unwrap();
        until(&world, 60, "started", || {
            !volume.mirror().has_checksum_work()
        })
        .await;
        client.fill().await;
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        until(&world, 60, "whole", || is_whole(&volume)).await;
        for name in ["d0", "d2"] {
            jobs::remove_mirror(&pool, "v", WhichPlex::On(name.into()))
                .await
                .unwrap();
        }
        all_rest(&world, &pool).await;
        stays_protected(&world, &[0, 1, 2, 3], &client);
    });
}

::damage::also_unreadable! {
    checksums_that_are_alone_on_a_device_move_off_it,
}
