//! Checksums of a volume with one copy. Such a volume has a region log, which records the regions whose checksums a crash would
//! leave in doubt. The keeper maintains that log as it does for a mirror.

use super::*;
use crate::copier;
use block::simulation::{Effect, Fault, Operations};
use pool_config::Writes;
use volume::regions::log_page::LOG_OFFSET;
use volume_manager::pool::jobs::JobName;
use volume_manager::pool::{block_checksums, devices, jobs};

#[test]
fn it_is_swept_until_it_rests_and_a_clean_stop_leaves_no_doubt() {
    let world = SimWorld::seeded(40);
    world.run(async {
        let (pool, _) = pool(&world, &[32]).await;
        let (volume, client) = written(&pool, 2, &["d0"]).await;
        assert!(!volume.mirror().dirty().is_empty());
        all_rest(&world, &pool).await;
        stays_protected(&world, &[0], &client);
        client.fill().await;
        pool.close().await.unwrap();
        stays_protected(&world, &[0], &client);
    });
}

#[test]
fn after_a_crash_it_is_settled_although_the_queue_of_jobs_is_full() {
    let world = SimWorld::seeded(41);
    let client = world.run(async {
        let (pool, _) = pool(&world, &[32]).await;
        jobs::set_limit(&pool, Some(1)).await.unwrap();
        pool.volume_create(request("other", 1, 1, &[]))
            .await
            .unwrap();
        written(&pool, 3, &["d0"]).await.1
    });
    let world = world.after(Stop::PowerCut, 1);
    world.run(async {
        let (pool, _) = open(&world, &[0]).await;
        let volume = pool.volume("v").unwrap();
        assert!(!volume.mirror().in_doubt().is_empty());
        // The job engine runs only one job at a time here. Occupy it with a resync of another volume, which has the same
        // priority.
        let other = pool.volume("other").unwrap();
        let ahead = pool.register_job(
            &other,
            Uuid::from_u128(1),
            JobName::Resync,
            Default::default(),
            &[],
        );
        ahead.ready().await.unwrap();
        let _busy = ahead.hold();
        or(
            copier::copy(&pool, &Default::default(), &volume),
            world.clock().sleep(Duration::from_secs(1)),
        )
        .await;
        assert!(volume.mirror().in_doubt().is_empty());
        is_protected(&world, &pool, &client.again(&volume)).await;
    });
}

#[test]
fn its_missing_device_is_named_and_it_is_served_when_that_returns() {
    let world = SimWorld::seeded(42);
    let client = world.run(async {
        let (pool, _) = pool(&world, &[32; 3]).await;
        written(&pool, 1, &["d0"]).await.1
    });
    let world = world.after(Stop::Kill, 1);
    world.run(async {
        let (pool, _) = open(&world, &[1, 2]).await;
        keep(&pool);
        assert_eq!(
            pool.volume("v").unwrap().fault().unwrap(),
            "device d0 is missing"
        );
        devices::online(&pool, "d0", source(&world, 0))
            .await
            .unwrap();
        all_rest(&world, &pool).await;
        is_protected(&world, &pool, &client.again(&pool.volume("v").unwrap())).await;
    });
}

/// This also runs with a pool of one disk. There, the configuration has no quorum either until the failed disk is back.
#[test]
fn writes_that_its_device_has_lost_are_no_damage() {
    for disks in [1, 3] {
        let world = SimWorld::seeded(43);
        world.run(async {
            let (pool, _) = pool(&world, &vec![32; disks]).await;
            let (volume, client) = written(&pool, 1, &["d0"]).await;
            assert_eq!(volume.record().writes, Writes::Cached);
            all_rest(&world, &pool).await;
            for block in (0..2000).step_by(100) {
                assert!(client.write(block).await);
            }
            world.die(0);
            assert!(!client.write(1).await);
            client.flush().await;
            world.clock().sleep(Duration::from_secs(10)).await;
            world.power_cycle(0);
            world.revive(0);
            devices::online(&pool, "d0", source(&world, 0))
                .await
                .unwrap();
            let client = client.again(&pool.volume("v").unwrap());
            client.model.borrow_mut().power_failed();
            all_rest(&world, &pool).await;
            is_protected(&world, &pool, &client).await;
        });
    }
}

#[test]
fn a_region_log_that_cannot_be_read_does_not_take_its_data() {
    let world = SimWorld::seeded(44);
    let (volume, client) = world.run(async {
        let (pool, _) = pool(&world, &[32]).await;
        let written = written(&pool, 2, &["d0"]).await;
        all_rest(&world, &pool).await;
        written
    });
    let start = volume.record().plexes[0].log.offset_bytes + LOG_OFFSET;
    // The cases: a temporary read error, a sector that cannot be read, and a sector that cannot be read or written.
    let both = Operations {
        writes: true,
        ..Operations::READS
    };
    for (operations, failures, doubts) in [
        (Operations::READS, 2, Some(0)),
        (Operations::READS, u64::MAX, Some(2)),
        (both, u64::MAX, None),
    ] {
        let world = world.after(Stop::Kill, 1);
        let fault = Fault::new(Effect::Error).on(operations);
        world.inject(0, fault.range(start..start + 4096).times(failures));
        world.run(async {
            let (pool, _) = open(&world, &[0]).await;
            let volume = pool.volume("v").unwrap();
            assert_eq!(
                volume
                    .fault()
                    .is_none()
                    .then(|| volume.mirror().in_doubt().count_ones()),
                doubts
            );
            keep(&pool);
            if let Some(fault) = volume.fault() {
                assert!(fault.contains("volume set v --checksums off"), "{fault}");
                block_checksums::set(&pool, "v", false).await.unwrap();
                return is_intact(&pool, &client.again(&pool.volume("v").unwrap())).await;
            }
            all_rest(&world, &pool).await;
            is_protected(&world, &pool, &client.again(&volume)).await;
        });
    }
}

::damage::also_unreadable! {
    after_a_crash_it_is_settled_although_the_queue_of_jobs_is_full,
    its_missing_device_is_named_and_it_is_served_when_that_returns,
    writes_that_its_device_has_lost_are_no_damage,
    a_region_log_that_cannot_be_read_does_not_take_its_data,
}
