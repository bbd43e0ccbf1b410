//! `ringfence node` on multipath devices, as `docs/operators/node.md` says: with the packaged unit, a watchdog and the default
//! timeouts.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::guide::block_of_guide;
use super::lab::{Scene, address};
use crate::context::Context;
use crate::servers::lab::{eventually, items};
use crate::vm::writer::Writer;

const GUIDE: &str = include_str!("../../../../../docs/operators/node.md");
const UNIT: &str = include_str!("../../../../../packaging/ringfence-node.service");
/// Each guest writes to the volume with its index.
const VOLUMES: [&str; 3] = ["data", "logs", "web-mailbox"];

/// A failover fences nobody. Then the guests are split while the other server is down, and the loser rejoins after its reset.
pub fn run(context: &Context) -> Result<String> {
    Scene::run(context, "node", 2, |scene| {
        create_domain(scene)?;
        (0..2).try_for_each(|index| scene.connect(index, &VOLUMES))?;
        (0..2).try_for_each(|index| start(scene, index))?;
        let mut writers = Vec::new();
        for (index, volume) in VOLUMES[..2].iter().enumerate() {
            scene.passes_check(index)?;
            let map = scene.map(volume)?;
            writers.push(Writer::start_slow(&mut scene.guests[index], &map)?);
        }
        let keys = scene.pool.keys_of("data")?;
        let pause_s = scene.fail_over(|scene| {
            let first = writers[0].longest_pause(&mut scene.guests[0])?;
            Ok(first.max(writers[1].longest_pause(&mut scene.guests[1])?))
        })?;
        (0..2).try_for_each(|index| scene.wait_for_check(index))?;
        ensure!(
            scene.pool.keys_of("data")? == keys,
            "the keys have changed from {keys}"
        );
        ensure!(fenced(scene)?.is_none(), "the failover has fenced a member");

        let loser = scene.fail_over(|scene| {
            scene.split(1, true)?;
            let loser = eventually("a fence", || fenced(scene)?.context("nobody is fenced"))?;
            scene.guests[loser].wait_reset(Duration::from_secs(60))?;
            Ok(loser)
        })?;
        scene.split(1, false)?;
        scene.reboot(loser)?;
        scene.connect(loser, &VOLUMES[2..])?;
        ensure!(
            scene.writable_paths(loser, VOLUMES[loser])? == 0,
            "the fenced member can write"
        );
        scene.fails_check(loser, "fenced")?;
        start(scene, loser)?;
        ensure!(
            scene.writable_paths(loser, VOLUMES[loser])? == 2,
            "the member has rejoined, but cannot write"
        );
        scene.wait_for_check(loser)?;
        writers[1 - loser].longest_pause(&mut scene.guests[1 - loser])?;
        Ok(format!(
            "pause {pause_s:.1} s; the loser of a split was fenced, reset and admitted again"
        ))
    })
}

/// The first commands of `fence-domains.md`.
fn create_domain(scene: &Scene) -> Result<()> {
    let active = scene.active()?;
    for volume in &VOLUMES[..2] {
        active.cli_ok(&["volume", "create", volume, "--size", "8M"])?;
    }
    active.cli_ok(&[
        "domain",
        "create",
        "web",
        "--volumes",
        "data,logs",
        "--quorum-device",
        "witness",
    ])?;
    for (guest, volume) in scene.guests.iter().zip(VOLUMES) {
        active.cli_ok(&[
            "domain",
            "member",
            "add",
            "web",
            &guest.name,
            "--initiator",
            &guest.initiator,
        ])?;
        active.cli_ok(&["grant", volume, "domain:web", "rw"])?;
    }
    Ok(())
}

/// Returns when the member has access.
fn start(scene: &mut Scene, index: usize) -> Result<()> {
    let options = block_of_guide(GUIDE, "RINGFENCE_NODE_OPTIONS")?
        .replace("/dev/disk/by-id/wwn-0x3...", &scene.map(VOLUMES[2])?)
        .replace("192.0.2.11", &address(index));
    let guest = &mut scene.guests[index];
    guest.put("/etc/systemd/system/ringfence-node.service", "644", UNIT)?;
    guest.ok(&format!("mkdir -p /etc/ringfence && echo '{options}' > /etc/ringfence/node.env && systemctl start ringfence-node"))?;
    scene.say(&format!("{} is a member", scene.guests[index].name));
    Ok(())
}

/// The index of the guest that is fenced.
fn fenced(scene: &Scene) -> Result<Option<usize>> {
    let domain = scene.active()?.cli_json(&["domain", "show", "web"])?;
    Ok(items(&domain["members"]).position(|it| it["state"] == "fenced"))
}
