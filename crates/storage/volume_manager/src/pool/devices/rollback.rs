//! Reverted disks, which went back to an older state. Nothing on them is trusted.
//!
//! | on the device | where enough is left elsewhere | otherwise |
//! | --- | --- | --- |
//! | a plex | it is detached and wholly stale | the volume is not served until an operator [accepts](accept) it |
//! | a replica of keys | it is erased, and then repaired | the keys are doubtful until `keys recover` |
//! | a copy of the configuration | it is repaired | both of these, for every volume |
//! | a quorum region | | it is erased: the domain has lost its quorum device |
//!
//! The records are committed first, then the replicas are erased, and last the device's [counter](pool_device::counter)
//! advances. After a crash before the last step, the counter still shows a reverted disk, and all steps are repeated.

mod accept;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use page_store::Replica;
use page_store::verdict::majority;
use pool_config::{
    Change, Config, ConfigError, ConfigStore, KeysReplica, Plex, RolledBack, VolumeRecord,
};
use pool_device::device::{Device, FailureCause, rolled_back};
use pool_model::PoolEvent;
use private_region::PrivateRegion;
use uuid::Uuid;
use volume::Volume;
use volume::regions::complete::Complete;
use volume::regions::{RegionTracker, Regions};

use super::claim::PATIENCE;
use super::fail::attached_on;
use super::online;
use crate::pool::history::Found;
use crate::pool::jobs::JobError;
use crate::pool::open::{keys_replicas, map_of, with_fault};
use crate::pool::recover_pool::trust_only;
use crate::pool::{Inner, Pool, PoolError, thin};
use plan::KeysFate;

pub(in crate::pool) use plan::not_served;

/// How many volumes are checked concurrently.
const TOGETHER: usize = 64;
/// How long a volume may take to note that its copies are stale.
const VOLUME_PATIENCE: Duration = Duration::from_secs(20);
/// Why a plex is detached.
const REASON: &str = "its device went back to an older state";

pub(in crate::pool) type Handles<D> = BTreeMap<Uuid, Arc<Device<D>>>;

/// The changes that a reverted disk requires.
struct Consequences<D> {
    records: Vec<VolumeRecord>,
    /// Replicas of keys, and quorum regions.
    to_erase: Vec<Replica<D>>,
}

/// Handles the devices whose counters are below their recorded values. It runs when the pool is opened, before any volume
/// is. A device that cannot be written is failed.
///
/// # Errors
/// The commit's error. The pool must not be opened then.
pub(in crate::pool) async fn distrust_at_open<D: BlockDevice>(
    pool: &Pool<D>,
    store: &mut ConfigStore<D>,
    devices: &Handles<D>,
    found: &Found,
) -> Result<(), PoolError> {
    let (counters, diverged) = (&found.values, found.is_replaced);
    let is_older = |device: &Uuid| {
        counters
            .get(device)
            .is_some_and(|value| *value < pool.recorded.of(*device))
    };
    let members: Vec<Uuid> = store.health().iter().map(|copy| copy.uuid).collect();
    let current = store.current_on();
    let trusted = members
        .iter()
        .filter(|m| current.contains(m) && !is_older(m))
        .count();
    let is_config_old =
        members.iter().any(is_older) && !plan::meets_every_majority(trusted, members.len());
    // A device that is recorded as failed is handled when it is brought online.
    let older = devices
        .values()
        .filter(|device| device.is_online() && is_older(&device.uuid()));
    let older: BTreeSet<Uuid> = older.map(|device| device.uuid()).collect();
    let old_config: Vec<Uuid> = match is_config_old {
        true => members.iter().copied().filter(is_older).collect(),
        false => Vec::new(),
    };
    let Consequences {
        mut records,
        to_erase,
    } = consequences(store.config(), devices, &older, &old_config, |_| true).await?;
    for hold in records.iter_mut().filter_map(|r| r.rolled_back.as_mut()) {
        hold.diverged |= diverged;
    }
    let records = records.into_iter().map(|r| Change::Volume(Box::new(r)));
    let mut changes: Vec<Change> = records.collect();
    if is_config_old {
        changes.extend(crate::pool::thin::distrust(&mut store.config().clone()));
    }
    if !changes.is_empty() {
        store.commit(changes).await?;
    }
    for (uuid, device) in devices {
        if older.contains(uuid) {
            let value = counters.get(uuid).copied().unwrap_or_default();
            let has_old_vote = members.contains(uuid) && !store.current_on().contains(uuid);
            let renewed = match has_old_vote {
                true => Err("its copy of the configuration could not be repaired".to_owned()),
                false => renew(pool, device, value, diverged, &to_erase)
                    .await
                    .map_err(|error| error.to_string()),
            };
            if let Err(error) = renewed {
                device.fail_for(
                    FailureCause::Reverted,
                    format!("{}; {error}", rolled_back(value, pool.recorded.of(*uuid))),
                );
            }
        }
        device.expect_history(&pool.recorded);
    }
    Ok(())
}

/// Erases what must not vote on a device, and then advances its counter, which showed `value`.
async fn renew<D: BlockDevice>(
    pool: &Pool<D>,
    device: &Arc<Device<D>>,
    value: u64,
    diverged: bool,
    to_erase: &[Replica<D>],
) -> Result<(), PoolError> {
    let here: Vec<&Replica<D>> = to_erase
        .iter()
        .filter(|r| r.device.uuid() == device.uuid())
        .collect();
    for batch in here.chunks(TOGETHER) {
        let erasing = join_all(batch.iter().map(|replica| boxed(replica.erase_headers())));
        for erased in device.in_time(PATIENCE, "write", erasing).await? {
            erased.map_err(ConfigError::from)?;
        }
    }
    device.in_time(PATIENCE, "flush", device.flush()).await??;
    let restarting = device.restart_counter(&pool.recorded);
    device.in_time(PATIENCE, "write", restarting).await??;
    pool.keeper.record_event(PoolEvent::DeviceRolledBack {
        device: device.name(),
        counter: value,
        recorded: pool.recorded.of(device.uuid()),
        diverged,
    });
    Ok(())
}

/// Prepares a reverted disk, whose counter shows `value`, to be brought online. `offered` is its copy of the configuration.
/// Volumes that need the device get a fault, and the caller reopens them.
///
/// # Errors
/// [`JobError::RolledBackWithoutQuorum`], [`JobError::StillBusy`], [`JobError::NotAtRest`]; the device stays out of use.
pub(super) async fn distrust_returning<D: BlockDevice>(
    pool: &Pool<D>,
    offered: &Replica<D>,
    value: u64,
) -> Result<(), PoolError> {
    let (uuid, name) = (offered.uuid, &*offered.device.name());
    let no_quorum = || {
        PoolError::from(JobError::RolledBackWithoutQuorum {
            device: name.into(),
        })
    };
    let mut devices = {
        let inner = pool.settled().await.map_err(|_| no_quorum())?;
        if inner
            .devices
            .get(&uuid)
            .is_some_and(|old| old.abandoned() > 0)
        {
            return Err(JobError::StillBusy { name: name.into() }.into());
        }
        // Anything prepared there is lost, and no record names its owner yet.
        let is_preparing = !inner.making.is_empty() || !pool.resizes.is_empty();
        if is_preparing && inner.space.is_held_on(uuid) {
            let what = format!("a volume is being created or grown on device {name}");
            return Err(PoolError::UnderWay { what });
        }
        if !inner.has_majority_without(uuid) {
            return Err(no_quorum());
        }
        inner.devices.clone()
    };
    devices.insert(uuid, offered.device.clone());
    if !online::detach_before_reopening(pool, uuid, name)
        .await?
        .leaving
        .is_empty()
    {
        return Err(no_quorum());
    }
    let older = BTreeSet::from([uuid]);
    let is_concerned = |volume: &Arc<Volume<D>>| {
        volume.fault().is_none()
            && volume
                .record()
                .extents()
                .any(|extent| extent.device == uuid)
    };
    let (mut staying, mut stopping, mut to_erase) = (BTreeMap::new(), Vec::new(), Vec::new());
    for volume in pool.volumes_and_stores().into_iter().filter(is_concerned) {
        let (fate, replicas) = keys_fate(&volume.record(), &devices, &older).await?;
        if fate == KeysFate::Doubt || !attached_on(&volume, uuid).is_empty() {
            stopping.push(volume);
            continue;
        }
        mark_wholly_stale(pool, &volume, uuid, name).await?;
        to_erase.extend(replicas);
        staying.insert(volume.uuid(), volume);
    }
    let closed = online::close_to_reopen(pool, stopping, uuid, name).await?;
    let mut inner = pool.inner.lock().await;
    pool.update_volumes(|table| {
        for (volume, _) in closed.iter().filter(|(volume, _)| pool.is_current(volume)) {
            table.insert(
                volume.key(),
                with_fault(volume, format!("device {name} went back to an older state")),
            );
            pool.keeper.forget_troubles(volume.uuid());
        }
    });
    drop(closed);
    pool.settle(&mut inner).await?;
    let volumes: BTreeMap<Uuid, _> = pool
        .volumes_and_stores()
        .into_iter()
        .map(|v| (v.uuid(), v))
        .collect();
    let stays = |volume: &Arc<Volume<D>>| {
        staying
            .get(&volume.uuid())
            .is_some_and(|v| Arc::ptr_eq(v, volume))
    };
    if let Some(missed) = volumes
        .values()
        .find(|volume| is_concerned(volume) && !stays(volume))
    {
        let volume = missed.record().name.clone();
        return Err(JobError::Changed { volume }.into());
    }
    let has_fault = |record: &VolumeRecord| {
        volumes
            .get(&record.uuid)
            .is_none_or(|v| v.fault().is_some())
    };
    let found = consequences(inner.config()?, &devices, &older, &[], has_fault).await?;
    if let Some(store) = &mut inner.config {
        store.distrust(uuid);
    }
    // Commit even without a change. That proves that the others are a majority, before this copy is erased.
    let changes = found
        .records
        .iter()
        .map(|r| Change::Volume(Box::new(r.clone())));
    inner.commit(changes.collect()).await?;
    thin::follow(pool, inner.config()?);
    for record in found.records {
        if let Some(volume) = volumes.get(&record.uuid) {
            volume.adopt(record, None);
        }
    }
    drop(inner);
    to_erase.extend(found.to_erase);
    to_erase.push(offered.clone());
    renew(pool, &offered.device, value, false, &to_erase).await
}

/// Makes all that a served volume has on a device stale. Its plexes there are detached.
async fn mark_wholly_stale<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    device: Uuid,
    name: &str,
) -> Result<(), PoolError> {
    let not_at_rest = || JobError::NotAtRest {
        volume: volume.record().name.clone(),
        device: name.into(),
    };
    let region = volume.private_region()?;
    let distrusted = pool
        .clock
        .at_most(VOLUME_PATIENCE, region.distrust(device))
        .await;
    distrusted.ok_or_else(not_at_rest)??;
    let plexes = pool
        .clock
        .at_most(VOLUME_PATIENCE, pool.change_plexes(volume))
        .await;
    let _plexes = plexes.ok_or_else(not_at_rest)?;
    let record = volume.record();
    for plex in record.plexes.iter().filter(|plex| plex.is_on(device)) {
        let all = Regions::new(volume.mirror().regions(), true);
        let marked = volume.mirror().mark_stale(plex.uuid, &all).await;
        marked.map_err(|error| JobError::Copies {
            volume: record.name.clone(),
            problem: error.to_string(),
        })?;
    }
    Ok(())
}

/// Before a volume is reopened, checks whether it still has to wait for an operator. A complete copy may have returned.
///
/// # Errors
/// The commit's error.
pub(in crate::pool) async fn review_rollback<D: BlockDevice>(
    inner: &mut Inner<D>,
    mut record: VolumeRecord,
) -> Result<VolumeRecord, PoolError> {
    if record.rolled_back.is_some() {
        distrust_plexes(&mut record, &inner.devices, &BTreeSet::new()).await?;
        if record.rolled_back.is_none() {
            inner
                .commit(vec![Change::Volume(Box::new(record.clone()))])
                .await?;
        }
    }
    Ok(record)
}

impl<D: BlockDevice> Inner<D> {
    /// Whether the configuration can be changed without the copy on `device`.
    fn has_majority_without(&self, device: Uuid) -> bool {
        let Some(store) = &self.config else {
            return false;
        };
        let current = store.current_on();
        let others = current
            .iter()
            .filter(|other| **other != device && self.is_usable(**other));
        others.count() >= majority(store.health().len())
    }
}

/// Computes the changes for the quorum regions, and for the volumes that `is_closed` selects, when the devices in `older` were
/// reverted. `old_config` names the reverted devices that may have made the configuration itself old. Nothing is written.
async fn consequences<D: BlockDevice>(
    config: &Config,
    devices: &Handles<D>,
    older: &BTreeSet<Uuid>,
    old_config: &[Uuid],
    is_closed: impl Fn(&VolumeRecord) -> bool,
) -> Result<Consequences<D>, PoolError> {
    let is_concerned = |record: &&VolumeRecord| {
        let is_there = !older.is_empty()
            && record
                .extents()
                .any(|extent| older.contains(&extent.device));
        (is_there || record.rolled_back.is_some() || !old_config.is_empty()) && is_closed(record)
    };
    let concerned: Vec<&VolumeRecord> = config.volumes.values().filter(is_concerned).collect();
    let mut found = Consequences {
        records: Vec::new(),
        to_erase: Vec::new(),
    };
    for batch in concerned.chunks(TOGETHER) {
        let reviews = batch.iter().map(|before| {
            boxed(async move {
                let mut record = VolumeRecord::clone(before);
                if !old_config.is_empty() {
                    let hold = record.rolled_back.get_or_insert_default();
                    hold.devices.extend(old_config);
                    hold.configuration = true;
                    record.keys_doubtful = !record.is_slab();
                }
                distrust_plexes(&mut record, devices, older).await?;
                let (fate, replicas) = keys_fate(&record, devices, older).await?;
                record.keys_doubtful |= fate == KeysFate::Doubt && record.store.is_none();
                if let Some(hold) = record.rolled_back.clone() {
                    record.distrust_stores_for(&hold);
                }
                Ok::<_, PoolError>((Some(record).filter(|record| record != *before), replicas))
            })
        });
        for review in join_all(reviews).await {
            let (record, replicas) = review?;
            found.records.extend(record);
            found.to_erase.extend(replicas);
        }
    }
    let regions = config
        .documents
        .values()
        .filter_map(|document| document.extents.first());
    for extent in regions.filter(|extent| older.contains(&extent.device)) {
        found
            .to_erase
            .extend(devices.get(&extent.device).map(|device| Replica {
                uuid: extent.device,
                device: device.clone(),
                offset_bytes: extent.offset_bytes,
                length_bytes: extent.length_bytes,
            }));
    }
    Ok(found)
}

/// Discards the plexes on reverted disks, if the other plexes have all the data. Otherwise it records that the volume waits for
/// an operator. The reverted disks are those in `older` and those that the record already names.
async fn distrust_plexes<D: BlockDevice>(
    record: &mut VolumeRecord,
    devices: &Handles<D>,
    older: &BTreeSet<Uuid>,
) -> Result<(), PoolError> {
    let mut hold: RolledBack = record.rolled_back.take().unwrap_or_default();
    let is_used = |device: &&Uuid| record.plexes.iter().any(|plex| plex.is_on(**device));
    hold.devices.extend(older.iter().filter(is_used));
    if hold.devices.is_empty() || hold.slabs {
        record.rolled_back = hold.slabs.then_some(hold);
        return Ok(());
    }
    let plexes = record.plexes.iter();
    let (old, others): (Vec<&Plex>, Vec<_>) =
        plexes.partition(|plex| hold.devices.iter().any(|d| plex.is_on(*d)));
    let mut trusted = devices.clone();
    trusted.retain(|device, _| !hold.devices.contains(device));
    let can_do_without = !hold.configuration
        && (old.iter().all(|plex| !plex.is_attached())
            || matches!(
                RegionTracker::complete(record, &map_of(record)?, &trusted).await?,
                Complete::Here(_)
            ));
    let others: Vec<Uuid> = others.iter().map(|plex| plex.uuid).collect();
    match can_do_without {
        true => trust_only(record, &others, REASON),
        false => record.rolled_back = Some(hold),
    }
    Ok(())
}

/// What becomes of a volume's keys, and the replicas that are to be erased.
async fn keys_fate<D: BlockDevice>(
    record: &VolumeRecord,
    devices: &Handles<D>,
    older: &BTreeSet<Uuid>,
) -> Result<(KeysFate, Vec<Replica<D>>), PoolError> {
    let (old, others): (Vec<&KeysReplica>, Vec<_>) = record
        .keys
        .iter()
        .partition(|keys| older.contains(&keys.extent.device));
    if old.is_empty() || record.keys_doubtful {
        return Ok((KeysFate::Keep, Vec::new()));
    }
    let mut replicas = keys_replicas(devices, record, &map_of(record)?);
    let said = PrivateRegion::inspect(record.uuid, &replicas).await?;
    // The record only names candidates.
    let members = match said.versions.first() {
        Some(newest) => newest.members.clone(),
        None => record.keys.iter().map(|keys| keys.uuid).collect(),
    };
    let trusted = others
        .iter()
        .filter(|keys| members.contains(&keys.uuid))
        .count();
    // A missing device may have been reverted too. When it returns, nothing would show that this replica is also old.
    let is_checked = |keys: &&KeysReplica| {
        let device = devices.get(&keys.extent.device);
        device.is_some_and(|device| device.is_online())
    };
    let fate = match plan::keys_fate(trusted, members.len()) {
        KeysFate::Keep if !others.iter().all(is_checked) => KeysFate::Doubt,
        fate => fate,
    };
    replicas.retain(|replica| fate == KeysFate::Erase && older.contains(&replica.device.uuid()));
    Ok((fate, replicas))
}
