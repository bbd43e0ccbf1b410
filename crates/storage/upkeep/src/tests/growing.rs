//! A growth whose commit seems to fail, and is later found to have succeeded.

use super::without_quorum::on_config;
use super::*;
use block::simulation::Effect;
use volume_manager::pool::devices;

/// Grows `v` with a commit that reaches one disk of three. No further commit is possible until the faults of the other two are
/// cleared.
async fn grow_without_a_word(pool: &TestPool, world: &SimWorld, mib: u64) {
    for disk in [1, 2] {
        world.inject(disk, on_config(Effect::Error).after(1));
    }
    assert!(pool.volume_grow("v", mib * MIB).await.is_err());
}

/// Growing a volume returns an error, but its commit is later found to have succeeded. The pool must undo the growth: the
/// operator was told that it failed, initiators still know the old capacity, and the region log has the old size.
#[test]
fn a_growth_that_is_found_later_is_taken_back() {
    for mirrors in [1, 2] {
        let world = SimWorld::seeded(350 + mirrors as u64);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 3]).await;
            let volume = pool
                .volume_create(request("v", 8, mirrors, &["d0", "d1"][..mirrors]))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            let free = devices::list(&pool).await[0].free_bytes;
            grow_without_a_word(&pool, &world, 20).await;
            assert!(client.write(1).await);
            (1..3).for_each(|disk| world.clear_faults(disk));
            // The next commit discovers that the growth was committed.
            pool.volume_rename("v", "v").await.unwrap();
            assert_eq!(volume.size_bytes(), 8 * MIB);
            assert_eq!(devices::list(&pool).await[0].free_bytes, free);
            if mirrors > 1 {
                world.die(1);
                assert!(client.write(2).await, "the other copy goes");
                event(&world, &events, "detach", |event| {
                    matches!(event, PoolEvent::PlexDetached { .. })
                })
                .await;
                world.revive(1);
                devices::online(&pool, "d1", source(&world, 1))
                    .await
                    .unwrap();
                until(&world, 60, "whole", || is_whole(&volume)).await;
            }
            pool.volume_grow("v", 20 * MIB).await.unwrap();
            assert_eq!(volume.size_bytes(), 20 * MIB);
            client.check_all_of(0..8 * MIB).await;
            drop(pool);
            let (again, _) = open(&world, &[0, 1, 2]).await;
            assert_eq!(again.volume("v").unwrap().size_bytes(), 20 * MIB);
        });
    }
}

/// A copy that is detached while its volume grows has arbitrary data in the added part, so the resync must copy that part. Here
/// the added part begins in the middle of a region.
#[test]
fn the_new_part_is_copied_to_a_copy_that_was_away() {
    for restart in [false, true] {
        let world = SimWorld::seeded(370);
        world.run(async {
            let (mut pool, _) = pool(&world, &[64; 4]).await;
            let size_bytes = 8 * MIB + 4096;
            let request = CreateVolume {
                size_bytes,
                ..request("v", 8, 2, &["d0", "d3"])
            };
            let volume = pool.volume_create(request).await.unwrap();
            devices::fail(&pool, "d3").await.unwrap();
            // Let the keeper replace the keys on d3 first, so that the next commit is that of the growth.
            world.clock().sleep(Duration::from_secs(10)).await;
            let start = volume.record().plexes[1].columns[0].extents[0].offset_bytes;
            world.overwrite(3, start + size_bytes, &vec![0xee; 24 << 20]);
            if restart {
                // The growth returns an error, and only the next start finds that it was committed. Until then the region log has
                // the old size.
                grow_without_a_word(&pool, &world, 20).await;
                (1..3).for_each(|disk| world.clear_faults(disk));
                drop((pool, volume));
                pool = open(&world, &[0, 1, 2, 3]).await.0;
                keep(&pool);
            } else {
                pool.volume_grow("v", 20 * MIB).await.unwrap();
            }
            let volume = pool.volume("v").unwrap();
            assert_eq!(volume.size_bytes(), 20 * MIB);
            devices::online(&pool, "d3", source(&world, 3))
                .await
                .unwrap();
            until(&world, 60, "whole", || is_whole(&volume)).await;
            plexes_are_the_same(&world, &pool, &volume).await;
        });
    }
}

/// A snapshot store can be deleted while it shrinks. The shrinking then fails, but still keeps the store's last extents from
/// being reused. This test holds a volume's extents in the same way, and checks that they become free when they are released.
#[test]
fn space_that_a_failed_change_holds_is_free_after_its_volume_was_deleted() {
    let world = SimWorld::seeded(380);
    world.run(async {
        let (pool, _) = pool(&world, &[64]).await;
        let free = async || devices::list(&pool).await[0].free_bytes;
        let before = free().await;
        let creating = pool.volume_create(request("v", 8, 1, &["d0"]));
        let volume = creating.await.unwrap();
        let extents = volume.record().plexes[0].columns[0].extents.clone();
        let held = pool.lock().await.hold(extents);
        pool.volume_delete("v").await.unwrap();
        assert_eq!(free().await, before - 8 * MIB);
        pool.free_later(held, Some(volume));
        world.clock().sleep(Duration::from_secs(1)).await;
        assert_eq!(free().await, before);
    });
}
