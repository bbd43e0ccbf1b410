//! Snapshots, rollbacks and transfers of thin volumes. [`clones`] has their clones, and [`crashes`] has power cuts.

use pool_config::Reader;

use super::*;
use crate::tests::thin::{prepare, thin};
use volume_manager::pool::thin::ThinSizes;
use volume_manager::pool::{NewClone, TransferData};
use volume_manager::pool::{jobs, snapshots, transfers};

mod clones;
mod crashes;

/// Makes the pool create slabs of 1 to 4 MiB, which fit on the small disks of these tests.
pub(super) fn use_small_slabs(pool: &TestPool, chunk_bytes: u32) {
    volume_manager::pool::thin::set_sizes(
        pool,
        ThinSizes {
            chunk_bytes,
            least_slab_bytes: MIB,
            most_slab_bytes: 4 * MIB,
            least_spare_bytes: 4 * MIB,
        },
    );
}

/// Runs a case on sparse files and on hard disks. The thin volume `v` has 2 MiB, and the number 1 in its first 4 chunks.
fn thin_case(disks: &[u64], on: &[&str], test: impl AsyncFn(Case)) {
    for kind in [Disks::Sparse, Disks::Hard] {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (pool, events) = pool(&world, disks).await;
            kind.apply(&world);
            pool.store_sizes().step_bytes = MIB;
            prepare(&pool).await;
            let v = pool
                .volume_create(thin("v", 2, on.len(), on))
                .await
                .unwrap();
            put(&v, 0..4, 1).await;
            let world = world.clone();
            test(Case {
                world,
                pool,
                events,
                v,
            })
            .await;
        });
    }
}

/// Writes a number to some chunks. The number 0 unmaps them.
async fn put(volume: &TestVolume, chunks: std::ops::Range<u64>, number: u64) {
    let (at, length) = (chunks.start * CHUNK, (chunks.end - chunks.start) * CHUNK);
    match number {
        0 => volume.write_zeroes(at, length, true).await.unwrap(),
        _ => volume.write(at, numbered(number, length)).await.unwrap(),
    }
}

/// Reduces the numbers of sectors to one number for each chunk, and drops the zeroes at the end. Asserts that all sectors of a
/// chunk have the same number.
fn by_chunk(sectors: &[u64]) -> Vec<u64> {
    let mut chunks = Vec::new();
    for chunk in sectors.chunks((CHUNK / BLOCK) as usize) {
        assert!(chunk.iter().all(|it| *it == chunk[0]), "{chunk:?}");
        chunks.push(chunk[0]);
    }
    chunks.truncate(
        chunks
            .iter()
            .rposition(|it| *it != 0)
            .map_or(0, |last| last + 1),
    );
    chunks
}

async fn chunks(volume: &TestVolume) -> Vec<u64> {
    by_chunk(&live(volume).await.unwrap())
}

async fn chunks_at(volume: &TestVolume, snapshot: &str) -> Vec<u64> {
    by_chunk(&content(volume, snapshot).await.unwrap())
}

fn uuid_of(volume: &TestVolume, snapshot: &str) -> Uuid {
    volume.record().snapshot(snapshot).unwrap().uuid
}

fn clone_of(volume: &str, snapshot: &str) -> NewClone {
    NewClone {
        volume: volume.into(),
        snapshot: snapshot.into(),
        reader: Reader::Clone,
    }
}

fn used_slots(pool: &TestPool) -> u32 {
    let slabs = volume_manager::pool::thin::slabs(pool).into_iter();
    slabs
        .map(|it| it.slots - it.free_slots - it.freeing_slots)
        .sum()
}

/// The names of the pool's stores other than slabs. Only snapshots and clones of thick volumes need those.
fn stores(pool: &TestPool) -> Vec<String> {
    let all = pool.volumes_and_stores().into_iter();
    let stores = all.filter(|it| it.is_store() && !it.record().is_slab());
    stores.map(|it| it.record().name.clone()).collect()
}

impl Case {
    async fn until_slots(&self, count: u32) {
        until(&self.world, 60, "the slots are freed", || {
            used_slots(&self.pool) == count
        })
        .await;
    }

    async fn go_back(&self, volumes: &[&str], to: &str, undo: Option<&str>) {
        let (volumes, undo) = (names(volumes), undo.map(new));
        let done = snapshots::roll_back(&self.pool, &volumes, to, undo.as_ref());
        done.await.unwrap();
    }

    /// Fills the pool: creates the thin volume `hog`, and writes new chunks to it until a write fails for lack of space.
    async fn fill_pool(&self) {
        let hog = self
            .pool
            .volume_create(thin("hog", 256, 1, &["d0"]))
            .await
            .unwrap();
        for chunk in 0.. {
            if let Err(error) = hog.write(chunk * CHUNK, numbered(9, CHUNK)).await {
                assert!(error.is_full(), "{error}");
                break;
            }
        }
    }
}

#[test]
fn a_snapshot_takes_no_space_and_its_deletion_frees_what_was_said() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        thin_case(&[48, 48, 48], on, async |case| {
            case.take("one").await;
            case.reserve("same").await.unwrap();
            assert_eq!((used_slots(&case.pool), stores(&case.pool)), (4, vec![]));
            assert!(!case.v.snapshots().look(|state| state.needs_store()));
            case.delete("same").await.unwrap();
            put(&case.v, 0..3, 2).await;
            case.take("two").await;
            put(&case.v, 2..6, 3).await;
            assert_eq!(chunks_at(&case.v, "one").await, [1, 1, 1, 1]);
            assert_eq!(chunks_at(&case.v, "two").await, [2, 2, 2, 1]);
            let usage = case.v.snapshot_usage().await.unwrap();
            let own = ["one", "two"].map(|name| usage.own_bytes[&uuid_of(&case.v, name)] / CHUNK);
            assert_eq!((own, used_slots(&case.pool)), ([3, 1], 11));
            case.delete("one").await.unwrap();
            case.until_slots(8).await;
            assert_eq!(chunks_at(&case.v, "two").await, [2, 2, 2, 1]);
            case.delete("two").await.unwrap();
            case.until_slots(6).await;
            assert_eq!(chunks(&case.v).await, [2, 2, 3, 3, 3, 3]);
        });
    }
}

#[test]
fn a_rollback_is_instant_and_can_be_undone_after_the_volume_has_grown() {
    thin_case(&[48], &["d0"], async |case| {
        case.take("small").await;
        case.pool.volume_grow("v", 3 * MIB).await.unwrap();
        put(&case.v, 1..2, 2).await;
        put(&case.v, 40..41, 2).await;
        let grown = chunks(&case.v).await;
        case.go_back(&["v"], "small", Some("undo")).await;
        assert!(!case.v.is_restoring() && jobs::list(&case.pool).await.is_empty());
        assert_eq!(
            (chunks(&case.v).await, case.v.size_bytes()),
            (vec![1; 4], 3 * MIB)
        );
        assert_eq!((used_slots(&case.pool), stores(&case.pool)), (6, vec![]));
        put(&case.v, 0..1, 3).await;
        case.take("third").await;
        put(&case.v, 5..6, 4).await;
        case.go_back(&["v"], "undo", None).await;
        case.until_slots(7).await;
        case.after_restart(async |case| {
            assert_eq!(chunks(&case.v).await, grown);
            assert_eq!(chunks_at(&case.v, "small").await, [1; 4]);
            assert_eq!(chunks_at(&case.v, "third").await, [3, 1, 1, 1]);
            let (undo, third) = (uuid_of(&case.v, "undo"), uuid_of(&case.v, "third"));
            let changes = case
                .v
                .snapshot_changes(undo, Some(third), 0, 9)
                .await
                .unwrap();
            assert_eq!(changes, [0..2 * CHUNK, 40 * CHUNK..41 * CHUNK]);
        })
        .await;
    });
}

#[test]
fn the_part_of_a_last_chunk_that_a_volume_has_grown_by_is_zero_after_a_rollback() {
    thin_case(&[48], &["d0"], async |case| {
        let small = CreateVolume {
            size_bytes: 4096,
            ..thin("w", 0, 1, &[])
        };
        let w = case.pool.volume_create(small).await.unwrap();
        overwrite(&w, 1).await;
        snapshots::create(&case.pool, &names(&["w"]), &new("s"))
            .await
            .unwrap();
        case.pool.volume_grow("w", 8192).await.unwrap();
        overwrite(&w, 2).await;
        case.go_back(&["w"], "s", None).await;
        assert_eq!(live(&w).await.unwrap(), [[1; 8], [0; 8]].concat());
    });
}

#[test]
fn a_group_of_thick_and_thin_volumes_is_rolled_back_together_or_not_at_all() {
    thin_case(&[48], &["d0"], async |case| {
        let thick = case
            .pool
            .volume_create(request("thick", 1, 1, &[]))
            .await
            .unwrap();
        put(&thick, 0..2, 1).await;
        let both = names(&["v", "thick"]);
        snapshots::create(&case.pool, &both, &new("s"))
            .await
            .unwrap();
        assert_eq!(stores(&case.pool), ["thick:snapshots"]);
        case.take("only-thin").await;
        for volume in [&case.v, &thick] {
            put(volume, 0..1, 2).await;
        }
        let refused = snapshots::roll_back(&case.pool, &both, "only-thin", None).await;
        assert!(matches!(
            refused,
            Err(PoolError::Snapshot(SnapshotError::NoSuchSnapshot { .. }))
        ));
        assert_eq!(chunks(&case.v).await, [2, 1, 1, 1]);
        case.go_back(&["v", "thick"], "s", Some("undo")).await;
        assert_eq!(chunks(&case.v).await, [1; 4]);
        until(&case.world, 60, "the rollback ends", || {
            !thick.is_restoring()
        })
        .await;
        assert_eq!(chunks(&thick).await, [1; 2]);
        assert_eq!(chunks_at(&thick, "undo").await, [2, 1]);
        assert_eq!(chunks_at(&case.v, "undo").await, [2, 1, 1, 1]);
    });
}

#[test]
fn a_full_pool_allows_snapshots_rollbacks_and_deletions() {
    thin_case(&[32], &["d0"], async |case| {
        case.reserve("kept").await.unwrap();
        put(&case.v, 0..2, 2).await;
        case.fill_pool().await;
        case.go_back(&["v"], "kept", Some("undo")).await;
        assert_eq!(chunks(&case.v).await, [1; 4]);
        assert_eq!(chunks_at(&case.v, "undo").await, [2, 2, 1, 1]);
        case.delete("undo").await.unwrap();
        put(&case.v, 0..2, 3).await;
        assert_eq!(chunks_at(&case.v, "kept").await, [1; 4]);
    });
}

#[test]
fn a_chunk_that_became_a_hole_is_a_change() {
    thin_case(&[48], &["d0"], async |case| {
        case.take("one").await;
        put(&case.v, 1..2, 0).await;
        put(&case.v, 8..9, 2).await;
        put(&case.v, 20..30, 0).await;
        case.take("two").await;
        let (one, two) = (uuid_of(&case.v, "one"), uuid_of(&case.v, "two"));
        let changes = case.v.snapshot_changes(one, Some(two), 0, 9).await.unwrap();
        assert_eq!(changes, [CHUNK..2 * CHUNK, 8 * CHUNK..9 * CHUNK]);
        let (data, _) = case.v.snapshot_allocation(two, 0, 9).await.unwrap();
        assert_eq!(data, [0..CHUNK, 2 * CHUNK..4 * CHUNK, 8 * CHUNK..9 * CHUNK]);
    });
}

#[test]
fn an_increment_is_undone_by_an_abort_or_a_crash_and_can_then_be_repeated() {
    thin_case(&[48], &["d0"], async |case| {
        case.take("base").await;
        let begin = async |case: &Case| {
            let base = uuid_of(&case.v, "base");
            let id = transfers::increment(&case.pool, "v", base, "next", 0).await?;
            let data = TransferData::Data(numbered(2, CHUNK));
            transfer_part(&case.pool, "v", id, 0, data).await?;
            transfer_part(&case.pool, "v", id, CHUNK, TransferData::Zeroes(CHUNK)).await?;
            Ok::<_, PoolError>(id)
        };
        let is_undone = async |case: &Case| {
            until(&case.world, 60, "the transfer is undone", || {
                !case.v.is_restoring()
            })
            .await;
            assert_eq!(chunks(&case.v).await, [1; 4]);
            case.until_slots(4).await;
        };
        let id = begin(&case).await.unwrap();
        assert!(matches!(
            live(&case.v).await,
            Err(VolumeError::RollingBack { .. })
        ));
        case.after_restart(async |case| is_undone(&case).await)
            .await;
        transfers::abort(&case.pool, "v", id).unwrap();
        is_undone(&case).await;
        let id = begin(&case).await.unwrap();
        transfers::finish(&case.pool, "v", id, Some(&new("next")))
            .await
            .unwrap();
        assert_eq!(chunks_at(&case.v, "next").await, [2, 0, 1, 1]);
        assert_eq!(
            (chunks(&case.v).await, stores(&case.pool)),
            (vec![2, 0, 1, 1], vec![])
        );
        case.delete("next").await.unwrap();
        let changed = begin(&case).await;
        assert!(matches!(
            changed,
            Err(PoolError::Snapshot(SnapshotError::BaseChanged { .. }))
        ));
    });
}

#[test]
fn an_image_takes_space_only_for_its_data_and_none_if_it_is_aborted() {
    thin_case(&[48], &["d0"], async |case| {
        let image = Bytes::from([numbered(0, 3 * CHUNK), numbered(2, CHUNK)].concat());
        for name in ["kept", "aborted"] {
            let (volume, id) = transfers::create(&case.pool, thin(name, 8, 1, &[]))
                .await
                .unwrap();
            let data = TransferData::Data(image.clone());
            transfer_part(&case.pool, name, id, 0, data).await.unwrap();
            if name == "kept" {
                transfers::finish(&case.pool, name, id, Some(&new("s")))
                    .await
                    .unwrap();
                assert_eq!(chunks_at(&volume, "s").await, [0, 0, 0, 2]);
                assert_eq!((used_slots(&case.pool), stores(&case.pool)), (5, vec![]));
            } else {
                transfers::abort(&case.pool, name, id).unwrap();
            }
        }
        case.until_slots(5).await;
        assert!(case.pool.volume("aborted").is_err());
    });
}

#[test]
fn erasing_is_refused_while_chunks_are_shared_and_then_leaves_no_data_on_the_disk() {
    thin_case(&[48], &["d0"], async |case| {
        const SECRETS: [u64; 3] = [0x5ec1, 0x5ec2, 0x5ec3];
        let found = || {
            let mut found = BTreeSet::new();
            case.world.each_written(0, 0..48 * MIB, |_, data| {
                let has = |secret: &u64| {
                    data.chunks(BLOCK as usize)
                        .any(|it| it == numbered(*secret, BLOCK))
                };
                found.extend(SECRETS.into_iter().filter(has));
            });
            found
        };
        let neighbour = case
            .pool
            .volume_create(thin("neighbour", 1, 1, &["d0"]))
            .await
            .unwrap();
        put(&neighbour, 0..1, 7).await;
        put(&case.v, 0..4, SECRETS[0]).await;
        case.take("s").await;
        assert!(case.v.sanitize_turn().is_none());
        let clone =
            snapshots::create_clone(&case.pool, thin("c", 0, 1, &[]), &clone_of("v", "s")).await;
        // After these writes, two chunks with the first secret belong only to the snapshot and its clone. The third secret is
        // unmapped again, so it remains only in freed slots.
        put(&case.v, 0..2, SECRETS[1]).await;
        put(&case.v, 8..10, SECRETS[2]).await;
        assert_eq!(found().len(), 3);
        put(&case.v, 8..10, 0).await;
        case.delete("s").await.unwrap();
        assert!(case.v.sanitize_turn().is_none() && clone.unwrap().sanitize_turn().is_none());
        case.pool.volume_delete("c").await.unwrap();
        let turn = case.v.sanitize_turn().unwrap();
        let refused = snapshots::create(&case.pool, &names(&["v"]), &new("s")).await;
        assert!(matches!(
            refused,
            Err(PoolError::Snapshot(SnapshotError::NotNow { .. }))
        ));
        drop(turn);
        case.v.erase_unread(Writer::Patient).await.unwrap();
        case.v.erase(0, 2 * MIB, Writer::Patient).await.unwrap();
        assert_eq!(found(), BTreeSet::new());
        assert_eq!(
            (chunks(&case.v).await, chunks(&neighbour).await),
            (vec![], vec![7])
        );
        case.until_slots(1).await;
    });
}
