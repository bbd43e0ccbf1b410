//! Where a task waits for the rate limits of its volume and of its tenant. It waits before the gate, so no fence waits for it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use block::BlockDevice;
use bytes::BytesMut;
use futures_lite::future::{or, poll_once};
use scsi::cdb::Cdb;

use super::session::Attached;
use super::task::Task;
use crate::gate::GateWord;
use crate::limiter::{Cost, Limiter};

/// How often a waiting task notices a new limit, or that it was fenced.
const RECHECK: Duration = Duration::from_millis(20);

/// How much write data all sessions of a tenant, or of the provider, may have [set aside](Task::set_aside).
const ASIDE_MAX_BYTES: usize = 512 << 20;

/// How much a session may set aside in any case, so that the backlog of its victim cannot keep it from fencing.
const ASIDE_OF_SESSION_BYTES: usize = 32 << 20;

/// The share of a task in what may be set aside.
pub(super) struct Aside<D: BlockDevice> {
    attached: Arc<Attached<D>>,
    bytes: usize,
}

impl<D: BlockDevice> Drop for Aside<D> {
    fn drop(&mut self) {
        self.attached.nexus.tasks.end_aside(self.bytes);
        self.attached
            .node
            .limiter
            .aside_bytes
            .fetch_sub(self.bytes, Relaxed);
    }
}

impl<D: BlockDevice> Attached<D> {
    /// Whether a limit applies here. The heartbeats in a mailbox are never delayed.
    pub(crate) fn is_limited(&self) -> bool {
        (self.unit.limiter.is_on() || self.node.limiter.is_on())
            && !self.nexus.gate.word().has(GateWord::WINDOWED)
    }
}

impl<D: BlockDevice> Task<D> {
    /// Whether [`Task::wait_for_limits`] may have to wait.
    pub fn is_limited(&self) -> bool {
        self.attached().is_limited() && !self.is_charged
    }

    /// Whether the transport may leave this task and its `data` out of its flow control, until the task ends. Tasks that wait
    /// for a limit then do not fill the command window, so a PREEMPT of the same session does not wait behind them.
    pub fn set_aside(&mut self, data: &BytesMut) -> bool {
        self.is_limited() && self.cost(data).is_some() && self.take_aside_share(data.capacity())
    }

    /// Counts the task and the `bytes` of its data among those that are set aside. Returns false if there are too many.
    pub(super) fn take_aside_share(&mut self, bytes: usize) -> bool {
        let attached = self.attached();
        let Some(of_session) = attached.nexus.tasks.set_aside(bytes) else {
            return false;
        };
        let of_node = attached.node.limiter.aside_bytes.fetch_add(bytes, Relaxed) + bytes;
        let aside = Aside {
            attached: attached.clone(),
            bytes,
        };
        let fits = bytes == 0 || of_session <= ASIDE_OF_SESSION_BYTES || of_node <= ASIDE_MAX_BYTES;
        self.aside = fits.then(|| Box::new(aside));
        self.aside.is_some()
    }

    /// Waits until the rate limits let the task start, or until it is refused. [`Task::execute`] does this if the transport has
    /// not. Returns false for a command that must not wait for others afterwards: a heartbeat, or one that is free of limits.
    pub async fn wait_for_limits(&mut self, data: &[u8]) -> bool {
        let cost = self.cost(data);
        if let Some(cost) = cost.filter(|_| self.is_limited()) {
            self.pay(self.attached(), cost).await;
        }
        self.is_charged = true;
        cost.is_some_and(|cost| !matches!(cost, Cost::Heartbeat(_)))
    }

    /// Waits for something that may in turn wait for a limit, such as an older session, or until the task is aborted. Meanwhile
    /// a task that limits apply to counts as held back, so that no fence of a later session waits for it.
    pub async fn wait_behind(&self, data: &[u8], other: impl Future<Output = ()>) {
        let mut other = pin!(other);
        if poll_once(other.as_mut()).await.is_some() {
            return;
        }
        match self.attached().is_limited() && self.cost(data).is_some() {
            true => self.hold_until(other).await,
            false => or(other, self.until_aborted()).await,
        }
    }

    /// Counts as held back until `released` is ready or the task is aborted.
    pub(crate) async fn hold_until(&self, released: impl Future<Output = ()>) {
        self.set_held(true);
        or(released, self.until_aborted()).await;
        self.set_held(false);
    }

    /// `None` for commands that do not touch the medium, such as all commands on reservations.
    fn cost(&self, data: &[u8]) -> Option<Cost> {
        let unit = &self.attached().unit;
        let bytes = |blocks: u32| u64::from(blocks) << unit.block_shift;
        Some(match &self.cdb {
            Cdb::Read(it) | Cdb::Write(it) | Cdb::OrWrite16(it) => {
                Cost::Transfer(bytes(it.length_blocks))
            }
            Cdb::Verify(it) | Cdb::WriteAndVerify(it) => Cost::Transfer(bytes(it.length_blocks)),
            Cdb::CompareAndWrite(it) if it.length_blocks == 1 => {
                Cost::Heartbeat(self.plan.data_out_bytes)
            }
            Cdb::CompareAndWrite(_) | Cdb::WriteAtomic16(_) => {
                Cost::Transfer(self.plan.data_out_bytes)
            }
            Cdb::WriteSame(it) if it.unmap && unit.deallocates() && block::is_zero(data) => {
                Cost::Deallocation(bytes(it.length_blocks))
            }
            Cdb::WriteSame(it) => Cost::Transfer(bytes(it.length_blocks)),
            Cdb::Unmap(_) if !unit.deallocates() => Cost::Transfer(0),
            // After a header of 8 bytes, each descriptor has its number of blocks in bytes 8 to 11 (SBC-3 5.28.2).
            Cdb::Unmap(_) => {
                let descriptors = data.get(8..).unwrap_or_default().chunks_exact(16);
                Cost::Deallocation(
                    descriptors
                        .map(|it| bytes(u32::from_be_bytes([it[8], it[9], it[10], it[11]])))
                        .sum(),
                )
            }
            Cdb::Sanitize(_) => Cost::Deallocation(unit.capacity_blocks() << unit.block_shift),
            Cdb::SynchronizeCache(_) | Cdb::GetLbaStatus(_) => Cost::Transfer(0),
            // EXTENDED COPY pays at each of its ends.
            _ => return None,
        })
    }

    /// Charges the volume of `attached` and its tenant. Only one task of a volume is in the tenant's queue, so its volumes take
    /// turns.
    pub(crate) async fn pay(&self, attached: &Attached<D>, cost: Cost) {
        let runtime = &attached.unit.shared.runtime;
        let charge = async |limiter: &Limiter| {
            while limiter.is_on() && self.allowed().is_ok() {
                let now = runtime.now();
                let Err(wait) = limiter.take(cost, now) else {
                    return;
                };
                runtime.sleep(wait.min(RECHECK)).await;
                limiter.note_wait(runtime.now().saturating_duration_since(now));
            }
        };
        let paid = async {
            let _volume = attached.unit.limiter.queue(cost).lock().await;
            charge(&attached.unit.limiter).await;
            let _tenant = attached.node.limiter.queue(cost).lock().await;
            charge(&attached.node.limiter).await;
        };
        self.hold_until(pin!(paid)).await;
    }
}
