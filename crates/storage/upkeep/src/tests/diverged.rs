//! Devices from a copy of the pool that was served separately, as in a restore drill.

mod ancestry;

use super::rolled_back::{
    RECORDED, Site, generation, is_current, landings, live, rollbacks, site, start, waits,
};
use super::shared_disks::computer;
use super::*;
use block::simulation::{Image, Stop};
use pool_device::counter::{COUNTER_OFFSET_BYTES, Counters, DIVERGED, MAX_SPANS, ROLLED_BACK};
use pool_device::device::FailureCause;
use pool_device::mark::Server;
use volume_manager::pool::Recovery;
use volume_manager::pool::{devices, recover_keys, servers};

const ALL: [usize; 3] = [0, 1, 2];

/// Serves a copy of the disks elsewhere. It opens that pool `openings` times, and each time writes data and keys `rounds` times.
/// Returns the images of its disks.
fn drill(copy: &[Image], openings: u64, rounds: u32) -> Vec<Image> {
    let disks: Vec<usize> = (0..copy.len()).collect();
    let mut world = SimWorld::seeded(77);
    for (disk, image) in copy.iter().enumerate() {
        world.add(32 * MIB, 512);
        world.swap(disk, image.clone());
    }
    for opening in 0..openings {
        world = world.after(Stop::Kill, 7700 + opening);
        world.run(async {
            let (pool, _) = start(&world, &disks, Counters::new()).await;
            let volume = pool.volume("v").unwrap();
            for _ in 0..rounds {
                let data = aligned_buffer(MIB as usize).freeze();
                volume.write(0, data).await.unwrap();
                let region = volume.private_region().unwrap();
                region.commit(&keys(9)).await.unwrap();
                world.clock().sleep(RECORDED).await;
            }
            if opening == 0 {
                let request = request("drill0", 1, 1, &[]);
                pool.volume_create(request).await.unwrap();
            }
            pool.close().await.unwrap();
        });
    }
    disks.iter().map(|disk| world.image(*disk)).collect()
}

/// A pool of three disks with a mirror on d0 and d1. The mirror was written after images of the disks were taken.
fn original(seed: u64) -> (SimWorld, Site) {
    let world = SimWorld::seeded(seed);
    let site = world.run(site(&world, 3, &["d0", "d1"]));
    (world, site)
}

/// Kills the daemon, and replaces the disks `foreign` with their images from `copy`.
fn mixed(world: &SimWorld, copy: &[Image], foreign: &[usize]) -> SimWorld {
    let next = world.after(Stop::Kill, 2);
    for disk in foreign {
        next.swap(*disk, copy[*disk].clone());
    }
    next
}

fn sources(world: &SimWorld, disks: &[usize]) -> Vec<DeviceSource<SimDevice>> {
    disks.iter().map(|disk| source(world, *disk)).collect()
}

/// Opens the pool and serves it. `claim` is the key that identifies a server which takes the pool over, or `None` for a single
/// server. `known` are the device counters from that server's state directory.
async fn serve(
    world: &SimWorld,
    disks: &[usize],
    claim: Option<u64>,
    known: Counters,
) -> Result<(TestPool, Arc<EventList>), PoolError> {
    let mut still = Vec::new();
    for disk in disks {
        still.extend(
            volume_manager::standby::mark(&*world.device(*disk))
                .await
                .unwrap(),
        );
    }
    let server = Server {
        boot: BOOT,
        ..computer(claim.unwrap_or(1))
    };
    let claim = claim.map(|key| ServerClaim {
        key,
        still,
        alone: false,
    });
    let opening = Pool::open_knowing(sources(world, disks), server, claim, known, world.clock());
    let pool = Arc::new(opening.await?);
    pool.withhold(BTreeSet::new());
    live(&pool);
    keep(&pool);
    Ok((pool.clone(), watch(&pool)))
}

/// Asserts that d0 is failed because its history has diverged, and cannot be brought online. The pool must still have its own
/// data, keys and volumes.
async fn d0_is_refused(world: &SimWorld, pool: &TestPool, events: &EventList, client: &Client) {
    let written = landings(world, 0, COUNTER_OFFSET_BYTES);
    let volume = pool.volume("v").unwrap();
    client.again(&volume).check_all().await;
    assert_eq!(generation(&volume).await, 2);
    assert!(pool.volume("drill0").is_err());
    let says_why = |event: &PoolEvent| event.to_string().contains(DIVERGED);
    event(world, events, "failure of d0", says_why).await;
    world.clock().sleep(RECORDED).await;
    let failed = devices::get(pool, "d0").await.unwrap().failed.unwrap();
    assert!(failed.contains(DIVERGED), "{failed}");
    let refused = devices::online(pool, "d0", source(world, 0)).await;
    assert!(refused.unwrap_err().to_string().contains(DIVERGED));
    world.clock().sleep(RECORDED).await;
    assert_eq!(written.load(Ordering::SeqCst), 0);
    assert!(rollbacks(events).is_empty());
}

#[test]
fn a_device_of_a_served_copy_is_failed_at_a_start_and_at_a_takeover() {
    let world = SimWorld::seeded(1000);
    let site = world.run(async {
        let site = site(&world, 3, &["d0", "d1"]).await;
        for _ in 0..4 {
            site.client.fill().await;
            world.clock().sleep(RECORDED).await;
        }
        site
    });
    let (known, own) = (servers::counters(&site.pool), world.image(0));
    // The copy is served for a shorter time than the original, for a longer time, and with many restarts.
    for (openings, rounds) in [(1, 0), (1, 12), (MAX_SPANS as u64 - 2, 0)] {
        let copy = drill(&site.snapshots, openings, rounds);
        for claim in [None, Some(2)] {
            let next = mixed(&world, &copy, &[0]);
            next.run(async {
                let written = landings(&next, 0, COUNTER_OFFSET_BYTES);
                let (pool, events) = serve(&next, &ALL, claim, known.clone()).await.unwrap();
                assert_eq!(written.load(Ordering::SeqCst), 0);
                d0_is_refused(&next, &pool, &events, &site.client).await;
                next.swap(0, own.clone());
                devices::online(&pool, "d0", source(&next, 0))
                    .await
                    .unwrap();
                is_current(&next, &pool, &site.client).await;
                assert_eq!(pool.info().await.unwrap().config_current, 3);
            });
        }
    }
}

#[test]
fn a_device_of_a_served_copy_is_failed_while_the_pool_is_served() {
    for (reconnects, is_idle) in [(true, false), (false, false), (true, true), (false, true)] {
        let world = SimWorld::seeded(1010);
        world.run(async {
            let site = site(&world, 3, &["d0", "d1"]).await;
            let copy = match is_idle {
                true => drill(&ALL.map(|disk| world.image(disk)), 1, 8),
                false => drill(&site.snapshots, 1, 8),
            };
            world.swap(0, copy[0].clone());
            match reconnects {
                true => world.reconnect(0),
                false => world.clock().sleep(Duration::from_secs(2)).await,
            }
            d0_is_refused(&world, &site.pool, &site.events, &site.client).await;
        });
    }
}

#[test]
fn a_missing_device_does_not_come_online_from_a_served_copy() {
    let (world, site) = original(1020);
    let next = mixed(&world, &drill(&site.snapshots, 1, 8), &[0]);
    next.run(async {
        let (pool, _) = start(&next, &[1, 2], Counters::new()).await;
        let (known, written) = (servers::counters(&pool), landings(&next, 0, 0));
        let refused = devices::online(&pool, "d0", source(&next, 0)).await;
        assert!(refused.unwrap_err().to_string().contains(DIVERGED));
        assert_eq!(written.load(Ordering::SeqCst), 0);
        let d0 = devices::get(&pool, "d0").await.unwrap().uuid;
        assert_eq!(servers::counters(&pool)[&d0], known[&d0]);
    });
}

#[test]
fn two_histories_are_neither_opened_nor_recovered_when_nothing_decides() {
    let (world, site) = original(1030);
    let next = mixed(&world, &drill(&site.snapshots, 1, 8), &[0]);
    next.run(async {
        let written = ALL.map(|disk| landings(&next, disk, COUNTER_OFFSET_BYTES));
        let opened = serve(&next, &ALL, None, Counters::new()).await;
        // The refused attempt to open the pool may still have a heartbeat write in flight. Wait for it, as a real daemon does
        // before it exits.
        next.clock().sleep(Duration::from_secs(1)).await;
        let surveyed = Recovery::survey(sources(&next, &[0, 1]), None, next.clock()).await;
        let refusal = surveyed.err();
        assert!(
            matches!(refusal, Some(PoolError::Diverged { .. })),
            "{refusal:?}"
        );
        let said = opened.err().unwrap().to_string();
        let histories = "one history is on d0 (/disk0); another is on d1 (/disk1), d2 (/disk2)";
        assert!(said.contains(histories), "{said}");
        assert_eq!(written.map(|count| count.load(Ordering::SeqCst)), [0; 3]);
        let (pool, _) = serve(&next, &[1, 2], None, Counters::new()).await.unwrap();
        let volume = pool.volume("v").unwrap();
        site.client.again(&volume).check_all().await;
    });
}

#[test]
fn a_majority_from_a_served_copy_does_not_win_and_the_rest_can_be_recovered() {
    let (world, site) = original(1040);
    let next = mixed(&world, &drill(&site.snapshots, 1, 8), &[0, 2]);
    next.run(async {
        let known = servers::counters(&site.pool);
        let error = serve(&next, &ALL, None, known.clone()).await.err().unwrap();
        assert!(error.to_string().contains(&format!("/disk2: {DIVERGED}")));
        assert!(matches!(error, PoolError::NotOpened { devices, .. } if devices == ["/disk1"]));
        let recovery = Recovery::survey(sources(&next, &[1]), None, next.clock()).await;
        recovery.unwrap().go_on().await.unwrap();
        let (pool, _) = serve(&next, &ALL, None, known).await.unwrap();
        let token = recover_keys::inspect(&pool, "v").await.unwrap().versions[0].token;
        let recovered =
            recover_keys::recover(&pool, "v", "d1", token, reservation::LostUntil::Replaced);
        site.client
            .again(&recovered.await.unwrap())
            .check_all()
            .await;
    });
}

#[test]
fn a_whole_served_copy_waits_for_an_operator_whenever_the_power_fails() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        let disks: Vec<usize> = (0..2 * on.len() - 1).collect();
        let world = SimWorld::seeded(1050);
        let site = world.run(site(&world, disks.len(), on));
        let (known, copy) = (servers::counters(&site.pool), drill(&site.snapshots, 1, 8));
        for landed in 1.. {
            let next = mixed(&world, &copy, &disks);
            let events = next.run(or(
                async { Some(start(&next, &disks, known.clone()).await.1) },
                async {
                    next.landings(landed).await;
                    None
                },
            ));
            let cut = next.after(Stop::PowerCut, landed);
            let kept = cut.run(async {
                let (pool, _) = start(&cut, &disks, known.clone()).await;
                waits(&pool);
                let fault = pool.volume("v").unwrap().fault().unwrap();
                assert!(fault.contains("copy of the pool"), "{fault}");
                cut.clock().sleep(RECORDED).await;
                assert!(
                    devices::list(&pool)
                        .await
                        .iter()
                        .all(|device| device.online)
                );
                servers::counters(&pool)
            });
            let Some(events) = events else { continue };
            assert!(
                events.any(|e| matches!(e, PoolEvent::DeviceRolledBack { diverged: true, .. }))
            );
            // The operator puts the right disks back.
            let back = world.after(Stop::Kill, 3);
            back.run(async {
                let (pool, _) = start(&back, &disks, kept).await;
                pool.volume_accept_rollback("v", None).await.unwrap();
                let token = recover_keys::inspect(&pool, "v").await.unwrap().versions[0].token;
                let lost = reservation::LostUntil::Replaced;
                let volume = recover_keys::recover(&pool, "v", "d0", token, lost)
                    .await
                    .unwrap();
                site.client.again(&volume).check_all().await;
            });
            break;
        }
    }
}

/// Three computers, each with its own state directory, serve changing majorities of the disks until the power fails.
#[test]
fn no_crash_absence_or_change_of_computer_looks_like_another_history() {
    // With nine disks, the counters that each disk records of all the others do not fit into the counter's 4 KiB block, and use
    // its overflow table.
    for (seed, disks) in [(1060, 3), (1061, 3), (1062, 9)] {
        let mut world = SimWorld::seeded(seed);
        let site = world.run(site(&world, disks, &["d0", "d1"]));
        let mut kept = vec![servers::counters(&site.pool); 3];
        let openings = 3 * MAX_SPANS as u64;
        for opening in 0..=openings {
            world = world.after(Stop::PowerCut, seed * 1000 + opening);
            let away = match seed {
                _ if opening == openings => disks,
                1060 => 2,
                _ => world.chance(0..disks as u64 + 1) as usize,
            };
            let here: Vec<usize> = (0..disks).filter(|disk| *disk != away).collect();
            let computer = world.chance(0..3) as usize;
            kept[computer] = world.run(async {
                let (pool, events) = start(&world, &here, kept[computer].clone()).await;
                let landed = world.chance(1..12 * disks as u64);
                or(world.landings(landed), world.clock().sleep(RECORDED)).await;
                assert!(rollbacks(&events).is_empty(), "opening {opening}");
                let devices = devices::list(&pool).await;
                let failed: Vec<_> = devices.into_iter().filter_map(|d| d.failed).collect();
                assert_eq!(failed, [""; 0], "opening {opening}");
                servers::counters(&pool)
            });
        }
        assert_eq!(kept[0].len(), disks);
    }
}

#[test]
fn a_server_that_missed_a_restore_and_its_acceptance_raises_no_alarm() {
    let (world, site) = original(1070);
    // The first server opens the pool once more. The other server does not learn of that opening.
    let next = world.after(Stop::Kill, 4);
    let of_first = next.run(async {
        let (pool, _) = serve(&next, &ALL, Some(1), Counters::new()).await.unwrap();
        next.clock().sleep(RECORDED).await;
        servers::counters(&pool)
    });
    let restored = mixed(&next, &site.snapshots, &ALL);
    restored.run(async {
        let served = serve(&restored, &ALL, Some(2), servers::counters(&site.pool)).await;
        let (pool, _) = served.unwrap();
        pool.volume_accept_rollback("v", None).await.unwrap();
        restored.clock().sleep(RECORDED).await;
    });
    let last = restored.after(Stop::Kill, 5);
    last.run(async {
        let (pool, events) = serve(&last, &ALL, Some(1), of_first).await.unwrap();
        last.clock().sleep(RECORDED).await;
        assert!(rollbacks(&events).is_empty());
        assert_eq!(pool.volume("v").unwrap().record().rolled_back, None);
        assert!(
            devices::list(&pool)
                .await
                .iter()
                .all(|device| device.online)
        );
    });
}

async fn recover(world: &SimWorld, disks: &[usize]) {
    let recovery = Recovery::survey(sources(world, disks), None, world.clock()).await;
    recovery.unwrap().go_on().await.unwrap();
}

/// Creates the pool of [`original`], and stops it cleanly. Also returns the images of its disks after the stop.
fn stopped(seed: u64) -> (SimWorld, Site, Vec<Image>) {
    let (world, site) = original(seed);
    world.run(site.pool.close()).unwrap();
    let images = ALL.map(|disk| world.image(disk)).into();
    (world, site, images)
}

/// Kills the daemon, and serves `disks` again until their device counters are recorded on all disks. Returns the counters.
fn serve_once(world: &mut SimWorld, seed: u64, disks: &[usize], known: Counters) -> Counters {
    *world = world.after(Stop::Kill, seed);
    world.run(async {
        let (pool, _) = start(world, disks, known).await;
        world.clock().sleep(2 * RECORDED).await;
        servers::counters(&pool)
    })
}

#[test]
fn a_recovered_snapshot_does_not_outvote_the_current_devices() {
    let (mut world, site, old) = stopped(1080);
    let copy = mixed(&world, &old, &ALL);
    copy.run(recover(&copy, &[0]));
    let copy = [copy.image(0)];
    world = mixed(&world, &old, &ALL);
    let known = serve_once(&mut world, 3, &ALL, servers::counters(&site.pool));
    for known in [known, Counters::new()] {
        let next = mixed(&world, &copy, &[0]);
        next.run(async {
            let (pool, events) = start(&next, &ALL, known).await;
            assert_eq!(pool.volume("v").unwrap().fault(), None);
            next.clock().sleep(RECORDED).await;
            let failed = devices::get(&pool, "d0").await.unwrap().failed.unwrap();
            assert!(failed.contains(ROLLED_BACK), "{failed}");
            let cause = devices::get(&pool, "d0").await.unwrap().failure_cause;
            assert_eq!(cause, Some(FailureCause::Reverted));
            devices::online(&pool, "d0", source(&next, 0))
                .await
                .unwrap();
            assert_eq!(rollbacks(&events), ["d0"]);
            is_current(&next, &pool, &site.client).await;
            assert_eq!(pool.info().await.unwrap().config_current, 3);
        });
    }
}

#[test]
fn devices_that_a_recovery_left_behind_do_not_win_when_the_survivor_goes_back() {
    let (world, site, _) = stopped(1090);
    let mut world = world.after(Stop::Kill, 3);
    world.run(recover(&world, &[0]));
    let snapshot = [world.image(0)];
    let known = serve_once(&mut world, 4, &[0], servers::counters(&site.pool));
    let next = mixed(&world, &snapshot, &[0]);
    next.run(async {
        let (pool, _) = start(&next, &ALL, known).await;
        waits(&pool);
        assert_eq!(pool.info().await.unwrap().config_members, 1);
    });
}

#[test]
fn a_device_that_was_away_during_a_rollback_may_know_a_later_opening() {
    let (mut world, site, _) = stopped(1100);
    serve_once(&mut world, 3, &ALL, servers::counters(&site.pool));
    world = mixed(&world, &site.snapshots, &[0, 1]);
    let known = serve_once(&mut world, 4, &[0, 1], servers::counters(&site.pool));
    for disks in [&ALL[..], &[0, 1]] {
        let next = world.after(Stop::Kill, 5);
        next.run(async {
            let (pool, _) = start(&next, disks, known.clone()).await;
            waits(&pool);
            if disks.len() < ALL.len() {
                devices::online(&pool, "d2", source(&next, 2))
                    .await
                    .unwrap();
            }
            next.clock().sleep(RECORDED).await;
            assert!(
                devices::list(&pool)
                    .await
                    .iter()
                    .all(|device| device.online)
            );
        });
    }
}

#[test]
fn a_served_copy_whose_counters_leapt_is_still_refused() {
    let (mut world, site, old) = stopped(1110);
    let mut copy = mixed(&world, &site.snapshots, &ALL);
    serve_once(&mut copy, 3, &ALL, servers::counters(&site.pool));
    let copy = [copy.image(0)];
    world = mixed(&world, &old, &ALL);
    let known = serve_once(&mut world, 4, &ALL, servers::counters(&site.pool));
    let next = mixed(&world, &copy, &[0]);
    next.run(async {
        let (pool, events) = start(&next, &ALL, known).await;
        d0_is_refused(&next, &pool, &events, &site.client).await;
    });
}

#[test]
fn a_copy_of_an_idle_pool_stays_refused_after_a_restart_and_the_original_does_not() {
    let world = SimWorld::seeded(1120);
    let (site, own, copy) = world.run(async {
        let site = site(&world, 3, &["d0", "d1"]).await;
        let own = ALL.map(|disk| world.image(disk));
        let copy = drill(&own, 1, 1);
        for disk in ALL {
            world.swap(disk, copy[disk].clone());
        }
        world.clock().sleep(RECORDED).await;
        (site, own, copy)
    });
    let known = servers::counters(&site.pool);
    let next = mixed(&world, &copy, &ALL);
    next.run(async { waits(&start(&next, &ALL, known.clone()).await.0) });
    // The original disks are accepted, even after a server that knows no counters has served them once.
    let mut back = mixed(&world, &own, &ALL);
    serve_once(&mut back, 3, &ALL, Counters::new());
    let back = back.after(Stop::Kill, 4);
    back.run(async {
        let (pool, events) = start(&back, &ALL, known).await;
        is_current(&back, &pool, &site.client).await;
        assert!(rollbacks(&events).is_empty());
    });
}
