//! Slabs that are missing, damaged or reverted, and a configuration that is older than the slabs.

use pool_device::counter::Counters;
use reservation::LostUntil;

use super::super::rolled_back::{RECORDED, start};
use super::*;
use block::simulation::Stop;
use volume_manager::pool::{Lack, Recovery};
use volume_manager::pool::{devices, forecast, recover_keys, repair, servers};

mod crashes;

/// Creates three thin volumes. `a` and `b` share a slab on d0, and `c` has a slab on d1. A thin volume also has small plexes of
/// its own, which hold no chunks. Those of `a` and `b` are not on d0.
async fn three_volumes(world: &SimWorld, pool: &TestPool) {
    for (disk, mib) in [(0, 64), (1, 64), (2, 64), (3, 128)] {
        world.add(mib * MIB, 512);
        if disk > 0 {
            add(pool, world, disk).await;
        }
    }
    prepare(pool).await;
    for request in [
        thin("a", 8, 1, &[]),
        thin("b", 8, 1, &[]),
        thin("c", 8, 1, &["d1"]),
    ] {
        pool.volume_create(request).await.unwrap();
    }
    pool.volume_create(request("filler", 80, 1, &["d3"]))
        .await
        .unwrap();
    add(pool, world, 0).await;
    for (name, number) in [("a", 1), ("b", 2), ("c", 3)] {
        put(&pool.volume(name).unwrap(), 0..2, number).await;
    }
    let d0 = devices::get(pool, "d0").await.unwrap().uuid;
    assert!(
        volume_manager::pool::thin::slab(pool, 0)
            .unwrap()
            .record()
            .plexes[0]
            .is_on(d0)
    );
}

pub(super) async fn with_three_volumes(world: &SimWorld) -> TestPool {
    let (pool, _) = start(world, &[], Counters::new()).await;
    three_volumes(world, &pool).await;
    pool
}

/// Returns a copy of the disks as after the daemon is killed. In that copy, the table of the slab on d0 is damaged in both places
/// where the slab stores it.
fn with_damaged_table(world: &SimWorld, pool: &TestPool) -> SimWorld {
    let extent = volume_manager::pool::thin::slab(pool, 0)
        .unwrap()
        .record()
        .plexes[0]
        .columns[0]
        .extents[0];
    let after = world.after(Stop::Kill, 1);
    let geometry = volume::thin::Geometry::new(2 * MIB, CHUNK as u32, true).unwrap();
    for table in geometry.table_offsets() {
        after.overwrite(0, extent.offset_bytes + table, &filled(666));
    }
    after
}

/// Checks the pool while the slab on d0 is unusable: reads of `a` and `b` fail, their keys can still be changed, and `c` works.
/// Returns the advice that the pool gives the operator for `a`.
async fn only_readers_stop(pool: &TestPool) -> String {
    for name in ["a", "b"] {
        let volume = pool.volume(name).unwrap();
        assert!(get(&volume, 0).await.is_err());
        volume
            .private_region()
            .unwrap()
            .commit(&keys(5))
            .await
            .unwrap();
    }
    let c = pool.volume("c").unwrap();
    assert_holds(&c, 0..2, 3).await;
    assert_eq!(volume_manager::pool::thin::trouble(pool, &c), None);
    let trouble = volume_manager::pool::thin::trouble(pool, &pool.volume("a").unwrap()).unwrap();
    assert!(trouble.reason.contains("slab:0"), "{trouble:?}");
    trouble.advice
}

/// Checks that `b` still asks for `accept-older-data`, although that command was run for `a`. Then it runs the command for `b`,
/// and returns the volume.
async fn accept_b(pool: &TestPool) -> Arc<Volume<SimDevice>> {
    let fault = pool.volume_reopen("b").await.unwrap().fault().unwrap();
    assert!(fault.contains("accept-older-data b"), "{fault}");
    pool.volume_accept_rollback("b", None).await.unwrap()
}

#[test]
fn a_missing_slab_stops_its_readers_as_forecast_until_its_device_returns() {
    let world = SimWorld::seeded(5300);
    let world = world.run(async {
        let pool = with_three_volumes(&world).await;
        let devices = devices::list(&pool).await;
        let others = devices
            .iter()
            .filter(|it| it.name != "d0")
            .map(|it| it.uuid);
        let forecast = forecast::with(&pool, &others.collect()).await;
        assert_eq!(
            forecast.examples,
            [("a".into(), Lack::Data), ("b".into(), Lack::Data)]
        );
        world.after(Stop::Kill, 1)
    });
    world.run(async {
        let (pool, _) = start(&world, &[1, 2, 3], Counters::new()).await;
        assert!(
            only_readers_stop(&pool)
                .await
                .contains("bring its devices back")
        );
        world.clock().sleep(Duration::from_secs(10)).await;
        devices::online(&pool, "d0", source(&world, 0))
            .await
            .unwrap();
        assert_holds(&pool.volume("a").unwrap(), 0..2, 1).await;
    });
}

#[test]
fn an_entry_that_a_failed_disk_has_lost_is_written_again_when_the_disk_returns() {
    (5304..5310).for_each(lose_an_entry);
}

fn lose_an_entry(seed: u64) {
    let world = SimWorld::seeded(seed);
    let world = world.run(async {
        let pool = with_three_volumes(&world).await;
        let a = pool.volume("a").unwrap();
        a.write(5 * CHUNK, chunk_of(4)).await.unwrap();
        let published = pool.published();
        published
            .devices
            .values()
            .find(|it| it.name() == "d0")
            .unwrap()
            .fail("it has lost power");
        world.power_cycle(0);
        devices::online(&pool, "d0", source(&world, 0))
            .await
            .unwrap();
        put(&a, 5..6, 6).await;
        world.after(Stop::PowerCut, 1)
    });
    world.run(async {
        let (pool, _) = start(&world, &[0, 1, 2, 3], Counters::new()).await;
        assert_holds(&pool.volume("a").unwrap(), 5..6, 6).await;
    });
}

#[test]
fn a_slab_that_is_lost_or_damaged_can_be_given_up_or_deleted_with_its_volumes() {
    for (is_damaged, is_given_up) in [(false, true), (true, true), (false, false)] {
        let world = SimWorld::seeded(5301);
        let world = world.run(async {
            let pool = with_three_volumes(&world).await;
            let refusal = volume_manager::pool::thin::give_up_lost_slabs(&pool, "a").await;
            assert!(matches!(
                refusal,
                Err(PoolError::Job(JobError::Nothing { .. }))
            ));
            match is_damaged {
                true => with_damaged_table(&world, &pool),
                false => world.after(Stop::Kill, 1),
            }
        });
        world.run(async {
            let disks = if is_damaged {
                &[0, 1, 2, 3][..]
            } else {
                &[1, 2, 3]
            };
            let (pool, events) = start(&world, disks, Counters::new()).await;
            volume_manager::pool::thin::set_sizes(&pool, small_sizes());
            assert!(
                only_readers_stop(&pool)
                    .await
                    .contains("a --without-lost-slabs")
            );
            world.clock().sleep(Duration::from_secs(20)).await;
            let damage = events
                .all()
                .into_iter()
                .filter(|it| matches!(it, PoolEvent::SlabDamaged { stopped: 2, .. }));
            assert_eq!(damage.count(), usize::from(is_damaged));
            let refusal = pool
                .volume_accept_rollback("a", None)
                .await
                .map(drop)
                .unwrap_err();
            assert!(
                refusal.to_string().contains("--without-lost-slabs"),
                "{refusal}"
            );
            if is_given_up {
                volume_manager::pool::thin::give_up_lost_slabs(&pool, "a")
                    .await
                    .unwrap();
                let a = pool.volume_accept_rollback("a", None).await.unwrap();
                assert_holds(&a, 0..2, 0).await;
                put(&a, 0..1, 4).await;
                assert_holds(&*accept_b(&pool).await, 0..2, 0).await;
            } else {
                pool.volume_delete("a").await.unwrap();
                pool.volume_delete("b").await.unwrap();
            }
            until(&world, 30, "only a missing slab is gone", || {
                volume_manager::pool::thin::slab(&pool, 0).is_some() == is_damaged
            })
            .await;
            assert_holds(&pool.volume("c").unwrap(), 0..2, 3).await;
        });
    }
}

#[test]
fn a_lost_sector_of_a_table_costs_only_its_own_chunks_and_only_when_an_operator_says_so() {
    let world = SimWorld::seeded(5311);
    let world = world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        volume_manager::pool::thin::set_sizes(
            &pool,
            ThinSizes {
                least_slab_bytes: 16 * MIB,
                most_slab_bytes: 16 * MIB,
                ..small_sizes()
            },
        );
        let volume = pool.volume_create(thin("a", 16, 1, &[])).await.unwrap();
        for chunk in 0..90 {
            put(&volume, chunk..chunk + 1, chunk + 1).await;
        }
        let slab = volume_manager::pool::thin::slab(&pool, 0).unwrap().record();
        let after = world.after(Stop::Kill, 1);
        let geometry = volume::thin::Geometry::new(slab.size_bytes, CHUNK as u32, true).unwrap();
        for table in geometry.table_offsets() {
            after.damage(
                0,
                slab.plexes[0].columns[0].extents[0].offset_bytes + table + BLOCK,
                damage::kind(),
            );
        }
        after
    });
    let assert_rest = async |pool: &TestPool| {
        let (volume, mut lost) = (pool.volume("a").unwrap(), 0);
        for chunk in 0..90 {
            match get(&volume, chunk).await.unwrap() {
                0 => lost += 1,
                number => assert_eq!(number, chunk + 1),
            }
        }
        // A corrupted sector of the slab's table loses the entries of 30 chunks. An unreadable sector loses the whole 4 KiB block
        // of the table, which has the entries of all 90.
        assert_eq!(lost, if damage::is_rot() { 30 } else { 90 });
    };
    let world = world.run(async {
        let (pool, events) = restart(&world, &[0]).await;
        assert!(get(&pool.volume("a").unwrap(), 40).await.is_err());
        volume_manager::pool::thin::give_up_lost_slabs(&pool, "a")
            .await
            .unwrap();
        assert!(get(&pool.volume("a").unwrap(), 40).await.is_err());
        let volume = pool.volume_accept_rollback("a", None).await.unwrap();
        assert_rest(&pool).await;
        let lost = if damage::is_rot() { 1 } else { 8 };
        assert!(
            events.any(
                |it| matches!(it, PoolEvent::SlabSectorsGivenUp { sectors, .. } if *sectors == lost)
            ),
            "{:?}",
            events.all()
        );
        put(&volume, 100..140, 7).await;
        world.after(Stop::PowerCut, 1)
    });
    world.run(async { assert_rest(&restart(&world, &[0]).await.0).await });
}

#[test]
fn a_reverted_slab_stops_its_readers_until_each_is_accepted() {
    for is_running in [true, false] {
        let world = SimWorld::seeded(5302);
        world.run(async {
            let mut pool = with_three_volumes(&world).await;
            world.clock().sleep(2 * RECORDED).await;
            let old = world.image(0);
            put(&pool.volume("a").unwrap(), 0..4, 5).await;
            take_snapshot(&pool, "a", "s", 0).await;
            world.clock().sleep(2 * RECORDED).await;
            let check = async |pool: &TestPool| {
                assert!(
                    only_readers_stop(pool)
                        .await
                        .ends_with("accept-older-data a'")
                );
                let a = pool.volume_accept_rollback("a", None).await.unwrap();
                assert_holds(&a, 0..2, 1).await;
                assert_holds(&a, 2..4, 0).await;
                assert!(!a.record().snapshots[0].is_good());
                assert_holds(&*accept_b(pool).await, 0..2, 2).await;
            };
            if is_running {
                world.swap(0, old);
                world.reconnect(0);
                assert!(get(&pool.volume("a").unwrap(), 0).await.is_err());
                devices::online(&pool, "d0", source(&world, 0))
                    .await
                    .unwrap();
            } else {
                let next = world.after(Stop::Kill, 1);
                next.swap(0, old);
                pool = start(&next, &[0, 1, 2, 3], Counters::new()).await.0;
            }
            check(&pool).await;
        });
    }
}

#[test]
fn after_a_recovery_nothing_is_erased_until_the_operator_agrees() {
    let world = SimWorld::seeded(5303);
    let (world, next_branch) = world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 3]).await;
        put(
            &pool.volume_create(thin("a", 8, 1, &["d0"])).await.unwrap(),
            0..2,
            1,
        )
        .await;
        let b = pool.volume_create(thin("b", 8, 1, &["d0"])).await.unwrap();
        world.clock().sleep(Duration::from_secs(3)).await;
        // Save the configuration on d0, to restore it later. It will lack the slab that `b` gets below, and the branch of `c`.
        let mut devices = config(&pool).await.devices.into_values();
        let start = pool_device::label::CONFIG_OFFSET_BYTES;
        let mut old = vec![
            0;
            devices
                .find(|it| it.name == "d0")
                .unwrap()
                .config_length_bytes() as usize
        ];
        world.image(0).read(start, &mut old);
        put(&b, 0..2, 2).await;
        put(
            &pool.volume_create(thin("c", 8, 1, &["d0"])).await.unwrap(),
            0..3,
            3,
        )
        .await;
        let after = world.after(Stop::Kill, 1);
        after.overwrite(0, start, &old);
        (after, config(&pool).await.pool.next_branch)
    });
    world.run(async {
        let recovery = Recovery::survey(vec![source(&world, 0)], None, world.clock())
            .await
            .unwrap();
        assert!(recovery.info().volumes.iter().all(|volume| volume.complete));
        recovery.go_on().await.unwrap();
        let (pool, _) = restart(&world, &[0]).await;
        assert!(config(&pool).await.pool.next_branch > next_branch + 1000);
        for (name, number) in [("a", 1), ("b", 2)] {
            assert_holds(&*recover_keys(&pool, name).await, 0..2, number).await;
        }
        pool.volume_delete("a").await.unwrap();
        world.clock().sleep(Duration::from_secs(20)).await;
        assert!(volume_manager::pool::thin::is_reclaim_held(&pool));
        assert_eq!(used_slots(&pool), 7);
        volume_manager::pool::thin::reclaim(&pool).await.unwrap();
        until(&world, 30, "the rest is erased", || used_slots(&pool) == 2).await;
        assert!(volume_manager::pool::thin::reclaim(&pool).await.is_err());
        assert_holds(&pool.volume("b").unwrap(), 0..2, 2).await;
        delete_all(&world, &pool).await;
    });
}

#[test]
fn a_volume_whose_own_copy_is_lost_keeps_its_chunks_and_snapshots() {
    for is_running in [true, false] {
        let world = SimWorld::seeded(5310);
        world.run(async {
            let mut pool = with_three_volumes(&world).await;
            take_snapshot(&pool, "a", "s", 0).await;
            if is_running {
                let published = pool.published();
                published
                    .devices
                    .values()
                    .find(|it| it.name() == "d3")
                    .unwrap()
                    .fail("it is gone");
                world.clock().sleep(Duration::from_secs(3)).await;
            } else {
                pool = start(&world.after(Stop::Kill, 1), &[0, 1, 2], Counters::new())
                    .await
                    .0;
                let fault = pool.volume("a").unwrap().fault().unwrap();
                assert!(fault.contains("a --without-lost-slabs"), "{fault}");
            }
            volume_manager::pool::thin::give_up_lost_slabs(&pool, "a")
                .await
                .unwrap();
            let a = pool.volume_accept_rollback("a", None).await.unwrap();
            assert_holds(&a, 0..2, 1).await;
            a.write_atomic(0, chunk_of(4)).await.unwrap();
            let old = a
                .read_snapshot(a.record().snapshots[0].uuid, 0, CHUNK as usize)
                .await;
            assert!(old.unwrap() == chunk_of(1));
            assert_eq!(pool.volume("b").unwrap().record().rolled_back, None);
        });
    }
}

#[test]
fn a_volume_whose_own_copy_was_reverted_keeps_its_chunks_and_snapshots() {
    let world = SimWorld::seeded(5313);
    let world = world.run(async {
        let pool = with_three_volumes(&world).await;
        let a = pool.volume("a").unwrap();
        a.write_atomic(0, chunk_of(4)).await.unwrap();
        world.clock().sleep(2 * RECORDED).await;
        let old = world.image(3);
        put(&a, 0..2, 5).await;
        take_snapshot(&pool, "a", "s", 0).await;
        put(&a, 1..2, 6).await;
        world.clock().sleep(2 * RECORDED).await;
        let next = world.after(Stop::Kill, 1);
        next.swap(3, old);
        next
    });
    world.run(async {
        // Start the pool twice. The first start detects the reverted disk, and the volume must still wait for the operator after
        // the second start.
        start(&world, &[0, 1, 2, 3], Counters::new()).await;
        let next = world.after(Stop::Kill, 1);
        let (pool, _) = start(&next, &[0, 1, 2, 3], Counters::new()).await;
        let fault = pool.volume("a").unwrap().fault().unwrap();
        assert!(fault.contains("accept-older-data a"), "{fault}");
        let a = pool.volume_accept_rollback("a", None).await.unwrap();
        assert_holds(&a, 1..2, 6).await;
        for chunk in 0..2 {
            let old = a.read_snapshot(a.record().snapshots[0].uuid, chunk * CHUNK, CHUNK as usize);
            assert!(old.await.unwrap() == chunk_of(5));
        }
    });
}

#[test]
fn a_whole_pool_that_was_reverted_is_accepted_volume_by_volume() {
    let world = SimWorld::seeded(5311);
    let (world, counters) = world.run(async {
        let (pool, _) = start(&world, &[], Counters::new()).await;
        world.add(64 * MIB, 512);
        add(&pool, &world, 0).await;
        prepare(&pool).await;
        for name in ["a", "b"] {
            put(
                &pool.volume_create(thin(name, 8, 1, &[])).await.unwrap(),
                0..2,
                1,
            )
            .await;
        }
        world.clock().sleep(2 * RECORDED).await;
        let old = world.image(0);
        put(&pool.volume("a").unwrap(), 0..2, 2).await;
        world.clock().sleep(2 * RECORDED).await;
        (world.with_images(vec![old]), servers::counters(&pool))
    });
    world.run(async {
        let (pool, _) = start(&world, &[0], counters).await;
        assert!(volume_manager::pool::thin::is_reclaim_held(&pool));
        for name in ["a", "b"] {
            let fault = pool.volume(name).unwrap().fault().unwrap();
            assert!(
                fault.contains(&format!("accept-older-data {name}")),
                "{fault}"
            );
            pool.volume_accept_rollback(name, None).await.unwrap();
            assert_holds(&*recover_keys(&pool, name).await, 0..2, 1).await;
        }
        volume_manager::pool::thin::reclaim(&pool).await.unwrap();
        delete_all(&world, &pool).await;
    });
}

async fn recover_keys(pool: &TestPool, name: &str) -> Arc<Volume<SimDevice>> {
    let token = recover_keys::inspect(pool, name).await.unwrap().versions[0].token;
    recover_keys::recover(pool, name, "d0", token, LostUntil::Registered)
        .await
        .unwrap()
}

#[test]
fn a_thin_volume_is_reopened_with_the_last_copy_of_its_mirrored_slab() {
    let world = SimWorld::seeded(5312);
    world.run(async {
        let (pool, events) = thin_pool(&world, &[64; 5]).await;
        let v = pool.volume_create(thin("v", 8, 2, &[])).await.unwrap();
        put(&v, 0..2, 1).await;
        let (slab, published) = (
            volume_manager::pool::thin::slab(&pool, 0).unwrap(),
            pool.published(),
        );
        let mut devices = Vec::from_iter(slab.record().plexes.iter().map(|it| it.log.device));
        let is_own = |device: &Uuid| v.record().plexes.iter().any(|it| it.is_on(*device));
        devices.sort_by_key(is_own);
        assert!(!is_own(&devices[0]));
        let [last, first] = [0, 1].map(|at| published.devices[&devices[at]].clone());
        repair::suspend(&pool, 0).await.unwrap();
        devices::fail(&pool, &first.name()).await.unwrap();
        v.write(0, chunk_of(2)).await.unwrap();
        last.fail("it has lost power");
        let disk = last.name()[1..].parse().unwrap();
        devices::online(&pool, &last.name(), source(&world, disk))
            .await
            .unwrap();
        assert!(
            events.any(|it| matches!(it, PoolEvent::VolumeReopened { volume } if volume == "v"))
        );
        assert!(v.flush().await.is_err());
        assert_holds(&pool.volume("v").unwrap(), 1..2, 1).await;
    });
}

::damage::also_unreadable! {
    a_lost_sector_of_a_table_costs_only_its_own_chunks_and_only_when_an_operator_says_so,
}
