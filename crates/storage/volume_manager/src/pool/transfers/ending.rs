//! How a transfer ends without its image: it is aborted, has failed, or has a silent client.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use job_engine::{Outcome, Stopped};
use pool_model::{JobName, PoolEvent};
use uuid::Uuid;
use volume::Volume;
use volume::activities::Transfer;

use crate::pool::jobs::settings_of;
use crate::pool::{Pool, PoolError, SnapshotError};

/// A transfer whose client is silent for this long is undone.
pub const TRANSFER_PATIENCE: Duration = Duration::from_secs(30);

/// The state of a volume's transfer, as the keeper's scan finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferState {
    /// There is none. What an earlier one has written can be undone.
    None,
    /// It runs, or waits for its client.
    Running,
    /// It has ended, but the record still says that it can be resumed.
    Abandoned,
}

/// Has the keeper undo a transfer. `id` is its first ID or its present one.
///
/// # Errors
/// [`SnapshotError::NoTransfer`].
pub fn abort<D: BlockDevice>(pool: &Pool<D>, volume: &str, id: Uuid) -> Result<(), PoolError> {
    let found = pool.own_volume(volume)?;
    adopt_transfer(pool, &found);
    // It may be ending already, after a request that has failed.
    if found
        .transfer()
        .get()
        .is_some_and(|it| [it.id, it.job].contains(&id))
    {
        give_up_transfer(pool, &found, Outcome::Cancelled);
    } else if found.is_receiving() || !found.is_restoring() {
        return Err(SnapshotError::NoTransfer {
            volume: volume.into(),
        }
        .into());
    }
    Ok(())
}

/// The transfer takes no more requests, and those that wait for a permit fail. The keeper undoes it.
pub(in crate::pool) fn give_up_transfer<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    outcome: Outcome,
) {
    volume.transfer().change(|slot| {
        slot.iter_mut()
            .for_each(|it| (it.is_ending, it.has_failed) = (true, true))
    });
    // When the pool closes, the job has not ended: it may be resumed.
    if let Some(job) =
        super::transfer_job(pool, volume).filter(|job| job.check() != Err(Stopped::Ended))
    {
        job.end(outcome);
    }
    volume.mark_changed();
    pool.keeper.wake();
}

/// Begins to wait for the client of a transfer that the record has from before this opening of the volume.
pub(super) fn adopt_transfer<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) {
    if volume.transfer().get().is_some() {
        return;
    }
    volume.transfer().change(|slot| {
        // Read under the lock: a transfer that ends changes the record first.
        if let Some(stored) = volume.record().resume.transfer.filter(|_| slot.is_none()) {
            // No client knows this ID, so every request fails until the client has resumed.
            *slot = Some(Transfer {
                job: stored.uuid,
                running: 0,
                ..super::new_transfer(pool)
            });
            let job = pool.register_job(
                volume,
                stored.uuid,
                JobName::Receive,
                settings_of(&stored),
                &[],
            );
            job.set_progress(0, volume.size_bytes());
        }
    });
}

/// Ends a volume's transfer if it was cancelled, has failed, or has a silent client.
pub fn watch<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> TransferState {
    adopt_transfer(pool, volume);
    let end_jobs = |reason: &str| {
        let jobs = pool.engine.jobs_of(volume.uuid()).into_iter();
        jobs.filter(|job| job.kind() == JobName::Receive)
            .for_each(|job| match job.check() {
                Err(Stopped::Cancelled) => job.end(Outcome::Cancelled),
                _ => job.end(Outcome::Failed(reason.to_owned())),
            });
    };
    let is_cancelled =
        super::transfer_job(pool, volume).is_some_and(|job| job.check() == Err(Stopped::Cancelled));
    let (state, reason) = volume.transfer().change(|slot| {
        let Some(transfer) = slot else {
            return (TransferState::None, "the volume was opened again");
        };
        let is_silent = now >= transfer.seen_at + TRANSFER_PATIENCE;
        if transfer.running > 0 || !(transfer.is_ending || is_silent || is_cancelled) {
            transfer.has_failed |= is_cancelled && !transfer.is_ending;
            transfer.is_ending |= is_cancelled;
            return (TransferState::Running, "");
        }
        let reason = if transfer.is_ending {
            "the transfer could not be finished"
        } else {
            "its client has fallen silent"
        };
        (transfer.is_ending, transfer.has_failed) = (true, true);
        if volume.record().resume.transfer.is_some() {
            return (TransferState::Abandoned, reason);
        }
        *slot = None;
        (TransferState::None, reason)
    });
    if state != TransferState::Running {
        end_jobs(reason);
    }
    state
}

/// Deletes a volume whose transfer has ended early.
pub async fn delete_incomplete<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
) -> Result<(), PoolError> {
    let _turn = pool.keeper.lock_snapshots(volume.uuid()).await;
    // The commit that completes it may have happened although it failed.
    let record = pool
        .settled()
        .await?
        .config()?
        .volumes
        .get(&volume.uuid())
        .cloned();
    if let Some(record) = record.filter(|record| record.incomplete) {
        pool.delete(record.uuid, &record.name).await?;
        pool.keeper.record_event(PoolEvent::ImportUndone {
            volume: record.name,
        });
    }
    Ok(())
}
