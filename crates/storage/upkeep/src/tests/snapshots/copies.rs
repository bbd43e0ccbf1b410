//! Random sequences of operations, called histories, on three volumes that get their data from elsewhere. The clone `c` and the
//! view `w` come from snapshots of `s`, which is a mirror with checksums. The volume `r` receives images. Clients write to `s`
//! and `c`. After random writes to a disk, the test copies the disks as a crash would leave them. It opens the pool from those
//! copies, and compares it with a model that knows only the requests and their replies.

use std::collections::BTreeMap;

use super::*;
use pool_config::{Reader, StoreKind};
use volume_manager::pool::jobs::JobControl;
use volume_manager::pool::{NewClone, TransferData};
use volume_manager::pool::{block_checksums, devices, jobs, snapshots, transfers};

const DISKS: usize = 3;
const STEPS: u64 = 30;
/// Clients write only at these offsets, so that a check need not read the whole volume. All but the first are just before the end
/// of a chunk or region, so that writes cross it.
const PLACES: [u64; 5] = [0, 60 << 10, 200 << 10, MIB - 4096, 2 * MIB - 4096];
const PLACE_BYTES: u64 = 8192;
const SIZE_BYTES: u64 = 2 * MIB + 4096;

/// The number that fills each sector in the ranges that begin at [`PLACES`].
type Numbers = Vec<u64>;

#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) crash_points: u64,
    crashes_in_fills: u64,
    crashes_in_transfers: u64,
    clones_filled: u64,
    images_received: u64,
    checksums_compared: u64,
}

#[derive(Clone, Default)]
struct Model {
    /// For `s`, `c` and `w`: the two numbers that each sector may hold, the acknowledged one and the one that is being written.
    volumes: BTreeMap<&'static str, [Numbers; 2]>,
    /// The volume that is being created or deleted, and may not be there.
    in_doubt: Option<&'static str>,
    /// The states in which the volume `r` may be found. `None` means that it does not exist. Otherwise the pair has the name of
    /// its last snapshot, and its content.
    received: Vec<Option<(String, Numbers)>>,
}

#[derive(Clone)]
struct History {
    seed: u64,
    world: SimWorld,
    pool: TestPool,
    model: Rc<RefCell<Model>>,
    /// A lock for each volume. It is held during each write, and by any step that needs the volume unchanged.
    turns: Rc<BTreeMap<&'static str, async_lock::Mutex<()>>>,
    counts: Rc<RefCell<Counts>>,
}

fn offset_of(sector: usize) -> u64 {
    let per_place = (PLACE_BYTES / BLOCK) as usize;
    PLACES[sector / per_place] + (sector % per_place) as u64 * BLOCK
}

impl History {
    fn expect<T, E: std::fmt::Display>(&self, result: Result<T, E>) -> T {
        result.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed))
    }

    async fn sleep(&self, most_ms: u64) {
        self.world
            .clock()
            .sleep(Duration::from_micros(self.world.chance(1..most_ms * 1000)))
            .await;
    }

    async fn read(&self, volume: &TestVolume) -> Numbers {
        let mut found = Vec::new();
        for place in PLACES {
            let (read, data) = volume
                .read(place, aligned_buffer(PLACE_BYTES as usize))
                .await;
            self.expect(read);
            found.extend(numbers(&data));
        }
        found
    }

    /// Chooses a random run of sectors within one of [`PLACES`]. Returns their indices in [`Numbers`].
    fn some_sectors(&self) -> std::ops::Range<usize> {
        let per_place = PLACE_BYTES / BLOCK;
        let start = self.world.chance(0..per_place * PLACES.len() as u64);
        start as usize
            ..self
                .world
                .chance(start + 1..(start / per_place + 1) * per_place + 1) as usize
    }

    async fn write_forever(self, name: &'static str, pause_ms: u64) {
        for number in 100.. {
            self.sleep(pause_ms).await;
            let _turn = self.turns[name].lock().await;
            let Ok(volume) = self.pool.volume(name) else {
                continue;
            };
            let (sectors, kind) = (self.some_sectors(), self.world.chance(0..8));
            let (at, length, number) = (
                offset_of(sectors.start),
                sectors.len() as u64 * BLOCK,
                if kind == 0 { 0 } else { number },
            );
            let note = |which: usize| {
                self.model.borrow_mut().volumes.get_mut(name).unwrap()[which][sectors.clone()]
                    .fill(number)
            };
            note(1);
            self.expect(match kind {
                0 => volume.write_zeroes(at, length, true).await,
                1 => volume.write_atomic(at, numbered(number, length)).await,
                _ => volume.write(at, numbered(number, length)).await,
            });
            self.expect(volume.flush().await);
            note(0);
            if kind == 2 {
                self.check_volume(name).await;
            }
        }
    }

    async fn check_volume(&self, name: &'static str) {
        let model = self.model.borrow().clone();
        match (self.pool.volume(name), model.volumes.get(name)) {
            (Ok(volume), Some([old, new])) => {
                let found = self.read(&volume).await;
                assert!(
                    (0..found.len()).all(|at| found[at] == old[at] || found[at] == new[at]),
                    "seed {}: {name} has {found:?}, not {new:?}",
                    self.seed
                );
            }
            (Err(_), None) => {}
            (found, _) => assert!(
                found.is_err() && model.in_doubt == Some(name),
                "seed {}: {name} has come or gone",
                self.seed
            ),
        }
    }

    async fn check_received(&self) {
        until(&self.world, 60, "a transfer is undone", || {
            !self
                .pool
                .volume("r")
                .is_ok_and(|volume| volume.is_restoring())
        })
        .await;
        let found = match self.pool.volume("r") {
            Ok(volume) => Some((
                volume
                    .record()
                    .snapshots
                    .last()
                    .map(|it| it.name.clone())
                    .unwrap_or_default(),
                self.read(&volume).await,
            )),
            Err(_) => None,
        };
        assert!(
            self.model.borrow().received.contains(&found),
            "seed {}: r has {found:?}",
            self.seed
        );
    }

    /// Verifies the volume `s`, and asserts that no block fails its checksum.
    async fn check_checksums(&self) {
        let found = self.expect(jobs::verify(&self.pool, "s", false).await);
        assert_eq!(found.damaged, [], "seed {}", self.seed);
        self.counts.borrow_mut().checksums_compared += found.checked_bytes / MIB;
    }

    /// If the volume `name` exists, checks it and deletes it with its snapshot. Otherwise takes a snapshot of `s`, and creates
    /// `name` as a clone or view of that snapshot.
    async fn create_or_delete(&self, name: &'static str, reader: Reader) {
        let _turn = self.turns[name].lock().await;
        if let Ok(volume) = self.pool.volume(name) {
            self.check_volume(name).await;
            self.counts.borrow_mut().clones_filled += u64::from(volume.record().origin.is_none());
            self.model.borrow_mut().in_doubt = Some(name);
            self.expect(self.pool.volume_delete(name).await);
            self.model.borrow_mut().volumes.remove(name);
            self.expect(snapshots::delete(&self.pool, &names(&["s"]), name, false).await);
        } else {
            let at_rest = self.turns["s"].lock().await;
            self.expect(snapshots::create(&self.pool, &names(&["s"]), &new(name)).await);
            let content = self.model.borrow().volumes["s"].clone();
            drop(at_rest);
            self.model.borrow_mut().in_doubt = Some(name);
            self.model.borrow_mut().volumes.insert(name, content);
            let wanted = CreateVolume {
                writes: [Writes::Cached, Writes::Durable][self.world.chance(0..2) as usize],
                ..request(name, 0, self.world.chance(1..3) as usize, &[])
            };
            self.expect(
                snapshots::create_clone(
                    &self.pool,
                    wanted,
                    &NewClone {
                        volume: "s".into(),
                        snapshot: name.into(),
                        reader,
                    },
                )
                .await,
            );
            // Ignore the error: a view has no job, and the clone's job may have ended.
            let _ = jobs::control(
                &self.pool,
                name,
                JobControl::Rate(Some(self.world.chance(1..8) << 17)),
            )
            .await;
        }
        self.model.borrow_mut().in_doubt = None;
    }

    async fn receive(&self, snapshot: String) {
        let before = self.model.borrow().received[0].clone();
        let (id, mut content) = match &before {
            None => (
                self.expect(
                    transfers::create(
                        &self.pool,
                        CreateVolume {
                            size_bytes: SIZE_BYTES,
                            ..request("r", 0, 1, &[])
                        },
                    )
                    .await,
                )
                .1,
                vec![0; PLACES.len() * (PLACE_BYTES / BLOCK) as usize],
            ),
            Some((base, content)) => {
                let base = self.expect(snapshots::get(&self.pool, "r", base)).1.uuid;
                (
                    self.expect(transfers::increment(&self.pool, "r", base, &snapshot, 0).await),
                    content.clone(),
                )
            }
        };
        for _ in 0..4 {
            let (sectors, number) = (self.some_sectors(), self.world.chance(0..4));
            let (at, data) = (
                offset_of(sectors.start),
                numbered(number, sectors.len() as u64 * BLOCK),
            );
            self.expect(transfer_part(&self.pool, "r", id, at, TransferData::Data(data)).await);
            content[sectors].fill(number);
        }
        if self.world.chance(0..3) == 0 {
            self.expect(transfers::abort(&self.pool, "r", id));
        } else {
            self.model
                .borrow_mut()
                .received
                .push(Some((snapshot.clone(), content)));
            self.expect(transfers::finish(&self.pool, "r", id, Some(&new(&snapshot))).await);
            self.model.borrow_mut().received.remove(0);
            self.counts.borrow_mut().images_received += 1;
        }
        self.check_received().await;
    }

    /// Does one random operation. Errors of a migration or of failing a disk are ignored, because the pool may refuse those while
    /// another job is running.
    async fn operate(&self, step: u64) {
        let disk = self.world.chance(0..DISKS as u64) as usize;
        let device = format!("d{disk}");
        match self.world.chance(0..12) {
            0..=2 => self.create_or_delete("c", Reader::Clone).await,
            3 => self.create_or_delete("w", Reader::View).await,
            4 | 5 => self.receive(format!("s{step}")).await,
            6 => {
                let to = vec![device, format!("d{}", (disk + 1) % DISKS)];
                drop(
                    jobs::migrate(
                        &self.pool,
                        ["s", "c", "c", "w"][self.world.chance(0..4) as usize],
                        Migrate {
                            to,
                            ..Migrate::default()
                        },
                    )
                    .await,
                );
            }
            7 => {
                if devices::fail(&self.pool, &device).await.is_ok() {
                    self.sleep(300).await;
                    self.expect(
                        devices::online(&self.pool, &device, source(&self.world, disk)).await,
                    );
                }
            }
            _ => {
                // Block the writer of `s` for up to 8 s, so that some dirty regions become clean before the verification.
                let at_rest = self.turns["s"].lock().await;
                self.sleep(8000).await;
                drop(at_rest);
                let found = self.expect(jobs::verify(&self.pool, "s", false).await);
                assert!(found.mismatches.is_empty(), "seed {}: {found:?}", self.seed);
            }
        }
    }

    fn crash(&self) {
        let seed = self.world.chance(0..u64::MAX);
        let world = self.world.after(
            if seed.is_multiple_of(5) {
                Stop::Kill
            } else {
                Stop::PowerCut
            },
            seed,
        );
        let model = Rc::new(RefCell::new(self.model.borrow().clone()));
        let is_filling = self
            .pool
            .volume("c")
            .is_ok_and(|clone| clone.record().origin.is_some());
        let mut counts = self.counts.borrow_mut();
        counts.crash_points += 1;
        counts.crashes_in_fills += u64::from(is_filling);
        counts.crashes_in_transfers += u64::from(
            self.pool
                .volume("r")
                .is_ok_and(|volume| volume.is_restoring()),
        );
        drop(counts);
        world.run(async {
            let (pool, _) = open(&world, &Vec::from_iter(0..DISKS)).await;
            *pool.store_sizes() = *self.pool.store_sizes();
            keep(&pool);
            let copy = History {
                world: world.clone(),
                pool,
                model,
                ..self.clone()
            };
            for name in ["c", "w", "s"] {
                copy.check_volume(name).await;
            }
            copy.check_received().await;
            copy.check_checksums().await;
            let has_all_disks = devices::list(&copy.pool)
                .await
                .iter()
                .all(|device| device.failed.is_none());
            if let Ok(clone) = copy.pool.volume("c")
                && has_all_disks
                && world.chance(0..4) == 0
            {
                let is_done = || {
                    clone.record().origin.is_none()
                        && copy.pool.store_of(&clone, StoreKind::Clone).is_none()
                };
                until(&world, 120, "the clone is filled", is_done).await;
                copy.check_volume("c").await;
            }
        });
    }
}

/// Runs the random history of `seed`. On average, it checks one simulated crash for every `landings` writes to the disks.
pub(super) fn run(seed: u64, landings: u64, counts: &Rc<RefCell<Counts>>) {
    let world = SimWorld::seeded(seed);
    world.run(async {
        let (pool, _) = pool(&world, &[72; DISKS]).await;
        *pool.store_sizes() = StoreSizes {
            chunk_bytes: 16 << 10 << (seed % 3),
            step_bytes: MIB,
        };
        // Fill the free space with old data. A new clone's space is not zeroed, and the test must notice if a read returns that
        // data.
        let device = testing::device_record(&pool, "d0").await.unwrap();
        (0..DISKS).for_each(|disk| {
            world.overwrite(
                disk,
                device.data_offset_bytes + 3 * MIB,
                &numbered(99, 8 * MIB),
            )
        });
        let source = pool
            .volume_create(CreateVolume {
                size_bytes: SIZE_BYTES,
                ..request("s", 0, 2, &[])
            })
            .await
            .unwrap();
        block_checksums::set(&pool, "s", true).await.unwrap();
        // Leave the end of the volume unwritten, so that the last of `PLACES` begins as a hole.
        source.write(0, numbered(1, MIB + 4096)).await.unwrap();
        source.flush().await.unwrap();
        let turns = Rc::new(
            ["s", "c", "w"]
                .map(|name| (name, async_lock::Mutex::new(())))
                .into(),
        );
        let history = History {
            seed,
            world: world.clone(),
            pool,
            model: Rc::default(),
            turns,
            counts: counts.clone(),
        };
        let content: Numbers = (0..PLACES.len() * (PLACE_BYTES / BLOCK) as usize)
            .map(|sector| u64::from(offset_of(sector) < MIB + 4096))
            .collect();
        *history.model.borrow_mut() = Model {
            volumes: [("s", [content.clone(), content])].into(),
            in_doubt: None,
            received: vec![None],
        };
        spawn(history.clone().write_forever("s", 1500));
        spawn(history.clone().write_forever("c", 700));
        let crashing = history.clone();
        spawn(async move {
            loop {
                crashing
                    .world
                    .landings(crashing.world.chance(1..2 * landings))
                    .await;
                crashing.crash();
            }
        });
        for step in 0..STEPS {
            history.sleep(1000).await;
            history.operate(step).await;
        }
    });
}

#[test]
fn clones_views_transfers_and_checksums_survive_crashes() {
    block::simulation::trace::on_large_stack(|| {
        let counts = Rc::default();
        random::any_seeds(0..100, 3).for_each(|seed| run(seed, 100, &counts));
        let counts = counts.borrow();
        let all = [
            counts.crashes_in_fills,
            counts.crashes_in_transfers,
            counts.clones_filled,
            counts.images_received,
            counts.checksums_compared,
        ];
        assert!(!all.contains(&0), "{counts:?}");
    });
}
