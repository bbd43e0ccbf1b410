//! Checksums of a mirror: single cases. [`super::copies`] checks after crashes that none is out of date.

use super::*;
use crate::pool::VolumeSettings;
use crate::pool::jobs::Verified;

pub(super) async fn verify_regularly(pool: &TestPool, name: &str, every_s: Option<u64>) {
    pool.volume_set(
        name,
        VolumeSettings {
            writes: None,
            verify_every_s: Some(every_s),
            bytes_per_second: None,
            iops: None,
        },
    )
    .await
    .unwrap();
}

impl Case {
    async fn repair(&self) -> Verified {
        self.pool
            .volume_verify("v", true, |_, _| true)
            .await
            .unwrap()
    }

    async fn until_clean(&self) {
        until(&self.world, 30, "the volume is clean", || {
            self.v.dirty().is_empty()
        })
        .await;
    }

    async fn sum(&self) {
        verify_regularly(&self.pool, "v", Some(60)).await;
        self.repair().await;
        assert_eq!(self.v.summed_bytes(), self.v.size_bytes());
    }

    fn in_copy(&self, plex: usize, offset_bytes: u64) -> u64 {
        self.v
            .map()
            .translate(Area::Public { plex }, offset_bytes, 1)
            .unwrap()[0]
            .device_offset_bytes
    }
}

#[test]
fn the_rotten_one_of_two_copies_is_repaired_also_after_a_crash() {
    case(&[48, 48], 3, &["d0", "d1"], async |case| {
        case.sum().await;
        case.world.rot(0, case.in_copy(0, 5000), 1);
        case.world.rot(1, case.in_copy(1, 2 * MIB), 1);
        case.after_restart(async |case| {
            let found = case.repair().await;
            assert_eq!(
                Vec::from_iter(found.mismatches.iter().map(|it| (
                    it.offset_bytes,
                    it.plexes[0],
                    it.repaired
                ))),
                [(4096, 0, true), (2 * MIB, 1, true)]
            );
            assert!(
                case.repair().await.mismatches.is_empty()
                    && live(&case.v).await.unwrap().iter().all(|it| *it == 1)
            );
        })
        .await;
    });
}

#[test]
fn a_copy_that_has_lost_a_write_is_never_taken_for_the_right_one() {
    for (is_clean, restarts) in [(false, false), (true, false), (false, true), (true, true)] {
        case(&[48, 48], 3, &["d0", "d1"], async |case| {
            case.sum().await;
            case.v.write(MIB, numbered(2, BLOCK)).await.unwrap();
            case.v.flush().await.unwrap();
            if is_clean {
                case.until_clean().await;
            }
            let check = async |case: Case| {
                // After a crash, the copies of a dirty region are made the same first.
                until(&case.world, 30, "the copies are settled", || {
                    case.v.unsettled_bytes() == 0
                })
                .await;
                case.world
                    .overwrite(0, case.in_copy(0, MIB), &numbered(1, BLOCK));
                let found = case.repair().await;
                assert_eq!(
                    (
                        found.undecided_bytes,
                        found.repaired_bytes,
                        case.v.summed_bytes()
                    ),
                    (4096, 0, 2 * MIB)
                );
            };
            if restarts {
                case.after_restart(check).await
            } else {
                check(case).await
            }
        });
    }
}

#[test]
fn checksums_do_not_outlive_a_time_without_them() {
    for has_one_copy in [false, true] {
        case(&[48, 48], 3, &["d0", "d1"], async |case| {
            case.sum().await;
            match has_one_copy {
                true => case
                    .pool
                    .volume_remove_mirror("v", WhichPlex::Any)
                    .await
                    .unwrap(),
                false => verify_regularly(&case.pool, "v", None).await,
            }
            overwrite(&case.v, 2).await;
            until(&case.world, 30, "the store is gone", || {
                case.pool.volume("v:checksums").is_err()
            })
            .await;
            case.until_clean().await;
            assert_eq!(case.v.summed_bytes(), 0);
        });
    }
}

#[test]
fn a_saved_chunk_is_read_from_the_copy_of_the_store_that_passes() {
    for plex in 0..2 {
        case(&[48, 48], 1, &["d0", "d1"], async |case| {
            case.take("s").await;
            case.v.write(0, numbered(2, BLOCK)).await.unwrap();
            case.world.rot(
                plex,
                case.store()
                    .map()
                    .translate(Area::Public { plex }, CHUNK, 1)
                    .unwrap()[0]
                    .device_offset_bytes,
                1,
            );
            assert_eq!(
                case.pool
                    .volume_verify("v:snapshots", false, |_, _| true)
                    .await
                    .unwrap()
                    .mismatched_bytes,
                4096
            );
            case.assert_holds("s", 1).await;
        });
    }
}

#[test]
fn a_checksum_comes_before_the_operator_and_before_copies_that_agree() {
    case(&[48, 48], 3, &["d0", "d1"], async |case| {
        case.sum().await;
        case.world.rot(0, case.in_copy(0, 100), 1);
        for plex in 0..2 {
            case.world.rot(plex, case.in_copy(plex, MIB + 100), 1);
            case.world
                .rot(plex, case.in_copy(plex, 2 * MIB + 8192 * plex as u64), 1);
        }
        for _ in 0..2 {
            let found = case
                .pool
                .volume_verify("v", false, |_, _| true)
                .await
                .unwrap();
            assert_eq!(
                (found.mismatched_bytes, found.undecided_bytes),
                (2 * MIB + 4096, 2 * MIB)
            );
        }
        let found = case
            .pool
            .volume_repair_believing("v", "d0", |_, _| true)
            .await
            .unwrap();
        assert_eq!(
            (
                found.mismatches[0].offset_bytes,
                &found.mismatches[0].plexes[..]
            ),
            (0, &[0][..])
        );
        assert!(case.repair().await.mismatches.is_empty());
    });
}

#[test]
fn a_written_region_stays_dirty_until_its_checksums_are_void() {
    case(&[48, 48], 3, &["d0", "d1"], async |case| {
        case.sum().await;
        let turn = case.v.checksums().turn.lock().await;
        case.v.write(MIB, numbered(2, BLOCK)).await.unwrap();
        case.world.clock().sleep(Duration::from_secs(30)).await;
        assert_eq!(Vec::from_iter(case.v.dirty().iter()), [1]);
        drop(turn);
        case.until_clean().await;
    });
}
