//! Two Pacemaker nodes with Debian's fence agents, in a domain with `--fence-on-preempt`, as `docs/operators/pacemaker.md` says.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::guide::Guide;
use super::lab::Scene;
use super::pacemaker;
use crate::context::Context;
use crate::servers::lab::items;
use crate::vm::writer::Writer;

const UNIT: &str = include_str!("../../../../../packaging/ringfence-readmit.service");
/// Each guest writes to the volume with its index.
const VOLUMES: [&str; 2] = ["data", "logs"];

/// The scenario with `fence_scsi`.
pub fn with_fence_scsi(context: &Context) -> Result<String> {
    run(context, "fence_scsi")
}

/// The scenario with `fence_mpath`.
pub fn with_fence_mpath(context: &Context) -> Result<String> {
    run(context, "fence_mpath")
}

/// The nodes split without a delay. The loser reboots while the split lasts, and returns. It then wins a second split, after a
/// failover.
fn run(context: &Context, agent: &str) -> Result<String> {
    Scene::run(context, "split", 2, |scene| {
        set_up(context, scene, agent)?;
        let mut writers = [start_writer(scene, 0)?, start_writer(scene, 1)?];
        let loser = split(scene, &mut writers)?;
        let winner = 1 - loser;
        ensure!(
            scene.writable_paths(loser, VOLUMES[loser])? == 0,
            "the loser can write"
        );
        scene.guests[loser].fails("systemctl restart ringfence-readmit")?;
        // The record of the boot is out of date if the unit has failed in the boot that was fenced.
        let refusal = scene.guests[loser].run(
            "cd /proc/sys/kernel/random; cat uuid > /run/boot; mount --bind /run/boot boot_id && \
             fence_ringfence $(cut -d= -f2- /etc/ringfence/readmit.env) --action=readmit; umount boot_id")?;
        ensure!(
            refusal.text.contains("has not rebooted"),
            "{}",
            refusal.text
        );
        ensure!(
            fenced(scene)? == [loser],
            "a restart of the unit has lifted the fence"
        );

        scene.reboot(loser)?;
        scene.connect(loser, &VOLUMES)?;
        pacemaker::start_in(scene, loser)?;
        pacemaker::wait_until(
            scene,
            loser,
            "crm_mon -1 | grep -q 'partition WITHOUT quorum'",
        )?;
        // Without a quorum, Pacemaker unfences its own node. It starts no resource, and fences no other node.
        pacemaker::wait_until_idle(scene, loser)?;
        scene.guests[loser].fails("crm_mon -1 | grep Started")?;
        ensure!(
            fenced(scene)?.is_empty(),
            "a member is fenced after the loser's reboot"
        );
        writers[winner].longest_pause(&mut scene.guests[winner])?;
        scene.split(1, false)?;
        wait_for_keys(scene)?;
        writers[winner].longest_pause(&mut scene.guests[winner])?;
        writers[loser] = start_writer(scene, loser)?;

        let delay = format!("{}:60s", scene.guests[loser].name);
        scene.guests[winner].ok(&format!("crm_resource --resource fence --set-parameter pcmk_delay_base --parameter-value {delay}"))?;
        wait_for_keys(scene)?;
        let mut second_split = |scene: &mut Scene| {
            // The agents give up at a dead path that Linux has not noticed yet.
            for (writer, guest) in writers.iter_mut().zip(&mut scene.guests) {
                writer.longest_pause(guest)?;
            }
            ensure!(
                split(scene, &mut writers)? == winner,
                "the delayed node has won"
            );
            scene.guests[winner].kill()?;
            scene
                .active()?
                .cli_ok(&["unfence", "shared", &scene.guests[winner].name])
        };
        if agent == "fence_mpath" {
            scene.fail_over(second_split)?;
        } else {
            scene.fail_over(|_| Ok(()))?;
            // fence_scsi reads the keys through each path, and gives up at a dead one.
            for index in 0..2 {
                for volume in VOLUMES {
                    let works = format!(
                        "(for path in $(lsblk -lnsp -o NAME {}); do sg_turs $path || exit; done)",
                        scene.map(volume)?
                    );
                    scene.guests[index].wait_until(&works, 60, "multipath -ll")?;
                }
            }
            second_split(scene)?;
        }
        Ok(format!(
            "each node has won one split with {agent}, and no winner had an I/O error"
        ))
    })
}

fn set_up(context: &Context, scene: &mut Scene, agent: &str) -> Result<()> {
    let servers = pacemaker::open_agent_ports(context, scene)?;
    let guide = Guide::read("pacemaker.md")?.with(&[
        ("10.0.1.11,10.0.1.12", &servers),
        ("data=100G --disk logs=10G", "data=8M --disk logs=8M"),
        ("iqn.2026-11.com.example:node1", &scene.guests[0].initiator),
        ("iqn.2026-11.com.example:node2", &scene.guests[1].initiator),
        ("node1", "guest1"),
        ("node2", "guest2"),
    ])?;
    guide.follow(scene, "One winner in a split")?;
    let guide = guide.with(&[
        ("$DATA", &scene.map(VOLUMES[0])?),
        ("$LOGS", &scene.map(VOLUMES[1])?),
    ])?;
    for index in 0..2 {
        scene.connect(index, &VOLUMES)?;
        scene.guests[index].put(
            "/usr/lib/systemd/system/ringfence-readmit.service",
            "644",
            UNIT,
        )?;
    }
    guide.follow(scene, "Readmit a node after its reboot")?;
    pacemaker::configure(scene)?;
    pacemaker::start(scene)?;
    // An agent starts up to a hundred programs, which is slow under emulation.
    scene.guests[0].ok("crm_attribute --name stonith-timeout --update 180s")?;
    guide.follow(scene, agent)?;
    wait_for_keys(scene)?;
    scene.correction(0, 0, "no-watchdog")?;
    if agent == "fence_scsi" {
        return scene.correction(0, 0, "agent-needs-all-paths").map(drop);
    }
    let (_, disks) = scene.check(0)?;
    ensure!(
        items(&disks).all(|it| it["can_be_fenced"] == "yes"),
        "{disks:#}"
    );
    Ok(())
}

fn start_writer(scene: &mut Scene, index: usize) -> Result<Writer> {
    let map = scene.map(VOLUMES[index])?;
    Writer::start_slow(&mut scene.guests[index], &map)
}

/// Waits until Pacemaker has unfenced both nodes.
fn wait_for_keys(scene: &mut Scene) -> Result<()> {
    let last = scene.map(VOLUMES[1])?;
    pacemaker::wait_until(
        scene,
        0,
        &format!("sg_persist -n -k {last} | grep -q ' 2 registered'"),
    )?;
    pacemaker::wait_for_both(scene)
}

/// Cuts the cluster's network, and waits until the agents of both nodes have run. Returns the loser.
fn split(scene: &mut Scene, writers: &mut [Writer; 2]) -> Result<usize> {
    scene.guests[0].ok("stonith_admin --history '*' --cleanup --broadcast")?;
    scene.split(1, true)?;
    let history = |status: &str| {
        format!(
            "stonith_admin --history '*' --output-as xml -V | grep -E 'action=.(off|reboot)' | grep -E 'status=.({status})'"
        )
    };
    for index in 0..2 {
        pacemaker::wait_until(scene, index, &history("success|failed"))?;
    }
    let losers = fenced(scene)?;
    let [loser] = losers[..]
        .try_into()
        .with_context(|| format!("the fenced members are {losers:?}"))?;
    pacemaker::wait_for_fence(scene, loser)?;
    scene.guests[loser].fails(&history("success"))?;
    writers[1 - loser].longest_pause(&mut scene.guests[1 - loser])?;
    Ok(loser)
}

/// The indexes of the fenced guests.
fn fenced(scene: &Scene) -> Result<Vec<usize>> {
    let domain: Value = scene.active()?.cli_json(&["domain", "show", "shared"])?;
    Ok((0..2)
        .filter(|it| domain["members"][it]["fence"].is_object())
        .collect())
}
