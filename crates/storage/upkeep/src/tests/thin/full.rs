//! A pool that has no room for another slab.

use block::simulation::Stop;
use pool_config::{GiveUpSnapshots, SnapshotState};

use super::*;
use volume_manager::pool::KeepSnapshot;
use volume_manager::pool::{capacity, devices, replicas, snapshots, thin};

/// Writes new chunks from `first` on until one is refused, and returns that chunk.
pub(super) async fn fill_pool(volume: &Volume<SimDevice>, first: u64) -> u64 {
    let mut chunk = first;
    loop {
        match volume.write(chunk * CHUNK, chunk_of(9)).await {
            Ok(()) => chunk += 1,
            Err(error) if error.is_full() => return chunk,
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn a_full_pool_refuses_only_new_chunks_and_takes_them_once_a_disk_is_added() {
    let world = SimWorld::seeded(5200);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        let other = pool.volume_create(thin("other", 64, 1, &[])).await.unwrap();
        put(&other, 0..3, 1).await;
        let v = pool.volume_create(thin("v", 1024, 1, &[])).await.unwrap();
        let end = fill_pool(&v, 0).await;
        let free_bytes = pool.info().await.unwrap().free_bytes;
        assert!((4 * MIB..7 * MIB).contains(&free_bytes), "{free_bytes}");
        let shortage = thin::shortages(&pool)[&v.record().thin.unwrap().group];
        assert!(shortage.lasted > Duration::from_secs(18), "{shortage:?}");

        assert_holds(&v, 0..end, 9).await;
        put(&v, 0..4, 2).await;
        v.private_region().unwrap().commit(&keys(1)).await.unwrap();
        pool.volume_create(thin("new", 64, 1, &[])).await.unwrap();
        pool.volume_delete("other").await.unwrap();
        assert_eq!(fill_pool(&v, end).await, end + 3);

        let waiting = v.clone();
        let waiting = spawn(async move { put(&waiting, end + 3..end + 50, 3).await });
        world.clock().sleep(Duration::from_secs(5)).await;
        assert!(!waiting.is_done());
        world.add(48 * MIB, 512);
        add(&pool, &world, 1).await;
        until(&world, 5, "the write continues", || waiting.is_done()).await;
        assert_holds(&v, end + 3..end + 50, 3).await;
        assert!(thin::shortages(&pool).is_empty());
    });
}

#[test]
fn a_mirrored_group_gets_no_slab_with_one_copy_for_lack_of_room() {
    let world = SimWorld::seeded(5201);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[128, 32]).await;
        fill_pool(
            &pool.volume_create(thin("v", 1024, 2, &[])).await.unwrap(),
            0,
        )
        .await;
        let slabs = config(&pool).await.volumes.into_values();
        assert!(
            slabs
                .filter(|it| it.is_slab())
                .all(|it| it.plexes.len() == 2)
        );
    });
}

#[test]
fn a_thick_volume_gets_the_room_of_slabs_that_are_being_emptied() {
    let world = SimWorld::seeded(5202);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        let stays = pool
            .volume_create(thin("stays", 1024, 1, &[]))
            .await
            .unwrap();
        let mib = pool.info().await.unwrap().free_bytes / MIB - 2;
        fill_pool(
            &pool.volume_create(thin("v", 1024, 1, &[])).await.unwrap(),
            0,
        )
        .await;
        pool.volume_delete("v").await.unwrap();
        pool.volume_create(request("thick", mib, 1, &[]))
            .await
            .unwrap();
        assert!(thin::slabs(&pool).is_empty());
        pool.volume_delete("thick").await.unwrap();
        put(&stays, 0..1, 1).await;
    });
}

#[test]
fn snapshots_are_lost_in_order_and_only_if_they_may_be_and_free_something() {
    lose_snapshots(Some(GiveUpSnapshots::Any), &["v@old", "v@new", "other@s"]);
}

#[test]
fn a_new_pool_gives_up_only_the_snapshots_of_the_volume_that_is_written() {
    lose_snapshots(None, &["v@old", "v@new"]);
}

#[test]
fn a_pool_can_keep_all_snapshots() {
    lose_snapshots(Some(GiveUpSnapshots::None), &[]);
}

/// Writes to the thin volume `v` until the pool is full. `whose` is the pool's setting for which snapshots it may give up to make
/// room. Checks that exactly the `expected` snapshots are lost, in that order.
fn lose_snapshots(whose: Option<GiveUpSnapshots>, expected: &[&str]) {
    let world = SimWorld::seeded(5203);
    world.run(async {
        let (pool, events) = thin_pool(&world, &[64]).await;
        capacity::set(&pool, None, None, whose).await.unwrap();
        let mut volumes = BTreeMap::new();
        for (name, on) in [("v", &[][..]), ("other", &[]), ("apart", &["d0"])] {
            volumes.insert(
                name,
                pool.volume_create(thin(name, 1024, 1, on)).await.unwrap(),
            );
        }
        let order = [
            ("apart", "s"),
            ("other", "held"),
            ("other", "s"),
            ("v", "old"),
            ("v", "new"),
            ("v", "same"),
        ];
        for ((volume, name), time) in order.into_iter().zip(1..) {
            put(&volumes[volume], 0..2, time).await;
            take_snapshot(&pool, volume, name, time as i64).await;
        }
        put(&volumes["apart"], 0..2, 7).await;
        put(&volumes["other"], 0..2, 7).await;
        let hold = KeepSnapshot {
            held: Some(true),
            ..Default::default()
        };
        snapshots::keep(&pool, &names(&["other"]), "held", &hold)
            .await
            .unwrap();

        let end = fill_pool(&volumes["v"], 2).await;
        let lost = events.all().into_iter().filter_map(|event| match event {
            PoolEvent::SnapshotLost {
                volume, snapshot, ..
            } => Some(format!("{volume}@{snapshot}")),
            _ => None,
        });
        assert_eq!(Vec::from_iter(lost), expected);
        assert_eq!(
            snapshots::get(&pool, "v", "old").unwrap().1.state == SnapshotState::NoRoom,
            !expected.is_empty()
        );
        assert_holds(&volumes["v"], 2..end, 9).await;
        let (other, held) = snapshots::get(&pool, "other", "held").unwrap();
        assert!(
            other
                .read_snapshot(held.uuid, 0, CHUNK as usize)
                .await
                .unwrap()
                == chunk_of(2)
        );
    });
}

#[test]
fn snapshots_that_free_space_only_together_are_lost_too() {
    let world = SimWorld::seeded(5204);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        let v = pool.volume_create(thin("v", 1024, 1, &[])).await.unwrap();
        put(&v, 0..4, 1).await;
        take_snapshot(&pool, "v", "first", 1).await;
        take_snapshot(&pool, "v", "second", 2).await;
        let end = fill_pool(&v, 0).await;
        assert_eq!(v.record().good_snapshots().count(), 0);
        assert_eq!(u64::from(used_slots(&pool)), end);
    });
}

#[test]
fn a_new_clone_unmaps_in_a_full_pool() {
    let world = SimWorld::seeded(5205);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        fill_pool(
            &pool.volume_create(thin("v", 1024, 1, &[])).await.unwrap(),
            0,
        )
        .await;
        take_snapshot(&pool, "v", "s", 1).await;
        let clone = clone_of(&pool, "v", "s", "clone").await;
        clone.write_zeroes(0, 4 * CHUNK, true).await.unwrap();
        assert_holds(&clone, 0..4, 0).await;
        assert_holds(&pool.volume("v").unwrap(), 0..4, 9).await;
    });
}

#[test]
fn zeroes_that_are_written_to_holes_take_no_space() {
    let world = SimWorld::seeded(5206);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        let v = pool.volume_create(thin("v", 1024, 1, &[])).await.unwrap();
        put(&v, 1..2, 1).await;
        take_snapshot(&pool, "v", "s", 1).await;
        put(&v, 3..4, 1).await;
        // One write covers chunks 0 to 6, and is all zeroes except for chunk 5. Chunk 1 is shared with the snapshot, chunk 3
        // belongs only to the volume, and the others are holes.
        let mut data = aligned_buffer(7 * CHUNK as usize - 1024);
        data[5 * CHUNK as usize - 512..][..CHUNK as usize].copy_from_slice(&chunk_of(2));
        v.write(512, data.freeze()).await.unwrap();
        assert_eq!(used_slots(&pool), 4);
        for chunk in 0..7 {
            assert_holds(&v, chunk..chunk + 1, if chunk == 5 { 2 } else { 0 }).await;
        }
    });
}

#[test]
fn no_snapshot_is_given_up_for_a_write_that_fails_anyway() {
    let world = SimWorld::seeded(5207);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[32]).await;
        let v = pool.volume_create(thin("v", 1024, 1, &[])).await.unwrap();
        let end = fill_pool(&v, 0).await;
        for chunk in 0..3 {
            take_snapshot(&pool, "v", &format!("s{chunk}"), 1).await;
            v.write_zeroes(chunk * CHUNK, CHUNK, true).await.unwrap();
        }
        let write = |chunks| v.write(end * CHUNK, chunk_of(2).repeat(chunks).into());
        assert!(write(4).await.unwrap_err().is_full());
        assert_eq!(v.record().good_snapshots().count(), 3);
        write(2).await.unwrap();
        assert_eq!(v.record().good_snapshots().count(), 1);
    });
}

#[test]
fn an_unmap_of_part_of_a_shared_chunk_is_skipped_only_in_a_full_pool() {
    for (is_full, is_guest) in [(false, false), (false, true), (true, false), (true, true)] {
        let world = SimWorld::seeded(5208);
        world.run(async {
            let (pool, _) = thin_pool(&world, &[32]).await;
            let v = pool.volume_create(thin("v", 1024, 1, &[])).await.unwrap();
            put(&v, 0..1, 9).await;
            if is_full {
                fill_pool(&v, 1).await;
                world.clock().sleep(Duration::from_secs(5)).await;
            }
            take_snapshot(&pool, "v", "s", 1).await;
            let clone = clone_of(&pool, "v", "s", "clone").await;
            let writer = if is_guest {
                volume::Writer::Guest(&|| false)
            } else {
                volume::Writer::Patient
            };
            let began = world.time();
            while let Err(error) = clone.unmap_as(0, BLOCK, writer).await {
                assert!(
                    is_guest && matches!(error, VolumeError::NoSlot { .. }),
                    "{error}"
                );
                clone.wait_for_slot(0).await;
                assert!(world.time() < began + Duration::from_millis(500));
            }
            let (read, data) = clone.read(0, aligned_buffer(BLOCK as usize)).await;
            read.unwrap();
            assert_eq!(number_of(&data), if is_full { 9 } else { 0 });
        });
    }
}

#[test]
fn slabs_get_fewer_copies_while_a_disk_is_out_and_a_write_would_fail() {
    let world = SimWorld::seeded(5209);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[96, 96, 32]).await;
        let v = pool.volume_create(thin("v", 1024, 2, &[])).await.unwrap();
        put(&v, 0..1, 1).await;
        devices::fail(&pool, "d0").await.unwrap();
        let space = capacity::report(&pool).await.unwrap().unwrap();
        assert!(space.groups[0].free_bytes > 40 * MIB, "{space:?}");
        let copies = || {
            let slabs = thin::slabs(&pool)
                .into_iter()
                .filter_map(|it| thin::slab(&pool, it.number));
            Vec::from_iter(slabs.map(|it| it.record().plexes.len()))
        };
        let end = 32 * MIB / CHUNK;
        let never_full = async {
            while thin::shortages(&pool).is_empty() {
                world.clock().sleep(Duration::from_millis(20)).await;
            }
            panic!("the pool counts as full");
        };
        futures_lite::future::or(put(&v, 1..end, 1), never_full).await;
        assert!(matches!(copies()[..], [2, 2, .., 1]), "{:?}", copies());

        devices::online(&pool, "d0", source(&world, 0))
            .await
            .unwrap();
        until(&world, 300, "all slabs have two copies", || {
            copies().iter().all(|it| *it == 2)
        })
        .await;
        assert_holds(&v, 0..end, 1).await;
    });
}

#[test]
fn an_outgoing_point_gives_way_to_any_volume_and_before_other_snapshots() {
    for whose in [GiveUpSnapshots::None, GiveUpSnapshots::Own] {
        let world = SimWorld::seeded(5210);
        world.run(async {
            let (pool, events) = thin_pool(&world, &[48]).await;
            capacity::set(&pool, None, None, Some(whose)).await.unwrap();
            replicas::watch_outgoing_points(&pool, |_| [Uuid::max()].into());
            let v = pool.volume_create(thin("v", 1024, 1, &[])).await.unwrap();
            let db = pool.volume_create(thin("db", 64, 1, &[])).await.unwrap();
            for (volume, name) in [(&v, "own"), (&db, "daily"), (&db, "point")] {
                put(volume, 0..4, 1).await;
                take_snapshot(&pool, &volume.record().name, name, 1).await;
                put(volume, 0..4, 2).await;
            }
            let marked = pool.change_settings(&db, |record| {
                record.snapshots[1].group = Some(Uuid::max());
                Ok(())
            });
            marked.await.unwrap();
            fill_pool(&v, 4).await;
            let lost = events.all().into_iter().filter_map(|event| match event {
                PoolEvent::SnapshotLost { snapshot, .. } => Some(snapshot),
                _ => None,
            });
            let count = if whose == GiveUpSnapshots::Own { 2 } else { 1 };
            assert_eq!(Vec::from_iter(lost), ["point", "own"][..count]);
        });
    }
}

#[test]
fn the_point_of_a_thick_volume_gives_way_to_a_thin_one_and_its_other_snapshots_do_not() {
    let fill = |is_point: bool| {
        let world = SimWorld::seeded(5212);
        world.run(async {
            let (pool, _) = thin_pool(&world, &[96]).await;
            replicas::watch_outgoing_points(&pool, |_| [Uuid::max()].into());
            let v = pool.volume_create(thin("v", 1024, 1, &[])).await.unwrap();
            let db = pool
                .volume_create(crate::tests::request("db", 24, 1, &[]))
                .await
                .unwrap();
            take_snapshot(&pool, "db", "point", 1).await;
            let marked = pool.change_settings(&db, |record| {
                record.snapshots[0].group = is_point.then(Uuid::max);
                Ok(())
            });
            marked.await.unwrap();
            put(&db, 0..4, 2).await;
            let written = fill_pool(&v, 0).await;
            assert_holds(&db, 0..4, 2).await;
            (written, db.record().good_snapshots().count())
        })
    };
    let (with_point, with_other) = (fill(true), fill(false));
    assert_eq!((with_point.1, with_other.1), (0, 1));
    assert!(with_point.0 > with_other.0, "{with_point:?} {with_other:?}");
}

#[test]
fn the_keys_of_a_slab_with_only_two_places_need_neither_disk() {
    for (gone, left) in [("d0", 1), ("d1", 0)] {
        let world = SimWorld::seeded(5211);
        let world = world.run(async {
            let (pool, _) = thin_pool(&world, &[96, 96, 32]).await;
            let v = pool.volume_create(thin("v", 64, 2, &[])).await.unwrap();
            let third = devices::get(&pool, "d2").await.unwrap().uuid;
            let _all_its_room = pool.lock().await.take_room_for_keys(third).unwrap();
            put(&v, 0..4, 1).await;
            world.clock().sleep(Duration::from_secs(30)).await;
            devices::fail(&pool, gone).await.unwrap();
            put(&v, 4..8, 1).await;
            pool.close().await.unwrap();
            world.after(Stop::Kill, 1)
        });
        world.run(async {
            let (pool, _) = restart(&world, &[left, 2]).await;
            assert_holds(&pool.volume("v").unwrap(), 0..8, 1).await;
        });
    }
}
