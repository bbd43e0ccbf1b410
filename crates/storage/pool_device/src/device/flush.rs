//! Flushes of a device. The rules are in the [parent module](super).

use std::io;
use std::time::Duration;

use block::{BlockDevice, Taken};
use figures::Kind;

use super::{Device, FailureCause, Opened};
use crate::bad_sectors::may_be_bad_sector;
use crate::error::VolumeError;

/// How often a long first flush logs its progress.
const LOG_EVERY: Duration = Duration::from_secs(5);

impl<D: BlockDevice> Device<D> {
    /// Makes every write that completed before this call, in this incarnation, durable. Concurrent callers share one
    /// flush of the device, which starts after all of their calls.
    ///
    /// # Errors
    /// [`VolumeError::Device`]. One failed flush fails the device, because the kernel reports a lost write only once.
    pub async fn flush(&self) -> Result<(), VolumeError> {
        let opened = self.opened("flush")?;
        self.flush_opened(&opened).await
    }

    /// The first flush after opening, which makes unflushed writes of an earlier opening durable. `limit` applies to each part
    /// of it. It also probes whether the device deallocates.
    ///
    /// # Errors
    /// As for [`Device::flush`] and [`Device::in_time`].
    pub async fn first_flush(&self, limit: Duration) -> Result<(), VolumeError> {
        let opened = self.opened("flush")?;
        let size_bytes = self.size_bytes();
        let (mut done_bytes, mut logged_at) = (0, self.clock.now());
        while done_bytes < size_bytes {
            let part = opened.inner.write_back(done_bytes);
            let written = self.in_time(limit, "flush", part).await?;
            done_bytes = written.map_err(|source| self.failure(&opened, "flush", source))?;
            if self.clock.now() - logged_at >= LOG_EVERY {
                logged_at = self.clock.now();
                let percent = done_bytes.saturating_mul(100) / size_bytes;
                tracing::info!(
                    path = self.path(),
                    percent,
                    "writing back what was not on the disk"
                );
            }
        }
        self.in_time(limit, "flush", self.flush()).await??;
        self.in_time(limit, "deallocate", self.probe_deallocation())
            .await
    }

    /// As [`Device::flush`], for writes that were made in `incarnation`.
    ///
    /// # Errors
    /// [`VolumeError::Device`], also when the device was reopened since.
    pub async fn flush_since(&self, incarnation: u64) -> Result<(), VolumeError> {
        let opened = self.opened("flush")?;
        if opened.incarnation != incarnation {
            let problem = "the device failed and was reopened since the writes";
            return Err(self.error("flush", io::Error::other(problem)));
        }
        self.flush_opened(&opened).await
    }

    /// Counts a failed [`BlockDevice::write_through`]. Its error may be about any earlier write that was in the page cache, so
    /// this flushes. If a write was lost, that fails the device.
    pub async fn note_failed_write_through(&self, error: &io::Error) {
        if may_be_bad_sector(error) && !Taken::is_cause_of(error) {
            self.note(&self.errors.writes, format!("write: {error}"));
            // A failed flush is recorded in the device's state.
            let _ = self.flush().await;
        }
    }

    pub(super) async fn flush_opened(&self, opened: &Opened<D>) -> Result<(), VolumeError> {
        if !planted::keeps(planted::Rule::RealFlush) {
            return Ok(());
        }
        let flushing = opened.flushes.run(|mut turn| async move {
            let begun = opened.activity.begin_flush();
            let result = self.timed(Kind::Flush, 0, opened.inner.flush()).await;
            match &result {
                Ok(()) => opened.activity.note_flush(begun),
                Err(error) => self.fail_if_gone(opened, error),
            }
            let noted = |error: &io::Error| io::Error::new(error.kind(), error.to_string());
            turn.note(result.as_ref().copied().map_err(noted));
            result
        });
        let result = flushing.await;
        result.map_err(|source| {
            self.note(&self.errors.flushes, format!("flush: {source}"));
            opened.fail(FailureCause::Other, format!("a flush failed: {source}"));
            self.failing.notify(usize::MAX);
            self.error("flush", source)
        })
    }
}
