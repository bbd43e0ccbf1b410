//! Finds copies that are placed badly: two on one physical disk, or one on a failing disk.

use std::collections::{BTreeMap, BTreeSet};

use block::BlockDevice;
use pool_config::{Plex, VolumeRecord};
use uuid::Uuid;
use volume::PLEX_LOG_BYTES;

use super::Placing;
use super::checksums::PlexSize;
use super::choice::Risk;
use crate::pool::jobs::devices_of;
use crate::pool::stores::lasting_plexes;
use crate::pool::{Inner, Pool, PoolError};

/// Mirrors that have two copies on one physical disk, although another disk has room for one of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedDisk {
    /// The copies are most of those of the keys, and not those of the data.
    pub is_keys: bool,
    /// The name of the disk in its server.
    pub disk: String,
    /// The device that has one of the two copies.
    pub device: String,
    /// A device on another disk that has room.
    pub better: String,
    /// The volumes, stores and slabs.
    pub volumes: BTreeSet<String>,
}

/// The volumes with two copies on one disk, and the sequence of the configuration that they were found in.
pub(in crate::pool) type SharedDisks = Option<(u64, Vec<Uuid>)>;

impl Placing<'_> {
    /// A disk that two of the plexes lie on, and the device of one of them there.
    pub(in crate::pool) fn shared_disk<'p>(
        &self,
        plexes: impl IntoIterator<Item = &'p Plex>,
    ) -> Option<(&String, Uuid)> {
        let mut earlier = BTreeSet::new();
        for plex in plexes {
            let own = devices_of([plex]);
            let mut pairs = own
                .iter()
                .flat_map(|a| earlier.iter().map(move |b| (*a, *b)));
            // Volumes on the same two devices name the same one, whatever the order of their copies.
            let last = |a, b| std::cmp::max_by_key(a, b, |it| self.name(*it));
            if let Some(found) =
                pairs.find_map(|(a, b)| Some((self.common_disk(a, b)?, last(a, b))))
            {
                return Some(found);
            }
            earlier.extend(own);
        }
        None
    }

    /// A disk whose loss would cost a mirror the majority of its keys, and the device of one copy there.
    fn disk_of_most_keys(&self, record: &VolumeRecord) -> Option<(&String, Uuid)> {
        if record.plexes.len() < 2 || record.store.is_some() || record.job.is_some() {
            return None;
        }
        let keys = Vec::from_iter(record.keys.iter().map(|it| it.extent.device));
        let most = self
            .by_disk(&keys)
            .into_iter()
            .find(|it| 2 * it.len() > keys.len())?;
        let disk = self.common_disk(most[0], *most.get(1)?)?;
        let data = devices_of(&record.plexes);
        let device = most
            .into_iter()
            .max_by_key(|it| (!data.contains(it), self.name(*it)))?;
        Some((disk, device))
    }

    fn name(&self, device: Uuid) -> String {
        let record = self.config.devices.get(&device);
        record.map_or_else(|| device.to_string(), |it| it.name.clone())
    }

    fn warnings(&self, record: &VolumeRecord) -> Vec<String> {
        let failing = devices_of(lasting_plexes(record))
            .into_iter()
            .filter(|it| self.is_failing(*it));
        let mut warnings = Vec::from_iter(failing.map(|device| {
            let name = self.name(device);
            format!(
                "a copy is on device {name}, whose disk is failing; replace the disk with '{}'",
                advice::command!("device replace {} --path PATH", name)
            )
        }));
        let is_file = |device| self.disks.get(&device).is_some_and(|it| it.is_file);
        let shared = self.shared_disk(lasting_plexes(record));
        let shared = shared
            .map(|it| ("two copies of the data", it))
            .or_else(|| Some(("most copies of the keys", self.disk_of_most_keys(record)?)));
        if let Some((what, (disk, device))) = shared
            && !is_file(device)
        {
            warnings.push(format!("{what} are on the physical disk {disk}, so they are lost together if that disk fails"));
        }
        warnings
    }
}

impl<D: BlockDevice> Inner<D> {
    /// The volumes with two copies on one disk. The records are read again only after a change.
    fn on_shared_disks(&mut self) -> Result<Vec<Uuid>, PoolError> {
        let sequence = self.config.as_ref().ok_or(PoolError::NoDevice)?.sequence();
        if let Some((_, known)) = self.shared_disks.as_ref().filter(|it| it.0 == sequence) {
            return Ok(known.clone());
        }
        let found = {
            let placing = self.placing()?;
            let volumes = self.config()?.volumes.values();
            let shared = volumes.filter(|it| {
                placing.shared_disk(lasting_plexes(it)).is_some()
                    || placing.disk_of_most_keys(it).is_some()
            });
            Vec::from_iter(shared.map(|it| it.uuid))
        };
        self.shared_disks = Some((sequence, found.clone()));
        Ok(found)
    }
}

/// What an operator should know about the disks that a volume is on.
pub async fn placement_warnings<D: BlockDevice>(
    pool: &Pool<D>,
    record: &VolumeRecord,
) -> Vec<String> {
    let inner = pool.inner.lock().await;
    // Without a pool there is no volume.
    inner
        .placing()
        .map_or_else(|_| Vec::new(), |placing| placing.warnings(record))
}

/// The mirrors that lie on one disk while another disk of that server has room, by device.
///
/// # Errors
/// [`PoolError::Inconsistent`].
pub async fn shared_disks<D: BlockDevice>(pool: &Pool<D>) -> Result<Vec<SharedDisk>, PoolError> {
    let mut inner = pool.inner.lock().await;
    if inner.config.is_none() {
        return Ok(Vec::new());
    }
    let mut open = inner.data_devices(&[])?;
    open.retain(|device| {
        inner
            .disks
            .get(device)
            .is_some_and(|it| !it.names.is_empty())
    });
    let disks = inner.placing()?.by_disk(&open).len();
    if disks < 2 || disks == open.len() {
        return Ok(Vec::new());
    }
    let volumes = inner.on_shared_disks()?;
    let (config, placing) = (inner.config()?, inner.placing()?);
    let rooms = placing.rooms(&open)?;
    let mut found: BTreeMap<(bool, String), SharedDisk> = BTreeMap::new();
    for record in volumes.iter().filter_map(|it| config.volumes.get(it)) {
        let of_data = placing.shared_disk(lasting_plexes(record));
        let Some((disk, device)) = of_data.or_else(|| placing.disk_of_most_keys(record)) else {
            continue;
        };
        let is_keys = of_data.is_none();
        let (used, needed_bytes): (BTreeSet<Uuid>, u64) = match is_keys {
            true => (
                record.keys.iter().map(|it| it.extent.device).collect(),
                private_region::MIN_REGION_BYTES,
            ),
            false => (
                devices_of(&record.plexes),
                PlexSize::of(record)
                    .total_bytes()
                    .saturating_add(PLEX_LOG_BYTES),
            ),
        };
        let better = open.iter().zip(&rooms).find(|(other, room)| {
            **room >= needed_bytes
                && placing.computers.of(**other) == placing.computers.of(device)
                && placing.risk(**other, &used) == Risk::default()
        });
        if let Some((better, _)) = better {
            let shared = found
                .entry((is_keys, placing.name(device)))
                .or_insert_with(|| SharedDisk {
                    is_keys,
                    disk: disk.clone(),
                    device: placing.name(device),
                    better: placing.name(*better),
                    volumes: BTreeSet::new(),
                });
            shared.volumes.insert(record.name.clone());
        }
    }
    Ok(found.into_values().collect())
}
