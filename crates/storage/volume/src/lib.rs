//! A volume: its identity, its private region, and its data path, which is a stack of [layers](layer).
//!
//! | layer, from the top | job |
//! | --- | --- |
//! | [`shutter`] | refuses guests during a rollback or a transfer |
//! | [`snapshots`] | has old data saved before it is overwritten |
//! | [`origin`] | supplies the data that a view or a clone does not have itself |
//! | [`switch`] | notes the writes of guests while the volume is converted between thick and thin |
//! | [`thin`] | keeps the data of a thin volume in slabs |
//! | [`Mirror`] | keeps the data in one copy or in several, on the devices |
//!
//! A layer costs one atomic load while it has nothing to do. It keeps its data in a *store*: a hidden volume, which is found by
//! its owner and its kind. A slab is a store that many thin volumes share.
//!
//! Futures of the data path may be dropped only at the end of the process.
#![forbid(unsafe_code)]

pub mod activities;
pub mod bit_sectors;
mod both_kinds;
mod data_path;
mod maintenance;
pub mod opening;
pub mod origin;
pub mod requests;
pub mod shutter;
pub mod snapshots;
mod state;
pub mod switch;
pub mod thin;

use std::sync::{Arc, OnceLock};

use block::{BlockDevice, Clock};
use pool_config::change_marks::ChangeMark;
use pool_config::{Access, BlockSize, VolumeKey, VolumeRecord};
use pool_device::error::VolumeError;
use private_region::PrivateRegion;
use uuid::Uuid;

use activities::{Sanitizers, Transfer, Watched};
use layer::Context;
use origin::Origin;
use reports::Reports;
use shutter::Shutter;
use snapshots::Snapshots;
use switch::{Changes, Switch};
use thin::{Thin, ThinPool};
use translate::Map;

pub use activities::SanitizeTurn;
pub use layer::{Layer, Writer};
pub use maintenance::ClosedData;
pub use mirror::{
    Awaited, ClientLoad, HANG_LIMIT, Layout, MAX_ATOMIC_BYTES, MIN_REGION_BYTES, Mirror,
    PLEX_LOG_BYTES, WriteCache, atomic_write, checksums, chunks, damage, layer, map_sectors,
    region_bytes_for, regions, reports, translate,
};
pub use pool_device::queue::{Place, Work};
pub use snapshots::{SnapshotReadError, SnapshotUsage};

/// A volume of an open pool. All reactors share it. Its [mirror](Volume::mirror) manages the copies.
pub struct Volume<D> {
    uuid: Uuid,
    key: VolumeKey,
    block_size: BlockSize,
    context: Context,
    private_region: OnceLock<PrivateRegion<D>>,
    opening: opening::Opening,
    stack: Shutter<Snapshots<Origin<Switch<Thin<D>>>, D>>,
    transfer: Watched<Option<Transfer>>,
    sanitizers: Sanitizers,
    map_sectors: async_lock::Mutex<()>,
}

impl<D> Volume<D> {
    /// The snapshot layer. A rollback or a transfer writes to it, because the data is closed above it.
    pub fn snapshots(&self) -> &Snapshots<Origin<Switch<Thin<D>>>, D> {
        &self.stack.below
    }

    /// The origin layer.
    pub fn origin(&self) -> &Origin<Switch<Thin<D>>> {
        &self.snapshots().below
    }

    /// The layer that has the volume's own data, whether the volume is thick or thin. The filler writes to it.
    pub fn thin(&self) -> &Thin<D> {
        &self.origin().below.below
    }

    /// What a conversion between thick and thin still has to copy.
    pub fn changes(&self) -> &Changes {
        self.origin().below.changes()
    }

    /// The bottom layer. It has none of a thin volume's data.
    pub fn mirror(&self) -> &Mirror<D> {
        &self.thin().below
    }
}

impl<D: BlockDevice> Volume<D> {
    /// A volume that is served.
    pub fn new(
        record: VolumeRecord,
        layout: Layout<D>,
        private_region: PrivateRegion<D>,
        clock: Clock,
    ) -> Volume<D> {
        let context = Context::new(record, clock);
        let mirror = Mirror::new(layout, context.clone());
        Volume::over(mirror, context, Some(private_region))
    }

    /// A volume that is not served, and the reason.
    pub fn faulted(record: VolumeRecord, map: Arc<Map>, fault: String, clock: Clock) -> Volume<D> {
        let context = Context::new(record, clock);
        Volume::over(Mirror::faulted(map, fault, context.clone()), context, None)
    }

    fn over(
        mirror: Mirror<D>,
        context: Context,
        private_region: Option<PrivateRegion<D>>,
    ) -> Volume<D> {
        let record = context.record();
        let origin = Origin::new(
            Switch::new(Thin::new(mirror, context.clone()), context.clone()),
            context.clone(),
        );
        let snapshots = Snapshots::new(origin, context.clone());
        Volume {
            uuid: record.uuid,
            key: record.key(),
            block_size: record.block_size,
            stack: Shutter::new(snapshots, context.clone()),
            context,
            private_region: private_region.map(OnceLock::from).unwrap_or_default(),
            opening: Default::default(),
            transfer: Watched::default(),
            sanitizers: Sanitizers::default(),
            map_sectors: async_lock::Mutex::new(()),
        }
    }

    /// Sets where its failing copies and its changes are reported. All volumes of a pool share `reports`.
    pub fn with_reports(mut self, reports: Arc<Reports>) -> Volume<D> {
        let change_mark = ChangeMark::of(self.key, &reports.change_marks);
        if let Some(keys) = self.private_region.take() {
            self.private_region = keys.with_change_mark(change_mark.clone()).into();
        }
        self.stack
            .below
            .below
            .below
            .below
            .below
            .report_to(reports, change_mark);
        self
    }

    /// Gives it the slabs of its pool. Every volume needs them, because a thick one can become thin.
    pub fn with_thin(mut self, pool: &Arc<ThinPool<D>>) -> Volume<D> {
        // A slab belongs to that pool, and must not keep it alive.
        if !self.is_store() {
            self.stack.below.below.below.below.join(pool);
        }
        self
    }

    /// The same volume with this record, not served.
    pub fn with_fault(&self, record: VolumeRecord, fault: String) -> Volume<D> {
        Volume::faulted(record, self.map(), fault, self.context.clock.clone())
    }

    /// Identity of the volume.
    pub fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// The record as last committed (name, LUN, NAA, serial, persist, grants, extents).
    pub fn record(&self) -> Arc<VolumeRecord> {
        self.context.record()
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

    /// Waits until no other task changes or repairs the [map or table](map_sectors) in this store.
    pub async fn lock_map_sectors(&self) -> async_lock::MutexGuard<'_, ()> {
        self.map_sectors.lock().await
    }

    /// Logical block size.
    pub fn block_size(&self) -> BlockSize {
        self.block_size
    }

    /// The present size of the public region in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.context.record.load().size_bytes
    }

    /// The size that initiators see.
    pub fn capacity_bytes(&self) -> u64 {
        self.context.record.load().capacity_bytes()
    }

    /// What `initiator` is granted now.
    pub fn access_of(&self, initiator: &str) -> Access {
        self.context.record.load().access_of(initiator)
    }

    /// The private region.
    ///
    /// # Errors
    /// [`VolumeError::NotServed`] when it could not be read with quorum and validated.
    pub fn private_region(&self) -> Result<&PrivateRegion<D>, VolumeError> {
        self.check_served()?;
        self.private_region
            .get()
            .ok_or_else(|| self.mirror().not_served())
    }

    /// Puts a committed record in place, with the layout that was made for it. Requests that have begun keep their layout; see
    /// [`Mirror::drained`].
    pub fn publish(&self, record: VolumeRecord, layout: Layout<D>) {
        // First, so that no request reaches the new part of a grown volume before it reads as zeroes.
        self.origin().follow(&record);
        self.mirror()
            .set_layout(record, layout, |record| self.follow(record));
    }

    /// Puts a committed record in place, and its layout if that has changed.
    pub fn adopt(&self, record: VolumeRecord, layout: Option<Layout<D>>) {
        match layout {
            Some(layout) => self.publish(record, layout),
            None => {
                self.mirror()
                    .set_record(record, |record| self.follow(record));
                self.mark_changed();
            }
        }
    }

    /// From the bottom up, so that the data is opened only when the layers below are ready for guests.
    fn follow(&self, record: &VolumeRecord) {
        self.thin().follow(record);
        self.origin().below.follow(record);
        self.origin().follow(record);
        self.snapshots().follow(record);
        if record.has_lost_source() {
            // A snapshot that is not committed yet has lost its unfilled part too. Its command fails.
            self.snapshots().change(|state| state.pending = None);
        }
        self.stack.follow(record);
        self.wake_layers();
    }

    /// Waits until the writes that are in flight now have ended. It runs on the keeper's thread, which replaces the layouts.
    pub async fn earlier_writes_ended(&self) {
        self.mirror().renew_layout();
        self.mirror().drained().await;
    }

    /// Wakes the waiting requests, the saver and the filler.
    pub fn wake_layers(&self) {
        self.origin().requests().wake_all();
        self.snapshots().requests().wake_all();
    }

    /// Ends the I/O of a deleted volume. Later requests fail, and those in flight are waited for.
    pub async fn close(&self) {
        self.shut();
        self.mirror().all_ended().await;
    }

    /// [`Volume::close`] without the waiting. That must still be done before the space is used again.
    pub fn shut(&self) {
        self.mirror().shut();
        self.wake_layers();
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
use repeatable_clock as _;
