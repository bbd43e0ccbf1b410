//! Random sequences of operations, called histories. Clients write to two volumes, while an operator takes, deletes and rolls
//! back snapshots, and changes the volumes' copies. After random writes to a disk, the test copies the disks as a crash would
//! leave them. It opens the pool from those copies, and compares it with the [oracle]. At the end, [a block goes bad](bad_block).
//!
//! `cargo xtask sim --snapshots` runs them until 100,000 crash points are checked.

mod bad_block;
mod clone;

use block::simulation::trace::{assert_repeats, on_large_stack};

use self::clone::create_clone;
use super::oracle::{Content, Group, Oracle, RUN, WRITERS, Write};
use super::thin::use_small_slabs;
use super::*;
use volume_manager::pool::ZeroingSizes;
use volume_manager::pool::jobs::JobControl;
use volume_manager::pool::{devices, filling, jobs, snapshots};

/// The volume `x` has durable writes, and `y` has cached ones. In some histories `y` begins as a clone.
const VOLUMES: [&str; 2] = ["x", "y"];
const DISKS: usize = 4;
const STEPS: u64 = 40;
/// For each of [`VOLUMES`], whether it is thin. Here neither is.
const THICK: [bool; 2] = [false; 2];
const WITH_THIN: [[bool; 2]; 3] = [[true, true], [true, false], [false, true]];
/// After one in this many simulated crashes, on average, the clients write to the reopened pool and it crashes a second time.
const CONTINUED: u64 = 4;

#[derive(Debug, Default)]
struct Counts {
    histories: u64,
    crash_points: u64,
    crashes_in_rollbacks: u64,
    crashes_with_snapshots_of_clones: u64,
    clones_filled: u64,
    crashes_in_zeroing: u64,
    second_crashes: u64,
    snapshots_taken: u64,
    snapshots_lost: u64,
    snapshots_compared: u64,
    rollbacks: u64,
    jobs: u64,
    thin_rollbacks: u64,
    mixed_rollbacks: u64,
}

#[derive(Clone)]
struct History {
    seed: u64,
    world: SimWorld,
    pool: TestPool,
    oracle: Rc<RefCell<Oracle>>,
    /// The pool has little room, so snapshots that are not reserved may be lost.
    is_tight: bool,
    is_paused: Rc<Cell<bool>>,
    counts: Rc<RefCell<Counts>>,
}

impl History {
    fn volume(&self, name: &str) -> TestVolume {
        self.pool.volume(name).unwrap()
    }

    async fn sleep(&self, most_ms: u64) {
        self.world
            .clock()
            .sleep(Duration::from_micros(self.world.chance(1..most_ms * 1000)))
            .await;
    }

    async fn write_forever(self, writer: usize) {
        for number in 1.. {
            self.sleep(3).await;
            if self.is_paused.get() {
                continue;
            }
            let name = VOLUMES[self.world.chance(0..2) as usize];
            let volume = self.volume(name);
            let rounds = volume.size_bytes() / BLOCK / (RUN * WRITERS) as u64;
            // While the volume is still being filled or zeroed, write only to its first half. That leaves the second half to the
            // job.
            let rounds = rounds >> u32::from(volume.record().origin.is_some());
            let start = (self.world.chance(0..rounds) as usize * WRITERS + writer) * RUN;
            let sectors = start..start + self.world.chance(1..RUN as u64 + 1) as usize;
            let (at, length) = (start as u64 * BLOCK, sectors.len() as u64 * BLOCK);
            let kind = self.world.chance(0..12);
            let number = if kind == 0 { 0 } else { number };
            self.oracle.borrow_mut().writes[writer].push(Write {
                volume: name,
                sectors,
                number,
            });
            let written = match kind {
                0 => volume.write_zeroes(at, length, true).await,
                1 => volume.write_atomic(at, numbered(number, length)).await,
                _ => volume.write(at, numbered(number, length)).await,
            };
            written.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
            self.oracle.borrow_mut().acknowledged[writer] += 1;
        }
    }

    /// Compares the snapshots called `name` with the oracle. Returns the content of those that are not lost.
    async fn check_group(&self, name: &str) -> Content {
        let group = self.oracle.borrow().groups[name].clone();
        let what = format!("seed {}: snapshot {name}", self.seed);
        let have_it = VOLUMES
            .iter()
            .filter(|volume| self.volume(volume).record().snapshot(name).is_some())
            .count();
        assert!(
            have_it == group.volumes.len() || have_it == 0 && !group.must_exist,
            "{what} is on {have_it} volumes"
        );
        let mut found = Content::new();
        for volume in group.volumes.iter().filter(|_| have_it > 0) {
            match content(&self.volume(volume), name).await {
                Ok(numbers) => drop(found.insert(volume, numbers)),
                Err(SnapshotReadError::Lost(_)) if self.is_tight && !group.is_reserved => {}
                Err(error) => panic!("{what} of {volume}: {error}"),
            }
        }
        let oracle = self.oracle.borrow();
        match &group.shadow {
            Some(shadow) => assert!(
                found.iter().all(|(volume, found)| shadow[volume] == *found),
                "{what} has changed"
            ),
            None => assert!(
                oracle.is_instant(
                    &found,
                    group.at_least,
                    group.at_most.unwrap_or(oracle.begun())
                ),
                "{what} shows no instant"
            ),
        }
        self.counts.borrow_mut().snapshots_compared += found.len() as u64;
        found
    }

    /// Compares every snapshot with the oracle. The oracle then remembers the content that was read, and later checks require
    /// exactly that content.
    async fn check_snapshots(&self) {
        let known: Vec<String> = self.oracle.borrow().groups.keys().cloned().collect();
        for record in VOLUMES.map(|volume| self.volume(volume).record()) {
            assert!(
                record.snapshots.iter().all(|it| known.contains(&it.name)),
                "seed {}: a deleted snapshot is back",
                self.seed
            );
        }
        for name in known {
            let found = self.check_group(&name).await;
            let mut oracle = self.oracle.borrow_mut();
            match oracle.groups.get_mut(&name) {
                Some(group)
                    if self
                        .volume(group.volumes[0])
                        .record()
                        .snapshot(&name)
                        .is_some() =>
                {
                    group.must_exist = true;
                    group.shadow.get_or_insert(found);
                }
                _ => drop(oracle.groups.remove(&name)),
            }
        }
    }

    /// Checks the allocated and the changed ranges that a volume reports for its snapshots, and asks for three ranges at a time.
    /// A snapshot must be zero outside its allocated ranges, and equal to the previous snapshot outside its changed ranges.
    async fn check_ranges(&self, volume: &TestVolume) {
        let oracle = self.oracle.borrow().clone();
        let record = volume.record();
        let mut before: Option<(Uuid, Vec<u64>)> = None;
        for snapshot in record.good_snapshots() {
            let numbers = &oracle.groups[&snapshot.name].shadow.as_ref().unwrap()[&*record.name];
            let sectors = |range: &std::ops::Range<u64>| {
                (range.start / BLOCK) as usize..(range.end / BLOCK) as usize
            };
            let (mut rest, mut next) = (numbers.clone(), Some(0));
            while let Some(from_bytes) = next {
                let ranges;
                (ranges, next) = volume
                    .snapshot_allocation(snapshot.uuid, from_bytes, 3)
                    .await
                    .unwrap();
                ranges.iter().for_each(|range| rest[sectors(range)].fill(0));
            }
            assert!(
                rest.iter().all(|it| *it == 0),
                "seed {}: data outside the allocation",
                self.seed
            );
            if let Some((since, mut copy)) = before {
                copy.resize(numbers.len(), u64::MAX);
                let mut from_bytes = 0;
                while let ranges @ [.., last] = &volume
                    .snapshot_changes(since, Some(snapshot.uuid), from_bytes, 3)
                    .await
                    .unwrap()[..]
                {
                    ranges.iter().for_each(|range| {
                        copy[sectors(range)].copy_from_slice(&numbers[sectors(range)])
                    });
                    from_bytes = last.end;
                }
                assert!(
                    copy == *numbers,
                    "seed {}: a change is not listed",
                    self.seed
                );
            }
            before = Some((snapshot.uuid, numbers.clone()));
        }
    }

    /// Takes the snapshot `name` of each of `volumes`. With a `source`, it also begins a rollback to that snapshot, and `name`
    /// keeps the data from before the rollback. Returns `false` if a pool with little room has refused.
    async fn take(
        &self,
        name: &str,
        volumes: &[&'static str],
        reserve: bool,
        source: Option<&str>,
    ) -> bool {
        let at_least = self.oracle.borrow().acknowledged;
        let group = Group {
            volumes: volumes.to_vec(),
            is_reserved: reserve,
            must_exist: false,
            at_least,
            at_most: None,
            shadow: None,
        };
        self.oracle.borrow_mut().groups.insert(name.into(), group);
        let new = NewSnapshot {
            reserve,
            ..new(name)
        };
        let taken = match source {
            Some(source) => {
                snapshots::roll_back(&self.pool, &names(volumes), source, Some(&new)).await
            }
            None => snapshots::create(&self.pool, &names(volumes), &new).await,
        };
        let mut oracle = self.oracle.borrow_mut();
        let at_most = Some(oracle.begun());
        match (&taken, oracle.groups.get_mut(name)) {
            (Ok(()), Some(group)) => (group.must_exist, group.at_most) = (true, at_most),
            (Err(PoolError::Snapshot(_)), _) if self.is_tight => drop(oracle.groups.remove(name)),
            _ => panic!("seed {}: {taken:?}", self.seed),
        }
        self.counts.borrow_mut().snapshots_taken += u64::from(taken.is_ok());
        taken.is_ok()
    }

    fn some_group(&self) -> Option<(String, Vec<&'static str>)> {
        let oracle = self.oracle.borrow();
        let at = self.world.chance(0..oracle.groups.len().max(1) as u64) as usize;
        oracle
            .groups
            .iter()
            .nth(at)
            .map(|(name, group)| (name.clone(), group.volumes.clone()))
    }

    async fn delete(&self, name: &str, volumes: &[&str]) {
        self.oracle
            .borrow_mut()
            .groups
            .get_mut(name)
            .unwrap()
            .must_exist = false;
        snapshots::delete(&self.pool, &names(volumes), name, false)
            .await
            .unwrap();
        self.oracle.borrow_mut().groups.remove(name);
    }

    async fn roll_back(&self, source: &str, volumes: &[&'static str], undo: &str) {
        self.is_paused.set(true);
        let is_quiet = || self.oracle.borrow().begun() == self.oracle.borrow().acknowledged;
        until(&self.world, 60, "the writers pause", is_quiet).await;
        self.oracle.borrow_mut().rollback = Some((source.into(), undo.into()));
        if self.take(undo, volumes, false, Some(source)).await {
            let thin = volumes
                .iter()
                .filter(|it| self.volume(it).record().thin.is_some())
                .count();
            let mut counts = self.counts.borrow_mut();
            counts.rollbacks += 1;
            counts.thin_rollbacks += u64::from(thin > 0);
            counts.mixed_rollbacks += u64::from(thin > 0 && thin < volumes.len());
        }
        self.check_volumes(true).await;
        self.is_paused.set(false);
    }

    /// Waits for any rollback to end, and checks the volumes and all snapshots. No write may be in flight. `has_cached_writes` is
    /// false after a crash, which may have lost writes that were not flushed.
    async fn check_volumes(&self, has_cached_writes: bool) {
        let rollback = self.oracle.borrow().rollback.clone();
        let mut all = Content::new();
        for name in VOLUMES {
            let volume = self.volume(name);
            until(&self.world, 60, "the rollback ends", || {
                !volume.is_restoring()
            })
            .await;
            let found = live(&volume)
                .await
                .unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
            let oracle = self.oracle.borrow();
            match rollback
                .as_ref()
                .filter(|(_, undo)| volume.record().snapshot(undo).is_some())
            {
                Some((source, _)) => {
                    let mut expected = oracle.groups[source].shadow.as_ref().unwrap()[name].clone();
                    expected.resize(found.len(), 0);
                    assert!(
                        found == expected,
                        "seed {}: {name} is not rolled back",
                        self.seed
                    );
                }
                None if volume.is_durable() || has_cached_writes => assert!(
                    oracle.may_be_live(name, &found),
                    "seed {}: {name} has lost a write",
                    self.seed
                ),
                None => {}
            }
            all.insert(name, found);
        }
        self.check_snapshots().await;
        let mut oracle = self.oracle.borrow_mut();
        oracle.start_from(all);
        oracle.rollback = None;
    }

    /// Adds or removes a copy, migrates or grows a volume, or fails a disk and brings it back. The pool may refuse, because
    /// another job is running.
    async fn change_copies(&self) {
        let name = VOLUMES[self.world.chance(0..2) as usize];
        let disk = self.world.chance(0..DISKS as u64) as usize;
        let (device, other) = (format!("d{disk}"), format!("d{}", (disk + 1) % DISKS));
        let done = match self.world.chance(0..5) {
            0 if self.volume(name).record().plexes.len() == 1 => {
                jobs::add_mirror(&self.pool, name, &[device], None)
                    .await
                    .is_ok()
            }
            0 => jobs::remove_mirror(&self.pool, name, WhichPlex::Any)
                .await
                .is_ok(),
            1 => jobs::migrate(
                &self.pool,
                name,
                Migrate {
                    to: vec![device, other],
                    ..Migrate::default()
                },
            )
            .await
            .is_ok(),
            2 => self
                .pool
                .volume_grow(name, self.volume(name).size_bytes() + 3 * 4096)
                .await
                .is_ok(),
            _ => {
                let has_failed = devices::fail(&self.pool, &device).await.is_ok();
                if has_failed {
                    self.sleep(100).await;
                    devices::online(&self.pool, &device, source(&self.world, disk))
                        .await
                        .unwrap();
                }
                has_failed
            }
        };
        self.counts.borrow_mut().jobs += u64::from(done);
    }

    async fn operate(&self, step: u64) {
        let name = format!("s{step}");
        match (self.world.chance(0..10), self.some_group()) {
            (0..=2, Some((name, volumes))) => self.delete(&name, &volumes).await,
            (3, Some((source, volumes))) => self.roll_back(&source, &volumes, &name).await,
            (4, _) => self.change_copies().await,
            _ => {
                let volumes = [&VOLUMES[..], &VOLUMES, &VOLUMES[..1], &VOLUMES[1..]]
                    [self.world.chance(0..4) as usize];
                self.take(&name, volumes, self.world.chance(0..6) == 0, None)
                    .await;
                self.check_snapshots().await;
            }
        }
    }

    /// Copies the disks as a crash would leave them now, opens the pool from those copies, and checks it. With `may_continue`,
    /// the clients sometimes write to that pool, which then crashes a second time.
    fn crash(&self, may_continue: bool) {
        let seed = self.world.chance(0..u64::MAX);
        let stop = if seed.is_multiple_of(5) {
            Stop::Kill
        } else {
            Stop::PowerCut
        };
        let (world, oracle) = (self.world.after(stop, seed), self.oracle.borrow().clone());
        let mut counts = self.counts.borrow_mut();
        counts.crash_points += 1;
        counts.second_crashes += u64::from(!may_continue);
        counts.crashes_in_rollbacks += u64::from(oracle.rollback.is_some());
        let y = self.volume("y").record();
        counts.crashes_with_snapshots_of_clones +=
            u64::from(y.origin.is_some() && !y.snapshots.is_empty());
        counts.crashes_in_zeroing += u64::from(self.volume("x").record().zeroing().is_some());
        drop(counts);
        world.run(async {
            let (pool, _) = open(&world, &Vec::from_iter(0..DISKS)).await;
            *pool.store_sizes() = *self.pool.store_sizes();
            volume_manager::pool::thin::set_sizes(
                &pool,
                volume_manager::pool::thin::sizes(&self.pool),
            );
            keep(&pool);
            let copy = History {
                world: world.clone(),
                pool,
                oracle: Rc::new(RefCell::new(oracle)),
                is_paused: Rc::default(),
                ..self.clone()
            };
            copy.check_volumes(false).await;
            if may_continue && world.chance(0..CONTINUED) == 0 {
                // The crash may have interrupted the saving of old data, or the creation of a snapshot. Check that the leftovers
                // do not corrupt data that is saved later, or later snapshots.
                (0..WRITERS).for_each(|writer| drop(spawn(copy.clone().write_forever(writer))));
                if world.chance(0..2) == 0 && !copy.has_failed_device().await {
                    copy.take("later", &VOLUMES, false, None).await;
                }
                copy.sleep(60).await;
                world.landings(world.chance(1..8)).await;
                copy.crash(false);
            }
        });
    }

    async fn has_failed_device(&self) -> bool {
        devices::list(&self.pool)
            .await
            .iter()
            .any(|device| device.failed.is_some())
    }
}

/// Runs the random history of `seed`. On average, it checks one simulated crash for every `landings` writes to the disks.
fn run(disks: Disks, thin: [bool; 2], seed: u64, landings: u64, counts: &Rc<RefCell<Counts>>) {
    let world = SimWorld::seeded(seed);
    let watching = damage::forbid_verdicts();
    world.run(async {
        // Fill the pool only if both volumes are thick. In a full pool, writes to a thin volume fail, and the writers panic on
        // any error.
        let is_tight = seed % 4 == 3 && thin == THICK;
        // Each small slab takes almost 3 MiB of a disk with its log and its keys, and all slabs can have a copy on the same disk.
        let disk_mib = if thin == THICK { 40 } else { 80 };
        let (pool, events) = pool(&world, &[disk_mib; DISKS]).await;
        if let Some(logs) = volume_manager::pool::SmallLogs::of(seed) {
            logs.apply(&pool);
        }
        disks.apply(&world);
        if disks == Disks::Hard {
            super::zeroes::leave_old_data(&pool, 4, &["d0", "d1"]).await;
            filling::set_sizes(
                &pool,
                ZeroingSizes {
                    at_once_bytes: 0,
                    chunk_bytes: 4096 << (seed % 3),
                },
            );
        }
        *pool.store_sizes() = StoreSizes {
            chunk_bytes: 4096 << (seed % 3),
            step_bytes: MIB,
        };
        use_small_slabs(&pool, 4096 << (seed % 3));
        let (has_clone, mut oracle) = (seed % 4 == 1, Oracle::default());
        let volumes = [("x", 400, Writes::Durable), ("y", 200, Writes::Cached)];
        for ((name, kib, writes), is_thin) in volumes.into_iter().zip(thin) {
            let mirrors = world.chance(1..3) as usize;
            let on = &["d0", "d1"][..mirrors];
            let wanted = CreateVolume {
                size_bytes: kib << 10,
                writes,
                thin: is_thin,
                checksums: Some(seed % 5 == 2),
                ..request(name, 0, mirrors, on)
            };
            match has_clone && name == "y" {
                true => oracle.start_from(
                    [(
                        name,
                        create_clone(&pool, wanted, thin.contains(&true)).await,
                    )]
                    .into(),
                ),
                false => drop(pool.volume_create(wanted).await.unwrap()),
            }
            if pool.volume(name).unwrap().record().zeroing().is_some() {
                // Limit the rate, so that the zeroing lasts for much of the history.
                pool.volume(name).unwrap().origin().set_creating(true);
                jobs::control(&pool, name, JobControl::Rate(Some(32 << 10)))
                    .await
                    .unwrap();
                pool.volume(name).unwrap().origin().set_creating(false);
            }
        }
        let zeroing_sizes = filling::sizes(&pool);
        let history = History {
            seed,
            world: world.clone(),
            pool,
            oracle: Rc::new(RefCell::new(oracle)),
            is_tight,
            is_paused: Rc::default(),
            counts: counts.clone(),
        };
        if is_tight {
            history.take("first", &VOLUMES, false, None).await;
            let case = Case {
                world: world.clone(),
                pool: history.pool.clone(),
                events: events.clone(),
                v: history.volume("x"),
            };
            filling::set_sizes(&case.pool, ZeroingSizes::default());
            for disk in 0..DISKS {
                case.fill_device(&format!("d{disk}")).await;
            }
            filling::set_sizes(&case.pool, zeroing_sizes);
            history.check_snapshots().await;
        }
        (0..WRITERS).for_each(|writer| drop(spawn(history.clone().write_forever(writer))));
        let crashing = history.clone();
        let crashes = spawn(async move {
            loop {
                crashing
                    .world
                    .landings(crashing.world.chance(1..2 * landings))
                    .await;
                crashing.crash(true);
            }
        });
        for step in 0..STEPS {
            history.sleep(if is_tight { 400 } else { 100 }).await;
            history.operate(step).await;
            if has_clone && step >= STEPS * 2 / 3 {
                // Resume the job that fills the clone `y`. Ignore the result: the clone may be filled already, or the command may
                // reach another job of `y`, such as a migration.
                drop(jobs::control(&history.pool, "y", JobControl::Resume).await);
            }
        }
        history.check_snapshots().await;
        for name in VOLUMES.iter().filter(|_| !is_tight) {
            history.check_ranges(&history.volume(name)).await;
        }
        if !is_tight {
            crashes.cancel();
            drop(watching);
            history.lose_a_block(&events, 4096 << (seed % 3)).await;
        }
        let mut counts = counts.borrow_mut();
        counts.histories += 1;
        counts.clones_filled +=
            u64::from(has_clone && history.volume("y").record().origin.is_none());
        counts.snapshots_lost += events
            .all()
            .iter()
            .filter(|event| matches!(event, PoolEvent::SnapshotLost { .. }))
            .count() as u64;
    });
}

/// The average number of writes to the disks between two simulated crashes in the tests below.
fn landings() -> u64 {
    if random::is_long() { 300 } else { 600 }
}

#[test]
fn every_snapshot_shows_one_instant_and_keeps_it_through_crashes() {
    on_large_stack(|| {
        let counts: Rc<RefCell<Counts>> = Rc::default();
        let is_enough = || {
            let counts = counts.borrow();
            counts.rollbacks > 0
                && counts.second_crashes > 0
                && counts.crashes_with_snapshots_of_clones > 0
                && counts.clones_filled > 0
                && counts.jobs > 0
        };
        let has_lost = || counts.borrow().snapshots_lost > 0;
        let seeds = random::seeds(0..100, 4);
        // Every fourth seed runs in a full pool, and only some of those runs lose a snapshot. Add seeds until a snapshot was lost
        // and all conditions of `is_enough` hold.
        let more = (seeds.end..100).filter(|seed| {
            if seed % 4 == 3 {
                !has_lost()
            } else {
                !is_enough()
            }
        });
        for seed in seeds.chain(more) {
            run(Disks::Sparse, THICK, seed, landings(), &counts);
        }
        assert!(has_lost() && is_enough(), "{counts:?}");
    });
}

#[test]
fn every_snapshot_keeps_its_instant_on_hard_disks_too() {
    on_large_stack(|| {
        let counts = Rc::default();
        random::any_seeds(100..130, 1)
            .for_each(|seed| run(Disks::Hard, THICK, seed, landings(), &counts));
        let counts = counts.borrow();
        assert!(
            counts.crash_points > 0 && counts.snapshots_compared > 0,
            "{counts:?}"
        );
    });
}

#[test]
fn snapshots_of_thin_and_mixed_volumes_keep_their_instant_too() {
    on_large_stack(|| {
        let counts = Rc::<RefCell<Counts>>::default();
        let is_enough = || {
            let counts = counts.borrow();
            counts.thin_rollbacks > counts.mixed_rollbacks
                && counts.mixed_rollbacks > 0
                && counts.second_crashes > 0
        };
        let seeds = random::any_seeds(200..260, 3);
        let more = (seeds.end..).take(20).take_while(|_| !is_enough());
        for seed in seeds.chain(more) {
            let disks = [Disks::Sparse, Disks::Hard][usize::from(seed % 5 == 2)];
            run(
                disks,
                WITH_THIN[(seed % 3) as usize],
                seed,
                landings(),
                &counts,
            );
        }
        assert!(is_enough(), "{counts:?}");
    });
}

#[test]
fn a_seed_gives_the_same_trace_twice() {
    assert_repeats(|| {
        run(Disks::Sparse, WITH_THIN[1], 8, 2000, &Rc::default());
        copies::run(2, 1000, &Rc::default());
    });
}

/// Runs random histories until as many crashes are checked as `RINGFENCE_CRASH_POINTS` says. Each seed runs one history with
/// thick volumes, one with thin volumes, and one of the module `copies`. With `RINGFENCE_ONLY_COPIES`, it runs only the last.
#[test]
#[ignore = "takes minutes: cargo xtask sim --snapshots"]
fn long_run() {
    let number = |name: &str| std::env::var(name).ok().map_or(0, |it| it.parse().unwrap());
    let counts = Rc::<RefCell<Counts>>::default();
    let copies = Rc::<RefCell<copies::Counts>>::default();
    let total = || counts.borrow().crash_points + copies.borrow().crash_points;
    for seed in number("RINGFENCE_SEED").. {
        let before = total();
        if std::env::var_os("RINGFENCE_ONLY_COPIES").is_none() {
            let disks = [Disks::Sparse, Disks::Hard][usize::from(seed % 5 == 4)];
            run(disks, THICK, seed, 20, &counts);
            run(disks, WITH_THIN[(seed / 4 % 3) as usize], seed, 20, &counts);
        }
        copies::run(seed, 5, &copies);
        let done = total();
        if done >= number("RINGFENCE_CRASH_POINTS") {
            break;
        }
        if done / 10_000 > before / 10_000 {
            println!("...... {done} crash points");
        }
    }
    println!("{:#?}\n{:#?}", counts.borrow(), copies.borrow());
}
