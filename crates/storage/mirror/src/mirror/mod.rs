//! The bottom layer, which keeps the data in one copy or in several. The code and the on-disk format call a copy a *plex*.
//!
//! A volume with one copy, no [checksums] and no job has a [`Layout`] without a tracker. Its requests are translated and go to
//! the device, with no lock and no log. Any other volume has a [`regions::RegionTracker`] beside its layout, and its requests go
//! through the write table and the region log (`write`, `read`). One path for both would cost a plain volume a quarter of its
//! cached 4 KiB writes, and a tenth of its direct ones.

mod absence;
mod announce;
mod atomic_io;
pub mod atomic_write;
mod awaited;
mod bad_sectors;
pub mod checksums;
mod control;
mod durability;
mod examine;
mod for_thin;
mod io;
mod judge;
mod late_reads;
mod layer;
mod layout;
pub mod map_sectors;
mod plex_fan_out;
mod plexes;
mod read;
mod refusal;
pub mod regions;
pub mod reports;
mod takeover;
mod write;
mod write_cache;
mod write_table;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use arc_swap::{ArcSwap, ArcSwapOption};
use block::{BlockDevice, Clock};
use pool_config::VolumeRecord;
use pool_config::change_marks::ChangeMark;
use pool_device::error::VolumeError;
use uuid::Uuid;

use crate::layer::Context;
use crate::translate::Map;
use atomic_write::IntentSlots;
use awaited::AllAwaited;
use durability::Durability;
use layout::Generations;
use plexes::Plexes;
use refusal::Refusals;
use regions::RegionTracker;
use reports::Reports;
use write_table::WriteTable;

pub use awaited::Awaited;
pub use control::ClientLoad;
pub use layout::Layout;
pub use plex_fan_out::HANG_LIMIT;
pub use refusal::is_refusal;
pub use write_cache::WriteCache;

/// A layout in use. In the common case it does not touch the layout's reference count.
pub struct LayoutGuard<D>(arc_swap::Guard<Option<Arc<Layout<D>>>>);

impl<D> LayoutGuard<D> {
    /// Takes a reference count, for a request that will wait. A thread has only a few uncounted guards, and loading is slow when
    /// all are in use.
    pub fn counted(self) -> Self {
        LayoutGuard(arc_swap::Guard::from_inner(arc_swap::Guard::into_inner(
            self.0,
        )))
    }
}

impl<D> std::ops::Deref for LayoutGuard<D> {
    type Target = Layout<D>;

    fn deref(&self) -> &Layout<D> {
        match &*self.0 {
            Some(layout) => layout,
            // `Mirror::layout` is the only constructor and has checked it. A guard's content does not change.
            None => unreachable!("a guard without a layout"),
        }
    }
}

/// The copies of a volume's data.
pub struct Mirror<D> {
    uuid: Uuid,
    clock: Clock,
    record: Arc<ArcSwap<VolumeRecord>>,
    durability: Durability,
    map: ArcSwap<Map>,
    layout: ArcSwapOption<Layout<D>>,
    /// Why the volume is not served.
    fault: ArcSwapOption<String>,
    /// There is a `fault`. Every request reads it.
    has_fault: AtomicBool,
    refusals: parking_lot::Mutex<Refusals>,
    /// There are `refusals`. Every write reads it.
    refuses_writes: AtomicBool,
    /// Some of `refusals` are atomic writes that are stuck. Every read reads it.
    is_undecided: AtomicBool,
    /// What is being read and written now. Without a tracker, it has only the writes whose device needs whole blocks.
    table: WriteTable,
    intent_slots: IntentSlots,
    generations: Arc<Generations>,
    /// Held while copies are detached and while the volume grows, so that neither misses the other.
    changing: async_lock::Mutex<()>,
    /// The tracker that the next layout gets.
    tracker: ArcSwapOption<RegionTracker<D>>,
    /// Where failing copies are reported.
    reports: Arc<Reports>,
    change_mark: ChangeMark,
    awaited: AllAwaited,
    absence: absence::Absence,
    late_reads: late_reads::LateReads<D>,
    /// See [`Mirror::stays_dirty`].
    stays_dirty: AtomicBool,
}

impl<D: BlockDevice> Mirror<D> {
    /// The copies of a volume that is served.
    pub fn new(layout: Layout<D>, context: Context) -> Self {
        let mirror = Mirror::faulted(layout.map.clone(), String::new(), context);
        mirror.open(layout);
        mirror
    }

    /// Gives a mirror that has never been served its first layout, and ends its fault.
    pub fn open(&self, mut layout: Layout<D>) {
        self.tracker.store(layout.tracker.clone());
        layout.generation = Some(self.generations.begin());
        self.give_table(&mut layout, None);
        self.layout.store(Some(Arc::new(layout)));
        self.let_log_follow(&self.record());
        self.has_fault.store(false, SeqCst);
        self.fault.store(None);
    }

    /// Gives a fault to a mirror that no guest has used yet.
    pub fn fail(&self, fault: String) {
        self.fault.store(Some(Arc::new(fault)));
        self.has_fault.store(true, SeqCst);
        self.layout.store(None);
        if let Some(tracker) = self.tracker.swap(None) {
            tracker.leave_budget();
        }
    }

    /// The copies of a volume that is not served, and the reason.
    pub fn faulted(map: Arc<Map>, fault: String, context: Context) -> Self {
        let record = context.record();
        Mirror {
            uuid: record.uuid,
            clock: context.clock,
            record: context.record,
            durability: Durability::of(&record),
            stays_dirty: AtomicBool::new(record.verify.is_some()),
            map: ArcSwap::new(map),
            layout: ArcSwapOption::empty(),
            fault: ArcSwapOption::from_pointee(fault),
            has_fault: AtomicBool::new(true),
            refusals: parking_lot::Mutex::default(),
            refuses_writes: AtomicBool::new(false),
            is_undecided: AtomicBool::new(false),
            table: WriteTable::default(),
            intent_slots: IntentSlots::default(),
            generations: Arc::default(),
            changing: async_lock::Mutex::new(()),
            tracker: ArcSwapOption::empty(),
            reports: Arc::default(),
            change_mark: ChangeMark::default(),
            awaited: AllAwaited::default(),
            absence: Default::default(),
            late_reads: Default::default(),
        }
    }

    /// Sets where its failing copies and its changes are reported.
    pub fn report_to(&mut self, reports: Arc<Reports>, change_mark: ChangeMark) {
        (self.reports, self.change_mark) = (reports, change_mark);
        self.let_log_follow(&self.record());
        if let Some(old) = self
            .layout
            .load_full()
            .filter(|old| old.checksums.is_some())
        {
            // The checksums use the memory of the pool.
            let mut layout = old.renewed(self.generations.begin());
            self.give_table(&mut layout, None);
            self.layout.store(Some(Arc::new(layout)));
        }
    }

    fn record(&self) -> Arc<VolumeRecord> {
        self.record.load_full()
    }

    fn size_bytes(&self) -> u64 {
        self.record.load().plex_bytes()
    }

    /// What writes wait for, when one copy has failed them and the other one does not answer.
    pub fn awaited_copy(&self) -> Option<Awaited> {
        self.awaited.first()
    }

    /// Where the data is now. A volume that is not served has a map too.
    pub fn map(&self) -> Arc<Map> {
        self.map.load_full()
    }

    /// Why the volume is not served, for example a missing device. `None` if it is served.
    pub fn fault(&self) -> Option<String> {
        self.fault.load().as_deref().cloned()
    }

    /// Fails if the volume could not be opened.
    pub fn check_served(&self) -> Result<(), VolumeError> {
        match self.has_fault.load(SeqCst) {
            true => Err(self.not_served()),
            false => Ok(()),
        }
    }

    /// The error of a request while the volume is not served.
    pub fn not_served(&self) -> VolumeError {
        VolumeError::NotServed {
            volume: self.record.load().name.clone(),
            reason: match self.fault() {
                Some(fault) => fault,
                None => "it was deleted, or is being reopened after a failure of its device".into(),
            },
        }
    }

    /// A request holds the result while it runs. A layout that was replaced lives until its last request has ended.
    pub fn layout(&self) -> Result<LayoutGuard<D>, VolumeError> {
        let guard = self.layout.load();
        if guard.is_none() {
            return Err(self.not_served());
        }
        Ok(LayoutGuard(guard))
    }

    /// [`Mirror::layout`] for a write. It fails while writes are refused.
    pub fn writable(&self) -> Result<LayoutGuard<D>, VolumeError> {
        if let Some(reason) = self.writes_refused() {
            return Err(VolumeError::WritesRefused {
                volume: self.record.load().name.clone(),
                reason,
            });
        }
        self.layout()
    }

    /// Whether the path that does not wait is worth a try. It is not if every device has to be waited for.
    pub fn copies_answer_now(&self) -> bool {
        self.layout().is_ok_and(|layout| layout.answers_now)
    }

    /// Whether every copy can make a range read as zeroes without writing it. `None` while the volume is not served. The answer
    /// changes when copies come and go.
    pub fn copies_deallocate(&self) -> Option<bool> {
        self.layout().ok().map(|layout| layout.deallocates())
    }

    /// Replaces the layout with an equal one, so that [`Mirror::drained`] waits for the requests that are in flight now.
    pub fn renew_layout(&self) {
        let Some(old) = self.layout.load_full() else {
            return;
        };
        let renewed = old.renewed(self.generations.begin());
        // It fails only if the volume was closed meanwhile.
        self.layout.compare_and_swap(&old, Some(Arc::new(renewed)));
    }

    /// Counts a hang for each of its devices on which an abandoned operation still runs, and returns their names.
    pub fn count_hangs(&self) -> Vec<String> {
        let Ok(layout) = self.layout() else {
            return Vec::new();
        };
        layout.count_hangs(0..layout.map.data_devices().len())
    }
}

impl<D> Mirror<D> {
    /// What [`Mirror::mark_changed`] sets.
    pub fn change_mark(&self) -> ChangeMark {
        self.change_mark.clone()
    }

    /// Makes the keeper and the health check examine the volume again.
    pub fn mark_changed(&self) {
        self.change_mark.note();
    }
}
