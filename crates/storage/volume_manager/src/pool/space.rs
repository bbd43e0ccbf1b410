//! Free space: the parts of the devices that are neither in a record nor held.
//!
//! An extent is *held* while no record owns it: it was placed and is being prepared, or a commit has freed it and I/O may still
//! be in flight. Held extents are not allocated again, so neither phase needs the pool's lock.
//!
//! The free maps are cached and updated incrementally. Whenever the outcome of a change is unknown, they are dropped and
//! rebuilt from the records and the held extents.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pool_config::{Config, Extent};
use pool_model::HumanSize;
use uuid::Uuid;

use super::PoolError;
use crate::allocator::{FreeMap, Run};

/// The free space of every device.
///
/// # Errors
/// [`PoolError::Inconsistent`] when the data area of a device is impossible.
pub(super) fn free_maps(config: &Config) -> Result<BTreeMap<Uuid, FreeMap>, PoolError> {
    let mut used: BTreeMap<Uuid, Vec<Run>> = BTreeMap::new();
    let of_volumes = config.volumes.values().flat_map(|record| record.extents());
    for extent in of_volumes.chain(config.documents.values().flat_map(|record| &record.extents)) {
        used.entry(extent.device).or_default().push(run(extent));
    }
    config
        .devices
        .values()
        .map(|device| {
            let area = Run {
                offset_bytes: device.data_offset_bytes,
                length_bytes: device.data_length_bytes,
            };
            let used = within(area, used.remove(&device.uuid).unwrap_or_default());
            let map = FreeMap::new(area, used).map_err(|error| PoolError::Inconsistent {
                problem: format!("device {}: {error}", device.name),
            })?;
            Ok((device.uuid, map))
        })
        .collect()
}

/// The disjoint parts of `area` that `runs` cover. Plexes may share runs, and so may volumes that are withheld.
fn within(area: Run, mut runs: Vec<Run>) -> Vec<Run> {
    let end_of = |run: &Run| run.offset_bytes.saturating_add(run.length_bytes);
    let mut at = area.offset_bytes;
    runs.sort_unstable();
    runs.retain_mut(|run| {
        let (start, end) = (run.offset_bytes.max(at), end_of(run).min(end_of(&area)));
        (run.offset_bytes, run.length_bytes) = (start, end.saturating_sub(start));
        at = at.max(end);
        run.length_bytes > 0
    });
    runs
}

/// The free space of a pool. It is used under the pool's lock, except through held extents.
#[derive(Default)]
pub(super) struct Space {
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    /// `None` when they must be rebuilt.
    maps: Option<BTreeMap<Uuid, FreeMap>>,
    held: BTreeMap<u64, Vec<Extent>>,
    next_id: u64,
}

fn run(extent: &Extent) -> Run {
    Run {
        offset_bytes: extent.offset_bytes,
        length_bytes: extent.length_bytes,
    }
}

impl Shared {
    fn maps(&mut self, config: &Config) -> Result<&mut BTreeMap<Uuid, FreeMap>, PoolError> {
        let maps = match self.maps.take() {
            Some(maps) => maps,
            None => {
                let mut maps = free_maps(config)?;
                for extent in self.held.values().flatten() {
                    if let Some(map) = maps.get_mut(&extent.device) {
                        map.take_what_is_free(run(extent));
                    }
                }
                maps
            }
        };
        Ok(self.maps.insert(maps))
    }

    fn hold(&mut self, extents: Vec<Extent>) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.held.insert(id, extents);
        id
    }

    /// Frees extents that no record owns. An extent with a second holder stays held until that one releases it too. That
    /// happens when a change of a volume is repeated before the first attempt is known to have failed.
    fn give(&mut self, extents: &[Extent]) {
        let is_held = self.held.values().flatten().any(|held| {
            let mut extents = extents.iter();
            extents.any(|extent| extent.overlaps(held))
        });
        let given = !is_held
            && self.maps.as_mut().is_some_and(|maps| {
                extents.iter().all(|extent| {
                    maps.get_mut(&extent.device)
                        .is_some_and(|map| map.give(run(extent)))
                })
            });
        if !given {
            self.maps = None;
        }
    }
}

impl Space {
    /// Drops the cached maps, after the records have changed without updating them.
    pub(super) fn forget(&self) {
        self.shared.lock().maps = None;
    }

    /// Holds extents that the records have and a commit is about to free.
    pub(super) fn hold(&self, extents: Vec<Extent>) -> Reserved {
        let id = self.shared.lock().hold(extents.clone());
        Reserved {
            shared: self.shared.clone(),
            id,
            extents,
            done: false,
        }
    }

    /// Begins to take extents.
    pub(super) fn take(&self) -> Taking {
        let id = self.shared.lock().hold(Vec::new());
        Taking {
            shared: self.shared.clone(),
            id,
        }
    }

    /// Whether `reserved` is held in this pool. Extents from before an export are not, and may have been reallocated since.
    pub(super) fn holds(&self, reserved: &Reserved) -> bool {
        Arc::ptr_eq(&self.shared, &reserved.shared)
    }

    /// Whether something on `device` is held.
    pub(super) fn is_held_on(&self, device: Uuid) -> bool {
        let shared = self.shared.lock();
        let mut held = shared.held.values().flatten();
        held.any(|extent| extent.device == device)
    }

    /// The free bytes of each device.
    ///
    /// # Errors
    /// As for [`free_maps`].
    pub(super) fn free_bytes(
        &self,
        config: &Config,
    ) -> Result<BTreeMap<Uuid, FreeBytes>, PoolError> {
        let mut shared = self.shared.lock();
        let maps = shared.maps(config)?;
        Ok(maps
            .iter()
            .map(|(uuid, map)| {
                let free = FreeBytes {
                    all: map.free_bytes(),
                    for_data: map.free_for_data_bytes(),
                };
                (*uuid, free)
            })
            .collect())
    }
}

/// What is free on a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FreeBytes {
    /// In all.
    pub(super) all: u64,
    /// The part that data extents can use.
    pub(super) for_data: u64,
}

/// An allocation in progress. Dropping it frees the extents.
pub(super) struct Taking {
    shared: Arc<Mutex<Shared>>,
    id: u64,
}

impl Taking {
    fn with<T>(
        &self,
        config: &Config,
        device: Uuid,
        take: impl FnOnce(&mut FreeMap) -> (Vec<Run>, T),
    ) -> Result<Option<(Vec<Extent>, T)>, PoolError> {
        let mut shared = self.shared.lock();
        let Some(map) = shared.maps(config)?.get_mut(&device) else {
            return Ok(None);
        };
        let (runs, value) = take(map);
        let extents: Vec<Extent> = runs
            .into_iter()
            .map(|run| Extent {
                device,
                offset_bytes: run.offset_bytes,
                length_bytes: run.length_bytes,
            })
            .collect();
        if let Some(held) = shared.held.get_mut(&self.id) {
            held.extend(&extents);
        }
        Ok(Some((extents, value)))
    }

    /// Up to `length_bytes` for data.
    pub(super) fn data(
        &mut self,
        config: &Config,
        device: Uuid,
        length_bytes: u64,
    ) -> Result<Vec<Extent>, PoolError> {
        let taken = self.with(config, device, |map| (map.take_data(length_bytes), ()))?;
        Ok(taken.map(|(extents, ())| extents).unwrap_or_default())
    }

    /// Up to `length_bytes`, starting at `end`.
    pub(super) fn data_at(
        &mut self,
        config: &Config,
        device: Uuid,
        end: u64,
        length_bytes: u64,
    ) -> Result<Option<Extent>, PoolError> {
        let taken = self.with(config, device, |map| {
            (
                map.take_data_at(end, length_bytes).into_iter().collect(),
                (),
            )
        })?;
        Ok(taken.and_then(|(extents, ())| extents.first().copied()))
    }

    /// One run of `length_bytes` for a private area.
    pub(super) fn private(
        &mut self,
        config: &Config,
        device: Uuid,
        length_bytes: u64,
    ) -> Result<Option<Extent>, PoolError> {
        let taken = self.with(config, device, |map| {
            (map.take_private(length_bytes).into_iter().collect(), ())
        })?;
        Ok(taken.and_then(|(extents, ())| extents.first().copied()))
    }

    /// Up to `length_bytes` for checksums.
    pub(super) fn checksums(
        &mut self,
        config: &Config,
        device: Uuid,
        length_bytes: u64,
    ) -> Result<Vec<Extent>, PoolError> {
        let taken = self.with(config, device, |map| {
            (map.take_private_runs(length_bytes), ())
        })?;
        Ok(taken.map(|(extents, ())| extents).unwrap_or_default())
    }

    /// A position for [`Taking::back_to`].
    pub(super) fn mark(&self) -> usize {
        let shared = self.shared.lock();
        shared.held.get(&self.id).map_or(0, Vec::len)
    }

    /// Frees what was taken since `mark`.
    pub(super) fn back_to(&mut self, mark: usize) {
        let mut shared = self.shared.lock();
        let Some(held) = shared.held.get_mut(&self.id) else {
            return;
        };
        let back = held.split_off(mark.min(held.len()));
        shared.give(&back);
    }

    /// Keeps what was taken.
    pub(super) fn finish(self) -> Reserved {
        let extents = {
            let shared = self.shared.lock();
            shared.held.get(&self.id).cloned().unwrap_or_default()
        };
        let reserved = Reserved {
            shared: self.shared.clone(),
            id: self.shared.lock().hold(extents.clone()),
            extents,
            done: false,
        };
        // The extents are now held under the new id, so dropping `self` must not free them.
        self.shared.lock().held.remove(&self.id);
        reserved
    }
}

impl Drop for Taking {
    fn drop(&mut self) {
        let mut shared = self.shared.lock();
        if let Some(extents) = shared.held.remove(&self.id) {
            shared.give(&extents);
        }
    }
}

/// Held extents. If this is dropped without `committed` or `freed`, the free maps are rebuilt from the records. That is always
/// correct once the commit about them has ended.
#[must_use]
pub(super) struct Reserved {
    shared: Arc<Mutex<Shared>>,
    id: u64,
    extents: Vec<Extent>,
    done: bool,
}

impl Reserved {
    /// The extents.
    pub(super) fn extents(&self) -> &[Extent] {
        &self.extents
    }

    /// Ends the hold, because the records own all the extents.
    pub(super) fn committed(mut self) {
        self.shared.lock().held.remove(&self.id);
        self.done = true;
    }

    /// Ends the hold and frees the extents, because no record owns them.
    pub(super) fn freed(mut self) {
        let mut shared = self.shared.lock();
        shared.held.remove(&self.id);
        shared.give(&self.extents);
        drop(shared);
        self.done = true;
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        if !self.done {
            let mut shared = self.shared.lock();
            shared.held.remove(&self.id);
            shared.maps = None;
        }
    }
}

/// How much is free on each of `devices`, and who uses the rest.
pub(super) fn places(
    config: &Config,
    free: &BTreeMap<Uuid, FreeBytes>,
    devices: &[Uuid],
) -> String {
    let parts: Vec<String> = devices
        .iter()
        .filter_map(|uuid| {
            let record = config.devices.get(uuid)?;
            let free = free.get(uuid)?.all;
            let users = users(config, *uuid);
            let users = match users.len() {
                0 => "in use by no volume".to_owned(),
                _ => format!("in use by {}", some_of(&users)),
            };
            Some(format!(
                "{} has {} of {} free ({users})",
                record.name,
                HumanSize(free),
                HumanSize(record.data_length_bytes)
            ))
        })
        .collect();
    if parts.is_empty() {
        "no device can be used".into()
    } else {
        parts.join("; ")
    }
}

/// Names of the volumes that have an extent on a device, then the documents.
pub(super) fn users(config: &Config, device: Uuid) -> Vec<String> {
    let is_on = |volume: &&pool_config::VolumeRecord| {
        volume.extents().any(|extent| extent.device == device)
    };
    let has_data = |slab: &&pool_config::VolumeRecord| {
        slab.is_slab() && slab.plexes.iter().any(|plex| plex.is_on(device))
    };
    let slabs = config
        .volumes
        .values()
        .filter(has_data)
        .map(|slab| slab.lun);
    let branches = super::thin::reading(config, &slabs.collect());
    let mut names: Vec<String> = config
        .volumes
        .values()
        .filter(|volume| is_on(volume) || volume.branches().any(|it| branches.contains(&it)))
        .map(|volume| volume.name.clone())
        .collect();
    names.sort();
    names.extend(super::documents::documents_on(config, device));
    names
}

/// The first names of a list, for a message.
pub(super) fn some_of(names: &[String]) -> String {
    match names.split_at_checked(8) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pool_config::{DeviceRecord, DeviceRole, PoolRecord};

    const MIB: u64 = 1 << 20;

    #[test]
    fn an_extent_with_two_holders_is_free_when_both_have_released_it() {
        let device = DeviceRecord {
            uuid: Uuid::from_u128(1),
            name: "d".into(),
            path: "/d".into(),
            size_bytes: 100 * MIB,
            data_offset_bytes: MIB,
            data_length_bytes: 64 * MIB,
            role: DeviceRole::Data,
            failed: None,
            failed_for: None,
            closed: false,
            replaced_by: None,
            released: false,
            computer: None,
        };
        let config = Config {
            pool: PoolRecord::new(Uuid::from_u128(2)),
            devices: BTreeMap::from([(device.uuid, device.clone())]),
            volumes: BTreeMap::new(),
            documents: BTreeMap::new(),
            branches: BTreeMap::new(),
        };
        let space = Space::default();
        let free = || space.free_bytes(&config).unwrap()[&device.uuid].all;
        let all = free();
        let mut taking = space.take();
        let taken = taking.data(&config, device.uuid, 16 * MIB).unwrap();
        taking.finish().committed();
        let left = free();
        assert!(left < all);
        let (first, second) = (space.hold(taken.clone()), space.hold(taken));
        first.freed();
        assert_eq!(free(), left);
        second.freed();
        assert_eq!(free(), all);
    }
}
