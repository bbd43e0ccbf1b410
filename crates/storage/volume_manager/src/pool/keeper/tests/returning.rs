//! Devices that were away when the pool was opened, and come back.

use super::*;
use pool_config::DocumentRecord;

fn document(name: &str, length_bytes: usize) -> DocumentRecord {
    DocumentRecord {
        uuid: pool_device::fresh_uuid::fresh_uuid(),
        kind: "domain".into(),
        name: name.into(),
        extents: Vec::new(),
        body: vec![0x5a; length_bytes],
    }
}

/// A large device has room for more configuration than a small one.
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
        pool.documents()
            .put(document("one", 1 << 20))
            .await
            .unwrap();
        let more = pool.documents().put(document("two", 2 << 20)).await;
        assert!(
            matches!(more, Err(PoolError::ConfigFull { .. })),
            "{more:?}"
        );
        pool.devices()
            .online("d2", source(&world, 2))
            .await
            .unwrap();
        while !pool.devices().get("d2").await.unwrap().config_current {
            world.clock().sleep(Duration::from_secs(1)).await;
        }
        let volume = pool.volume("small").unwrap();
        assert_eq!(volume.fault(), None);
        client.again(&volume).check_all().await;
    });
}

/// The keys and the configuration lack the device for their majority, and it is the first time that it is seen.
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
        pool.devices()
            .online("d2", source(&world, 2))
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
