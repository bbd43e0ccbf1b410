//! Compares the forecast of a takeover with the volumes that a real takeover serves. Also tests other effects of sharing a pool.

use std::collections::BTreeSet;

use block::simulation::Stop;
use pool_config::Reader;

use super::*;
use volume_manager::pool::{Feature, Forecast, Lack, NewClone, NewSnapshot, WITNESS_BYTES};
use volume_manager::pool::{devices, forecast, jobs, servers, snapshots};

async fn uuids(pool: &TestPool, disks: &[usize]) -> BTreeSet<Uuid> {
    let mut found = BTreeSet::new();
    for disk in disks {
        found.insert(devices::get(pool, &format!("d{disk}")).await.unwrap().uuid);
    }
    found
}

const DISKS: usize = 5;

/// Creates a pool with plain, mirrored and thin volumes, a snapshot and a view. They depend on different sets of disks.
async fn crowded(world: &SimWorld) -> TestPool {
    let (pool, _) = pool(world, &[128; DISKS]).await;
    thin::prepare(&pool).await;
    for wanted in [
        request("plain", 2, 1, &["d0"]),
        request("mirrored", 2, 2, &["d1", "d2"]),
        request("threefold", 2, 3, &["d2", "d3", "d4"]),
        thin::thin("thin", 2, 2, &[]),
    ] {
        thin::put(&pool.volume_create(wanted).await.unwrap(), 0..1, 1).await;
    }
    let new = NewSnapshot {
        name: "s".into(),
        ..Default::default()
    };
    snapshots::create(&pool, &names(&["plain"]), &new)
        .await
        .unwrap();
    let of = NewClone {
        volume: "plain".into(),
        snapshot: "s".into(),
        reader: Reader::View,
    };
    snapshots::create_clone(&pool, request("view", 0, 1, &["d4"]), &of)
        .await
        .unwrap();
    pool
}

/// Takes the pool over with these disks. Returns the volumes and stores that cannot be read, or `None` if nothing is served.
async fn unserved_by_takeover(world: &SimWorld, disks: &[usize]) -> Option<Vec<String>> {
    let sources = disks.iter().map(|disk| source(world, *disk)).collect();
    let (claim, clock) = (
        ServerClaim {
            key: 2,
            still: Vec::new(),
            alone: false,
        },
        world.clock(),
    );
    let opened =
        Pool::open_as_server(sources, shared_disks::computer(2), claim, clock.clone()).await;
    let pool = Arc::new(opened.ok()?);
    pool.withhold(BTreeSet::new());
    let beating = pool.clone();
    spawn(async move { servers::run_heartbeat(&beating).await });
    keep(&pool);
    clock.sleep(Duration::from_secs(1)).await;
    if !servers::lease(&pool).is_in_force(clock.now()) {
        return None;
    }
    let (mut volumes, mut unserved) = (pool.volumes_and_stores(), Vec::new());
    volumes.sort_by_key(|it| it.key());
    for volume in volumes.iter().filter(|it| !it.key().is_slab()) {
        let reading = volume.read(0, aligned_buffer(4096));
        let read = clock.at_most(Duration::from_secs(5), reading).await;
        if volume.fault().is_some() || read.is_none_or(|(read, _)| read.is_err()) {
            unserved.push(volume.record().name.clone());
        }
    }
    Some(unserved)
}

#[test]
fn the_forecast_is_what_a_takeover_serves_for_every_subset_of_the_devices() {
    let mut seen = Vec::new();
    for is_degraded in [false, true] {
        let world = SimWorld::seeded(39);
        let cases = world.run(async {
            let (pool, mut cases) = (crowded(&world).await, Vec::new());
            if is_degraded {
                // One copy has missed a write, and another is still being filled.
                devices::fail(&pool, "d2").await.unwrap();
                thin::put(&pool.volume("mirrored").unwrap(), 0..32, 2).await;
                jobs::add_mirror(&pool, "mirrored", &names(&["d3"]), Some(MIB / 16))
                    .await
                    .unwrap();
            }
            world.clock().sleep(Duration::from_millis(5100)).await;
            for set in 1..1_usize << DISKS {
                let mut disks = Vec::from_iter((0..DISKS).filter(|disk| set & (1 << disk) != 0));
                let forecast = forecast::with(&pool, &uuids(&pool, &disks).await).await;
                // The forecast assumes that the failed d2 is unusable, so leave it out of the real takeover too.
                disks.retain(|disk| !is_degraded || *disk != 2);
                cases.push((disks, forecast, world.after(Stop::Kill, 1)));
            }
            cases
        });
        for (disks, forecast, world) in cases.into_iter().filter(|it| !it.0.is_empty()) {
            let unserved = world.run(unserved_by_takeover(&world, &disks));
            let case = format!("{disks:?}, degraded {is_degraded}: {forecast:?}, {unserved:?}");
            assert_eq!(forecast.opens, unserved.is_some(), "{case}");
            let named = Vec::from_iter(forecast.examples.iter().map(|it| it.0.clone()));
            let unserved = unserved.unwrap_or_default();
            assert!(
                unserved.len() == forecast.unserved && unserved.starts_with(&named),
                "{case}"
            );
            seen.push(forecast);
        }
    }
    assert!(seen.iter().any(Forecast::is_complete));
    for lack in [Lack::Data, Lack::Keys] {
        let mut examples = seen.iter().flat_map(|forecast| &forecast.examples);
        assert!(examples.any(|example| example.1 == lack), "{lack:?}");
    }
}

#[test]
fn a_forecast_judges_only_what_may_have_changed() {
    let world = SimWorld::seeded(40);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let mut volumes = Vec::new();
        for number in 0..6 {
            let wanted = request(&format!("v{number}"), 2, 2, &["d0", "d1"]);
            volumes.push(pool.volume_create(wanted).await.unwrap());
        }
        world.clock().sleep(2 * TICK).await;
        until(&world, 20, "rest", || pool.awake_volumes().is_empty()).await;
        let reached = uuids(&pool, &[1, 2]).await;
        assert_eq!(testing::forecast(&pool, &reached).await.1, 6);
        let (forecast, judged) = testing::forecast(&pool, &reached).await;
        assert!(forecast.is_complete() && judged == 0, "{judged}");
        assert!(Client::new(&volumes[3]).write(0).await);
        world.clock().sleep(2 * TICK).await;
        assert_eq!(testing::forecast(&pool, &reached).await.1, 1);
        // The standby in this forecast reaches only d1 and d2. Fail d1, which has the only copy of the volumes that it reaches.
        let record = volumes[3].record();
        let d1 = uuids(&pool, &[1]).await.pop_first().unwrap();
        assert!(record.plexes.iter().any(|plex| plex.is_on(d1)));
        devices::fail(&pool, "d1").await.unwrap();
        assert!(!forecast::with(&pool, &reached).await.is_complete());
    });
}

#[test]
fn a_shared_pool_gives_its_witness_up() {
    let world = SimWorld::seeded(41);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 2]).await;
        world.add(WITNESS_BYTES.min(256 * MIB), 512);
        devices::witness_add(&pool, source(&world, 2))
            .await
            .unwrap();
        let volume = pool.volume_create(request("v", 2, 2, &[])).await.unwrap();
        assert_eq!(volume.record().keys.len(), 3);
        assert!(devices::witnesses_to_remove(&pool).await.is_empty());
        servers::share(&pool, 7).await.unwrap();
        until(&world, 30, "two copies", || volume.record().keys.len() == 2).await;
        assert_eq!(devices::witnesses_to_remove(&pool).await.len(), 1);
        devices::remove(&pool, "witness").await.unwrap();
        assert!(!devices::witness_needed(&pool).await);
        assert!(
            forecast::with(&pool, &uuids(&pool, &[0, 1]).await)
                .await
                .is_complete()
        );
        servers::share_no_more(&pool).await;
        assert!(devices::witness_needed(&pool).await);
    });
}

#[test]
fn a_device_that_leaves_a_shared_pool_is_released() {
    let world = SimWorld::seeded(42);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 4]).await;
        servers::share(&pool, 7).await.unwrap();
        assert!(world.device(3).is_taken_with(7).await.unwrap());
        devices::remove(&pool, "d3").await.unwrap();
        assert!(!world.device(3).is_taken_with(7).await.unwrap());
        assert!(world.device(2).is_taken_with(7).await.unwrap());
    });
}

#[test]
fn a_server_writes_no_feature_until_it_knows_the_other_servers() {
    let world = SimWorld::seeded(43);
    world.run(async {
        let (pool, _) = pool(&world, &[64]).await;
        let allowed = || Feature::ALL.map(|feature| pool.may_write(feature));
        assert!(allowed().iter().all(|allowed| *allowed));
        servers::share(&pool, 7).await.unwrap();
        assert!(allowed().iter().all(|allowed| !allowed));
        pool.withhold(BTreeSet::from([Feature::PrefixGrants]));
        assert!(pool.may_write(Feature::DeviceCounters) && !pool.may_write(Feature::PrefixGrants));
    });
}
