//! Short fixed scripts. The first two show the main promise, and each other one a fault that version 0.2.0 has.

use std::rc::Rc;

use anyhow::Result;
use block::simulation::Damage;
use futures_lite::future::BoxedLocal;
use simulated_kernel::Condition;

use crate::sick::system_disk;
use crate::world::{Plan, Topology, World};
use crate::{aimed, failover, forecast, guests, replica, storage};

/// A script, and the sites that it needs.
pub struct Case {
    /// Its name for `--case`.
    pub name: &'static str,
    pub(crate) plan: fn() -> Plan,
    pub(crate) script: fn(Rc<World>) -> BoxedLocal<Result<()>>,
}

/// All cases.
pub const CASES: &[Case] = &[
    Case {
        name: "fence-in-a-failover",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(failover::fence_in_a_failover(world)),
    },
    Case {
        name: "fence-on-shared-disks",
        plan: || {
            let mut plan = Plan::new(&[Topology::SharedDisks]);
            plan.sites[0].pool_address = true;
            plan
        },
        script: |world| Box::pin(failover::fence_in_a_failover(world)),
    },
    Case {
        name: "split-with-stock-agents",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(guests::stock_agents::split(world)),
    },
    Case {
        name: "dropped-reservation",
        plan: || Plan::new(&[Topology::Single]),
        script: |world| Box::pin(guests::stock_agents::dropped_reservation(world)),
    },
    Case {
        name: "undecided-split",
        plan: || Plan::new(&[Topology::Single]),
        script: |world| Box::pin(guests::stock_agents::undecided_split(world)),
    },
    Case {
        name: "busy-witness",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(forecast::busy_witness(world)),
    },
    Case {
        name: "system-disk-of-active",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(system_disk::each_condition(world, "a")),
    },
    Case {
        name: "system-disk-of-standby",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(system_disk::each_condition(world, "b")),
    },
    Case {
        name: "system-disk-of-witness",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(system_disk::each_condition(world, "c")),
    },
    Case {
        name: "hung-system-disk-and-failures",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(system_disk::with_failures(world, Condition::Hung)),
    },
    Case {
        name: "failing-system-disk-and-failures",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(system_disk::with_failures(world, Condition::Failing)),
    },
    Case {
        name: "late-write",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(guests::late_write(world)),
    },
    Case {
        name: "durable-waits",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(guests::durable_waits(world)),
    },
    Case {
        name: "rot-after-a-fence",
        plan: || storage::cases::plan(1),
        script: |world| Box::pin(storage::cases::rot_after_a_fence(world, Damage::Rot)),
    },
    Case {
        name: "intact-copy-returns",
        plan: || storage::cases::plan(3),
        script: |world| Box::pin(storage::cases::intact_copy_returns(world, Damage::Rot)),
    },
    Case {
        name: "bad-sector-in-a-resync",
        plan: || storage::cases::plan(3),
        script: |world| Box::pin(aimed::damage::bad_sector_in_a_resync(world, Damage::PROMPT)),
    },
    Case {
        name: "rot-in-a-failover",
        plan: || Plan::new(&[Topology::LocalDisks]),
        script: |world| Box::pin(aimed::damage::rot_in_a_failover(world, Damage::Rot)),
    },
    Case {
        name: "own-rot-in-a-restart",
        plan: || aimed::extents::with_large_disks(Plan::new(&[Topology::LocalDisks])),
        script: |world| Box::pin(aimed::extents::rot_in_a_restart(world, 0)),
    },
    Case {
        name: "other-rot-in-a-restart",
        plan: || aimed::extents::with_large_disks(Plan::new(&[Topology::LocalDisks])),
        script: |world| Box::pin(aimed::extents::rot_in_a_restart(world, 1)),
    },
    Case {
        name: "misplaced-store",
        plan: || {
            let mut plan = Plan::new(&[Topology::LocalDisks]);
            (plan.sites[0].disks, plan.sites[0].disk_bytes) = (1, 64 << 20);
            plan
        },
        script: |world| Box::pin(storage::cases::misplaced_store(world)),
    },
    Case {
        name: "second-thin-copy",
        plan: || storage::cases::plan(1),
        script: |world| Box::pin(storage::cases::second_thin_copy(world)),
    },
    Case {
        name: "damaged-replica",
        plan: || Plan::new(&[Topology::Single; 2]),
        script: |world| Box::pin(replica::damaged_replica(world, Damage::Rot)),
    },
];
