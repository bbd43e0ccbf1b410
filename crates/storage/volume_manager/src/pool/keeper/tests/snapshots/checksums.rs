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
        self.pool.jobs().verify("v", true).await.unwrap()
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
                    .jobs()
                    .remove_mirror("v", WhichPlex::Any)
                    .await
                    .map(drop)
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
                    .jobs()
                    .verify("v:snapshots", false)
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
            let found = case.pool.jobs().verify("v", false).await.unwrap();
            assert_eq!(
                (found.mismatched_bytes, found.undecided_bytes),
                (2 * MIB + 4096, 2 * MIB)
            );
        }
        let found = case.pool.volume_repair_believing("v", "d0").await.unwrap();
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

impl Case {
    async fn until_no_job(&self) {
        until(&self.world, 120, "the jobs have ended", || {
            let volumes = self.pool.volumes_and_stores();
            volumes.iter().all(|volume| {
                let record = volume.record();
                let is_complete =
                    |at: usize| record.plexes[at].is_attached() && volume.stale_bytes(at) == 0;
                record.job.is_none()
                    && record.origin.is_none()
                    && (0..record.plexes.len()).all(is_complete)
            })
        })
        .await;
    }

    /// Each copy is damaged in another MiB, so no copy can be taken as it is.
    async fn sum_and_rot_both(&self) {
        self.sum().await;
        self.world.rot(0, self.in_copy(0, 5000), 1);
        self.world.rot(1, self.in_copy(1, 2 * MIB), 1);
    }

    /// The copy on this device has the right data, and the volume has all its checksums.
    async fn assert_good_copy_on(&self, disk: usize) {
        let device = self
            .pool
            .devices()
            .record(&format!("d{disk}"))
            .await
            .unwrap();
        let plexes = &self.v.record().plexes;
        let plex = plexes.iter().position(|it| it.is_on(device.uuid)).unwrap();
        let (start, right) = (self.in_copy(plex, 0), numbered(1, 3 * MIB));
        let mut found = vec![0; right.len()];
        self.world
            .each_written(disk, start..start + 3 * MIB, |at, data| {
                found[(at - start) as usize..][..data.len()].copy_from_slice(data);
            });
        assert!(found == right, "the copy on d{disk} is damaged");
        assert_eq!(self.v.summed_bytes(), 3 * MIB);
    }
}

fn to_d2_and_d3(rate: Option<u64>) -> Migrate {
    Migrate {
        to: names(&["d2", "d3"]),
        rate,
        ..Migrate::default()
    }
}

#[test]
fn every_job_copies_what_passes_its_checksum_and_keeps_the_checksums() {
    for job in ["migrate", "add-mirror", "replace", "evacuate"] {
        let disks = if job == "migrate" { 4 } else { 3 };
        case(&[48; 4][..disks], 3, &["d0", "d1"], async |case| {
            case.sum_and_rot_both().await;
            let pool = &case.pool;
            match job {
                "migrate" => drop(pool.jobs().migrate("v", to_d2_and_d3(None)).await.unwrap()),
                "add-mirror" => drop(
                    pool.jobs()
                        .add_mirror("v", &names(&["d2"]), None)
                        .await
                        .unwrap(),
                ),
                "replace" => drop(pool.devices().replace("d0", "d2", None).await.unwrap()),
                _ => drop(pool.devices().evacuate("d0", None).await.unwrap()),
            }
            case.until_no_job().await;
            case.assert_good_copy_on(2).await;
            assert!(case.v.wants_verification(), "{job}");
            assert_eq!(case.repair().await.undecided_bytes, 0, "{job}");
            assert!(
                live(&case.v).await.unwrap().iter().all(|it| *it == 1),
                "{job}"
            );
        });
    }
}

#[test]
fn a_job_that_goes_on_after_a_crash_still_checks_and_the_store_follows() {
    case(&[48; 4], 3, &["d0", "d1"], async |case| {
        case.sum().await;
        case.world.rot(0, case.in_copy(0, 2 * MIB), 1);
        let slowly = to_d2_and_d3(Some(256 << 10));
        case.pool.jobs().migrate("v", slowly).await.unwrap();
        case.after_restart(async |case| {
            case.until_no_job().await;
            case.assert_good_copy_on(2).await;
            until(&case.world, 120, "the store has followed", || {
                let store = case.pool.volume("v:checksums").unwrap().record();
                store.job.is_none() && store.placement == case.v.record().placement
            })
            .await;
            case.world.rot(3, case.in_copy(0, 100), 1);
            let found = case.repair().await;
            assert_eq!((found.undecided_bytes, case.v.summed_bytes()), (0, 3 * MIB));
        })
        .await;
    });
}

#[test]
fn a_write_during_a_job_is_copied_and_voids_its_checksum() {
    case(&[48; 4], 3, &["d0", "d1"], async |case| {
        case.sum().await;
        let slowly = to_d2_and_d3(Some(256 << 10));
        case.pool.jobs().migrate("v", slowly).await.unwrap();
        case.v.write(2 * MIB, numbered(2, BLOCK)).await.unwrap();
        case.until_no_job().await;
        case.until_clean().await;
        assert_eq!(case.v.summed_bytes(), 2 * MIB);
        assert!(!case.v.wants_verification() && case.repair().await.mismatches.is_empty());
        assert_eq!(live(&case.v).await.unwrap()[(2 * MIB / BLOCK) as usize], 2);
    });
}

#[test]
fn a_resync_does_not_overwrite_the_only_copy_that_passes() {
    case(&[48; 3], 3, &["d0", "d1"], async |case| {
        case.sum().await;
        case.world.rot(0, case.in_copy(0, 5000), 1);
        let everything = volume::regions::Regions::new(case.v.regions(), true);
        let plex = case.v.record().plexes[1].uuid;
        case.v.mark_stale(plex, &everything).await.unwrap();
        case.v.mark_changed();
        case.until_no_job().await;
        case.assert_good_copy_on(1).await;
    });
}

#[test]
fn damage_of_the_last_copy_is_still_reported_after_its_dead_mirror_is_replaced() {
    case(&[48; 3], 3, &["d0", "d1"], async |case| {
        case.sum().await;
        case.world.rot(0, case.in_copy(0, 5000), 1);
        case.world.die(1);
        until(&case.world, 120, "the copy is detached", || {
            !case.v.record().plexes[1].is_attached()
        })
        .await;
        case.pool.devices().replace("d1", "d2", None).await.unwrap();
        case.until_no_job().await;
        assert!(case.v.wants_verification());
        assert_eq!(case.repair().await.undecided_bytes, MIB);
    });
}

#[test]
fn a_snapshot_and_its_clone_are_read_from_the_copy_that_passes() {
    case(&[48, 48], 3, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.sum().await;
        // Whichever copy a read prefers, it meets damage.
        for (mib, plex) in [(0, 0), (1, 1), (2, 0)] {
            case.world
                .rot(plex, case.in_copy(plex, mib * MIB + 5000), 1);
        }
        let right = numbered(1, 3 * MIB);
        let uuid = case.v.record().snapshots[0].uuid;
        let read = async |at: u64, length| case.v.read_snapshot(uuid, at, length).await;
        assert!(read(0, right.len()).await.unwrap() == right);
        assert!(read(MIB + 4999, 3).await.unwrap() == right[MIB as usize + 4999..][..3]);
        let new = crate::pool::NewClone {
            volume: "v".into(),
            snapshot: "s".into(),
            reader: pool_config::Reader::Clone,
        };
        let creating = case
            .pool
            .snapshots()
            .create_clone(request("c", 0, 1, &["d0"]), &new);
        let clone = creating.await.unwrap();
        case.until_no_job().await;
        let (done, data) = clone.read(0, aligned_buffer(right.len())).await;
        assert!(done.is_ok() && data == right);

        case.world.rot(1, case.in_copy(1, 9000), 1);
        let refusal = read(0, 512).await.unwrap_err();
        assert!(
            matches!(refusal, SnapshotReadError::FailsChecksum { .. }),
            "{refusal}"
        );
        assert!(read(MIB, 512).await.is_ok());
        let believing = case.pool.volume_repair_believing("v", "d0");
        believing.await.unwrap();
        assert!(read(0, 512).await.is_ok());
    });
}
