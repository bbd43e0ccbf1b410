//! One disk returns with older content, or another disk takes its place: while the pool is served, or between two starts.
//!
//! Invariants:
//! - No volume returns old or foreign data or keys. One that can do without the disk is served throughout.
//! - Nothing lands on a foreign disk, and it cannot be brought online.
//! - This stays so through a crash at any moment of the rebuilding.
//! - After an operator has accepted the older data of a volume, all its plexes become the same.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use block::simulation::Image;
use futures_lite::future::or;
use volume_manager::pool::devices;
use volume_manager::pool::jobs::{self, JobControl, JobError};
use volume_manager::pool::keeper::EventList;
use volume_manager::{DeviceSource, Feature, PoolError};

use super::{Branch, Keeping};
use crate::volumes::health::{compare_plexes, unhealthy, weak};
use crate::volumes::owners::{number_of, watch};
use crate::volumes::plan::Plant;
use crate::volumes::verify::{self, Opened, path_of};
use crate::volumes::violation::{trace, violation};

/// After this time without writes, every counter is recorded on all disks.
const RECORDED: Duration = Duration::from_secs(6);
/// After this time a disk that changed unnoticed has been checked.
const CHECKED: Duration = Duration::from_secs(2);

pub(super) fn scenario(branch: &mut Branch<'_>) {
    let world = branch.world.clone();
    let stopped = world.run(served(branch));
    world.observe(|_| {});
    let Some(swap) = stopped else { return };
    branch.stop();
    if let Some((disk, image)) = swap {
        trace!("  disk {disk} is older at the start");
        branch.world.swap(disk, image);
        // The opening that finds it is interrupted.
        if branch.random.one_in(2) {
            let (world, landed) = (branch.world.clone(), branch.random.within(1..30));
            let (mut model, counters) = (branch.model.fork(), branch.counters);
            let opening = verify::open(&world, &mut model, counters, branch.random, branch.boot);
            world.run(or(async { drop(opening.await) }, world.landings(landed)));
            world.observe(|_| {});
            branch.stop();
        }
    }
    for is_last in [false, true] {
        let world = branch.world.clone();
        world.run(async {
            let Some(opened) = branch.open(&BTreeSet::new()).await else {
                return;
            };
            branch.check(&opened).await;
            let _keeping = Keeping::with_counters(&opened.pool);
            let longest = [50, 1_000, 10_000][branch.random.below(3) as usize];
            branch.sleep(Duration::from_millis(longest)).await;
            branch.check(&opened).await;
            if is_last {
                accept(branch, &opened).await;
            }
        });
        world.observe(|_| {});
        if !is_last {
            branch.stop();
        }
    }
}

/// Clients change the pool after a snapshot of one disk. The disk returns now, or the result says with what it returns after the
/// stop. `None` when this pool is not fit for the scenario.
async fn served(branch: &mut Branch<'_>) -> Option<Option<(usize, Image)>> {
    let world = branch.world.clone();
    let early: Vec<Image> = (0..world.disks()).map(|disk| world.image(disk)).collect();
    let opened = branch.open(&BTreeSet::new()).await?;
    let disk = branch.a_disk()?;
    // The counter of an only disk is recorded outside the pool.
    if branch.model.devices.len() < 2 || !branch.model.leaving.is_empty() {
        return None;
    }
    branch.check(&opened).await;
    let plant = branch.life.plan.plant;
    if plant == Some(Plant::NoCounters) {
        opened.pool.withhold([Feature::DeviceCounters].into());
    }
    let _keeping = Keeping::with_counters(&opened.pool);
    branch.sleep(RECORDED).await;
    let snapshot = match branch.random.one_in(2) {
        true => early[disk].clone(),
        false => world.image(disk),
    };
    branch.mark_changed(&opened).await;
    // What a job writes in the last seconds before a rollback is within the window that no counter covers.
    for volume in opened.pool.volumes() {
        let _: Result<_, PoolError> =
            jobs::control(&opened.pool, &volume.record().name, JobControl::Pause).await;
    }
    world.clock().sleep(2 * RECORDED).await;
    let mut tolerant = branch.tolerant(&opened, &BTreeSet::from([disk])).await;
    if weak(&opened.pool).await.is_some() {
        return None;
    }
    branch.model.returns = true;
    opened.pool.set_events(EventList::default());
    if branch.random.one_in(2) && plant != Some(Plant::UncheckedReconnect) {
        branch.model.without = Some(tolerant);
        return Some(Some((disk, snapshot)));
    }
    // Without a majority of the configuration no plex can be detached.
    tolerant.retain(|_| branch.model.devices.len() >= 3);
    branch.model.without = Some(tolerant);
    let own = world.image(disk);
    let other = branch.a_disk().filter(|other| *other != disk);
    let (is_foreign, content) = match branch.random.below(4) {
        0 => (
            true,
            other.map(|other| world.image(other)).unwrap_or_default(),
        ),
        _ => (false, snapshot),
    };
    trace!("  disk {disk} returns while it is served; foreign: {is_foreign}");
    world.swap(disk, content);
    let is_written = Arc::new(AtomicBool::new(false));
    if is_foreign {
        let seen = is_written.clone();
        world.observe(move |landing| {
            seen.fetch_or(landing.disk == disk, Ordering::SeqCst);
        });
    }
    if plant != Some(Plant::UncheckedReconnect) {
        match unhealthy(&opened.pool).await.is_none() && branch.random.one_in(2) {
            true => world.clock().sleep(CHECKED).await,
            false => world.reconnect(disk),
        }
    }
    branch.check(&opened).await;
    branch.mark_changed(&opened).await;
    world.clock().sleep(CHECKED).await;
    let name = branch
        .model
        .devices
        .iter()
        .find(|(_, at)| **at == disk)?
        .0
        .clone();
    let online = || {
        let (path, device) = (path_of(disk), world.device(disk));
        devices::online(&opened.pool, &name, DeviceSource { path, device })
    };
    if is_foreign {
        if online().await.is_ok() || is_written.load(Ordering::SeqCst) {
            violation(&format!("the foreign disk in the place of {name} is used"));
        }
        watch(&world, &opened.pool, &opened.owners);
        world.swap(disk, own);
    }
    if branch.random.one_in(2) {
        // A crash comes first, or in the middle.
        let landed = branch.random.below(20);
        or(world.landings(landed), async { drop(online().await) }).await;
        return Some(None);
    }
    match online().await {
        // Nothing was written to it after the snapshot.
        Ok(_) | Err(PoolError::Job(JobError::InService { .. })) => {}
        Err(error) if branch.model.devices.len() < 3 => trace!("  device online: {error}"),
        Err(error) => violation(&format!("{name} cannot be brought online: {error}")),
    }
    branch.check(&opened).await;
    branch.sleep(RECORDED).await;
    branch.check(&opened).await;
    Some(None)
}

/// Accepts the older data of the volumes that wait. The model does not know that data, so this is the end of the scenario.
async fn accept(branch: &mut Branch<'_>, opened: &Opened) {
    branch.world.observe(|_| {});
    for volume in opened.pool.volumes() {
        let record = volume.record();
        if record.rolled_back.is_none() {
            continue;
        }
        let pool = &opened.pool;
        let accepted = match pool.volume_accept_rollback(&record.name, None).await {
            Err(PoolError::Job(JobError::CopyMayBeNewer { older, .. })) => {
                pool.volume_accept_rollback(&record.name, Some(&older))
                    .await
            }
            accepted => accepted,
        };
        let volume = match accepted {
            Ok(volume) => volume,
            // It was still being filled at the snapshot, or its device is recorded as failed.
            Err(PoolError::Job(JobError::NoCopyToAccept { .. })) => continue,
            Err(error) => violation(&format!("volume {} is not accepted: {error}", record.name)),
        };
        branch.life.done("older data accepted");
        branch
            .model
            .volumes
            .retain(|number, _| Some(*number) != number_of(&record.name));
        if let Some(fault) = volume.fault() {
            if !record.keys_doubtful {
                violation(&format!(
                    "volume {} is accepted and not served: {fault}",
                    record.name
                ));
            }
            continue;
        }
        branch.world.clock().sleep(2 * RECORDED).await;
        let record = volume.record();
        let mut plexes = record.plexes.iter().enumerate();
        if plexes.all(|(position, plex)| {
            plex.is_attached() && volume.mirror().stale_bytes(position) == 0
        }) && let Err(problem) = compare_plexes(&branch.world, &volume, &opened.owners.lock())
        {
            violation(&problem);
        }
    }
}
