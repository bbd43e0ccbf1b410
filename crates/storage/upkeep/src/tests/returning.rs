//! Devices that were away when the pool was opened, and come back.

use super::*;
use pool_config::DocumentRecord;
use volume_manager::pool::{devices, documents};

fn document(name: &str, length_bytes: usize) -> DocumentRecord {
    DocumentRecord {
        uuid: pool_device::fresh_uuid::fresh_uuid(),
        kind: "domain".into(),
        name: name.into(),
        extents: Vec::new(),
        body: vec![0x5a; length_bytes],
    }
}

/// A large device has room for more configuration than a small one. While the small device is missing, the configuration must not
/// grow beyond what that device can hold.
#[test]
fn the_configuration_does_not_outgrow_a_small_device_that_is_away() {
    let world = SimWorld::seeded(906);
    world.run(async {
        let (made, _) = pool(&world, &[2048, 2048, 64]).await;
        let on = request("small", 8, 1, &["d2"]);
        let volume = made.volume_create(on).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        made.close().await.unwrap();
        drop((made, volume));
        let (pool, _) = open(&world, &[0, 1]).await;
        keep(&pool);
        documents::put(&pool, document("one", 1 << 20))
            .await
            .unwrap();
        let more = documents::put(&pool, document("two", 2 << 20)).await;
        assert!(
            matches!(more, Err(PoolError::ConfigFull { .. })),
            "{more:?}"
        );
        devices::online(&pool, "d2", source(&world, 2))
            .await
            .unwrap();
        while !devices::get(&pool, "d2").await.unwrap().config_current {
            world.clock().sleep(Duration::from_secs(1)).await;
        }
        let volume = pool.volume("small").unwrap();
        assert_eq!(volume.fault(), None);
        client.again(&volume).check_all().await;
    });
}

/// The keys and the configuration need the device for their majority, and it has been missing since the pool was opened.
#[test]
fn a_device_that_was_missing_at_the_start_makes_a_majority_again() {
    let world = SimWorld::seeded(904);
    world.run(async {
        let (made, _) = pool(&world, &[64; 3]).await;
        let on = request("v", 4, 1, &["d0"]);
        let volume = made.volume_create(on).await.unwrap();
        volume
            .private_region()
            .unwrap()
            .commit(&keys(1))
            .await
            .unwrap();
        made.close().await.unwrap();
        drop((made, volume));
        let (pool, _) = open(&world, &[0, 1]).await;
        keep(&pool);
        let volume = pool.volume("v").unwrap();
        let region = volume.private_region().unwrap();
        world.die(1);
        let next = Keys {
            generation: 7,
            ..keys(1)
        };
        region.commit(&next).await.unwrap_err();
        region.recover().await.unwrap_err();
        devices::online(&pool, "d2", source(&world, 2))
            .await
            .unwrap();
        until(&world, 600, "a majority", || {
            region.is_unsettled() == Some(false)
        })
        .await;
        region.commit(&next).await.unwrap();
        drop((pool, volume));
        let (pool, _) = open(&world, &[0, 2]).await;
        let volume = pool.volume("v").unwrap();
        let found = volume.private_region().unwrap().load().await;
        assert_eq!(found.unwrap(), next);
    });
}

/// With two copies, the keys need both of their disks. So they must not stay at two copies for long.
#[test]
fn what_was_created_while_one_of_three_disks_was_out_gets_three_copies_of_its_keys() {
    for was_missing in [false, true] {
        let world = SimWorld::seeded(907);
        world.run(async {
            let (mut pool, _) = pool(&world, &[64; 3]).await;
            super::thin::prepare(&pool).await;
            if was_missing {
                pool.close().await.unwrap();
                drop(pool);
                pool = open(&world, &[0, 1]).await.0;
                keep(&pool);
            } else {
                devices::fail(&pool, "d2").await.unwrap();
            }
            pool.volume_create(request("thick", 2, 2, &[]))
                .await
                .unwrap();
            let thin = pool.volume_create(super::thin::thin("thin", 2, 2, &[]));
            super::thin::put(&thin.await.unwrap(), 0..1, 1).await;
            world.clock().sleep(Duration::from_secs(10)).await;
            let copies = || {
                let all = pool.volumes_and_stores().into_iter();
                Vec::from_iter(all.map(|it| it.record().keys.len()))
            };
            // The numbers are the copies of the keys of the thick volume, the thin volume and the slab. The slab may keep two
            // copies, because it can be opened with either of them.
            assert_eq!(copies(), [1, 1, 2]);

            devices::online(&pool, "d2", source(&world, 2))
                .await
                .unwrap();
            let thick = pool.volume("thick").unwrap();
            let shortage = pool.keys_shortage_of(&thick).await.unwrap();
            assert!(shortage.volumes.contains(&"thick".to_owned()));
            let (began, mut with_two) = (world.time(), Duration::ZERO);
            while copies() != [3; 3] {
                assert!(
                    world.time() - began < Duration::from_secs(10),
                    "{:?}",
                    copies()
                );
                let step = Duration::from_millis(10);
                with_two += step * u32::from(copies()[..2].contains(&2));
                world.clock().sleep(step).await;
            }
            assert!(with_two < Duration::from_secs(1), "{with_two:?}");
            world.clock().sleep(Duration::from_secs(1)).await;
            assert_eq!(pool.keys_shortage().await, None);
            world.die(0);
            for volume in pool.volumes() {
                volume
                    .private_region()
                    .unwrap()
                    .commit(&keys(1))
                    .await
                    .unwrap();
            }
        });
    }
}
