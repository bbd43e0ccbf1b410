//! A change of a thin volume that finds no space leaves the gate, waits, and is repeated.
//!
//! Meanwhile it has no I/O in flight and holds no blocks, so no drain and no read waits for it. Repeating it is safe: a write of
//! one part changes nothing unless it has all its space, COMPARE AND WRITE and WRITE ATOMIC have one part, and EXTENDED COPY
//! continues where it stopped.
//!
//! The answer is never SPACE ALLOCATION IN PROGRESS. Windows gives up after four tries, and QEMU reports an I/O error instead of
//! pausing its guest.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use bytes::Bytes;
use futures_lite::future::or;
use scsi::{Sense, Status};

use super::Task;
use crate::chunk::CHUNK_BYTES;
use crate::response::Failure;
use crate::scsi_target::commands::Reply;
use crate::scsi_target::session::Attached;

/// How long a command waits for space. Linux gives a command 30 s.
const PATIENCE: Duration = Duration::from_secs(20);
/// How often a waiting task checks whether it was fenced.
const RECHECK: Duration = Duration::from_millis(100);
/// The pause after another write has taken the space first.
const PAUSE: Duration = Duration::from_millis(10);

impl<D: BlockDevice> Task<D> {
    /// Repeats a command that has found no space on `lun`, until it finds some or has waited too long.
    pub(super) async fn repeat_with_space(
        &mut self,
        mut lun: u16,
        data: Bytes,
        memory_bytes: usize,
        on_aside: impl FnOnce(),
    ) -> Result<Reply, Failure> {
        if self.aside.is_some() || self.take_aside_share(memory_bytes) {
            on_aside();
        } else if self.copied_bytes.get().is_none_or(|bytes| bytes == 0) {
            // In the command window it would keep a PREEMPT waiting. But an initiator must not repeat half a copy.
            return Err(match self.attached_to(lun)?.unit.is_pool_full() {
                // QEMU turns a lasting TASK SET FULL into an I/O error, and does not pause its guest.
                true => Sense::space_allocation_failed().into(),
                false => Failure::Status(Status::TaskSetFull),
            });
        }
        let runtime = self.attached().unit.shared.runtime.clone();
        let mut deadline = pin!(runtime.sleep(PATIENCE));
        loop {
            let destination = self.attached_to(lun)?;
            self.wait_for_space(&destination, deadline.as_mut()).await?;
            self.check_never_fenced(&destination)?;
            match self.run(data.clone()).await {
                Err(Failure::NoSpace { lun: next }) => lun = next,
                result => return result,
            }
            runtime.sleep(PAUSE).await;
        }
    }

    /// A logical unit of the same session. Only EXTENDED COPY writes to another one than its own.
    fn attached_to(&self, lun: u16) -> Result<Arc<Attached<D>>, Failure> {
        let own = self.attached();
        if lun == own.unit.lun {
            return Ok(own.clone());
        }
        let session = own.node.session(&own.nexus.nexus);
        let found = session.and_then(|session| session.visible(lun));
        found.ok_or_else(|| Sense::space_allocation_failed().into())
    }

    async fn wait_for_space(
        &self,
        destination: &Attached<D>,
        deadline: impl Future<Output = ()>,
    ) -> Result<(), Failure> {
        let unit = &destination.unit;
        let too_late = async {
            deadline.await;
            Err(Sense::space_allocation_failed().into())
        };
        let refused = async {
            loop {
                self.allowed()?;
                self.check_never_fenced(destination)?;
                or(unit.shared.runtime.sleep(RECHECK), self.until_aborted()).await;
            }
        };
        let found = async {
            let length_bytes = self.plan.data_out_bytes.min(CHUNK_BYTES as u64);
            unit.volume.wait_for_slot(length_bytes).await;
            Ok(())
        };
        self.set_held(true);
        let result = or(refused, or(too_late, found)).await;
        self.set_held(false);
        result
    }
}
