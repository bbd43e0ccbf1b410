//! Jobs in a pool that has little room.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use super::relocation::{check_family, family};
use super::*;
use volume_manager::pool::{block_checksums, devices, jobs, moves, thin};

/// Creates the thick volume `filler`, which leaves about `mib` MiB of a device free.
pub(super) async fn leave_free(pool: &TestPool, device: &str, mib: u64) {
    let size_mib = devices::get(pool, device).await.unwrap().free_bytes / MIB - mib;
    pool.volume_create(request("filler", size_mib, 1, &[device]))
        .await
        .unwrap();
}

/// Creates the thin volume `v`, with the number 1 in its first `chunks` chunks. They are written out of order, so each slab has
/// chunks from all over the volume. The first four are written again after the snapshot `s`, so `s` does not share those.
pub(super) async fn scattered(pool: &TestPool, chunks: u64, on: &[&str]) -> Arc<Volume<SimDevice>> {
    let v = pool.volume_create(thin("v", 64, 1, on)).await.unwrap();
    for chunk in (0..chunks).map(|it| it * 37 % chunks) {
        put(&v, chunk..chunk + 1, 1).await;
    }
    take_snapshot(pool, "v", "s", 0).await;
    put(&v, 0..4, 1).await;
    v
}

pub(super) fn has_yielded(events: &EventList) -> bool {
    events.any(|it| matches!(it, PoolEvent::JobFailed { reason, .. } if reason.contains("guests needed its room")))
}

pub(super) fn needed_mib<T: std::fmt::Debug>(begun: Result<T, PoolError>) -> u64 {
    match begun {
        Err(PoolError::NoSpace { needed_bytes, .. }) => needed_bytes / MIB,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_second_copy_needs_no_room_beside_the_first() {
    let world = SimWorld::seeded(6300);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        let v = scattered(&pool, 200, &[]).await;
        leave_free(&pool, "d0", 14).await;
        world.add(64 * MIB, 512);
        add(&pool, &world, 1).await;
        jobs::add_mirror(&pool, "v", &[], Some(4 * MIB))
            .await
            .unwrap();
        world.clock().sleep(ms(2000)).await;
        put(&v, 200..230, 2).await;
        jobs_end(&world, &pool).await;
        assert_eq!(copies_of(&pool, "v").await, ["d0", "d1"]);
        assert_eq!(v.record().good_snapshots().count(), 1);
        for slab in thin::slabs_read_by(&pool, &v.record()) {
            plexes_are_the_same(&world, &pool, &slab).await;
        }
        assert_holds(&v, 0..200, 1).await;
        assert_holds(&v, 200..230, 2).await;
    });
}

#[test]
fn a_copy_in_place_pauses_takes_no_new_volume_and_is_cancelled_after_a_restart() {
    let world = SimWorld::seeded(6310);
    let (world, before) = world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 3]).await;
        let v = scattered(&pool, 100, &["d0"]).await;
        block_checksums::set(&pool, "v", true).await.unwrap();
        world.clock().sleep(ms(5000)).await;
        jobs_end(&world, &pool).await;
        let before = v.record();
        jobs::add_mirror(&pool, "v", &names(&["d1"]), Some(MIB))
            .await
            .unwrap();
        put(&v, 100..140, 2).await;
        world.clock().sleep(ms(2500)).await;
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        world.clock().sleep(ms(1000)).await;
        let paused = jobs::list(&pool).await;
        assert!(
            paused.len() == 2 && paused.iter().all(|it| it.state == JobState::Paused),
            "{paused:?}"
        );
        world.clock().sleep(ms(10_000)).await;
        assert_eq!(jobs::list(&pool).await, paused);

        let new = pool
            .volume_create(thin("new", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        assert_ne!(
            new.record().thin.unwrap().group,
            v.record().thin.unwrap().group
        );
        (world.after(block::simulation::Stop::PowerCut, 1), before)
    });
    world.run(async {
        let (pool, events) = restart(&world, &[0, 1, 2]).await;
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        jobs_end(&world, &pool).await;
        let verify = volume_manager::pool::jobs::JobName::Verify;
        // The cancellation drops the new copy. No guest is waiting for that copy's space, so the pool first verifies the old
        // copy.
        assert!(events.any(|it| matches!(it, PoolEvent::JobDone { job, .. } if *job == verify)));
        let v = pool.volume("v").unwrap();
        assert_eq!(v.record(), before);
        assert_eq!(copies_of(&pool, "v").await, ["d0"]);
        for slab in thin::slabs_read_by(&pool, &before)
            .iter()
            .map(|it| it.record())
        {
            assert_eq!((slab.plexes.len(), &slab.placement), (1, &before.placement));
        }
        assert_holds(&v, 0..100, 1).await;
        assert_holds(&v, 100..140, 2).await;
    });
}

#[test]
fn a_job_that_does_not_fit_is_refused_with_the_room_that_it_needs() {
    let world = SimWorld::seeded(6320);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64, 64]).await;
        scattered(&pool, 160, &["d0"]).await;
        leave_free(&pool, "d1", 12).await;
        let copy_mib = needed_mib(jobs::add_mirror(&pool, "v", &names(&["d1"]), None).await);
        let move_mib = needed_mib(jobs::migrate(&pool, "v", to(&["d1"], None)).await);
        assert!(
            [copy_mib, move_mib].iter().all(|it| (18..24).contains(it)),
            "{copy_mib} {move_mib}"
        );
        assert!(jobs::list(&pool).await.is_empty());

        // Leave room on d1 for only one migration. The space that the first one will need must not be granted to a second one.
        let other = pool
            .volume_create(thin("other", 64, 1, &["d0"]))
            .await
            .unwrap();
        put(&other, 0..160, 2).await;
        pool.volume_delete("filler").await.unwrap();
        world.clock().sleep(ms(2000)).await;
        leave_free(&pool, "d1", move_mib + 4).await;
        jobs::migrate(&pool, "v", to(&["d1"], Some(CHUNK)))
            .await
            .unwrap();
        let refused = jobs::migrate(&pool, "other", to(&["d1"], None))
            .await
            .unwrap_err();
        assert!(
            refused.to_string().contains("the jobs of v get"),
            "{refused}"
        );
    });
}

#[test]
fn a_conversion_is_admitted_by_its_data_and_not_by_its_size() {
    let world = SimWorld::seeded(6330);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        let v = pool.volume_create(request("v", 20, 1, &[])).await.unwrap();
        put(&v, 0..200, 1).await;
        leave_free(&pool, "d0", 14).await;
        let mib = needed_mib(moves::convert(&pool, "v", TO_THIN, None).await);
        assert!((19..23).contains(&mib), "{mib}");
        put(&v, 20..200, 0).await;
        moves::convert(&pool, "v", TO_THIN, None).await.unwrap();
        jobs_end(&world, &pool).await;
        assert_eq!(used_slots(&pool), 20);
    });
}

#[test]
fn a_job_that_has_lost_its_room_stalls_and_writes_nothing() {
    for left_mib in [37, 38, 39] {
        let world = SimWorld::seeded(6340);
        world.run(async {
            let (pool, _) = thin_pool(&world, &[80, 80]).await;
            thin::set_sizes(
                &pool,
                ThinSizes {
                    least_spare_bytes: 4 * MIB,
                    ..ThinSizes::default()
                },
            );
            let v = pool.volume_create(thin("v", 64, 1, &["d0"])).await.unwrap();
            put(&v, 0..520, 1).await;
            pool.engine().set_closed(true);
            jobs::migrate(&pool, "v", to(&["d1"], None)).await.unwrap();
            leave_free(&pool, "d1", left_mib).await;
            pool.engine().set_closed(false);
            stall_of(&world, &pool, "v").await;
            world.clock().sleep(ms(30_000)).await;

            let (writes, before) = (Arc::new(AtomicU64::new(0)), config(&pool).await);
            let (counted, data_from) = (
                writes.clone(),
                before.devices.values().next().unwrap().data_offset_bytes,
            );
            world.observe(move |it| {
                counted.fetch_add((it.offset_bytes >= data_from).into(), SeqCst);
            });
            for _ in 0..100 {
                let state = job_of(&pool, "v").await.unwrap().state;
                assert!(
                    matches!(&state, JobState::Stalled { reason, .. } if reason.contains("full")),
                    "{state:?}"
                );
                world.clock().sleep(ms(100)).await;
            }
            assert_eq!(writes.load(SeqCst), 0);
        });
    }
}

#[test]
fn a_move_gives_its_room_to_its_guests() {
    for adds_copy in [false, true] {
        let world = SimWorld::seeded(6350);
        world.run(async {
            let (pool, events) = thin_pool(&world, &[80, 64, 64]).await;
            let v = scattered(&pool, 120, &["d0"]).await;
            block_checksums::set(&pool, "v", adds_copy).await.unwrap();
            world.clock().sleep(ms(5000)).await;
            pool.engine().set_closed(true);
            match adds_copy {
                true => jobs::add_mirror(&pool, "v", &names(&["d1"]), None)
                    .await
                    .unwrap(),
                false => migrate_chunks(&pool, "v", to(&["d1"], None)).await,
            };
            leave_free(&pool, "d1", if adds_copy { 5 } else { 11 }).await;
            pool.engine().set_closed(false);
            stall_of(&world, &pool, "v").await;
            put(&v, 120..220, 2).await;
            jobs_end(&world, &pool).await;
            assert!(has_yielded(&events) && v.record().good_snapshots().count() == 1);
            assert_eq!(copies_of(&pool, "v").await, ["d0"]);
            assert_holds(&v, 0..120, 1).await;
            assert_holds(&v, 120..220, 2).await;
        });
    }
}

#[test]
fn a_job_gives_its_room_to_the_guests_of_other_volumes_if_they_can_use_it() {
    for (is_conversion, device) in [(true, "d0"), (false, "d0"), (false, "d2")] {
        let world = SimWorld::seeded(6360);
        world.run(async {
            let (pool, events) = thin_pool(&world, &[64; 3]).await;
            let v = scattered(&pool, 10, &["d0"]).await;
            let other = match is_conversion {
                true => request("other", 10, 1, &["d0"]),
                false => thin("other", 10, 1, &["d1"]),
            };
            // A different chunk size keeps `other` out of the thin group of `v`, so the two volumes share no slab.
            let chunk_bytes = (!is_conversion).then_some(256 << 10);
            let other = pool
                .volume_create(CreateVolume {
                    chunk_bytes,
                    ..other
                })
                .await
                .unwrap();
            put(&other, 0..160, 3).await;
            match is_conversion {
                true => moves::convert(&pool, "other", TO_THIN, Some(MIB))
                    .await
                    .unwrap(),
                false => jobs::migrate(&pool, "other", to(&[device], Some(MIB)))
                    .await
                    .unwrap(),
            };
            while job_of(&pool, "other").await.unwrap().done_bytes < 7 * MIB {
                world.clock().sleep(ms(100)).await;
            }
            jobs::control(&pool, "other", JobControl::Pause)
                .await
                .unwrap();
            leave_free(&pool, "d0", 4).await;
            if device == "d0" {
                put(&v, 10..90, 2).await;
                assert_eq!(v.record().good_snapshots().count(), 1);
            } else {
                super::super::full::fill_pool(&v, 10).await;
            }
            assert_eq!(has_yielded(&events), device == "d0");
            assert_holds(&other, 0..160, 3).await;
        });
    }
}

#[test]
fn a_clone_takes_no_copy_from_its_source() {
    let world = SimWorld::seeded(6370);
    world.run(async {
        let (pool, _) = family(&world, 2, &["d0", "d1"]).await;
        let which = WhichPlex::On("d0".into());
        let to_one = Migrate {
            mirrors: Some(1),
            ..to(&["d2"], None)
        };
        for refused in [
            refusal(jobs::remove_mirror(&pool, "clone", which.clone()).await),
            refusal(jobs::migrate(&pool, "clone", to_one).await),
        ] {
            let refused = refused.to_string();
            assert!(
                refused.contains("with base; --with-related")
                    && refused.contains("migrate clone --thick"),
                "{refused}"
            );
        }
        moves::convert(&pool, "clone", Convert::Thick, None)
            .await
            .unwrap();
        jobs_end(&world, &pool).await;
        jobs::remove_mirror(&pool, "clone", which).await.unwrap();
        assert_eq!(copies_of(&pool, "clone").await, ["d1"]);
        assert_eq!(copies_of(&pool, "base").await, ["d0", "d1"]);
        check_family(&pool).await;
    });
}

#[test]
fn a_volume_becomes_thin_on_its_way_out_of_a_full_disk() {
    let world = SimWorld::seeded(6380);
    world.run(async {
        let (pool, events) = thin_pool(&world, &[48, 48]).await;
        let v = pool
            .volume_create(request("v", 8, 1, &["d0"]))
            .await
            .unwrap();
        put(&v, 0..40, 1).await;
        leave_free(&pool, "d0", 2).await;
        needed_mib(moves::convert(&pool, "v", TO_THIN, None).await);
        let (before, begin) = (v.record(), |rate| {
            moves::move_as_thin(&pool, "v", None, names(&["d1"]), Vec::new(), rate)
        });
        begin(Some(MIB)).await.unwrap();
        world.clock().sleep(ms(1000)).await;
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        assert_eq!(v.record(), before);

        let job = begin(None).await.unwrap();
        jobs_end(&world, &pool).await;
        assert!(events.any(|it| matches!(it, PoolEvent::JobDone { id, .. } if *id == job.id)));
        assert!(v.record().thin.is_some() && v.record().resume.is_empty());
        put(&v, 40..100, 1).await;
        assert_eq!(copies_of(&pool, "v").await, ["d1"]);
        assert_holds(&v, 0..100, 1).await;
    });
}

#[test]
fn a_write_does_not_wait_for_a_return_that_is_paused() {
    let world = SimWorld::seeded(6390);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 3]).await;
        let v = scattered(&pool, 10, &["d0"]).await;
        let other = pool
            .volume_create(thin("other", 8, 1, &["d1"]))
            .await
            .unwrap();
        put(&other, 0..60, 3).await;
        jobs::migrate(&pool, "other", to(&["d0"], Some(MIB)))
            .await
            .unwrap();
        world.clock().sleep(ms(2000)).await;
        jobs::control(&pool, "other", JobControl::Cancel)
            .await
            .unwrap();
        jobs::control(&pool, "other", JobControl::Pause)
            .await
            .unwrap();
        leave_free(&pool, "d0", 4).await;
        super::super::full::fill_pool(&v, 10).await;
        assert_eq!(v.record().good_snapshots().count(), 0);
    });
}

#[test]
fn a_move_keeps_its_old_room_from_new_volumes_and_not_from_guests() {
    for is_undone in [true, false] {
        let world = SimWorld::seeded(6395);
        world.run(async {
            let (pool, events) = thin_pool(&world, &[64, 64]).await;
            let v = pool.volume_create(thin("v", 16, 1, &["d0"])).await.unwrap();
            // The volume `guest` has another chunk size than `v`, so it needs slabs of its own. They are on the device to which
            // `v` moves if `is_undone`, and otherwise on the device that `v` leaves.
            let guest = CreateVolume {
                chunk_bytes: Some(256 << 10),
                ..thin("guest", 16, 1, &[if is_undone { "d1" } else { "d0" }])
            };
            let guest = pool.volume_create(guest).await.unwrap();
            put(&v, 0..150, 1).await;
            let old_group = v.record().thin.unwrap().group;
            migrate_chunks(&pool, "v", to(&["d1"], Some(MIB))).await;
            while job_of(&pool, "v").await.unwrap().done_bytes < 8 * MIB {
                world.clock().sleep(ms(100)).await;
            }
            jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
            world.clock().sleep(ms(5000)).await;
            leave_free(&pool, "d0", 4).await;
            pool.volume_rename("filler", "first").await.unwrap();
            leave_free(&pool, "d1", 4).await;
            let slabs = thin::slabs(&pool);
            let old = slabs.iter().filter(|it| it.group == old_group);
            assert!(old.map(|it| it.slots).sum::<u32>() >= 150);

            put(&guest, 0..50, 2).await;
            assert_eq!(has_yielded(&events), is_undone);
            assert_holds(&v, 0..150, 1).await;
        });
    }
}
