//! Fixed scripts for one server.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use block::simulation::Damage;
use serde_json::json;
use simulated_kernel::sleep;

use super::data_rot::{VICTIM, WRITTEN_BYTES, sectors_with};
use super::metadata_rot::damage;
use super::pool::{Pool, number};
use super::snapshots::Snapshot;
use super::{BLOCK, MIB, ending};
use crate::guests::{self, Content, Disk, Place};
use crate::world::{Plan, Topology, World, eventually, items};

const VOLUME: &str = "db";

/// One server with small disks.
pub fn plan(disks: usize) -> Plan {
    let mut plan = Plan::new(&[Topology::Single]);
    (plan.sites[0].disks, plan.sites[0].disk_bytes) = (disks, 64 * MIB);
    plan
}

async fn create(world: &Rc<World>, options: &str) -> Result<Disk> {
    world
        .site()
        .command(&format!("volume create {VOLUME} {options}"))
        .await?;
    Ok(guests::attach_paused(world, Place::new(0, VOLUME), Content::default()).await)
}

async fn write(guest: &Disk, offset: u64, bytes: u64) -> Result<()> {
    guest
        .write(offset, bytes)
        .await
        .map_err(|it| anyhow!("a write has failed: {it:?}"))
}

async fn snapshot(pool: &Pool, guest: &Disk) -> Result<Snapshot> {
    Snapshot::take(pool, &[(VOLUME, guest)], false)
        .await?
        .pop()
        .context("the snapshot was refused")
}

/// On a single disk, the header that a PREEMPT has written is damaged. The fence must hold.
pub async fn rot_after_a_fence(world: Rc<World>, kind: Damage) -> Result<()> {
    let site = world.site();
    let (server, disk) = (&site.servers[0], &site.disks[0]);
    let guest = create(&world, "--size 2M").await?;
    guest.preempt().await;
    let map = site.command(&format!("volume map {VOLUME}")).await?;
    let keys = items(&map["extents"])
        .find(|it| it["region"] == "private")
        .context("no keys are mapped")?;
    let start = number(&keys["device_offset_bytes"]);
    server.stop().await;
    let sequence = |header: &u64| {
        disk.file
            .read(header + 48, 8)
            .first_chunk()
            .copied()
            .map(u64::from_le_bytes)
    };
    let newest = [start, start + BLOCK]
        .into_iter()
        .max_by_key(sequence)
        .context("no header")?;
    ensure!(
        disk.file.read(newest, 7) == b"RINGFPS",
        "the keys have no header at byte {newest}"
    );
    damage(disk, newest + 200, kind);
    server.start();
    site.wait_until_open().await?;
    guest.resume();
    guests::finish(&world).await;
    Ok(())
}

/// A shared chunk is written while one copy has a damaged block in it, and the other copy is away. That one must heal the block.
pub async fn intact_copy_returns(world: Rc<World>, kind: Damage) -> Result<()> {
    let pool = Pool::new(&world);
    let (rotten, away) = (&pool.site.disks[0], &pool.site.disks[1]);
    let guest = create(
        &world,
        &format!(
            "--size 2M --thin --copies 2 --on {},{}",
            rotten.name, away.name
        ),
    )
    .await?;
    write(&guest, 0, WRITTEN_BYTES).await?;
    let snapshot = snapshot(&pool, &guest).await?;
    let block = snapshot.read(&pool, &[VICTIM]).await?;
    damage(
        rotten,
        *sectors_with(rotten, &block[0].1)
            .first()
            .context("the disk lacks the block")?,
        kind,
    );
    pool.site
        .command(&format!("device fail {}", away.name))
        .await?;
    // It may have to wait for the other copy.
    _ = guest.write(0, BLOCK).await;
    pool.bring_devices_back().await?;
    ending::jobs_end(&pool).await?;
    ending::copies_agree(&pool).await?;
    snapshot
        .check(&pool)
        .await?
        .context("the snapshot is lost")?;
    guest.resume();
    guests::finish(&world).await;
    Ok(())
}

/// A volume leaves the server of its snapshot store, and its new server has no room for the store. `health` must say so until the
/// pool has moved the store.
pub async fn misplaced_store(world: Rc<World>) -> Result<()> {
    let (site, pool) = (world.site(), Pool::new(&world));
    let has_ended = async || {
        let volume = site.command(&format!("volume show {VOLUME}")).await?;
        ensure!(volume["job"].is_null(), "{volume}");
        Ok(())
    };
    let warning = async || {
        let health = site.request(json!({"op": "health"})).await?;
        let id = format!("store-misplaced:{VOLUME}:snapshots");
        let mut problems = items(&health["problems"]);
        Ok::<_, anyhow::Error>(problems.find(|it| it["id"] == id).map(|it| it.to_string()))
    };
    site.wait_for_standby().await?;
    let guest = create(&world, "--size 4M --copies 1 --on b1").await?;
    write(&guest, 0, MIB).await?;
    let snapshot = snapshot(&pool, &guest).await?;
    write(&guest, 0, BLOCK).await?;
    // A store does not follow while its volume has a job.
    site.command(&format!(
        "volume add-copy {VOLUME} --on a1 --rate 4K --detach"
    ))
    .await?;
    let free_bytes = number(&site.command("device show a1").await?["free_bytes"]);
    for mib in (1..=free_bytes / MIB).rev() {
        let filler = format!("volume create filler --size {mib}M --copies 1 --on a1");
        if site.command(&filler).await.is_ok() {
            break;
        }
    }
    site.command(&format!("job rate {VOLUME} auto")).await?;
    eventually("the copy is added", has_ended).await?;
    site.command(&format!("volume remove-copy {VOLUME} --on b1"))
        .await?;
    sleep(Duration::from_secs(10)).await;
    let said = warning()
        .await?
        .context("health names no misplaced store")?;
    ensure!(said.contains("make room on a"), "{said}");

    site.command("volume delete filler --yes").await?;
    eventually("the store has moved", async || {
        warning().await?.map_or(Ok(()), |it| Err(anyhow!(it)))
    })
    .await?;
    site.servers[1].stop().await;
    write(&guest, MIB / 2, BLOCK).await?;
    let found = snapshot.check(&pool).await?;
    found.context("the snapshot is lost").map(drop)
}

/// A thin volume that fills most of its disk gets a copy on an empty one. That may cost neither a snapshot nor a write.
pub async fn second_thin_copy(world: Rc<World>) -> Result<()> {
    const CHUNK: u64 = MIB / 4;
    let pool = Pool::new(&world);
    let guest = create(&world, "--size 40M --thin --chunk-size 256K").await?;
    let mut chunks = Vec::from_iter(0..30 * MIB / CHUNK);
    world.random().shuffle(&mut chunks);
    for chunk in &chunks {
        write(&guest, chunk * CHUNK, BLOCK).await?;
    }
    let snapshot = snapshot(&pool, &guest).await?;
    pool.site.servers[0]
        .host
        .create_file("/new/disk", &[])
        .set_size(pool.site.plan.disk_bytes);
    pool.site.command("device add new /new/disk").await?;
    pool.ask(json!({"op": "volume-add-mirror", "name": VOLUME}))
        .await?;
    for chunk in &chunks[..8] {
        sleep(Duration::from_millis(500)).await;
        write(&guest, chunk * CHUNK, BLOCK).await?;
    }
    snapshot
        .check(&pool)
        .await?
        .context("the snapshot is lost")?;
    ending::jobs_end(&pool).await?;
    let listed = pool
        .ask(json!({"op": "volume-show", "name": VOLUME}))
        .await?;
    ensure!(
        listed["mirrors"] == 2 && listed["checksums"].is_object(),
        "the job has left {listed}"
    );
    guest.resume();
    guests::finish(&world).await;
    Ok(())
}
