//! The keeper does not scan volumes that need no work: they *rest*. Any change that causes work must wake them.

use super::*;
use block::simulation::{Effect, Fault, Operations};
use volume_manager::pool::jobs;
use volume_manager::pool::jobs::{JobControl, Migrate};
use volume_manager::pool::testing::ROUND;

fn awake(pool: &TestPool) -> Vec<u16> {
    let volumes = pool.awake_volumes();
    volumes.iter().map(|volume| volume.lun()).collect()
}

async fn all_rest(world: &SimWorld, pool: &TestPool) {
    world.clock().sleep(2 * TICK).await;
    until(world, 20, "rest", || awake(pool).is_empty()).await;
}

/// Creates a plain volume on d0 and a mirrored one on d1 and d2, and waits until the keeper no longer scans them. A timer marks
/// every volume as changed once in 5 minutes. A test must finish well before that, or the timer would hide a missing wake-up.
async fn resting(world: &SimWorld) -> (TestPool, Arc<EventList>, [Arc<Volume<SimDevice>>; 2]) {
    let (pool, events) = pool(world, &[64; 4]).await;
    let plain = pool.volume_create(request("plain", 2, 1, &["d0"])).await;
    let mirrored = request("mirrored", 2, 2, &["d1", "d2"]);
    let mirrored = pool.volume_create(mirrored).await;
    all_rest(world, &pool).await;
    (pool, events, [plain.unwrap(), mirrored.unwrap()])
}

#[test]
fn keys_that_cannot_have_more_copies_are_no_work_until_a_device_comes() {
    let world = SimWorld::seeded(290);
    world.run(async {
        let (pool, _) = pool(&world, &[64]).await;
        let volume = pool.volume_create(request("v", 2, 1, &[])).await.unwrap();
        all_rest(&world, &pool).await;
        for disk in 1..3 {
            world.add(64 * MIB, 512);
            add(&pool, &world, disk).await;
        }
        until(&world, 20, "copies", || volume.record().keys.len() == 3).await;
        all_rest(&world, &pool).await;
    });
}

#[test]
fn a_write_wakes_a_mirror_until_its_log_is_clean_and_no_other_volume() {
    let world = SimWorld::seeded(291);
    world.run(async {
        let (pool, _, [plain, mirrored]) = resting(&world).await;
        assert!(Client::new(&plain).write(0).await);
        assert!(Client::new(&mirrored).write(0).await);
        world.clock().sleep(2 * TICK).await;
        assert_eq!(awake(&pool), [mirrored.lun()]);
        assert!(!mirrored.mirror().dirty().is_empty());
        all_rest(&world, &pool).await;
        assert!(mirrored.mirror().dirty().is_empty());
    });
}

#[test]
fn a_copy_of_the_keys_that_misses_a_commit_is_repaired() {
    let world = SimWorld::seeded(292);
    world.run(async {
        let (pool, events, [plain, _]) = resting(&world).await;
        world.inject(0, Fault::new(Effect::Error).on(Operations::CHANGES).once());
        let region = plain.private_region().unwrap();
        region.commit(&keys(1)).await.unwrap();
        let repaired = |event: &PoolEvent| matches!(event, PoolEvent::KeysReplicaRepaired { .. });
        until(&world, 10, "repair", || events.any(repaired)).await;
        all_rest(&world, &pool).await;
    });
}

#[test]
fn an_atomic_write_that_is_stuck_gets_its_end() {
    let stuck = (0..4).filter(|skip| {
        let world = SimWorld::seeded(296);
        world.run(async {
            let (pool, _, [plain, _]) = resting(&world).await;
            let fault = Fault::new(Effect::Error).on(Operations::CHANGES);
            world.inject(0, fault.after(*skip));
            let _ = plain.write_atomic(0, filled(1)).await;
            let was_stuck = plain.has_stuck_intents();
            world.clear_faults(0);
            until(&world, 10, "its end", || !plain.has_stuck_intents()).await;
            all_rest(&world, &pool).await;
            was_stuck
        })
    });
    assert!(stuck.count() > 0);
}

#[test]
fn a_device_that_fails_without_a_word_to_the_keeper_costs_a_mirror_its_plex() {
    let world = SimWorld::seeded(293);
    world.run(async {
        let (pool, _, [_, mirrored]) = resting(&world).await;
        let device = mirrored.record().plexes[0].extents().next().unwrap().device;
        pool.handle_of(device).unwrap().fail("on purpose");
        let is_out = || !mirrored.record().plexes[0].is_attached();
        until(&world, 10, "detach", is_out).await;
    });
}

#[test]
fn a_job_is_carried_to_its_end() {
    let world = SimWorld::seeded(294);
    world.run(async {
        let (pool, _, [plain, _]) = resting(&world).await;
        let to = Migrate {
            to: names(&["d3"]),
            ..Migrate::default()
        };
        jobs::migrate(&pool, "plain", to).await.unwrap();
        jobs::control(&pool, "plain", JobControl::Pause)
            .await
            .unwrap();
        world.clock().sleep(Duration::from_secs(20)).await;
        assert_eq!(awake(&pool), [plain.lun()], "also when it is paused");
        jobs::control(&pool, "plain", JobControl::Resume)
            .await
            .unwrap();
        until(&world, 20, "the end", || plain.record().job.is_none()).await;
        all_rest(&world, &pool).await;
        assert_eq!(plain.mirror().regions(), 0, "its region log is gone");
    });
}

#[test]
fn the_clock_marks_each_once_in_a_round() {
    let world = SimWorld::seeded(295);
    world.run(async {
        let (pool, _, volumes) = resting(&world).await;
        let change_marks = || {
            let each = volumes.each_ref();
            each.map(|volume| pool.keeper().volume(volume.uuid()).keys.change_marks())
        };
        let before = change_marks();
        world.clock().sleep(ROUND).await;
        assert_eq!(change_marks(), before.map(|change_marks| change_marks + 1));
    });
}

#[test]
fn a_watcher_hears_of_every_volume_once_and_then_only_of_those_that_change() {
    let world = SimWorld::seeded(299);
    world.run(async {
        let (pool, _, [plain, mirrored]) = resting(&world).await;
        let watcher = pool.watch_volumes();
        // The periodic timer also reports LUNs that no volume has.
        let changed = || {
            let luns = watcher.take().into_iter();
            luns.filter(|lun| *lun < 2).collect::<Vec<_>>()
        };
        assert_eq!(changed(), [plain.lun(), mirrored.lun()]);
        world.clock().sleep(20 * TICK).await;
        assert!(changed().is_empty());
        assert!(Client::new(&mirrored).write(0).await);
        assert_eq!(changed(), [mirrored.lun()]);
        all_rest(&world, &pool).await;
        watcher.take();
        assert!(pool.volume_with(plain.uuid()).is_some());
        pool.volume_delete("plain").await.unwrap();
        assert_eq!(changed(), [plain.lun()]);
        assert!(pool.volume_with(plain.uuid()).is_none());
    });
}
