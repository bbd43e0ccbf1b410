//! The pool's space as operators see it: what is used, shared, promised and free.

mod fit;
mod points;
mod promise;
mod report;
mod tally;

use block::BlockDevice;
use pool_config::Change;
use pool_model::{GiveUpSnapshots, Overcommit};

use super::{Feature, Pool, PoolError};

pub use points::{check_points, taken_by_points};
pub use promise::Overcommitted;
pub(super) use promise::{check, check_commit, check_growth, promised_bytes};
pub use report::{CopiesRoom, GroupSpace, SpaceReport, UnusableSlab, report};
pub(super) use tally::LastTally;
pub use tally::SlabUsers;

/// Changes the settings that are given. An overcommit below what is promised takes nothing away.
///
/// # Errors
/// [`PoolError::ServerTooOld`] if a server would not keep snapshots, or the error of the commit.
pub async fn set<D: BlockDevice>(
    pool: &Pool<D>,
    overcommit: Option<Overcommit>,
    warn_at: Option<u8>,
    give_up: Option<GiveUpSnapshots>,
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let mut pool_record = inner.config()?.pool.clone();
    pool_record.overcommit = overcommit.unwrap_or(pool_record.overcommit);
    pool_record.warn_at = warn_at.or(pool_record.warn_at);
    if give_up.is_some_and(|it| it != GiveUpSnapshots::Any)
        && give_up != pool_record.give_up_snapshots
    {
        pool.require(Feature::ThinRoom, "--give-up-snapshots")?;
    }
    pool_record.give_up_snapshots = give_up.or(pool_record.give_up_snapshots);
    inner.commit(vec![Change::Pool(pool_record)]).await
}
