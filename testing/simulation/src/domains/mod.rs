//! Races between the members of a fence domain, checked in two ways.
//!
//! - [`run`]: simulated clusters. A *history* follows from one seed: members (simple ones, or with the real node), one or two
//!   servers with the real [`fencing::Coordinator`] and simulated volumes, a quorum server with the real register; partitions of
//!   every shape, pauses, clock jumps, restarts, lost, late and repeated messages, crashes at every step, lost devices. After
//!   every event the promises are checked; at the end everything is in order but for one partition, and whoever has more than
//!   half must win within a bound.
//! - [`model`]: small clusters exhaustively, with every order of events, by a model checker.

#[cfg(test)]
mod agents;
mod cluster;
mod history;
mod member;
pub mod model;
mod node;
mod oracle;
pub mod plan;
mod server;
mod trouble;
mod world;

pub use history::{Summary, run};
pub use plan::Plant;

use crate::{Failure, Simulation};

/// Histories of fence domains.
#[derive(Clone, Copy, Debug)]
pub struct Races {
    /// With the real nodes in the members.
    pub nodes: bool,
    /// A defect that is built in.
    pub plant: Option<Plant>,
    /// Tells everything that happens.
    pub trace: bool,
}

impl Simulation for Races {
    type Summary = Summary;

    fn run(&self, seed: u64) -> Result<Summary, Failure> {
        run(seed, self.nodes, self.plant, self.trace)
    }

    fn add(all: &mut Summary, one: &Summary) {
        all.add(one);
    }

    fn progress(all: &Summary) -> String {
        format!("{} histories", all.histories)
    }

    fn is_enough(&self, _all: &Summary) -> bool {
        false
    }

    fn replay(&self) -> String {
        let nodes = if self.nodes { " --nodes" } else { "" };
        format!("cargo xtask sim --domains{nodes}")
    }
}
