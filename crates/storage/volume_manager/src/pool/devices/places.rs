//! Preallocating what a fence writes: keys, region logs with the intents of atomic writes, quorum regions, and the
//! configuration with its documents.
//!
//! A file may have holes, and its file system may be full when one is written. So these places are allocated when they are
//! created. Holes that an earlier version left are allocated after the pool is opened, as far as there is room.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use block::join::{boxed, join_all};
use block::{BlockDevice, Condition};
use page_store::Geometry;
use pool_config::{Config, Extent, VolumeRecord};
use pool_device::counter::{COUNTER_BYTES, COUNTER_OFFSET_BYTES};
use pool_device::device::Device;
use pool_device::error::VolumeError;
use pool_device::label::{CONFIG_OFFSET_BYTES, LABEL_AREA_BYTES};
use uuid::Uuid;

use crate::pool::{Inner, Pool, PoolError};

/// How long a device may take to allocate one place.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a device may take to report its condition.
const CONDITION_PATIENCE: Duration = Duration::from_secs(3);

/// By how many pages the configuration may grow on a full file system before that is reported. Half of the pages that are
/// allocated ahead are left then.
const GROWTH_PAGES: u32 = 8;

/// A range of one incarnation of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Run {
    device: Uuid,
    incarnation: u64,
    offset_bytes: u64,
    length_bytes: u64,
}

/// The places that are known to be allocated.
#[derive(Default)]
pub(in crate::pool) struct Secured(parking_lot::Mutex<Allocated>);

#[derive(Default)]
struct Allocated {
    /// The sequence of the last configuration whose places were all allocated, and the incarnations of the devices then.
    complete: Option<(u64, Vec<(Uuid, u64)>)>,
    runs: BTreeSet<Run>,
}

/// Allocates the region logs of a new volume. Its keys are allocated when they are created.
pub(in crate::pool) async fn take_space_of_logs<D: BlockDevice>(
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    record: &VolumeRecord,
) -> Result<(), PoolError> {
    for plex in &record.plexes {
        if let Some(device) = devices.get(&plex.log.device) {
            take(device, plex.log.offset_bytes, plex.log.length_bytes).await?;
        }
    }
    Ok(())
}

pub(in crate::pool) async fn take<D: BlockDevice>(
    device: &Device<D>,
    offset_bytes: u64,
    length_bytes: u64,
) -> Result<(), VolumeError> {
    let taking = device.allocate(offset_bytes, length_bytes);
    device.in_time(PATIENCE, "allocate", taking).await?
}

/// The part of a page store's area that must be allocated.
fn start_of(area: Extent, used_pages: u32) -> Extent {
    let geometry = Geometry::of(area.length_bytes);
    let secured = geometry.map_or(area.length_bytes, |area| area.secured_bytes(used_pages));
    Extent {
        length_bytes: secured.min(area.length_bytes),
        ..area
    }
}

/// The places that a fence may write, the most important first. They include all data of the volumes in `whole`.
fn places(config: &Config, used_pages: u32, whole: &BTreeSet<Uuid>) -> Vec<Extent> {
    let volumes = config.volumes.values();
    let keys = volumes.clone().flat_map(|volume| &volume.keys);
    let logs = volumes.clone().flat_map(|volume| &volume.plexes);
    let documents = config.documents.values();
    let data = volumes.filter(|volume| whole.contains(&volume.uuid));
    let mut places: Vec<Extent> = keys.map(|keys| start_of(keys.extent, 0)).collect();
    places.extend(documents.flat_map(|document| &document.extents));
    places.extend(logs.flat_map(|plex| [plex.log].into_iter().chain(plex.overflow)));
    places.extend(data.flat_map(VolumeRecord::extents));
    for device in config.devices.values() {
        let at = |offset_bytes, end_bytes: u64| Extent {
            device: device.uuid,
            offset_bytes,
            length_bytes: end_bytes.saturating_sub(offset_bytes),
        };
        places.push(at(0, LABEL_AREA_BYTES));
        places.push(at(
            COUNTER_OFFSET_BYTES,
            COUNTER_OFFSET_BYTES + COUNTER_BYTES as u64,
        ));
        places.push(start_of(
            at(CONFIG_OFFSET_BYTES, device.data_offset_bytes),
            used_pages,
        ));
    }
    places
}

impl<D: BlockDevice> Inner<D> {
    fn openings(&self) -> Vec<(Uuid, u64)> {
        let online = self.devices.values().filter(|device| device.is_online());
        online
            .map(|device| (device.uuid(), device.incarnation()))
            .collect()
    }
}

/// Allocates every place that a fence writes, including all data of the volumes in `whole`. It costs nothing when nothing
/// has changed. Returns the names of the devices that lack the room.
pub async fn secure_places<D: BlockDevice>(pool: &Pool<D>, whole: &BTreeSet<Uuid>) -> Vec<String> {
    let (state, devices, wanted) = {
        let inner = pool.inner.lock().await;
        let Some(store) = &inner.config else {
            return Vec::new();
        };
        let state = (store.sequence(), inner.openings());
        if pool.secured.0.lock().complete.as_ref() == Some(&state) {
            return Vec::new();
        }
        let with = |used_pages| places(store.config(), used_pages, whole);
        let least = with(store.used_pages().saturating_sub(GROWTH_PAGES));
        (
            state,
            inner.devices.clone(),
            with(store.used_pages()).into_iter().zip(least),
        )
    };
    let known = std::mem::take(&mut pool.secured.0.lock().runs);
    let (mut runs, mut without_room) = (BTreeSet::new(), BTreeSet::new());
    // A device that fails is tried once, not for each place.
    let mut failing = BTreeSet::new();
    let mut touched = BTreeSet::new();
    let mut complete = true;
    for (place, least) in wanted {
        let Some(device) = devices
            .get(&place.device)
            .filter(|device| device.is_online())
        else {
            continue;
        };
        let run = Run {
            device: place.device,
            incarnation: device.incarnation(),
            offset_bytes: place.offset_bytes,
            length_bytes: place.length_bytes,
        };
        if !known.contains(&run) {
            if failing.contains(&place.device) || device.abandoned() > 0 {
                complete = false;
                continue;
            }
            let taking = take(device, place.offset_bytes, place.length_bytes);
            let Some(taken) = device.unless_hung(taking).await else {
                complete = false;
                continue;
            };
            match taken {
                Ok(()) => {
                    touched.insert(place.device);
                }
                Err(error) => {
                    complete = false;
                    if error.is_full()
                        && least.length_bytes < place.length_bytes
                        && take(device, least.offset_bytes, least.length_bytes)
                            .await
                            .is_ok()
                    {
                        touched.insert(place.device);
                        continue;
                    }
                    failing.insert(place.device);
                    tracing::debug!(device = device.name(), %error, "no space taken");
                    if error.is_full() {
                        without_room.insert(device.name());
                    }
                    continue;
                }
            }
        }
        runs.insert(run);
    }
    for device in touched.iter().filter_map(|uuid| devices.get(uuid)) {
        // Flush, so that the allocation survives a crash.
        let flushing = device.in_time(PATIENCE, "flush", device.flush());
        match device.unless_hung(flushing).await {
            Some(Ok(_)) => {}
            Some(Err(error)) => tracing::debug!(device = device.name(), %error, "not flushed"),
            None => {
                complete = false;
                runs.retain(|run| run.device != device.uuid());
            }
        }
    }
    let mut secured = pool.secured.0.lock();
    secured.runs = runs;
    secured.complete = complete.then_some(state);
    without_room.into_iter().collect()
}

/// The condition of the devices that are in use, without reading their data. A device that does not answer is left out.
pub async fn conditions<D: BlockDevice>(pool: &Pool<D>) -> BTreeMap<Uuid, Condition> {
    let devices: Vec<Arc<Device<D>>> = {
        let inner = pool.inner.lock().await;
        let all = inner.devices.values();
        all.filter(|device| device.is_online()).cloned().collect()
    };
    let looks = devices.iter().map(|device| {
        boxed(async move {
            // A network disk that hangs says at once that its target is away.
            let patience = match device.diagnosis().hangs {
                true => Duration::from_millis(100),
                false => CONDITION_PATIENCE,
            };
            let condition = pool.clock.at_most(patience, device.condition()).await;
            Some((device.uuid(), condition?.ok()?))
        })
    });
    join_all(looks).await.into_iter().flatten().collect()
}
