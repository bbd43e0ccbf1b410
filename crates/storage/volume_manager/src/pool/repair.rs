//! Automatic repair as an operator sees it: its settings, and where it stands for each volume.
//!
//! [`orders`] has the steps that the keeper runs, and [`job`] starts and abandons the job of one volume.

mod decide;
mod job;
mod orders;
mod survey;

use block::BlockDevice;
use pool_config::{Change, RepairRecord};

use super::{Feature, Pool, PoolError};

pub(super) use job::{abandon_from, check};
pub(super) use orders::{Downtime, RepairMemory};
pub use orders::{
    Order, carry_out, pending, plan, status, wait_for_locked, wait_for_maintenance, watch,
};
pub use pool_model::repair::{RepairAfter, RepairState, RepairStatus, VolumeRepair};

/// Sets when copies are rebuilt. Jobs that run continue.
///
/// # Errors
/// [`PoolError::ServerTooOld`], or the error of the commit.
pub async fn set_after<D: BlockDevice>(
    pool: &Pool<D>,
    after: RepairAfter,
) -> Result<(), PoolError> {
    change(pool, |record| record.after = after).await
}

/// Starts no repair until [`resume`]. Jobs that run continue. `now_s` is the time in seconds since 1970; a
/// second suspension restarts it.
///
/// # Errors
/// As for [`set_after`].
pub async fn suspend<D: BlockDevice>(pool: &Pool<D>, now_s: i64) -> Result<(), PoolError> {
    change(pool, |record| record.suspended_at_s = Some(now_s)).await
}

/// Ends a suspension, and allows the repair of volumes whose job was cancelled.
///
/// # Errors
/// As for [`set_after`].
pub async fn resume<D: BlockDevice>(pool: &Pool<D>) -> Result<(), PoolError> {
    change(pool, |record| {
        record.suspended_at_s = None;
        record.cancelled.clear();
    })
    .await
}

/// Changes the record of repair durably. Without a change nothing is written.
pub(super) async fn change<D: BlockDevice>(
    pool: &Pool<D>,
    change: impl FnOnce(&mut RepairRecord),
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let before =
        RepairRecord::read(inner.config()?).map_err(|error| PoolError::UnreadableRecord {
            record: "repair",
            problem: error.to_string(),
        })?;
    let mut record = before.clone();
    change(&mut record);
    if record == before {
        return Ok(());
    }
    if !pool.may_write(Feature::AutomaticRepair) {
        return Err(PoolError::ServerTooOld {
            feature: "automatic repair",
        });
    }
    let document = Box::new(record.document(Some(inner.config()?)));
    inner.commit(vec![Change::Document(document)]).await?;
    pool.keeper.repair_changed();
    Ok(())
}
