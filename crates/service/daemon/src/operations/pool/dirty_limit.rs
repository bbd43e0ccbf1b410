//! `pool set --dirty-limit`.

use std::sync::Arc;

use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use api::size::HumanSize;
use volume_manager::pool::region_logs;
use volume_manager::volume::regions::ACTIVE_BYTES;

use super::PoolOps;
use crate::explain::explain;

const MIN_BYTES: u64 = 16 << 20;
const MAX_BYTES: u64 = 64 << 40;

/// Refuses a limit that is out of range.
pub(in crate::operations) fn check(limit_bytes: Option<u64>) -> Result<(), Failure> {
    if limit_bytes.is_some_and(|bytes| !(MIN_BYTES..=MAX_BYTES).contains(&bytes)) {
        let (least, most) = (HumanSize(MIN_BYTES), HumanSize(MAX_BYTES));
        return Err(Failure::usage(format!(
            "the dirty limit must be {least} to {most}"
        )));
    }
    Ok(())
}

impl PoolOps {
    /// The limit, unless it is the default. Older versions can read a backup without it.
    pub(in crate::operations) fn dirty_limit_to_back_up(&self) -> Option<u64> {
        Some(region_logs::limit_bytes(&self.pool)).filter(|bytes| *bytes != ACTIVE_BYTES)
    }

    /// Sets a limit that has passed [`check`], if one is given.
    pub(in crate::operations) fn set_dirty_limit(
        &self,
        limit_bytes: Option<u64>,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let Some(limit_bytes) = limit_bytes else {
            return Ok(());
        };
        let _shared = self.locks.shared()?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { region_logs::set_limit(&pool, limit_bytes).await })?
            .map_err(|error| explain(&error))?;
        let by = operator.clone();
        let event = ServiceEvent::DirtyLimitSet { limit_bytes, by };
        self.audit.log().record(Event::Service(event));
        Ok(())
    }
}
