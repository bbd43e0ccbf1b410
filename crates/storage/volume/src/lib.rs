//! A volume: its identity, its data path and its private region.
//!
//! **Two ways.** A volume with one plex and no work under way has a [`Layout`] without a tracker: its operations are
//! translated and go to the device, with no lock and no log. Any other volume has a [`regions::RegionTracker`] beside its
//! layout, and its operations go through the write table and the region log (`mirror_write`, `mirror_read`). One way for
//! all would cost a plain volume a quarter of its cached 4 KiB writes, and a tenth of its direct ones.
//!
//! Futures of the data path may be dropped only at the end of the process.
#![forbid(unsafe_code)]

mod atomic_io;
pub mod atomic_write;
mod awaited;
pub mod bit_sectors;
pub mod checksums;
mod control;
mod durability;
#[cfg(test)]
mod format_doc;
mod io;
mod layout;
mod mirror_read;
mod mirror_write;
mod plex_fan_out;
mod provisioning;
mod refusal;
pub mod regions;
pub mod reports;
pub mod snapshots;
pub mod translate;
mod write_table;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::{Bytes, BytesMut};
use uuid::Uuid;

use crate::translate::Map;
use atomic_write::IntentSlots;
use awaited::AllAwaited;
use block::join::boxed;
use block::{Batched, BlockDevice, Clock, Data};
use checksums::Checksums;
use durability::Durability;
use layout::Generations;
use mirror_write::Change;
use pool_config::change_marks::ChangeMark;
use pool_config::{Access, BlockSize, VolumeKey, VolumeRecord};
use pool_device::error::VolumeError;
use private_region::PrivateRegion;
use refusal::Refusals;
use regions::RegionTracker;
use reports::Reports;
use snapshots::guard::Guard;
use write_table::WriteTable;

pub use awaited::Awaited;
pub use snapshots::write::Writer;
pub use snapshots::{SanitizeTurn, SnapshotReadError, SnapshotUsage};

pub use control::ClientLoad;
pub use layout::Layout;
pub use plex_fan_out::HANG_LIMIT;

/// The longest atomic write in bytes (MAXIMUM ATOMIC TRANSFER LENGTH of the Block Limits VPD page, SBC-4 6.6.4, in
/// bytes).
pub const MAX_ATOMIC_BYTES: u64 = 128 * 1024;

/// Length of a plex's log extent in bytes: the intents of atomic writes, then the region log.
pub const PLEX_LOG_BYTES: u64 = 640 * 1024;

/// Smallest region of the region log in bytes.
pub const MIN_REGION_BYTES: u64 = 1 << 20;

/// Bytes of a region for a new volume of `size_bytes`: at most 16,000 regions, so that there is room to grow.
pub fn region_bytes_for(size_bytes: u64) -> u64 {
    // Sizes are at most 2^60, so that no power overflows.
    size_bytes
        .div_ceil(16_000)
        .next_power_of_two()
        .max(MIN_REGION_BYTES)
}

/// A layout in use, without touching its reference count in the common case.
struct LayoutGuard<D>(arc_swap::Guard<Option<Arc<Layout<D>>>>);

impl<D> LayoutGuard<D> {
    /// For an operation that will wait: counted, because a thread has only a few guards that are not, and who finds none
    /// left pays for it.
    fn counted(self) -> Self {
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
            // `Volume::layout`, the only constructor, checked it, and a guard's content does not change.
            None => unreachable!("a guard without a layout"),
        }
    }
}

/// A volume of an open pool. Shared by all reactors.
pub struct Volume<D> {
    uuid: Uuid,
    key: VolumeKey,
    block_size: BlockSize,
    clock: Clock,
    record: ArcSwap<VolumeRecord>,
    durability: Arc<Durability>,
    map: ArcSwap<Map>,
    layout: ArcSwapOption<Layout<D>>,
    private_region: Option<PrivateRegion<D>>,
    /// Why the volume is not served.
    fault: Option<String>,
    refusals: parking_lot::Mutex<Refusals>,
    /// There are `refusals`: every write looks.
    refuses_writes: AtomicBool,
    /// Some of `refusals` are atomic writes that are stuck: reads look there.
    is_undecided: AtomicBool,
    /// What is being read and written now. Without a tracker, only writers whose device needs whole blocks are in it.
    table: WriteTable,
    intent_slots: IntentSlots,
    generations: Arc<Generations>,
    /// Held while plexes are taken out and while the volume grows: the one must not miss what the other does.
    changing: async_lock::Mutex<()>,
    /// The tracker that the next layout gets.
    tracker: ArcSwapOption<RegionTracker<D>>,
    /// Where plexes that fail are reported.
    reports: Arc<Reports>,
    change_mark: ChangeMark,
    awaited: AllAwaited,
    /// Keeps writes from changing what a snapshot still reads.
    guard: Guard<D>,
    /// Which regions have checksums.
    checksums: Checksums,
    /// The store of those checksums, once the keeper has opened it.
    checksum_store: parking_lot::Mutex<std::sync::Weak<Volume<D>>>,
}

impl<D: BlockDevice> Volume<D> {
    /// A volume that is served.
    pub fn new(
        record: VolumeRecord,
        layout: Layout<D>,
        private_region: PrivateRegion<D>,
        clock: Clock,
    ) -> Volume<D> {
        Volume {
            private_region: Some(private_region),
            fault: None,
            ..Volume::faulted(record, layout.map.clone(), String::new(), clock)
        }
        .with_layout(layout)
    }

    fn with_layout(self, mut layout: Layout<D>) -> Volume<D> {
        self.tracker.store(layout.tracker.clone());
        layout.generation = Some(self.generations.begin());
        layout.durability = self.durability.clone();
        self.layout.store(Some(Arc::new(layout)));
        self
    }

    /// Where its failing plexes and its changes are reported; one for all volumes of a pool.
    pub fn with_reports(self, reports: Arc<Reports>) -> Volume<D> {
        let change_mark = ChangeMark::of(self.key, &reports.change_marks);
        Volume {
            private_region: self
                .private_region
                .map(|keys| keys.with_change_mark(change_mark.clone())),
            reports,
            change_mark,
            ..self
        }
    }

    /// A volume that is not served, and why.
    pub fn faulted(record: VolumeRecord, map: Arc<Map>, fault: String, clock: Clock) -> Volume<D> {
        Volume {
            uuid: record.uuid,
            key: record.key(),
            block_size: record.block_size,
            clock,
            durability: Arc::new(Durability::of(&record)),
            guard: Guard::of(&record),
            checksums: Checksums::of(&record),
            checksum_store: parking_lot::Mutex::default(),
            record: ArcSwap::from_pointee(record),
            map: ArcSwap::new(map),
            layout: ArcSwapOption::empty(),
            private_region: None,
            fault: Some(fault),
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
        }
    }

    /// The same volume with this record, not served.
    pub fn with_fault(&self, record: VolumeRecord, fault: String) -> Volume<D> {
        Volume::faulted(record, self.map(), fault, self.clock.clone())
    }

    /// What writes wait for, when one copy failed them and the other one does not answer.
    pub fn awaited(&self) -> Option<Awaited> {
        self.awaited.first()
    }

    /// Identity of the volume.
    pub fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// The record as last committed (name, LUN, NAA, serial, persist, grants, extents).
    pub fn record(&self) -> Arc<VolumeRecord> {
        self.record.load_full()
    }

    /// Logical unit number, 0 to 16383. A store has that of its owner.
    pub fn lun(&self) -> u16 {
        self.key.lun
    }

    /// Its place in the pool's table of volumes.
    pub fn key(&self) -> VolumeKey {
        self.key
    }

    /// Whether it is a store of another volume, which is never served.
    pub fn is_store(&self) -> bool {
        self.key.kind.is_some()
    }

    /// Logical block size.
    pub fn block_size(&self) -> BlockSize {
        self.block_size
    }

    /// Size of the public region in bytes, now; grow changes it.
    pub fn size_bytes(&self) -> u64 {
        self.record.load().size_bytes
    }

    /// The size that initiators see. Only for a view is it not [`Volume::size_bytes`].
    pub fn capacity_bytes(&self) -> u64 {
        self.record.load().capacity_bytes()
    }

    /// What `initiator` is granted, now.
    pub fn access_of(&self, initiator: &str) -> Access {
        self.record.load().access_of(initiator)
    }

    /// The map of the volume, now; also of one that is not served.
    pub fn map(&self) -> Arc<Map> {
        self.map.load_full()
    }

    /// Why the volume is not served (a device missing, a private region that cannot be trusted), or `None` when it is.
    pub fn fault(&self) -> Option<String> {
        self.fault.clone()
    }

    /// The private region.
    ///
    /// # Errors
    /// [`VolumeError::NotServed`] when it could not be read with quorum and validated.
    pub fn private_region(&self) -> Result<&PrivateRegion<D>, VolumeError> {
        self.private_region
            .as_ref()
            .ok_or_else(|| self.not_served())
    }

    fn not_served(&self) -> VolumeError {
        VolumeError::NotServed {
            volume: self.record.load().name.clone(),
            reason: match &self.fault {
                Some(fault) => fault.clone(),
                None => "it was deleted, or is being reopened after a failure of its device".into(),
            },
        }
    }

    /// Held while an operation runs: a layout that was replaced lives as long as somebody uses it.
    fn layout(&self) -> Result<LayoutGuard<D>, VolumeError> {
        let guard = self.layout.load();
        if guard.is_none() {
            return Err(self.not_served());
        }
        Ok(LayoutGuard(guard))
    }

    fn writable(&self) -> Result<LayoutGuard<D>, VolumeError> {
        if let Some(reason) = self.writes_refused() {
            return Err(VolumeError::WritesRefused {
                volume: self.record.load().name.clone(),
                reason,
            });
        }
        self.layout()
    }

    /// Fills `buf` (its whole length) from `offset_bytes`.
    ///
    /// # Errors
    /// [`VolumeError`]; a buffer of the same length comes back in any case, its content undefined after an error.
    pub async fn read(
        &self,
        offset_bytes: u64,
        mut buf: BytesMut,
    ) -> (Result<(), VolumeError>, BytesMut) {
        if self.read_now(offset_bytes, &mut buf) {
            return (Ok(()), buf);
        }
        self.read_waiting(offset_bytes, buf, Writer::Patient).await
    }

    /// Whether [`Volume::read_now`] and [`Volume::write_now`] are worth a try: `false` where all devices have to be waited for.
    pub fn answers_now(&self) -> bool {
        self.layout().is_ok_and(|layout| layout.answers_now)
    }

    /// Fills `buf` when a device has everything at hand and nothing has to be waited for. Most reads of cached devices end
    /// here: the futures of the long way cost as much as a tenth of them.
    pub fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        if self.is_undecided.load(Ordering::Acquire)
            || !self.guard.may_read(offset_bytes, buf.len())
        {
            return false;
        }
        match self.layout() {
            Ok(layout) if layout.tracker.is_none() => {
                layout.read_now(layout.only(), offset_bytes, buf)
            }
            Ok(layout) => self.mirror_read_now(&layout, offset_bytes, buf),
            Err(_) => false, // the long way says why
        }
    }

    /// As [`Volume::read`], after [`Volume::read_now`] has failed. A `reader` that waits for a snapshot may withdraw, as a writer
    /// may.
    ///
    /// # Errors
    /// Those of [`Volume::read`].
    pub async fn read_waiting(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
        reader: Writer<'_>,
    ) -> (Result<(), VolumeError>, BytesMut) {
        match self.guard.may_read(offset_bytes, buf.len()) {
            true => self.read_data(offset_bytes, buf).await,
            false => boxed(self.read_guarded(offset_bytes, buf, reader)).await,
        }
    }

    /// Reads what the volume has, even during a rollback.
    pub async fn read_data(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> (Result<(), VolumeError>, BytesMut) {
        if self.is_undecided.load(Ordering::Acquire)
            && let Err(error) = self.check_decided(offset_bytes, buf.len() as u64)
        {
            return (Err(error), buf);
        }
        match self.layout() {
            Ok(layout) if layout.tracker.is_none() => {
                let layout = layout.counted();
                layout.read(layout.only(), offset_bytes, buf).await
            }
            // Boxed: a device takes longer than an allocation, and every request would have to have room for it.
            Ok(layout) => boxed(self.mirror_read(layout, offset_bytes, buf)).await,
            Err(error) => (Err(error), buf),
        }
    }

    /// Writes all of `data` at `offset_bytes`. Durable when it returns if [`Volume::is_durable`], else after a later
    /// [`Volume::flush`].
    ///
    /// # Errors
    /// [`VolumeError`]; the range is undefined (old, new, or a mixture in units of 512 bytes) after an error.
    pub async fn write(&self, offset_bytes: u64, data: Bytes) -> Result<(), VolumeError> {
        self.write_part(offset_bytes, data).await?;
        self.settle_change().await
    }

    /// Writes a part of something larger. Whoever has written all of it looks whether [`Volume::is_durable`], and then flushes
    /// before he answers.
    ///
    /// # Errors
    /// As of [`Volume::write`].
    pub async fn write_part(&self, offset_bytes: u64, data: Bytes) -> Result<(), VolumeError> {
        if self.write_now(offset_bytes, &data) {
            return Ok(());
        }
        self.write_waiting(offset_bytes, data, Writer::Patient)
            .await
    }

    /// Writes a part of something larger, when a device takes all of it without waiting. `false`: nothing is known of the range.
    pub fn write_now(&self, offset_bytes: u64, data: &[u8]) -> bool {
        self.may_write_now()
            && self.layout().is_ok_and(|layout| {
                layout.tracker.is_none()
                    && self.may_change_now(offset_bytes, data.len() as u64)
                    && layout.write_now(offset_bytes, data)
            })
    }

    fn may_write_now(&self) -> bool {
        !self.is_durable() && self.writes_refused().is_none()
    }

    /// [`Volume::read_now`] and [`Volume::write_now`] of several, in any order.
    pub fn batch_now(&self, batch: &mut [Batched<'_>]) {
        if batch.len() > 1 && !self.is_undecided.load(Ordering::Acquire) {
            let may_write = self.may_write_now();
            if let Ok(layout) = self.layout()
                && layout.tracker.is_none()
                && (!self.guard.is_on()
                    || batch.iter().all(|one| match &one.data {
                        Data::Read(buf) => self.guard.may_read(one.offset_bytes, buf.len()),
                        Data::Write(data) => {
                            self.may_change_now(one.offset_bytes, data.len() as u64)
                        }
                    }))
            {
                return layout.batch_now(batch, may_write);
            }
        }
        for one in batch {
            *one.is_done = match &mut one.data {
                Data::Read(buf) => self.read_now(one.offset_bytes, buf),
                Data::Write(data) => self.write_now(one.offset_bytes, data),
            };
        }
    }

    /// As [`Volume::write_part`], after [`Volume::write_now`] has failed.
    ///
    /// # Errors
    /// As of [`Volume::write`].
    pub async fn write_waiting(
        &self,
        offset_bytes: u64,
        data: Bytes,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        let layout = self
            .admit_change(offset_bytes, data.len() as u64, writer)
            .await?;
        if layout.tracker.is_none() {
            let layout = layout.counted();
            return layout.write_only(&self.table, offset_bytes, data).await;
        }
        let change = Change::Data(data);
        // Boxed, as in `read_waiting`.
        boxed(self.mirror_write(layout, offset_bytes, change, writer)).await
    }

    /// Writes all of `data` (at most [`MAX_ATOMIC_BYTES`]) so that after a power cut at any moment the range holds all
    /// of it or none of it; durable when it returns (WRITE ATOMIC (16), SBC-4 5.48). Atomic against concurrent
    /// *writes and reads* only as far as the caller excludes them.
    ///
    /// # Errors
    /// [`VolumeError`]. When the intent cannot be removed again, all later writes are refused until the keeper has done it,
    /// or the pool is opened again: replaying the intent would undo them.
    pub async fn write_atomic(&self, offset_bytes: u64, data: Bytes) -> Result<(), VolumeError> {
        self.write_atomic_as(offset_bytes, data, Writer::Patient)
            .await
    }

    /// [`Volume::write_atomic`] for a writer that may withdraw.
    ///
    /// # Errors
    /// As of [`Volume::write_atomic`].
    pub async fn write_atomic_as(
        &self,
        offset_bytes: u64,
        data: Bytes,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        let length_bytes = data.len() as u64;
        if length_bytes > MAX_ATOMIC_BYTES {
            return Err(VolumeError::AtomicTooLong {
                length_bytes,
                max_bytes: MAX_ATOMIC_BYTES,
            });
        }
        // The old data is saved before the intent is written, because a replay saves nothing.
        let layout = self
            .admit_change(offset_bytes, length_bytes, writer)
            .await?;
        if data.is_empty() {
            return layout
                .map
                .translate(layout.only(), offset_bytes, 0)
                .map(|_| ());
        }
        if layout.tracker.is_none() {
            return self.atomic_write_only(layout, offset_bytes, data).await;
        }
        self.mirror_write_atomic(layout, offset_bytes, data, writer)
            .await
    }

    /// Makes every write that completed before this call durable. Concurrent callers share device flushes.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn flush(&self) -> Result<(), VolumeError> {
        let layout = self.layout()?;
        if layout.tracker.is_none() {
            return layout.flush(layout.only()).await;
        }
        self.mirror_flush(layout).await
    }

    /// As [`Volume::flush`], for at most `limit`.
    ///
    /// # Errors
    /// [`VolumeError`]; where time is up, a hang of the devices that have not answered.
    pub async fn flush_in_time(&self, limit: Duration) -> Result<(), VolumeError> {
        if let Some(flushed) = self.clock.at_most(limit, self.flush()).await {
            return flushed;
        }
        let layout = self.layout()?;
        let hung = layout.count_hangs(0..layout.map.data_devices().len());
        let device = match hung.is_empty() {
            true => format!("of volume {}", self.record.load().name),
            false => hung.join(", "),
        };
        Err(VolumeError::hang(device, "flush", limit))
    }
}

#[cfg(test)]
mod tests;
