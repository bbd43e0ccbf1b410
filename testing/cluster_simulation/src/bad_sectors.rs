//! The cases of rot again, with a sector that cannot be read. A *late* sector fails only after 7 s.

use block::simulation::Damage;

use crate::aimed::damage;
use crate::cases::Case;
use crate::storage::cases::plan;
use crate::world::{Plan, Topology};
use crate::{replica, storage};

/// The cases with unreadable sectors.
pub const BAD_SECTOR_CASES: &[Case] = &[
    Case {
        name: "bad-sector-after-a-fence",
        plan: || plan(1),
        script: |world| Box::pin(storage::cases::rot_after_a_fence(world, Damage::PROMPT)),
    },
    Case {
        name: "late-sector-after-a-fence",
        plan: || plan(1),
        script: |world| Box::pin(storage::cases::rot_after_a_fence(world, Damage::LATE)),
    },
    Case {
        name: "bad-sector-in-a-shared-chunk",
        plan: || plan(3),
        script: |world| Box::pin(storage::cases::intact_copy_returns(world, Damage::PROMPT)),
    },
    Case {
        name: "late-sector-in-a-shared-chunk",
        plan: || plan(3),
        script: |world| Box::pin(storage::cases::intact_copy_returns(world, Damage::LATE)),
    },
    Case {
        name: "bad-sector-in-each-copy",
        plan: || plan(3),
        script: |world| Box::pin(damage::rotten_copies(world, Damage::PROMPT)),
    },
    Case {
        name: "late-sector-in-each-copy",
        plan: || plan(3),
        script: |world| Box::pin(damage::rotten_copies(world, Damage::LATE)),
    },
    Case {
        name: "bad-sector-in-a-failover",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(damage::rot_in_a_failover(world, Damage::PROMPT)),
    },
    Case {
        name: "late-sector-in-a-failover",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(damage::rot_in_a_failover(world, Damage::LATE)),
    },
    Case {
        name: "bad-sector-in-a-replica",
        plan: || Plan::new(&[Topology::Single; 2]),
        script: |world| Box::pin(replica::damaged_replica(world, Damage::PROMPT)),
    },
    Case {
        name: "late-sector-in-a-replica",
        plan: || Plan::new(&[Topology::Single; 2]),
        script: |world| Box::pin(replica::damaged_replica(world, Damage::LATE)),
    },
    Case {
        name: "late-sector-in-a-resync",
        plan: || plan(3),
        script: |world| Box::pin(damage::bad_sector_in_a_resync(world, Damage::LATE)),
    },
];
