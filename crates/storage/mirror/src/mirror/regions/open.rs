//! Creating, reading and extending the region log.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::active::shift_of;
use super::crossed::trust_own_log;
use super::lists::LISTS_BYTES;
use super::local_log::add_what_one_log_has;
use super::log::{Image, Member, Newest, Page, PlexLog, State};
use super::log_page::{Geometry, Kind, LOG_BYTES, LOG_OFFSET, PAGES};
use super::merge::{LogPages, Merged, merge, page_of, read_log};
use super::only_plex::{read_image_or_erase, trust_only_plex};
use super::read_lists::{adopt_lists, own_losses};
use super::{ActiveBudget, Ranges, RegionTracker, Regions, Slot};
use crate::mirror::HANG_LIMIT;
use crate::mirror::atomic_write::{HEADER_BYTES, INTENT_SLOT_BYTES, INTENT_SLOTS};
use crate::mirror::checksums::probes::{Rule, keeps};
use crate::translate::{Area, Map};
use block::join::{boxed, join_all};
use block::{BlockDevice, aligned_buffer};
use pool_config::{MAX_PLEXES, Plex, VolumeRecord};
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
        let mut image = Image::new(geometry, shift_of(record.extent_bytes), 1);
        let mut formats = Vec::new();
        for (position, plex) in record.plexes.iter().enumerate() {
            let none = Regions::new(geometry.count, false);
            let mut member = new_member(plex.uuid, 1 + position, State::Attached, none, 1);
            if plex.is_attached()
                && let Some((device, offset_bytes)) = log_of(map, position, devices)
            {
                let id = image.step();
                member.log = Some(PlexLog::new(id, device.clone(), offset_bytes));
                // Keep the intents, because an atomic write may be in flight.
                formats.push(boxed(format(device, offset_bytes, false)));
            } else {
                member.state = State::Detached;
            }
            image.members.push(member);
        }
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
        let (mut image, uniform) = read_image_or_erase(record, map, devices, geometry).await;
        let uniform = !image.make_dirty_stale_in_detached() && uniform;
        if !uniform {
            image.store_missed();
            image.touch_all();
        }
        let several = image
            .members
            .iter()
            .filter(|member| member.state == State::Attached)
            .count()
            > 1;
        let tracker = RegionTracker::new(record.uuid, geometry, image);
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
        if !uniform {
            tracker.write_or_leave().await;
        }
        if !uniform && has_checksums {
            // This writes the other copy of each page, in case a disk has lost the first.
            tracker.touch_all();
            tracker.write_or_leave().await;
        }
        Ok(Arc::new(tracker))
    }

    /// Makes the image durable in all logs before the volume is served. A plex whose log cannot be written is marked for
    /// detaching.
    async fn write_or_leave(&self) {
        let sequence = self.sequence();
        for plex in self.logged() {
            if let Err(error) = self.persist_in_time(plex, sequence).await {
                self.fail_at_open(plex, format!("its region log: {error}"));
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
                let mut own = read_log(&device, offset_bytes, next.uuid, plex).await?;
                self.drop_known_lists(plex.uuid, &mut own);
                let (regions, ranges) = own_losses(&own, plex.uuid, next, self.geometry);
                set.union(&regions);
                missed.extend(ranges.iter());
                // The format erases what may be the only record of these regions.
                self.add_stale_of_detached(plex.uuid, &set, &missed);
                self.persist_everywhere().await?;
            }
            format(device.clone(), offset_bytes, true).await?;
            coming.push((plex.uuid, set, missed, device, offset_bytes));
        }
        let mut image = self.image.lock();
        for (uuid, set, missed, device, offset_bytes) in coming {
            let id = image.step();
            let sequence = image.step();
            let page = match image.members.iter().find(|m| m.slot.uuid == uuid) {
                Some(member) => member.page,
                None => free_page(&image).ok_or_else(|| VolumeError::NotServed {
                    volume: next.name.clone(),
                    reason: format!("a volume has at most {MAX_PLEXES} copies"),
                })?,
            };
            let known = image
                .members
                .iter()
                .position(|member| member.slot.uuid == uuid)
                .map(|at| image.members.remove(at));
            let mut all = set;
            if let Some(known) = &known {
                all.union(&known.stale.set);
            }
            // Writers rely on every dirty region being stale in every plex that does not take part.
            all.union(&image.dirty.set);
            let mut member = new_member(uuid, page, State::Joining(None), all, sequence);
            if let Some(known) = known {
                // Operations may still hold the old slot.
                known.slot.stale.union(&member.stale.set);
                member.slot = known.slot;
                member.slot.copying.store(&Regions::new(count, false));
            }
            member.log = Some(PlexLog::new(id, device, offset_bytes));
            image.members.push(member);
            image.add_missed_where_stale(&missed);
        }
        image.follow_overflow(next);
        Ok(image.touch_all())
    }

    fn add_stale_of_detached(&self, plex: Uuid, regions: &Regions, missed: &Ranges) {
        let mut image = self.image.lock();
        let sequence = image.step();
        if let Some(member) = image.member(plex) {
            member.stale.set.union(regions);
            member.stale.sequence = sequence;
        }
        image.add_missed_where_stale(missed);
    }

    /// Undoes [`Self::join`] after its commit has definitely failed.
    pub(crate) fn abort_join(&self, plexes: &[Uuid], recorded: &[Uuid]) {
        let mut image = self.image.lock();
        for member in &mut image.members {
            if plexes.contains(&member.slot.uuid) && member.state == State::Joining(None) {
                member.state = State::Detached;
                member.log = None;
            }
        }
        image.members.retain(|member| {
            !plexes.contains(&member.slot.uuid) || recorded.contains(&member.slot.uuid)
        });
        image.forget_missed(0..self.geometry.count);
        drop(image);
        self.notify();
    }

    /// Follows a committed record, and joins the pool's budget. If the record allows lists, each log gets them with its next
    /// write.
    pub(crate) fn follow(&self, record: &VolumeRecord, budget: &Arc<ActiveBudget>) {
        let mut image = self.image.lock();
        image.active.share.move_to(budget);
        if image.follow_overflow(record) {
            image.store_missed();
        }
        if image.active.extent_shift.is_none() && record.extent_bytes.is_some() {
            image.active.extent_shift = shift_of(record.extent_bytes);
            image.store_missed();
            image.touch_all();
        }
    }

    /// Whether it has the geometry of this record.
    pub(crate) fn fits(&self, record: &VolumeRecord) -> bool {
        Geometry::new(record.plex_bytes(), record.region_bytes) == Some(self.geometry)
    }

    /// Marks every page for rewriting, and returns the change.
    pub(crate) fn touch_all(&self) -> u64 {
        self.image.lock().touch_all()
    }

    /// Makes the next write of this tracker newer than all writes of `other`, which has written the logs for another size.
    pub(crate) fn continue_from(&self, other: &RegionTracker<D>) {
        let mut image = self.image.lock();
        let theirs = other.image.lock();
        image.sequence = image.sequence.max(theirs.sequence);
        image.store_missed();
        for member in &mut image.members {
            let other = theirs
                .members
                .iter()
                .find(|other| other.slot.uuid == member.slot.uuid)
                .and_then(|other| other.log.as_ref());
            if let (Some(log), Some(other)) = (&mut member.log, other) {
                log.newest = other.newest;
                log.durable = 0;
                log.is_abandoned |= other.is_abandoned;
            }
        }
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
        let tracker = self.with_geometry(geometry_of(record)?);
        tracker.inherit_unsettled(self, record.plex_bytes());
        Ok(Arc::new(tracker))
    }

    fn with_geometry(&self, geometry: Geometry) -> RegionTracker<D> {
        let mut image = self.image.lock();
        // The volume may end within its last region, which then grows too. Mark it in this tracker as well, in case a grow that
        // seemed to fail is found committed later.
        let last = self.geometry.count.saturating_sub(1);
        for member in image.members.iter_mut().filter(|m| m.misses_writes()) {
            member.stale.set.set(last);
        }
        if image.members.iter().any(Member::misses_writes) {
            let end = geometry.end_bytes().max(self.geometry.end_bytes());
            image.add_missed(std::iter::once(self.geometry.bytes_of(last).start..end));
        }
        let (old, new) = (self.geometry.region_bytes(), geometry.region_bytes());
        let old_bytes = u64::from(self.geometry.count) * old;
        let convert = |set: &Regions| set.resized(old, new, geometry.count);
        let members = image
            .members
            .iter()
            .map(|member| {
                let mut stale = convert(&member.stale.set);
                if member.misses_writes() {
                    stale.set_range((old_bytes / new) as u32..geometry.count);
                }
                let mut copy = new_member(member.slot.uuid, member.page, member.state, stale, 0);
                copy.slot.leaving.store(
                    member.slot.is_leaving(),
                    std::sync::atomic::Ordering::SeqCst,
                );
                copy.trouble.clone_from(&member.trouble);
                copy.log = member.log.as_ref().map(|log| {
                    let mut new =
                        PlexLog::new(image.sequence + 1, log.device.clone(), log.offset_bytes);
                    new.incarnation = log.incarnation;
                    new.newest = log.newest;
                    new.overflow = log.overflow;
                    new.is_abandoned = log.is_abandoned;
                    new
                });
                copy
            })
            .collect();
        let mut new_image = Image {
            members,
            missed: image.missed.clone(),
            ..Image::new(geometry, image.active.extent_shift, image.sequence + 1)
        };
        new_image.adopt_all(&image.active);
        new_image.store_missed();
        drop(image);
        RegionTracker::new(self.volume, geometry, new_image)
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
    let reads = attached.iter().map(|(position, plex)| {
        boxed(async move {
            let (device, offset_bytes) = match log_of(map, *position, devices) {
                Some(found) if is_there(map, *position, devices) => found,
                _ => return (plex.uuid, Err("a device of it is missing".to_owned())),
            };
            let pages = read_log(&device, offset_bytes, record.uuid, plex).await;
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
    let pages: Vec<&LogPages> = logs.iter().map(|(_, (_, _, pages))| pages).collect();
    let Merged {
        mut sets,
        unproven,
        highest,
        uniform,
        ..
    } = merge(&pages, record, geometry);
    let dirty = sets
        .remove(&Kind::Dirty)
        .unwrap_or_else(|| Regions::new(geometry.count, true));
    let mut image = Image::new(geometry, None, highest);
    image.dirty.set = dirty;
    for plex in &record.plexes {
        let stale = sets
            .remove(&Kind::Stale(plex.uuid))
            .unwrap_or_else(|| Regions::new(geometry.count, true));
        let page = page_of(&pages, plex.uuid)
            .filter(|page| image.members.iter().all(|member| member.page != *page))
            .or_else(|| free_page(&image))
            // A record has at most MAX_PLEXES plexes, so that a page is free.
            .unwrap_or(PAGES - 1);
        let mut member = new_member(plex.uuid, page, State::Detached, stale, highest);
        if let Some((_, (device, offset_bytes, pages))) =
            logs.iter().find(|(uuid, _)| *uuid == plex.uuid)
        {
            let id = image.step();
            let mut log = PlexLog::new(id, device.clone(), *offset_bytes);
            log.newest = Newest {
                pages: pages.newest,
                missed: pages.lists.as_ref().map(|lists| lists.newest_missed),
                active: None,
            };
            // If all logs are equal, nothing needs to be written before the next change.
            log.durable = if uniform { highest } else { 0 };
            member.log = Some(log);
            member.state = State::Attached;
        } else if let Some(trouble) = troubles.remove(&plex.uuid) {
            member.state = State::Leaving;
            member
                .slot
                .leaving
                .store(true, std::sync::atomic::Ordering::SeqCst);
            member.trouble = Some(trouble);
        }
        image.members.push(member);
    }
    image.follow_overflow(record);
    let is_lent = logs.iter().any(|(_, (device, ..))| device.is_lent());
    let logs: Vec<_> = logs
        .iter()
        .map(|(plex, (.., pages))| (*plex, pages))
        .collect();
    trust_own_log(&mut image, &logs, record, geometry);
    trust_last_copies(&mut image, &unproven);
    add_what_one_log_has(&mut image, &logs, record, geometry, is_lent);
    let has_changed = trust_only_plex(&mut image);
    let are_lists_uniform = adopt_lists(&mut image, &pages, record);
    (image, uniform && !has_changed && are_lists_uniform)
}

fn new_member<D>(
    uuid: Uuid,
    page: usize,
    state: State,
    stale: Regions,
    sequence: u64,
) -> Member<D> {
    Member {
        slot: Arc::new(Slot::new(uuid, &stale)),
        page,
        state,
        stale: Page {
            set: stale,
            sequence,
        },
        log: None,
        left_at: None,
        trouble: None,
    }
}

/// Where a damaged log sector is the only reason that no attached plex is valid, this trusts the plexes that the sector
/// describes. There is no other data, and a single log cannot know more. Those regions become unsettled.
fn trust_last_copies<D>(image: &mut Image<D>, unproven: &BTreeMap<Kind, Regions>) {
    let nowhere = image.valid_nowhere();
    let attached = |member: &&mut Member<D>| member.state == State::Attached;
    for member in image.members.iter_mut().filter(attached) {
        let Some(unproven) = unproven.get(&Kind::Stale(member.slot.uuid)) else {
            continue;
        };
        for region in nowhere.iter().filter(|region| unproven.get(*region)) {
            member.stale.set.clear(region);
            member.slot.stale.clear(region);
            image.dirty.set.set(region);
        }
    }
}

fn free_page<D>(image: &Image<D>) -> Option<usize> {
    (1..PAGES).find(|page| image.members.iter().all(|member| member.page != *page))
}

/// Durably erases all pages of a log extent, and with `intents` also the intents. It has a time limit, because the caller holds
/// the lock of the volume's plexes, and no failing plex can be detached meanwhile.
pub(super) async fn format<D: BlockDevice>(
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
