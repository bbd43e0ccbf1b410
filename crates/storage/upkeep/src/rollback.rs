//! The job that writes old data back for a rollback. It stores its position at checkpoints, and continues from there after a
//! restart.
//!
//! A thin volume needs this job only to undo an unfinished transfer of data into it. The job then copies nothing: one commit
//! moves the volume back to the snapshot's state.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use job_engine::{Job, in_background};
use pool_config::SnapshotRecord;
use pool_model::PoolEvent;
use volume::damage::MarksDamage;
use volume::{Layer, SnapshotReadError, Volume, Writer};
use volume_manager::pool::{SnapshotError, snapshots};
use volume_manager::{Pool, PoolError, VolumeError};

/// The ranges to write back are cut into pieces at multiples of this size, which is the usual size of a snapshot's chunk.
const UNIT_BYTES: u64 = 64 << 10;
/// The most ranges that one step gets from the list of ranges that have changed since the snapshot.
const RANGES: usize = 256;
/// How many bytes are zeroed at a time in the part that the volume has grown by since the snapshot. `DEALLOCATED_BYTES` applies
/// if the disks can deallocate, and `ZEROED_BYTES` otherwise.
const DEALLOCATED_BYTES: u64 = 1 << 30;
const ZEROED_BYTES: u64 = 8 << 20;
/// The time between two checkpoints.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(10);
/// The time between two tries after a failure.
const RETRY: Duration = Duration::from_secs(2);

/// Runs the rollback of a volume, and tries again after failures. It returns when the rollback has ended, its snapshot is lost,
/// or the volume is closed.
pub(super) async fn restore<D: BlockDevice>(pool: &Pool<D>, volume: Arc<Volume<D>>) {
    while let Some(job) = snapshots::rollback_job(pool, &volume)
        && let Some(source) = volume
            .record()
            .rollback_source()
            .filter(|it| it.is_good())
            .cloned()
        && !volume.is_closed()
        && job.check().is_ok()
    {
        let rollback = Rollback {
            pool,
            volume: &volume,
            source,
            job,
        };
        if let Err(error) = rollback.run().await
            && rollback.is_current()
        {
            rollback.job.stall(error.to_string());
            volume.mark_changed();
            pool.clock().sleep(RETRY).await;
        }
    }
    volume.mark_changed();
}

/// One try of a rollback.
struct Rollback<'a, D: BlockDevice> {
    pool: &'a Pool<D>,
    volume: &'a Arc<Volume<D>>,
    source: SnapshotRecord,
    job: Job,
}

impl<D: BlockDevice> Rollback<'_, D> {
    /// False if the pool is closing, or this rollback was ended or replaced.
    fn is_current(&self) -> bool {
        let stored = self.volume.record().rollback();
        stored.is_some_and(|it| it.job.uuid == self.job.id()) && self.job.check().is_ok()
    }

    /// Runs the rollback from the last checkpoint, because a failure may have lost later writes. Returns early when
    /// [`Self::is_current`] becomes false.
    async fn run(&self) -> Result<(), PoolError> {
        if self.volume.record().thin.is_some() {
            return self.finish().await;
        }
        let clock = self.pool.clock();
        let mut stored_bytes = self
            .volume
            .record()
            .rollback()
            .map_or(0, |it| it.done_bytes);
        let (mut at, mut due) = (stored_bytes, clock.now() + CHECKPOINT_EVERY);
        loop {
            if !self.is_current() {
                return Ok(());
            }
            let reached = self
                .step(at, due)
                .await
                .map_err(|source| SnapshotError::Unreadable {
                    volume: self.volume.record().name.clone(),
                    source,
                })?;
            let Some(reached) = reached else { break };
            if reached > at {
                self.job.unstall();
            }
            at = reached;
            // The progress stays below the total until the job is done.
            let size_bytes = self.volume.size_bytes();
            self.job.set_progress(at.min(size_bytes - 1), size_bytes);
            if clock.now() >= due || self.job.settings().paused {
                if at > stored_bytes {
                    self.checkpoint(at).await?;
                }
                (stored_bytes, due) = (at, clock.now() + CHECKPOINT_EVERY);
            }
        }
        self.finish().await
    }

    /// Restores some data from `at` on, until the time `due` at most. Returns the offset that it reached, or `None` if nothing
    /// is left.
    async fn step(&self, at: u64, due: Duration) -> Result<Option<u64>, SnapshotReadError> {
        let mut ranges = self
            .volume
            .snapshot_changes(self.source.uuid, None, at, RANGES)
            .await?;
        let Some(first) = ranges.first().cloned() else {
            return Ok(None);
        };
        if self.job.ready().await.is_err() {
            return Ok(Some(at));
        }
        if first.start >= self.source.size_bytes {
            return in_background(self.zero_grown_part(first)).await.map(Some);
        }
        ranges
            .iter_mut()
            .for_each(|range| range.end = range.end.min(self.source.size_bytes));
        ranges.retain(|range| !range.is_empty());
        let clock = self.pool.clock();
        let until = clock.sleep(due.saturating_sub(clock.now()).max(Duration::from_secs(1)));
        let ran = self
            .job
            .run(ranges, UNIT_BYTES, until, |piece| self.write_back(piece));
        Ok(Some(ran.await?.reached))
    }

    /// Writes one piece of the snapshot back to the volume. A hole in the snapshot becomes a hole again, without a read of the
    /// snapshot store. A damaged block stays damaged.
    async fn write_back(&self, piece: Range<u64>) -> Result<(), SnapshotReadError> {
        let old = self
            .volume
            .salvage_snapshot(self.source.uuid, piece.clone())
            .await?
            .for_copy(&self.volume.record().name, piece.start)?;
        if !self.is_current() {
            return Err(SnapshotReadError::Deleted);
        }
        let layer = self.volume.snapshots();
        layer
            .write_sparse(piece.start, old.data.freeze(), Writer::Patient)
            .await?;
        let marking = self
            .volume
            .thin()
            .mark_all_damaged(piece.start, &old.damaged);
        marking.await.map_err(|error| match error {
            VolumeError::Damaged { .. } => SnapshotReadError::NeedsChecksums {
                volume: self.volume.record().name.clone(),
            },
            other => other.into(),
        })?;
        let size_bytes = self.volume.size_bytes();
        self.job.set_progress(piece.start, size_bytes);
        Ok(())
    }

    /// Zeroes the start of a range that the volume has grown by since the snapshot. Returns the offset at which to continue.
    async fn zero_grown_part(&self, range: Range<u64>) -> Result<u64, SnapshotReadError> {
        let layer = self.volume.snapshots();
        let deallocates = self.volume.deallocates() == Some(true);
        let length_bytes = (range.end - range.start).min(if deallocates {
            DEALLOCATED_BYTES
        } else {
            ZEROED_BYTES
        });
        match self
            .job
            .permit(if deallocates { 0 } else { length_bytes })
            .await
        {
            Ok(_permit) if self.is_current() => {
                layer
                    .deallocate(range.start, length_bytes, Writer::Patient)
                    .await?
            }
            _ => return Ok(range.start),
        }
        Ok(range.start + length_bytes)
    }

    /// Makes the data before `done_bytes` durable, and then stores that position.
    async fn checkpoint(&self, done_bytes: u64) -> Result<(), PoolError> {
        let _busy = self.job.hold();
        self.volume.flush().await?;
        let stored = self.pool.change_settings(self.volume, |record| {
            record.resume.rollback = record.rollback();
            if let Some(own) = record
                .resume
                .rollback
                .as_mut()
                .filter(|it| it.job.uuid == self.job.id())
            {
                own.done_bytes = done_bytes;
            }
            Ok(())
        });
        // The rollback continues even if its position cannot be stored, for example because the configuration is full.
        if let Err(error) = stored.await {
            tracing::warn!(volume = self.volume.record().name, %error, "the position of its rollback is not stored");
        }
        Ok(())
    }

    async fn finish(&self) -> Result<(), PoolError> {
        let _busy = self.job.hold();
        // `end_rollback` gives a thin volume a new branch. Take the lock on its snapshots first. Otherwise a snapshot that is
        // being created could be committed afterwards, and would still refer to the old branch.
        let _turn = match self.volume.record().thin {
            Some(_) => Some(self.pool.keeper().lock_snapshots(self.volume.uuid()).await),
            None => self.volume.flush().await.map(|()| None)?,
        };
        let size_bytes = self.volume.size_bytes();
        self.job.set_progress(size_bytes, size_bytes);
        let has_ended = snapshots::end_rollback(self.pool, self.volume, self.job.id()).await?;
        if has_ended {
            self.pool.keeper().record_event(PoolEvent::RollbackEnded {
                volume: self.volume.record().name.clone(),
                snapshot: self.source.name.clone(),
            });
        }
        Ok(())
    }
}
