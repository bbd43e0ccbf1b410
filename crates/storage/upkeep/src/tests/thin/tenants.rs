//! A tenant's snapshots take no more of the pool than its quota allows.

use pool_config::{Reader, TenantRecord};

use super::*;
use volume_manager::pool::{KeepSnapshot, NewClone};
use volume_manager::pool::{snapshots, tenants, thin};

/// The chunks of the tenant's volume.
const CHUNKS: u64 = 16;

/// A pool with the tenant `acme`, and its volume `acme/v` of 1 MiB.
async fn with_tenant(world: &SimWorld, quota_mib: u64) -> (TestPool, Arc<Volume<SimDevice>>) {
    let (pool, _) = thin_pool(world, &[80]).await;
    let tenant = TenantRecord {
        quota_bytes: quota_mib * MIB,
        volumes_max: 10,
        ..TenantRecord::default()
    };
    tenants::create(&pool, "acme", &tenant).await.unwrap();
    let v = pool.volume_create(thin("acme/v", 1, 1, &[])).await.unwrap();
    (pool, v)
}

async fn settle(world: &SimWorld) {
    world.clock().sleep(Duration::from_secs(4)).await;
}

/// Overwrites the whole volume, and takes the snapshot `s{number}`.
async fn rewrite(world: &SimWorld, pool: &TestPool, number: u64) {
    put(&pool.volume("acme/v").unwrap(), 0..CHUNKS, number).await;
    take_snapshot(pool, "acme/v", &format!("s{number}"), number as i64).await;
    settle(world).await;
}

async fn mark(pool: &TestPool, name: &str, keep: KeepSnapshot) -> Result<(), PoolError> {
    snapshots::keep(pool, &names(&["acme/v"]), name, &keep).await
}

fn held() -> KeepSnapshot {
    KeepSnapshot {
        held: Some(true),
        ..KeepSnapshot::default()
    }
}

fn sent(base: u64) -> KeepSnapshot {
    KeepSnapshot {
        last_sent: Some(true),
        base: Some(format!("s{base}")),
        ..KeepSnapshot::default()
    }
}

fn good(volume: &Volume<SimDevice>) -> Vec<String> {
    let record = volume.record();
    record.good_snapshots().map(|it| it.name.clone()).collect()
}

#[test]
fn a_tenant_loses_its_own_snapshots_before_it_can_fill_the_pool() {
    let world = SimWorld::seeded(5600);
    world.run(async {
        let (pool, v) = with_tenant(&world, 4).await;
        for number in 1..=50 {
            rewrite(&world, &pool, number).await;
            match number {
                2 => mark(&pool, "s2", held()).await.unwrap(),
                3 => mark(&pool, "s3", sent(0)).await.unwrap(),
                _ => {}
            }
            assert!(u64::from(used_slots(&pool)) <= 4 * CHUNKS, "{number}");
        }
        assert_eq!(good(&v), ["s2", "s3", "s49", "s50"]);
        let other = pool.volume_create(thin("other", 64, 1, &[])).await.unwrap();
        put(&other, 0..10 * CHUNKS, 1).await;

        // Each new volume uses 1 MiB of the tenant's quota, so the tenant loses one more snapshot. `s49` is given up before the
        // older `s3`, because the next incremental backup builds on `s3`.
        for (name, left) in [
            ("acme/a", &["s2", "s3", "s50"][..]),
            ("acme/b", &["s2", "s50"]),
        ] {
            pool.volume_create(request(name, 1, 1, &[])).await.unwrap();
            settle(&world).await;
            assert_eq!(good(&v), left);
        }
        let refusal = mark(&pool, "s50", held()).await;
        assert!(matches!(refusal, Err(PoolError::OverQuota { .. })));
        assert_holds(&v, 0..CHUNKS, 50).await;
    });
}

#[test]
fn pairs_of_snapshots_beside_clones_do_not_evade_the_quota() {
    let world = SimWorld::seeded(5601);
    world.run(async {
        let (pool, _) = with_tenant(&world, 4).await;
        rewrite(&world, &pool, 1).await;
        for name in ["acme/a", "acme/b"] {
            clone_of(&pool, "acme/v", "s1", name).await;
        }
        for number in 2..10 {
            take_snapshot(&pool, "acme/v", &format!("twin{number}"), number as i64).await;
            rewrite(&world, &pool, number).await;
            assert!(u64::from(used_slots(&pool)) <= 4 * CHUNKS, "{number}");
        }
    });
}

#[test]
fn a_lowered_quota_costs_snapshots_only_as_the_tenant_writes() {
    let world = SimWorld::seeded(5602);
    world.run(async {
        let (pool, v) = with_tenant(&world, 20).await;
        for number in 1..=4 {
            rewrite(&world, &pool, number).await;
        }
        let lower = tenants::change(&pool, "acme", |it| it.quota_bytes = 0);
        lower.await.unwrap();
        settle(&world).await;
        assert_eq!(good(&v), ["s1", "s2", "s3", "s4"]);
        for chunks in [0..1, 1..CHUNKS] {
            put(&v, chunks, 5).await;
            settle(&world).await;
            assert_eq!(good(&v), ["s2", "s3", "s4"]);
        }
    });
}

#[test]
fn the_snapshot_that_a_clone_is_filled_from_counts_unless_it_may_be_lost() {
    let world = SimWorld::seeded(5603);
    world.run(async {
        let (pool, _) = with_tenant(&world, 2).await;
        rewrite(&world, &pool, 1).await;
        let create = async |reader| {
            let source = NewClone {
                volume: "acme/v".into(),
                snapshot: "s1".into(),
                reader,
            };
            let clone = snapshots::create_clone(&pool, request("acme/c", 0, 1, &[]), &source);
            clone.await.map(drop)
        };
        let refusal = create(Reader::Clone).await;
        assert!(matches!(refusal, Err(PoolError::OverQuota { .. })));
        assert_eq!(tenants::usage_of(&pool, "acme").bytes, MIB);
        create(Reader::UnreservedClone).await.unwrap();
    });
}

#[test]
fn the_slabs_of_a_tenant_are_small_beside_its_quota() {
    let world = SimWorld::seeded(5604);
    world.run(async {
        let (pool, v) = with_tenant(&world, 160).await;
        world.add(8192 * MIB, 512);
        add(&pool, &world, 1).await;
        thin::set_sizes(&pool, ThinSizes::default());
        pool.volume_grow("acme/v", 100 * MIB).await.unwrap();
        put(&v, 0..1, 1).await;
        settle(&world).await;
        assert_eq!(thin::slabs(&pool).len(), 1);
        assert_eq!(thin::slab(&pool, 0).unwrap().size_bytes(), 10 * MIB);
    });
}
