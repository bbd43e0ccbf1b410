//! A pool of many volumes: shared commits, and who waits for the pool's lock.

use super::*;
use pool_config::Access;
use volume_manager::pool::testing::GATHER;
use volume_manager::pool::{devices, documents, servers};

const VOLUMES: usize = 100;
const GUEST: &str = "iqn.2026-11.dev.ringfence:guest";

/// `count` volumes with copies on d0 and d1, in a pool of `disks`.
async fn mirrored(world: &SimWorld, disks: usize, count: usize) -> (TestPool, Arc<EventList>) {
    let (pool, events) = pool(world, &vec![2048; disks]).await;
    for number in 0..count {
        let request = request(&format!("v{number}"), 1, 2, &["d0", "d1"]);
        pool.volume_create(request).await.unwrap();
    }
    world.clock().sleep(Duration::from_secs(5)).await;
    (pool, events)
}

async fn commits(pool: &TestPool) -> u64 {
    pool.info().await.unwrap().config_sequence
}

fn degraded(pool: &TestPool) -> usize {
    let volumes = pool.volumes().into_iter();
    let is_degraded =
        |volume: &Arc<Volume<_>>| !volume.record().plexes.iter().all(Plex::is_attached);
    volumes.filter(is_degraded).count()
}

/// Waits until `goal` volumes are degraded. Returns each count of degraded volumes that it has seen on the way.
async fn steps_to(world: &SimWorld, pool: &TestPool, goal: usize) -> Vec<usize> {
    let (mut seen, limit) = (vec![degraded(pool)], world.time() + Duration::from_secs(60));
    while seen.last() != Some(&goal) {
        assert!(world.time() < limit, "{seen:?}");
        world.clock().sleep(Duration::from_micros(200)).await;
        seen.push(degraded(pool));
        seen.dedup();
    }
    seen
}

fn lose(pool: &TestPool, name: &str) {
    let published = pool.published();
    let device = published.devices.values().find(|it| it.name() == name);
    device.unwrap().fail("it is gone");
    pool.keeper().wake();
}

#[test]
fn a_lost_device_is_detached_from_all_volumes_in_one_commit_and_attached_in_few() {
    let world = SimWorld::seeded(4901);
    world.run(async {
        let (pool, events) = mirrored(&world, 3, VOLUMES).await;
        // These volumes have dirty regions, so their region logs must be written before the detach.
        for volume in pool.volumes().iter().step_by(10) {
            assert!(Client::new(volume).write(0).await);
        }
        let before = commits(&pool).await;
        lose(&pool, "d1");
        assert_eq!(steps_to(&world, &pool, VOLUMES).await, [0, VOLUMES]);
        // One commit detaches the plexes of all volumes, and the other records that the device has failed.
        assert_eq!(commits(&pool).await - before, 2);
        world.clock().sleep(Duration::from_secs(1)).await;
        let all = events.all();
        let detached = all
            .iter()
            .filter(|it| matches!(it, PoolEvent::PlexDetached { .. }));
        assert_eq!(detached.count(), VOLUMES);

        devices::release(&pool, "d1").await.unwrap();
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        let steps = steps_to(&world, &pool, 0).await;
        assert!(steps.len() <= 4, "{steps:?}");
    });
}

#[test]
fn the_keys_of_many_volumes_move_with_few_commits() {
    let world = SimWorld::seeded(4902);
    world.run(async {
        let (pool, _) = mirrored(&world, 4, VOLUMES).await;
        let (before, lost) = (
            commits(&pool).await,
            devices::get(&pool, "d1").await.unwrap().uuid,
        );
        let on_lost = || {
            let volumes = pool.volumes();
            let records = volumes.iter().map(|volume| volume.record());
            records
                .filter(|it| it.keys.iter().any(|keys| keys.extent.device == lost))
                .count()
        };
        assert_eq!(on_lost(), VOLUMES);
        lose(&pool, "d1");
        until(&world, 60, "the keys move", || on_lost() == 0).await;
        assert!(pool.volumes().iter().all(|it| it.record().keys.len() == 3));
        // Each volume's record has changed three times, but the volumes must have shared their commits.
        let needed = commits(&pool).await - before;
        assert!(needed < VOLUMES as u64 / 2, "{needed}");
    });
}

#[test]
fn a_volume_that_hangs_holds_up_no_other() {
    let world = SimWorld::seeded(4903);
    world.run(async {
        let (pool, _) = mirrored(&world, 3, 10).await;
        let hanging = pool.change_plexes(&pool.volume("v3").unwrap()).await;
        let began = world.time();
        lose(&pool, "d1");
        assert_eq!(steps_to(&world, &pool, 9).await, [0, 9]);
        assert!(world.time() - began < 2 * GATHER);
        drop(hanging);
        steps_to(&world, &pool, 10).await;
    });
}

#[test]
fn a_write_waits_little_longer_for_a_hung_disk_among_many_volumes() {
    let pause = |count| {
        let world = SimWorld::seeded(4904);
        world.run(async {
            let (pool, _) = mirrored(&world, 3, count).await;
            world.hang(1);
            let began = world.time();
            let clients: Vec<_> = pool.volumes().iter().map(Client::new).collect();
            let writes = clients.iter().map(|it| block::join::boxed(it.write(0)));
            assert!(!block::join::join_all(writes).await.contains(&false));
            world.time() - began
        })
    };
    let (one, many) = (pause(1), pause(VOLUMES));
    assert!(many < one.mul_f64(1.2), "{many:?} against {one:?}");
}

#[test]
fn a_revoke_goes_ahead_of_queued_commits() {
    let world = SimWorld::seeded(4905);
    world.run(async {
        let (pool, _) = mirrored(&world, 3, 1).await;
        let before = commits(&pool).await;
        let queued = (0..VOLUMES).map(|number| {
            let pool = pool.clone();
            spawn(async move {
                let volume = pool.volume("v0").unwrap();
                let change = pool.change_settings(&volume, |record| {
                    record.labels.insert("n".into(), number.to_string());
                    Ok(())
                });
                change.await.unwrap();
            })
        });
        let queued: Vec<_> = queued.collect();
        world.landings(1).await;
        pool.grant("v0", GUEST, Access::None).await.unwrap();
        let done = queued.iter().filter(|task| task.is_done()).count();
        assert!(done <= 2, "{done}");
        until(&world, 60, "the others end", || {
            queued.iter().all(|it| it.is_done())
        })
        .await;
        assert_eq!(commits(&pool).await - before, VOLUMES as u64 + 1);
    });
}

#[test]
fn the_heartbeat_and_the_states_of_devices_need_no_lock() {
    let world = SimWorld::seeded(4906);
    world.run(async {
        let (pool, _) = mirrored(&world, 2, 0).await;
        let _held = pool.lock().await;
        let living = pool.clone();
        spawn(async move { servers::run_heartbeat(&living).await });
        assert_eq!(devices::states(&pool).await.len(), 2);
        // The heartbeat also checks that each disk has not been exchanged. It must notice a blank disk although the pool's lock
        // is held.
        world.blank(1);
        let published = pool.published();
        let is_noticed = || published.devices.values().any(|it| !it.is_online());
        until(&world, 5, "the blank disk is noticed", is_noticed).await;
    });
}

#[test]
fn a_shared_commit_that_fails_refuses_the_writes_of_all_volumes_until_it_succeeds() {
    let world = SimWorld::seeded(4907);
    world.run(async {
        let (pool, _) = mirrored(&world, 3, VOLUMES).await;
        world.fail(2, false, true, false);
        lose(&pool, "d1");
        let refusing = || {
            let volumes = pool.volumes();
            volumes
                .iter()
                .filter(|it| it.writes_refused().is_some())
                .count()
        };
        until(&world, 10, "writes are refused", || refusing() == VOLUMES).await;
        assert_eq!(degraded(&pool), 0);
        world.fail(2, false, false, false);
        until(&world, 30, "writes are allowed", || refusing() == 0).await;
        assert_eq!(degraded(&pool), VOLUMES);
    });
}

#[test]
fn a_record_that_does_not_fit_fails_alone() {
    let world = SimWorld::seeded(4908);
    world.run(async {
        let (pool, _) = pool(&world, &[64, 64, 64]).await;
        for name in ["a", "b", "c", "d", "e"] {
            pool.volume_create(request(name, 1, 1, &[])).await.unwrap();
        }
        for (size, number) in [1 << 20, 1 << 16, 1].into_iter().zip(0..) {
            for count in 0.. {
                let name = format!("{number}-{count}");
                match documents::keep(&pool, "filler", &name, vec![0; size]).await {
                    Ok(()) => {}
                    Err(PoolError::ConfigFull { .. }) => break,
                    Err(error) => panic!("{error}"),
                }
            }
        }
        let (pool, volumes) = (&pool, pool.volumes());
        let changes = volumes.iter().map(|volume| {
            block::join::boxed(async move {
                let length = if volume.record().name == "c" {
                    10_000
                } else {
                    1
                };
                let label = move |record: &mut VolumeRecord| {
                    record.labels.insert("n".into(), "x".repeat(length));
                };
                pool.change_plexes(volume).await.commit_shared(label).await
            })
        });
        let outcomes = block::join::join_all(changes).await;
        let worked: Vec<bool> = outcomes.iter().map(Result::is_ok).collect();
        assert_eq!(worked, [true, true, false, true, true]);
    });
}
