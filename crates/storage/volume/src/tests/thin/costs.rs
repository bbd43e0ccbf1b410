//! What requests cost, counted in disk operations and in pages of the map.

use block::join::{boxed, join_all};
use block::simulation::{Effect, Fault, Operations};
use pool_config::Writes;

use super::rig::{GROUP, Rig, Shape, with_rig};
use crate::tests::*;
use crate::thin::{Move, ReaderUsage};

const CHUNK: u64 = 64 << 10;

const SHAPE: Shape = Shape {
    chunk_bytes: CHUNK as u32,
    slab_bytes: 12 * MIB,
    volume_bytes: 1 << 40,
    ..Shape::SMALL
};

/// The lengths of the writes to slots, the number of writes to the first table, and the number of flushes.
async fn cost(rig: &Rig, work: impl Future) -> (Vec<u64>, usize, usize) {
    let (slots, landed) = (
        rig.shape.slots_on_disk(0),
        Arc::new(parking_lot::Mutex::new((Vec::new(), 0))),
    );
    let noted = landed.clone();
    rig.world.record();
    rig.world.observe(move |it| match noted.lock() {
        mut noted if slots.contains(&it.offset_bytes) => noted.0.push(it.length_bytes),
        mut noted => noted.1 += usize::from(it.offset_bytes < slots.start),
    });
    work.await;
    let (data, tables) = landed.lock().clone();
    (data, tables, rig.world.history().1)
}

#[test]
fn each_kind_of_write_costs_what_the_design_says() {
    with_rig(SHAPE, async |rig| {
        let lun = rig.create(None).await;
        let volume = rig.volume(lun);
        let write = async |chunk: u64| {
            volume
                .write(chunk * CHUNK, vec![1; 4096].into())
                .await
                .unwrap()
        };
        assert_eq!(
            cost(&rig, write(0)).await,
            (vec![CHUNK], 1, 1),
            "a hole, without a zeroed slot"
        );
        assert_eq!(
            cost(&rig, write(0)).await,
            (vec![4096], 0, 0),
            "an owned chunk"
        );
        rig.keep().await;
        assert_eq!(
            cost(&rig, write(1)).await,
            (vec![4096], 1, 0),
            "a hole, with a zeroed slot"
        );
        assert_eq!(cost(&rig, volume.flush()).await, (vec![], 0, 1));
        assert_eq!(cost(&rig, volume.flush()).await, (vec![], 0, 0));
        let snapshot = rig.snapshot(lun).await;
        assert_eq!(
            cost(&rig, write(0)).await,
            (vec![CHUNK], 1, 1),
            "a shared chunk"
        );
        rig.delete_snapshot(snapshot);
        assert_eq!(
            cost(&rig, write(1)).await,
            (vec![4096], 0, 0),
            "a chunk that is not shared any more"
        );
    });
}

#[test]
fn neighbouring_chunks_are_one_operation_although_two_volumes_grow() {
    with_rig(SHAPE, async |rig| {
        let luns = [rig.create(None).await, rig.create(None).await];
        for chunk in 0..8 {
            zip(
                rig.fill(luns[0], chunk..chunk + 1, 1),
                rig.fill(luns[1], chunk..chunk + 1, 2),
            )
            .await;
        }
        assert_eq!(
            cost(&rig, rig.fill(luns[0], 0..8, 3)).await,
            (vec![8 * CHUNK], 0, 0)
        );
        assert_eq!(
            cost(&rig, rig.fill(luns[1], 8..16, 4)).await,
            (vec![8 * CHUNK], 1, 1)
        );
    });
}

#[test]
fn concurrent_first_writes_share_table_writes_and_flushes() {
    with_rig(SHAPE, async |rig| {
        let lun = rig.create(None).await;
        rig.commit(|config| config.volumes.get_mut(&lun).unwrap().writes = Writes::Durable);
        rig.keep().await;
        let volume = rig.volume(lun);
        let write = |at: u64| boxed(volume.write(at << 30, vec![1; 4096].into()));
        let (data, tables, flushes) = cost(&rig, join_all((0..32).map(write))).await;
        assert!(
            data == [4096; 32] && tables <= 2 && flushes <= 6,
            "{data:?}, {tables} table writes, {flushes} flushes"
        );
    });
}

#[test]
fn concurrent_writes_to_shared_chunks_share_flushes() {
    with_rig(SHAPE, async |rig| {
        let lun = rig.create(None).await;
        rig.fill(lun, 0..32, 1).await;
        rig.snapshot(lun).await;
        rig.commit(|config| config.volumes.get_mut(&lun).unwrap().writes = Writes::Durable);
        let volume = rig.volume(lun);
        // This fault never comes, but the disk now confirms no write, like one without FUA.
        rig.world.inject(
            0,
            Fault::new(Effect::Error)
                .on(Operations::FLUSHES)
                .after(u64::MAX),
        );
        let write = |chunk: u64| boxed(volume.write(chunk * CHUNK, vec![2; 4096].into()));
        let (data, tables, flushes) = cost(&rig, join_all((0..32).map(write))).await;
        assert!(
            data == [CHUNK; 32] && tables <= 8 && flushes <= 8,
            "{data:?}, {tables} table writes, {flushes} flushes"
        );
    });
}

#[test]
fn a_new_volume_or_clone_visits_only_its_own_records() {
    with_rig(Shape::SMALL, async |rig| {
        let source = rig.create(None).await;
        rig.fill(source, 0..1, 1).await;
        let (snapshot, mut created) = (rig.snapshot(source).await, Vec::new());
        for from in [Some(snapshot), None].repeat(5) {
            let before = rig.pool.visited_records();
            created.push((rig.create_in([].into(), from).await, from.is_some()));
            assert_eq!(rig.pool.visited_records() - before, 2);
        }
        let before = rig.pool.visited_records();
        rig.list(created[1].0, 0);
        assert_eq!(rig.pool.visited_records() - before, 3, "one family");
        rig.delete(source);
        rig.keep().await;
        for (lun, is_clone) in created {
            assert_eq!(rig.bytes(lun, 0..1).await, [u8::from(is_clone)]);
        }
    });
}

#[test]
fn clones_share_the_pages_of_their_map_and_cost_no_io() {
    with_rig(SHAPE, async |rig| {
        let (source, far) = (rig.create(None).await, 5000 * 1024);
        rig.fill(source, 0..2, 1).await;
        rig.fill(source, far..far + 1, 2).await;
        let (snapshot, mut clones) = (rig.snapshot(source).await, Vec::new());
        let cloning = async {
            for _ in 0..3 {
                clones.push(rig.create(Some(snapshot)).await);
            }
        };
        assert_eq!(cost(&rig, cloning).await, (vec![], 0, 0));
        let page = |lun, page| rig.volume(lun).thin().page_address(page);
        assert_eq!(page(clones[0], 0), None);
        rig.fill(clones[0], 0..1, 3).await;
        for (lun, first) in clones.iter().zip([3, 1, 1]) {
            assert_eq!(rig.bytes(*lun, 0..3).await, [first, 1, 0]);
            assert_eq!(rig.bytes(*lun, far..far + 1).await, [2]);
            assert_eq!(page(*lun, 0) == page(source, 0), first == 1);
            assert!(page(*lun, 5000).is_some() && page(*lun, 5000) == page(source, 5000));
        }
        let usage = rig.pool.usage(rig.branch_of(source)).await.unwrap();
        assert_eq!(
            (usage.stored_bytes, usage.shared_bytes),
            (4 * CHUNK, 3 * CHUNK)
        );
        let expected = ReaderUsage {
            mapped_bytes: 3 * CHUNK,
            own_bytes: CHUNK,
        };
        assert_eq!(usage.readers[&rig.volume(clones[0]).uuid()], expected);
    });
}

#[test]
fn a_chunk_that_became_a_hole_is_a_change_also_across_a_rollback() {
    with_rig(SHAPE, async |rig| {
        let lun = rig.create(None).await;
        let volume = rig.volume(lun);
        let chunks =
            |list: &[(u64, u64)]| Vec::from_iter(list.iter().map(|(a, b)| a * CHUNK..b * CHUNK));
        rig.fill(lun, 0..6, 1).await;
        let first = rig.snapshot(lun).await;
        volume.write_zeroes(CHUNK, CHUNK, true).await.unwrap();
        rig.fill(lun, 3000..3001, 2).await;
        let second = rig.snapshot(lun).await;
        rig.roll_back(lun, first);
        rig.fill(lun, 4..5, 3).await;
        let changes = async |since, until, from, most| {
            volume
                .snapshot_changes(since, until, from, most)
                .await
                .unwrap()
        };
        assert_eq!(
            changes(first, Some(second), 0, 9).await,
            chunks(&[(1, 2), (3000, 3001)])
        );
        assert_eq!(
            changes(second, None, 0, 9).await,
            chunks(&[(1, 2), (4, 5), (3000, 3001)])
        );
        assert_eq!(changes(second, None, 2 * CHUNK, 1).await, chunks(&[(4, 5)]));
        let allocation = volume.snapshot_allocation(second, 0, 2).await.unwrap();
        assert_eq!(allocation, (chunks(&[(0, 1), (2, 6)]), Some(3000 * CHUNK)));
        let own_bytes = volume.snapshot_usage().await.unwrap().own_bytes;
        assert_eq!((own_bytes[&first], own_bytes[&second]), (0, CHUNK));
    });
}

#[test]
fn a_move_empties_a_slab_with_all_that_is_shared() {
    with_rig(
        Shape {
            slabs: 2,
            ..Shape::SMALL
        },
        async |rig| {
            let lun = rig.create_in([0].into(), None).await;
            let branch = rig.branch_of(lun);
            rig.fill(lun, 1020..1030, 1).await;
            let snapshot = rig.snapshot(lun).await;
            rig.fill(lun, 1020..1022, 2).await;
            rig.volume(lun)
                .write_zeroes(1025 * 4096, 8192, true)
                .await
                .unwrap();
            rig.pool.seal_slab(0, true);
            let step = async |from| {
                rig.pool
                    .move_entries(
                        branch,
                        Move::OutOf(0),
                        GROUP,
                        from,
                        16 << 10,
                        Default::default(),
                    )
                    .await
                    .unwrap()
            };
            assert_eq!(step(0).await.lacks_slot, Some(branch));
            rig.list(lun, 1);
            let (mut next, mut bytes) = (Some(0), 0);
            while let Some(from) = next {
                let moved = step(from).await;
                (next, bytes) = (moved.next, bytes + moved.bytes);
            }
            rig.keep().await;
            assert!(bytes == 12 * 4096 && rig.pool.seal_if_empty(0));
            assert_eq!(rig.pool.used_ranges(0).unwrap().len(), 2);
            rig.commit(|config| config.branches.get_mut(&branch).unwrap().slabs.remove(&0));
            rig.pool.remove_slab(0);
            assert_eq!(rig.bytes(lun, 1020..1028).await, [2, 2, 1, 1, 1, 0, 0, 1]);
            assert!(
                rig.volume(lun)
                    .read_snapshot(snapshot, 1020 * 4096, 40_960)
                    .await
                    .unwrap()
                    == [1; 40_960][..]
            );
        },
    );
}
