//! Rollbacks, verifications and transfers as jobs: they are paused, and continue after a power cut.

use std::cell::Cell;

use futures_lite::future::{or, zip};
use job_engine::JobState;

use super::*;
use volume_manager::pool::jobs::{JobControl, JobName, Verification};
use volume_manager::pool::{Feature, TRANSFER_PATIENCE, TransferData};
use volume_manager::pool::{devices, jobs, snapshots, transfers};

impl Case {
    fn job(&self, kind: JobName) -> Option<job_engine::Job> {
        let jobs = self.pool.engine().jobs_of(self.v.uuid());
        jobs.into_iter().find(|job| job.kind() == kind)
    }

    async fn control(&self, control: JobControl) {
        jobs::control(&self.pool, "v", control).await.unwrap();
    }

    async fn sleep_s(&self, seconds: u64) {
        self.world.clock().sleep(Duration::from_secs(seconds)).await;
    }

    /// Runs `test` on a copy of the disks that has lost what was not flushed.
    fn after_power_cut<T>(&self, seed: u64, test: impl AsyncFnOnce(Case) -> T) -> T {
        let world = self.world.after(Stop::PowerCut, seed);
        world.run(async {
            let (pool, events) = open(&world, &Vec::from_iter(0..world.disks())).await;
            *pool.store_sizes() = *self.pool.store_sizes();
            keep(&pool);
            let (world, v) = (world.clone(), pool.volume("v").unwrap());
            test(Case {
                world,
                pool,
                events,
                v,
            })
            .await
        })
    }

    async fn until_served_with(&self, number: u64) {
        until(&self.world, 120, "the data is served", || {
            !self.v.is_restoring()
        })
        .await;
        assert!(live(&self.v).await.unwrap().iter().all(|it| *it == number));
        until(&self.world, 5, "no job is listed", || {
            self.job(JobName::Rollback)
                .or(self.job(JobName::Receive))
                .is_none()
        })
        .await;
    }

    async fn roll_back_slowly(&self, name: &str) {
        let volumes = names(&["v"]);
        snapshots::roll_back(&self.pool, &volumes, name, None)
            .await
            .unwrap();
        self.control(JobControl::Rate(Some(CHUNK * 4))).await;
    }

    fn restored_bytes(&self) -> u64 {
        self.v.record().rollback().map_or(0, |it| it.done_bytes)
    }

    /// Begins to transfer an incremental image to `v`, based on its first snapshot. Then it resumes the transfer once, which
    /// makes it resumable after a crash and gives it a new ID. Returns the first ID and the new one.
    async fn resumable(&self) -> (Uuid, Uuid) {
        let base = self.v.record().snapshots[0].uuid;
        let first = transfers::increment(&self.pool, "v", base, "next", 0)
            .await
            .unwrap();
        (
            first,
            transfers::transfer_resume(&self.pool, "v", first)
                .await
                .unwrap(),
        )
    }

    async fn send(&self, id: Uuid, chunks: std::ops::Range<u64>) -> Result<(), PoolError> {
        for chunk in chunks {
            let data = TransferData::Data(numbered(2, CHUNK));
            transfer_part(&self.pool, "v", id, chunk * CHUNK, data).await?;
        }
        Ok(())
    }
}

fn is_no_transfer<T>(result: Result<T, PoolError>) -> bool {
    matches!(
        result,
        Err(PoolError::Snapshot(SnapshotError::NoTransfer { .. }))
    )
}

#[test]
fn a_rollback_does_not_yield_to_the_saving_for_its_undo() {
    both(&[64], 8, &["d0"], async |case| {
        case.take("s").await;
        overwrite(&case.v, 2).await;
        let volumes = names(&["v"]);
        snapshots::roll_back(&case.pool, &volumes, "s", Some(&new("undo")))
            .await
            .unwrap();
        case.control(JobControl::Rate(Some(CHUNK * 4))).await;
        case.sleep_s(2).await;
        let devices = case.pool.device_view().await.devices.clone();
        let uses = || Vec::from_iter(devices.values().map(|it| it.client_uses()));
        let done_bytes = || {
            case.job(JobName::Rollback)
                .unwrap()
                .status()
                .unwrap()
                .done_bytes
        };
        let (uses_before, done_before) = (uses(), done_bytes());
        case.sleep_s(5).await;
        assert!(done_bytes() > done_before);
        assert_eq!(uses(), uses_before);
    });
}

#[test]
fn a_rollback_continues_at_its_checkpoint_with_its_settings() {
    both(&[64], 8, &["d0"], async |case| {
        case.take("s").await;
        overwrite(&case.v, 2).await;
        case.roll_back_slowly("s").await;
        let id = case.job(JobName::Rollback).unwrap().id();
        until(&case.world, 30, "a checkpoint", || {
            case.restored_bytes() > 0
        })
        .await;
        // Cut the power at three moments. The rollback continues at its recorded checkpoint, so the data that it has restored
        // before the checkpoint must be durable.
        for seed in 0..3 {
            case.after_power_cut(seed, async |case| {
                until(&case.world, 5, "the job", || {
                    case.job(JobName::Rollback).is_some()
                })
                .await;
                case.control(JobControl::Rate(None)).await;
                case.until_served_with(1).await;
            });
            case.sleep_s(1).await;
        }
        case.control(JobControl::Pause).await;
        case.sleep_s(15).await;
        let stored_bytes = case.restored_bytes();
        assert!((2 * MIB..8 * MIB).contains(&stored_bytes), "{stored_bytes}");
        case.after_power_cut(9, async |case| {
            case.sleep_s(60).await;
            let job = case.job(JobName::Rollback).unwrap();
            let status = job.status().unwrap();
            assert_eq!(
                (job.id(), status.state, status.done_bytes),
                (id, JobState::Paused, stored_bytes)
            );
            // Write the number 7 directly to the disk, in the volume's first sector. The resumed rollback would overwrite it if
            // it began at the start of the volume, and not at its checkpoint.
            let at = case
                .v
                .map()
                .translate(Area::Public { plex: 0 }, 0, BLOCK)
                .unwrap()[0];
            case.world
                .overwrite(0, at.device_offset_bytes, &numbered(7, BLOCK));
            case.control(JobControl::Resume).await;
            until(&case.world, 120, "the end", || !case.v.is_restoring()).await;
            let found = live(&case.v).await.unwrap();
            assert!(found[0] == 7 && found[1..].iter().all(|it| *it == 1));
        });
    });
}

#[test]
fn a_rollback_that_replaces_a_paused_one_starts_at_the_first_byte() {
    case(&[96], 8, &["d0"], async |case| {
        case.take("one").await;
        overwrite(&case.v, 2).await;
        case.take("two").await;
        overwrite(&case.v, 3).await;
        case.roll_back_slowly("two").await;
        until(&case.world, 30, "a checkpoint", || {
            case.restored_bytes() > 0
        })
        .await;
        case.control(JobControl::Pause).await;
        snapshots::roll_back(&case.pool, &names(&["v"]), "one", None)
            .await
            .unwrap();
        case.until_served_with(1).await;
    });
}

#[test]
fn a_verification_keeps_its_position_and_findings() {
    case(&[64, 64], 24, &["d0", "d1"], async |case| {
        case.v.flush().await.unwrap();
        case.v.mirror().close_clean().await.unwrap();
        let damage = |case: &Case, offset_bytes| {
            let at = case
                .v
                .map()
                .translate(Area::Public { plex: 1 }, offset_bytes, 1)
                .unwrap()[0];
            case.world.damage(1, at.device_offset_bytes, damage::kind());
        };
        damage(&case, 0);
        damage(&case, 23 * MIB);
        let verification = Verification::begin(&case.pool, case.v.clone(), Default::default());
        let job = verification.job.clone();
        job.configure(|settings| settings.rate = Some(MIB / 2));
        let stored = || case.v.record().resume.verifications.clone();
        let interrupt = async {
            case.sleep_s(10).await;
            let first = stored();
            case.sleep_s(20).await;
            assert!(first.len() == 1 && stored() == first, "one commit in 30 s");
            case.sleep_s(10).await;
            let done_bytes = stored()[0].done_bytes;
            assert!(
                (first[0].done_bytes + 1..23 * MIB).contains(&done_bytes),
                "{done_bytes}"
            );
            case.after_power_cut(1, async |case| {
                // Damage a block that was verified before the power cut. A verification that continues at its stored position
                // does not find this damage.
                damage(&case, MIB);
                let [stored] = &Verification::interrupted(&case.pool, &case.v)[..] else {
                    panic!("no stored verification")
                };
                let resumed = Verification::resume(&case.pool, case.v.clone(), stored.clone());
                assert_eq!(
                    (resumed.job.id(), resumed.job.settings()),
                    (job.id(), job.settings())
                );
                let found = resumed.run(&case.pool).await.unwrap();
                let offsets = Vec::from_iter(found.mismatches.iter().map(|it| it.offset_bytes));
                assert_eq!(
                    (offsets, found.checked_bytes),
                    (vec![0, 23 * MIB], 24 * MIB)
                );
                assert!(case.v.record().resume.is_empty());
            });
            case.control(JobControl::Cancel).await;
        };
        let (verified, ()) = zip(verification.run(&case.pool), interrupt).await;
        assert!(verified.unwrap().stopped.is_some() && stored().is_empty());
    });
}

#[test]
fn a_verification_reads_no_hole_unless_another_copy_has_data_there() {
    case(&[64, 64], 8, &["d0", "d1"], async |case| {
        case.v.write_zeroes(0, 8 * MIB, true).await.unwrap();
        let at = |plex, offset_bytes| {
            let place = case
                .v
                .map()
                .translate(Area::Public { plex }, offset_bytes, 1)
                .unwrap()[0];
            place.device_offset_bytes
        };
        case.world.overwrite(1, at(1, 6 * MIB), &numbered(7, 4096));
        for disk in 0..2 {
            let holes = at(disk, MIB)..at(disk, 5 * MIB);
            case.world.inject(
                disk,
                Fault::new(Effect::Error).on(Operations::READS).range(holes),
            );
        }
        let found = jobs::verify(&case.pool, "v", false).await.unwrap();
        let offsets = Vec::from_iter(found.mismatches.iter().map(|it| it.offset_bytes));
        assert_eq!((offsets, found.checked_bytes), (vec![6 * MIB], 8 * MIB));
    });
}

/// After a power cut, the client resumes the transfer and repeats all writes that no flush has covered.
#[test]
fn a_transfer_is_whole_or_undone_whenever_the_power_fails() {
    const CHUNKS: u64 = MIB / CHUNK;
    for on in [&["d0"][..], &["d0", "d1"]] {
        case(&[48, 48], 1, on, async |case| {
            case.take("s").await;
            let (first, id) = case.resumable().await;
            let (flushed, resumed, mut crashes) = (Cell::new(0), Cell::new(0), 0);
            let sending = async {
                for start in (0..CHUNKS).step_by(4) {
                    transfers::transfer_flush(&case.pool, "v", id)
                        .await
                        .unwrap();
                    flushed.set(start);
                    case.send(id, start..start + 4).await.unwrap();
                }
                transfers::finish(&case.pool, "v", id, Some(&new("next")))
                    .await
                    .unwrap();
            };
            let crashing = async {
                loop {
                    case.world.landings(case.world.chance(1..12)).await;
                    crashes += 1;
                    let returns = crashes % 4 != 0;
                    case.after_power_cut(crashes, async |case| {
                        // The ID from before the power cut is refused, because writes that were made with it may be lost.
                        assert!(is_no_transfer(
                            transfers::transfer_flush(&case.pool, "v", id).await
                        ));
                        assert!(is_no_transfer(
                            transfers::finish(&case.pool, "v", id, None).await
                        ));
                        let is_finished = case.v.record().snapshot("next").is_some();
                        if returns && !is_finished {
                            case.sleep_s(20).await;
                            let id = transfers::transfer_resume(&case.pool, "v", first)
                                .await
                                .unwrap();
                            case.send(id, flushed.get()..CHUNKS).await.unwrap();
                            transfers::finish(&case.pool, "v", id, Some(&new("next")))
                                .await
                                .unwrap();
                            resumed.set(resumed.get() + 1);
                        }
                        case.until_served_with(if returns || is_finished { 2 } else { 1 })
                            .await;
                        assert!(is_no_transfer(
                            transfers::transfer_resume(&case.pool, "v", first).await
                        ));
                        case.assert_holds("s", 1).await;
                    });
                }
            };
            or(sending, crashing).await;
            assert!(resumed.get() >= 4, "{} of {crashes}", resumed.get());
        });
    }
}

#[test]
fn a_transfer_that_is_being_undone_is_never_resumed() {
    case(&[48], 1, &["d0"], async |case| {
        case.take("s").await;
        let (first, id) = case.resumable().await;
        case.send(id, 0..16).await.unwrap();
        transfers::transfer_flush(&case.pool, "v", id)
            .await
            .unwrap();
        assert!(
            case.pool
                .features_in_use()
                .await
                .contains(&Feature::ResumableTransfers)
        );
        transfers::abort(&case.pool, "v", first).unwrap();
        let mut outcomes = std::collections::BTreeSet::new();
        let crashing = async {
            for seed in 0.. {
                outcomes.insert(case.after_power_cut(seed, async |case| {
                    let resumed = transfers::transfer_resume(&case.pool, "v", first).await;
                    if let Ok(id) = resumed {
                        transfers::finish(&case.pool, "v", id, None).await.unwrap();
                    }
                    case.until_served_with(if resumed.is_ok() { 2 } else { 1 })
                        .await;
                    resumed.is_ok()
                }));
                case.world.landings(2).await;
            }
        };
        or(case.until_served_with(1), crashing).await;
        assert_eq!(outcomes.len(), 2);
        assert!(case.v.record().resume.is_empty());
    });
}

#[test]
fn a_paused_transfer_waits_and_a_cancelled_one_is_undone() {
    case(&[48], 1, &["d0"], async |case| {
        case.take("s").await;
        let (_, id) = case.resumable().await;
        for (control, continues) in [(JobControl::Resume, true), (JobControl::Cancel, false)] {
            case.control(JobControl::Pause).await;
            let begun = case.world.time();
            let operator = async {
                case.world.clock().sleep(TRANSFER_PATIENCE * 4).await;
                case.control(control).await;
            };
            let sending = async { (case.send(id, 0..1).await, case.world.time()) };
            let ((sent, time), ()) = zip(sending, operator).await;
            assert!(sent.is_ok() == continues && time >= begun + TRANSFER_PATIENCE * 4);
        }
        case.until_served_with(1).await;
    });
}

#[test]
fn a_transfer_that_an_older_server_could_take_over_is_not_resumable() {
    case(&[48], 1, &["d0"], async |case| {
        case.take("s").await;
        case.pool.withhold([Feature::ResumableTransfers].into());
        let base = case.v.record().snapshots[0].uuid;
        let id = transfers::increment(&case.pool, "v", base, "next", 0)
            .await
            .unwrap();
        let refused = transfers::transfer_resume(&case.pool, "v", id).await;
        assert!(matches!(refused, Err(PoolError::ServerTooOld { .. })));
        case.send(id, 0..4).await.unwrap();
        case.after_power_cut(1, async |case| {
            assert!(
                !case.v.is_receiving()
                    && is_no_transfer(transfers::transfer_resume(&case.pool, "v", id).await)
            );
            case.until_served_with(1).await;
        });
    });
}

#[test]
fn a_verification_that_skips_a_part_is_not_done() {
    case(&[64, 64, 64], 8, &["d0", "d1"], async |case| {
        let verification = Verification::begin(&case.pool, case.v.clone(), Default::default());
        verification
            .job
            .configure(|settings| settings.rate = Some(MIB / 2));
        let fail = async {
            case.sleep_s(4).await;
            devices::fail(&case.pool, "d1").await.unwrap();
        };
        let during = zip(verification.run(&case.pool), fail).await.0.unwrap();
        assert!(
            during.has_lost_copy && (1..5 * MIB).contains(&during.checked_bytes),
            "{during:?}"
        );
        let after = jobs::verify(&case.pool, "v", false).await.unwrap();
        assert_eq!((after.has_lost_copy, after.skipped_bytes), (false, 8 * MIB));
        let failed = case
            .events
            .all()
            .into_iter()
            .filter_map(|event| match event {
                PoolEvent::JobDone {
                    job: JobName::Verify,
                    ..
                } => Some(false),
                PoolEvent::JobFailed {
                    job: JobName::Verify,
                    ..
                } => Some(true),
                _ => None,
            });
        assert_eq!(Vec::from_iter(failed), [true, true]);
    });
}

::damage::also_unreadable! {
    a_verification_keeps_its_position_and_findings,
}
