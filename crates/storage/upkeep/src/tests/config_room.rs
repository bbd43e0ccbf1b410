//! A configuration that is full.

use pool_config::Access;

use super::*;
use volume_manager::pool::NewSnapshot;
use volume_manager::pool::{devices, documents, jobs, snapshots};

fn is_refused<T>(result: Result<T, PoolError>) -> bool {
    match result {
        Ok(_) => false,
        Err(PoolError::ConfigFull { .. }) => true,
        Err(error) => panic!("{error}"),
    }
}

/// Fills the configuration until it refuses all additions. It also makes each volume's record as long as the pool allows.
pub(super) async fn fill_up(pool: &TestPool) {
    for size in [1 << 18, 1 << 14, 1] {
        for count in 0.. {
            let name = format!("{size}-{count}");
            if is_refused(documents::keep(pool, "schedules", &name, vec![0; size]).await) {
                break;
            }
        }
    }
    for volume in pool.volumes() {
        for length in (2..12).rev().map(|bits| 1 << bits) {
            let longer = pool.change_settings(&volume, |record| {
                *record.labels.entry("n".into()).or_default() += &"x".repeat(length);
                Ok(())
            });
            is_refused(longer.await);
        }
    }
}

#[test]
fn a_full_configuration_still_revokes_fences_detaches_and_replaces() {
    let world = SimWorld::seeded(6301);
    world.run(async {
        let (pool, _) = pool(&world, &[256; 3]).await;
        // Create more volumes than the full configuration has spare pages. The changes below must succeed although they rewrite
        // every volume's record.
        for number in 0..40 {
            let request = request(&format!("v{number}"), 1, 2, &["d0", "d1"]);
            pool.volume_create(request).await.unwrap();
        }
        fill_up(&pool).await;
        assert_eq!(pool.info().await.unwrap().config_space.used_percent(), 100);
        assert!(is_refused(
            pool.volume_create(request("more", 1, 1, &[])).await
        ));
        assert!(is_refused(
            pool.grant("v0", "iqn.2026-11.test:a", Access::Rw).await
        ));
        let snapshot = NewSnapshot {
            name: "s".into(),
            ..NewSnapshot::default()
        };
        assert!(is_refused(
            snapshots::create(&pool, &names(&["v0"]), &snapshot).await
        ));

        assert!(is_refused(
            pool.grant("v0", "iqn.2026-11.test:a", Access::Ro).await
        ));

        world.die(1);
        for volume in pool.volumes() {
            assert!(Client::new(&volume).write(0).await);
            pool.grant(&volume.record().name, "iqn.2026-11.test:a", Access::None)
                .await
                .unwrap();
        }
        documents::keep(&pool, "domain", "web", vec![0; 16384])
            .await
            .unwrap();
        world.add(256 * MIB, 512);
        add(&pool, &world, 3).await;
        jobs::replace(&pool, "d1", "d3", None).await.unwrap();
        until(&world, 300, "all have two copies", || {
            pool.volumes().iter().all(|it| is_whole(it))
        })
        .await;
    });
}

#[test]
fn the_advice_makes_a_full_configuration_larger() {
    let world = SimWorld::seeded(6302);
    world.run(async {
        let (pool, events) = pool(&world, &[256]).await;
        let client = Client::new(&pool.volume_create(request("v", 1, 1, &[])).await.unwrap());
        client.fill().await;
        fill_up(&pool).await;
        let refusal = pool
            .volume_create(request("more", 1, 1, &[]))
            .await
            .err()
            .unwrap();
        assert!(
            refusal.to_string().contains("device replace d0 --path"),
            "{refusal}"
        );

        world.add(16384 * MIB, 512);
        add(&pool, &world, 1).await;
        jobs::replace(&pool, "d0", "d1", None).await.unwrap();
        event(&world, &events, "replacement", |it| {
            matches!(it, PoolEvent::DeviceReplaced { .. })
        })
        .await;
        pool.volume_create(request("more", 1, 1, &[]))
            .await
            .unwrap();
        let space = pool.info().await.unwrap().config_space;
        assert_eq!((space.used_percent(), space.limited_by), (1, Vec::new()));
        client.check_all().await;

        // Grow the configuration so that its records would still fit on a 256 MiB device, but not together with the pages that
        // are reserved for urgent changes. Adding such a device must be refused.
        documents::keep(&pool, "schedules", "more", vec![0; 20 * 4000])
            .await
            .unwrap();
        world.add(256 * MIB, 512);
        let refusal = devices::add(&pool, "d2", source(&world, 2))
            .await
            .unwrap_err();
        assert!(refusal.to_string().contains("d2 is too small"), "{refusal}");
    });
}

#[test]
fn only_a_promotion_gets_a_mailbox_from_the_reserve_and_nobody_a_site_or_a_member() {
    let world = SimWorld::seeded(6303);
    world.run(async {
        let (pool, _) = pool(&world, &[256]).await;
        documents::check_room(&pool).await.unwrap();
        fill_up(&pool).await;
        assert!(is_refused(documents::check_room(&pool).await));
        assert!(is_refused(
            documents::keep(&pool, "sites", "all", vec![0]).await
        ));
        let mut mailbox = request("web-mailbox", 1, 1, &[]);
        assert!(is_refused(pool.volume_create(mailbox.clone()).await));
        for count in 0.. {
            if is_refused(documents::keep(&pool, "quorum", &format!("q{count}"), vec![0]).await) {
                break;
            }
        }
        documents::keep(&pool, "quorum", "q0", vec![0; 5000])
            .await
            .unwrap();
        mailbox.is_urgent = true;
        pool.volume_create(mailbox).await.unwrap();
    });
}

#[test]
fn a_round_of_verifications_covers_the_whole_configuration_once() {
    let world = SimWorld::seeded(6304);
    world.run(async {
        let (pool, _) = pool(&world, &[256]).await;
        for name in ["a", "b"] {
            pool.volume_create(request(name, 1, 1, &[])).await.unwrap();
        }
        fill_up(&pool).await;
        // Two offsets on the disk: one in its label, and one in a page near the end of the configuration.
        let places = [70, 4 * MIB + MIB / 2 + 70];
        let read = || {
            places.map(|at| {
                let mut byte = [0];
                world.image(0).read(at, &mut byte);
                byte
            })
        };
        let intact = read();
        jobs::verify(&pool, "a", false).await.unwrap();
        for at in places {
            damage::destroy(&world, 0, at, &[0xee]);
        }
        let rotten = read();
        jobs::verify(&pool, "b", false).await.unwrap();
        assert_eq!(read(), rotten);
        jobs::verify(&pool, "a", false).await.unwrap();
        assert_eq!(read(), intact);
    });
}

#[test]
fn the_addresses_of_a_known_site_may_use_the_reserve() {
    let world = SimWorld::seeded(6305);
    world.run(async {
        let (pool, _) = pool(&world, &[256]).await;
        documents::keep(&pool, "sites", "all", vec![0])
            .await
            .unwrap();
        fill_up(&pool).await;
        documents::keep(&pool, "sites", "all", vec![0; 5000])
            .await
            .unwrap();
    });
}

::damage::also_unreadable! {
    a_round_of_verifications_covers_the_whole_configuration_once,
}
