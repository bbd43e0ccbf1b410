//! What the pool stores for its verifications and their schedule. The daemon runs them.

use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Change, PoolVerificationRecord, PoolVerifyRecord};
use volume::Volume;

use super::{Pool, PoolError};

/// Changes the part that a volume, store or slab has in the schedule.
///
/// # Errors
/// The error of the commit.
pub async fn change_schedule<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    change: impl FnOnce(&mut PoolVerifyRecord),
) -> Result<(), PoolError> {
    let changed = pool.change_settings(volume, |record| {
        change(&mut record.pool_verify);
        Ok(())
    });
    changed.await
}

impl<D: BlockDevice> Pool<D> {
    /// The running or the last verification of the whole pool.
    pub async fn verification(&self) -> Option<PoolVerificationRecord> {
        let inner = self.inner.lock().await;
        inner.config().ok()?.pool.verification.as_deref().cloned()
    }

    /// Stores that verification.
    ///
    /// # Errors
    /// The error of the commit.
    pub async fn store_verification(
        &self,
        record: PoolVerificationRecord,
    ) -> Result<(), PoolError> {
        let mut inner = self.settled().await?;
        let mut pool = inner.config()?.pool.clone();
        pool.verification = Some(Box::new(record));
        inner.commit(vec![Change::Pool(pool)]).await?;
        Ok(())
    }
}
