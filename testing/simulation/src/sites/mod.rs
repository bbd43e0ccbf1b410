//! Two pools that replicate a group, compared with a record of the guests' writes.
//!
//! A guest writes a rising counter across all volumes, wherever they are served. Operators send points, switch, promote and
//! rejoin. The network loses requests and replies, and delivers some late. Either site loses its power. At random moments a copy
//! of the history crashes at both sites, and is opened and checked.
//!
//! The group has one to three thick or thin volumes, with or without a fence domain. The guest also zeroes, grows, registers and
//! fences. Operators also cancel, and delete the primary's points. A request can be up to two minutes late.
//!
//! What must hold:
//!
//! - Every recovery point is a prefix of the writes across all volumes, and is the same at both sites and at all times. It may
//!   have a part of the one write that was under way, as a disk may after a power cut.
//! - Without force, at most one site serves. A site serves all volumes of the group or none.
//! - After a switch, the other site has exactly the data, the keys and the fences that the first had.
//! - After a forced promotion, the site has one point or its own data. All keys are marked as recovered, and all members but the
//!   named ones are fenced.
//! - A site that becomes the replica has its last data in a snapshot. If the other site has served exactly that data after a
//!   switch, a later point may replace it.
//! - A site keeps its first point, although the wall clocks jump by years. No primary is reported to have gone back in time.
//! - Once the network works and operators follow the advice of `health`, one site serves, and its last write arrives at the
//!   other.

mod check;
mod guest;
mod history;
mod life;
mod network;
mod operator;
#[cfg(test)]
mod points;
mod site;

pub use history::run;

use crate::volumes::kept::Kept;
use crate::volumes::{Summary, Volumes};
use crate::{Failure, Length, Simulation};

/// The seeds that once broke something. See [`crate::volumes::kept::KEPT`].
pub const KEPT: &[Kept] = &[
    Kept {
        seed: 2378,
        reason: "the oracle missed the point of a switch, which the next point had replaced already",
    },
    Kept {
        seed: 2496,
        reason: "both sites had lost their points and rejoined, so neither could be promoted",
    },
];

/// A defect that is built into the test, and must be found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Plant {
    /// The disks of the second site acknowledge flushes without doing them.
    LyingFlush,
    /// The network drops the last frame of some requests.
    LostFrame,
    /// A domain that arrives has no fences.
    ForgottenFence,
    /// An operator uses force, and the oracle is not told.
    SecretForce,
}

/// Histories of two sites.
#[derive(Clone, Copy, Debug)]
pub struct Sites {
    /// A defect that is built into the test.
    pub plant: Option<Plant>,
    /// The number of crash points that is enough.
    pub crash_points: u64,
    /// How long each history is.
    pub length: Length,
}

impl Simulation for Sites {
    type Summary = Summary;

    fn run(&self, seed: u64) -> Result<Summary, Failure> {
        run(seed, self.plant, self.length)
    }

    fn add(all: &mut Summary, one: &Summary) {
        all.add(one);
    }

    fn progress(all: &Summary) -> String {
        Volumes::progress(all)
    }

    fn is_enough(&self, all: &Summary) -> bool {
        all.crash_points >= self.crash_points
    }

    fn replay(&self) -> String {
        format!("cargo xtask sim --sites{}", self.length.option())
    }
}
