//! Disks that fail, one at a time.

use std::rc::Rc;
use std::time::Duration;

use block::simulation::{Effect, Fault, Operations};
use futures_lite::future::or;
use volume_manager::pool::devices;

use super::life::{Life, source};
use super::plan::Hardship;
use crate::volumes::health::weak;
use crate::volumes::violation::trace;

fn count(life: &Life, kind: &'static str, disk: usize) {
    trace!("{:?} disk {disk}: {kind}", life.world.time());
    *life
        .history
        .summary
        .borrow_mut()
        .faults
        .entry(kind)
        .or_default() += 1;
}

/// What keeps the pool from surviving the loss of any disk, including the jobs that are under way.
pub async fn weakness(life: &Life) -> Option<String> {
    weakness_with(life, true).await
}

/// The same, but a block without a good copy may stop a clone, a conversion, or a resync without checksums for good.
pub async fn curable_weakness(life: &Life) -> Option<String> {
    weakness_with(life, !life.has_met_damage()).await
}

async fn weakness_with(life: &Life, counts_copiers: bool) -> Option<String> {
    if let Some(problem) = weak(&life.pool).await {
        return Some(problem);
    }
    // A volume that was created while one of three disks was out gets the other copies of its keys one after the other.
    for volume in life.pool.volumes() {
        if life.plan.hardship == Hardship::FailingDisks
            && let Ok(region) = volume.private_region()
            && region.health().await.len() < 3
        {
            return Some(format!("{} lacks copies of its keys", volume.record().name));
        }
    }
    life.pool.volumes_and_stores().iter().find_map(|volume| {
        if !counts_copiers && life.auditor.stalls_at_bad_sector(&**volume) {
            return None;
        }
        let record = volume.record();
        let mut plexes = record.plexes.iter().enumerate();
        let is_behind = plexes.any(|(position, plex)| {
            !plex.is_attached() || volume.mirror().stale_bytes(position) > 0
        });
        let is_busy = record.job.is_some()
            || counts_copiers && (record.origin.is_some() || !record.resume.is_empty());
        // Its checksums would be lost with the other copy. That is reported, but no fault has hit them.
        let is_behind =
            is_behind || life.plan.is_about_checksums() && volume.mirror().lacks_directory();
        (is_behind || is_busy || !life.auditor.is_settled(&**volume)).then(|| format!("{record:?}"))
    })
}

/// Makes disks fail under volumes with two copies.
pub async fn fail_disks(life: Rc<Life>) {
    loop {
        repair(&life).await;
        if !life.next_turn(100_000).await {
            return;
        }
        // A slab that was added while a disk was out may have one copy.
        let stores = life.pool.volumes_and_stores();
        let has_weak_slab = stores
            .iter()
            .any(|it| it.key().is_slab() && it.record().plexes.len() == 1);
        drop(stores);
        if has_weak_slab
            || weakness(&life).await.is_some()
            || life
                .active
                .borrow()
                .values()
                .any(|kind| kind.starts_with("convert") || *kind == "migrate")
        {
            continue;
        }
        let disk = life.chance(0..life.plan.disks as u64) as usize;
        life.model.borrow_mut().failed_disk = Some(disk);
        life.model.borrow_mut().last_failed_disk = Some(disk);
        life.stage.failed_disk.set(Some(disk));
        let fault = |effect, operations| {
            life.world.inject(
                disk,
                Fault::new(effect).on(operations).times(life.chance(1..4)),
            )
        };
        let (kind, ()) = match life.chance(0..6) {
            0 => ("dies", life.world.die(disk)),
            1 => ("hangs", life.world.hang(disk)),
            2 => (
                "write errors",
                fault(Effect::ErrorInPart, Operations::CHANGES),
            ),
            3 => ("read errors", fault(Effect::Error, Operations::READS)),
            4 => ("flush errors", fault(Effect::Error, Operations::FLUSHES)),
            // The pool may refuse, if a copy has just fallen behind.
            _ => (
                "device fail",
                drop(devices::fail(&life.pool, &format!("d{disk}")).await),
            ),
        };
        count(&life, kind, disk);
        life.doze(if life.rarely(3) { 30_000_000 } else { 500_000 })
            .await;
    }
}

/// Brings the failed disk back as an operator does, and waits until the pool is whole.
async fn repair(life: &Life) {
    let Some(disk) = life.model.borrow().last_failed_disk else {
        return;
    };
    if life.model.borrow().failed_disk.is_none() {
        let device = devices::get(&life.pool, &format!("d{disk}")).await;
        if device.is_ok_and(|it| it.failed.is_none()) {
            return;
        }
        life.model.borrow_mut().failed_disk = Some(disk);
    }
    trace!("{:?} disk {disk} works again", life.world.time());
    // A fault that no operation has met yet would otherwise strike later, beside the failure of another disk.
    life.world.clear_faults(disk);
    life.world.resume(disk);
    life.world.revive(disk);
    if life.plan.faults.is_some() {
        // A read that has just failed on this disk is judged while the disk still counts as failed.
        life.world.clock().sleep(Duration::from_secs(1)).await;
    }
    let obstacle = async || {
        for device in devices::list(&life.pool).await {
            if device.name == format!("d{disk}")
                && (device.failed.is_some() || !device.online || !device.present)
                && let Err(error) =
                    devices::online(&life.pool, &device.name, source(&life.world, disk)).await
            {
                return Some(error.to_string());
            }
        }
        match life.world.going_wrong(disk) {
            0 => curable_weakness(life).await,
            count => Some(format!("{count} operations are failing")),
        }
    };
    life.wait_for("the pool is whole again", obstacle).await;
    life.model.borrow_mut().failed_disk = None;
    life.stage.failed_disk.set(None);
}

/// Flips bits on the disks, and empties the cache of checksums as if it were tiny.
pub async fn rot(life: Rc<Life>) {
    while !life.is_ending.get() {
        or(
            life.world.landings(life.chance(1..2 * life.plan.rot_every)),
            life.doze(20_000_000),
        )
        .await;
        life.auditor.rot();
        life.reopen_devices().await;
        if let Some(volume) = life.pool.volumes().first().filter(|_| life.rarely(2)) {
            volume.mirror().checksum_memory().empty_cache();
        }
    }
}

/// Makes single writes to a slab fail in part, or land late. Half of them are writes of its table.
pub async fn fail_writes(life: Rc<Life>) {
    while life.next_turn(200_000).await {
        let slabs = life
            .pool
            .volumes_and_stores()
            .into_iter()
            .map(|volume| volume.record());
        let Some(slab) = life.any_of(slabs.filter(|record| record.is_slab())) else {
            continue;
        };
        let Some(extent) = slab
            .plexes
            .first()
            .and_then(|plex| plex.columns.first()?.extents.first())
        else {
            continue;
        };
        let devices = devices::list(&life.pool).await;
        let name = devices
            .iter()
            .find(|device| device.uuid == extent.device)
            .map(|device| &device.name[1..]);
        let Some(disk) = name.and_then(|number| number.parse().ok()) else {
            continue;
        };
        let (kind, effect) = match life.chance(0..3) {
            0 => (
                "late write",
                Effect::Hang(Some(Duration::from_millis(life.chance(10..3_000)))),
            ),
            1 => ("write error", Effect::Error),
            _ => ("partial write", Effect::ErrorInPart),
        };
        let length_bytes = if life.rarely(2) {
            16 << 10
        } else {
            extent.length_bytes
        };
        let fault = Fault::new(effect).on(Operations::CHANGES).once();
        life.has_failed_write.set(true);
        life.world.inject(
            disk,
            fault.range(extent.offset_bytes..extent.offset_bytes + length_bytes),
        );
        count(&life, kind, disk);
    }
}
