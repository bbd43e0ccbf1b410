//! Opening a pool from its devices.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use uuid::Uuid;

use super::change::extents_of;
use super::consistency::check;
use super::devices::{PATIENCE, not_served};
use super::keeper::{Head, Life, PendingFree};
use super::machines::relocations;
use super::recover_pool::doubtful;
use super::table::VolumeTable;
use super::verdict::{LabelReport, OfferedDevice, Standing, pool_of, standings, unusable};
use super::{DeviceSource, Inner, Pool, PoolError};
use block::join::{boxed, join_all};
use block::{BlockDevice, Clock};
use page_store::Replica;
use pool_config::{Change, Config, ConfigStore, VolumeRecord};
use pool_device::counter::Counters;
use pool_device::device::Device;
use pool_device::error::VolumeError;
use pool_device::label::{Label, LabelError};
use pool_device::mark::Server;
use private_region::PrivateRegion;
use volume::regions::RegionTracker;
use volume::translate::{Area, Map};
use volume::{Layout, Volume};

/// Volumes opened at the same time.
const OPEN_TOGETHER: usize = 64;

/// A device that has a label.
pub(super) struct Labelled<D> {
    pub(super) label: Label,
    pub(super) device: Arc<Device<D>>,
}

impl<D: BlockDevice> Pool<D> {
    /// Opens the pool that lives on `devices`; with no device, a pool that is empty until the first `device_add`.
    /// `boot_id` is the kernel's (/proc/sys/kernel/random/boot_id), `clock` that of whatever drives the devices. Volumes
    /// whose devices are missing or whose private region cannot be trusted are there with a [`Volume::fault`].
    ///
    /// A minority of devices may be missing or unusable. A device that says it is of the pool but is not in its
    /// configuration (an addition that was interrupted) is left out.
    ///
    /// It is for devices that no other machine reaches; else see [`Pool::open_as`].
    ///
    /// # Errors
    /// [`PoolError`]; nothing is served that is not proven current.
    pub async fn open(
        devices: Vec<DeviceSource<D>>,
        boot_id: Uuid,
        clock: Clock,
    ) -> Result<Pool<D>, PoolError> {
        Self::open_with(devices, boot_id, None, None, Counters::new(), clock).await
    }

    /// As [`Pool::open`], for devices that other machines may reach: refused while another one serves the pool. What `server`
    /// is says the pool on its devices from now on; the caller runs
    /// [`Servers::show_life`](crate::pool::parts::Servers::show_life).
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

    /// As [`Pool::open_as`], for a head: it takes the devices from the others, and no registration is lost, since for the
    /// initiators nothing was switched off.
    ///
    /// # Errors
    /// As for [`Pool::open_as`]; [`PoolError::NotTaken`] when another head came first.
    pub async fn open_as_head(
        devices: Vec<DeviceSource<D>>,
        server: Server,
        head: Head,
        clock: Clock,
    ) -> Result<Pool<D>, PoolError> {
        Self::open_knowing(devices, server, Some(head), Counters::new(), clock).await
    }

    /// As [`Pool::open_as`] or [`Pool::open_as_head`], with `counters` that were kept outside the pool
    /// ([`Servers::counters`](crate::pool::parts::Servers::counters)).
    ///
    /// # Errors
    /// As for those.
    pub async fn open_knowing(
        devices: Vec<DeviceSource<D>>,
        server: Server,
        head: Option<Head>,
        counters: Counters,
        clock: Clock,
    ) -> Result<Pool<D>, PoolError> {
        Self::open_with(devices, server.boot, Some(server), head, counters, clock).await
    }

    async fn open_with(
        devices: Vec<DeviceSource<D>>,
        boot_id: Uuid,
        server: Option<Server>,
        head: Option<Head>,
        counters: Counters,
        clock: Clock,
    ) -> Result<Pool<D>, PoolError> {
        let keeper = super::keeper::Keeper::default();
        let events = keeper.events.clone();
        let pool = Pool {
            engine: job_engine::Engine::new(clock.clone(), move |event| events.record(event)),
            boot_id,
            life: Life::new(server, head, clock.clone()),
            clock,
            inner: Default::default(),
            name_hints: Default::default(),
            volumes: ArcSwap::default(),
            keys_by_uuid: Default::default(),
            keeper,
            growing: parking_lot::Mutex::default(),
            quorum: Default::default(),
            secured: parking_lot::Mutex::default(),
            features: Default::default(),
            forecasts: Default::default(),
            recorded: Default::default(),
            store_sizes: Default::default(),
            zeroing_sizes: Default::default(),
        };
        pool.recorded.raise(counters);
        if !devices.is_empty() {
            pool.import(devices).await?;
        }
        Ok(pool)
    }

    /// Brings the pool that lives on `devices` up in `inner`, which is empty. Nothing is changed there on an error.
    pub(super) async fn assemble(
        &self,
        inner: &mut Inner<D>,
        devices: Vec<DeviceSource<D>>,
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
        let bringing = self.bring_up(inner, pool, &mut offers, labelled);
        let brought = self.life.during(pool, &handles, bringing).await;
        if brought.is_err() {
            self.recorded.begin(remembered);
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
    ) -> Result<(), PoolError> {
        let counters = self.read_counters(pool, offers, &mut labelled).await?;
        let replicas = labelled.iter().map(config_replica).collect();
        let opened = ConfigStore::open(pool, replicas, false).await;
        let mut config = opened.map_err(|source| PoolError::NotOpened {
            devices: labelled
                .iter()
                .filter(|labelled| !counters.foreign.contains(&labelled.label.device))
                .map(|labelled| labelled.device.path())
                .collect::<Vec<_>>()
                .join(", "),
            source,
            missing: match unusable(offers) {
                none if none.is_empty() => String::new(),
                unusable => format!("; not used: {}", unusable.join("; ")),
            },
        })?;
        check(config.config())?;
        let standings = standings(config.config(), offers, &config.current_on())?;
        let mut handles = BTreeMap::new();

        for Labelled { label, device } in labelled {
            let Some(record) = config.config().devices.get(&label.device) else {
                tracing::warn!(path = device.path(), "not in the configuration; left out");
                continue;
            };

            if let Some(reason) = &record.failed {
                device.fail(reason.clone());
            }
            handles.insert(label.device, device);
        }
        for (device, standing) in standings {
            let has_no_vote = handles
                .get(&device)
                .is_some_and(|it| it.machine().is_some())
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
        self.devices()
            .distrust_at_open(&mut config, &handles, &counters)
            .await?;
        let moved = relocations(config.config(), &handles);
        if !moved.is_empty()
            && let Err(error) = config.commit(moved).await
        {
            // A device that has failed may have a vote that was read and nothing that can be written: without a majority the
            // pool comes up all the same, so that a device can be brought back.
            tracing::warn!(%error, "the new paths of devices could not be recorded");
        }
        let handover = config.config().pool.handover;
        let restart = if handover {
            Restart::Handover
        } else {
            self.restart()
        };
        let mut volumes = open_volumes(self, &handles, config.config(), restart).await?;
        if handover {
            // Every private region has this boot's identity now: from here on a reboot is one again.
            let mut record = config.config().pool.clone();
            record.handover = false;
            if let Err(error) = config.commit(vec![Change::Pool(record)]).await {
                // Were they served, the next power cut would be taken for none. The next commit removes the mark.
                for volume in &mut volumes {
                    if volume.fault().is_none() {
                        let fault =
                            format!("the pool could not be marked as in use again: {error}");
                        *volume = with_fault(volume, fault);
                    }
                }
            }
        }
        // Plexes that cannot take part do not, durably, before anything is served.
        let volumes = self
            .upkeep()
            .detach_missing(&mut config, &handles, volumes)
            .await?;
        inner.devices = handles;
        let job_limit = config.config().pool.job_limit;
        self.engine
            .set_limit(job_limit.map_or(job_engine::DEFAULT_LIMIT, usize::from));
        inner.config = Some(config);
        inner.space.forget();
        inner.names = None;
        self.servers().count_voters(inner);
        self.update_volumes(|table| {
            for volume in volumes {
                table.insert(volume.key(), volume);
            }
        });
        Ok(())
    }

    /// What happened to the machine since the private regions of volumes were written that are opened now. What heads share is
    /// opened by one after the other, and for the initiators no power was lost.
    pub(super) fn restart(&self) -> Restart {
        match self.life.is_head() {
            true => Restart::Handover,
            false => Restart::PowerOn,
        }
    }

    /// After a commit whose outcome was not known: opens the configuration again and makes the volumes follow it.
    pub(super) async fn settle(&self, inner: &mut Inner<D>) -> Result<(), PoolError> {
        let Some(before) = &mut inner.config else {
            return Ok(());
        };
        if !before.is_unsettled() {
            return Ok(());
        }
        let reopened = before.reopen().await;
        let mut config = reopened.inspect_err(|_| self.servers().end_lease_if_cut_off(inner))?;
        let before = inner.config()?;
        check(config.config())?;
        let taken_back = not_to_be_followed(before, config.config());
        if !taken_back.is_empty() {
            config.commit(taken_back).await?;
        }
        inner.space.forget();
        inner.names = None;
        let mut known = VolumeTable::default();
        let mut deleted = Vec::new();
        for volume in self.volumes_and_stores() {
            match config.config().volumes.get(&volume.uuid()) {
                // What is in flight is not waited for with the pool's lock in hand: it may need the keeper to end.
                None => {
                    volume.shut();
                    deleted.push(volume);
                }
                Some(record) => {
                    if *volume.record() != *record {
                        let layout = volume.prepare_layout(record, &inner.devices).ok();
                        volume.adopt(record.clone(), layout);
                    }
                    known.insert(volume.key(), volume);
                }
            }
        }
        let uuids: BTreeSet<Uuid> = known.values().map(|volume| volume.uuid()).collect();
        for record in config.config().volumes.values() {
            if !uuids.contains(&record.uuid) {
                let map = Arc::new(map_of(record)?);
                let volume = open_volume(
                    self,
                    &at_rest(&inner.devices),
                    record.clone(),
                    map,
                    self.restart(),
                )
                .await;
                known.insert(record.key(), Arc::new(volume));
            }
        }
        self.update_volumes(|volumes| *volumes = known);
        let job_limit = config.config().pool.job_limit;
        self.engine
            .set_limit(job_limit.map_or(job_engine::DEFAULT_LIMIT, usize::from));
        inner.config = Some(config);
        for volume in deleted {
            // Somebody may use it still.
            let reserved = inner.space.hold(extents_of(&volume.record()));
            self.retire(PendingFree::of(volume, reserved));
        }
        Ok(())
    }
}

/// Undoes what a commit turned out to have done and a pool in use cannot follow any more.
fn not_to_be_followed(before: &Config, found: &Config) -> Vec<Change> {
    let mut changes = Vec::new();
    if found.pool.handover {
        // An export failed: the pool is in use, and a reboot would be one.
        let mut pool = found.pool.clone();
        pool.handover = false;
        changes.push(Change::Pool(pool));
    }
    for record in before.volumes.values() {
        // A growth failed: its region log has the old size again, and initiators were told of no other.
        let now = found.volumes.get(&record.uuid);
        if now.is_some_and(|now| {
            (now.size_bytes, now.padding_bytes) != (record.size_bytes, record.padding_bytes)
        }) {
            changes.push(Change::Volume(Box::new(record.clone())));
        }
    }
    changes
}

/// What happened to the machine since the private regions were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Restart {
    /// It may have been rebooted: their boot identity tells.
    PowerOn,
    /// The pool was exported in order, perhaps elsewhere, or it is one that heads share: no power was lost.
    Handover,
}

/// What a device says about itself.
pub(super) async fn read_label<D: BlockDevice>(
    source: DeviceSource<D>,
    clock: Clock,
) -> (OfferedDevice, Option<Labelled<D>>) {
    let DeviceSource { path, device } = source;
    let unnamed = Device::new(
        Uuid::nil(),
        path.clone(),
        path.clone(),
        device.clone(),
        clock.clone(),
    );
    let reading = async {
        // What an earlier process wrote and did not flush must not be believed before it is durable.
        unnamed.first_flush(PATIENCE).await?;
        let reading = pool_device::device::read_label(&unnamed);
        unnamed.in_time(PATIENCE, "read", reading).await?
    };
    let label = match reading.await {
        Ok(label) => label,
        Err(error) => {
            let says = Err(match error {
                LabelError::Device(error) if error.is_hang() => "it does not answer".into(),
                error => error.to_string(),
            });
            return (OfferedDevice { path, says }, None);
        }
    };
    let says = LabelReport {
        pool: label.pool,
        device: label.device,
        areas: label.areas,
    };
    let device = Device::new(
        label.device,
        label.name.clone(),
        path.clone(),
        device,
        clock,
    );
    let labelled = Labelled {
        label,
        device: Arc::new(device),
    };
    (
        OfferedDevice {
            path,
            says: Ok(says),
        },
        Some(labelled),
    )
}

pub(super) fn config_replica<D>(labelled: &Labelled<D>) -> Replica<D> {
    Replica {
        uuid: labelled.label.device,
        device: labelled.device.clone(),
        offset_bytes: labelled.label.areas.config_offset_bytes,
        length_bytes: labelled.label.areas.config_length_bytes,
    }
}

/// The volume, not served.
pub(super) fn with_fault<D: BlockDevice>(volume: &Volume<D>, fault: String) -> Arc<Volume<D>> {
    let record = VolumeRecord::clone(&volume.record());
    Arc::new(volume.with_fault(record, fault))
}

async fn open_volumes<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    config: &Config,
    restart: Restart,
) -> Result<Vec<Arc<Volume<D>>>, PoolError> {
    let records: Vec<(&VolumeRecord, Arc<Map>)> = config
        .volumes
        .values()
        .map(|record| Ok((record, Arc::new(map_of(record)?))))
        .collect::<Result<_, PoolError>>()?;
    let mut volumes = Vec::with_capacity(records.len());
    for batch in records.chunks(OPEN_TOGETHER) {
        let opened = join_all(batch.iter().map(|(record, map)| {
            boxed(open_volume(
                pool,
                devices,
                (*record).clone(),
                map.clone(),
                restart,
            ))
        }))
        .await;
        volumes.extend(opened.into_iter().map(Arc::new));
    }
    Ok(volumes)
}

/// The map of a record.
pub(super) fn map_of(record: &VolumeRecord) -> Result<Map, PoolError> {
    Map::new(record).map_err(|error| PoolError::Inconsistent {
        problem: format!("volume {}: {error}", record.name),
    })
}

/// The devices on which nothing is in flight that somebody gave up. For a volume that is opened in a running daemon the others
/// are missing: a write of its earlier life could still land there, on what the new opening believes.
pub(super) fn at_rest<D: BlockDevice>(
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
) -> BTreeMap<Uuid, Arc<Device<D>>> {
    let quiet = devices.iter().filter(|(_, device)| device.abandoned() == 0);
    quiet
        .map(|(uuid, device)| (*uuid, device.clone()))
        .collect()
}

/// Opens one volume; what is wrong with it becomes its fault.
pub(super) async fn open_volume<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    record: VolumeRecord,
    map: Arc<Map>,
    restart: Restart,
) -> Volume<D> {
    let (boot_id, clock) = (pool.boot_id, &pool.clock);
    if let Some(hold) = &record.rolled_back {
        let fault = not_served(&record.name, hold);
        return Volume::faulted(record, map, fault, clock.clone());
    }
    if record.keys_doubtful {
        let fault = doubtful(&record.name);
        return Volume::faulted(record, map, fault, clock.clone());
    }
    let tracker = match RegionTracker::open_if_needed(&record, &map, devices).await {
        Ok(tracker) => tracker,
        Err(error) => return Volume::faulted(record, map, error.to_string(), clock.clone()),
    };
    let layout = match Layout::new(&record, Map::clone(&map), devices, tracker) {
        Ok(layout) => layout,
        Err(fault) => return Volume::faulted(record, map, fault, clock.clone()),
    };
    let replicas = keys_replicas(devices, &record, &map);
    let (uuid, persist) = (record.uuid, record.persist);
    let opened = match restart {
        Restart::PowerOn => PrivateRegion::open(uuid, replicas, boot_id, persist).await,
        Restart::Handover => PrivateRegion::take_over(uuid, replicas, boot_id, persist).await,
    };
    let opened = match opened {
        // The keys of a store are empty, so nothing is lost with them.
        Err(_) if record.store.is_some() => {
            let mut replicas = keys_replicas(devices, &record, &map);
            replicas.retain(|replica| replica.device.is_online());
            PrivateRegion::create(uuid, replicas, boot_id, persist).await
        }
        opened => opened,
    };
    let private_region = match opened {
        Ok(private_region) => private_region,
        Err(error) => return Volume::faulted(record, map, error.to_string(), clock.clone()),
    };
    let volume = Volume::new(record, layout, private_region, clock.clone())
        .with_reports(pool.keeper.reports.clone());
    match volume.replay_intents().await {
        Ok(0) => volume,
        Ok(replayed) => {
            tracing::info!(
                volume = volume.record().name,
                replayed,
                "atomic writes finished"
            );
            volume
        }
        Err(error) => Volume::faulted(
            VolumeRecord::clone(&volume.record()),
            map,
            match error {
                VolumeError::NoCopy { .. } => {
                    "no copy that has all of its data is available".to_owned()
                }
                error => format!("its atomic writes could not be checked or finished: {error}"),
            },
            clock.clone(),
        ),
    }
}

/// The replicas of a private region that are there, by translation like every other access.
pub(super) fn keys_replicas<D: BlockDevice>(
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
