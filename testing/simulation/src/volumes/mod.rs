//! The volume manager on simulated disks, with clients, an operator, disks in trouble and crashes, checked against an
//! independent model.
//!
//! A *history* follows from one seed. It consists of *lives* of the program: a pool is opened, everything in it is
//! checked, clients and an operator work on it, and at a random moment the power fails or the process is killed. In
//! between, *looks* take what a crash at that moment would leave, open it beside the history, check it, crash it once
//! more and check again. Every crash that is followed by an open and a check is a *crash point*.
//!
//! The model shares no code with the storage crates. A simulated disk loses, reorders and tears unflushed writes, in units of 512
//! bytes. Sometimes all activity pauses for a few seconds, so that the keeper does the work that it leaves for idle times. Looks
//! then happen right after the keeper has written something. Some looks continue with a `scenario`.
//!
//! What must hold:
//!
//! - A read returns the data of the last acknowledged write, or of a concurrent write.
//! - After a power cut, a read returns flushed data or newer data. In a durable volume, every acknowledged write counts as
//!   flushed. Half of the volumes are durable, and operators change that setting while clients write.
//! - Data that a read has returned is returned again. An atomic write is present completely or not at all.
//! - Registrations and reservations reflect the acknowledged changes, and possibly the change that was in progress. The same
//!   holds for volumes, names, sizes and devices.
//! - Every client write that reaches a disk lands where the volume's record says. No write lands in space that a volume has
//!   released.
//! - At every opening, each sector of a complete copy holds what a client wrote there, or zeros. This includes sectors that no
//!   client ever writes. All copies are identical wherever the region log shows no write in flight.
//! - An operation fails or hangs only if it requires a faulty disk. No operation takes forever.
//! - A crash or a faulty disk is never mistaken for a reverted disk, for another disk, or for a disk from a copy of the pool.
//! - At the end of a history the pool recovers completely, and all copies of a volume are identical, byte for byte.

mod between;
pub(crate) mod clients;
pub mod content;
pub(crate) mod health;
mod history;
mod jobs;
pub mod kept;
mod nemesis;
mod operator;
pub mod owners;
pub mod plan;
pub mod register;
mod scenario;
pub(crate) mod state;
mod summary;
mod verify;
pub(crate) mod violation;
mod volume_model;

pub use history::run;
pub use plan::{Plan, Plant};
pub use summary::Summary;
pub use violation::TRACE;

use crate::{Failure, Length, Simulation};

/// Histories of the volume manager.
#[derive(Clone, Copy, Debug)]
pub struct Volumes {
    /// A defect that is built in.
    pub plant: Option<Plant>,
    /// So many crashes are enough.
    pub crash_points: u64,
    /// How long each history is.
    pub length: Length,
}

impl Simulation for Volumes {
    type Summary = Summary;

    fn run(&self, seed: u64) -> Result<Summary, Failure> {
        run(seed, self.plant, self.length)
    }

    fn add(all: &mut Summary, one: &Summary) {
        all.add(one);
    }

    fn progress(all: &Summary) -> String {
        format!(
            "{} crash points in {} histories",
            all.crash_points, all.episodes
        )
    }

    fn is_enough(&self, all: &Summary) -> bool {
        all.crash_points >= self.crash_points
    }

    fn replay(&self) -> String {
        format!("cargo xtask sim{}", self.length.option())
    }
}
