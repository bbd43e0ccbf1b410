//! A pool that has lost a computer gets back to what it had.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use simulated_kernel::sleep;

use super::fault::Loss;
use super::rack::Rack;
use crate::guests::be_strict;
use crate::world::{World, eventually, items};

/// Waits until each volume has this health.
async fn volumes_are(rack: &Rack, health: &str) -> Result<()> {
    eventually("the volumes have the expected health", async || {
        let volumes = rack.ask("volume-list").await?;
        let mut all = items(&volumes);
        ensure!(all.all(|it| it["health"] == health), "{volumes}");
        Ok(())
    })
    .await
}

/// The standby dies, and is removed.
async fn remove_standby(rack: &Rack) -> Result<()> {
    rack.wait_until_sound().await?;
    let _strict = be_strict(&rack.world);
    rack.computer("b").cut_power();
    rack.let_guests_work().await?;
    rack.run("server remove b").await?;
    rack.let_guests_work().await
}

pub async fn remove_dead_server(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.run("snapshot create db,vm@before").await?;
    remove_standby(&rack).await?;
    rack.check_data().await
}

/// The volumes wait for the next server, and so does one that is created meanwhile. Then that server takes over.
pub async fn replace_removed_server(world: Rc<World>) -> Result<()> {
    let mut rack = Rack::new(&world).await?;
    remove_standby(&rack).await?;
    rack.run("volume delete filler --force").await?;
    rack.attach("new", "--size 4M").await?.resume();
    sleep(Duration::from_secs(30)).await;
    volumes_are(&rack, "degraded").await?;

    rack.computer("b").start();
    let leaves = async || rack.run("b: server leave").await.map(drop);
    eventually("the removed server leaves", leaves).await?;
    rack.run("server invite").await?;
    rack.run("b: server join --invitation INVITATION").await?;
    rack.run("device add b4 b:/d4/disk").await?;
    volumes_are(&rack, "good").await?;
    rack.wait_until_sound().await?;
    rack.lose_active_server().await
}

/// Without a witness, the active server has all votes. It has two disks, and the one without a guest's data fails.
pub async fn disk_fails_without_witness(world: Rc<World>) -> Result<()> {
    let mut rack = Rack::empty(&world);
    let file = rack.computer("a").host.create_file("/d2/disk", &[]);
    file.set_size(512 << 20);
    rack.run("device add a2 /d2/disk").await?;
    rack.attach("db", "--size 4M --on a1,b1").await?.resume();
    rack.wait_until_sound().await?;
    rack.run("server remove c").await?;
    sleep(Duration::from_secs(60)).await;
    let health = rack.ask("health").await?.to_string();
    ensure!(!health.contains("disk-stops-pool"), "{health}");
    let _strict = be_strict(&world);
    let goes_on = async {
        rack.run("volume create more --size 4M").await?;
        rack.let_guests_work().await
    };
    Loss::Disk("a2").during(&rack, false, goes_on).await?;
    rack.check_data().await
}

/// The keys of the new volumes get their third copy when the witness is back.
pub async fn create_without_witness(world: Rc<World>) -> Result<()> {
    let mut rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    rack.computer("c").cut_power();
    sleep(Duration::from_secs(30)).await;
    rack.attach("thick", "--size 4M").await?.resume();
    rack.attach("thin", "--size 4M --thin").await?.resume();
    rack.let_guests_work().await?;
    rack.computer("c").start();
    rack.wait_until_sound().await?;
    rack.lose_active_server().await
}

/// `device fail` has moved the vote and the keys of a working disk when it returns. So the witness may die at once.
pub async fn witness_dies_after_device_fail(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    for disk in ["a1", "b1", "b2"] {
        rack.wait_until_sound().await?;
        let _strict = be_strict(&world);
        rack.run(&format!("device fail {disk}")).await?;
        let goes_on = async {
            rack.let_guests_work().await?;
            rack.run(&format!("volume set db --label failed={disk}"))
                .await
                .map(drop)
        };
        Loss::Computer("c").during(&rack, true, goes_on).await?;
        rack.run(&format!("device online {disk}")).await?;
    }
    rack.check_data().await
}
