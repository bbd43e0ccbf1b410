//! The speed of copy jobs, and the progress that they report.

use super::*;
use volume_manager::pool::jobs::{JobControl, JobName, JobState};
use volume_manager::pool::{devices, jobs};

fn is_done(event: &PoolEvent) -> bool {
    matches!(event, PoolEvent::JobDone { .. })
}

/// Fills the whole volume with data. A copy job skips holes, and would otherwise have nothing to copy.
async fn without_holes(volume: &Volume<SimDevice>) {
    let data = bytes::Bytes::from(vec![1; MIB as usize]);
    for at in (0..volume.size_bytes()).step_by(data.len()) {
        volume.write(at, data.clone()).await.unwrap();
    }
    volume.flush().await.unwrap();
}

/// A copy job slows the clients of other volumes on its disks as much as those of its own volume, so it yields to both.
#[test]
fn a_copy_gives_way_to_clients_of_other_volumes_on_its_disks() {
    let mut took = Vec::new();
    for mirrors in 0..3 {
        let world = SimWorld::seeded(270);
        world.run(async {
            let (pool, events) = pool(&world, &[128; 3]).await;
            let volume = pool
                .volume_create(request("v", 64, 1, &["d0"]))
                .await
                .unwrap();
            without_holes(&volume).await;
            let on = &["d0", "d2"][..mirrors.max(1)];
            let other = pool
                .volume_create(request("w", 4, on.len(), on))
                .await
                .unwrap();
            let client = Client::new(&other);
            if mirrors > 0 {
                client.load(&world, 2, Duration::from_millis(3));
            }
            let began = world.time();
            jobs::add_mirror(&pool, "v", &names(&["d1"]), None)
                .await
                .unwrap();
            event(&world, &events, "done", is_done).await;
            took.push(world.time() - began);
            client.stop();
        });
    }
    assert!(took[1] > 2 * took[0] && took[2] > 2 * took[0], "{took:?}");
}

/// The rate of an evacuation applies to all its volumes together, not to each.
#[test]
fn volumes_that_leave_a_device_share_the_rate() {
    let world = SimWorld::seeded(271);
    world.run(async {
        let (pool, _events) = pool(&world, &[128; 3]).await;
        for name in ["a", "b", "c", "d"] {
            let volume = pool
                .volume_create(request(name, 16, 1, &["d0"]))
                .await
                .unwrap();
            without_holes(&volume).await;
        }
        let done = async || -> u64 {
            jobs::list(&pool)
                .await
                .iter()
                .map(|job| job.done_bytes)
                .sum()
        };
        let rate = Some(2 * MIB);
        assert_eq!(jobs::evacuate(&pool, "d0", rate).await.unwrap().len(), 4);
        world.clock().sleep(Duration::from_secs(10)).await;
        let all = done().await;
        assert!((15 * MIB..26 * MIB).contains(&all), "{all}");
        // A job that is given its own rate no longer shares the evacuation's rate.
        jobs::control(&pool, "b", JobControl::Rate(Some(4 * MIB)))
            .await
            .unwrap();
        world.clock().sleep(Duration::from_secs(2)).await;
        let more = done().await - all;
        assert!((9 * MIB..16 * MIB).contains(&more), "{more}");
    });
}

/// A region of a large volume takes long to copy, so the progress must advance within a region.
#[test]
fn a_copy_of_large_regions_gets_on() {
    let world = SimWorld::seeded(272);
    world.run(async {
        let (pool, _events) = pool(&world, &[1_100_000; 2]).await;
        let volume = pool
            .volume_create(request("v", 1 << 20, 1, &["d0"]))
            .await
            .unwrap();
        assert_eq!(volume.record().region_bytes, 128 * MIB);
        // A hard disk reports no holes. Holes would be skipped without counting towards the rate.
        world.hard_disk(0, 1000 * MIB);
        let rate = Some(10 * MIB);
        jobs::add_mirror(&pool, "v", &names(&["d1"]), rate)
            .await
            .unwrap();
        let mut before = 0;
        for _ in 0..4 {
            world.clock().sleep(Duration::from_secs(5)).await;
            let done = jobs::list(&pool).await[0].done_bytes;
            let more = done - before;
            assert!((40 * MIB..60 * MIB).contains(&more), "{more}");
            before = done;
        }
    });
}

async fn states(pool: &Pool<SimDevice>) -> Vec<(JobName, bool)> {
    let jobs = jobs::list(pool).await.into_iter();
    let is_queued = |state: &JobState| matches!(state, JobState::Queued { .. });
    jobs.map(|job| (job.kind, is_queued(&job.state))).collect()
}

#[test]
fn a_resync_takes_the_place_of_a_new_copy_and_each_job_of_a_volume_is_controlled() {
    let world = SimWorld::seeded(273);
    world.run(async {
        let (pool, events) = pool(&world, &[256; 4]).await;
        jobs::set_limit(&pool, Some(1)).await.unwrap();
        let (slow, second) = (Some(2 * MIB), Duration::from_secs(1));
        pool.volume_create(request("a", 32, 1, &["d0"]))
            .await
            .unwrap();
        let volume = pool
            .volume_create(request("v", 16, 2, &["d0", "d1"]))
            .await
            .unwrap();
        for name in ["a", "v"] {
            jobs::add_mirror(&pool, name, &names(&["d2"]), slow)
                .await
                .unwrap();
        }
        world.clock().sleep(second).await;
        let adding = JobName::AddMirror;
        assert_eq!(states(&pool).await, [(adding, false), (adding, true)]);
        assert_eq!(jobs::list(&pool).await[1].done_bytes, 0);

        devices::fail(&pool, "d1").await.unwrap();
        without_holes(&volume).await;
        pool.control_resync(volume.uuid(), JobControl::Rate(slow));
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        world.clock().sleep(2 * second).await;
        let resyncing = [(adding, true), (adding, true), (JobName::Resync, false)];
        assert_eq!(states(&pool).await, resyncing);
        let before = jobs::list(&pool).await;
        world.clock().sleep(second).await;
        let after = jobs::list(&pool).await;
        assert_eq!(after[0].done_bytes, before[0].done_bytes);
        assert!(after[2].done_bytes > before[2].done_bytes);

        let resync = Some(volume.uuid());
        let paused = jobs::control_of(&pool, "v", resync, JobControl::Pause)
            .await
            .unwrap();
        assert_eq!(
            (paused.kind, paused.state),
            (JobName::Resync, JobState::Paused)
        );
        world.clock().sleep(second).await;
        assert!(jobs::list(&pool).await[0].done_bytes > before[0].done_bytes);
        assert!(!volume.record().job.as_ref().unwrap().paused);
        jobs::control_of(&pool, "v", resync, JobControl::Resume)
            .await
            .unwrap();
        world.clock().sleep(60 * second).await;
        assert_eq!(states(&pool).await, []);
        assert_eq!(events.all().iter().filter(|it| is_done(it)).count(), 2);
        assert!(pool.engine().jobs().is_empty());
    });
}

#[test]
fn a_job_that_has_lost_its_place_is_listed_as_queued() {
    let world = SimWorld::seeded(274);
    world.run(async {
        let (pool, _events) = pool(&world, &[64]).await;
        jobs::set_limit(&pool, Some(1)).await.unwrap();
        let volume = pool.volume_create(request("v", 2, 1, &[])).await.unwrap();
        let kind = JobName::Verify;
        // Only one job may run at a time. The first job does no work, so after a second the engine queues it and lets the second
        // job run.
        for id in [1, 2].map(Uuid::from_u128) {
            let job = pool.register_job(&volume, id, kind, Default::default(), &[]);
            job.set_progress(0, MIB);
            job.ready().await.unwrap();
        }
        assert_eq!(states(&pool).await, [(kind, true), (kind, false)]);
    });
}
