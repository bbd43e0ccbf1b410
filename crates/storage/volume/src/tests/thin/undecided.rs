//! Table writes whose outcome is not known. What a guest has read afterwards must not change when the daemon is killed.

use std::time::Duration;

use block::simulation::{Effect, Fault, Operations, Stop};
use planted::{Rule, break_rule};

use super::faults::{read_error, tables_of};
use super::rig::{GROUP, Rig, Shape, with_rig};
use crate::tests::*;
use crate::thin::Move;

/// What a change of the first chunk does to its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    EntryOfZeroedSlot,
    EntryOfFilledSlot,
    EntryOfCopy,
    ZeroEntry,
    Erasure,
}

const CASES: [Case; 5] = [
    Case::EntryOfZeroedSlot,
    Case::EntryOfFilledSlot,
    Case::EntryOfCopy,
    Case::ZeroEntry,
    Case::Erasure,
];

fn harm_tables(rig: &Rig, slab: u16, effect: &Effect) {
    for disk in rig.shape.disks_of(slab) {
        for table in tables_of(rig.shape, slab) {
            let fault = Fault::new(effect.clone()).on(Operations::CHANGES);
            rig.world.inject(disk, fault.range(table));
        }
    }
}

fn heal(rig: &Rig) {
    (0..rig.world.disks()).for_each(|disk| rig.world.clear_faults(disk));
}

/// Creates a volume whose second chunk has data, and fails a change of its first chunk. The tables stay unwritable.
async fn fail_change(rig: &Rig, case: Case, effect: &Effect) -> u16 {
    let lun = rig.create(None).await;
    let is_hole = matches!(case, Case::EntryOfZeroedSlot | Case::EntryOfFilledSlot);
    rig.fill(lun, u64::from(is_hole)..2, 1).await;
    match case {
        Case::EntryOfZeroedSlot => rig.keep().await,
        Case::EntryOfCopy | Case::ZeroEntry => _ = rig.snapshot(lun).await,
        Case::EntryOfFilledSlot | Case::Erasure => {}
    }
    harm_tables(rig, 0, effect);
    let changed = match case {
        Case::ZeroEntry | Case::Erasure => rig.volume(lun).write_zeroes(0, 4096, true).await,
        _ => rig.volume(lun).write(0, vec![2; 4096].into()).await,
    };
    assert!(changed.is_err(), "{case:?}");
    lun
}

/// Whether the first chunks read the same before and after kill -9.
async fn is_stable(rig: &Rig, lun: u16) -> bool {
    let seen = rig.bytes(lun, 0..3).await;
    rig.after(Stop::Kill, async |rig| rig.bytes(lun, 0..3).await) == seen
}

fn for_each_case(test: impl AsyncFn(&Rig, Case)) {
    for is_mirrored in [false, true] {
        for case in CASES {
            let shape = Shape {
                is_mirrored,
                ..Shape::SMALL
            };
            with_rig(shape, async |rig| test(&rig, case).await);
        }
    }
}

#[test]
fn a_chunk_is_read_only_after_its_failed_table_write_was_repeated() {
    for effect in [Effect::Error, Effect::ErrorInPart] {
        for_each_case(async |rig, case| {
            let lun = fail_change(rig, case, &effect).await;
            let volume = rig.volume(lun);
            assert!(!volume.read_now(0, &mut [0; 512]), "{case:?}");
            let error = read_error(&volume, Writer::Patient).await;
            assert!(matches!(error, VolumeError::Undecided { .. }), "{case:?}");
            assert!(volume.allocation(0, 4096).await.unwrap().allocated);
            heal(rig);
            assert!(is_stable(rig, lun).await, "{case:?}");
            assert!(!volume.allocation(8192, 4096).await.unwrap().allocated);
        });
    }
}

#[test]
fn without_that_rule_a_kill_changes_what_was_read() {
    for_each_case(async |rig, case| {
        break_rule(Some(Rule::EntryBeforeRead));
        let lun = fail_change(rig, case, &Effect::Error).await;
        heal(rig);
        assert!(!is_stable(rig, lun).await, "{case:?}");
        break_rule(None);
    });
}

#[test]
fn other_chunks_and_volumes_are_read_while_a_table_cannot_be_written() {
    with_rig(Shape::SMALL, async |rig| {
        let other = rig.create(None).await;
        rig.fill(other, 0..1, 3).await;
        let lun = fail_change(&rig, Case::EntryOfCopy, &Effect::Error).await;
        assert_eq!(rig.bytes(lun, 1..3).await, [1, 0]);
        assert_eq!(rig.bytes(other, 0..2).await, [3, 0]);
        let (volume, (_, snapshot)) = (rig.volume(lun), rig.config.borrow().snapshots()[0]);
        assert!(volume.read_snapshot(snapshot, 0, 4096).await.unwrap() == [1; 4096][..]);
        assert!(volume.snapshot_changes(snapshot, None, 0, 9).await.is_err());
    });
}

#[test]
fn a_fence_does_not_wait_for_the_table_write_of_a_read() {
    with_rig(Shape::SMALL, async |rig| {
        let lun = fail_change(&rig, Case::Erasure, &Effect::Error).await;
        heal(&rig);
        harm_tables(&rig, 0, &Effect::Hang(Some(Duration::from_secs(5))));
        let clock = rig.world.clock();
        let fence_at = clock.now() + Duration::from_secs(1);
        let error = read_error(
            &rig.volume(lun),
            Writer::Unless(&|| clock.now() >= fence_at),
        )
        .await;
        assert!(matches!(error, VolumeError::Withdrawn));
        assert!(clock.now() - fence_at < Duration::from_millis(10));
        assert!(is_stable(&rig, lun).await);
    });
}

#[test]
fn a_read_rewrites_the_entries_that_a_reopened_slab_may_have_lost() {
    with_rig(Shape::SMALL, async |rig| {
        let lun = rig.create(None).await;
        harm_tables(&rig, 0, &Effect::Lose);
        rig.fill(lun, 0..1, 1).await;
        heal(&rig);
        let old = rig.slab(0);
        old.close().await;
        rig.open_slab(VolumeRecord::clone(&old.record()), false)
            .await;
        assert!(is_stable(&rig, lun).await);
    });
}

#[test]
fn a_move_whose_table_write_fails_loses_no_entry() {
    // The write of the new entries fails, or the erasure of the old ones.
    for failing in [1, 0] {
        with_rig(
            Shape {
                slabs: 2,
                ..Shape::SMALL
            },
            async |rig| {
                let lun = rig.create_in([0].into(), None).await;
                rig.fill(lun, 0..3, 1).await;
                rig.snapshot(lun).await;
                rig.volume(lun).write_zeroes(0, 4096, true).await.unwrap();
                rig.fill(lun, 1..2, 2).await;
                rig.volume(lun).flush().await.unwrap();
                rig.pool.seal_slab(0, true);
                rig.list(lun, 1);
                harm_tables(&rig, failing, &Effect::Error);
                let step = rig.pool.move_entries(
                    rig.branch_of(lun),
                    Move::OutOf(0),
                    GROUP,
                    0,
                    MIB,
                    Default::default(),
                );
                assert!(step.await.is_err());
                assert!(is_stable(&rig, lun).await);
                heal(&rig);
                rig.keep().await;
                assert!(is_stable(&rig, lun).await, "slab {failing}");
                assert_eq!(
                    (rig.bytes(lun, 0..3).await, rig.used_slots()),
                    (vec![0, 2, 1], 4)
                );
            },
        );
    }
}

#[test]
fn a_collection_or_a_relabelling_whose_table_write_fails_changes_no_data() {
    for relabels in [false, true] {
        with_rig(Shape::SMALL, async |rig| {
            let lun = rig.create(None).await;
            let parent = rig.branch_of(lun);
            rig.fill(lun, 0..3, 1).await;
            let snapshot = rig.snapshot(lun).await;
            rig.roll_back(lun, snapshot);
            rig.volume(lun).write_zeroes(0, 4096, true).await.unwrap();
            rig.fill(lun, 1..2, 2).await;
            rig.delete_snapshot(snapshot);
            harm_tables(&rig, 0, &Effect::ErrorInPart);
            match relabels {
                true => assert!(rig.pool.relabel(parent).await.is_err()),
                false => assert!(rig.pool.collect(parent).await.is_err()),
            }
            heal(&rig);
            assert!(is_stable(&rig, lun).await);
            rig.keep().await;
            assert!(is_stable(&rig, lun).await);
            assert_eq!(
                (rig.bytes(lun, 0..3).await, rig.used_slots()),
                (vec![0, 2, 1], 2)
            );
        });
    }
}
