//! QEMU's initiators overload the disks of two servers, and the witness stops meanwhile.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use tools::process::{command, run_within};

use crate::context::Context;
use crate::servers::lab::{Lab, NAMES, eventually, items};
use crate::shared_disks::guest::TARGET;

const GUESTS: usize = 32;
/// Each guest makes 128 writes of 4 KiB at depth 32.
const BENCH: &str = "bench -f raw -w -c 128 -d 32 -s 4096 -S 65536 --pattern 90";
/// A request of 4 KiB takes 8 ms.
const BYTES_PER_SECOND: u64 = 4096 * 125;

/// The lease does not lapse, no copy is detached, and no guest has to log in again.
pub fn run(context: &Context) -> Result<String> {
    let mut lab = super::lab::pool(context, "load")?;
    let (roles, mut guests) = (lab.wait_until_well()?, Vec::new());
    for number in 0..GUESTS {
        let (active, name) = (&lab.computers[roles.active], format!("v{number}"));
        let volume = active.cli_json(&["volume", "create", &name, "--size", "16M"])?;
        active.cli_ok(&["grant", &name, "*", "rw"])?;
        let url = format!(
            "iscsi://{}/{TARGET}/{}",
            lab.network.server_portal(roles.active),
            volume["lun"]
        );
        guests.push(
            lab.network
                .hub()
                .inside(command("qemu-img", BENCH.split(' ')).arg(url)),
        );
    }
    lab.wait_until_well()?;
    for server in lab.servers {
        lab.disks
            .as_ref()
            .context("no disks")?
            .set_rate(server, BYTES_PER_SECOND);
    }
    let (since, began) = (Timestamp::now(), Instant::now());
    // The standby has a copy of each event.
    let logins = |lab: &Lab| {
        lab.times_of("session-started", since)
            .map(|it| BTreeSet::from_iter(it).len())
    };
    let loaded = std::thread::scope(|scope| {
        let guests = Vec::from_iter(
            guests
                .iter_mut()
                .map(|it| scope.spawn(|| run_within(it, Duration::from_secs(600)))),
        );
        eventually("all logins", || {
            ensure!(logins(&lab)? >= GUESTS);
            Ok(())
        })?;
        lab.shut_down(roles.witness)?;
        while !guests.iter().all(|it| it.is_finished()) {
            let servers = lab.computers[roles.active].cli_json(&["head", "list"])?;
            ensure!(
                items(&servers)
                    .any(|it| it["head"] == NAMES[roles.active] && it["serving"] == true),
                "the lease has lapsed: {servers:#}"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        guests
            .into_iter()
            .try_for_each(|it| it.join().ok().context("a thread has panicked")?.map(drop))?;
        ensure!(
            lab.times_of("plex-detached", since)?.is_empty(),
            "a copy was detached"
        );
        ensure!(logins(&lab)? == GUESTS, "a guest has logged in again");
        Ok(format!(
            "{GUESTS} guests have written for {} s without a lapse of the lease",
            began.elapsed().as_secs()
        ))
    });
    loaded.with_context(|| lab.logs())
}
