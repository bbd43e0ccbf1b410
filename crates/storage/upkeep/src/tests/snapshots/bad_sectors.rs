//! One bad sector in the metadata of a store loses no data. That metadata is the table of a snapshot store, or the map that says
//! which chunks of a clone are filled, or which chunks of new space are zeroed.

mod conversion;

use std::ops::Range;

use super::*;
use pool_config::Reader;
use volume::snapshots::store::SavedDamage;
use volume_manager::pool::jobs::JobControl;
use volume_manager::pool::{Feature, NewClone, ZeroingSizes};
use volume_manager::pool::{devices, filling, jobs};

/// The size of a physical sector, and also of a chunk in these tests. A snapshot store keeps its table in pieces of one chunk
/// each, so each piece has 210 entries.
const PAGE: u64 = 4096;
const STORES: [&str; 3] = ["v:snapshots", "c:clone", "z:zeroing"];
/// The offset at which [`Setup::run`] writes to the clone `c` and to the new volume `z`.
const WRITTEN: u64 = MIB - PAGE;

#[derive(Clone, Copy, Debug)]
struct Setup {
    disks: usize,
    checksums: bool,
    /// Whether the pool has a server of an older version. The pool then stores no duplicates of its tables and maps.
    is_old: bool,
}

impl Setup {
    fn all() -> [Setup; 4] {
        [(1, false), (1, true), (2, false), (2, true)].map(|(disks, checksums)| Setup {
            disks,
            checksums,
            is_old: false,
        })
    }

    /// Runs `test` on a pool with three kinds of stores. The snapshot store of `v` has so many chunks for the snapshot `s` that
    /// its table takes two chunks. The jobs that fill the clone `c` and zero the new volume `z` are paused. One chunk each of `c`
    /// and `z` is written.
    fn run(self, test: impl AsyncFnOnce(Case)) {
        let world = SimWorld::seeded(63);
        world.run(async {
            // With two copies, the pool gets a third disk, which only votes.
            let (pool, events) = pool(&world, &[40; 3][..2 * self.disks - 1]).await;
            Disks::Hard.apply(&world);
            self.withhold(&pool);
            *pool.store_sizes() = StoreSizes {
                chunk_bytes: PAGE as u32,
                step_bytes: MIB,
            };
            let volume = |name, mib| CreateVolume {
                checksums: Some(self.checksums),
                ..request(name, mib, self.disks, &["d0", "d1"][..self.disks])
            };
            let v = pool.volume_create(volume("v", 1)).await.unwrap();
            let case = Case {
                world: world.clone(),
                pool: pool.clone(),
                events,
                v,
            };
            overwrite(&case.v, 1).await;
            case.reserve("s").await.unwrap();
            case.v.write(0, numbered(2, 230 * PAGE)).await.unwrap();
            filling::set_sizes(
                &pool,
                ZeroingSizes {
                    at_once_bytes: 0,
                    chunk_bytes: PAGE as u32,
                },
            );
            pool.engine().set_closed(true);
            let source = NewClone {
                volume: "v".into(),
                snapshot: "s".into(),
                reader: Reader::Clone,
            };
            volume_manager::pool::snapshots::create_clone(&pool, volume("c", 0), &source)
                .await
                .unwrap();
            pool.volume_create(volume("z", 1)).await.unwrap();
            for name in ["c", "z"] {
                jobs::control(&pool, name, JobControl::Pause).await.unwrap();
            }
            pool.engine().set_closed(false);
            for name in ["c", "z"] {
                let volume = pool.volume(name).unwrap();
                volume.write(WRITTEN, numbered(7, PAGE)).await.unwrap();
                volume.flush().await.unwrap();
            }
            until_clean(&world, &pool).await;
            test(case).await;
        });
    }

    fn withhold(self, pool: &TestPool) {
        pool.withhold(BTreeSet::from_iter(
            self.is_old.then_some(Feature::DuplicateMetadata),
        ));
    }

    async fn start(
        self,
        world: &SimWorld,
        disks: impl IntoIterator<Item = usize>,
    ) -> (TestPool, Arc<EventList>) {
        let (pool, events) = open(world, &Vec::from_iter(disks)).await;
        self.withhold(&pool);
        pool.store_sizes().step_bytes = MIB;
        keep(&pool);
        (pool, events)
    }
}

async fn until_clean(world: &SimWorld, pool: &TestPool) {
    until(world, 300, "all copies are clean", || {
        pool.volumes_and_stores()
            .iter()
            .all(|it| it.mirror().dirty().is_empty())
    })
    .await;
}

/// Checks the data of the snapshot `s`, the clone `c` and the new volume `z`. Those reads depend on every sector of the snapshot
/// table and of the two maps.
async fn assert_intact(pool: &TestPool) {
    let [v, c, z] = ["v", "c", "z"].map(|name| pool.volume(name).unwrap());
    assert!(content(&v, "s").await.unwrap().iter().all(|it| *it == 1));
    for (volume, unfilled) in [(c, 1), (z, 0)] {
        let (read, data) = volume
            .read(WRITTEN - BLOCK, aligned_buffer(2 * BLOCK as usize))
            .await;
        read.unwrap();
        assert_eq!(numbers(&data), [unfilled, 7]);
    }
}

/// The disk and the offset of each block of a store's table or map, in all copies.
async fn blocks_of(pool: &TestPool, name: &str) -> Vec<(usize, u64)> {
    let store = pool.volume(name).unwrap();
    let offsets = match pool.owner_of(&store).unwrap().loaded_store().await {
        Ok(table) => {
            let all = table.locate(std::slice::from_ref(&(0..u64::MAX))).await;
            Vec::from_iter(all.into_iter().filter_map(|it| match it {
                SavedDamage::Table(bytes) => Some(bytes.start),
                SavedDamage::Data(..) => None,
            }))
        }
        Err(_) => Vec::from_iter(
            [0].into_iter()
                .chain(store.mirror().duplicate().map(|it| it.offset_bytes)),
        ),
    };
    let mut blocks = Vec::new();
    for plex in 0..store.record().plexes.len() {
        for at in &offsets {
            let place = &store
                .map()
                .translate(Area::Public { plex }, *at, 1)
                .unwrap()[0];
            let disk = pool.handle_of(place.device).unwrap().name()[1..]
                .parse()
                .unwrap();
            blocks.push((disk, place.device_offset_bytes));
        }
    }
    blocks
}

fn peek(world: &SimWorld, (disk, at): (usize, u64)) -> Vec<u8> {
    let mut block = vec![0; PAGE as usize];
    world.peek(disk, at, &mut block);
    block
}

fn make_unreadable(world: &SimWorld, disk: usize, bytes: Range<u64>) {
    world.inject(
        disk,
        Fault::new(Effect::Error).on(Operations::READS).range(bytes),
    );
}

fn repair_of(store: &str, disk: usize) -> PoolEvent {
    PoolEvent::MapRepaired {
        volume: store.into(),
        device: format!("d{disk}"),
    }
}

/// Damages each block of the snapshot table and of the maps in turn, and checks that the restarted pool has all its data. There
/// are ten kinds of damage: one of the block's eight sectors is corrupted, the block is zeroed, or it is unreadable. A long run
/// tries all kinds on each block, and a short run only one.
async fn damage_each_sector(setup: Setup, case: &Case) {
    let mut turns = [9, 0, 8, 7, 9, 3, 8, 1].into_iter().cycle();
    for store in STORES {
        for (disk, at) in blocks_of(&case.pool, store).await {
            let turn = turns.next();
            for harm in (0..10).filter(|harm| random::is_long() || turn == Some(*harm)) {
                println!("{setup:?}: harm {harm} in {store} at {at} of d{disk}");
                let world = case.world.after(Stop::Kill, 1);
                match harm {
                    8 => world.overwrite(disk, at, &[0; PAGE as usize]),
                    9 => make_unreadable(&world, disk, at..at + PAGE),
                    sector => world.damage(disk, at + sector * BLOCK + 33, damage::kind()),
                }
                world.run(async {
                    let (pool, events) = setup.start(&world, 0..world.disks()).await;
                    assert_intact(&pool).await;
                    // With two copies, the start reads most of the table from only one of them, and may not see the damage. So
                    // expect a repair only with one disk.
                    if setup.disks == 1 {
                        event(&world, &events, "repair", |it| {
                            *it == repair_of(store, disk)
                        })
                        .await;
                        assert!(peek(&world, (disk, at)) == peek(&case.world, (disk, at)));
                    }
                });
            }
        }
    }
}

#[test]
fn each_sector_may_be_bad_at_a_start() {
    for setup in Setup::all() {
        setup.run(async |case| {
            assert_eq!(
                blocks_of(&case.pool, STORES[0]).await.len(),
                4 * setup.disks
            );
            damage_each_sector(setup, &case).await;
        });
    }
}

#[test]
fn a_mirror_without_duplicates_and_checksums_reads_its_other_copy() {
    let setup = Setup {
        disks: 2,
        checksums: false,
        is_old: true,
    };
    setup.run(async |case| damage_each_sector(setup, &case).await);
}

#[test]
fn a_verification_repairs_each_block_and_records_that() {
    for setup in Setup::all() {
        setup.run(async |case| {
            for (store, name) in STORES.into_iter().zip(["v", "c:clone", "z"]) {
                for (disk, at) in blocks_of(&case.pool, store).await {
                    // Wait until the region logs are no longer written. Such a write would queue behind the slow read of the
                    // damaged sector, and its delay would get the copy detached.
                    case.world.clock().sleep(Duration::from_secs(30)).await;
                    let (events, before) = (watch(&case.pool), peek(&case.world, (disk, at)));
                    case.world.damage(disk, at + BLOCK + 33, damage::kind());
                    let found = jobs::verify(&case.pool, name, false).await.unwrap();
                    assert_eq!(
                        (found.mismatched_bytes, found.repaired_bytes),
                        (PAGE, PAGE),
                        "{setup:?} {store} at {at} of d{disk}: {:?}",
                        events.all()
                    );
                    assert_eq!(found.damaged, []);
                    assert!(peek(&case.world, (disk, at)) == before);
                    event(&case.world, &events, "repair", |it| {
                        *it == repair_of(store, disk)
                    })
                    .await;
                    assert!(!events.any(|it| matches!(it, PoolEvent::BlocksDamaged { .. })));
                }
            }
        });
    }
}

#[test]
fn a_write_that_has_reached_only_one_place_is_completed_at_the_next_start() {
    let setup = Setup::all()[0];
    setup.run(async |case| {
        let before = case.world.after(Stop::Kill, 1);
        for name in ["v", "c", "z"] {
            case.pool
                .volume(name)
                .unwrap()
                .write(240 * PAGE, numbered(3, PAGE))
                .await
                .unwrap();
        }
        for store in STORES {
            for (disk, at) in blocks_of(&case.pool, store).await {
                let world = case.world.after(Stop::Kill, 1);
                world.overwrite(disk, at, &peek(&before, (disk, at)));
                world.run(async {
                    let (pool, events) = setup.start(&world, [0]).await;
                    assert_intact(&pool).await;
                    assert!(peek(&world, (disk, at)) == peek(&case.world, (disk, at)));
                    world.clock().sleep(Duration::from_secs(2)).await;
                    assert!(!events.any(|it| *it == repair_of(store, disk)));
                });
            }
        }
    });
}

#[test]
fn a_block_that_cannot_be_rewritten_is_read_from_its_duplicate() {
    let setup = Setup::all()[0];
    setup.run(async |case| {
        let world = case.world.after(Stop::Kill, 1);
        for store in STORES {
            let (disk, at) = blocks_of(&case.pool, store).await[0];
            make_unreadable(&world, disk, at..at + PAGE);
            world.inject(
                disk,
                Fault::new(Effect::Error)
                    .on(Operations::CHANGES)
                    .range(at..at + PAGE),
            );
        }
        world.run(async { assert_intact(&setup.start(&world, [0]).await.0).await });
    });
}

#[test]
fn an_unreadable_first_sector_does_not_prevent_a_snapshot() {
    Setup::all()[0].run(async |case| {
        make_unreadable(&case.world, 0, case.in_store(0)..case.in_store(PAGE));
        overwrite(&case.v, 2).await;
        case.take("t").await;
        overwrite(&case.v, 3).await;
        case.assert_holds("t", 2).await;
    });
}

#[test]
fn a_snapshot_with_a_damaged_table_is_unavailable_and_not_lost_while_a_copy_is_away() {
    for (checksums, is_unreadable) in [(false, false), (true, false), (false, true), (true, true)] {
        let setup = Setup {
            disks: 2,
            checksums,
            is_old: true,
        };
        setup.run(async |case| {
            let world = case.world.after(Stop::Kill, 1);
            let (disk, at) = blocks_of(&case.pool, STORES[0]).await[0];
            let away = 1 - disk;
            if is_unreadable {
                make_unreadable(&world, disk, at..at + PAGE);
            } else {
                world.rot(disk, at + BLOCK, 1);
            }
            let of_map = blocks_of(&case.pool, "z:zeroing").await;
            world.rot(disk, of_map.iter().find(|it| it.0 == disk).unwrap().1, 1);
            world.run(async {
                let upgraded = Setup {
                    is_old: false,
                    ..setup
                };
                let (pool, _) = upgraded.start(&world, [disk, 2]).await;
                let volume = pool.volume("v").unwrap();
                assert!(volume.write(WRITTEN, numbered(3, PAGE)).await.is_err());
                world.clock().sleep(Duration::from_secs(20)).await;
                let found = content(&pool.volume("v").unwrap(), "s").await;
                assert!(
                    matches!(found, Err(SnapshotReadError::Unavailable(_))),
                    "{found:?}"
                );
                devices::online(&pool, &format!("d{away}"), source(&world, away))
                    .await
                    .unwrap();
                world.clock().sleep(Duration::from_secs(20)).await;
                assert_intact(&pool).await;
            });
        });
    }
}

::damage::also_unreadable! {
    each_sector_may_be_bad_at_a_start,
    a_mirror_without_duplicates_and_checksums_reads_its_other_copy,
    a_verification_repairs_each_block_and_records_that,
}
