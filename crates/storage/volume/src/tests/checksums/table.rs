//! Disks that damage or lose the checksums themselves, and the memory that checksums take.

use super::*;
use crate::checksums::area_bytes;

/// The pages of a small volume: the two copies of its directory, and its three leaves.
fn page(number: u64) -> Range<u64> {
    block_at(CHECKSUMS_AT + number * 4096)
}

fn wipe(lab: &Lab, disk: usize, pages: Range<u64>) {
    pages.for_each(|number| lab.world.overwrite(disk, page(number).start, &[0; BLOCK]));
}

#[test]
fn lost_checksums_are_reported_and_computed_again() {
    assert_eq!(area_bytes(BYTES), 5 * 4096);
    // The whole table, or only the leaves.
    for (pages, unprotected) in [(0..5, 0..BYTES), (2..5, 4_096_000..8_192_000)] {
        let lab = written(2);
        (0..2).for_each(|disk| wipe(&lab, disk, pages.clone()));
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            assert_eq!(read(&volume, AT, BLOCK).await, [1; BLOCK]);
            volume.mirror().sweep().await.unwrap();
            assert_eq!(
                findings(&lab),
                [(unprotected.clone(), FindingKind::Unprotected)]
            );
            let missing = volume.mirror().checksum_status().unwrap().missing_bytes;
            assert_eq!(missing, Some(unprotected.end - unprotected.start));
            assert_eq!(
                volume.mirror().next_without_checksums(0).await.unwrap(),
                Some(unprotected)
            );
            assert_eq!(
                verify(&volume, Repair::ByMajority).await,
                Compared::default()
            );
            assert_eq!(
                volume.mirror().next_without_checksums(0).await.unwrap(),
                None
            );
            (0..2).for_each(|plex| rot(&lab, plex, AT));
            assert!(is_refused(&volume, AT).await);
        });
    }
}

#[test]
fn a_copy_gets_its_checksums_back_from_the_other() {
    for disk in 0..2 {
        let lab = written(2);
        wipe(&lab, disk, 0..5);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            assert_eq!(verify(&volume, Repair::No).await, Compared::default());
        });
        let lab = lab.after(Stop::PowerCut, 1);
        lab.world.die(1 - disk);
        rot(&lab, disk, AT);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            assert!(is_refused(&volume, AT).await);
        });
    }
}

/// Makes region 5 of the second copy stale, and copies its data. The region becomes valid only with `finish`.
async fn copy_stale_region(mirror: &Mirror<SimDevice>) {
    let mut stale = Regions::new(9, false);
    stale.set(5);
    mirror.mark_stale(plex_uuid(1), &stale).await.unwrap();
    mirror.sync_region(5, &Unpaced).await.unwrap();
}

/// Fills the second copy, which has no checksums, while the first disk meets `effect` at one write of its own checksums. Returns
/// whether the first attempt has made the copy valid.
fn fills_at_once(lab: &Lab, effect: Effect) -> bool {
    wipe(lab, 1, 0..5);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let mirror = volume.mirror();
        copy_stale_region(mirror).await;
        let fault = Fault::new(effect).on(Operations::CHANGES).once();
        lab.world.inject(0, fault.range(page(0).start..page(4).end));
        let is_valid = mirror.finish(&[5]).await.is_ok();
        // The keeper may try again while the disk still works on the write.
        assert_eq!(mirror.finish(&[5]).await.is_ok(), is_valid);
        lab.world.clock().sleep(2 * HANG_LIMIT).await;
        lab.resync(&volume).await;
        is_valid
    })
}

#[test]
fn a_new_copy_gets_its_checksums_although_its_source_is_slow() {
    let lab = written(2);
    assert!(!fills_at_once(&lab, Effect::Hang(Some(2 * HANG_LIMIT))));
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.die(0);
    rot(&lab, 1, AT);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        assert!(is_refused(&volume, AT).await);
    });
}

#[test]
fn data_is_copied_from_a_disk_that_refuses_its_checksums() {
    assert!(fills_at_once(&written(2), Effect::Error));
}

#[test]
fn data_is_copied_from_a_disk_that_refuses_its_checksums_slowly() {
    let lab = written(2);
    wipe(&lab, 1, 0..5);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let mirror = volume.mirror();
        copy_stale_region(mirror).await;
        let fault = Fault::new(Effect::HangAndLoss(2 * HANG_LIMIT)).on(Operations::CHANGES);
        lab.world.inject(0, fault.range(page(0).start..page(4).end));
        let mut attempts = 1;
        while mirror.finish(&[5]).await.is_err() {
            attempts += 1;
            assert!(attempts < 20, "the copy never becomes valid");
            lab.world.clock().sleep(6 * HANG_LIMIT).await;
        }
        assert!(attempts > 1);
        assert_eq!(mirror.stale_count(plex_uuid(1)), 0);
    });
}

#[test]
fn a_directory_that_only_the_cache_has_is_stored_again() {
    let lab = written(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        volume.mirror().sweep().await.unwrap();
        wipe(&lab, 0, 0..2);
        let compared = volume
            .mirror()
            .compare_region(0, Repair::No, &[], &Unpaced)
            .await;
        assert_eq!(compared.unwrap(), Compared::default());
        lab.reports.checksum_memory.empty_cache();
        volume.mirror().sweep().await.unwrap();
        assert_eq!(findings(&lab), []);
        rot(&lab, 0, AT);
        assert!(is_refused(&volume, AT).await);
    });
}

#[test]
fn a_lost_write_of_any_page_never_calls_good_data_damaged() {
    for (copies, number) in [1, 2]
        .into_iter()
        .flat_map(|copies| [0, 1, 3].map(|number| (copies, number)))
    {
        let mut lab = written(copies);
        for byte in [2, 3] {
            lab.world.run(async {
                let (_devices, volume) = lab.volume(false).await;
                if byte == 2 {
                    lab.world.inject(
                        0,
                        Fault::new(Effect::Lose)
                            .on(Operations::CHANGES)
                            .range(page(number))
                            .once(),
                    );
                }
                // The second round stores the leaf again, for another block.
                fill(&volume, AT + u64::from(byte - 2) * 4096, BLOCK, byte).await;
                volume.mirror().close_clean().await.unwrap();
                lab.reports.checksum_memory.empty_cache();
                assert_eq!(read(&volume, AT, BLOCK).await, [2; BLOCK]);
                let is_only_leaf = (copies, number) == (1, 3);
                let is_as_expected = |(_, kind): &(_, FindingKind)| {
                    is_only_leaf && *kind == FindingKind::Unprotected
                };
                assert!(findings(&lab).iter().all(is_as_expected));
            });
            lab = lab.after(Stop::PowerCut, 1);
        }
    }
}

#[test]
fn a_copy_that_was_away_has_no_vote_until_it_has_the_new_checksums() {
    let lab = written(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        fill(&volume, AT, BLOCK, 2).await;
        volume.mirror().close_clean().await.unwrap();
        let mut next = VolumeRecord::clone(&volume.record());
        attach_all(&mut next);
        lab.attach(&volume, &devices, next, &[]).await;
    });
    let early = lab.after(Stop::PowerCut, 1);
    wipe(&early, 0, 0..2);
    early.world.run(async {
        let (_devices, volume) = early.volume(false).await;
        assert_eq!(read(&volume, AT, BLOCK).await, [2; BLOCK]);
    });
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        lab.resync(&volume).await;
        lab.detach(&volume, &devices, &[plex_uuid(0)])
            .await
            .unwrap();
        lab.reports.checksum_memory.empty_cache();
        assert_eq!(read(&volume, AT, BLOCK).await, [2; BLOCK]);
        assert_eq!(findings(&lab), []);
    });
}

#[test]
fn a_table_that_cannot_be_read_does_not_stop_reads() {
    let lab = written(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        lab.world.inject(
            0,
            Fault::new(Effect::Error)
                .on(Operations::READS)
                .range(page(0).start..page(4).end),
        );
        assert_eq!(read(&volume, AT, BLOCK).await, [1; BLOCK]);
        assert_eq!(findings(&lab), [(0..BYTES, FindingKind::Unprotected)]);
    });
}

#[test]
fn zeroes_need_no_leaf_and_a_write_reads_no_page() {
    let lab = written(2);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let memory = &lab.reports.checksum_memory;
        fill(&volume, AT, BLOCK, 2).await;
        volume.write_zeroes(0, BYTES, true).await.unwrap();
        assert_eq!(memory.usage().pages_read, 0);
        for disk in 0..2 {
            lab.world.inject(
                disk,
                Fault::new(Effect::Error)
                    .on(Operations::CHANGES)
                    .range(page(2).start..page(4).end),
            );
        }
        volume.mirror().close_clean().await.unwrap();
        assert!(volume.mirror().dirty().is_empty() && !volume.mirror().has_checksum_work());
        assert_eq!(memory.usage().changed_bytes, 0);
    });
}

#[test]
fn changes_stay_within_their_limit_even_if_they_cannot_be_stored() {
    let lab = written(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let memory = &lab.reports.checksum_memory;
        memory.set_changed_bytes(1024);
        let mut at = 0;
        let refusal = loop {
            if let Err(error) = volume.write(at, vec![2; BLOCK].into()).await {
                break error;
            }
            at += 4096;
        };
        assert!(
            matches!(refusal, VolumeError::WritesRefused { .. }),
            "{refusal}"
        );
        assert!(memory.usage().changed_bytes < 2048);
        // The region is not idle.
        volume.mirror().sweep().await.unwrap();
        assert_eq!(
            (
                memory.usage().changed_bytes,
                volume.mirror().dirty().count_ones()
            ),
            (0, 1)
        );
        fill(&volume, at, BLOCK, 2).await;
        drop(volume);
        assert_eq!(memory.usage().changed_bytes, 0);
    });
}

#[test]
fn checksums_are_not_lost_while_the_copy_that_has_them_hangs() {
    for pages in [0..2, 2..5] {
        let lab = written(2);
        wipe(&lab, 1, pages.clone());
        (0..2).for_each(|plex| rot(&lab, plex, AT));
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            let hang = Fault::new(Effect::Hang(Some(2 * HANG_LIMIT))).on(Operations::READS);
            lab.world.inject(
                0,
                hang.range(page(pages.start).start..page(pages.end).start)
                    .times(2),
            );
            assert!(is_refused(&volume, AT).await);
        });
    }
}

#[test]
fn a_volume_that_cannot_store_its_checksums_leaves_half_of_the_memory_to_others() {
    let lab = written(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let memory = &lab.reports.checksum_memory;
        memory.set_changed_bytes(8192);
        lab.world.inject(
            0,
            Fault::new(Effect::Error)
                .on(Operations::CHANGES)
                .range(page(0).start..page(5).start),
        );
        fill(&volume, AT, BLOCK, 2).await;
        volume.mirror().close_clean().await.unwrap_err();
        let mut at = 0;
        while volume.write(at, vec![2; BLOCK].into()).await.is_ok() {
            at += 4096;
        }
        assert!((4096..6144).contains(&memory.usage().changed_bytes));
    });
}

#[test]
fn one_damaged_read_does_not_become_the_checksum_of_a_good_block() {
    let lab = written(1);
    wipe(&lab, 0, 0..5);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let (disk, at) = place(&lab, 0, AT);
        lab.world.inject(
            disk,
            Fault::new(Effect::Corrupt(1))
                .on(Operations::READS)
                .range(block_at(at))
                .once(),
        );
        verify(&volume, Repair::No).await;
        assert_eq!(
            volume.mirror().checksum_status().unwrap().missing_bytes,
            Some(0)
        );
        assert!(try_read(&volume, AT, MIB as usize).await.is_ok());
    });
}

#[test]
fn a_checksum_that_was_unreadable_during_a_partial_write_does_not_come_back() {
    for failed_reads in [1, 2] {
        let lab = written(1);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            let fault = Fault::new(Effect::Error)
                .on(Operations::READS)
                .range(page(3));
            lab.world.inject(0, fault.times(failed_reads));
            fill(&volume, AT, 512, 2).await;
            assert_eq!(
                findings(&lab).is_empty(),
                failed_reads == 1,
                "one failed read loses nothing"
            );
            lab.reports.checksum_memory.empty_cache();
            assert_eq!(read(&volume, AT, 1024).await, [[2; 512], [1; 512]].concat());
        });
    }
}

#[test]
fn a_block_is_marked_although_one_copy_cannot_store_its_checksums() {
    let lab = written(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        drop(simulation::spawn(lab.clone().keep(volume.clone(), devices)));
        let fault = Fault::new(Effect::Error).on(Operations::CHANGES);
        lab.world.inject(1, fault.range(page(2).start..page(4).end));
        crate::damage::MarksDamage::mark_damaged(volume.mirror(), block_at(AT))
            .await
            .unwrap();
        assert!(!volume.record().plexes[1].is_attached());
    });
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.run(async {
        assert!(is_refused(&lab.volume(false).await.1, AT).await);
    });
}

#[test]
fn a_block_is_marked_when_an_abandoned_operation_on_its_disk_has_ended() {
    let lab = written(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        let (device, second) = (&devices[&disk_uuid(1)], std::time::Duration::from_secs(1));
        let fault = Fault::new(Effect::Hang(Some(3 * second)));
        lab.world.inject(1, fault.once());
        let writing = device.write(place(&lab, 1, 0).1, block::aligned_buffer(BLOCK).freeze());
        let written = lab.world.clock().at_most(second, writing).await;
        assert!(written.is_none(), "{written:?}");
        assert_eq!(device.abandoned(), 1);
        crate::damage::MarksDamage::mark_damaged(volume.mirror(), block_at(AT))
            .await
            .unwrap();
        assert_eq!(device.abandoned(), 0);
        assert!(is_refused(&volume, AT).await);
    });
}

#[test]
fn a_block_is_marked_although_a_copy_stalls_that_cannot_be_detached() {
    let lab = written(2);
    lab.world.run(async {
        // No keeper runs, so the copy stays attached, as the last current one does.
        let (_devices, volume) = lab.volume(false).await;
        let stall = Effect::Hang(Some(std::time::Duration::from_secs(7)));
        let fault = Fault::new(stall).on(Operations::CHANGES).once();
        lab.world.inject(0, fault.range(page(2).start..page(4).end));
        crate::damage::MarksDamage::mark_damaged(volume.mirror(), block_at(AT))
            .await
            .unwrap();
    });
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.run(async {
        assert!(is_refused(&lab.volume(false).await.1, AT).await);
    });
}

::damage::also_unreadable! {
    lost_checksums_are_reported_and_computed_again,
    a_copy_gets_its_checksums_back_from_the_other,
    a_directory_that_only_the_cache_has_is_stored_again,
    checksums_are_not_lost_while_the_copy_that_has_them_hangs,
}
