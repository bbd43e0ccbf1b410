//! A task inside the gate. A drain waits for it.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use block::BlockDevice;
use futures_lite::future::or;
use pin_project_lite::pin_project;
use scsi::cdb::CommandId;
use volume_manager::VolumeError;
use volume_manager::volume::{Place, Work};

use super::{Task, judge};
use crate::access::{self, Row};
use crate::gate::GateWord;
use crate::lost_writes::SessionCache;
use crate::range_lock::LockedBlocks;
use crate::response::Failure;
use crate::scsi_target::commands::{self, window};
use crate::scsi_target::session::Attached;
use crate::unit::LogicalUnit;
use crate::unit::reserve::InFlight;

/// How often a task that waits for blocks checks whether it is still allowed.
const RECHECK: Duration = Duration::from_millis(20);

/// A task that is inside the gate of a logical unit. An EXTENDED COPY also enters as a READ at its source, and as a WRITE at its
/// destination.
pub(crate) struct Admitted<'a, D: BlockDevice> {
    task: &'a Task<D>,
    attached: &'a Attached<D>,
    id: CommandId,
    row: &'static Row,
    epoch: u8,
    /// The logical unit had a registration when the task was admitted.
    is_shared: bool,
    /// An I/O has been started and not completed.
    busy: Cell<bool>,
    /// It is a write that may be acknowledged before it is durable.
    needs_flush: Cell<bool>,
}

impl<'a, D: BlockDevice> Admitted<'a, D> {
    /// Enters the gate of `attached`, a logical unit of the same nexus, as if `id` had been sent there.
    pub(crate) fn enter(
        task: &'a Task<D>,
        attached: &'a Attached<D>,
        id: CommandId,
    ) -> Result<Self, Failure> {
        Self::new(task, attached, id, access::row(id, &[]))
    }

    pub(super) fn new(
        task: &'a Task<D>,
        attached: &'a Attached<D>,
        id: CommandId,
        row: &'static Row,
    ) -> Result<Self, Failure> {
        let (epoch, word) = attached.nexus.gate.enter();
        let admitted = Self {
            task,
            attached,
            id,
            row,
            epoch,
            is_shared: word.has(GateWord::REGISTRATIONS),
            busy: Cell::new(false),
            needs_flush: Cell::new(false),
        };
        admitted.judge(word)?;
        admitted.needs_flush.set(row.writes_medium());
        Ok(admitted)
    }

    fn judge(&self, word: GateWord) -> Result<(), Failure> {
        if self.task.is_aborted() {
            return Err(Failure::Aborted);
        }
        judge(self.attached, self.id, self.row, word)?;
        // A part of an EXTENDED COPY has no CDB of its own, so nothing can be copied into a mailbox.
        let own = self.id == self.task.id && std::ptr::eq(self.attached, &**self.task.attached());
        let cdb = own.then_some(&self.task.cdb);
        window::contains(self.attached, word, self.row, cdb)
    }

    /// The logical unit.
    pub(crate) fn unit(&self) -> &Arc<LogicalUnit<D>> {
        &self.attached.unit
    }

    /// The write cache of the logical unit, as this initiator knows it.
    pub(crate) fn cache(&self) -> &SessionCache {
        &self.attached.cache
    }

    /// Whether this is a write that must keep other commands out of its blocks.
    ///
    /// The page cache lets a read return a part of a write that runs at the same time. Only guests that share a volume read
    /// what is being written, and those register. So other volumes do not pay for this.
    #[inline]
    pub(crate) fn must_exclude(&self) -> bool {
        self.is_shared && self.row.writes_medium() && self.unit().volume.answers_now()
    }

    /// Shares the blocks with other ordinary transfers, against COMPARE AND WRITE and the like. A write that
    /// [must exclude](Self::must_exclude) them gets its blocks for itself.
    pub(crate) async fn share(&self, lba: u64, blocks: u64) -> Result<LockedBlocks<'_>, Failure> {
        let Attached { unit, nexus, .. } = self.attached;
        if self.must_exclude() {
            return Box::pin(self.while_allowed(unit.ranges.exclusive(lba, blocks))).await;
        }
        match unit.ranges.try_shared(&nexus.transfers, lba, blocks) {
            Some(range) => Ok(range),
            // The future is boxed, so that it does not enlarge ordinary I/O.
            None => Box::pin(self.while_allowed(unit.ranges.shared(lba, blocks))).await,
        }
    }

    /// Waits for blocks that another task has, unless this one is refused meanwhile. The other task may be waiting for a
    /// snapshot, and a fence must not wait for that.
    pub(crate) async fn while_allowed<T>(
        &self,
        waiting: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        let refused = async {
            loop {
                self.unit().shared.runtime.sleep(RECHECK).await;
                self.recheck()?;
            }
        };
        or(async { Ok(waiting.await) }, refused).await
    }

    /// Says whether the task is refused by now. A write that waits for a snapshot is withdrawn then.
    pub(crate) fn is_refused(&self) -> impl Fn() -> bool {
        || self.recheck().is_err()
    }

    /// Notes that this write is durable when it is acknowledged, or has failed. So a lost cache cannot break a promise about it.
    pub(crate) fn leave_cache_clean(&self) {
        self.needs_flush.set(false);
    }

    /// What the initiator is told of a change of the medium that has failed at `lba`.
    pub(crate) fn write_failure(&self, error: &VolumeError, lba: u64) -> Failure {
        self.leave_cache_clean();
        match (error, self.recheck()) {
            (VolumeError::Withdrawn, Err(failure)) => failure,
            (VolumeError::NoSlot { .. }, _) => Failure::NoSpace {
                lun: self.unit().lun,
            },
            _ => commands::medium_failure(error, lba, true),
        }
    }

    /// What the initiator is told of a read that has failed at `lba`.
    pub(crate) fn read_failure(&self, error: &VolumeError, lba: u64) -> Failure {
        match (error, self.recheck()) {
            (VolumeError::Withdrawn, Err(failure)) => failure,
            _ => commands::medium_failure(error, lba, false),
        }
    }

    /// Checks the gate again, between the parts of a long command.
    pub(crate) fn recheck(&self) -> Result<(), Failure> {
        self.judge(self.attached.nexus.gate.word())
    }

    /// Waits until the disks have room for an operation, unless the task is refused meanwhile. A mailbox has heartbeats and
    /// claims, which do not wait.
    pub(crate) async fn wait_for_disks(
        &self,
        work: Work,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Option<Place>, Failure> {
        if self.attached.nexus.gate.word().has(GateWord::WINDOWED) {
            return Ok(None);
        }
        self.unit()
            .volume
            .wait_for_disks(work, offset_bytes, length_bytes, || self.recheck())
            .await
    }

    /// Runs one device operation.
    pub(crate) fn io<F: Future>(&self, operation: F) -> Io<'_, F> {
        Io {
            operation,
            busy: &self.busy,
        }
    }
}

impl<D: BlockDevice> InFlight for Admitted<'_, D> {
    fn io<F: Future>(&self, operation: F) -> impl Future<Output = F::Output> {
        Admitted::io(self, operation)
    }
}

pin_project! {
    /// See [`Admitted::io`]. An async block would store the operation twice.
    pub(crate) struct Io<'a, F> {
        #[pin]
        operation: F,
        busy: &'a Cell<bool>,
    }
}

impl<F: Future> Future for Io<'_, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let polled = this.operation.poll(context);
        this.busy.set(polled.is_pending());
        polled
    }
}

impl<D: BlockDevice> Drop for Admitted<'_, D> {
    fn drop(&mut self) {
        if self.needs_flush.get() {
            self.attached.cache.shared.note_write();
        }
        if self.busy.get() {
            // The operation may still be running in the device. To leave the gate now would let a fence be
            // answered before it lands, so the fence has to wait forever.
            tracing::error!("a task was dropped while its I/O was in flight");
            return;
        }
        self.attached.nexus.gate.leave(self.epoch);
    }
}
