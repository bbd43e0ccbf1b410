//! One request of a transfer, and the data that it writes.

use std::sync::Arc;

use block::BlockDevice;
use bytes::Bytes;
use job_engine::{Job, Outcome, Permit, Settings};
use pool_device::error::VolumeError;
use pool_model::JobName;
use uuid::Uuid;
use volume::activities::Transfer;
use volume::damage::{MarksDamage, find_marks};
use volume::{Layer, Volume, Writer};

use super::ending;
use crate::pool::{Pool, PoolError, SnapshotError};

/// What a transfer writes.
pub enum TransferData {
    /// These bytes.
    Data(Bytes),
    /// This many bytes of zeroes.
    Zeroes(u64),
}

impl TransferData {
    pub(super) fn length_bytes(&self) -> u64 {
        match self {
            Self::Data(data) => data.len() as u64,
            Self::Zeroes(length_bytes) => *length_bytes,
        }
    }
}

/// A request of a transfer. The transfer is not undone while one runs.
pub(super) struct Request<'a, D: BlockDevice> {
    pub(super) pool: &'a Pool<D>,
    pub(super) volume: Arc<Volume<D>>,
}

impl<D: BlockDevice> Drop for Request<'_, D> {
    fn drop(&mut self) {
        let now = self.pool.clock.now();
        self.volume.transfer().change(|slot| {
            slot.iter_mut()
                .for_each(|it| (it.running, it.seen_at) = (it.running - 1, now))
        });
    }
}

impl<'a, D: BlockDevice> Request<'a, D> {
    /// Counts a request as running, if the transfer takes requests and `admits` this one.
    pub(super) fn begin(
        pool: &'a Pool<D>,
        name: &str,
        admits: impl FnOnce(&mut Transfer) -> bool,
    ) -> Result<Self, SnapshotError> {
        let ended = || SnapshotError::NoTransfer {
            volume: name.into(),
        };
        let volume = pool.own_volume(name).map_err(|_| ended())?;
        ending::adopt_transfer(pool, &volume);
        volume.transfer().change(|slot| {
            let transfer = slot.as_mut().filter(|it| !it.is_ending).ok_or_else(ended)?;
            admits(transfer)
                .then(|| transfer.running += 1)
                .ok_or_else(ended)
        })?;
        Ok(Self { pool, volume })
    }

    pub(super) fn ended(&self) -> PoolError {
        let volume = self.volume.record().name.clone();
        SnapshotError::NoTransfer { volume }.into()
    }

    /// Lists a transfer that has begun as a job.
    pub(super) fn announce(&self, id: Uuid) {
        let job =
            self.pool
                .register_job(&self.volume, id, JobName::Receive, Settings::default(), &[]);
        job.set_progress(0, self.volume.size_bytes());
        job.announce();
    }

    /// Has the transfer undone if `result` is an error.
    pub(super) fn check<T>(&self, result: Result<T, VolumeError>) -> Result<T, PoolError> {
        if matches!(result, Err(VolumeError::Withdrawn)) {
            return Err(self.ended());
        }
        if let Err(error) = &result {
            ending::give_up_transfer(self.pool, &self.volume, Outcome::Failed(error.to_string()));
        }
        Ok(result?)
    }

    /// Waits until the job may write `parts`. A transfer that cannot be resumed never waits in the queue, because its client may
    /// be an older one that gives up after some time.
    pub(super) async fn permit(
        &self,
        job: &Job,
        parts: &[(u64, TransferData)],
    ) -> Result<Permit, PoolError> {
        let deallocates = self.volume.deallocates() == Some(true);
        let cost = |(_, data): &(u64, TransferData)| match data {
            TransferData::Zeroes(_) if deallocates => 0,
            data => data.length_bytes().min(self.volume.size_bytes()),
        };
        let bytes = parts.iter().map(cost).fold(0, u64::saturating_add);
        let permit = match self.volume.record().resume.transfer.is_some() || job.settings().paused {
            true => job.permit(bytes).await,
            false => job.permit_unqueued(bytes).await,
        };
        permit.map_err(|_| self.ended())
    }

    pub(super) async fn write(
        &self,
        offset_bytes: u64,
        data: TransferData,
    ) -> Result<(), VolumeError> {
        let layer = self.volume.snapshots();
        // A write that waits for room must not delay the undoing, because guests may wait for that.
        let has_failed = || self.volume.transfer().get().is_some_and(|it| it.has_failed);
        let writer = Writer::Unless(&has_failed);
        match data {
            TransferData::Data(data) => {
                // An image has only the text of a lost block. The block must keep failing here.
                let lost = find_marks(offset_bytes, &data);
                layer.write_sparse(offset_bytes, data, writer).await?;
                match self
                    .volume
                    .thin()
                    .mark_all_damaged(offset_bytes, &lost)
                    .await
                {
                    Err(error @ VolumeError::Damaged { .. }) => {
                        tracing::warn!(%error, "without checksums, guests read the lost blocks of an image as text");
                        Ok(())
                    }
                    marked => marked,
                }
            }
            TransferData::Zeroes(0) => Ok(()),
            TransferData::Zeroes(length_bytes) => {
                layer.deallocate(offset_bytes, length_bytes, writer).await
            }
        }
    }
}
