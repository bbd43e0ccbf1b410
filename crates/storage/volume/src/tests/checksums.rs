//! Checksums: damaged data, damaged checksums, and crashes.

use std::ops::Range;

use block::simulation::{self, Damage, Effect, Fault, Operations, Stop};

use super::lab::*;
use super::*;
use crate::checksums::{Content, FindingKind};
use crate::regions::Regions;
use crate::regions::compare::{Compared, Repair};
use crate::translate::Area;

mod changes;
mod lost_writes;
mod returning;
mod settling;
mod table;

const BYTES: u64 = 9 * MIB;
const BLOCK: usize = 4096;
/// A block in the second leaf.
const AT: u64 = 5 * MIB;

type Sim = Volume<SimDevice>;

fn lab_of(copies: usize) -> Lab {
    Lab::new(1, &[512, 4096, 512], &[&[0][..], &[1]][..copies], BYTES).with_checksums()
}

/// The disk and the offset of a byte of a plex.
fn place(lab: &Lab, plex: usize, at: u64) -> (usize, u64) {
    let map = Map::new(&lab.record.lock()).unwrap();
    let range = map.translate(Area::Public { plex }, at, 1).unwrap()[0];
    let disk = (0..3).find(|disk| disk_uuid(*disk) == range.device);
    (disk.unwrap(), range.device_offset_bytes)
}

/// Damages a sector in the way that the test runs with.
fn rot(lab: &Lab, plex: usize, at: u64) {
    let (disk, at) = place(lab, plex, at);
    // The flip also ends a hole, which has no sector that could go bad.
    lab.world.rot(disk, at, 3);
    if let unreadable @ Damage::Unreadable(_) = ::damage::kind() {
        lab.world.damage(disk, at, unreadable);
    }
}

/// So many damaged blocks count against a disk. Rot counts as checksum errors, and unreadable sectors as failed reads.
fn assert_blamed(devices: &Devices, disk: usize, blocks: u64) {
    let device = &devices[&disk_uuid(disk)];
    let (errors, is_rot) = (device.errors(), ::damage::is_rot());
    assert_eq!(device.checksum_errors(), if is_rot { blocks } else { 0 });
    assert_eq!((errors.reads > 0, errors.hangs), (!is_rot, 0));
}

fn findings(lab: &Lab) -> Vec<(Range<u64>, FindingKind)> {
    let findings = lab.reports.take_findings().0.into_iter();
    findings.map(|it| (it.range, it.kind)).collect()
}

fn block_at(at: u64) -> Range<u64> {
    at..at + BLOCK as u64
}

async fn try_read(volume: &Sim, at: u64, length: usize) -> Result<Vec<u8>, VolumeError> {
    let (result, buf) = volume.read(at, BytesMut::zeroed(length)).await;
    result.map(|()| buf.to_vec())
}

async fn is_refused(volume: &Sim, at: u64) -> bool {
    let read = try_read(volume, at, SECTOR).await;
    matches!(read, Err(VolumeError::Damaged { offset_bytes, length_bytes: 4096, .. }) if offset_bytes == at / 4096 * 4096)
}

async fn verify(volume: &Sim, repair: Repair) -> Compared {
    let mut all = Compared::default();
    for region in 0..volume.mirror().regions() {
        let compared = volume
            .mirror()
            .compare_region(region, repair, &[], &Unpaced)
            .await
            .unwrap();
        all.mismatches.extend(compared.mismatches);
        all.corrupt.extend(compared.corrupt);
    }
    volume.mirror().store_checksums().await.unwrap();
    all
}

/// A volume whose checksums are stored. It has ones in the three blocks from [`AT`] on.
fn written(copies: usize) -> Lab {
    let lab = lab_of(copies);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        fill(&volume, AT, 3 * BLOCK, 1).await;
        volume.mirror().close_clean().await.unwrap();
    });
    lab.after(Stop::PowerCut, 1)
}

#[test]
fn a_damaged_block_is_read_from_the_other_copy_and_repaired() {
    let lab = written(2);
    // Whichever copy is read, it has one of these. The third block was never written.
    for (plex, at) in [
        (0, AT + 9),
        (1, AT + 4096),
        (0, AT + 3 * 4096),
        (1, AT + 4 * 4096),
    ] {
        rot(&lab, plex, at);
    }
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        let expected = [[1; BLOCK], [1; BLOCK], [1; BLOCK], [0; BLOCK], [0; BLOCK]].concat();
        assert!(read(&volume, AT, 5 * BLOCK).await == expected);
        let found = findings(&lab);
        // After a read error, both copies are read at all five blocks.
        let repaired = if ::damage::is_rot() { 2 } else { 4 };
        assert_eq!(found.len(), repaired, "{found:?}");
        assert!(
            found
                .iter()
                .all(|(_, kind)| matches!(kind, FindingKind::Repaired { .. }))
        );
        let rest = verify(&volume, Repair::ByMajority).await;
        assert_eq!(rest.mismatches.len(), 4 - repaired);
        assert!(
            rest.mismatches
                .iter()
                .all(|it| it.by_checksum && it.repaired)
        );
        (0..2).for_each(|disk| assert_blamed(&devices, disk, 2));
        for plex in 0..2 {
            assert!(lab.content(plex)[AT as usize..][..5 * BLOCK] == expected);
        }
    });
}

#[test]
fn a_block_without_a_good_copy_is_refused_until_it_is_written_or_accepted() {
    for copies in [1, 2] {
        let lab = written(copies);
        for plex in 0..copies {
            rot(&lab, plex, AT + 4000);
            rot(&lab, plex, AT + 2 * 4096);
        }
        lab.world.run(async {
            let (devices, volume) = lab.volume(false).await;
            assert!(is_refused(&volume, AT).await && is_refused(&volume, AT + 512).await);
            assert_eq!(
                findings(&lab),
                [(block_at(AT), FindingKind::Damaged)],
                "once"
            );
            assert_blamed(&devices, 0, 1);
            assert_eq!(read(&volume, AT + 4096, BLOCK).await, [1; BLOCK]);
            let part = volume.write(AT, vec![2; SECTOR].into()).await;
            assert!(
                matches!(part, Err(VolumeError::Damaged { .. })),
                "the rest must not get a checksum"
            );
            let damaged = [block_at(AT), block_at(AT + 2 * 4096)];
            assert_eq!(verify(&volume, Repair::ByMajority).await.corrupt, damaged);
            assert_eq!(volume.mirror().checksum_status().unwrap().damaged, damaged);

            fill(&volume, AT, BLOCK, 2).await;
            assert_eq!(read(&volume, AT, BLOCK).await, [2; BLOCK]);
            let accepted = verify(&volume, Repair::Believing(plex_uuid(0))).await;
            assert_eq!((accepted.mismatches.len(), accepted.corrupt.len()), (1, 0));
            // An unreadable block has no data to believe, and gets the text of a lost block.
            let expected = if ::damage::is_rot() { [9, 1] } else { *b"ri" };
            assert_eq!(read(&volume, AT + 2 * 4096, 2).await, expected);
            assert_eq!(volume.mirror().checksum_status().unwrap().damaged, []);
        });
    }
}

#[test]
fn a_lost_write_is_neither_read_nor_called_a_hole() {
    let lab = written(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let (disk, at) = place(&lab, 0, 2 * MIB + 65536);
        lab.world.inject(
            disk,
            Fault::new(Effect::Lose)
                .on(Operations::CHANGES)
                .range(block_at(at)),
        );
        fill(&volume, 2 * MIB + 65536, BLOCK, 7).await;
        assert!(is_refused(&volume, 2 * MIB + 65536).await);
        let hole = volume.allocation(2 * MIB, MIB).await.unwrap();
        assert_eq!((hole.allocated, hole.length_bytes), (false, 65536));
        assert!(
            volume
                .allocation(2 * MIB + 65536, 4096)
                .await
                .unwrap()
                .allocated
        );
    });
}

#[test]
fn a_read_that_is_damaged_on_its_way_is_repeated() {
    let lab = written(1);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        let (disk, at) = place(&lab, 0, AT);
        lab.world.inject(
            disk,
            Fault::new(Effect::Corrupt(1))
                .on(Operations::READS)
                .range(block_at(at))
                .once(),
        );
        let (result, data) = volume
            .read_waiting(AT, BytesMut::zeroed(BLOCK), Writer::Patient)
            .await;
        assert!(result.is_ok() && data[..] == [1; BLOCK]);
        assert!(matches!(
            findings(&lab)[..],
            [(_, FindingKind::Transient { .. })]
        ));
        assert_eq!(devices[&disk_uuid(0)].checksum_errors(), 1);
    });
}

#[test]
fn a_write_of_part_of_a_block_takes_the_rest_from_a_good_copy() {
    for plex in 0..2 {
        let lab = written(2);
        rot(&lab, plex, AT);
        rot(&lab, plex, AT + 3 * 4096 - 1);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            fill(&volume, AT + 512, 512, 2).await;
            volume.write_zeroes(AT + 2048, 8192, true).await.unwrap();
            let expected = [
                vec![1; 512],
                vec![2; 512],
                vec![1; 1024],
                vec![0; 8192],
                vec![1; 2048],
            ]
            .concat();
            assert!(read(&volume, AT, 3 * BLOCK).await == expected);
            assert_eq!(verify(&volume, Repair::No).await, Compared::default());
        });
    }
}

#[test]
fn a_resync_keeps_the_good_block_of_the_stale_copy() {
    let lab = written(2);
    rot(&lab, 0, AT);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        volume
            .mirror()
            .mark_stale(plex_uuid(1), &Regions::new(9, true))
            .await
            .unwrap();
        lab.resync(&volume).await;
        assert!(lab.content(1)[AT as usize..][..BLOCK] == [1; BLOCK]);
        assert!(matches!(
            findings(&lab)[..],
            [(_, FindingKind::NotRepaired { .. })]
        ));
    });
}

#[test]
fn settling_keeps_the_copy_that_passes() {
    for plex in 0..2 {
        let lab = written(2);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            fill(&volume, AT + 65536, BLOCK, 2).await;
            volume.flush().await.unwrap();
        });
        let lab = lab.after(Stop::PowerCut, 2);
        rot(&lab, plex, AT);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            assert_eq!(volume.mirror().in_doubt().to_vec(), [5]);
            assert_eq!(read(&volume, AT, BLOCK).await, [1; BLOCK]);
            assert!(volume.mirror().in_doubt().is_empty() && lab.content(0) == lab.content(1));
            (0..2).for_each(|plex| rot(&lab, plex, AT + 65536));
            assert!(
                is_refused(&volume, AT + 65536).await,
                "the window is closed"
            );
        });
    }
}

/// Writes of all kinds, with sweeps between them.
async fn busy(volume: &Sim) {
    for round in 2..5u8 {
        fill(volume, AT - 1024, 3 * BLOCK, round).await;
        volume
            .write_zeroes(0, u64::from(round % 2) * 4 * MIB, true)
            .await
            .unwrap();
        volume
            .write_atomic(3 * MIB + 512, vec![round; BLOCK].into())
            .await
            .unwrap();
        volume.mirror().close_clean().await.unwrap();
    }
}

/// Reads everything after each crash, with all disks and without one. Nothing may be called damaged or unprotected.
fn no_crash_gives_a_finding(lab: &Lab, copies: usize) -> u32 {
    let mut count = 0;
    lab.world.crashes(1, 9, |crash| {
        count += 1;
        if !crash.is_in_sample(10) {
            return;
        }
        let after = lab.with_world(lab.world.with_images(crash.images));
        if copies > 1 && count % 3 > 0 {
            after.world.die(count as usize % 3 - 1);
        }
        after.world.clone().run(async {
            let (_devices, volume) = after.volume(false).await;
            for at in [3 * MIB, AT - 8192, AT + 65536] {
                read(&volume, at, 8 * BLOCK).await;
            }
            for region in volume.mirror().unsettled().iter() {
                volume
                    .mirror()
                    .settle_region(region, &Unpaced)
                    .await
                    .unwrap();
            }
            volume.mirror().close_clean().await.unwrap();
            after.reports.checksum_memory.empty_cache();
            for at in [3 * MIB, AT - 8192, AT + 65536] {
                read(&volume, at, 8 * BLOCK).await;
            }
            assert_eq!(findings(&after), []);
            assert_eq!(
                volume.mirror().checksum_status().unwrap().missing_bytes,
                Some(0)
            );
        });
    });
    count
}

#[test]
fn no_crash_calls_good_data_damaged() {
    for copies in [1, 2] {
        let lab = written(copies);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            lab.world.record();
            busy(&volume).await;
        });
        assert!(no_crash_gives_a_finding(&lab, copies) > 100);
    }
}

#[test]
fn a_dirty_bit_survives_one_lost_write_of_the_log() {
    let lab = written(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let log = LOG_AT..LOG_AT + PLEX_LOG_BYTES;
        lab.world.inject(
            0,
            Fault::new(Effect::Lose)
                .on(Operations::CHANGES)
                .range(log)
                .once(),
        );
        lab.world.record();
        fill(&volume, AT, BLOCK, 2).await;
        volume.flush().await.unwrap();
    });
    assert!(no_crash_gives_a_finding(&lab, 1) > 2);
}

#[test]
fn a_copy_that_is_leaving_gets_no_write_that_its_log_does_not_show() {
    let lab = written(2);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        volume.mirror().begin_detach(&[plex_uuid(1)]).await.unwrap();
        let writing = simulation::spawn(async move {
            fill(&volume, AT, BLOCK, 2).await;
            volume.flush().await.unwrap();
        });
        lab.world.clock().at_most(HANG_LIMIT, writing).await;
    });
    // The detach was never committed, and the other copy is gone.
    let lab = lab.after(Stop::Kill, 1);
    lab.world.die(0);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        assert_eq!(read(&volume, AT, BLOCK).await, [1; BLOCK]);
    });
}

#[test]
fn a_copy_that_does_not_answer_has_not_failed() {
    let lab = written(2);
    rot(&lab, 0, AT);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let (disk, at) = place(&lab, 1, AT);
        let hang = Effect::Hang(Some(2 * HANG_LIMIT));
        lab.world.inject(
            disk,
            Fault::new(hang).on(Operations::READS).range(block_at(at)),
        );
        if !::damage::is_rot() {
            // It is the last copy that can be read, so the reader waits for it.
            assert_eq!(read(&volume, AT, BLOCK).await, [1; BLOCK]);
            return;
        }
        assert!(try_read(&volume, AT, BLOCK).await.unwrap_err().is_outage());
        volume
            .mirror()
            .compare_region(5, Repair::Believing(plex_uuid(0)), &[], &Unpaced)
            .await
            .unwrap_err();
        assert_eq!(findings(&lab), []);
        lab.world.clear_faults(disk);
        assert_eq!(read(&volume, AT, BLOCK).await, [1; BLOCK]);
    });
}

#[test]
fn settling_after_a_failed_write_does_not_spread_a_damaged_block() {
    let lab = written(2);
    rot(&lab, 0, AT);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        for plex in 0..2 {
            let (disk, at) = place(&lab, plex, AT + 65536);
            lab.world.inject(
                disk,
                Fault::new(Effect::Error)
                    .on(Operations::CHANGES)
                    .range(block_at(at))
                    .once(),
            );
        }
        volume
            .write(AT + 65536, vec![2; BLOCK].into())
            .await
            .unwrap_err();
        let (disk, at) = place(&lab, 1, AT);
        lab.world.inject(
            disk,
            Fault::new(Effect::Error)
                .on(Operations::READS)
                .range(block_at(at)),
        );
        volume.mirror().settle_region(5, &Unpaced).await.unwrap();
        assert!(lab.content(1)[AT as usize..][..BLOCK] == [1; BLOCK]);
    });
}

#[test]
fn an_atomic_write_that_the_disks_refuse_in_part_is_completed_later() {
    let plain = |plexes: &[&[usize]]| Lab::new(1, &[512; 3], plexes, BYTES);
    let cases = [false, true]
        .map(|crashes| [plain(&[&[0]]), plain(&[&[0], &[1]]), lab_of(1)].map(|lab| (lab, crashes)));
    // It crosses the border of two extents, so each disk gets two writes.
    let at = MIB - BLOCK as u64;
    for (lab, crashes) in cases.into_iter().flatten() {
        lab.world.run(async {
            let (devices, volume) = lab.volume(true).await;
            drop(simulation::spawn(lab.clone().keep(volume.clone(), devices)));
            fill(&volume, at, 2 * BLOCK, 1).await;
            let copies = 0..volume.record().plexes.len();
            for (disk, refused) in copies.clone().map(|plex| place(&lab, plex, MIB)) {
                let fault = Fault::new(Effect::Error).on(Operations::CHANGES);
                lab.world.inject(disk, fault.range(block_at(refused)));
            }
            let written = volume.write_atomic(at, vec![2; 2 * BLOCK].into()).await;
            assert!(written.is_err());
            let torn = try_read(&volume, at, 2 * BLOCK).await;
            assert!(matches!(torn, Err(VolumeError::Undecided { .. })));
            assert!(volume.finish_intents().await.is_err());
            copies.for_each(|disk| lab.world.clear_faults(disk));
            if !crashes {
                volume.finish_intents().await.unwrap();
                assert_eq!(volume.writes_refused(), None);
                assert!(read(&volume, at, 2 * BLOCK).await == [2; 2 * BLOCK]);
            }
        });
        let lab = lab.after(Stop::PowerCut, 2);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            assert!(read(&volume, at, 2 * BLOCK).await == [2; 2 * BLOCK]);
        });
    }
}

#[test]
fn an_atomic_write_that_the_disks_still_refuse_after_a_restart_is_stuck_again() {
    let plain = |plexes: &[&[usize]]| Lab::new(1, &[512; 3], plexes, BYTES);
    let labs = || [plain(&[&[0]]), plain(&[&[0], &[1]]), lab_of(1), lab_of(2)];
    let at = MIB - BLOCK as u64;
    let refuse = |lab: &Lab| {
        let copies = lab.record.lock().plexes.len();
        for (disk, refused) in (0..copies).map(|plex| place(lab, plex, MIB)) {
            let fault = Fault::new(Effect::Error).on(Operations::CHANGES);
            lab.world.inject(disk, fault.range(block_at(refused)));
        }
    };
    let stuck = async |lab: &Lab| {
        refuse(lab);
        let (_devices, volume) = lab.volume(false).await;
        let torn = try_read(&volume, at, 2 * BLOCK).await;
        assert!(matches!(torn, Err(VolumeError::Undecided { .. })));
        assert!(volume.write(AT, vec![3; BLOCK].into()).await.is_err());
        assert_eq!(read(&volume, AT, BLOCK).await, [0; BLOCK]);
        volume
    };
    for lab in labs() {
        lab.world.run(async {
            let (_devices, volume) = lab.volume(true).await;
            refuse(&lab);
            let written = volume.write_atomic(at, vec![2; 2 * BLOCK].into()).await;
            assert!(written.is_err());
        });
        // The first restart must keep the intent for the second.
        let lab = lab.after(Stop::PowerCut, 2);
        lab.world.run(async { drop(stuck(&lab).await) });
        for recovers in [true, false] {
            let lab = lab.after(Stop::PowerCut, 3);
            lab.world.run(async {
                let volume = stuck(&lab).await;
                for _ in 0..29 {
                    assert!(volume.finish_intents().await.is_err());
                }
                if recovers {
                    (0..3).for_each(|disk| lab.world.clear_faults(disk));
                }
                volume.finish_intents().await.unwrap();
                assert!(!recovers || read(&volume, at, 2 * BLOCK).await == [2; 2 * BLOCK]);
                fill(&volume, at, BLOCK, 3).await;
                volume.flush().await.unwrap();
            });
            let lab = lab.after(Stop::PowerCut, 4);
            lab.world.run(async {
                let (_devices, volume) = lab.volume(false).await;
                assert_eq!(read(&volume, at, BLOCK).await, [3; BLOCK]);
            });
        }
    }
}

#[test]
fn an_atomic_write_is_given_up_only_if_its_disk_takes_other_writes() {
    for lab in [Lab::new(1, &[512], &[&[0]], BYTES), lab_of(1)] {
        lab.world.run(async {
            let (devices, volume) = lab.volume(true).await;
            drop(simulation::spawn(lab.clone().keep(volume.clone(), devices)));
            let refusal = || Fault::new(Effect::Error).on(Operations::CHANGES);
            let (disk, at) = place(&lab, 0, AT);
            lab.world.inject(disk, refusal().range(block_at(at)));
            let written = volume.write_atomic(AT, vec![2; BLOCK].into()).await;
            assert!(written.is_err());
            for _ in 0..29 {
                assert!(volume.finish_intents().await.is_err());
            }
            lab.world
                .inject(disk, refusal().range(LOG_AT..LOG_AT + MIB));
            assert!(volume.finish_intents().await.is_err() && volume.has_stuck_intents());
            lab.world.clear_faults(disk);
            lab.world.inject(disk, refusal().range(block_at(at)));
            volume.finish_intents().await.unwrap();
            fill(&volume, 0, BLOCK, 3).await;
        });
    }
}

#[test]
fn an_atomic_write_to_a_part_of_a_damaged_block_stops_no_other_write() {
    let lab = written(1);
    rot(&lab, 0, AT);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let written = volume.write_atomic(AT, vec![2; SECTOR].into()).await;
        assert!(matches!(written, Err(VolumeError::Damaged { .. })));
        assert_eq!(volume.writes_refused(), None);
    });
}

#[test]
fn an_atomic_write_to_a_part_of_an_unreadable_sector_stops_no_other_write() {
    let lab = Lab::new(1, &[4096], &[&[0]], BYTES);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        let (disk, at) = place(&lab, 0, AT);
        lab.world.damage(disk, at, simulation::Damage::PROMPT);
        let written = volume.write_atomic(AT, vec![2; SECTOR].into()).await;
        assert!(written.is_err());
        fill(&volume, AT, BLOCK, 2).await;
    });
}

#[test]
fn a_stuck_atomic_write_to_a_damaged_block_can_be_finished() {
    let lab = written(1);
    rot(&lab, 0, AT);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let intents = LOG_AT..LOG_AT + crate::atomic_write::AREA_BYTES;
        lab.world.inject(
            0,
            Fault::new(Effect::Error)
                .on(Operations::CHANGES)
                .range(intents)
                .after(1)
                .once(),
        );
        volume
            .write_atomic(AT, vec![2; SECTOR].into())
            .await
            .unwrap_err();
        assert!(volume.writes_refused().is_some());
        volume.finish_intents().await.unwrap();
        fill(&volume, AT, BLOCK, 2).await;
    });
}

#[test]
fn a_marked_block_stays_damaged_while_its_region_is_in_doubt() {
    let lab = written(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        crate::damage::MarksDamage::mark_damaged(volume.mirror(), block_at(AT))
            .await
            .unwrap();
    });
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        assert_eq!(volume.mirror().in_doubt().to_vec(), [5]);
        assert!(is_refused(&volume, AT).await);
    });
}

#[test]
fn a_pinned_block_gets_no_checksum_before_its_data_is_durable() {
    let lab = written(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        volume.mirror().pin_damage(&[block_at(AT)]).await.unwrap();
        let (disk, at) = place(&lab, 0, AT);
        let in_part = Fault::new(Effect::ErrorInPart).on(Operations::CHANGES);
        lab.world.inject(disk, in_part.range(block_at(at)).once());
        volume.write(AT, vec![2; BLOCK].into()).await.unwrap_err();
        lab.world
            .inject(disk, Fault::new(Effect::Error).on(Operations::FLUSHES));
        volume
            .mirror()
            .settle_region(5, &Unpaced)
            .await
            .unwrap_err();
    });
}

#[test]
fn a_closed_volume_pins_no_damage() {
    let lab = written(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        volume.shut();
        volume
            .mirror()
            .pin_damage(&[block_at(AT)])
            .await
            .unwrap_err();
    });
}

#[test]
fn a_resync_takes_an_unreadable_block_from_the_stale_copy_only_if_it_passes_its_checksum() {
    for is_outdated in [false, true] {
        let lab = written(2);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            let mut stale = Regions::new(volume.mirror().regions(), false);
            stale.set(5);
            volume
                .mirror()
                .mark_stale(plex_uuid(1), &stale)
                .await
                .unwrap();
            fill(&volume, if is_outdated { AT } else { AT + 4096 }, BLOCK, 2).await;
            let (disk, at) = place(&lab, 0, AT);
            lab.world.inject(
                disk,
                Fault::new(Effect::Error)
                    .on(Operations::READS)
                    .range(block_at(at)),
            );
            let synced = volume.mirror().sync_region(5, &Unpaced).await.unwrap();
            assert_eq!(
                synced.unreadable,
                Vec::from_iter(is_outdated.then(|| block_at(AT)))
            );
            if !is_outdated {
                assert_eq!(volume.mirror().finish(&[5]).await.unwrap(), [5]);
                assert_eq!(
                    read(&volume, AT, 2 * BLOCK).await,
                    [[1; BLOCK], [2; BLOCK]].concat()
                );
            }
        });
    }
}

#[test]
fn a_resync_gives_up_a_long_unreadable_range_which_stays_listed_after_a_crash() {
    let lab = Lab::new(1, &[512; 3], &[&[0], &[1]], 19 * MIB).with_checksums();
    let lost = Vec::from_iter(std::iter::once(MIB..18 * MIB));
    let damaged = |volume: &Sim| volume.mirror().checksum_status().unwrap().damaged;
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        let mirror = volume.mirror();
        mirror
            .mark_stale(plex_uuid(1), &Regions::new(19, true))
            .await
            .unwrap();
        for region in 0..19 {
            fill(&volume, region * MIB, MIB as usize, 1).await;
        }
        let (disk, at) = place(&lab, 0, MIB);
        lab.world.inject(
            disk,
            Fault::new(Effect::Error)
                .on(Operations::READS)
                .range(at..at + 17 * MIB),
        );
        for region in 0..19 {
            mirror.sync_region(region, &Unpaced).await.unwrap();
        }
        assert_eq!(damaged(&volume), lost);
        mirror.pin_damage(&lost).await.unwrap();
        let mut next = VolumeRecord::clone(&volume.record());
        let checksums = next.checksums.get_or_insert_default();
        checksums.set_damage(&lost);
        checksums.pinned = true;
        lab.attach(&volume, &devices, next, &[]).await;
        lab.resync(&volume).await;
        assert_eq!(mirror.complete_copies(), 2);
    });
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.die(0);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        verify(&volume, Repair::ByChecksum).await;
        assert_eq!(damaged(&volume), lost);
        assert!(try_read(&volume, 18 * MIB - 4096, BLOCK).await.is_err());
        assert_eq!(read(&volume, 18 * MIB, BLOCK).await, [1; BLOCK]);
    });
}

::damage::also_unreadable! {
    a_damaged_block_is_read_from_the_other_copy_and_repaired,
    a_block_without_a_good_copy_is_refused_until_it_is_written_or_accepted,
    a_write_of_part_of_a_block_takes_the_rest_from_a_good_copy,
    a_resync_keeps_the_good_block_of_the_stale_copy,
    settling_keeps_the_copy_that_passes,
    a_copy_that_does_not_answer_has_not_failed,
    settling_after_a_failed_write_does_not_spread_a_damaged_block,
    a_stuck_atomic_write_to_a_damaged_block_can_be_finished,
}

::damage::also_unreadable! {
    very_late:
    a_damaged_block_is_read_from_the_other_copy_and_repaired,
    a_block_without_a_good_copy_is_refused_until_it_is_written_or_accepted,
}
