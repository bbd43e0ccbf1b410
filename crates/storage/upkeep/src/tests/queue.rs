//! Jobs that wait for another job or for a device.

use super::physical_disks::copies;
use super::thin::{assert_holds, prepare, put, thin};
use super::*;
use volume_manager::pool::DeviceClosed;
use volume_manager::pool::jobs::{JobControl, JobInfo, JobState};
use volume_manager::pool::{capacity, devices, filling, jobs};

/// `db` and `x` are mirrored on d0 and d1. `x` has a paused job that adds a copy on d2.
async fn with_busy_volume(world: &SimWorld) -> (TestPool, Client) {
    let (pool, _) = pool(world, &[64; 4]).await;
    pool.volume_create(request("db", 2, 2, &["d0", "d1"]))
        .await
        .unwrap();
    let x = Client::new(
        &pool
            .volume_create(request("x", 8, 2, &["d0", "d1"]))
            .await
            .unwrap(),
    );
    x.fill().await;
    x.flush().await;
    jobs::add_mirror(&pool, "x", &names(&["d2"]), Some(MIB))
        .await
        .unwrap();
    jobs::control(&pool, "x", JobControl::Pause).await.unwrap();
    (pool, x)
}

fn queued(jobs: &[JobInfo], volume: &str) -> Uuid {
    let job = jobs.iter().find(|it| it.volume == volume).unwrap();
    assert!(matches!(job.state, JobState::Queued { .. }), "{job:?}");
    job.id
}

async fn wait(world: &SimWorld) {
    world.clock().sleep(Duration::from_secs(90)).await;
}

pub(super) fn degraded(request: CreateVolume) -> CreateVolume {
    CreateVolume {
        allow_degraded: true,
        ..request
    }
}

#[test]
fn a_dead_disk_is_replaced_while_a_volume_has_a_job_and_the_queue_survives_a_restart() {
    let world = SimWorld::seeded(1);
    let (x, job) = world.run(async {
        let (pool, x) = with_busy_volume(&world).await;
        devices::fail(&pool, "d0").await.unwrap();
        let job = queued(&jobs::replace(&pool, "d0", "d3", None).await.unwrap(), "x");
        wait(&world).await;
        assert_eq!(copies(&pool, "db").await, "d1 d3");
        assert_eq!(
            devices::get(&pool, "d0").await.unwrap().closed,
            Some(DeviceClosed::Emptying)
        );
        assert!(x.volume.record().needs().contains(&"queued-jobs"));
        (x, job)
    });
    let world = world.after(block::simulation::Stop::PowerCut, 1);
    world.run(async {
        let (pool, events) = open(&world, &[1, 2, 3]).await;
        keep(&pool);
        jobs::control(&pool, "x", JobControl::Resume).await.unwrap();
        wait(&world).await;
        assert!(events.any(|it| matches!(it, PoolEvent::JobDone { id, .. } if *id == job)));
        assert_eq!(copies(&pool, "x").await, "d1 d2 d3");
        assert!(devices::get(&pool, "d0").await.is_err());
        let volume = pool.volume("x").unwrap();
        assert!(volume.record().resume.is_empty());
        x.again(&volume).check_all().await;
        plexes_are_the_same(&world, &pool, &volume).await;
    });
}

#[test]
fn a_volume_grows_while_its_evacuation_waits_and_a_cancel_opens_the_device() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let (pool, _) = with_busy_volume(&world).await;
        let job = queued(&jobs::evacuate(&pool, "d0", None).await.unwrap(), "x");
        wait(&world).await;
        let again = jobs::evacuate(&pool, "d0", None).await;
        assert!(
            matches!(again, Err(PoolError::Job(JobError::Busy { .. }))),
            "{again:?}"
        );
        filling::grow(&pool, "x", 10 * MIB).await.unwrap();
        jobs::control_of(&pool, "x", Some(job), JobControl::Cancel)
            .await
            .unwrap();
        assert_eq!(devices::get(&pool, "d0").await.unwrap().closed, None);
        assert!(pool.volume("x").unwrap().record().job.is_some());
    });
}

#[test]
fn a_migrating_mirror_is_evacuated_only_if_another_device_can_take_its_copy() {
    for (disks, has_device) in [(&[64; 2][..], false), (&[64; 3], true)] {
        let world = SimWorld::seeded(7);
        world.run(async {
            let (pool, _) = pool(&world, disks).await;
            let volume = pool.volume_create(request("x", 8, 1, &["d0"])).await;
            Client::new(&volume.unwrap()).fill().await;
            let mirrored = jobs::Migrate {
                to: names(&["d0", "d1"]),
                mirrors: Some(2),
                rate: Some(MIB),
                ..Default::default()
            };
            jobs::migrate(&pool, "x", mirrored).await.unwrap();
            let retiring = pool.volume("x").unwrap().record().job.clone().unwrap();
            assert!(!retiring.retire.is_empty());
            let evacuated = jobs::evacuate(&pool, "d1", None).await;
            assert_eq!(evacuated.is_ok(), has_device, "{evacuated:?}");
        });
    }
}

#[test]
fn a_copy_that_was_being_added_on_a_dead_disk_goes_to_its_replacement() {
    let world = SimWorld::seeded(3);
    world.run(async {
        let (pool, _) = with_busy_volume(&world).await;
        devices::fail(&pool, "d2").await.unwrap();
        jobs::control(&pool, "x", JobControl::Resume).await.unwrap();
        pool.volume_delete("db").await.unwrap();
        let taken = jobs::replace(&pool, "d2", "d1", None).await;
        assert!(matches!(taken, Err(PoolError::NoSpace { .. })), "{taken:?}");
        queued(&jobs::replace(&pool, "d2", "d3", None).await.unwrap(), "x");
        wait(&world).await;
        assert_eq!(copies(&pool, "x").await, "d0 d1 d3");
        assert!(devices::get(&pool, "d2").await.is_err());
        assert_eq!(jobs::list(&pool).await, []);
    });
}

#[test]
fn a_copy_waits_only_for_a_device_that_is_down_and_goes_to_its_replacement() {
    let world = SimWorld::seeded(4);
    world.run(async {
        let (pool, _) = pool(&world, &[128, 64, 64]).await;
        let on = ["d0", "d1"];
        assert!(
            pool.volume_create(degraded(request("big", 100, 2, &on)))
                .await
                .is_err()
        );
        devices::fail(&pool, "d1").await.unwrap();
        assert!(
            pool.volume_create(degraded(request("three", 2, 3, &on)))
                .await
                .is_err()
        );
        assert!(pool.volume_create(request("v", 2, 2, &on)).await.is_err());
        let v = pool
            .volume_create(degraded(request("v", 2, 2, &on)))
            .await
            .unwrap();
        Client::new(&v).fill().await;
        wait(&world).await;
        queued(&jobs::list(&pool).await, "v");
        let report = capacity::report(&pool).await.unwrap().unwrap();
        assert_eq!(report.promised_bytes, 4 * MIB);
        assert_eq!(report.rooms[2].thick_bytes, 0);
        assert!(report.rooms[2].degraded.unwrap().0 > 48 * MIB);

        jobs::replace(&pool, "d1", "d2", None).await.unwrap();
        wait(&world).await;
        assert_eq!(copies(&pool, "v").await, "d0 d2");
        plexes_are_the_same(&world, &pool, &v).await;
    });
}

#[test]
fn a_thin_volume_takes_writes_after_the_device_that_it_waits_for_was_removed() {
    let world = SimWorld::seeded(5);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        prepare(&pool).await;
        devices::fail(&pool, "d2").await.unwrap();
        let t = pool
            .volume_create(degraded(thin("t", 16, 3, &[])))
            .await
            .unwrap();
        devices::remove(&pool, "d2").await.unwrap();
        put(&t, 0..70, 1).await;
        wait(&world).await;
        let jobs = jobs::list(&pool).await;
        assert!(
            matches!(jobs[0].state, JobState::Stalled { .. }),
            "{jobs:?}"
        );
        world.add(64 * MIB, 512);
        add(&pool, &world, 3).await;
        wait(&world).await;
        assert_eq!(copies(&pool, "t").await, "d0 d1 d3");
        assert_eq!(copies(&pool, "slab:0").await, "d0 d1 d3");
        assert_holds(&t, 0..70, 1).await;
    });
}

#[test]
fn a_migration_to_fewer_copies_ends_the_wait_for_one() {
    let world = SimWorld::seeded(6);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        devices::fail(&pool, "d1").await.unwrap();
        pool.volume_create(degraded(request("v", 2, 2, &["d0", "d1"])))
            .await
            .unwrap();
        let single = volume_manager::pool::jobs::Migrate {
            to: names(&["d2"]),
            mirrors: Some(1),
            ..Default::default()
        };
        jobs::migrate(&pool, "v", single).await.unwrap();
        wait(&world).await;
        assert_eq!(jobs::list(&pool).await, []);
    });
}

#[test]
fn the_replacement_of_a_dead_disk_passes_a_queued_migration() {
    use volume_manager::pool::jobs::{Command, CommandKind, Migrate};

    let world = SimWorld::seeded(7);
    world.run(async {
        let (pool, _) = with_busy_volume(&world).await;
        let command = Command {
            kind: CommandKind::Migrate,
            request: Migrate {
                mirrors: Some(1),
                ..Migrate::onto(&names(&["d0"]), Some(1024))
            },
            checksums: false,
            may_wait: true,
        };
        let slow = jobs::submit(&pool, "x", command).await.unwrap().job.id;
        devices::fail(&pool, "d0").await.unwrap();
        jobs::replace(&pool, "d0", "d3", None).await.unwrap();
        jobs::control(&pool, "x", JobControl::Resume).await.unwrap();
        wait(&world).await;
        assert!(devices::get(&pool, "d0").await.is_err());
        let job = jobs::list(&pool).await.remove(0);
        assert_eq!(
            (job.id, job.to, job.state),
            (slow, names(&["d3"]), JobState::Running)
        );
    });
}
