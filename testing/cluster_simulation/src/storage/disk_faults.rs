//! Disks that are slow, hang, fail, fill up or rot, one at a time.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use simulated_kernel::{Condition, note, sleep};

use super::pool::{Outcome, Pool, number};
use super::{MIB, data_rot, metadata_rot};
use crate::guests::{self, Content, Place};
use crate::world::{Disk, Fault, Feature, Topology, items};

/// The log of such a volume lists extents. Its guests write to more of them than the pool's dirty limit allows.
const LARGE_BYTES: u64 = 64 << 30;

pub async fn inject(pool: &Pool, disks_fail: bool) -> Result<()> {
    let random = &mut pool.world.random();
    // A second bad sector could be the other copy of the first.
    let mut metadata_is_intact = true;
    let has_large_disks = pool.site.plan.disk_bytes > 4 * LARGE_BYTES;
    loop {
        sleep(Duration::from_millis(random.below(6000))).await;
        if !pool.world.continues().await {
            return Ok(());
        }
        let disk = random.one_of(&pool.site.disks);
        let longest_ms = *random.one_of(&[200, 3000, 8000]);
        let time = Duration::from_millis(random.below(longest_ms));
        match random.below(if has_large_disks { 24 } else { 15 }) {
            0 => {
                let delay = Duration::from_millis(random.within(5..700));
                let factor = random.within(10..=100) as u32;
                let slow =
                    *random.one_of(&[Condition::Slow(delay), Condition::TimesSlower(factor)]);
                impair(pool, disk, Fault::SlowDisk, slow, time).await?;
            }
            1 => impair(pool, disk, Fault::SlowDisk, Condition::Hung, time).await?,
            2 | 3 if disks_fail => {
                impair(pool, disk, Fault::FailingDisk, Condition::Failing, time).await?
            }
            4 if disks_fail => {
                pool.was_full.set(true);
                impair(pool, disk, Fault::FullDisk, Condition::Full, time).await?;
            }
            4 | 5 if pool.is_small() => fill_pool(pool, time).await?,
            6 => {
                let op = *random.one_of(&["device-fail", "device-evacuate"]);
                take_out(pool, disk, op, time).await?;
            }
            7..9 if metadata_is_intact => {
                metadata_is_intact = !metadata_rot::strike(pool, disk, random).await?
            }
            9..12 => data_rot::episode(pool, random).await?,
            12..15 if can_spare_a_disk(pool) => replace(pool, disk).await?,
            12.. if has_large_disks => use_large_mirror(pool, disk, time).await?,
            _ => {}
        }
    }
}

async fn impair(
    pool: &Pool,
    disk: &Disk,
    fault: Fault,
    condition: Condition,
    time: Duration,
) -> Result<()> {
    let _fault = pool.world.fault(fault);
    note(format_args!(
        "disk {} is {condition:?} for {time:?}",
        disk.name
    ));
    disk.file.set_condition(condition);
    sleep(time).await;
    disk.file.set_condition(Condition::Sound);
    pool.bring_devices_back().await
}

/// A thick volume takes all free space for a while.
async fn fill_pool(pool: &Pool, time: Duration) -> Result<()> {
    let _fault = pool.world.fault(Fault::FullDisk);
    let space = pool.insist(json!({"op": "pool-space"})).await?;
    let (name, bytes) = (
        pool.new_name("filler"),
        number(&space["room"][0]["thick_bytes"]).max(MIB),
    );
    let request =
        json!({"op": "volume-create", "name": name, "size_bytes": bytes, "shape": {"mirrors": 1}});
    if pool.create(&name, request).await? {
        sleep(time).await;
        pool.delete(&name).await?;
    }
    Ok(())
}

/// Guests use a large mirror before, while and after a disk is out. No operator gets it, because a copy would take too long.
async fn use_large_mirror(pool: &Pool, disk: &Disk, time: Duration) -> Result<()> {
    const WORK: Duration = Duration::from_secs(8);
    let name = pool.new_name("large");
    let request = json!({
        "op": "volume-create", "name": name, "size_bytes": LARGE_BYTES, "checksums": pool.world.random().one_in(2),
        "shape": {"mirrors": pool.most_copies()},
    });
    if !pool.create(&name, request).await? {
        return Ok(());
    }
    let _feature = pool.world.using(Feature::LargeMirror);
    let guests = guests::attach(&pool.world, Place::new(0, &name), Content::default()).await;
    sleep(WORK).await;
    if pool.world.continues().await {
        take_out(pool, disk, "device-fail", time).await?;
        sleep(WORK).await;
    }
    guests.verify().await;
    guests.detach().await;
    pool.delete(&name).await
}

async fn take_out(pool: &Pool, disk: &Disk, op: &str, time: Duration) -> Result<()> {
    let _fault = pool.world.fault(Fault::FailingDisk);
    _ = pool.ask(json!({"op": op, "name": disk.name})).await;
    sleep(time).await;
    pool.bring_devices_back().await
}

fn can_spare_a_disk(pool: &Pool) -> bool {
    pool.site.plan.topology == Topology::Single && pool.site.disks.len() > 2 && !pool.is_small()
}

/// Another disk of the pool replaces one, unless that is refused. The old disk then joins as a new device.
async fn replace(pool: &Pool, old: &Disk) -> Result<()> {
    for new in pool.site.disks.iter().filter(|it| it.name != old.name) {
        let request = json!({"op": "device-replace", "old": old.name, "new": new.name});
        if pool.change(request).await? != Outcome::Refused {
            break;
        }
    }
    let add = json!({"op": "device-add", "name": old.name, "path": old.path, "force": true});
    pool.until("a replacement has ended", async || {
        let devices = pool.ask(json!({"op": "device-list"})).await?;
        match items(&devices).find(|it| it["name"] == *old.name) {
            Some(it) => ensure!(
                it["state"] != "evacuating" && it["state"] != "evacuated",
                "{it}"
            ),
            None => {
                let _feature = pool.world.using(Feature::ReplacedDisk);
                pool.ask(add.clone()).await?;
            }
        }
        Ok(())
    })
    .await
}
