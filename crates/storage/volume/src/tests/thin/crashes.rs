//! Random histories in which writes, UNMAP, snapshots, clones, rollbacks, collection and moves race with each other.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use block::join::{boxed, join_all};
use block::simulation::Stop;
use random::Random;

use super::history::{CheckResult, History, How, SECTORS};
use super::rig::{GROUP, Rig, Shape, world};
use crate::tests::*;
use crate::thin::Move;

/// So few slots that they are soon reused, and sometimes all in use.
const SHAPE: Shape = Shape {
    slab_bytes: 96 << 10,
    slabs: 2,
    ..Shape::SMALL
};

struct Chaos<'a> {
    history: &'a History,
    /// The volumes that are being flushed.
    flushed: RefCell<Vec<u16>>,
    guests: Cell<usize>,
}

impl Chaos<'_> {
    async fn rest(&self, random: &mut Random, most_us: u64) {
        let duration = Duration::from_micros(1 + random.below(most_us));
        self.history.rig.world.clock().sleep(duration).await;
    }

    async fn guest(&self, mut random: Random, steps: usize) {
        for _ in 0..steps {
            self.rest(&mut random, 300).await;
            let lun = *random.one_of(&self.history.luns());
            let unit = *random.one_of(&[1, 8]);
            let length = unit * (1 + random.index(3));
            let start = random.index((SECTORS - length) / unit + 1) * unit;
            let sectors = start..start + length;
            match random.below(12) {
                0 | 1 => {
                    self.flushed.borrow_mut().push(lun);
                    self.history.flush(lun).await;
                    let at = self.flushed.borrow().iter().position(|it| *it == lun);
                    self.flushed.borrow_mut().remove(at.unwrap());
                }
                _ if !self.history.is_idle(lun, sectors.clone()) => {}
                2 => self.history.read(lun, sectors).await,
                3 => _ = self.history.change(lun, How::Atomic, sectors).await,
                4 => _ = self.history.change(lun, How::Zero, sectors).await,
                5..8 => _ = self.history.change(lun, How::Unmap, sectors).await,
                _ => _ = self.history.change(lun, How::Write, sectors).await,
            }
        }
        self.guests.set(self.guests.get() - 1);
    }

    async fn operator(&self, mut random: Random) {
        let (history, rig) = (self.history, &self.history.rig);
        while self.guests.get() > 0 {
            self.rest(&mut random, 1500).await;
            let (luns, snapshots) = (history.luns(), rig.config.borrow().snapshots());
            let (lun, snapshot) = (*random.one_of(&luns), random.pick(&snapshots).copied());
            let is_idle =
                |lun| history.is_idle(lun, 0..SECTORS) && !self.flushed.borrow().contains(&lun);
            match (random.below(9), snapshot) {
                (0..3, _) if snapshots.len() < 3 => _ = history.snapshot(lun, true).await,
                (3, _) => {
                    let aborted = rig.begin_snapshot(lun).await;
                    self.rest(&mut random, 500).await;
                    rig.volume(lun).thin().abort_snapshot(aborted.uuid);
                }
                (4, Some((_, snapshot))) if luns.len() < 3 => {
                    _ = history.create(Some(snapshot)).await
                }
                (5, Some((lun, snapshot))) if is_idle(lun) => history.roll_back(lun, snapshot),
                (6, _) if luns.len() > 1 && is_idle(lun) => rig.delete(lun),
                (7 | 8, Some((_, snapshot))) => rig.delete_snapshot(snapshot),
                _ => {}
            }
        }
    }

    async fn keeper(&self, mut random: Random) {
        let rig = &self.history.rig;
        while self.guests.get() > 0 {
            self.rest(&mut random, 1000).await;
            rig.keep_once().await;
            for branch in rig.pool.families_to_measure() {
                rig.pool.usage(branch).await.unwrap();
            }
        }
    }

    async fn mover(&self, mut random: Random) {
        let pool = &self.history.rig.pool;
        while self.guests.get() > 0 {
            self.rest(&mut random, 4000).await;
            let (slab, branch) = (random.below(2) as u16, *random.one_of(&pool.families()));
            pool.seal_slab(slab, true);
            let from = 1019 + random.below(10) as u32;
            pool.move_entries(
                branch,
                Move::OutOf(slab),
                GROUP,
                from,
                3 * 4096,
                Default::default(),
            )
            .await
            .unwrap();
            pool.seal_slab(slab, false);
        }
    }
}

async fn chaos(history: &History, seed: u64, steps: usize) -> CheckResult {
    let mut random = Random::new(seed);
    if history.luns().is_empty() {
        history.create(None).await;
    }
    let chaos = Chaos {
        history,
        flushed: RefCell::default(),
        guests: Cell::new(3),
    };
    let mut tasks = Vec::from_iter((0..3).map(|_| boxed(chaos.guest(random.fork(), steps))));
    tasks.push(boxed(chaos.operator(random.fork())));
    tasks.push(boxed(chaos.keeper(random.fork())));
    tasks.push(boxed(chaos.mover(random.fork())));
    join_all(tasks).await;
    history.check().await
}

/// When the keeper is done, the slots in use are those that somebody reads. Deleting everything frees them all.
async fn check_space(rig: &Rig) {
    rig.keep().await;
    let luns = Vec::from_iter(rig.config.borrow().volumes.keys().copied());
    let counted = Vec::from_iter(
        luns.iter()
            .map(|lun| rig.volume(*lun).thin_usage().unwrap().mapped_bytes),
    );
    let mut stored_bytes = 0;
    for branch in rig.pool.families() {
        let usage = rig.pool.usage(branch).await.unwrap();
        assert_eq!(usage.unread_bytes, 0);
        stored_bytes += usage.stored_bytes;
    }
    assert_eq!(u64::from(rig.used_slots()) * 4096, stored_bytes);
    for (lun, counted) in luns.into_iter().zip(counted) {
        let (volume, mut at, mut allocated) = (rig.volume(lun), 0, 0);
        while at < volume.size_bytes() {
            let run = volume
                .allocation(at, volume.size_bytes() - at)
                .await
                .unwrap();
            allocated += u64::from(run.allocated) * run.length_bytes;
            at += run.length_bytes;
        }
        assert_eq!(volume.thin_usage().unwrap().mapped_bytes, Some(allocated));
        assert!(
            counted.is_none_or(|it| it == allocated),
            "{counted:?} were counted, not {allocated}"
        );
        rig.delete(lun);
    }
    rig.keep().await;
    assert!(rig.config.borrow().branches.is_empty() && rig.used_slots() == 0);
    assert!((0..rig.shape.slabs).all(|slab| rig.pool.seal_if_empty(slab)));
}

fn shape_of(seed: u64) -> Shape {
    Shape {
        is_mirrored: seed % 4 == 3,
        alignment: [1, 4096][seed as usize % 3 / 2],
        ..SHAPE
    }
}

fn world_of(seed: u64) -> SimWorld {
    let world = world(seed, shape_of(seed));
    if seed % 2 == 1 {
        // It cannot deallocate, so its free slots keep their old data.
        world.hard_disk(1, 1 << 30);
    }
    world.stragglers(0, 30);
    world
}

#[test]
fn races_lose_no_data_and_no_space() {
    for seed in random::any_seeds(0..60, 4) {
        let world = world_of(seed);
        world.run(async {
            let history = History::new(Rig::new(&world, shape_of(seed)).await);
            let verdict = chaos(&history, seed, 120).await;
            let verdict = verdict.and_then(|()| history.check_crash(Stop::Kill));
            assert_eq!(
                verdict.and_then(|()| history.check_crash(Stop::PowerCut)),
                Ok(()),
                "seed {seed}"
            );
            check_space(&history.rig).await;
        });
    }
}

fn crashes_after_every_operation(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let (world, mut count) = (world_of(seed), 0);
        let history = world.run(async {
            let history = History::new(Rig::new(&world, shape_of(seed)).await);
            assert_eq!(chaos(&history, seed, 14).await, Ok(()), "seed {seed}");
            history
        });
        // Some of the recovered pools are used further, because a crash can leave twins that matter only later.
        let continued = if random::is_long() { 25 } else { 10 };
        let verdict = history.check_crashes(1, 12, async |recovered| {
            count += 1;
            if count % continued != 0 {
                return Ok(());
            }
            chaos(&recovered, count, 6).await?;
            recovered.check_crash(Stop::Kill)?;
            recovered.check_crash(Stop::PowerCut)?;
            check_space(&recovered.rig).await;
            Ok(())
        });
        assert_eq!(verdict, Ok(()), "seed {seed}");
        assert!(count >= continued, "seed {seed}: {count} crashes");
    }
}

#[test]
fn a_crash_after_any_disk_operation_leaves_legal_data() {
    crashes_after_every_operation(random::any_seeds(0..3, 1));
}

#[test]
fn a_crash_after_any_disk_operation_leaves_legal_data_in_mirrored_slabs() {
    crashes_after_every_operation(3..4);
}
