//! The work of a large mirror follows what was written.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use block::simulation::{Effect, Fault, Operations, Stop, spawn};
use random::Random;

use super::lab::*;
use super::*;
use crate::regions::lists::{ACTIVE_LIST_BYTES, LISTS_OFFSET};
use crate::regions::log_page::LOG_OFFSET;
use crate::regions::{ACTIVE_BYTES, EXTENT_BYTES};

mod crashes;

const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const DATA_AT: u64 = 64 * MIB;

/// A volume with two copies and the default units.
fn large(bytes: u64, has_checksums: bool) -> Lab {
    let mut lab = Lab::new(1, &[], &[&[0], &[1]], 4 * MIB);
    if has_checksums {
        lab = lab.with_checksums();
    }
    let mut record = lab.record.lock();
    record.size_bytes = bytes;
    record.region_bytes = region_bytes_for(bytes);
    record.extent_bytes = Some(EXTENT_BYTES);
    let area_bytes = crate::checksums::area_bytes(bytes).next_multiple_of(MIB);
    for (disk, plex) in record.plexes.iter_mut().enumerate() {
        lab.world.add(DATA_AT + bytes + area_bytes, 512);
        plex.columns[0].extents = vec![extent(disk, DATA_AT, bytes)];
        if let Some(area) = &mut plex.checksums {
            area.extents = vec![extent(disk, DATA_AT + bytes, area_bytes)];
        }
    }
    drop(record);
    lab
}

/// What has landed on the second disk.
#[derive(Default)]
struct Landed {
    bytes: AtomicU64,
    writes: AtomicU64,
    log_writes: AtomicU64,
}

fn count(lab: &Lab) -> Arc<Landed> {
    let landed = Arc::new(Landed::default());
    let counts = landed.clone();
    lab.world.observe(move |landing| {
        if landing.disk == 1 {
            let is_log =
                (LOG_AT + LOG_OFFSET..LOG_AT + PLEX_LOG_BYTES).contains(&landing.offset_bytes);
            counts.bytes.fetch_add(landing.length_bytes, Relaxed);
            counts.writes.fetch_add(1, Relaxed);
            counts.log_writes.fetch_add(is_log.into(), Relaxed);
        }
    });
    landed
}

fn scattered(seed: u64, count: usize, bytes: u64) -> Vec<u64> {
    let mut random = Random::new(seed);
    Vec::from_iter((0..count).map(|_| random.within(0..bytes / 4096) * 4096))
}

/// Writes a block at each offset, 32 at a time.
async fn write_all(volume: &Volume<SimDevice>, offsets: &[u64]) {
    for batch in offsets.chunks(32) {
        futures_util::future::join_all(batch.iter().map(|at| fill(volume, *at, 4096, 1))).await;
    }
}

/// Sweeps as the keeper does.
fn keep_sweeping(lab: &Lab, volume: &Arc<Volume<SimDevice>>) {
    let (lab, volume) = (lab.clone(), volume.clone());
    drop(spawn(async move {
        loop {
            let listener = lab.reports.listen();
            if !volume.mirror().wants_room() {
                lab.world
                    .clock()
                    .at_most(Duration::from_secs(2), listener)
                    .await;
            }
            volume.mirror().sweep().await.unwrap();
        }
    }));
}

fn active_bytes(volume: &Volume<SimDevice>) -> u64 {
    volume
        .mirror()
        .active()
        .iter()
        .map(|it| it.end - it.start)
        .sum()
}

async fn bring_back(lab: &Lab, volume: &Volume<SimDevice>, devices: &Devices) {
    let mut next = VolumeRecord::clone(&volume.record());
    attach_all(&mut next);
    lab.attach(volume, devices, next, &[]).await;
    lab.resync(volume).await;
}

#[test]
fn a_returning_copy_is_sent_what_it_has_missed_even_after_a_restart() {
    // The directory of so many checksums takes seconds.
    let (lab, offsets) = (
        large(10 * TIB, random::is_long()),
        scattered(1, 1000, 10 * TIB),
    );
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        write_all(&volume, &offsets).await;
        assert_eq!(
            volume
                .mirror()
                .missed_bytes(&volume.mirror().stale_of(plex_uuid(1)).unwrap()),
            1000 * (64 << 10)
        );
        volume.mirror().close_clean().await.unwrap();
    });
    let lab = lab.after(Stop::PowerCut, 1);
    let landed = count(&lab);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        bring_back(&lab, &volume, &devices).await;
    });
    let sent = landed.bytes.load(Relaxed);
    println!("{} MiB were sent", sent / MIB);
    assert!(sent <= 128 * MIB);
    let (image, mut block) = (lab.world.image(1), [0; 4096]);
    for at in offsets {
        image.read(DATA_AT + at, &mut block);
        assert!(block == [1; 4096], "at {at}");
    }
}

#[test]
fn more_missed_ranges_than_the_list_holds_stay_exact_in_memory_and_covered_on_disk() {
    let (lab, offsets) = (large(10 * TIB, false), scattered(2, 4000, 10 * TIB));
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        for part in offsets.chunks(1000) {
            write_all(&volume, part).await;
            volume.mirror().close_clean().await.unwrap();
        }
        let stale = volume.mirror().stale_of(plex_uuid(1)).unwrap();
        assert!(volume.mirror().missed_bytes(&stale) <= 4000 * (64 << 10));
        let (_devices, volume) = lab.volume(false).await;
        println!(
            "{} MiB are missed after a restart",
            volume.mirror().missed_bytes(&stale) / MIB
        );
        let tracked = volume.mirror().tracked().unwrap();
        for at in &offsets {
            let missed = tracked.tracker().missed_in((at / GIB) as u32);
            assert!(missed.iter().any(|it| it.contains(at)), "at {at}");
        }
    });
}

#[test]
fn a_copy_that_leaves_a_busy_volume_is_not_sent_whole_extents() {
    let lab = large(10 * TIB, false);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        write_all(&volume, &scattered(1, 32, 10 * TIB)).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        let landed = count(&lab);
        bring_back(&lab, &volume, &devices).await;
        assert_eq!(landed.bytes.load(Relaxed) / MIB, 2);
    });
}

#[test]
fn a_crash_leaves_only_the_written_extents_unsettled() {
    for bytes in [10 * TIB, 16_000 * TIB] {
        let lab = large(bytes, false);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(true).await;
            write_all(&volume, &scattered(1, 200, bytes)).await;
        });
        let lab = lab.after(Stop::PowerCut, 1);
        lab.world.run(async {
            assert_eq!(
                lab.volume(false).await.1.mirror().unsettled_bytes(),
                800 * MIB
            );
        });
    }
}

#[test]
fn random_writes_stay_within_the_budget_and_share_their_log_writes() {
    let lab = large(TIB, false);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        keep_sweeping(&lab, &volume);
        let (landed, start) = (count(&lab), lab.world.time());
        for part in scattered(1, 3200, TIB).chunks(320) {
            write_all(&volume, part).await;
            assert!(active_bytes(&volume) <= ACTIVE_BYTES);
        }
        let log_writes = landed.log_writes.load(Relaxed);
        println!("{log_writes} log writes in {:?}", lab.world.time() - start);
        assert!(log_writes < 3200 / 7);
        assert_eq!(
            lab.reports.active_budget.used_bytes(),
            active_bytes(&volume)
        );
        volume.mirror().close_clean().await.unwrap();
        assert_eq!(lab.reports.active_budget.used_bytes(), 0);
    });
}

#[test]
fn a_limit_that_covers_the_working_set_ends_the_log_writes_and_bounds_a_crash() {
    for bytes in [TIB, 10 * TIB] {
        let (lab, limit) = (large(bytes, false), 24 * GIB + 16 * GIB);
        lab.reports.active_budget.set_limit(limit);
        let offsets = scattered(1, 640, 24 * GIB);
        let lab = lab.world.run(async {
            let (_devices, volume) = lab.volume(true).await;
            keep_sweeping(&lab, &volume);
            let everywhere = Vec::from_iter((0..24 * GIB).step_by(EXTENT_BYTES as usize));
            write_all(&volume, &everywhere[..320]).await;
            assert_eq!(volume.thin().log_wait_percent(), Some(100));
            write_all(&volume, &everywhere[320..]).await;
            let landed = count(&lab);
            for part in offsets.chunks(32).cycle().take(40) {
                write_all(&volume, part).await;
                lab.world.clock().sleep(Duration::from_secs(1)).await;
            }
            assert_eq!(landed.writes.load(Relaxed), 40 * 32);
            assert!(volume.thin().log_wait_percent().unwrap() < 30);
            let crashed = lab.after(Stop::PowerCut, 1);

            for part in scattered(2, 640, bytes).chunks(32) {
                write_all(&volume, part).await;
                assert!(active_bytes(&volume) <= limit);
            }
            volume.mirror().close_clean().await.unwrap();
            assert_eq!(lab.reports.active_budget.used_bytes(), 0);
            assert_eq!(volume.thin().log_wait_percent(), None);
            crashed
        });
        lab.world.run(async {
            lab.reports.active_budget.set_limit(limit);
            let (_devices, volume) = lab.volume(false).await;
            let unsettled = volume.mirror().unsettled_bytes();
            assert!(lab.reports.active_budget.used_bytes() >= unsettled);
            assert!((24 * GIB..=limit).contains(&unsettled), "{unsettled}");
        });
    }
}

#[test]
fn a_busy_volume_keeps_the_extents_that_it_uses_and_no_others() {
    let lab = large(100 * GIB, true);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        keep_sweeping(&lab, &volume);
        fill(&volume, 50 * GIB, 4096, 1).await;
        write_all(
            &volume,
            &Vec::from_iter((0..512).map(|it| it * EXTENT_BYTES)),
        )
        .await;
        let landed = count(&lab);
        for at in scattered(1, 6500, 2 * GIB) {
            fill(&volume, at, 4096, 2).await;
            lab.world.clock().sleep(Duration::from_millis(10)).await;
        }
        let writes = landed.writes.load(Relaxed);
        println!("{writes} disk writes for 6500");
        assert!(writes <= 6500 * 11 / 10);
        assert_eq!(volume.mirror().active().last().unwrap().end, 2 * GIB);
    });
}

#[test]
fn extents_are_marked_ahead_of_a_sequential_writer() {
    let lab = large(TIB, false);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        let landed = count(&lab);
        for at in 0..1024 {
            volume.write_zeroes(at * MIB, MIB, true).await.unwrap();
        }
        let log_writes = landed.log_writes.load(Relaxed);
        assert!(log_writes <= 2 * 12, "{log_writes}");
    });
}

#[test]
fn a_volume_without_room_delays_neither_a_fence_nor_another_volume() {
    let (lab, mut other) = (large(TIB, false), large(TIB, false));
    other.reports = lab.reports.clone();
    lab.reports.active_budget.set_limit(20 * EXTENT_BYTES);
    let offsets = scattered(1, 16, TIB);
    // It is never swept, as if its disks hung.
    let _full = lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        write_all(&volume, &offsets).await;
        let fenced_at = lab.world.time() + Duration::from_secs(1);
        let is_fenced = || lab.world.time() >= fenced_at;
        let writer = crate::layer::Writer::Guest(&is_fenced);
        let written = volume.write_waiting(0, vec![1; 4096].into(), writer).await;
        assert!(matches!(written, Err(VolumeError::Withdrawn)));
        assert!(lab.world.time() < fenced_at + Duration::from_millis(10));
        assert!(volume.mirror().wants_room());
        volume
    });
    other.world.run(async {
        let (_devices, volume) = other.volume(true).await;
        for at in &offsets[..3] {
            let writer = crate::layer::Writer::Guest(&|| true);
            volume
                .write_waiting(*at, vec![1; 4096].into(), writer)
                .await
                .unwrap();
        }
    });
}

#[test]
fn a_repeated_log_write_leaves_the_newest_missed_list_alone() {
    let lab = large(TIB, false);
    let active = LOG_AT + LISTS_OFFSET..LOG_AT + LISTS_OFFSET + 2 * ACTIVE_LIST_BYTES as u64;
    let missed = active.end..LOG_AT + PLEX_LOG_BYTES;
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        fill(&volume, 0, 4096, 1).await;
        let (sender, written) = std::sync::mpsc::channel();
        lab.world.observe(move |landing| {
            if missed.contains(&landing.offset_bytes) {
                sender.send(landing.offset_bytes).unwrap();
            }
        });
        lab.world.inject(
            0,
            Fault::new(Effect::Error)
                .on(Operations::CHANGES)
                .range(active),
        );
        volume.mirror().close_clean().await.unwrap_err();
        lab.world.clear_faults(0);
        fill(&volume, GIB, 4096, 1).await;
        assert_ne!(written.try_recv().unwrap(), written.try_recv().unwrap());
    });
}

#[test]
fn a_new_extent_rewrites_one_page_of_each_copy_of_the_list() {
    let lab = large(TIB, false);
    let (landed, offsets) = (count(&lab), Vec::from_iter((1..=40).map(|it| it * GIB)));
    let active = lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        fill(&volume, 0, 4096, 1).await;
        let before = landed.bytes.load(Relaxed);
        for at in &offsets {
            fill(&volume, *at, 4096, 1).await;
        }
        assert_eq!(landed.bytes.load(Relaxed) - before, 40 * 3 * 4096);
        volume.mirror().active()
    });
    let lab = lab.after(Stop::PowerCut, 1);
    assert_eq!(
        lab.world
            .run(async { lab.volume(false).await.1.mirror().active() }),
        active
    );
}
