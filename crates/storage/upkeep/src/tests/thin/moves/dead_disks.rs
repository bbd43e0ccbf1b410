//! A disk dies during a move, or after it.

use super::*;
use volume_manager::pool::repair::{self, RepairAfter};
use volume_manager::pool::{devices, moves};

/// A volume with the number 1 in its first 100 chunks.
async fn written(pool: &TestPool, request: CreateVolume) -> Arc<Volume<SimDevice>> {
    let volume = pool.volume_create(request).await.unwrap();
    put(&volume, 0..100, 1).await;
    volume
}

async fn settle(world: &SimWorld, pool: &TestPool) {
    world.clock().sleep(ms(60_000)).await;
    jobs_end(world, pool).await;
}

async fn uses(pool: &TestPool, volume: &str, device: &str) -> bool {
    copies_of(pool, volume).await.concat().contains(device)
}

#[test]
fn a_move_restricts_only_a_volume_that_was_restricted() {
    for kind in [request, thin] {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (pool, _) = thin_pool(&world, &[256, 256, 128, 128, 128]).await;
            repair::set_after(&pool, RepairAfter::Seconds(5))
                .await
                .unwrap();
            for (name, on) in [
                ("a", &["d0", "d1"][..]),
                ("b", &["d0", "d1"]),
                ("free", &[]),
            ] {
                written(&pool, kind(name, 8, 2, on)).await;
                if on.is_empty() {
                    take_snapshot(&pool, name, "s", 0).await;
                }
                jobs::migrate(&pool, name, to(&["d2", "d3"], None))
                    .await
                    .unwrap();
            }
            settle(&world, &pool).await;
            for part in pool.volumes_and_stores() {
                let name = part.record().name.clone();
                assert_eq!(copies_of(&pool, &name).await, ["d2", "d3"], "{name}");
                assert!(!name.starts_with("free") || part.record().placement.is_empty());
            }
            devices::fail(&pool, "d3").await.unwrap();
            settle(&world, &pool).await;
            assert!(!uses(&pool, "free", "d3").await);
            // `a` and `b` are restricted to d2 and d3, so the repair could not replace d3. Lift their restrictions in turn. For
            // thin volumes that tests two cases: `a` still shares its slabs with `b`, and afterwards `b` is their only user.
            for name in ["a", "b"] {
                assert!(uses(&pool, name, "d3").await, "{name}");
                moves::restrict(&pool, name, &[]).await.unwrap();
                settle(&world, &pool).await;
                assert!(!uses(&pool, name, "d3").await, "{name}");
            }
            world.die(2);
            for volume in pool.volumes() {
                assert!(volume.record().placement.is_empty());
                assert_holds(&volume, 0..100, 1).await;
            }
        });
    }
}

#[test]
fn a_moved_thin_volume_outgrows_its_target_and_can_be_restricted_again() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[256, 32, 64]).await;
        let v = written(&pool, thin("v", 32, 1, &[])).await;
        jobs::migrate(&pool, "v", to(&["d1"], None)).await.unwrap();
        jobs_end(&world, &pool).await;
        put(&v, 100..512, 1).await;
        moves::restrict(&pool, "v", &names(&["d0"])).await.unwrap();
        jobs_end(&world, &pool).await;
        assert_eq!(copies_of(&pool, "v").await, ["d0"]);
        assert_eq!(v.record().placement.len(), 1);
        assert_holds(&v, 0..512, 1).await;
    });
}

#[test]
fn the_replacement_of_a_dead_target_takes_its_place_in_every_job() {
    for kind in [request, thin] {
        for job in ["migrate", "replace", "evacuate"] {
            let world = SimWorld::seeded(3);
            world.run(async {
                let (pool, _) = thin_pool(&world, &[64; 5]).await;
                let keys_on = names(&["d0", "d1", "d2"]);
                let v = written(
                    &pool,
                    CreateVolume {
                        keys_on,
                        ..kind("v", 8, 2, &["d0", "d1"])
                    },
                )
                .await;
                moves::restrict(&pool, "v", &names(&["d0", "d1", "d2"]))
                    .await
                    .unwrap();
                let rate = Some(MIB / 4);
                match job {
                    "migrate" => drop(
                        jobs::migrate(&pool, "v", to(&["d1", "d2"], rate))
                            .await
                            .unwrap(),
                    ),
                    "replace" => drop(jobs::replace(&pool, "d0", "d2", rate).await.unwrap()),
                    _ => drop(jobs::evacuate(&pool, "d0", rate).await.unwrap()),
                }
                world.clock().sleep(ms(1000)).await;
                world.die(2);
                devices::fail_forced(&pool, "d2").await.unwrap();
                jobs::replace(&pool, "d2", "d4", None).await.unwrap();
                settle(&world, &pool).await;
                assert_eq!(copies_of(&pool, "v").await, ["d1", "d4"], "{job}");
                assert!(devices::get(&pool, "d2").await.is_err(), "{job}");
                assert_eq!(devices::get(&pool, "d0").await.is_err(), job == "replace");
                world.die(1);
                assert_holds(&v, 0..100, 1).await;
            });
        }
    }
}

#[test]
fn a_lost_scratch_volume_holds_up_no_mirror_and_both_advised_ways_work() {
    for (is_deleted, waits) in [(false, false), (false, true), (true, false), (true, true)] {
        let world = SimWorld::seeded(4);
        world.run(async {
            let (pool, _) = thin_pool(&world, &[64; 4]).await;
            let db = written(&pool, request("db", 8, 2, &["d0", "d1"])).await;
            written(&pool, thin("scratch", 8, 1, &["d1"])).await;
            world.die(1);
            devices::fail_forced(&pool, "d1").await.unwrap();
            let replace = async || jobs::replace(&pool, "d1", "d3", Some(MIB / 4)).await;
            let refusal = replace().await.unwrap_err().to_string();
            assert!(
                refusal.contains("are being rebuilt")
                    && refusal.contains("scratch --without-lost-slabs"),
                "{refusal}"
            );
            if waits {
                settle(&world, &pool).await;
                assert_eq!(copies_of(&pool, "db").await, ["d0", "d3"]);
            }
            if is_deleted {
                pool.volume_delete("scratch").await.unwrap();
            } else {
                volume_manager::pool::thin::give_up_lost_slabs(&pool, "scratch")
                    .await
                    .unwrap();
                let scratch = pool.volume_accept_rollback("scratch", None).await.unwrap();
                put(&scratch, 0..2, 2).await;
            }
            world.clock().sleep(ms(5000)).await;
            replace().await.unwrap();
            settle(&world, &pool).await;
            assert!(devices::get(&pool, "d1").await.is_err());
            world.die(0);
            assert_holds(&db, 0..100, 1).await;
        });
    }
}

#[test]
fn a_move_that_has_lost_chunks_says_so_and_its_advice_works() {
    let world = SimWorld::seeded(5);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 4]).await;
        written(&pool, thin("v", 8, 1, &["d0"])).await;
        migrate_chunks(&pool, "v", to(&["d1"], Some(MIB))).await;
        world.clock().sleep(ms(1500)).await;
        world.die(1);
        world.clock().sleep(ms(30_000)).await;
        let reason = stall_of(&world, &pool, "v").await;
        assert!(
            reason.contains("v --without-lost-slabs") && reason.contains("device fail d1 --force"),
            "{reason}"
        );
        devices::fail_forced(&pool, "d1").await.unwrap();
        world.clock().sleep(ms(5000)).await;
        let reason = stall_of(&world, &pool, "v").await;
        assert!(
            reason.contains("give those chunks up with `ringfence volume accept"),
            "{reason}"
        );
        volume_manager::pool::thin::give_up_lost_slabs(&pool, "v")
            .await
            .unwrap();
        let v = pool.volume_accept_rollback("v", None).await.unwrap();
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        jobs_end(&world, &pool).await;
        assert_eq!(copies_of(&pool, "v").await, ["d0"]);
        assert_holds(&v, 0..1, 0).await;
        assert_holds(&v, 70..100, 1).await;
        put(&v, 0..70, 2).await;
    });
}

#[test]
fn a_cancel_gives_both_copies_to_what_was_written_during_a_stalled_move() {
    let world = SimWorld::seeded(6);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[128, 128, 64, 64, 64]).await;
        let v = written(&pool, thin("v", 16, 2, &[])).await;
        jobs::migrate(&pool, "v", to(&["d2", "d3"], Some(MIB)))
            .await
            .unwrap();
        world.clock().sleep(ms(1000)).await;
        world.die(2);
        stall_of(&world, &pool, "v").await;
        put(&v, 100..150, 1).await;
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        jobs_end(&world, &pool).await;
        assert!(v.record().placement.is_empty());
        world.die(3);
        assert_holds(&v, 0..150, 1).await;
    });
}

#[test]
fn a_job_that_copies_again_is_no_longer_stalled() {
    let world = SimWorld::seeded(7);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 3]).await;
        let v = pool
            .volume_create(request("v", 24, 1, &["d0"]))
            .await
            .unwrap();
        put(&v, 0..384, 1).await;
        jobs::migrate(&pool, "v", to(&["d1"], Some(MIB)))
            .await
            .unwrap();
        world.fail(0, true, true, false);
        stall_of(&world, &pool, "v").await;
        world.fail(0, false, false, false);
        while job_of(&pool, "v").await.unwrap().done_bytes < 16 * MIB {
            world.clock().sleep(ms(100)).await;
        }
        assert_eq!(job_of(&pool, "v").await.unwrap().state, JobState::Running);
    });
}
