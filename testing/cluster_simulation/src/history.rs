//! A random history: guests and operators work through rounds of faults, and then everything must return to normal.
//!
//! In a round, up to three faults, switches or maintenances overlap. Each is aimed at a disk write or a fence. What must hold:
//!
//! - Always: no read has wrong data, no fenced guest writes, keys and identifiers are right on each path, and no daemon panics.
//! - When the faults pause, the guests are served within 180 s. If `server list` or `server maintenance` says that a computer can
//!   go, the guests are served without it. They are strict during that check. One sick part costs no healthy disk.
//! - When the faults end, each path works, each job ends, all copies agree, and snapshots have the data of their instant.
//!   `health` has no unexplained problem, and deleted volumes return their space.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use random::Random;
use serde_json::json;
use simulated_kernel::{note, sleep, timeout};

use crate::forecast::wait_until_served;
use crate::storage::Storage;
use crate::world::{Phase, Site, Topology, World, eventually, items};
use crate::{crash_images, faults, forecast, guests, replica, sick};

pub async fn run(world: Rc<World>, rounds: u32) -> Result<()> {
    let random = &mut world.random();
    world.guests_unmap.set(true);
    sick::choose_hardware(&world);
    crash_images::start(&world).await?;
    let replication = replica::start(&world).await?;
    let mut storage = Storage::start(&world).await?;
    for round in 1..=rounds {
        sleep(Duration::from_millis(random.within(200..3000))).await;
        let site = random.one_of(&world.sites);
        note(format_args!("round {round}, at the site {}", site.name));
        faults::round(&world, site, random).await;
        match random.below(6) {
            0 => recover(&world, site, random).await?,
            // The next faults meet the recovery.
            1 => {}
            _ => drop(timeout(Duration::from_secs(15), site.wait_until_open()).await),
        }
    }
    note("the faults end");
    world.set_phase(Phase::Ended);
    for site in &world.sites {
        eventually("no maintenance is left", async || {
            cancel_maintenance(site).await
        })
        .await?;
    }
    if let Some(operator) = replication {
        operator.await;
    }
    storage.finish().await?;
    wait_until_served(&world).await?;
    guests::finish(&world).await;
    eventually("health is clean", async || check_health(&world).await).await?;
    replica::remove(&world).await?;
    storage.remove_all().await
}

/// A break in the faults. Without it, the next restart could hide that the pool does not recover by itself.
async fn recover(world: &World, site: &Site, random: &mut Random) -> Result<()> {
    note("the faults pause");
    world.set_phase(Phase::Held);
    eventually("all faults have ended", async || {
        world.calm().context("one lasts")
    })
    .await?;
    wait_until_served(world).await?;
    if site.plan.topology == Topology::LocalDisks && random.one_in(2) {
        Box::pin(sick::episode(world, site, random)).await?;
    } else if site.plan.topology != Topology::Single {
        forecast::check(world, site, random).await?;
    }
    world.set_phase(Phase::Running);
    Ok(())
}

/// Cancels each maintenance that the operator has given up.
async fn cancel_maintenance(site: &Site) -> Result<()> {
    let status = site.request(json!({"op": "status"})).await?;
    for (list, name) in [("heads", "head"), ("machines", "name")] {
        for computer in items(&status[list]).filter(|it| it["maintenance"].is_string()) {
            site.request(json!({"op": "maintenance-cancel", "server": computer[name]}))
                .await?;
        }
    }
    Ok(())
}

async fn check_health(world: &World) -> Result<()> {
    for computer in world.computers() {
        let health = computer.request(json!({"op": "health"})).await;
        let health = health.with_context(|| format!("health on {}", computer.name))?;
        for problem in items(&health["problems"]) {
            let id = problem["id"].as_str().context("a problem has no ID")?;
            let has_crashed = id.starts_with("crash") && world.crashes() > 0;
            ensure!(
                has_crashed || world.is_expected(id),
                "{} reports {problem}",
                computer.name
            );
        }
    }
    Ok(())
}
