//! The limit for the active extents of all volumes of a pool, which bounds the work after a crash.
//!
//! The first 8 GiB of the limit are for ordinary extents, and the rest is for [wide regions](super::image). Of the former, a
//! volume leaves a quarter of what it holds unused. So a volume whose disk hangs cannot take the room of the others. The sweep
//! makes room before a volume has to wait.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use futures_lite::future::or;
use parking_lot::Mutex;
use pool_config::VolumeRecord;
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::RegionTracker;
use super::lists::SECTOR_EXTENTS;
use crate::layer::Admission;
use crate::mirror::{HANG_LIMIT, Mirror};

/// The default limit in bytes.
pub const ACTIVE_BYTES: u64 = 8 << 30;

/// How often a waiting write checks whether it was withdrawn.
const WITHDRAWAL_CHECK: Duration = Duration::from_millis(5);
/// How long a write waits if a fence cannot withdraw it.
const SHORT_WAIT: Duration = Duration::from_millis(50);
/// After [`ActiveBudget::narrow`], no region becomes wide for this long. The pool is closed by then, or stays open after all.
const STAYS_NARROW: Duration = Duration::from_secs(60);

/// The bytes that the volumes of a pool may keep active.
pub struct ActiveBudget {
    limit_bytes: AtomicU64,
    /// The part of the limit that is for ordinary extents, at most.
    ordinary_limit_bytes: AtomicU64,
    ordinary_bytes: AtomicU64,
    wide_bytes: AtomicU64,
    is_unlimited: AtomicBool,
    servers_keep_lists: AtomicBool,
    has_failover: AtomicBool,
    times: Mutex<Times>,
    /// The volumes that announce their writes, each with its latest [run](block::Announcement::run). The other servers rely on
    /// that until the term ends, even if the volume is opened again.
    announcing: Mutex<BTreeMap<Uuid, u64>>,
    sector_extents: AtomicUsize,
    listed_runs: AtomicUsize,
}

struct Times {
    /// How long a wide region stays in the log without a write.
    wide_age: Duration,
    /// No region stays wide before this time.
    narrow_until: Duration,
}

impl Default for ActiveBudget {
    fn default() -> Self {
        ActiveBudget {
            limit_bytes: AtomicU64::new(ACTIVE_BYTES),
            ordinary_limit_bytes: AtomicU64::new(ACTIVE_BYTES),
            ordinary_bytes: AtomicU64::new(0),
            wide_bytes: AtomicU64::new(0),
            is_unlimited: AtomicBool::new(false),
            servers_keep_lists: AtomicBool::new(false),
            has_failover: AtomicBool::new(false),
            times: Mutex::new(Times {
                wide_age: Duration::from_secs(600),
                narrow_until: Duration::ZERO,
            }),
            announcing: Mutex::default(),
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

    /// Sets whether the limit is lifted for the volumes that a standby could take over exactly.
    pub fn set_unlimited(&self, is_unlimited: bool) {
        self.is_unlimited.store(is_unlimited, Relaxed);
    }

    /// See [`ActiveBudget::set_unlimited`].
    pub fn is_unlimited(&self) -> bool {
        self.is_unlimited.load(Relaxed)
    }

    /// Notes whether all servers of the pool keep [lists of announced writes](block::Announced).
    pub fn set_servers_keep_lists(&self, all_do: bool) {
        self.servers_keep_lists.store(all_do, Relaxed);
    }

    /// Notes whether three computers with local disks vote. With fewer, no standby can take over.
    pub fn set_has_failover(&self, has_failover: bool) {
        self.has_failover.store(has_failover, Relaxed);
    }

    /// Whether there are wide regions, and a standby that could take them over exactly.
    pub fn relies_on_standby(&self) -> bool {
        self.wide_bytes() > 0
            && self.has_failover.load(Relaxed)
            && self.servers_keep_lists.load(Relaxed)
    }

    /// Has the sweeps take all wide regions out of the logs, because the pool is about to be closed.
    pub fn narrow(&self, now: Duration) {
        self.times.lock().narrow_until = now + STAYS_NARROW;
    }

    /// The bytes of all active extents, including the wide regions.
    pub fn used_bytes(&self) -> u64 {
        self.ordinary_bytes.load(Relaxed) + self.wide_bytes()
    }

    /// The bytes of all wide regions.
    pub fn wide_bytes(&self) -> u64 {
        self.wide_bytes.load(Relaxed)
    }

    fn ordinary_limit_bytes(&self) -> u64 {
        let most_bytes = self.ordinary_limit_bytes.load(Relaxed);
        self.limit_bytes().min(most_bytes)
    }

    /// Lets the regions of a small simulated volume become wide, and leave the log sooner.
    pub fn set_small(&self, ordinary_limit_bytes: u64, wide_age: Duration) {
        self.ordinary_limit_bytes
            .store(ordinary_limit_bytes, Relaxed);
        self.times.lock().wide_age = wide_age;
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
    ordinary_bytes: u64,
    wide_bytes: u64,
}

impl Share {
    /// Its own count of wide regions or of ordinary extents, and that of the pool.
    fn counts(&mut self, is_wide: bool) -> (&mut u64, &AtomicU64) {
        match is_wide {
            true => (&mut self.wide_bytes, &self.budget.wide_bytes),
            false => (&mut self.ordinary_bytes, &self.budget.ordinary_bytes),
        }
    }

    pub(super) fn take(&mut self, bytes: u64, is_wide: bool) {
        let (own, all) = self.counts(is_wide);
        *own += bytes;
        all.fetch_add(bytes, Relaxed);
    }

    pub(super) fn give_back(&mut self, bytes: u64, is_wide: bool) {
        let (own, all) = self.counts(is_wide);
        *own -= bytes;
        all.fetch_sub(bytes, Relaxed);
    }

    pub(super) fn move_to(&mut self, budget: &Arc<ActiveBudget>) {
        if !Arc::ptr_eq(&self.budget, budget) {
            let mut moved = Share::default();
            moved.budget = budget.clone();
            moved.take(self.ordinary_bytes, false);
            moved.take(self.wide_bytes, true);
            *self = moved;
        }
    }

    /// The ordinary extents of the pool, and their limit.
    fn ordinary(&self) -> (u64, u64) {
        let used_bytes = self.budget.ordinary_bytes.load(Relaxed);
        (used_bytes, self.budget.ordinary_limit_bytes())
    }

    /// Whether the volume may take this much more. One that holds nothing may, because it has nothing to wait for.
    pub(super) fn allows(&self, bytes: u64) -> bool {
        let (used, limit) = self.ordinary();
        self.ordinary_bytes == 0 || used + bytes + self.ordinary_bytes / 4 <= limit
    }

    /// Whether the volume should make room, if it is to take this much more.
    pub(super) fn is_tight(&self, bytes: u64) -> bool {
        let (used, limit) = self.ordinary();
        self.ordinary_bytes > 0 && used + bytes + self.ordinary_bytes / 2 + limit / 8 > limit
    }

    /// Whether the ordinary extents of the pool take so much that a sweep would soon have to make room.
    pub(super) fn is_crowded(&self) -> bool {
        let (used, limit) = self.ordinary();
        used >= limit / 2
    }

    pub(super) fn has_wide(&self) -> bool {
        self.wide_bytes > 0
    }

    /// The most that the wide regions of the pool may take while this volume keeps its own or adds one.
    pub(super) fn wide_limit_bytes(&self, is_protected: bool) -> u64 {
        match is_protected && self.budget.is_unlimited() && self.budget.has_failover.load(Relaxed) {
            true => u64::MAX,
            false => (self.budget.limit_bytes()).saturating_sub(self.budget.ordinary_limit_bytes()),
        }
    }

    pub(super) fn wide_bytes_of_pool(&self) -> u64 {
        self.budget.wide_bytes()
    }

    /// How long a wide region stays in the log without a write. `None` while the logs are to be narrow.
    pub(super) fn wide_age(&self, now: Duration) -> Option<Duration> {
        let times = self.budget.times.lock();
        (now >= times.narrow_until).then_some(times.wide_age)
    }

    pub(super) fn servers_keep_lists(&self) -> bool {
        self.budget.servers_keep_lists.load(Relaxed)
    }

    /// Begins a new run of announcements, if the volume `begins` to announce or has done so before.
    pub(super) fn next_run(&self, volume: Uuid, begins: bool) -> Option<u64> {
        let mut runs = self.budget.announcing.lock();
        let run = runs.get(&volume).map(|it| it + 1).or(begins.then_some(0))?;
        runs.insert(volume, run);
        Some(run)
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
        self.give_back(self.ordinary_bytes, false);
        self.give_back(self.wide_bytes, true);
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
