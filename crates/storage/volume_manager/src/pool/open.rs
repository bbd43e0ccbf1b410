//! Opening a pool from its devices.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use block::join::{boxed, join_all};
use block::{BlockDevice, Clock};
use page_store::Replica;
use pool_config::{Change, Config, ConfigStore, PoolRecord, VolumeRecord};
use pool_device::counter::Counters;
use pool_device::device::Device;
use pool_device::error::VolumeError;
use pool_device::mark::Server;
use private_region::PrivateRegion;
use uuid::Uuid;
use volume::regions::RegionTracker;
use volume::translate::{Area, Map};
use volume::{Layout, Volume};

use super::change::extents_of;
use super::devices::{self, not_served};
use super::keeper::{self, PendingFree};
use super::labels::{Labelled, config_replica, read_label};
use super::recover_pool::doubtful;
use super::servers::{self, Life, ServerClaim, relocations};
use super::table::VolumeTable;
use super::verdict::{OfferedDevice, Standing, pool_of, standings, unusable};
use super::{DeviceSource, Inner, Pool, PoolError, block_checksums, region_logs, thin};

/// Volumes opened at the same time.
const OPEN_TOGETHER: usize = 64;

/// When the volumes of a pool are opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Volumes {
    Now,
    Later,
}

impl<D: BlockDevice> Pool<D> {
    /// Opens the pool on `devices`. Without devices, the pool is empty until the first `device_add`. `boot_id` is the kernel's
    /// (/proc/sys/kernel/random/boot_id), and `clock` belongs to the runtime of the devices. A volume with missing devices or
    /// an untrusted private region gets a fault.
    ///
    /// A minority of the devices may be missing or unusable. A device with the pool's label that is not in its configuration,
    /// as after an interrupted addition, is ignored.
    ///
    /// Use this only for devices that no other server reaches. Otherwise see [`Pool::open_as`].
    ///
    /// # Errors
    /// [`PoolError`]; nothing is served that is not proven current.
    pub async fn open(
        devices: Vec<DeviceSource<D>>,
        boot_id: Uuid,
        clock: Clock,
    ) -> Result<Pool<D>, PoolError> {
        Self::open_with(
            devices,
            boot_id,
            None,
            None,
            Counters::new(),
            clock,
            Volumes::Now,
        )
        .await
    }

    /// As [`Pool::open`], for devices that other servers may reach. It is refused while another server serves the pool. From
    /// now on the marks on the devices name `server`. The caller runs
    /// `run_heartbeat`.
    ///
    /// # Errors
    /// As for [`Pool::open`]; [`PoolError::Served`].
    pub async fn open_as(
        devices: Vec<DeviceSource<D>>,
        server: Server,
        clock: Clock,
    ) -> Result<Pool<D>, PoolError> {
        Self::open_knowing(devices, server, None, Counters::new(), clock).await
    }

    /// As [`Pool::open_as`], for one of several servers of a pool. It takes the devices from the other servers. No registration
    /// is lost, because the initiators saw no power cycle.
    ///
    /// # Errors
    /// As for [`Pool::open_as`]; [`PoolError::NotTaken`] when another server came first.
    pub async fn open_as_server(
        devices: Vec<DeviceSource<D>>,
        server: Server,
        claim: ServerClaim,
        clock: Clock,
    ) -> Result<Pool<D>, PoolError> {
        Self::open_knowing(devices, server, Some(claim), Counters::new(), clock).await
    }

    /// As [`Pool::open_as`] or [`Pool::open_as_server`], with `counters` that were kept outside the pool
    /// (`counters`).
    ///
    /// # Errors
    /// As for those.
    pub async fn open_knowing(
        devices: Vec<DeviceSource<D>>,
        server: Server,
        claim: Option<ServerClaim>,
        counters: Counters,
        clock: Clock,
    ) -> Result<Pool<D>, PoolError> {
        Self::open_with(
            devices,
            server.boot,
            Some(server),
            claim,
            counters,
            clock,
            Volumes::Now,
        )
        .await
    }

    /// As [`Pool::open_knowing`], but the volumes are only listed. The keeper [opens them](super::opening).
    ///
    /// # Errors
    /// As for that.
    pub async fn open_lazily(
        devices: Vec<DeviceSource<D>>,
        server: Server,
        claim: Option<ServerClaim>,
        counters: Counters,
        clock: Clock,
    ) -> Result<Pool<D>, PoolError> {
        Self::open_with(
            devices,
            server.boot,
            Some(server),
            claim,
            counters,
            clock,
            Volumes::Later,
        )
        .await
    }

    async fn open_with(
        devices: Vec<DeviceSource<D>>,
        boot_id: Uuid,
        server: Option<Server>,
        claim: Option<ServerClaim>,
        counters: Counters,
        clock: Clock,
        when: Volumes,
    ) -> Result<Pool<D>, PoolError> {
        let keeper = super::keeper::Keeper::default();

        let pool = Pool {
            engine: job_engine::Engine::new(clock.clone(), keeper.event_sink()),
            boot_id,
            life: Life::new(server, claim, clock.clone()),
            thin: super::thin::ThinState::new(clock.clone()),
            clock,
            inner: Default::default(),
            name_hints: Default::default(),
            contradictions: ArcSwap::default(),
            volumes: ArcSwap::default(),
            keys_by_uuid: Default::default(),
            keeper,
            opening: Default::default(),
            resizes: Default::default(),
            quorum: Default::default(),
            secured: Default::default(),
            features: Default::default(),
            forecasts: Default::default(),
            recorded: Default::default(),
            store_sizes: Default::default(),
            zeroing_sizes: Default::default(),
            log_sizes: Default::default(),
        };
        pool.recorded.raise(counters);
        if !devices.is_empty() {
            pool.import_with(devices, when).await?;
        }
        Ok(pool)
    }

    /// Opens the pool on `devices` into `inner`, which is empty. An error leaves `inner` unchanged.
    pub(super) async fn assemble(
        &self,
        inner: &mut Inner<D>,
        devices: Vec<DeviceSource<D>>,
        when: Volumes,
    ) -> Result<(), PoolError> {
        let read = devices
            .into_iter()
            .map(|source| boxed(read_label(source, self.clock.clone())));
        let (mut offers, labelled): (Vec<OfferedDevice>, Vec<Option<Labelled<D>>>) =
            join_all(read).await.into_iter().unzip();
        let mut labelled: Vec<Labelled<D>> = labelled.into_iter().flatten().collect();
        let pool = pool_of(&offers)?;
        let handles: Vec<_> = labelled.iter().map(|l| l.device.clone()).collect();
        let had = self.life.take(pool, &handles).await?;
        labelled.retain(|labelled| had.contains(&labelled.label.device));
        for offer in &mut offers {
            if matches!(&offer.says, Ok(says) if !had.contains(&says.device)) {
                offer.says = Err("other servers cannot be blocked from it".into());
            }
        }
        let handles: Vec<_> = labelled.iter().map(|l| l.device.clone()).collect();
        let (_, remembered) = self.recorded.all();
        self.recorded.begin(remembered.clone());
        let bringing = self.bring_up(inner, pool, &mut offers, labelled, when);
        let brought = self.life.during(pool, &handles, bringing).await;
        if brought.is_err() {
            self.recorded.begin(remembered);
            thin::forget_pool(self);
            self.life.give_up(pool, &handles).await;
        }
        brought
    }

    async fn bring_up(
        &self,
        inner: &mut Inner<D>,
        pool: Uuid,
        offers: &mut [OfferedDevice],
        mut labelled: Vec<Labelled<D>>,
        when: Volumes,
    ) -> Result<(), PoolError> {
        let counters = self.read_counters(pool, offers, &mut labelled).await?;
        let replicas = labelled.iter().map(config_replica).collect();
        let opened = ConfigStore::open(pool, replicas, false).await;
        let mut config = opened.map_err(|source| PoolError::NotOpened {
            devices: labelled
                .iter()
                .filter(|labelled| !counters.foreign.contains(&labelled.label.device))
                .map(|labelled| labelled.device.path())
                .collect(),
            source,
            missing: match unusable(offers) {
                none if none.is_empty() => String::new(),
                unusable => format!("; not used: {}", unusable.join("; ")),
            },
        })?;
        self.audit(&mut config);
        let standings = standings(config.config(), offers, &config.current_on())?;
        let mut handles = BTreeMap::new();

        for Labelled { label, device } in labelled {
            let Some(record) = config.config().devices.get(&label.device) else {
                tracing::warn!(path = device.path(), "not in the configuration; left out");
                continue;
            };

            if let (Some(cause), Some(reason)) = (record.failure_cause(), &record.failed) {
                device.fail_for(cause, reason.clone());
            }
            device.set_name(&record.name);
            handles.insert(label.device, device);
        }
        for (device, standing) in standings {
            let has_no_vote = handles
                .get(&device)
                .is_some_and(|it| it.computer().is_some())
                && !config.members().contains(&device);
            if standing != Standing::Current && !has_no_vote {
                let name = config
                    .config()
                    .devices
                    .get(&device)
                    .map(|record| &record.name);
                tracing::warn!(device = name, ?standing, "a device of the pool");
            }
        }
        devices::distrust_at_open(self, &mut config, &handles, &counters).await?;
        let moved = relocations(config.config(), &handles);
        if !moved.is_empty()
            && let Err(error) = config.commit(moved).await
        {
            // A failed device may have given its vote to the opening, but cannot be written. The pool opens even without a
            // writable majority, so that a device can be brought back.
            tracing::warn!(%error, "the new paths of devices could not be recorded");
        }
        thin::follow(self, config.config());
        // No commit may remove the mark of an export before all keys have this boot's id.
        let volumes = match when == Volumes::Later && !config.config().pool.handover {
            true => {
                self.opening.begin();
                let records = config.config().volumes.values();
                Vec::from_iter(records.map(|it| Arc::new(unopened(self, it.clone()))))
            }
            false => self.open_all(&mut config, &handles).await?,
        };
        inner.devices = handles;
        self.apply_settings(&config.config().pool);
        inner.config = Some(config);
        inner.space.forget();
        inner.names = None;
        inner.totals.forget();
        servers::count_voters(self, inner);
        self.update_volumes(|table| {
            for volume in volumes {
                table.insert(volume.key(), volume);
            }
        });
        Ok(())
    }

    /// Opens all volumes, and detaches the copies that cannot take part.
    async fn open_all(
        &self,
        config: &mut ConfigStore<D>,
        devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    ) -> Result<Vec<Arc<Volume<D>>>, PoolError> {
        let handover = config.config().pool.handover;
        let restart = if handover {
            Restart::Handover
        } else {
            self.restart()
        };
        let volumes = open_volumes(self, devices, config.config(), restart).await;
        if handover {
            // Every private region now has this boot's id, so the next reboot counts as a power cycle again.
            let mut record = config.config().pool.clone();
            record.handover = false;
            if let Err(error) = config.commit(vec![Change::Pool(record)]).await {
                // If they were served, the next power cut would count as a handover. The next commit removes the mark.
                for volume in volumes.iter().filter(|it| it.fault().is_none()) {
                    volume.mirror().fail(format!(
                        "the pool could not be marked as in use again: {error}"
                    ));
                }
            }
        }
        keeper::detach_missing(self, config, devices, &volumes).await?;
        Ok(volumes)
    }

    /// Applies the pool's settings after the configuration was read.
    fn apply_settings(&self, pool: &PoolRecord) {
        self.engine.set_limit(
            pool.job_limit
                .map_or(job_engine::DEFAULT_LIMIT, usize::from),
        );
        block_checksums::apply(self, pool.checksums);
        region_logs::apply(self, pool);
    }

    /// How volumes that are opened now treat a changed boot id. The servers of a shared pool open it in turn, and the
    /// initiators see no power cycle.
    pub(super) fn restart(&self) -> Restart {
        match self.life.is_server() {
            true => Restart::Handover,
            false => Restart::PowerOn,
        }
    }

    /// Reopens the configuration after a commit with an unknown outcome, and updates the volumes to match it.
    pub(super) async fn settle(&self, inner: &mut Inner<D>) -> Result<(), PoolError> {
        let Some(before) = &mut inner.config else {
            return Ok(());
        };
        if !before.is_unsettled() {
            return Ok(());
        }
        let reopened = boxed(before.reopen()).await;
        let mut config = reopened.inspect_err(|_| servers::end_lease_if_cut_off(self, inner))?;
        let before = inner.config()?;
        self.guard(&mut config);
        let taken_back = changes_to_undo(before, config.config());
        if !taken_back.is_empty() {
            config.commit(taken_back).await?;
        }
        inner.space.forget();
        inner.names = None;
        inner.totals.forget();
        thin::follow(self, config.config());
        let mut known = VolumeTable::default();
        let mut deleted = Vec::new();
        for volume in self.volumes_and_stores() {
            match config.config().volumes.get(&volume.uuid()) {
                // Do not wait for operations in flight under the pool's lock, because they may need the keeper to end.
                None => {
                    volume.shut();
                    deleted.push(volume);
                }
                Some(record) => {
                    if *volume.record() != *record {
                        let layout = volume.mirror().prepare_layout(record, &inner.devices).ok();
                        volume.adopt(record.clone(), layout);
                    }
                    known.insert(volume.key(), volume);
                }
            }
        }
        let uuids: BTreeSet<Uuid> = known.values().map(|volume| volume.uuid()).collect();
        for record in config.config().volumes.values() {
            if !uuids.contains(&record.uuid) {
                let devices = at_rest(&inner.devices);
                let volume = open_volume(self, &devices, record.clone(), self.restart()).await;
                known.insert(record.key(), Arc::new(volume));
            }
        }
        self.update_volumes(|volumes| *volumes = known);
        self.apply_settings(&config.config().pool);
        inner.config = Some(config);
        for volume in deleted {
            // Operations on it may still be in flight.
            let reserved = inner.space.hold(extents_of(&volume.record()));
            self.retire(PendingFree::of(volume, reserved));
        }
        Ok(())
    }
}

/// The changes that undo a commit which succeeded after all, but which the running pool can no longer apply.
fn changes_to_undo(before: &Config, found: &Config) -> Vec<Change> {
    let mut changes = Vec::new();
    if found.pool.handover {
        // An export failed. The pool is still in use, so a reboot must count as a power cycle.
        let mut pool = found.pool.clone();
        pool.handover = false;
        changes.push(Change::Pool(pool));
    }
    for record in before.volumes.values() {
        // A change of size failed. The region log has the old size again, and initiators never saw the new one.
        let now = found.volumes.get(&record.uuid);
        if now.is_some_and(|now| {
            (now.size_bytes, now.padding_bytes) != (record.size_bytes, record.padding_bytes)
                || now.plex_bytes() != record.plex_bytes()
        }) {
            changes.push(Change::Volume(Box::new(record.clone())));
        }
    }
    changes
}

/// What happened to the server since the private regions were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Restart {
    /// It may have been rebooted. Their boot id shows whether it was.
    PowerOn,
    /// The pool was exported cleanly, perhaps elsewhere, or several servers share it. There was no power cycle.
    Handover,
}

/// The same volume with a fault, so that it is not served.
pub(super) fn with_fault<D: BlockDevice>(volume: &Volume<D>, fault: String) -> Arc<Volume<D>> {
    let record = VolumeRecord::clone(&volume.record());
    Arc::new(volume.with_fault(record, fault))
}

async fn open_volumes<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    config: &Config,
    restart: Restart,
) -> Vec<Arc<Volume<D>>> {
    let records = Vec::from_iter(config.volumes.values());
    let mut volumes = Vec::with_capacity(records.len());
    for batch in records.chunks(OPEN_TOGETHER) {
        let open =
            |record: &&VolumeRecord| boxed(open_volume(pool, devices, (*record).clone(), restart));
        let opened = join_all(batch.iter().map(open)).await;
        volumes.extend(opened.into_iter().map(Arc::new));
    }
    volumes
}

/// The map of a record.
pub(super) fn map_of(record: &VolumeRecord) -> Result<Map, PoolError> {
    Map::new(record).map_err(|error| PoolError::Inconsistent {
        problem: format!("volume {}: {error}", record.name),
    })
}

/// The devices without abandoned operations. A volume that is opened in a running daemon treats the others as missing. A write
/// from its previous opening could still land there, on data that the new opening trusts.
pub(super) fn at_rest<D: BlockDevice>(
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
) -> BTreeMap<Uuid, Arc<Device<D>>> {
    let quiet = devices.iter().filter(|(_, device)| device.abandoned() == 0);
    quiet
        .map(|(uuid, device)| (*uuid, device.clone()))
        .collect()
}

/// Opens one volume. Any error becomes its fault.
pub(super) async fn open_volume<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    record: VolumeRecord,
    restart: Restart,
) -> Volume<D> {
    let volume = unopened(pool, record);
    read_volume(pool, devices, &volume, restart).await;
    volume.end_opening();
    volume
}

/// A volume of which nothing has been read yet. One whose extents are wrong is withheld, and gets a map without addresses.
fn unopened<D: BlockDevice>(pool: &Pool<D>, record: VolumeRecord) -> Volume<D> {
    let map = Arc::new(Map::new(&record).unwrap_or_default());
    Volume::unopened(record, map, &pool.opening.wanted, pool.clock.clone())
        .with_reports(pool.keeper.reports())
        .with_thin(&thin::map(pool))
}

/// Reads the logs and the keys of an unopened volume, and replays its intents. Any error becomes its fault.
pub(super) async fn read_volume<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    volume: &Volume<D>,
    restart: Restart,
) {
    if let Err(fault) = try_to_read(pool, devices, volume, restart).await {
        volume.mirror().fail(fault);
    }
}

async fn try_to_read<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    volume: &Volume<D>,
    restart: Restart,
) -> Result<(), String> {
    let (record, map) = (volume.record(), volume.map());
    pool.contradictions
        .load()
        .check(record.uuid)
        .map_err(|error| error.to_string())?;
    if let Some(hold) = &record.rolled_back {
        return Err(not_served(&record.name, hold));
    }
    if record.keys_doubtful {
        return Err(doubtful(&record.name));
    }
    if record.plexes.len() == 1
        && let Some(missing) = map.missing_device(0, devices)
    {
        return Err(format!("device {missing} is missing"));
    }
    let tracker = RegionTracker::open_if_needed(&record, &map, devices).await;
    let tracker = tracker.map_err(|error| error.to_string())?;
    let layout = Layout::new(&record, Map::clone(&map), devices, tracker)?;
    let replicas = keys_replicas(devices, &record, &map);
    let (uuid, persist, boot_id) = (record.uuid, record.persist, pool.boot_id);
    let opened = match restart {
        Restart::PowerOn => PrivateRegion::open(uuid, replicas, boot_id, persist).await,
        Restart::Handover => PrivateRegion::take_over(uuid, replicas, boot_id, persist).await,
    };
    let keys = match opened {
        Err(_) if can_remake_keys(&record, devices) => {
            let mut replicas = keys_replicas(devices, &record, &map);
            replicas.retain(|replica| replica.device.is_online());
            PrivateRegion::create(uuid, replicas, boot_id, persist).await
        }
        opened => opened,
    };
    volume.open(layout, keys.map_err(|error| error.to_string())?);
    volume.mirror().settle_from_standby().await;
    let replayed = volume.replay_intents().await.map_err(|error| match error {
        // Its devices are there, so only its region log is missing.
        VolumeError::NoCopy { .. } if record.plexes.len() == 1 && !volume.is_store() => format!(
            "the region log of its only copy cannot be used; `{}` serves it without one",
            advice::command!("volume set {} --checksums off", record.name)
        ),
        VolumeError::NoCopy { .. } => "no copy that has all of its data is available".to_owned(),
        error => format!("its atomic writes could not be checked or finished: {error}"),
    })?;
    if replayed > 0 {
        tracing::info!(volume = record.name, replayed, "atomic writes finished");
    }
    Ok(())
}

/// Whether a private region that does not open is made again. That of a store is empty, so nothing is lost with it.
pub(super) fn can_remake_keys<D: BlockDevice>(
    record: &VolumeRecord,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
) -> bool {
    let mut places = record
        .keys
        .iter()
        .filter_map(|it| devices.get(&it.extent.device));
    record.store.is_some() && places.any(|it| it.is_online())
}

/// The available replicas of a private region. Their addresses are translated like those of every other access.
pub fn keys_replicas<D: BlockDevice>(
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    record: &VolumeRecord,
    map: &Map,
) -> Vec<Replica<D>> {
    record
        .keys
        .iter()
        .enumerate()
        .filter_map(|(replica, keys)| {
            let area = Area::Keys { replica };
            let ranges = map.translate(area, 0, map.area_bytes(area)).ok()?;
            let range = ranges.first()?;
            Some(Replica {
                uuid: keys.uuid,
                device: devices.get(&range.device)?.clone(),
                offset_bytes: range.device_offset_bytes,
                length_bytes: range.length_bytes,
            })
        })
        .collect()
}
