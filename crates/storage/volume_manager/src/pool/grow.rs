//! Growing volumes of any layout, online.
//!
//! Every plex gets its new extents, and one commit makes all of them count. Before it they are zeroed without the pool's lock,
//! or get zeroes as their [origin](super::filling). If the plexes have changed meanwhile, the growth begins again.

mod extents;

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use parking_lot::Mutex;
use pool_config::{Extent, StoreKind, VolumeRecord};
use pool_device::device::Device;
use uuid::Uuid;
use volume::checksums::Content;

use super::filling::{self, Growth};
use super::volumes::{check_size, padding_of};
use super::zeroing::zero;
use super::{Pool, PoolError, ZeroedFirst, block_checksums, capacity, tenants, thin};

pub(super) use extents::{column_target, grow};

/// The volumes and stores whose size is being changed.
#[derive(Default)]
pub(super) struct Resizes(Mutex<BTreeSet<Uuid>>);

impl Resizes {
    /// `None` while the volume is already being resized.
    pub(super) fn begin(&self, volume: Uuid) -> Option<Resize<'_>> {
        let is_first = self.0.lock().insert(volume);
        is_first.then(|| Resize { all: self, volume })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// The exclusive right to change the size of a volume.
pub(super) struct Resize<'a> {
    all: &'a Resizes,
    volume: Uuid,
}

impl Drop for Resize<'_> {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.volume);
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Makes a volume larger, online; the new bytes read as zeroes. Plexes that are detached grow too, and their new part
    /// is stale.
    ///
    /// # Errors
    /// [`PoolError`]; the volume is as before then.
    pub async fn volume_grow(&self, name: &str, size_bytes: u64) -> Result<(), PoolError> {
        filling::grow(self, name, size_bytes).await.map(drop)
    }

    /// Refuses a volume whose size an operator cannot change.
    pub(super) fn check_may_grow(&self, name: &str) -> Result<(), PoolError> {
        let volume = self.own_volume(name)?;
        if volume.is_receiving() {
            return Err(super::SnapshotError::Receiving {
                volume: name.into(),
            }
            .into());
        }
        if volume.record().is_view() {
            return Err(super::SnapshotError::IsView {
                volume: name.into(),
            }
            .into());
        }
        Ok(())
    }

    /// Grows a volume or a store, and zeroes the new part first.
    pub(super) async fn grow(&self, name: &str, size_bytes: u64) -> Result<(), PoolError> {
        self.grow_with(name, size_bytes, false).await.map(drop)
    }

    /// Grows a volume or a store. If it `may_defer` the zeroing, the caller must not have the turn of the volume's stores.
    pub(super) async fn grow_with(
        &self,
        name: &str,
        size_bytes: u64,
        may_defer: bool,
    ) -> Result<Option<ZeroedFirst>, PoolError> {
        check_size(size_bytes, self.volume(name)?.block_size())?;
        self.check_padding(size_bytes)?;
        // With two concurrent grows, the zeroes of the slower one could land on space that is already in use.
        let uuid = self.volume(name)?.uuid();
        let _alone = self
            .resizes
            .begin(uuid)
            .ok_or_else(|| PoolError::Growing { name: name.into() })?;
        self.with_room(async || self.grow_alone(name, size_bytes, may_defer).await)
            .await
    }

    async fn grow_alone(
        &self,
        name: &str,
        capacity_bytes: u64,
        may_defer: bool,
    ) -> Result<Option<ZeroedFirst>, PoolError> {
        let padding_bytes = padding_of(capacity_bytes);
        let size_bytes = capacity_bytes + padding_bytes;
        loop {
            let mut inner = self.settled().await?;
            let volume = self.volume(name)?;
            if let Some(fault) = volume.fault() {
                return Err(pool_device::error::VolumeError::NotServed {
                    volume: name.into(),
                    reason: fault,
                }
                .into());
            }
            let before = volume.record();
            super::moves::check_not_converting(&before)?;
            if capacity_bytes <= before.capacity_bytes() {
                return Err(PoolError::NotLarger {
                    name: name.into(),
                    size_bytes: before.capacity_bytes(),
                });
            }
            if before.thin.is_some() {
                let grown = thin::grow(self, &mut inner, &volume, capacity_bytes).await;
                return grown.map(|()| None);
            }
            if size_bytes == before.size_bytes {
                // It grows into its padding, which no initiator has written.
                let edit = self.edit(&inner, &volume, |now| {
                    now.padding_bytes = padding_bytes;
                    Ok(())
                })?;
                return self
                    .commit(&mut inner, vec![edit], Vec::new())
                    .await
                    .map(|()| None);
            }
            tenants::check_growth(self, &inner, &before, size_bytes)?;
            capacity::check_growth(&inner, &before, size_bytes)?;
            let grown = grow(&inner, &before, size_bytes)?;
            // A detached plex may grow on a missing device, because its new part is stale.
            for extent in &grown.zero {
                if is_attached_on(&grown.record, extent.device) {
                    inner.check_usable(extent.device)?;
                }
            }
            // No slot of a store is read before it is written. On a hard disk, zeroing would keep the guests' writes waiting.
            let needs_zeroes = before.store_kind() != Some(StoreKind::Snapshots);
            let mut usable = inner.devices.clone();
            usable.retain(|device, _| needs_zeroes && inner.is_usable(*device));
            let (is_quick, devices) = (inner.deallocates(&grown.zero), inner.devices.clone());
            drop(inner);
            let growth = match may_defer && !is_quick {
                true => {
                    filling::plan_growth(self, &volume, &grown.record, grown.zero.clone()).await
                }
                false => Growth::at_once(grown.zero.clone()),
            };
            let on_device = |extent: &Extent| Some((usable.get(&extent.device)?.clone(), *extent));
            let zeroed: Vec<(Arc<Device<D>>, Extent)> =
                growth.zero_first.iter().filter_map(on_device).collect();
            let mut done = zero(&zeroed).await;
            if done.is_ok() && before.has_checksum_areas() {
                let content = match needs_zeroes && !growth.is_deferred() {
                    true => Content::Zeroes,
                    false => Content::Unused,
                };
                done = boxed(block_checksums::grow(
                    self,
                    &volume,
                    &grown.record,
                    &devices,
                    content,
                ))
                .await;
            }
            // From here on no plex is detached, attached or retired. Zeroing takes too long to hold this lock.
            let _plexes = self.change_plexes(&volume).await;
            let mut inner = self.inner.lock().await;
            // If it was deleted or reopened meanwhile, its table is gone, and an error of that table means nothing.
            let has_other_table = before.has_checksum_areas() && !self.is_current(&volume);
            if let (Err(error), false) = (done, has_other_table) {
                grown.reserved.freed();
                return Err(error);
            }
            self.settle(&mut inner).await?;
            // It may have been deleted or reopened meanwhile.
            let Some(now) = inner.config()?.volumes.get(&before.uuid).cloned() else {
                grown.reserved.freed();
                return Err(PoolError::NoSuchVolume { name: name.into() });
            };
            let volume = self.volume(&now.name)?;
            let mut record = now.clone();
            if has_other_table || !same_extents(&before, &now) || !growth.apply(&mut record) {
                grown.reserved.freed();
                continue;
            }
            if let Err(error) = tenants::check_growth(self, &inner, &now, size_bytes) {
                grown.reserved.freed();
                return Err(error);
            }
            // Keep what else has changed meanwhile: grants, states of plexes and the name.
            record.size_bytes = size_bytes;
            record.padding_bytes = padding_bytes;
            record.region_bytes = grown.record.region_bytes;
            for (plex, grown) in record.plexes.iter_mut().zip(grown.record.plexes) {
                (plex.columns, plex.checksums) = (grown.columns, grown.checksums);
            }
            self.commit_resized(&mut inner, &volume, record).await?;
            grown.reserved.committed();
            grown.tail.committed();
            if growth.begins_job() {
                volume.origin().set_creating(true);
                drop(inner);
                filling::start(self, &volume).await;
            }
            return Ok(growth.reason);
        }
    }
}

/// Whether a device holds a part of an attached plex.
fn is_attached_on(record: &VolumeRecord, device: Uuid) -> bool {
    let mut attached = record.plexes.iter().filter(|plex| plex.is_attached());
    attached.any(|plex| plex.is_on(device))
}

/// Whether two records have the same plexes in the same places, and the same size.
fn same_extents(a: &VolumeRecord, b: &VolumeRecord) -> bool {
    a.size_bytes == b.size_bytes
        && a.region_bytes == b.region_bytes
        && a.job.as_ref().map(|job| job.uuid) == b.job.as_ref().map(|job| job.uuid)
        && a.plexes.len() == b.plexes.len()
        && a.plexes.iter().zip(&b.plexes).all(|(a, b)| {
            (a.uuid, &a.columns, a.is_attached()) == (b.uuid, &b.columns, b.is_attached())
                && a.checksums == b.checksums
        })
}
