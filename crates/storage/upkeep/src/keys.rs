//! Repairs the replicas of each volume's keys (its private region). A stale replica is rewritten in place if its device works,
//! and is rebuilt on another device if its device is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use futures_lite::future::or;
use page_store::verdict::majority;
use page_store::{ReplicaHealth, ReplicaInfo};
use pool_config::VolumeRecord;
use pool_model::PoolEvent;
use private_region::PrivateRegion;
use uuid::Uuid;
use volume::Volume;
use volume_manager::pool::change::KeysChange;
use volume_manager::pool::keeper::{DeviceView, unneeded_keys};
use volume_manager::pool::open::keys_replicas;
use volume_manager::pool::{config_copies, servers};
use volume_manager::{Pool, PoolError};

/// How long a replica may be stale on a device that hangs, before another one is created elsewhere.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a check waits for a private region that is busy. After this time it gives up, and a later scan checks again.
const BUSY: Duration = Duration::from_secs(5);
/// How many volumes have their keys repaired at once. Concurrent repairs share commits of the configuration. The limit leaves the
/// disks time for guests and fences.
const REPAIRS_AT_ONCE: usize = 32;
/// A repair that takes longer than this may be hanging, and no longer counts towards [`REPAIRS_AT_ONCE`].
const REPAIR_TURN: Duration = Duration::from_secs(2);

/// The semaphore that enforces [`REPAIRS_AT_ONCE`].
pub(super) struct RepairTurns(async_lock::Semaphore);

impl Default for RepairTurns {
    fn default() -> Self {
        Self(async_lock::Semaphore::new(REPAIRS_AT_ONCE))
    }
}

/// An operator can name the devices for a volume's keys. While a named device is missing, a replica on another device stands in.
/// This returns those stand-in replicas, but only if one can move back: a named device must be usable and have no replica.
fn off_named_devices<D: BlockDevice>(snapshot: &DeviceView<D>, record: &VolumeRecord) -> Vec<Uuid> {
    let has = |device: &Uuid| record.keys.iter().any(|keys| keys.extent.device == *device);
    let is_free = |device: &Uuid| {
        let known = snapshot.records.get(device);
        !has(device)
            && known.is_some_and(|known| !known.closed)
            && snapshot.unusable(*device).is_none()
    };
    if record.job.is_some()
        || snapshot.computers.exist()
        || !record.keys_placement.iter().any(is_free)
    {
        return Vec::new();
    }
    record
        .keys
        .iter()
        .filter(|keys| !record.keys_placement.contains(&keys.extent.device))
        .map(|keys| keys.uuid)
        .collect()
}

/// Checks the replicas of one volume's keys, and takes one repair step if they need it. Returns true when nothing more is needed
/// until the volume or a device changes.
pub(super) async fn look_after<D: BlockDevice>(
    pool: &Pool<D>,
    turns: &RepairTurns,
    volume: Arc<Volume<D>>,
) -> bool {
    if let Some(are_well) = check_keys(pool, &volume, false).await {
        return are_well;
    }
    // Wait for a turn to repair. `check_keys` has released the volume's locks, so this wait blocks no other work on the volume.
    let turn = turns.0.acquire().await;
    let end_turn = async {
        pool.clock().sleep(REPAIR_TURN).await;
        drop(turn);
        std::future::pending().await
    };
    or(check_keys(pool, &volume, true), end_turn).await == Some(true)
}

/// As [`look_after`]. `None` if the keys need a repair, and `may_repair` is false.
async fn check_keys<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    may_repair: bool,
) -> Option<bool> {
    let Ok(region) = volume.private_region() else {
        return Some(true);
    };
    let keys = pool.change_keys(volume).await;
    let snapshot = pool.device_view().await;
    if !snapshot.has_pool() {
        return Some(false);
    }
    // The state of the keys is unknown: a change of the replicas was interrupted, or a commit failed and its caller did not
    // retry. No keys can be committed until they are read again from the replicas. Do that here, because the next command that
    // would do it may be a long time away.
    if region.is_unsettled() == Some(true) {
        let there = keys_replicas(&snapshot.devices, &volume.record(), &volume.map());
        let settled = async {
            region.add_candidates(there).await?;
            region.recover().await
        };
        let settled = settled.await;
        let mut known = pool.keeper().volume(volume.uuid());
        if let Err(error) = settled {
            let name = &volume.record().name;
            tracing::debug!(volume = name, %error, "the keys cannot be read again yet");
            known.keys.failed(pool.clock().now());
            return Some(false);
        }
        known.copying.retry_finish();
    }
    let busy = async {
        pool.clock().sleep(BUSY).await;
        None
    };
    let Some(Ok(mut health)) = or(async { Some(region.health_now().await) }, busy).await else {
        return Some(false);
    };
    // Count a replica on an unusable device as stale now, so that it is repaired early. Otherwise that would be noticed only at
    // the next commit of the keys, and another device may be lost before then.
    for info in &mut health {
        if info.health == ReplicaHealth::Current
            && let Some(problem) = info.device.and_then(|device| snapshot.unusable(device))
        {
            info.health = ReplicaHealth::Stale(problem);
        }
    }
    let record = volume.record();
    // A replica that could not be opened has no device name, so take the name from the record.
    for info in health.iter_mut().filter(|info| info.device.is_none()) {
        if let Some(keys) = record.keys.iter().find(|keys| keys.uuid == info.uuid) {
            info.device_name = snapshot.name(keys.extent.device);
        }
    }
    let current = |info: &&ReplicaInfo| info.health == ReplicaHealth::Current;
    let well = health.iter().filter(current).count();
    let members: BTreeSet<Uuid> = health.iter().map(|info| info.uuid).collect();
    let in_job = |uuid: &Uuid| {
        let job = record.job.as_ref();
        job.is_some_and(|job| job.keys_fresh.contains(uuid) || job.keys_retire.contains(uuid))
    };
    let leftover = record
        .keys
        .iter()
        .any(|keys| !members.contains(&keys.uuid) && !in_job(&keys.uuid));
    let lost = note_lost_keys(pool, &record, &health, pool.clock().now());
    // Ask again whether the state of the keys is known. A commit may have failed while this function waited above.
    let is_settled = region.is_unsettled() == Some(false);
    let are_in_place = well == health.len()
        && !leftover
        && unneeded_keys(&snapshot, &record).is_empty()
        && off_named_devices(&snapshot, &record).is_empty();
    if are_in_place && members.len() >= snapshot.computers.keys_wanted(record.keys_wanted) {
        return Some(is_settled);
    }
    if !may_repair {
        return None;
    }
    let done = repair_step(pool, &keys, region, &record, &health, &lost).await;
    let mut known = pool.keeper().volume(record.uuid);
    match done {
        Ok(true) => {
            known.keys.forget_failures();
            if snapshot.computers.exist() || volume.record().keys.len() == 2 {
                // Take the next step at once. Between two steps the keys may have only two replicas, and the loss of either
                // server or disk would then cost them their majority.
                known.keys.check_now();
            }
        }
        // No device can take another replica.
        Ok(false) => return Some(are_in_place && is_settled),
        Err(error) => {
            tracing::debug!(volume = record.name, %error, "the keys could not be repaired yet");
            known.keys.failed(pool.clock().now());
        }
    }
    Some(false)
}

/// Notes when each replica became stale, and records an event for each newly stale one. Returns how long each has been stale.
fn note_lost_keys<D: BlockDevice>(
    pool: &Pool<D>,
    record: &VolumeRecord,
    health: &[ReplicaInfo],
    now: Duration,
) -> BTreeMap<Uuid, Duration> {
    let mut known = pool.keeper().volume(record.uuid);
    let (new, lost) = (
        known.keys.note_health(health, now),
        known.keys.stale_for(now),
    );
    drop(known);
    for (info, reason) in new {
        pool.keeper().record_event(PoolEvent::KeysReplicaLost {
            volume: record.name.clone(),
            device: info.device_name.clone(),
            reason: reason.to_owned(),
        });
    }
    lost
}

/// Takes one step towards the wanted number of current replicas. Returns true when it did something.
async fn repair_step<D: BlockDevice>(
    pool: &Pool<D>,
    change: &KeysChange<'_, D>,
    region: &PrivateRegion<D>,
    record: &VolumeRecord,
    health: &[ReplicaInfo],
    lost: &BTreeMap<Uuid, Duration>,
) -> Result<bool, Arc<PoolError>> {
    let snapshot = pool.device_view().await;
    let device_of = |uuid: Uuid| {
        let keys = record.keys.iter().find(|keys| keys.uuid == uuid);
        keys.map(|keys| keys.extent.device)
    };
    let mut dead = Vec::new();
    for info in health {
        if info.health == ReplicaHealth::Current {
            continue;
        }
        let device = device_of(info.uuid);
        let usable = device.is_some_and(|device| snapshot.unusable(device).is_none());
        let quiet = device
            .and_then(|device| snapshot.devices.get(&device))
            .is_some_and(|device| device.abandoned() == 0);
        let hung = device.is_some_and(|device| pool.keeper().hangs(device));
        // A fence has to wait for a running repair, and a repair on a slow disk takes long. So a replica on a slow disk is
        // repaired only if the other replicas are no majority without it.
        let can_wait = device
            .and_then(|it| snapshot.devices.get(&it))
            .is_some_and(|it| it.is_avoided())
            && page_store::verdict::would_open(health, |it| snapshot.unusable(it).is_none());
        if usable && quiet && !hung && !can_wait {
            let is_repaired = match info.device {
                Some(_) => region.repair(info.uuid).await.is_ok(),
                None => change.add_member(record, info.uuid).await.is_ok(),
            };
            if is_repaired {
                pool.keeper().record_event(PoolEvent::KeysReplicaRepaired {
                    volume: record.name.clone(),
                    device: device.map_or_else(String::new, |device| snapshot.name(device)),
                });
                return Ok(true);
            }
        }
        let waited = lost.get(&info.uuid).copied().unwrap_or_default();
        let known = device.and_then(|device| snapshot.records.get(&device));
        let is_awaited = known.is_some_and(|it| servers::is_awaited(pool, it));
        if !is_awaited && (!usable || waited >= PATIENCE) {
            dead.push(info.uuid);
        }
    }
    // First remove the replicas that the volume's record lists, but that are neither members of the private region nor part of a
    // job. An interrupted change has left them behind.
    let members: BTreeSet<Uuid> = health.iter().map(|info| info.uuid).collect();
    let job = record.job.as_ref();
    let leftovers: Vec<Uuid> = record
        .keys
        .iter()
        .map(|keys| keys.uuid)
        .filter(|uuid| {
            !members.contains(uuid)
                && !job.is_some_and(|job| {
                    job.keys_fresh.contains(uuid) || job.keys_retire.contains(uuid)
                })
        })
        .collect();
    if !leftovers.is_empty() {
        change.remove(&leftovers).await?;
        return Ok(true);
    }
    // A replica on a tiebreaker that is no longer needed is treated like a dead one. So it is replaced if another device can take
    // a replica.
    for replica in unneeded_keys(&snapshot, record) {
        if members.contains(&replica) && !dead.contains(&replica) {
            dead.push(replica);
        }
    }
    let is_current = |replica: &Uuid| {
        health
            .iter()
            .any(|it| it.uuid == *replica && it.health == ReplicaHealth::Current)
    };
    if snapshot.computers.exist() {
        // The first replica in `dead` is removed first. Put stale replicas first, and then those on a server that is being
        // removed. That server may already be down without the pool knowing. If its replica were one of the last two, the keys
        // would have no majority.
        let is_open = |replica| {
            device_of(replica)
                .and_then(|it| snapshot.records.get(&it))
                .is_some_and(|it| !it.closed)
        };
        dead.sort_by_key(|replica| (is_current(replica), is_open(*replica)));
    }
    // If all replicas are healthy, move one replica from a stand-in device back to a device that the operator has named for the
    // keys. It is treated as dead for that purpose, and its replacement may go only to a named device.
    let away = if dead.is_empty() && members.len() >= usize::from(record.keys_wanted) {
        off_named_devices(&snapshot, record)
    } else {
        Vec::new()
    };
    dead.extend(away.last().filter(|away| members.contains(away)));
    let good = members.len() - dead.len();
    let new = change.place(record, good, &dead, !away.is_empty()).await?;
    let Some(new) = new else {
        // No device could take a new replica, or none is needed. If there are enough good replicas, remove a dead one. It is a
        // surplus replica that a job has left behind, and only raises the number that a majority needs.
        if let Some(gone) = dead.first()
            && record.job.is_none()
            && good >= snapshot.computers.keys_wanted(record.keys_wanted).max(1)
        {
            change.remove(&[*gone]).await?;
            return Ok(true);
        }
        if snapshot.computers.exist() {
            let computers = &snapshot.computers;
            let is_given_up =
                |gone: &&Uuid| device_of(**gone).is_some_and(|it| computers.gives_keys_up(it));
            let mut gone = dead.iter().find(is_given_up);
            if gone.is_some() && !computers.is_spread() {
                // The keys are moving from several computers back to one server. If that server has a dead replica, remove it
                // first. Otherwise, once the other computers' replicas are gone, a majority would need the dead replica.
                gone = dead.first();
            }
            let leaves_majority = |gone: &&Uuid| {
                let left = members.iter().filter(|it| it != gone && is_current(it));
                left.count() >= majority(members.len() - 1)
            };
            let gone = gone
                .filter(leaves_majority)
                .filter(|_| good > 0 && record.job.is_none());
            if let Some(gone) = gone
                && !config_copies::find_disconnected(pool, &snapshot.devices).await
            {
                change.remove(&[*gone]).await?;
            }
            return Ok(gone.is_some());
        }
        // With two replicas, the majority needs both. So one replica is safer than two if the second is dead, or is on a
        // tiebreaker while the pool has only one disk. The code below removes such a second replica.
        let unneeded = unneeded_keys(&snapshot, record);
        let is_unneeded = unneeded.iter().any(|gone| dead.contains(gone));
        let is_dead = away.is_empty() && record.job.is_none();
        // In a pool of shared disks, only this server reaches the tiebreaker, so a replica there is useless after a failover.
        // Remove it if at least two good replicas remain.
        if let Some(gone) = unneeded.iter().find(|gone| dead.contains(gone))
            && snapshot.is_shared
            && good >= 2
        {
            change.remove(&[*gone]).await?;
            return Ok(true);
        }
        if good == 1 && members.len() == 2 && (is_unneeded || is_dead) {
            change.remove(&dead[..1]).await?;
            return Ok(true);
        }
        return Ok(false);
    };
    let (added, unused) = match change.neighbour(new.uuid, &dead).await {
        Some(member) if Box::pin(change.exchange(member, new.uuid)).await? => {
            (Ok(()), Some(&new.uuid))
        }
        _ => (
            change.add_member(&change.record(), new.uuid).await,
            dead.first(),
        ),
    };
    pool.keeper()
        .volume(record.uuid)
        .keys
        .note_added(new.extent.device, added.is_ok());
    added?;
    pool.keeper().record_event(PoolEvent::KeysReplicaRebuilt {
        volume: record.name.clone(),
        device: snapshot.name(new.extent.device),
    });
    if let Some(unused) = unused {
        change.remove(&[*unused]).await?;
    }
    Ok(true)
}
