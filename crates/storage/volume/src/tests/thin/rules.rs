//! Each rule of order has a history that is right with it, and wrong without it.

use std::time::Duration;

use block::simulation::{Effect, Fault, Operations, Stop};
use planted::{Rule, break_rule};

use super::history::{CheckResult, History, How};
use super::rig::{Rig, Shape, world};
use crate::tests::*;

/// Runs a history, and checks every crash in it. The disk of the first slab cannot deallocate.
fn verdict(shape: Shape, broken: Option<Rule>, script: impl AsyncFn(&History)) -> CheckResult {
    let world = world(1, shape);
    world.hard_disk(0, 1 << 30);
    break_rule(broken);
    let history = world.run(async {
        let history = History::new(Rig::new(&world, shape).await);
        script(&history).await;
        history.check().await.map(|()| history)
    });
    break_rule(None);
    let history = history?;
    history.check_crashes(random::tries(4, 1), 1, async |_| Ok(()))?;
    match broken {
        // A broken rule may show only in a rare crash. The search ends at the first wrong one.
        Some(_) => history.check_crashes(40, 1, async |_| Ok(())),
        None => Ok(()),
    }
}

fn is_needed(rule: Rule, shape: Shape, script: impl AsyncFn(&History)) {
    assert_eq!(verdict(shape, None, &script), Ok(()));
    assert!(
        verdict(shape, Some(rule), &script).is_err(),
        "nothing is wrong without {rule:?}"
    );
}

/// Its slab has four slots.
const TINY: Shape = Shape {
    slab_bytes: 32 << 10,
    ..Shape::SMALL
};

/// Once the first slab is sealed, new entries go to a disk that its flushes do not cover.
const TWO_DISKS: Shape = Shape {
    slabs: 2,
    ..Shape::SMALL
};

async fn written(history: &History, sectors: std::ops::Range<usize>) -> u16 {
    let lun = history.create(None).await;
    assert!(history.change(lun, How::Write, sectors).await);
    history.flush(lun).await;
    lun
}

#[test]
fn a_slot_is_flushed_before_its_entry_is_written() {
    is_needed(Rule::SlotBeforeEntry, Shape::SMALL, async |history| {
        _ = written(history, 3..20).await
    });
}

#[test]
fn no_slot_counts_as_zeroed_after_an_opening() {
    is_needed(Rule::NoSlotIsZeroedAtFirst, Shape::SMALL, async |history| {
        _ = written(history, 3..4).await
    });
}

#[test]
fn an_entry_is_erased_only_after_its_hider_is_flushed() {
    is_needed(Rule::HiderBeforeErasure, TWO_DISKS, async |history| {
        let lun = written(history, 0..32).await;
        let snapshot = history.snapshot(lun, true).await;
        history.rig.pool.seal_slab(0, true);
        assert!(history.change(lun, How::Write, 0..16).await);
        history.rig.delete_snapshot(snapshot);
        history.rig.keep().await;
        assert_eq!(history.rig.used_slots(), 4);
    });
}

#[test]
fn a_shared_chunk_is_overwritten_only_after_its_hider_is_flushed() {
    is_needed(Rule::HiderBeforeErasure, Shape::SMALL, async |history| {
        let source = written(history, 0..8).await;
        let snapshot = history.snapshot(source, true).await;
        let clone = history.create(Some(snapshot)).await;
        history.rig.delete_snapshot(snapshot);
        assert!(history.change(clone, How::Write, 0..1).await);
        assert!(history.change(source, How::Write, 0..8).await);
    });
}

#[test]
fn a_slot_is_reused_only_after_its_erasure_is_flushed() {
    is_needed(Rule::ErasureBeforeReuse, TINY, async |history| {
        let (first, second) = (written(history, 0..32).await, history.create(None).await);
        assert!(history.change(first, How::Unmap, 0..16).await);
        history.rig.keep().await;
        assert!(history.change(second, How::Write, 0..16).await);
    });
}

#[test]
fn a_slot_is_reused_only_after_its_io_has_ended() {
    is_needed(Rule::IdleBeforeReuse, TINY, async |history| {
        let (rig, first) = (&history.rig, history.create(None).await);
        rig.fill(first, 0..4, 1).await;
        let second = history.create(None).await;
        let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(1))));
        rig.world.inject(
            0,
            slow.on(Operations::CHANGES)
                .range(TINY.slots_on_disk(0))
                .once(),
        );
        let reusing = async {
            rig.world.clock().sleep(Duration::from_millis(1)).await;
            rig.volume(first).write_zeroes(0, 4096, true).await.unwrap();
            rig.keep().await;
            assert!(history.change(second, How::Write, 0..8).await);
        };
        zip(rig.fill(first, 0..1, 2), reusing).await;
    });
}

#[test]
fn unmap_flushes_its_zero_entry_before_it_erases() {
    is_needed(Rule::ZeroesBeforeErasure, TWO_DISKS, async |history| {
        let lun = written(history, 0..16).await;
        history.snapshot(lun, true).await;
        assert!(history.change(lun, How::Write, 0..16).await);
        history.flush(lun).await;
        history.rig.pool.seal_slab(0, true);
        assert!(history.change(lun, How::Unmap, 0..16).await);
    });
}

#[test]
fn unmap_hides_an_older_entry_that_nobody_reads() {
    let script = async |history: &History| {
        let lun = written(history, 0..16).await;
        let snapshot = history.snapshot(lun, true).await;
        assert!(history.change(lun, How::Write, 0..16).await);
        history.rig.delete_snapshot(snapshot);
        assert!(history.change(lun, How::Unmap, 0..16).await);
        history.flush(lun).await;
        assert_eq!(history.check_crash(Stop::PowerCut), Ok(()));
        history.rig.keep().await;
        assert!(history.rig.pool.seal_if_empty(0));
    };
    assert_eq!(verdict(Shape::SMALL, None, script), Ok(()));
}

#[test]
fn a_volume_is_flushed_before_its_snapshot_is_committed() {
    for flushes in [true, false] {
        let verdict = verdict(Shape::SMALL, None, async |history| {
            let lun = written(history, 0..8).await;
            assert!(history.change(lun, How::Write, 0..8).await);
            history.snapshot(lun, flushes).await;
        });
        assert_eq!(verdict.is_ok(), flushes, "{verdict:?}");
    }
}

#[test]
fn an_atomic_write_over_two_slabs_is_whole_after_any_crash() {
    let script = async |history: &History| {
        let lun = written(history, 0..32).await;
        assert!(history.change(lun, How::Atomic, 28..43).await);
        history.snapshot(lun, true).await;
        assert!(history.change(lun, How::Atomic, 20..30).await);
    };
    assert_eq!(verdict(Shape { slabs: 2, ..TINY }, None, script), Ok(()));
}
