//! Thin volumes on simulated disks, compared with a shadow copy that shares no code with them.
//!
//! Guests write, zero, unmap, flush and read. Operators take snapshots, clone, roll back, delete, grow, convert and migrate. A
//! history has several *lives*, each from an opening of the pool to a crash. At random moments a copy of the history crashes too,
//! and is opened and checked. That is a *crash point*.
//!
//! The histories of [`checksums`] add disks that damage data silently.
//!
//! A real pool and its keeper run on one to four disks. Slabs have at most 1 MiB and chunks 4 to 16 KiB, so slabs fill, empty and
//! go within one history. Up to eight guests send cached, durable and atomic writes. Their requests overlap, and fences withdraw
//! some of them. Some volumes are thick. `plan` has the shares of full pools, failing disks, failing writes and races.
//!
//! The disks begin full of poison. Each sector that a guest writes names its volume, its address and its write. The shadow copy
//! lists, for each sector, the writes that a read may return.
//!
//! A crash is a power cut or a kill. Most crashes hit a copy of the history, right after a write has reached a disk. Three copies
//! in eight continue and crash again, some of them while the pool is opened. A crash counts as a crash point when all volumes,
//! snapshots and keys were read afterwards.
//!
//! What must hold:
//!
//! - No read returns poison, another volume's data, or data that an acknowledged write has replaced. After a power cut that
//!   applies to flushed writes, and after a kill to all.
//! - An atomic write and a rollback are whole or absent. A snapshot has every write that was acknowledged before its command, and
//!   never changes.
//! - A withdrawn write ends within 10 s of simulated time, also in a full pool, and nothing of it lands later. Keys change within
//!   that time too.
//! - A full pool fails no read, no deletion, no write to an owned chunk and no write to a thick volume. It takes no held
//!   snapshot.
//! - If single writes to a slab fail or land late, guests may get errors. What they have read outlasts a kill.
//! - A range that is reported as a hole is zero. Whatever differs from a snapshot is reported as changed.
//! - `pool check` finds nothing after a crash.
//! - No space leaks. At the end, every entry that nobody reads is erased. Unmapping all volumes frees their slots, and deleting
//!   them leaves the pool as it began.

mod check;
pub mod checksums;
mod ending;
mod faults;
mod guests;
mod history;
mod life;
mod operator;
mod ownership;
mod plan;
mod races;
mod shadow;
mod shared;
mod silent;

pub use history::run;
pub(crate) use life::{must, source};
pub use plan::Plant;

use crate::volumes::kept::Kept;
use crate::volumes::{Summary, Volumes};
use crate::{Failure, Length, Simulation};

/// The seeds that once broke something. See [`crate::volumes::kept::KEPT`].
pub const KEPT: &[Kept] = &[
    Kept {
        seed: 229,
        reason: "a verification failed just after a power cut, because the table of a new slab was still being read",
    },
    Kept {
        seed: 1_223_030_704,
        reason: "a guest read a write whose new entry could not be written, and a kill took it away",
    },
    Kept {
        seed: 1_223_030_724,
        reason: "a clone made during a relocation was converted too early; later, the filling of a clone got no slab",
    },
    Kept {
        seed: 1_223_030_768,
        reason: "a guest read a hole whose zero entry could not be written, and a kill brought the data back",
    },
];

/// Histories of thin volumes.
#[derive(Clone, Copy, Debug)]
pub struct Thin {
    /// A defect that is built into the test.
    pub plant: Option<Plant>,
    /// The number of crash points that is enough.
    pub crash_points: u64,
    /// How long each history is.
    pub length: Length,
}

impl Simulation for Thin {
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
        format!("cargo xtask sim --thin{}", self.length.option())
    }
}
