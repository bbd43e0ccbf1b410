//! Guests that fence each other as `fence_scsi` does.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_lite::future::{or, zip};
use serde_json::json;
use simulated_kernel::{note, sleep};

use super::initiator::{Answer, Refusal, Request, Reservation};
use super::scripted::Client;
use crate::world::{Fault, Server, World, eventually, items};

const NODES: [&str; 2] = ["node1", "node2"];
const VOLUMES: [&str; 2] = ["one", "two"];
const KIND: Reservation = Reservation::RegistrantsOnly;

/// One session of a node, with both volumes.
struct Node {
    key: u64,
    disks: [Client; 2],
}

impl Node {
    async fn log_in(world: &World, index: usize, server: &Server) -> Result<Self> {
        let first = Client::start(world, NODES[index], VOLUMES[0], server).await?;
        let second = first.with_volume(world, VOLUMES[1]).await;
        Ok(Self {
            key: index as u64 + 1,
            disks: [first, second],
        })
    }

    async fn on(&self) -> Answer<()> {
        for disk in &self.disks {
            disk.register(self.key).await?;
            if disk.keys().await?.holders.is_empty() {
                disk.execute(Request::Reserve {
                    key: self.key,
                    kind: KIND,
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Returns whether the agent reports success. It believes only the keys. Each node begins with another volume.
    async fn off(&self) -> bool {
        let (key, peer) = (self.key, 3 - self.key);
        for disk in self.disks.iter().cycle().skip(key as usize).take(2) {
            _ = disk.register(key).await;
            for (victim, abort) in [(key, false), (peer, true)] {
                _ = disk
                    .execute(Request::Preempt {
                        key,
                        victim,
                        kind: KIND,
                        abort,
                    })
                    .await;
            }
        }
        let is_off = async |disk: &Client| {
            disk.keys()
                .await
                .is_ok_and(|it| !it.registered.contains(&peer) && !it.holders.is_empty())
        };
        is_off(&self.disks[0]).await && is_off(&self.disks[1]).await
    }
}

/// Two nodes fence each other at once. The active server loses power at a later disk operation in each round, until a split
/// ends before that.
pub async fn split(world: Rc<World>) -> Result<()> {
    let site = world.site();
    for name in VOLUMES {
        site.command(&format!("volume create {name} --size 1M"))
            .await?;
    }
    site.command("domain create web --volumes one,two --fence-on-preempt")
        .await?;
    for name in NODES {
        site.command(&format!(
            "domain member add web {name} --initiator iqn.2026-11.com.example:{name}"
        ))
        .await?;
    }
    site.command("grant two domain:web rw").await?;
    let mut operations = world.random().within(1..=4);
    while round(&world, operations).await? {
        operations += world.random().within(1..=operations.max(4));
    }
    Ok(())
}

/// Returns whether the power failed during the split.
async fn round(world: &World, operations: u64) -> Result<bool> {
    let site = world.site();
    site.wait_for_standby().await?;
    eventually("the pool is healthy", async || {
        let health = site.request(json!({"op": "health"})).await?;
        ensure!(
            items(&health["problems"]).all(|it| it["id"] == "crash"),
            "{health}"
        );
        let volumes = site.request(json!({"op": "volume-list"})).await?;
        ensure!(
            items(&volumes).all(|it| it["health"] == "good"),
            "{volumes}"
        );
        Ok(())
    })
    .await?;
    let active = site.active().await.context("no server is active")?;
    let nodes = [
        Node::log_in(world, 0, &site.servers[0]).await?,
        Node::log_in(world, 1, &site.servers[1]).await?,
    ];
    nodes[0].on().await?;
    nodes[1].on().await?;
    let _fault = world.fault(Fault::PowerCut);
    let cut = async {
        let early = async {
            active.host.after_disk_operations(operations).await;
            true
        };
        let is_early = or(early, async {
            sleep(Duration::from_millis(100)).await;
            false
        })
        .await;
        active.cut_power();
        is_early
    };
    let (first_try, is_early) = zip(zip(nodes[0].off(), nodes[1].off()), cut).await;
    site.wait_until_open().await?;
    let next = site.active().await.context("no server is active")?;
    let nodes = [
        Node::log_in(world, 0, next).await?,
        Node::log_in(world, 1, next).await?,
    ];
    let has_won = [
        first_try.0 || nodes[0].off().await,
        first_try.1 || nodes[1].off().await,
    ];
    note(format_args!(
        "a power cut at operation {operations}: {first_try:?}, and then {has_won:?}"
    ));
    ensure!(has_won[0] != has_won[1], "the agents report {has_won:?}");
    for (node, has_won) in nodes.iter().zip(has_won) {
        let expected = if has_won {
            Ok(())
        } else {
            Err(Refusal::Conflict)
        };
        for disk in &node.disks {
            let answers = [disk.fill(0..4096, 1).await, disk.register(node.key).await];
            ensure!(
                answers.iter().all(|it| *it == expected),
                "{answers:?} instead of {expected:?}"
            );
        }
    }
    active.start();
    site.command(&format!("unfence web {}", NODES[usize::from(has_won[0])]))
        .await?;
    Ok(is_early)
}

/// A reboot of the only server drops a reservation without APTPL. Health says so until the volume is reserved again.
pub async fn dropped_reservation(world: Rc<World>) -> Result<()> {
    let (site, server) = (world.site(), &world.site().servers[0]);
    let reserve = async |volume: &str| -> Result<()> {
        let guest = Client::start(&world, NODES[0], volume, server).await?;
        guest
            .execute(Request::RegisterWithoutAptpl { key: 1 })
            .await?;
        Ok(guest
            .execute(Request::Reserve { key: 1, kind: KIND })
            .await?)
    };
    let expect = async |volumes: &[&str]| {
        site.wait_until_open().await?;
        let health = site.request(json!({"op": "health"})).await?;
        let named = items(&health["problems"])
            .filter_map(|it| it["id"].as_str()?.strip_prefix("reservation-dropped:"));
        ensure!(named.eq(volumes.iter().copied()), "{health}");
        Ok(())
    };
    for (volume, options) in [("one", ""), ("two", ""), ("kept", "--persist always")] {
        site.command(&format!("volume create {volume} --size 1M {options}"))
            .await?;
        reserve(volume).await?;
    }
    site.command("volume create unreserved --size 1M").await?;
    server.cut_power();
    server.start();
    expect(&VOLUMES).await?;
    site.command("domain create web --volumes one --fence-on-preempt")
        .await?;
    server.stop().await;
    server.start();
    expect(&VOLUMES).await?;
    reserve("one").await?;
    expect(&["two"]).await?;
    site.command("volume set two --persist always").await?;
    expect(&[]).await
}

/// Health warns of a cluster that no domain protects, until the operator has followed its advice.
pub async fn undecided_split(world: Rc<World>) -> Result<()> {
    let site = world.site();
    for name in VOLUMES {
        site.command(&format!("volume create {name} --size 1M"))
            .await?;
    }
    site.command("grant two * rw").await?;
    let mut nodes = Vec::new();
    for index in 0..2 {
        nodes.push(Node::log_in(&world, index, &site.servers[0]).await?);
        nodes[index].on().await?;
    }
    let health_warns = async |expected: bool| {
        let health = site.request(json!({"op": "health"})).await?;
        let warns = items(&health["problems"]).any(|it| it["id"] == "split-undecided");
        ensure!(warns == expected, "{health}");
        Ok(())
    };
    eventually("health warns", async || health_warns(true).await).await?;
    site.command("domain create web --volumes one,two").await?;
    health_warns(true).await?;
    site.command("domain set web --fence-on-preempt on").await?;
    health_warns(false).await
}
