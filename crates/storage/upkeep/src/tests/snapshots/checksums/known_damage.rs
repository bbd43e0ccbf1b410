//! Damage stays known until it is overwritten, repaired or accepted.

use super::absent_copies::thick_and_thin;
use super::sources::LOST;
use super::thin_volumes::thin_case;
use super::*;
use crate::tests::thin::thin;
use volume_manager::pool::transfers;

impl Case {
    /// Damages the page at offset [`LOST`] in all copies, and waits until the pool's configuration lists that damage.
    async fn record_damage(&self) {
        let (part, at) = self.home_of_page();
        self.damage_all(&part, at);
        assert_eq!(page(&self.v, LOST).await, None);
        until(&self.world, 30, "the damage is recorded", || {
            part.record()
                .checksums
                .iter()
                .any(|it| !it.damaged.is_empty())
        })
        .await;
    }
}

#[test]
fn damage_outlasts_crashes_while_its_region_is_written() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        thick_and_thin(on, async |case| {
            case.record_damage().await;
            let check_and_write = async |case: &Case| {
                for _ in 0..2 {
                    assert_eq!(others(&case.v, 1).await, [(LOST, None)]);
                    assert_eq!(case.state("v").damaged, [page_of("v", None, LOST)]);
                    case.pass(20).await;
                }
                case.v.write(CHUNK, numbered(1, PAGE)).await.unwrap();
            };
            check_and_write(&case).await;
            case.after_restart(async |case| {
                check_and_write(&case).await;
                case.after_restart(async |case| check_and_write(&case).await)
                    .await;
            })
            .await;
        });
    }
}

#[test]
fn a_block_that_was_overwritten_just_before_a_crash_is_good() {
    thick_and_thin(&["d0"], async |case| {
        case.record_damage().await;
        // Hold the pool's lock, so that the keeper cannot commit. The configuration then still lists the block as damaged after
        // it is overwritten.
        let _held = case.pool.lock().await;
        for number in [2, 3] {
            case.v.write(LOST, numbered(number, PAGE)).await.unwrap();
            case.after_restart(async |case| assert_eq!(page(&case.v, LOST).await, Some(number)))
                .await;
            case.home_of_page()
                .0
                .mirror()
                .store_checksums()
                .await
                .unwrap();
        }
    });
}

#[test]
fn accepting_a_mark_says_what_guests_read() {
    thin_case(1, &["d0"], async |case| {
        case.take("s").await;
        case.record_damage().await;
        case.v.write(CHUNK, numbered(2, PAGE)).await.unwrap();
        let found = volume_repair_believing(&case.pool, "v", "d0")
            .await
            .unwrap();
        let text = format!("this block was lost.\" in {}", page_of("v", None, LOST));
        assert!(
            found
                .mismatches
                .iter()
                .any(|it| it.problem.ends_with(&text)),
            "{found:?}"
        );
    });
}

#[test]
fn a_thin_volume_accepts_its_own_damage_and_does_not_count_that_of_its_neighbour() {
    thin_case(1, &["d0"], async |case| {
        let (mut volumes, mut regions) = (Vec::new(), Vec::new());
        for name in ["a", "b"] {
            let volume = case
                .pool
                .volume_create(thin(name, 1, 1, &["d0"]))
                .await
                .unwrap();
            volume.write(0, numbered(1, CHUNK)).await.unwrap();
            case.until_idle().await;
            let (slab, at) = case.in_slab(&volume, PAGE);
            case.damage(&slab, 0, at);
            volumes.push(volume);
            regions.push((slab.uuid(), at / MIB));
        }
        assert_eq!(regions[0], regions[1]);
        let found = volume_repair_believing(&case.pool, "a", "d0")
            .await
            .unwrap();
        assert_eq!(
            (found.mismatched_bytes, found.repaired_bytes, found.damaged),
            (PAGE, PAGE, vec![])
        );
        assert_eq!(page(&volumes[1], PAGE).await, None);
    });
}

#[test]
fn a_block_that_no_copy_can_read_after_a_crash_stays_unsettled() {
    use block::simulation::{Effect, Fault, Operations};
    case(&[48, 48], 1, &["d0", "d1"], async |case| {
        case.v.write(0, numbered(1, PAGE)).await.unwrap();
        let places = [0, 1].map(|plex| case.place(&case.v, Area::Public { plex }, LOST));
        case.after_restart(async |case| {
            // Simulate a write that reached only one copy before the crash.
            case.world
                .overwrite(places[1].0, places[1].1, &numbered(2, PAGE));
            for (disk, at) in places {
                case.world.inject(
                    disk,
                    Fault::new(Effect::Error)
                        .on(Operations::READS)
                        .range(at..at + PAGE),
                );
            }
            case.pass(10).await;
            assert_eq!(case.v.mirror().unsettled().to_vec(), [0]);
            assert_eq!(page(&case.v, LOST + PAGE).await, Some(1));
            assert!(
                case.v
                    .read(LOST, aligned_buffer(PAGE as usize))
                    .await
                    .0
                    .is_err()
            );
            (0..2).for_each(|disk| case.world.clear_faults(disk));
            case.until_idle().await;
            plexes_are_the_same(&case.world, &case.pool, &case.v).await;
        })
        .await;
    });
}

#[test]
fn seventy_damaged_ranges_outlast_a_crash() {
    summed(1, 1, &["d0"], async |case| {
        let damaged = Vec::from_iter((1..=70).map(|number| (3 * number * PAGE, None::<u64>)));
        for (at, _) in &damaged {
            case.damage(&case.v, 0, *at);
        }
        case.verify("v").await;
        case.pass(5).await;
        case.v.write(0, numbered(1, PAGE)).await.unwrap();
        case.after_restart(async |case| assert_eq!(others(&case.v, 1).await, damaged))
            .await;
    });
}

#[test]
fn the_lost_block_of_an_image_fails_in_the_restored_volume() {
    thin_case(1, &["d0"], async |case| {
        let mut image = numbered(1, MIB).to_vec();
        let text = b"ringfence: this block was lost.\n".repeat(128);
        image[LOST as usize..][..text.len()].copy_from_slice(&text);
        for name in ["thick", "thin"] {
            let request = CreateVolume {
                thin: name == "thin",
                checksums: Some(true),
                ..thin(name, 1, 1, &["d0"])
            };
            let (volume, id) = transfers::create(&case.pool, request).await.unwrap();
            let data = volume_manager::pool::TransferData::Data(image.clone().into());
            transfer_part(&case.pool, name, id, 0, data).await.unwrap();
            transfers::finish(&case.pool, name, id, None).await.unwrap();
            assert_eq!(others(&volume, 1).await, [(LOST, None)], "{name}");
        }
    });
}

#[test]
fn a_recovery_names_the_damage_that_it_makes_final() {
    use volume_manager::pool::testing::damage_warning;
    summed(2, 1, &["d0", "d1"], async |case| {
        case.record_damage().await;
        let before = case.v.record();
        let mut after = (*before).clone();
        assert_eq!(damage_warning(&before, &after), None);
        after.plexes.truncate(1);
        let range = pool_model::ByteRange::list(&[pool_model::ByteRange::from(LOST..LOST + PAGE)]);
        let said = damage_warning(&before, &after).unwrap();
        assert!(
            said.contains("cannot repair") && said.ends_with(&range),
            "{said}"
        );
        after.forget_checksums();
        let said = damage_warning(&before, &after).unwrap();
        assert!(said.contains("stay unreadable"), "{said}");
    });
}

impl Case {
    /// Commits the changes that `pool recover` makes to the volumes when the configuration has lost its majority, but leaves
    /// their keys valid. Then it restarts the pool and runs `test`.
    async fn after_recovery(&self, test: impl AsyncFnOnce(Case)) {
        let (mut inner, mut changes) = (self.pool.lock().await, Vec::new());
        let config = inner.config().unwrap();
        testing::recovered_volumes(config, inner.devices(), false, false, &mut changes)
            .await
            .unwrap();
        for change in &mut changes {
            if let pool_config::Change::Volume(record) = change {
                record.keys_doubtful = false;
            }
        }
        inner.commit_records(changes).await.unwrap();
        self.after_restart(test).await;
    }
}

#[test]
fn damage_outlasts_a_recovery_until_it_is_overwritten() {
    thick_and_thin(&["d0"], async |case| {
        case.record_damage().await;
        let check = async |case: &Case| {
            for _ in 0..2 {
                assert_eq!(others(&case.v, 1).await, [(LOST, None)]);
                assert_eq!(case.state("v").damaged, [page_of("v", None, LOST)]);
                case.pass(20).await;
            }
        };
        case.after_recovery(async |case| {
            check(&case).await;
            // This write makes the region of the damaged block dirty. So the region's checksums are in doubt after the restart.
            case.v.write(CHUNK, numbered(1, PAGE)).await.unwrap();
            case.after_restart(async |case| {
                check(&case).await;
                case.v.write(LOST, numbered(2, PAGE)).await.unwrap();
                case.after_restart(async |case| assert_eq!(page(&case.v, LOST).await, Some(2)))
                    .await;
            })
            .await;
        })
        .await;
    });
}

#[test]
fn a_block_that_a_resync_has_skipped_reads_as_the_text_once_checksums_are_off() {
    use block::simulation::Damage;
    use volume_manager::pool::devices;
    thick_and_thin(&["d0", "d1"], async |case| {
        case.until_idle().await;
        let (part, at) = case.home_of_page();
        let places = [0, 1].map(|plex| case.place(&part, Area::Public { plex }, at));
        let (disk, on_disk) = places.into_iter().find(|(disk, _)| *disk == 0).unwrap();
        devices::fail(&case.pool, "d1").await.unwrap();
        case.v.write(LOST, numbered(2, PAGE)).await.unwrap();
        case.v.flush().await.unwrap();
        case.world.damage(disk, on_disk, Damage::PROMPT);
        devices::online(&case.pool, "d1", source(&case.world, 1))
            .await
            .unwrap();
        case.until_idle().await;
        let marks = integrity::marks_of(&case.pool, &case.v).await.unwrap();
        block_checksums::set(&case.pool, "v", false).await.unwrap();
        until(&case.world, 30, "the checksums are off", || {
            part.record().checksums.is_none()
        })
        .await;
        let text = b"ringfence: this block was lost.\n".repeat(128);
        for (disk, at) in places {
            let mut found = [0; PAGE as usize];
            case.world.peek(disk, at, &mut found);
            assert!(found[..] == text, "disk {disk}");
        }
        assert_eq!(marks, [page_of("v", None, LOST)]);
        assert_eq!(page(&case.v, LOST + PAGE).await, Some(1));
    });
}

#[test]
fn damage_from_before_a_recovery_keeps_its_data_when_checksums_are_turned_off() {
    summed(2, 1, &["d0"], async |case| {
        case.record_damage().await;
        // Damaging the block a second time flips the same bit back. The data is then right, but is still listed as damaged.
        case.damage_all(&case.v, LOST);
        case.after_recovery(async |case| {
            case.pass(20).await;
            assert_eq!(page(&case.v, LOST).await, None);
            assert_eq!(integrity::marks_of(&case.pool, &case.v).await.unwrap(), []);
            block_checksums::set(&case.pool, "v", false).await.unwrap();
            assert_eq!(page(&case.v, LOST).await, Some(1));
        })
        .await;
    });
}

#[test]
fn an_operator_accepts_the_data_of_a_block_that_was_damaged_before_a_recovery() {
    summed(2, 1, &["d0"], async |case| {
        case.record_damage().await;
        case.after_recovery(async |case| {
            case.pass(20).await;
            assert_eq!(page(&case.v, LOST).await, None);
            let found = volume_repair_believing(&case.pool, "v", "d0")
                .await
                .unwrap();
            let problems = Vec::from_iter(found.mismatches.iter().map(|it| &it.problem));
            assert!(
                problems.len() == 1 && problems[0].contains("was lost") != damage::is_rot(),
                "{found:?}"
            );
            assert_eq!(case.state("v").damaged, []);
        })
        .await;
    });
}

::damage::also_unreadable! {
    damage_outlasts_crashes_while_its_region_is_written,
    a_block_that_was_overwritten_just_before_a_crash_is_good,
    accepting_a_mark_says_what_guests_read,
    a_thin_volume_accepts_its_own_damage_and_does_not_count_that_of_its_neighbour,
    seventy_damaged_ranges_outlast_a_crash,
    a_recovery_names_the_damage_that_it_makes_final,
    damage_outlasts_a_recovery_until_it_is_overwritten,
    an_operator_accepts_the_data_of_a_block_that_was_damaged_before_a_recovery,
}
