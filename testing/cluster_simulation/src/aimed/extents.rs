//! Crashes around the log of a mirror. Afterwards both disks have the same blocks.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use block::simulation::Damage;
use serde_json::json;
use simulated_kernel::{Condition, Link, set_link, sleep, timeout};

use super::{
    CHUNK, MIRROR, REST, VOLUME, block, client, create, sector_with, settle, start, verify,
};
use crate::guests::Client;
use crate::storage::damage;
use crate::world::{Disk, Plan, World};

const DATA: u8 = 0xa5;

/// Makes room for a volume whose log lists extents.
pub fn with_large_disks(mut plan: Plan) -> Plan {
    plan.sites[0].disk_bytes = 128 << 30;
    plan
}

async fn create_large(world: &World, options: &str) -> Result<()> {
    let line = format!("volume create {VOLUME} --size 64G --checksums=off {options}");
    world.site().command(&line).await?;
    settle(world).await?;
    client(world).await?.fill(block(0), 1).await?;
    sleep(REST).await;
    Ok(())
}

/// A copy misses a write. The power fails while the extent is in the log, and the next time after it has left.
pub async fn missed_write(world: Rc<World>) -> Result<()> {
    let (site, server) = (world.site(), &world.site().servers[0]);
    create_large(&world, MIRROR).await?;
    for (byte, pause) in [(DATA, Duration::ZERO), (DATA + 1, REST)] {
        site.request(json!({"op": "device-fail", "name": "a2"}))
            .await?;
        client(&world)
            .await?
            .fill(block(u64::from(byte) << 12), byte)
            .await?;
        sleep(pause).await;
        server.cut_power();
        start(&world, server).await?;
        settle(&world).await?;
        ensure!(
            sector_with(&site.disks[1], byte).is_ok(),
            "the resync has left out a block"
        );
        sleep(REST).await;
    }
    Ok(())
}

/// A write reaches only the disk of the active server. The other server takes over, and knows nothing of it.
pub async fn lone_write(world: Rc<World>) -> Result<()> {
    let site = world.site();
    let (first, second) = (&site.servers[0], &site.servers[1]);
    create_large(&world, "").await?;
    site.wait_for_standby().await?;
    let guest = client(&world).await?;
    second.cut_power();
    timeout(Duration::from_millis(200), guest.fill(block(1 << 20), DATA)).await;
    first.kill();
    start(&world, second).await?;
    first.start();
    site.wait_for_standby().await?;
    settle(&world).await?;
    let holders = site.disks.iter().filter(|it| sector_with(it, DATA).is_ok());
    ensure!(holders.count() != 1, "only one copy has a block");
    Ok(())
}

/// The guest of a volume that has wide regions.
async fn with_wide_regions(world: &World) -> Result<Client> {
    let site = world.site();
    site.request(json!({"op": "pool-set", "dirty_limit_bytes": 16 << 20, "dirty_unlimited": true}))
        .await?;
    site.command(&format!("volume create {VOLUME} --size 64G"))
        .await?;
    settle(world).await?;
    site.wait_for_standby().await?;
    let guest = client(world).await?;
    for number in (0..8).cycle().take(80) {
        guest.fill(block(number << 16), 1).await?;
        sleep(Duration::from_millis(100)).await;
    }
    Ok(guest)
}

/// A write in a wide region reaches only the active server's disk. The standby copies only the writes on its list.
pub async fn lone_wide_write(world: Rc<World>) -> Result<()> {
    let site = world.site();
    let (first, second) = (&site.servers[0], &site.servers[1]);
    let guest = with_wide_regions(&world).await?;
    let (own, other) = (first.host.addresses()[0], second.host.addresses()[0]);
    set_link(own, other, Link::Cut);
    timeout(
        Duration::from_millis(200),
        guest.fill(block((7 << 16) + 1000), DATA),
    )
    .await;
    first.cut_power();
    set_link(own, other, Link::Sound);
    start(&world, second).await?;
    first.start();
    site.wait_for_standby().await?;
    settle(&world).await?;
    let holders = site.disks.iter().filter(|it| sector_with(it, DATA).is_ok());
    ensure!(holders.count() != 1, "only one copy has a block");
    Ok(())
}

/// A new block in a wide region rots on one server. The active daemon crashes and restarts at once, and no guest reads the rot.
pub async fn rot_in_a_restart(world: Rc<World>, rotten_server: usize) -> Result<()> {
    let (site, new) = (world.site(), block((7 << 16) + 1000));
    let guest = with_wide_regions(&world).await?;
    guest.fill(new.clone(), DATA).await?;
    // Its announcement tells the standby that the first write is durable.
    guest.fill(block(0), 2).await?;
    let is_there = |disk: &&Disk| Rc::ptr_eq(&disk.server, &site.servers[rotten_server]);
    let mut disks = site.disks.iter().filter(is_there);
    let found = disks.find_map(|it| Some((it, sector_with(it, DATA).ok()?)));
    let (disk, sector) = found.context("the server has no copy")?;
    damage(disk, sector, Damage::Rot);
    site.servers[0].kill();
    start(&world, &site.servers[0]).await?;
    site.wait_for_standby().await?;
    settle(&world).await?;
    let other = Client::start(&world, "other", VOLUME, &site.servers[1]).await?;
    other.expect(new, DATA).await
}

/// The power fails while a sweep waits for one disk to flush cached writes.
pub async fn slow_sweep(world: Rc<World>) -> Result<()> {
    let (server, disk) = (&world.site().servers[0], &world.site().disks[1]);
    create(&world, &format!("{MIRROR} --checksums=off --writes cached")).await?;
    for byte in 1..=8 {
        client(&world).await?.fill(0..CHUNK, byte).await?;
        disk.file.set_condition(Condition::SlowFlushes(2 * REST));
        sleep(REST).await;
        server.cut_power();
        disk.file.set_condition(Condition::Sound);
        start(&world, server).await?;
        verify(&world).await?;
    }
    Ok(())
}
