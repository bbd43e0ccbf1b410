//! Clones and views of thin snapshots, and thin clones of thick ones.

use super::*;
use volume_manager::pool::{jobs, snapshots};

impl Case {
    async fn clone_as(&self, wanted: CreateVolume, volume: &str, snapshot: &str) -> TestVolume {
        let source = clone_of(volume, snapshot);
        let clone = snapshots::create_clone(&self.pool, wanted, &source);
        clone.await.unwrap()
    }

    async fn until_complete(&self, clone: &TestVolume) {
        until(&self.world, 120, "the clone is filled", || {
            clone.record().origin.is_none()
        })
        .await;
    }

    async fn commits(&self) -> u64 {
        self.pool.lock().await.store().sequence()
    }
}

#[test]
fn a_clone_is_one_commit_and_outlives_its_template() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        thin_case(&[48, 48, 48], on, async |case| {
            case.take("gold").await;
            put(&case.v, 0..1, 2).await;
            case.world.clock().sleep(Duration::from_secs(30)).await;
            let before = case.commits().await;
            let a = case
                .clone_as(thin("a", 0, on.len(), &[]), "v", "gold")
                .await;
            assert_eq!(case.commits().await, before + 1);
            let b = case.clone_as(thin("b", 3, on.len(), on), "v", "gold").await;
            assert!(a.record().origin.is_none() && b.record().origin.is_none());
            let devices = |it: &TestVolume| BTreeSet::from_iter(it.record().placement.clone());
            assert_eq!(devices(&a), devices(&case.v));
            assert_eq!((used_slots(&case.pool), stores(&case.pool)), (5, vec![]));
            put(&a, 1..2, 3).await;
            put(&b, 2..3, 0).await;
            snapshots::create(&case.pool, &names(&["a"]), &new("s"))
                .await
                .unwrap();
            let deep = case
                .clone_as(thin("deep", 0, on.len(), &[]), "a", "s")
                .await;
            let expected = [
                (uuid_of(&case.v, "gold"), names(&["a", "b"])),
                (uuid_of(&a, "s"), names(&["deep"])),
            ];
            assert_eq!(
                snapshots::sharing_clones(&case.pool).await.unwrap(),
                expected.into()
            );
            put(&deep, 3..4, 4).await;

            let refused = case.pool.volume_delete("v").await;
            assert!(matches!(
                refused,
                Err(PoolError::Snapshot(
                    SnapshotError::VolumeHasSnapshots { .. }
                ))
            ));
            for name in ["v", "a"] {
                case.pool.volume_delete_with(name, true).await.unwrap();
            }
            case.until_slots(6).await;
            assert_eq!(chunks(&b).await, [1, 1, 0, 1]);
            assert_eq!(chunks(&deep).await, [1, 3, 1, 4]);
            case.pool.volume_delete("b").await.unwrap();
            case.until_slots(4).await;
            assert_eq!(chunks(&deep).await, [1, 3, 1, 4]);
        });
    }
}

#[test]
fn a_view_or_a_hold_keeps_a_volume_from_being_deleted_with_its_snapshots() {
    thin_case(&[48], &["d0"], async |case| {
        case.take("s").await;
        let view = NewClone {
            reader: Reader::View,
            ..clone_of("v", "s")
        };
        let view = snapshots::create_clone(&case.pool, thin("view", 0, 1, &[]), &view)
            .await
            .unwrap();
        put(&case.v, 0..4, 2).await;
        case.take("later").await;
        case.go_back(&["v"], "later", None).await;
        let (read, data) = view.read(0, aligned_buffer(2 * MIB as usize)).await;
        read.unwrap();
        assert_eq!(by_chunk(&numbers(&data)), [1; 4]);
        assert!(view.write(0, numbered(3, BLOCK)).await.is_err() && stores(&case.pool).is_empty());
        let refusal = async || {
            case.pool
                .volume_delete_with("v", true)
                .await
                .unwrap_err()
                .to_string()
        };
        assert!(refusal().await.contains("delete the view first"));
        case.pool.volume_delete("view").await.unwrap();
        let hold = volume_manager::pool::KeepSnapshot {
            held: Some(true),
            ..Default::default()
        };
        snapshots::keep(&case.pool, &names(&["v"]), "s", &hold)
            .await
            .unwrap();
        assert!(refusal().await.contains("snapshot release v@s"));
        assert_eq!(chunks_at(&case.v, "s").await, [1; 4]);
    });
}

#[test]
fn a_clone_that_is_stored_differently_is_filled() {
    thin_case(&[48, 48, 48], &["d0"], async |case| {
        put(&case.v, 1..3, 0).await;
        case.take("s").await;
        put(&case.v, 0..4, 2).await;
        let all = [
            (request("thick", 0, 1, &[]), 0),
            (thin("mirrored", 0, 2, &[]), 2),
            (thin("elsewhere", 0, 1, &["d1"]), 2),
        ];
        for (wanted, more_slots) in all {
            let before = used_slots(&case.pool);
            let clone = case.clone_as(wanted, "v", "s").await;
            assert_eq!(chunks(&clone).await, [1, 0, 0, 1]);
            case.until_complete(&clone).await;
            assert_eq!(chunks(&clone).await, [1, 0, 0, 1]);
            assert_eq!(used_slots(&case.pool), before + more_slots);
        }
        case.delete("s").await.unwrap();
        until(&case.world, 60, "the maps are deleted", || {
            stores(&case.pool).is_empty()
        })
        .await;
    });
}

#[test]
fn a_thin_clone_of_a_thick_snapshot_waits_in_a_full_pool_and_gives_up_no_snapshot() {
    thin_case(&[40], &["d0"], async |case| {
        let thick = case
            .pool
            .volume_create(request("thick", 2, 1, &[]))
            .await
            .unwrap();
        put(&thick, 2..6, 5).await;
        snapshots::create(&case.pool, &names(&["thick"]), &new("s"))
            .await
            .unwrap();
        let clone = case.clone_as(thin("c", 0, 1, &["d0"]), "thick", "s").await;
        // Hold the filler back, so that the pool is full before it begins.
        clone.origin().set_creating(true);
        case.reserve("kept").await.unwrap();
        put(&case.v, 0..4, 2).await;
        case.fill_pool().await;
        case.take("expendable").await;
        case.go_back(&["v"], "kept", None).await;
        clone.origin().set_creating(false);
        case.world.clock().sleep(Duration::from_secs(60)).await;
        assert_eq!(case.pool.origin_status(&clone).unwrap().trouble, None);
        let jobs = jobs::of_volumes(&case.pool, std::slice::from_ref(&clone)).await;
        assert!(
            matches!(&jobs[0].state, volume_manager::pool::jobs::JobState::Stalled { reason, .. } if reason.contains("no free space")),
            "{jobs:?}"
        );
        assert_eq!(case.states(), [SnapshotState::Good; 2]);
        assert_eq!(chunks(&clone).await, [0, 0, 5, 5, 5, 5]);
        let write = || clone.write_waiting(2 * CHUNK, numbered(6, CHUNK), Writer::Guest(&|| false));
        assert!(matches!(write().await, Err(VolumeError::NoSlot { .. })));
        let refused = snapshots::create(&case.pool, &names(&["c"]), &new("s")).await;
        assert!(matches!(
            refused,
            Err(PoolError::Snapshot(SnapshotError::IsFilling { .. }))
        ));
        case.pool.volume_delete("hog").await.unwrap();
        put(&clone, 2..3, 6).await;
        case.until_complete(&clone).await;
        assert_eq!(chunks(&clone).await, [0, 0, 6, 5, 5, 5]);
        case.until_slots(12).await;
        snapshots::create(&case.pool, &names(&["c"]), &new("s"))
            .await
            .unwrap();
    });
}

#[test]
fn a_clone_that_a_crash_has_left_without_its_map_is_served_once_there_is_room() {
    use pool_config::{OriginRecord, Source};
    use volume_manager::pool::testing::Purpose;

    thin_case(&[40], &["d0"], async |case| {
        case.take("s").await;
        let origin = OriginRecord {
            source: Some(Source {
                volume: case.v.uuid(),
                snapshot: uuid_of(&case.v, "s"),
            }),
            zeroes_from: None,
            ..OriginRecord::zeroes(Uuid::from_u128(7), 0..2 * MIB)
        };
        let purpose = Purpose::Reader(Reader::Clone, origin);
        let clone = case.pool.create_for(request("c", 2, 1, &[]), purpose).await;
        let (clone, mut hogs) = (clone.unwrap(), Vec::new());
        loop {
            let hog = request(&format!("hog{}", hogs.len()), 1, 1, &[]);
            match case.pool.volume_create(hog).await {
                Ok(hog) => hogs.push(hog.record().name.clone()),
                Err(PoolError::NoSpace { .. }) => break,
                Err(error) => panic!("{error}"),
            }
        }
        // Hand the clone, which has no map yet, over to the keeper. After a real crash, the keeper would find it at the restart.
        testing::start_filling(&case.pool, &clone).await;
        case.world.clock().sleep(Duration::from_secs(60)).await;
        let trouble = case.pool.origin_status(&clone).unwrap().trouble.unwrap();
        assert!(trouble.contains("no space"), "{trouble}");
        for hog in &hogs[..2] {
            case.pool.volume_delete(hog).await.unwrap();
        }
        case.until_complete(&clone).await;
        assert_eq!(chunks(&clone).await, [1; 4]);
    });
}
