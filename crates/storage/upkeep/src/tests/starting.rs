//! Starts of a pool whose majority needs a device that is recorded as failed. Its copy of the configuration can be read, but is
//! not written.
//!
//! The pool then has no majority for commits. It still opens, and serves the volumes that need no commit. Bringing the device
//! back restores the majority.

use super::*;
use volume_manager::pool::devices;

/// Opens the pool on `disks`, brings the disk `back` online, and checks that `v` is served with the client's data.
async fn comes_up(world: &SimWorld, disks: &[usize], back: usize, client: &Client) {
    let (pool, _) = open(world, disks).await;
    keep(&pool);
    let name = format!("d{back}");
    devices::online(&pool, &name, source(world, back))
        .await
        .unwrap();
    let volume = pool.volume("v").unwrap();
    assert_eq!(volume.fault(), None);
    let client = client.again(&volume);
    client.check_all().await;
    assert!(client.write(1).await);
    let region = volume.private_region().unwrap();
    region.commit(&keys(2)).await.unwrap();
    pool.close().await.unwrap();
}

async fn filled_volume(pool: &TestPool, request: CreateVolume) -> Client {
    let volume = pool.volume_create(request).await.unwrap();
    volume
        .private_region()
        .unwrap()
        .commit(&keys(1))
        .await
        .unwrap();
    let client = Client::new(&volume);
    client.fill().await;
    client
}

#[test]
fn a_start_that_cannot_record_a_new_path() {
    let world = SimWorld::seeded(908);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        devices::fail(&pool, "d0").await.unwrap();
        pool.close().await.unwrap();
        drop(pool);
        let mut sources: Vec<_> = [0, 1].iter().map(|disk| source(&world, *disk)).collect();
        sources[1].path = "/dev/sdq".into();
        let pool = Arc::new(Pool::open(sources, BOOT, world.clock()).await.unwrap());
        devices::online(&pool, "d0", source(&world, 0))
            .await
            .unwrap();
    });
}

/// Of five devices, two are recorded as failed and one is dead. The plex on the dead one cannot be detached, so its volume is not
/// served until there is a majority again.
#[test]
fn a_start_that_cannot_take_a_plex_out() {
    let world = SimWorld::seeded(909);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 5]).await;
        let on = CreateVolume {
            keys_on: names(&["d2", "d3", "d4"]),
            ..request("v", 4, 2, &["d2", "d3"])
        };
        let client = filled_volume(&pool, on).await;
        for name in ["d0", "d1"] {
            devices::fail(&pool, name).await.unwrap();
        }
        pool.close().await.unwrap();
        drop(pool);
        let disks = [0, 1, 3, 4];
        {
            let (pool, _) = open(&world, &disks).await;
            let fault = pool.volume("v").unwrap().fault();
            assert!(
                fault.is_some(),
                "a copy that misses writes could be shown later"
            );
        }
        comes_up(&world, &disks, 0, &client).await;
    });
}

/// Two disks are imported without their tiebreaker, and one is recorded as failed. So the import cannot be committed.
#[test]
fn an_import_with_one_that_had_failed() {
    let world = SimWorld::seeded(907);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 2]).await;
        world.add(volume_manager::pool::WITNESS_BYTES, 512);
        devices::witness_add(&pool, source(&world, 2))
            .await
            .unwrap();
        let client = filled_volume(&pool, request("v", 4, 2, &["d0", "d1"])).await;
        world.clock().sleep(Duration::from_secs(30)).await;
        devices::fail(&pool, "d0").await.unwrap();
        pool.close().await.unwrap();
        pool.export().await.unwrap();
        drop(pool);
        comes_up(&world, &[0, 1], 0, &client).await;
        let (pool, _) = open(&world, &[0, 1]).await;
        assert!(!pool.lock().await.config().unwrap().pool.handover);
    });
}
