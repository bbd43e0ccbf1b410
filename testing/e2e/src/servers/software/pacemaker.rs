//! A Pacemaker cluster of two guests.

use anyhow::{Result, ensure};

use super::guide::Guide;
use super::lab::Scene;
use crate::cluster::certificates;
use crate::context::Context;

/// Configures the cluster `shared` of the worked example.
pub fn configure(scene: &mut Scene) -> Result<()> {
    // The image has the package sbd, which would start with Corosync and arm the watchdog.
    scene.each("systemctl disable sbd")?;
    Guide::read("postgresql.md")?.follow(scene, "The cluster")?;
    let files = scene.guests[0].ok("tar -C /etc -cz corosync | base64")?;
    scene.guests[1]
        .ok(&format!(
            "echo '{files}' | base64 -d | tar -C /etc -xz && sync"
        ))
        .map(drop)
}

/// Starts the cluster, and waits for both members.
pub fn start(scene: &mut Scene) -> Result<()> {
    (0..2).try_for_each(|index| start_in(scene, index))?;
    wait_for_both(scene)
}

/// Starts Pacemaker in one guest. Its daemons allow each other only seconds for that, so nothing else runs meanwhile.
pub fn start_in(scene: &mut Scene, index: usize) -> Result<()> {
    let log = scene.guests[index].ok(
        "set -e; log=/var/log/pacemaker/pacemaker.log; rm -f $log; systemctl start pacemaker
         until grep -qs 'fencer successfully started' $log; do sleep 5; done; grep pacemaker-fenced $log",
    )?;
    ensure!(
        !log.contains("error: Could not connect to the CIB manager"),
        "this computer is too busy: Pacemaker's fencer has given up waiting for its configuration\n{log}"
    );
    Ok(())
}

/// Waits until both guests are members, and Pacemaker has nothing left to do.
pub fn wait_for_both(scene: &mut Scene) -> Result<()> {
    wait_until(scene, 0, "crm_mon -1 | grep -q 'Online: . guest1 guest2 '")?;
    wait_until_idle(scene, 0)?;
    scene.say("the cluster has both members");
    Ok(())
}

/// Waits until Pacemaker has nothing left to do in the partition of a guest.
pub fn wait_until_idle(scene: &mut Scene, index: usize) -> Result<()> {
    wait_until(
        scene,
        index,
        "crmadmin -S $(crmadmin -Dq) 2>&1 | grep -q S_IDLE",
    )
}

/// Waits until a resource runs on a guest.
pub fn wait_for_resource(scene: &mut Scene, index: usize, resource: &str) -> Result<()> {
    let name = scene.guests[index].name.clone();
    wait_until(
        scene,
        index,
        &format!("crm_mon -1 --show-detail | grep -q ' {resource}\\s.*Started {name}'"),
    )?;
    scene.say(&format!("{resource} runs on {name}"));
    Ok(())
}

/// Waits until the other guest reports that it has fenced this one.
pub fn wait_for_fence(scene: &mut Scene, victim: usize) -> Result<()> {
    let name = scene.guests[victim].name.clone();
    wait_until(
        scene,
        1 - victim,
        &format!(
            "stonith_admin --history {name} --output-as xml -V | grep -E 'action=.(off|reboot)' | grep -q status=.success"
        ),
    )?;
    scene.say(&format!("{name} is fenced"));
    Ok(())
}

/// No operation of a resource has failed or timed out.
pub fn check_no_failure(scene: &mut Scene, index: usize) -> Result<()> {
    let status = scene.guests[index].ok("crm_mon --output-as xml")?;
    ensure!(!status.contains("<failure "), "{status}");
    Ok(())
}

/// Pacemaker's tools take seconds under emulation, so this asks seldom.
pub fn wait_until(scene: &mut Scene, index: usize, condition: &str) -> Result<()> {
    let clue = "crm_mon -1; journalctl -p notice -n 60";
    scene.guests[index].wait_until(&format!("{condition} || ! sleep 8"), 50, clue)
}

/// Gives the servers and the guests their certificates. Returns the servers' addresses as the agent takes them.
pub fn open_agent_ports(context: &Context, scene: &mut Scene) -> Result<String> {
    let (folder, pool) = (context.folder("tls")?, &mut scene.pool);
    let addresses = pool
        .servers
        .map(|it| pool.network.server_address(it, "front").into());
    certificates::issue(context.ringfence()?, &folder, &addresses)?;
    pool.more_options = certificates::serve_arguments(&folder);
    // Health warns while only one server has these options.
    let servers = pool.servers;
    servers.iter().try_for_each(|it| pool.shut_down(*it))?;
    servers.iter().try_for_each(|it| pool.start_computer(*it))?;
    pool.wait_until_well()?;
    for name in ["node.pem", "node.key", "ca.pem"] {
        let text = std::fs::read_to_string(folder.join(name))?;
        scene.each(&format!(
            "umask 077; mkdir -p /etc/ringfence/tls; echo '{text}' | tee /etc/ringfence/tls/shared-{name} > /etc/ringfence/tls/{name}"
        ))?;
    }
    Ok(addresses.map(|it| it.to_string()).join(","))
}
