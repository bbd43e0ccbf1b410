//! The space that snapshots and rollbacks need, and how a snapshot store shrinks to return space to the pool.

use super::*;
use volume_manager::pool::snapshots;

fn is_no_room(result: Result<(), PoolError>) -> bool {
    matches!(
        result,
        Err(PoolError::Snapshot(SnapshotError::NoRoom { .. }))
    )
}

impl Case {
    async fn roll_back(&self, name: &str, undo: Option<&str>) -> Result<(), PoolError> {
        let (volumes, undo) = (names(&["v"]), undo.map(new));
        let check = snapshots::check_rollback(&self.pool, &volumes, name, undo.is_some());
        let was_possible = check.await.is_ok();
        let rollback = snapshots::roll_back(&self.pool, &volumes, name, undo.as_ref());
        let begun = rollback.await;
        assert_eq!(was_possible, begun.is_ok(), "the dry run: {begun:?}");
        until(&self.world, 60, "the rollback ends", || {
            !self.v.is_restoring()
        })
        .await;
        begun
    }

    async fn assert_live(&self, number: u64) {
        assert!(live(&self.v).await.unwrap().iter().all(|it| *it == number));
    }

    /// Grows the snapshot store to at least 5 MiB, with two snapshots. The saved chunks of `old` fill most of the store. The few
    /// saved chunks of `new`, which hold the number 2, lie at the store's end with a part of the store's table. So they have to
    /// move if the store is to shrink after `old` is deleted.
    async fn fill_store(&self) {
        self.pool.store_sizes().chunk_bytes = 4096;
        self.take("old").await;
        overwrite(&self.v, 2).await;
        self.take("new").await;
        self.v.write(0, numbered(3, MIB / 8)).await.unwrap();
        assert!(self.store().size_bytes() >= 5 * MIB);
    }

    async fn until_shrunk(&self) {
        until(&self.world, 120, "the store shrinks", || {
            self.store().size_bytes() == 2 * MIB
        })
        .await;
    }
}

#[test]
fn unmapping_holes_saves_nothing() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        case(&[64; 2], 16, on, async |case| {
            let v = &case.v;
            v.write_zeroes(0, 16 * MIB, true).await.unwrap();
            for at in [3 * CHUNK + BLOCK, 9 * MIB] {
                v.write(at, filled(7)).await.unwrap();
            }
            let before = live(v).await.unwrap();
            case.take("s").await;
            v.write_zeroes(BLOCK, 16 * MIB - BLOCK, true).await.unwrap();
            let uuid = v.record().snapshots[0].uuid;
            assert_eq!(
                v.snapshot_changes(uuid, None, 0, 10).await.unwrap(),
                [3 * CHUNK..4 * CHUNK, 9 * MIB..9 * MIB + CHUNK]
            );
            case.assert_live(0).await;
            assert!(content(v, "s").await.unwrap() == before);
            let _closed = v.close_data().unwrap();
            assert!(matches!(
                v.write_zeroes(MIB, MIB, true).await,
                Err(VolumeError::RollingBack { .. })
            ));
        });
    }
}

#[test]
fn a_rollback_needs_no_room_for_holes() {
    case(&[40], 4, &["d0"], async |case| {
        case.take("s").await;
        case.v.write_zeroes(0, 4 * MIB, true).await.unwrap();
        case.v.write(CHUNK + BLOCK, filled(2)).await.unwrap();
        let formatted = live(&case.v).await.unwrap();
        case.fill_device("d0").await;
        case.roll_back("s", Some("undo")).await.unwrap();
        case.assert_live(1).await;
        assert!(content(&case.v, "undo").await.unwrap() == formatted);
    });
}

#[test]
fn a_rollback_without_undo_needs_room_only_for_newer_snapshots() {
    both(&[40], 4, &["d0"], async |case| {
        case.take("s").await;
        overwrite(&case.v, 2).await;
        case.fill_device("d0").await;
        case.take("newer").await;
        assert!(is_no_room(case.roll_back("s", None).await));
        case.delete("newer").await.unwrap();
        assert!(is_no_room(case.roll_back("s", Some("undo")).await));
        case.assert_live(2).await;
        case.roll_back("s", None).await.unwrap();
        case.assert_live(1).await;
        assert_eq!(case.states(), [SnapshotState::Good]);
    });
}

#[test]
fn a_rollback_without_undo_keeps_newer_snapshots_and_continues_after_a_crash() {
    both(&[48], 2, &["d0"], async |case| {
        case.take("s").await;
        overwrite(&case.v, 2).await;
        case.take("newer").await;
        let volumes = names(&["v"]);
        let rollback = snapshots::roll_back(&case.pool, &volumes, "s", None);
        rollback.await.unwrap();
        case.world.landings(20).await;
        assert!(case.v.is_restoring());
        case.after_restart(async |case| {
            until(&case.world, 60, "the rollback ends", || {
                !case.v.is_restoring()
            })
            .await;
            case.assert_live(1).await;
            case.assert_holds("newer", 2).await;
        })
        .await;
    });
}

#[test]
fn the_room_of_a_deleted_reservation_goes_back_to_the_pool() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        both(&[48; 2], 8, on, async |case| {
            case.take("s").await;
            case.reserve("reserved").await.unwrap();
            let reserved_bytes = case.store().size_bytes();
            // For a moment after a restart, the store's table is loaded but does not count the reserved snapshot's space yet. The
            // store must not shrink in that moment.
            case.after_restart(async |case| {
                case.world.clock().sleep(Duration::from_secs(30)).await;
                assert_eq!(case.store().size_bytes(), reserved_bytes);
                let free_bytes = case.pool.info().await.unwrap().free_bytes;
                case.delete("reserved").await.unwrap();
                case.until_shrunk().await;
                case.world.clock().sleep(Duration::from_secs(1)).await;
                assert_eq!(
                    case.pool.info().await.unwrap().free_bytes - free_bytes,
                    (reserved_bytes - 2 * MIB) * on.len() as u64
                );
                overwrite(&case.v, 2).await;
                case.assert_holds("s", 1).await;
            })
            .await;
        });
    }
}

#[test]
fn a_store_shrinks_through_crashes() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        case(&[48; 2], 4, on, async |case| {
            case.fill_store().await;
            case.delete("old").await.unwrap();
            let crashes = Cell::new(0);
            let crashing = async {
                loop {
                    case.world.landings(case.world.chance(1..4)).await;
                    crashes.set(crashes.get() + 1);
                    if !random::Sample::one_in(4).has(crashes.get() - 1) {
                        continue;
                    }
                    let world = case.world.after(Stop::PowerCut, crashes.get());
                    world.run(async {
                        let (pool, events) = open(&world, &[0, 1]).await;
                        *pool.store_sizes() = *case.pool.store_sizes();
                        keep(&pool);
                        let case = Case {
                            world: world.clone(),
                            v: pool.volume("v").unwrap(),
                            pool,
                            events,
                        };
                        case.until_shrunk().await;
                        let uuid = case.v.record().snapshots[0].uuid;
                        let old = case.v.read_snapshot(uuid, 0, 1 << 18).await.unwrap();
                        assert!(old == numbered(2, 1 << 18), "crash {crashes:?}");
                    });
                }
            };
            futures_lite::future::or(case.until_shrunk(), crashing).await;
            assert!(crashes.get() > 10, "{crashes:?}");
            overwrite(&case.v, 4).await;
            case.assert_holds("new", 2).await;
        });
    }
}

#[test]
fn a_reader_follows_a_chunk_that_moves() {
    case(&[48], 4, &["d0"], async |case| {
        case.fill_store().await;
        let (size_bytes, uuid) = (case.store().size_bytes(), case.v.record().snapshots[1].uuid);
        let (start, end) = (case.in_store(4 * MIB), case.in_store(size_bytes - 1) + 1);
        let hang = Fault::new(Effect::Hang(Some(Duration::from_secs(3))));
        case.world
            .inject(0, hang.on(Operations::READS).range(start..end).once());
        let moving = async {
            case.delete("old").await.unwrap();
            case.until_shrunk().await;
            case.world.overwrite(0, start, &numbered(9, end - start));
        };
        let reading = case.v.read_snapshot(uuid, 0, 4096);
        let (read, ()) = futures_lite::future::zip(reading, moving).await;
        assert!(read.unwrap() == numbered(2, 4096));
        assert_eq!(case.states(), [SnapshotState::Good]);
    });
}

#[test]
fn a_reader_with_an_outdated_table_does_not_give_up_a_snapshot_whose_chunk_has_moved() {
    case(&[48], 4, &["d0"], async |case| {
        case.fill_store().await;
        let (size_bytes, uuid) = (case.store().size_bytes(), case.v.record().snapshots[1].uuid);
        let (start, end) = (case.in_store(4 * MIB), case.in_store(size_bytes - 1) + 1);
        let hang = Fault::new(Effect::Hang(Some(Duration::from_secs(3))));
        case.world
            .inject(0, hang.on(Operations::READS).range(start..end).once());
        // Hold the lock on the store's plexes, so that the store cannot shrink. The chunk's old place then stays readable after
        // the chunk has moved.
        let _plexes = case.pool.change_plexes(&case.store()).await;
        let moving = async {
            case.world.clock().sleep(Duration::from_millis(100)).await;
            // Drop the store's table from memory, as a failed write to the store does. The saver then loads the table again,
            // while the reader keeps the old one.
            case.v.snapshots().change(|state| state.store = None);
            case.delete("old").await.unwrap();
            case.world.clock().sleep(Duration::from_secs(2)).await;
            case.world.overwrite(0, start, &numbered(9, end - start));
        };
        let reading = case.v.read_snapshot(uuid, 0, 4096);
        let (read, ()) = futures_lite::future::zip(reading, moving).await;
        assert!(read.unwrap() == numbered(2, 4096));
        case.world.clock().sleep(Duration::from_secs(1)).await;
        assert_eq!(case.states(), [SnapshotState::Good]);
    });
}

#[test]
fn a_store_that_loses_the_quorum_while_it_shrinks_keeps_its_snapshots_and_its_space() {
    for skip in 0..4 {
        case(&[48; 3], 8, &["d0"], async |case| {
            case.take("s").await;
            let used = async || {
                let free_bytes = case.pool.info().await.unwrap().free_bytes;
                free_bytes + case.store().size_bytes()
            };
            let before = used().await;
            case.reserve("reserved").await.unwrap();
            case.delete("reserved").await.unwrap();
            for disk in [1, 2] {
                let hang = Fault::new(Effect::Hang(None)).on(Operations::CHANGES);
                case.world.inject(disk, hang.after(skip));
            }
            case.world.clock().sleep(Duration::from_secs(60)).await;
            case.v.write(0, numbered(2, CHUNK)).await.unwrap();
            for disk in [1, 2] {
                case.world.clear_faults(disk);
                case.world.resume(disk);
            }
            case.until_shrunk().await;
            overwrite(&case.v, 3).await;
            case.assert_holds("s", 1).await;
            case.world.clock().sleep(Duration::from_secs(30)).await;
            assert_eq!(used().await, before, "{skip}");
        });
    }
}
