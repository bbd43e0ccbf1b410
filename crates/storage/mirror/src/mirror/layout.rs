//! A layout: the addresses of a volume and the devices they lead to, replaced as a whole.
//!
//! **Replacing.** An operation keeps the layout that it began with until it ends. `Volume::publish`
//! installs a new one at once, and [`Generations::drained`] waits until no older one is in use. A write that waits for a failed
//! plex to be detached holds the old layout meanwhile. That is no deadlock: it waits for the *publication* of a layout without
//! the plex, not for the old layout to drain. The write then ends, and the old layout drains.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use event_listener::Event;
use parking_lot::Mutex;
use smallvec::SmallVec;
use uuid::Uuid;

use super::checksums::Table;
use super::regions::{RegionTracker, Regions, Slot};
use super::{Mirror, Plexes};
use crate::translate::{Area, DeviceRange, Map};
use block::{BlockDevice, IO_ALIGNMENT_BYTES, aligned_buffer};
use pool_config::VolumeRecord;
use pool_device::device::Device;
use pool_device::error::{Outage, VolumeError};
use pool_device::queue::Queues;

/// The addresses of a volume and the devices they lead to.
pub struct Layout<D> {
    /// Where the data is.
    pub map: Arc<Map>,
    /// Indexed by [`DeviceRange::device_index`]; `None` for a missing device.
    devices: Vec<Option<Member<D>>>,
    /// Some device needs a coarser alignment than the volume's logical blocks have.
    pub(super) read_modify_write: bool,
    /// Some device may be able to answer without waiting.
    pub(super) answers_now: bool,
    /// The plexes that take part: those that are attached.
    pub(super) plexes: SmallVec<[PlexView; 1]>,
    /// The state of the regions, once a volume has had more than one plex. Without it the volume has one plex, and operations
    /// go straight to it.
    pub tracker: Option<Arc<RegionTracker<D>>>,
    /// The checksums, if the plexes have them. Set when the layout is published.
    pub(super) checksums: Option<Arc<Table>>,
    /// It has other plexes or another size than the previous layout with these checksums.
    pub(super) is_reshaped: bool,
    /// The plexes that are on another server.
    pub(super) remote: Plexes,
    /// The queues of the devices of `plexes`. `None` if all those are missing.
    pub(super) queues: Option<Arc<Queues>>,
    /// Some plex shares extents with another one.
    pub(super) shares: bool,
    /// Set when the layout is published.
    pub(super) generation: Option<Generation>,
}

/// A device of a layout.
struct Member<D> {
    device: Arc<Device<D>>,
    /// The incarnation that this layout writes to. A flush of a later one does not cover these writes.
    incarnation: u64,
}

/// A plex that takes part.
#[derive(Clone)]
pub(super) struct PlexView {
    pub(super) uuid: Uuid,
    /// Its position in the map.
    pub(super) position: usize,
    /// See [`pool_config::ChecksumArea::attachment`].
    pub(super) attachment: u64,
    /// What the tracker knows of it; `None` without a tracker.
    pub(super) slot: Option<Arc<Slot>>,
}

impl<D> Layout<D> {
    /// The plexes that `is_wanted` selects.
    pub(super) fn select(&self, is_wanted: impl Fn(&PlexView) -> bool) -> Plexes {
        let mut plexes = Plexes::NONE;
        for (index, plex) in self.plexes.iter().enumerate() {
            if is_wanted(plex) {
                plexes.insert(index);
            }
        }
        plexes
    }

    /// The plexes whose slots `is_wanted` selects.
    pub(super) fn select_slots(&self, is_wanted: impl Fn(&Slot) -> bool) -> Plexes {
        self.select(|plex| plex.slot.as_deref().is_some_and(&is_wanted))
    }

    /// The plexes with a device that reads should [avoid](Device::is_avoided).
    #[inline]
    pub(super) fn avoided(&self) -> Plexes {
        let is_avoided =
            |member: &Option<Member<D>>| member.as_ref().is_some_and(|it| it.device.is_avoided());
        if !self.devices.iter().any(is_avoided) {
            return Plexes::NONE;
        }
        self.select(|plex| {
            let mut devices = self.map.plex_devices(plex.position).iter();
            devices.any(|index| self.devices.get(*index).is_some_and(is_avoided))
        })
    }

    /// All plexes that take part.
    pub(super) fn all(&self) -> Plexes {
        self.select(|_| true)
    }
}

impl<D: BlockDevice> Layout<D> {
    /// The layout of `record` on the available devices. Without a tracker, the volume must have one attached plex with all its
    /// devices.
    ///
    /// # Errors
    /// What is missing, in words.
    pub fn new(
        record: &VolumeRecord,
        map: Map,
        devices: &BTreeMap<Uuid, Arc<Device<D>>>,
        tracker: Option<Arc<RegionTracker<D>>>,
    ) -> Result<Layout<D>, String> {
        let members: Vec<Option<Member<D>>> = map
            .data_devices()
            .iter()
            .map(|uuid| {
                devices.get(uuid).map(|device| Member {
                    device: device.clone(),
                    incarnation: device.incarnation(),
                })
            })
            .collect();
        if tracker.is_some() {
            // A thread that blocked on one of them could not notice that it hangs.
            for member in members.iter().flatten() {
                member.device.never_block();
            }
        }
        let mut plexes = SmallVec::<[PlexView; 1]>::new();
        for (position, plex) in record.plexes.iter().enumerate() {
            if !plex.is_attached() {
                continue;
            }
            let slot = match &tracker {
                Some(tracker) => Some(
                    tracker
                        .slot(plex.uuid)
                        .ok_or_else(|| format!("the region log does not know copy {position}"))?,
                ),
                None => None,
            };
            plexes.push(PlexView {
                uuid: plex.uuid,
                position,
                attachment: plex.checksums.as_ref().map_or(0, |area| area.attachment),
                slot,
            });
        }
        if tracker.is_none() {
            if record.plexes.len() != 1 || plexes.len() != 1 {
                return Err(format!(
                    "{} copies without a region log",
                    record.plexes.len()
                ));
            }
            if record.has_checksum_areas() {
                return Err("checksums without a region log".into());
            }
            if let Some(missing) = members.iter().position(Option::is_none) {
                return Err(format!("device {} is missing", map.data_devices()[missing]));
            }
        }
        if tracker
            .as_ref()
            .is_some_and(|tracker| !tracker.fits(record))
        {
            return Err("the region log is for another size".into());
        }
        let needed_bytes = super::checksums::area_bytes(map.size_bytes());
        let has_too_little = |plex| map.area_bytes(Area::Checksums { plex }) < needed_bytes;
        if record.has_checksum_areas() && (0..map.plexes()).any(has_too_little) {
            return Err("a copy has too little room for its checksums".into());
        }
        if plexes.is_empty() {
            return Err("no copy is attached".into());
        }
        let is_remote = |plex: &PlexView| {
            let device = devices.get(&record.plexes[plex.position].log.device);
            device
                .and_then(|it| it.computer())
                .is_some_and(|it| !it.is_local)
        };
        let remote = (0..plexes.len())
            .filter(|index| is_remote(&plexes[*index]))
            .collect();
        let block_bytes = record.block_size.bytes() as usize;
        let used = plexes.iter().flat_map(|it| map.plex_devices(it.position));
        let used = Vec::from_iter(used.filter_map(|it| Some(&*members.get(*it)?.as_ref()?.device)));
        Ok(Layout {
            queues: Device::queues_of(&used),
            read_modify_write: members
                .iter()
                .flatten()
                .any(|member| member.device.alignment_bytes() > block_bytes),
            answers_now: members
                .iter()
                .flatten()
                .any(|member| member.device.answers_now()),
            shares: record.plexes.iter().any(|plex| plex.replaces.is_some()),
            remote,
            map: Arc::new(map),
            devices: members,
            plexes,
            tracker,
            checksums: None,
            is_reshaped: false,
            generation: None,
        })
    }

    /// The same layout under a new number, so that the operations which use this one can be waited for.
    pub(super) fn renewed(&self, generation: Generation) -> Layout<D> {
        let member = |it: &Member<D>| Member {
            device: it.device.clone(),
            incarnation: it.incarnation,
        };
        Layout {
            map: self.map.clone(),
            queues: self.queues.clone(),
            devices: self
                .devices
                .iter()
                .map(|it| it.as_ref().map(member))
                .collect(),
            plexes: self.plexes.clone(),
            tracker: self.tracker.clone(),
            checksums: self.checksums.clone(),
            generation: Some(generation),
            ..*self
        }
    }

    /// The device of a range.
    ///
    /// # Errors
    /// [`VolumeError::Device`] when it is missing.
    pub(super) fn device(&self, range: &DeviceRange) -> Result<&Arc<Device<D>>, VolumeError> {
        self.member(range.device_index, range.device)
            .map(|member| &member.device)
    }

    fn member(&self, index: usize, uuid: Uuid) -> Result<&Member<D>, VolumeError> {
        match self.devices.get(index) {
            Some(Some(member)) => Ok(member),
            _ => Err(VolumeError::Device {
                device: uuid.to_string(),
                operation: "access",
                source: std::io::Error::new(
                    std::io::ErrorKind::NotFound,
                    Outage("it is missing".into()),
                ),
            }),
        }
    }

    /// The incarnation in which a durable write to a range counts. It is the one that [`Layout::flush_device`] demands.
    pub(super) fn incarnation(&self, range: &DeviceRange) -> Result<u64, VolumeError> {
        let member = self.member(range.device_index, range.device)?;
        Ok(match self.tracker {
            Some(_) => member.incarnation,
            None => member.device.incarnation(),
        })
    }

    /// Flushes a device for what was written through this layout.
    pub(super) async fn flush_device(&self, index: usize) -> Result<(), VolumeError> {
        let uuid = self.map.devices().get(index).copied().unwrap_or_default();
        let member = self.member(index, uuid)?;
        if self.tracker.is_none() {
            return member.device.flush().await;
        }
        member.device.flush_since(member.incarnation).await
    }

    /// Whether the servers of the pool lend its devices.
    pub(super) fn is_lent(&self) -> bool {
        self.devices
            .iter()
            .flatten()
            .any(|member| member.device.is_lent())
    }

    /// Whether all its devices deallocate, including those of detached plexes. Missing devices are ignored.
    pub(super) fn deallocates(&self) -> bool {
        let mut members = self.devices.iter().flatten();
        members.all(|member| member.device.deallocates())
    }

    /// Notes that a client uses the volume, and all of its devices.
    pub(super) fn note_client(&self) {
        for member in self.devices.iter().flatten() {
            member.device.note_client();
        }
    }

    /// See [`pool_device::device::Diagnosis::is_loaded`].
    pub(super) fn is_loaded(&self, device: Uuid) -> bool {
        let mut all = self.devices.iter().flatten();
        all.any(|it| it.device.uuid() == device && it.device.diagnosis().is_loaded)
    }

    /// See [`Device::is_under_lease`].
    pub(super) fn is_under_lease(&self) -> bool {
        self.devices
            .iter()
            .flatten()
            .all(|member| member.device.is_under_lease())
    }

    /// Probes a device: reads the block of its label, and flushes it.
    pub(super) async fn probe_device(&self, index: usize) -> Result<(), VolumeError> {
        let uuid = self.map.devices().get(index).copied().unwrap_or_default();
        let device = &self.member(index, uuid)?.device;
        device.read(0, aligned_buffer(IO_ALIGNMENT_BYTES)).await.0?;
        self.flush_device(index).await
    }

    /// The devices of the plex at a position of the map, without the missing ones.
    pub(super) fn devices_of(&self, position: usize) -> impl Iterator<Item = &Device<D>> {
        let indexes = self.map.plex_devices(position).iter();
        indexes.filter_map(|index| Some(&*self.devices.get(*index)?.as_ref()?.device))
    }

    /// The number of abandoned operations on the devices of a plex. They may still land.
    pub(super) fn abandoned(&self, position: usize) -> u64 {
        self.devices_of(position).map(Device::abandoned).sum()
    }

    /// Whether an abandoned operation is still running on the devices of any plex.
    pub(super) fn has_abandoned(&self) -> bool {
        self.plexes.iter().any(|it| self.abandoned(it.position) > 0)
    }

    /// Call this after an operation on these devices was abandoned. It counts a hang for each device on which it is still
    /// running, and returns their names.
    pub(super) fn count_hangs(&self, devices: impl Iterator<Item = usize>) -> Vec<String> {
        let mut names = Vec::new();
        for member in devices.filter_map(|index| self.devices.get(index)?.as_ref()) {
            if member.device.abandoned() > 0 {
                member.device.count_hang();
                names.push(member.device.name());
            }
        }
        names
    }

    /// The public region of the only plex of a volume without a tracker.
    pub(super) fn only(&self) -> Area {
        // `new` refuses a layout without an attached plex.
        Area::Public {
            plex: self.plexes.first().map_or(0, |plex| plex.position),
        }
    }

    /// The log of the only plex of a volume without a tracker.
    pub(super) fn log_of_only(&self) -> Area {
        Area::Log {
            plex: self.plexes.first().map_or(0, |plex| plex.position),
        }
    }

    /// The device that a plex's log is on.
    pub(super) fn log_device(&self, position: usize) -> Uuid {
        self.log_range(position)
            .map_or(Uuid::nil(), |range| range.device)
    }

    /// The device and the offset of a plex's log, if the device is there.
    pub(super) fn log_place(&self, position: usize) -> Option<(&Arc<Device<D>>, u64)> {
        let range = self.log_range(position)?;
        let member = self.devices.get(range.device_index)?.as_ref()?;
        Some((&member.device, range.device_offset_bytes))
    }

    fn log_range(&self, position: usize) -> Option<DeviceRange> {
        let area = Area::Log { plex: position };
        let ranges = self.map.translate(area, 0, self.map.area_bytes(area));
        ranges.ok()?.first().copied()
    }

    /// Runs something on the log of a plex for at most `limit`.
    ///
    /// # Errors
    /// The operation's error, or a hang of the device.
    pub(super) async fn on_log<T>(
        &self,
        position: usize,
        limit: Duration,
        operation: impl Future<Output = Result<T, VolumeError>>,
    ) -> Result<T, VolumeError> {
        let Some(range) = self.log_range(position) else {
            return operation.await;
        };
        let device = self.device(&range)?;
        device.in_time(limit, "access", operation).await?
    }

    /// Flushes the device that a plex's log is on.
    pub(super) async fn flush_log(&self, position: usize) -> Result<(), VolumeError> {
        match self.log_range(position) {
            Some(range) => self.flush_device(range.device_index).await,
            None => Ok(()),
        }
    }

    /// The plex with this identity, if it takes part.
    pub(super) fn plex(&self, uuid: Uuid) -> Option<&PlexView> {
        self.plexes.iter().find(|plex| plex.uuid == uuid)
    }
}

/// The layouts of a volume that are in use, by number in the order of their publication.
#[derive(Default)]
pub(super) struct Generations {
    live: Mutex<Live>,
    ended: Event,
}

#[derive(Default)]
struct Live {
    last: u64,
    numbers: BTreeSet<u64>,
}

/// The number of a published layout. The layout counts as in use until this is dropped.
pub(super) struct Generation {
    number: u64,
    all: Arc<Generations>,
}

impl Generations {
    /// The next number.
    pub(super) fn begin(self: &Arc<Self>) -> Generation {
        let mut live = self.live.lock();
        live.last += 1;
        let number = live.last;
        live.numbers.insert(number);
        Generation {
            number,
            all: self.clone(),
        }
    }

    /// Waits until no layout that was published before the newest one is in use; returns the number of the newest.
    pub(super) async fn drained(&self) -> u64 {
        let newest = self.live.lock().last;
        self.ended_before(newest).await;
        newest
    }

    /// Whether no layout that was published before the newest one is in use.
    pub(super) fn is_drained(&self) -> bool {
        let live = self.live.lock();
        live.numbers.range(..live.last).next().is_none()
    }

    /// Waits until no layout is in use.
    pub(super) async fn all_ended(&self) {
        self.ended_before(u64::MAX).await;
    }

    async fn ended_before(&self, number: u64) {
        loop {
            // Listen before looking, so that an end between the two is not missed.
            let listener = self.ended.listen();
            if self.live.lock().numbers.range(..number).next().is_none() {
                return;
            }
            listener.await;
        }
    }
}

impl Generation {
    pub(super) fn number(&self) -> u64 {
        self.number
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        self.all.live.lock().numbers.remove(&self.number);
        self.all.ended.notify(usize::MAX);
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// The queues of its attached copies. `None` while it is not served.
    pub fn queues(&self) -> Option<Arc<Queues>> {
        self.layout.load().as_ref()?.queues.clone()
    }

    /// The number of bytes for which none of these plexes has valid data. It is 0 for a volume without a region log.
    pub fn bytes_missing_in_all(&self, plexes: impl IntoIterator<Item = Uuid>) -> u64 {
        let count = self.regions();
        let mut missing = Regions::new(count, true);
        for stale in plexes.into_iter().filter_map(|plex| self.missing_in(plex)) {
            if stale.count() != count {
                // The volume has just grown. The next call gives the real number.
                return 0;
            }
            let mut valid = Regions::new(count, true);
            valid.subtract(&stale);
            missing.subtract(&valid);
        }
        self.bytes_in(&missing)
    }
}
