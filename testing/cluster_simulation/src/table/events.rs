//! The rows that are no commands.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use simulated_kernel::{Condition, now, sleep, timeout};

use super::commands::DOMAIN;
use super::fault::{Loss, slow_standby};
use super::rack::Rack;
use super::{healing, shutdown};
use crate::guests::{Disk, LONGEST_PAUSE, be_strict};
use crate::world::{Plan, Topology, World, eventually, items};
use crate::{Case, replica};

const MIB: u64 = 1 << 20;

/// Each is also a case for `--case`.
pub const EVENTS: &[Case] = &[
    Case {
        name: "extend-disks",
        plan: local,
        script: |world| Box::pin(extend_disks(world)),
    },
    Case {
        name: "rolling-reboot",
        plan: local,
        script: |world| Box::pin(rolling_reboot(world)),
    },
    Case {
        name: "rolling-reboot-on-shared-disks",
        plan: || Plan::new(&[Topology::SharedDisks]),
        script: |world| Box::pin(rolling_reboot(world)),
    },
    Case {
        name: "rack-shutdown",
        plan: local,
        script: |world| Box::pin(shutdown::as_in_the_manual(world)),
    },
    Case {
        name: "rack-shutdown-active-first",
        plan: local,
        script: |world| Box::pin(shutdown::one_stays_off(world, ["a", "b", "c"], "b")),
    },
    Case {
        name: "rack-shutdown-after-a-write",
        plan: local,
        script: |world| Box::pin(shutdown::after_a_write(world)),
    },
    Case {
        name: "rack-in-each-order",
        plan: local,
        script: |world| Box::pin(shutdown::in_each_order(world)),
    },
    Case {
        name: "boot-without-address",
        plan: || two_networks(false),
        script: |world| Box::pin(boot_without_address(world)),
    },
    Case {
        name: "boot-without-disk",
        plan: local,
        script: |world| Box::pin(boot_without_disk(world)),
    },
    Case {
        name: "first-cable",
        plan: || two_networks(true),
        script: |world| Box::pin(first_cable(world)),
    },
    Case {
        name: "dead-disk-beside-a-full-one",
        plan: || Plan::new(&[Topology::Single]),
        script: |world| Box::pin(dead_disk_beside_a_full_one(world)),
    },
    Case {
        name: "second-site-is-down",
        plan: small_primary,
        script: |world| Box::pin(second_site_is_down(world)),
    },
    Case {
        name: "first-command-after-a-failover",
        plan: || Plan::new(&[Topology::LocalDisks, Topology::Single]),
        script: |world| Box::pin(first_command(world)),
    },
    Case {
        name: "first-write-with-a-slow-standby",
        plan: local,
        script: |world| Box::pin(first_write(world)),
    },
    Case {
        name: "wrong-clock",
        plan: local,
        script: |world| Box::pin(wrong_clock(world)),
    },
    Case {
        name: "remove-dead-server",
        plan: local,
        script: |world| Box::pin(healing::remove_dead_server(world)),
    },
    Case {
        name: "replace-removed-server",
        plan: local,
        script: |world| Box::pin(healing::replace_removed_server(world)),
    },
    Case {
        name: "disk-fails-without-witness",
        plan: local,
        script: |world| Box::pin(healing::disk_fails_without_witness(world)),
    },
    Case {
        name: "witness-dies-after-device-fail",
        plan: local,
        script: |world| Box::pin(healing::witness_dies_after_device_fail(world)),
    },
    Case {
        name: "create-without-witness",
        plan: local,
        script: |world| Box::pin(healing::create_without_witness(world)),
    },
];

fn local() -> Plan {
    Plan::new(&[Topology::LocalDisks])
}

fn two_networks(second_is_spare: bool) -> Plan {
    let mut plan = local();
    (
        plan.sites[0].networks,
        plan.sites[0].second_network_is_spare,
    ) = (2, second_is_spare);
    plan
}

fn small_primary() -> Plan {
    let mut plan = Plan::new(&[Topology::Single; 2]);
    plan.sites[0].disk_bytes = 200 * MIB;
    plan
}

async fn extend_disks(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    for disk in ["a1", "b1", "b2"] {
        rack.file(disk).set_size(2048 * MIB);
    }
    let have_grown = async || {
        let devices = rack.ask("device-list").await?;
        ensure!(
            items(&devices)
                .filter(|it| it["size_bytes"] == 2048 * MIB)
                .count()
                == 3,
            "{devices}"
        );
        Ok(())
    };
    eventually("the pool has grown", have_grown).await?;
    rack.wait_until_sound().await?;
    rack.lose_active_server().await?;
    rack.run("volume create large --size 1500M --copies 1 --on b2")
        .await
        .map(drop)
}

/// Each server stops as soon as the other one has said that it is ready, without `server maintenance`.
async fn rolling_reboot(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    let strict = be_strict(&world);
    for server in ["b", "a", "b"].map(|it| rack.computer(it)) {
        server.stop().await;
        server.cut_power();
        rack.let_guests_work().await?;
        server.start();
        while !server
            .daemon()
            .is_some_and(|it| it.stdout().contains("ready"))
        {
            sleep(Duration::from_millis(10)).await;
        }
    }
    rack.wait_until_sound().await?;
    drop(strict);
    rack.lose_active_server().await
}

/// The guests use the standby's second address, and it boots without its first one.
async fn boot_without_address(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    let standby = rack.computer("b");
    standby.stop().await;
    standby.host.remove_address(standby.host.addresses()[0]);
    standby.start();
    wait_for_copies(&rack).await?;
    rack.lose_active_server().await
}

/// The standby boots without the disk that only `filler` uses.
async fn boot_without_disk(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    let strict = be_strict(&world);
    rack.computer("b").stop().await;
    rack.file("b3").set_size(0);
    rack.computer("b").start();
    wait_for_copies(&rack).await?;
    drop(strict);
    rack.lose_active_server().await
}

/// Waits until a standby that has just started has the guests' volumes again.
async fn wait_for_copies(rack: &Rack) -> Result<()> {
    sleep(Duration::from_secs(10)).await;
    eventually("the guests' volumes are good", async || {
        let volumes = rack.ask("volume-list").await?;
        ensure!(
            items(&volumes).all(|it| it["health"] == "good" || it["name"] == "filler"),
            "{volumes}"
        );
        Ok(())
    })
    .await
}

/// The active server loses its guests and its standby, but not the witness. Either the guests go on, or `health` has warned.
async fn first_cable(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    let health = rack.ask("health").await?;
    if items(&health["problems"]).any(|it| {
        it["id"]
            .as_str()
            .is_some_and(|id| id.starts_with("one-network"))
    }) {
        return rack.lose_active_server().await;
    }
    let _strict = be_strict(&world);
    Loss::Cable("a")
        .during(&rack, false, rack.let_guests_work())
        .await
}

/// A wrong clock is only a warning, until the standby would take the members' certificates for expired.
async fn wrong_clock(world: Rc<World>) -> Result<()> {
    const YEAR: i64 = 365 * 86_400;
    let rack = Rack::new(&world).await?;
    for line in DOMAIN
        .iter()
        .chain(&["pool address add 192.0.2.10", "pool https on"])
    {
        rack.run(line).await?;
    }
    for member in ["n1", "n2"] {
        rack.run(&format!("client pacemaker {member} --domain web"))
            .await?;
    }
    world.expect_problem("clock");
    for (seconds, side, is_refused) in [
        (-3 * YEAR, "behind", false),
        (7200, "ahead", false),
        (3 * YEAR, "ahead", true),
    ] {
        rack.computer("b").host.set_clock_offset(seconds);
        eventually("health names the clock", async || {
            let health = rack.ask("health").await?.to_string();
            let is_named = health.contains(&format!("more than a minute {side}"));
            ensure!(
                is_named && health.contains("could not fence") == is_refused,
                "{health}"
            );
            Ok(())
        })
        .await?;
    }
    rack.computer("b").host.set_clock_offset(0);
    rack.wait_until_sound().await?;
    rack.lose_active_server().await
}

/// Writes one block of each chunk of 256 KiB, in the first `mib`.
async fn touch(volume: &Disk, mib: u64) -> Result<()> {
    for offset in (0..mib * MIB).step_by(256 << 10) {
        let sent = now();
        volume.write(offset, 4096).await?;
        ensure!(
            now() - sent <= LONGEST_PAUSE,
            "a write has taken {:?}",
            now() - sent
        );
    }
    Ok(())
}

/// The guests write 200 MiB, and the disk that is left has 1 GiB.
async fn dead_disk_beside_a_full_one(world: Rc<World>) -> Result<()> {
    let mut rack = Rack::empty(&world);
    for (number, mib) in [(2, 1024), (3, 64)] {
        rack.computer("a")
            .host
            .create_file(&format!("/d{number}/disk"), &[])
            .set_size(mib * MIB);
        rack.run(&format!("device add a{number} /d{number}/disk"))
            .await?;
    }
    let volume = rack
        .attach("vm", "--size 200M --thin --chunk-size 256K --copies 2")
        .await?;
    rack.fill("--on a3").await?;
    touch(&volume, 1).await?;
    let _strict = be_strict(&world);
    Loss::Disk("a1")
        .during(&rack, false, touch(&volume, 200))
        .await?;
    rack.check_data().await
}

/// The guests keep 120 MiB in a pool of 200 MiB. Only the pool's own snapshot can fill it.
async fn second_site_is_down(world: Rc<World>) -> Result<()> {
    let mut rack = Rack::empty(&world);
    replica::pair(world.site(), &world.sites[1]).await?;
    let db = rack
        .attach("db", "--size 70M --thin --chunk-size 256K")
        .await?;
    let other = rack
        .attach("other", "--size 50M --thin --chunk-size 256K")
        .await?;
    touch(&db, 70).await?;
    rack.run("replica create db --to west").await?;
    rack.run("replica sync db").await?;
    rack.computer("x").cut_power();
    let _strict = be_strict(&world);
    touch(&db, 70).await?;
    touch(&other, 50).await?;
    rack.check_data().await
}

/// A command that has waited for the volumes to open must know the replica groups.
async fn first_command(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    replica::pair(world.site(), &world.sites[1]).await?;
    rack.run("replica create db --to west").await?;
    rack.wait_until_sound().await?;
    let slow = Condition::Slow(Duration::from_millis(100));
    rack.file("b2").set_condition(slow);
    rack.computer("a").cut_power();
    let listed = async {
        loop {
            match rack.run("replica list").await {
                Ok(groups) => return groups,
                Err(_) => sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let groups = timeout(Duration::from_secs(60), listed).await;
    let groups = groups.context("no server has taken over")?;
    ensure!(items(&groups).any(|it| it["name"] == "db"), "{groups}");
    Ok(())
}

/// The write has to wait for the pool's first slab.
async fn first_write(world: Rc<World>) -> Result<()> {
    let mut rack = Rack::empty(&world);
    let volume = rack.attach("vm", "--size 200M --thin").await?;
    let during = (slow_standby(&rack), be_strict(&world));
    touch(&volume, 1).await?;
    drop(during);
    volume.resume();
    rack.wait_until_sound().await?;
    rack.lose_active_server().await
}
