//! The whole rack stops and starts. The guests have stopped before, as `docs/operators/two-servers.md` asks.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use simulated_kernel::sleep;

use super::commands::DOMAIN;
use super::rack::Rack;
use crate::guests::{Disk, be_strict};
use crate::world::{World, items};

const MANUAL: &str = include_str!("../../../../docs/operators/two-servers.md");
/// The time between two computers. It is long enough for a detach or a takeover.
const GAP: Duration = Duration::from_secs(4);
const ORDERS: [[&str; 3]; 6] = [
    ["a", "b", "c"],
    ["a", "c", "b"],
    ["b", "a", "c"],
    ["b", "c", "a"],
    ["c", "a", "b"],
    ["c", "b", "a"],
];

async fn stop_guests(rack: &Rack) -> Result<()> {
    rack.wait_until_sound().await?;
    rack.check_data().await
}

async fn stop(rack: &Rack, order: &[&str]) {
    for computer in order.iter().map(|it| rack.computer(it)) {
        computer.stop().await;
        computer.cut_power();
        sleep(GAP).await;
    }
}

async fn start(rack: &Rack, order: &[&str]) -> Result<()> {
    for name in order {
        rack.computer(name).start();
        sleep(GAP).await;
    }
    let _strict = be_strict(&rack.world);
    rack.volumes.iter().for_each(Disk::resume);
    rack.let_guests_work().await
}

/// Stops the computers in the order of the manual's commands. The server that was active does not return at first.
pub async fn as_in_the_manual(world: Rc<World>) -> Result<()> {
    let lines = MANUAL.lines().filter_map(|it| {
        it.strip_prefix("ssh ")?
            .split_once(" 'systemctl stop ringfence && poweroff'")
    });
    let order = Vec::from_iter(lines.map(|it| it.0)).try_into().ok();
    one_stays_off(
        world,
        order.context("the manual does not stop three computers")?,
        "a",
    )
    .await
}

pub async fn one_stays_off(world: Rc<World>, order: [&str; 3], off: &str) -> Result<()> {
    let rack = Rack::new(&world).await?;
    for line in DOMAIN.iter().chain(&["snapshot create db,vm@before"]) {
        rack.run(line).await?;
    }
    rack.let_guests_work().await?;
    stop_guests(&rack).await?;
    stop(&rack, &order).await;
    start(
        &rack,
        &Vec::from_iter(order.into_iter().filter(|it| *it != off)),
    )
    .await?;
    let (volumes, snapshots) = (
        rack.ask("volume-list").await?,
        rack.run("snapshot list").await?,
    );
    ensure!(
        items(&volumes).all(|it| it["health"] == "degraded"),
        "{volumes}"
    );
    ensure!(
        items(&snapshots).filter(|it| it["state"] == "good").count() == 2,
        "{snapshots}"
    );
    start(&rack, &[off]).await?;
    check_copies(&rack).await
}

/// A copy that has missed one write must not be served. The other volume is.
pub async fn after_a_write(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    stop_guests(&rack).await?;
    stop(&rack, &["b"]).await;
    rack.volumes[0].write(0, 4096).await?;
    stop(&rack, &["a", "c"]).await;
    for name in ["b", "c"] {
        rack.computer(name).start();
    }
    rack.volumes[1]
        .verify()
        .await
        .context("the volume without a write is not served")?;
    ensure!(
        rack.volumes[0].read(0, 4096).await.is_err(),
        "a stale copy is served"
    );
    start(&rack, &["a"]).await?;
    check_copies(&rack).await
}

/// Each order of stopping, and each order of starting. The seed pairs them.
pub async fn in_each_order(world: Rc<World>) -> Result<()> {
    let (rack, mut starts) = (Rack::new(&world).await?, ORDERS);
    world.random().shuffle(&mut starts);
    for (stopping, starting) in ORDERS.iter().zip(&starts) {
        stop_guests(&rack).await?;
        stop(&rack, stopping).await;
        start(&rack, starting).await?;
    }
    check_copies(&rack).await
}

/// The copies must be equal and have their checksums, and each must serve the guests alone.
async fn check_copies(rack: &Rack) -> Result<()> {
    rack.wait_until_sound().await?;
    for volume in &rack.volumes {
        let found = rack
            .run(&format!("volume verify {}", volume.place()))
            .await?["verified"]
            .take();
        ensure!(
            found["mismatched_bytes"] == 0 && found["repaired_bytes"] == 0,
            "{found}"
        );
    }
    let events = rack.run("events --kind checksums-lost").await?;
    ensure!(events.is_null(), "{events}");
    rack.lose_active_server().await
}
