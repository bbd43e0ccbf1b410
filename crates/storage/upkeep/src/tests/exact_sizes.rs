//! Volumes whose size is a multiple of 512, but not of 4096.

use super::*;
use volume_manager::pool::Feature;

const SIZE_BYTES: u64 = 10_486 << 10;

fn exact(name: &str) -> CreateVolume {
    CreateVolume {
        size_bytes: SIZE_BYTES,
        ..request(name, 0, 2, &[])
    }
}

#[test]
fn a_volume_keeps_its_exact_size_while_it_grows_and_across_a_restart() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let volume = pool.volume_create(exact("v")).await.unwrap();
        assert_eq!(volume.capacity_bytes(), SIZE_BYTES);
        assert!(pool.features_in_use().await.contains(&Feature::ExactSizes));
        volume.write(SIZE_BYTES - BLOCK, filled(7)).await.unwrap();
        // The volume grows within its last 4 KiB, then to the end of those 4 KiB, and then beyond.
        for more_bytes in [512, 2048, MIB + 512] {
            pool.volume_grow("v", SIZE_BYTES + more_bytes)
                .await
                .unwrap();
            assert_eq!(volume.capacity_bytes(), SIZE_BYTES + more_bytes);
            let again = pool.volume_grow("v", SIZE_BYTES + more_bytes).await;
            assert!(matches!(again, Err(PoolError::NotLarger { .. })));
        }
        let (read, end) = volume.read(SIZE_BYTES - BLOCK, aligned_buffer(1024)).await;
        read.unwrap();
        assert_eq!((number_of(&end[..512]), number_of(&end[512..])), (7, 0));
        pool.close().await.unwrap();
        let (pool, _) = open(&world, &[0, 1, 2]).await;
        assert_eq!(
            pool.volume("v").unwrap().capacity_bytes(),
            SIZE_BYTES + MIB + 512
        );
    });
}

#[test]
fn an_exact_size_is_refused_while_a_server_could_not_serve_it() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        pool.withhold([Feature::ExactSizes].into());
        pool.volume_create(request("whole", 4, 1, &[]))
            .await
            .unwrap();
        let created = pool.volume_create(exact("v")).await.map(drop);
        for refused in [created, pool.volume_grow("whole", SIZE_BYTES).await] {
            let error = refused.unwrap_err().to_string();
            assert!(error.contains("multiple of 4096"), "{error}");
        }
    });
}
