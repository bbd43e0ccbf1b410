//! Which volumes get checksums, and the space that they take.

use std::sync::atomic::AtomicU64;

use super::*;
use pool_config::{Reader, StoreKind};
use volume::{Layer, Writer};
use volume_manager::pool::plan::{self, Wanted};
use volume_manager::pool::testing::resized_area_bytes;
use volume_manager::pool::{Feature, NewClone, NewSnapshot, ZeroingSizes};
use volume_manager::pool::{block_checksums, capacity, devices, filling, snapshots};

const GIB: u64 = 1 << 30;

async fn set_default(pool: &TestPool, default: ChecksumsDefault) {
    block_checksums::configure(pool, |it| it.default = default)
        .await
        .unwrap();
}

async fn gets_checksums(pool: &TestPool, request: CreateVolume) -> bool {
    let record = pool.volume_create(request).await.unwrap().record();
    assert_eq!(record.checksums.is_some(), record.has_checksum_areas());
    pool.volume_delete(&record.name).await.unwrap();
    record.checksums.is_some()
}

async fn take_snapshot(pool: &TestPool) {
    let new = NewSnapshot {
        name: "s".into(),
        reserve: false,
        time_ms: 0,
        uuid: None,
    };
    snapshots::create(pool, &names(&["v"]), &new).await.unwrap();
}

#[test]
fn the_default_applies_unless_the_request_decides_or_a_server_is_too_old() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 2]).await;
        for (default, expected) in [
            (ChecksumsDefault::Off, [false, false]),
            (ChecksumsDefault::Mirrored, [false, true]),
            (ChecksumsDefault::On, [true, true]),
        ] {
            set_default(&pool, default).await;
            for copies in [1, 2] {
                for checksums in [None, Some(false), Some(true)] {
                    let request = CreateVolume {
                        checksums,
                        ..request("v", 1, copies, &[])
                    };
                    assert_eq!(
                        gets_checksums(&pool, request).await,
                        checksums.unwrap_or(expected[copies - 1])
                    );
                }
            }
        }
        let mailbox = CreateVolume {
            is_mailbox: true,
            ..request("v", 1, 2, &[])
        };
        assert!(!gets_checksums(&pool, mailbox).await);

        pool.withhold([Feature::BlockChecksums].into());
        pool.volume_create(request("v", 1, 2, &[])).await.unwrap();
        let refused = pool.volume_create(summed("w", 1, &["d0"])).await;
        assert!(matches!(refused, Err(PoolError::ServerTooOld { .. })));
        let refused = block_checksums::set(&pool, "v", true).await;
        assert!(matches!(refused, Err(PoolError::ServerTooOld { .. })));
        assert!(
            !pool
                .features_in_use()
                .await
                .contains(&Feature::BlockChecksums)
        );
    });
}

#[test]
fn the_size_of_the_cache_survives_a_restart() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let (pool, _) = pool(&world, &[32]).await;
        block_checksums::configure(&pool, |it| it.cache_bytes = Some(8 * MIB))
            .await
            .unwrap();
        assert_eq!(
            block_checksums::memory_use(&pool).cache_limit_bytes,
            8 * MIB
        );
    });
    let world = world.after(Stop::PowerCut, 1);
    world.run(async {
        let (pool, _) = open(&world, &[0]).await;
        assert_eq!(
            block_checksums::memory_use(&pool).cache_limit_bytes,
            8 * MIB
        );
    });
}

#[test]
fn the_largest_volume_that_the_pool_reports_fits_with_its_checksums() {
    for disks in [
        &[20_000, 20_000][..],
        &[30_000, 17_001, 12_345],
        &[9_000; 4],
    ] {
        let world = SimWorld::seeded(3);
        world.run(async {
            let (pool, _) = pool(&world, disks).await;
            let without = capacity::report(&pool).await.unwrap().unwrap().rooms;
            set_default(&pool, ChecksumsDefault::On).await;
            for copies in 1..=disks.len() {
                let rooms = capacity::report(&pool).await.unwrap().unwrap().rooms;
                let size_bytes = rooms[copies - 1].thick_bytes;
                assert!(without[copies - 1].thick_bytes - size_bytes <= size_bytes / 990 + MIB);
                let request = CreateVolume {
                    size_bytes,
                    ..request("v", 0, copies, &[])
                };
                assert!(gets_checksums(&pool, request).await);
            }
        });
    }
}

#[test]
fn a_stripe_has_its_checksums_on_its_own_devices() {
    let world = SimWorld::seeded(4);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 5]).await;
        let request = CreateVolume {
            layout: LayoutRequest::Striped {
                columns: Some(2),
                stripe_unit_bytes: None,
            },
            checksums: Some(true),
            ..request("v", 2, 2, &[])
        };
        let volume = pool.volume_create(request).await.unwrap();
        pool.volume_grow("v", 6 * MIB).await.unwrap();
        for plex in &volume.record().plexes {
            assert_eq!(
                BTreeSet::from_iter(plex.extents().map(|it| it.device)).len(),
                2
            );
        }
        is_protected(&world, &pool, &Client::new(&volume)).await;
    });
}

#[test]
fn a_restore_holds_the_room_for_the_checksums_of_its_volumes() {
    let world = SimWorld::seeded(5);
    world.run(async {
        let (pool, _) = pool(&world, &[8192; 2]).await;
        set_default(&pool, ChecksumsDefault::On).await;
        // The second volume is from a backup that does not mention checksums.
        let mut volumes = [
            summed("v", 4096, &["d0", "d1"]),
            request("old", 4096, 2, &[]),
        ];
        let rooms = pool.rooms().await.unwrap();
        let plan = loop {
            match volume_manager::pool::plan::find(
                Wanted {
                    volumes: &volumes,
                    quorum: &[],
                },
                &rooms,
            ) {
                Some(plan) => break plan,
                None => volumes[0].size_bytes -= MIB,
            }
        };
        let wanted = Wanted {
            volumes: &volumes,
            quorum: &[],
        };
        pool.hold_plan(wanted, &plan).await.unwrap();
        for (request, has_checksums) in volumes.iter().zip([true, false]) {
            let volume = pool.volume_create(request.clone()).await.unwrap();
            assert_eq!(volume.record().has_checksum_areas(), has_checksums);
        }
        let used = plan::used_bytes(wanted, &plan);
        for device in devices::list(&pool).await {
            assert_eq!(
                device.capacity_bytes - device.free_bytes,
                used[device.name.as_str()]
            );
        }
    });
}

#[test]
fn a_full_pool_refuses_checksums_and_loses_no_space() {
    let world = SimWorld::seeded(6);
    world.run(async {
        let (pool, _) = pool(&world, &[8192]).await;
        let size_bytes = capacity::report(&pool).await.unwrap().unwrap().rooms[0].thick_bytes;
        let request = CreateVolume {
            size_bytes,
            ..request("v", 0, 1, &[])
        };
        let volume = pool.volume_create(request).await.unwrap();
        let refused = block_checksums::set(&pool, "v", true).await.unwrap_err();
        assert!(
            refused
                .to_string()
                .starts_with("no space for the checksums of a copy"),
            "{refused}"
        );
        assert_eq!(
            (volume.record().checksums.clone(), volume.mirror().regions()),
            (None, 0)
        );
        space_adds_up(&pool).await.unwrap();
    });
}

#[test]
fn a_volume_that_grows_by_gigabytes_knows_its_new_zeroes_after_a_power_cut() {
    let world = SimWorld::seeded(7);
    world.run(async {
        let (pool, _) = pool(&world, &[20_000; 2]).await;
        let volume = pool
            .volume_create(summed("v", 3000, &["d0", "d1"]))
            .await
            .unwrap();
        pool.volume_grow("v", 13 * GIB).await.unwrap();
        let area_bytes: u64 = area(&volume, 0).iter().map(|it| it.length_bytes).sum();
        assert!(area_bytes < 13 * GIB / 980, "{area_bytes}");
    });
    let world = world.after(Stop::PowerCut, 1);
    world.run(async {
        let (pool, _) = open(&world, &[0, 1]).await;
        let volume = pool.volume("v").unwrap();
        for at in [0, 3000 * MIB, 4 * GIB, 8 * GIB, 13 * GIB - 4096] {
            assert!(block::is_zero(&read_block(&volume, at).await.unwrap()));
            assert!(notices_damage(&world, &pool, &volume, at).await, "at {at}");
        }
        space_adds_up(&pool).await.unwrap();
    });
}

#[test]
fn a_disk_that_cannot_deallocate_zeroes_no_checksums_and_its_old_data_is_no_damage() {
    let world = SimWorld::seeded(8);
    world.run(async {
        let (pool, _) = pool(&world, &[32]).await;
        let device = testing::device_record(&pool, "d0").await.unwrap();
        world.overwrite(
            0,
            device.data_offset_bytes,
            &vec![0xee; device.data_length_bytes as usize],
        );
        world.hard_disk(0, 100 * MIB);
        filling::set_sizes(
            &pool,
            ZeroingSizes {
                at_once_bytes: MIB,
                chunk_bytes: 256 << 10,
            },
        );
        pool.engine().set_closed(true);
        let volume = pool.volume_create(summed("v", 3, &["d0"])).await.unwrap();
        pool.volume_grow("v", 6 * MIB).await.unwrap();
        assert!(volume.record().zeroing().is_some());
        let (last, mut byte) = (area(&volume, 0)[0], [0]);
        world
            .image(0)
            .read(last.offset_bytes + last.length_bytes - 1, &mut byte);
        assert_eq!(byte, [0xee]);
        // Read the mirror directly, because the origin layer above it would return zeroes.
        for at in [0, 5 * MIB] {
            let (read, data) =
                Layer::read(volume.mirror(), at, aligned_buffer(4096), Writer::Patient).await;
            assert!(read.is_ok() && data[0] == 0xee, "at {at}");
        }

        pool.engine().set_closed(false);
        let client = Client::new(&volume);
        assert!(client.write(9000).await);
        until(&world, 120, "zeroed", || volume.record().origin.is_none()).await;
        is_protected(&world, &pool, &client).await;
    });
}

#[test]
fn snapshot_stores_and_clones_follow_their_volume_and_views_need_no_checksums() {
    let world = SimWorld::seeded(9);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 2]).await;
        let (volume, client) = written(&pool, 2, &["d0", "d1"]).await;
        take_snapshot(&pool).await;
        let old = client.again(&volume);
        client.fill().await;
        let store = pool
            .store_of(&volume, StoreKind::Snapshots)
            .unwrap()
            .record();
        assert!(store.has_checksum_areas());
        let lengths = (1..=16_384).map(|step| resized_area_bytes(&store, step * 64 * MIB));
        assert!(
            BTreeSet::from_iter(lengths).len() < 60,
            "extents on the way to 1 TiB"
        );

        let new = |reader| NewClone {
            volume: "v".into(),
            snapshot: "s".into(),
            reader,
        };
        let view =
            snapshots::create_clone(&pool, request("view", 0, 1, &[]), &new(Reader::View)).await;
        assert_eq!(view.unwrap().record().checksums, None);
        assert!(block_checksums::set(&pool, "view", true).await.is_err());
        let clone =
            snapshots::create_clone(&pool, request("clone", 0, 1, &[]), &new(Reader::Clone)).await;
        let clone = clone.unwrap();
        until(&world, 60, "filled", || clone.record().origin.is_none()).await;
        is_protected(&world, &pool, &old.again(&clone)).await;
    });
}

#[test]
fn many_small_volumes_take_little_space_and_cost_nothing_while_they_are_idle() {
    let world = SimWorld::seeded(10);
    world.run(async {
        let (pool, _) = pool(&world, &[300_000; 2]).await;
        for number in 0..random::tries(2000, 40) {
            let request = summed(&format!("v{number}"), 100, &["d0", "d1"]);
            let volume = pool.volume_create(request).await.unwrap();
            assert_eq!(
                area(&volume, 0)
                    .iter()
                    .map(|it| it.length_bytes)
                    .sum::<u64>(),
                128 << 10
            );
            volume.write(0, filled(1)).await.unwrap();
        }
        all_rest(&world, &pool).await;
        let (landed, read) = (
            Arc::new(AtomicU64::new(0)),
            block_checksums::memory_use(&pool).pages_read,
        );
        let seen = landed.clone();
        world.observe(move |_| _ = seen.fetch_add(1, Ordering::SeqCst));
        world.clock().sleep(testing::ROUND + 10 * TICK).await;
        let memory = block_checksums::memory_use(&pool);
        assert_eq!(
            (
                landed.load(Ordering::SeqCst),
                memory.pages_read,
                memory.changed_bytes
            ),
            (0, read, 0)
        );
        assert!(pool.awake_volumes().is_empty());
    });
}

::damage::also_unreadable! {
    a_stripe_has_its_checksums_on_its_own_devices,
    a_disk_that_cannot_deallocate_zeroes_no_checksums_and_its_old_data_is_no_damage,
    a_volume_that_grows_by_gigabytes_knows_its_new_zeroes_after_a_power_cut,
    snapshot_stores_and_clones_follow_their_volume_and_views_need_no_checksums,
}
