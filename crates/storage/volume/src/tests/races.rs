//! Orders of events that random tests rarely find.

use crate::regions::compare::Repair;
use std::cell::Cell;
use std::time::Duration;

use futures_lite::future::{or, pending, poll_once};

use super::lab::*;
use super::*;
use crate::regions::Regions;
use crate::regions::log_page::{LOG_BYTES, LOG_OFFSET};
use block::simulation::{Effect, Fault, Operations, Stop, spawn};
use pool_config::PlexState;

/// Where the first MiB of the volume is on each disk.
const FIRST: std::ops::Range<u64> = 20 * MIB..21 * MIB;

fn lab(plexes: usize) -> Lab {
    let disks: [&[usize]; 3] = [&[0], &[1], &[2]];
    Lab::new(1, &[512; 3][..plexes], &disks[..plexes], 4 * MIB)
}

fn on_changes(effect: Effect, range: std::ops::Range<u64>) -> Fault {
    Fault::new(effect).on(Operations::CHANGES).range(range)
}

fn region(region: u32) -> Regions {
    let mut regions = Regions::new(4, false);
    regions.set(region);
    regions
}

/// The byte that the first block is full of.
async fn first_byte(volume: &Volume<SimDevice>) -> u8 {
    let block = read(volume, 0, 4096).await;
    assert!(block.iter().all(|byte| *byte == block[0]), "torn");
    block[0]
}

/// The record with a plex taken out of it or with another state.
fn with(volume: &Volume<SimDevice>, change: impl FnOnce(&mut Vec<Plex>)) -> VolumeRecord {
    let mut next = VolumeRecord::clone(&volume.record());
    change(&mut next.plexes);
    next
}

async fn publish(lab: &Lab, volume: &Volume<SimDevice>, devices: &Devices, next: VolumeRecord) {
    let layout = volume.mirror().prepare_layout(&next, devices).unwrap();
    lab.commit(&next).await;
    volume.publish(next, layout);
}

fn back(plex: usize) -> impl FnOnce(&mut Vec<Plex>) {
    move |plexes| plexes[plex].state = PlexState::Attached
}

/// An intent that cannot be erased on a plex is replayed after a crash, as long as the configuration has that plex. Until the
/// detach is committed, no write that the replay would undo may be acknowledged.
#[test]
fn no_replay_undoes_a_write_acknowledged_while_a_plex_was_leaving() {
    let lab = lab(2);
    let answered = Cell::new(false);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        fill(&volume, 0, 4096, 1).await;
        let intent_slots = LOG_AT..LOG_AT + LOG_OFFSET;
        lab.world
            .inject(1, on_changes(Effect::Error, intent_slots).after(1));
        let client = async {
            volume.write_atomic(0, vec![2; 4096].into()).await.unwrap();
            fill(&volume, 0, 4096, 3).await;
            volume.flush().await.unwrap();
            answered.set(true);
            pending::<()>().await;
        };
        let keeper = async {
            lab.reports.listen().await;
            volume.mirror().begin_detach(&[plex_uuid(1)]).await.unwrap();
            // The commit takes its time, and then there is a crash.
            lab.world.clock().sleep(Duration::from_secs(2)).await;
        };
        or(client, keeper).await;
    });
    let lab = lab.after(Stop::Kill, 1);
    lab.world.clear_faults(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        let expected = if answered.get() { 3 } else { 2 };
        assert_eq!(first_byte(&volume).await, expected);
    });
}

/// A healthy plex that was removed misses later writes. An operation that still has the older layout must not copy from it.
#[test]
fn nothing_is_settled_from_a_plex_that_was_removed() {
    let lab = lab(3);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        fill(&volume, 0, 4096, 1).await;
        volume.flush().await.unwrap();
    });
    let lab = lab.after(Stop::Kill, 1);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        assert_eq!(volume.mirror().unsettled().to_vec(), [0]);
        let old = volume.mirror().layout().unwrap();
        let next = with(&volume, |plexes| drop(plexes.remove(0)));
        publish(&lab, &volume, &devices, next).await;
        fill(&volume, 0, 4096, 2).await;
        let tracker = old.tracker.clone().unwrap();
        volume
            .mirror()
            .settle(&old, &tracker, 0..4096)
            .await
            .unwrap();
        drop(old);
        assert_eq!(first_byte(&volume).await, 2);
        assert_eq!(lab.content(0)[0], 2);
        assert_eq!(lab.content(1)[0], 2);
    });
}

/// The volume itself writes data that it has read: to settle a chunk, to repair a difference, or to rewrite an unreadable
/// range. Meanwhile the source plex is removed, and a client writes to the remaining one.
#[test]
fn nothing_old_lands_after_a_write_to_the_only_plex_that_is_left() {
    for what in 0..3 {
        let lab = lab(2);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(true).await;
            fill(&volume, 0, 4096, 1).await;
            volume.flush().await.unwrap();
            if what > 0 {
                volume.mirror().close_clean().await.unwrap();
            }
        });
        let lab = lab.after(Stop::Kill, 1);
        if what < 2 {
            lab.world.rot(1, FIRST.start + 5, 3);
        }
        lab.world.run(async {
            let (devices, volume) = lab.volume(false).await;
            let slow = Effect::Hang(Some(Duration::from_millis(500)));
            lab.world.inject(1, on_changes(slow, FIRST).once());
            if what == 2 {
                let unread = Fault::new(Effect::Error).on(Operations::READS);
                lab.world.inject(1, unread.range(FIRST).once());
            }
            let there = volume.clone();
            let own = spawn(async move {
                match what {
                    1 => {
                        let believed = Repair::Believing(plex_uuid(0));
                        let found = there
                            .mirror()
                            .compare_region(0, believed, &[], &Unpaced)
                            .await
                            .unwrap();
                        assert!(found.mismatches[0].repaired);
                    }
                    2 => {
                        // One of them goes to the plex that cannot be read.
                        let other = read(&there, 0, 4096);
                        futures_lite::future::zip(read(&there, 0, 4096), other).await;
                    }
                    _ => drop(read(&there, 0, 4096).await),
                }
            });
            let clock = lab.world.clock();
            clock.sleep(Duration::from_millis(100)).await;
            let next = with(&volume, |plexes| drop(plexes.remove(0)));
            publish(&lab, &volume, &devices, next).await;
            assert!(!own.is_done(), "{what}: it is to be under way");
            volume.mirror().drop_region_log(&devices).unwrap();
            fill(&volume, 0, 4096, 2).await;
            own.await;
            assert_eq!(first_byte(&volume).await, 2, "{what}");
            volume.drained().await;
            volume.mirror().drop_region_log(&devices).unwrap();
            assert_eq!(volume.mirror().regions(), 0);
            assert_eq!(first_byte(&volume).await, 2, "{what}");
        });
    }
}

/// The device with the only valid copy of a region is missing at one start. No data is lost.
#[test]
fn the_only_copy_of_a_region_is_not_detached_at_open() {
    let lab = lab(2);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        fill(&volume, 0, 4096, 1).await;
        volume
            .mirror()
            .mark_stale(plex_uuid(1), &region(0))
            .await
            .unwrap();
        fill(&volume, 0, 4096, 2).await;
        volume.flush().await.unwrap();
    });
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.die(0);
    lab.world.run(async {
        let (devices, volume) = lab.opened(false).await;
        let going: Vec<Uuid> = volume
            .mirror()
            .to_detach()
            .into_iter()
            .map(|(uuid, _)| uuid)
            .collect();
        assert_eq!(going, [plex_uuid(0)]);
        drop(lab.detach(&volume, &devices, &going).await);
    });
    lab.world.revive(0);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        let next = with(&volume, back(0));
        lab.attach(&volume, &devices, next, &[]).await;
        assert_eq!(first_byte(&volume).await, 2);
        lab.resync(&volume).await;
        assert!(lab.content(0) == lab.content(1));
    });
}

/// A region is made dirty while a joining plex becomes attached. The log and the visible sets must agree afterwards.
#[test]
fn a_write_while_a_plex_joins_can_be_copied_to_it() {
    let lab = lab(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        let next = with(&volume, back(1));
        volume
            .mirror()
            .prepare_attach(&next, &devices, &[])
            .await
            .unwrap();
        publish(&lab, &volume, &devices, next).await;
        let mut write = Box::pin(volume.write(0, vec![1; 4096].into()));
        assert!(poll_once(&mut write).await.is_none());
        volume.drained().await;
        write.await.unwrap();
        for number in 0..4 {
            volume.mirror().sync_region(number, &Unpaced).await.unwrap();
            volume.mirror().finish(&[number]).await.unwrap();
        }
        assert_eq!(volume.mirror().stale_count(plex_uuid(1)), 0);
        assert!(lab.content(0) == lab.content(1));
    });
}

/// An attach blocks the detach of another plex. So it must not wait for a write that waits for that detach.
#[test]
fn attaching_does_not_wait_for_a_write_that_waits_for_a_detach() {
    let lab = lab(3);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.world.inject(1, on_changes(Effect::Hang(None), FIRST));
        let mut write = Box::pin(volume.write(0, vec![1; 4096].into()));
        let clock = lab.world.clock();
        let wait = clock.sleep(Duration::from_millis(100));
        or(async { drop((&mut write).await) }, wait).await;
        lab.detach(&volume, &devices, &[plex_uuid(2)])
            .await
            .unwrap();
        let next = with(&volume, back(2));
        let attach = async {
            Some(
                volume
                    .mirror()
                    .prepare_attach(&next, &devices, &[])
                    .await
                    .is_ok(),
            )
        };
        let late = async {
            clock.sleep(4 * HANG_LIMIT).await;
            None
        };
        assert_eq!(or(attach, late).await, Some(false));
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        write.await.unwrap();
        volume
            .mirror()
            .prepare_attach(&next, &devices, &[])
            .await
            .unwrap_err();
        lab.world.resume(1);
    });
}

/// A write that fails on the only valid plex and not on the one that is being filled.
#[test]
fn a_plex_that_has_a_failed_write_is_filled_again() {
    let lab = lab(2);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        fill(&volume, 0, 4096, 1).await;
        volume
            .mirror()
            .mark_stale(plex_uuid(1), &region(0))
            .await
            .unwrap();
        volume.mirror().sync_region(0, &Unpaced).await.unwrap();
        lab.world.inject(0, on_changes(Effect::Error, FIRST).once());
        assert!(volume.write(0, vec![2; 4096].into()).await.is_err());
        volume.mirror().finish(&[0]).await.unwrap();
        let first = first_byte(&volume).await;
        lab.resync(&volume).await;
        read(&volume, 0, 4096).await;
        assert_eq!(lab.content(0)[0], first);
        assert_eq!(lab.content(1)[0], first);
    });
}

/// Only the intent of an atomic write is durable. A detached plex misses the data that the replay writes.
#[test]
fn a_replay_is_missed_by_a_detached_plex() {
    for seed in 0..10 {
        let lab = lab(2);
        lab.world.run(async {
            let (devices, volume) = lab.volume(true).await;
            fill(&volume, 0, 4096, 1).await;
            volume.mirror().close_clean().await.unwrap();
            lab.detach(&volume, &devices, &[plex_uuid(1)])
                .await
                .unwrap();
            let log = LOG_AT + LOG_OFFSET;
            let log = log..log + LOG_BYTES as u64;
            lab.world.inject(0, on_changes(Effect::Hang(None), log));
            let atomic = volume.write_atomic(0, vec![2; 4096].into());
            let clock = lab.world.clock();
            let wait = clock.sleep(Duration::from_millis(500));
            or(async { drop(atomic.await) }, wait).await;
        });
        let lab = lab.after(Stop::PowerCut, seed);
        lab.world.clear_faults(0);
        lab.world.run(async {
            let (devices, volume) = lab.volume(false).await;
            let next = with(&volume, back(1));
            lab.attach(&volume, &devices, next, &[]).await;
            let found = first_byte(&volume).await;
            lab.resync(&volume).await;
            assert_eq!(lab.content(0)[0], found);
            assert_eq!(lab.content(1)[0], found);
        });
    }
}

/// No error is returned while the write is running on a trusted plex, where it could land after a later write.
#[test]
fn an_error_waits_for_what_hangs_on_another_plex() {
    let lab = lab(3);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.world.inject(1, on_changes(Effect::Error, FIRST));
        lab.world.inject(2, on_changes(Effect::Hang(None), FIRST));
        let mut write = Box::pin(volume.write(0, vec![1; 4096].into()));
        let clock = lab.world.clock();
        let keeper = async {
            clock.sleep(2 * HANG_LIMIT).await;
            volume.mirror().last_copy(plex_uuid(1));
            clock.sleep(Duration::from_secs(1)).await;
            true
        };
        let waited = or(async { (&mut write).await.is_ok() }, keeper).await;
        assert!(waited, "answered while it hung");
        lab.detach(&volume, &devices, &[plex_uuid(2)])
            .await
            .unwrap();
        assert!(write.await.is_err());
    });
}

/// A write fails on a plex. Before the keeper takes the report, that plex becomes the only one and the region log is dropped.
#[test]
fn a_write_that_failed_on_what_is_the_only_plex_now_is_answered() {
    let lab = lab(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.world.inject(1, on_changes(Effect::Error, FIRST));
        let write = async { Some(volume.write(0, vec![1; 4096].into()).await.is_ok()) };
        let clock = lab.world.clock();
        let removed = async {
            lab.reports.listen().await;
            let next = with(&volume, |plexes| drop(plexes.remove(0)));
            publish(&lab, &volume, &devices, next).await;
            volume.mirror().last_copy(plex_uuid(1));
            clock.sleep(Duration::from_secs(60)).await;
            None
        };
        assert_eq!(or(write, removed).await, Some(false));
    });
}

/// A plex misses a write, and its own log does not show that. The other logs must have the stale region before the detach is
/// committed. Otherwise a crash would lose it once the region is idle.
#[test]
fn stale_regions_survive_a_crash_right_after_a_detach() {
    let lab = lab(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        fill(&volume, 0, 4096, 1).await;
        volume.mirror().close_clean().await.unwrap();
        lab.world.inject(1, on_changes(Effect::Error, 0..64 * MIB));
        drop(spawn(lab.clone().keep(volume.clone(), devices)));
        fill(&volume, 0, 4096, 2).await;
        assert!(!volume.record().plexes[1].is_attached());
    });
    // The disk is away at the next start, and its region becomes idle.
    let lab = lab.after(Stop::Kill, 1);
    lab.world.clear_faults(1);
    lab.world.die(1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        volume.mirror().close_clean().await.unwrap();
    });
    let lab = lab.after(Stop::Kill, 2);
    lab.world.revive(1);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        let next = with(&volume, back(1));
        lab.attach(&volume, &devices, next, &[]).await;
        lab.resync(&volume).await;
        volume.flush().await.unwrap();
        assert_eq!(first_byte(&volume).await, 2);
        assert!(lab.content(0) == lab.content(1));
    });
}

/// A device loses data and is reopened. A flush of the volume must not claim to cover the writes from before.
#[test]
fn a_flush_does_not_vouch_for_what_was_written_through_an_earlier_opening() {
    let lab = lab(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        fill(&volume, 0, 4096, 1).await;
        volume.flush().await.unwrap();
        drop(spawn(lab.clone().keep(volume.clone(), devices.clone())));
        fill(&volume, 0, 4096, 2).await;
        let device = &devices[&disk_uuid(1)];
        device.fail("it lost power");
        lab.world.power_cycle(1);
        device.bring_online(lab.world.device(1), "d1".into());
        volume.flush().await.unwrap();
        assert!(
            !volume.record().plexes[1].is_attached(),
            "it is believed, though nobody knows what it has"
        );
    });
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        assert_eq!(first_byte(&volume).await, 2, "it was flushed");
    });
}

/// A copy becomes valid during a write that has failed on all other plexes. The write succeeds when it ends on that copy, and
/// no later write overtakes it.
#[test]
fn a_write_that_reaches_only_a_copy_that_became_valid_is_done() {
    let lab = lab(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        fill(&volume, 0, 4096, 1).await;
        let next = with(&volume, back(1));
        lab.attach(&volume, &devices, next, &[]).await;
        volume.mirror().sync_region(0, &Unpaced).await.unwrap();
        let clock = lab.world.clock();
        let hang = |seconds| Effect::Hang(Some(Duration::from_secs(seconds)));
        lab.world.inject(0, on_changes(Effect::Error, FIRST).once());
        lab.world.inject(1, on_changes(hang(10), FIRST).once());
        let writing = async {
            volume.write(0, vec![2; 4096].into()).await.unwrap();
            assert_eq!(lab.content(1)[0], 2);
            fill(&volume, 0, 4096, 3).await;
        };
        let keeping = async {
            // The copy that failed is trusted until it is detached.
            while volume.record().plexes[0].is_attached() {
                lab.reports.listen().await;
                drop(lab.detach(&volume, &devices, &[plex_uuid(0)]).await);
            }
        };
        let writing = futures_lite::future::zip(writing, keeping);
        let finishing = async {
            // The log is being written when the write has lagged for the limit.
            clock.sleep(HANG_LIMIT - Duration::from_secs(1)).await;
            let log = LOG_AT + LOG_OFFSET..LOG_AT + PLEX_LOG_BYTES;
            lab.world.inject(0, on_changes(hang(4), log).once());
            volume.mirror().finish(&[0]).await.unwrap()
        };
        let (valid, _) = futures_lite::future::zip(finishing, writing).await;
        assert_eq!(valid, [0]);
        clock.sleep(Duration::from_secs(10)).await;
        assert_eq!((lab.content(0)[0], lab.content(1)[0]), (1, 3));
    });
}

const LOG: std::ops::Range<u64> = LOG_AT + LOG_OFFSET..LOG_AT + PLEX_LOG_BYTES;

/// The first copy is filled, and only the log of the second one learns that. `then` writes twos, which must survive a power cut.
fn after_a_failed_finish(then: impl AsyncFnOnce(&Lab, &Volume<SimDevice>, &Devices)) {
    let lab = lab(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.detach(&volume, &devices, &[plex_uuid(0)])
            .await
            .unwrap();
        fill(&volume, 0, 4096, 1).await;
        lab.attach(&volume, &devices, with(&volume, back(0)), &[])
            .await;
        fill(&volume, 0, 4096, 1).await;
        volume.mirror().sync_region(0, &Unpaced).await.unwrap();
        lab.world.inject(0, on_changes(Effect::Error, LOG).once());
        volume.mirror().finish(&[0]).await.unwrap_err();
        then(&lab, &volume, &devices).await;
        volume.flush().await.unwrap();
    });
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        assert_eq!(read(&volume, 0, 512).await, [2; 512]);
    });
}

#[test]
fn a_copy_that_only_one_log_calls_valid_misses_no_acknowledged_write() {
    for detaches in [true, false] {
        after_a_failed_finish(async |lab, volume, devices| {
            lab.world.inject(0, on_changes(Effect::Error, FIRST).once());
            // The keeper acts only if the write waits for it.
            let keeping = async {
                lab.world.clock().sleep(Duration::from_secs(1)).await;
                match detaches {
                    true => lab.detach(volume, devices, &[plex_uuid(0)]).await.unwrap(),
                    false => volume
                        .mirror()
                        .mark_stale(plex_uuid(0), &region(0))
                        .await
                        .unwrap(),
                }
                lab.world.clock().sleep(HANG_LIMIT).await;
                panic!("the write still waits");
            };
            or(fill(volume, 0, 4096, 2), keeping).await;
        });
    }
}

#[test]
fn an_abandoned_filling_never_lands_in_a_copy_that_a_log_calls_valid() {
    after_a_failed_finish(async |lab, volume, _| {
        let hang = 100 * HANG_LIMIT;
        lab.world
            .inject(0, on_changes(Effect::Hang(Some(hang)), FIRST).once());
        volume.mirror().sync_region(0, &Unpaced).await.unwrap_err();
        fill(volume, 0, 4096, 2).await;
        lab.world.clock().sleep(hang).await;
    });
}

#[test]
fn no_log_write_overtakes_one_that_a_failed_grow_has_abandoned() {
    let lab = lab(2);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        let hang = 100 * HANG_LIMIT;
        lab.world
            .inject(0, on_changes(Effect::Hang(Some(hang)), LOG).once());
        let larger = record(volume.record().plexes.clone(), 5 * MIB);
        assert!(volume.mirror().begin_grow(&larger).await.is_err());
        fill(&volume, 0, 4096, 1).await;
        assert!(lab.world.time() > hang);
    });
}

#[test]
fn a_flush_that_outlasts_a_grow_still_waits_for_the_keeper() {
    for (effect, is_last_copy) in [
        (Effect::Error, false),
        (Effect::Error, true),
        (Effect::Hang(None), false),
    ] {
        let lab = Lab::new(3, &[512, 512], &[&[0], &[1]], 6 * MIB);
        let grown = lab.record.lock().clone();
        lab.record.lock().size_bytes = 4 * MIB;
        lab.world.run(async {
            let (devices, volume) = lab.volume(true).await;
            let (clock, mirror) = (lab.world.clock(), volume.mirror());
            let growing = mirror.begin_grow(&grown).await.unwrap();
            let fault = Fault::new(effect).on(Operations::FLUSHES).once();
            lab.world.inject(1, fault);
            let keeper = async {
                clock.sleep(2 * HANG_LIMIT).await;
                let layout = mirror.prepare_layout(&grown, &devices).unwrap();
                lab.commit(&grown).await;
                volume.publish(grown.clone(), layout);
                drop(growing);
                clock.sleep(HANG_LIMIT).await;
                match is_last_copy {
                    true => mirror.last_copy(plex_uuid(1)),
                    false => (lab.detach(&volume, &devices, &[plex_uuid(1)]).await).unwrap(),
                }
            };
            let flushing = clock.at_most(10 * HANG_LIMIT, volume.flush());
            let (flushed, ()) = futures_lite::future::zip(flushing, keeper).await;
            assert_eq!(flushed.map(|it| it.is_err()), Some(is_last_copy));
        });
    }
}

#[test]
fn a_failed_marking_leaves_the_region_stale_that_a_write_has_entered() {
    let lab = lab(2);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        lab.detach(&volume, &devices, &[plex_uuid(1)])
            .await
            .unwrap();
        let failing = Effect::HangAndLoss(Duration::from_secs(1));
        lab.world.inject(0, on_changes(failing, LOG).once());
        let first = region(0);
        let marking = volume.mirror().mark_stale(plex_uuid(1), &first);
        let (marked, ()) = futures_lite::future::zip(marking, fill(&volume, 0, 4096, 1)).await;
        marked.unwrap_err();
        assert_eq!(
            volume.mirror().stale_of(plex_uuid(1)).unwrap().to_vec(),
            [0]
        );
    });
}

#[test]
fn a_repair_reaches_a_copy_that_fails_in_it_or_is_detached() {
    for (plexes, believed, absent) in [(2, 0, None), (3, 1, Some(2))] {
        let lab = lab(plexes);
        lab.world.run(async {
            let (devices, volume) = lab.volume(true).await;
            lab.world.rot(1, FIRST.start, 3);
            let right = lab.content(believed);
            match absent {
                Some(plex) => lab
                    .detach(&volume, &devices, &[plex_uuid(plex)])
                    .await
                    .unwrap(),
                None => lab.world.inject(1, on_changes(Effect::Error, FIRST).once()),
            }
            let repairing = async {
                let repair = Repair::Believing(plex_uuid(believed));
                let compared = volume
                    .mirror()
                    .compare_region(0, repair, &[], &Unpaced)
                    .await;
                assert!(compared.unwrap().mismatches[0].repaired);
            };
            or(repairing, lab.clone().keep(volume.clone(), devices.clone())).await;
            let mut next = VolumeRecord::clone(&volume.record());
            attach_all(&mut next);
            lab.attach(&volume, &devices, next, &[]).await;
            lab.resync(&volume).await;
            assert!((0..plexes).all(|plex| lab.content(plex) == right));
        });
    }
}

#[test]
fn settling_includes_a_copy_that_is_about_to_become_valid() {
    let lab = lab(2);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        fill(&volume, 0, 4096, 1).await;
        volume
            .mirror()
            .mark_stale(plex_uuid(1), &region(0))
            .await
            .unwrap();
        volume.mirror().sync_region(0, &Unpaced).await.unwrap();
        let second = Duration::from_secs(1);
        lab.world
            .inject(0, on_changes(Effect::Hang(Some(2 * second)), LOG).once());
        let guest = async {
            lab.world.clock().sleep(second).await;
            for disk in 0..2 {
                lab.world
                    .inject(disk, on_changes(Effect::Error, FIRST).once());
            }
            volume.write(0, vec![2; 4096].into()).await.unwrap_err();
            // A part of the write has landed.
            lab.world.rot(1, FIRST.start, 3);
            read(&volume, 0, 4096).await;
        };
        let (valid, ()) = futures_lite::future::zip(volume.mirror().finish(&[0]), guest).await;
        assert_eq!(valid.unwrap(), [0]);
        assert!(lab.content(0) == lab.content(1));
    });
}
