//! A thin volume with one copy keeps all its data on its old disk until its move has ended.

use super::relocation::{check_family, family};
use super::room::{has_yielded, leave_free};
use super::*;
use volume_manager::pool::{devices, moves};

const WAYS: [&str; 4] = ["migrate", "restrict", "evacuate", "replace"];

/// Begins to move `base` and its clone from d0 to d1. Each job copies 1 MiB/s, and only one runs at a time.
async fn begin(pool: &TestPool, way: &str) {
    jobs::set_limit(pool, Some(1)).await.unwrap();
    let rate = Some(MIB);
    match way {
        "migrate" => drop(
            jobs::migrate(pool, "base", to(&["d1"], rate))
                .await
                .unwrap(),
        ),
        "restrict" => {
            moves::restrict(pool, "base", &names(&["d1"]))
                .await
                .unwrap();
            jobs::control(pool, "base", JobControl::Rate(rate))
                .await
                .unwrap();
        }
        "evacuate" => {
            // An evacuation chooses the emptiest device. Fill d2, so that it chooses d1.
            leave_free(pool, "d2", 8).await;
            jobs::evacuate(pool, "d0", rate).await.unwrap();
        }
        _ => drop(jobs::replace(pool, "d0", "d1", rate).await.unwrap()),
    }
}

/// Creates the thin volume `base`, its snapshot and its clone on d0. With `shares_slabs`, the unrelated volume `other` has chunks
/// in the same slabs.
async fn volumes(world: &SimWorld, shares_slabs: bool) -> TestPool {
    let (pool, _) = family(world, 1, &["d0"]).await;
    if !shares_slabs {
        pool.volume_delete("other").await.unwrap();
    }
    put(&pool.volume("base").unwrap(), 40..90, 1).await;
    world.clock().sleep(ms(5000)).await;
    pool
}

/// Waits until d1 has complete copies of `count` slabs.
async fn copied(world: &SimWorld, pool: &TestPool, count: usize) {
    let d1 = devices::get(pool, "d1").await.unwrap().uuid;
    let is_copied = |slab: &&Arc<Volume<SimDevice>>| {
        let at = slab.record().plexes.iter().position(|it| it.is_on(d1));
        slab.key().is_slab() && at.is_some_and(|at| slab.mirror().stale_bytes(at) == 0)
    };
    until(world, 120, "slabs are on d1", || {
        pool.volumes_and_stores().iter().filter(is_copied).count() >= count
    })
    .await;
    // Wait long enough that the job of a copied slab could end, if it did not have to wait for the rest of the move.
    world.clock().sleep(ms(1200)).await;
}

/// Writes to `base` and to its clone during a move. It overwrites chunks, and writes so many new ones that they need another
/// slab.
async fn use_meanwhile(pool: &TestPool) {
    put(&pool.volume("base").unwrap(), 40..128, 4).await;
    put(&pool.volume("clone").unwrap(), 40..60, 5).await;
}

async fn check_all(pool: &TestPool) {
    check_family(pool).await;
    assert_holds(&pool.volume("base").unwrap(), 40..128, 4).await;
    assert_holds(&pool.volume("clone").unwrap(), 40..60, 5).await;
}

fn lose_the_new_disk(way: &str) {
    for shares_slabs in [false, true] {
        let world = SimWorld::seeded(6500);
        let world = world.run(async {
            let pool = volumes(&world, shares_slabs).await;
            begin(&pool, way).await;
            copied(&world, &pool, 1).await;
            use_meanwhile(&pool).await;
            assert!(!jobs::list(&pool).await.is_empty());
            world.die(1);
            world.clock().sleep(ms(30_000)).await;
            check_all(&pool).await;
            devices::fail_forced(&pool, "d1").await.unwrap();
            put(&pool.volume("base").unwrap(), 40..128, 4).await;
            pool.volume("base").unwrap().flush().await.unwrap();
            pool.volume("clone").unwrap().flush().await.unwrap();
            world.after(block::simulation::Stop::PowerCut, 1)
        });
        world.run(async {
            let (pool, _) = restart(&world, &[0, 2]).await;
            check_all(&pool).await;
        });
    }
}

#[test]
fn a_migration_loses_nothing_with_its_new_disk() {
    lose_the_new_disk("migrate");
}

#[test]
fn a_restriction_loses_nothing_with_its_new_disk() {
    lose_the_new_disk("restrict");
}

#[test]
fn an_evacuation_loses_nothing_with_its_new_disk() {
    lose_the_new_disk("evacuate");
}

#[test]
fn a_replacement_loses_nothing_with_its_new_disk() {
    lose_the_new_disk("replace");
}

#[test]
fn the_old_disk_is_not_needed_when_the_jobs_have_ended() {
    for way in WAYS {
        for shares_slabs in [false, true] {
            let world = SimWorld::seeded(6510);
            world.run(async {
                let pool = volumes(&world, shares_slabs).await;
                begin(&pool, way).await;
                copied(&world, &pool, 1).await;
                use_meanwhile(&pool).await;
                jobs_end(&world, &pool).await;
                for name in ["base", "clone"] {
                    assert_eq!(copies_of(&pool, name).await, ["d1"], "{way} {name}");
                }
                let base = pool.volume("base").unwrap().record();
                for slab in volume_manager::pool::thin::slabs_read_by(&pool, &base) {
                    assert_eq!(slab.record().placement, base.placement, "{way}");
                }
                world.die(0);
                check_all(&pool).await;
            });
        }
    }
}

#[test]
fn a_migration_whose_new_disk_has_died_can_be_cancelled_or_gets_a_replacement() {
    for (shares_slabs, is_cancelled) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let world = SimWorld::seeded(6520);
        world.run(async {
            let pool = volumes(&world, shares_slabs).await;
            begin(&pool, "migrate").await;
            copied(&world, &pool, 1).await;
            let late = clone_of(&pool, "base", "s", "late").await;
            world.die(1);
            use_meanwhile(&pool).await;
            let reason = stall_of(&world, &pool, "base").await;
            assert!(
                reason.contains("job cancel base") && !reason.contains("lost-slabs"),
                "{reason}"
            );
            devices::fail_forced(&pool, "d1").await.unwrap();
            if is_cancelled {
                jobs::control(&pool, "base", JobControl::Cancel)
                    .await
                    .unwrap();
            } else {
                jobs::replace(&pool, "d1", "d2", None).await.unwrap();
            }
            jobs_end(&world, &pool).await;
            let device = if is_cancelled { "d0" } else { "d2" };
            let placement = [devices::get(&pool, device).await.unwrap().uuid];
            for name in ["base", "clone", "late"] {
                assert_eq!(copies_of(&pool, name).await, [device], "{name}");
            }
            for slab in volume_manager::pool::thin::slabs_read_by(&pool, &late.record()) {
                assert_eq!(slab.record().placement, placement);
            }
            check_all(&pool).await;
            assert_holds(&late, 0..40, 1).await;
        });
    }
}

#[test]
fn a_mirror_that_moves_to_one_copy_keeps_both_old_ones_until_the_end() {
    let world = SimWorld::seeded(6530);
    world.run(async {
        let (pool, _) = family(&world, 2, &["d0", "d2"]).await;
        put(&pool.volume("base").unwrap(), 40..90, 1).await;
        let request = Migrate {
            mirrors: Some(1),
            with_related: true,
            ..to(&["d1"], Some(MIB))
        };
        jobs::migrate(&pool, "base", request).await.unwrap();
        copied(&world, &pool, 1).await;
        use_meanwhile(&pool).await;
        world.die(1);
        stall_of(&world, &pool, "base").await;
        jobs::control(&pool, "base", JobControl::Cancel)
            .await
            .unwrap();
        jobs_end(&world, &pool).await;
        assert_eq!(copies_of(&pool, "base").await, ["d0", "d2"]);
        check_all(&pool).await;
    });
}

#[test]
fn a_volume_with_its_own_slabs_needs_no_room_on_its_old_disk() {
    let world = SimWorld::seeded(6540);
    world.run(async {
        let pool = volumes(&world, false).await;
        leave_free(&pool, "d0", 4).await;
        begin(&pool, "migrate").await;
        copied(&world, &pool, 2).await;
        world.die(1);
        world.clock().sleep(ms(30_000)).await;
        check_family(&pool).await;
        assert_holds(&pool.volume("base").unwrap(), 40..90, 1).await;
    });
}

#[test]
fn a_full_old_disk_stops_neither_the_move_nor_its_guests() {
    for way in WAYS {
        for shares_slabs in [false, true] {
            let world = SimWorld::seeded(6550);
            world.run(async {
                let pool = volumes(&world, shares_slabs).await;
                leave_free(&pool, "d0", 4).await;
                if way == "evacuate" || way == "replace" {
                    // The volume `filler` has to leave d0 too, and needs room.
                    world.add(256 * MIB, 512);
                    add(&pool, &world, 3).await;
                    match way {
                        "replace" => jobs::replace(&pool, "d0", "d3", Some(16 * MIB)).await,
                        _ => jobs::evacuate(&pool, "d0", Some(16 * MIB)).await,
                    }
                    .unwrap();
                } else {
                    begin(&pool, way).await;
                    let base = pool.volume("base").unwrap().record();
                    assert_eq!(moves::lacks_old_copy(&pool, &base), shares_slabs);
                }
                use_meanwhile(&pool).await;
                jobs_end(&world, &pool).await;
                world.die(0);
                check_all(&pool).await;
            });
        }
    }
}

#[test]
fn a_move_that_version_0_4_0_has_begun_ends() {
    for shares_slabs in [false, true] {
        let world = SimWorld::seeded(6560);
        let world = world.run(async {
            let pool = volumes(&world, shares_slabs).await;
            migrate_chunks(&pool, "base", to(&["d1"], Some(MIB))).await;
            world.clock().sleep(ms(2000)).await;
            assert_eq!(copies_of(&pool, "base").await, ["d0+d1"]);
            world.after(block::simulation::Stop::PowerCut, 1)
        });
        world.run(async {
            let (pool, _) = restart(&world, &[0, 1, 2]).await;
            use_meanwhile(&pool).await;
            jobs_end(&world, &pool).await;
            assert_eq!(copies_of(&pool, "base").await, ["d1"]);
            world.die(0);
            check_all(&pool).await;
        });
    }
}

#[test]
fn a_move_of_slabs_pauses_takes_no_new_volume_and_gives_its_room_to_guests() {
    let world = SimWorld::seeded(6570);
    world.run(async {
        let (pool, events) = thin_pool(&world, &[64, 64]).await;
        let v = pool.volume_create(thin("v", 16, 1, &["d0"])).await.unwrap();
        put(&v, 0..200, 1).await;
        let before = v.record();
        jobs::migrate(&pool, "v", to(&["d1"], Some(MIB)))
            .await
            .unwrap();
        copied(&world, &pool, 4).await;
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        world.clock().sleep(ms(1000)).await;
        let paused = jobs::list(&pool).await;
        assert!(
            matches!(&paused[..], [it] if it.state == JobState::Paused),
            "{paused:?}"
        );
        let copying = async || config(&pool).await.volumes;
        let records = copying().await;
        world.clock().sleep(ms(10_000)).await;
        assert_eq!(copying().await, records);

        let guest = pool.volume_create(thin("guest", 16, 1, &["d1"])).await;
        let guest = guest.unwrap();
        let group = |it: &Volume<SimDevice>| it.record().thin.unwrap().group;
        assert_ne!(group(&guest), group(&v));
        leave_free(&pool, "d1", 4).await;
        put(&guest, 0..80, 2).await;
        jobs_end(&world, &pool).await;
        assert!(has_yielded(&events));
        assert_eq!(v.record(), before);
        assert_holds(&v, 0..200, 1).await;
    });
}

#[test]
fn a_move_of_slabs_whose_target_is_evacuated_says_so_and_can_be_cancelled() {
    let world = SimWorld::seeded(6580);
    world.run(async {
        let pool = volumes(&world, false).await;
        begin(&pool, "migrate").await;
        copied(&world, &pool, 1).await;
        jobs::evacuate(&pool, "d1", None).await.unwrap();
        let reason = stall_of(&world, &pool, "base").await;
        assert!(
            reason.contains("are evacuated") && reason.contains("job cancel base"),
            "{reason}"
        );
        jobs::control(&pool, "base", JobControl::Cancel)
            .await
            .unwrap();
        jobs_end(&world, &pool).await;
        devices::remove(&pool, "d1").await.unwrap();
        check_family(&pool).await;
    });
}
