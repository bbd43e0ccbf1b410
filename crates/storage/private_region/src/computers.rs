//! Commits in a pool of local disks, where a replica leaves and returns with its server.

use block::BlockDevice;
use reservation::State;

use super::{PrivateRegion, PrivateRegionError};
use page_store::StoreError;
use pool_device::lease::{MAJORITY_AGAIN, MAJORITY_PATIENCE};

impl<D: BlockDevice> PrivateRegion<D> {
    /// Retries a commit that has failed with `error`. One server may have returned while the commit waited for another. The
    /// active server then keeps its lease, and the replicas have a majority again.
    pub(super) async fn commit_again(
        &self,
        state: &State,
        mut error: PrivateRegionError,
    ) -> Result<(), PrivateRegionError> {
        let inner = self.inner.lock().await;
        let mut devices = inner.replicas.iter().map(|replica| &replica.device);
        let Some(clock) = devices
            .find(|it| it.computer().is_some())
            .map(|it| it.clock().clone())
        else {
            return Err(error);
        };
        drop(inner);
        let deadline = clock.now() + MAJORITY_PATIENCE;
        while lacks_majority(&error) && clock.now() < deadline {
            // Without the lock, so that the keeper can take a replica back.
            clock.sleep(MAJORITY_AGAIN).await;
            if self.recover().await.is_ok() {
                match self.commit_locked(&mut *self.lock().await?, state).await {
                    Ok(()) => return Ok(()),
                    Err(again) => error = again,
                }
            }
        }
        Err(error)
    }
}

/// Whether too few replicas could be written.
pub(super) fn lacks_majority(error: &PrivateRegionError) -> bool {
    matches!(
        error,
        PrivateRegionError::Store(StoreError::NotCommitted { .. } | StoreError::Unsettled { .. })
    )
}
