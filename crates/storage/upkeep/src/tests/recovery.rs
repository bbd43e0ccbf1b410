//! Recovering a pool that has permanently lost the devices with the majority of its configuration.

use reservation::LostUntil;

use super::*;
use block::simulation::Stop;
use pool_config::PlexState;
use volume_manager::pool::Recovery;
use volume_manager::pool::{devices, jobs, recover_keys};

/// Creates a pool of two disks and a tiebreaker, with the mirrored volume `v`. The world also has a spare disk (3) and a spare
/// tiebreaker (4).
async fn mirrored(world: &SimWorld) -> (TestPool, Client) {
    for mib in [64, 64, 32, 64, 32] {
        world.add(mib * MIB, 512);
    }
    let pool = Arc::new(Pool::open(Vec::new(), BOOT, world.clock()).await.unwrap());
    add(&pool, world, 0).await;
    add(&pool, world, 1).await;
    devices::witness_add(&pool, source(world, 2)).await.unwrap();
    let volume = pool.volume_create(request("v", 8, 2, &[])).await.unwrap();
    let client = Client::new(&volume);
    client.fill().await;
    commit(&volume, 7).await;
    (pool, client)
}

async fn commit(volume: &Volume<SimDevice>, generation: u32) {
    let state = Keys {
        aptpl: true,
        ..keys(generation)
    };
    let region = volume.private_region().unwrap();
    region.commit(&state).await.unwrap();
}

async fn survey(world: &SimWorld, disks: &[usize]) -> Result<Recovery<SimDevice>, PoolError> {
    let sources = disks.iter().map(|disk| source(world, *disk)).collect();
    Recovery::survey(sources, None, world.clock()).await
}

/// Chooses the keys that `device` has, and serves the volume.
async fn choose_keys(pool: &TestPool, name: &str, device: &str) -> Arc<Volume<SimDevice>> {
    let fault = pool.volume(name).unwrap().fault().unwrap();
    assert!(fault.contains("keys recover"), "{fault}");
    let said = recover_keys::inspect(pool, name).await.unwrap();
    assert!(said.problem.is_some() && said.current.is_none());
    let has =
        |version: &&volume_manager::pool::KeysVersion| version.devices.iter().any(|d| d == device);
    let token = said.versions.iter().find(has).unwrap().token;
    let volume = recover_keys::recover(pool, name, device, token, LostUntil::Registered)
        .await
        .unwrap();
    assert_eq!(volume.fault(), None);
    volume
}

#[test]
fn the_disk_that_is_left_goes_on_and_a_new_one_mirrors_it() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, client) = mirrored(&world).await;
        let uuid = pool.uuid().await.unwrap();
        drop(pool);
        let world = world.after(Stop::Kill, 1);
        assert!(matches!(
            survey(&world, &[0, 2]).await.err(),
            Some(PoolError::NothingToRecover)
        ));
        assert!(
            Pool::open(vec![source(&world, 0)], BOOT, world.clock())
                .await
                .is_err()
        );

        let recovery = survey(&world, &[0]).await.unwrap();
        let info = recovery.info().clone();
        assert_eq!(info.pool, uuid);
        assert_eq!(info.chosen.paths, ["/disk0"]);
        let missing: Vec<&str> = info.missing.iter().map(|d| &d.name[..]).collect();
        assert_eq!(missing, ["d1", "witness"]);
        assert!(info.volumes[0].complete && info.volumes[0].missing == ["d1"]);
        drop(recovery);
        assert!(
            Pool::open(vec![source(&world, 0)], BOOT, world.clock())
                .await
                .is_err(),
            "looking changes nothing"
        );

        survey(&world, &[0]).await.unwrap().go_on().await.unwrap();
        let (pool, events) = open(&world, &[0]).await;
        keep(&pool);
        let volume = choose_keys(&pool, "v", "d0").await;
        let client = client.again(&volume);
        client.check_all().await;
        let region = volume.private_region().unwrap();
        assert_eq!(
            region.load().await.unwrap().registrants,
            keys(7).registrants
        );
        assert!(!devices::witness_needed(&pool).await, "one disk needs none");

        add(&pool, &world, 3).await;
        jobs::replace(&pool, "d1", "d3", None).await.unwrap();
        until(&world, 60, "the new mirror", || is_whole(&volume)).await;
        plexes_are_the_same(&world, &pool, &volume).await;
        client.check_all().await;
        event(
            &world,
            &events,
            "the end of d1",
            |event| matches!(event, PoolEvent::DeviceReplaced { device, .. } if device == "d1"),
        )
        .await;
        assert!(
            devices::witness_needed(&pool).await,
            "two disks need one again"
        );
        assert!(
            devices::witnesses_to_remove(&pool).await.is_empty(),
            "not before there is another"
        );
        devices::witness_add(&pool, source(&world, 4))
            .await
            .unwrap();
        assert_eq!(pool.info().await.unwrap().config_members, 3);
    });
}

/// The pool is recovered from d0, while d1 and the tiebreaker were served separately and have changes of their own. When they
/// come back, those changes must be overwritten.
#[test]
fn what_comes_back_is_copied_to_and_never_believed() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let (pool, client) = mirrored(&world).await;
        drop(pool);
        let world = world.after(Stop::Kill, 1);
        for generation in 8..11 {
            let (others, _) = open(&world, &[1, 2]).await;
            let volume = others.volume("v").unwrap();
            Client::new(&volume).fill().await;
            commit(&volume, generation).await;
            others.volume_rename("v", "w").await.unwrap();
            others.volume_rename("w", "v").await.unwrap();
        }
        let world = world.after(Stop::Kill, 2);
        survey(&world, &[0]).await.unwrap().go_on().await.unwrap();
        let (pool, events) = open(&world, &[0, 1, 2]).await;
        keep(&pool);
        let volume = choose_keys(&pool, "v", "d0").await;
        let client = client.again(&volume);
        client.check_all().await;
        world.clock().sleep(Duration::from_secs(10)).await;
        assert!(!is_whole(&volume), "not by itself");
        assert_eq!(pool.info().await.unwrap().config_members, 1);

        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        event(&world, &events, "attach", |event| {
            matches!(event, PoolEvent::PlexAttached { .. })
        })
        .await;
        until(&world, 60, "resync", || is_whole(&volume)).await;
        plexes_are_the_same(&world, &pool, &volume).await;
        client.check_all().await;
        event(
            &world,
            &events,
            "a copy of the configuration",
            |event| matches!(event, PoolEvent::ConfigReplicaRepaired { device } if device == "d1"),
        )
        .await;
        assert_eq!(pool.info().await.unwrap().config_members, 2);
        assert!(devices::witness_needed(&pool).await);
        // From now on the returned disk votes again, so the pool needs both disks to open.
        drop(pool);
        let world = world.after(Stop::Kill, 3);
        assert!(
            Pool::open(vec![source(&world, 0)], BOOT, world.clock())
                .await
                .is_err()
        );
        let (pool, _) = open(&world, &[0, 1]).await;
        client.again(&pool.volume("v").unwrap()).check_all().await;
    });
}

/// The surviving disk has an incomplete copy of one volume, and no copy of the other.
#[test]
fn a_volume_without_a_complete_copy_waits_for_the_device_that_has_it() {
    let world = SimWorld::seeded(3);
    world.run(async {
        let (pool, events) = pool(&world, &[64, 64, 64]).await;
        let mut clients = Vec::new();
        for name in ["alone", "half"] {
            let volume = pool
                .volume_create(request(name, 8, 1, &["d1"]))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            clients.push(client);
        }
        let slowly = Some(MIB / 4);
        jobs::add_mirror(&pool, "half", &names(&["d0"]), slowly)
            .await
            .unwrap();
        let half = pool.volume("half").unwrap();
        let filled = half.record().plexes[1].uuid;
        until(&world, 60, "a part of it", || {
            (1..8).contains(&half.mirror().stale_count(filled))
        })
        .await;
        drop((pool, half, events));
        let world = world.after(Stop::Kill, 1);
        let recovery = survey(&world, &[0]).await.unwrap();
        assert!(recovery.info().volumes.iter().all(|v| !v.complete));
        recovery.go_on().await.unwrap();
        let (pool, _) = open(&world, &[0]).await;
        keep(&pool);
        for name in ["alone", "half"] {
            let said = recover_keys::inspect(&pool, name).await.unwrap();
            let token = said.versions[0].token;
            let refused =
                recover_keys::recover(&pool, name, "d0", token, LostUntil::Registered).await;
            assert!(matches!(refused, Err(PoolError::DataAway { missing, .. }) if missing == "d1"));
        }
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        for (name, client) in ["alone", "half"].into_iter().zip(&clients) {
            let volume = choose_keys(&pool, name, "d1").await;
            client.again(&volume).check_all().await;
            until(&world, 120, "the mirror", || is_whole(&volume)).await;
            plexes_are_the_same(&world, &pool, &volume).await;
        }
    });
}

/// After a crash at any write of a recovery, either nothing has changed, or the pool opens from the surviving disks.
#[test]
fn crashes() {
    let world = SimWorld::seeded(4);
    let client = world.run(async {
        let (pool, client) = mirrored(&world).await;
        pool.volume_create(request("w", 2, 1, &["d1"]))
            .await
            .unwrap();
        client
    });
    let world = world.after(Stop::Kill, 1);
    world.run(async {
        world.record();
        survey(&world, &[0]).await.unwrap().go_on().await.unwrap();
        world.mark(1);
    });
    let (mut before, mut after) = (0, 0);
    world.crashes(1, 3, |crash| {
        if !crash.is_in_sample(4) {
            return;
        }
        let mark = crash.mark;
        let world = world.with_images(crash.images);
        world.run(async {
            if Pool::open(vec![source(&world, 0)], BOOT, world.clock())
                .await
                .is_err()
            {
                assert_eq!(mark, None);
                before += 1;
                let (pool, _) = open(&world, &[0, 1, 2]).await;
                let volume = pool.volume("v").unwrap();
                assert_eq!(volume.fault(), None, "all devices are back after all");
                client.again(&volume).check_all().await;
                return;
            }
            after += 1;
            let (pool, _) = open(&world, &[0]).await;
            let volume = choose_keys(&pool, "v", "d0").await;
            client.again(&volume).check_all().await;
            assert!(matches!(
                volume.record().plexes[1].state,
                PlexState::Detached { .. }
            ));
            assert!(pool.volume("w").unwrap().fault().is_some());
        });
    });
    assert!(before > 3 && after > 0, "{before} {after}");
}

/// A device that was recorded as failed gets no vote in a recovery: the pool does not write to it, so a majority that needs it
/// could never commit. But it is used again if it is the only device left.
#[test]
fn a_device_that_failed_counts_only_alone() {
    let world = SimWorld::seeded(5);
    world.run(async {
        let (pool, _) = pool(&world, &[32, 32, 32, 32, 32]).await;
        pool.volume_create(request("v", 2, 2, &["d0", "d1"]))
            .await
            .unwrap();
        devices::fail(&pool, "d1").await.unwrap();
        drop(pool);
        // The next start updates d1's copy of the configuration, and then treats d1 as failed again.
        let world = world.after(Stop::Kill, 1);
        drop(open(&world, &[0, 1, 2, 3, 4]).await);
        for disks in [&[0, 1][..], &[1]] {
            let world = world.after(Stop::Kill, 2);
            let recovery = survey(&world, disks).await.unwrap();
            assert_eq!(recovery.info().chosen.paths.len(), disks.len());
            recovery.go_on().await.unwrap();
            let (pool, _) = open(&world, disks).await;
            assert_eq!(pool.info().await.unwrap().config_members, 1);
            pool.volume_rename("v", "w").await.unwrap();
            let failed = devices::get(&pool, "d1").await.unwrap().failed;
            assert_eq!(failed.is_some(), disks.len() == 2);
            drop(pool);
            open(&world, disks).await;
        }
    });
}
