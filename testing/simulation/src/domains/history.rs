//! One history: a while in which things go wrong, then a partition that stays and everything else in order, until all is
//! decided.
//!
//! A group with more than half of the votes must then have won, and the result must not change. Fenced members that return during
//! the partition must not race again.

use std::fmt;

use crate::Failure;
use crate::domains::oracle::violation;
use crate::domains::plan::{Plan, Plant, VOLUMES};
use crate::domains::world::{Event, World};
use random::Random;

/// How long everything may take to be decided once things are in order, in milliseconds: pauses between attempts grow to a
/// minute while things go wrong.
const BOUND_MS: u64 = 180_000;
/// For how long it must stay decided.
const STEADY_MS: u64 = 5_000;

/// Where the numbers of a seed begin: far from those of the next one.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
const START: u64 = 0x5851_f42d_4c95_7f2d;

/// What a history, or many, were like.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    /// Histories.
    pub histories: u64,
    /// Events and actions.
    pub steps: u64,
    /// Epochs that were begun.
    pub epochs: u64,
    /// Races whose winner was told.
    pub races_won: u64,
    /// Writes that were admitted.
    pub writes: u64,
    /// The longest time until all was decided, in milliseconds.
    pub slowest_ms: u64,
    /// The sum of those times.
    pub settled_ms: u64,
}

impl Summary {
    /// Adds another.
    pub fn add(&mut self, other: &Self) {
        self.histories += other.histories;
        self.steps += other.steps;
        self.epochs += other.epochs;
        self.races_won += other.races_won;
        self.writes += other.writes;
        self.slowest_ms = self.slowest_ms.max(other.slowest_ms);
        self.settled_ms += other.settled_ms;
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} histories: {} steps, {} epochs, {} races won, {} writes; decided after {:.1} s of order on average, {:.1} s at most",
            self.histories,
            self.steps,
            self.epochs,
            self.races_won,
            self.writes,
            self.settled_ms as f64 / 1000.0 / self.histories.max(1) as f64,
            self.slowest_ms as f64 / 1000.0,
        )
    }
}

/// Runs the history of a seed, with the real nodes in the members or with simple ones.
///
/// # Errors
/// The promise that was broken.
pub fn run(
    seed: u64,
    nodes: bool,
    plant: Option<Plant>,
    tracing: bool,
) -> Result<Summary, Failure> {
    Failure::catch(seed, || history(seed, nodes, plant, tracing))
}

fn history(seed: u64, nodes: bool, plant: Option<Plant>, tracing: bool) -> Summary {
    let mut random = Random::new(seed.wrapping_mul(SPREAD) ^ START);
    let mut plan = Plan::new(&mut random, plant);
    plan.nodes = nodes;
    let mut world = World::new(plan, random, tracing);
    world.trace(|| format!("{:?}", world.plan));
    while world.now_ms < world.plan.chaos_ms {
        world.step();
        world.check_epochs();
    }
    let blocks = calm(&mut world);
    let calm_ms = world.now_ms;
    let mut since_ms = world.now_ms;
    let mut look_ms = 0;
    while world.now_ms < since_ms + STEADY_MS {
        world.step();
        world.check_epochs();
        if world.now_ms < look_ms {
            continue;
        }
        look_ms = world.now_ms + 250;
        if let Some(open) = world.unsettled(&blocks) {
            since_ms = world.now_ms;
            if world.now_ms > calm_ms + BOUND_MS {
                violation(&format!("after {BOUND_MS} ms in order: {open}"));
            }
        }
    }
    let servers = world.servers.iter();
    Summary {
        histories: 1,
        steps: world.steps,
        epochs: servers
            .clone()
            .map(|server| server.durable.state.epoch)
            .sum(),
        races_won: servers.map(|server| server.oracle.races_won).sum(),
        writes: world.ios,
        slowest_ms: since_ms - calm_ms,
        settled_ms: since_ms - calm_ms,
    }
}

/// Everything is in order again, but for a partition of the members that stays, and perhaps the quorum device.
fn calm(world: &mut World) -> Vec<u8> {
    world.chaos = false;
    let everybody = (1_u8 << world.plan.members) - 1;
    let side = world.random.below(1 << world.plan.members) as u8;
    let third = world.random.below(1 << world.plan.members) as u8;
    let blocks: Vec<u8> = match world.random.below(3) {
        0 => vec![everybody],
        1 => vec![side, everybody & !side],
        _ => vec![side & third, side & !third, everybody & !side],
    };
    world.trace(|| format!("calm: {blocks:?}"));
    world.partition(&blocks);
    // Where it is gone it stays so, unless it was about to come back.
    world.quorum_up = world.random.permille(800);
    for reach in &mut world.reach {
        reach.fill(true);
    }
    for member in 0..world.plan.members {
        world.members[member].paused_until_ms = 0;
        world.push(1, Event::Boot(member));
    }
    for server in 0..world.servers.len() {
        for volume in 0..VOLUMES {
            world.push(1, Event::Serve { server, volume });
        }
        world.push(1, Event::Start { server });
    }
    blocks
}
