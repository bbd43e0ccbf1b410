//! Counts the flushes in a row and the round trips that a request waits for, with either server active.
//!
//! One of the two is made much slower than all else. The virtual time of a request, divided by that delay, is then the count.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use simulated_kernel::{Condition, Link, note, now, set_link};

use super::Client;
use super::initiator::{Answer, Request, Reservation};
use crate::world::{Site, World, eventually, items};

/// A try takes about twelve of these. That is well under a second, so the flush of the device counters cannot meet every try.
const DELAY: Duration = Duration::from_millis(30);
const MIB: u64 = 1 << 20;
/// Background work can only delay a request, so the fastest of these tries has the count.
const TRIES: u64 = 4;
/// Each request, and the most that it may wait for. A new extent is logged first, and a slot is filled before its entry.
const LIMITS: [(&str, u128); 6] = [
    ("4 KiB", 1),
    ("1 MiB", 1),
    ("a new extent", 2),
    ("a new thin chunk", 2),
    ("an owned thin chunk", 1),
    ("PREEMPT", 1),
];

fn set_delays(site: &Site, flush: Duration, round_trip: Duration) {
    for disk in &site.disks {
        disk.file.set_condition(Condition::SlowFlushes(flush));
    }
    let addresses = || site.computers().map(|it| it.host.addresses()[0]);
    for from in addresses() {
        addresses().for_each(|to| set_link(from, to, Link::Slow(round_trip / 2)));
    }
}

async fn count(request: impl Future<Output = Answer<()>>) -> Result<u128> {
    let begun = now();
    request.await?;
    Ok((now() - begun).as_micros() / DELAY.as_micros())
}

/// The counts of one try, in the order of [`LIMITS`].
async fn try_all([thick, victim, thin]: &[Client; 3], number: u64) -> Result<[u128; 6]> {
    let (extent, chunk) = (number * 24 * MIB, number * MIB);
    victim.execute(Request::Register { key: 2 }).await?;
    let preempt = Request::Preempt {
        key: 1,
        victim: 2,
        kind: Reservation::RegistrantsOnly,
        abort: false,
    };
    Ok([
        count(thick.fill(0..4096, 1)).await?,
        count(thick.fill(0..MIB, 2)).await?,
        count(thick.fill(extent..extent + 4096, 3)).await?,
        count(thin.fill(chunk..chunk + 4096, 4)).await?,
        count(thin.fill(chunk..chunk + 4096, 5)).await?,
        count(thick.execute(preempt)).await?,
    ])
}

pub async fn durable_waits(world: Rc<World>) -> Result<()> {
    let (site, mut number) = (world.site(), 0);
    for (name, mib) in [("thick", 400), ("thin", 32)] {
        let is_thin = name == "thin";
        site.request(
            json!({"op": "volume-create", "name": name, "size_bytes": mib * MIB, "thin": is_thin}),
        )
        .await?;
    }
    for (place, server) in site.servers.iter().enumerate() {
        if place > 0 {
            site.request(json!({"op": "head-switch", "head": server.name}))
                .await?;
        }
        eventually("the server has all copies", async || {
            let volumes = server.request(json!({"op": "volume-list"})).await?;
            ensure!(
                items(&volumes).all(|it| it["health"] == "good"),
                "{volumes}"
            );
            Ok(())
        })
        .await?;
        site.wait_for_standby().await?;
        let clients = [
            Client::start(&world, "winner", "thick", server).await?,
            Client::start(&world, "victim", "thick", server).await?,
            Client::start(&world, "other", "thin", server).await?,
        ];
        clients[0].execute(Request::Register { key: 1 }).await?;
        // The first write waits for a slab.
        clients[2].fill(0..4096, 1).await?;
        for (what, flush, round_trip) in [
            ("flushes in a row", DELAY, Duration::ZERO),
            ("round trips", Duration::ZERO, DELAY),
        ] {
            set_delays(site, flush, round_trip);
            let mut tries = Vec::new();
            for _ in 0..TRIES {
                number += 1;
                tries.push(try_all(&clients, number).await?);
            }
            let found = format!("{what} on server {}: {tries:?}", server.name);
            note(&found);
            for (index, (request, most)) in LIMITS.into_iter().enumerate() {
                let least = tries.iter().map(|it| it[index]).min().unwrap_or(0);
                ensure!(
                    (1..=most).contains(&least),
                    "{request} waits for {least} {found}"
                );
            }
        }
        set_delays(site, Duration::ZERO, Duration::ZERO);
        site.wait_for_standby().await?;
    }
    Ok(())
}
