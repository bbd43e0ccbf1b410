//! How a write waits for its old data to be saved, and how all writes are held for a new snapshot.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::join::{boxed, join_all};
use block::{BlockDevice, IO_ALIGNMENT_BYTES};
use bytes::Bytes;
use futures_lite::future::or;

use super::SanitizeTurn;
use super::guard::{Guard, Refusal};
use crate::{LayoutGuard, Volume};
use pool_device::error::VolumeError;

/// How often a waiting write asks whether its caller has withdrawn it. A fence waits for it at most this long.
pub(super) const WITHDRAWAL_CHECK: Duration = Duration::from_millis(5);

/// How many runs of data between holes are unmapped together, so that they share a batch of the saver.
const RUNS_TOGETHER: usize = 32;

/// While it lives, clients can neither read nor write the data of a volume.
#[must_use]
pub struct ClosedData<D>(Arc<Volume<D>>);

impl<D> Drop for ClosedData<D> {
    fn drop(&mut self) {
        self.0.guard.change(|state| state.closers -= 1);
    }
}

/// Who changes the data of a volume.
#[derive(Clone, Copy)]
pub enum Writer<'a> {
    /// A client that waits as long as it takes.
    Patient,
    /// A client whose write fails with [`VolumeError::Withdrawn`] if it has to wait for a snapshot while this returns true.
    Unless(&'a dyn Fn() -> bool),
    /// The rollback of the volume or the transfer of an increment, during which clients are refused.
    Rollback,
    /// The filler of a clone or the transfer into a new volume. It writes what no client may write yet.
    Filler,
}

impl Writer<'_> {
    pub(super) fn is_withdrawn(self) -> bool {
        matches!(self, Writer::Unless(is_withdrawn) if is_withdrawn())
    }
}

impl<D: BlockDevice> Volume<D> {
    /// The layout through which a range may be changed now. It must be held until the change has ended.
    pub(crate) async fn admit_change(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        writer: Writer<'_>,
    ) -> Result<LayoutGuard<D>, VolumeError> {
        let layout = self.writable()?;
        if self.may_change_now(offset_bytes, length_bytes) || matches!(writer, Writer::Filler) {
            return Ok(layout);
        }
        if self.record().is_view() {
            return Err(VolumeError::WritesRefused {
                volume: self.record().name.clone(),
                reason: "it is a read-only view".into(),
            });
        }
        let bytes = self.bounds(&layout, offset_bytes, length_bytes)?;
        drop(layout);
        boxed(self.wait_until_saved(bytes, writer)).await
    }

    /// Whether a client may change a range without waiting. The caller holds the layout.
    pub(crate) fn may_change_now(&self, offset_bytes: u64, length_bytes: u64) -> bool {
        let guard = &self.guard;
        !guard.is_on()
            || guard.is_saved(offset_bytes..offset_bytes.saturating_add(length_bytes))
                && !guard.is_restoring()
    }

    async fn wait_until_saved(
        &self,
        bytes: Range<u64>,
        writer: Writer<'_>,
    ) -> Result<LayoutGuard<D>, VolumeError> {
        let waiting = self.guard.begin_waiting();
        loop {
            let progress = self.guard.next_progress();
            let layout = self.writable()?;
            let is_saved = !self.guard.is_on() || self.guard.is_saved(bytes.clone());
            if !matches!(writer, Writer::Rollback) {
                self.check_not_restoring()?;
            }
            if is_saved {
                return Ok(layout);
            }
            drop(layout);
            if writer.is_withdrawn() {
                return Err(VolumeError::Withdrawn);
            }
            waiting
                .ask(bytes.clone())
                .map_err(|refusal| self.refused(refusal))?;
            or(progress, self.clock.sleep(WITHDRAWAL_CHECK)).await;
        }
    }

    pub(crate) fn check_not_restoring(&self) -> Result<(), VolumeError> {
        if !self.guard.is_restoring() {
            return Ok(());
        }
        let record = self.record();
        let volume = record.name.clone();
        Err(if record.incomplete {
            VolumeError::Incomplete { volume }
        } else {
            VolumeError::RollingBack { volume }
        })
    }

    pub(super) fn refused(&self, Refusal { reason, is_final }: Refusal) -> VolumeError {
        let volume = self.record().name.clone();
        if is_final {
            VolumeError::OriginLost { volume, reason }
        } else {
            VolumeError::NotServed { volume, reason }
        }
    }

    /// Fails if the volume could not be opened.
    pub fn check_served(&self) -> Result<(), VolumeError> {
        self.fault().map_or(Ok(()), |reason| {
            let volume = self.record().name.clone();
            Err(VolumeError::NotServed { volume, reason })
        })
    }

    /// Refuses the reads and writes of clients, as during a rollback. A command that must not run under a guest calls this first,
    /// and checks the sessions then. A guest that logs in later sees nothing of the present data.
    ///
    /// # Errors
    /// [`VolumeError::NotServed`]. Such a volume may be opened again at any time, and would not be closed then.
    pub fn close_data(self: &Arc<Self>) -> Result<ClosedData<D>, VolumeError> {
        self.check_served()?;
        self.guard.change(|state| state.closers += 1);
        Ok(ClosedData(Arc::clone(self)))
    }

    /// Whether its data is not served, because it is being rolled back to a snapshot or filled from an image.
    pub fn is_restoring(&self) -> bool {
        self.guard.is_restoring()
    }

    /// Whether an image is being written to it.
    pub fn is_receiving(&self) -> bool {
        self.guard.look(|state| state.transfer.is_some())
    }

    /// Keeps snapshots from being taken until a SANITIZE is recorded in the private region. `None` if a snapshot keeps data of
    /// the volume, which SANITIZE would not erase.
    pub fn sanitize_turn(&self) -> Option<SanitizeTurn<'_, D>> {
        self.guard.sanitize_turn()
    }

    /// Makes all new writes wait. When [`Volume::drained`] returns, the earlier ones have ended. The caller has the pool's lock.
    pub fn hold_writes(&self) {
        self.guard.change(|state| state.is_held = true);
        let Some(old) = self.layout.load_full() else {
            return;
        };
        let renewed = old.renewed(self.generations.begin());
        // It fails only if the volume was closed meanwhile.
        self.layout.compare_and_swap(&old, Some(Arc::new(renewed)));
    }

    /// Writes data that is copied from a snapshot or an image. Zeroes take no space. It is durable after a flush.
    pub async fn write_copy(
        &self,
        offset_bytes: u64,
        data: Bytes,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        // A whole number of blocks on any device.
        const UNIT: usize = 64 << 10;
        let zeroes: Vec<bool> = data.chunks(UNIT).map(block::is_zero).collect();
        let mut start = 0;
        for run in zeroes.chunk_by(|one, next| one == next) {
            let (at, part) = (
                offset_bytes + start as u64,
                data.slice(start..data.len().min(start + run.len() * UNIT)),
            );
            start += part.len();
            match run[0] {
                true => self.write_hole(at, part.len() as u64, writer).await?,
                false => self.write_waiting(at, part, writer).await?,
            }
        }
        Ok(())
    }

    /// Makes a range read as zeroes, and gives its space back. It is durable after a flush. Nothing is saved for the holes in it,
    /// because they do not change.
    pub async fn write_hole(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        let may_wait = self.guard.is_on() && self.guard.look(|state| state.needs_store());
        if !may_wait || self.may_change_now(offset_bytes, length_bytes) {
            return self
                .zero_data(offset_bytes, length_bytes, true, writer)
                .await;
        }
        let bytes = self.bounds(&*self.writable()?, offset_bytes, length_bytes)?;
        boxed(self.unmap_between_holes(bytes, writer)).await
    }

    async fn unmap_between_holes(
        &self,
        bytes: Range<u64>,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        const BLOCK: u64 = IO_ALIGNMENT_BYTES as u64;
        let mut at = bytes.start;
        loop {
            let mut runs: Vec<Range<u64>> = Vec::new();
            while at < bytes.end && runs.len() < RUNS_TOGETHER {
                if writer.is_withdrawn() {
                    return Err(VolumeError::Withdrawn);
                }
                let run = self.allocation(at, bytes.end - at).await?;
                let start = (at / BLOCK * BLOCK).max(bytes.start);
                at += run.length_bytes;
                if run.allocated {
                    // In whole blocks, so that no two runs share one.
                    at = at.next_multiple_of(BLOCK).min(bytes.end);
                    match runs.last_mut() {
                        Some(last) if last.end >= start => last.end = at,
                        _ => runs.push(start..at),
                    }
                }
            }
            if !matches!(writer, Writer::Rollback | Writer::Filler) {
                self.check_not_restoring()?;
            }
            let unmaps = runs
                .iter()
                .map(|run| boxed(self.zero_data(run.start, run.end - run.start, true, writer)));
            join_all(unmaps)
                .await
                .into_iter()
                .collect::<Result<(), _>>()?;
            if at == bytes.end {
                return Ok(());
            }
        }
    }
}

impl<D> Volume<D> {
    /// What its writers and its saver share.
    pub fn guard(&self) -> &Guard<D> {
        &self.guard
    }

    /// Has the keeper and health look at it again.
    pub fn mark_changed(&self) {
        self.change_mark.note();
    }
}
