//! A tenant's list of devices follows the pool's devices, and its volumes follow that list. Each step is part of the commit that
//! causes it.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{Change, Config, TENANT_KIND, VolumeRecord};
use uuid::Uuid;

use super::{decode, stored};
use crate::pool::change::Edit;
use crate::pool::{Inner, Pool, PoolError};

/// Lets `edit` change the list of each tenant that has the device `name`. A tenant that cannot be read holds up no device.
fn edit_devices(config: &Config, name: &str, edit: impl Fn(&mut Vec<String>)) -> Vec<Change> {
    let documents = config.documents.values();
    let edited = documents
        .filter(|it| it.kind == TENANT_KIND)
        .filter_map(|document| {
            let mut tenant = decode(document).ok()?;
            tenant.on.iter().find(|it| *it == name)?;
            edit(&mut tenant.on);
            stored(document.uuid, &document.name, &tenant).ok()
        });
    edited.collect()
}

/// If `changes` begin to replace a device, the tenants that have it get its replacement too.
pub(in crate::pool) fn follow_replacement(config: &Config, changes: &[Change]) -> Vec<Change> {
    let begun = changes.iter().find_map(|change| {
        let Change::Device(old) = change else {
            return None;
        };
        let new = config.devices.get(&old.replaced_by?)?;
        (config.devices.get(&old.uuid)?.replaced_by != old.replaced_by).then_some((old, new))
    });
    begun.map_or_else(Vec::new, |(old, new)| {
        edit_devices(config, &old.name, |on| {
            if !on.contains(&new.name) {
                on.push(new.name.clone());
            }
        })
    })
}

/// Gives a device its new name in the lists of its tenants.
pub(in crate::pool) fn follow_renaming(config: &Config, old: &str, new: &str) -> Vec<Change> {
    edit_devices(config, old, |on| {
        on.retain(|it| it != old && it != new);
        on.push(new.to_owned());
    })
}

/// Takes a device that leaves the pool from its tenants. A tenant's last one stays, because an empty list allows every device.
pub(in crate::pool) fn follow_removal(config: &Config, name: &str) -> Vec<Change> {
    edit_devices(config, name, |on| {
        if on.iter().any(|it| it != name) {
            on.retain(|it| it != name);
        }
    })
}

/// Lets the volumes that may use exactly the devices `before` use those that are new in `now`. No data moves. A volume with a
/// job stays as it is, and so does a thin one that shares its slabs with a volume that stays.
pub(super) fn with_added_devices<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    tenant: &str,
    before: &[String],
    now: &[String],
) -> Result<Vec<Edit<D>>, PoolError> {
    if before.is_empty() || before == now {
        return Ok(Vec::new());
    }
    let config = inner.config()?;
    // An evacuation takes its device from the volumes, but not from the tenant.
    let open = Vec::from_iter(config.devices.values().filter(|it| !it.closed));
    let follows_list = |volume: &VolumeRecord| {
        volume.tenant() == Some(tenant)
            && volume.job.is_none()
            && volume.thin_job().is_none()
            && !volume.placement.is_empty()
            && open
                .iter()
                .all(|it| before.contains(&it.name) == volume.placement.contains(&it.uuid))
    };
    let group = |volume: &VolumeRecord| volume.written_branch().map(|it| it.group);
    let volumes = config.volumes.values().filter(|it| it.store.is_none());
    let (following, staying): (Vec<_>, Vec<_>) = volumes.partition(|it| follows_list(it));
    let staying = BTreeSet::from_iter(staying.into_iter().filter_map(group));
    let following = following
        .into_iter()
        .filter(|it| group(it).is_none_or(|group| !staying.contains(&group)));
    // The owner of a slab is its group.
    let owners: BTreeSet<Uuid> = following
        .flat_map(|it| group(it).into_iter().chain([it.uuid]))
        .collect();
    let devices = config.devices.values();
    let added = devices.filter(|it| now.contains(&it.name) && !before.contains(&it.name));
    let added = Vec::from_iter(added.map(|it| it.uuid));
    let mut edits = Vec::new();
    for volume in pool.volumes_and_stores() {
        let record = volume.record();
        if !owners.contains(&record.store.as_ref().map_or(record.uuid, |it| it.owner)) {
            continue;
        }
        edits.push(pool.edit(inner, &volume, |record| {
            // A store may have a job of its own, whose placement it gets at the end.
            let of_job = record.job.as_mut().map(|job| &mut job.placement);
            for placement in of_job.into_iter().chain([&mut record.placement]) {
                if now.is_empty() {
                    placement.clear();
                } else if !placement.is_empty() {
                    placement.retain(|it| !added.contains(it));
                    placement.extend(&added);
                }
            }
            Ok(())
        })?);
    }
    Ok(edits)
}
