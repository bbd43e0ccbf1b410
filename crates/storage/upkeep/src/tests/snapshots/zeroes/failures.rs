//! Crashes, lost devices, and the loss of the map of zeroed chunks, while new space is being zeroed.

use super::*;
use volume_manager::pool::{devices, filling, jobs, servers};

async fn is_stalled(pool: &Pool<SimDevice>) -> bool {
    let jobs = jobs::list(pool).await;
    jobs.iter()
        .any(|job| job.kind == JobName::Zero && matches!(job.state, JobState::Stalled { .. }))
}

#[test]
fn a_stalled_job_tries_again_when_a_device_returns() {
    for devices in [&["d0"][..], &["d0", "d1"]] {
        unzeroed(2 * MIB, devices, async |case| {
            let (pool, clock) = (&case.pool, case.world.clock());
            put(&case.v, MIB, 7).await;
            devices::fail_forced(pool, "d0").await.unwrap();
            jobs::control(pool, "v", JobControl::Resume).await.unwrap();
            clock.sleep(Duration::from_secs(10)).await;
            assert!(is_stalled(pool).await);

            filling::retry_stalled(pool);
            assert!(!is_stalled(pool).await);
            clock.sleep(Duration::from_secs(5)).await;
            assert!(is_stalled(pool).await, "the cause is still there");
            let is_stall = |event: &&PoolEvent| {
                matches!(
                    event,
                    PoolEvent::JobStalled {
                        job: JobName::Zero,
                        ..
                    }
                )
            };
            assert_eq!(case.events.all().iter().filter(is_stall).count(), 1);

            devices::online(pool, "d0", source(&case.world, 0))
                .await
                .unwrap();
            for _ in 0..1000 {
                assert!(!is_stalled(pool).await);
                clock.sleep(Duration::from_millis(10)).await;
            }
            assert!(pool.volume("v").unwrap().record().origin.is_none());
        });
    }
}

#[test]
fn the_map_of_a_mirror_survives_the_loss_of_a_device() {
    for is_damaged in [false, true] {
        unzeroed(2 * MIB, &["d0", "d1"], async |case| {
            put(&case.v, MIB, 7).await;
            match is_damaged {
                true => case.damage_map(0..1).await,
                false => devices::fail(&case.pool, "d0").await.unwrap(),
            }
            case.after_restart(async |case| {
                put(&case.v, 0, 8).await;
                if !is_damaged {
                    // The zeroing job must not end while the detached copy on d0 still has the data of a deleted volume.
                    jobs::control(&case.pool, "v", JobControl::Resume)
                        .await
                        .unwrap();
                    case.world.clock().sleep(Duration::from_secs(10)).await;
                    assert_eq!(
                        case.pool.origin_status(&case.v).unwrap().filled_bytes,
                        2 * MIB
                    );
                    let jobs = jobs::list(&case.pool).await;
                    let zero = jobs.iter().find(|job| job.kind == JobName::Zero).unwrap();
                    assert!(
                        matches!(zero.state, JobState::Stalled { .. }),
                        "{:?}",
                        zero.state
                    );
                    devices::online(&case.pool, "d0", source(&case.world, 0))
                        .await
                        .unwrap();
                    assert!(!is_stalled(&case.pool).await);
                }
                case.finish_zeroing().await;
                assert_eq!(written(&case.v).await, [(0, 8), (MIB, 7)]);
            })
            .await;
        });
    }
}

#[test]
fn a_damaged_map_stops_only_the_new_space_until_an_operator_decides() {
    for which in [ZeroAgain::Unmarked, ZeroAgain::All, ZeroAgain::Nothing] {
        unzeroed(MIB, &["d0"], async |case| {
            put(&case.v, 0, 1).await;
            case.finish_zeroing().await;
            // With chunks of 4 KiB, the first sector of the map covers the volume up to 15.75 MiB. So the damage to that sector
            // affects the write at 11 MiB, and not the one at 16 MiB.
            filling::set_sizes(
                &case.pool,
                ZeroingSizes {
                    chunk_bytes: 4096,
                    ..SIZES
                },
            );
            case.pool.volume_grow("v", 17 * MIB).await.unwrap();
            jobs::control(&case.pool, "v", JobControl::Pause)
                .await
                .unwrap();
            put(&case.v, 11 * MIB, 2).await;
            put(&case.v, 16 * MIB, 3).await;
            case.take("s").await;
            assert!(
                filling::zero_again(&case.pool, "v", which).await.is_err(),
                "the map is intact"
            );
            case.damage_map(0..1).await;
            case.after_restart(async |case| {
                case.assert_undecided(11 * MIB).await;
                assert_eq!(
                    number_of(&case.v.read(0, aligned_buffer(BLOCK as usize)).await.1),
                    1
                );
                filling::zero_again(&case.pool, "v", which).await.unwrap();
                assert_eq!(case.states(), [SnapshotState::WentBack]);
                case.finish_zeroing().await;
                let mut found = written(&case.v).await;
                let shows_old = found.iter().any(|(_, number)| *number == OLD);
                assert_eq!(shows_old, which == ZeroAgain::Nothing);
                found.retain(|(_, number)| *number != OLD);
                match which {
                    ZeroAgain::Unmarked => assert_eq!(found, [(0, 1), (16 * MIB, 3)]),
                    ZeroAgain::All => assert_eq!(found, [(0, 1)]),
                    ZeroAgain::Nothing => assert!(
                        [(0, 1), (11 * MIB, 2), (16 * MIB, 3)]
                            .iter()
                            .all(|it| found.contains(it))
                    ),
                }
            })
            .await;
        });
    }
}

#[test]
fn a_map_without_a_valid_part_does_not_say_what_to_zero() {
    unzeroed(2 * MIB, &["d0"], async |case| {
        put(&case.v, MIB, 7).await;
        case.take("s").await;
        case.damage_map(0..1).await;
        case.after_restart(async |case| {
            case.assert_undecided(MIB).await;
            let refusal = filling::zero_again(&case.pool, "v", ZeroAgain::Unmarked)
                .await
                .unwrap_err();
            assert!(
                refusal.to_string().contains("no part of it is valid"),
                "{refusal}"
            );
            assert!(case.v.record().snapshots[0].is_good());
            let refusal = case
                .pool
                .volume_accept_rollback("v", None)
                .await
                .err()
                .unwrap();
            assert!(refusal.to_string().ends_with("give --zero"), "{refusal}");
            filling::zero_again(&case.pool, "v", ZeroAgain::Nothing)
                .await
                .unwrap();
            assert!(written(&case.v).await.contains(&(MIB, 7)));
        })
        .await;
    });
}

#[test]
fn the_job_of_a_deleted_volume_is_cancelled() {
    unzeroed(2 * MIB, &["d0"], async |case| {
        case.pool.volume_delete("v").await.unwrap();
        let is_cancelled = |event: &&PoolEvent| matches!(event, PoolEvent::JobCancelled { volume, job: JobName::Zero, is_volume_deleted: true, .. } if volume == "v");
        assert_eq!(case.events.all().iter().filter(is_cancelled).count(), 1);
    });
}

#[test]
fn after_a_reverted_disk_the_map_counts_only_when_an_operator_says_so() {
    unzeroed(2 * MIB, &["d0"], async |case| {
        let wait_for_counters = async || case.world.clock().sleep(Duration::from_secs(30)).await;
        let pool = case.pool.clone();
        spawn(async move { servers::run_heartbeat(&pool).await });
        put(&case.v, 0, 1).await;
        case.v.flush().await.unwrap();
        wait_for_counters().await;
        let store_verification = |record: &mut pool_config::VolumeRecord| {
            record.resume.verifications.push(Default::default());
            Ok(())
        };
        case.pool
            .change_settings(&case.v, store_verification)
            .await
            .unwrap();
        let image = case.world.image(0);
        put(&case.v, MIB, 2).await;
        wait_for_counters().await;
        assert_eq!(case.v.record().resume.verifications.len(), 1);
        let world = case.world.after(Stop::Kill, 1);
        world.swap(0, image);
        world.run(async {
            let (pool, events) = open(&world, &[0, 1, 2]).await;
            keep(&pool);
            let v = pool.volume_accept_rollback("v", None).await.unwrap();
            assert_eq!(v.record().resume.verifications, []);
            let case = Case {
                world: world.clone(),
                pool,
                events,
                v,
            };
            case.assert_undecided(MIB).await;
            filling::zero_again(&case.pool, "v", ZeroAgain::Unmarked)
                .await
                .unwrap();
            case.finish_zeroing().await;
            assert_eq!(written(&case.v).await, [(0, 1)]);
        });
    });
}

#[test]
fn after_a_recovery_of_the_configuration_the_map_can_be_accepted() {
    unzeroed(2 * MIB, &["d0", "d1"], async |case| {
        put(&case.v, MIB, 7).await;
        // Change the records as `pool recover` does. Leave the keys of `v` valid, as if the operator had then recovered them too.
        for volume in case.pool.volumes_and_stores() {
            let distrust = |record: &mut pool_config::VolumeRecord| {
                record.distrust_stores();
                record.keys_doubtful = record.store.is_some();
                Ok(())
            };
            case.pool.change_settings(&volume, distrust).await.unwrap();
        }
        case.after_restart(async |case| {
            case.assert_undecided(MIB).await;
            filling::zero_again(&case.pool, "v", ZeroAgain::Unmarked)
                .await
                .unwrap();
            case.finish_zeroing().await;
            assert_eq!(written(&case.v).await, [(MIB, 7)]);
        })
        .await;
    });
}

#[test]
fn a_recovery_that_keeps_an_older_copy_drops_the_map() {
    unzeroed(2 * MIB, &["d0", "d1"], async |case| {
        let device = testing::device_record(&case.pool, "d1").await.unwrap().uuid;
        let mut here = case.pool.lock().await.devices().clone();
        here.retain(|uuid, _| *uuid == device);
        devices::fail(&case.pool, "d1").await.unwrap();
        put(&case.v, 0, 1).await;
        let config = case.pool.lock().await.config().unwrap().clone();
        let mut changes = Vec::new();
        let found = testing::recovered_volumes(&config, &here, true, false, &mut changes)
            .await
            .unwrap();
        assert_eq!(found[0].data, volume_manager::pool::Surviving::Older);
        let origins = changes.iter().filter_map(|change| match change {
            pool_config::Change::Volume(record) => record.zeroing(),
            _ => None,
        });
        let states = Vec::from_iter(origins.map(|origin| (origin.has_map, origin.went_back)));
        assert_eq!(states, [(false, true)]);
    });
}

/// Creates a volume with durable writes, writes to it, grows it twice, and lets it be zeroed. Meanwhile it checks a power cut
/// after each write to a disk, or in a short run after a sample of them.
#[test]
fn no_crash_shows_earlier_data_or_loses_a_write() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        let world = SimWorld::seeded(11);
        let (acknowledged, crashes) = (Rc::new(RefCell::new(Vec::new())), Rc::new(Cell::new(0)));
        world.run(async {
            let (pool, _) = pool(&world, &[32; 2]).await;
            Disks::Hard.apply(&world);
            leave_old_data(&pool, 6, on).await;
            filling::set_sizes(
                &pool,
                ZeroingSizes {
                    chunk_bytes: 16 << 10,
                    ..SIZES
                },
            );
            let (live_world, writes, count) =
                (world.clone(), acknowledged.clone(), crashes.clone());
            spawn(async move {
                loop {
                    live_world.landings(1).await;
                    count.set(count.get() + 1);
                    if !random::Sample::one_in(6).has(count.get() - 1) {
                        continue;
                    }
                    let world = live_world.after(Stop::PowerCut, count.get());
                    world.run(check_after_crash(&world, writes.borrow().clone()));
                }
            });
            let wanted = CreateVolume {
                size_bytes: 100 << 10,
                writes: Writes::Durable,
                ..request("v", 0, on.len(), on)
            };
            let v = pool.volume_create(wanted).await.unwrap();
            let write = async |at| {
                put(&v, at, 1).await;
                acknowledged.borrow_mut().push((at, 1));
            };
            let zeroed = async || {
                until(&world, 20, "zeroed", || {
                    pool.volumes_and_stores().len() == 1
                })
                .await
            };
            v.origin().set_creating(true);
            jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
            v.origin().set_creating(false);
            write(96 << 10).await;
            futures_lite::future::zip(write(0), pool.volume_grow("v", 200 << 10))
                .await
                .1
                .unwrap();
            write(150 << 10).await;
            jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
            zeroed().await;
            pool.volume_grow("v", 300 << 10).await.unwrap();
            write(280 << 10).await;
            zeroed().await;
        });
        assert!(crashes.get() > 50, "{crashes:?}");
    }
}

async fn check_after_crash(world: &SimWorld, acknowledged: Vec<(u64, u64)>) {
    let (pool, _) = open(world, &[0, 1]).await;
    keep(&pool);
    let Ok(v) = pool.volume("v") else {
        return assert_eq!(acknowledged, []);
    };
    for _ in 0..2 {
        let found = written(&v).await;
        assert!(
            found.len() <= acknowledged.len() + 1 && found.iter().all(|(_, number)| *number == 1),
            "{found:?}"
        );
        assert!(
            acknowledged.iter().all(|write| found.contains(write)),
            "{found:?}"
        );
        // Name the zeroing job by its ID. Without an ID, the command would go to the volume's resync, if one runs.
        let id = v.record().origin.as_ref().map(|origin| origin.uuid);
        let _ = jobs::control_of(&pool, "v", id, JobControl::Resume).await;
        until(world, 20, "zeroed", || {
            pool.volumes_and_stores().len() == 1 && v.record().origin.is_none()
        })
        .await;
    }
    assert_eq!(
        jobs::verify(&pool, "v", false).await.unwrap().mismatches,
        []
    );
}

::damage::also_unreadable! {
    the_map_of_a_mirror_survives_the_loss_of_a_device,
    a_map_without_a_valid_part_does_not_say_what_to_zero,
}
