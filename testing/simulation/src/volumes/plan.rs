//! How a history is made: everything follows from its seed.

use random::Random;
use volume_manager::pool::SmallLogs;
use volume_manager::volume::checksums::probes::Rule;

/// A defect that is built into the test on purpose: the checks must find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Plant {
    /// Flushes succeed and do nothing.
    LyingFlush,
    /// Now and then a write of a client is lost.
    LostWrite,
    /// Now and then a write of a client lands in another place.
    MisdirectedWrite,
    /// Now and then a registration is acknowledged that was not committed.
    ForgottenKeys,
    /// The model believes that a write is durable when it is acknowledged.
    EagerModel,
    /// The disks have no counters when one of them returns with older content.
    NoCounters,
    /// A disk that returns with other content is used before it is checked.
    UncheckedReconnect,
    /// A disk does not tell of a write that was given up and may still land.
    HiddenLateWrite,
    /// A server takes over without taking the disks from the one before.
    UnfencedServer,
    /// An extent leaves the log before what a copy has missed in it is durable.
    MissedBeforeClean,
    /// After a crash, nothing of an active extent counts as written.
    WrittenAfterCrash,
    /// An extent leaves the log before the copies are flushed.
    FlushBeforeClean,
}

impl Plant {
    /// The rule of the log that the pool breaks. Such a defect gets the ordinary histories.
    pub fn rule(self) -> Option<Rule> {
        match self {
            Plant::MissedBeforeClean => Some(Rule::MissedBeforeClean),
            Plant::WrittenAfterCrash => Some(Rule::WrittenAfterCrash),
            Plant::FlushBeforeClean => Some(Rule::FlushBeforeClean),
            _ => None,
        }
    }
}

/// How a history is made.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Sizes of the disks in bytes.
    pub disks: Vec<u64>,
    /// Alignment that the disks ask for, in bytes.
    pub alignment_bytes: usize,
    /// Lives from an open to a crash.
    pub lives: u64,
    /// Clients that read and write.
    pub clients: u64,
    /// Operators.
    pub operators: u64,
    /// Operators work on the same volume at the same time.
    pub clashes: bool,
    /// How many times slower than at full speed clients and operators work.
    pub pace: u64,
    /// Side looks at what a crash would leave, in each life.
    pub looks: u64,
    /// Volumes at the same time at most.
    pub volumes: usize,
    /// The disks were used before: what nobody wrote is not zero.
    pub used: bool,
    /// The disks cannot deallocate, and new space is zeroed in the background.
    pub zeroes_later: bool,
    /// One write in so many takes very long; 0 for none.
    pub stragglers: u64,
    /// Disks get into trouble.
    pub troubles: bool,
    /// Other futures than a crash at home are looked at.
    pub scenarios: bool,
    /// The disks are checked and their counters advance. Not in every history: their flushes could hide one that is missing.
    pub counters: bool,
    /// The volumes have checksums.
    pub checksums: bool,
    /// The logs have lists of extents, and little room.
    pub logs: Option<SmallLogs>,
    /// A defect of the test itself.
    pub plant: Option<Plant>,
}

impl Plan {
    /// The plan that belongs to a seed.
    pub fn new(seed: u64, plant: Option<Plant>) -> Plan {
        let mut random = Random::new(seed ^ 0x70_6c61_6e00);
        let disks = 1 + random.below(5);
        let mut plan = Plan {
            zeroes_later: false,
            logs: SmallLogs::of(seed),
            // No kept seed is among these, so those histories stay the same.
            checksums: seed % 7 == 2 && plant.is_none(),
            disks: (0..disks).map(|_| random.within(40..80) << 20).collect(),
            alignment_bytes: [1, 512, 512, 4096][random.below(4) as usize],
            lives: random.within(2..7),
            clients: random.within(1..6),
            operators: 1 + random.below(2),
            clashes: random.one_in(3),
            pace: [1, 1, 10, 100][random.below(4) as usize],
            looks: random.within(10..40),
            volumes: random.within(1..5) as usize,
            troubles: random.one_in(2) && plant.is_none(),
            scenarios: matches!(
                plant,
                None | Some(
                    Plant::NoCounters
                        | Plant::UncheckedReconnect
                        | Plant::HiddenLateWrite
                        | Plant::UnfencedServer
                )
            ),
            plant,
            used: random.one_in(2),
            stragglers: [0, 0, 100, 400][random.below(4) as usize],
            counters: random.one_in(2) && plant.is_none(),
        };
        // The model of troubles and scenarios knows only the devices of a volume, and not those of its map.
        plan.zeroes_later = plan.used && !plan.troubles && plant.is_none() && random.one_in(2);
        plan.scenarios &= !plan.zeroes_later;
        plan
    }
}
