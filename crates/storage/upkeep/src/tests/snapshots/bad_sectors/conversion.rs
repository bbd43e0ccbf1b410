//! An older version stored snapshot tables and the maps of chunks only once in each copy. These tests check that the keeper adds
//! a duplicate of each, and moves the duplicate when its store shrinks or grows.

use super::*;
use volume_manager::pool::maps;

const OLD: Setup = Setup {
    disks: 1,
    checksums: false,
    is_old: true,
};
const NEW: Setup = Setup {
    is_old: false,
    ..OLD
};

async fn until_converted(world: &SimWorld, pool: &TestPool) {
    let is_done = |store: &TestVolume| {
        let table = pool
            .owner_of(store)
            .unwrap()
            .snapshots()
            .look(|it| it.store.clone());
        let recorded = store
            .mirror()
            .duplicate()
            .filter(|it| it.is_complete)
            .map(|it| it.offset_bytes);
        recorded.is_some()
            && table.is_none_or(|it| it.single_pieces() == 0 && it.first_duplicate() == recorded)
    };
    until(world, 30, "all have duplicates", || {
        pool.volumes_and_stores()
            .iter()
            .filter(|it| it.is_store())
            .all(is_done)
    })
    .await;
}

/// On a copy of the disks, destroys the original table or map of each of `stores`, so that only the duplicates are left. Then it
/// starts the pool from those disks, and runs `check`.
async fn with_only_duplicates(
    world: &SimWorld,
    pool: &TestPool,
    stores: &[&str],
    check: impl AsyncFnOnce(&TestPool),
) {
    let world = world.after(Stop::Kill, 1);
    for store in stores {
        for (disk, at) in blocks_of(pool, store).await.into_iter().step_by(2) {
            world.overwrite(disk, at, &[9; PAGE as usize]);
        }
    }
    world.run(async { check(&NEW.start(&world, 0..world.disks()).await.0).await });
}

#[test]
fn stores_are_converted_in_use_once_all_servers_know_the_format() {
    for setup in Setup::all() {
        Setup {
            is_old: true,
            ..setup
        }
        .run(async |case| {
            let need_it = || {
                STORES.map(|it| {
                    case.pool
                        .volume(it)
                        .unwrap()
                        .record()
                        .needs()
                        .contains(&"duplicate-metadata")
                })
            };
            case.world.clock().sleep(Duration::from_secs(5)).await;
            assert_eq!(need_it(), [false; 3]);
            setup.withhold(&case.pool);
            until_converted(&case.world, &case.pool).await;
            assert_eq!(need_it(), [true; 3]);
            overwrite(&case.v, 3).await;
            with_only_duplicates(&case.world, &case.pool, &STORES, assert_intact).await;
            assert!(
                !case
                    .events
                    .any(|it| matches!(it, PoolEvent::MapRepaired { .. }))
            );
        });
    }
}

#[test]
fn a_conversion_beside_writes_survives_a_power_cut_after_each_write() {
    OLD.run(async |case| {
        case.world.record();
        NEW.withhold(&case.pool);
        case.pool.keeper().wake();
        for (chunk, name) in (240..).zip(["v", "c", "z", "v"]) {
            case.pool
                .volume(name)
                .unwrap()
                .write(chunk * PAGE, numbered(3, PAGE))
                .await
                .unwrap();
        }
        until_converted(&case.world, &case.pool).await;
        case.world.crashes(1, 1, |crash| {
            if !crash.is_in_sample(12) {
                return;
            }
            let world = case.world.with_images(crash.images);
            world.run(async {
                let (pool, _) = NEW.start(&world, [0]).await;
                assert_intact(&pool).await;
                until_converted(&world, &pool).await;
                with_only_duplicates(&world, &pool, &STORES, assert_intact).await;
            });
        });
    });
}

#[test]
fn a_store_without_room_keeps_its_reservation_and_is_converted_when_there_is_room() {
    case(&[32], 1, &["d0"], async |case| {
        OLD.withhold(&case.pool);
        // Replace `v` with a volume of 14 chunks. Those chunks and two chunks for the snapshot table fill a store of 1 MiB, so no
        // room is left for a duplicate of the table.
        case.pool.volume_delete("v").await.unwrap();
        let small = CreateVolume {
            size_bytes: 14 * CHUNK,
            ..request("v", 0, 1, &["d0"])
        };
        let case = Case {
            v: case.pool.volume_create(small).await.unwrap(),
            ..case
        };
        overwrite(&case.v, 1).await;
        case.take("first").await;
        case.fill_device("d0").await;
        case.reserve("s").await.unwrap();
        NEW.withhold(&case.pool);
        let lacks = || maps::without_duplicate(&case.pool);
        until(&case.world, 30, "the lack is known", || !lacks().is_empty()).await;
        assert!(
            matches!(&lacks()[..], [(store, why)] if store == STORES[0] && why.contains("MiB")),
            "{:?}",
            lacks()
        );
        case.v.write(0, numbered(2, 13 * CHUNK)).await.unwrap();
        case.assert_holds("s", 1).await;
        case.pool.volume_delete("d0-filler0").await.unwrap();
        until_converted(&case.world, &case.pool).await;
        until(&case.world, 5, "the lack is forgotten", || {
            lacks().is_empty()
        })
        .await;
    });
}

#[test]
fn duplicates_move_down_when_their_store_shrinks() {
    case(&[48], 4, &["d0"], async |case| {
        OLD.withhold(&case.pool);
        case.pool.store_sizes().chunk_bytes = PAGE as u32;
        case.take("old").await;
        overwrite(&case.v, 2).await;
        case.take("s").await;
        case.v.write(0, numbered(3, CHUNK)).await.unwrap();
        NEW.withhold(&case.pool);
        until_converted(&case.world, &case.pool).await;
        assert!(case.store().mirror().duplicate().unwrap().offset_bytes > 2 * MIB);
        let recorded = case.store().mirror().duplicate();
        case.delete("old").await.unwrap();
        // Hold the volume's snapshot lock. The duplicate of the table then moves, but the store's record cannot get its new
        // offset.
        let turn = case.pool.keeper().lock_snapshots(case.v.uuid()).await;
        let table = case.v.loaded_store().await.unwrap();
        until(&case.world, 60, "the duplicate has moved", || {
            table.awaits_record()
        })
        .await;
        case.world.clock().sleep(Duration::from_secs(5)).await;
        assert_eq!(case.store().mirror().duplicate(), recorded);
        let old = recorded.unwrap().offset_bytes;
        assert!(
            !table.written_in(old..old + PAGE).is_empty(),
            "the old duplicate is free"
        );
        drop(turn);
        until(&case.world, 60, "the store has shrunk", || {
            case.store().size_bytes() <= 2 * MIB
        })
        .await;
        until_converted(&case.world, &case.pool).await;
        with_only_duplicates(&case.world, &case.pool, &STORES[..1], async |pool| {
            let found = content(&pool.volume("v").unwrap(), "s").await.unwrap();
            assert!(found.iter().all(|it| *it == 2));
        })
        .await;
    });
}

#[test]
fn the_duplicate_of_a_map_makes_way_when_the_map_grows() {
    NEW.run(async |case| {
        let (map, bits) = (case.pool.volume("z:zeroing").unwrap(), 600_000);
        let before = map.mirror().duplicate();
        let turn = case
            .pool
            .keeper()
            .lock_snapshots(case.pool.volume("z").unwrap().uuid())
            .await;
        testing::extend_map(&case.pool, &map, 256..bits)
            .await
            .unwrap();
        drop(turn);
        assert_ne!(map.mirror().duplicate(), before);
        for part in volume::bit_sectors::parts_of(bits) {
            assert!(map.verify_bits(&part).await.unwrap().is_empty());
        }
        with_only_duplicates(&case.world, &case.pool, &STORES, assert_intact).await;
    });
}
