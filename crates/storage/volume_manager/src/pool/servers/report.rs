//! What the loss of each server would cost, and how a server leaves the pool.

use std::collections::{BTreeMap, BTreeSet};

use block::BlockDevice;
use pool_config::{Change, DeviceRecord, Plex};
use uuid::Uuid;

use crate::pool::jobs::{self, WhichPlex};
use crate::pool::keeper::is_current;
use crate::pool::{Forecast, Pool, PoolError, forecast, thin};

/// A server or witness that has devices in the pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComputerState {
    /// Its name.
    pub name: String,
    /// The names of its devices.
    pub devices: Vec<String>,
    /// Whether one of them votes.
    pub votes: bool,
    /// What the others could serve without it.
    pub without_it: Forecast,
    /// Whether it has data that a reachable server still has to copy.
    pub is_resync_source: bool,
}

/// The servers and witnesses that have devices, sorted by name.
pub async fn states<D: BlockDevice>(pool: &Pool<D>) -> Vec<ComputerState> {
    states_except(pool, &[]).await
}

/// The same, if the volumes with the names `paused` need not be served.
pub async fn states_except<D: BlockDevice>(
    pool: &Pool<D>,
    paused: &[String],
) -> Vec<ComputerState> {
    let snapshot = pool.device_view().await;
    let mut by_computer: BTreeMap<&str, Vec<&DeviceRecord>> = BTreeMap::new();
    for record in snapshot.records.values() {
        if let Some(computer) = &record.computer {
            by_computer.entry(computer).or_default().push(record);
        }
    }
    // No resync can begin for such a copy.
    let is_left_out = |plex: &Plex| {
        !plex.is_attached() && plex.extents().any(|it| pool.keeper.is_left_out(it.device))
    };
    let mut sources = BTreeSet::new();
    for volume in pool
        .awake_volumes()
        .iter()
        .filter(|it| it.fault().is_none())
    {
        let record = volume.record();
        let reachable = record
            .plexes
            .iter()
            .filter(|plex| snapshot.plex_unusable(plex).is_none() && !is_left_out(plex));
        let (current, behind): (Vec<_>, Vec<_>) =
            reachable.partition(|plex| is_current(volume, &record, plex));
        let computers = |plexes: &[&Plex]| -> BTreeSet<_> {
            plexes
                .iter()
                .filter_map(|plex| snapshot.computers.of_plex(plex))
                .collect()
        };
        let current = computers(&current);
        if current.len() == 1 && !computers(&behind).is_subset(&current) {
            sources.extend(current);
        }
    }
    let mut states = Vec::new();
    for (name, own) in by_computer {
        let others = snapshot
            .devices
            .iter()
            .filter(|(uuid, device)| {
                snapshot.computers.of(**uuid) != Some(name) && !device.diagnosis().hangs
            })
            .map(|(uuid, _)| uuid);
        let mut devices: Vec<String> = own.iter().map(|device| device.name.clone()).collect();
        devices.sort();
        let inner = pool.inner.lock().await;
        let votes = own.iter().any(|device| inner.votes(device.uuid));
        drop(inner);
        states.push(ComputerState {
            name: name.to_owned(),
            devices,
            votes,
            without_it: forecast::except(pool, &others.copied().collect(), paused).await,
            is_resync_source: sources.contains(name),
        });
    }
    states
}

/// The devices of other servers with a copy that is missing or behind, of volumes that only the server `name` could serve.
/// Copies on devices that are failed or left out do not count. It visits every volume.
pub async fn devices_behind<D: BlockDevice>(pool: &Pool<D>, name: &str) -> BTreeSet<Uuid> {
    let snapshot = pool.device_view().await;
    let is_own = |plex: &&Plex| snapshot.computers.of_plex(plex) == Some(name);
    let can_return = |device: &Uuid| {
        snapshot
            .records
            .get(device)
            .is_some_and(|it| it.failed.is_none() && !pool.keeper.is_left_out(*device))
    };
    let mut found = BTreeSet::new();
    for volume in pool
        .volumes_and_stores()
        .iter()
        .filter(|it| it.fault().is_none())
    {
        let record = volume.record();
        let (current, behind): (Vec<&Plex>, Vec<_>) = record.plexes.iter().partition(|plex| {
            snapshot.plex_unusable(plex).is_none() && is_current(volume, &record, plex)
        });
        if current.is_empty() || !current.iter().all(is_own) {
            continue;
        }
        for plex in behind.iter().filter(|plex| !is_own(plex)) {
            let devices = Vec::from_iter(plex.extents().map(|it| it.device));
            if devices.iter().all(can_return) {
                found.extend(devices);
            }
        }
    }
    found
}

/// The slabs and then the volumes whose copies are all in one server. It visits every volume.
pub async fn unprotected_volumes<D: BlockDevice>(pool: &Pool<D>) -> Vec<String> {
    let computers = pool.inner.lock().await.computers();
    let slabs = thin::slabs(pool).into_iter();
    let slabs = slabs.filter_map(|slab| thin::slab(pool, slab.number));
    let records = slabs.chain(pool.volumes()).map(|volume| volume.record());
    let unprotected = records.filter(|record| {
        let used: BTreeSet<_> = record
            .plexes
            .iter()
            .map(|plex| computers.of_plex(plex))
            .collect();
        used.len() < 2
    });
    unprotected.map(|record| record.name.clone()).collect()
}

/// Prepares the removal of a server: drops the copies that it holds, which their volumes remember, and closes its devices. The
/// keeper then moves its vote and its keys. Returns the names of its devices, each of which can be removed once it is empty.
///
/// # Errors
/// [`PoolError::Computers`] if something exists only there; nothing has changed then. After the error of a commit, it can be
/// called again.
pub async fn release<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<Vec<String>, PoolError> {
    let inner = pool.settled().await?;
    let (computers, config) = (inner.computers(), inner.config()?);
    let is_there = |device: &Uuid| computers.of(*device) == Some(name);
    let mut needed: Vec<String> = config
        .devices
        .keys()
        .filter(|it| is_there(it))
        .flat_map(|it| inner.documents_on(*it))
        .collect();
    drop(inner);
    let mut copies = Vec::new();
    for volume in pool.volumes_and_stores() {
        let record = volume.record();
        let (there, others): (Vec<&Plex>, Vec<_>) = record
            .plexes
            .iter()
            .partition(|plex| is_there(&plex.log.device));
        let is_complete = |plex: &&Plex| is_current(&volume, &record, plex);
        if volume.fault().is_some() && record.extents().any(|extent| is_there(&extent.device)) {
            needed.push(format!("volume {} (not served)", record.name));
        } else if !there.is_empty() && record.job.is_some() {
            needed.push(format!("volume {} (it has a job)", record.name));
        } else if !there.is_empty() && !others.iter().any(is_complete) {
            needed.push(format!(
                "volume {} (no complete copy elsewhere)",
                record.name
            ));
        }
        copies.extend(
            there
                .iter()
                .map(|plex| (record.name.clone(), plex.log.device)),
        );
    }
    if !needed.is_empty() {
        let more = needed.split_off(needed.len().min(8)).len();
        needed.extend((more > 0).then(|| format!("{more} more")));
        let problem = format!("{name} is still needed by {}", needed.join(", "));
        return Err(PoolError::Computers { problem });
    }
    let mut inner = pool.settled().await?;
    let own = inner
        .config()?
        .devices
        .values()
        .filter(|it| is_there(&it.uuid));
    let own: Vec<DeviceRecord> = own.cloned().collect();
    let closing = own.iter().map(|record| {
        Change::Device(DeviceRecord {
            closed: true,
            released: true,
            ..record.clone()
        })
    });
    inner.commit(closing.collect()).await?;
    drop(inner);
    for (volume, device) in copies {
        let names = own
            .iter()
            .filter(|it| it.uuid == device)
            .map(|it| it.name.clone());
        let which = WhichPlex::On(names.collect());
        let removed =
            jobs::remove_plex_and(pool, &volume, which, super::lost_copies::remember).await;
        // The keeper makes a store follow its volume, and may have been faster.
        if pool
            .volume(&volume)
            .is_ok_and(|it| it.record().plexes.iter().any(|it| it.log.device == device))
        {
            removed?;
        }
    }
    pool.keeper.voters_may_change();
    Ok(own.into_iter().map(|record| record.name).collect())
}
