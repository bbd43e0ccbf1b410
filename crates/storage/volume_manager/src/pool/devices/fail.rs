//! Failing a device by command, and what is lost without it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use page_store::ReplicaHealth;
use page_store::verdict::majority;
use pool_config::{Change, Plex, VolumeRecord};
use pool_device::device::FailureCause;
use pool_model::{ByteRange, PoolEvent};
use uuid::Uuid;
use volume::Volume;

use crate::pool::jobs::{self, JobError};
use crate::pool::{Inner, Pool, PoolError, keeper, servers, thin};

/// How long the command waits for a commit in progress, which may be hanging on this very device.
const COMMIT_PATIENCE: Duration = Duration::from_secs(3);
/// How long the command waits for the keeper to detach plexes. That takes less time if the other copies answer.
const DETACH_PATIENCE: Duration = Duration::from_secs(20);
/// How often it checks meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How many losses a message names. The rest are counted.
const SHOWN: usize = 8;
/// The failure reason of a device that an operator failed.
const REASON: &str = "an operator said so";

/// What is lost without a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// It has the only valid copy of a part of a volume.
    Data {
        /// The volume.
        volume: String,
        /// The part. It is empty if it is unknown because the volume is not served.
        ranges: Vec<ByteRange>,
    },
    /// The private region of a volume loses its majority. Registrations and reservations can no longer change, and the next
    /// start does not serve the volume.
    Keys {
        /// The volume.
        volume: String,
        /// Current copies that are left.
        have: usize,
        /// Copies that are needed.
        need: usize,
    },
    /// The configuration loses its majority. Nothing in the pool can change, and the next start does not open it.
    Configuration {
        /// Current copies that are left.
        have: usize,
        /// Copies that are needed.
        need: usize,
    },
    /// It is a quorum device.
    QuorumDevice {
        /// Its owner, such as `domain NAME (quorum)`.
        of: String,
    },
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Loss::Data { volume, ranges } if ranges.is_empty() => {
                write!(f, "volume {volume} loses the only valid copy of its data")
            }
            Loss::Data { volume, ranges } => write!(
                f,
                "volume {volume} loses the only valid copy of {}",
                ByteRange::list(ranges)
            ),
            Loss::Keys { volume, have, need } => write!(
                f,
                "the keys of volume {volume} have {have} of the {need} copies that they need"
            ),
            Loss::Configuration { have, need } => write!(
                f,
                "the configuration has {have} of the {need} copies that it needs"
            ),
            Loss::QuorumDevice { of } => write!(f, "{of} loses its quorum device"),
        }
    }
}

/// Describes the first few losses, for a message.
pub(in crate::pool) fn text_of_losses(losses: &[Loss]) -> String {
    let mut parts: Vec<String> = losses.iter().take(SHOWN).map(Loss::to_string).collect();
    if losses.len() > SHOWN {
        parts.push(format!("{} more", losses.len() - SHOWN));
    }
    parts.join("; ")
}

/// If losing the copies `there` costs a majority: the current copies elsewhere, and the number needed. A majority that was
/// already lost does not count.
fn majority_lost(members: usize, elsewhere: usize, there: usize) -> Option<(usize, usize)> {
    let need = majority(members);
    (elsewhere < need && elsewhere + there >= need).then_some((elsewhere, need))
}

/// Fails a device, so that nothing on it is used until it is brought online. Returns when its plexes are detached.
///
/// # Errors
/// [`JobError::WouldLose`] when the device is needed; nothing is changed then. If there is no quorum anyway, the device is
/// still taken out of use, which ends any wait for it. [`JobError::NotRecorded`] or [`JobError::NotDetached`] then says
/// what could not be recorded. All waits are limited.
pub async fn fail<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<(), PoolError> {
    let device = super::record(pool, name).await?.uuid;
    let mut losses = losses_without(pool, device).await;
    if losses.is_empty() {
        // This takes time, and the device may become needed meanwhile.
        Box::pin(super::vacate::vacate(pool, device)).await;
        servers::finish_counter(pool, device).await;
        losses = losses_without(pool, device).await;
    }
    if !losses.is_empty() {
        let device = name.into();
        return Err(JobError::WouldLose { device, losses }.into());
    }
    let down = keeper::device_down(pool, device, FailureCause::Other, REASON).await;
    down.map_err(|error| not_recorded(name, &error))?;
    detach_all(pool, device, name, &[]).await
}

/// As [`fail`], even if something is lost. Returns the losses.
///
/// # Errors
/// As for [`fail`], except [`JobError::WouldLose`].
pub async fn fail_forced<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
) -> Result<Vec<Loss>, PoolError> {
    let device = super::record(pool, name).await?.uuid;
    let losses = losses_without(pool, device).await;
    servers::finish_counter(pool, device).await;
    let reason = match losses.as_slice() {
        [] => REASON.to_owned(),
        // The losses then appear in the device's status and in the event log.
        losses => format!("{REASON}, although {}", text_of_losses(losses)),
    };
    let quorum = |loss: &Loss| matches!(loss, Loss::Configuration { .. });
    let kept: Vec<String> = losses
        .iter()
        .filter_map(|loss| match loss {
            Loss::Data { volume, .. } => Some(volume.clone()),
            _ => None,
        })
        .collect();
    if losses.iter().any(quorum) {
        // Record the failure and detach the plexes while its copy of the configuration still counts.
        let recorded = record_failed(pool, device, &reason).await;
        let detached = match &recorded {
            Ok(()) => detach_all(pool, device, name, &kept).await,
            Err(_) => Ok(()),
        };
        drop(keeper::out_of_use(pool, device, &reason).await);
        pool.keeper.wake();
        recorded.map_err(|error| not_recorded(name, &error))?;
        detached?;
        return Ok(losses);
    }
    let down = keeper::device_down(pool, device, FailureCause::Other, &reason).await;
    down.map_err(|error| not_recorded(name, &error))?;
    detach_all(pool, device, name, &kept).await?;
    Ok(losses)
}

/// Detaches the plexes on a device that is out of use. The volumes in `kept` have no other plex, and may keep theirs.
async fn detach_all<D: BlockDevice>(
    pool: &Pool<D>,
    device: Uuid,
    name: &str,
    kept: &[String],
) -> Result<(), PoolError> {
    for volume in pool.volumes_and_stores() {
        if volume.fault().is_some() || attached_on(&volume, device).is_empty() {
            continue;
        }
        detach_soon(pool, &volume, device).await;
        let record = volume.record();
        let is_deleted = pool.volume_with(volume.uuid()).is_none();
        if !is_deleted && !attached_on(&volume, device).is_empty() && !kept.contains(&record.name) {
            return Err(JobError::NotDetached {
                volume: record.name.clone(),
                device: name.into(),
            }
            .into());
        }
    }
    Ok(())
}

/// Detaches a volume's plexes on a device that is out of use. Returns when they are detached, when an attempt has failed,
/// or after a time limit.
pub(super) async fn detach_soon<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    device: Uuid,
) {
    pool.keeper.retry_detaching(volume.uuid());
    if pool.handle_of(device).is_none() || !pool.keeper.is_running() {
        return keeper::detach_troubled(pool, volume).await;
    }
    // Let the keeper do it, because its task is never dropped halfway.
    pool.keeper.wake();
    let until = pool.clock.now().saturating_add(DETACH_PATIENCE);
    while pool.clock.now() < until
        && !attached_on(volume, device).is_empty()
        && !pool.keeper.has_undetachable_plex(volume.uuid())
        && pool.volume_with(volume.uuid()).is_some()
    {
        pool.clock.sleep(POLL_INTERVAL).await;
    }
}

/// Commits the failure of a device that is still in use.
async fn record_failed<D: BlockDevice>(
    pool: &Pool<D>,
    device: Uuid,
    reason: &str,
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let record = inner.config()?.devices.get(&device).cloned();
    let mut record = record.ok_or(PoolError::NoDevice)?;
    record.fail(FailureCause::Other, reason);
    let name = record.name.clone();
    inner.commit(vec![Change::Device(record)]).await?;
    drop(inner);
    pool.keeper.record_event(PoolEvent::DeviceFailed {
        device: name,
        reason: reason.to_owned(),
    });
    Ok(())
}

/// What would be lost without a device, for the warning before it is failed. A device that is missing or hangs costs no
/// majority, because it contributes to none now.
///
/// No wait in it lasts longer than a few seconds.
pub async fn losses_without<D: BlockDevice>(pool: &Pool<D>, device: Uuid) -> Vec<Loss> {
    let mut losses: Vec<Loss> = keeper::needing(pool, device)
        .into_iter()
        .map(|volume| data_lost(pool, volume, device))
        .collect();
    // Operators know thin volumes, and not their slabs.
    let slab = |loss: &Loss| match loss {
        Loss::Data { volume, .. } => pool_config::StoreKind::slab_in_name(volume),
        _ => None,
    };
    let readers = thin::readers_of(pool, &losses.iter().filter_map(slab).collect());
    let of_readers = Vec::from_iter(readers.iter().map(|volume| Loss::Data {
        volume: volume.record().name.clone(),
        ranges: Vec::new(),
    }));
    losses.retain(|loss| !matches!(loss, Loss::Data { volume, .. } if readers.iter().any(|it| it.record().name == *volume)));
    losses.splice(0..0, of_readers);
    let Some(handle) = pool.handle_of(device) else {
        return losses;
    };
    let answers = handle.is_online() && handle.abandoned() == 0 && !pool.keeper.hangs(device);
    if !answers {
        return losses;
    }
    for volume in pool.volumes_and_stores() {
        let record = volume.record();
        if volume.fault().is_some() && only_there(pool, &record, device) {
            losses.push(Loss::Data {
                volume: record.name.clone(),
                ranges: Vec::new(),
            });
        }
        losses.extend(keys_lost(pool, &volume, &record, device).await);
    }
    // A commit that hangs on this very device may hold the lock. Then nothing more can be checked, and the device must be
    // failed.
    if let Some(inner) = pool.clock.at_most(COMMIT_PATIENCE, pool.inner.lock()).await {
        losses.extend(configuration_lost(&inner, device));
        let of = inner.documents_on(device).into_iter();
        losses.extend(of.map(|of| Loss::QuorumDevice { of }));
    }
    losses
}

fn data_lost<D: BlockDevice>(pool: &Pool<D>, name: String, device: Uuid) -> Loss {
    let ranges = pool.volume(&name).map_or_else(
        |_| Vec::new(),
        |volume| {
            let record = volume.record();
            jobs::only_in(&volume, &record, &attached_on(&volume, device))
        },
    );
    Loss::Data {
        volume: name,
        ranges,
    }
}

/// For a volume that is not served: whether every usable copy depends on the device.
fn only_there<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord, device: Uuid) -> bool {
    let mut attached = record.plexes.iter().filter(|plex| plex.is_attached());
    let elsewhere = |plex: &Plex| {
        let mut extents = plex.extents();
        extents.all(|extent| extent.device != device && answers(pool, extent.device))
    };
    record.plexes.iter().any(|plex| plex.is_on(device)) && !attached.any(elsewhere)
}

/// Whether a device is online and answers.
fn answers<D: BlockDevice>(pool: &Pool<D>, device: Uuid) -> bool {
    let hangs = pool.keeper.hangs(device);
    let handle = pool.handle_of(device);
    handle.is_some_and(|handle| handle.is_online() && handle.abandoned() == 0 && !hangs)
}

/// The keys of a store are empty and need no majority. Any one of their places is enough to make them again.
fn remakes_keys_without<D: BlockDevice>(
    pool: &Pool<D>,
    record: &VolumeRecord,
    device: Uuid,
) -> bool {
    let mut places = record.keys.iter().map(|keys| keys.extent.device);
    record.store.is_some() && places.any(|at| at != device && answers(pool, at))
}

async fn keys_lost<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    record: &VolumeRecord,
    device: Uuid,
) -> Option<Loss> {
    if record.keys.iter().all(|keys| keys.extent.device != device)
        || remakes_keys_without(pool, record, device)
    {
        return None;
    }
    let (members, current): (usize, Vec<Uuid>) = match volume.private_region() {
        Ok(region) => {
            let copies = region.health().await;
            let current = copies.iter().filter_map(|copy| {
                let current = copy.health == ReplicaHealth::Current;
                copy.device.filter(|_| current)
            });
            (copies.len(), current.collect())
        }
        // The volume is not served, so the members are unknown. Any candidate may be one.
        Err(_) => {
            let devices = record.keys.iter().map(|keys| keys.extent.device);
            (record.keys.len(), devices.collect())
        }
    };
    let counted = current.into_iter().filter(|at| answers(pool, *at));
    let (there, elsewhere): (Vec<Uuid>, Vec<Uuid>) = counted.partition(|at| *at == device);
    let (have, need) = majority_lost(members, elsewhere.len(), there.len())?;
    Some(Loss::Keys {
        volume: record.name.clone(),
        have,
        need,
    })
}

/// The attached plexes of a volume that have an extent on `device`.
pub(super) fn attached_on<D: BlockDevice>(volume: &Volume<D>, device: Uuid) -> Vec<Uuid> {
    let record = volume.record();
    let plexes = record.plexes.iter();
    plexes
        .filter(|plex| plex.is_attached() && plex.is_on(device))
        .map(|plex| plex.uuid)
        .collect()
}

fn not_recorded(name: &str, error: &PoolError) -> JobError {
    JobError::NotRecorded {
        device: name.into(),
        problem: error.to_string(),
    }
}

fn configuration_lost<D: BlockDevice>(inner: &Inner<D>, device: Uuid) -> Option<Loss> {
    let copies = inner.config.as_ref()?.health();
    let current = copies.iter().filter(|copy| {
        let device = copy.device.and_then(|device| inner.devices.get(&device));
        copy.health == ReplicaHealth::Current && device.is_some_and(|device| device.is_online())
    });
    let (there, elsewhere): (Vec<_>, Vec<_>) = current.partition(|at| at.device == Some(device));
    let (have, need) = majority_lost(copies.len(), elsewhere.len(), there.len())?;
    Some(Loss::Configuration { have, need })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_goes_with_the_copies_that_made_it() {
        for (members, elsewhere, there, lost) in [
            (1, 0, 1, Some((0, 1))),
            (2, 1, 1, Some((1, 2))),
            (3, 2, 1, None),
            (3, 1, 1, Some((1, 2))),
            (3, 1, 0, None),
            (3, 0, 1, None),
            (4, 2, 1, Some((2, 3))),
            (5, 3, 1, None),
        ] {
            let found = majority_lost(members, elsewhere, there);
            assert_eq!(found, lost, "{members} {elsewhere} {there}");
        }
    }

    #[test]
    fn a_text_names_the_first_losses_and_counts_the_others() {
        let losses: Vec<Loss> = (0..10)
            .map(|number| Loss::Keys {
                volume: format!("v{number}"),
                have: 1,
                need: 2,
            })
            .collect();
        let text = text_of_losses(&losses);
        assert!(text.contains("v7") && !text.contains("v8"), "{text}");
        assert!(text.ends_with("; 2 more"), "{text}");
    }
}
