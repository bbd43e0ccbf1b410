//! Region logs in the format of version 0.2.0 record only whole regions. These tests convert them, while guests write, to the
//! format that also lists smaller extents.

use super::*;
use volume_manager::pool::jobs::WhichPlex;
use volume_manager::pool::{devices, jobs, region_logs};

/// A round volume size that is just large enough for the region log to divide each region into several extents.
const LARGE_BYTES: u64 = 64 * GIB;

fn has_lists(volume: &Volume<SimDevice>) -> bool {
    volume.record().needs().contains(&"extent-log")
}

/// Creates a pool that behaves as if a server ran version 0.2.0, and the mirror `v` with a region log in that version's format.
async fn old_pool(world: &SimWorld, checksums: bool) -> (TestPool, Arc<Volume<SimDevice>>) {
    let (pool, _) = pool(world, &[65 << 10, 65 << 10, 256]).await;
    pool.withhold([Feature::ExtentLog].into());
    let request = CreateVolume {
        checksums: Some(checksums),
        ..mirror("v", LARGE_BYTES)
    };
    let volume = pool.volume_create(request).await.unwrap();
    world.clock().sleep(Duration::from_secs(10)).await;
    assert!(!has_lists(&volume));
    (pool, volume)
}

/// Converts a region log during writes, and cuts the power or kills the daemon after each write to a disk. After the restart, the
/// copies must become equal, and have every acknowledged write.
fn crash_at_each_step(checksums: bool, is_detached: bool) {
    const WRITES: u64 = 4;
    let world = SimWorld::seeded(6710);
    let (acknowledged, crashes) = (Cell::new(0), RefCell::new(Vec::new()));
    world.run(async {
        let (pool, volume) = old_pool(&world, checksums).await;
        if is_detached {
            devices::fail(&pool, "d1").await.unwrap();
        }
        let converting = async {
            for number in 0..WRITES {
                match number {
                    1 => pool.withhold(BTreeSet::new()),
                    2 => until(&world, 5, "converted", || has_lists(&volume)).await,
                    3 => until(&world, 9, "idle", || active_bytes(&pool) == 0).await,
                    _ => {}
                }
                write(&volume, number, 1).await;
                acknowledged.set(number + 1);
            }
            assert_eq!(active_bytes(&pool), 4 * MIB);
        };
        let crashing = async {
            for seed in 0..u64::MAX {
                world.landings(1).await;
                let stop = [Stop::PowerCut, Stop::PowerCut, Stop::Kill][seed as usize % 3];
                crashes
                    .borrow_mut()
                    .push((world.after(stop, seed), acknowledged.get()));
            }
        };
        or(converting, crashing).await;
    });
    let crashes = crashes.into_inner();
    assert!(crashes.len() > 15, "{}", crashes.len());
    let stride = if random::is_long() { 1 } else { 7 };
    for (step, (world, acknowledged)) in crashes.into_iter().enumerate().step_by(stride) {
        world.run(async {
            let (pool, _) = open(&world, &DISKS).await;
            keep(&pool);
            if is_detached {
                devices::online(&pool, "d1", source(&world, 1))
                    .await
                    .unwrap();
            }
            resync(&world, &pool, 64 * MIB).await;
            let volume = pool.volume("v").unwrap();
            assert!(has_lists(&volume), "step {step}");
            for number in 0..WRITES {
                let held = [0, 1].map(|plex| {
                    let data = volume.record().plexes[plex].columns[0].extents[0];
                    let mut block = [0; BLOCK as usize];
                    world
                        .image(plex)
                        .read(data.offset_bytes + place(&volume, number), &mut block);
                    number_of(&block)
                });
                assert_eq!(held[0], held[1], "step {step}, write {number}");
                let read = volume.read(place(&volume, number), aligned_buffer(4096));
                read.await.0.unwrap();
            }
            check_scattered(&volume, acknowledged, 1).await;
        });
    }
}

#[test]
fn a_crash_at_each_step_leaves_equal_copies() {
    crash_at_each_step(true, false);
    crash_at_each_step(false, false);
}

#[test]
fn a_crash_at_each_step_loses_nothing_that_a_detached_copy_has_missed() {
    crash_at_each_step(true, true);
    crash_at_each_step(false, true);
}

#[test]
fn a_pool_without_free_space_is_converted() {
    let world = SimWorld::seeded(6711);
    world.run(async {
        let (pool, volume) = old_pool(&world, false).await;
        for (number, mib) in (0..10)
            .rev()
            .map(|bits| 1 << bits)
            .chain([1; 4])
            .enumerate()
        {
            let _ = pool
                .volume_create(mirror(&format!("f{number}"), mib * MIB))
                .await;
        }
        assert!(pool.volume_create(mirror("more", MIB)).await.is_err());
        pool.withhold(BTreeSet::new());
        until(&world, 5, "converted", || has_lists(&volume)).await;
        let volumes = pool.volumes();
        assert_eq!(volumes.iter().filter(|it| has_lists(it)).count(), 1);
    });
}

#[test]
fn a_full_configuration_is_reported_and_the_volume_keeps_working() {
    let world = SimWorld::seeded(6712);
    world.run(async {
        let (pool, volume) = old_pool(&world, false).await;
        config_room::fill_up(&pool).await;
        // This version keeps some space in the configuration in reserve, but version 0.2.0 could fill all of it. Simulate that by
        // making the volume's serial number as long as fits.
        let serial = volume.record().serial.clone();
        for bits in (0..19).rev() {
            let longer = pool.change_settings(&volume, |record| {
                record.serial += &"x".repeat(1 << bits);
                Ok(())
            });
            let _ = longer.await;
        }
        pool.withhold(BTreeSet::new());
        let reported = || region_logs::unconverted(&pool);
        until(&world, 5, "reported", || !reported().is_empty()).await;
        assert!(
            reported()[0].1.contains("configuration"),
            "{:?}",
            reported()
        );
        write_scattered(&volume, 3, 1).await;
        let shorter = pool.change_settings(&volume, |record| {
            record.serial = serial;
            Ok(())
        });
        shorter.await.unwrap();
        until(&world, 10, "converted", || has_lists(&volume)).await;
        assert!(reported().is_empty());
        check_scattered(&volume, 3, 1).await;
    });
}

#[test]
fn only_a_volume_with_a_log_needs_the_feature() {
    let world = SimWorld::seeded(6713);
    world.run(async {
        let pool = large_pool(&world).await;
        let volume = pool.volume_create(mirror("v", LARGE_BYTES)).await.unwrap();
        assert!(has_lists(&volume));
        write_scattered(&volume, 3, 1).await;
        jobs::remove_mirror(&pool, "v", WhichPlex::Position(1))
            .await
            .unwrap();
        until(&world, 10, "no lists", || !has_lists(&volume)).await;
        assert!(!pool.features_in_use().await.contains(&Feature::ExtentLog));
        jobs::add_mirror(&pool, "v", &names(&["d1"]), Some(MIB))
            .await
            .unwrap();
        assert!(has_lists(&volume));
        check_scattered(&volume, 3, 1).await;
    });
}
