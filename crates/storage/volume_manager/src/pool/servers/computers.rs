//! Pools that are made of the local disks of several servers. Copies and keys are spread over servers, not over devices. In
//! this module's names, a *computer* is a server or the witness.
//!
//! - A plex lies within one server, and the plexes of a volume are on different servers.
//! - While fewer than three computers vote, all keys are on the one that has the votes. With three or more, each replica of a
//!   volume's keys is on a different voting computer.
//!
//! `votes` decides which devices vote. In other pools every device is independent of all others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Change, Config, DeviceRole, Plex, VolumeRecord};
use pool_device::device::Device;
use uuid::Uuid;

use super::{takeover, votes};
use crate::pool::{DEFAULT_KEYS_REPLICAS, Inner, Pool, PoolError};

/// Which computer each device is in, and which computers vote.
#[derive(Clone, Debug, Default)]
pub struct Computers {
    /// Empty in a pool that is not made of local disks.
    of: BTreeMap<Uuid, String>,
    /// How many servers have a device that new data may go to.
    servers: usize,
    /// The computers that keys belong on: one, or at least three.
    voting: BTreeSet<String>,
    /// Two computers vote. That happens only between two steps of a change, when the final voters are not known yet.
    is_changing: bool,
    /// The witnesses, which have no data device.
    witnesses: BTreeSet<String>,
    /// The computers that vote and have no usable device.
    away: BTreeSet<String>,
}

/// A unit that may hold only one replica of a volume's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder<'a> {
    Device(Uuid),
    Computer(&'a str),
}

impl Computers {
    /// `members` are the devices whose copies of the configuration count.
    pub(in crate::pool) fn new(config: &Config, members: &[Uuid]) -> Self {
        let devices = config.devices.values();
        let of: BTreeMap<Uuid, String> = devices
            .clone()
            .filter_map(|device| Some((device.uuid, device.computer.clone()?)))
            .collect();
        let open = devices.filter(|device| device.role == DeviceRole::Data && !device.closed);
        let servers: BTreeSet<_> = open.filter_map(|device| device.computer.as_ref()).collect();
        let mut votes: BTreeMap<&String, usize> = BTreeMap::new();
        for computer in members.iter().filter_map(|member| of.get(member)) {
            *votes.entry(computer).or_default() += 1;
        }
        let is_changing = votes.len() == 2;
        if is_changing {
            let oldest = members.first().and_then(|member| of.get(member));
            let home = votes.iter().max_by_key(|(name, count)| {
                (servers.contains(*name), **count, Some(**name) == oldest)
            });
            votes = home
                .map(|(name, count)| (*name, *count))
                .into_iter()
                .collect();
        }
        let mut witnesses: BTreeSet<String> = of.values().cloned().collect();
        for device in config.devices.values() {
            if let (DeviceRole::Data, Some(computer)) = (device.role, &device.computer) {
                witnesses.remove(computer);
            }
        }
        Self {
            witnesses,
            away: BTreeSet::new(),
            servers: servers.len(),
            is_changing,
            voting: votes.into_keys().cloned().collect(),
            of,
        }
    }

    /// Whether the pool is made of local disks.
    pub fn exist(&self) -> bool {
        !self.of.is_empty()
    }

    /// Whether at least three computers vote.
    pub fn is_spread(&self) -> bool {
        self.voting.len() >= votes::SPREAD
    }

    /// Whether a computer that votes has no usable device.
    pub(in crate::pool) fn is_any_away(&self) -> bool {
        !self.away.is_empty()
    }

    /// Whether a witness is away, and no server that votes.
    pub(in crate::pool) fn lacks_only_witness(&self) -> bool {
        self.is_any_away() && self.away.is_subset(&self.witnesses)
    }

    /// Whether the copies that a volume remembers have to wait for another server.
    pub fn lacks_server_for(&self, record: &VolumeRecord) -> bool {
        let wanted = record.resume.remembered_copies;
        self.exist() && record.plexes.len() < wanted && self.servers < wanted
    }

    /// Whether the copies of a volume must be on different servers.
    pub(in crate::pool) fn separates_copies(&self) -> bool {
        self.servers > 1
    }

    pub(in crate::pool) fn of(&self, device: Uuid) -> Option<&str> {
        self.of.get(&device).map(String::as_str)
    }

    pub(in crate::pool) fn of_plex(&self, plex: &Plex) -> Option<&str> {
        self.of(plex.log.device)
    }

    /// The devices that a plex cannot extend to, because they are in other servers.
    pub(in crate::pool) fn outside(&self, plex: &Plex) -> impl Iterator<Item = Uuid> {
        let own = self.of_plex(plex);
        let others = self
            .of
            .iter()
            .filter(move |(_, computer)| Some(computer.as_str()) != own);
        others.map(|(device, _)| *device)
    }

    /// Those of `devices` that are in a server with one of `plexes`. Without servers, it returns all of them.
    pub fn beside<'a>(
        &self,
        plexes: impl IntoIterator<Item = &'a Plex>,
        mut devices: Vec<Uuid>,
    ) -> Vec<Uuid> {
        let servers = BTreeSet::from_iter(plexes.into_iter().map(|plex| self.of_plex(plex)));
        devices.retain(|device| !self.exist() || servers.contains(&self.of(*device)));
        devices
    }

    /// The plexes of `record` that are in a server without a plex of `other`.
    pub fn apart<'a>(&self, record: &'a VolumeRecord, other: &VolumeRecord) -> Vec<&'a Plex> {
        let is_apart = |plex: &&Plex| {
            let mut theirs = other.plexes.iter();
            theirs.all(|it| self.of_plex(it) != self.of_plex(plex))
        };
        record.plexes.iter().filter(is_apart).collect()
    }

    /// Whether a new plex may use `device`, if the volume's other plexes are on `others`.
    pub(in crate::pool) fn allows_copy(&self, device: Uuid, others: &BTreeSet<Uuid>) -> bool {
        !self.separates_copies()
            || others
                .iter()
                .all(|other| self.of(*other) != self.of(device))
    }

    /// Whether the parts of `old` that are on `from` may move to `device`. Only a whole plex moves to another server.
    pub(in crate::pool) fn allows_move(
        &self,
        old: &Plex,
        from: &[Uuid],
        device: Uuid,
        others: &BTreeSet<Uuid>,
    ) -> bool {
        let is_whole = old.extents().all(|extent| from.contains(&extent.device));
        self.of(device) == self.of_plex(old) || is_whole && self.allows_copy(device, others)
    }

    /// `devices` by computer, in their order. Without computers they are one group.
    pub(in crate::pool) fn groups(&self, devices: &[Uuid]) -> Vec<Vec<Uuid>> {
        let mut groups: Vec<Vec<Uuid>> = Vec::new();
        for device in devices {
            match groups
                .iter_mut()
                .find(|group| self.of(group[0]) == self.of(*device))
            {
                Some(group) => group.push(*device),
                None => groups.push(vec![*device]),
            }
        }
        groups
    }

    /// How many copies with this many columns fit on `devices`, whatever their free space.
    pub(in crate::pool) fn most_copies(&self, devices: &[Uuid], columns: usize) -> usize {
        match self.separates_copies() {
            true => self.groups(devices).len(),
            false => devices.len() / columns,
        }
    }

    /// `None` if no keys belong on the device.
    fn holder(&self, device: Uuid) -> Option<Holder<'_>> {
        match self.of(device) {
            Some(computer) if !self.voting.contains(computer) => None,
            Some(computer) if self.is_spread() => Some(Holder::Computer(computer)),
            _ => Some(Holder::Device(device)),
        }
    }

    /// Whether one more replica of keys belongs on `device`, if there are replicas on `others`.
    pub(in crate::pool) fn allows_keys(
        &self,
        device: Uuid,
        others: impl IntoIterator<Item = Uuid>,
    ) -> bool {
        let holder = self.holder(device);
        holder.is_some() && others.into_iter().all(|other| self.holder(other) != holder)
    }

    /// How many independent replicas of keys `devices` can hold.
    pub(in crate::pool) fn keys_places(&self, devices: impl IntoIterator<Item = Uuid>) -> usize {
        let holders = devices.into_iter().filter_map(|device| self.holder(device));
        holders.collect::<BTreeSet<_>>().len()
    }

    /// How many replicas of its keys a volume should have that asks for `wanted`.
    pub fn keys_wanted(&self, wanted: u8) -> usize {
        match self.is_spread() {
            true => DEFAULT_KEYS_REPLICAS,
            false => usize::from(wanted),
        }
    }

    /// The replicas of a volume's keys that belong elsewhere. Of two in one computer, one that `works` stays.
    pub(in crate::pool) fn misplaced_keys(
        &self,
        record: &VolumeRecord,
        works: impl Fn(Uuid) -> bool,
    ) -> Vec<Uuid> {
        if self.is_changing {
            return Vec::new();
        }
        let mut keys: Vec<_> = record.keys.iter().collect();
        keys.sort_by_key(|keys| !works(keys.extent.device));
        let (mut staying, mut misplaced) = (Vec::new(), Vec::new());
        for keys in keys {
            match self.allows_keys(keys.extent.device, staying.iter().copied()) {
                true => staying.push(keys.extent.device),
                false => misplaced.push(keys.uuid),
            }
        }
        misplaced
    }

    /// Whether a replica of keys on `device` is removed even without a replacement, because its computer has no vote. Any other
    /// replica waits for its computer to return.
    pub fn gives_keys_up(&self, device: Uuid) -> bool {
        !self.is_changing && self.holder(device).is_none()
    }

    /// Refuses devices that an operator names for keys.
    pub(in crate::pool) fn check_named_keys(&self, named: &[String]) -> Result<(), PoolError> {
        if self.exist() && !named.is_empty() {
            let problem =
                "the keys go to the servers and the witness that vote, so no devices can be named for them".into();
            return Err(PoolError::Computers { problem });
        }
        Ok(())
    }

    /// Refuses a mirror whose keys would not survive the loss of a server.
    pub(in crate::pool) fn check_keys(&self, plexes: usize, keys: usize) -> Result<(), PoolError> {
        if self.is_spread() && plexes > 1 && keys < DEFAULT_KEYS_REPLICAS {
            let problem = match self.away.first() {
                Some(name) => {
                    let role = match self.witnesses.contains(name) {
                        true => "witness",
                        false => "server",
                    };
                    format!(
                        "the keys of a mirrored volume require two servers and a witness, or three servers, and {role} {name} is unreachable or has no working disk; \
                         bring it back, see `ringfence server list`"
                    )
                }
                None => "the keys of a mirrored volume require two servers and a witness, or three servers, and the third has no usable device with room".into(),
            };
            return Err(PoolError::Computers { problem });
        }
        Ok(())
    }
}

impl<D: BlockDevice> Inner<D> {
    pub(in crate::pool) fn computers(&self) -> Computers {
        let store = self.config.as_ref();
        let mut computers = store.map_or_else(Computers::default, |store| {
            Computers::new(store.config(), store.members())
        });
        computers.away = computers.voting.clone();
        for (device, computer) in &computers.of {
            if self.is_usable(*device) {
                computers.away.remove(computer);
            }
        }
        computers
    }

    /// As [`Computers::exist`], without collecting anything.
    pub(in crate::pool) fn has_computers(&self) -> bool {
        let config = self.config.as_ref().map(|store| store.config());
        config.is_some_and(|config| config.devices.values().any(|it| it.computer.is_some()))
    }

    /// Whether the copy of the configuration on a device counts.
    pub(in crate::pool) fn votes(&self, device: Uuid) -> bool {
        let store = self.config.as_ref();
        store.is_some_and(|store| store.members().contains(&device))
    }
}

/// Makes the lease count the devices that vote now. It must follow each change of the voters before the next one begins:
/// majorities of two lists overlap only if the lists differ by one device.
pub(in crate::pool) fn count_voters<D: BlockDevice>(pool: &Pool<D>, inner: &Inner<D>) {
    let (Some(store), lease) = (&inner.config, takeover::lease(pool)) else {
        return;
    };
    match inner.has_computers() {
        true => lease.devices(store.members().iter().copied()),
        false => lease.devices(store.config().devices.keys().copied()),
    }
    inner
        .devices
        .values()
        .for_each(|device| device.report_to(&lease));
    let budget = &pool.keeper.reports().active_budget;
    budget.set_has_failover(inner.computers().is_spread());
}

/// Call this when the configuration cannot be reopened. If a server is away, it may be needed by an interrupted change of
/// the voters. The lease would still count the old voters, and initiators would see every commit fail, so this ends the
/// lease.
pub(in crate::pool) fn end_lease_if_cut_off<D: BlockDevice>(pool: &Pool<D>, inner: &Inner<D>) {
    if inner
        .devices
        .values()
        .any(|device| device.is_disconnected())
    {
        takeover::lease(pool).end();
    }
}

/// The default number of copies of a new volume: two if the devices `on` are in two servers. If none is named, all devices
/// count.
pub async fn default_mirrors<D: BlockDevice>(pool: &Pool<D>, on: &[String]) -> usize {
    let inner = pool.inner.lock().await;
    let devices = inner
        .config()
        .into_iter()
        .flat_map(|it| it.devices.values());
    let named: BTreeSet<_> = devices
        .filter(|it| on.contains(&it.name))
        .map(|it| &it.computer)
        .collect();
    1 + usize::from(inner.computers().separates_copies() && named.len() != 1)
}

/// How many copies of a volume the devices with these names can hold. With several servers, each copy needs one of its own.
pub async fn most_copies<D: BlockDevice>(pool: &Pool<D>, on: &[String]) -> usize {
    let inner = pool.inner.lock().await;
    let devices = inner
        .config()
        .into_iter()
        .flat_map(|it| it.devices.values());
    let named = devices.filter(|it| on.contains(&it.name));
    match inner.computers().separates_copies() {
        true => BTreeSet::from_iter(named.map(|it| &it.computer)).len(),
        false => named.count(),
    }
}

/// The changes that record where `opened` are now: their paths and their servers.
pub(in crate::pool) fn relocations<D: BlockDevice>(
    config: &Config,
    opened: &BTreeMap<Uuid, Arc<Device<D>>>,
) -> Vec<Change> {
    let has_computers = opened.values().any(|device| device.computer().is_some());
    // A device of the server that was single until now. The other server may be the first to open the pool.
    let was_single = |uuid: &Uuid| {
        config
            .devices
            .get(uuid)
            .is_some_and(|it| it.computer.is_none())
    };
    let first = opened.iter().find(|(uuid, _)| was_single(uuid));
    let home = first.map(|(_, device)| device).or_else(|| {
        let mut devices = opened.values();
        devices.find(|device| device.computer().is_some_and(|it| it.is_local))
    });
    let moved = config.devices.values().filter_map(|before| {
        let mut record = before.clone();
        match opened.get(&record.uuid) {
            Some(device) => {
                record.path = device.path();
                record.computer = device.computer().map(|computer| computer.name);
            }
            // It was missing when the second server joined.
            None if has_computers && record.computer.is_none() => {
                record.computer = home.and_then(|it| it.computer()).map(|it| it.name);
                // It is searched for at its path, which must therefore name its server as the other paths do.
                if let (Some(home), Some(computer)) = (home, &record.computer)
                    && let Some((scheme, _)) = home.path().split_once("://")
                    && record.path.starts_with('/')
                {
                    record.path = format!("{scheme}://{computer}{}", record.path);
                }
            }
            None if has_computers => {}
            None => record.computer = None,
        }
        (record != *before).then_some(Change::Device(record))
    });
    moved.collect()
}
