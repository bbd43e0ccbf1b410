//! Keeps the slabs of a group on the same servers, so that each copy of a thin volume lies within one server.

use std::collections::{BTreeMap, BTreeSet};

use block::BlockDevice;
use pool_config::{Config, VolumeRecord};
use uuid::Uuid;

use super::groups::group_of;
use crate::pool::Pool;
use crate::pool::jobs::devices_of;
use crate::pool::stores::lasting_plexes;

/// Which servers or devices a new slab may be on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// The devices that its group is [leaving](super::leaving).
    OldDevices,
    /// The servers that its group depends on already.
    OwnServers,
    /// All. That is better than a write that fails.
    AllServers,
}

fn servers_of(config: &Config, devices: impl IntoIterator<Item = Uuid>) -> BTreeSet<&str> {
    let server = |device| config.devices.get(&device)?.computer.as_deref();
    devices.into_iter().filter_map(server).collect()
}

/// Whether a volume is on the same servers as `devices`. Either side may lack a copy.
pub(super) fn is_beside(
    config: &Config,
    record: &VolumeRecord,
    devices: impl IntoIterator<Item = Uuid>,
) -> bool {
    let own = servers_of(config, devices_of(lasting_plexes(record)));
    let other = servers_of(config, devices);
    own.is_subset(&other) || other.is_subset(&own)
}

/// Those of `devices` that are in the servers of a group's slabs, or else of its volumes. It returns all of them if those
/// servers are too few for `copies`.
pub(in crate::pool) fn in_own_servers(
    config: &Config,
    group: Uuid,
    copies: usize,
    devices: &[Uuid],
) -> Vec<Uuid> {
    let offered = servers_of(config, devices.iter().copied());
    if offered.len() <= copies {
        return devices.to_vec();
    }
    let is_slab = |it: &VolumeRecord| {
        it.is_slab() && it.store.as_ref().is_some_and(|store| store.owner == group)
    };
    let is_member =
        |it: &VolumeRecord| group_of(it) == Some(group) && it.relocation_goal().is_none();
    let mut own = BTreeSet::new();
    for counts in [&is_slab as &dyn Fn(&VolumeRecord) -> bool, &is_member] {
        let records = config.volumes.values().filter(|it| counts(it));
        own.extend(&servers_of(config, devices_of(records.flat_map(lasting_plexes))) & &offered);
        if own.len() >= copies {
            let is_own = |device: &Uuid| servers_of(config, [*device]).is_subset(&own);
            return devices.iter().copied().filter(is_own).collect();
        }
    }
    devices.to_vec()
}

/// The names of the volumes with one copy whose slabs lie in several servers. Those that are moving are left out.
pub async fn on_two_servers<D: BlockDevice>(pool: &Pool<D>) -> Vec<String> {
    let mut inner = pool.inner.lock().await;
    let Some(store) = inner.config.as_ref().filter(|_| inner.has_computers()) else {
        return Vec::new();
    };
    // The records are read again only after a commit.
    let (config, sequence) = (store.config(), store.sequence());
    if let Some((_, known)) = inner.on_two_servers.as_ref().filter(|it| it.0 == sequence) {
        return known.clone();
    }
    let names = spread_volumes(config);
    inner.on_two_servers = Some((sequence, names.clone()));
    names
}

fn spread_volumes(config: &Config) -> Vec<String> {
    let single = || {
        config
            .volumes
            .values()
            .filter(|it| it.plexes.len() == 1 && it.thin_job().is_none())
    };
    let slabs = single().filter(|it| it.is_slab());
    let servers =
        BTreeMap::from_iter(slabs.map(|it| (it.lun, servers_of(config, devices_of(&it.plexes)))));
    let spread = single().filter(|record| {
        let slabs = super::branches::slabs_of(config, record.thin.map(|thin| thin.branch));
        BTreeSet::from_iter(slabs.iter().filter_map(|it| servers.get(it)).flatten()).len() > 1
    });
    let mut names = Vec::from_iter(spread.map(|it| it.name.clone()));
    names.sort();
    names
}
