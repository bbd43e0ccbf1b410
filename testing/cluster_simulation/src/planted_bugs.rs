//! Which case finds each planted bug.

use block::simulation::Damage;
use planted::Rule;

use crate::aimed::{crashes, damage, extents, fences, late};
use crate::bad_sectors::BAD_SECTOR_CASES;
use crate::cases::{CASES, Case};
use crate::storage::cases::plan;
use crate::world::{Plan, Topology};

/// The cases that only long runs have.
const AIMED: &[Case] = &[
    Case {
        name: "slow-write-at-a-fence",
        plan: || plan(1),
        script: |world| Box::pin(fences::slow_write(world)),
    },
    Case {
        name: "domain-restart",
        plan: || plan(1),
        script: |world| Box::pin(fences::domain_restart(world)),
    },
    Case {
        name: "deposed-server",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(late::deposed_server(world)),
    },
    Case {
        name: "deposed-on-shared-disks",
        plan: || Plan::new(&[Topology::SharedDisks]),
        script: |world| Box::pin(late::deposed_server(world)),
    },
    Case {
        name: "abandoned-write",
        plan: || plan(3),
        script: |world| Box::pin(late::abandoned_write(world)),
    },
    Case {
        name: "reused-slot",
        plan: || plan(1),
        script: |world| Box::pin(late::reused_slot(world)),
    },
    Case {
        name: "mirror-crashes",
        plan: || plan(2),
        script: |world| Box::pin(crashes::mirror(world, "off")),
    },
    Case {
        name: "checksum-crashes",
        plan: || plan(2),
        script: |world| Box::pin(crashes::mirror(world, "on")),
    },
    Case {
        name: "server-crashes",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(crashes::mirror(world, "on")),
    },
    Case {
        name: "quorum-race",
        plan: || plan(1),
        script: |world| Box::pin(fences::quorum_race(world)),
    },
    Case {
        name: "missed-write",
        plan: || extents::with_large_disks(plan(3)),
        script: |world| Box::pin(extents::missed_write(world)),
    },
    Case {
        name: "lone-write",
        plan: || extents::with_large_disks(Plan::new(&[Topology::LocalDisks])),
        script: |world| Box::pin(extents::lone_write(world)),
    },
    Case {
        name: "lone-wide-write",
        plan: || extents::with_large_disks(Plan::new(&[Topology::LocalDisks])),
        script: |world| Box::pin(extents::lone_wide_write(world)),
    },
    Case {
        name: "slow-sweep",
        plan: || plan(2),
        script: |world| Box::pin(extents::slow_sweep(world)),
    },
    Case {
        name: "thin-crashes",
        plan: || plan(1),
        script: |world| Box::pin(crashes::thin(world)),
    },
    Case {
        name: "shared-chunk",
        plan: || plan(1),
        script: |world| Box::pin(crashes::shared_chunk(world)),
    },
    Case {
        name: "interrupted-trim",
        plan: || plan(1),
        script: |world| Box::pin(crashes::trim(world)),
    },
    Case {
        name: "interrupted-reuse",
        plan: || plan(1),
        script: |world| Box::pin(crashes::reuse(world)),
    },
    Case {
        name: "failed-table-write",
        plan: || plan(1),
        script: |world| Box::pin(crashes::failed_table_write(world)),
    },
    Case {
        name: "rotten-copies",
        plan: || plan(3),
        script: |world| Box::pin(damage::rotten_copies(world, Damage::Rot)),
    },
    Case {
        name: "overtaken-read",
        plan: || plan(1),
        script: |world| Box::pin(damage::overtaken_read(world)),
    },
    Case {
        name: "passing-damage",
        plan: || plan(1),
        script: |world| Box::pin(damage::passing_damage(world)),
    },
    Case {
        name: "lost-page",
        plan: || plan(1),
        script: |world| Box::pin(damage::lost_page(world)),
    },
    Case {
        name: "reverted-disk",
        plan: || plan(3),
        script: |world| Box::pin(damage::reverted_disk(world)),
    },
    Case {
        name: "reverted-lun",
        plan: || Plan::new(&[Topology::SharedDisks]),
        script: |world| Box::pin(damage::reverted_disk(world)),
    },
    Case {
        name: "fence-and-switch",
        plan: || Plan::new(&[Topology::Single; 2]),
        script: |world| Box::pin(crate::replica::fence_and_switch(world)),
    },
];

/// The short cases, and those that aim at planted bugs.
pub fn all_cases() -> impl Iterator<Item = &'static Case> {
    CASES
        .iter()
        .chain(BAD_SECTOR_CASES)
        .chain(AIMED)
        .chain(crate::table::EVENTS)
        .chain(crate::SICK_PARTS)
        .chain(crate::PAUSES)
}

/// The case that fails when the daemon breaks a rule.
pub fn case_that_finds(rule: Rule) -> &'static Case {
    use Rule::*;
    let name = match rule {
        DrainBeforeAnswer => "slow-write-at-a-fence",
        StoredKeys | MetadataTwice => "rot-after-a-fence",
        FenceOnEveryVolume | StoredDomain | FencesAtStart => "domain-restart",
        LeaseBeforeAnswer | HighestBallot => "deposed-server",
        TakenDisks => "deposed-on-shared-disks",
        PausedWait => "busy-witness",
        PingBeforeLateWrite => "late-write",
        RealFlush | DurableWrite | EveryWrite | WriteInPlace | DirtyWithoutChecksums => {
            "mirror-crashes"
        }
        DeviceCounters => "reverted-disk",
        CheckedReconnect => "reverted-lun",
        AbandonedWrites | DetachBeforeAnswer => "abandoned-write",
        LockedRead => "overtaken-read",
        DirtyBeforeWrite | StoredBeforeClean | DoubtAfterCrash => "checksum-crashes",
        DirtyOnBothServers => "server-crashes",
        DirtyPageTwice | LeafVersion => "lost-page",
        VerifiedRead | VerifiedRest | VerifiedSource => "rotten-copies",
        AbsentCopyCounts => "intact-copy-returns",
        SlotBeforeEntry | HiderBeforeErasure => "shared-chunk",
        ZeroesBeforeErasure => "interrupted-trim",
        ErasureBeforeReuse => "interrupted-reuse",
        NoSlotIsZeroedAtFirst | FreedChunks => "thin-crashes",
        IdleBeforeReuse => "reused-slot",
        EntryBeforeRead => "failed-table-write",
        CopyInPlace => "second-thin-copy",
        EveryFrame | FencesFollow => "fence-and-switch",
        HealedReplica => "damaged-replica",
        SecondRead => "passing-damage",
        StoredQuorum => "quorum-race",
        MissedBeforeClean | WrittenAfterCrash => "missed-write",
        OwnExtentsAtReturn => "lone-write",
        AnnouncedFirst => "lone-wide-write",
        FlushBeforeClean => "slow-sweep",
    };
    all_cases()
        .find(|it| it.name == name)
        .expect("it is a case")
}
