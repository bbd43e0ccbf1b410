//! Devices that are closed to new data and keys: those that are being emptied, and those that have been.
//!
//! - The commit that begins `evacuate` or `replace` closes the device. Nothing can be placed on it while a job empties it,
//!   except together with a job that moves it away.
//! - When the last of these jobs has ended and the device is empty, it stays closed to automatic placement: new volumes, growth
//!   and copies of keys. An operator opens it with `device online`, or by naming it for something new.
//! - If a job was cancelled and something is left on the device, the evacuation has failed and the device is opened.
//!
//! A device that is being replaced records its replacement. It leaves the pool when it is empty, even across restarts.
//!
//! A device whose computer is [released](crate::pool::servers::release) stays closed until it is removed or an operator
//! opens it. The keeper empties it without a job.
//!
//! So a closed device is being emptied or is empty. [`complete`] enforces this in every commit, so the state is durable
//! together with its cause.

use std::collections::BTreeMap;

use block::BlockDevice;
use pool_config::{Change, Config, DeviceRecord, Extent, JobKind, VolumeRecord};
use pool_model::PoolEvent;
use uuid::Uuid;

use crate::pool::jobs::JobError;
use crate::pool::{DeviceInfo, Pool, PoolError};

/// Why nothing new is put on a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceClosed {
    /// Jobs move everything away from it.
    Emptying,
    /// It was emptied, and has not been put back into use.
    Emptied,
}

fn empties(record: &VolumeRecord, device: Uuid) -> bool {
    record.job_kinds().any(|kind| kind.leaves() == Some(device))
}

/// The replacement of `device` in a volume's jobs.
fn successor(record: &VolumeRecord, device: Uuid) -> Option<Uuid> {
    record.job_kinds().find_map(|kind| match kind {
        JobKind::Replace { old, new } if old == device => Some(new),
        _ => None,
    })
}

/// The volumes whose jobs move everything away from a device, by name.
pub(super) fn emptied_by(config: &Config, device: Uuid) -> Vec<String> {
    let volumes = config.volumes.values();
    let mut names: Vec<String> = volumes
        .filter(|record| empties(record, device))
        .map(|record| record.name.clone())
        .collect();
    names.sort();
    names
}

/// Whether and why a device is closed.
pub(in crate::pool) fn closed(config: &Config, device: Uuid) -> Option<DeviceClosed> {
    let record = config.devices.get(&device)?;
    record.closed.then(|| {
        let emptying = config.volumes.values().any(|v| empties(v, device));
        if emptying {
            DeviceClosed::Emptying
        } else {
            DeviceClosed::Emptied
        }
    })
}

/// Whether `record` has an extent on `device` that `before` lacks. An overflow area does not count, because it leaves with
/// its log.
fn new_on(record: &VolumeRecord, before: Option<&VolumeRecord>, device: Uuid) -> bool {
    let within = |old: &Extent, new: &Extent| {
        old.device == new.device
            && old.offset_bytes <= new.offset_bytes
            && new.offset_bytes + new.length_bytes <= old.offset_bytes + old.length_bytes
    };
    record
        .extents()
        .filter(|extent| extent.device == device)
        .filter(|extent| record.plexes.iter().all(|it| it.overflow != Some(**extent)))
        .any(|new| !before.is_some_and(|before| before.extents().any(|old| within(old, new))))
}

/// Adds the changes of closed devices that follow from `changes`.
///
/// # Errors
/// [`PoolError::DeviceUnusable`] when something new would go to a device that is being emptied.
pub(in crate::pool) fn complete(
    config: &Config,
    mut changes: Vec<Change>,
) -> Result<Vec<Change>, PoolError> {
    let mut closed: BTreeMap<Uuid, DeviceRecord> = config
        .devices
        .values()
        .filter(|record| record.closed)
        .map(|record| (record.uuid, record.clone()))
        .collect();
    for change in &mut changes {
        match change {
            Change::Device(record) if record.closed => {
                closed.insert(record.uuid, record.clone());
            }
            Change::Device(record) => {
                (record.replaced_by, record.released) = (None, false);
                closed.remove(&record.uuid);
            }
            Change::Remove(uuid) => drop(closed.remove(uuid)),
            Change::Pool(_) | Change::Volume(_) | Change::Document(_) | Change::Branch(_) => {}
        }
    }
    for (device, mut record) in closed {
        let mut volumes: BTreeMap<Uuid, &VolumeRecord> =
            config.volumes.iter().map(|(uuid, v)| (*uuid, v)).collect();
        let mut on: BTreeMap<Uuid, &[Extent]> = config
            .documents
            .iter()
            .map(|(uuid, document)| (*uuid, &document.extents[..]))
            .collect();
        let mut comes = false;
        for change in &changes {
            match change {
                Change::Volume(volume) => {
                    // A volume may still grow there while its job waits. That job moves the new part too.
                    let waits = volume
                        .waiting_jobs()
                        .any(|it| it.work.kind().leaves() == Some(device));
                    comes |= !waits && new_on(volume, config.volumes.get(&volume.uuid), device);
                    volumes.insert(volume.uuid, volume);
                }
                Change::Document(document) => drop(on.insert(document.uuid, &document.extents)),
                Change::Remove(uuid) => {
                    volumes.remove(uuid);
                    on.remove(uuid);
                }
                Change::Pool(_) | Change::Device(_) | Change::Branch(_) => {}
            }
        }
        let before = record.clone();
        // This includes a job that ends with this commit.
        let jobs = config.volumes.values().chain(volumes.values().copied());
        if let Some(successor) = jobs.filter_map(|v| successor(v, device)).next() {
            record.replaced_by = Some(successor);
        }
        if record.released {
            if comes {
                return Err(PoolError::DeviceUnusable {
                    problem: format!(
                        "its server is being removed; `{}` takes it into use again",
                        advice::command!("device online {}", record.name)
                    ),
                    name: record.name,
                });
            }
        } else if volumes.values().any(|volume| empties(volume, device)) {
            if comes {
                return Err(being_emptied(&record.name));
            }
        } else {
            let extents = volumes.values().flat_map(|volume| volume.extents());
            let mut left = extents.chain(on.values().copied().flatten());
            if left.any(|extent| extent.device == device) {
                record.closed = false;
                record.replaced_by = None;
            }
        }
        if record != before {
            changes.retain(|change| !matches!(change, Change::Device(d) if d.uuid == device));
            changes.push(Change::Device(record));
        }
    }
    Ok(changes)
}

/// The error for a device that is being emptied.
pub(in crate::pool) fn being_emptied(name: &str) -> PoolError {
    PoolError::DeviceUnusable {
        name: name.into(),
        problem: "it is being emptied; `ringfence job list` shows the jobs, and `ringfence job cancel` stops them"
            .into(),
    }
}

/// Puts an evacuated device back into use, so that new data and keys may go to it.
///
/// # Errors
/// [`JobError::InService`] when it is not closed, [`JobError::BeingEmptied`].
pub async fn reopen<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<DeviceInfo, PoolError> {
    let device = super::record(pool, name).await?.uuid;
    let mut inner = pool.settled().await?;
    let config = inner.config()?;
    let record = config.devices.get(&device).cloned();
    let mut record = record.ok_or_else(|| PoolError::NoSuchDevice { name: name.into() })?;
    if !record.closed {
        return Err(JobError::InService { name: name.into() }.into());
    }
    let volumes = emptied_by(config, device);
    if !volumes.is_empty() {
        let device = name.into();
        return Err(JobError::BeingEmptied { device, volumes }.into());
    }
    record.closed = false;
    inner.commit(vec![Change::Device(record)]).await?;
    drop(inner);
    pool.keeper.record_event(PoolEvent::DeviceBack {
        device: name.into(),
    });
    pool.keeper.wake();
    super::get(pool, name).await
}
