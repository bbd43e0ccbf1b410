//! Limits the memory of a connection's commands, so that no volume holds up another.
//!
//! All volumes of a connection share one limit. A volume whose disk hangs soon uses all of it, so every volume may also use a
//! small reserve beyond the limit. A command that does not fit waits without a buffer, and the connection keeps receiving.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use block::BlockDevice;
use event_listener::Event;
use logical_unit::Task;

use crate::memory::{SMALL_COMMAND_BYTES, SMALL_TRANSFERS_BYTES};

/// A volume whose commands use less memory than this may start another command even if the connection's limit is reached. This is
/// the volume's *reserve*.
const RESERVE_BYTES: usize = 2 << 20;
/// Once all commands together use this multiple of the connection's limit, no volume may exceed the limit any more, not even with
/// its [reserve](RESERVE_BYTES).
const LIMITS_MAX: usize = 4;
/// Reads up to this length do not count against the budget. Their memory is bounded by the connection's queue depth.
const SMALL_READ_BYTES: usize = 128 << 10;
/// The memory limit for the running tasks of volumes or tenants with a rate limit. A task counts once the rate limit has let it
/// pass.
const RELEASED_MAX_BYTES: usize = 16 << 20;
/// Each task counts as at least this many bytes against [`RELEASED_MAX_BYTES`]. So at most 128 such tasks run at once, as without
/// a rate limit.
const TASK_BYTES: usize = RELEASED_MAX_BYTES / 128;

#[derive(Default)]
struct Total {
    bytes: Cell<usize>,
    waiters: Cell<usize>,
    changed: Event,
    is_closed: Cell<bool>,
}

impl Total {
    fn wake(&self) {
        if self.waiters.get() > 0 {
            self.changed.notify(usize::MAX);
        }
    }
}

#[derive(Default)]
struct Volume {
    bytes: Cell<usize>,
    waiters: Cell<usize>,
    /// Orders the waiting commands. The first one in line holds the lock.
    queue: async_lock::Mutex<()>,
}

/// A command's part of a budget. Dropping it returns the bytes.
pub(crate) struct Share {
    total: Rc<Total>,
    volume: Rc<Volume>,
    bytes: usize,
}

impl Drop for Share {
    fn drop(&mut self) {
        self.total.bytes.set(self.total.bytes.get() - self.bytes);
        self.volume.bytes.set(self.volume.bytes.get() - self.bytes);
        self.total.wake();
    }
}

/// Adds one to a count, until it is dropped.
struct Counted<'a>(&'a Cell<usize>);

impl<'a> Counted<'a> {
    fn new(count: &'a Cell<usize>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// One memory limit of a connection. The connection's unsent output counts against it too.
pub(crate) struct Budget {
    limit_bytes: usize,
    /// Whether the connection has [small buffers](crate::memory). The limit is then [`SMALL_TRANSFERS_BYTES`]. The cap on the
    /// volumes' reserves is still computed from `limit_bytes`.
    is_small: Cell<bool>,
    total: Rc<Total>,
    /// By LUN.
    volumes: RefCell<BTreeMap<u16, Rc<Volume>>>,
}

impl Budget {
    fn new(limit_bytes: usize) -> Self {
        Self {
            limit_bytes,
            is_small: Cell::new(false),
            total: Rc::default(),
            volumes: RefCell::default(),
        }
    }

    fn volume(&self, lun: u16) -> Rc<Volume> {
        self.volumes.borrow_mut().entry(lun).or_default().clone()
    }

    fn share(&self, volume: &Rc<Volume>, bytes: usize, output_bytes: usize) -> Option<Share> {
        // Cap the size at the limit, because an initiator may announce a larger transfer than any command returns.
        let (bytes, total_bytes) = (bytes.min(self.limit_bytes), self.total.bytes.get());
        let limit_bytes = match self.is_small.get() {
            true => SMALL_TRANSFERS_BYTES,
            false => self.limit_bytes,
        };
        let has_reserve = volume.bytes.get() < RESERVE_BYTES
            && output_bytes < limit_bytes
            && total_bytes < LIMITS_MAX * self.limit_bytes;
        let fits = total_bytes + output_bytes + bytes <= limit_bytes;
        (fits || has_reserve || self.total.is_closed.get()).then(|| {
            self.total.bytes.set(total_bytes + bytes);
            volume.bytes.set(volume.bytes.get() + bytes);
            Share {
                total: self.total.clone(),
                volume: volume.clone(),
                bytes,
            }
        })
    }

    /// Takes a share, unless the command would have to wait.
    pub(crate) fn try_take(&self, lun: u16, bytes: usize, output_bytes: usize) -> Option<Share> {
        let volume = self.volume(lun);
        match volume.waiters.get() {
            0 => self.share(&volume, bytes, output_bytes),
            _ => None,
        }
    }

    /// Waits for a share, behind the other commands of the same volume.
    pub(crate) async fn take(
        &self,
        lun: u16,
        bytes: usize,
        output_bytes: impl Fn() -> usize,
    ) -> Share {
        let volume = self.volume(lun);
        let _counted = [&volume.waiters, &self.total.waiters].map(Counted::new);
        let _next = volume.queue.lock().await;
        loop {
            // Everything runs on one thread, so nothing can change between the check and the wait.
            if let Some(share) = self.share(&volume, bytes, output_bytes()) {
                return share;
            }
            self.total.changed.listen().await;
        }
    }
}

/// The budgets of one connection.
pub(crate) struct Budgets {
    /// For large reads, and for the writes whose data an NVMe queue asks for.
    pub(crate) transfers: Budget,
    /// For the tasks that a rate limit has let pass. Without this budget, a whole backlog of tasks could start at once. A fence
    /// would then have to wait for all of them, and all their reads would allocate buffers at the same time.
    released: Budget,
}

impl Budgets {
    /// `limit_bytes` is the limit of [`Budgets::transfers`].
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self {
            transfers: Budget::new(limit_bytes),
            released: Budget::new(RELEASED_MAX_BYTES),
        }
    }

    /// Lowers the limits. Call it before the first command.
    pub(crate) fn use_small_buffers(&self) {
        self.transfers.is_small.set(true);
        self.released.is_small.set(true);
    }

    /// Wakes the waiting commands after output was sent, because they may fit now.
    #[inline]
    pub(crate) fn output_sent(&self) {
        self.transfers.total.wake();
        self.released.total.wake();
    }

    /// Ends all waits. Call it only when the connection's tasks have been aborted.
    pub(crate) fn close(&self) {
        self.transfers.total.is_closed.set(true);
        self.released.total.is_closed.set(true);
        self.output_sent();
    }

    /// Whether a task that has no rate limit counts against the memory budget, and so must call [`Budgets::wait`].
    pub(crate) fn counts<D: BlockDevice>(&self, task: &Task<D>) -> bool {
        task.data_in_bytes() > SMALL_READ_BYTES as u64 || !self.allows_batch(task)
    }

    /// Whether a task may run in a batch with other commands. Reads in a batch do not count against the budget, so a connection
    /// with small buffers keeps its larger reads out of batches.
    pub(crate) fn allows_batch<D: BlockDevice>(&self, task: &Task<D>) -> bool {
        !self.transfers.is_small.get()
            || task.data_in_bytes() <= SMALL_COMMAND_BYTES as u64
            || task.is_fence_or_inquiry()
    }

    /// Waits for the rate limits if the task `is_limited`, and then for memory. Commands on reservations wait for neither.
    ///
    /// A task takes its share of the budget only when its SCSI task attribute, such as ORDERED, lets it start. Otherwise it could
    /// wait for an earlier task while it holds the memory that the earlier task needs.
    pub(crate) async fn wait<D: BlockDevice>(
        &self,
        task: &mut Task<D>,
        data: &[u8],
        is_limited: bool,
        output_bytes: impl Fn() -> usize,
    ) -> Option<Share> {
        if is_limited && !task.wait_for_limits(data).await {
            return None;
        }
        let task = &*task;
        let read_bytes = usize::try_from(task.data_in_bytes()).unwrap_or(usize::MAX);
        let (budget, bytes) = match is_limited {
            true => (&self.released, read_bytes.max(data.len()).max(TASK_BYTES)),
            false => (&self.transfers, read_bytes),
        };
        let mut share = None;
        let taking = async {
            task.turn().await;
            share = Some(budget.take(task.lun(), bytes, output_bytes).await);
        };
        match is_limited {
            true => task.wait_behind(data, taking).await,
            false => task.wait_to_read(taking).await,
        }
        share
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_lite::future::{block_on, poll_once};

    use super::*;

    const MIB: usize = 1 << 20;

    fn fill(budget: &Budget, lun: u16, bytes: usize, output_bytes: usize) -> Vec<Share> {
        std::iter::from_fn(|| budget.try_take(lun, bytes, output_bytes)).collect()
    }

    #[test]
    fn a_volume_gets_only_as_much_as_there_is_room_for() {
        for (bytes, output_bytes, at_once) in [
            (TASK_BYTES, 0, 128),
            (MIB, 0, 16),
            (MIB, 12 * MIB, 4),
            (usize::MAX, 0, 1),
        ] {
            let budget = Budget::new(16 * MIB);
            let mut running = fill(&budget, 0, bytes, output_bytes);
            assert_eq!(running.len(), at_once);
            let mut next = pin!(budget.take(0, bytes, || output_bytes));
            assert!(block_on(poll_once(&mut next)).is_none());
            running.pop();
            assert!(
                budget.try_take(0, 1, output_bytes).is_none(),
                "a later command would overtake the one that waits"
            );
            assert!(block_on(poll_once(&mut next)).is_some());
        }
    }

    #[test]
    fn other_volumes_have_a_reserve_and_all_reserves_are_bounded() {
        let budget = Budget::new(16 * MIB);
        let all: Vec<_> = (0..100).map(|lun| fill(&budget, lun, MIB, 0)).collect();
        assert_eq!([all[0].len(), all[1].len(), all[24].len()], [16, 2, 2]);
        assert_eq!(all.iter().map(Vec::len).sum::<usize>(), 64);
    }

    #[test]
    fn small_buffers_run_fewer_transfers_but_shut_out_no_volume() {
        let budgets = Budgets::new(16 * MIB);
        budgets.use_small_buffers();
        let all: Vec<_> = (0..20)
            .map(|lun| fill(&budgets.transfers, lun, MIB, 0))
            .collect();
        assert!(all.iter().all(|running| running.len() == 2));
        assert_eq!(fill(&budgets.transfers, 20, 32 * MIB, 0).len(), 1);
        assert!(fill(&budgets.transfers, 21, MIB, 2 * MIB).is_empty());
    }

    #[test]
    fn nothing_starts_while_the_initiator_does_not_read() {
        let (budgets, output_bytes) = (Budgets::new(16 * MIB), Cell::new(16 * MIB));
        let take = || budgets.transfers.take(0, MIB, || output_bytes.get());
        let (mut first, mut second) = (pin!(take()), pin!(take()));
        assert!(block_on(poll_once(&mut first)).is_none());
        output_bytes.set(0);
        budgets.output_sent();
        assert!(block_on(poll_once(&mut first)).is_some());
        output_bytes.set(16 * MIB);
        assert!(block_on(poll_once(&mut second)).is_none());
        budgets.close();
        assert!(block_on(poll_once(&mut second)).is_some());
    }
}
