//! The limit for the active extents of all volumes of a pool, which bounds the work after a crash.
//!
//! A volume leaves a quarter of what it holds unused, up to 2 GiB. So a volume whose disk hangs cannot take the room of the
//! others. The sweep makes room before a volume has to wait.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use futures_lite::future::or;
use pool_config::VolumeRecord;
use pool_device::error::VolumeError;

use super::RegionTracker;
use super::lists::{ACTIVE_SECTORS, SECTOR_EXTENTS};
use crate::layer::Admission;
use crate::mirror::{HANG_LIMIT, Mirror};

/// The default limit in bytes.
pub const ACTIVE_BYTES: u64 = 8 << 30;

/// How often a waiting write checks whether it was withdrawn.
const WITHDRAWAL_CHECK: Duration = Duration::from_millis(5);
/// How long a write waits if a fence cannot withdraw it.
const SHORT_WAIT: Duration = Duration::from_millis(50);

/// The bytes that the volumes of a pool may keep active.
pub struct ActiveBudget {
    limit_bytes: AtomicU64,
    used_bytes: AtomicU64,
    sector_extents: AtomicUsize,
    listed_runs: AtomicUsize,
}

impl Default for ActiveBudget {
    fn default() -> Self {
        ActiveBudget {
            limit_bytes: AtomicU64::new(ACTIVE_BYTES),
            used_bytes: AtomicU64::new(0),
            sector_extents: AtomicUsize::new(SECTOR_EXTENTS),
            listed_runs: AtomicUsize::new(usize::MAX),
        }
    }
}

impl ActiveBudget {
    /// Changes the limit. The next sweeps free what exceeds it.
    pub fn set_limit(&self, bytes: u64) {
        self.limit_bytes.store(bytes, Relaxed);
    }

    /// The limit.
    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes.load(Relaxed)
    }

    /// The bytes of all active extents.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Relaxed)
    }

    /// Shortens the sectors of the active list, so that those of a small simulated volume overflow.
    pub fn set_sector_extents(&self, most: usize) {
        self.sector_extents.store(most.min(SECTOR_EXTENTS), Relaxed);
    }

    /// Shortens the missed list for the same purpose.
    pub fn set_listed_runs(&self, most: usize) {
        self.listed_runs.store(most, Relaxed);
    }
}

/// How many of a volume's latest writes have waited for a log write.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogWaits {
    writes: u64,
    waits: u64,
}

impl LogWaits {
    /// At this many writes, both counts are halved.
    const LATEST: u64 = 1024;
    /// Fewer writes say nothing, because the first ones always wait.
    const FEWEST: u64 = 100;

    #[inline]
    pub(super) fn note(&mut self, waits: bool) {
        if self.writes == Self::LATEST {
            (self.writes, self.waits) = (self.writes / 2, self.waits / 2);
        }
        self.writes += 1;
        self.waits += u64::from(waits);
    }

    /// The share of the writes to several mirrors that have waited. `None` if there were few writes.
    pub fn percent(all: impl IntoIterator<Item = LogWaits>) -> Option<u8> {
        let (writes, waits) = all
            .into_iter()
            .fold((0, 0), |sum, it| (sum.0 + it.writes, sum.1 + it.waits));
        (writes >= Self::FEWEST).then(|| (100 * waits / writes) as u8)
    }
}

/// What one volume holds of the budget. Dropping it gives that back.
#[derive(Default)]
pub(super) struct Share {
    budget: Arc<ActiveBudget>,
    bytes: u64,
}

impl Share {
    pub(super) fn take(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.budget.used_bytes.fetch_add(bytes, Relaxed);
    }

    pub(super) fn give_back(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.budget.used_bytes.fetch_sub(bytes, Relaxed);
    }

    pub(super) fn move_to(&mut self, budget: &Arc<ActiveBudget>) {
        if !Arc::ptr_eq(&self.budget, budget) {
            let bytes = self.bytes;
            self.give_back(bytes);
            self.budget = budget.clone();
            self.take(bytes);
        }
    }

    /// Whether the volume may take this much more. One that holds nothing may, because it has nothing to wait for.
    pub(super) fn allows(&self, bytes: u64) -> bool {
        self.bytes == 0
            || self.budget.used_bytes() + bytes + self.bytes.min(ACTIVE_BYTES) / 4
                <= self.budget.limit_bytes()
    }

    /// Whether the volume should make room, if it is to take this much more.
    pub(super) fn is_tight(&self, bytes: u64) -> bool {
        self.bytes > 0 && !self.is_ample(bytes)
    }

    /// Whether this much more leaves the margin that the sweep needs. The margin does not grow beyond that of the default limit.
    pub(super) fn is_ample(&self, bytes: u64) -> bool {
        let limit = self.budget.limit_bytes();
        let margin = self.bytes.min(ACTIVE_BYTES) / 2 + limit.min(ACTIVE_BYTES) / 8;
        self.budget.used_bytes() + bytes + margin <= limit
    }

    /// Whether the limit is clearly more than an active list holds. The default limit is not.
    pub(super) fn exceeds_list(&self, extent_bytes: u64) -> bool {
        let extents = (ACTIVE_SECTORS * self.sector_extents()).next_power_of_two();
        self.budget.limit_bytes() > extents as u64 * extent_bytes
    }

    pub(super) fn listed_runs(&self) -> usize {
        self.budget.listed_runs.load(Relaxed)
    }

    pub(super) fn sector_extents(&self) -> usize {
        self.budget.sector_extents.load(Relaxed)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.give_back(self.bytes);
    }
}

impl<D> RegionTracker<D> {
    /// Whether a write has to call [`Mirror::wait_for_room`]. If so, the next sweep makes room for it.
    pub(crate) fn lacks_room(&self, range: &Range<u64>) -> bool {
        self.image.lock().lacks_room(range)
    }

    /// Gives its share back to the pool, because no sweep will.
    pub(crate) fn leave_budget(&self) {
        self.image.lock().leave_budget();
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// See `Image::follow`.
    pub(crate) fn let_log_follow(&self, record: &VolumeRecord) {
        if let Some(tracker) = self.tracker.load_full().filter(|_| !self.is_closed()) {
            tracker.change(|it| it.follow(record, &self.reports.active_budget));
        }
    }

    /// The ranges that a crash would leave unsettled, in order.
    pub fn active(&self) -> Vec<Range<u64>> {
        let active = self.tracker.load_full().map(|tracker| tracker.active());
        let clipped = active
            .into_iter()
            .flatten()
            .map(|it| it.start..it.end.min(self.size_bytes()));
        clipped.filter(|it| !it.is_empty()).collect()
    }

    /// See [`LogWaits`]. They begin again when the log is empty.
    pub fn log_waits(&self) -> LogWaits {
        self.tracker
            .load()
            .as_ref()
            .map(|it| it.image().log_waits())
            .unwrap_or_default()
    }

    /// Whether the keeper should run [`Mirror::sweep`] at once.
    pub fn wants_room(&self) -> bool {
        self.tracked()
            .is_ok_and(|it| it.tracker().wants_room.load(SeqCst))
    }

    pub(crate) fn ask_for_room(&self, tracker: &RegionTracker<D>) {
        if !self.stays_dirty() && !tracker.wants_room.swap(true, SeqCst) {
            self.change_mark.note();
            self.reports.wake_keeper();
        }
    }

    /// Waits for room in the log, ahead of a write that cannot be withdrawn once it has begun.
    ///
    /// # Errors
    /// That of [`Admission::check`].
    pub async fn room_for(
        &self,
        range: Range<u64>,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        match self.tracker.load_full().filter(|it| it.lacks_room(&range)) {
            Some(tracker) => boxed(self.wait_for_room(&tracker, &range, admission)).await,
            None => Ok(()),
        }
    }

    /// Waits until the sweep has made room for a write. If the sweep cannot, the write exceeds the budget instead of failing.
    /// The caller has not locked the range yet.
    pub(crate) async fn wait_for_room(
        &self,
        tracker: &RegionTracker<D>,
        range: &Range<u64>,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        let patience = match admission.can_be_withdrawn() {
            true => HANG_LIMIT,
            false => SHORT_WAIT,
        };
        let (until, futile_sweeps) = (
            self.clock.now() + patience,
            tracker.futile_sweeps.load(SeqCst),
        );
        loop {
            let listener = tracker.changed.listen();
            let is_futile = tracker.futile_sweeps.load(SeqCst) != futile_sweeps
                || self.clock.now() >= until
                || tracker.is_retired()
                || self.is_closed()
                || self.stays_dirty();
            if is_futile || !tracker.lacks_room(range) {
                return Ok(());
            }
            self.ask_for_room(tracker);
            admission.check()?;
            or(listener, self.clock.sleep(WITHDRAWAL_CHECK)).await;
        }
    }
}
