//! Tables that are slow, damaged or cannot be written, and disks that hang.

use std::time::Duration;

use block::simulation::{Effect, Fault, Operations, Stop};

use super::rig::{Rig, Shape, with_rig};
use crate::tests::*;
use crate::thin::{SlabError, SlabState};

const TWO_SLABS: Shape = Shape {
    slabs: 2,
    ..Shape::SMALL
};

/// The same pool after kill -9, with no table read.
fn unloaded(rig: &Rig, then: impl AsyncFnOnce(&Rig)) {
    let (world, config) = (rig.world.after(Stop::Kill, 1), rig.config.borrow().clone());
    world.run(async { then(&*Rig::unloaded(&world, rig.shape, config).await).await });
}

pub(super) async fn read_error(volume: &Volume<SimDevice>, reader: Writer<'_>) -> VolumeError {
    volume
        .read_waiting(0, buffer(512, 0), reader)
        .await
        .0
        .unwrap_err()
}

pub(super) fn tables_of(shape: Shape, slab: u16) -> Vec<std::ops::Range<u64>> {
    let geometry = shape.geometry();
    geometry
        .table_offsets()
        .map(|at| shape.on_disk(slab, at..at + geometry.table_bytes()))
        .collect()
}

#[test]
fn a_volume_waits_only_for_its_own_tables() {
    with_rig(TWO_SLABS, async |rig| {
        let (large, small) = (
            rig.create(None).await,
            rig.create_in([1].into(), None).await,
        );
        zip(rig.fill(large, 0..1, 1), rig.fill(small, 0..1, 2)).await;
        unloaded(&rig, async |rig| {
            assert_eq!(rig.pool.unloaded_slabs(), [1, 0]);
            rig.pool.load_slab(1).await.unwrap();
            assert_eq!(rig.bytes(small, 0..2).await, [2, 0]);
            let (volume, clock) = (rig.volume(large), rig.world.clock());
            let fence_at = clock.now() + Duration::from_secs(1);
            let error = read_error(&volume, Writer::Unless(&|| clock.now() >= fence_at)).await;
            assert!(matches!(error, VolumeError::Withdrawn));
            volume.flush().await.unwrap();
            assert!(volume.allocation(4096, 4096).await.unwrap().allocated);
            assert_eq!(
                zip(rig.bytes(large, 0..2), rig.pool.load_slab(0)).await.0,
                [1, 0]
            );
        });
    });
}

#[test]
fn a_damaged_sector_is_repaired_from_its_copy_or_stops_only_its_volumes() {
    for is_mirrored in [false, true] {
        let shape = Shape {
            is_mirrored,
            ..TWO_SLABS
        };
        with_rig(shape, async |rig| {
            let (hurt, spared) = (
                rig.create_in([0].into(), None).await,
                rig.create_in([1].into(), None).await,
            );
            zip(rig.fill(hurt, 0..1, 1), rig.fill(spared, 0..1, 2)).await;
            rig.volume(hurt).flush().await.unwrap();
            let tables = tables_of(shape, 0);
            let copies = Vec::from_iter(
                shape
                    .disks_of(0)
                    .into_iter()
                    .flat_map(|disk| tables.iter().map(move |it| (disk, it.start))),
            );
            let rot = |world: &SimWorld, copy: usize| {
                world.damage(copies[copy].0, copies[copy].1 + 30, ::damage::kind())
            };
            for first in 0..2 {
                unloaded(&rig, async |rig| {
                    // A mirror compares the regions that were written, and would repair the damage before the table is read.
                    rig.pool.load_slab(0).await.unwrap();
                    rot(&rig.world, first);
                    reload(rig, 0).await.unwrap();
                    assert_eq!(rig.bytes(hurt, 0..2).await, [1, 0]);
                    // Once all tables are read, the keeper finds the damage in the copy that was not.
                    rig.pool.load_slab(1).await.unwrap();
                    rig.keep().await;
                    rot(&rig.world, 1 - first);
                    reload(rig, 0).await.unwrap();
                    assert_eq!(rig.bytes(hurt, 0..2).await, [1, 0]);
                });
            }
            (0..2).for_each(|copy| rot(&rig.world, copy));
            match reload(&rig, 0).await {
                Err(SlabError::Damaged { sectors }) if ::damage::is_rot() => {
                    assert_eq!(sectors, [0])
                }
                Err(SlabError::Volume(error)) => {
                    assert!(error.is_bad_sector() && !::damage::is_rot(), "{error}")
                }
                other => panic!("{:?}", other.err()),
            }
            assert!(matches!(
                rig.pool.slab(0).unwrap().state,
                SlabState::Failed(_)
            ));
            assert_eq!(rig.volume(hurt).thin().fault().map(|it| it.0), Some(0));
            assert!(
                read_error(&rig.volume(hurt), Writer::Patient)
                    .await
                    .to_string()
                    .contains("slab:0")
            );
            assert!(
                rig.volume(hurt).flush().await.is_err()
                    && rig.pool.format_slab(0, true).await.is_err()
            );
            assert_eq!(rig.bytes(spared, 0..1).await, [2]);
        });
    }
}

#[test]
fn a_stopped_slab_leaves_every_page_of_the_index() {
    with_rig(TWO_SLABS, async |rig| {
        let source = rig.create_in([0].into(), None).await;
        for chunk in [0, 1500] {
            rig.fill(source, chunk..chunk + 2, 1).await;
        }
        let clone = rig
            .create_in([1].into(), Some(rig.snapshot(source).await))
            .await;
        for chunk in [0, 1500] {
            rig.fill(clone, chunk..chunk + 1, 2).await;
        }
        rig.pool.stop_slab(1, "a test".into());
        assert_eq!(rig.volume(clone).thin().fault().map(|it| it.0), Some(1));
        assert_eq!(rig.bytes(source, 1500..1502).await, [1, 1]);
        let branch = rig.branch_of(clone);
        rig.commit(|config| config.branches.get_mut(&branch).unwrap().slabs.clear());
        for chunk in [0, 1500] {
            assert_eq!(rig.bytes(clone, chunk..chunk + 3).await, [1, 1, 0]);
        }
    });
}

/// Stops a slab and reads its table again.
async fn reload(rig: &Rig, slab: u16) -> Result<(), SlabError> {
    rig.pool.stop_slab(slab, "a test".into());
    rig.pool.open_slab(rig.slab(slab));
    rig.pool.load_slab(slab).await
}

#[test]
fn nothing_is_acknowledged_that_rests_on_a_failed_table_write() {
    with_rig(TWO_SLABS, async |rig| {
        let lun = rig.create(None).await;
        let volume = rig.volume(lun);
        let fail = || {
            let fault = Fault::new(Effect::Error).on(Operations::CHANGES);
            tables_of(rig.shape, 0)
                .into_iter()
                .for_each(|it| rig.world.inject(0, fault.clone().range(it)));
        };
        fail();
        assert!(volume.write(0, vec![1; 4096].into()).await.is_err());
        assert!(
            volume.write(0, vec![2; 4096].into()).await.is_err() && volume.flush().await.is_err()
        );
        rig.world.clear_faults(0);
        rig.fill(lun, 0..2, 3).await;
        assert_eq!(
            rig.after(Stop::Kill, async |rig| rig.bytes(lun, 0..2).await),
            [3, 3]
        );

        // The erased entries must not come back, and win over the hole and over the entry in the other slab.
        fail();
        assert!(volume.write_zeroes(0, 8192, true).await.is_err());
        assert!(volume.write_zeroes(0, 8192, true).await.is_err());
        rig.pool.seal_slab(0, true);
        assert!(volume.write(0, vec![4; 4096].into()).await.is_err());
        rig.world.clear_faults(0);
        rig.fill(lun, 0..1, 5).await;
        assert_eq!(
            rig.after(Stop::Kill, async |rig| rig.bytes(lun, 0..2).await),
            [5, 0]
        );
    });
}

#[test]
fn the_slot_of_a_failed_write_is_not_reused_until_its_slab_is_opened_again() {
    with_rig(Shape::SMALL, async |rig| {
        let lun = rig.create(None).await;
        let fault = Fault::new(Effect::ErrorInPart).on(Operations::CHANGES);
        rig.world
            .inject(0, fault.range(rig.shape.slots_on_disk(0)).once());
        assert!(
            rig.volume(lun)
                .write(0, vec![1; 4096].into())
                .await
                .is_err()
        );
        rig.keep().await;
        assert_eq!((rig.bytes(lun, 0..1).await, rig.used_slots()), (vec![0], 1));
        assert_eq!(rig.after(Stop::Kill, async |rig| rig.used_slots()), 0);
        rig.slab(0).close().await;
        rig.open_slab(VolumeRecord::clone(&rig.slab(0).record()), false)
            .await;
        assert_eq!(rig.used_slots(), 0);
    });
}

#[test]
fn a_fence_does_not_wait_for_a_copy() {
    with_rig(Shape::SMALL, async |rig| {
        let (lun, clock) = (rig.create(None).await, rig.world.clock());
        let volume = rig.volume(lun);
        rig.fill(lun, 0..1, 1).await;
        rig.snapshot(lun).await;
        rig.world.hang(0);
        let fence_at = clock.now() + Duration::from_secs(1);
        let fenced = volume
            .write_waiting(
                0,
                vec![2; 512].into(),
                Writer::Unless(&|| clock.now() >= fence_at),
            )
            .await;
        assert!(
            matches!(fenced, Err(VolumeError::Withdrawn))
                && clock.now() - fence_at < Duration::from_millis(10)
        );
        assert_eq!(rig.used_slots(), 2, "the copy still has its slot");
        rig.world.resume(0);
        clock.sleep(Duration::from_secs(1)).await;
        assert_eq!((rig.bytes(lun, 0..1).await, rig.used_slots()), (vec![1], 1));
        assert_eq!(
            rig.after(Stop::Kill, async |rig| rig.bytes(lun, 0..1).await),
            [1]
        );
    });
}

#[test]
fn a_slab_that_is_opened_again_rewrites_what_was_not_flushed() {
    with_rig(Shape::SMALL, async |rig| {
        let lun = rig.create(None).await;
        rig.fill(lun, 0..1, 1).await;
        let lose = Fault::new(Effect::Lose).on(Operations::CHANGES);
        tables_of(rig.shape, 0)
            .into_iter()
            .for_each(|it| rig.world.inject(0, lose.clone().range(it)));
        rig.fill(lun, 1..2, 2).await;
        rig.world.clear_faults(0);
        let old = rig.slab(0);
        old.close().await;
        assert!(rig.volume(lun).flush().await.is_err());
        rig.open_slab(VolumeRecord::clone(&old.record()), false)
            .await;
        rig.volume(lun).flush().await.unwrap();
        assert_eq!(
            rig.after(Stop::PowerCut, async |rig| rig.bytes(lun, 0..3).await),
            [1, 2, 0]
        );
    });
}

#[test]
fn a_read_of_a_deleted_volume_does_not_return_what_another_has_written_since() {
    with_rig(Shape::SMALL, async |rig| {
        let source = rig.create(None).await;
        rig.fill(source, 0..1, 1).await;
        let clone = rig.create(Some(rig.snapshot(source).await)).await;
        let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(1))));
        rig.world.inject(0, slow.on(Operations::READS).once());
        let (deleted, overwriting) = (rig.volume(source), async {
            rig.world.clock().sleep(Duration::from_millis(1)).await;
            rig.delete(source);
            rig.fill(clone, 0..1, 2).await;
        });
        let error = zip(read_error(&deleted, Writer::Patient), overwriting)
            .await
            .0;
        assert!(matches!(error, VolumeError::NotServed { .. }) && rig.used_slots() == 1);
    });
}

#[test]
fn a_slow_read_does_not_return_what_another_volume_has_written_since() {
    for unmaps in [false, true] {
        with_rig(Shape::SMALL, async |rig| {
            let source = rig.create(None).await;
            rig.fill(source, 0..1, 1).await;
            let snapshot = rig.snapshot(source).await;
            let clone = rig.create(Some(snapshot)).await;
            rig.delete_snapshot(snapshot);
            let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(1))));
            rig.world.inject(0, slow.on(Operations::READS).once());
            let overwriting = async {
                rig.world.clock().sleep(Duration::from_millis(1)).await;
                match unmaps {
                    true => rig
                        .volume(source)
                        .write_zeroes(0, 4096, true)
                        .await
                        .unwrap(),
                    false => rig.fill(source, 0..1, 1).await,
                }
                rig.volume(source).flush().await.unwrap();
                let used = rig.used_slots();
                rig.fill(clone, 0..1, 2).await;
                assert_eq!(rig.used_slots(), used, "the clone has written in place");
            };
            assert_eq!(
                zip(rig.bytes(source, 0..1), overwriting).await.0,
                [u8::from(!unmaps)]
            );
        });
    }
}

#[test]
fn a_branch_uses_its_slab_until_its_relabelled_entries_are_durable() {
    with_rig(Shape::SMALL, async |rig| {
        let lun = rig.create(None).await;
        let parent = rig.branch_of(lun);
        rig.fill(lun, 0..2, 1).await;
        let snapshot = rig.snapshot(lun).await;
        rig.roll_back(lun, snapshot);
        rig.delete_snapshot(snapshot);
        let is_used = || rig.pool.slab(0).unwrap().branches.contains(&parent);
        rig.world
            .inject(0, Fault::new(Effect::Error).on(Operations::CHANGES));
        assert!(
            rig.pool.relabel(parent).await.is_err()
                && is_used()
                && !rig.pool.is_branch_empty(parent)
        );
        rig.world.clear_faults(0);
        rig.keep().await;
        assert!(!is_used() && rig.config.borrow().branches.len() == 1);
        assert_eq!(
            rig.after(Stop::PowerCut, async |rig| rig.bytes(lun, 0..3).await),
            [1, 1, 0]
        );
    });
}

#[test]
fn free_slots_are_not_zeroed_while_a_copy_is_detached() {
    with_rig(
        Shape {
            is_mirrored: true,
            ..Shape::SMALL
        },
        async |rig| {
            let attached = VolumeRecord::clone(&rig.slab(0).record());
            let mut detached = attached.clone();
            detached.plexes[1].state = pool_config::PlexState::Detached {
                reason: "a test".into(),
            };
            for (record, is_zeroed) in [(detached, false), (attached, true)] {
                rig.slab(0).adopt(record, None);
                rig.keep().await;
                assert_eq!(rig.pool.slab(0).unwrap().zeroed_slots > 0, is_zeroed);
            }
        },
    );
}

#[test]
fn an_unmap_to_the_end_spares_what_is_written_after_a_growth() {
    with_rig(
        Shape {
            chunk_bytes: 8192,
            volume_bytes: 3 * 4096,
            ..Shape::SMALL
        },
        async |rig| {
            let lun = rig.create(None).await;
            let volume = rig.volume(lun);
            volume.write(0, vec![1; 3 * 4096].into()).await.unwrap();
            let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(1))));
            rig.world
                .inject(0, slow.range(tables_of(rig.shape, 0).remove(0)).once());
            let growing = async {
                rig.world.clock().sleep(Duration::from_millis(1)).await;
                rig.commit(|config| config.volumes.get_mut(&lun).unwrap().size_bytes = 4 * 4096);
                volume.write(3 * 4096, vec![2; 4096].into()).await.unwrap();
            };
            zip(volume.write_zeroes(0, 3 * 4096, true), growing)
                .await
                .0
                .unwrap();
            assert!(
                crate::tests::lab::read(&volume, 0, 4 * 4096).await
                    == [[0; 4096], [0; 4096], [0; 4096], [2; 4096]].concat()
            );
        },
    );
}

#[test]
fn an_atomic_write_that_a_slab_refuses_in_part_is_completed_later() {
    with_rig(Shape::SMALL, async |rig| {
        let lun = rig.create(None).await;
        // The slots of the chunks 0 and 1 are apart, so the disk gets two writes.
        for chunk in [0, 2, 1] {
            rig.fill(lun, chunk..chunk + 1, 1).await;
        }
        let (volume, slots) = (rig.volume(lun), Shape::SMALL.slots_on_disk(0));
        let refusal = Fault::new(Effect::Error).on(Operations::CHANGES);
        rig.world.inject(0, refusal.range(slots).after(1));
        let written = volume.write_atomic(0, vec![2; 8192].into()).await;
        assert!(written.is_err());
        let torn = volume.read(0, buffer(8192, 0)).await.0;
        assert!(matches!(torn, Err(VolumeError::Undecided { .. })));
        assert!(volume.finish_intents().await.is_err());
        rig.world.clear_faults(0);
        rig.after(Stop::PowerCut, async |rig| {
            assert_eq!(rig.bytes(lun, 0..3).await, [2, 2, 1]);
        });
        volume.finish_intents().await.unwrap();
        assert_eq!(volume.writes_refused(), None);
        assert_eq!(rig.bytes(lun, 0..3).await, [2, 2, 1]);
    });
}

#[test]
fn an_atomic_write_that_a_slab_still_refuses_after_a_restart_is_stuck_again() {
    let refuse = |rig: &Rig| {
        let refusal = Fault::new(Effect::Error).on(Operations::CHANGES);
        let slots = Shape::SMALL.slots_on_disk(0);
        rig.world.inject(0, refusal.range(slots));
    };
    with_rig(Shape::SMALL, async |rig| {
        let lun = rig.create(None).await;
        rig.fill(lun, 0..3, 1).await;
        refuse(&rig);
        let data = vec![2; 8192].into();
        assert!(rig.volume(lun).write_atomic(0, data).await.is_err());
        for recovers in [true, false] {
            rig.after(Stop::PowerCut, async |rig| {
                refuse(rig);
                let volume = rig.volume(lun);
                assert_eq!(rig.bytes(lun, 2..3).await, [1]);
                let torn = volume.read(0, buffer(8192, 0)).await.0;
                assert!(matches!(torn, Err(VolumeError::Undecided { .. })));
                rig.after(Stop::PowerCut, async |rig| {
                    rig.world.clear_faults(0);
                    assert_eq!(rig.bytes(lun, 0..3).await, [2, 2, 1]);
                });
                for _ in 0..29 {
                    assert!(volume.finish_intents().await.is_err());
                }
                if recovers {
                    rig.world.clear_faults(0);
                }
                volume.finish_intents().await.unwrap();
                assert_eq!(volume.writes_refused(), None);
                let byte = 1 + u8::from(recovers);
                assert_eq!(rig.bytes(lun, 0..3).await, [byte, byte, 1]);
                rig.world.clear_faults(0);
                rig.fill(lun, 0..1, 3).await;
                volume.flush().await.unwrap();
                rig.after(Stop::PowerCut, async |rig| {
                    assert_eq!(rig.bytes(lun, 0..1).await, [3]);
                });
            });
        }
    });
}

::damage::also_unreadable! {
    a_damaged_sector_is_repaired_from_its_copy_or_stops_only_its_volumes,
}
