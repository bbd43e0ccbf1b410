//! The copies of a thin volume as operators see them. Each is made of one copy of every slab that the volume reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::BlockDevice;
use parking_lot::Mutex;
use pool_config::{DeviceRecord, PlexState, VolumeKey, VolumeRecord};
use uuid::Uuid;
use volume::Volume;

use crate::pool::Pool;
use crate::pool::jobs::PlexInfo;

/// The slabs whose copies were not all complete when the keeper last looked, and which copies were.
#[derive(Default)]
pub(in crate::pool) struct UnwellSlabs(Mutex<BTreeMap<Uuid, Vec<CopyState>>>);

/// A copy, whether it is attached, and whether it has all data.
type CopyState = (Uuid, bool, bool);

/// Adds the copies of a slab to those of a thin volume. A slab that has fewer than `wanted` makes the others incomplete.
pub(in crate::pool) fn add_slab(
    devices: &BTreeMap<Uuid, DeviceRecord>,
    copies: &mut [PlexInfo],
    wanted: usize,
    slab: &str,
    mut of_slab: Vec<PlexInfo>,
) {
    // A copy that is being filled counts only where it has no predecessor.
    if of_slab.iter().any(|plex| plex.retiring) {
        of_slab.retain(|plex| !plex.fresh);
    }
    let servers = |plex: &PlexInfo| -> BTreeSet<&str> {
        let own = devices
            .values()
            .filter(|it| plex.devices.contains(&it.name));
        own.filter_map(|it| it.computer.as_deref()).collect()
    };
    let likeness = |copy: &PlexInfo, plex: &PlexInfo| {
        (
            !servers(copy).is_disjoint(&servers(plex)),
            plex.devices.iter().any(|it| copy.devices.contains(it)),
        )
    };
    let replaces = copies.iter().any(|copy| copy.retiring);
    let mut left = Vec::from_iter(copies.iter_mut().filter(|copy| !(replaces && copy.fresh)));
    let mut lacking = wanted.saturating_sub(of_slab.len());
    loop {
        let pairs =
            (0..left.len()).flat_map(|copy| (0..of_slab.len()).map(move |plex| (copy, plex)));
        let Some((copy, plex)) = pairs
            .rev()
            .max_by_key(|(copy, plex)| likeness(left[*copy], &of_slab[*plex]))
        else {
            break;
        };
        let (copy, plex) = (left.remove(copy), of_slab.remove(plex));
        if let (PlexState::Attached, PlexState::Detached { reason }) = (&copy.state, plex.state) {
            copy.state = PlexState::Detached { reason };
        }
        let new = Vec::from_iter(
            plex.devices
                .into_iter()
                .filter(|it| !copy.devices.contains(it)),
        );
        copy.devices.extend(new);
        copy.stale_bytes += plex.stale_bytes;
        copy.size_bytes += plex.size_bytes;
    }
    for copy in left.into_iter().rev() {
        if lacking > 0 && copy.state == PlexState::Attached && !copy.fresh {
            let reason = format!("{slab} lacks this copy, and gets it when a device has room");
            copy.state = PlexState::Detached { reason };
        }
        lacking = lacking.saturating_sub(1);
    }
}

/// The slabs that a volume, its snapshots and its conversion read or write. It does not wait for the pool's lock.
pub fn slabs_read_by<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> Vec<Arc<Volume<D>>> {
    if record.branches().next().is_none() {
        return Vec::new();
    }
    let numbers = super::map(pool).slabs_of(record.branches()).into_iter();
    numbers
        .filter_map(|number| super::slab(pool, number))
        .collect()
}

/// The slabs that hold the data of a volume and of its snapshots. A thick volume has none, even while it is converted.
pub fn data_slabs<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> Vec<Arc<Volume<D>>> {
    match record.thin {
        Some(_) => slabs_read_by(pool, record),
        None => Vec::new(),
    }
}

/// The thin volumes that read any of some slabs. It visits all volumes.
pub(in crate::pool) fn readers_of<D: BlockDevice>(
    pool: &Pool<D>,
    slabs: &BTreeSet<u16>,
) -> Vec<Arc<Volume<D>>> {
    let (map, mut volumes) = (
        super::map(pool),
        if slabs.is_empty() {
            Vec::new()
        } else {
            pool.volumes()
        },
    );
    volumes.retain(|volume| {
        let record = volume.record();
        record.thin.is_some() && !map.slabs_of(record.branches()).is_disjoint(slabs)
    });
    volumes
}

/// The thin volumes whose description has changed with the copies of these slabs, since the last call.
pub fn changed_with<D: BlockDevice>(pool: &Pool<D>, awake: &[Arc<Volume<D>>]) -> Vec<VolumeKey> {
    let mut changed = BTreeSet::new();
    for slab in awake.iter().filter(|volume| volume.key().is_slab()) {
        let record = slab.record();
        let plexes = record.plexes.iter().enumerate();
        let now = Vec::from_iter(plexes.map(|(at, it)| {
            (
                it.uuid,
                it.is_attached(),
                slab.mirror().stale_bytes(at) == 0,
            )
        }));
        let mut unwell = pool.thin.unwell_slabs.0.lock();
        let is_well = record.job.is_none()
            && now
                .iter()
                .all(|(_, is_attached, is_whole)| *is_attached && *is_whole);
        let has_changed = match is_well {
            true => unwell.remove(&record.uuid).is_some(),
            false => unwell.insert(record.uuid, now.clone()) != Some(now),
        };
        changed.extend(has_changed.then_some(record.lun));
    }
    readers_of(pool, &changed)
        .iter()
        .map(|volume| volume.key())
        .collect()
}
