//! Histories with checksums and silent faults. They have the guests, operators and crashes of the other histories in this module.
//!
//! Two volumes in three are thick. Volumes have one to three copies, and blocks of 512 or 4,096 bytes. Operators also turn
//! checksums on and off, verify, add and remove copies, and evacuate disks. Guests leave some regions alone, so that they are
//! clean at a crash. The cache of checksums is emptied again and again. The crate `damage` has the faults and their oracle, and
//! explains the *window* and *exposed* damage.
//!
//! What must hold:
//!
//! - Every read returns what the shadow copy allows. The only excuse is a sector with exactly the bytes of exposed damage, in the
//!   place of exactly the bytes that this damage replaced. That applies to snapshots and clones too, and to the text of a block
//!   that was lost before.
//! - A request fails only with a medium error, and only after the pool has met a block that no readable copy has intact. While a
//!   disk does not answer, it may also fail as an outage.
//! - A block without a good copy costs a snapshot only that block. Only exposed damage may cost it more, or damage that may
//!   hide a torn save. That costs at most the chunk.
//! - A block that the pool marks as the copy of a damaged one counts against no device. Its text reaches no guest outside the
//!   window.
//! - A finding, or a device's count of errors, names only a block that is damaged on that copy.
//! - Checksums are reported as lost only after a fault has hit their leaf or their directory.
//! - A flipped bit of a thick volume is never written to any copy while a current copy has the block intact.
//! - At the end, a verification leaves no flipped bit and no unreadable sector in a thick volume beside an intact copy, and all
//!   regions become clean.
//! - A history without silent faults has no finding at all.
//!
//! A run of at least 1,000 crash points fails if it has hardly any faults of some kind, or hardly any blocks that were caught,
//! repaired, refused or excused.

use damage::Damage;
use volume_manager::volume::checksums::probes::Rule;

use super::history::run_plan;
use super::plan::Plan;
use crate::volumes::{Summary, Volumes};
use crate::{Failure, Length, Simulation};

/// A rule of the checksums that the pool breaks on purpose. The checks must notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Plant {
    /// A read unlocks its blocks before it has verified them.
    LockedRead,
    /// A region is written before it is dirty in the log.
    DirtyBeforeWrite,
    /// Only one copy of the dirty page is written.
    DirtyPageTwice,
    /// A region becomes clean before its checksums are stored.
    StoredBeforeClean,
    /// The checksums of dirty regions are trusted after a crash.
    DoubtAfterCrash,
    /// Any version of a leaf counts.
    LeafVersion,
    /// The reads of guests are not verified.
    VerifiedRead,
    /// The rest of a block is not verified before a part is written.
    VerifiedRest,
    /// The source of a new or returning copy is not verified.
    VerifiedSource,
    /// One read gives a block its checksum, or proves it damaged.
    SecondRead,
}

impl Plant {
    fn rule(self) -> Rule {
        match self {
            Plant::LockedRead => Rule::LockedRead,
            Plant::DirtyBeforeWrite => Rule::DirtyBeforeWrite,
            Plant::DirtyPageTwice => Rule::DirtyPageTwice,
            Plant::StoredBeforeClean => Rule::StoredBeforeClean,
            Plant::DoubtAfterCrash => Rule::DoubtAfterCrash,
            Plant::LeafVersion => Rule::LeafVersion,
            Plant::VerifiedRead => Rule::VerifiedRead,
            Plant::VerifiedRest => Rule::VerifiedRest,
            Plant::VerifiedSource => Rule::VerifiedSource,
            Plant::SecondRead => Rule::SecondRead,
        }
    }
}

/// A run that is at least this long must have met each of [`EXPECTED`].
const MEANINGFUL_CRASH_POINTS: u64 = 1000;

/// What a run must count, and at most how many crash points may pass for each one.
const EXPECTED: &[(&str, u64)] = &[
    ("fault: bit at rest", 10),
    ("fault: unreadable sector", 100),
    ("fault: bit in a read", 100),
    ("fault: lost write", 100),
    ("fault: misdirected", 300),
    ("hit a leaf", 100),
    ("hit a directory", 100),
    ("hit a dirty page", 100),
    ("damage: caught", 10),
    ("damage: repaired", 50),
    ("damage: refused", 50),
    ("damage: excused", 100),
    ("checksums lost", 1000),
];

/// Histories of volumes with checksums, on disks that damage data.
#[derive(Clone, Copy, Debug)]
pub struct Checksums {
    /// A rule that the pool breaks.
    pub plant: Option<Plant>,
    /// The number of crash points that is enough.
    pub crash_points: u64,
    /// How long each history is.
    pub length: Length,
}

impl Simulation for Checksums {
    type Summary = Summary;

    fn run(&self, seed: u64) -> Result<Summary, Failure> {
        let broken = self.plant.map(Plant::rule);
        // The seeds that find the broken rules are histories of rot.
        let damage = match broken {
            Some(_) => Damage::Rot,
            None => Damage::KINDS[(seed % 3) as usize],
        };
        run_plan(seed, self.length, &|random| {
            Plan::with_silent_faults(random, damage, broken)
        })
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

    fn shortcoming(all: &Summary) -> Option<String> {
        let count = |kind: &str| all.done.get(kind).copied().unwrap_or(0);
        let (kind, _) = EXPECTED
            .iter()
            .find(|(kind, most)| count(kind) * most < all.crash_points)?;
        (all.crash_points >= MEANINGFUL_CRASH_POINTS)
            .then(|| format!("\"{kind}\" was counted only {} times", count(kind)))
    }

    fn replay(&self) -> String {
        format!("cargo xtask sim --checksums{}", self.length.option())
    }
}
