//! Fixed scenarios with clones, and with views, which are read-only volumes that show a snapshot. [`super::copies`] has random
//! sequences of operations with crashes.

use futures_lite::future::zip;

use super::*;
use pool_config::{Reader, StoreKind};
use volume_manager::pool::Feature;
use volume_manager::pool::NewClone;
use volume_manager::pool::jobs::{JobControl, JobState};
use volume_manager::pool::{jobs, snapshots, tenants};

impl Case {
    async fn try_clone(&self, reader: Reader, on: &[&str]) -> Result<TestVolume, PoolError> {
        let new = NewClone {
            volume: "v".into(),
            snapshot: "s".into(),
            reader,
        };
        snapshots::create_clone(
            &self.pool,
            CreateVolume {
                keys_on: names(&on[..1]),
                ..request("c", 0, on.len(), on)
            },
            &new,
        )
        .await
    }

    /// Creates the clone `c` of the snapshot `v@s`, and pauses the job that copies the data into it. Less than half is copied by
    /// then.
    async fn paused_clone(&self, reader: Reader, on: &[&str]) -> TestVolume {
        let clone = self.try_clone(reader, on).await.unwrap();
        jobs::control(&self.pool, "c", JobControl::Pause)
            .await
            .unwrap();
        self.world.clock().sleep(Duration::from_secs(1)).await;
        assert!(
            self.pool.origin_status(&clone).unwrap().filled_bytes < clone.size_bytes() / 2,
            "the case needs unfilled chunks"
        );
        clone
    }

    async fn until_filled(&self) {
        until(
            &self.world,
            60,
            "the clone is filled and its map is gone",
            || {
                self.pool.volume("c").unwrap().record().origin.is_none()
                    && self.pool.volume("c:clone").is_err()
            },
        )
        .await;
    }
}

async fn last_sector(volume: &TestVolume) -> Result<u64, VolumeError> {
    let (read, data) = volume
        .read(
            volume.capacity_bytes() - BLOCK,
            aligned_buffer(BLOCK as usize),
        )
        .await;
    read.map(|()| number_of(&data))
}

#[test]
fn a_view_takes_no_space_and_no_writes_and_keeps_its_snapshot() {
    case(&[48], 16, &["d0"], async |case| {
        case.take("s").await;
        let free_bytes = case.pool.info().await.unwrap().free_bytes;
        let view = case.try_clone(Reader::View, &["d0"]).await.unwrap();
        assert!(free_bytes - case.pool.info().await.unwrap().free_bytes < 6 * MIB);
        case.v
            .write(16 * MIB - BLOCK, numbered(2, BLOCK))
            .await
            .unwrap();
        assert_eq!(
            (view.capacity_bytes(), last_sector(&view).await.unwrap()),
            (16 * MIB, 1)
        );
        assert!(matches!(
            view.write(0, numbered(3, BLOCK)).await,
            Err(VolumeError::WritesRefused { .. })
        ));
        assert!(!view.write_now(0, &numbered(3, BLOCK)) && view.sanitize_turn().is_none());
        assert!(matches!(
            snapshots::delete(&case.pool, &names(&["v"]), "s", true).await,
            Err(PoolError::Snapshot(SnapshotError::HasView { .. }))
        ));
        assert!(case.pool.volume_grow("c", 32 * MIB).await.is_err());
        assert!(
            snapshots::create(&case.pool, &names(&["c"]), &new("t"))
                .await
                .is_err()
        );
        case.pool.volume_delete("c").await.unwrap();
        case.delete("s").await.unwrap();
    });
}

#[test]
fn the_room_that_is_kept_for_a_clone_outlasts_a_full_pool_and_is_given_back() {
    case(&[72, 72], 16, &["d0"], async |case| {
        case.take("s").await;
        let clone = case.paused_clone(Reader::Clone, &["d1"]).await;
        assert!(
            case.store().size_bytes() <= 2 * MIB,
            "the store has grown without need"
        );
        case.take("newer").await;
        case.fill_device("d0").await;
        overwrite(&case.v, 2).await;
        assert!(live(&clone).await.unwrap().iter().all(|it| *it == 1));
        assert!(matches!(
            case.delete("s").await,
            Err(PoolError::Snapshot(SnapshotError::HasClone { .. }))
        ));
        jobs::control(&case.pool, "c", JobControl::Resume)
            .await
            .unwrap();
        case.until_filled().await;
        case.delete("s").await.unwrap();
        assert!(live(&clone).await.unwrap().iter().all(|it| *it == 1));
    });
    case(&[72, 72], 16, &["d0"], async |case| {
        case.take("s").await;
        let free_bytes = async || case.pool.info().await.unwrap().free_bytes;
        let before = free_bytes().await;
        case.paused_clone(Reader::Clone, &["d1"]).await;
        assert!(before - free_bytes().await > 30 * MIB);
        case.pool.volume_delete("c").await.unwrap();
        case.world.clock().sleep(Duration::from_secs(1)).await;
        assert_eq!(free_bytes().await, before);
    });
}

#[test]
fn a_clone_needs_the_quota_only_when_it_is_created() {
    case(
        &[144, 72],
        1,
        &["d0"],
        async |Case { pool, world, .. }| {
            let tenant = pool_config::TenantRecord {
                volumes_max: 9,
                ..Default::default()
            };
            tenants::create(&pool, "acme", &tenant).await.unwrap();
            let set_quota = async |mib| {
                tenants::change(&pool, "acme", |it| it.quota_bytes = mib * MIB)
                    .await
                    .unwrap()
            };
            set_quota(40).await;
            let original = pool
                .volume_create(request("acme/v", 16, 1, &["d0"]))
                .await
                .unwrap();
            overwrite(&original, 1).await;
            snapshots::create(&pool, &names(&["acme/v"]), &new("s"))
                .await
                .unwrap();
            let source = NewClone {
                volume: "acme/v".into(),
                snapshot: "s".into(),
                reader: Reader::Clone,
            };
            let try_clone = async || {
                snapshots::create_clone(&pool, request("acme/c", 0, 1, &["d1"]), &source).await
            };
            assert!(
                matches!(try_clone().await, Err(PoolError::OverQuota { .. })),
                "the room for the snapshot counts"
            );
            set_quota(60).await;
            let clone = try_clone().await.unwrap();
            jobs::control(&pool, "acme/c", JobControl::Pause)
                .await
                .unwrap();
            set_quota(1).await;
            world.clock().sleep(Duration::from_secs(60)).await;
            assert!(pool.origin_status(&clone).unwrap().filled_bytes < 8 * MIB);
            overwrite(&original, 2).await;
            assert!(live(&clone).await.unwrap().iter().all(|it| *it == 1));
        },
    );
}

#[test]
fn a_clone_without_room_is_refused_or_loses_only_its_unfilled_part() {
    case(&[48, 72], 16, &["d0"], async |case| {
        case.take("s").await;
        case.fill_device("d0").await;
        assert!(matches!(
            case.try_clone(Reader::Clone, &["d1"]).await,
            Err(PoolError::Snapshot(SnapshotError::NoRoom { .. }))
        ));
        assert!(case.pool.volume("c").is_err() && case.v.record().snapshots[0].readers.is_empty());
        // `paused_clone` pauses the clone's job only after the job has started, and pausing takes a commit. Close the job engine
        // until then, so that the job copies no data into the clone.
        case.pool.engine().set_closed(true);
        let clone = case.paused_clone(Reader::UnreservedClone, &["d1"]).await;
        case.pool.engine().set_closed(false);
        clone.wake_layers();
        clone.write(12 * MIB, numbered(7, BLOCK)).await.unwrap();
        overwrite(&case.v, 2).await;
        assert_eq!(case.states(), [SnapshotState::NoRoom]);
        assert!(matches!(
            last_sector(&clone).await,
            Err(VolumeError::OriginLost { .. })
        ));
        assert!(matches!(
            clone.write(15 * MIB, numbered(7, BLOCK)).await,
            Err(VolumeError::OriginLost { .. })
        ));
        assert!(matches!(
            jobs::list(&case.pool).await[0].state,
            JobState::Stalled { .. }
        ));
        let refused = snapshots::create(&case.pool, &names(&["c"]), &new("t")).await;
        assert!(matches!(
            refused,
            Err(PoolError::Snapshot(SnapshotError::NotNow { .. }))
        ));
        snapshots::delete(&case.pool, &names(&["v"]), "s", true)
            .await
            .unwrap();
        case.until_filled().await;
        let found = live(&clone).await.unwrap();
        assert_eq!(
            (&found[(12 * MIB / BLOCK) as usize..][..2], found.last()),
            (&[7, 1][..], Some(&0))
        );
    });
}

#[test]
fn reads_and_writes_that_wait_for_a_hanging_source_can_be_withdrawn() {
    case(&[72, 72, 48], 16, &["d0"], async |case| {
        case.take("s").await;
        let (clone, clock) = (
            case.paused_clone(Reader::Clone, &["d1"]).await,
            case.world.clock(),
        );
        case.world.hang(0);
        let fence_at = clock.now() + Duration::from_millis(100);
        let is_fenced = || clock.now() >= fence_at;
        let reading = clone.read_waiting(
            15 * MIB,
            aligned_buffer(BLOCK as usize),
            Writer::Unless(&is_fenced),
        );
        let ((read, _), written) = zip(
            reading,
            clone.write_waiting(14 * MIB, numbered(7, BLOCK), Writer::Unless(&is_fenced)),
        )
        .await;
        assert!(matches!(
            (read, written),
            (Err(VolumeError::Withdrawn), Err(VolumeError::Withdrawn))
        ));
        assert!(clock.now() < fence_at + Duration::from_millis(20));
        case.world.resume(0);
        assert!(live(&clone).await.unwrap().iter().all(|it| *it == 1));
    });
}

#[test]
fn a_damaged_map_is_read_from_its_other_copy_or_stops_the_clone() {
    for (rotten, is_lost, byte) in [
        (0..1, false, 0),
        (1..2, false, 9),
        (0..2, true, 0),
        (0..2, true, 9),
    ] {
        case(&[96, 72], 16, &["d0"], async |case| {
            case.take("s").await;
            let clone = case.paused_clone(Reader::Clone, &["d0", "d1"]).await;
            clone
                .write(16 * MIB - BLOCK, numbered(7, BLOCK))
                .await
                .unwrap();
            let map = case.pool.store_of(&clone, StoreKind::Clone).unwrap();
            until(&case.world, 20, "the map is clean", || {
                map.mirror().dirty().is_empty()
            })
            .await;
            for plex in rotten.clone() {
                let at = map.map().translate(Area::Public { plex }, 0, 1).unwrap()[0]
                    .device_offset_bytes;
                damage::destroy(&case.world, plex, at, &[byte; 512]);
                damage::destroy(
                    &case.world,
                    plex,
                    at + map.mirror().duplicate().unwrap().offset_bytes,
                    &[byte; 512],
                );
            }
            case.after_restart(async |case| {
                let found = last_sector(&case.pool.volume("c").unwrap()).await;
                assert!(
                    if is_lost {
                        matches!(found, Err(VolumeError::OriginLost { .. }))
                    } else {
                        matches!(found, Ok(7))
                    },
                    "{found:?}"
                );
                snapshots::delete(&case.pool, &names(&["v"]), "s", true)
                    .await
                    .unwrap();
                case.until_filled().await;
                assert_eq!(
                    last_sector(&case.pool.volume("c").unwrap()).await.unwrap(),
                    7
                );
            })
            .await;
        });
    }
}

/// Picks two values from the numbers of a volume's sectors: that of the sector at 12 MiB, and that of the last sector.
fn probes(numbers: &[u64]) -> [u64; 2] {
    [
        numbers[(12 * MIB / BLOCK) as usize],
        numbers[numbers.len() - 1],
    ]
}

#[test]
fn an_unfilled_clone_has_snapshots_which_can_be_cloned_viewed_and_rolled_back_to() {
    case(&[72, 160], 16, &["d0"], async |case| {
        let (pool, c) = (&case.pool, names(&["c"]));
        case.take("s").await;
        let clone = case.paused_clone(Reader::Clone, &["d1"]).await;
        pool.withhold([Feature::CloneSnapshots].into());
        let refused = snapshots::create(pool, &c, &new("t")).await;
        assert!(matches!(refused, Err(PoolError::ServerTooOld { .. })));
        pool.withhold([].into());
        clone.write(12 * MIB, numbered(7, BLOCK)).await.unwrap();
        snapshots::create(pool, &c, &new("t")).await.unwrap();
        assert!(
            pool.features_in_use()
                .await
                .contains(&Feature::CloneSnapshots)
        );
        overwrite(&case.v, 2).await;
        pool.volume_grow("c", 17 * MIB).await.unwrap();
        for at in [12 * MIB, 16 * MIB - BLOCK, 17 * MIB - BLOCK] {
            clone.write(at, numbered(8, BLOCK)).await.unwrap();
        }
        let mut expected = vec![1; (16 * MIB / BLOCK) as usize];
        expected[(12 * MIB / BLOCK) as usize] = 7;
        for (name, reader) in [("view", Reader::View), ("second", Reader::Clone)] {
            let source = NewClone {
                volume: "c".into(),
                snapshot: "t".into(),
                reader,
            };
            let volume = snapshots::create_clone(pool, request(name, 0, 1, &["d1"]), &source)
                .await
                .unwrap();
            let (read, data) = volume.read(0, aligned_buffer(16 * MIB as usize)).await;
            assert!(read.is_ok() && numbers(&data) == expected, "{name}");
        }
        let second = pool.volume("second").unwrap();
        until(&case.world, 60, "the second clone is filled", || {
            second.record().origin.is_none()
        })
        .await;
        assert!(live(&second).await.unwrap() == expected);
        snapshots::roll_back(pool, &c, "t", None).await.unwrap();
        until(&case.world, 60, "the rollback ends", || {
            !clone.is_restoring()
        })
        .await;
        assert_eq!(probes(&live(&clone).await.unwrap()), [7, 0]);
        assert!(
            clone.record().origin.is_some(),
            "the case needs unfilled chunks"
        );
        jobs::control(pool, "c", JobControl::Resume).await.unwrap();
        case.until_filled().await;
        case.delete("s").await.unwrap();
        assert!(content(&clone, "t").await.unwrap() == expected);
        assert!(
            !pool
                .features_in_use()
                .await
                .contains(&Feature::CloneSnapshots)
        );
    });
}

#[test]
fn the_snapshots_of_a_clone_are_lost_when_its_source_is_deleted_by_force() {
    for volumes in [&["v"][..], &["v", "c"]] {
        case(&[72, 72], 16, &["d0"], async |case| {
            case.take("s").await;
            let clone = case.paused_clone(Reader::Clone, &["d1"]).await;
            clone.write(12 * MIB, numbered(7, BLOCK)).await.unwrap();
            for name in ["s", "t"] {
                snapshots::create(&case.pool, &names(&["c"]), &new(name))
                    .await
                    .unwrap();
            }
            assert_eq!(probes(&content(&clone, "t").await.unwrap()), [7, 1]);
            snapshots::delete(&case.pool, &names(volumes), "s", true)
                .await
                .unwrap();
            assert_eq!(clone.record().snapshot("s").is_some(), volumes.len() == 1);
            assert!(matches!(
                content(&clone, "t").await,
                Err(SnapshotReadError::Lost(_))
            ));
            case.until_filled().await;
            assert_eq!(probes(&live(&clone).await.unwrap()), [7, 0]);
            assert!(
                case.pool
                    .features_in_use()
                    .await
                    .contains(&Feature::CloneSnapshots)
            );
        });
    }
}

#[test]
fn a_snapshot_that_is_taken_while_the_source_is_deleted_is_never_good_with_other_data() {
    for delay_ms in [0, 2, 5, 20] {
        case(&[72, 72], 16, &["d0"], async |case| {
            case.take("s").await;
            let (clone, c) = (
                case.paused_clone(Reader::Clone, &["d1"]).await,
                names(&["c"]),
            );
            snapshots::create(&case.pool, &c, &new("first"))
                .await
                .unwrap();
            case.world.slow(1, 5);
            let deleting = async {
                case.world
                    .clock()
                    .sleep(Duration::from_millis(delay_ms))
                    .await;
                snapshots::delete(&case.pool, &names(&["v"]), "s", true)
                    .await
                    .unwrap();
            };
            drop(zip(snapshots::create(&case.pool, &c, &new("t")), deleting).await);
            assert_eq!(
                clone.record().good_snapshots().count(),
                0,
                "after {delay_ms} ms"
            );
        });
    }
}

::damage::also_unreadable! {
    a_damaged_map_is_read_from_its_other_copy_or_stops_the_clone,
}
