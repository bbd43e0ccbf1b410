//! What the keeper and a verification do with damaged blocks and lost checksums.

mod absent_copies;
mod at_rest;
mod known_damage;
mod maps;
mod sources;
mod thin_volumes;
mod unreadable;

use pool_model::{ChecksumState, DamagedRange};

use super::*;
use volume_manager::pool::jobs::{JobControl, JobName, Verified};
use volume_manager::pool::{block_checksums, devices, integrity, jobs};

const PAGE: u64 = 4096;

/// Runs `test` after checksums were turned on for the volume `v`, and all of them were computed.
fn summed(disks: usize, mib: u64, on: &[&str], test: impl AsyncFnOnce(Case)) {
    case(&[48; 4][..disks], mib, on, async |case| {
        case.turn_on("v").await;
        test(case).await;
    });
}

fn page_of(volume: &str, snapshot: Option<&str>, offset_bytes: u64) -> DamagedRange {
    DamagedRange {
        volume: volume.into(),
        snapshot: snapshot.map(Into::into),
        offset_bytes,
        length_bytes: PAGE,
    }
}

/// Reads the 4 KiB at offset `at`, and returns the number that fills them. Returns `None` if they are damaged.
async fn page(volume: &TestVolume, at: u64) -> Option<u64> {
    match volume.read(at, aligned_buffer(PAGE as usize)).await {
        (Ok(()), data) => Some(number_of(&data)),
        (Err(VolumeError::Damaged { offset_bytes, .. }), _) if offset_bytes == at => None,
        (Err(error), _) => panic!("{error}"),
    }
}

/// Reads the first `mib` MiB of a volume. Returns the offset and the result of [`page`] for each page that does not hold the
/// number 1.
async fn others(volume: &TestVolume, mib: u64) -> Vec<(u64, Option<u64>)> {
    let mut found = Vec::new();
    for at in (0..mib * MIB).step_by(PAGE as usize) {
        found.extend(Some((at, page(volume, at).await)).filter(|(_, number)| *number != Some(1)));
    }
    found
}

/// Returns the offsets of the damaged pages in the first MiB of a snapshot. Asserts that all other pages there hold the number 1.
async fn damaged_in(volume: &TestVolume, snapshot: &str) -> Vec<u64> {
    let (uuid, mut found) = (volume.record().snapshot(snapshot).unwrap().uuid, Vec::new());
    for at in (0..MIB).step_by(PAGE as usize) {
        match volume.read_snapshot(uuid, at, PAGE as usize).await {
            Ok(data) => assert_eq!(number_of(&data), 1, "at {at}"),
            Err(SnapshotReadError::FailsChecksum { offset_bytes, .. }) => found.push(offset_bytes),
            Err(error) => panic!("{error}"),
        }
    }
    found
}

impl Case {
    fn state(&self, name: &str) -> ChecksumState {
        integrity::of(&self.pool, &self.pool.volume(name).unwrap()).unwrap()
    }

    async fn turn_on(&self, name: &str) {
        block_checksums::set(&self.pool, name, true).await.unwrap();
        self.until_idle().await;
        assert_eq!(self.state(name), ChecksumState::default());
    }

    /// Waits until no job runs, and all copies are complete and clean.
    pub(super) async fn until_idle(&self) {
        let is_idle = |volume: &TestVolume| {
            let record = volume.record();
            is_whole(volume)
                && record.origin.is_none()
                && record.restoring.is_none()
                && record.thin_job().is_none()
                && volume.mirror().dirty().is_empty()
                && integrity::of(&self.pool, volume).is_none_or(|it| !it.is_computing)
        };
        until(&self.world, 300, "all is idle", || {
            self.pool.volumes_and_stores().iter().all(is_idle)
        })
        .await;
    }

    /// Translates the offset `at` in an area of `volume` to the number of a disk and an offset on that disk.
    pub(super) fn place(&self, volume: &TestVolume, area: Area, at: u64) -> (usize, u64) {
        let place = &volume.map().translate(area, at, 1).unwrap()[0];
        let name = self.pool.published().records[&place.device].name.clone();
        (name[1..].parse().unwrap(), place.device_offset_bytes)
    }

    /// Damages a sector of one copy, with the kind of damage that this test run uses.
    fn damage(&self, volume: &TestVolume, plex: usize, at: u64) {
        let (disk, at) = self.place(volume, Area::Public { plex }, at + 100);
        self.world.damage(disk, at, damage::kind());
    }

    fn damage_all(&self, volume: &TestVolume, at: u64) {
        (0..volume.record().plexes.len()).for_each(|plex| self.damage(volume, plex, at));
    }

    async fn verify(&self, name: &str) -> Verified {
        jobs::verify(&self.pool, name, false).await.unwrap()
    }

    fn count(&self, is: impl Fn(&PoolEvent) -> bool) -> usize {
        self.events.all().iter().filter(|event| is(event)).count()
    }

    fn checksum_errors(&self) -> u64 {
        self.pool
            .published()
            .devices
            .values()
            .map(|device| device.checksum_errors())
            .sum()
    }

    /// Lets the disk d1 die, and writes to the volume so that the copy on d1 is detached.
    async fn lose_second_copy(&self) {
        self.world.die(1);
        self.v.write(0, numbered(1, PAGE)).await.unwrap();
        assert!(!self.v.record().plexes[1].is_attached());
    }

    async fn pass(&self, seconds: u64) {
        self.world.clock().sleep(Duration::from_secs(seconds)).await;
    }
}

#[test]
fn a_verification_repairs_either_of_two_copies_and_lists_what_both_have_lost() {
    summed(2, 3, &["d0", "d1"], async |case| {
        case.damage(&case.v, 0, PAGE);
        case.damage(&case.v, 1, 2 * MIB);
        case.damage_all(&case.v, MIB);
        let found = case.verify("v").await;
        assert_eq!(
            (found.repaired_bytes, found.undecided_bytes),
            (2 * PAGE, PAGE)
        );
        assert_eq!(found.damaged, [page_of("v", None, MIB)]);
        assert_eq!(case.verify("v").await.mismatched_bytes, PAGE);
        assert_eq!(others(&case.v, 3).await, [(MIB, None)]);
        case.pass(40).await;
        let repaired = PoolEvent::BlocksRepaired {
            volume: "v".into(),
            device: "d1".into(),
            size_bytes: PAGE,
            ranges: vec![page_of("v", None, 2 * MIB)],
        };
        assert_eq!(
            case.count(|event| *event == repaired),
            1,
            "{:?}",
            case.events.all()
        );
        assert_eq!(
            case.count(|event| matches!(event, PoolEvent::BlocksDamaged { .. })),
            1
        );

        assert!(
            volume_repair_believing(&case.pool, "v", "d0")
                .await
                .unwrap()
                .damaged
                .is_empty()
        );
        assert!(
            case.v
                .read(MIB, aligned_buffer(PAGE as usize))
                .await
                .0
                .is_ok()
        );
        assert!(case.verify("v").await.mismatches.is_empty());
    });
}

#[test]
fn one_copy_and_one_attached_copy_are_verified() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        summed(3, 2, on, async |case| {
            if on.len() == 2 {
                case.lose_second_copy().await;
            }
            case.damage(&case.v, 0, MIB);
            let found = case.verify("v").await;
            assert_eq!((found.checked_bytes, found.gap()), (2 * MIB, None));
            assert_eq!(found.damaged, [page_of("v", None, MIB)]);
        });
    }
}

#[test]
fn a_verification_is_incomplete_if_it_loses_a_copy() {
    summed(3, 4, &["d0", "d1"], async |case| {
        case.damage(&case.v, 0, 3 * MIB);
        let verification = volume_manager::pool::jobs::Verification::begin(
            &case.pool,
            case.v.clone(),
            Default::default(),
        );
        let job = verification.job.clone();
        job.set_paused(true);
        let losing = async {
            case.pass(1).await;
            case.lose_second_copy().await;
            job.set_paused(false);
        };
        let found = futures_lite::future::zip(verification.run(&case.pool), losing)
            .await
            .0
            .unwrap();
        assert_eq!((found.skipped_bytes, found.has_lost_copy), (4 * MIB, true));
        assert_eq!(found.damaged, [page_of("v", None, 3 * MIB)]);
    });
}

#[test]
fn damage_is_not_accepted_while_a_copy_is_detached_and_its_return_repairs_it() {
    summed(3, 2, &["d0", "d1"], async |case| {
        case.damage(&case.v, 0, MIB);
        devices::fail(&case.pool, "d1").await.unwrap();
        let found = volume_repair_believing(&case.pool, "v", "d0")
            .await
            .unwrap();
        assert_eq!(found.damaged, [page_of("v", None, MIB)]);
        assert!(
            found.mismatches[0].problem.contains("bring it back"),
            "{found:?}"
        );
        devices::online(&case.pool, "d1", source(&case.world, 1))
            .await
            .unwrap();
        case.until_idle().await;
        case.pass(5).await;
        assert_eq!(case.state("v"), ChecksumState::default());
        assert_eq!(others(&case.v, 2).await, []);
    });
}

#[test]
fn a_snapshot_is_named_although_the_keeper_looks_while_its_chunk_is_saved() {
    summed(2, 3, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.until_idle().await;
        case.damage_all(&case.v, 2 * MIB);
        // The write first saves the damaged block in the snapshot store. Slow the disks down, so that the keeper scans the volume
        // in the middle of that: the store has marked the block as damaged, but its table has no entry for the chunk yet.
        (0..2).for_each(|disk| case.world.hard_disk(disk, 100_000));
        case.v.write(2 * MIB, numbered(2, PAGE)).await.unwrap();
        case.pass(30).await;
        assert_eq!(case.state("v").damaged, [page_of("v", Some("s"), 2 * MIB)]);
    });
}

#[test]
fn damage_outlasts_a_restart_until_it_is_overwritten() {
    summed(1, 2, &["d0"], async |case| {
        case.damage(&case.v, 0, PAGE);
        assert_eq!(page(&case.v, PAGE).await, None);
        event(&case.world, &case.events, "damage", |event| {
            matches!(event, PoolEvent::BlocksDamaged { .. })
        })
        .await;
        case.pass(2).await;
        case.after_restart(async |case| {
            for _ in 0..2 {
                assert_eq!(case.state("v").damaged, [page_of("v", None, PAGE)]);
                case.pass(10).await;
            }
            assert_eq!(
                case.count(|event| matches!(event, PoolEvent::BlocksDamaged { .. })),
                0
            );
            case.v.write(PAGE, numbered(2, PAGE)).await.unwrap();
            case.pass(10).await;
            assert_eq!(case.state("v"), ChecksumState::default());
            assert!(
                case.v
                    .record()
                    .checksums
                    .as_ref()
                    .unwrap()
                    .damaged
                    .is_empty()
            );
        })
        .await;
    });
}

#[test]
fn many_findings_make_few_events() {
    summed(1, 2, &["d0"], async |case| {
        let began = case.world.time();
        for at in (0..100).map(|number| 2 * number * PAGE) {
            case.damage(&case.v, 0, at);
            assert_eq!(page(&case.v, at).await, None);
            case.world.clock().sleep(Duration::from_millis(200)).await;
        }
        case.pass(40).await;
        let sizes = Vec::from_iter(
            case.events
                .all()
                .into_iter()
                .filter_map(|event| match event {
                    PoolEvent::BlocksDamaged { size_bytes, .. } => Some(size_bytes),
                    _ => None,
                }),
        );
        // The pool reports damage in at most one event every 30 s. The bound depends on the elapsed time, because the reads above
        // take many minutes if each read error is slow.
        let most = (case.world.time() - began).as_secs() as usize / 30;
        assert!((2..=most).contains(&sizes.len()), "{sizes:?}");
        assert_eq!(sizes.iter().sum::<u64>(), 100 * PAGE);
        assert_eq!(integrity::counters(&case.pool).damaged_bytes, 100 * PAGE);
    });
}

#[test]
fn lost_checksums_are_computed_again_and_count_until_a_verification() {
    summed(1, 2, &["d0"], async |case| {
        let area_bytes = volume::checksums::area_bytes(2 * MIB);
        let (disk, at) = case.place(&case.v, Area::Checksums { plex: 0 }, 0);
        damage::destroy(&case.world, disk, at, &numbered(9, area_bytes));
        case.after_restart(async |case| {
            assert_eq!(others(&case.v, 2).await, []);
            event(&case.world, &case.events, "the job", |event| {
                matches!(
                    event,
                    PoolEvent::JobDone {
                        job: JobName::Checksums,
                        ..
                    }
                )
            })
            .await;
            case.pass(5).await;
            assert_eq!(
                case.count(|event| matches!(event, PoolEvent::ChecksumsLost { .. })),
                1
            );
            case.after_restart(async |case| {
                assert_eq!(
                    case.state("v"),
                    ChecksumState {
                        lost_bytes: 2 * MIB,
                        ..ChecksumState::default()
                    }
                );
                case.damage(&case.v, 0, MIB);
                assert_eq!(case.verify("v").await.damaged, [page_of("v", None, MIB)]);
                assert_eq!(case.state("v").lost_bytes, 0);
            })
            .await;
        })
        .await;
    });
}

#[test]
fn the_job_keeps_its_pause_over_a_restart_and_leaves_copies_that_differ() {
    case(&[48, 48], 9, &["d0", "d1"], async |case| {
        case.until_idle().await;
        case.damage(&case.v, 1, 8 * MIB);
        block_checksums::set(&case.pool, "v", true).await.unwrap();
        jobs::control(&case.pool, "v", JobControl::Pause)
            .await
            .unwrap();
        case.after_restart(async |case| {
            case.pass(20).await;
            let jobs = jobs::list(&case.pool).await;
            assert_eq!(
                Vec::from_iter(jobs.iter().map(|job| (job.kind, &job.state))),
                [(JobName::Checksums, &job_engine::JobState::Paused)]
            );
            assert!(case.state("v").is_computing);
            jobs::control(&case.pool, "v", JobControl::Resume)
                .await
                .unwrap();
            case.until_idle().await;
            case.pass(60).await;
            assert_eq!(
                case.count(|event| matches!(
                    event,
                    PoolEvent::JobDone {
                        job: JobName::Checksums,
                        ..
                    }
                )),
                1
            );
            // If one copy of the block is unreadable, the job that computes the checksums rewrites it from the other copy. If the
            // copy is silently corrupted, the job cannot tell which copy is right, and leaves that range without checksums.
            let expected = if damage::is_rot() { 1..2 * MIB } else { 0..1 };
            assert!(expected.contains(&case.state("v").unprotected_bytes));
            volume_repair_believing(&case.pool, "v", "d0")
                .await
                .unwrap();
            assert_eq!(case.state("v"), ChecksumState::default());
        })
        .await;
    });
}

#[test]
fn a_paused_job_ends_when_checksums_are_turned_off() {
    case(&[48], 2, &["d0"], async |case| {
        block_checksums::set(&case.pool, "v", true).await.unwrap();
        jobs::control(&case.pool, "v", JobControl::Pause)
            .await
            .unwrap();
        case.pass(5).await;
        block_checksums::set(&case.pool, "v", false).await.unwrap();
        case.pass(5).await;
        assert_eq!(jobs::list(&case.pool).await, []);
    });
}

#[test]
fn a_snapshot_store_follows_its_volume_and_its_free_space_needs_no_checksums() {
    case(&[48, 48], 1, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.v.write(3 * CHUNK, numbered(2, BLOCK)).await.unwrap();
        case.damage(&case.store(), 0, case.store().size_bytes() - PAGE);
        case.turn_on("v").await;
        case.damage_all(&case.store(), 2 * CHUNK + PAGE);
        assert_eq!(
            case.verify("v").await.damaged,
            [page_of("v", Some("s"), 3 * CHUNK + PAGE)]
        );
        assert_eq!(damaged_in(&case.v, "s").await, [3 * CHUNK + PAGE]);
        case.after_restart(async |case| {
            assert_eq!(damaged_in(&case.v, "s").await, [3 * CHUNK + PAGE]);
            assert_eq!(case.states(), [SnapshotState::Good]);
            block_checksums::set(&case.pool, "v", false).await.unwrap();
            until(&case.world, 30, "the store has followed", || {
                case.store().record().checksums.is_none()
            })
            .await;
        })
        .await;
    });
}

#[test]
fn a_saved_chunk_is_read_from_the_copy_of_the_store_that_passes() {
    for plex in 0..2 {
        case(&[48, 48], 1, &["d0", "d1"], async |case| {
            case.take("s").await;
            case.v.write(0, numbered(2, BLOCK)).await.unwrap();
            case.damage(&case.store(), plex, 2 * CHUNK);
            assert_eq!(case.verify("v:snapshots").await.mismatched_bytes, PAGE);
            case.assert_holds("s", 1).await;
        });
    }
}

#[test]
fn a_damaged_table_of_a_store_costs_the_snapshots_only_without_a_good_copy() {
    let lost = match damage::is_rot() {
        true => SnapshotState::Damaged,
        false => SnapshotState::Failed,
    };
    for (copies, state) in [(1, SnapshotState::Good), (2, lost)] {
        summed(2, 1, &["d0", "d1"], async |case| {
            case.take("s").await;
            case.v.write(0, numbered(2, BLOCK)).await.unwrap();
            case.until_idle().await;
            for at in [0, CHUNK] {
                (0..copies).for_each(|plex| case.damage(&case.store(), plex, at));
            }
            case.after_restart(async |case| {
                overwrite(&case.v, 3).await;
                assert_eq!(case.states(), [state]);
            })
            .await;
        });
    }
}

::damage::also_unreadable! {
    a_verification_repairs_either_of_two_copies_and_lists_what_both_have_lost,
    one_copy_and_one_attached_copy_are_verified,
    a_verification_is_incomplete_if_it_loses_a_copy,
    damage_is_not_accepted_while_a_copy_is_detached_and_its_return_repairs_it,
    a_snapshot_is_named_although_the_keeper_looks_while_its_chunk_is_saved,
    damage_outlasts_a_restart_until_it_is_overwritten,
    many_findings_make_few_events,
    lost_checksums_are_computed_again_and_count_until_a_verification,
    the_job_keeps_its_pause_over_a_restart_and_leaves_copies_that_differ,
    a_snapshot_store_follows_its_volume_and_its_free_space_needs_no_checksums,
    a_saved_chunk_is_read_from_the_copy_of_the_store_that_passes,
    a_damaged_table_of_a_store_costs_the_snapshots_only_without_a_good_copy,
}

::damage::also_unreadable! {
    very_late:
    a_verification_repairs_either_of_two_copies_and_lists_what_both_have_lost,
}
