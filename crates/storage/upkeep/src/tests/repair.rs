//! Automatic repair. Crashes in the middle of it are in `crashes.rs`.

use super::crashes::space_adds_up;
use super::*;
use block::simulation::Stop;
use pool_config::{Change, RepairRecord};
use volume_manager::pool::Feature;
use volume_manager::pool::jobs::{JobControl, JobName};
use volume_manager::pool::repair::{RepairAfter, RepairState};
use volume_manager::pool::{devices, documents, jobs, repair};

type TestVolume = Arc<Volume<SimDevice>>;

async fn sleep(world: &SimWorld, seconds: u64) {
    world.clock().sleep(Duration::from_secs(seconds)).await;
}

/// A pool that repairs after 5 seconds, and its volume `v` with data in two copies, on d0 and d1.
async fn mirrored(
    world: &SimWorld,
    mib: &[u64],
    on: &[&str],
) -> (TestPool, Arc<EventList>, TestVolume, Client) {
    let (pool, events) = pool(world, mib).await;
    repair::set_after(&pool, RepairAfter::Seconds(5))
        .await
        .unwrap();
    let volume = pool.volume_create(request("v", 4, 2, on)).await.unwrap();
    assert_eq!(copies(&pool, "v").await, ["d0", "d1"]);
    let client = Client::new(&volume);
    client.fill().await;
    (pool, events, volume, client)
}

/// The devices of each copy.
async fn copies(pool: &TestPool, volume: &str) -> Vec<String> {
    let plexes = jobs::plexes(pool, volume).await.unwrap().into_iter();
    plexes.map(|plex| plex.devices.join("+")).collect()
}

async fn states(pool: &TestPool) -> Vec<RepairState> {
    let volumes = repair::status(pool).await.unwrap().volumes;
    volumes.into_iter().map(|volume| volume.state).collect()
}

/// Fails a device, waits until the repair of `v` has begun, and slows it down so that it takes minutes.
async fn slow_repair(world: &SimWorld, pool: &TestPool, device: &str) {
    devices::fail_forced(pool, device).await.unwrap();
    let volume = pool.volume("v").unwrap();
    for _ in 0..20_000 {
        if volume.record().job.is_some() {
            break;
        }
        world.clock().sleep(Duration::from_millis(1)).await;
    }
    let job = jobs::control(pool, "v", JobControl::Rate(Some(16 << 10))).await;
    assert_eq!(job.unwrap().kind, JobName::Repair);
}

async fn ends_whole(world: &SimWorld, pool: &TestPool, volume: &TestVolume, client: &Client) {
    until(world, 60, "whole", || is_whole(volume)).await;
    client.stop();
    sleep(world, 5).await;
    assert_eq!(client.errors.get(), 0);
    plexes_are_the_same(world, pool, volume).await;
    client.check_all().await;
    space_adds_up(pool).await.unwrap();
    assert_eq!(states(pool).await, []);
}

fn count(events: &EventList, text: &str) -> usize {
    let all = events.all().into_iter();
    all.filter(|event| event.to_string().contains(text)).count()
}

#[test]
fn a_new_pool_rebuilds_a_copy_after_ten_minutes_and_not_before() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, events) = pool(&world, &[32; 3]).await;
        let volume = pool.volume_create(request("v", 4, 2, &[])).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        client.load(&world, 2, Duration::from_millis(500));
        devices::fail(&pool, "d1").await.unwrap();
        sleep(&world, 598).await;
        assert_eq!(states(&pool).await, [RepairState::Waiting]);
        assert_eq!(copies(&pool, "v").await, ["d0", "d1"]);
        ends_whole(&world, &pool, &volume, &client).await;
        assert_eq!(copies(&pool, "v").await, ["d0", "d2"]);
        assert_eq!(count(&events, "v: repair to d2 began"), 1);
        assert_eq!(count(&events, "v: repair done"), 1);
        // When d1 is back, it accepts new data again.
        let back = devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        assert_eq!(back.closed, None);
    });
}

#[test]
fn a_pool_of_an_older_version_is_told_and_stays_as_it_is() {
    let world = SimWorld::seeded(2);
    let world = world.run(async {
        let (pool, ..) = mirrored(&world, &[32; 3], &[]).await;
        let document = documents::get(&pool, "repair", "pool").await.unwrap();
        documents::remove(&pool, document.uuid).await.unwrap();
        world.after(Stop::Kill, 2)
    });
    world.run(async {
        let (pool, events) = open(&world, &[0, 2]).await;
        keep(&pool);
        sleep(&world, 700).await;
        assert_eq!(states(&pool).await, [RepairState::Off]);
        assert_eq!(count(&events, "does not rebuild lost copies"), 1);
        assert_eq!(documents::list(&pool, "repair").await, []);
        repair::set_after(&pool, RepairAfter::NEW_POOL)
            .await
            .unwrap();
        let volume = pool.volume("v").unwrap();
        until(&world, 30, "whole", || is_whole(&volume)).await;
    });
}

#[test]
fn the_delay_continues_over_restarts() {
    let world = SimWorld::seeded(3);
    let mut world = world.run(async {
        let (pool, ..) = mirrored(&world, &[32; 3], &[]).await;
        repair::set_after(&pool, RepairAfter::NEW_POOL)
            .await
            .unwrap();
        world.after(Stop::Kill, 3)
    });
    // No single run lasts for the delay of ten minutes, but the three together do.
    for is_repaired in [false, false, true] {
        world = world.run(async {
            let (pool, _) = open(&world, &[0, 2]).await;
            keep(&pool);
            sleep(&world, 250).await;
            assert_eq!(is_whole(&pool.volume("v").unwrap()), is_repaired);
            world.after(Stop::PowerCut, 3)
        });
    }
}

#[test]
fn the_delay_does_not_run_while_the_device_is_locked() {
    let world = SimWorld::seeded(5);
    let world = world.run(async {
        let (pool, ..) = mirrored(&world, &[32; 3], &[]).await;
        let after = RepairAfter::NEW_POOL;
        repair::set_after(&pool, after).await.unwrap();
        world.after(Stop::Kill, 5)
    });
    world.run(async {
        let (pool, _) = open(&world, &[0, 2]).await;
        keep(&pool);
        sleep(&world, 500).await;
        let locked = devices::get(&pool, "d1").await.unwrap().uuid;
        repair::wait_for_locked(&pool, [locked].into());
        sleep(&world, 700).await;
        let repair = repair::status(&pool).await.unwrap().volumes.remove(0);
        assert_eq!(
            (repair.state, repair.starts_in),
            (RepairState::Waiting, None)
        );
        assert!(repair.reason.contains("locked"), "{}", repair.reason);
        // The disk is no longer reported as locked, as if it had been pulled out.
        repair::wait_for_locked(&pool, BTreeSet::new());
        sleep(&world, 590).await;
        assert_eq!(copies(&pool, "v").await, ["d0", "d1"]);
        let volume = pool.volume("v").unwrap();
        until(&world, 60, "whole", || is_whole(&volume)).await;
        assert_eq!(copies(&pool, "v").await, ["d0", "d2"]);
    });
}

#[test]
fn the_delay_starts_again_when_the_device_was_back() {
    let world = SimWorld::seeded(4);
    world.run(async {
        let (pool, events, ..) = mirrored(&world, &[32; 3], &[]).await;
        repair::set_after(&pool, RepairAfter::Seconds(60))
            .await
            .unwrap();
        for _ in 0..3 {
            devices::fail(&pool, "d1").await.unwrap();
            sleep(&world, 50).await;
            devices::online(&pool, "d1", source(&world, 1))
                .await
                .unwrap();
            sleep(&world, 20).await;
        }
        assert_eq!(count(&events, "repair to"), 0);
        let record = RepairRecord::of(pool.lock().await.config().unwrap());
        assert!(record.down_s.is_empty());
    });
}

#[test]
fn repair_keeps_to_the_named_devices_and_says_when_there_is_none() {
    let world = SimWorld::seeded(5);
    world.run(async {
        let (pool, events, volume, client) =
            mirrored(&world, &[32, 32, 64, 32, 32], &["d0", "d1", "d3"]).await;
        let confined = CreateVolume {
            keys_on: names(&["d0", "d3", "d4"]),
            ..request("confined", 4, 2, &["d0", "d1"])
        };
        let confined = pool.volume_create(confined).await.unwrap();
        pool.volume_create(request("single", 1, 1, &["d1"]))
            .await
            .unwrap();
        let (keys, placement) = (
            confined.record().keys.clone(),
            volume.record().placement.clone(),
        );
        devices::fail_forced(&pool, "d1").await.unwrap();
        sleep(&world, 30).await;
        assert_eq!(copies(&pool, "v").await, ["d0", "d3"]);
        assert_eq!(volume.record().placement, placement);
        assert_eq!(
            states(&pool).await,
            [RepairState::NoDevice, RepairState::NoSource]
        );
        assert_eq!(
            count(&events, "confined: repair BLOCKED: no other device"),
            1
        );
        assert_eq!(confined.record().keys, keys);

        // The replacement puts d4 in place of d1 among the allowed devices of both volumes, although `v` no longer has data on
        // d1.
        pool.volume_delete("single").await.unwrap();
        jobs::replace(&pool, "d1", "d4", None).await.unwrap();
        until(&world, 60, "replaced", || is_whole(&confined)).await;
        devices::fail(&pool, "d3").await.unwrap();
        ends_whole(&world, &pool, &volume, &client).await;
        assert_eq!(copies(&pool, "v").await, ["d0", "d4"]);
    });
}

#[test]
fn a_repair_without_room_says_so_and_starts_when_there_is_room() {
    // The volume `filler` uses up d2. With 24 MiB there is no room for the new copy's data. With 21 MiB there is room for the
    // data, but not for the copy's log.
    for filler_mib in [24, 21] {
        let world = SimWorld::seeded(6);
        world.run(async {
            let (pool, events, volume, client) = mirrored(&world, &[32; 3], &[]).await;
            let filler = CreateVolume {
                keys_on: names(&["d0"]),
                ..request("filler", filler_mib, 1, &["d2"])
            };
            pool.volume_create(filler).await.unwrap();
            devices::fail(&pool, "d1").await.unwrap();
            sleep(&world, 100).await;
            assert_eq!(states(&pool).await, [RepairState::NoRoom], "{filler_mib}");
            assert_eq!(
                count(
                    &events,
                    "BLOCKED: the allowed devices have no room for 4 MiB"
                ),
                1
            );
            pool.volume_delete("filler").await.unwrap();
            until(&world, 10, "whole", || is_whole(&volume)).await;
            ends_whole(&world, &pool, &volume, &client).await;
        });
    }
}

#[test]
fn a_device_that_returns_keeps_its_copy() {
    let world = SimWorld::seeded(7);
    world.run(async {
        let (pool, events, volume, client) = mirrored(&world, &[64; 3], &[]).await;
        pool.volume_grow("v", 40 * MIB).await.unwrap();
        let client = client.again(&volume);
        slow_repair(&world, &pool, "d1").await;
        let rate = JobControl::Rate(Some(MIB));
        jobs::control(&pool, "v", rate).await.unwrap();
        // Wait until the repair has copied the first region to the new plex. The write below goes to that region.
        sleep(&world, 15).await;
        assert_eq!(copies(&pool, "v").await, ["d0", "d1", "d2"]);
        assert!(client.write(7).await);
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        until(&world, 600, "the end", || volume.record().job.is_none()).await;
        ends_whole(&world, &pool, &volume, &client).await;
        assert_eq!(copies(&pool, "v").await, ["d0", "d1"]);
        assert_eq!(count(&events, "repair abandoned: the old copy is back"), 1);
    });
}

#[test]
fn a_repair_whose_target_dies_starts_over_elsewhere() {
    let world = SimWorld::seeded(8);
    world.run(async {
        let (pool, events, volume, client) = mirrored(&world, &[32; 5], &[]).await;
        client.load(&world, 2, Duration::from_millis(50));
        slow_repair(&world, &pool, "d1").await;
        sleep(&world, 10).await;
        let target = copies(&pool, "v").await[2].clone();
        world.die(target[1..].parse().unwrap());
        ends_whole(&world, &pool, &volume, &client).await;
        let now = copies(&pool, "v").await;
        assert!(
            now.len() == 2 && now[1] != target && now[1] != "d1",
            "{now:?}"
        );
        assert_eq!(count(&events, "a device of the new copy is lost too"), 1);
    });
}

#[test]
fn a_repair_whose_source_dies_keeps_the_old_copy() {
    let world = SimWorld::seeded(9);
    world.run(async {
        let (pool, _, volume, client) = mirrored(&world, &[32; 5], &[]).await;
        slow_repair(&world, &pool, "d1").await;
        sleep(&world, 10).await;
        devices::fail_forced(&pool, "d0").await.unwrap();
        jobs::control(&pool, "v", JobControl::Rate(None))
            .await
            .unwrap();
        sleep(&world, 100).await;
        assert_eq!(states(&pool).await, [RepairState::Stalled]);
        assert_eq!(copies(&pool, "v").await[..2], ["d0", "d1"]);
        drop(volume);
        devices::online(&pool, "d0", source(&world, 0))
            .await
            .unwrap();
        let volume = pool.volume("v").unwrap();
        ends_whole(&world, &pool, &volume, &client.again(&volume)).await;
    });
}

#[test]
fn a_stripe_that_lost_two_devices_gets_one_for_each_column() {
    let world = SimWorld::seeded(10);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 7]).await;
        repair::set_after(&pool, RepairAfter::Seconds(30))
            .await
            .unwrap();
        let striped = CreateVolume {
            layout: LayoutRequest::Striped {
                columns: Some(3),
                stripe_unit_bytes: None,
            },
            ..request("v", 3, 2, &[])
        };
        let volume = pool.volume_create(striped).await.unwrap();
        assert_eq!(copies(&pool, "v").await, ["d0+d1+d2", "d3+d4+d5"]);
        let client = Client::new(&volume);
        client.fill().await;
        client.load(&world, 2, Duration::from_millis(200));
        devices::fail(&pool, "d3").await.unwrap();
        sleep(&world, 10).await;
        devices::fail(&pool, "d4").await.unwrap();
        sleep(&world, 40).await;
        assert_eq!(states(&pool).await, [RepairState::NoDevice]);
        world.add(32 * MIB, 512);
        add(&pool, &world, 7).await;
        ends_whole(&world, &pool, &volume, &client).await;
        assert_eq!(copies(&pool, "v").await, ["d0+d1+d2", "d6+d7+d5"]);
    });
}

#[test]
fn many_volumes_are_repaired_a_few_at_a_time() {
    let world = SimWorld::seeded(11);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 3]).await;
        repair::set_after(&pool, RepairAfter::Seconds(5))
            .await
            .unwrap();
        for number in 0..10 {
            let volume = request(&format!("v{number}"), 1, 2, &["d0", "d1", "d2"]);
            pool.volume_create(volume).await.unwrap();
        }
        devices::fail(&pool, "d1").await.unwrap();
        until(&world, 60, "whole", || {
            pool.volumes().iter().all(|v| is_whole(v))
        })
        .await;
        let (mut running, mut most) = (0, 0);
        for event in events.all() {
            match event {
                PoolEvent::JobStarted { .. } => running += 1,
                PoolEvent::JobDone { .. } => running -= 1,
                _ => {}
            }
            most = most.max(running);
        }
        assert!((2..=4).contains(&most), "{most}");
        assert_eq!(count(&events, "repair done"), 10);
    });
}

#[test]
fn a_cancelled_repair_stays_cancelled_over_a_restart_until_it_is_resumed() {
    let world = SimWorld::seeded(12);
    let world = world.run(async {
        let (pool, ..) = mirrored(&world, &[32; 3], &[]).await;
        slow_repair(&world, &pool, "d1").await;
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        sleep(&world, 30).await;
        assert_eq!(states(&pool).await, [RepairState::Cancelled]);
        world.after(Stop::PowerCut, 12)
    });
    world.run(async {
        let (pool, _) = open(&world, &[0, 2]).await;
        keep(&pool);
        sleep(&world, 30).await;
        assert_eq!(states(&pool).await, [RepairState::Cancelled]);
        repair::resume(&pool).await.unwrap();
        let volume = pool.volume("v").unwrap();
        until(&world, 30, "whole", || is_whole(&volume)).await;
    });
}

#[test]
fn a_cancellation_ends_with_the_failure() {
    let world = SimWorld::seeded(13);
    world.run(async {
        let (pool, _, volume, client) = mirrored(&world, &[32; 3], &[]).await;
        slow_repair(&world, &pool, "d1").await;
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        sleep(&world, 30).await;
        devices::fail(&pool, "d1").await.unwrap();
        ends_whole(&world, &pool, &volume, &client).await;
    });
}

#[test]
fn nothing_starts_while_suspended_off_or_beside_an_old_server_or_another_job() {
    let world = SimWorld::seeded(14);
    world.run(async {
        let (pool, events, volume, client) = mirrored(&world, &[32; 5], &[]).await;
        let stays = async |state| {
            sleep(&world, 30).await;
            assert_eq!(states(&pool).await, [state]);
            assert_eq!(count(&events, "repair to"), 0);
        };
        jobs::add_mirror(&pool, "v", &[], Some(1024)).await.unwrap();
        devices::fail(&pool, "d1").await.unwrap();
        stays(RepairState::Busy).await;
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        stays(RepairState::BlockedByJob).await;
        repair::suspend(&pool, 7).await.unwrap();
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        stays(RepairState::Suspended).await;
        repair::set_after(&pool, RepairAfter::Never).await.unwrap();
        repair::resume(&pool).await.unwrap();
        stays(RepairState::Off).await;

        // A server with an older version joins, and automatic repair can no longer be turned on. Commit the setting directly, as
        // if it had been made before that server joined.
        pool.withhold([Feature::AutomaticRepair].into());
        let refused = repair::set_after(&pool, RepairAfter::Seconds(5)).await;
        assert!(matches!(refused, Err(PoolError::ServerTooOld { .. })));
        let mut inner = pool.lock().await;
        let record = RepairRecord {
            after: RepairAfter::Seconds(5),
            ..RepairRecord::default()
        };
        let document = Box::new(record.document(inner.config().ok()));
        inner
            .commit_records(vec![Change::Document(document)])
            .await
            .unwrap();
        drop(inner);
        let sequence = pool.info().await.unwrap().config_sequence;
        stays(RepairState::OldServer).await;
        assert_eq!(pool.info().await.unwrap().config_sequence, sequence);
        pool.withhold(BTreeSet::new());
        ends_whole(&world, &pool, &volume, &client).await;
    });
}

#[test]
fn an_operator_who_replaces_the_device_goes_first() {
    let world = SimWorld::seeded(15);
    world.run(async {
        let (pool, events, volume, client) = mirrored(&world, &[32; 3], &[]).await;
        pool.volume_create(request("single", 1, 1, &["d1"]))
            .await
            .unwrap();
        slow_repair(&world, &pool, "d1").await;
        world.add(32 * MIB, 512);
        add(&pool, &world, 3).await;
        let refused = jobs::evacuate(&pool, "d1", None).await;
        assert!(matches!(
            refused,
            Err(PoolError::Job(JobError::OnlyOnDead { .. }))
        ));
        assert_eq!(count(&events, "repair abandoned"), 0);
        let refused = jobs::replace(&pool, "d1", "d3", None).await;
        assert!(matches!(
            refused,
            Err(PoolError::Job(JobError::PartlyReplaced { .. }))
        ));
        until(&world, 60, "the mirror is rebuilt", || is_whole(&volume)).await;
        pool.volume_delete("single").await.unwrap();
        jobs::replace(&pool, "d1", "d3", None).await.unwrap();
        sleep(&world, 5).await;
        assert_eq!(count(&events, "repair abandoned"), 1);
        ends_whole(&world, &pool, &volume, &client).await;
        assert_eq!(copies(&pool, "v").await, ["d0", "d3"]);
        assert_eq!(count(&events, "device d1 replaced by d3"), 1);
    });
}
