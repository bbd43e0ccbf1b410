//! Adding, failing, restoring and removing the devices of a pool.
//!
//! # Rules
//!
//! - **A device is either online or failed.** It fails on a failed flush, on a read past its end, or on an operator's command.
//!   All its operations then fail at once, until it is reopened.
//! - A device whose server stops answering is *disconnected*. Its operations fail in the same way, but no failure is recorded. It
//!   is shown as missing, and is reopened when the server answers again.
//! - **A device that returns is checked before it is trusted.** Its label and counter are read after each reconnect, and once a
//!   second. A counter is recorded elsewhere only after it was flushed and read back, so no crash looks like a reverted disk.
//! - **An abandoned operation may still complete at any later time.** Until it has ended, nothing is written to its device, and
//!   none of its space is reused. The next flush waits for an abandoned flush, and fails if that one failed.
//! - The first flush after a device is opened drops the kernel's cache of that device. After a failed write, that cache can hold
//!   data that is not on the disk.
//! - A flush of a mirrored volume never vouches for writes that were made before the device was reopened.
//! - A volume that has its only copy of some data on the device is reopened, as after a crash. Its initiators get a power-on unit
//!   attention.

mod claim;
mod closed;
mod extend;
mod fail;
mod online;
mod places;
mod rename;
mod rollback;
mod signature;
mod states;
mod uses;
mod vacate;
mod witness;

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use page_store::Replica;
use pool_config::{
    Change, Config, ConfigError, ConfigStore, DeviceRecord, DeviceRole, DocumentRecord, PoolRecord,
    RepairAfter, RepairRecord,
};
use pool_device::device::{Device, DeviceHealth};
use pool_device::fresh_uuid::fresh_uuid;
use pool_device::label::{Areas, Label};
use pool_model::PoolEvent;
use uuid::Uuid;

use super::space::users;
use super::{DeviceInfo, DeviceSource, Inner, Pool, PoolError, check_name, config_copies, servers};
use claim::{Claim, claim, erase, in_time, look};
use uses::{slabs_on, uses};

pub(super) use claim::PATIENCE;
pub use closed::{DeviceClosed, reopen};
pub(super) use closed::{being_emptied, closed, complete};
pub use extend::extend;
pub(super) use fail::text_of_losses;
pub use fail::{Loss, fail, fail_forced, losses_without};
pub use online::{online, release, wait_until_idle};
pub(super) use places::{Secured, take, take_space_of_logs};
pub use places::{conditions, secure_places};
pub use rename::{rename, set_path};
pub(super) use rollback::{distrust_at_open, not_served, review_rollback};
pub use signature::{Ends, PROBE_BYTES, recognise};
pub use states::{DeviceState, DeviceUsage, hung_local_disk, states, unreadable, usage};
pub use witness::{WITNESS_BYTES, witness_add, witness_needed, witnesses_to_remove};

/// How long a removal waits for space on the device to be freed.
const FREE_PATIENCE: Duration = Duration::from_secs(10);
const FREE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A device that is about to join.
struct Joining<D> {
    device: Arc<Device<D>>,
    record: DeviceRecord,
    areas: Areas,
}

impl<D> Joining<D> {
    fn label(&self, pool: Uuid) -> Label {
        Label {
            pool,
            device: self.record.uuid,
            sequence: 1,
            size_bytes: self.record.size_bytes,
            areas: self.areas,
            name: self.record.name.clone(),
        }
    }

    fn replica(&self) -> Replica<D> {
        Replica {
            uuid: self.record.uuid,
            device: self.device.clone(),
            offset_bytes: self.areas.config_offset_bytes,
            length_bytes: self.areas.config_length_bytes,
        }
    }
}

/// Adds a device under `name`. The first device creates the pool. A device with other content is refused.
///
/// # Errors
/// [`PoolError`]; the device is not in the pool then.
pub async fn add<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    source: DeviceSource<D>,
) -> Result<DeviceInfo, PoolError> {
    add_with(pool, name, source, false).await
}

/// As [`add`]. With `force`, foreign content is erased first. A device of this pool is still refused.
///
/// # Errors
/// [`PoolError`]; the device is not in the pool then.
pub async fn add_with<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    source: DeviceSource<D>,
    force: bool,
) -> Result<DeviceInfo, PoolError> {
    join(pool, name, source, force, DeviceRole::Data).await
}

/// Adds a device. The only I/O on the new device under the pool's lock is for its copy of the configuration, unless it is
/// the first device.
async fn join<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    source: DeviceSource<D>,
    force: bool,
    role: DeviceRole,
) -> Result<DeviceInfo, PoolError> {
    check_name("device", name)?;
    let DeviceSource { path, device } = source;
    let size_bytes = device.size_bytes();
    let uuid = fresh_uuid();
    let device = Arc::new(Device::new(
        uuid,
        name.to_owned(),
        path.clone(),
        device,
        pool.clock.clone(),
    ));
    let areas = Areas::of(size_bytes).ok_or(PoolError::DeviceTooSmall {
        path: path.clone(),
        size_bytes,
    })?;
    let computer = device.computer().map(|computer| computer.name);
    let joining = Joining {
        device,
        record: DeviceRecord {
            uuid,
            name: name.to_owned(),
            path: path.clone(),
            size_bytes,
            data_offset_bytes: areas.data_offset_bytes,
            data_length_bytes: areas.data_length_bytes,
            role,
            failed: None,
            failed_for: None,
            closed: false,
            replaced_by: None,
            released: false,
            computer,
        },
        areas,
    };
    let found = look(&joining.device).await?;
    let pool_id = pool.uuid().await;
    pool.life.check(pool_id, &joining.device).await?;
    let _sharing = pool.life.hold_sharing().await;
    let mut inner = pool.settled().await?;
    let config = inner.config.as_ref().map(ConfigStore::config);
    let taken = config.is_some_and(|config| config.devices.values().any(|d| d.name == name));
    if taken || inner.joining.contains(name) {
        return Err(PoolError::NameTaken {
            what: "device",
            name: name.into(),
        });
    }
    let claim = match claim(&path, found, config, force) {
        // A tiebreaker has no data.
        Err(PoolError::FormerMember { .. }) if role == DeviceRole::Witness => Claim::Free,
        claim => claim?,
    };
    let Some(config) = config else {
        return first_device(pool, &mut inner, joining, claim).await;
    };
    let pool_id = config.pool.uuid;
    inner.joining.insert(name.to_owned());
    drop(inner);
    // Only now is it certain that its content may be overwritten. Write the label first, so that the device can be found
    // once the configuration relies on it.
    let prepared = match pool.life.own_new(&joining.device).await {
        Ok(()) => prepare(&joining, claim, Some(pool_id)).await,
        Err(error) => Err(error),
    };
    if prepared.is_err() {
        pool.life.disown(&joining.device).await;
    }
    let mut inner = pool.inner.lock().await;
    inner.joining.remove(name);
    prepared?;
    pool.settle(&mut inner).await?;
    let added = match inner.config.as_mut() {
        Some(config) if config.config().pool.uuid == pool_id => {
            let change = Change::Device(joining.record.clone());
            // In a pool of local disks, the keeper decides whether it votes.
            let added = match joining.record.computer {
                Some(_) => config.commit(vec![change]).await,
                None => config.add_replica(joining.replica(), vec![change]).await,
            };
            added.map_err(|error| (error.into(), config.is_unsettled()))
        }
        // The pool was exported, or its last device was removed.
        _ => Err((PoolError::NoDevice, false)),
    };
    if let Err((error, unsettled)) = added {
        // The new device may be hanging, so release the lock before it is written again.
        drop(inner);
        let device = &joining.device;
        if !unsettled
            && let Err(error) =
                in_time(device, "write", pool_device::device::erase_label(device)).await
        {
            // The configuration does not list it, so every opening ignores it, and it can be added again.
            tracing::warn!(device = name, %error, "the label of a device that was not added stays");
        }
        return Err(error);
    }
    joined(pool, &mut inner, joining)
}

/// Creates a pool with its first device.
async fn first_device<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &mut Inner<D>,
    joining: Joining<D>,
    claim: Claim,
) -> Result<DeviceInfo, PoolError> {
    if joining.record.role == DeviceRole::Witness {
        return Err(PoolError::NoDevice);
    }
    prepare(&joining, claim, None).await?;
    let pool_record = PoolRecord::new(fresh_uuid());
    super::region_logs::apply(pool, &pool_record);
    let label = joining.label(pool_record.uuid);
    let repair = RepairRecord {
        after: RepairAfter::NEW_POOL,
        ..RepairRecord::default()
    };
    let (record, replica) = (joining.record.clone(), joining.replica());
    let mut config =
        ConfigStore::create(pool_record, record, replica, repair.document(None)).await?;
    pool.audit(&mut config);
    // Write the label last. Once it exists, the pool exists and is complete.
    pool_device::device::write_label(&joining.device, &label).await?;
    pool.engine.set_limit(job_engine::DEFAULT_LIMIT);
    inner.config = Some(config);
    pool.resume();
    joined(pool, inner, joining)
}

fn joined<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &mut Inner<D>,
    joining: Joining<D>,
) -> Result<DeviceInfo, PoolError> {
    let name = joining.record.name.clone();
    joining.device.expect_label(inner.config()?.pool.uuid);
    joining.device.expect_history(&pool.recorded);
    inner.devices.insert(joining.record.uuid, joining.device);
    inner.space.forget();
    servers::count_voters(pool, inner);
    if inner.has_computers() {
        pool.keeper.voters_may_change();
    }
    info(inner, joining.record.uuid).ok_or(PoolError::NoSuchDevice { name })
}

/// Removes a device that no volume uses, and erases its label and both ends. Removing the last data device destroys the
/// pool. A dead or missing device can be removed too.
///
/// # Errors
/// [`PoolError::DeviceInUse`] names the users.
pub async fn remove<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<(), PoolError> {
    remove_despite(pool, name, |_| false).await
}

/// As [`remove`]. The documents for which `ends_with_pool` is true do not keep the last device in the pool.
///
/// # Errors
/// [`PoolError::DeviceInUse`] names the users.
pub async fn remove_despite<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    ends_with_pool: impl Fn(&DocumentRecord) -> bool,
) -> Result<(), PoolError> {
    wait_until_free(pool, name).await;
    pass_vote_on(pool, name).await?;
    let mut guard = pool.settled().await?;
    let inner = &mut *guard;
    servers::count_voters(pool, inner);
    let no_such = || PoolError::NoSuchDevice { name: name.into() };
    let store = inner.config.as_mut().ok_or_else(no_such)?;
    let config = store.config();
    let uuid = config
        .devices
        .values()
        .find(|device| device.name == name)
        .map(|device| device.uuid)
        .ok_or_else(no_such)?;
    let mut rest = config.devices.values().filter(|other| other.uuid != uuid);
    let is_last = !rest.any(|other| other.role == DeviceRole::Data);
    super::jobs::check_not_queued_for(config, uuid, name)?;
    let uses = uses(config, uuid);
    if !uses.is_empty() {
        return Err(PoolError::DeviceInUse {
            name: name.into(),
            volumes: uses.join(", "),
            is_last,
        });
    }
    let has_slabs = slabs_on(config, uuid).next().is_some();
    if has_slabs && config.pool.reclaim_held {
        return Err(PoolError::UnreclaimedSlabs { name: name.into() });
    }
    inner.aside.free_device(uuid);
    if has_slabs || inner.space.is_held_on(uuid) {
        return Err(PoolError::UnderWay {
            what: format!(
                "space on device {name} is still being freed, or a volume is being created there"
            ),
        });
    }
    let documents: Vec<String> = config
        .documents
        .values()
        .filter(|record| !RepairRecord::is_document(record) && !ends_with_pool(record))
        .map(|record| format!("{} {}", record.kind, record.name))
        .collect();
    if is_last && !documents.is_empty() {
        return Err(PoolError::DeviceInUse {
            name: name.into(),
            volumes: documents.join(", "),
            is_last,
        });
    }
    let erased: Vec<Uuid> = if !is_last {
        let mut changes = super::tenants::follow_removal(config, name);
        changes.push(Change::Remove(uuid));
        match store.members().contains(&uuid) {
            true => store.remove_replica(uuid, changes).await?,
            false => store.commit(changes).await?,
        }
        vec![uuid]
    } else {
        // The pool ends, because a tiebreaker alone is no pool.
        let all = config.devices.keys().copied().collect();
        inner.config = None;
        all
    };
    servers::count_voters(pool, inner);
    inner.space.forget();
    let erased: Vec<Arc<Device<D>>> = erased
        .iter()
        .filter_map(|uuid| inner.devices.remove(uuid))
        .collect();
    drop(guard);
    for device in erased {
        device.expect_nothing();
        // A dead device keeps its label. If it returns, it is outvoted and ignored.
        if let Err(error) = erase(&device).await {
            tracing::warn!(device = device.name(), %error, "the label of a removed device stays");
        }
        pool.life.disown(&device).await;
        device.leave("it was removed from its pool");
    }
    Ok(())
}

/// In a pool of local disks, closes an empty voter, so that another device gets its vote first. Its server would otherwise
/// have none for a while, and all keys would move.
async fn pass_vote_on<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let config = inner.config.as_ref().map(ConfigStore::config);
    let Some(config) = config.filter(|_| inner.has_computers()) else {
        return Ok(());
    };
    let (found, rest): (Vec<_>, Vec<_>) = config.devices.values().partition(|it| it.name == name);
    let can_go = |it: &&DeviceRecord| {
        uses(config, it.uuid).is_empty()
            && !inner.is_being_freed(config, it.uuid)
            && rest.iter().any(|other| other.role == DeviceRole::Data)
    };
    let Some(record) = found
        .into_iter()
        .find(can_go)
        .filter(|it| inner.votes(it.uuid))
        .cloned()
    else {
        return Ok(());
    };
    if !record.closed {
        let closed = DeviceRecord {
            closed: true,
            ..record
        };
        inner.commit(vec![Change::Device(closed)]).await?;
    }
    drop(inner);
    config_copies::adjust_voters(pool).await;
    Ok(())
}

/// Waits a limited time for the space on an unused device to be freed. That happens in the background after a volume has
/// left it, and the operator should not have to repeat the removal.
async fn wait_until_free<D: BlockDevice>(pool: &Pool<D>, name: &str) {
    let mut began = None;
    loop {
        let mut guard = pool.inner.lock().await;
        let inner = &mut *guard;
        let Some(config) = inner.config.as_ref().map(ConfigStore::config) else {
            return;
        };
        let mut devices = config.devices.values();
        let Some(record) = devices.find(|device| device.name == name) else {
            return;
        };
        if !uses(config, record.uuid).is_empty() {
            return;
        }
        inner.aside.free_device(record.uuid);
        if !inner.is_being_freed(config, record.uuid) {
            return;
        }
        drop(guard);
        let now = pool.clock.now();
        if now.saturating_sub(*began.get_or_insert(now)) >= FREE_PATIENCE {
            return;
        }
        pool.clock.sleep(FREE_POLL_INTERVAL).await;
    }
}

pub(in crate::pool) async fn record<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
) -> Result<DeviceRecord, PoolError> {
    let inner = pool.inner.lock().await;
    let found = match &inner.config {
        Some(config) => config.config().devices.values().find(|d| d.name == name),
        None => None,
    };
    found
        .cloned()
        .ok_or_else(|| PoolError::NoSuchDevice { name: name.into() })
}

/// Takes a replaced device out of the pool when no volume has anything on it any more.
pub async fn remove_replaced_device<D: BlockDevice>(pool: &Pool<D>, old: Uuid, new: Uuid) {
    let snapshot = pool.device_view().await;
    let used = pool
        .volumes_and_stores()
        .iter()
        .any(|volume| volume.record().extents().any(|extent| extent.device == old));
    if used {
        return;
    }
    let (name, with) = (snapshot.name(old), snapshot.name(new));
    match remove(pool, &name).await {
        Ok(()) => {
            pool.keeper
                .record_event(PoolEvent::DeviceReplaced { device: name, with });
        }
        Err(error) => {
            tracing::debug!(name, %error, "a replaced device cannot leave yet");
            pool.keeper.device_stays(old, pool.clock.now());
        }
    }
}

/// All devices by name.
pub async fn list<D: BlockDevice>(pool: &Pool<D>) -> Vec<DeviceInfo> {
    devices_with_volumes(pool, |_| true).await
}

/// The same with empty [`DeviceInfo::volumes`], for what runs periodically: it does not visit every volume.
pub async fn list_without_volumes<D: BlockDevice>(pool: &Pool<D>) -> Vec<DeviceInfo> {
    infos_without_volumes(&*pool.inner.lock().await)
}

/// The devices that are `wanted`. The volumes are visited without the pool's lock.
async fn devices_with_volumes<D: BlockDevice>(
    pool: &Pool<D>,
    wanted: impl Fn(&DeviceInfo) -> bool,
) -> Vec<DeviceInfo> {
    let inner = pool.inner.lock().await;
    let mut infos = infos_without_volumes(&inner);
    infos.retain(wanted);
    let documents: Vec<_> = infos.iter().map(|it| inner.documents_on(it.uuid)).collect();
    let volumes = pool.volumes.load_full();
    drop(inner);
    let mut records: Vec<_> = volumes.values().map(|volume| volume.record()).collect();
    records.sort_by(|a, b| a.name.cmp(&b.name));
    for (info, documents) in infos.iter_mut().zip(documents) {
        let users = records
            .iter()
            .filter(|it| it.extents().any(|extent| extent.device == info.uuid));
        info.volumes = users.map(|it| it.name.clone()).chain(documents).collect();
    }
    infos
}

/// One device.
///
/// # Errors
/// [`PoolError::NoSuchDevice`].
pub async fn get<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<DeviceInfo, PoolError> {
    let found = devices_with_volumes(pool, |info| info.name == name)
        .await
        .pop();
    found.ok_or_else(|| PoolError::NoSuchDevice { name: name.into() })
}

/// All devices by name.
fn infos_without_volumes<D: BlockDevice>(inner: &Inner<D>) -> Vec<DeviceInfo> {
    let devices = inner
        .config
        .iter()
        .flat_map(|it| it.config().devices.keys());
    let mut infos: Vec<_> = devices
        .filter_map(|uuid| info_without_volumes(inner, *uuid))
        .collect();
    infos.sort_by(|a, b| a.name.cmp(&b.name));
    infos
}

/// Prepares a device: erases it if needed, and writes its label if the pool exists.
async fn prepare<D: BlockDevice>(
    joining: &Joining<D>,
    claim: Claim,
    pool: Option<Uuid>,
) -> Result<(), PoolError> {
    if claim == Claim::Erase {
        erase(&joining.device).await?;
    }
    if joining.record.computer.is_some() {
        // It gets no copy of the configuration yet, and an old one must not be read.
        let replica = joining.replica();
        let erased = joining
            .device
            .in_time(PATIENCE, "write", replica.erase_headers())
            .await?;
        erased.map_err(ConfigError::from)?;
        in_time(&joining.device, "flush", joining.device.flush()).await?;
    }
    let probe = joining.device.probe_deallocation();
    joining
        .device
        .in_time(PATIENCE, "deallocate", probe)
        .await?;
    if let Some(pool) = pool {
        let label = joining.label(pool);
        let writing = pool_device::device::write_label(&joining.device, &label);
        in_time(&joining.device, "write", writing).await?;
    }
    Ok(())
}

impl<D> Inner<D> {
    /// Whether space on a device that no volume uses has yet to be freed.
    fn is_being_freed(&self, config: &Config, device: Uuid) -> bool {
        self.space.is_held_on(device) || slabs_on(config, device).next().is_some()
    }
}

fn info<D: BlockDevice>(inner: &Inner<D>, uuid: Uuid) -> Option<DeviceInfo> {
    Some(DeviceInfo {
        volumes: users(inner.config().ok()?, uuid),
        ..info_without_volumes(inner, uuid)?
    })
}

fn info_without_volumes<D: BlockDevice>(inner: &Inner<D>, uuid: Uuid) -> Option<DeviceInfo> {
    let store = inner.config.as_ref()?;
    let config = store.config();
    let record = config.devices.get(&uuid)?;
    let free = inner.space.free_bytes(config).unwrap_or_default();
    let device = inner
        .devices
        .get(&uuid)
        .filter(|device| !device.is_disconnected());
    let needs_config = record.computer.is_none() || inner.votes(uuid);
    Some(DeviceInfo {
        uuid,
        name: record.name.clone(),
        path: record.path.clone(),
        size_bytes: record.size_bytes,
        capacity_bytes: record.data_length_bytes,
        role: record.role,
        free_bytes: free.get(&uuid).map_or(0, |free| free.all),
        volumes: Vec::new(),
        present: device.is_some(),
        config_current: !needs_config || store.current_on().contains(&uuid),
        failed: match device.map(|device| device.health()) {
            Some(DeviceHealth::Failed { reason }) => Some(reason),
            _ => record.failed.clone(),
        },
        failure_cause: device
            .and_then(|device| device.failure_cause())
            .or(record.failure_cause()),
        online: record.failed.is_none() && device.is_some_and(|device| device.is_online()),
        errors: device.map(|device| device.errors()).unwrap_or_default(),
        abandoned: device.map_or(0, |device| device.abandoned()),
        closed: closed(config, uuid),
        trouble: device.and_then(|device| device.trouble()),
    })
}
