//! Making volumes thin and thick while guests write.

use super::*;
use volume_manager::pool::{devices, jobs, moves, snapshots, thin};

#[test]
fn guests_notice_neither_conversion_and_zeroes_take_no_space() {
    for (seed, copies, is_hard_disk) in [(5500, 1, false), (5501, 2, false), (5502, 2, true)] {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (pool, events) = thin_pool(&world, &[64, 64]).await;
            for disk in 0..2 {
                poison(&world, &pool, disk, 666 + disk as u64).await;
            }
            let v = pool
                .volume_create(request("v", 16, copies, &[]))
                .await
                .unwrap();
            let (before, client) = (v.record(), Client::new(&v));
            v.private_region().unwrap().commit(&keys(7)).await.unwrap();
            // Write zeroes as ordinary data. They take space in the thick volume, and must take none after it has become thin.
            put(&v, 100..140, 0).await;
            (0..2)
                .filter(|_| is_hard_disk)
                .for_each(|disk| world.hard_disk(disk, 100 * MIB));
            client.limit.set((2 * MIB / BLOCK) as usize);
            client.load(&world, 4, ms(2));
            world.clock().sleep(ms(200)).await;
            let thick_free = free_bytes(&pool).await;

            moves::convert(&pool, "v", TO_THIN, Some(4 * MIB))
                .await
                .unwrap();
            jobs_end(&world, &pool).await;
            assert!(v.record().thin.is_some() && v.record().resume.is_empty());
            assert!(
                (1..=32).contains(&used_slots(&pool)),
                "{}",
                used_slots(&pool)
            );
            let slabs = thin::slabs(&pool).into_iter();
            let slabs = slabs.filter_map(|it| thin::slab(&pool, it.number));
            let in_slabs: u64 = slabs
                .map(|it| it.record().extents().map(|it| it.length_bytes).sum::<u64>())
                .sum();
            let freed = free_bytes(&pool).await + in_slabs - thick_free;
            // The conversion frees all but 1 MiB of each 16 MiB copy of the thick volume. The bound is lower, because a new slab
            // that is not listed yet may have taken some of that space.
            assert!(freed >= 11 * MIB * copies as u64, "{freed} of {copies}");
            world.clock().sleep(ms(200)).await;

            moves::convert(&pool, "v", Convert::Thick, Some(16 * MIB))
                .await
                .unwrap();
            jobs_end(&world, &pool).await;
            let writes = client.writes.get();
            until(&world, 30, "the slabs are gone", || {
                !thin::is_in_use(&pool) && client.writes.get() > writes
            })
            .await;
            client.stop();
            world.clock().sleep(ms(2000)).await;
            client.check_all().await;
            plexes_are_the_same(&world, &pool, &v).await;
            assert_eq!(client.errors.get(), 0);
            let after = v.record();
            assert!(pool.is_current(&v) && after.thin.is_none() && after.needs() == before.needs());
            assert_eq!(
                (after.uuid, &after.naa, after.lun, &after.keys),
                (before.uuid, &before.naa, before.lun, &before.keys)
            );
            assert_eq!(v.private_region().unwrap().load().await.unwrap(), keys(7));
            assert_eq!(
                events
                    .all()
                    .iter()
                    .filter(|it| matches!(it, PoolEvent::JobDone { .. }))
                    .count(),
                2
            );
            assert_eq!(free_bytes(&pool).await, thick_free);
        });
    }
}

#[test]
fn guests_that_write_faster_than_the_job_do_not_keep_it_from_ending() {
    let world = SimWorld::seeded(5510);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[128]).await;
        let v = pool.volume_create(request("v", 24, 1, &[])).await.unwrap();
        let client = Client::new(&v);
        client.load(&world, 4, ms(10));
        world.clock().sleep(ms(2000)).await;
        moves::convert(&pool, "v", TO_THIN, Some(6 * MIB))
            .await
            .unwrap();
        let mut done_bytes = 0;
        for _ in 0..200 {
            let Some(job) = job_of(&pool, "v").await else {
                break;
            };
            assert!(
                job.done_bytes >= std::mem::replace(&mut done_bytes, job.done_bytes),
                "the progress falls"
            );
            world.clock().sleep(ms(100)).await;
        }
        assert!(v.record().thin.is_some(), "{:?}", job_of(&pool, "v").await);
        client.stop();
        world.clock().sleep(ms(100)).await;
        client.check_all().await;
        assert_eq!(client.errors.get(), 0);
    });
}

#[test]
fn a_paused_conversion_stays_paused_after_a_restart_and_its_cancellation_leaves_nothing() {
    for is_thin in [false, true] {
        let world = SimWorld::seeded(5520);
        let (after, free) = world.run(async {
            let (pool, _) = thin_pool(&world, &[64, 64]).await;
            let v = pool
                .volume_create(CreateVolume {
                    thin: is_thin,
                    ..request("v", 8, 2, &[])
                })
                .await
                .unwrap();
            put(&v, 0..40, 1).await;
            world.clock().sleep(ms(3000)).await;
            let free = free_bytes(&pool).await;
            moves::convert(
                &pool,
                "v",
                if is_thin { Convert::Thick } else { TO_THIN },
                Some(MIB),
            )
            .await
            .unwrap();
            world.clock().sleep(ms(1000)).await;
            jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
            world.clock().sleep(ms(500)).await;
            let paused = job_of(&pool, "v").await.unwrap();
            assert!((1..40 * CHUNK).contains(&paused.done_bytes), "{paused:?}");
            put(&v, 0..2, 2).await;
            world.clock().sleep(ms(10_000)).await;
            assert_eq!(job_of(&pool, "v").await, Some(paused));
            let converting = MoveError::Converting { volume: "v".into() };
            assert_eq!(refusal(pool.volume_grow("v", 9 * MIB).await), converting);
            assert_eq!(
                refusal(jobs::migrate(&pool, "v", to(&["d0", "d1"], None)).await),
                converting
            );
            assert_eq!(refusal(jobs::verify(&pool, "v", false).await), converting);
            let snapshot = volume_manager::pool::NewSnapshot {
                name: "s".into(),
                ..Default::default()
            };
            assert_eq!(
                refusal(snapshots::create(&pool, &names(&["v"]), &snapshot).await),
                converting
            );
            assert!(v.sanitize_turn().is_none());
            (world.after(block::simulation::Stop::Kill, 1), free)
        });
        after.run(async {
            let (pool, events) = restart(&after, &[0, 1]).await;
            after.clock().sleep(ms(5000)).await;
            let job = job_of(&pool, "v").await.unwrap();
            assert_eq!(
                (job.state, job.limit_bytes_per_second),
                (JobState::Paused, Some(MIB))
            );
            jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
            assert!(events.any(|it| matches!(it, PoolEvent::JobCancelled { .. })));
            let v = pool.volume("v").unwrap();
            assert!(v.record().thin.is_some() == is_thin && v.record().resume.is_empty());
            assert_holds(&v, 0..2, 2).await;
            assert_holds(&v, 2..40, 1).await;
            after.clock().sleep(ms(5000)).await;
            assert_eq!(free_bytes(&pool).await, free);
            delete_all(&after, &pool).await;
        });
    }
}

#[test]
fn a_full_pool_stalls_the_job_and_fails_no_guest() {
    let world = SimWorld::seeded(5530);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        let v = pool.volume_create(request("v", 12, 1, &[])).await.unwrap();
        let client = Client::new(&v);
        client.fill().await;
        client.load(&world, 2, ms(20));
        pool.engine().set_closed(true);
        moves::convert(&pool, "v", TO_THIN, None).await.unwrap();
        super::room::leave_free(&pool, "d0", 12).await;
        pool.engine().set_closed(false);
        assert!(
            stall_of(&world, &pool, "v")
                .await
                .starts_with("the pool is full")
        );
        let writes = client.writes.get();
        world.clock().sleep(ms(3000)).await;
        assert!(
            client.writes.get() > writes + 50 && v.record().thin.is_none() && used_slots(&pool) > 0
        );
        world.add(64 * MIB, 512);
        add(&pool, &world, 1).await;
        jobs_end(&world, &pool).await;
        client.stop();
        world.clock().sleep(ms(100)).await;
        client.check_all().await;
        assert!(v.record().thin.is_some() && client.errors.get() == 0);
    });
}

#[test]
fn a_clone_becomes_thick_and_its_source_is_refused_while_it_has_snapshots() {
    let world = SimWorld::seeded(5540);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        let base = pool.volume_create(thin("base", 4, 1, &[])).await.unwrap();
        put(&base, 0..8, 1).await;
        take_snapshot(&pool, "base", "s", 0).await;
        let clone = clone_of(&pool, "base", "s", "clone").await;
        put(&clone, 6..10, 2).await;
        let volume = "base".to_owned();
        assert_eq!(
            refusal(moves::convert(&pool, "base", Convert::Thick, None).await),
            MoveError::HasSnapshots { volume }
        );
        let again = moves::convert(&pool, "clone", TO_THIN, None).await;
        assert!(
            matches!(again, Err(PoolError::Job(JobError::Nothing { .. }))),
            "{again:?}"
        );
        moves::convert(&pool, "clone", Convert::Thick, None)
            .await
            .unwrap();
        until(&world, 30, "only the source has chunks", || {
            clone.record().thin.is_none() && used_slots(&pool) == 8
        })
        .await;
        for (chunks, number) in [(0..6, 1), (6..10, 2), (10..64, 0)] {
            assert_holds(&clone, chunks, number).await;
        }
        assert_holds(&base, 0..8, 1).await;

        pool.volume_create(thin("huge", 1024, 1, &[]))
            .await
            .unwrap();
        let refused = moves::convert(&pool, "huge", Convert::Thick, None).await;
        assert!(
            matches!(refused, Err(PoolError::NoSpace { .. })),
            "{refused:?}"
        );
        assert!(job_of(&pool, "huge").await.is_none());
    });
}

#[test]
fn a_copy_that_fails_during_a_conversion_catches_up() {
    for is_thin in [false, true] {
        let world = SimWorld::seeded(5550);
        world.run(async {
            let (pool, _) = thin_pool(&world, &[64, 64, 16]).await;
            poison(&world, &pool, 1, 666).await;
            let request = CreateVolume {
                thin: is_thin,
                ..request("v", 4, 2, &["d0", "d1"])
            };
            let v = pool.volume_create(request).await.unwrap();
            put(&v, 0..40, 1).await;
            moves::convert(
                &pool,
                "v",
                if is_thin { Convert::Thick } else { TO_THIN },
                Some(MIB),
            )
            .await
            .unwrap();
            world.clock().sleep(ms(700)).await;
            devices::fail(&pool, "d1").await.unwrap();
            put(&v, 0..4, 2).await;
            jobs_end(&world, &pool).await;
            assert_eq!(v.record().thin.is_some(), !is_thin);
            devices::online(&pool, "d1", source(&world, 1))
                .await
                .unwrap();
            world.clock().sleep(ms(10_000)).await;
            jobs_end(&world, &pool).await;
            devices::fail(&pool, "d0").await.unwrap();
            for (chunks, number) in [(0..4, 2), (4..40, 1), (40..64, 0)] {
                assert_holds(&v, chunks, number).await;
            }
        });
    }
}

#[test]
fn a_volume_is_not_converted_until_its_sanitize_has_ended() {
    let world = SimWorld::seeded(5560);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        let v = pool.volume_create(request("v", 4, 1, &[])).await.unwrap();
        let is_refused = async || {
            let refused = refusal(moves::convert(&pool, "v", TO_THIN, None).await);
            refused.to_string().contains("a guest sanitizes it")
        };
        let turn = v.sanitize_turn().unwrap();
        assert!(is_refused().await);
        let sanitizing = private_region::Sanitizing {
            method: private_region::SanitizeMethod::BlockErase,
            by: "iqn.2026-11.test:a".into(),
            unrestricted_exit: false,
            failed: false,
        };
        let region = v.private_region().unwrap();
        region
            .change_medium(|it| it.sanitizing = Some(sanitizing))
            .await
            .unwrap();
        drop(turn);
        assert!(is_refused().await);
        region
            .change_medium(|it| it.sanitizing = None)
            .await
            .unwrap();
        moves::convert(&pool, "v", TO_THIN, None).await.unwrap();
    });
}
