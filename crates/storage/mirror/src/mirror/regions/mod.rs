//! The state of a volume's regions: the region log, and its copy in memory.
//!
//! A [`RegionTracker`] exists for a volume with more than one plex, or with checksums. It has, by region:
//!
//! - *dirty*: it has an active extent, in which a write may be in flight, and the plexes may differ after a crash;
//! - *stale*, for each plex: it has no valid data there, until the ranges that it has missed are copied;
//! - *copying*, for each plex: it is being filled there, so writes go to it although it is stale;
//! - *unsettled*: it was dirty at open, or a write failed on every plex, so the plexes may differ in unacknowledged writes;
//! - *in doubt*: it is unsettled since the volume was opened, so its checksums may be older or newer than its data.
//!
//! **Two views.** The *image* ([`Image`], under one briefly held mutex) is the content that the log on disk is to have.
//! Operations use the *visible* sets, which are atomics. An active extent or a stale bit is durable before it is
//! visible. A stale bit is cleared in the image, then on disk, and only then in the visible set. So operations never rely on
//! more than a crash would leave.
//!
//! **Ordering.** All atomics are sequentially consistent. Their order matters in these cases:
//!
//! - A region becomes valid by clearing stale and then copying. [`Slot::takes_writes`] loads copying and then stale. A writer
//!   that sees copying cleared therefore sees stale cleared too, and does not skip the plex. The same holds for `maybe_valid`.
//! - When a plex is detached, `leaving` is set before anything is durable. It is cleared after the layout without the plex is
//!   published, which is after its stale set became visible. Writers load `leaving` first.

mod bad_blocks;
mod bitmap;
mod budget;
pub mod compare;
mod compare_chunk;
pub mod complete;
pub mod copy;
mod digests;
pub(in crate::mirror) mod found;
mod holes;
mod image;
pub mod lists;
mod local_log;
mod log;
pub mod log_page;
mod merge;
mod open;
pub mod overflow;
mod settle;
mod sweep;
mod unsettled;

use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use event_listener::Event;
use parking_lot::Mutex;
use smallvec::SmallVec;
use uuid::Uuid;

pub(crate) use bitmap::AtomicRegions;
pub use bitmap::Regions;
pub use block::Ranges;
pub use budget::{ACTIVE_BYTES, ActiveBudget, LogWaits};
pub use image::{DetachError, EXTENT_BYTES};
pub(crate) use log::Writing;
pub use log_page::Geometry;
pub use log_page::MAX_REGIONS;
pub use open::Devices;
pub(in crate::mirror) use unsettled::whole_chunks;

use image::Image;

/// What operations must know of one plex, without a lock.
pub struct Slot {
    pub(super) uuid: Uuid,
    /// The regions without valid data.
    pub(super) stale: AtomicRegions,
    /// The regions that are being filled. They receive writes although they are stale.
    pub(super) copying: AtomicRegions,
    /// The stale regions that a log may already call valid, because a write of the logs is under way or has failed. They must
    /// not miss a write.
    maybe_valid: AtomicRegions,
    /// It is being detached. It receives writes as if it were valid everywhere, and an operation that fails on it waits for the
    /// layout without it.
    pub(super) leaving: AtomicBool,
    /// How often the keeper has declared that it holds the only copy of some data.
    refusals: AtomicU64,
    /// Reads in flight.
    pub(super) reads: AtomicU32,
    /// Where the last read ended.
    pub(super) next_read: AtomicU64,
    /// The list of announced writes that its server keeps.
    pub(super) list: Mutex<block::KnownList>,
}

impl Slot {
    fn new(uuid: Uuid, stale: &Regions) -> Slot {
        Slot {
            uuid,
            stale: AtomicRegions::new(stale),
            copying: AtomicRegions::new(&Regions::new(stale.count(), false)),
            maybe_valid: AtomicRegions::new(&Regions::new(stale.count(), false)),
            leaving: AtomicBool::new(false),
            refusals: AtomicU64::new(0),
            reads: AtomicU32::new(0),
            next_read: AtomicU64::new(0),
            list: Mutex::default(),
        }
    }

    /// Whether it is being detached.
    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::SeqCst)
    }

    /// Whether it has valid data in the region.
    pub(super) fn is_valid(&self, region: u32) -> bool {
        !self.stale.get(region)
    }

    /// Whether writes to the region must go to it. The order of the loads matters: see the text of the module.
    #[inline]
    pub(super) fn takes_writes(&self, region: u32) -> bool {
        self.is_leaving()
            || self.copying.get(region)
            || self.maybe_valid.get(region)
            || !self.stale.get(region)
    }

    /// Declares that the plex holds the only copy of some data.
    pub(super) fn refuse(&self) {
        self.refusals.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::SeqCst)
    }
}

/// The state of a volume's regions. All layouts of the volume share it until its size changes.
pub struct RegionTracker<D> {
    volume: Uuid,
    geometry: Geometry,
    /// See [`Mirror::wants_room`](super::Mirror::wants_room).
    wants_room: AtomicBool,
    /// How many sweeps could not make the room that was needed.
    futile_sweeps: AtomicU64,
    /// So many more chunks are copied without comparing them first.
    uncompared_chunks: AtomicU64,
    /// How many attempts in a row to give a filled plex its checksums have failed because a disk was late.
    late_checksum_copies: AtomicU64,
    pub(super) unsettled: AtomicRegions,
    pub(super) in_doubt: AtomicRegions,
    /// The exact bytes of those two sets.
    to_settle: Mutex<unsettled::Unsettled>,
    /// The plexes that were attached when the volume was opened, each with the active extents in which it was valid.
    pub(super) valid_at_opening: Vec<(Uuid, Ranges)>,
    /// Both copies of the page of dirty regions are written. With checksums, a dirty bit that a disk loses would make good data
    /// look damaged.
    writes_dirty_twice: AtomicBool,
    image: Mutex<Image<D>>,
    /// Notified after every change that an operation may wait for.
    changed: Event,
    /// The tracker was replaced, for example because the volume has grown. Operations must restart.
    retired: AtomicBool,
    /// The number of client operations that have started. Background copies use it to back off.
    pub(super) operations: AtomicU64,
    pub(super) in_flight: AtomicU64,
}

impl<D> RegionTracker<D> {
    fn new(volume: Uuid, geometry: Geometry, image: Image<D>) -> RegionTracker<D> {
        let none = Regions::new(geometry.count, false);
        RegionTracker {
            volume,
            geometry,
            wants_room: AtomicBool::new(false),
            futile_sweeps: AtomicU64::new(0),
            uncompared_chunks: AtomicU64::new(0),
            late_checksum_copies: AtomicU64::new(0),
            unsettled: AtomicRegions::new(&none),
            in_doubt: AtomicRegions::new(&none),
            to_settle: Mutex::default(),
            valid_at_opening: Vec::new(),
            writes_dirty_twice: AtomicBool::new(false),
            image: Mutex::new(image),
            changed: Event::new(),
            retired: AtomicBool::new(false),
            operations: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
        }
    }

    fn image(&self) -> impl Deref<Target = Image<D>> {
        self.image.lock()
    }

    /// Changes the image, and wakes the operations that wait.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Image<D>) -> T) -> T {
        let result = self.image.lock().checked(change);
        self.notify();
        result
    }

    /// Marks every page for rewriting, and returns the change.
    pub(super) fn touch_all(&self) -> u64 {
        self.change(Image::touch_all)
    }

    /// Notified after every change that an operation may wait for.
    pub(super) fn changed(&self) -> &Event {
        &self.changed
    }

    pub(super) fn notify(&self) {
        self.changed.notify(usize::MAX);
    }

    pub(super) fn write_dirty_twice(&self, is_wanted: bool) {
        self.writes_dirty_twice.store(is_wanted, Ordering::SeqCst);
    }

    /// Number of regions.
    pub(super) fn count(&self) -> u32 {
        self.geometry.count
    }

    /// Bytes of a region.
    pub(super) fn region_bytes(&self) -> u64 {
        self.geometry.region_bytes()
    }

    /// The regions that a range of bytes touches; the range lies inside the volume.
    pub(super) fn regions_of(&self, range: &Range<u64>) -> Range<u32> {
        let shift = self.geometry.region_shift;
        // At most `count`, which is a u32.
        let first = (range.start >> shift) as u32;
        let last = (range.end.div_ceil(self.region_bytes())) as u32;
        first..last.max(first)
    }

    /// The bytes of a region of a volume of `size_bytes`.
    pub(super) fn bytes_of(&self, region: u32, size_bytes: u64) -> Range<u64> {
        let start = u64::from(region) << self.geometry.region_shift;
        let end = (start + self.region_bytes()).min(size_bytes);
        start.min(end)..end
    }

    /// Whether operations must restart with another tracker.
    pub(super) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::SeqCst)
    }

    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::SeqCst);
        self.leave_budget();
    }
}

/// Questions to the image. Each holds its mutex only for that question.
impl<D> RegionTracker<D> {
    /// The state of a plex; `None` for an unknown one.
    pub fn slot(&self, plex: Uuid) -> Option<Arc<Slot>> {
        self.image().slot(plex)
    }

    pub(super) fn is_dirty(&self, regions: Range<u32>) -> bool {
        self.image().is_dirty(regions)
    }

    pub(super) fn dirty(&self) -> Regions {
        self.image().dirty()
    }

    pub(super) fn stale(&self, plex: Uuid) -> Option<Regions> {
        self.image().stale(plex)
    }

    pub(super) fn is_logged(&self, plex: Uuid) -> bool {
        self.image().is_logged(plex)
    }

    pub(super) fn give_up_if_stale(&self, plex: Uuid, regions: Range<u32>) -> bool {
        self.image().give_up_if_stale(plex, regions)
    }

    pub(super) fn is_trusted(&self, plex: Uuid, regions: Range<u32>) -> bool {
        self.image().is_trusted(plex, regions)
    }

    pub(crate) fn logged(&self) -> SmallVec<[Uuid; 2]> {
        self.image().logged()
    }

    pub(super) fn has_absent_plex(&self) -> bool {
        self.image().has_absent_plex()
    }

    pub(crate) fn sequence(&self) -> u64 {
        self.image().sequence()
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.image().next_number()
    }

    pub(crate) fn is_any_stale(&self, region: u32) -> bool {
        self.image().is_any_stale(region)
    }

    pub(crate) fn adopt_announced(&self, announced: &Ranges) {
        self.change(|it| it.adopt_announced(announced));
    }

    pub(crate) fn is_member(&self, plex: Uuid) -> bool {
        self.image().is_member(plex)
    }

    pub(crate) fn is_joining(&self, plex: Uuid) -> bool {
        self.image().is_joining(plex)
    }

    pub(crate) fn to_detach(&self) -> Vec<(Uuid, String)> {
        self.image().to_detach()
    }

    pub(crate) fn active(&self) -> Vec<Range<u64>> {
        self.image().active()
    }

    /// The parts of a region in which its stale plexes may differ, in order.
    pub fn missed_in(&self, region: u32) -> Vec<Range<u64>> {
        self.image().missed_in(region)
    }
}
