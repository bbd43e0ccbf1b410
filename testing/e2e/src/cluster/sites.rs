//! A Pacemaker cluster with `fence_scsi` moves to a second site and back. Its guests find the same disks, keys and records.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail, ensure};

use super::lab::{Cluster, NODES};
use super::pacemaker::{Agent, Pacemaker};
use super::storage::Storage;
use super::story::{self, Fate, Software};
use super::{domain, records};

const VOLUMES: [&str; 2] = ["first", "second"];

/// # Errors
/// A switch fails, or a guest finds something else afterwards.
pub fn run(cluster: &mut Cluster) -> Result<()> {
    for volume in VOLUMES {
        cluster.record_volume(volume)?;
        // Linux has a new ISID for each login.
        cluster.storage.serving()?.cli_ok(&[
            "volume",
            "set",
            volume,
            "--registrants",
            "initiator",
        ])?;
    }
    domain::make(cluster, &VOLUMES)?;
    let Storage::Sites { daemons, .. } = &cluster.storage else {
        bail!("the scenario needs two sites")
    };
    let [here, there] = &**daemons;
    there.add_device("disk", "4G")?;
    let invitation = there.cli_json(&["site", "invite", "a", "--listen", "127.0.0.1:3266"])?;
    let invitation = invitation["invitation"].as_str().context("an invitation")?;
    here.cli_ok(&["site", "add", "b", "--invitation", invitation])?;
    here.cli_ok(&[
        "replica",
        "create",
        &format!("domain:{}", domain::NAME),
        "--to",
        "b",
        "--every",
        "1m",
    ])?;

    let (pacemaker, mut before) = (Pacemaker::new(cluster, Agent::Scsi), None);
    for _ in 0..2 {
        (0..NODES).try_for_each(|index| cluster.login(index))?;
        check_keys(cluster, before.as_deref())?;
        work(cluster, &pacemaker)?;
        before = Some(keys(cluster)?);
        switch(cluster)?;
    }
    cluster.login(0)?;
    check_keys(cluster, before.as_deref())?;
    cluster.guests[0].ok("iscsiadm -m node --logout")?;
    story::run(cluster, &pacemaker, &[(2, Fate::CutOff)])
}

/// The WWID, the keys with their generation, and the reservation of each disk, as a guest reads them.
fn keys(cluster: &mut Cluster) -> Result<String> {
    let paths = Vec::from_iter(cluster.disks().iter().map(|disk| disk.path.as_str())).join(" ");
    cluster.guests[0].ok(&format!("set -e; for disk in {paths}; do sg_turs $disk >/dev/null || true; /lib/udev/scsi_id -g -u $disk; sg_persist -n -k $disk; sg_persist -n -r $disk; done"))
}

fn check_keys(cluster: &mut Cluster, before: Option<&str>) -> Result<()> {
    if let Some(before) = before {
        let now = keys(cluster)?;
        ensure!(
            now == before && now.contains("Write Exclusive, registrants only"),
            "before the switch:\n{before}\nafter it:\n{now}"
        );
        cluster.say("the WWIDs, the keys and the reservations are the same");
    }
    Ok(())
}

/// Starts the cluster, lets each node continue its records, and stops it again.
fn work(cluster: &mut Cluster, pacemaker: &Pacemaker) -> Result<()> {
    for index in 0..NODES {
        records::start_witness(cluster, index)?;
        pacemaker.start(cluster, index)?;
    }
    pacemaker.wait_whole(cluster)?;
    (0..NODES).try_for_each(|index| records::start_writer(cluster, index))?;
    cluster
        .storage
        .serving()?
        .cli_ok(&["replica", "sync", domain::NAME])?;
    story::settle(cluster)?;
    for guest in &mut cluster.guests {
        guest.ok("pkill -f '[r]f-records witness'; pkill pacemakerd")?;
    }
    for guest in &mut cluster.guests {
        guest.wait_until(
            "! pgrep pacemakerd >/dev/null",
            60,
            "tail -n 30 /var/log/pacemaker/pacemaker.log",
        )?;
    }
    cluster
        .guests
        .iter_mut()
        .try_for_each(|guest| guest.ok("pkill -9 corosync").map(drop))
}

fn switch(cluster: &mut Cluster) -> Result<()> {
    let contents = |cluster: &Cluster| {
        cluster
            .record_disks()
            .iter()
            .map(|disk| cluster.read(disk))
            .collect::<Result<Vec<_>>>()
    };
    let before = contents(cluster)?;
    for guest in &mut cluster.guests {
        guest.ok("iscsiadm -m node --logout && iscsiadm -m node -o delete")?;
    }
    cluster
        .storage
        .serving()?
        .cli_ok(&["replica", "switch", domain::NAME])?;
    if let Storage::Sites { daemons, .. } = &mut cluster.storage {
        daemons.swap(0, 1);
    }
    let status = cluster.storage.serving()?.cli_json(&["status"])?;
    cluster.portal = status["portals"][0]["address"]
        .as_str()
        .context("a portal")?
        .parse::<SocketAddr>()?;
    ensure!(
        contents(cluster)? == before,
        "the volumes have other data after the switch"
    );
    cluster.say(&format!(
        "switched to {}, with the same data",
        cluster.portal
    ));
    Ok(())
}
