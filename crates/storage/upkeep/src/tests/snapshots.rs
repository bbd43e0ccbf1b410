//! Tests of snapshots on simulated disks. This module has fixed scenarios. [`histories`] has random sequences of operations with
//! crashes.

use block::simulation::{Effect, Fault, Operations, Stop};
use bytes::Bytes;

use super::*;
use pool_config::{SnapshotState, Writes};
use volume::SnapshotReadError;
use volume_manager::pool::jobs::{Migrate, WhichPlex};
use volume_manager::pool::testing::StoreSizes;
use volume_manager::pool::{NewSnapshot, SnapshotError};
use volume_manager::pool::{devices, jobs};
use volume_manager::{VolumeError, Writer};

mod bad_sectors;
mod checksums;
mod clones;
mod copies;
mod every_sector;
mod hard_disk;
mod histories;
mod oracle;
mod resuming;
mod space;
mod thin;
mod transfers;
mod zeroes;

type TestVolume = Arc<Volume<SimDevice>>;

const CHUNK: u64 = 64 << 10;

fn new(name: &str) -> NewSnapshot {
    NewSnapshot {
        name: name.into(),
        ..NewSnapshot::default()
    }
}

fn numbered(number: u64, length_bytes: u64) -> Bytes {
    let mut data = aligned_buffer(length_bytes as usize);
    data.chunks_exact_mut(BLOCK as usize)
        .for_each(|block| fill(block, number));
    data.freeze()
}

fn numbers(data: &[u8]) -> Vec<u64> {
    data.chunks_exact(BLOCK as usize).map(number_of).collect()
}

/// Reads the current data of a volume. Returns the number that fills each sector.
async fn live(volume: &TestVolume) -> Result<Vec<u64>, VolumeError> {
    let (read, data) = volume
        .read(0, aligned_buffer(volume.size_bytes() as usize))
        .await;
    read.map(|()| numbers(&data))
}

/// Reads the snapshot `name` of a volume. Returns the number that fills each sector.
async fn content(volume: &TestVolume, name: &str) -> Result<Vec<u64>, SnapshotReadError> {
    let snapshot = volume
        .record()
        .snapshot(name)
        .cloned()
        .ok_or(SnapshotReadError::Deleted)?;
    let data = volume
        .read_snapshot(snapshot.uuid, 0, snapshot.size_bytes as usize)
        .await?;
    Ok(numbers(&data))
}

async fn overwrite(volume: &TestVolume, number: u64) {
    volume
        .write(0, numbered(number, volume.size_bytes()))
        .await
        .unwrap();
}

/// A test pool whose snapshot stores grow in steps of 1 MiB, and its volume `v`. At first, each sector of `v` is filled with the
/// number 1.
struct Case {
    world: SimWorld,
    pool: TestPool,
    events: Arc<EventList>,
    v: TestVolume,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Disks {
    Sparse,
    /// Hard disks that read and write 40 MB/s, and cannot deallocate.
    Hard,
}

impl Disks {
    fn apply(self, world: &SimWorld) {
        for disk in (0..world.disks()).filter(|_| self == Disks::Hard) {
            world.hard_disk(disk, 40_000_000);
        }
    }
}

fn case(disks: &[u64], mib: u64, on: &[&str], test: impl AsyncFnOnce(Case)) {
    case_on(Disks::Sparse, disks, mib, on, test);
}

/// Runs `test` twice: on simulated sparse files, and on simulated hard disks.
fn both(disks: &[u64], mib: u64, on: &[&str], test: impl AsyncFn(Case)) {
    for kind in [Disks::Sparse, Disks::Hard] {
        case_on(kind, disks, mib, on, &test);
    }
}

fn case_on(kind: Disks, disks: &[u64], mib: u64, on: &[&str], test: impl AsyncFnOnce(Case)) {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, events) = pool(&world, disks).await;
        kind.apply(&world);
        pool.store_sizes().step_bytes = MIB;
        let v = pool
            .volume_create(request("v", mib, on.len(), on))
            .await
            .unwrap();
        overwrite(&v, 1).await;
        test(Case {
            world: world.clone(),
            pool,
            events,
            v,
        })
        .await;
    });
}

impl Case {
    async fn take(&self, name: &str) {
        volume_manager::pool::snapshots::create(&self.pool, &names(&["v"]), &new(name))
            .await
            .unwrap();
    }

    async fn reserve(&self, name: &str) -> Result<(), PoolError> {
        volume_manager::pool::snapshots::create(
            &self.pool,
            &names(&["v"]),
            &NewSnapshot {
                reserve: true,
                ..new(name)
            },
        )
        .await
    }

    async fn delete(&self, name: &str) -> Result<(), PoolError> {
        volume_manager::pool::snapshots::delete(&self.pool, &names(&["v"]), name, false).await
    }

    async fn assert_holds(&self, name: &str, number: u64) {
        let volume = self.pool.volume("v").unwrap();
        assert!(
            content(&volume, name)
                .await
                .unwrap()
                .iter()
                .all(|it| *it == number),
            "{name}"
        );
    }

    fn states(&self) -> Vec<SnapshotState> {
        self.pool
            .volume("v")
            .unwrap()
            .record()
            .snapshots
            .iter()
            .map(|it| it.state)
            .collect()
    }

    fn store(&self) -> TestVolume {
        self.pool
            .store_of(&self.v, pool_config::StoreKind::Snapshots)
            .unwrap()
    }

    /// Fills a device with volumes.
    async fn fill_device(&self, device: &str) {
        for number in 0.. {
            let filler = CreateVolume {
                keys_on: names(&[device]),
                ..request(&format!("{device}-filler{number}"), 1, 1, &[device])
            };
            if self.pool.volume_create(filler).await.is_err() {
                break;
            }
        }
        let last = format!("{device}-filler0");
        while let Ok(filler) = self.pool.volume(&last)
            && self
                .pool
                .volume_grow(&last, filler.size_bytes() + MIB)
                .await
                .is_ok()
        {}
    }

    /// Moves the data of the snapshot store to d1, while the volume stays on d0. A test can then fail the store alone.
    async fn part_store_from_volume(&self) {
        self.pool
            .change_settings(&self.v, |record| {
                record.placement.clear();
                Ok(())
            })
            .await
            .unwrap();
        let request = Migrate {
            to: names(&["d1"]),
            keys_to: names(&["d0"]),
            ..Migrate::default()
        };
        jobs::migrate(&self.pool, "v:snapshots", request)
            .await
            .unwrap();
        until(&self.world, 60, "the store has moved", || {
            let record = self.store().record();
            record.job.is_none()
                && record.placement.is_empty()
                && (self.store().mirror().regions() > 0) == record.has_checksum_areas()
        })
        .await;
    }

    /// Translates an offset in the snapshot store to the offset on the disk that has the store's first copy.
    fn in_store(&self, offset_bytes: u64) -> u64 {
        self.store()
            .map()
            .translate(Area::Public { plex: 0 }, offset_bytes, 1)
            .unwrap()[0]
            .device_offset_bytes
    }

    async fn after_restart(&self, test: impl AsyncFnOnce(Case)) {
        let world = self.world.after(Stop::Kill, 1);
        world.run(async {
            let (pool, events) = open(&world, &Vec::from_iter(0..world.disks())).await;
            *pool.store_sizes() = *self.pool.store_sizes();
            keep(&pool);
            let v = pool.volume("v").unwrap();
            test(Case {
                world: world.clone(),
                pool,
                events,
                v,
            })
            .await;
        });
    }
}

#[test]
fn every_kind_of_change_saves_first() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        both(&[48, 48, 48], 2, on, async |case| {
            case.take("s").await;
            let v = &case.v;
            assert!(!v.write_now(0, &numbered(2, BLOCK)));
            let (data, mut are_done) = (numbered(2, BLOCK), [false; 2]);
            let batch = are_done
                .iter_mut()
                .zip([0, CHUNK])
                .map(|(is_done, offset_bytes)| block::Batched {
                    offset_bytes,
                    data: block::Data::Write(&data),
                    is_done,
                });
            v.batch_now(&mut batch.collect::<Vec<_>>());
            assert_eq!(are_done, [false; 2]);
            v.write(CHUNK - BLOCK, numbered(2, 2 * BLOCK))
                .await
                .unwrap();
            v.write_atomic(3 * CHUNK, numbered(3, BLOCK)).await.unwrap();
            v.write_zeroes(5 * CHUNK + BLOCK, 20 * CHUNK, true)
                .await
                .unwrap();
            case.assert_holds("s", 1).await;
            let uuid = v.record().snapshots[0].uuid;
            let changes = v.snapshot_changes(uuid, None, 0, 10).await.unwrap();
            assert_eq!(
                changes,
                [0..2 * CHUNK, 3 * CHUNK..4 * CHUNK, 5 * CHUNK..26 * CHUNK]
            );
            assert_eq!(
                v.snapshot_changes(uuid, None, 2 * CHUNK, 1).await.unwrap(),
                changes[1..2]
            );
            assert_eq!(
                v.read_snapshot(uuid, CHUNK - 8, 16).await.unwrap()[..],
                [1u64.to_le_bytes(); 2].concat()
            );
        });
    }
}

#[test]
fn deleting_frees_what_was_said_and_the_store_goes_with_the_last_snapshot() {
    both(&[48], 2, &["d0"], async |case| {
        let free_bytes = case.pool.info().await.unwrap().free_bytes;
        case.take("one").await;
        case.v.write(0, numbered(2, 3 * CHUNK)).await.unwrap();
        case.take("two").await;
        case.v
            .write(2 * CHUNK, numbered(3, 6 * CHUNK))
            .await
            .unwrap();
        let (usage, record) = (case.v.snapshot_usage().await.unwrap(), case.v.record());
        let chunks = |at: usize| {
            [&usage.saved_bytes, &usage.own_bytes].map(|it| it[&record.snapshots[at].uuid] / CHUNK)
        };
        assert_eq!([chunks(0), chunks(1)], [[8, 3], [6, 1]]);
        let used = || {
            let status = volume_manager::pool::snapshots::status(&case.pool, &case.v);
            status.store_bytes - status.free_bytes.unwrap()
        };
        let before = used();
        case.delete("two").await.unwrap();
        until(&case.world, 5, "the slot is free", || {
            used() == before - CHUNK
        })
        .await;
        overwrite(&case.v, 4).await;
        case.assert_holds("one", 1).await;
        assert!(matches!(
            case.pool.volume_delete("v").await,
            Err(PoolError::Snapshot(
                SnapshotError::VolumeHasSnapshots { .. }
            ))
        ));
        case.delete("one").await.unwrap();
        assert_eq!(case.pool.volumes_and_stores().len(), 1);
        assert_eq!(case.pool.info().await.unwrap().free_bytes, free_bytes);
        assert!(
            case.pool.features_in_use().await.is_empty() && !case.v.snapshots().requests().is_on()
        );
    });
}

#[test]
fn a_store_is_renamed_with_its_volume_and_takes_no_commands_of_a_volume() {
    both(&[48], 1, &["d0"], async |case| {
        case.take("s").await;
        assert!(
            case.pool
                .features_in_use()
                .await
                .contains(&volume_manager::Feature::Snapshots)
        );
        case.pool.volume_rename("v", "w").await.unwrap();
        let (pool, name) = (&case.pool, "w:snapshots");
        assert_eq!(
            (case.store().record().name.as_str(), pool.volumes().len()),
            (name, 1)
        );
        let refusals = [
            pool.volume_delete(name).await,
            pool.volume_grow(name, 8 * MIB).await,
            pool.volume_rename(name, "x").await,
            pool.grant(name, "*", pool_config::Access::Rw).await,
            volume_manager::pool::snapshots::create(pool, &names(&[name]), &new("s")).await,
        ];
        for refusal in refusals {
            assert!(
                matches!(
                    refusal,
                    Err(PoolError::Snapshot(SnapshotError::IsStore { .. }))
                ),
                "{refusal:?}"
            );
        }
    });
}

#[test]
fn in_a_full_pool_the_oldest_snapshot_is_lost_and_a_reserved_one_is_not() {
    both(&[40], 4, &["d0"], async |case| {
        case.reserve("reserved").await.unwrap();
        case.fill_device("d0").await;
        let refusal = case.pool.volume_grow("v", 5 * MIB).await;
        assert!(
            matches!(refusal, Err(PoolError::NoSpace { .. })),
            "{refusal:?}"
        );
        case.v.write(0, numbered(2, 2 * MIB)).await.unwrap();
        case.take("old").await;
        case.v.write(0, numbered(3, 4 * CHUNK)).await.unwrap();
        case.take("new").await;
        let refusal = case.reserve("too-much").await;
        assert!(
            matches!(
                refusal,
                Err(PoolError::Snapshot(SnapshotError::NoRoom { .. }))
            ),
            "{refusal:?}"
        );
        let began = case.world.time();
        case.v.write(0, numbered(4, 2 * MIB)).await.unwrap();
        assert!(
            case.world.time() >= began + Duration::from_secs(2),
            "the store gets time to grow"
        );
        assert_eq!(
            case.states(),
            [
                SnapshotState::Good,
                SnapshotState::NoRoom,
                SnapshotState::NoRoom
            ]
        );
        let lost = case
            .events
            .all()
            .into_iter()
            .filter_map(|event| match event {
                PoolEvent::SnapshotLost { snapshot, .. } => Some(snapshot),
                _ => None,
            });
        assert_eq!(lost.collect::<Vec<_>>(), ["old", "new"]);
        assert!(matches!(
            content(&case.v, "old").await,
            Err(SnapshotReadError::Lost(_))
        ));
        overwrite(&case.v, 5).await;
        case.assert_holds("reserved", 1).await;
    });
}

#[test]
fn a_write_that_waits_for_room_can_be_withdrawn_and_has_changed_nothing() {
    both(&[32], 4, &["d0"], async |case| {
        case.take("s").await;
        case.fill_device("d0").await;
        let until_then = case.world.time() + Duration::from_millis(500);
        let is_withdrawn = || case.world.time() > until_then;
        let written = case
            .v
            .write_waiting(0, numbered(2, 4 * MIB), Writer::Unless(&is_withdrawn))
            .await;
        assert!(
            matches!(written, Err(VolumeError::Withdrawn)),
            "{written:?}"
        );
        assert!(case.world.time() < until_then + Duration::from_millis(10));
        case.world.clock().sleep(Duration::from_secs(10)).await;
        assert!(
            volume_manager::pool::snapshots::status(&case.pool, &case.v)
                .shortage
                .is_some()
        );
        assert!(live(&case.v).await.unwrap().iter().all(|it| *it == 1));
        case.assert_holds("s", 1).await;
    });
}

#[test]
fn writes_go_on_without_the_snapshots_if_only_the_store_dies() {
    both(&[48, 48, 48], 1, &["d0"], async |case| {
        case.take("s").await;
        case.part_store_from_volume().await;
        case.world.die(1);
        let began = case.world.time();
        overwrite(&case.v, 2).await;
        assert!(
            case.world.time() < began + Duration::from_secs(30),
            "initiators would have given up"
        );
        assert_eq!(case.states(), [SnapshotState::Failed]);
    });
}

/// Takes the snapshot `s`, and makes the disk of its store hang, but not the disk of the volume. Checks that a write to the
/// volume still waits after 100 s, and ends soon after `release` has run.
async fn write_waits_for_hung_store(case: &Case, release: impl Future<Output = ()>) {
    case.take("s").await;
    case.part_store_from_volume().await;
    case.world.hang(1);
    let has_ended = Cell::new(false);
    let writing = async {
        overwrite(&case.v, 2).await;
        has_ended.set(true);
    };
    let releasing = async {
        case.world.clock().sleep(Duration::from_secs(100)).await;
        assert!(!has_ended.get());
        let released = case
            .world
            .clock()
            .at_most(Duration::from_secs(60), release)
            .await;
        assert!(released.is_some(), "the command waits for the disk");
        until(&case.world, 30, "the write ends", || has_ended.get()).await;
    };
    futures_lite::future::zip(writing, releasing).await;
}

#[test]
fn a_store_that_hangs_costs_no_snapshot() {
    both(&[48; 3], 1, &["d0"], async |case| {
        write_waits_for_hung_store(&case, async { case.world.resume(1) }).await;
        case.assert_holds("s", 1).await;
    });
}

#[test]
fn deleting_the_snapshots_releases_a_write_from_a_store_that_hangs() {
    both(&[48; 3], 1, &["d0"], async |case| {
        write_waits_for_hung_store(&case, async { case.delete("s").await.unwrap() }).await;
        case.world.resume(1);
        until(&case.world, 60, "the store is deleted", || {
            case.pool.volumes_and_stores().len() == 1
        })
        .await;
        case.take("t").await;
        overwrite(&case.v, 3).await;
        case.assert_holds("t", 2).await;
    });
}

#[test]
fn failing_the_disk_releases_a_write_from_a_store_that_hangs() {
    both(&[48; 3], 1, &["d0"], async |case| {
        let failing = async { drop(devices::fail_forced(&case.pool, "d1").await.unwrap()) };
        write_waits_for_hung_store(&case, failing).await;
        assert_eq!(case.states(), [SnapshotState::Failed]);
    });
}

#[test]
fn no_snapshot_is_lost_while_the_only_disk_of_the_volume_is_failed_too() {
    both(&[48; 3], 1, &["d0"], async |case| {
        case.take("s").await;
        devices::fail_forced(&case.pool, "d0").await.unwrap();
        assert!(case.v.write(0, filled(2)).await.is_err());
        devices::online(&case.pool, "d0", source(&case.world, 0))
            .await
            .unwrap();
        overwrite(&case.v, 2).await;
        case.assert_holds("s", 1).await;
    });
}

#[test]
fn no_snapshot_is_lost_while_the_volume_hangs_too() {
    both(&[48], 1, &["d0"], async |case| {
        case.take("s").await;
        case.world.hang(0);
        let resume = async {
            case.world.clock().sleep(Duration::from_secs(100)).await;
            case.world.resume(0);
        };
        futures_lite::future::zip(overwrite(&case.v, 2), resume).await;
        case.assert_holds("s", 1).await;
    });
}

#[test]
fn a_disk_that_fails_all_reads_refuses_the_write_and_costs_no_snapshot() {
    both(&[48; 3], 1, &["d0"], async |case| {
        case.take("s").await;
        case.part_store_from_volume().await;
        case.world
            .inject(0, Fault::new(Effect::Error).on(Operations::READS));
        let refusal = case.v.write(0, filled(2)).await;
        assert!(
            matches!(refusal, Err(VolumeError::NotServed { .. })),
            "{refusal:?}"
        );
        assert_eq!(case.states(), [SnapshotState::Good]);
    });
}

#[test]
fn a_write_over_an_unreadable_sector_costs_only_the_snapshot_that_needs_it_a_block() {
    both(&[48], 1, &["d0"], async |case| {
        case.take("has-it").await;
        overwrite(&case.v, 2).await;
        case.take("needs-it").await;
        let at = case.v.record().plexes[0].columns[0].extents[0].offset_bytes;
        case.world.inject(
            0,
            Fault::new(Effect::Error)
                .on(Operations::READS)
                .range(at..at + BLOCK),
        );
        overwrite(&case.v, 3).await;
        assert_eq!(case.states(), [SnapshotState::Good; 2]);
        case.assert_holds("has-it", 1).await;
        let uuid = case.v.record().snapshots[1].uuid;
        let found = case.v.salvage_snapshot(uuid, 0..MIB).await.unwrap();
        assert_eq!(found.damaged, Vec::from_iter(Some(0..4096)));
        assert!(numbers(&found.data[4096..]).iter().all(|it| *it == 2));
    });
}

#[test]
fn damage_in_the_store_is_never_read_as_data() {
    // The damaged places in the store: a sector of its table with garbage, the same sector with zeroes, the first saved chunk,
    // and the last saved chunk. `needs_a_read` means that the damage is found only when the snapshot is read.
    for (offset_bytes, number, needs_a_read) in [
        (BLOCK, 9, false),
        (BLOCK, 0, false),
        (2 * CHUNK, 9, true),
        (41 * CHUNK, 9, false),
    ] {
        both(&[48], 4, &["d0"], async |case| {
            case.take("s").await;
            for chunk in 0..40 {
                case.v
                    .write(chunk * CHUNK, numbered(2, BLOCK))
                    .await
                    .unwrap();
            }
            case.world
                .overwrite(0, case.in_store(offset_bytes), &filled(number));
            if offset_bytes < CHUNK {
                // The store keeps a duplicate of its table one chunk further on. Damage that too.
                case.world
                    .overwrite(0, case.in_store(CHUNK + offset_bytes), &filled(number));
            }
            case.after_restart(async |case| {
                overwrite(&case.v, 3).await;
                assert_eq!(
                    case.states() == [SnapshotState::Good],
                    needs_a_read,
                    "{offset_bytes}"
                );
                assert!(content(&case.v, "s").await.is_err(), "{offset_bytes}");
                until(&case.world, 5, "the loss is recorded", || {
                    case.states() == [SnapshotState::Damaged]
                })
                .await;
            })
            .await;
        });
    }
}

#[test]
fn a_damaged_slot_does_not_give_a_snapshot_the_data_of_a_deleted_one() {
    case(&[48], 1, &["d0"], async |case| {
        for (name, number) in [("s", 2), ("deleted", 3)] {
            case.take(name).await;
            case.v.write(0, numbered(number, BLOCK)).await.unwrap();
        }
        // After this rollback, the volume's first chunk has the same data as the chunk that the store has saved for `s`.
        let only = names(&["v"]);
        volume_manager::pool::snapshots::roll_back(&case.pool, &only, "s", None)
            .await
            .unwrap();
        until(&case.world, 60, "the rollback", || !case.v.is_restoring()).await;
        case.delete("deleted").await.unwrap();
        case.world
            .overwrite(0, case.in_store(2 * CHUNK), &filled(9));
        let check = async |case: &Case| {
            let found = content(&case.v, "s").await.unwrap_or_default();
            assert!(found.iter().all(|number| *number == 1), "{found:?}");
        };
        case.after_restart(async |case| {
            check(&case).await;
            case.after_restart(async |case| check(&case).await).await;
        })
        .await;
    });
}

#[test]
fn the_empty_keys_of_a_store_cost_no_snapshot() {
    both(&[48; 3], 1, &["d0"], async |case| {
        case.take("s").await;
        let devices = devices::list(&case.pool).await;
        for keys in &case.store().record().keys {
            let disk = devices
                .iter()
                .find(|it| it.uuid == keys.extent.device)
                .unwrap()
                .name[1..]
                .parse()
                .unwrap();
            damage::destroy(
                &case.world,
                disk,
                keys.extent.offset_bytes,
                &numbered(9, keys.extent.length_bytes),
            );
        }
        case.after_restart(async |case| {
            overwrite(&case.v, 2).await;
            case.assert_holds("s", 1).await;
        })
        .await;
    });
}

#[test]
fn a_store_gets_the_mirror_that_replaces_a_dead_one() {
    both(&[48; 4], 1, &["d0", "d1"], async |case| {
        case.take("s").await;
        devices::fail(&case.pool, "d1").await.unwrap();
        jobs::add_mirror(&case.pool, "v", &names(&["d2"]), None)
            .await
            .unwrap();
        until(&case.world, 60, "the new mirror", || {
            case.v.record().job.is_none()
        })
        .await;
        jobs::remove_mirror(&case.pool, "v", WhichPlex::On("d1".into()))
            .await
            .unwrap();
        until(&case.world, 120, "the store follows", || {
            is_whole(&case.store()) && case.store().record().plexes.len() == 2
        })
        .await;
    });
}

#[test]
fn a_dead_store_takes_no_snapshot_and_begins_no_rollback() {
    both(&[48; 3], 1, &["d0"], async |case| {
        case.take("s").await;
        case.part_store_from_volume().await;
        overwrite(&case.v, 2).await;
        case.world.die(1);
        let volumes = names(&["v"]);
        assert!(case.v.snapshot_usage().await.is_err());
        assert!(
            volume_manager::pool::snapshots::create(&case.pool, &volumes, &new("t"))
                .await
                .is_err()
        );
        assert!(
            volume_manager::pool::snapshots::roll_back(
                &case.pool,
                &volumes,
                "s",
                Some(&new("undo"))
            )
            .await
            .is_err()
        );
        assert_eq!(case.states(), [SnapshotState::Good]);
        assert!(live(&case.v).await.unwrap().iter().all(|it| *it == 2));
    });
}

#[test]
fn a_rollback_whose_store_dies_is_ended_only_by_force() {
    both(&[48; 3], 1, &["d0"], async |case| {
        case.take("s").await;
        case.part_store_from_volume().await;
        overwrite(&case.v, 2).await;
        volume_manager::pool::snapshots::roll_back(
            &case.pool,
            &names(&["v"]),
            "s",
            Some(&new("undo")),
        )
        .await
        .unwrap();
        case.world.die(1);
        case.world.clock().sleep(Duration::from_secs(60)).await;
        assert!(
            case.v.is_restoring()
                && volume_manager::pool::snapshots::status(&case.pool, &case.v)
                    .stall
                    .is_some()
        );
        assert!(case.delete("s").await.is_err());
        volume_manager::pool::snapshots::delete(&case.pool, &names(&["v"]), "s", true)
            .await
            .unwrap();
        overwrite(&case.v, 3).await;
    });
}

#[test]
fn a_store_follows_its_volume_to_other_devices_and_copies() {
    both(&[48; 4], 2, &["d0"], async |case| {
        case.take("s").await;
        overwrite(&case.v, 2).await;
        let follows = async |copies: usize| {
            until(&case.world, 120, "the store follows", || {
                let (own, store) = (case.v.record(), case.store().record());
                let is_beside = store
                    .plexes
                    .iter()
                    .all(|plex| own.plexes.iter().any(|it| it.is_on(plex.log.device)));
                is_whole(&case.v)
                    && is_whole(&case.store())
                    && is_beside
                    && store.plexes.len() == copies
            })
            .await;
            case.assert_holds("s", 1).await;
        };
        jobs::add_mirror(&case.pool, "v", &names(&["d1"]), None)
            .await
            .unwrap();
        follows(2).await;
        jobs::migrate(
            &case.pool,
            "v",
            Migrate {
                to: names(&["d2", "d3"]),
                ..Migrate::default()
            },
        )
        .await
        .unwrap();
        follows(2).await;
        jobs::remove_mirror(&case.pool, "v", WhichPlex::On("d2".into()))
            .await
            .unwrap();
        follows(1).await;
    });
}

#[test]
fn a_snapshot_is_taken_during_a_slow_migration_but_not_while_a_write_hangs() {
    both(&[48; 3], 8, &["d0"], async |case| {
        let slow = Migrate {
            to: names(&["d1"]),
            rate: Some(64 << 10),
            ..Migrate::default()
        };
        jobs::migrate(&case.pool, "v", slow).await.unwrap();
        case.world.clock().sleep(Duration::from_secs(3)).await;
        case.take("s").await;
        assert!(case.v.record().job.is_some());
        let other = case
            .pool
            .volume_create(request("other", 1, 1, &["d2"]))
            .await
            .unwrap();
        let at = other.record().plexes[0].columns[0].extents[0].offset_bytes;
        case.world.inject(
            2,
            Fault::new(Effect::Hang(None))
                .on(Operations::CHANGES)
                .range(at..at + BLOCK),
        );
        spawn(async move { other.write(0, filled(1)).await });
        let refusal = volume_manager::pool::snapshots::create(
            &case.pool,
            &names(&["v", "other"]),
            &new("both"),
        )
        .await;
        assert!(
            matches!(
                refusal,
                Err(PoolError::Snapshot(SnapshotError::NotNow { .. }))
            ),
            "{refusal:?}"
        );
        overwrite(&case.v, 2).await;
        assert_eq!(case.states(), [SnapshotState::Good]);
        until(&case.world, 10, "the unused store is deleted", || {
            case.pool.volume("other:snapshots").is_err()
        })
        .await;
    });
}

#[test]
fn a_rollback_zeroes_what_has_grown_keeps_the_keys_and_can_be_undone() {
    both(&[48], 1, &["d0"], async |case| {
        let (v, only) = (&case.v, names(&["v"]));
        case.take("s").await;
        case.pool.volume_grow("v", 2 * MIB).await.unwrap();
        overwrite(v, 2).await;
        v.private_region().unwrap().commit(&keys(7)).await.unwrap();
        for (source, undo, expected) in [("s", "undo", [1, 0]), ("undo", "redo", [2, 2])] {
            volume_manager::pool::snapshots::roll_back(&case.pool, &only, source, Some(&new(undo)))
                .await
                .unwrap();
            assert!(matches!(
                live(v).await,
                Err(VolumeError::RollingBack { .. })
            ));
            assert!(matches!(
                v.write(0, filled(9)).await,
                Err(VolumeError::RollingBack { .. })
            ));
            assert!(matches!(
                case.delete(source).await,
                Err(PoolError::Snapshot(SnapshotError::IsSource { .. }))
            ));
            until(&case.world, 10, "the rollback ends", || !v.is_restoring()).await;
            assert!(
                live(v).await.unwrap()
                    == expected.map(|it| vec![it; (MIB / BLOCK) as usize]).concat()
            );
        }
        assert_eq!(v.private_region().unwrap().load().await.unwrap(), keys(7));
    });
}

#[test]
fn a_rollback_without_room_changes_nothing() {
    both(&[40], 4, &["d0"], async |case| {
        case.take("s").await;
        overwrite(&case.v, 2).await;
        case.fill_device("d0").await;
        let refusal = volume_manager::pool::snapshots::roll_back(
            &case.pool,
            &names(&["v"]),
            "s",
            Some(&new("undo")),
        )
        .await;
        assert!(
            matches!(
                refusal,
                Err(PoolError::Snapshot(SnapshotError::NoRoom { .. }))
            ),
            "{refusal:?}"
        );
        assert_eq!(case.states(), [SnapshotState::Good]);
        assert!(live(&case.v).await.unwrap().iter().all(|it| *it == 2));
    });
}

#[test]
fn snapshots_are_lost_when_the_only_disk_of_the_volume_or_of_the_store_goes_back() {
    for disk in [0, 1] {
        let world = SimWorld::seeded(1);
        let after = world.run(async {
            let rolled_back::Site { pool, events, .. } =
                rolled_back::site(&world, 3, &["d0"]).await;
            let case = Case {
                world: world.clone(),
                v: pool.volume("v").unwrap(),
                pool,
                events,
            };
            case.take("early").await;
            case.part_store_from_volume().await;
            world.clock().sleep(2 * rolled_back::RECORDED).await;
            let old = world.image(disk);
            overwrite(&case.v, 2).await;
            case.take("late").await;
            world.clock().sleep(2 * rolled_back::RECORDED).await;
            let after = world.after(Stop::Kill, 1);
            after.swap(disk, old);
            after
        });
        after.run(async {
            let (pool, _) = rolled_back::start(&after, &[0, 1, 2], Default::default()).await;
            until(&after, 10, "the store is deleted", || {
                pool.volumes_and_stores().len() == 1
            })
            .await;
            let record = pool.volume("v").unwrap().record();
            assert!(
                record
                    .snapshots
                    .iter()
                    .map(|it| it.state)
                    .eq([SnapshotState::WentBack; 2]),
                "{disk}: {record:?}"
            );
        });
    }
}

::damage::also_unreadable! {
    the_empty_keys_of_a_store_cost_no_snapshot,
}
