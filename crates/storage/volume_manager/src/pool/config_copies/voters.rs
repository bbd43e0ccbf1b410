//! Carries out the changes of the voters that `votes` decides.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_config::{Config, DeviceRole};
use pool_device::device::Device;
use pool_model::PoolEvent;
use uuid::Uuid;

use super::stale;
use crate::pool::keeper::TICK;
use crate::pool::servers::votes::{self, Candidate, Step};
use crate::pool::servers::{self};
use crate::pool::{Inner, Pool, PoolError};

/// Longer than it takes to disconnect a silent server.
const ANSWER_PATIENCE: Duration = Duration::from_secs(3);

/// Changes the voters of a pool of local disks until they are right, or a step fails.
pub(in crate::pool) async fn adjust_voters<D: BlockDevice>(pool: &Pool<D>) {
    let (before, mut has_changed) = (voting_devices(pool).await, false);
    loop {
        match change_one_voter(pool).await {
            Ok(true) => {
                has_changed = true;
                pool.keeper.voters_may_change();
            }
            Ok(false) => break,
            Err(error) => {
                tracing::warn!(%error, "the voters cannot be changed yet");
                break;
            }
        }
    }
    if awaits_heartbeat(pool).await {
        pool.keeper.check_config_at(pool.clock.now() + TICK);
    }
    let devices = voting_devices(pool).await;
    if has_changed && devices != before {
        pool.keeper
            .record_event(PoolEvent::VotersChanged { devices });
    }
}

/// Whether a device cannot get a vote yet only because it is new, or has just returned.
async fn awaits_heartbeat<D: BlockDevice>(pool: &Pool<D>) -> bool {
    let inner = pool.inner.lock().await;
    let (lease, now) = (servers::lease(pool), pool.clock.now());
    let mut online = inner.devices.values().filter(|it| it.is_online());
    online.any(|it| !inner.votes(it.uuid()) && !lease.is_signed(it.uuid(), now))
}

async fn voting_devices<D: BlockDevice>(pool: &Pool<D>) -> Vec<String> {
    let inner = pool.inner.lock().await;
    let records = inner
        .config()
        .into_iter()
        .flat_map(|it| it.devices.values());
    let mut names: Vec<String> = records
        .filter(|it| inner.votes(it.uuid))
        .map(|it| it.name.clone())
        .collect();
    names.sort();
    names
}

/// Probes the devices of other servers. Returns whether any of them turns out to be disconnected.
///
/// A silent server is noticed only after two seconds. A step that needs it in that time would leave the configuration or
/// the keys without a majority until it returns.
pub async fn find_disconnected<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
) -> bool {
    let asked = devices.values().filter(|it| {
        it.is_online()
            && !pool.keeper.hangs(it.uuid())
            && it.computer().is_some_and(|it| !it.is_local)
    });
    let asking = asked.map(|device| {
        boxed(async move {
            pool.clock.at_most(ANSWER_PATIENCE, device.verify()).await;
            device.is_disconnected()
        })
    });
    join_all(asking).await.contains(&true)
}

/// False if there is nothing to do.
async fn change_one_voter<D: BlockDevice>(pool: &Pool<D>) -> Result<bool, PoolError> {
    let inner = pool.inner.lock().await;
    let Some(step) = next_voter(pool, &inner, inner.config()?) else {
        return Ok(false);
    };
    let devices = inner.devices.clone();
    // Devices may be slow, so they are read without the lock.
    drop(inner);
    find_disconnected(pool, &devices).await;
    let mut place = None;
    if let Step::Add(device) = step {
        let device = devices.get(&device).ok_or(PoolError::NoDevice)?;
        place = Some(
            stale::config_place(device)
                .await
                .ok_or(PoolError::NoDevice)?,
        );
    }
    let mut inner = pool.inner.lock().await;
    pool.settle(&mut inner).await?;
    servers::count_voters(pool, &inner);
    if next_voter(pool, &inner, inner.config()?) != Some(step) {
        return Ok(true);
    }
    let store = inner.config.as_mut().ok_or(PoolError::NoDevice)?;
    let (Step::Add(device) | Step::Remove(device)) = step;
    let changed = match place {
        Some(replica) => store.add_replica(replica, Vec::new()).await,
        None => store.remove_replica(device, Vec::new()).await,
    };
    servers::count_voters(pool, &inner);
    if changed.is_err() {
        pool.keeper.device(device).config.failed(pool.clock.now());
    }
    Ok(changed.map(|()| true)?)
}

fn next_voter<D: BlockDevice>(pool: &Pool<D>, inner: &Inner<D>, config: &Config) -> Option<Step> {
    let (lease, now) = (servers::lease(pool), pool.clock.now());
    let awaits_voter = |computer: &Option<String>| {
        let mut own = config
            .devices
            .values()
            .filter(|it| it.computer == *computer);
        own.any(|it| inner.votes(it.uuid) && servers::is_awaited(pool, it))
    };
    let candidates = config.devices.values().filter_map(|record| {
        let (device, votes) = (record.uuid, inner.votes(record.uuid));
        let computer = inner.devices.get(&device).and_then(|it| it.computer());
        // A new voter needs a heartbeat, or the lease would lapse when it begins to count.
        let is_ready = lease.is_signed(device, now)
            && stale::device_fit_for_config(pool, inner, device).is_some()
            && !awaits_voter(&record.computer);
        let is_well = inner.devices.get(&device).is_some_and(|it| it.is_online())
            && !pool.keeper.hangs(device);
        let gives_vote_up = pool.keeper.device(device).gives_vote_up;
        Some(Candidate {
            device,
            computer: record.computer.as_deref()?,
            is_local: computer.is_some_and(|it| it.is_local),
            is_witness: record.role == DeviceRole::Witness,
            is_closed: record.closed || gives_vote_up,
            has_failed: record.failed.is_some(),
            works: if votes { is_well } else { is_ready },
            votes,
        })
    });
    votes::next(&candidates.collect::<Vec<_>>())
}
