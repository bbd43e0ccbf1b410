//! Placing the copies and the keys of a new volume.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{Config, DeviceRole, Plex, StoreKind, VolumeKey, VolumeRecord};
use uuid::Uuid;

use super::check_request;
use crate::pool::placement::{
    Need, Placing, PlexRequest, PlexSize, arrange, column_bytes, keys_wanted,
};
use crate::pool::plan::Placed;
use crate::pool::{
    CreateVolume, DEFAULT_STRIPE_UNIT_BYTES, Inner, LayoutRequest, MAX_COLUMNS, PoolError,
};

/// The devices that a new volume is restricted to; empty for any.
pub(super) fn placement<D: BlockDevice>(
    inner: &Inner<D>,
    request: &CreateVolume,
) -> Result<Vec<Uuid>, PoolError> {
    if !request.inherits_devices && !request.allow_degraded {
        return inner.named(&request.on, Some(DeviceRole::Data));
    }
    let devices = &inner.config()?.devices;
    let mut uuids = Vec::new();
    for name in &request.on {
        let found = devices.values().find(|it| it.name == *name);
        let found = found.ok_or_else(|| PoolError::NoSuchDevice { name: name.clone() })?;
        let uuid = found.uuid;
        let is_down = found.role == DeviceRole::Data && !inner.is_usable(uuid);
        if !request.inherits_devices && !is_down {
            inner.named(std::slice::from_ref(name), Some(DeviceRole::Data))?;
        }
        if !uuids.contains(&uuid) {
            uuids.push(uuid);
        }
    }
    Ok(uuids)
}

/// The devices that the pool has chosen for a slab. One of them may be being emptied, and the slab then leaves it with the
/// others.
pub(super) fn devices_of_slab(config: &Config, request: &CreateVolume) -> Vec<Uuid> {
    let find = |name: &String| config.devices.values().find(|it| it.name == *name);
    request
        .on
        .iter()
        .filter_map(find)
        .map(|it| it.uuid)
        .collect()
}

/// Takes the extents that a volume would get if it were created now.
pub(in crate::pool) fn place_ahead<D: BlockDevice>(
    inner: &Inner<D>,
    request: &CreateVolume,
) -> Result<Placed, PoolError> {
    check_request(request)?;
    let on = placement(inner, request)?;
    let keys_on = inner.named(&request.keys_on, None)?;
    // The LUN has no influence on the place.
    place(inner, request, VolumeKey::volume(0), &on, &keys_on)
}

/// Takes the extents of a new volume.
pub(super) fn place<D: BlockDevice>(
    inner: &Inner<D>,
    request: &CreateVolume,
    key: VolumeKey,
    placement: &[Uuid],
    keys_placement: &[Uuid],
) -> Result<Placed, PoolError> {
    let is_named = !placement.is_empty() && !request.inherits_devices;
    let mut on = match is_named {
        true => placement.to_vec(),
        false => inner.data_devices(placement)?,
    };
    on.retain(|device| inner.is_usable(*device));
    let fewest = fewest_copies(inner, request, placement, &on)?;
    if on.len() < fewest {
        // That error names the device, and says how to get it back.
        placement
            .iter()
            .try_for_each(|it| inner.check_usable(*it))?;
    }
    inner.prefer_home_for(request, placement, &mut on)?;
    let mut placing = inner.placing()?;
    let mut copies = request.mirrors.max(1);
    let plexes = loop {
        match placing
            .together(|it| place_plexes(it, request.plex_size(), request.layout, copies, &on))
        {
            Err(
                PoolError::NoSpace { .. }
                | PoolError::TooFewDevices { .. }
                | PoolError::Computers { .. },
            ) if copies > fewest => copies -= 1,
            placed => break placed?,
        }
    };
    let first: Vec<Uuid> = plexes
        .iter()
        .flat_map(Plex::extents)
        .map(|extent| extent.device)
        .collect();
    let named = [if is_named { placement } else { &[] }, keys_placement].concat();
    let mut keys_on = inner.keys_devices_and(keys_placement, &first, &named)?;
    let mut named_for_keys = keys_placement.to_vec();
    for devices in [&mut keys_on, &mut named_for_keys] {
        devices.retain(|device| request.refused_keys.iter().all(|it| it.device != *device));
    }
    let keys_wanted = keys_wanted(keys_placement.len())?;
    let mut keys = placing.all_keys(&[], &named_for_keys, &keys_on, keys_wanted)?;
    // A store opens with any one place of its keys, so two are better than one. A pool of two devices needs both anyway.
    // While the witness is away, both servers are needed anyway, and the keys must survive the loss of a disk.
    if let ([only], 2..) = (&keys[..], plexes.len())
        && (key.kind.is_some() || placing.computers.lacks_only_witness())
        && keys_placement.is_empty()
        && inner.config()?.devices.len() > 2
    {
        let mut others = first;
        others.retain(|it| placing.computers.allows_keys(*it, [only.extent.device]));
        let second = placing.keys(&others, &BTreeSet::from([only.extent.device]));
        keys.extend(second.ok());
    }
    // The keys of a store are empty, and are made again if they are lost. The keeper adds the replicas that are missing.
    let refused = request.refused_keys.last();
    let keys_may_wait = placing.computers.lacks_only_witness() && keys.len() > 1
        || request.allow_degraded && (placing.computers.is_any_away() || refused.is_some());
    if key.kind.is_none() && !keys_may_wait {
        let checked = placing.computers.check_keys(plexes.len(), keys.len());
        checked.map_err(|error| match refused {
            Some(refused) => PoolError::Computers {
                problem: format!("the keys of a mirrored volume require three copies, and one cannot be made: {}", refused.reason),
            },
            None => error,
        })?;
    }
    Ok(Placed {
        plexes,
        keys,
        reserved: placing.finish(),
    })
}

/// The fewest copies that a new volume may begin with on the `usable` devices. A copy may wait only for a device that is down.
fn fewest_copies<D: BlockDevice>(
    inner: &Inner<D>,
    request: &CreateVolume,
    placement: &[Uuid],
    usable: &[Uuid],
) -> Result<usize, PoolError> {
    let wanted = request.mirrors.max(1);
    if !request.allow_degraded {
        return Ok(wanted);
    }
    let down = inner.config()?.devices.values().filter(|it| {
        it.role == DeviceRole::Data
            && (placement.is_empty() || placement.contains(&it.uuid))
            && !inner.is_usable(it.uuid)
    });
    let down = Vec::from_iter(down.map(|it| it.uuid));
    let columns = match request.layout {
        LayoutRequest::Linear => 1,
        LayoutRequest::Striped { columns, .. } => columns.unwrap_or(2),
    };
    let computers = inner.computers();
    if computers.most_copies(&[usable, &down].concat(), columns) < wanted {
        return Ok(wanted);
    }
    Ok(wanted
        .saturating_sub(computers.most_copies(&down, 1))
        .max(1))
}

/// Whether the devices of a volume that is placed, but not committed, have room for a map with as many copies.
pub(in crate::pool) fn has_room_beside<D: BlockDevice>(
    inner: &Inner<D>,
    owner: &VolumeRecord,
    size_bytes: u64,
) -> bool {
    let own = BTreeSet::from_iter(
        owner
            .plexes
            .iter()
            .flat_map(Plex::extents)
            .map(|extent| extent.device),
    );
    let request = CreateVolume {
        size_bytes,
        mirrors: owner.plexes.len(),
        checksums: Some(owner.checksums.is_some()),
        ..CreateVolume::default()
    };
    let key = VolumeKey::store(owner.lun, StoreKind::Zeroing);
    let placed = place(
        inner,
        &request,
        key,
        &Vec::from_iter(own),
        &owner.keys_placement,
    );
    placed.map(|placed| placed.reserved.freed()).is_ok()
}

/// Places `mirrors` plexes that share no device. A stripe without a number of columns gets as many as all plexes can have.
pub(in crate::pool) fn place_plexes(
    placing: &mut Placing<'_>,
    size: PlexSize,
    layout: LayoutRequest,
    mirrors: usize,
    on: &[Uuid],
) -> Result<Vec<Plex>, PoolError> {
    let mirrors = mirrors.max(1);
    let LayoutRequest::Striped {
        columns: None,
        stripe_unit_bytes,
    } = layout
    else {
        return place_all(placing, size, layout, mirrors, on);
    };
    // A stripe gets fewer columns rather than one on a failing disk.
    if on.iter().any(|it| placing.is_failing(*it)) {
        let on = Vec::from_iter(on.iter().copied().filter(|it| !placing.is_failing(*it)));
        if let Ok(plexes) = place_plexes(placing, size, layout, mirrors, &on) {
            return Ok(plexes);
        }
    }
    let mut most = (on.len() / mirrors).clamp(2, MAX_COLUMNS);
    loop {
        let layout = LayoutRequest::Striped {
            columns: Some(most),
            stripe_unit_bytes,
        };
        let placed = placing.together(|placing| place_all(placing, size, layout, mirrors, on));
        match placed {
            Err(PoolError::NoSpace { .. }) if most > 2 => most -= 1,
            Err(PoolError::TooFewDevices { .. }) if most > 2 && placing.computers.exist() => {
                most -= 1
            }
            placed => return placed,
        }
    }
}

fn place_all(
    placing: &mut Placing<'_>,
    size: PlexSize,
    layout: LayoutRequest,
    mirrors: usize,
    on: &[Uuid],
) -> Result<Vec<Plex>, PoolError> {
    let (each, need) = match layout {
        LayoutRequest::Striped {
            columns: Some(columns),
            stripe_unit_bytes,
        } => {
            let unit_bytes = stripe_unit_bytes.unwrap_or(DEFAULT_STRIPE_UNIT_BYTES);
            let column = column_bytes(size.data_bytes, columns, unit_bytes).unwrap_or(u64::MAX);
            (columns, Need::Each(columns, column))
        }
        _ => (1, Need::Together(size.total_bytes())),
    };
    let needed = each.saturating_mul(mirrors);
    let candidates = placing.candidates(on, &BTreeSet::new());
    let is_apart = placing.computers.separates_copies();
    if mirrors > 1 && !is_apart && candidates.len() < needed {
        return Err(PoolError::TooFewDevices {
            what: match each {
                1 => format!("a volume with {mirrors} copies"),
                _ => format!("a volume with {mirrors} copies of {each} columns"),
            },
            needed,
            available: candidates.len(),
        });
    }
    let one_after_the_other = |placing: &mut Placing<'_>| {
        let mut avoid = BTreeSet::new();
        let mut plexes: Vec<Plex> = Vec::with_capacity(mirrors);
        for _ in 0..mirrors {
            let plex = placing.plex(&PlexRequest {
                size,
                layout,
                on,
                avoid: &avoid,
            })?;
            avoid.extend(plex.extents().map(|extent| extent.device));
            plexes.push(plex);
        }
        Ok::<_, PoolError>(plexes)
    };
    let disks = placing.by_disk(&candidates);
    if mirrors > 1 && !is_apart && (mirrors..candidates.len()).contains(&disks.len()) {
        let apart = placing.attempt(|placing| {
            let plexes = one_after_the_other(placing).ok();
            Ok(plexes.filter(|plexes| placing.shared_disk(plexes).is_none()))
        })?;
        if let Some(plexes) = apart {
            return Ok(plexes);
        }
        // The first copy has spread over the disks that the others need.
        let needs = vec![Need::Together(size.total_bytes()); mirrors];
        if let Some(plexes) = divide(placing, size, layout, &needs, &disks)? {
            return Ok(plexes);
        }
    }
    // There are enough devices, but for lack of space one copy took too many of them, or the wrong ones.
    match placing.together(one_after_the_other) {
        Err(PoolError::NoSpace { .. } | PoolError::TooFewDevices { .. })
            if mirrors > 1 && !is_apart => {}
        placed => return placed,
    }
    let devices = Vec::from_iter(candidates.iter().map(|device| vec![*device]));
    let divided = divide(placing, size, layout, &vec![need; mirrors], &devices)?;
    divided.ok_or_else(|| placing.no_space("all copies of the volume", size.total_bytes(), on))
}

/// Places a plex for each of `needs`, so that no two use the same one of `places`. A place is a list of devices.
fn divide(
    placing: &mut Placing<'_>,
    size: PlexSize,
    layout: LayoutRequest,
    needs: &[Need],
    places: &[Vec<Uuid>],
) -> Result<Option<Vec<Plex>>, PoolError> {
    let rooms = places
        .iter()
        .map(|it| Ok(placing.rooms(it)?.into_iter().sum::<u64>()));
    let rooms = rooms.collect::<Result<Vec<u64>, PoolError>>()?;
    let arranged = arrange(needs, &rooms, |groups| {
        let placed = placing.together(|placing| {
            let plexes = groups.iter().map(|group| {
                let on: Vec<Uuid> = group
                    .iter()
                    .flat_map(|place| &places[*place])
                    .copied()
                    .collect();
                placing.plex(&PlexRequest {
                    size,
                    layout,
                    on: &on,
                    avoid: &BTreeSet::new(),
                })
            });
            plexes.collect::<Result<Vec<Plex>, PoolError>>()
        });
        placed.ok()
    });
    Ok(arranged)
}
