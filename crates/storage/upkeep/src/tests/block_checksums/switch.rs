//! Turning checksums on and off, and changing the size of a volume that has them.

use futures_lite::future::zip;

use super::super::without_quorum::on_config;
use super::*;
use block::simulation::{Effect, Fault, Operations};
use volume_manager::pool::Convert;
use volume_manager::pool::{block_checksums, devices, moves};

/// Opens the pool from disks that a crash has left, and waits until the keeper has settled the regions that were dirty. Checks
/// that all data of `v` is right, and that no checksum error is counted.
async fn check_after_crash(world: &SimWorld, client: &Client, stop: Stop) {
    let (pool, _) = open(world, &[0, 1, 2]).await;
    let volume = pool.volume("v").unwrap();
    assert_eq!(volume.fault(), None);
    space_adds_up(&pool).await.unwrap();
    let client = client.again(&volume);
    if stop == Stop::PowerCut {
        client.model.borrow_mut().power_failed();
    }
    keep(&pool);
    until(world, 60, "settled", || {
        volume.mirror().unsettled().is_empty()
    })
    .await;
    is_intact(&pool, &client).await;
}

#[test]
fn no_crash_while_checksums_are_turned_on_grow_and_are_turned_off_damages_data() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        let (world, crashes) = (SimWorld::seeded(20), Rc::new(Cell::new(0)));
        world.run(async {
            let (pool, _) = pool(&world, &[32; 3]).await;
            let request = CreateVolume {
                size_bytes: 128 << 10,
                ..request("v", 0, on.len(), on)
            };
            let volume = pool.volume_create(request).await.unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            let (live, watched, count) = (world.clone(), client.clone(), crashes.clone());
            spawn(async move {
                loop {
                    live.landings(1).await;
                    count.set(count.get() + 1);
                    if !random::Sample::one_in(5).has(count.get() - 1) {
                        continue;
                    }
                    let stop = if count.get() % 4 == 0 {
                        Stop::Kill
                    } else {
                        Stop::PowerCut
                    };
                    let world = live.after(stop, count.get());
                    world.run(check_after_crash(&world, &watched, stop));
                }
            });
            let write = async |blocks: &[usize]| {
                for block in blocks {
                    assert!(client.write(*block).await);
                }
            };
            zip(block_checksums::set(&pool, "v", true), write(&[0, 9, 17]))
                .await
                .0
                .unwrap();
            all_rest(&world, &pool).await;
            write(&[0, 1, 100, 254]).await;
            all_rest(&world, &pool).await;
            zip(pool.volume_grow("v", 256 << 10), write(&[1, 255]))
                .await
                .0
                .unwrap();
            client.model.borrow_mut().resize(512);
            write(&[256, 511]).await;
            all_rest(&world, &pool).await;
            zip(
                block_checksums::set(&pool, "v", false),
                write(&[2, 300, 18]),
            )
            .await
            .0
            .unwrap();
            write(&[3]).await;
            all_rest(&world, &pool).await;
        });
        assert!(crashes.get() > 50, "{}", crashes.get());
    }
}

#[test]
fn guests_notice_nothing_when_checksums_are_turned_on_and_off() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        let world = SimWorld::seeded(21);
        world.run(async {
            let (pool, _) = pool(&world, &[32; 3]).await;
            let volume = pool
                .volume_create(request("v", 2, on.len(), on))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            client.load(&world, 3, Duration::from_millis(10));
            for round in 0..12 {
                block_checksums::set(&pool, "v", round % 2 == 0)
                    .await
                    .unwrap();
                let pause = [0, 3, 2500][round % 3];
                world.clock().sleep(Duration::from_millis(pause)).await;
            }
            client.stop();
            all_rest(&world, &pool).await;
            is_intact(&pool, &client).await;
            assert!(!notices_damage(&world, &pool, &volume, 0).await);
            assert_eq!(volume.mirror().regions() > 0, on.len() > 1);
            assert!(volume.record().needs().is_empty());
            space_adds_up(&pool).await.unwrap();

            block_checksums::set(&pool, "v", true).await.unwrap();
            all_rest(&world, &pool).await;
            client.fill().await;
            all_rest(&world, &pool).await;
            stays_protected(&world, &[0, 1, 2], &client);
        });
    }
}

#[test]
fn a_write_to_a_part_that_was_added_right_after_they_were_turned_on_is_no_damage() {
    let world = SimWorld::seeded(22);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 3]).await;
        let volume = pool.volume_create(request("v", 1, 2, &[])).await.unwrap();
        // Stop the keeper, so that it does not clean the region log before the write below.
        pool.hold_keeper();
        block_checksums::set(&pool, "v", true).await.unwrap();
        pool.volume_grow("v", 2 * MIB).await.unwrap();
        let client = Client::new(&volume);
        assert!(client.write(3000).await);
        pool.resume();
        all_rest(&world, &pool).await;
        is_intact(&pool, &client).await;
    });
}

#[test]
fn the_room_of_the_checksums_is_not_reused_while_a_write_may_land_there() {
    let world = SimWorld::seeded(23);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 3]).await;
        let (volume, _) = written(&pool, 1, &["d0"]).await;
        let Extent {
            offset_bytes,
            length_bytes,
            ..
        } = area(&volume, 0)[0];
        let hang = Fault::new(Effect::Hang(None)).on(Operations::CHANGES);
        world.inject(
            0,
            hang.range(offset_bytes..offset_bytes + length_bytes).once(),
        );
        world.clock().sleep(Duration::from_secs(6)).await;
        let free = async || devices::get(&pool, "d0").await.unwrap().free_bytes;
        let before = free().await;
        block_checksums::set(&pool, "v", false).await.unwrap();
        world.clock().sleep(Duration::from_secs(3)).await;
        assert_eq!(free().await, before);
        world.resume(0);
        all_rest(&world, &pool).await;
        assert_eq!(free().await, before + length_bytes);
    });
}

#[test]
fn a_commit_that_is_found_only_later_still_has_the_region_log_that_it_needs() {
    let world = SimWorld::seeded(24);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 1, 1, &["d0"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        for disk in [1, 2] {
            world.inject(disk, on_config(Effect::Error).after(1));
        }
        assert!(block_checksums::set(&pool, "v", true).await.is_err());
        client.fill().await;
        world.clock().sleep(Duration::from_secs(5)).await;
        (1..3).for_each(|disk| world.clear_faults(disk));
        pool.volume_rename("v", "v").await.unwrap();
        assert!(volume.record().has_checksum_areas());
        all_rest(&world, &pool).await;
        client.fill().await;
        is_protected(&world, &pool, &client).await;
        space_adds_up(&pool).await.unwrap();
    });
}

#[test]
fn a_conversion_takes_the_checksums_from_the_own_copies_and_gives_them_back() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        let world = SimWorld::seeded(25);
        world.run(async {
            let (pool, _) = pool(&world, &[128; 3]).await;
            let (volume, client) = written(&pool, 5, on).await;
            for (to, has_areas) in [
                (Convert::Thin { chunk_bytes: None }, false),
                (Convert::Thick, true),
            ] {
                moves::convert(&pool, "v", to, None).await.unwrap();
                until(&world, 120, "converted", || {
                    volume.record().thin_job().is_none()
                })
                .await;
                assert!(volume.record().checksums.is_some());
                assert_eq!(volume.record().has_checksum_areas(), has_areas);
                is_intact(&pool, &client).await;
            }
            is_protected(&world, &pool, &client).await;
        });
    }
}

#[test]
fn a_growth_follows_when_they_are_turned_off_or_the_volume_is_deleted_meanwhile() {
    for step in random::Sample::one_in(3).of(0..40) {
        let world = SimWorld::seeded(step);
        world.run(async {
            let (pool, _) = pool(&world, &[256; 3]).await;
            let volume = pool
                .volume_create(summed("v", 1, &["d0", "d1"]))
                .await
                .unwrap();
            let is_deleted = step % 2 == 0;
            let (grown, other) = zip(pool.volume_grow("v", 200 * MIB), async {
                world.clock().sleep(Duration::from_micros(100 * step)).await;
                match is_deleted {
                    true => pool.volume_delete("v").await,
                    false => block_checksums::set(&pool, "v", false).await,
                }
            })
            .await;
            other.unwrap();
            match grown {
                Ok(()) => assert_eq!(volume.size_bytes(), 200 * MIB),
                Err(error) => assert!(
                    is_deleted && matches!(error, PoolError::NoSuchVolume { .. }),
                    "{error}"
                ),
            }
            assert!(is_deleted || !volume.record().has_checksum_areas());
            all_rest(&world, &pool).await;
            space_adds_up(&pool).await.unwrap();
        });
    }
}

#[test]
fn the_slabs_of_a_new_thin_volume_have_checksums_before_its_first_write() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, _) = pool(&world, &[256]).await;
        for (name, checksums) in [("plain", false), ("summed", true)] {
            let wanted = CreateVolume {
                thin: true,
                checksums: Some(checksums),
                ..request(name, 1, 1, &["d0"])
            };
            let volume = pool.volume_create(wanted).await.unwrap();
            let mut slabs = pool.volumes_and_stores();
            slabs.retain(|it| it.record().is_slab());
            assert!(!checksums || !slabs.is_empty());
            assert!(
                slabs
                    .iter()
                    .all(|it| it.record().has_checksum_areas() == checksums)
            );
            volume.write(0, filled(1)).await.unwrap();
        }
    });
}

::damage::also_unreadable! {
    a_commit_that_is_found_only_later_still_has_the_region_log_that_it_needs,
    a_conversion_takes_the_checksums_from_the_own_copies_and_gives_them_back,
}
