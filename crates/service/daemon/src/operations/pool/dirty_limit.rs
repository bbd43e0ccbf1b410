//! `pool set --dirty-limit`: how much data the region logs may list as dirty. The copies of that data have to be compared after a
//! crash.

use std::sync::Arc;

use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use api::model::DIRTY_LIMIT_BYTES;
use api::size::HumanSize;
use volume_manager::pool::{Feature, region_logs};

use super::PoolOps;
use crate::explain::explain;

const MIN_BYTES: u64 = 16 << 20;
const MAX_BYTES: u64 = 64 << 40;

/// The value of `--dirty-limit`.
#[derive(Clone, Copy)]
pub(in crate::operations) struct DirtyLimit {
    pub(in crate::operations) bytes: u64,
    pub(in crate::operations) is_unlimited: bool,
}

impl DirtyLimit {
    /// Validates the dirty limit of a request or backup, and refuses one that is out of range. If `bytes` is `None`, the limit is
    /// 8 GiB.
    pub(in crate::operations) fn read(
        bytes: Option<u64>,
        is_unlimited: bool,
    ) -> Result<Self, Failure> {
        let bytes = bytes.unwrap_or(DIRTY_LIMIT_BYTES);
        if !(MIN_BYTES..=MAX_BYTES).contains(&bytes) {
            let (least, most) = (HumanSize(MIN_BYTES), HumanSize(MAX_BYTES));
            return Err(Failure::usage(format!(
                "the dirty limit must be {least} to {most}, or unlimited"
            )));
        }
        Ok(DirtyLimit {
            bytes,
            is_unlimited,
        })
    }
}

impl PoolOps {
    /// Returns the dirty limit for a backup. "Unlimited" has an effect only in a pool of local disks, and is left out otherwise.
    /// Older versions can then read the backup of a single server.
    pub(in crate::operations) fn dirty_limit_to_back_up(&self) -> Result<DirtyLimit, Failure> {
        let pool = Arc::clone(&self.pool);
        self.threads.run(move || async move {
            DirtyLimit {
                bytes: region_logs::limit_bytes(&pool),
                is_unlimited: region_logs::is_unlimited(&pool)
                    && pool.is_needed(Feature::Computers).await,
            }
        })
    }

    pub(in crate::operations) fn set_dirty_limit(
        &self,
        DirtyLimit {
            bytes,
            is_unlimited,
        }: DirtyLimit,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let _shared = self.locks.shared()?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { region_logs::set_limit(&pool, bytes, is_unlimited).await })?
            .map_err(|error| explain(&error))?;
        self.audit
            .log()
            .record(Event::Service(ServiceEvent::DirtyLimitSet {
                limit_bytes: bytes,
                unlimited: is_unlimited,
                by: operator.clone(),
            }));
        Ok(())
    }
}
