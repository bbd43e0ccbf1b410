//! A fence on many volumes at once.

use std::pin::pin;

use uuid::Uuid;

use super::domains::{cluster, order};
use super::reserving::register;
use super::*;

#[test]
fn a_fence_on_many_volumes_has_a_result_for_each() {
    run(async {
        let world = World::new().await;
        let mut volumes = vec![world.volume_uuid("v0")];
        for number in 1..6 {
            let name = format!("v{number}");
            world.add_volume(&name, BlockSize::B512).await;
            volumes.push(world.volume_uuid(&name));
        }
        let [_a, _b, _c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        let unknown = Uuid::from_u128(99);
        volumes.insert(3, unknown);
        let results = world
            .target
            .fence_all(&volumes, &order(&["a"], &["b"]))
            .await;
        assert!(results.iter().map(|(volume, _)| volume).eq(&volumes));
        for (volume, result) in &results {
            let removed = result.as_ref().map(|done| done.registrations_removed);
            match *volume {
                volume if volume == volumes[0] => assert_eq!(removed, Ok(1)),
                volume if volume == unknown => assert!(removed.unwrap_err().counts_as_fenced()),
                _ => assert_eq!(removed, Ok(0)),
            }
        }
    });
}

/// A flush that began after a commit's write vouches for it: many private regions on one device do not flush one by one.
#[test]
fn the_commits_of_many_volumes_share_flushes() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        register(&a, KEY_A).await;
        let mut volumes = vec![world.volume_uuid("v0")];
        for number in 1..6 {
            let name = format!("v{number}");
            world.add_volume(&name, BlockSize::B512).await;
            let volume = world.pool.volume(&name).unwrap();
            let state = world.stored("v0").await;
            let region = volume.private_region().unwrap();
            region.commit(&state).await.unwrap();
            assert_eq!(
                world.target.remove_logical_unit(volume.lun()).await,
                Ok(true)
            );
            world.target.add_logical_unit(volume.clone()).await.unwrap();
            volumes.push(volume.uuid());
        }
        let before = world.device.flush_count();
        world.device.flushes.close();
        let members = order(&["a"], &[]);
        let mut fence = pin!(world.target.fence_all(&volumes, &members));
        assert!(stuck(fence.as_mut()).await);
        world.device.flushes.open();
        for (_, result) in fence.await {
            assert_eq!(result.unwrap().registrations_removed, 1);
        }
        let flushes = world.device.flush_count() - before;
        assert!(flushes <= 4, "{flushes} flushes for 6 volumes");
    });
}
