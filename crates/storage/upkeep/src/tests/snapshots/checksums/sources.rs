//! Jobs that copy the data of a thick volume, when blocks of that data are damaged.

use super::*;
use volume_manager::pool::NewClone;
use volume_manager::pool::{block_checksums, jobs, snapshots};

impl Case {
    /// Damages the first copy at `first`, the second copy at `second`, and all copies at `both`.
    pub(super) fn damage_three(&self, volume: &TestVolume, [first, second, both]: [u64; 3]) {
        self.damage(volume, 0, first);
        self.damage(volume, 1, second);
        self.damage_all(volume, both);
    }

    pub(super) async fn clone_of_s(&self, request: CreateVolume) -> TestVolume {
        let new = NewClone {
            volume: "v".into(),
            snapshot: "s".into(),
            reader: pool_config::Reader::Clone,
        };
        snapshots::create_clone(&self.pool, request, &new)
            .await
            .unwrap()
    }
}

/// The offsets for `damage_three`. They are all in one chunk.
pub(super) const PLACES: [u64; 3] = [CHUNK + PAGE, CHUNK + 3 * PAGE, LOST];
pub(super) const LOST: u64 = CHUNK + 5 * PAGE;

#[test]
fn a_new_copy_gets_each_block_from_a_good_copy_and_a_lost_block_stalls_nothing() {
    for job in ["migrate", "add-copy", "replace", "evacuate", "resync"] {
        summed(
            if job == "migrate" { 4 } else { 3 },
            2,
            &["d0", "d1"],
            async |case| {
                case.damage_three(&case.v, PLACES);
                let pool = &case.pool;
                match job {
                    "migrate" => {
                        let request = Migrate {
                            to: names(&["d2", "d3"]),
                            ..Migrate::default()
                        };
                        drop(jobs::migrate(pool, "v", request).await.unwrap());
                    }
                    "add-copy" => drop(
                        jobs::add_mirror(pool, "v", &names(&["d2"]), None)
                            .await
                            .unwrap(),
                    ),
                    "replace" => drop(jobs::replace(pool, "d0", "d2", None).await.unwrap()),
                    "evacuate" => drop(jobs::evacuate(pool, "d0", None).await.unwrap()),
                    _ => {
                        let everything =
                            volume::regions::Regions::new(case.v.mirror().regions(), true);
                        case.v
                            .mirror()
                            .mark_stale(case.v.record().plexes[1].uuid, &everything)
                            .await
                            .unwrap();
                        case.v.mark_changed();
                    }
                }
                case.until_idle().await;
                case.pass(10).await;
                assert_eq!(case.state("v").damaged, [page_of("v", None, LOST)], "{job}");
                // The keeper has repaired the damage that the job found in the copy that it read. The other old copy may still
                // have its damaged block, if nothing has read that block.
                let found = case.verify("v").await;
                let most_bytes = if job == "add-copy" || job == "replace" || job == "evacuate" {
                    PAGE
                } else {
                    0
                };
                assert!(found.repaired_bytes <= most_bytes, "{job}: {found:?}");
                assert_eq!(others(&case.v, 2).await, [(LOST, None)], "{job}");
            },
        );
    }
}

#[test]
fn damage_of_the_last_copy_stays_after_its_dead_mirror_is_rebuilt() {
    summed(3, 2, &["d0", "d1"], async |case| {
        case.damage(&case.v, 0, LOST);
        case.lose_second_copy().await;
        jobs::replace(&case.pool, "d1", "d2", None).await.unwrap();
        case.until_idle().await;
        assert_eq!(others(&case.v, 2).await, [(LOST, None)]);
    });
}

#[test]
fn a_guest_heals_a_block_under_a_snapshot_and_a_rollback_brings_the_damage_back() {
    summed(2, 1, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.until_idle().await;
        case.damage_three(&case.v, PLACES);
        assert_eq!(damaged_in(&case.v, "s").await, [LOST]);
        assert_eq!(
            case.state("v").damaged,
            [page_of("v", None, LOST), page_of("v", Some("s"), LOST)]
        );
        let part = case.v.write(LOST, numbered(2, BLOCK)).await;
        assert!(matches!(part, Err(VolumeError::Damaged { .. })), "{part:?}");
        case.v.write(LOST, numbered(2, PAGE)).await.unwrap();
        // Restart while the snapshot store's region with the saved block is still dirty. The block must stay damaged in the
        // snapshot.
        case.after_restart(async |case| {
            assert_eq!(others(&case.v, 1).await, [(LOST, Some(2))]);
            assert_eq!(damaged_in(&case.v, "s").await, [LOST]);
            assert_eq!(
                case.verify("v").await.damaged,
                [page_of("v", Some("s"), LOST)]
            );
            snapshots::roll_back(&case.pool, &names(&["v"]), "s", None)
                .await
                .unwrap();
            case.until_idle().await;
            assert_eq!(others(&case.v, 1).await, [(LOST, None)]);
            assert_eq!(
                (case.states()[0], case.checksum_errors()),
                (SnapshotState::Good, 0)
            );
        })
        .await;
    });
}

#[test]
fn a_power_cut_at_any_write_of_a_save_leaves_the_block_damaged_in_the_snapshot() {
    summed(1, 1, &["d0"], async |case| {
        case.take("s").await;
        case.until_idle().await;
        case.damage(&case.v, 0, LOST);
        let (v, is_saved) = (case.v.clone(), Rc::new(Cell::new(false)));
        let (world, saved, points) = (case.world.clone(), is_saved.clone(), Rc::new(Cell::new(0)));
        let counted = points.clone();
        spawn(async move {
            loop {
                world.landings(1).await;
                // Stop crashing once a region of the volume itself is dirty. The old data is saved by then, and the guest's write
                // is about to replace the damaged block.
                if saved.get() || !v.mirror().dirty().is_empty() {
                    return;
                }
                counted.set(counted.get() + 1);
                let after = world.after(Stop::PowerCut, counted.get());
                after.run(async {
                    let (pool, _) = open(&after, &[0]).await;
                    keep(&pool);
                    let v = pool.volume("v").unwrap();
                    let read = v
                        .read_snapshot(v.record().snapshots[0].uuid, LOST, PAGE as usize)
                        .await;
                    assert!(
                        matches!(read, Err(SnapshotReadError::FailsChecksum { .. })),
                        "{read:?}"
                    );
                });
            }
        });
        case.v.write(LOST, numbered(2, PAGE)).await.unwrap();
        is_saved.set(true);
        assert!(points.get() >= 4, "{}", points.get());
    });
}

#[test]
fn a_clone_takes_the_good_blocks_and_marks_the_lost_one() {
    summed(2, 1, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.until_idle().await;
        case.damage_three(&case.v, PLACES);
        let clone = case
            .clone_of_s(CreateVolume {
                checksums: Some(true),
                ..request("c", 0, 1, &["d0"])
            })
            .await;
        case.until_idle().await;
        assert_eq!(others(&clone, 1).await, [(LOST, None)]);
        clone.write(LOST, numbered(2, PAGE)).await.unwrap();
        assert_eq!(others(&clone, 1).await, [(LOST, Some(2))]);
    });
}

#[test]
fn a_clone_gets_checksums_from_its_source_or_from_the_setting_of_the_pool() {
    use pool_config::ChecksumsDefault::{Mirrored, Off, On};
    // The columns: the pool's setting, whether the source has checksums, the clone's copies, whether the request asks for
    // checksums, and whether the clone gets them.
    let rows = [
        (Mirrored, false, 2, None, true),
        (Mirrored, false, 1, None, false),
        (Mirrored, false, 2, Some(false), false),
        (On, false, 1, None, true),
        (Off, false, 2, None, false),
        (Off, true, 1, None, true),
    ];
    for (default, has_source_any, copies, checksums, expected) in rows {
        super::absent_copies::thick_and_thin(&["d0"], async |case| {
            let pool = &case.pool;
            block_checksums::set(pool, "v", has_source_any)
                .await
                .unwrap();
            block_checksums::configure(pool, |it| it.default = default)
                .await
                .unwrap();
            case.take("s").await;
            let request = CreateVolume {
                checksums,
                thin: case.v.record().thin.is_some(),
                ..request("c", 0, copies, &["d0", "d1"][..copies])
            };
            let clone = case.clone_of_s(request).await;
            let has_any = clone.record().checksums.is_some();
            assert_eq!(has_any, expected, "{default:?} {copies} {checksums:?}");
            if expected {
                case.until_idle().await;
                assert_eq!(case.state("c").unprotected_bytes, 0);
            }
        });
    }
}

#[test]
fn a_clone_without_checksums_stalls_at_a_lost_block_until_it_gets_them() {
    summed(1, 1, &["d0"], async |case| {
        case.take("s").await;
        case.until_idle().await;
        case.damage(&case.v, 0, LOST);
        let clone = case
            .clone_of_s(CreateVolume {
                checksums: Some(false),
                ..request("c", 0, 1, &["d0"])
            })
            .await;
        let is_advice = |event: &PoolEvent| matches!(event, PoolEvent::JobStalled { reason, .. } if reason.contains("c --checksums on"));
        event(&case.world, &case.events, "the stall", is_advice).await;
        assert_eq!(others(&clone, 1).await, [(LOST, None)]);
        block_checksums::set(&case.pool, "c", true).await.unwrap();
        case.until_idle().await;
        assert_eq!(others(&clone, 1).await, [(LOST, None)]);
        assert_eq!(case.state("c").unprotected_bytes, 0);
    });
}

#[test]
fn a_store_that_shrinks_leaves_a_damaged_chunk_damaged() {
    summed(1, 4, &["d0"], async |case| {
        case.take("old").await;
        case.v.write(MIB, numbered(1, 3 * MIB)).await.unwrap();
        case.take("s").await;
        case.until_idle().await;
        case.damage(&case.v, 0, LOST);
        case.v.write(0, numbered(2, 4 * CHUNK)).await.unwrap();
        case.delete("old").await.unwrap();
        case.pass(300).await;
        assert_eq!(damaged_in(&case.v, "s").await, [LOST]);
    });
}

::damage::also_unreadable! {
    a_new_copy_gets_each_block_from_a_good_copy_and_a_lost_block_stalls_nothing,
    damage_of_the_last_copy_stays_after_its_dead_mirror_is_rebuilt,
    a_guest_heals_a_block_under_a_snapshot_and_a_rollback_brings_the_damage_back,
    a_power_cut_at_any_write_of_a_save_leaves_the_block_damaged_in_the_snapshot,
    a_clone_takes_the_good_blocks_and_marks_the_lost_one,
    a_clone_without_checksums_stalls_at_a_lost_block_until_it_gets_them,
    a_store_that_shrinks_leaves_a_damaged_chunk_damaged,
}

::damage::also_unreadable! {
    very_late:
    a_guest_heals_a_block_under_a_snapshot_and_a_rollback_brings_the_damage_back,
}
