//! Another server may use an exported pool. An import must take the pool as that server has left it.

use super::*;

/// Space is about to be freed when the pool is exported, and another server then uses it for a new volume. After the import it
/// must not be erased, whether the freeing was requested before the export or only after the import.
#[test]
fn what_was_free_before_an_export_is_left_alone_after_the_import() {
    for is_late in [false, true] {
        let world = SimWorld::seeded(260);
        world.run(async {
            let (pool, _events) = pool(&world, &[64]).await;
            let gone = pool
                .volume_create(request("gone", 8, 1, &[]))
                .await
                .unwrap();
            let extents: Vec<_> = gone.record().extents().copied().collect();
            pool.close().await.unwrap();
            pool.volume_delete("gone").await.unwrap();
            let retired = pool.lock().await.hold(extents.clone());
            let late = if is_late {
                Some(retired)
            } else {
                pool.free_later(retired, None);
                None
            };
            pool.export().await.unwrap();
            let elsewhere = Pool::open(Vec::new(), Uuid::from_u128(0xe15e), world.clock())
                .await
                .unwrap();
            elsewhere.import(vec![source(&world, 0)]).await.unwrap();
            let new = elsewhere
                .volume_create(request("new", 8, 1, &[]))
                .await
                .unwrap();
            let taken = new
                .record()
                .extents()
                .any(|extent| extents.contains(extent));
            assert!(taken, "it is to be used again");
            let client = Client::new(&new);
            client.fill().await;
            elsewhere.export().await.unwrap();
            pool.import(vec![source(&world, 0)]).await.unwrap();
            if let Some(late) = late {
                pool.free_later(late, None);
            }
            world.clock().sleep(Duration::from_secs(5)).await;
            client.again(&pool.volume("new").unwrap()).check_all().await;
        });
    }
}

/// A task may still hold a device after the export. It must not be able to start I/O on it.
#[test]
fn nobody_writes_to_devices_of_an_exported_pool() {
    let world = SimWorld::seeded(261);
    world.run(async {
        let (pool, _events) = pool(&world, &[64, 64, 64]).await;
        let volume = pool.volume_create(request("v", 4, 2, &[])).await.unwrap();
        let snapshot = pool.device_view().await;
        pool.close().await.unwrap();
        pool.export().await.unwrap();
        for device in snapshot.devices.values() {
            let write = device.write(0, vec![1; 4096].into()).await;
            assert!(write.unwrap_err().to_string().contains("exported"));
        }
        assert!(volume.write(0, vec![1; 4096].into()).await.is_err());
    });
}

#[test]
fn a_stop_waits_for_a_commit_and_an_export_ends_a_detach() {
    let world = SimWorld::seeded(262);
    let (clock, limit) = (world.clock(), Duration::from_secs(60));
    world.run(async {
        let (pool, _events) = pool(&world, &[64, 64, 64]).await;
        let volume = pool.volume_create(request("v", 4, 2, &[])).await.unwrap();
        let committing = pool.lock().await;
        assert!(clock.at_most(limit, pool.close()).await.is_none());
        drop(committing);
        pool.close().await.unwrap();

        let (plexes, snapshot) = (pool.change_plexes(&volume).await, pool.device_view().await);
        let going = [volume.record().plexes[1].uuid];
        pool.export().await.unwrap();
        let detach = testing::commit_detach(&pool, &plexes, &going, &snapshot);
        assert!(clock.at_most(limit, detach).await.is_some());
    });
}
