//! Repairing copies that differ.

use super::*;
use volume_manager::pool::jobs;

/// Damages a sector of a plex. Plex `n` must be on disk `n`.
fn rot(world: &SimWorld, volume: &Volume<SimDevice>, plex: usize, at: u64, byte: u8) {
    let place = volume
        .map()
        .translate(Area::Public { plex }, at, 512)
        .unwrap()[0];
    match damage::kind() {
        damage::Damage::Rot => world.overwrite(plex, place.device_offset_bytes, &[byte; 512]),
        unreadable => world.damage(plex, place.device_offset_bytes, unreadable),
    }
}

async fn filled_volume(pool: &TestPool, on: &[&str]) -> Client {
    let volume = pool
        .volume_create(request("v", 2, on.len(), on))
        .await
        .unwrap();
    let client = Client::new(&volume);
    client.fill().await;
    client
}

#[test]
fn two_good_copies_outvote_a_rotten_one_wherever_it_is() {
    let world = SimWorld::seeded(900);
    world.run(async {
        let (pool, _) = pool(&world, &[32; 3]).await;
        let client = filled_volume(&pool, &["d0", "d1", "d2"]).await;
        for plex in 0..3 {
            rot(&world, &client.volume, plex, plex as u64 * 8192, 0xdd);
        }
        let found = jobs::verify(&pool, "v", true).await.unwrap();
        let blamed: Vec<_> = found.mismatches.iter().map(|m| m.plexes.clone()).collect();
        assert_eq!(blamed, [[0], [1], [2]]);
        assert_eq!((found.repaired_bytes, found.undecided_bytes), (3 * 4096, 0));
        plexes_are_the_same(&world, &pool, &client.volume).await;
        client.check_all().await;
    });
}

#[test]
fn without_a_majority_nothing_is_written_until_a_device_is_believed() {
    for on in [&["d0", "d1"][..], &["d0", "d1", "d2"]] {
        let world = SimWorld::seeded(901);
        world.run(async {
            let (pool, _) = pool(&world, &[32; 4]).await;
            let client = filled_volume(&pool, on).await;
            let good = on.len() - 1;
            for plex in 0..good {
                rot(&world, &client.volume, plex, 4096, plex as u8 + 1);
            }
            if !damage::is_rot() {
                // Only one version can be read, so no operator has to choose.
                let found = jobs::verify(&pool, "v", true).await.unwrap();
                assert_eq!(
                    (found.repaired_bytes, found.undecided_bytes),
                    (4096 * good as u64, 0)
                );
                plexes_are_the_same(&world, &pool, &client.volume).await;
                return client.check_all().await;
            }
            for _ in 0..2 {
                let found = jobs::verify(&pool, "v", true).await.unwrap();
                let bytes = (
                    found.mismatched_bytes,
                    found.undecided_bytes,
                    found.repaired_bytes,
                );
                assert_eq!(bytes, (4096, 4096, 0));
            }
            let elsewhere = volume_repair_believing(&pool, "v", "d3").await;
            assert!(matches!(
                elsewhere,
                Err(PoolError::Job(JobError::NoSuchPlex { .. }))
            ));
            let found = volume_repair_believing(&pool, "v", on[good]).await.unwrap();
            assert_eq!((found.repaired_bytes, found.undecided_bytes), (4096, 0));
            plexes_are_the_same(&world, &pool, &client.volume).await;
            client.check_all().await;
        });
    }
}

::damage::also_unreadable! {
    two_good_copies_outvote_a_rotten_one_wherever_it_is,
    without_a_majority_nothing_is_written_until_a_device_is_believed,
}
