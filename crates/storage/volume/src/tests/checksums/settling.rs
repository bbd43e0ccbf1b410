//! What settling, filling and storing checksums cost, and what settling reports.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use block::simulation::Access;

use super::*;
use crate::regions::log_page::LOG_OFFSET;

/// The lengths of the requests to the data of the plexes, and the number of all flushes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Cost {
    reads: Vec<u64>,
    changes: Vec<u64>,
    flushes: usize,
}

async fn cost(lab: &Lab, work: impl Future) -> Cost {
    let cost = Rc::new(RefCell::new(Cost::default()));
    let noted = cost.clone();
    lab.world.record();
    simulation::tamper(move |request| {
        let (mut noted, length) = (noted.borrow_mut(), request.range.end - request.range.start);
        match request.access {
            _ if request.range.start >= LOG_AT => {}
            Access::Read => noted.reads.push(length),
            _ => noted.changes.push(length),
        }
        None
    });
    work.await;
    Cost {
        flushes: lab.world.history().1,
        ..cost.take()
    }
}

pub(super) async fn settle_all(volume: &Sim) {
    for region in volume.mirror().unsettled().iter() {
        volume
            .mirror()
            .settle_region(region, &Unpaced)
            .await
            .unwrap();
    }
    assert_eq!(volume.mirror().unsettled_bytes(), 0);
}

/// A power cut follows a write to `at`, and the zeroing of three empty MiB.
fn crashed(copies: usize, at: u64) -> Lab {
    let lab = written(copies);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        volume.write_zeroes(0, 3 * MIB, true).await.unwrap();
        fill(&volume, at, BLOCK, 2).await;
        volume.flush().await.unwrap();
    });
    lab.after(Stop::PowerCut, 2)
}

#[test]
fn settling_reads_equal_copies_once_and_skips_holes() {
    // A single copy has no other one to confirm its new block.
    for (copies, reads, flushes) in [(1, [MIB, 4096], 0), (2, [MIB, MIB], 2)] {
        let lab = crashed(copies, AT);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            assert_eq!(volume.mirror().unsettled_bytes(), 4 * MIB);
            let expected = Cost {
                reads: reads.into(),
                changes: Vec::new(),
                flushes,
            };
            assert_eq!(cost(&lab, settle_all(&volume)).await, expected);
            let found = lab.reports.take_unverified(volume.uuid()).unwrap();
            assert_eq!((found.accepted_bytes, found.differing_bytes), (4096, 0));
            assert!(found.ranges.iter().eq([block_at(AT)]));
            assert_eq!(findings(&lab), []);
        });
    }
}

#[test]
fn settling_writes_flushes_and_reports_only_the_blocks_that_differ() {
    let lab = crashed(2, AT + 65536);
    rot(&lab, 0, AT);
    rot(&lab, 1, AT + 8192);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let cost = cost(&lab, settle_all(&volume)).await;
        // Each disk is flushed for the first chunk, and for the one that differs.
        assert_eq!((cost.changes, cost.flushes), (vec![4096; 2], 4));
        let found = lab.reports.take_unverified(volume.uuid()).unwrap();
        // An unreadable block has no version that could differ.
        let differing_bytes = if ::damage::is_rot() { 8192 } else { 0 };
        assert_eq!(
            (found.accepted_bytes, found.differing_bytes),
            (4096, differing_bytes)
        );
    });
    for plex in 0..2 {
        assert!(lab.content(plex)[AT as usize..][..3 * BLOCK] == [1; 3 * BLOCK]);
    }
}

#[test]
fn a_new_copy_gets_a_long_hole_in_one_request() {
    let lab = lab_of(2);
    lab.record.lock().region_bytes = 16 * MIB;
    let both = lab.record.lock().clone();
    lab.record.lock().plexes.truncate(1);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        fill(&volume, 8 * MIB, MIB as usize, 1).await;
        lab.world.overwrite(1, 3 * MIB, &[0x77; BLOCK]);
        lab.attach(
            &volume,
            &devices,
            both,
            &[(plex_uuid(1), Regions::new(1, true))],
        )
        .await;
        let cost = cost(&lab, lab.resync(&volume)).await;
        // The first MiB is an extent of its own.
        assert_eq!(
            (cost.reads, cost.changes),
            (vec![MIB], vec![7 * MIB, MIB, MIB])
        );
        assert!(lab.content(0) == lab.content(1));
    });
}

#[test]
fn a_batch_of_checksums_has_one_flush_for_its_leaves_and_one_for_its_directory() {
    let lab = written(2);
    lab.record.lock().writes = pool_config::Writes::Durable;
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        for at in [0, 8 * MIB] {
            fill(&volume, at, BLOCK, 2).await;
        }
        let with_checksums = cost(&lab, volume.mirror().close_clean()).await.flushes;
        // Each of the two disks is also flushed for the data and for the log.
        assert_eq!(with_checksums, 2 * 4);
        assert!(!volume.mirror().has_checksum_work());
    });
}

#[test]
fn the_places_of_a_range_are_those_of_its_translation() {
    let map = Map::new(&record(
        vec![plex(0, &[0], BYTES), plex(1, &[1, 2, 3], BYTES)],
        BYTES,
    ))
    .unwrap();
    let as_set = |places: crate::translate::DeviceRanges| {
        crate::regions::Ranges::from_iter(places.iter().map(|it| {
            let start = ((it.device_index as u64) << 32) + it.device_offset_bytes;
            start..start + it.length_bytes
        }))
    };
    let ends = [0, 4096, 65536, 69632, 196_608, MIB + 4096, BYTES];
    for (plex, start) in ends.iter().flat_map(|start| [(0, *start), (1, *start)]) {
        for end in ends.into_iter().filter(|end| *end > start) {
            let translated = map
                .translate(Area::Public { plex }, start, end - start)
                .unwrap();
            assert_eq!(as_set(map.places(plex, &(start..end))), as_set(translated));
        }
    }
}

#[test]
fn two_good_copies_beat_one_that_has_damaged_or_lost_the_last_write() {
    for (bad, is_lost) in (0..3).flat_map(|plex| [(plex, false), (plex, true)]) {
        let lab = Lab::new(1, &[512; 3], &[&[0], &[1], &[2]], BYTES).with_checksums();
        lab.world.run(async {
            let (_devices, volume) = lab.volume(true).await;
            fill(&volume, AT, 2 * BLOCK, 2).await;
            volume.flush().await.unwrap();
        });
        let lab = lab.after(Stop::PowerCut, 2);
        let (disk, at) = place(&lab, bad, AT);
        lab.world
            .overwrite(disk, at, &[if is_lost { 0 } else { 7 }; 2 * BLOCK]);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            // A write of one sector reads the rest of its block before that is settled.
            fill(&volume, AT, SECTOR, 2).await;
            assert!(read(&volume, AT, 2 * BLOCK).await == [2; 2 * BLOCK]);
        });
        assert!(lab.content(bad)[AT as usize..][..2 * BLOCK] == [2; 2 * BLOCK]);
    }
}

/// Makes a block of the first plex's log unreadable. The result is true until the block is written.
fn bad_log_block(lab: &Lab, number: u64) -> Rc<Cell<bool>> {
    let at = lab.record.lock().plexes[0].log.offset_bytes + LOG_OFFSET + number * 4096;
    let is_bad = Rc::new(Cell::new(true));
    let state = is_bad.clone();
    lab.world.inject(
        0,
        Fault::new(Effect::Error)
            .on(Operations::READS)
            .range(at..at + 4096),
    );
    simulation::tamper(move |request| {
        if request.disk == 0
            && request.range.contains(&at)
            && matches!(request.access, Access::Write(_))
        {
            state.set(false);
        }
        None
    });
    is_bad
}

#[test]
fn any_unreadable_block_of_a_log_is_read_around_and_written_again() {
    let lab = Lab::new(1, &[512; 3], &[&[0], &[1]], 2 * MIB).with_checksums();
    lab.record.lock().extent_bytes = Some(MIB);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        fill(&volume, 0, BLOCK, 1).await;
        volume.flush().await.unwrap();
    });
    for number in 0..(crate::PLEX_LOG_BYTES - LOG_OFFSET) / 4096 {
        let lab = lab.after(Stop::PowerCut, 1);
        lab.world.die(1);
        lab.world.run(async {
            let is_bad = bad_log_block(&lab, number);
            let (devices, volume) = lab.volume(false).await;
            assert!(
                read(&volume, 0, BLOCK).await == [1; BLOCK] && !is_bad.get(),
                "{number}"
            );
            is_bad.set(true);
            volume.mirror().verify_logs().await.unwrap();
            assert!(
                !is_bad.get() && devices[&disk_uuid(0)].take_repairs().len() == 1,
                "{number}"
            );
        });
    }
}

#[test]
fn opening_gives_each_page_of_an_old_log_its_second_copy() {
    let lab = Lab::new(1, &[512; 3], &[&[0], &[1]], 2 * MIB);
    lab.world.run(async { drop(lab.volume(true).await) });
    let lab = lab.after(Stop::PowerCut, 1);
    let first_copies = [0, 1, 2].map(|page| LOG_AT + LOG_OFFSET + page * 8192);
    for at in first_copies {
        lab.world.overwrite(0, at, &[0; BLOCK]);
    }
    lab.world.run(async { drop(lab.volume(false).await) });
    for at in first_copies {
        let mut magic = [0; 4];
        lab.world.peek(0, at, &mut magic);
        assert_eq!(&magic, b"RFRL");
    }
}

#[test]
fn a_bad_page_in_the_log_of_a_returning_copy_adds_nothing_to_its_resync() {
    for number in 0..4 {
        let lab = lab_of(2);
        lab.record.lock().extent_bytes = Some(MIB);
        lab.world.run(async {
            let (devices, volume) = lab.volume(true).await;
            lab.detach(&volume, &devices, &[plex_uuid(0)])
                .await
                .unwrap();
            fill(&volume, AT, BLOCK, 1).await;
            bad_log_block(&lab, number);
            let mut next = VolumeRecord::clone(&volume.record());
            attach_all(&mut next);
            lab.attach(&volume, &devices, next, &[]).await;
            assert_eq!(volume.mirror().stale_count(plex_uuid(0)), 1, "{number}");
            lab.resync(&volume).await;
            assert!(lab.content(0) == lab.content(1));
        });
    }
}

::damage::also_unreadable! {
    settling_writes_flushes_and_reports_only_the_blocks_that_differ,
}
