//! `pool set`, `pool reclaim`, and the settings of automatic repair.

use std::sync::Arc;

use api::events::repair::RepairEvent;
use api::events::space::SpaceEvent;
use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::{Pool, Repair, repair_after};
use api::time::seconds_text;
use jiff::Timestamp;
use volume_manager::pool::repair::{self, RepairAfter};
use volume_manager::pool::thin;

use super::PoolOps;
use super::dirty_limit::DirtyLimit;
use crate::explain::explain;
use crate::operations::Operations;
use crate::operations::checksums::ChecksumChanges;
use crate::operations::space::SpaceSettings;

/// The setting as `--repair-after` takes it.
fn text_of(after: RepairAfter) -> String {
    let delay = after.delay();
    delay.map_or_else(|| "never".to_owned(), |delay| seconds_text(delay.as_secs()))
}

api::handles! { Operations (self, operator, sink):
    PoolReclaim {} => self.whole_pool.reclaim(operator),
    PoolSet { repair_after, overcommit, warn_at, give_up_snapshots, require_encryption, checksums, checksum_cache_bytes, verify_every, dirty_limit_bytes, dirty_unlimited } => {
        let is_given = dirty_limit_bytes.is_some() || dirty_unlimited;
        let dirty_limit = is_given.then_some(DirtyLimit::read(dirty_limit_bytes, dirty_unlimited)?);
        let space = SpaceSettings::read(overcommit.as_deref(), warn_at.as_deref(), give_up_snapshots)?;
        let checksums = ChecksumChanges::read(checksums, checksum_cache_bytes, verify_every.as_deref())?;
        let pool = self.whole_pool.set(repair_after.as_deref(), space, require_encryption, checksums, dirty_limit, operator);
        self.verification.plan_again();
        pool
    },
    PoolRepairSuspend {} => self.whole_pool.repair_suspend(operator),
    PoolRepairResume {} => self.whole_pool.repair_resume(operator),
}

impl PoolOps {
    /// Returns the status of automatic repair, or `None` if there is no pool.
    pub(super) fn repair(&self) -> Result<Option<Repair>, Failure> {
        let pool = Arc::clone(&self.pool);
        let status = self
            .threads
            .run(move || async move { repair::status(&pool).await })?;
        Ok(status.map(Repair::from))
    }

    /// Returns `--repair-after` for a backup. Returns `None` if it is unset or the default, so that older versions can read the
    /// backup.
    pub(in crate::operations) fn repair_after_to_back_up(&self) -> Result<Option<String>, Failure> {
        let pool = Arc::clone(&self.pool);
        let status = self
            .threads
            .run(move || async move { repair::status(&pool).await })?;
        let after = status.map(|status| status.after);
        let chosen =
            after.filter(|after| ![RepairAfter::Unset, RepairAfter::NEW_POOL].contains(after));
        Ok(chosen.map(text_of))
    }

    fn set(
        &self,
        repair_after: Option<&str>,
        space: SpaceSettings,
        require_encryption: Option<bool>,
        checksums: ChecksumChanges,
        dirty_limit: Option<DirtyLimit>,
        operator: &Operator,
    ) -> Result<Pool, Failure> {
        // Apply this setting first, because it is the most likely to be refused.
        if let Some(required) = require_encryption {
            self.require_encryption(required, operator)?;
        }
        match repair_after {
            Some(text) => self.set_repair_after(text, operator)?,
            None if space.is_empty()
                && require_encryption.is_none()
                && checksums.is_empty()
                && dirty_limit.is_none() =>
            {
                return Err(
                    Failure::usage("no setting is given").advise("see 'ringfence pool set --help'")
                );
            }
            None => {}
        }
        self.space.set(space, operator)?;
        self.checksums.set_for_pool(checksums, operator)?;
        if let Some(limit) = dirty_limit {
            self.set_dirty_limit(limit, operator)?;
        }
        self.pool_show()
    }

    pub(in crate::operations) fn set_repair_after(
        &self,
        text: &str,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let after = repair_after(text).map_err(Failure::usage)?;
        let _shared = self.locks.shared()?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { repair::set_after(&pool, after).await })?
            .map_err(|error| explain(&error))?;
        self.audit
            .log()
            .record(Event::Repair(RepairEvent::RepairSet {
                after: text_of(after),
                by: operator.clone(),
            }));
        Ok(())
    }

    pub(super) fn repair_suspend(&self, operator: &Operator) -> Result<Pool, Failure> {
        let _shared = self.locks.shared()?;
        let (pool, now_s) = (Arc::clone(&self.pool), Timestamp::now().as_second());
        self.threads
            .run(move || async move { repair::suspend(&pool, now_s).await })?
            .map_err(|error| explain(&error))?;
        let by = operator.clone();
        self.audit
            .log()
            .record(Event::Repair(RepairEvent::RepairSuspended { by }));
        self.pool_show()
    }

    pub(super) fn repair_resume(&self, operator: &Operator) -> Result<Pool, Failure> {
        let _shared = self.locks.shared()?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { repair::resume(&pool).await })?
            .map_err(|error| explain(&error))?;
        let by = operator.clone();
        self.audit
            .log()
            .record(Event::Repair(RepairEvent::RepairResumed { by }));
        self.pool_show()
    }
}

impl PoolOps {
    /// Allows the pool to erase unused chunks of thin volumes again. Erasing is suspended after a recovery of the pool, because
    /// the configuration may then be out of date.
    fn reclaim(&self, operator: &Operator) -> Result<Pool, Failure> {
        let _shared = self.locks.shared()?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { thin::reclaim(&pool).await })?
            .map_err(|error| explain(&error))?;
        let by = operator.clone();
        self.audit
            .log()
            .record(Event::Space(SpaceEvent::ReclaimAllowed { by }));
        self.pool_show()
    }
}
