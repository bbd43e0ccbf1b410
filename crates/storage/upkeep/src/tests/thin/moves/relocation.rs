//! Migrating thin volumes, and changing the number of their copies.

use super::*;
use volume_manager::pool::{devices, jobs, moves, thin};

/// Creates a pool with the thin volume `base`, its snapshot `s`, and the clone `clone` of that snapshot. The volume `other` uses
/// the same slabs, but shares no chunks with them.
pub(super) async fn family(
    world: &SimWorld,
    copies: usize,
    on: &[&str],
) -> (TestPool, Arc<EventList>) {
    let (pool, events) = thin_pool(world, &[64, 64, 64]).await;
    let base = pool
        .volume_create(thin("base", 8, copies, on))
        .await
        .unwrap();
    put(&base, 0..40, 1).await;
    put(
        &pool
            .volume_create(thin("other", 8, copies, on))
            .await
            .unwrap(),
        0..4,
        9,
    )
    .await;
    take_snapshot(&pool, "base", "s", 0).await;
    put(&*clone_of(&pool, "base", "s", "clone").await, 0..5, 2).await;
    put(&base, 0..3, 3).await;
    (pool, events)
}

pub(super) async fn check_family(pool: &TestPool) {
    let (base, clone) = (pool.volume("base").unwrap(), pool.volume("clone").unwrap());
    assert_holds(&base, 0..3, 3).await;
    assert_holds(&base, 3..40, 1).await;
    assert_holds(&clone, 0..5, 2).await;
    assert_holds(&clone, 5..40, 1).await;
    let snapshot = base
        .read_snapshot(base.record().snapshots[0].uuid, 0, CHUNK as usize)
        .await;
    assert_eq!(number_of(&snapshot.unwrap()), 1);
}

#[test]
fn volumes_that_share_chunks_move_together_and_still_share_them() {
    let world = SimWorld::seeded(5700);
    world.run(async {
        let (pool, _) = family(&world, 1, &["d0"]).await;
        let (clone, used) = (pool.volume("clone").unwrap(), used_slots(&pool));
        let job = jobs::migrate(&pool, "clone", to(&["d1"], Some(MIB))).await.unwrap();
        assert_eq!((job.with, job.to), (names(&["base"]), names(&["d1"])));
        world.clock().sleep(ms(1500)).await;
        // The job's total counts each of the 48 chunks twice. `other` uses the same slabs, so the chunks first move to separate
        // slabs on d0. Those slabs are then copied to d1.
        let listed = jobs::list(&pool).await;
        assert!(matches!(&listed[..], [it] if it.volume == "clone" && it.done_bytes > 0 && it.total_bytes == 2 * 48 * CHUNK), "{listed:?}");
        // `base` and `clone` have one job, so a command for either volume controls it. A clone that is created meanwhile moves
        // too.
        assert_eq!(jobs::control(&pool, "base", JobControl::Pause).await.unwrap().id, job.id);
        assert_eq!(job_of(&pool, "clone").await.unwrap().state, JobState::Paused);
        assert!(matches!(jobs::add_mirror(&pool, "base", &[], None).await, Err(PoolError::Job(JobError::Busy { .. }))));
        clone_of(&pool, "base", "s", "late").await;
        jobs::control(&pool, "base", JobControl::Resume).await.unwrap();
        jobs_end(&world, &pool).await;
        for (name, device) in [("base", "d1"), ("clone", "d1"), ("late", "d1"), ("other", "d0")] {
            assert_eq!(copies_of(&pool, name).await, [device], "{name}");
        }
        check_family(&pool).await;
        until(&world, 10, "the old slots are free", || used_slots(&pool) == used).await;
        assert_holds(&pool.volume("other").unwrap(), 0..4, 9).await;
        devices::fail_forced(&pool, "d0").await.unwrap();
        check_family(&pool).await;
        put(&clone, 50..52, 4).await;
    });
}

#[test]
fn a_copy_is_complete_when_its_job_ends_and_can_be_removed_again() {
    let world = SimWorld::seeded(5710);
    world.run(async {
        let (pool, _) = family(&world, 1, &["d0"]).await;
        let guest = pool
            .volume_create(thin("guest", 4, 1, &["d0"]))
            .await
            .unwrap();
        let client = Client::new(&guest);
        client.load(&world, 3, ms(10));
        (0..2).for_each(|disk| world.hard_disk(disk, 100 * MIB));
        let refused = jobs::add_mirror(&pool, "base", &[], None).await;
        assert!(
            matches!(refused, Err(PoolError::TooFewDevices { .. })),
            "{refused:?}"
        );
        for name in ["base", "guest"] {
            jobs::add_mirror(&pool, name, &names(&["d1"]), None)
                .await
                .unwrap();
        }
        jobs_end(&world, &pool).await;
        for name in ["base", "clone", "guest"] {
            assert_eq!(copies_of(&pool, name).await, ["d0", "d1"], "{name}");
        }
        let losses = devices::losses_without(&pool, devices::get(&pool, "d0").await.unwrap().uuid)
            .await;
        let is_lost = |name: &str| {
            losses.iter().any(
                |it| matches!(it, volume_manager::pool::devices::Loss::Data { volume, .. } if volume == name),
            )
        };
        assert!(
            is_lost("other") && !is_lost("base") && !is_lost("guest"),
            "{losses:?}"
        );

        for name in ["clone", "guest"] {
            jobs::remove_mirror_with(&pool, name, WhichPlex::On("d0".into()), true)
                .await
                .unwrap();
        }
        jobs_end(&world, &pool).await;
        client.stop();
        for name in ["base", "clone", "guest"] {
            assert_eq!(copies_of(&pool, name).await, ["d1"], "{name}");
        }
        let refused = jobs::remove_mirror(&pool, "base", WhichPlex::Any).await;
        assert!(
            matches!(refused, Err(PoolError::Job(JobError::LastCopy { .. }))),
            "{refused:?}"
        );
        world.clock().sleep(ms(2000)).await;
        check_family(&pool).await;
        client.check_all().await;
        assert_eq!(client.errors.get(), 0);
    });
}

#[test]
fn a_full_pool_drops_a_copy_in_place_unless_other_volumes_use_the_slabs() {
    for which in [WhichPlex::On("d0".into()), WhichPlex::Any] {
        let world = SimWorld::seeded(5715);
        let world = world.run(async {
            let (pool, _) = family(&world, 2, &["d0", "d1"]).await;
            world.clock().sleep(ms(3000)).await;
            for device in ["d0", "d1"] {
                let size_mib = devices::get(&pool, device).await.unwrap().free_bytes / MIB - 6;
                let filler = request(&format!("on-{device}"), size_mib, 1, &[device]);
                pool.volume_create(filler).await.unwrap();
            }
            let refused =
                refusal(jobs::remove_mirror_with(&pool, "clone", which.clone(), true).await)
                    .to_string();
            assert!(
                refused.contains("volume other uses the same slabs"),
                "{refused}"
            );
            assert!(jobs::list(&pool).await.is_empty());

            pool.volume_delete("other").await.unwrap();
            for device in ["d0", "d1"] {
                let size_mib = devices::get(&pool, device).await.unwrap().free_bytes / MIB - 4;
                let filler = request(&format!("more-{device}"), size_mib, 1, &[device]);
                pool.volume_create(filler).await.unwrap();
            }
            let free = free_bytes(&pool).await;
            let removed = jobs::remove_mirror_with(&pool, "clone", which.clone(), true)
                .await
                .unwrap();
            world.clock().sleep(ms(10_000)).await;
            let kept = copies_of(&pool, "base").await;
            assert!(
                kept == ["d1"] || kept == ["d0"] && matches!(which, WhichPlex::Any),
                "{kept:?}"
            );
            let gone = names(&[if kept == ["d1"] { "d0" } else { "d1" }]);
            let expected = ["base", "clone"].map(|name| (name.to_owned(), gone.clone()));
            assert_eq!(
                removed,
                volume_manager::pool::jobs::CopyRemoval::Done(expected.into())
            );
            assert!(free_bytes(&pool).await >= free + 48 * CHUNK);
            world.after(block::simulation::Stop::PowerCut, 1)
        });
        world.run(async {
            let (pool, _) = restart(&world, &[0, 1, 2]).await;
            check_family(&pool).await;
            put(&pool.volume("clone").unwrap(), 50..52, 4).await;
            assert_eq!(copies_of(&pool, "clone").await.len(), 1);
        });
    }
}

#[test]
fn a_cancelled_move_returns_its_chunks() {
    let world = SimWorld::seeded(5720);
    world.run(async {
        let (pool, _) = family(&world, 1, &["d0"]).await;
        let before = pool.volume("base").unwrap().record();
        migrate_chunks(&pool, "base", to(&["d1"], Some(MIB))).await;
        world.clock().sleep(ms(1500)).await;
        assert_eq!(copies_of(&pool, "base").await, ["d0+d1"]);
        jobs::control(&pool, "clone", JobControl::Cancel)
            .await
            .unwrap();
        let volume = "base".to_owned();
        assert_eq!(
            refusal(jobs::control(&pool, "base", JobControl::Cancel).await),
            MoveError::Returning { volume }
        );
        jobs_end(&world, &pool).await;
        assert_eq!(pool.volume("base").unwrap().record(), before);
        assert_eq!(copies_of(&pool, "clone").await, ["d0"]);
        check_family(&pool).await;
        world.clock().sleep(ms(3000)).await;
        let d1 = devices::get(&pool, "d1").await.unwrap().uuid;
        assert!(
            pool.volumes_and_stores()
                .iter()
                .all(|it| !it.record().plexes[0].is_on(d1))
        );
    });
}

#[test]
fn a_move_outlives_the_volume_that_was_named_and_a_full_device() {
    let world = SimWorld::seeded(5730);
    world.run(async {
        let (pool, _) = family(&world, 1, &["d0"]).await;
        pool.engine().set_closed(true);
        clone_of(&pool, "base", "s", "named").await;
        jobs::migrate(&pool, "named", to(&["d1"], None))
            .await
            .unwrap();
        super::room::leave_free(&pool, "d1", 8).await;
        pool.engine().set_closed(false);
        assert!(
            stall_of(&world, &pool, "named")
                .await
                .starts_with("the pool is full")
        );
        check_family(&pool).await;
        pool.volume_delete("named").await.unwrap();
        world.clock().sleep(ms(3000)).await;
        let listed = jobs::list(&pool).await;
        assert!(
            matches!(&listed[..], [it] if it.with.len() == 1),
            "{listed:?}"
        );
        pool.volume_delete("filler").await.unwrap();
        jobs_end(&world, &pool).await;
        assert_eq!(copies_of(&pool, "clone").await, ["d1"]);
        check_family(&pool).await;
    });
}

#[test]
fn sparse_slabs_return_their_space() {
    let world = SimWorld::seeded(5740);
    world.run(async {
        let (pool, events) = thin_pool(&world, &[64]).await;
        let v = pool.volume_create(thin("v", 16, 1, &[])).await.unwrap();
        put(&v, 0..160, 1).await;
        for chunk in (0..160).step_by(10) {
            v.unmap_as((chunk + 1) * CHUNK, 9 * CHUNK, volume::Writer::Patient)
                .await
                .unwrap();
        }
        world.clock().sleep(ms(5000)).await;
        let (slabs, free) = (thin::slabs(&pool).len() as u64, free_bytes(&pool).await);
        assert!(slabs >= 6);
        until(&world, 120, "two slabs are enough", || {
            thin::slabs(&pool).len() <= 2
        })
        .await;
        world.clock().sleep(ms(60_000)).await;
        assert!(free_bytes(&pool).await >= free + (slabs - 2) * 2 * MIB);
        let jobs =
            |is: fn(&PoolEvent) -> bool| events.all().iter().filter(|it| is(it)).count() as u64;
        let started = jobs(|it| matches!(it, PoolEvent::JobStarted { .. }));
        assert!(
            started < slabs && started == jobs(|it| matches!(it, PoolEvent::JobDone { .. })),
            "{:#?}",
            events.all()
        );
        for chunk in 0..160 {
            assert_holds(&v, chunk..chunk + 1, u64::from(chunk % 10 == 0)).await;
        }
    });
}

#[test]
fn a_clone_has_the_job_of_its_family_from_the_start() {
    let world = SimWorld::seeded(5750);
    let world = world.run(async {
        let (pool, _) = family(&world, 1, &["d0"]).await;
        let job = jobs::migrate(&pool, "base", to(&["d1"], Some(MIB)))
            .await
            .unwrap();
        jobs::control(&pool, "base", JobControl::Pause)
            .await
            .unwrap();
        world.clock().sleep(ms(1000)).await;
        clone_of(&pool, "base", "s", "late").await;
        assert_eq!(job_of(&pool, "late").await.map(|it| it.id), Some(job.id));
        world.after(block::simulation::Stop::PowerCut, 1)
    });
    world.run(async {
        let (pool, _) = restart(&world, &[0, 1, 2]).await;
        let refused = moves::convert(&pool, "late", Convert::Thick, None).await;
        assert!(
            matches!(refused, Err(PoolError::Job(JobError::Busy { .. }))),
            "{refused:?}"
        );
        // The migration was begun for `base`. It must continue for `late` after `base` is deleted, and must stay resumed.
        pool.volume_delete("clone").await.unwrap();
        jobs::control(&pool, "late", JobControl::Resume)
            .await
            .unwrap();
        pool.volume_delete_with("base", true).await.unwrap();
        jobs_end(&world, &pool).await;
        assert_eq!(copies_of(&pool, "late").await, ["d1"]);
        moves::convert(&pool, "late", Convert::Thick, None)
            .await
            .unwrap();
        jobs_end(&world, &pool).await;
        let late = pool.volume("late").unwrap();
        assert!(late.record().thin.is_none() && late.record().resume.is_empty());
        assert_holds(&late, 0..40, 1).await;
        delete_all(&world, &pool).await;
    });
}

/// The keeper holds the pool's lock while it commits the deletion of an empty slab. A chunk that was written to the slab
/// meanwhile would be lost. So the slab must accept no chunks while that lock is held, even if the job that empties it is
/// cancelled.
#[test]
fn a_slab_that_was_being_emptied_takes_no_chunk_during_a_commit() {
    let world = SimWorld::seeded(5760);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[32]).await;
        let v = pool.volume_create(thin("v", 4, 1, &[])).await.unwrap();
        put(&v, 0..36, 1).await;
        v.unmap_as(6 * CHUNK, 24 * CHUNK, volume::Writer::Patient)
            .await
            .unwrap();
        world.clock().sleep(ms(5000)).await;
        world.hard_disk(0, MIB);
        let sealed = || {
            thin::slabs(&pool)
                .into_iter()
                .find(|it| it.is_sealed && !it.branches.is_empty())
        };
        until(&world, 60, "a slab is being emptied", || sealed().is_some()).await;
        let (job, number) = (jobs::list(&pool).await[0].id, sealed().unwrap().number);
        let is_sealed = || thin::map(&pool).slab(number).is_none_or(|it| it.is_sealed);
        let commit = pool.lock().await;
        let job = pool.engine().job(job).unwrap();
        job.cancel();
        world.clock().sleep(ms(4000)).await;
        assert!(is_sealed());
        drop(commit);
        job.gone().await;
        assert!(sealed().is_none());
        for chunks in [0..6, 30..36] {
            assert_holds(&v, chunks, 1).await;
        }
    });
}
