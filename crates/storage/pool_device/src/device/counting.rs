//! Advancing the [counter](crate::counter) of a device while it is written.
//!
//! A write only sets a flag. A round, once a second, writes the next value if the flag was set. The value is recorded when a
//! flush has covered it. A round flushes only when no other flush comes: when the writes have stopped, or after a time limit. The
//! last value is written after the last data was flushed, so no snapshot has that value without that data.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::{Device, Opened};
use crate::counter::{LEAP, Recorded};
use crate::error::VolumeError;
use block::BlockDevice;

/// How long a value waits for a flush while writes continue and nobody flushes.
const FLUSH_AFTER: Duration = Duration::from_secs(5);
/// The same with a page cache, which a flush has to write back. The kernel does that after the same time.
const FLUSH_CACHE_AFTER: Duration = Duration::from_secs(30);

/// The writes and flushes of one incarnation.
#[derive(Default)]
pub(super) struct Activity {
    /// A write has ended since the last round began.
    written: AtomicBool,
    /// One of those writes was durable without a flush.
    written_durably: AtomicBool,
    /// A logical clock that orders writes and flushes.
    stamp: AtomicU64,
    /// A flush that began at or after this stamp has succeeded.
    flushed: AtomicU64,
    progress: async_lock::Mutex<Progress>,
}

/// What the rounds of one incarnation remember.
#[derive(Default)]
struct Progress {
    has_begun: bool,
    /// The stamp of the last writes. It is cleared when a value has been written after their flush.
    data: Option<u64>,
    /// The value that is to be recorded.
    value: Option<(u64, Unflushed)>,
    /// The last write that only carried recorded values.
    table: Option<Unflushed>,
    /// The version of the recorded values that the device has.
    version: u64,
    /// [`Activity::flushed`] at the end of the last round.
    flushed: u64,
}

/// A write of the counter that waits for a flush.
#[derive(Clone, Copy)]
struct Unflushed {
    stamp: u64,
    /// When a round flushes it at the latest.
    due: Duration,
}

impl Activity {
    /// Notes that a write has ended. This is on the data path, so it usually only reads the flag.
    #[inline]
    pub(super) fn note_write(&self) {
        if !self.written.load(Ordering::Relaxed) {
            self.written.store(true, Ordering::Relaxed);
        }
    }

    /// Notes that a durable write has ended.
    pub(super) fn note_durable_write(&self) {
        if !self.written_durably.load(Ordering::Relaxed) {
            self.written_durably.store(true, Ordering::Relaxed);
        }
    }

    /// A flush begins; the result is for [`Activity::note_flush`].
    pub(super) fn begin_flush(&self) -> u64 {
        self.stamp.load(Ordering::SeqCst)
    }

    /// A flush has succeeded.
    pub(super) fn note_flush(&self, begun: u64) {
        self.flushed.fetch_max(begun, Ordering::SeqCst);
    }

    fn now(&self) -> u64 {
        self.stamp.fetch_add(1, Ordering::SeqCst) + 1
    }

    fn is_flushed(&self, stamp: u64) -> bool {
        self.flushed.load(Ordering::SeqCst) >= stamp
    }
}

impl<D: BlockDevice> Device<D> {
    /// One round; see the [module](self). With `last`, it leaves nothing for later rounds. An idle device gets no I/O.
    ///
    /// # Errors
    /// [`VolumeError::Device`]; the next round tries again.
    pub async fn count(&self, recorded: &Recorded, last: bool) -> Result<(), VolumeError> {
        if !planted::keeps(planted::Rule::DeviceCounters) {
            return Ok(());
        }
        let opened = self.opened("write")?;
        let activity = &opened.activity;
        let mut progress = activity.progress.lock().await;
        let is_first = !std::mem::replace(&mut progress.has_begun, true);
        let is_busy = activity.written.swap(false, Ordering::SeqCst);
        if is_busy || is_first {
            progress.data = Some(activity.now());
        }
        let is_quiet = last || !is_busy;
        let limit = match opened.inner.answers_now() {
            true => FLUSH_CACHE_AFTER,
            false => FLUSH_AFTER,
        };
        // If others make data durable, the counter that protects it must follow soon.
        let others_flush = activity.written_durably.swap(false, Ordering::SeqCst)
            || activity.flushed.load(Ordering::SeqCst) != progress.flushed;
        self.record(&opened, &mut progress, recorded, is_quiet)
            .await?;
        let mut is_table_new = false;
        if let (Some(data), None) = (progress.data, progress.value) {
            if is_quiet && !activity.is_flushed(data) {
                self.flush_opened(&opened).await?;
            }
            let follows_data = activity.is_flushed(data);
            let value = self.advance(&opened, &mut progress, recorded, 0).await?;
            let wait = if others_flush { Duration::ZERO } else { limit };
            let (stamp, due) = (activity.now(), self.clock.now() + wait);
            progress.value = Some((value, Unflushed { stamp, due }));
            progress.data = Some(data).filter(|_| !follows_data);
            if is_quiet {
                self.record(&opened, &mut progress, recorded, true).await?;
            }
        } else if progress.version != recorded.version() {
            let value = self.advance(&opened, &mut progress, recorded, 0).await?;
            let stamp = activity.now();
            if let Some((waiting, unflushed)) = &mut progress.value
                && value <= *waiting
            {
                // The disk lost the earlier write before it was flushed.
                unflushed.stamp = stamp;
            }
            let due = progress
                .table
                .map_or(self.clock.now() + limit, |table| table.due);
            progress.table = Some(Unflushed { stamp, due });
            is_table_new = true;
        }
        if let Some(table) = progress.table {
            let is_due = last || is_quiet && !is_table_new || self.clock.now() >= table.due;
            if is_due && !activity.is_flushed(table.stamp) {
                self.flush_opened(&opened).await?;
            }
            progress.table = Some(table).filter(|table| !activity.is_flushed(table.stamp));
        }
        progress.flushed = activity.flushed.load(Ordering::SeqCst);
        Ok(())
    }

    /// Records the pending value if a flush has covered it. With `now`, or when the value is due, this flushes the device.
    async fn record(
        &self,
        opened: &Opened<D>,
        progress: &mut Progress,
        recorded: &Recorded,
        now: bool,
    ) -> Result<(), VolumeError> {
        let Some((value, Unflushed { stamp, due })) = progress.value else {
            return Ok(());
        };
        if !opened.activity.is_flushed(stamp) {
            if !now && self.clock.now() < due {
                return Ok(());
            }
            self.flush_opened(opened).await?;
        }
        // A disk behind the kernel can lose power unnoticed, and then flush an empty cache without an error.
        if let Some(lineage) = self.verify().await?.lineage_at(value) {
            self.expect_counter(lineage.value());
            recorded.raise([(self.uuid, lineage)]);
        } else {
            progress.data = Some(opened.activity.now());
        }
        progress.value = None;
        Ok(())
    }

    /// Writes the next value, more than `leap` above the recorded one, with the recorded values of all devices. Returns the
    /// value.
    async fn advance(
        &self,
        opened: &Opened<D>,
        progress: &mut Progress,
        recorded: &Recorded,
        leap: u64,
    ) -> Result<u64, VolumeError> {
        let slots = self.verify().await?;
        // An older value that lands later would look like a rollback.
        let Some(expected) = self.expected().filter(|_| self.abandoned() == 0) else {
            let problem = "it is in no pool, or has abandoned operations";
            return Err(self.error("write", std::io::Error::other(problem)));
        };
        if recorded.is_superseded(&slots) {
            let problem = "another opening of the pool has written its counter";
            return Err(self.error("write", std::io::Error::other(problem)));
        }
        let (version, counters) = recorded.all();
        let write = slots.advance(expected.pool, recorded.opening(), leap, &counters);
        for (offset_bytes, bytes) in write.writes {
            let written = opened.inner.write_through(offset_bytes, bytes).await;
            if let Err(error) = written {
                Box::pin(self.note_failed_write_through(&error)).await;
                return Err(self.failure(opened, "write", error));
            }
        }
        progress.version = version;
        Ok(write.value)
    }

    /// Durably raises the counter of a reverted disk above its recorded value. Afterwards nothing shows that the disk was
    /// reverted, so all consequences of that must be durable first.
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn restart_counter(&self, recorded: &Recorded) -> Result<(), VolumeError> {
        let opened = self.opened("write")?;
        let mut progress = opened.activity.progress.lock().await;
        self.advance(&opened, &mut progress, recorded, LEAP).await?;
        self.flush_opened(&opened).await
    }
}
