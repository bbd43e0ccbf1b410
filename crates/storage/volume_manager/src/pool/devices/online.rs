//! Bringing devices back online.
//!
//! **Volumes with their only copy on the device** cannot keep their layout. Unflushed writes through the old handle may be
//! lost, but the region log in memory counts them as present. So these volumes are closed, and reopened from their logs when
//! the device is back, as after a crash. Writes that were in flight become unsettled. The target then presents the new
//! [`Volume`] to initiators as a logical unit after a power cycle.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use page_store::Replica;
use pool_config::{Change, ConfigStore, DeviceRecord, PlexState, VolumeRecord};
use pool_device::device::{Device, diverged};
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::Volume;

use super::closed::emptied_by;
use super::fail::{self, attached_on};
use super::rollback;
use crate::pool::change::{KeysChange, PlexesChange};
use crate::pool::history::read_counter;
use crate::pool::jobs::JobError;
use crate::pool::keeper::{self, wait_until_quiet};
use crate::pool::verdict::same_areas;
use crate::pool::{
    DeviceInfo, DeviceSource, Inner, Pool, PoolError, filling, opening, servers, thin,
};

/// How long a device that is offered may take to answer.
const ANSWER_PATIENCE: Duration = Duration::from_secs(20);
/// After this time, a change that holds a volume's locks is taken to wait for the device.
const LOCK_PATIENCE: Duration = Duration::from_secs(1);
/// How long a volume's I/O may take to end before the volume is reopened.
const REST_PATIENCE: Duration = Duration::from_secs(20);
/// How long an operator waits for the last operations of a failed device, and how often they are counted.
const IDLE_PATIENCE: Duration = Duration::from_secs(10);
const IDLE_POLL: Duration = Duration::from_millis(50);

/// Volumes with attached plexes on a device that is to be reopened.
pub(super) struct Attached<D> {
    /// The device has the only copy of some of their data.
    only: Vec<Arc<Volume<D>>>,
    /// Their plexes on it are leaving and wait for a quorum, which this device may restore.
    pub(super) leaving: Vec<Arc<Volume<D>>>,
}

/// A volume that is closed for reopening, with the locks of its keys and plexes.
pub(super) type Closed<'a, D> = (KeysChange<'a, D>, PlexesChange<'a, D>);

/// Detaches the plexes on a device before it is reopened, where other copies exist. Otherwise writes that the old handle
/// lost would count as present. Without a quorum, a detach cannot be recorded. If its other steps are done, it is committed
/// together with the return of the device.
pub(super) async fn detach_before_reopening<D: BlockDevice>(
    pool: &Pool<D>,
    device: Uuid,
    name: &str,
) -> Result<Attached<D>, PoolError> {
    let snapshot = pool.device_view().await;
    let in_service = snapshot.devices.get(&device).is_some_and(|d| d.is_online());
    if in_service && snapshot.unusable(device).is_none() {
        return Err(JobError::InService { name: name.into() }.into());
    }
    let mut found = Attached {
        only: Vec::new(),
        leaving: Vec::new(),
    };
    for volume in pool.volumes_and_stores() {
        if volume.fault().is_some() || attached_on(&volume, device).is_empty() {
            continue;
        }
        // With one plex and no region log, there is no other copy that could differ. But a slab's table in memory may have
        // entries that the device has lost, and reopening the slab writes them again.
        if volume.mirror().regions() == 0 {
            found.only.extend(volume.key().is_slab().then_some(volume));
            continue;
        }
        // With one plex and checksums, there is nothing to detach, so no quorum is needed.
        if volume.record().plexes.len() == 1 {
            found.only.push(volume);
            continue;
        }
        if !pool.keeper.config_is_lost() {
            fail::detach_soon(pool, &volume, device).await;
        }
        if attached_on(&volume, device).is_empty() {
            continue;
        }
        // A volume that moves within this device has no copy elsewhere, so reopening it needs no quorum.
        let record = volume.record();
        let is_elsewhere = record
            .plexes
            .iter()
            .any(|plex| plex.extents().any(|it| it.device != device));
        if pool.keeper.config_is_lost() && is_elsewhere {
            if volume
                .mirror()
                .is_detaching(&attached_on(&volume, device))
                .await
            {
                found.leaving.push(volume);
                continue;
            }
            // No plex can be detached until the configuration has a quorum again.
            return Err(JobError::NoQuorum {
                volume: volume.record().name.clone(),
                device: name.into(),
            }
            .into());
        }
        found.only.push(volume);
    }
    // The guests of thin volumes must learn that a mirrored slab may have lost their writes, as those of a thick mirror do.
    let mirrored = found
        .only
        .iter()
        .filter(|it| it.key().is_slab() && it.record().plexes.len() > 1);
    let slabs = BTreeSet::from_iter(mirrored.map(|slab| slab.lun()));
    let known = BTreeSet::from_iter(found.only.iter().map(|volume| volume.key()));
    if !slabs.is_empty() {
        let readers = thin::volumes_stopped_by(pool, &slabs).await;
        let readers = readers.into_iter().filter(|key| !known.contains(key));
        let readers = readers.filter_map(|key| pool.volume_by_key(key));
        found
            .only
            .extend(readers.filter(|volume| volume.fault().is_none()));
    }
    Ok(found)
}

/// Gives a failed device some time to end its last operations, which [`release`] needs. A slow disk may still have some.
///
/// # Errors
/// [`PoolError::NoSuchDevice`].
pub async fn wait_until_idle<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<(), PoolError> {
    if let Some(device) = pool.handle_of(super::record(pool, name).await?.uuid) {
        let idle = async {
            while !device.is_online() && device.in_flight() > 0 {
                device.clock().sleep(IDLE_POLL).await;
            }
        };
        device.clock().at_most(IDLE_PATIENCE, idle).await;
    }
    Ok(())
}

/// Closes the handle of a failed device, so that it can be reopened.
///
/// # Errors
/// [`JobError::InService`], [`JobError::StillBusy`].
pub async fn release<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<(), PoolError> {
    let record = super::record(pool, name).await?;
    let inner = pool.inner.lock().await;
    let Some(device) = inner.devices.get(&record.uuid) else {
        return Ok(());
    };
    let name = name.to_owned();
    if device.is_online() {
        return Err(JobError::InService { name }.into());
    }
    device
        .release()
        .map_err(|_| JobError::StillBusy { name }.into())
}

/// Brings a failed or missing device back online. `source` is newly opened and must have the device's label. The writes
/// that it missed are copied to it. A volume with its only copy of some data on it is reopened: see the [module](self).
/// Nothing on a reverted disk is trusted: see [`super::rollback`].
///
/// # Errors
/// [`JobError::WrongDevice`], [`JobError::InService`], [`JobError::StillBusy`], [`JobError::NoQuorum`]; nothing was
/// changed then.
pub async fn online<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    source: DeviceSource<D>,
) -> Result<DeviceInfo, PoolError> {
    opening::ended(pool).await;
    let record = super::record(pool, name).await?;
    let wrong = |problem: String| JobError::WrongDevice {
        name: name.into(),
        path: source.path.clone(),
        problem,
    };
    let uuid = record.uuid;
    let offered = Device::new(
        uuid,
        name.into(),
        source.path.clone(),
        source.device.clone(),
        pool.clock.clone(),
    );
    offered.first_flush(ANSWER_PATIENCE).await?;
    let label = offered
        .in_time(
            ANSWER_PATIENCE,
            "read",
            pool_device::device::read_label(&offered),
        )
        .await?
        .map_err(|error| wrong(error.to_string()))?;
    let pool_id = pool.uuid().await;
    if Some(label.pool) != pool_id || label.device != uuid {
        return Err(wrong("its label is of another device".into()).into());
    }
    if !same_areas(&record, label.areas) {
        return Err(wrong("its areas are not those of the configuration".into()).into());
    }
    if record.computer.is_some()
        && offered.computer().map(|computer| computer.name) != record.computer
    {
        return Err(wrong("it is in another server than before".into()).into());
    }
    offered.report_to(&servers::lease(pool));
    let offered = Arc::new(offered);
    pool.life.check(pool_id, &offered).await?;
    let _sharing = pool.life.hold_sharing().await;
    pool.life.own(&offered).await?;
    let offered = Replica {
        uuid,
        device: offered,
        offset_bytes: label.areas.config_offset_bytes,
        length_bytes: label.areas.config_length_bytes,
    };
    let slots = read_counter(label.pool, &offered.device).await?;
    // No counter has two histories after a recovery, because each pool wrote only its own devices.
    let copy = Box::pin(ConfigStore::inspect(
        label.pool,
        std::slice::from_ref(&offered),
    ))
    .await?;
    let is_apart = {
        let inner = pool.inner.lock().await;
        inner
            .config
            .as_ref()
            .is_some_and(|it| it.is_recovered_apart(&copy))
    };
    let recorded = &pool.recorded;
    if is_apart
        || recorded.is_foreign(&slots)
        || recorded.is_superseded(&slots)
        || recorded.is_far_behind(&slots)
    {
        return Err(wrong(diverged()).into());
    }
    let counter = slots.value();
    pool.recorded.raise(slots.recorded);
    if counter < pool.recorded.of(uuid) {
        for volume in pool.volumes_and_stores() {
            volume.mirror().note_missed_write();
        }
        rollback::distrust_returning(pool, &offered, counter).await?;
    }
    offered.device.expect_history(&pool.recorded);
    let attached = detach_before_reopening(pool, uuid, name).await?;
    note_lost_caches(pool, uuid, &attached.leaving);
    servers::await_other_disks(pool, &record).await;
    let early = let_changes_end(pool, &attached.only, uuid, &source).await?;
    let closed = close_to_reopen(pool, attached.only, uuid, name).await;
    if let (Err(error), Some(device)) = (&closed, &early) {
        // Its volumes are closed, and only another attempt opens them.
        device.fail(error.to_string());
    }
    let closed = closed?;
    let leaving = &attached.leaving;
    let taken = take_back(
        pool,
        record,
        source,
        offered,
        &closed,
        leaving,
        early.is_some(),
    )
    .await;
    // The reports so far are about the old opening.
    if !closed.is_empty() {
        keeper::note_reports(pool, pool.clock.now());
    }
    let opened = reopen_handle(pool, &closed).await;
    drop(closed);
    let served = taken?;
    opened?;
    pool.keeper.device_is_back(uuid);
    filling::retry_stalled(pool);
    pool.keeper.record_event(PoolEvent::DeviceBack {
        device: name.into(),
    });
    for volume in served {
        pool.keeper
            .record_event(PoolEvent::VolumeReopened { volume });
    }
    pool.keeper.wake();
    super::get(pool, name).await
}

/// Notes the loss of their unflushed writes for the cached volumes that still have attached data on a failed device. The next
/// flush would succeed without those writes. The plexes of `leaving` do not count, because other copies have their data.
fn note_lost_caches<D: BlockDevice>(pool: &Pool<D>, device: Uuid, leaving: &[Arc<Volume<D>>]) {
    let needs_device = |part: &Arc<Volume<D>>| {
        !attached_on(part, device).is_empty() && !leaving.iter().any(|it| Arc::ptr_eq(it, part))
    };
    for volume in pool.volumes().iter().filter(|it| !it.is_durable()) {
        let slabs = thin::slabs_read_by(pool, &volume.record());
        if slabs.iter().chain([volume]).any(needs_device) {
            volume.mirror().write_cache().note_failed_device();
        }
    }
}

/// A change whose commit has failed keeps the locks of its volume until it knows the outcome, and that may need this device.
/// So does one whose flush waits for a detach that cannot be committed.
/// The device is then opened before those locks are taken, and is returned. The I/O of `volumes` ends first, so that none
/// reaches the new handle.
///
/// # Errors
/// [`JobError::NotAtRest`].
async fn let_changes_end<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[Arc<Volume<D>>],
    device: Uuid,
    source: &DeviceSource<D>,
) -> Result<Option<Arc<Device<D>>>, PoolError> {
    let clock = &pool.clock;
    let unlocked = async {
        for volume in volumes {
            drop(pool.change(volume).await);
        }
    };
    if clock.at_most(LOCK_PATIENCE, unlocked).await.is_some()
        || !pool.keeper.config_is_lost() && pool.settled().await.is_ok()
    {
        return Ok(None);
    }
    let device = pool.inner.lock().await.devices.get(&device).cloned();
    let can_open = |device: &Arc<Device<D>>| !device.is_online() && device.abandoned() == 0;
    let Some(device) = device.filter(can_open) else {
        return Ok(None);
    };
    for volume in volumes {
        let drained = clock.at_most(REST_PATIENCE, pool.drain_deleted(volume));
        drained.await.ok_or_else(|| JobError::NotAtRest {
            volume: volume.record().name.clone(),
            device: device.name(),
        })?;
    }
    let _inner = pool.inner.lock().await;
    Ok(can_open(&device).then(|| {
        device.bring_online(source.device.clone(), source.path.clone());
        device
    }))
}

/// Closes the volumes. Their operations in flight end with the device's error, because no other copy has the data.
///
/// # Errors
/// [`JobError::StillBusy`], [`JobError::NotAtRest`].
pub(super) async fn close_to_reopen<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    volumes: Vec<Arc<Volume<D>>>,
    device: Uuid,
    name: &str,
) -> Result<Vec<Closed<'a, D>>, PoolError> {
    let devices = pool.device_view().await.devices;
    if !devices.contains_key(&device) {
        return Ok(Vec::new());
    }
    let not_at_rest = |volume: &Volume<D>| {
        PoolError::from(JobError::NotAtRest {
            volume: volume.record().name.clone(),
            device: name.into(),
        })
    };
    let mut quiet = Vec::new();
    for volume in volumes {
        let changing = pool
            .clock
            .at_most(REST_PATIENCE, pool.change(&volume))
            .await;
        let changing = changing.ok_or_else(|| not_at_rest(&volume))?;
        let record = volume.record();
        let hangs = |uuid| {
            let left = devices.get(uuid).is_some_and(|used| used.abandoned() > 0);
            left || *uuid != device && pool.keeper.hangs(*uuid)
        };
        if record.extents().any(|extent| hangs(&extent.device)) {
            return Err(not_at_rest(&volume));
        }
        quiet.push(changing);
    }
    for at in 0..quiet.len() {
        let (volume, _) = &quiet[at];
        let ending = async {
            pool.drain_deleted(volume).await;
            if let Ok(region) = volume.private_region() {
                region.close().await;
            }
            // A write that was abandoned meanwhile may still land, on a copy that the new opening would trust.
            let record = volume.record();
            for used in record.extents().filter_map(|e| devices.get(&e.device)) {
                wait_until_quiet(used).await;
            }
        };
        if pool.clock.at_most(REST_PATIENCE, ending).await.is_none() {
            // It stays closed, because operations in flight must not overlap a new opening. The next attempt continues from
            // here.
            let error = not_at_rest(volume);
            if let Err(error) = reopen_handle(pool, &quiet[..at]).await {
                tracing::error!(%error, "a volume that was closed could not be opened again");
            }
            return Err(error);
        }
    }
    Ok(quiet)
}

/// Reopens closed volumes. This also runs after an error, and they may then have a fault.
async fn reopen_handle<D: BlockDevice>(
    pool: &Pool<D>,
    closed: &[Closed<'_, D>],
) -> Result<(), PoolError> {
    let mut result = Ok(());
    for (volume, _) in closed {
        let mut inner = pool.settled().await?;
        let record = inner.config()?.volumes.get(&volume.uuid()).cloned();
        let Some(record) = record else {
            continue; // deleted meanwhile
        };
        let name = record.name.clone();
        match pool.open_in_place(&mut inner, record).await {
            Ok(_) => {
                pool.keeper.forget_troubles(volume.uuid());
                pool.keeper
                    .record_event(PoolEvent::VolumeReopened { volume: name });
            }
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Installs the newly opened device, whose copy of the configuration is `offered`. The same commit detaches the plexes of
/// `leaving` on it. `opened` says that its new handle is in use already. Returns the volumes that can be served again.
async fn take_back<D: BlockDevice>(
    pool: &Pool<D>,
    record: DeviceRecord,
    source: DeviceSource<D>,
    offered: Replica<D>,
    closed: &[Closed<'_, D>],
    leaving: &[Arc<Volume<D>>],
    mut opened: bool,
) -> Result<Vec<String>, PoolError> {
    let (uuid, name) = (record.uuid, record.name.as_str());
    let mut inner = pool.inner.lock().await;
    if let Err(error) = pool.settle(&mut inner).await {
        // The configuration may need this device for its quorum.
        match inner.devices.get(&uuid) {
            Some(device) if !device.is_online() && device.abandoned() == 0 => {
                device.bring_online(source.device.clone(), source.path.clone());
            }
            None => inner.take_in(offered.clone()).await,
            _ => return Err(error),
        }
        opened = true;
        pool.settle(&mut inner).await?;
    }
    // It may have been removed meanwhile.
    let record = inner.config()?.devices.get(&uuid).cloned();
    let Some(record) = record else {
        inner.devices.remove(&uuid);
        return Err(PoolError::NoSuchDevice { name: name.into() });
    };
    match inner.devices.get(&uuid) {
        Some(_) if opened => {}
        Some(device) if device.is_online() && record.failed.is_none() => {
            return Err(JobError::InService { name: name.into() }.into());
        }
        Some(device) if device.abandoned() > 0 => {
            return Err(JobError::StillBusy { name: name.into() }.into());
        }
        Some(device) => device.bring_online(source.device, source.path.clone()),
        None => inner.take_in(offered).await,
    }
    if inner.votes(uuid)
        && let Some(config) = &mut inner.config
        && let Err(error) = config.repair(uuid).await
    {
        // The keeper tries again. If the commit below needs this copy for its quorum, it fails with its own error.
        tracing::warn!(device = name, %error, "the copy of the configuration is not current yet");
    }
    // A device that an operator brings online is opened, unless a job is emptying it. A device that returns with its server
    // stays as it was.
    let has_returned = record.computer.is_some() && record.failed.is_none();
    let changed = DeviceRecord {
        path: source.path.clone(),
        failed: None,
        failed_for: None,
        closed: record.closed && (has_returned || !emptied_by(inner.config()?, uuid).is_empty()),
        ..record
    };
    let mut edits = Vec::new();
    for volume in leaving {
        let edit = pool.edit(&inner, volume, |record| {
            for plex in &mut record.plexes {
                if plex.is_attached() && plex.is_on(uuid) {
                    plex.state = PlexState::Detached {
                        reason: "its device was reopened".into(),
                    };
                }
            }
            Ok(())
        });
        match edit {
            Ok(edit) => edits.push(edit),
            // The volume was deleted or reopened meanwhile, so there is nothing to record.
            Err(PoolError::NoSuchVolume { .. } | PoolError::Job(JobError::Changed { .. })) => {}
            Err(error) => return Err(error),
        }
    }
    pool.commit(&mut inner, edits, vec![Change::Device(changed)])
        .await?;
    // Volumes that use it now write to the new incarnation.
    for volume in pool.volumes_and_stores() {
        let record = volume.record();
        let concerned = volume.fault().is_none()
            && !closed.iter().any(|one| Arc::ptr_eq(&one.0, &volume))
            && record.extents().any(|extent| extent.device == uuid);
        if concerned && let Ok(layout) = volume.mirror().prepare_layout(&record, &inner.devices) {
            volume.publish(VolumeRecord::clone(&record), layout);
        }
    }
    // Reopen the volumes that were not served for lack of this device, or of a majority of the configuration.
    let mut served = Vec::new();
    for volume in pool.volumes_and_stores() {
        let record = VolumeRecord::clone(&volume.record());
        if volume.fault().is_some()
            && pool
                .open_in_place(&mut inner, record)
                .await?
                .fault()
                .is_none()
        {
            served.push(volume.record().name.clone());
        }
    }
    Ok(served)
}

impl<D: BlockDevice> Inner<D> {
    /// Adds a device that was missing, and its copy of the configuration, which may restore the majority.
    async fn take_in(&mut self, copy: Replica<D>) {
        self.devices.insert(copy.uuid, copy.device.clone());
        if (self.votes(copy.uuid) || !self.has_computers())
            && let Some(config) = &mut self.config
            && let Err(error) = config.rejoin(copy).await
        {
            tracing::debug!(%error, "its copy of the configuration is not current yet");
        }
    }
}
