//! A write of a session that was given up arrives late, after a newer write of the same sectors was acknowledged.
//!
//! The session is that of this pool with one disk of a mirror, or that of a server from which another one has taken over.
//!
//! Invariant: the newer write is what clients read, and in the end what all plexes hold.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use block::simulation::{Effect, Fault, Operations, SimDevice, spawn};
use volume_manager::config::Plex;
use volume_manager::pool::devices;
use volume_manager::{DeviceSource, ServerClaim, Volume};

use super::{Branch, Keeping};
use crate::volumes::content;
use crate::volumes::health::{compare_plexes, unhealthy};
use crate::volumes::owners::{locate, number_of};
use crate::volumes::plan::Plant;
use crate::volumes::verify::{self, Opened, Opening, path_of};
use crate::volumes::violation::{trace, violation};
use crate::volumes::volume_model::{SECTOR, SPOT_SECTORS};

/// The sectors that are written twice.
struct Place {
    volume: Arc<Volume<SimDevice>>,
    number: u32,
    first: u64,
}

pub(super) fn scenario(branch: &mut Branch<'_>) {
    let world = branch.world.clone();
    world.run(late(branch));
    world.observe(|_| {});
}

async fn late(branch: &mut Branch<'_>) -> Option<()> {
    let opened = branch.open(&BTreeSet::new()).await?;
    branch.check(&opened).await;
    let keeping = Keeping::new(&opened.pool);
    if !becomes_whole(branch, &opened).await || !branch.model.leaving.is_empty() {
        return None;
    }
    // Mirrors are rare, and only they have the first kind of late write.
    let volumes = opened.pool.volumes();
    let mirror = volumes
        .iter()
        .find(|volume| volume.record().plexes.len() > 1);
    let volume = mirror.or_else(|| branch.random.pick(&volumes))?.clone();
    let number = number_of(&volume.record().name)?;
    let first = branch
        .random
        .pick(&branch.model.volumes.get(&number)?.spots)?
        .first;
    let place = Place {
        volume,
        number,
        first,
    };
    let is_mirrored = place.volume.record().plexes.len() > 1 && branch.model.devices.len() >= 3;
    let is_takeover = match branch.life.plan.plant {
        Some(plant) => plant == Plant::UnfencedServer,
        None => !is_mirrored || branch.random.one_in(4),
    };
    if is_takeover {
        drop(keeping);
        of_an_earlier_server(branch, &opened, &place).await
    } else if is_mirrored {
        of_an_earlier_session(branch, &opened, &place).await
    } else {
        None
    }
}

/// Whether the pool becomes whole within a minute; a job may be paused.
async fn becomes_whole(branch: &Branch<'_>, opened: &Opened) -> bool {
    for _ in 0..20 {
        if unhealthy(&opened.pool).await.is_none() {
            return true;
        }
        branch.world.clock().sleep(Duration::from_secs(3)).await;
    }
    false
}

/// Holds up the next write of the place in a plex, until its disk is resumed. Returns the disk.
fn hold_up(branch: &Branch<'_>, opened: &Opened, place: &Place, plex: &Plex) -> Option<usize> {
    let (device, at) = locate(plex, place.first * SECTOR)?;
    let disk = opened.owners.lock().disk_of(device)?;
    let fault = Fault::new(Effect::Hang(None)).on(Operations::CHANGES);
    branch
        .world
        .inject(disk, fault.range(at..at + SECTOR).once());
    Some(disk)
}

/// The pool gives up on one disk of a mirror. An operator may connect to the disk again while the write is still on its way.
async fn of_an_earlier_session(
    branch: &mut Branch<'_>,
    opened: &Opened,
    place: &Place,
) -> Option<()> {
    let world = branch.world.clone();
    let record = place.volume.record();
    let plex = branch.random.pick(&record.plexes)?;
    let disk = hold_up(branch, opened, place, plex)?;
    let tolerant = branch.tolerant(opened, &BTreeSet::from([disk])).await;
    if !tolerant.contains(&place.number) {
        return None;
    }
    branch.model.without = Some(tolerant);
    trace!("  a write to disk {disk} is late");
    if branch.life.plan.plant == Some(Plant::HiddenLateWrite) {
        world.hide_abandoned(disk);
    }
    branch
        .write_at(&place.volume, place.number, place.first)
        .await;
    let name = branch
        .model
        .devices
        .iter()
        .find(|(_, at)| **at == disk)?
        .0
        .clone();
    let online = async || {
        let (path, device) = (path_of(disk), world.device(disk));
        let result = devices::online(&opened.pool, &name, DeviceSource { path, device }).await;
        trace!("  device online: {:?}", result.map(drop));
    };
    if branch.random.one_in(2) && devices::fail(&opened.pool, &name).await.is_ok() {
        online().await;
    }
    branch
        .write_at(&place.volume, place.number, place.first)
        .await;
    branch.sleep(Duration::from_secs(30)).await;
    world.resume(disk);
    world.clock().sleep(Duration::from_secs(1)).await;
    online().await;
    branch.life.done("late write of a session");
    is_newer_everywhere(branch, opened, place.number).await
}

/// The server stops with the write on its way to every plex. Another server takes the disks and writes again.
async fn of_an_earlier_server(
    branch: &mut Branch<'_>,
    opened: &Opened,
    place: &Place,
) -> Option<()> {
    let world = branch.world.clone();
    let Place { number, first, .. } = *place;
    for plex in &place.volume.record().plexes {
        hold_up(branch, opened, place, plex)?;
    }
    let (id, now) = (branch.counters.id(), branch.counters.tick());
    let expected = branch.model.volumes.get_mut(&number)?;
    expected.begin(first..first + SPOT_SECTORS, id, id, now);
    let (volume, data) = (
        place.volume.clone(),
        content::data(number, first, SPOT_SECTORS, id),
    );
    let writing = spawn(async move { drop(volume.write(first * SECTOR, data).await) });
    world.clock().sleep(Duration::from_millis(500)).await;
    writing.cancel();
    trace!("  another head takes over from a write that is late");
    branch.model.stopped(&world, false, branch.counters.tick());
    let is_unfenced = branch.life.plan.plant == Some(Plant::UnfencedServer);
    for disk in 0..world.disks() {
        world.clear_faults(disk);
        if is_unfenced {
            world.without_reservations(disk);
        }
    }
    let opening = Opening {
        boot: branch.boot,
        claim: Some(ServerClaim {
            key: 2,
            still: Vec::new(),
            alone: is_unfenced,
        }),
        ..Opening::default()
    };
    let next = verify::open_where(
        &world,
        &mut branch.model,
        branch.counters,
        branch.random,
        &opening,
    )
    .await?;
    let _keeping = Keeping::new(&next.pool);
    branch.check(&next).await;
    let volume = next.pool.volume_at(place.volume.lun())?;
    branch.write_at(&volume, number, first).await;
    (0..world.disks()).for_each(|disk| world.resume(disk));
    world.clock().sleep(Duration::from_secs(1)).await;
    branch.life.done("late write of a head");
    is_newer_everywhere(branch, &next, number).await
}

async fn is_newer_everywhere(branch: &mut Branch<'_>, opened: &Opened, number: u32) -> Option<()> {
    branch.check(opened).await;
    if !becomes_whole(branch, opened).await {
        violation(&format!(
            "after a late write: {:?}",
            unhealthy(&opened.pool).await
        ));
    }
    branch.model.without = None;
    branch.check(opened).await;
    let volume = opened
        .pool
        .volume(&branch.model.volumes.get(&number)?.name)
        .ok()?;
    if let Err(problem) = compare_plexes(&branch.world, &volume, &opened.owners.lock()) {
        violation(&problem);
    }
    Some(())
}
