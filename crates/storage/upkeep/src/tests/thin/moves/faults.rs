//! Devices and commits that fail during a conversion.

use block::simulation::{Effect, Fault, Operations, Stop};
use pool_config::Extent;
use volume::{Layer, Writer};

use super::*;
use crate::tests::without_quorum::on_config;
use volume_manager::pool::{devices, jobs, moves, thin};

/// The disk on which [`apart`] puts the plex of the volume `v` itself. The slabs with its thin chunks go to the disk [`SLABS`].
const OWN: usize = 0;
const SLABS: usize = 3;

/// Creates the volume `v` with one copy, and writes the number 1 to its first `chunks` chunks. Its plex is on the disk [`OWN`].
/// The emptier disk [`SLABS`] is added afterwards, and so gets the slabs.
async fn apart(world: &SimWorld, is_thin: bool, chunks: u64) -> (TestPool, Arc<Volume<SimDevice>>) {
    let (pool, _) = thin_pool(world, &[80, 64, 64]).await;
    let request = CreateVolume {
        thin: is_thin,
        ..request("v", 4, 1, &[])
    };
    let v = pool.volume_create(request).await.unwrap();
    world.add(128 * MIB, 512);
    add(&pool, world, SLABS).await;
    poison(world, &pool, SLABS, 666).await;
    put(&v, 0..chunks, 1).await;
    (pool, v)
}

/// Begins to convert `v`, and waits until some of it is copied.
async fn begin(world: &SimWorld, pool: &TestPool, rate: u64) {
    let is_thin = pool.volume("v").unwrap().record().thin.is_some();
    let to = if is_thin { Convert::Thick } else { TO_THIN };
    moves::convert(pool, "v", to, Some(rate)).await.unwrap();
    world.clock().sleep(ms(1100)).await;
    assert!(job_of(pool, "v").await.unwrap().done_bytes > 0);
}

fn fail(pool: &TestPool, disk: usize) {
    let (published, name) = (pool.published(), format!("d{disk}"));
    let device = published.devices.values().find(|it| it.name() == name);
    device.unwrap().fail("it has lost power");
}

/// Removes all injected faults, and brings each failed device online again.
async fn bring_back(world: &SimWorld, pool: &TestPool) {
    for disk in 0..world.disks() {
        world.clear_faults(disk);
    }
    for disk in 0..world.disks() {
        let name = format!("d{disk}");
        if !devices::get(pool, &name).await.unwrap().online {
            devices::online(pool, &name, source(world, disk))
                .await
                .unwrap();
        }
    }
}

fn on_extent(effect: Effect, extent: Extent) -> Fault {
    let bytes = extent.offset_bytes..extent.offset_bytes + extent.length_bytes;
    Fault::new(effect).on(Operations::CHANGES).range(bytes)
}

fn first_extent(volume: &Volume<SimDevice>, plex: usize) -> Extent {
    volume.record().plexes[plex].columns[0].extents[0]
}

/// Waits for the end of the conversion. Checks that `v` has changed from thin to thick or the reverse, and has kept its data.
async fn check_converted(world: &SimWorld, pool: &TestPool, was_thin: bool, chunks: u64) {
    jobs_end(world, pool).await;
    let v = pool.volume("v").unwrap();
    assert!(v.record().thin.is_some() != was_thin && v.record().resume.is_empty());
    assert_holds(&v, 0..chunks, 1).await;
    assert_holds(&v, chunks..64, 0).await;
}

#[test]
fn a_stuck_atomic_write_has_the_same_outcome_before_and_after_the_switch() {
    for is_thin in [false, true] {
        let mut finished = 0;
        for skip in 0..3 {
            let world = SimWorld::seeded(6000 + skip);
            world.run(async {
                let (pool, v) = apart(&world, is_thin, 8).await;
                begin(&world, &pool, 2 * CHUNK).await;
                // Make an atomic write stuck: errors in the log keep its intent from being erased. The write goes to a hole,
                // which the conversion would otherwise skip. For a thick volume, the write of the data fails too, and is finished
                // later. For a thin volume only the log fails, and the data can reach its slab.
                let at = 40 * CHUNK;
                if !is_thin {
                    world.inject(OWN, on_extent(Effect::Error, first_extent(&v, 0)));
                }
                world.inject(
                    OWN,
                    on_extent(Effect::Error, v.record().plexes[0].log).after(skip),
                );
                if v.write_atomic(at, filled(7)).await.is_ok() || !v.has_stuck_intents() {
                    return;
                }
                world.clock().sleep(ms(8000)).await;
                assert_eq!(v.record().thin.is_some(), is_thin);
                jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
                bring_back(&world, &pool).await;
                let v = pool.volume("v").unwrap();
                until(&world, 60, "the write is decided", || {
                    !v.has_stuck_intents()
                })
                .await;
                let read = async || {
                    let (read, data) = v.read(at, aligned_buffer(BLOCK as usize)).await;
                    read.map(|()| number_of(&data)).unwrap()
                };
                let before = read().await;
                jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
                jobs_end(&world, &pool).await;
                assert_eq!(
                    (v.record().thin.is_some(), read().await),
                    (!is_thin, before)
                );
                assert_holds(&v, 1..8, 1).await;
                finished += u32::from(before == 7);
            });
        }
        assert!(
            finished > 0,
            "no write was stuck with its data; thin: {is_thin}"
        );
    }
}

#[test]
fn what_a_returning_device_has_lost_of_the_new_side_is_copied_again() {
    for (is_thin, disk) in [(false, SLABS), (true, OWN)] {
        for seed in 6010..6013 {
            let world = SimWorld::seeded(seed);
            world.run(async {
                let (pool, _) = apart(&world, is_thin, 24).await;
                begin(&world, &pool, 8 * CHUNK).await;
                // The disk fails and returns while the job waits for its rate limit. So the job gets no I/O error, although the
                // disk has lost the copied data that was not flushed.
                fail(&pool, disk);
                world.power_cycle(disk);
                bring_back(&world, &pool).await;
                check_converted(&world, &pool, is_thin, 24).await;
            });
        }
    }
}

#[test]
fn a_write_that_the_old_side_has_lost_does_not_return_with_the_switch() {
    let world = SimWorld::seeded(6020);
    world.run(async {
        let (pool, v) = apart(&world, false, 24).await;
        v.write(0, filled(2)).await.unwrap();
        begin(&world, &pool, 8 * CHUNK).await;
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        world.clock().sleep(ms(500)).await;
        fail(&pool, OWN);
        world.power_cycle(OWN);
        // Put the old data back, as if the power cycle had lost the guest's write. That is allowed, because the write was not
        // flushed.
        world.overwrite(OWN, first_extent(&v, 0).offset_bytes, &filled(1));
        bring_back(&world, &pool).await;
        assert_holds(&v, 0..1, 1).await;
        jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
        check_converted(&world, &pool, false, 24).await;
    });
}

#[test]
fn a_conversion_to_thin_continues_when_its_slab_is_given_up() {
    for is_restarted in [false, true] {
        let world = SimWorld::seeded(6030);
        let finish = async |world: &SimWorld, pool: &TestPool| {
            stall_of(world, pool, "v").await;
            assert_holds(&pool.volume("v").unwrap(), 0..24, 1).await;
            thin::give_up_lost_slabs(pool, "v").await.unwrap();
            check_converted(world, pool, false, 24).await;
        };
        let after = world.run(async {
            let (pool, _) = apart(&world, false, 24).await;
            begin(&world, &pool, 8 * CHUNK).await;
            // The pause makes the job flush the data that it has copied so far.
            jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
            world.clock().sleep(ms(500)).await;
            jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
            if !is_restarted {
                fail(&pool, SLABS);
                finish(&world, &pool).await;
            }
            world.after(Stop::Kill, 1)
        });
        if is_restarted {
            after.run(async { finish(&after, &restart(&after, &[0, 1, 2]).await.0).await });
        }
    }
}

#[test]
fn a_thin_volume_outlives_the_disk_on_which_it_was_becoming_thick() {
    let world = SimWorld::seeded(6040);
    let world = world.run(async {
        let (pool, _) = apart(&world, true, 24).await;
        begin(&world, &pool, 8 * CHUNK).await;
        world.after(Stop::Kill, 1)
    });
    world.run(async {
        let (pool, _) = restart(&world, &[1, 2, 3]).await;
        let fault = pool.volume("v").unwrap().fault().unwrap();
        assert!(fault.contains("v --without-lost-slabs"), "{fault}");
        thin::give_up_lost_slabs(&pool, "v").await.unwrap();
        let v = pool.volume_accept_rollback("v", None).await.unwrap();
        assert!(v.record().resume.is_empty());
        assert_holds(&v, 0..24, 1).await;
        moves::convert(&pool, "v", Convert::Thick, None)
            .await
            .unwrap();
        check_converted(&world, &pool, true, 24).await;
    });
}

#[test]
fn a_paused_conversion_can_be_cancelled_after_its_volume_was_reopened() {
    let world = SimWorld::seeded(6050);
    world.run(async {
        let (pool, events) = thin_pool(&world, &[64; 5]).await;
        let request = CreateVolume {
            keys_on: names(&["d2", "d3", "d4"]),
            ..request("v", 4, 2, &["d0", "d1"])
        };
        let v = pool.volume_create(request).await.unwrap();
        put(&v, 0..24, 1).await;
        begin(&world, &pool, 8 * CHUNK).await;
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        devices::fail(&pool, "d1").await.unwrap();
        fail(&pool, 0);
        devices::online(&pool, "d0", source(&world, 0))
            .await
            .unwrap();
        assert!(!pool.is_current(&v));
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        let v = pool.volume("v").unwrap();
        assert!(
            v.record().resume.is_empty()
                && events.any(|it| matches!(it, PoolEvent::JobCancelled { .. }))
        );
        assert_holds(&v, 0..24, 1).await;
    });
}

#[test]
fn no_write_is_lost_while_the_outcome_of_the_switch_is_unknown() {
    for (is_thin, crashes) in [(false, false), (false, true), (true, false), (true, true)] {
        let world = SimWorld::seeded(6060);
        let (after, client) = world.run(async {
            let (pool, _) = thin_pool(&world, &[64; 3]).await;
            let request = CreateVolume {
                thin: is_thin,
                ..request("v", 1, 1, &["d0"])
            };
            let v = pool.volume_create(request).await.unwrap();
            let client = Client::new(&v);
            client.fill().await;
            client.limit.set((CHUNK / BLOCK) as usize);
            client.load(&world, 2, ms(50));
            begin(&world, &pool, 4 * CHUNK).await;
            world.clock().sleep(ms(2000)).await;
            // Let the configuration's writes fail on d1 and d2 after one more write. The header of the next commit then reaches
            // only one disk of three, so the outcome of that commit is unknown.
            for disk in [1, 2] {
                world.inject(disk, on_config(Effect::Error).after(1));
            }
            world.clock().sleep(ms(10_000)).await;
            let is_unsettled = pool.lock().await.store().is_unsettled();
            // The commit with the unknown outcome must be the one that switches the volume between thick and thin. The failure of
            // any other commit would have stalled the job.
            let job = job_of(&pool, "v").await.unwrap();
            assert!(
                is_unsettled && !matches!(job.state, JobState::Stalled { .. }),
                "{job:?}"
            );
            if !crashes {
                bring_back(&world, &pool).await;
                jobs_end(&world, &pool).await;
                world.clock().sleep(ms(1000)).await;
                client.stop();
                world.clock().sleep(ms(100)).await;
                assert!(v.record().thin.is_some() != is_thin && client.write(0).await);
                client.check_all().await;
            }
            (0..3).for_each(|disk| world.clear_faults(disk));
            (world.after(Stop::Kill, 1), client)
        });
        after.run(async {
            let (pool, _) = restart(&after, &[0, 1, 2]).await;
            let v = pool.volume("v").unwrap();
            let client = client.again(&v);
            client.check_all().await;
            jobs_end(&after, &pool).await;
            assert!(v.record().thin.is_some() != is_thin && v.record().resume.is_empty());
            client.check_all().await;
            delete_all(&after, &pool).await;
        });
    }
}

#[test]
fn a_conversion_that_meets_a_hung_write_says_so_and_can_be_repeated() {
    let world = SimWorld::seeded(6070);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 3]).await;
        let v = pool
            .volume_create(thin("v", 4, 2, &["d0", "d1"]))
            .await
            .unwrap();
        put(&v, 0..8, 1).await;
        let d1 = devices::get(&pool, "d1").await.unwrap().uuid;
        let plex = v
            .record()
            .plexes
            .iter()
            .position(|it| it.is_on(d1))
            .unwrap();
        world.inject(
            1,
            on_extent(Effect::Hang(Some(ms(15_000))), first_extent(&v, plex)).once(),
        );
        let hung = v.clone();
        spawn(async move { hung.mirror().write(0, filled(0), Writer::Patient).await });
        world.clock().sleep(ms(100)).await;
        let refused = moves::convert(&pool, "v", Convert::Thick, None)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("in flight do not end") && refused.contains("try again when"),
            "{refused}"
        );
        world.clock().sleep(ms(30_000)).await;
        moves::convert(&pool, "v", Convert::Thick, None)
            .await
            .unwrap();
        check_converted(&world, &pool, true, 8).await;
    });
}

#[test]
fn a_volume_that_a_missing_slab_has_stopped_gets_no_job() {
    let world = SimWorld::seeded(6080);
    let world = world.run(async {
        apart(&world, true, 8).await;
        world.after(Stop::Kill, 1)
    });
    world.run(async {
        let (pool, _) = restart(&world, &[0, 1, 2]).await;
        for begun in [
            moves::convert(&pool, "v", Convert::Thick, None).await,
            jobs::migrate(&pool, "v", to(&["d1"], None)).await,
        ] {
            let refused = refusal(begun).to_string();
            assert!(
                refused.contains("slab:0") && refused.contains("bring its devices back"),
                "{refused}"
            );
        }
    });
}
