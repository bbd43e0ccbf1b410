//! Volumes that work but need an operator: literal grants that look like prefixes, and too few copies of keys.

use super::*;
use pool_config::Access;
use volume_manager::pool::Feature;

async fn a_look(world: &SimWorld) {
    world.clock().sleep(Duration::from_secs(1)).await;
}

#[test]
fn a_stored_name_with_a_star_stays_literal_until_it_is_granted_again() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, _) = pool(&world, &[32]).await;
        let old = CreateVolume {
            grants: [("iqn.x:vm*".to_owned(), Access::Rw)].into(),
            ..request("v", 1, 1, &[])
        };
        let volume = pool.volume_create(old).await.unwrap();
        a_look(&world).await;
        assert_eq!(volume.access_of("iqn.x:vm1"), Access::None);
        assert_eq!(pool.literal_grants()[0].initiator, "iqn.x:vm*");

        pool.withhold([Feature::PrefixGrants].into());
        let refused = pool.grant("v", "iqn.x:vm*", Access::Ro).await;
        assert!(matches!(refused, Err(PoolError::ServerTooOld { .. })));
        let new = CreateVolume {
            prefix_grants: [("iqn.x:vm*".to_owned(), Access::Rw)].into(),
            ..request("w", 1, 1, &[])
        };
        let refused = pool.volume_create(new).await;
        assert!(matches!(refused, Err(PoolError::ServerTooOld { .. })));
        pool.withhold(BTreeSet::new());

        pool.grant("v", "IQN.x:VM*", Access::Ro).await.unwrap();
        assert_eq!(volume.access_of("iqn.x:vm1"), Access::Ro);
        assert_eq!(pool.literal_grants(), []);
        for name in ["iqn.*:vm1", "iqn.x:**", "iqn.*:vm*"] {
            let refused = pool.grant("v", name, Access::None).await;
            assert!(
                matches!(refused, Err(PoolError::InvalidPrefix { .. })),
                "{name}"
            );
        }
        pool.forget_grant("v", "iqn.x:vm*").await.unwrap();
        let record = volume.record();
        assert!(record.grants.is_empty() && record.prefix_grants.is_empty());
    });
}

#[test]
fn a_full_third_device_is_named_with_the_size_that_it_needs() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let (pool, _) = pool(&world, &[96, 96, 16]).await;
        for number in 0..12 {
            let name = format!("v{number}");
            let volume = pool
                .volume_create(request(&name, 1, 2, &["d0", "d1"]))
                .await;
            let shortage = pool.keys_shortage_of(&volume.unwrap()).await;
            assert_eq!(shortage.is_some(), number >= 10, "{name}");
        }
        world.clock().sleep(Duration::from_secs(200)).await;
        let shortage = pool.keys_shortage().await.unwrap();
        assert_eq!(shortage.volumes, ["v10", "v11"]);
        let full = shortage.full.unwrap();
        assert_eq!((full.name.as_str(), full.size_bytes), ("d2", 16 * MIB));
        assert_eq!(full.needed_bytes, 19 * MIB);

        pool.volume_delete("v0").await.unwrap();
        pool.volume_delete("v1").await.unwrap();
        world.clock().sleep(Duration::from_secs(10)).await;
        assert_eq!(pool.keys_shortage().await, None);
        assert!(pool.volumes().iter().all(|v| v.record().keys.len() == 3));
    });
}

#[test]
fn one_copy_of_the_keys_is_all_that_a_small_pool_can_have() {
    let world = SimWorld::seeded(3);
    world.run(async {
        let (pool, _) = pool(&world, &[32, 32]).await;
        let volume = pool.volume_create(request("v", 1, 2, &[])).await.unwrap();
        a_look(&world).await;
        assert_eq!(pool.keys_shortage_of(&volume).await, None);
        assert_eq!(pool.keys_shortage().await, None);
    });
}

#[test]
fn a_commit_may_keep_a_withheld_feature_and_may_not_begin_one() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, _) = pool(&world, &[32]).await;
        let v = pool.volume_create(request("v", 1, 1, &[])).await.unwrap();
        let w = pool.volume_create(request("w", 1, 1, &[])).await.unwrap();
        pool.grant("v", "iqn.x:vm*", Access::Ro).await.unwrap();
        pool.withhold(Feature::ALL.into());

        let copy_grants = |record: &mut pool_config::VolumeRecord| {
            record.prefix_grants = v.record().prefix_grants.clone();
            Ok(())
        };
        pool.change_settings(&w, copy_grants).await.unwrap();
        pool.grant("v", "iqn.x:other", Access::Rw).await.unwrap();

        let label = |record: &mut pool_config::VolumeRecord| {
            record.labels.insert("owner".into(), "db".into());
            Ok(())
        };
        let refused = pool.change_settings(&v, label).await;
        assert!(matches!(
            refused,
            Err(PoolError::ServerTooOld { feature: "labels" })
        ));
        assert!(v.record().labels.is_empty());

        let hold = |record: &mut pool_config::VolumeRecord| {
            record.rolled_back = Some(Default::default());
            Ok(())
        };
        pool.change_settings(&v, hold).await.unwrap();
    });
}
