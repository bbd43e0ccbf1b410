//! The pool: devices and volumes, and every change of them.
//!
//! Every change is one commit of the configuration, which is on every device and is opened by quorum. Its preconditions are
//! made durable first, such as a new volume's private region or a label. Its consequences come afterwards, such as freeing
//! space or erasing a label, and a crash may lose them without harm.
//!
//! [`Pool`] has the records, their lock and commits ([`change`]), the free space, the devices and the table of volumes. Each
//! other subject is a module of functions that take the pool, as in `snapshots::create(&pool, ..)`.
//!
//! | module | subject |
//! | --- | --- |
//! | [`devices`], `history` | devices that are added, removed, fail and return; reverted disks; the tiebreaker |
//! | [`servers`], [`config_copies`] | the heartbeat and the lease; which servers hold copies, and which devices vote |
//! | [`placement`], `space`, [`capacity`] | where extents go; what is used, shared, promised and free |
//! | [`snapshots`], [`transfers`], [`replicas`] | snapshots, rollbacks and clones; receiving images and recovery points |
//! | [`filling`], [`maps`] | the maps of clones and of space that is not zeroed yet; their duplicates, and those of tables |
//! | [`block_checksums`], [`integrity`] | turning checksums on and off; acting on the damage that they find |
//! | [`thin`], [`moves`] | branches and slabs; the records of conversions and relocations |
//! | [`jobs`], [`repair`] | queuing, starting, finishing and cancelling long work; which lost copies are rebuilt |
//! | [`tenants`], [`documents`], [`quorum`] | quotas; the records and regions whose content belongs to other crates |
//! | [`plan`], [`forecast`] | placing the volumes of a backup; what a standby could serve |
//! | `features`, `consistency` | which features all servers understand; the rules between records |
//! | [`open`], [`opening`] | opening the pool; opening its volumes while guests are served |
//! | [`keeper`] | what the pool shares with its background work |
//!
//! # Rules
//!
//! - **Stored state is not trusted until it is validated.** If there is no majority, an operator chooses a copy: with
//!   [`recover_keys`] for keys, and with [`Recovery`] for the configuration.
//! - **A bit or record that forbids something is durable before it is acted on.** One that allows something again is written only
//!   after the data that it describes has been flushed.
//! - **A pool has one clock**, which is passed in when the pool is opened. A timeout counts as a hang only for the device
//!   that was waited for ([`Device::within`]). [`Clock::at_most`] blames no device.

mod allocated;
pub mod block_checksums;
pub mod capacity;
pub mod change;
mod changed_volumes;
pub mod check;
pub mod config_copies;
mod consistency;
mod create;
mod delete;
pub mod devices;
pub mod documents;
mod error;
mod features;
pub mod filling;
pub mod forecast;
mod grants;
mod grow;
mod history;
mod identity;
mod import;
pub mod integrity;
pub mod jobs;
pub mod keeper;
mod labels;
pub mod lock;
mod luns;
pub mod maps;
mod model;
pub mod moves;
mod names;
pub mod open;
pub mod opening;
pub mod placement;
pub mod plan;
pub mod quorum;
pub mod recover_keys;
mod recover_pool;
pub mod region_logs;
pub mod repair;
pub mod replicas;
pub mod servers;
mod shrink;
pub mod snapshots;
mod space;
pub mod stores;
mod table;
pub mod tenants;
#[cfg(feature = "simulation")]
pub mod testing;
pub mod thin;
mod totals;
pub mod transfers;
mod verdict;
pub mod verify_schedule;
mod volumes;
mod zeroing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use block::{BlockDevice, Clock};
use event_listener::EventListener;
use pool_config::{Change, Config, ConfigStore, DeviceRole, VolumeKey};
use pool_device::device::{Device, DeviceHealth};
use uuid::Uuid;
use volume::Volume;

use lock::{PoolGuard, PublishedDevices};
use names::VolumeNames;
use space::{Reserved, Space};
use table::VolumeTable;

pub use capacity::{CopiesRoom, GroupSpace, Overcommitted, SlabUsers, SpaceReport, UnusableSlab};
pub use changed_volumes::ChangedVolumes;
pub use devices::{
    DeviceClosed, DeviceState, DeviceUsage, Ends, PROBE_BYTES, WITNESS_BYTES, recognise,
};
pub use error::{PoolError, PoolErrorKind};
pub use features::Feature;
pub use filling::{OriginStatus, ZeroAgain, ZeroedFirst, ZeroingSizes};
pub use forecast::{Forecast, Lack};
pub use identity::VolumeIdentity;
pub use model::{
    CreateVolume, DEFAULT_KEYS_REPLICAS, DEFAULT_STRIPE_UNIT_BYTES, DeviceInfo, DeviceSource,
    LayoutRequest, MAX_COLUMNS, PoolInfo,
};
pub use moves::{Convert, MoveError};
pub use placement::{DisksBelow, SharedDisk};
pub use pool_model::recovery::{RecoveryVersion, RecoveryVolume, Surviving, SurvivingVolume};
pub use quorum::{QUORUM_LIMIT, QUORUM_MAX_BYTES, QuorumError};
pub use recover_keys::{KeysCopy, KeysInspection, KeysReplicaStatus, KeysVersion};
pub use recover_pool::{LEFT_BEHIND, Recovery, RecoveryInfo, Survivor};
#[cfg(any(test, feature = "simulation"))]
pub use region_logs::SmallLogs;
pub use replicas::GroupChange;
pub use servers::ComputerState;
pub use snapshots::{
    Arrival, IncomingChunk, KeepSnapshot, MAX_SNAPSHOTS, NewClone, NewSnapshot, SnapshotError,
    SnapshotStatus,
};
pub use table::LunTable;
pub use tenants::TenantUsage;
pub use transfers::{TRANSFER_PATIENCE, TransferData};
pub use volumes::VolumeSettings;

/// An open pool. All threads share it, and it serializes changes itself. A change that has begun must run to its end.
pub struct Pool<D> {
    boot_id: Uuid,
    clock: Clock,
    life: servers::Life,
    inner: lock::PoolLock<D>,
    volumes: ArcSwap<VolumeTable<Volume<D>>>,
    keys_by_uuid: changed_volumes::KeysByUuid,
    name_hints: names::NameHints,
    contradictions: ArcSwap<consistency::Contradictions>,
    keeper: keeper::Keeper<D>,
    engine: job_engine::Engine,
    opening: opening::Opening,
    resizes: grow::Resizes,
    thin: thin::ThinState<D>,
    quorum: quorum::Turn,
    secured: devices::Secured,
    features: features::Features,
    forecasts: forecast::Latest<D>,
    recorded: Arc<pool_device::counter::Recorded>,
    store_sizes: snapshots::StoreSizing,
    zeroing_sizes: filling::ZeroingSizing,
    log_sizes: parking_lot::Mutex<region_logs::LogSizes>,
}

impl<D> Default for Inner<D> {
    fn default() -> Self {
        Inner {
            config: None,
            devices: BTreeMap::new(),
            disks: BTreeMap::new(),
            shared_disks: None,
            on_two_servers: None,
            space: Space::default(),
            names: None,
            making: BTreeMap::new(),
            joining: BTreeSet::new(),
            quorum_regions: BTreeMap::new(),
            held: plan::Held::default(),
            aside: replicas::Aside::default(),
            tally: capacity::LastTally::default(),
            totals: totals::RunningTotals::default(),
        }
    }
}

/// What the pool's lock protects. Other crates can read the records through it, but cannot commit or take space.
pub struct Inner<D> {
    /// `None` until there is a device.
    config: Option<ConfigStore<D>>,
    /// The available devices.
    devices: BTreeMap<Uuid, Arc<Device<D>>>,
    /// The physical disks below them.
    disks: BTreeMap<Uuid, DisksBelow>,
    shared_disks: placement::SharedDisks,
    /// A sequence of the configuration, and the thin volumes whose only copy lies in several servers in it.
    on_two_servers: Option<(u64, Vec<String>)>,
    /// What is free, and what is held.
    space: Space,
    /// The names of the volumes; `None` when they must be collected again.
    names: Option<VolumeNames>,
    /// Names and keys of volumes that are being created.
    making: BTreeMap<String, VolumeKey>,
    /// Names of devices that are being added.
    joining: BTreeSet<String>,
    /// The space of quorum regions that are not committed yet, by their future document.
    quorum_regions: BTreeMap<Uuid, Reserved>,
    /// Space that is held for the volumes of a restore.
    held: plan::Held,
    /// Space that is held for the promotion of replica groups.
    aside: replicas::Aside,
    /// The sums for the report of space.
    tally: capacity::LastTally,
    /// The sums that each new volume needs.
    totals: totals::RunningTotals,
}

impl<D: BlockDevice> Inner<D> {
    /// Commits changes of the configuration, and what follows from them for [closed](DeviceClosed) devices.
    async fn commit(&mut self, changes: Vec<Change>) -> Result<(), PoolError> {
        let store = self.config.as_mut().ok_or(PoolError::NoDevice)?;
        let mut changes = devices::complete(store.config(), changes)?;
        changes.extend(tenants::follow_replacement(store.config(), &changes));
        if store.config().pool.handover {
            // An import could not record that the pool is in use again.
            let last = changes.iter().rev().find_map(|change| match change {
                Change::Pool(pool) => Some(pool),
                _ => None,
            });
            let mut pool = last.unwrap_or(&store.config().pool).clone();
            pool.handover = false;
            changes.push(Change::Pool(pool));
        }
        let names = self.names.take().map(|mut names| {
            names.follow(store.config(), &changes);
            names
        });
        let has_totals = self.totals.begin(store, &changes);
        store.commit(changes).await?;
        self.names = names;
        if has_totals {
            self.totals.end(store);
        }
        Ok(())
    }

    /// Whether a volume has this name.
    fn is_volume_name(&mut self, name: &str) -> Result<bool, PoolError> {
        let names = match self.names.take() {
            Some(names) => names,
            None => VolumeNames::of(self.config()?),
        };
        Ok(self.names.insert(names).contains(name))
    }

    /// The configuration.
    pub fn config(&self) -> Result<&Config, PoolError> {
        let store = self.config.as_ref().ok_or(PoolError::NoDevice)?;
        Ok(store.config())
    }

    /// The devices with these names, without duplicates. Each must be usable, not being emptied, and of `role` if one is given.
    /// An operator may name a closed device, which is opened once something is placed on it.
    fn named(&self, names: &[String], role: Option<DeviceRole>) -> Result<Vec<Uuid>, PoolError> {
        let config = self.config()?;
        let mut uuids = Vec::new();
        for name in names {
            let record = config
                .devices
                .values()
                .find(|record| record.name == *name)
                .ok_or_else(|| PoolError::NoSuchDevice { name: name.clone() })?;
            if role.is_some_and(|role| role != record.role) {
                return Err(PoolError::DeviceUnusable {
                    name: name.clone(),
                    problem: "a tiebreaker or witness holds no data".into(),
                });
            }
            self.check_usable(record.uuid)?;
            if devices::closed(config, record.uuid) == Some(DeviceClosed::Emptying) {
                return Err(devices::being_emptied(name));
            }
            if !uuids.contains(&record.uuid) {
                uuids.push(record.uuid);
            }
        }
        Ok(uuids)
    }

    /// Refuses a device on which nothing new may be placed, with the reason.
    fn check_usable(&self, device: Uuid) -> Result<(), PoolError> {
        let Some(record) = self.config()?.devices.get(&device) else {
            return Err(PoolError::NoSuchDevice {
                name: device.to_string(),
            });
        };
        let name = record.name.clone();
        let Some(handle) = self.devices.get(&device) else {
            let path = record.path.clone();
            return Err(PoolError::DeviceMissing { name, path });
        };
        let problem = match (record.failed.clone(), handle.health()) {
            (Some(reason), _) | (None, DeviceHealth::Failed { reason }) => {
                format!(
                    "it failed: {reason}; when it is healthy, `{}` brings it back",
                    advice::command!("device online {}", name)
                )
            }
            (None, DeviceHealth::Online) => match handle.abandoned() {
                0 => return Ok(()),
                more => format!("{more} operations on it did not end in time and may still land"),
            },
        };
        Err(PoolError::DeviceUnusable { name, problem })
    }
}

impl<D: BlockDevice> Pool<D> {
    /// The pool's only clock.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// The engine that lists and paces the pool's jobs.
    pub fn engine(&self) -> &job_engine::Engine {
        &self.engine
    }

    /// What the pool shares with its keeper.
    pub fn keeper(&self) -> &keeper::Keeper<D> {
        &self.keeper
    }

    /// Takes the pool's lock, to read the records. Unlike [`Pool::settled`], it leaves a commit with an unknown outcome
    /// unresolved.
    pub async fn lock(&self) -> PoolGuard<'_, D> {
        self.inner.lock().await
    }

    /// The devices. This never waits, and does not show a change that is still being made.
    pub fn published(&self) -> Arc<PublishedDevices<D>> {
        self.inner.published()
    }

    /// Resolves when [`Pool::published`] changes. Call it before reading that.
    pub fn next_publication(&self) -> EventListener {
        self.inner.next_publication()
    }

    /// All volumes by LUN, without the stores of their snapshots.
    pub fn volumes(&self) -> Vec<Arc<Volume<D>>> {
        let volumes = self.volumes.load();
        volumes
            .values()
            .filter(|volume| !volume.is_store())
            .cloned()
            .collect()
    }

    /// All volumes by LUN, and then the stores of their snapshots.
    pub fn volumes_and_stores(&self) -> Vec<Arc<Volume<D>>> {
        self.volumes.load().values().cloned().collect()
    }

    /// The volume with this LUN.
    pub fn volume_at(&self, lun: u16) -> Option<Arc<Volume<D>>> {
        self.volume_by_key(VolumeKey::volume(lun))
    }

    /// The volume or store with this key.
    pub fn volume_by_key(&self, key: VolumeKey) -> Option<Arc<Volume<D>>> {
        self.volumes.load().get(key).cloned()
    }

    /// A volume or a store by name.
    ///
    /// # Errors
    /// [`PoolError::NoSuchVolume`].
    pub fn volume(&self, name: &str) -> Result<Arc<Volume<D>>, PoolError> {
        let has_name = |volume: &Arc<Volume<D>>| volume.record().name == name;
        let hinted = self.name_hints.get(name);
        if let Some(volume) = hinted
            .and_then(|key| self.volume_by_key(key))
            .filter(has_name)
        {
            return Ok(volume);
        }
        let found = self
            .volumes
            .load()
            .values()
            .find(|it| has_name(it))
            .cloned();
        let volume = found.ok_or_else(|| PoolError::NoSuchVolume { name: name.into() })?;
        self.name_hints.note(name, volume.key());
        Ok(volume)
    }

    /// The data for `pool show`; `None` when there is no pool.
    pub async fn info(&self) -> Option<PoolInfo> {
        let inner = self.inner.lock().await;
        let store = inner.config.as_ref()?;
        let config = store.config();
        let free = inner.space.free_bytes(config).unwrap_or_default();
        let data = config
            .devices
            .values()
            .filter(|device| device.role == DeviceRole::Data);
        let mut missing: Vec<String> = config
            .devices
            .values()
            .filter(|device| !inner.devices.contains_key(&device.uuid))
            .map(|device| device.name.clone())
            .collect();
        missing.sort();
        // A copy on an unusable device still looks current until the next write, so it is not counted.
        let in_use = |uuid: &Uuid| {
            let record = config.devices.get(uuid);
            record.is_some_and(|record| record.failed.is_none())
                && inner
                    .devices
                    .get(uuid)
                    .is_some_and(|device| device.is_online())
        };
        Some(PoolInfo {
            uuid: config.pool.uuid,
            devices: config.devices.len(),
            missing,
            volumes: config
                .volumes
                .values()
                .filter(|it| it.store.is_none())
                .count(),
            capacity_bytes: data.clone().map(|device| device.data_length_bytes).sum(),
            free_bytes: data
                .filter_map(|device| free.get(&device.uuid))
                .map(|free| free.all)
                .sum(),
            config_current: store
                .current_on()
                .iter()
                .filter(|uuid| in_use(uuid))
                .count(),
            config_members: store.health().len(),
            config_sequence: store.sequence(),
            config_space: store.space(),
            handover: config.pool.handover,
        })
    }

    /// Refuses while the configuration uses a part of its reserve.
    ///
    /// # Errors
    /// [`PoolError::ConfigFull`].
    pub async fn check_config_room(&self) -> Result<(), PoolError> {
        let inner = self.inner.lock_first().await;
        match &inner.config {
            Some(store) if store.uses_spare_pages() => {
                Err(pool_config::ConfigError::Full(store.space()).into())
            }
            _ => Ok(()),
        }
    }

    /// Whether it has a device. It does not wait for a commit.
    pub fn exists(&self) -> bool {
        self.inner.published().pool.is_some()
    }

    /// Identity of the pool, when it has a device.
    pub async fn uuid(&self) -> Option<Uuid> {
        let inner = self.inner.lock_first().await;
        inner.config().ok().map(|config| config.pool.uuid)
    }

    /// Changes the list of volumes; the caller holds the lock of `inner`.
    fn update_volumes(&self, change: impl FnOnce(&mut VolumeTable<Volume<D>>)) {
        let before = self.volumes.load_full();
        let mut volumes = VolumeTable::clone(&before);
        change(&mut volumes);
        let volumes = Arc::new(volumes);
        let (new, gone) = (volumes.new_since(&before), before.new_since(&volumes));
        {
            let mut keys = self.keys_by_uuid.lock();
            for volume in gone.iter().filter_map(|key| before.get(*key)) {
                keys.remove(&volume.uuid());
            }
            keys.extend(
                new.iter()
                    .filter_map(|key| Some((volumes.get(*key)?.uuid(), *key))),
            );
            self.volumes.store(volumes);
        }
        let slabs = new.iter().chain(&gone).filter(|key| key.is_slab());
        for number in BTreeSet::from_iter(slabs.map(|key| key.lun)) {
            thin::slab_has_changed(self, number);
        }
        for old in gone.iter().filter_map(|key| before.get(*key)) {
            if self.volume_with(old.uuid()).is_none() {
                self.keeper.integrity.forget(old.uuid());
                let count = self.keys_by_uuid.lock().len();
                self.keeper
                    .forget_deleted(count, |uuid| self.keys_by_uuid.lock().contains_key(&uuid));
                let jobs = self.engine.jobs_of(old.uuid());
                jobs.iter().for_each(job_engine::Job::leave);
            }
        }
        self.keeper.change_marks().add(new.into_iter().chain(gone));
    }
}

/// Whether `name` can be the name of a volume or document, which may belong to a tenant.
fn check_owned_name(what: &'static str, name: &str) -> Result<(), PoolError> {
    check_name(what, iscsi_name::tenant::split(name).1)
}

/// Whether `name` can be the name of a volume or device.
fn check_name(what: &'static str, name: &str) -> Result<(), PoolError> {
    let first = name
        .bytes()
        .next()
        .is_some_and(|byte| byte.is_ascii_alphanumeric());
    let rest = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if first && rest && name.len() <= 64 {
        Ok(())
    } else {
        Err(PoolError::InvalidName {
            what,
            name: name.into(),
        })
    }
}

#[cfg(test)]
mod tests;
