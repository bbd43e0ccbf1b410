//! Disks that change data without an error, or cannot read a sector.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use block::simulation::Damage;
use simulated_kernel::{Condition, sleep};

use super::{
    BLOCK, Image, MIRROR, REST, VOLUME, block, client, create, extent, overtake, sector_with,
    start, verify,
};
use crate::guests::Client;
use crate::storage::damage;
use crate::world::{Disk, World, eventually};

/// Damages the last sector that is filled with this byte.
fn rot(disk: &Disk, byte: u8, kind: Damage) -> Result<()> {
    damage(disk, sector_with(disk, byte)?, kind);
    Ok(())
}

/// Each copy has damaged blocks. Two are read, two are written in part, and two get a new copy, which then is the only one.
pub async fn rotten_copies(world: Rc<World>, kind: Damage) -> Result<()> {
    let site = world.site();
    create(&world, MIRROR).await?;
    let guest = client(&world).await?;
    for byte in 1..=6 {
        guest.fill(block(byte.into()), byte).await?;
        rot(&site.disks[usize::from(byte % 2)], byte, kind)?;
    }
    for byte in [1, 2] {
        guest.expect(block(byte.into()), byte).await?;
        let start = block((byte + 2).into()).start;
        guest.fill(start..start + 512, byte + 2).await?;
    }
    // The job may stall for a moment while a disk tries one sector after the other.
    site.command(&format!("volume add-copy {VOLUME} --on a3 --detach"))
        .await?;
    super::settle(&world).await?;
    for disk in &site.disks[..2] {
        // The removal of a copy would rescue what only that copy has intact.
        for byte in [5, 6] {
            rot(disk, byte, kind)?;
        }
    }
    for byte in 1..=6 {
        guest.expect(block(byte.into()), byte).await?;
    }
    Ok(())
}

/// A block rots on the standby, a guest writes next to it, and the active server dies. The rot reaches no guest, and the server
/// that returns repairs it.
pub async fn rot_in_a_failover(world: Rc<World>, kind: Damage) -> Result<()> {
    const OLD: u8 = 0x5a;
    let site = world.site();
    let (active, standby) = (&site.servers[0], &site.servers[1]);
    create(&world, "--checksums").await?;
    site.wait_for_standby().await?;
    let guest = client(&world).await?;
    guest.fill(block(0), OLD).await?;
    sleep(REST).await;
    let has_it = |disk: &&Disk| Rc::ptr_eq(&disk.server, standby) && sector_with(disk, OLD).is_ok();
    rot(
        site.disks
            .iter()
            .find(has_it)
            .context("the standby has no copy")?,
        OLD,
        kind,
    )?;
    guest.fill(block(1), 2).await?;
    active.kill();
    site.wait_until_open().await?;
    let guest = Client::start(&world, "other", VOLUME, standby).await?;
    guest.expect(block(1), 2).await?;
    ensure!(
        guest.read(block(0)).await.is_err(),
        "a guest reads the rotten block"
    );
    active.start();
    eventually("the block is repaired", async || {
        guest.expect(block(0), OLD).await
    })
    .await?;
    super::settle(&world).await?;
    // Reads avoid a disk for 5 s after it has kept stalling. This one must reach the bad copy.
    sleep(Duration::from_secs(10)).await;
    guest.expect(block(0), OLD).await?;
    verify(&world).await
}

/// A sector of one copy becomes unreadable, and the other copy misses a write next to it. The resync keeps both blocks.
pub async fn bad_sector_in_a_resync(world: Rc<World>, kind: Damage) -> Result<()> {
    const OLD: u8 = 0x5a;
    let site = world.site();
    let (unreadable, away) = (&site.disks[0], &site.disks[1].name);
    create(&world, MIRROR).await?;
    let guest = client(&world).await?;
    guest.fill(block(0), OLD).await?;
    rot(unreadable, OLD, kind)?;
    site.command(&format!("device fail {away}")).await?;
    guest.fill(block(1), 2).await?;
    site.command(&format!("device online {away}")).await?;
    eventually("the block is readable", async || {
        guest.expect(block(0), OLD).await
    })
    .await?;
    guest.expect(block(1), 2).await
}

/// A write overtakes a slow read of the same block. Neither is damage.
pub async fn overtaken_read(world: Rc<World>) -> Result<()> {
    create(&world, "--checksums").await?;
    let (guest, disk) = (client(&world).await?, &world.site().disks[0]);
    for byte in 1..=4 {
        let (read, written) = overtake(
            disk,
            Duration::from_millis(200),
            guest.read(block(0)),
            guest.fill(block(0), byte),
        )
        .await;
        read.and(written)?;
    }
    let devices = world.site().command("device show a1").await?;
    ensure!(
        devices["checksum_errors"].as_u64().unwrap_or(0) == 0,
        "good data was called damaged: {devices}"
    );
    Ok(())
}

/// While checksums are computed, a slow disk has a wrong block for less time than one read takes. The block stays readable.
pub async fn passing_damage(world: Rc<World>) -> Result<()> {
    const READ_TIME: Duration = Duration::from_millis(100);
    let (site, disk) = (world.site(), &world.site().disks[0]);
    create(&world, "").await?;
    let guest = client(&world).await?;
    guest.fill(block(0), 1).await?;
    let sector = sector_with(disk, 1)?;
    for round in 0..20 {
        disk.file.set_condition(Condition::Slow(READ_TIME));
        site.command(&format!("volume set {VOLUME} --checksums on"))
            .await?;
        sleep(READ_TIME * round).await;
        disk.file.write(sector, &[2]);
        sleep(READ_TIME).await;
        disk.file.write(sector, &[1]);
        disk.file.set_condition(Condition::Sound);
        eventually("the checksums are computed", async || {
            let volume = site.command(&format!("volume show {VOLUME}")).await?;
            ensure!(volume["checksums"]["computing"] == false, "{volume}");
            Ok(())
        })
        .await?;
        guest.expect(block(0), 1).await?;
        site.command(&format!("volume set {VOLUME} --checksums off"))
            .await?;
    }
    Ok(())
}

/// The disk loses the write of one page of the region log, or of the checksums. Good data stays readable.
pub async fn lost_page(world: Rc<World>) -> Result<()> {
    let (server, random) = (&world.site().servers[0], &mut world.random());
    create(&world, "--checksums").await?;
    for (byte, of_checksums) in [(1, false), (2, true), (3, true)] {
        let (area, guest) = (
            extent(server, VOLUME, "log", of_checksums).await?,
            client(&world).await?,
        );
        guest.fill(block(0), 9).await?;
        sleep(REST).await;
        let before = Image::of(&world.site().disks[0]);
        guest.fill(block(0), byte).await?;
        if of_checksums {
            sleep(REST).await;
        }
        server.kill();
        if let Some(at) = random.pick(&before.changes(&area)) {
            before.restore(&block(at / BLOCK));
        }
        start(&world, server).await?;
        client(&world).await?.expect(block(0), byte).await?;
    }
    Ok(())
}

/// One disk of a mirror goes back in time, while its server or its array is down.
pub async fn reverted_disk(world: Rc<World>) -> Result<()> {
    let site = world.site();
    let (disk, other) = (&site.disks[0], &site.disks[1]);
    create(
        &world,
        &format!(
            "--no-checksums --copies 2 --on {},{}",
            disk.name, other.name
        ),
    )
    .await?;
    let area = match &site.array {
        Some(array) => extent(array, &disk.name, "public", false).await?,
        None => 0..u64::MAX,
    };
    let (guest, before) = (client(&world).await?, Image::of(disk));
    guest.fill(block(0), 1).await?;
    sleep(2 * REST).await;
    disk.server.kill();
    before.restore(&area);
    disk.server.start();
    for _ in 0..50 {
        let Ok(data) = guest.read(block(0)).await else {
            break;
        };
        ensure!(data[0] == 1, "a guest reads the older data");
    }
    verify(&world).await?;
    client(&world).await?.expect(block(0), 1).await
}
