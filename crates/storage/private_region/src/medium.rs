//! The state of a volume's medium that the next server must know. It is stored with the keys, and survives whatever they
//! survive.

use super::{PrivateRegion, PrivateRegionError, Sanitizing, sanitizing};
use block::BlockDevice;

/// Lasting conditions of a volume's medium.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MediumState {
    /// The sanitize operation that has begun and has not succeeded.
    pub sanitizing: Option<Sanitizing>,
    /// An initiator has turned the write cache off, and no longer flushes.
    pub write_cache_off: bool,
}

impl<D: BlockDevice> PrivateRegion<D> {
    /// The state of the medium, as last committed.
    ///
    /// # Errors
    /// As for [`PrivateRegion::load`].
    pub async fn medium(&self) -> Result<MediumState, PrivateRegionError> {
        self.load().await?;
        Ok(self.lock().await?.table.medium().clone())
    }

    /// Durably changes the state of the medium. Concurrent changes of the keys do not affect it.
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
