//! The operators of the first site's volumes, the faults of its disks, and what must be true of both.

pub mod cases;
mod data_rot;
mod disk_faults;
mod ending;
mod metadata_rot;
mod operator;
mod pool;
mod reshape;
mod snapshots;

use std::rc::Rc;

use anyhow::{Result, ensure};
pub use metadata_rot::damage;
use operator::Operator;
use pool::Pool;
use serde_json::json;
use simulated_kernel::{Task, spawn};
pub use snapshots::read_snapshot;

use crate::world::{Feature, Topology, World, items};

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
const TENANT: &str = "acme";

pub struct Storage {
    pool: Rc<Pool>,
    working: Vec<Task<Operator>>,
    finished: Vec<Operator>,
    faults: Option<Task<()>>,
}

impl Storage {
    /// Creates the first volumes. The operators and the disk faults then continue for as long as the world does.
    pub async fn start(world: &Rc<World>) -> Result<Self> {
        let mut random = world.random();
        let pool = Pool::new(world);
        // The operators judge each lost snapshot themselves.
        world.expect_problem("snapshot-lost");
        if pool.is_small() {
            for id in [
                "thin-space",
                "thin-full",
                "snapshot-space",
                "store-misplaced",
            ] {
                world.expect_problem(id);
            }
        }
        let repair_after = random.one_of(&["2s", "10m"]);
        pool.ask(
            json!({"op": "pool-set", "overcommit": "unlimited", "repair_after": repair_after, "dirty_limit_bytes": 16 << 20, "dirty_unlimited": true}),
        )
        .await?;
        pool.ask(json!({"op": "job-limit-set", "limit": random.one_of(&[1, 4, 4])}))
            .await?;
        let tenant = random.one_in(2).then_some(TENANT);
        if tenant.is_some() {
            world.uses(Feature::Tenant);
            // The guests use no CHAP.
            world.expect_problem("open-to-tenants");
            let from = ["192.0.2.0/24", "198.51.100.0/24"];
            pool.ask(json!({"op": "tenant-create", "name": TENANT, "quota_bytes": 1_u64 << 50, "from": from})).await?;
        }
        // A disk that fails may lose what a cached volume has not flushed, so a history has either the one or the other.
        let disks_fail = random.one_in(2);
        let may_cache = !disks_fail && pool.site.plan.topology == Topology::Single;
        let mut working = Vec::new();
        for (prefix, tenant) in [("red", None), ("blue", tenant)] {
            let mut operator = Operator::new(&pool, prefix, tenant, may_cache);
            operator.create().await?;
            ensure!(
                !operator.volumes.is_empty() || pool.is_small(),
                "a first volume was refused"
            );
            let pool = Rc::clone(&pool);
            working.push(spawn(async move {
                pool.report(operator.work().await);
                operator
            }));
        }
        let faults = Some(spawn({
            let pool = Rc::clone(&pool);
            async move { pool.report(disk_faults::inject(&pool, disks_fail).await) }
        }));
        Ok(Self {
            pool,
            working,
            finished: Vec::new(),
            faults,
        })
    }

    /// After the last fault: every job ends, all copies agree, and volumes and snapshots are as their operators left them.
    pub async fn finish(&mut self) -> Result<()> {
        self.pool.faults_have_ended.set(true);
        if let Some(faults) = self.faults.take() {
            faults.await;
        }
        self.pool.bring_devices_back().await?;
        for operator in self.working.drain(..) {
            let mut operator = operator.await;
            operator.delete_hopeless_clones().await?;
            self.finished.push(operator);
        }
        ending::jobs_end(&self.pool).await?;
        ending::copies_agree(&self.pool).await?;
        // A volume with one copy needs its server.
        if items(&self.pool.volumes().await?).any(|it| it["mirrors"] == 1) {
            self.pool.world.expect_problem("machine-loss");
            self.pool.world.expect_problem("head");
            self.pool.world.expect_problem("head-standby");
        }
        for operator in &mut self.finished {
            operator.check_all().await?;
        }
        Ok(())
    }

    /// Deletes the operators' volumes. Their space must return.
    pub async fn remove_all(&mut self) -> Result<()> {
        for operator in &mut self.finished {
            operator.delete_all().await?;
        }
        ending::space_returns(&self.pool).await
    }
}
