//! Crashes, damage and conversion of a log with lists.

use super::*;
use crate::regions::Ranges;
use crate::regions::lists::{ACTIVE_LIST_BYTES, LISTS_BYTES, LISTS_OFFSET, MISSED_LIST_BYTES};

const BYTES: u64 = 16 * MIB;

/// Four regions of four extents each.
fn small(has_lists: bool) -> Lab {
    let lab = large(BYTES, false);
    lab.record.lock().region_bytes = 4 * MIB;
    lab.record.lock().extent_bytes = has_lists.then_some(MIB);
    lab
}

/// Opens the volume with both copies. Wherever they differ at `offsets`, it must be about to settle or fill them. Returns the
/// bytes of that work.
fn assert_differences_are_known(lab: &Lab, offsets: &[u64]) -> u64 {
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        let mut known = Ranges::default();
        let mut next = VolumeRecord::clone(&volume.record());
        if next.plexes.iter().all(Plex::is_attached) {
            known.extend(volume.mirror().active());
        } else {
            attach_all(&mut next);
            lab.attach(&volume, &devices, next, &[]).await;
        }
        for region in volume.mirror().stale_of(plex_uuid(1)).unwrap().iter() {
            known.extend(
                volume
                    .mirror()
                    .tracked()
                    .unwrap()
                    .tracker()
                    .missed_in(region),
            );
        }
        let images = [0, 1].map(|disk| lab.world.image(disk));
        for at in offsets {
            let mut blocks = [[0; 4096]; 2];
            images[0].read(DATA_AT + at, &mut blocks[0]);
            images[1].read(DATA_AT + at, &mut blocks[1]);
            assert!(
                blocks[0] == blocks[1] || known.iter().any(|it| it.contains(at)),
                "{at} is not in {known:?}"
            );
        }
        known.iter().map(|it| it.end - it.start).sum()
    })
}

#[test]
fn every_difference_is_known_after_a_crash_in_a_conversion_an_outage_or_a_resync() {
    let (lab, offsets) = (small(false), scattered(3, 12, BYTES));
    let mut records = vec![lab.record.lock().clone()];
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.world.record();
        for (step, offsets) in offsets.chunks(3).enumerate() {
            let mut next = VolumeRecord::clone(&volume.record());
            match step {
                0 => {}
                2 => lab
                    .detach(&volume, &devices, &[plex_uuid(1)])
                    .await
                    .unwrap(),
                1 => {
                    next.extent_bytes = Some(MIB);
                    let layout = volume.mirror().prepare_layout(&next, &devices).unwrap();
                    volume.publish(next, layout);
                }
                _ => {
                    attach_all(&mut next);
                    lab.attach(&volume, &devices, next, &[]).await;
                }
            }
            lab.world.mark(records.len() as u64);
            records.push(VolumeRecord::clone(&volume.record()));
            write_all(&volume, &offsets[..2]).await;
            volume.mirror().close_clean().await.unwrap();
            write_all(&volume, &offsets[2..]).await;
        }
        lab.resync(&volume).await;
    });
    lab.world.crashes(2, 9, |crash| {
        if crash.is_in_sample(4) {
            let after = lab.with_world(lab.world.with_images(crash.images));
            *after.record.lock() = records[crash.mark.unwrap_or(0) as usize].clone();
            assert_differences_are_known(&after, &offsets);
        }
    });
}

#[test]
fn damaged_lists_widen_the_work() {
    let (lab, offsets) = (small(true), [0, 2 * MIB, 5 * MIB]);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        for at in offsets {
            volume.mirror().close_clean().await.unwrap();
            fill(&volume, at, 4096, 1).await;
        }
    });
    let (exact, missed_at) = (MIB + (128 << 10), 2 * ACTIVE_LIST_BYTES);
    for (at, length, work) in [
        (0, ACTIVE_LIST_BYTES, exact),
        (ACTIVE_LIST_BYTES, ACTIVE_LIST_BYTES, exact),
        // The older and the newer copy of the missed list.
        (missed_at + MISSED_LIST_BYTES, 512, exact),
        (missed_at, 512, 8 * MIB),
        (0, LISTS_BYTES, BYTES),
    ] {
        let after = lab.after(Stop::Kill, 1);
        after
            .world
            .overwrite(0, LOG_AT + LISTS_OFFSET + at as u64, &vec![0; length]);
        assert_eq!(
            assert_differences_are_known(&after, &offsets),
            work,
            "{length} bytes at {at}"
        );
    }
}

#[test]
fn a_returning_copy_loses_the_writes_that_only_it_has() {
    let lab = small(true);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        let before = lab.world.image(0);
        fill(&volume, 5 * MIB, 4096, 1).await;
        lab.world.swap(0, before);
    });
    lab.record.lock().plexes[1].state = pool_config::PlexState::Detached {
        reason: "test".into(),
    };
    assert_eq!(
        assert_differences_are_known(&lab.after(Stop::Kill, 1), &[5 * MIB]),
        MIB
    );
}

#[test]
fn a_log_without_lists_or_without_room_in_them_has_whole_regions() {
    for has_lists in [false, true] {
        let lab = small(has_lists);
        lab.reports
            .active_budget
            .set_sector_extents(usize::from(!has_lists));
        lab.world
            .run(async { fill(&lab.volume(true).await.1, 5 * MIB, 4096, 1).await });
        let (mut version, mut lists) = ([0; 2], vec![0; LISTS_BYTES]);
        lab.world
            .image(0)
            .read(LOG_AT + LOG_OFFSET + 4, &mut version);
        lab.world.image(0).read(LOG_AT + LISTS_OFFSET, &mut lists);
        assert_eq!(
            (version, block::is_zero(&lists)),
            ([1 + u8::from(has_lists), 0], !has_lists)
        );
        assert_eq!(
            assert_differences_are_known(&lab.after(Stop::PowerCut, 1), &[5 * MIB]),
            4 * MIB
        );
    }
}

const OVERFLOW_AT: u64 = 46 * MIB;

/// The second copy misses writes, of which the missed list can hold only one. Later writes lie in the gaps that it has closed.
fn overflowed() -> (Lab, [u64; 5]) {
    let (lab, offsets) = (small(true), [0, 15, 7, 2, 9].map(|it| it * MIB));
    lab.record.lock().plexes[0].overflow = Some(extent(0, OVERFLOW_AT, 8192));
    lab.reports.active_budget.set_listed_runs(1);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        lab.world.record();
        for at in offsets {
            fill(&volume, at, 4096, 1).await;
            volume.mirror().close_clean().await.unwrap();
        }
    });
    (lab, offsets)
}

#[test]
fn the_overflow_area_keeps_the_work_exact_after_a_crash_at_any_moment() {
    let (lab, offsets) = overflowed();
    lab.world.crashes(2, 9, |crash| {
        if crash.is_in_sample(2) {
            let after = lab.with_world(lab.world.with_images(crash.images));
            // One extent may be active.
            let work = assert_differences_are_known(&after, &offsets);
            assert!(work <= MIB + 4 * (64 << 10), "{work}");
        }
    });
}

#[test]
fn a_damaged_or_outdated_overflow_area_widens_the_work() {
    let (lab, offsets) = overflowed();
    let mut area = vec![0; 8192];
    lab.world.image(0).read(OVERFLOW_AT, &mut area);
    let swapped = [&area[4096..], &area[..4096]].concat();
    let widened = 15 * MIB + (64 << 10);
    for (content, work) in [
        (area, 5 * (64 << 10)),
        (swapped, widened),
        (vec![0; 8192], widened),
    ] {
        let after = lab.after(Stop::Kill, 1);
        after.world.overwrite(0, OVERFLOW_AT, &content);
        assert_eq!(assert_differences_are_known(&after, &offsets), work);
    }
}
