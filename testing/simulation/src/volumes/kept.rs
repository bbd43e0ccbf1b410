//! Seeds that once broke something.

/// A seed whose history once broke a promise, and what was behind it.
#[derive(Clone, Copy, Debug)]
pub struct Kept {
    /// The seed.
    pub seed: u64,
    /// What was wrong; it is right now.
    pub reason: &'static str,
}

/// All of them. `--kept` goes through them first. What a seed makes follows from the whole program, so that a seed
/// may lead past the place that it was kept for after a change: the unit tests of these defects are what remains.
pub const KEPT: &[Kept] = &[
    Kept {
        seed: 131,
        reason: "a verification reported closed keys, and not that its volume had been deleted",
    },
    Kept {
        seed: 1044,
        reason: "a device that came back counted as whole while a region log still knew its earlier opening",
    },
    Kept {
        seed: 1473,
        reason: "a flush that waited for a failed copy to be detached got an error when its volume grew",
    },
    Kept {
        seed: 2096,
        reason: "deleting a volume whose writes wait for a device that just died never ended",
    },
    Kept {
        seed: 10_115,
        reason: "verifying beside the removal of the last mirror failed for want of a region log",
    },
    Kept {
        seed: 10_141,
        reason: "device online beside device remove brought the removed device back",
    },
    Kept {
        seed: 10_160,
        reason: "the keeper and the end of a job changed the replicas of the keys at once",
    },
    Kept {
        seed: 10_328,
        reason: "as 10115, at another moment of the removal",
    },
    Kept {
        seed: 32_000_249,
        reason: "the simulation took a plex for complete before the end of its copy was durable, and so before it is read",
    },
    Kept {
        seed: 32_000_426,
        reason: "a deletion discarded space on a device where a write had been given up during that deletion",
    },
    Kept {
        seed: 33_000_099,
        reason: "an unmap that was given up landed after its volume was deleted, and the simulation took it for space given back",
    },
    Kept {
        seed: 900_000_190,
        reason: "the simulation itself took candidates for replicas of the keys for replicas that count",
    },
    Kept {
        seed: 900_000_528,
        reason: "the zeroes of a grow that hung landed on what an overtaking grow had made room for",
    },
    Kept {
        seed: 1_100_000_454,
        reason: "the simulation itself removed the last device of the pool",
    },
    Kept {
        seed: 1_200_000_129,
        reason: "the simulation itself waited for keys on a device that a job empties",
    },
    Kept {
        seed: 1_300_000_255,
        reason: "what a client wrote while a job began, and nobody flushed, came back from the copy after a power cut",
    },
    Kept {
        seed: 1_397_028_988,
        reason: "a job that was cancelled while its end waited still made its keys members",
    },
    Kept {
        seed: 1_567_145_788,
        reason: "the keeper dropped a replica of the keys by a list of members from before a commit",
    },
    Kept {
        seed: 2_056_111_762,
        reason: "a device without which the configuration had no quorum could not be brought online",
    },
    Kept {
        seed: 3_000_000_177,
        reason: "the simulation itself took sectors that a block written in part keeps for sectors written anew",
    },
    Kept {
        seed: 6_000_000_455,
        reason: "after a failed write the newest header of the configuration was in a disk's cache only, and the durable one was written over",
    },
    Kept {
        seed: 7_712_664,
        reason: "the copier of a volume that was being deleted copied a hole, and the model took these zeroes for space given back",
    },
    Kept {
        seed: 1_345_301_520,
        reason: "one of two disks had lost its power, and the simulation's operator did not insist when told that the configuration needs it",
    },
    Kept {
        seed: 1_345_301_803,
        reason: "the simulation's clients never changed the keys of a volume, and it expected a dead replica to be noticed",
    },
];
