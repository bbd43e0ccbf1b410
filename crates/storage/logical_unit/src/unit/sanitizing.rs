//! Running a sanitize operation. It is stored in the private region first, and resumed when the unit is served again.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use bytes::Bytes;
use event_listener::listener;
use scsi::Sense;
use volume_manager::private_region::{MediumState, SanitizeMethod, Sanitizing};
use volume_manager::{VolumeError, Writer};

use super::LogicalUnit;
use super::changing::Changing;
use super::rules::Rules;
use crate::chunk::{CHUNK_BYTES, repeated};
use crate::response::Failure;
use crate::runtime::EventKind;

/// BLOCK ERASE goes in parts of this many bytes, so that there is progress to report.
const ERASE_CHUNK_BYTES: u64 = 1 << 30;
/// The same where the zeroes are written. A fence waits for the part that is under way.
const WRITTEN_CHUNK_BYTES: u64 = 32 << 20;

impl<D: BlockDevice> Changing<'_, D> {
    /// Makes a change of the medium's state durable. After an error it is as before, or the logical unit has failed closed.
    pub(crate) async fn keep_medium(
        &self,
        change: impl Fn(&mut MediumState),
    ) -> Result<(), Failure> {
        let region = self.volume.private_region();
        let region = region.map_err(|_| Sense::internal_target_failure())?;
        let Err(error) = region.change_medium(&change).await else {
            return Ok(());
        };
        tracing::error!(lun = self.lun, %error, "the state of the medium could not be recorded");
        let found = match region.recover().await {
            Ok(_) => region.medium().await,
            Err(error) => Err(error),
        };
        match found {
            Ok(found) => {
                let mut wanted = found.clone();
                change(&mut wanted);
                if found == wanted {
                    return Ok(());
                }
            }
            Err(error) => {
                let current = self.access.lock().current.clone();
                self.fail_closed(&current, error.to_string()).await;
            }
        }
        Err(Sense::internal_target_failure().into())
    }
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// How far a running SANITIZE has come, from 0 to 100.
    pub fn sanitize_percent(&self) -> Option<u8> {
        let progress = u32::from(self.condition.sanitize_progress()?);
        Some((progress * 100 / 0xffff) as u8)
    }

    /// Whether a SANITIZE has failed or was stopped, so that commands are refused.
    pub fn has_sanitize_failed(&self) -> bool {
        self.condition.has_sanitize_failed()
    }

    /// An operator ends a SANITIZE that runs or has failed. The medium is then served as it is. Returns false if there is none.
    ///
    /// # Errors
    /// The private region cannot record it. The operation has stopped then, and counts as failed.
    pub async fn cancel_sanitize(&self) -> Result<bool, Failure> {
        let change = self.changing().await;
        if self.is_removed() || !self.condition.is_not_ready() {
            return Ok(false);
        }
        self.stop_sanitize_if(|_| true).await;
        change
            .keep_medium(|medium| medium.sanitizing = None)
            .await?;
        self.condition.cancel_sanitize_failure();
        self.refresh_readiness();
        Ok(true)
    }

    /// Stops a running SANITIZE if `must_stop` says so of its initiator, and waits for its last write.
    pub(super) async fn stop_sanitize_if(&self, must_stop: impl Fn(&str) -> bool) {
        loop {
            listener!(self.condition.sanitize_ended => ended);
            if self
                .condition
                .sanitize_by()
                .is_none_or(|by| !must_stop(&by))
            {
                return;
            }
            self.condition.stop_sanitize();
            ended.await;
        }
    }

    /// Resumes a stored operation, unless one is running. Call it before any nexus can write.
    pub(crate) async fn resume_sanitizing(self: &Arc<Self>) {
        let Ok(region) = self.volume.private_region() else {
            return;
        };
        // A region that cannot be read keeps the logical unit from being ready by itself.
        let Ok(MediumState {
            sanitizing: Some(sanitizing),
            ..
        }) = region.medium().await
        else {
            return;
        };
        let by: Arc<str> = sanitizing.by.as_str().into();
        let access = Rules {
            record: self.volume.record(),
            policy: self.policy.load_full(),
            ..Rules::clone(&self.access.lock().current)
        };
        if self.condition.sanitize_progress().is_some() {
            return;
        }
        if sanitizing.failed || !access.may_sanitize(&by) {
            self.condition
                .sanitize_had_failed(sanitizing.unrestricted_exit);
        } else if self
            .condition
            .begin_sanitize(&by, sanitizing.unrestricted_exit)
        {
            tracing::info!(lun = self.lun, "a SANITIZE is in progress");
            self.record(None, EventKind::SanitizeStarted);
            spawn(self, sanitizing);
        }
        self.refresh_readiness();
    }
}

/// One chunk of what OVERWRITE writes: the pattern from the beginning of each block.
fn chunk_of(pattern: &str, block_bytes: u64) -> Option<Bytes> {
    let bytes = hex::decode(pattern).ok()?;
    // 512 or 4096.
    let block = bytes.iter().copied().cycle().take(block_bytes as usize);
    let block: Vec<u8> = block.collect();
    (!block.is_empty()).then(|| repeated(&block, CHUNK_BYTES))
}

/// Runs a stored operation in the background, independently of its initiator.
pub(crate) fn spawn<D: BlockDevice>(unit: &Arc<LogicalUnit<D>>, sanitizing: Sanitizing) {
    let running = unit.clone();
    unit.shared.runtime.spawn(Box::pin(async move {
        run(&running, sanitizing).await;
    }));
}

async fn run<D: BlockDevice>(unit: &Arc<LogicalUnit<D>>, sanitizing: Sanitizing) {
    let mut complete = match erase(unit, &sanitizing.method).await {
        Ok(complete) => complete,
        Err(VolumeError::Withdrawn) => false,
        Err(error) => {
            tracing::error!(lun = unit.lun, %error, "SANITIZE failed");
            false
        }
    };
    if complete {
        complete = forget(unit).await;
    }
    unit.condition.end_sanitize(complete);
    unit.refresh_readiness();
    // Where this does not succeed, a restart begins the operation anew.
    if !complete
        && !unit.is_removed()
        && let Ok(region) = unit.volume.private_region()
    {
        // It may have been cancelled or begun again meanwhile.
        let failed = |medium: &mut MediumState| {
            if let Some(recorded) = &mut medium.sanitizing {
                recorded.failed |= unit.condition.has_sanitize_failed();
            }
        };
        if let Err(error) = region.change_medium(failed).await {
            tracing::error!(lun = unit.lun, %error, "the failure of SANITIZE could not be recorded");
        }
    }
    unit.record(None, EventKind::SanitizeEnded { complete });
}

/// Removes a finished operation from the private region, and retries until that succeeds. Returns false if the unit was removed
/// or the operation was stopped.
async fn forget<D: BlockDevice>(unit: &Arc<LogicalUnit<D>>) -> bool {
    loop {
        if unit.is_removed() || unit.condition.is_sanitize_stopped() {
            return false;
        }
        if let Ok(region) = unit.volume.private_region() {
            let ended = |medium: &mut MediumState| medium.sanitizing = None;
            match region.change_medium(ended).await {
                Ok(()) => return true,
                Err(error) => {
                    tracing::error!(lun = unit.lun, %error, "the end of SANITIZE cannot be recorded yet");
                }
            }
        }
        unit.shared.runtime.sleep(Duration::from_secs(1)).await;
    }
}

/// False when the logical unit was removed meanwhile, or the operation was stopped.
async fn erase<D: BlockDevice>(
    unit: &Arc<LogicalUnit<D>>,
    method: &SanitizeMethod,
) -> Result<bool, VolumeError> {
    let size = unit.capacity_blocks() << unit.block_shift;
    let (passes, chunk, pattern, invert) = match method {
        SanitizeMethod::Overwrite {
            pattern,
            passes,
            invert,
        } => {
            let Some(pattern) = chunk_of(pattern, unit.block_bytes()) else {
                return Ok(false);
            };
            (u64::from(*passes), CHUNK_BYTES as u64, pattern, *invert)
        }
        SanitizeMethod::BlockErase => (1, ERASE_CHUNK_BYTES, Bytes::new(), false),
    };
    let is_stopped = || unit.is_removed() || unit.condition.is_sanitize_stopped();
    // A fence must not wait for a slot or a table of a thin volume.
    let writer = Writer::Unless(&is_stopped);
    unit.volume.erase_unread(writer).await?;
    for pass in 0..passes {
        let pattern = match invert && pass % 2 == 1 {
            true => inverted(&pattern),
            false => pattern.clone(),
        };
        let mut offset = 0;
        while offset < size {
            if is_stopped() {
                return Ok(false);
            }
            let is_zeroed = unit.volume.record().zeroing().is_none();
            let length = match unit.volume.deallocates() {
                Some(true) if is_zeroed => chunk.min(size - offset),
                _ => chunk.min(size - offset).min(WRITTEN_CHUNK_BYTES),
            };
            match method {
                SanitizeMethod::Overwrite { .. } => {
                    let data = pattern.slice(..length as usize);
                    unit.volume.write_waiting(offset, data, writer).await?;
                    pace(unit, length).await;
                }
                SanitizeMethod::BlockErase => unit.volume.erase(offset, length, writer).await?,
            }
            offset += length;
            unit.condition
                .set_sanitize_progress(pass * size + offset, passes * size);
        }
        unit.volume.flush().await?;
    }
    Ok(true)
}

fn inverted(pattern: &Bytes) -> Bytes {
    let mut buffer = block::aligned_buffer(pattern.len());
    for (to, from) in buffer.iter_mut().zip(pattern) {
        *to = !from;
    }
    buffer.freeze()
}

/// Keeps the rate below the configured limit.
async fn pace<D: BlockDevice>(unit: &LogicalUnit<D>, bytes: u64) {
    if let Some(rate) = unit.shared.config.sanitize_bytes_per_second {
        let nanoseconds = u128::from(bytes) * 1_000_000_000 / u128::from(rate.get());
        let nanoseconds = u64::try_from(nanoseconds).unwrap_or(u64::MAX);
        let pause = Duration::from_nanos(nanoseconds);
        unit.shared.runtime.sleep(pause).await;
    }
}
