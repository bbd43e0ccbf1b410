//! Servers that reach the same devices, and the serving mark that the active one writes.

use super::*;
use block::simulation::Task;
use pool_device::mark::{MARK_BYTES, MARK_OFFSET_BYTES, Server, ServingMark};
use volume_manager::pool::Recovery;
use volume_manager::pool::{devices, servers};

fn computer(name: &str, number: u128) -> Server {
    Server {
        computer: name.into(),
        boot: Uuid::from_u128(number),
        daemon: Uuid::from_u128(1),
    }
}

async fn open_as(world: &SimWorld, disks: &[usize], server: Server) -> Result<TestPool, PoolError> {
    let sources = disks.iter().map(|disk| source(world, *disk)).collect();
    Ok(Arc::new(
        Pool::open_as(sources, server, world.clock()).await?,
    ))
}

/// Runs the heartbeat, as a daemon does, until the returned task is cancelled.
fn live(pool: &TestPool) -> Task<()> {
    let pool = pool.clone();
    spawn(async move { servers::run_heartbeat(&pool).await })
}

/// A pool on new disks, served by `stor1`.
async fn served(world: &SimWorld, disks: usize) -> (TestPool, Task<()>) {
    let pool = open_as(world, &[], computer("stor1", 1)).await.unwrap();
    let life = live(&pool);
    for disk in 0..disks {
        world.add(64 * MIB, 512);
        add(&pool, world, disk).await;
    }
    world.clock().sleep(Duration::from_secs(2)).await;
    (pool, life)
}

fn mark(world: &SimWorld, disk: usize) -> Option<ServingMark> {
    let mut bytes = [0; MARK_BYTES];
    world.image(disk).read(MARK_OFFSET_BYTES, &mut bytes);
    ServingMark::decode(&bytes)
}

fn refuses<T>(result: Result<T, PoolError>) {
    match result {
        Err(PoolError::Served { computer, .. }) => assert_eq!(computer, "stor1"),
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("two machines write"),
    }
}

#[test]
fn what_a_computer_serves_no_other_one_takes() {
    let world = SimWorld::seeded(300);
    world.run(async {
        let (pool, _life) = served(&world, 3).await;
        pool.volume_create(request("v", 4, 2, &[])).await.unwrap();
        let before: Vec<_> = (0..3).map(|disk| world.image(disk)).collect();
        refuses(open_as(&world, &[0, 1, 2], computer("stor2", 2)).await);
        refuses(open_as(&world, &[2, 1], computer("stor2", 2)).await);
        refuses(Recovery::survey(vec![source(&world, 0)], None, world.clock()).await);

        world.add(64 * MIB, 512);
        let other = open_as(&world, &[], computer("stor2", 2)).await.unwrap();
        add(&other, &world, 3).await;
        let forced = devices::add_with(&other, "stolen", source(&world, 0), true);
        refuses(forced.await);

        for (disk, before) in before.iter().enumerate() {
            let mut now = world.image(disk);
            let mut old = [0; 4096];
            before.read(MARK_OFFSET_BYTES, &mut old);
            now.write(MARK_OFFSET_BYTES, &old);
            let differs = now.first_difference(0..64 * MIB, before, 0);
            assert_eq!(differs, None, "disk {disk} was written to");
        }
    });
}

#[test]
fn a_device_that_another_computer_serves_does_not_come_back() {
    let world = SimWorld::seeded(301);
    world.run(async {
        let (first, life) = served(&world, 3).await;
        life.cancel();
        drop(first);
        // Simulate that the first server has lost d0 and d1, but still writes its serving mark to d2. The second server serves d0
        // and d1.
        let second = open_as(&world, &[0, 1], computer("stor2", 2))
            .await
            .unwrap();
        let _life = live(&second);
        let mut stolen = mark(&world, 2).unwrap();
        let writer = world.clone();
        let _writing = spawn(async move {
            loop {
                stolen.counter += 1;
                writer.overwrite(2, MARK_OFFSET_BYTES, &stolen.encode());
                writer.clock().sleep(Duration::from_secs(1)).await;
            }
        });
        refuses(devices::online(&second, "d2", source(&world, 2)).await);
    });
}

#[test]
fn who_was_killed_is_back_at_once_and_others_wait_until_the_mark_stands_still() {
    let world = SimWorld::seeded(302);
    world.run(async {
        let (pool, life) = served(&world, 3).await;
        life.cancel();
        drop(pool);
        let began = world.time();
        let again = open_as(&world, &[0, 1, 2], computer("stor1", 1)).await;
        let took = world.time() - began;
        assert!(took < Duration::from_secs(1), "waited for itself: {took:?}");
        assert_eq!(mark(&world, 0).unwrap().opening, 2);
        drop(again);
        let began = world.time();
        let other = open_as(&world, &[0, 1, 2], computer("stor2", 2)).await;
        let took = world.time() - began;
        assert!(other.is_ok() && took >= Duration::from_secs(3), "{took:?}");
        assert_eq!(mark(&world, 0).unwrap().server.computer, "stor2");
    });
}

#[test]
fn a_slow_first_write_is_not_mistaken_for_a_killed_computer_that_still_serves() {
    use block::simulation::{Effect, Fault, Operations};
    let world = SimWorld::seeded(306);
    world.run(async {
        let (pool, life) = served(&world, 3).await;
        life.cancel();
        drop(pool);
        let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(6))));
        world.inject(1, slow.on(Operations::CHANGES).once());
        let other = open_as(&world, &[0, 1, 2], computer("stor2", 2)).await;
        assert_eq!(other.err().map(|error| error.to_string()), None);
        assert_eq!(mark(&world, 1).unwrap().server.computer, "stor2");
    });
}

#[test]
fn a_first_write_that_lands_late_lets_no_second_computer_in() {
    use block::simulation::{Effect, Fault, Operations};
    for delay_ms in (2_000..9_000).step_by(250) {
        let world = SimWorld::seeded(307);
        world.run(async {
            let (pool, life) = served(&world, 1).await;
            life.cancel();
            drop(pool);
            let late = Fault::new(Effect::Hang(Some(Duration::from_millis(delay_ms))));
            world.inject(0, late.on(Operations::CHANGES).once());
            let open = async |name, number, after| {
                world.clock().sleep(Duration::from_millis(after)).await;
                let pool = open_as(&world, &[0], computer(name, number)).await.ok()?;
                Some(live(&pool))
            };
            let (slow, other) =
                futures_lite::future::zip(open("slow", 2, 0), open("other", 3, 600)).await;
            assert!(
                slow.is_none() || other.is_none(),
                "both serve: {delay_ms} ms"
            );
        });
    }
}

#[test]
fn a_stop_in_order_and_an_export_set_the_mark_free() {
    for exported in [false, true] {
        let world = SimWorld::seeded(303);
        world.run(async {
            let (pool, _life) = served(&world, 3).await;
            pool.close().await.unwrap();
            if exported {
                pool.export().await.unwrap();
                pool.resume();
            } else {
                servers::leave(&pool).await;
            }
            world.clock().sleep(Duration::from_secs(5)).await;
            for disk in 0..3 {
                assert!(!mark(&world, disk).unwrap().serving, "disk {disk}");
            }
            let began = world.time();
            let other = open_as(&world, &[0, 1, 2], computer("stor2", 2)).await;
            assert!(other.is_ok() && world.time() - began < Duration::from_secs(3));
        });
    }
}

#[test]
fn of_several_computers_that_come_together_one_at_most_goes_on() {
    let mut went_on = 0;
    for seed in 0..40 {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, _life) = served(&world, 3).await;
            pool.close().await.unwrap();
            pool.export().await.unwrap();
            let openings = (2..5).map(|number| {
                let world = world.clone();
                spawn(async move {
                    let delay = Duration::from_micros(world.chance(0..3000));
                    world.clock().sleep(delay).await;
                    let server = computer(&format!("stor{number}"), number);
                    let pool = open_as(&world, &[0, 1, 2], server).await;
                    pool.map(|pool| (live(&pool), pool))
                })
            });
            let openings: Vec<_> = openings.collect();
            let mut open = Vec::new();
            for opening in openings {
                open.extend(opening.await.ok());
            }
            assert!(open.len() <= 1, "seed {seed}: {} serve", open.len());
            went_on += open.len();
        });
    }
    assert!(went_on > 0);
}

#[test]
fn a_device_that_hangs_is_left_alone_and_holds_up_no_mark() {
    let world = SimWorld::seeded(304);
    world.run(async {
        let (pool, _life) = served(&world, 3).await;
        world.hang(0);
        let clock = world.clock();
        clock.sleep(Duration::from_secs(2)).await;
        let counters = || [1, 2].map(|disk| mark(&world, disk).unwrap().counter);
        let (before, waiting) = (counters(), world.device(0).in_flight());
        clock.sleep(Duration::from_secs(10)).await;
        let after = counters();
        assert!(after[0] >= before[0] + 9 && after[1] >= before[1] + 9);
        assert_eq!(world.device(0).in_flight(), waiting, "more is sent to it");
        // A commit that waits while it holds the pool's lock does not delay the marks either.
        let lock = pool.lock().await;
        let before = counters();
        clock.sleep(Duration::from_secs(5)).await;
        assert!(counters()[0] >= before[0] + 4);
        drop(lock);
    });
}

#[test]
fn old_bytes_are_no_mark() {
    let world = SimWorld::seeded(305);
    world.run(async {
        let (pool, life) = served(&world, 1).await;
        life.cancel();
        drop(pool);
        let mut damaged = mark(&world, 0).unwrap().encode();
        damaged[100] ^= 1;
        for bytes in [[0x5a; MARK_BYTES], damaged] {
            world.overwrite(0, MARK_OFFSET_BYTES, &bytes);
            let pool = open_as(&world, &[0], computer("stor2", 2)).await.unwrap();
            servers::leave(&pool).await;
            assert_eq!(mark(&world, 0).unwrap().server.computer, "stor2");
        }
    });
}
