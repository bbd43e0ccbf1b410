//! What an operator can do when the migration of a thin volume cannot finish: cancel it, or migrate to other devices.

use super::relocation::{check_family, family};
use super::*;
use volume_manager::pool::{devices, jobs};

/// The volume `v` has ten chunks on d0.
async fn small_volume(world: &SimWorld) -> (TestPool, Arc<Volume<SimDevice>>) {
    let (pool, _) = thin_pool(world, &[64; 4]).await;
    let v = pool.volume_create(thin("v", 4, 1, &["d0"])).await.unwrap();
    put(&v, 0..10, 1).await;
    (pool, v)
}

async fn evacuate(world: &SimWorld, pool: &TestPool, device: &str) {
    jobs::evacuate(pool, device, None).await.unwrap();
    let is_done = || {
        pool.volumes_and_stores()
            .iter()
            .all(|it| it.record().job.is_none())
    };
    until(world, 60, "the evacuation ends", is_done).await;
}

#[test]
fn a_move_whose_devices_are_evacuated_can_be_cancelled_after_its_last_chunk() {
    let world = SimWorld::seeded(5900);
    world.run(async {
        let (pool, v) = small_volume(&world).await;
        migrate_chunks(&pool, "v", to(&["d1"], Some(2 * CHUNK))).await;
        world.clock().sleep(ms(1500)).await;
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        evacuate(&world, &pool, "d1").await;
        // The evacuation has moved the migration's new slab off d1. That slab has room for the remaining chunks, so all can be
        // copied.
        jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
        world.clock().sleep(ms(20_000)).await;
        let reason = stall_of(&world, &pool, "v").await;
        assert!(
            reason.contains("are evacuated") && reason.contains("job cancel v"),
            "{reason}"
        );
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        jobs_end(&world, &pool).await;
        assert_eq!(copies_of(&pool, "v").await, ["d0"]);
        assert_holds(&v, 0..10, 1).await;
        delete_all(&world, &pool).await;
    });
}

#[test]
fn a_move_can_be_cancelled_when_its_device_dies_under_the_own_copy() {
    let world = SimWorld::seeded(5910);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 4]).await;
        let v = pool.volume_create(thin("v", 4, 1, &["d0"])).await.unwrap();
        jobs::migrate(&pool, "v", to(&["d1"], None)).await.unwrap();
        while v.record().job.is_none() {
            world.landings(1).await;
        }
        world.die(1);
        let reason = stall_of(&world, &pool, "v").await;
        assert!(
            reason.contains("job cancel v") && v.record().job.is_some(),
            "{reason}"
        );
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        jobs_end(&world, &pool).await;
        put(&v, 0..2, 1).await;
        assert_eq!(copies_of(&pool, "v").await, ["d0"]);
    });
}

#[test]
fn a_cancellation_also_returns_a_clone_that_was_made_on_the_new_devices() {
    let world = SimWorld::seeded(5920);
    world.run(async {
        let (pool, _) = family(&world, 1, &["d0"]).await;
        migrate_chunks(&pool, "base", to(&["d1"], Some(MIB))).await;
        world.clock().sleep(ms(1000)).await;
        let late = clone_of(&pool, "base", "s", "late").await;
        let placement = pool.volume("base").unwrap().record().placement.clone();
        assert_ne!(late.record().placement, placement);
        jobs::control(&pool, "late", JobControl::Cancel)
            .await
            .unwrap();
        jobs_end(&world, &pool).await;
        assert_eq!(late.record().placement, placement);
        for name in ["base", "clone", "late"] {
            assert_eq!(copies_of(&pool, name).await, ["d0"], "{name}");
        }
        check_family(&pool).await;
    });
}

#[test]
fn a_new_move_replaces_a_return_that_finds_no_room() {
    let world = SimWorld::seeded(5930);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 4]).await;
        let v = pool.volume_create(thin("v", 4, 1, &["d0"])).await.unwrap();
        put(&v, 0..40, 1).await;
        migrate_chunks(&pool, "v", to(&["d1"], Some(MIB))).await;
        world.clock().sleep(ms(1000)).await;
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        let size_mib = devices::get(&pool, "d0").await.unwrap().free_bytes / MIB - 4;
        pool.volume_create(request("filler", size_mib, 1, &["d0"]))
            .await
            .unwrap();
        // Write new chunks into the slots on d0 that the migration has freed. The chunks that have moved to d1 then find no room
        // to return.
        let mut chunk = 40;
        while chunk < 64 && v.write(chunk * CHUNK, chunk_of(2)).await.is_ok() {
            chunk += 1;
        }
        jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
        let reason = stall_of(&world, &pool, "v").await;
        assert!(reason.contains("volume migrate v --to"), "{reason}");
        jobs::migrate(&pool, "v", to(&["d2"], None)).await.unwrap();
        jobs_end(&world, &pool).await;
        assert_eq!(copies_of(&pool, "v").await, ["d2"]);
        assert_holds(&v, 0..40, 1).await;
        assert_holds(&v, 40..chunk, 2).await;
    });
}
