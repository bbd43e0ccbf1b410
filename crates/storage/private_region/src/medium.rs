//! What whoever serves the volume next has to know of its medium: kept beside the keys, and through everything that they
//! are kept through.

use super::{PrivateRegion, PrivateRegionError, Sanitizing, sanitizing};
use block::BlockDevice;

/// What has happened to the medium of a volume and is not over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MediumState {
    /// The sanitize operation that has begun and not ended well.
    pub sanitizing: Option<Sanitizing>,
    /// An initiator has turned the write cache off, and flushes no more.
    pub write_cache_off: bool,
}

impl<D: BlockDevice> PrivateRegion<D> {
    /// As last committed.
    ///
    /// # Errors
    /// As for [`PrivateRegion::load`].
    pub async fn medium(&self) -> Result<MediumState, PrivateRegionError> {
        self.load().await?;
        Ok(self.lock().await?.table.medium().clone())
    }

    /// Changes it, durably, whatever becomes of the keys at the same time.
    ///
    /// # Errors
    /// As for [`PrivateRegion::commit`].
    pub async fn change_medium(
        &self,
        change: impl FnOnce(&mut MediumState),
    ) -> Result<(), PrivateRegionError> {
        let mut inner = self.lock().await?;
        let before = inner.table.medium();
        let mut after = before.clone();
        change(&mut after);
        if after == *before && !inner.store.is_unsettled() {
            return Ok(());
        }
        let pages = match after.sanitizing == before.sanitizing {
            true => Vec::new(),
            false => sanitizing::pages(after.sanitizing.as_ref())?,
        };
        let table = inner.table.with_medium(after);
        let record = self.record(&table);
        inner.store.commit(record, pages).await?;
        inner.table = table;
        Ok(())
    }
}
