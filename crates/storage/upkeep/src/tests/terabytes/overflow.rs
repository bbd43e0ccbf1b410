//! A detached copy misses writes to more ranges than the region log can list. The list then needs an overflow area on the disk.

use super::*;
use volume_manager::pool::jobs::WhichPlex;
use volume_manager::pool::region_logs::overflow;

fn areas(volume: &Volume<SimDevice>) -> usize {
    volume
        .record()
        .plexes
        .iter()
        .filter(|it| it.overflow.is_some())
        .count()
}

#[test]
fn a_long_outage_and_two_power_cuts_cost_only_what_was_written() {
    let writes = if random::is_long() { 20_000 } else { 4000 };
    let mut world = SimWorld::seeded(6720);
    world.run(async {
        let pool = pool_with(&world, Kind::WithoutChecksums, SIZE_BYTES).await;
        devices::fail(&pool, "d1").await.unwrap();
        write_scattered(&pool.volume("v").unwrap(), writes, 2).await;
        until(&world, 60, "idle", || active_bytes(&pool) == 0).await;
        world.clock().sleep(Duration::from_secs(3)).await;
    });
    for seed in 0..2 {
        world = world.after(Stop::PowerCut, seed);
        world.run(async {
            let (pool, _) = open(&world, &DISKS).await;
            let volume = pool.volume("v").unwrap();
            let stale = volume
                .mirror()
                .stale_of(volume.record().plexes[1].uuid)
                .unwrap();
            assert_eq!(
                (areas(&volume), volume.mirror().missed_bytes(&stale)),
                (1, writes << 16)
            );
        });
    }
}

#[test]
fn a_full_disk_is_reported_and_the_area_goes_with_the_log() {
    let world = SimWorld::seeded(6721);
    world.run(async {
        let (pool, _) = pool(&world, &[65 << 10, 65 << 10, 256]).await;
        pool.keeper().reports().active_budget.set_listed_runs(2);
        let wanted = CreateVolume {
            checksums: Some(false),
            ..mirror("v", 64 * GIB)
        };
        let volume = pool.volume_create(wanted).await.unwrap();
        devices::fail(&pool, "d1").await.unwrap();
        for mib in (0..10).rev().map(|bits| 1 << bits) {
            let _ = pool
                .volume_create(request(&format!("f{mib}"), mib, 1, &["d0"]))
                .await;
        }
        write_scattered(&volume, 10, 1).await;
        until(&world, 20, "reported", || {
            !overflow::refused(&pool).is_empty()
        })
        .await;
        pool.volume_delete("f512").await.unwrap();
        until(&world, 60, "an area", || areas(&volume) == 1).await;
        assert!(overflow::refused(&pool).is_empty());

        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        resync(&world, &pool, 10 << 16).await;
        jobs::remove_mirror(&pool, "v", WhichPlex::Position(1))
            .await
            .unwrap();
        until(&world, 10, "no area", || areas(&volume) == 0).await;
        assert!(!pool.features_in_use().await.contains(&Feature::ExtentLog));
        check_scattered(&volume, 10, 1).await;
    });
}
