//! Volumes that need an operator although they work.
//!
//! The keeper lists a volume here when it sees its record change. So the cost of a health check depends on the number of
//! problems, not of volumes.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Access, DeviceRecord, VolumeKey, VolumeRecord};
use private_region::MIN_REGION_BYTES;
use uuid::Uuid;
use volume::Volume;

use super::DeviceView;
use crate::allocator::{DATA_UNIT_BYTES, PRIVATE_UNIT_BYTES};
use crate::pool::placement::keys_goal;
use crate::pool::servers::Computers;
use crate::pool::{Inner, Pool, PoolError};

/// Bytes of a device that one copy of a volume's keys takes.
pub const KEYS_COPY_BYTES: u64 = MIN_REGION_BYTES.next_multiple_of(PRIVATE_UNIT_BYTES);

/// The volumes that may need an operator. Their records decide.
#[derive(Default)]
pub(super) struct Notices {
    literal_grants: BTreeSet<VolumeKey>,
    few_keys: BTreeSet<VolumeKey>,
}

/// A grant that looks like a pattern but matches only an initiator of exactly that name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiteralGrant {
    /// The volume.
    pub volume: String,
    /// The name in the grant.
    pub initiator: String,
    /// What it grants.
    pub access: Access,
}

/// Volumes with fewer copies of their keys than the pool has devices for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysShortage {
    /// The volumes, by LUN.
    pub volumes: Vec<String>,
    /// The full device that most of them lack a copy on; `None` when there is room and the copies are still to be made.
    pub full: Option<FullDevice>,
}

/// A device without room for another copy of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FullDevice {
    /// Its name.
    pub name: String,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// The size in bytes at which it holds the missing copies.
    pub needed_bytes: u64,
}

/// The size at which a full device has room for `copies` more.
fn size_for(device: &DeviceRecord, copies: usize) -> u64 {
    let more = (copies as u64 * KEYS_COPY_BYTES).next_multiple_of(DATA_UNIT_BYTES);
    device.data_offset_bytes + device.data_length_bytes + more
}

/// Whether a volume should have more copies of its keys, given the devices that are open for them.
fn lacks_keys(record: &VolumeRecord, open: &[Uuid], computers: &Computers) -> bool {
    let has = record.keys.len();
    let wanted = computers.keys_wanted(record.keys_wanted);
    let used = record.keys.iter().map(|keys| keys.extent.device);
    has < wanted
        && has
            < keys_goal(
                wanted,
                computers.keys_places(used.chain(open.iter().copied())),
            )
}

fn without_keys<'a>(record: &'a VolumeRecord, open: &'a [Uuid]) -> impl Iterator<Item = Uuid> + 'a {
    let devices = open.iter().copied();
    devices.filter(|device| record.keys.iter().all(|keys| keys.extent.device != *device))
}

fn mark(list: &mut BTreeSet<VolumeKey>, key: VolumeKey, is: bool) {
    if is {
        list.insert(key);
    } else {
        list.remove(&key);
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Brings the lists up to date for volumes that may have changed.
    pub fn scan_notices(&self, snapshot: &DeviceView<D>, volumes: &[Arc<Volume<D>>]) {
        if volumes.is_empty() {
            return;
        }
        let open = snapshot.records.values().filter(|device| !device.closed);
        let open = open.filter(|device| snapshot.unusable(device.uuid).is_none());
        let open: Vec<Uuid> = open.map(|device| device.uuid).collect();
        let mut notices = self.keeper.state.notices();
        for volume in volumes {
            let record = volume.record();
            let is_literal = record.literal_patterns().next().is_some();
            mark(&mut notices.literal_grants, record.key(), is_literal);
            mark(
                &mut notices.few_keys,
                record.key(),
                lacks_keys(&record, &open, &snapshot.computers),
            );
        }
    }

    fn noticed(&self, list: fn(&mut Notices) -> &mut BTreeSet<VolumeKey>) -> Vec<Arc<Volume<D>>> {
        let mut notices = self.keeper.state.notices();
        let keys = list(&mut notices);
        keys.retain(|key| self.volume_by_key(*key).is_some());
        keys.iter()
            .filter_map(|key| self.volume_by_key(*key))
            .collect()
    }

    /// The grants that look like patterns but are literal, by LUN. A new one is listed after the keeper's next scan.
    pub fn literal_grants(&self) -> Vec<LiteralGrant> {
        let mut found = Vec::new();
        for volume in self.noticed(|notices| &mut notices.literal_grants) {
            let record = volume.record();
            found.extend(
                record
                    .literal_patterns()
                    .map(|(name, access)| LiteralGrant {
                        volume: record.name.clone(),
                        initiator: name.to_owned(),
                        access,
                    }),
            );
        }
        found
    }

    /// The volumes that have too few copies of their keys. A new one is listed after the keeper's next scan.
    pub async fn keys_shortage(&self) -> Option<KeysShortage> {
        self.keys_shortage_with(None).await
    }

    /// As [`Pool::keys_shortage`], but `None` unless `volume` is one of them. It need not wait for the keeper.
    pub async fn keys_shortage_of(&self, volume: &Arc<Volume<D>>) -> Option<KeysShortage> {
        self.keys_shortage_with(Some(volume)).await
    }

    async fn keys_shortage_with(&self, one: Option<&Arc<Volume<D>>>) -> Option<KeysShortage> {
        let inner = self.inner.lock().await;
        let open = inner.keys_devices(&[], &[]).ok()?;
        let computers = inner.computers();
        if let Some(volume) = one {
            if !lacks_keys(&volume.record(), &open, &computers) {
                return None;
            }
            self.keeper.state.notices().few_keys.insert(volume.key());
        }
        let volumes = self.noticed(|notices| &mut notices.few_keys);
        let served = volumes.iter().filter(|volume| volume.fault().is_none());
        let records = served.map(|volume| volume.record());
        let records: Vec<_> = records
            .filter(|record| lacks_keys(record, &open, &computers))
            .collect();
        if records.is_empty() {
            return None;
        }
        Some(KeysShortage {
            volumes: records.iter().map(|record| record.name.clone()).collect(),
            full: inner.fullest(&records, &open).ok()?,
        })
    }

    /// Notes that there is more room, so that copies of keys that did not fit are retried at once.
    pub(in crate::pool) fn room_has_grown(&self) {
        for volume in self.noticed(|notices| &mut notices.few_keys) {
            self.keeper.volume(volume.uuid()).keys.forget_failures();
            self.keeper.change_marks().add([volume.key()]);
        }
    }
}

impl<D: BlockDevice> Inner<D> {
    /// Of the `open` devices that are full, the one on which most of `records` have no keys.
    fn fullest(
        &self,
        records: &[Arc<VolumeRecord>],
        open: &[Uuid],
    ) -> Result<Option<FullDevice>, PoolError> {
        let (mut placing, computers) = (self.placing()?, self.computers());
        let mut worst: Option<(usize, &DeviceRecord)> = None;
        for device in self.config()?.devices.values() {
            let takes_keys = open.contains(&device.uuid) && computers.allows_keys(device.uuid, []);
            if !takes_keys || placing.has_room_for_keys(device.uuid)? {
                continue;
            }
            let lacks =
                |record: &&Arc<VolumeRecord>| without_keys(record, &[device.uuid]).count() > 0;
            let copies = records.iter().filter(lacks).count();
            if copies > worst.map_or(0, |(most, _)| most) {
                worst = Some((copies, device));
            }
        }
        Ok(worst.map(|(copies, device)| FullDevice {
            name: device.name.clone(),
            size_bytes: device.size_bytes,
            needed_bytes: size_for(device, copies),
        }))
    }
}
