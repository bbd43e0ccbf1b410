//! Slabs are resynchronized, repaired, evacuated and verified as ordinary volumes are. The status of a thin volume includes that
//! of its slabs.

use pool_config::{PlexState, RepairAfter};

use super::*;
use volume_manager::pool::{devices, jobs, repair, snapshots};

async fn mirrored(world: &SimWorld, on: &[&str]) -> (TestPool, Arc<Volume<SimDevice>>) {
    let (pool, _) = thin_pool(world, &[64, 64]).await;
    for disk in 0..2 {
        poison(world, &pool, disk, 666 + disk as u64).await;
        // A disk that cannot deallocate keeps the old data from `poison` in its free slots.
        world.hard_disk(disk, 400 * MIB);
    }
    let v = pool.volume_create(thin("v", 8, 2, on)).await.unwrap();
    put(&v, 0..40, 1).await;
    (pool, v)
}

async fn add_third(world: &SimWorld, pool: &TestPool) {
    world.add(64 * MIB, 512);
    add(pool, world, 2).await;
    // Give the keeper time to add copies of the volumes' keys on the new disk.
    world.clock().sleep(ms(20_000)).await;
}

#[test]
fn a_volume_shows_what_its_slabs_have_missed() {
    let world = SimWorld::seeded(5800);
    world.run(async {
        let (pool, v) = mirrored(&world, &["d0", "d1"]).await;
        add_third(&world, &pool).await;
        devices::fail(&pool, "d1").await.unwrap();
        put(&v, 0..40, 2).await;
        for slab in volume_manager::pool::thin::slabs_read_by(&pool, &v.record()) {
            pool.control_resync(slab.uuid(), JobControl::Pause);
        }
        let changed = pool.watch_volumes();
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        world.clock().sleep(ms(10_000)).await;
        assert!(is_whole(&v), "the volume's own copies are complete");
        let copies = jobs::plexes(&pool, "v").await.unwrap();
        let on_d1 = copies.iter().find(|it| it.devices == ["d1"]).unwrap();
        assert!(
            on_d1.state == PlexState::Attached && on_d1.stale_bytes >= 40 * CHUNK,
            "{copies:?}"
        );
        let verified = jobs::verify(&pool, "v", false).await.unwrap();
        assert!(verified.skipped_bytes >= 40 * CHUNK, "{verified:?}");
        let refusal = devices::fail(&pool, "d0").await.unwrap_err().to_string();
        assert!(refusal.contains("volume v loses"), "{refusal}");

        world.clock().sleep(ms(10_000)).await;
        changed.take();
        for job in jobs::list(&pool).await {
            jobs::control(&pool, &job.volume, JobControl::Resume)
                .await
                .unwrap();
        }
        jobs_end(&world, &pool).await;
        world.clock().sleep(ms(1000)).await;
        assert!(changed.take().contains(&v.lun()));
        assert!(
            jobs::plexes(&pool, "v")
                .await
                .unwrap()
                .iter()
                .all(|it| it.stale_bytes == 0)
        );
        devices::fail_forced(&pool, "d0").await.unwrap();
        assert_holds(&v, 0..40, 2).await;
    });
}

#[test]
fn slabs_leave_a_device_that_is_evacuated_replaced_or_lost() {
    for way in ["evacuate", "replace", "repair"] {
        let world = SimWorld::seeded(5810);
        world.run(async {
            let (pool, v) =
                mirrored(&world, if way == "repair" { &[] } else { &["d0", "d1"] }).await;
            add_third(&world, &pool).await;
            assert!(
                devices::get(&pool, "d0")
                    .await
                    .unwrap()
                    .volumes
                    .contains(&"v".to_owned())
            );
            match way {
                "evacuate" => drop(jobs::evacuate(&pool, "d0", Some(MIB)).await.unwrap()),
                "replace" => drop(jobs::replace(&pool, "d0", "d2", Some(MIB)).await.unwrap()),
                _ => {
                    repair::set_after(&pool, RepairAfter::Seconds(1))
                        .await
                        .unwrap();
                    devices::fail(&pool, "d0").await.unwrap();
                }
            }
            // These writes need new slabs, which are created while the old slabs leave d0.
            put(&v, 40..100, 2).await;
            world.clock().sleep(ms(60_000)).await;
            jobs_end(&world, &pool).await;
            assert_eq!(copies_of(&pool, "v").await, ["d1", "d2"], "{way}");
            assert!(
                jobs::plexes(&pool, "v")
                    .await
                    .unwrap()
                    .iter()
                    .all(|it| it.state == PlexState::Attached),
                "{way}"
            );
            if way == "repair" {
                // A repair leaves the keys on d0, because no other device can take them.
                jobs::evacuate(&pool, "d0", None).await.unwrap();
                jobs_end(&world, &pool).await;
            }
            if way != "replace" {
                devices::remove(&pool, "d0").await.unwrap();
            }
            world.die(1);
            assert_holds(&v, 0..40, 1).await;
            assert_holds(&v, 40..100, 2).await;
        });
    }
}

#[test]
fn a_verification_compares_tables_and_used_slots_and_skips_free_ones() {
    let world = SimWorld::seeded(5820);
    world.run(async {
        let (pool, v) = mirrored(&world, &[]).await;
        let clean = jobs::verify(&pool, "v", false).await.unwrap();
        assert!(
            (40 * CHUNK..42 * CHUNK).contains(&clean.checked_bytes),
            "{clean:?}"
        );
        assert_eq!((clean.mismatched_bytes, clean.skipped_bytes), (0, 0));
        assert_eq!(
            jobs::verify(&pool, "slab:1", false)
                .await
                .unwrap()
                .mismatched_bytes,
            0
        );

        let (slab, d1) = (
            volume_manager::pool::thin::slab(&pool, 0).unwrap(),
            devices::get(&pool, "d1").await.unwrap().uuid,
        );
        let record = slab.record();
        let start = record
            .plexes
            .iter()
            .find(|it| it.is_on(d1))
            .unwrap()
            .columns[0]
            .extents[0]
            .offset_bytes;
        let geometry = volume::thin::Geometry::new(record.size_bytes, CHUNK as u32, true).unwrap();
        for offset_bytes in [
            geometry.table_offsets().next().unwrap(),
            geometry.slot_offset(3),
        ] {
            world.damage(1, start + offset_bytes + 100, damage::kind());
        }
        let found = jobs::verify(&pool, "v", false).await.unwrap();
        assert_eq!(found.mismatches.len(), 2, "{found:?}");
        assert!(
            found
                .mismatches
                .iter()
                .all(|it| it.problem.starts_with("in slab:0: ") && it.repaired != damage::is_rot())
        );
        let options = pool_config::VerifyOptions {
            repair: true,
            believe: Some(jobs::device_to_believe(&pool, "v", "d0").await.unwrap()),
            ..Default::default()
        };
        let repaired = volume_manager::pool::jobs::Verification::begin(&pool, v.clone(), options)
            .run(&pool)
            .await
            .unwrap();
        assert_eq!(
            found.repaired_bytes + repaired.repaired_bytes,
            found.mismatched_bytes
        );
        assert_eq!(
            jobs::verify(&pool, "v", false)
                .await
                .unwrap()
                .mismatched_bytes,
            0
        );
        world.die(0);
        assert_holds(&v, 0..40, 1).await;
    });
}

/// The job that fills the clone writes several chunks at once. After its first write, the slab has too few free slots for the
/// next write. But it has so many that the keeper does not add a slab in advance. The job must still get a new slab.
#[test]
fn a_clone_that_is_filled_gets_a_slab_while_its_own_has_a_few_slots_left() {
    let world = SimWorld::seeded(5830);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        let source = pool
            .volume_create(request("source", 4, 1, &[]))
            .await
            .unwrap();
        put(&source, 0..64, 1).await;
        take_snapshot(&pool, "source", "s", 0).await;
        let new = volume_manager::pool::NewClone {
            volume: "source".into(),
            snapshot: "s".into(),
            reader: pool_config::Reader::Clone,
        };
        let clone = snapshots::create_clone(&pool, thin("clone", 4, 1, &[]), &new)
            .await
            .unwrap();
        until(&world, 60, "the clone is filled", || {
            clone.record().origin.is_none()
        })
        .await;
        assert_holds(&clone, 0..64, 1).await;
    });
}

::damage::also_unreadable! {
    a_verification_compares_tables_and_used_slots_and_skips_free_ones,
}
