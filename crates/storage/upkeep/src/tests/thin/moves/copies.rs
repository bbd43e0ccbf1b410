//! Moving the chunks of a thin volume must not reduce their redundancy. A migration or a conversion stalls while a new slab lacks
//! one of its copies. The pool also replaces the slabs of version 0.2.0, which store their table of chunks once and not twice.

use super::*;

#[test]
fn a_move_stalls_when_one_of_its_new_disks_dies_and_ends_when_that_is_back_or_replaced() {
    lose_a_new_disk(false);
    lose_a_new_disk(true);
}

fn lose_a_new_disk(is_replaced: bool) {
    let world = SimWorld::seeded(8201);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 5]).await;
        let v = pool
            .volume_create(thin("v", 16, 2, &["d0", "d1"]))
            .await
            .unwrap();
        put(&v, 0..100, 1).await;
        jobs::migrate(&pool, "v", to(&["d2", "d3"], Some(MIB)))
            .await
            .unwrap();
        world.clock().sleep(ms(1000)).await;
        let thin = v.record().thin.unwrap();
        let left_bytes = || {
            volume_manager::pool::thin::map(&pool)
                .bytes_to_move(thin.branch, volume::thin::Move::ToGroup(thin.group))
        };
        let before = left_bytes();
        world.die(2);
        world.clock().sleep(ms(30_000)).await;
        let reason = stall_of(&world, &pool, "v").await;
        assert!(reason.contains("fewer good copies"), "{reason}");
        assert!(
            before > 50 * CHUNK && left_bytes() == before,
            "{before} {}",
            left_bytes()
        );
        put(&v, 50..100, 2).await;
        let expected = if is_replaced {
            jobs::replace(&pool, "d2", "d4", None).await.unwrap();
            ["d3", "d4"]
        } else {
            world.revive(2);
            volume_manager::pool::devices::online(&pool, "d2", source(&world, 2))
                .await
                .unwrap();
            ["d2", "d3"]
        };
        jobs_end(&world, &pool).await;
        assert_eq!(copies_of(&pool, "v").await, expected);
        world.die(3);
        assert_holds(&v, 0..50, 1).await;
        assert_holds(&v, 50..100, 2).await;
    });
}

#[test]
fn a_conversion_does_not_switch_to_slabs_that_lack_a_copy() {
    let world = SimWorld::seeded(8202);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 5]).await;
        let request = CreateVolume {
            thin: false,
            ..thin("v", 8, 2, &["d0", "d1"])
        };
        let v = pool.volume_create(request).await.unwrap();
        put(&v, 0..100, 1).await;
        volume_manager::pool::moves::move_as_thin(
            &pool,
            "v",
            None,
            names(&["d2", "d3"]),
            Vec::new(),
            Some(MIB),
        )
        .await
        .unwrap();
        world.clock().sleep(ms(1000)).await;
        world.die(2);
        world.clock().sleep(ms(60_000)).await;
        let reason = stall_of(&world, &pool, "v").await;
        assert!(reason.contains("fewer good copies"), "{reason}");
        world.die(3);
        assert_holds(&v, 0..100, 1).await;
    });
}

#[test]
fn the_pool_replaces_slabs_that_have_one_table() {
    let world = SimWorld::seeded(8203);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 2]).await;
        let old_slabs = || {
            volume_manager::pool::thin::slabs(&pool)
                .iter()
                .filter(|it| it.has_one_table)
                .count()
        };
        testing::FORMATS_AS_0_2_0.set(true);
        let v = pool.volume_create(thin("v", 16, 2, &[])).await.unwrap();
        put(&v, 0..100, 1).await;
        testing::FORMATS_AS_0_2_0.set(false);
        assert!(old_slabs() > 1);
        world.clock().sleep(ms(180_000)).await;
        assert_eq!(old_slabs(), 0);
        assert_eq!(copies_of(&pool, "v").await, ["d0", "d1"]);
        assert_holds(&v, 0..100, 1).await;
    });
}

#[test]
fn an_old_slab_stays_while_its_successor_would_take_the_last_room() {
    let world = SimWorld::seeded(8204);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 2]).await;
        testing::FORMATS_AS_0_2_0.set(true);
        let v = pool.volume_create(thin("v", 16, 2, &[])).await.unwrap();
        put(&v, 0..100, 1).await;
        testing::FORMATS_AS_0_2_0.set(false);
        let mib = free_bytes(&pool).await / 2 / MIB - 3;
        pool.volume_create(CreateVolume {
            thin: false,
            ..thin("rest", mib, 2, &[])
        })
        .await
        .unwrap();
        let before = free_bytes(&pool).await;
        let has_old = || {
            volume_manager::pool::thin::slabs(&pool)
                .iter()
                .any(|it| it.has_one_table)
        };
        world.clock().sleep(ms(120_000)).await;
        assert!(has_old() && free_bytes(&pool).await >= before);
        assert!(!volume_manager::pool::thin::unrenewed_slabs(&pool).is_empty());
        pool.volume_delete("rest").await.unwrap();
        world.clock().sleep(ms(180_000)).await;
        assert!(!has_old() && volume_manager::pool::thin::unrenewed_slabs(&pool).is_empty());
    });
}
