//! What keeps a device from being removed.

use std::collections::{BTreeMap, BTreeSet};

use pool_config::{Config, VolumeRecord};
use uuid::Uuid;

use crate::pool::documents::documents_on;
use crate::pool::thin::reading;

/// How many users are named. The rest are counted.
const SHOWN: usize = 8;

/// The slabs that have any part on a device.
pub(super) fn slabs_on(config: &Config, device: Uuid) -> impl Iterator<Item = &VolumeRecord> {
    let slabs = config.volumes.values().filter(|record| record.is_slab());
    slabs.filter(move |slab| slab.extents().any(|extent| extent.device == device))
}

/// The users of a device: each volume, and which of its parts are there. A slab counts as the chunks of the volumes that read it
/// or may write to it. One without such a volume is not named, because the pool deletes it.
pub(super) fn uses(config: &Config, device: Uuid) -> Vec<String> {
    let slabs: BTreeMap<u16, Uuid> = slabs_on(config, device)
        .filter_map(|slab| Some((slab.lun, slab.store.as_ref()?.owner)))
        .collect();
    let groups = BTreeSet::from_iter(slabs.values());
    let branches = reading(config, &slabs.keys().copied().collect());
    let volumes = config.volumes.values().filter(|record| !record.is_slab());
    let uses = volumes.filter_map(|volume| {
        let columns = volume.plexes.iter().flat_map(|plex| &plex.columns);
        let mut data = columns.flat_map(|column| &column.extents);
        let group = volume.written_branch().map(|thin| thin.group);
        let has_chunks = group.is_some_and(|it| groups.contains(&it))
            || volume.branches().any(|it| branches.contains(&it));
        let parts = [
            ("chunks", has_chunks),
            ("data", data.any(|extent| extent.device == device)),
            (
                "log",
                volume.plexes.iter().any(|it| it.log.device == device),
            ),
            (
                "keys",
                volume.keys.iter().any(|it| it.extent.device == device),
            ),
        ];
        let there = parts.into_iter().filter(|(_, is_there)| *is_there);
        let what = Vec::from_iter(there.map(|(part, _)| part));
        (!what.is_empty()).then(|| format!("{} ({})", volume.name, what.join(", ")))
    });
    let mut uses = Vec::from_iter(uses);
    uses.sort();
    uses.splice(0..0, documents_on(config, device));
    let more = uses.len().saturating_sub(SHOWN);
    if more > 0 {
        uses.truncate(SHOWN);
        uses.push(format!("{more} more"));
    }
    uses
}
