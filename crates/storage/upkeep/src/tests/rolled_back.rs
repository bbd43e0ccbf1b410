//! Devices that return as another disk, or as an older state of themselves.

use std::sync::atomic::AtomicU64;

use reservation::LostUntil;

use super::*;
use block::simulation::{Image, Stop};
use pool_config::{Change, VolumeRecord};
use pool_device::counter::{COUNTER_OFFSET_BYTES, Counters, ROLLED_BACK};
use pool_device::device::FailureCause;
use pool_device::mark::Server;
use volume_manager::pool::Feature;
use volume_manager::pool::{devices, recover_keys, servers};

/// Longer than it takes until a device's counter, by which a reverted disk is recognized, is recorded on all devices.
pub(super) const RECORDED: Duration = Duration::from_secs(5);

pub(super) fn live(pool: &TestPool) {
    let pool = pool.clone();
    spawn(async move { servers::run_heartbeat(&pool).await });
}

/// Starts a daemon that has the device counters `known` in its state directory.
pub(super) async fn start(
    world: &SimWorld,
    disks: &[usize],
    known: Counters,
) -> (TestPool, Arc<EventList>) {
    let pool = start_without_keeper(world, disks, known).await;
    keep(&pool);
    (pool.clone(), watch(&pool))
}

async fn start_without_keeper(world: &SimWorld, disks: &[usize], known: Counters) -> TestPool {
    let server = Server {
        computer: "stor1".into(),
        boot: BOOT,
        daemon: Uuid::from_u128(1),
    };
    let sources = disks.iter().map(|disk| source(world, *disk)).collect();
    let opened = Pool::open_knowing(sources, server, None, known, world.clock()).await;
    let pool = Arc::new(opened.unwrap());
    live(&pool);
    pool
}

/// A pool with a volume `v`, and images of its disks. The images were taken before the last data and the keys of generation 2
/// were written.
pub(super) struct Site {
    pub(super) pool: TestPool,
    pub(super) events: Arc<EventList>,
    pub(super) client: Client,
    /// A client whose model has the data of `v` at the time when the images in `snapshots` were taken.
    old: Client,
    pub(super) snapshots: Vec<Image>,
}

pub(super) async fn site(world: &SimWorld, disks: usize, on: &[&str]) -> Site {
    let (pool, events) = start(world, &[], Counters::new()).await;
    for disk in 0..disks {
        world.add(32 * MIB, 512);
        add(&pool, world, disk).await;
    }
    let volume = pool
        .volume_create(request("v", 2, on.len(), on))
        .await
        .unwrap();
    let client = Client::new(&volume);
    let region = volume.private_region().unwrap();
    client.fill().await;
    region.commit(&keys(1)).await.unwrap();
    world.clock().sleep(2 * RECORDED).await;
    let snapshots = (0..disks).map(|disk| world.image(disk)).collect();
    let old = client.again(&volume);
    client.fill().await;
    region.commit(&keys(2)).await.unwrap();
    world.clock().sleep(2 * RECORDED).await;
    Site {
        pool,
        events,
        client,
        old,
        snapshots,
    }
}

pub(super) fn rollbacks(events: &EventList) -> Vec<String> {
    let named = events.all().into_iter().filter_map(|event| match event {
        PoolEvent::DeviceRolledBack { device, .. } => Some(device),
        _ => None,
    });
    named.collect()
}

pub(super) async fn generation(volume: &Volume<SimDevice>) -> u32 {
    let state = volume.private_region().unwrap().load().await.unwrap();
    // `keys(n)` stores the key `n + 1`. Derive the generation from that key, because the `generation` field is reset at a reboot.
    state.registrants.values().next().unwrap().key.0 as u32 - 1
}

/// Asserts that `v` has the newest data and keys, and that all its copies become current.
pub(super) async fn is_current(world: &SimWorld, pool: &TestPool, client: &Client) {
    let volume = pool.volume("v").unwrap();
    assert_eq!(volume.fault(), None);
    client.again(&volume).check_all().await;
    assert_eq!(generation(&volume).await, 2);
    until(world, 120, "whole", || is_whole(&volume)).await;
    plexes_are_the_same(world, pool, &volume).await;
    world.clock().sleep(2 * RECORDED).await;
    assert_eq!(
        volume
            .private_region()
            .unwrap()
            .verify(false)
            .await
            .unwrap(),
        []
    );
}

pub(super) fn waits(pool: &TestPool) {
    let fault = pool
        .volume("v")
        .unwrap()
        .fault()
        .expect("old data is served");
    assert!(
        fault.starts_with('d') && fault.contains("volume accept-older-data v"),
        "{fault}"
    );
}

/// Counts the writes that land on a disk from now on, at or after `from_bytes`.
pub(super) fn landings(world: &SimWorld, disk: usize, from_bytes: u64) -> Arc<AtomicU64> {
    let count = Arc::new(AtomicU64::new(0));
    let seen = count.clone();
    world.observe(move |landing| {
        let counts = landing.disk == disk && landing.offset_bytes >= from_bytes;
        seen.fetch_add(u64::from(counts), Ordering::SeqCst);
    });
    count
}

#[test]
fn a_foreign_disk_is_failed_and_never_written() {
    for (reconnects, kind) in [
        (true, 0),
        (true, 1),
        (true, 2),
        (false, 0),
        (false, 1),
        (false, 2),
    ] {
        let other = SimWorld::seeded(1);
        other.run(async { drop(pool(&other, &[32]).await) });
        let world = SimWorld::seeded(910 + kind as u64);
        world.run(async {
            let Site { pool, client, .. } = site(&world, 3, &["d0", "d1"]).await;
            world.clock().sleep(Duration::from_millis(300)).await;
            let own = world.image(0);
            world.swap(
                0,
                [Image::default(), world.image(1), other.image(0)][kind].clone(),
            );
            let written = landings(&world, 0, 0);
            match reconnects {
                true => world.reconnect(0),
                false => world.clock().sleep(Duration::from_secs(2)).await,
            }
            client.check_all().await;
            client.fill().await;
            let failed = devices::get(&pool, "d0").await.unwrap().failed.unwrap();
            assert!(failed.contains("another disk is in its place"), "{failed}");
            let refused = devices::online(&pool, "d0", source(&world, 0)).await;
            assert!(matches!(
                refused,
                Err(PoolError::Job(JobError::WrongDevice { .. }))
            ));
            world.clock().sleep(RECORDED).await;
            assert_eq!(written.load(Ordering::SeqCst), 0);
            world.swap(0, own);
            devices::online(&pool, "d0", source(&world, 0))
                .await
                .unwrap();
            is_current(&world, &pool, &client).await;
        });
    }
}

#[test]
fn a_mirror_that_goes_back_while_it_is_served_is_rebuilt() {
    for reconnects in [true, false] {
        let world = SimWorld::seeded(920);
        world.run(async {
            let Site {
                pool,
                events,
                client,
                snapshots,
                ..
            } = site(&world, 3, &["d0", "d1"]).await;
            // The second round shows that the revert is also detected after the device was opened again.
            for round in 1..=2 {
                world.swap(0, snapshots[0].clone());
                match reconnects {
                    true => world.reconnect(0),
                    false => world.clock().sleep(Duration::from_secs(2)).await,
                }
                client.check_all().await;
                world.clock().sleep(RECORDED).await;
                let failed = devices::get(&pool, "d0").await.unwrap().failed.unwrap();
                assert!(failed.contains(ROLLED_BACK), "{failed}");
                let cause = devices::get(&pool, "d0").await.unwrap().failure_cause;
                assert_eq!(cause, Some(FailureCause::Reverted));
                devices::online(&pool, "d0", source(&world, 0))
                    .await
                    .unwrap();
                assert_eq!(rollbacks(&events).len(), round);
                assert!(Arc::ptr_eq(&pool.volume("v").unwrap(), &client.volume));
                is_current(&world, &pool, &client).await;
                assert_eq!(pool.info().await.unwrap().config_current, 3);
            }
        });
    }
}

#[test]
fn a_mirror_that_went_back_before_a_start_is_rebuilt_whenever_the_power_fails() {
    let world = SimWorld::seeded(930);
    let site = world.run(site(&world, 3, &["d0", "d1"]));
    for landed in random::Sample::one_in(5).of(1..) {
        let back = world.after(Stop::Kill, landed);
        back.swap(0, site.snapshots[0].clone());
        let is_done = back.run(or(
            async { rollbacks(&start(&back, &[0, 1, 2], Counters::new()).await.1) == ["d0"] },
            async {
                back.landings(landed).await;
                false
            },
        ));
        let cut = back.after(Stop::PowerCut, landed);
        cut.run(async {
            let (pool, _) = start(&cut, &[0, 1, 2], Counters::new()).await;
            is_current(&cut, &pool, &site.client).await;
        });
        if is_done {
            break;
        }
        assert!(landed < 200, "the rollback is never told");
    }
}

#[test]
fn the_only_copy_waits_for_an_operator() {
    let world = SimWorld::seeded(940);
    let site = world.run(async {
        let site = site(&world, 3, &["d0"]).await;
        world.swap(0, site.snapshots[0].clone());
        world.reconnect(0);
        let (read, _) = site.client.volume.read(0, aligned_buffer(512)).await;
        assert!(read.is_err());
        devices::online(&site.pool, "d0", source(&world, 0))
            .await
            .unwrap();
        waits(&site.pool);
        let (read, _) = site.client.volume.read(0, aligned_buffer(512)).await;
        assert!(
            read.is_err(),
            "the earlier opening of the volume reads old data"
        );
        site
    });
    let next = world.after(Stop::Kill, 1);
    next.run(async {
        let (pool, events) = start(&next, &[0, 1, 2], Counters::new()).await;
        waits(&pool);
        assert!(rollbacks(&events).is_empty());
        let volume = pool.volume_accept_rollback("v", None).await.unwrap();
        site.old.again(&volume).check_all().await;
        assert_eq!(
            generation(&volume).await,
            2,
            "the other replicas have the keys"
        );
        let again = pool.volume_accept_rollback("v", None).await;
        assert!(matches!(
            again,
            Err(PoolError::Job(JobError::Nothing { .. }))
        ));
    });
}

#[test]
fn a_volume_waits_only_until_its_good_copy_is_back() {
    let world = SimWorld::seeded(950);
    let site = world.run(site(&world, 5, &["d0", "d1"]));
    let back = world.after(Stop::Kill, 1);
    back.swap(0, site.snapshots[0].clone());
    back.run(async {
        let (pool, _) = start(&back, &[0, 2, 3, 4], Counters::new()).await;
        waits(&pool);
        devices::online(&pool, "d1", source(&back, 1))
            .await
            .unwrap();
        is_current(&back, &pool, &site.client).await;
    });
}

#[test]
fn a_whole_pool_that_goes_back_is_recognized_by_the_kept_counters_and_old_keys_are_marked() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        let disks: Vec<usize> = (0..2 * on.len() - 1).collect();
        let world = SimWorld::seeded(960);
        let site = world.run(async {
            let site = site(&world, disks.len(), on).await;
            for disk in &disks {
                world.swap(*disk, site.snapshots[*disk].clone());
            }
            world.clock().sleep(RECORDED).await;
            let refused = devices::online(&site.pool, "d0", source(&world, 0)).await;
            assert!(matches!(
                refused,
                Err(PoolError::Job(JobError::RolledBackWithoutQuorum { .. }))
            ));
            site
        });
        let back = world.after(Stop::Kill, 1);
        back.run(async {
            let (pool, _) = start(&back, &disks, servers::counters(&site.pool)).await;
            waits(&pool);
            let token = recover_keys::inspect(&pool, "v").await.unwrap().versions[0].token;
            let recover = || recover_keys::recover(&pool, "v", "d0", token, LostUntil::Replaced);
            assert!(recover().await.is_err());
            let volume = pool.volume_accept_rollback("v", None).await.unwrap();
            assert!(volume.fault().unwrap().contains("keys recover v"));
            let volume = recover().await.unwrap();
            site.old.again(&volume).check_all().await;
            until(&back, 120, "whole", || is_whole(&volume)).await;
            plexes_are_the_same(&back, &pool, &volume).await;
        });
    }
}

#[test]
fn a_clean_stop_leaves_no_window() {
    let world = SimWorld::seeded(970);
    let (client, snapshot) = world.run(async {
        let Site { pool, client, .. } = site(&world, 3, &["d0", "d1"]).await;
        let snapshot = world.image(0);
        assert!(client.write(7).await);
        world.add(32 * MIB, 512);
        add(&pool, &world, 3).await;
        pool.close().await.unwrap();
        assert_eq!(
            servers::counters(&pool).len(),
            4,
            "also of a device that has just come"
        );
        (client, snapshot)
    });
    let back = world.after(Stop::PowerCut, 1);
    back.swap(0, snapshot);
    back.run(async {
        let (pool, events) = start(&back, &[0, 1, 2, 3], Counters::new()).await;
        assert_eq!(rollbacks(&events), ["d0"]);
        is_current(&back, &pool, &client).await;
    });
}

#[test]
fn no_power_cut_looks_like_a_rollback() {
    let world = SimWorld::seeded(980);
    world.run(async {
        let Site { pool, client, .. } = site(&world, 3, &["d0", "d1"]).await;
        let before = servers::counters(&pool);
        client.load(&world, 1, Duration::from_millis(700));
        for seed in 0..150 {
            world.landings(1).await;
            if !random::Sample::one_in(4).has(seed) {
                continue;
            }
            let cut = world.after(Stop::PowerCut, seed);
            cut.run(async {
                let (_, events) = start(&cut, &[0, 1, 2], servers::counters(&pool)).await;
                assert!(rollbacks(&events).is_empty(), "seed {seed}");
            });
        }
        assert_ne!(servers::counters(&pool), before);
    });
}

#[test]
fn an_idle_pool_writes_no_counter_and_neither_does_one_with_an_older_server() {
    let world = SimWorld::seeded(990);
    world.run(async {
        let Site { pool, client, .. } = site(&world, 3, &["d0"]).await;
        let flushes = async || {
            let devices = pool.device_view().await.devices;
            let counts = devices
                .values()
                .map(|device| *device.figures().of(figures::Kind::Flush));
            format!("{:?}", counts.collect::<Vec<_>>())
        };
        let (written, before) = (landings(&world, 0, COUNTER_OFFSET_BYTES), flushes().await);
        world.clock().sleep(Duration::from_secs(100)).await;
        assert_eq!(
            (written.load(Ordering::SeqCst), flushes().await),
            (0, before)
        );

        pool.withhold([Feature::DeviceCounters].into());
        let before = servers::counters(&pool);
        client.fill().await;
        world.clock().sleep(RECORDED).await;
        assert_eq!(servers::counters(&pool), before);
        pool.withhold(BTreeSet::new());
        world.clock().sleep(RECORDED).await;
        assert_ne!(servers::counters(&pool), before);
    });
}

#[test]
fn two_replicas_of_keys_that_return_one_after_the_other_do_not_bring_old_keys_back() {
    let world = SimWorld::seeded(3290);
    let snapshots = world.run(async {
        // This test needs keys with exactly two replicas, and the keeper would soon change that number. So no keeper runs, and
        // the test advances the device counters itself.
        let pool = start_without_keeper(&world, &[], Counters::new()).await;
        let record_counters = async || {
            let devices = pool.device_view().await.devices;
            for device in devices.values().chain(devices.values()) {
                device.count(pool.recorded(), true).await.unwrap();
            }
        };
        for disk in 0..5 {
            world.add(32 * MIB, 512);
            add(&pool, &world, disk).await;
        }
        let request = CreateVolume {
            keys_on: names(&["d0", "d1", "d2"]),
            ..request("v", 2, 1, &["d3"])
        };
        let volume = pool.volume_create(request).await.unwrap();
        let (region, d2) = (
            volume.private_region().unwrap(),
            devices::get(&pool, "d2").await.unwrap(),
        );
        let mut record = VolumeRecord::clone(&volume.record());
        for third in record
            .keys
            .extract_if(.., |keys| keys.extent.device == d2.uuid)
        {
            region.remove_replica(third.uuid).await.unwrap();
        }
        assert_eq!(record.keys.len(), 2);
        let changes = vec![Change::Volume(Box::new(record))];
        pool.lock().await.commit_records(changes).await.unwrap();
        region.commit(&keys(1)).await.unwrap();
        record_counters().await;
        let snapshots = [0, 1].map(|disk| (disk, world.image(disk)));
        region.commit(&keys(2)).await.unwrap();
        record_counters().await;
        snapshots
    });
    let next = world.after(Stop::Kill, 1);
    for (disk, snapshot) in snapshots {
        next.swap(disk, snapshot);
    }
    next.run(async {
        let (pool, events) = start(&next, &[0, 2, 3, 4], Counters::new()).await;
        devices::online(&pool, "d1", source(&next, 1))
            .await
            .unwrap();
        assert_eq!(rollbacks(&events), ["d0", "d1"]);
        let volume = pool.volume("v").unwrap();
        assert!(volume.record().keys_doubtful);
        assert!(volume.fault().unwrap().contains("keys recover v"));
    });
}
