//! Unreadable sectors: how long they delay guests, how often the pool tries to read them, and which data is lost with and without
//! checksums.

use std::ops::Range;

use block::simulation::Damage;
use volume::Layer;
use volume::snapshots::store::SavedDamage;
use volume_manager::pool::snapshots;

use super::*;

const BAD: u64 = MIB / 2 + 5 * PAGE;
const BAD_CHUNK: Range<u64> = BAD / CHUNK * CHUNK..BAD.next_multiple_of(CHUNK);
const DELAYS: [Damage; 3] = [Damage::PROMPT, Damage::LATE, Damage::VERY_LATE];

/// Runs `test` for each delay of a read error in [`DELAYS`] and each value of `checksums`, on sparse files and on hard disks. A
/// hard disk serves no other request while it retries a bad sector.
fn each_case(on: &[&str], checksums: &[bool], test: impl AsyncFn(Case, Damage)) {
    for (kind, damage) in [Disks::Sparse, Disks::Hard]
        .into_iter()
        .flat_map(|kind| DELAYS.map(|damage| (kind, damage)))
    {
        for &checksums in checksums {
            let is_hard = kind == Disks::Hard;
            println!("hard disks: {is_hard}, {damage:?}, checksums: {checksums}");
            case_on(kind, &[48; 3], 1, on, async |case| {
                block_checksums::set(&case.pool, "v", checksums)
                    .await
                    .unwrap();
                case.until_idle().await;
                test(case, damage).await;
            });
        }
    }
}

impl Case {
    /// Makes a sector of one copy unreadable. Returns its disk and its range of bytes there.
    fn break_sector(&self, plex: usize, at: u64, damage: Damage) -> (usize, Range<u64>) {
        let (disk, at) = self.place(&self.v, Area::Public { plex }, at);
        self.world.damage(disk, at, damage);
        (disk, at..at + BLOCK)
    }

    async fn until_rewritten(&self, (disk, sector): &(usize, Range<u64>)) {
        let is_rewritten = || !self.world.is_unreadable(*disk, sector);
        until(&self.world, 300, "the sector is rewritten", is_rewritten).await;
    }

    fn assert_no_hang(&self) {
        let is_trouble = |event: &PoolEvent| {
            matches!(
                event,
                PoolEvent::DeviceHung { .. }
                    | PoolEvent::DeviceFailed { .. }
                    | PoolEvent::PlexDetached { .. }
            )
        };
        assert_eq!(self.count(is_trouble), 0, "{:#?}", self.events.all());
    }

    /// Sends two reads of the page at `at` at once, so that the mirror sends one to each copy. Both must succeed within 6 s.
    async fn read_twice(&self, at: u64) {
        let began = self.world.time();
        let both = futures_lite::future::zip(page(&self.v, at), page(&self.v, at)).await;
        assert_eq!(both, (Some(1), Some(1)));
        assert!(self.world.time() - began < Duration::from_secs(6));
    }
}

#[test]
fn a_guest_reads_the_other_copy_and_the_sector_is_rewritten() {
    each_case(&["d0", "d1"], &[false, true], async |case, damage| {
        for number in 1..=4 {
            let sector = case.break_sector(0, number * CHUNK, damage);
            for _ in 0..3 {
                case.read_twice(number * CHUNK).await;
            }
            case.until_rewritten(&sector).await;
            // Wait before the next bad sector. If the disk stalled again within 5 s, reads would avoid it and miss that sector.
            case.pass(6).await;
            assert_eq!(case.world.failed_sector_reads(0), number);
        }
        case.assert_no_hang();
        event(
            &case.world,
            &case.events,
            "repair",
            |event| matches!(event, PoolEvent::BlocksRepaired { device, .. } if device == "d0"),
        )
        .await;
        assert_eq!(case.checksum_errors(), 0);
    });
}

#[test]
fn a_disk_that_holds_up_writes_while_it_tries_a_sector_is_not_failed() {
    case_on(Disks::Hard, &[48; 3], 1, &["d0", "d1"], async |case| {
        for number in 1..=4 {
            let sector = case.break_sector(0, number * CHUNK, Damage::VERY_LATE);
            case.read_twice(number * CHUNK).await;
            case.v.write(0, numbered(1, PAGE)).await.unwrap();
            assert!(!case.v.record().plexes[0].is_attached());
            case.until_rewritten(&sector).await;
            case.until_idle().await;
            case.pass(2).await;
        }
        assert!(
            !case
                .events
                .any(|it| matches!(it, PoolEvent::DeviceFailed { .. }))
        );
    });
}

#[test]
fn a_read_that_ends_late_without_an_error_costs_no_copy() {
    case(&[48; 3], 1, &["d0", "d1"], async |case| {
        let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(7))));
        let (_, at) = case.place(&case.v, Area::Public { plex: 0 }, BAD);
        case.world.inject(0, slow.range(at..at + 1).once());
        case.read_twice(BAD).await;
        case.pass(30).await;
        case.assert_no_hang();
    });
}

#[test]
fn two_copies_with_different_bad_sectors_heal_each_other() {
    each_case(&["d0", "d1"], &[false, true], async |case, damage| {
        let sectors = [0, 1].map(|plex| case.break_sector(plex, BAD + plex as u64 * PAGE, damage));
        // A guest repeats a read that gets NOT READY.
        for _ in 0..30 {
            match live(&case.v).await {
                Ok(numbers) => assert!(numbers.iter().all(|it| *it == 1)),
                Err(error) => assert!(error.is_outage(), "{error}"),
            }
            case.pass(5).await;
        }
        assert_eq!(others(&case.v, 1).await, []);
        let left = sectors
            .iter()
            .filter(|(disk, it)| case.world.is_unreadable(*disk, it));
        // One bad sector may be left. Once one copy is repaired, all reads may go to it and never find the other copy's bad
        // sector.
        assert!(left.count() <= 1);
    });
}

#[test]
fn writes_beside_a_bad_sector_do_not_keep_its_disk_stalled() {
    case_on(Disks::Hard, &[48; 3], 1, &["d0"], async |case| {
        block_checksums::set(&case.pool, "v", false).await.unwrap();
        case.until_idle().await;
        case.break_sector(0, BAD + 1024, Damage::LATE);
        let is_read = async |at: u64, length: u64| {
            let buf = aligned_buffer(length as usize);
            case.v.read(at, buf).await.0.is_ok()
        };
        for failed_reads in [2, 4, 4, 4] {
            assert!(!is_read(BAD_CHUNK.start, CHUNK).await && !is_read(BAD, PAGE).await);
            assert_eq!(case.world.failed_sector_reads(0), failed_reads);
            case.v.write(BAD + 512, vec![1; 512].into()).await.unwrap();
        }
        case.v.write(BAD + 1024, vec![1; 512].into()).await.unwrap();
        assert!(is_read(BAD_CHUNK.start, CHUNK).await);
    });
}

#[test]
fn a_verification_repairs_exactly_the_bad_block_and_holds_no_guest_for_long() {
    each_case(&["d0", "d1"], &[false, true], async |case, damage| {
        let (disk, sector) = case.break_sector(0, BAD, damage);
        let guest = async {
            loop {
                let began = case.world.time();
                assert_eq!(page(&case.v, 0).await, Some(1));
                assert!(case.world.time() - began < Duration::from_secs(12));
                case.pass(1).await;
            }
        };
        let found = or(case.verify("v"), guest).await;
        assert_eq!((found.mismatched_bytes, found.repaired_bytes), (PAGE, PAGE));
        assert!(!case.world.is_unreadable(disk, &sector));
        let most = if damage == Damage::PROMPT { 5 } else { 2 };
        assert!(case.world.failed_sector_reads(disk) <= most);
        case.assert_no_hang();
    });
}

#[test]
fn overwriting_a_bad_sector_costs_the_snapshots_that_block() {
    each_case(&["d0"], &[false, true], async |case, damage| {
        case.reserve("s").await.unwrap();
        case.take("t").await;
        case.until_idle().await;
        case.break_sector(0, BAD, damage);
        assert_eq!(others(&case.v, 1).await, [(BAD, None)]);
        case.v.write(BAD, numbered(2, PAGE)).await.unwrap();
        let check = async |case: &Case| {
            assert_eq!(others(&case.v, 1).await, [(BAD, Some(2))]);
            assert_eq!(case.states(), [SnapshotState::Good; 2]);
            for name in ["s", "t"] {
                assert_eq!(damaged_in(&case.v, name).await, [BAD]);
            }
        };
        check(&case).await;
        case.after_restart(async |case| check(&case).await).await;
    });
}

/// Overwrites `bytes` of the volume, puts a bad sector into the saved copy of `BAD`, and checks the snapshot after a restart.
fn bad_sector_in_the_store(bytes: Range<u64>, stops_cleanly: bool) {
    each_case(&["d0"], &[false, true], async |case, damage| {
        case.take("s").await;
        let data = numbered(2, bytes.end - bytes.start);
        case.v.write(bytes.start, data).await.unwrap();
        case.until_idle().await;
        let store = case.v.loaded_store().await.unwrap();
        let is_bad = |it: &SavedDamage| matches!(it, SavedDamage::Data(_, at) if at.start == BAD);
        for at in (0..store.volume.size_bytes()).step_by(PAGE as usize) {
            let block = at..at + PAGE;
            if store
                .locate(std::slice::from_ref(&block))
                .await
                .iter()
                .any(is_bad)
            {
                let (disk, at) = case.place(&store.volume, Area::Public { plex: 0 }, at);
                case.world.damage(disk, at, damage);
            }
        }
        if stops_cleanly {
            case.pool.close().await.unwrap();
        }
        case.after_restart(async |case| {
            case.pass(130).await;
            let lost = match case.v.record().checksums {
                Some(_) => BAD..BAD + PAGE,
                None => BAD_CHUNK,
            };
            let lost = Vec::from_iter(lost.step_by(PAGE as usize));
            assert_eq!(damaged_in(&case.v, "s").await, lost);
            assert_eq!(case.states(), [SnapshotState::Good]);
        })
        .await;
    });
}

#[test]
fn a_bad_sector_in_the_store_costs_the_snapshot_that_block_or_its_chunk() {
    // The volume then has none of the saved blocks, so it cannot confirm the intact ones.
    bad_sector_in_the_store(BAD_CHUNK, true);
}

#[test]
fn a_bad_sector_in_the_store_costs_no_more_after_a_crash_if_the_volume_has_the_other_blocks() {
    bad_sector_in_the_store(BAD..BAD + PAGE, false);
}

/// Runs `test` after a restart. The save of the first chunk for the snapshot `s` is torn, and has a bad sector. The volume's
/// chunk is damaged too, so it cannot replace the save.
fn after_torn_save(test: impl AsyncFn(Case)) {
    summed(1, 1, &["d0"], async |case| {
        case.take("s").await;
        case.v.write(0, numbered(1, PAGE)).await.unwrap();
        // A torn save leaves other data in the slot, and settling gives that data checksums.
        let (store, slot) = (case.store(), 2 * CHUNK);
        store.write(slot, numbered(9, PAGE)).await.unwrap();
        case.until_idle().await;
        let (disk, at) = case.place(&store, Area::Public { plex: 0 }, slot + PAGE);
        case.world.damage(disk, at, Damage::PROMPT);
        case.break_sector(0, 2 * PAGE, Damage::PROMPT);
        case.after_restart(&test).await;
    });
}

#[test]
fn a_bad_sector_in_the_store_does_not_hide_a_torn_save() {
    after_torn_save(async |case| {
        assert_eq!(damaged_in(&case.v, "s").await, [0, PAGE, 2 * PAGE]);
        assert_eq!(case.states(), [SnapshotState::Good]);
    });
}

#[test]
fn a_bad_sector_in_the_store_does_not_hide_a_torn_save_if_the_volume_looks_intact() {
    summed(1, 1, &["d0"], async |case| {
        case.take("s").await;
        // To the next start, this write looks like damage to which settling has given checksums.
        case.v.write(PAGE, numbered(2, PAGE)).await.unwrap();
        let (store, slot) = (case.store(), 2 * CHUNK);
        store.write(slot, numbered(9, PAGE)).await.unwrap();
        let (disk, at) = case.place(&store, Area::Public { plex: 0 }, slot + 2 * PAGE);
        case.world.damage(disk, at, Damage::PROMPT);
        case.after_restart(async |case| {
            assert_eq!(damaged_in(&case.v, "s").await, [0, PAGE, 2 * PAGE]);
        })
        .await;
    });
}

#[test]
fn a_store_whose_checksums_end_during_the_check_of_a_torn_save_is_available() {
    for seconds in 0..10 {
        after_torn_save(async |case| {
            // Slow reads of the volume's chunk stretch the check.
            let (disk, at) = case.place(&case.v, Area::Public { plex: 0 }, 0);
            let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(2))));
            (case.world).inject(disk, slow.on(Operations::READS).range(at..at + PAGE));
            let turn_off = async {
                case.world.clock().sleep(Duration::from_secs(seconds)).await;
                block_checksums::set(&case.pool, "v", false).await.unwrap();
            };
            let (loaded, ()) = futures_lite::future::zip(case.v.loaded_store(), turn_off).await;
            assert_eq!(loaded.err().map(|it| it.to_string()), None, "{seconds} s");
            let snapshot = case.v.record().snapshot("s").unwrap().uuid;
            if let Ok(data) = case.v.read_snapshot(snapshot, 0, PAGE as usize).await {
                assert_eq!(number_of(&data), 1, "{seconds} s");
            }
        });
    }
}

#[test]
fn a_stale_copy_supplies_a_block_that_passes_its_checksum() {
    each_case(&["d0", "d1"], &[true], async |case, damage| {
        case.reserve("s").await.unwrap();
        case.until_idle().await;
        devices::fail(&case.pool, "d1").await.unwrap();
        case.v.write(0, numbered(1, PAGE)).await.unwrap();
        let sector = case.break_sector(0, BAD, damage);
        case.pool.engine().set_closed(true);
        devices::online(&case.pool, "d1", source(&case.world, 1))
            .await
            .unwrap();
        let is_back = || case.v.record().plexes[1].is_attached();
        until(&case.world, 30, "the copy is attached", is_back).await;
        assert!(case.v.mirror().stale_count(case.v.record().plexes[1].uuid) > 0);
        case.v.write(BAD + PAGE, numbered(2, PAGE)).await.unwrap();
        case.until_rewritten(&sector).await;
        assert_eq!(page(&case.v, BAD).await, Some(1));
        case.assert_holds("s", 1).await;
    });
}

#[test]
fn a_replacement_and_a_move_end_without_the_block_and_do_not_read_it_again() {
    for on in [&["d0", "d1"][..], &["d0"]] {
        each_case(on, &[true], async |case, damage| {
            case.break_sector(0, BAD, damage);
            if on.len() == 2 {
                case.lose_second_copy().await;
            }
            jobs::replace(&case.pool, on[on.len() - 1], "d2", None)
                .await
                .unwrap();
            case.until_idle().await;
            assert_eq!(case.v.record().plexes.len(), on.len());
            assert_eq!(case.state("v").damaged, [page_of("v", None, BAD)]);
            for _ in 0..3 {
                assert_eq!(others(&case.v, 1).await, [(BAD, None)]);
                case.verify("v").await;
            }
            assert!(damage == Damage::PROMPT || case.world.failed_sector_reads(0) == 2);
            assert!(
                !case
                    .events
                    .any(|it| matches!(it, PoolEvent::DeviceHung { .. }))
            );
        });
    }
}

#[test]
fn a_replacement_and_a_move_without_checksums_end_after_their_advice() {
    for on in [&["d0", "d1"][..], &["d0"]] {
        case(&[48; 3], 1, on, async |case| {
            case.break_sector(0, BAD, Damage::LATE);
            if on.len() == 2 {
                case.lose_second_copy().await;
            }
            let replace = async || jobs::replace(&case.pool, on[on.len() - 1], "d2", None).await;
            replace().await.unwrap();
            let advice = "cancel the job, run 'ringfence volume set v --checksums on', and start";
            event(&case.world, &case.events, "advice", |it| {
                it.to_string().contains(advice)
            })
            .await;
            jobs::control(&case.pool, "v", JobControl::Cancel)
                .await
                .unwrap();
            block_checksums::set(&case.pool, "v", true).await.unwrap();
            replace().await.unwrap();
            let has_ended = || case.v.record().job.is_none() && is_whole(&case.v);
            until(&case.world, 300, "the job has ended", has_ended).await;
            assert_eq!(others(&case.v, 1).await, [(BAD, None)]);
        });
    }
}

#[test]
fn an_operator_accepts_an_unreadable_block_as_lost() {
    each_case(&["d0"], &[true], async |case, damage| {
        case.break_sector(0, BAD, damage);
        assert_eq!(case.verify("v").await.damaged, [page_of("v", None, BAD)]);
        let found = volume_repair_believing(&case.pool, "v", "d0").await;
        assert_eq!(found.unwrap().damaged, []);
        let (read, data) = case.v.read(BAD, aligned_buffer(PAGE as usize)).await;
        read.unwrap();
        assert!(data.starts_with(b"ringfence: this block was lost."));
    });
}

#[test]
fn a_disk_that_fails_all_reads_for_a_moment_costs_no_block() {
    for checksums in [false, true] {
        case(&[48; 3], 1, &["d0"], async |case| {
            block_checksums::set(&case.pool, "v", checksums)
                .await
                .unwrap();
            case.take("s").await;
            case.until_idle().await;
            case.world.fail(0, true, false, false);
            let recovery = async {
                case.pass(1).await;
                case.world.fail(0, false, false, false);
            };
            let writing = case.v.write(BAD, numbered(2, PAGE));
            futures_lite::future::zip(writing, recovery)
                .await
                .0
                .unwrap();
            case.assert_holds("s", 1).await;
        });
    }
}

#[test]
fn a_rollback_without_checksums_says_how_it_can_end() {
    case(&[48; 3], 1, &["d0"], async |case| {
        case.take("s").await;
        case.break_sector(0, BAD, Damage::PROMPT);
        case.v.write(BAD, numbered(2, PAGE)).await.unwrap();
        snapshots::roll_back(&case.pool, &names(&["v"]), "s", Some(&new("undo")))
            .await
            .unwrap();
        let advice = "volume set v --checksums on";
        event(&case.world, &case.events, "advice", |it| {
            it.to_string().contains(advice)
        })
        .await;
        block_checksums::set(&case.pool, "v", true).await.unwrap();
        case.until_idle().await;
        assert_eq!(others(&case.v, 1).await, [(BAD, None)]);
    });
}

#[test]
fn a_write_that_waits_for_a_job_at_a_bad_sector_can_be_withdrawn() {
    summed(1, 1, &["d0"], async |case| {
        case.break_sector(0, BAD, Damage::VERY_LATE);
        let guest = async {
            case.pass(3).await;
            let began = case.world.time();
            let is_fenced = || case.world.time() > began + Duration::from_secs(1);
            let written = Layer::write(
                case.v.mirror(),
                0,
                numbered(2, PAGE),
                Writer::Guest(&is_fenced),
            )
            .await;
            assert!(
                matches!(written, Err(VolumeError::Withdrawn)),
                "{written:?}"
            );
            assert!(case.world.time() < began + Duration::from_secs(4));
        };
        futures_lite::future::zip(case.verify("v"), guest).await;
        assert_eq!(others(&case.v, 1).await, [(BAD, None)]);
    });
}

#[test]
fn a_verification_without_checksums_leaves_a_copy_alone_that_does_not_answer() {
    case(&[48; 3], 1, &["d0", "d1"], async |case| {
        case.until_idle().await;
        case.world.fail(0, true, false, false);
        let found = case.verify("v").await;
        assert_eq!((found.mismatched_bytes, found.repaired_bytes), (MIB, 0));
    });
}
