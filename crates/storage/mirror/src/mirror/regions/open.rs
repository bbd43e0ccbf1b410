//! Creating, reading and extending the region log.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::bad_blocks::read_log;
use super::image::{Image, own_losses};
use super::lists::LISTS_BYTES;
use super::log_page::{Geometry, LOG_BYTES, LOG_OFFSET};
use super::merge::page_of;
use super::{Ranges, RegionTracker, Regions};
use crate::mirror::HANG_LIMIT;
use crate::mirror::atomic_write::{HEADER_BYTES, INTENT_SLOT_BYTES, INTENT_SLOTS};
use crate::mirror::checksums::probes::{Rule, keeps};
use crate::translate::{Area, Map};
use block::join::{boxed, join_all};
use block::{BlockDevice, aligned_buffer};
use pool_config::{Plex, VolumeRecord};
use pool_device::device::Device;
use pool_device::error::VolumeError;

/// The available devices of a pool.
pub type Devices<D> = BTreeMap<Uuid, Arc<Device<D>>>;

/// The device and offset of a plex's log extent, if the device is available.
pub(super) fn log_of<D: BlockDevice>(
    map: &Map,
    position: usize,
    devices: &Devices<D>,
) -> Option<(Arc<Device<D>>, u64)> {
    let area = Area::Log { plex: position };
    let ranges = map.translate(area, 0, map.area_bytes(area)).ok()?;
    let range = ranges.first()?;
    let device = devices.get(&range.device)?;
    Some((device.clone(), range.device_offset_bytes))
}

/// Whether every device of a plex is available.
pub(super) fn is_there<D>(map: &Map, position: usize, devices: &Devices<D>) -> bool {
    map.missing_device(position, devices).is_none()
}

pub(super) fn geometry_of(record: &VolumeRecord) -> Result<Geometry, VolumeError> {
    Geometry::new(record.plex_bytes(), record.region_bytes).ok_or_else(|| VolumeError::NotServed {
        volume: record.name.clone(),
        reason: format!(
            "{} bytes in regions of {} bytes: a volume has at most {} regions",
            record.plex_bytes(),
            record.region_bytes,
            super::MAX_REGIONS
        ),
    })
}

impl<D: BlockDevice> RegionTracker<D> {
    /// Formats the logs of a new volume's plexes, or of one that has had one plex so far: nothing is dirty or stale.
    ///
    /// # Errors
    /// [`VolumeError`]. The logs must not be used then.
    pub async fn create(
        record: &VolumeRecord,
        map: &Map,
        devices: &Devices<D>,
    ) -> Result<Arc<RegionTracker<D>>, VolumeError> {
        let geometry = geometry_of(record)?;
        let log = |(position, plex): (usize, &Plex)| {
            log_of(map, position, devices).filter(|_| plex.is_attached())
        };
        let logs = Vec::from_iter(record.plexes.iter().enumerate().map(log));
        let image = Image::formatted(record, geometry, logs.clone());
        // Keep the intents, because an atomic write may be in flight.
        let formats = logs
            .into_iter()
            .flatten()
            .map(|(device, offset_bytes)| boxed(format(device, offset_bytes, false)));
        join_all(formats)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        let tracker = RegionTracker::new(record.uuid, geometry, image);
        tracker.persist_everywhere().await?;
        Ok(Arc::new(tracker))
    }

    /// [`Self::create`] for a volume that has a region log.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub async fn create_if_needed(
        record: &VolumeRecord,
        map: &Map,
        devices: &Devices<D>,
    ) -> Result<Option<Arc<RegionTracker<D>>>, VolumeError> {
        if !record.has_region_log() {
            return Ok(None);
        }
        Self::create(record, map, devices).await.map(Some)
    }

    /// [`Self::open`] for a volume that has a region log.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn open_if_needed(
        record: &VolumeRecord,
        map: &Map,
        devices: &Devices<D>,
    ) -> Result<Option<Arc<RegionTracker<D>>>, VolumeError> {
        if !record.has_region_log() {
            return Ok(None);
        }
        Self::open(record, map, devices).await.map(Some)
    }

    /// Makes the image durable on all logs that are written.
    async fn persist_everywhere(&self) -> Result<(), VolumeError> {
        let sequence = self.sequence();
        let logged = self.logged();
        let writes = logged
            .iter()
            .map(|plex| boxed(self.persist_in_time(*plex, sequence)));
        join_all(writes).await.into_iter().collect()
    }

    /// Reads the logs of the attached plexes of a volume with more than one. An attached plex with a missing device or an
    /// unreadable log is no error: it is marked for detaching ([`crate::Mirror::to_detach`]). Regions whose state cannot
    /// be proven count as dirty or stale.
    ///
    /// # Errors
    /// [`VolumeError::NotServed`] when the volume has too many regions.
    pub async fn open(
        record: &VolumeRecord,
        map: &Map,
        devices: &Devices<D>,
    ) -> Result<Arc<RegionTracker<D>>, VolumeError> {
        let geometry = geometry_of(record)?;
        let (mut image, uniform) = read_image(record, map, devices, geometry).await;
        let has_bad_blocks = image.has_bad_blocks();
        let uniform =
            !image.checked(Image::make_dirty_stale_in_detached) && uniform && !has_bad_blocks;
        let several = image.logged().len() > 1;
        let valid_in = |plex: &Plex| {
            let (mut valid, stale) = (Ranges::from_iter(image.active()), image.stale(plex.uuid)?);
            for bytes in geometry.ranges_of(&stale) {
                valid.remove(&bytes);
            }
            (!valid.is_empty()).then_some((plex.uuid, valid))
        };
        let tracker = RegionTracker {
            valid_at_opening: record.plexes.iter().filter_map(valid_in).collect(),
            ..RegionTracker::new(record.uuid, geometry, image)
        };
        let has_checksums = record.has_checksum_areas();
        let is_in_doubt = has_checksums && keeps(Rule::DoubtAfterCrash);
        for bytes in tracker
            .active()
            .into_iter()
            .filter(|_| several || has_checksums)
        {
            tracker.mark_unsettled(
                &(bytes.start..bytes.end.min(record.plex_bytes())),
                is_in_doubt,
            );
        }
        tracker.note_opened();
        if !uniform {
            tracker.write_or_leave().await;
        }
        if !uniform && has_checksums || has_bad_blocks {
            // This writes the other copy of each page, in case a disk has lost the first.
            tracker.write_or_leave().await;
        }
        Ok(Arc::new(tracker))
    }

    /// Makes the image durable in all logs before the volume is served. A plex whose log cannot be written is marked for
    /// detaching.
    async fn write_or_leave(&self) {
        let sequence = self.change(Image::touch_with_lists);
        for plex in self.logged() {
            if let Err(error) = self.persist_in_time(plex, sequence).await {
                self.change(|it| it.fail_at_open(plex, format!("its region log: {error}")));
            }
        }
    }

    /// Prepares the plexes that are attached in the next record but not in this tracker. Their logs are formatted and written
    /// from now on, and every written region becomes stale on them. `stale` gives the regions in which they have no valid data;
    /// for a returning plex it is added to the known ones. Returns the change that must be durable in every log before the
    /// record is committed.
    ///
    /// # Errors
    /// [`VolumeError`], and nothing is changed.
    pub(crate) async fn join(
        &self,
        next: &VolumeRecord,
        map: &Map,
        devices: &Devices<D>,
        stale: &[(Uuid, Regions)],
    ) -> Result<u64, VolumeError> {
        let count = self.geometry.count;
        let mut coming = Vec::new();
        for (position, plex) in next.plexes.iter().enumerate() {
            if !plex.is_attached() || self.is_member(plex.uuid) {
                continue;
            }
            let found = log_of(map, position, devices).filter(|_| is_there(map, position, devices));
            let Some((device, offset_bytes)) = found else {
                return Err(VolumeError::NotServed {
                    volume: next.name.clone(),
                    reason: format!("a device of copy {position} is missing"),
                });
            };
            let mut set = match stale.iter().find(|(uuid, _)| *uuid == plex.uuid) {
                Some((_, set)) => set.clone(),
                None => Regions::new(count, false),
            };
            let mut missed = Ranges::from_iter(self.geometry.ranges_of(&set));
            if self.slot(plex.uuid).is_some() {
                // Where it had writes in flight when it left, it may have data that the others lack.
                let mut own = read_log(&device, offset_bytes, (next, plex), || true).await?;
                self.image().drop_known_writes(plex.uuid, &mut own);
                let (regions, ranges) = own_losses(&own, plex.uuid, next, self.geometry);
                set.union(&regions);
                missed.extend(ranges.iter());
                // The format erases what may be the only record of these regions.
                self.change(|it| it.add_stale_of_detached(plex.uuid, &set, &missed));
                self.persist_everywhere().await?;
            }
            format(device.clone(), offset_bytes, true).await?;
            coming.push((plex.uuid, set, missed, (device, offset_bytes)));
        }
        if !coming.is_empty() {
            self.uncompared_chunks
                .store(0, std::sync::atomic::Ordering::Relaxed);
        }
        self.change(|it| it.join(next, coming))
    }

    /// Whether it has the geometry of this record.
    pub(crate) fn fits(&self, record: &VolumeRecord) -> bool {
        Geometry::new(record.plex_bytes(), record.region_bytes) == Some(self.geometry)
    }

    /// Makes the next write of this tracker newer than all writes of `other`, which has written the logs for another size.
    pub(crate) fn continue_from(&self, other: &RegionTracker<D>) {
        self.change(|it| it.continue_from(&other.image()));
    }

    /// A copy of the tracker for the size in `record`. The caller has stopped all operations. The new regions are stale on
    /// plexes that take no part, because their content there is unknown.
    ///
    /// The logs must be written twice, so that no copy in the old geometry remains. After a crash in the first round the old
    /// geometry is complete, and after a later crash the new one. Both have the same content.
    ///
    /// # Errors
    /// [`VolumeError::NotServed`] when the volume has too many regions.
    pub(crate) fn resized(
        &self,
        record: &VolumeRecord,
    ) -> Result<Arc<RegionTracker<D>>, VolumeError> {
        let geometry = geometry_of(record)?;
        let image = self.change(|it| it.with_geometry(geometry));
        let tracker = RegionTracker::new(self.volume, geometry, image);
        tracker.inherit_unsettled(self, record.plex_bytes());
        Ok(Arc::new(tracker))
    }
}

/// Merges the logs of the attached plexes. Also returns whether they are all intact and equal. Nothing is written.
pub(super) async fn read_image<D: BlockDevice>(
    record: &VolumeRecord,
    map: &Map,
    devices: &Devices<D>,
    geometry: Geometry,
) -> (Image<D>, bool) {
    let attached: Vec<(usize, &Plex)> = record
        .plexes
        .iter()
        .enumerate()
        .filter(|(_, plex)| plex.is_attached())
        .collect();
    let has_log = &Cell::new(false);
    let reads = attached.iter().map(|(position, plex)| {
        boxed(async move {
            let (device, offset_bytes) = match log_of(map, *position, devices) {
                Some(found) if is_there(map, *position, devices) => found,
                _ => return (plex.uuid, Err("a device of it is missing".to_owned())),
            };
            let pages = read_log(&device, offset_bytes, (record, plex), || has_log.get()).await;
            has_log.set(has_log.get() || pages.is_ok());
            let log = match pages {
                Ok(pages) => Ok((device, offset_bytes, pages)),
                Err(error) => Err(format!("its region log: {error}")),
            };
            (plex.uuid, log)
        })
    });
    let mut logs = Vec::new();
    let mut troubles = BTreeMap::new();
    for (plex, log) in join_all(reads).await {
        match log {
            Ok(log) => logs.push((plex, log)),
            Err(trouble) => {
                troubles.insert(plex, trouble);
            }
        }
    }
    let pages = Vec::from_iter(logs.iter().map(|(_, (.., pages))| pages));
    for (plex, (.., own)) in logs.iter().filter(|_| record.plexes.len() > 1) {
        // It would count as stale everywhere, and writing that would destroy a page which may be readable later.
        if !own.bad_blocks.is_empty() && page_of(&pages, *plex).is_none() {
            troubles.insert(
                *plex,
                "its region log: both copies of a page cannot be read".into(),
            );
        }
    }
    logs.retain(|(plex, _)| !troubles.contains_key(plex));
    Image::from_logs(record, geometry, &logs, troubles)
}

/// Durably erases all pages of a log extent, and with `intents` also the intents. It has a time limit, because the caller holds
/// the lock of the volume's plexes, and no failing plex can be detached meanwhile.
async fn format<D: BlockDevice>(
    device: Arc<Device<D>>,
    offset_bytes: u64,
    intents: bool,
) -> Result<(), VolumeError> {
    let intent_slots = (0..if intents { INTENT_SLOTS } else { 0 }).map(|slot| {
        let zeroes = aligned_buffer(HEADER_BYTES).freeze();
        boxed(device.write(offset_bytes + slot * INTENT_SLOT_BYTES, zeroes))
    });
    let zeroes: Bytes = aligned_buffer(LOG_BYTES + LISTS_BYTES).freeze();
    let log = boxed(device.write(offset_bytes + LOG_OFFSET, zeroes));
    let formatting = async {
        join_all(intent_slots.chain(std::iter::once(log)))
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        device.flush().await
    };
    device.in_time(HANG_LIMIT, "write", formatting).await?
}
