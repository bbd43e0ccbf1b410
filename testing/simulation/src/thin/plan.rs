//! The settings of a history. They follow from its seed.

use damage::{Damage, Faults, PageFaults};
use random::Random;
use volume_manager::pool::SmallLogs;
use volume_manager::volume::checksums::probes::Rule;

/// A defect that is built into the test on purpose. The checks must find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Plant {
    /// Flushes succeed and do nothing.
    LyingFlush,
    /// A kill loses the unflushed writes, as a power cut does.
    ForgetfulKill,
    /// One volume is not unmapped before the used slots are counted.
    KeptChunks,
    /// The pool writes an entry before its slot is flushed.
    SlotBeforeEntry,
    /// The pool takes free slots for zeroed after an opening.
    NoSlotIsZeroedAtFirst,
    /// The pool erases or overwrites a chunk before the entry that hides it is flushed.
    HiderBeforeErasure,
    /// The pool reuses a slot before its erasure is flushed.
    ErasureBeforeReuse,
    /// The pool reuses a slot that still has I/O.
    IdleBeforeReuse,
    /// UNMAP erases before its zero entry is flushed.
    ZeroesBeforeErasure,
    /// The pool reads a chunk whose table write has failed.
    EntryBeforeRead,
}

impl Plant {
    /// The rule of order that the pool breaks. Such a defect gets the ordinary histories.
    pub fn rule(self) -> Option<Rule> {
        Some(match self {
            Plant::LyingFlush | Plant::ForgetfulKill | Plant::KeptChunks => return None,
            Plant::SlotBeforeEntry => Rule::SlotBeforeEntry,
            Plant::NoSlotIsZeroedAtFirst => Rule::NoSlotIsZeroedAtFirst,
            Plant::HiderBeforeErasure => Rule::HiderBeforeErasure,
            Plant::ErasureBeforeReuse => Rule::ErasureBeforeReuse,
            Plant::IdleBeforeReuse => Rule::IdleBeforeReuse,
            Plant::ZeroesBeforeErasure => Rule::ZeroesBeforeErasure,
            Plant::EntryBeforeRead => Rule::EntryBeforeRead,
        })
    }
}

/// What a history is about, besides crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hardship {
    /// Nothing: no request may fail.
    None,
    /// The pool runs full.
    FullPool,
    /// All volumes have two copies, and one disk at a time fails. No guest may notice.
    FailingDisks,
    /// Single writes to a slab with one copy fail or hang. Guests may get errors, but no wrong data.
    FailingWrites,
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub hardship: Hardship,
    pub disks: usize,
    /// The alignment that the disks demand.
    pub alignment_bytes: usize,
    /// The disks cannot deallocate.
    pub has_hard_disks: bool,
    /// One write in so many takes very long; 0 for none.
    pub stragglers: u64,
    /// The counters of the disks advance. Their flushes could hide a missing one, so most histories do without.
    pub has_heartbeat: bool,
    pub chunk_sectors: u64,
    pub slab_bytes: u64,
    /// Guests use each volume from this sector on. If it is not 0, the larger volumes reach into a second page of the map.
    pub first_sector: u64,
    pub lives: u64,
    /// The copies that crash during each life.
    pub looks: u64,
    pub guests: u64,
    /// The longest pause of a guest between two requests.
    pub pause_us: u64,
    pub operators: u64,
    /// The most volumes at a time.
    pub volumes: usize,
    /// It has the [races](super::races) that chance would seldom produce.
    pub has_races: bool,
    pub plant: Option<Plant>,
    /// Most volumes have checksums, and operators turn them on and off.
    pub has_checksums: bool,
    /// The sectors of a guest's block.
    pub block_sectors: u64,
    /// What the disks do silently.
    pub faults: Option<Faults>,
    /// A bit flips on a disk after so many writes, on average.
    pub rot_every: u64,
    /// The limit for the checksums that are not stored yet, if it is a tiny one.
    pub changed_bytes: Option<usize>,
    /// A rule of the checksums that the pool breaks.
    pub broken: Option<Rule>,
    /// The logs have lists of extents, and little room.
    pub logs: Option<SmallLogs>,
}

impl Plan {
    pub fn new(random: &mut Random, plant: Option<Plant>) -> Plan {
        let is_calm = plant.is_some_and(|it| it.rule().is_none());
        let hardship = match random.below(8) {
            _ if is_calm => Hardship::None,
            0 | 1 => Hardship::FullPool,
            2 => Hardship::FailingDisks,
            3 => Hardship::FailingWrites,
            _ => Hardship::None,
        };
        let chunk_sectors = match hardship {
            // Large chunks fill a slab sooner.
            Hardship::FullPool => 32,
            _ => *random.one_of(&[8, 8, 16, 32]),
        };
        let plan = Plan {
            hardship,
            disks: match hardship {
                // With three, a volume that is created during a failure begins with one copy of its keys.
                Hardship::FailingDisks => *random.one_of(&[3, 4]),
                _ => *random.one_of(&[1, 1, 2, 2, 3]),
            },
            alignment_bytes: *random.one_of(&[1, 512, 512, 4096]),
            has_hard_disks: random.one_in(4),
            stragglers: *random.one_of(&[0, 30, 200]),
            has_heartbeat: random.one_in(4) && !is_calm,
            chunk_sectors,
            first_sector: if chunk_sectors == 8 && random.one_in(2) {
                1008 * 8
            } else {
                0
            },
            lives: random.within(2..5),
            looks: random.within(20..60),
            guests: random.within(1..9),
            pause_us: *random.one_of(&[300, 3_000, 30_000, 100_000]),
            operators: random.within(1..3),
            volumes: 2 + random.index(4),
            slab_bytes: if hardship == Hardship::FullPool || chunk_sectors == 8 && random.one_in(2)
            {
                256 << 10
            } else {
                1 << 20
            },
            has_races: false,
            has_checksums: false,
            block_sectors: 1,
            faults: None,
            rot_every: 0,
            changed_bytes: None,
            broken: None,
            logs: None,
            plant,
        };
        if hardship != Hardship::None || is_calm || !random.clone().one_in(3) {
            return plan;
        }
        // A slab has 14 slots, so a freed one is soon taken again. A disk that deallocates would flush before that.
        Plan {
            has_races: true,
            has_hard_disks: !random.fork().one_in(4),
            chunk_sectors: 32,
            slab_bytes: 256 << 10,
            first_sector: 0,
            ..plan
        }
    }

    /// A history about checksums. One in eight has no silent fault, so that any verdict is a false one.
    pub fn with_silent_faults(random: &mut Random, damage: Damage, broken: Option<Rule>) -> Plan {
        let plan = Plan::new(random, None);
        let (hardship, disks) = match random.one_in(5) {
            true => (Hardship::FailingDisks, *random.one_of(&[3, 4])),
            false => (Hardship::None, *random.one_of(&[1, 2, 3, 3, 4])),
        };
        let faults = Faults {
            data_one_in: *random.one_of(&[20, 60, 200]),
            pages_one_in: *random.one_of(&[3, 10, 40]),
            pages: *random.one_of(&[
                PageFaults::Flips,
                PageFaults::Flips,
                PageFaults::LostWrites(0),
                PageFaults::LostWrites(1),
            ]),
            damage,
        };
        Plan {
            hardship,
            disks,
            chunk_sectors: *random.one_of(&[8, 16, 32]),
            slab_bytes: *random.one_of(&[256 << 10, 1 << 20]),
            // The used sectors reach into a second region. From 7,936 on, they reach into a second leaf.
            first_sector: *random.one_of(&[0, 1984, 1984, 7936]),
            has_races: false,
            has_checksums: true,
            block_sectors: *random.one_of(&[1, 1, 1, 8]),
            faults: (!random.one_in(8)).then_some(faults),
            rot_every: *random.one_of(&[30, 100, 300]),
            changed_bytes: random.one_in(6).then(|| 2048 << random.below(4)),
            broken,
            ..plan
        }
    }

    /// Whether it is a history about checksums, even if it has no silent faults.
    pub fn is_about_checksums(&self) -> bool {
        self.rot_every > 0
    }
}
