//! The choice of devices for a copy: by server, by physical disk and by the health of that disk.

use std::collections::{BTreeMap, BTreeSet};

use block::BlockDevice;
use pool_config::DeviceRole;
use uuid::Uuid;

use super::Placing;
use crate::pool::{Pool, PoolError};

/// What the daemon knows about the physical disks below a device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DisksBelow {
    /// Their names, which are unique within one server. A device without any counts as a disk of its own.
    pub names: BTreeSet<String>,
    /// One of them expects to fail.
    pub is_failing: bool,
    /// The device is a file. Copies in files on one disk cause no warning when they are created.
    pub is_file: bool,
}

/// What speaks against a device, ordered from the best device to the worst. A copy on a failing disk may survive the loss of the
/// other copy's disk, and a copy on that same disk cannot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::pool) struct Risk {
    shares_disk: bool,
    is_failing: bool,
}

impl DisksBelow {
    /// The risk of a copy on these disks, if the other copies in this server are on `others`.
    pub(in crate::pool) fn risk<'a>(
        &self,
        mut others: impl Iterator<Item = &'a DisksBelow>,
    ) -> Risk {
        Risk {
            shares_disk: others.any(|other| !self.names.is_disjoint(&other.names)),
            is_failing: self.is_failing,
        }
    }
}

/// Tells the pool which disks are below these devices. The pool does not store that.
pub async fn set_disks<D: BlockDevice>(pool: &Pool<D>, disks: BTreeMap<Uuid, DisksBelow>) {
    let mut inner = pool.inner.lock().await;
    for (device, below) in disks {
        if inner.disks.get(&device) != Some(&below) {
            inner.disks.insert(device, below);
            inner.shared_disks = None;
        }
    }
}

impl Placing<'_> {
    /// A physical disk that both devices lie on.
    pub(in crate::pool) fn common_disk(&self, a: Uuid, b: Uuid) -> Option<&String> {
        let mut common = self
            .disks
            .get(&a)?
            .names
            .intersection(&self.disks.get(&b)?.names);
        common
            .next()
            .filter(|_| self.computers.of(a) == self.computers.of(b))
    }

    pub(in crate::pool) fn is_failing(&self, device: Uuid) -> bool {
        self.disks.get(&device).is_some_and(|it| it.is_failing)
    }

    /// The risk of a copy on `device`, if the other copies are on `others`.
    pub(super) fn risk(&self, device: Uuid, others: &BTreeSet<Uuid>) -> Risk {
        let beside = others
            .iter()
            .filter(|it| self.computers.of(**it) == self.computers.of(device));
        let disks = beside.filter_map(|it| self.disks.get(it));
        self.disks
            .get(&device)
            .map(|own| own.risk(disks))
            .unwrap_or_default()
    }

    /// Chooses among `devices` for one copy of data, whose other copies are on `others`. `place` is offered the best devices of
    /// each server in turn, and then worse ones too. Returns its first success, or its last error.
    pub(super) fn choose<T>(
        &mut self,
        devices: &[Uuid],
        others: &BTreeSet<Uuid>,
        place: impl Fn(&mut Self, Vec<Uuid>) -> Result<T, PoolError>,
    ) -> Result<T, PoolError> {
        let mut by_risk: BTreeMap<Risk, Vec<Uuid>> = BTreeMap::new();
        for device in devices {
            by_risk
                .entry(self.risk(*device, others))
                .or_default()
                .push(*device);
        }
        let (mut accepted, mut offers) = (Vec::new(), Vec::new());
        for more in by_risk.into_values() {
            accepted.extend(more);
            offers.extend(self.computers.groups(&accepted));
        }
        let last = offers.pop().unwrap_or_default();
        for offer in offers {
            if let Ok(placed) = self.together(|this| place(this, offer)) {
                return Ok(placed);
            }
        }
        place(self, last)
    }

    /// Puts the best of `devices` first for a copy of keys, whose other copies are on `others`. A tiebreaker keeps its
    /// position, because the caller knows whether it stays in the pool.
    pub(super) fn rank_for_keys(&self, devices: &mut [Uuid], others: &BTreeSet<Uuid>) {
        let role = |device: &Uuid| self.config.devices.get(device).map(|it| it.role);
        for run in devices.split_mut(|it| role(it) == Some(DeviceRole::Witness)) {
            run.sort_by_cached_key(|device| self.risk(*device, others));
        }
    }

    /// Divides `devices` into the smallest groups that have no disk in common.
    pub(in crate::pool) fn by_disk(&self, devices: &[Uuid]) -> Vec<Vec<Uuid>> {
        let mut groups: Vec<Vec<Uuid>> = Vec::new();
        for device in devices {
            let shares = |other: &Uuid| self.common_disk(*device, *other).is_some();
            let joined = groups.extract_if(.., |group| group.iter().any(shares));
            let joined = joined.flatten().chain([*device]).collect();
            groups.push(joined);
        }
        groups
    }
}
