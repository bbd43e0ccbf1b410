//! Sets up a site as the manual describes it.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::rc::Rc;

use anyhow::{Context, Result};
use serde_json::json;

use super::{
    Disk, HistoryVerdict, ISCSI_PORT, NVME_PORT, Product, Server, Site, SitePlan, Topology,
    addresses, eventually,
};

const ARRAY_TARGET: &str = "iqn.2026-11.com.example:array";
/// The names of each site, its two servers, its witness and its array.
const NAMES: [[&str; 5]; 2] = [
    ["east", "a", "b", "c", "array"],
    ["west", "x", "y", "z", "array2"],
];

pub(super) async fn site(
    number: usize,
    plan: &SitePlan,
    product: &Product,
    verdict: &Rc<HistoryVerdict>,
) -> Result<Site> {
    let names = NAMES[number];
    let target_name = format!("iqn.2026-11.com.example:{}", names[0]);
    let addresses_of = |place: usize| addresses((10 * (number + 1) + place) as u8);
    let computer = |place: usize, target: &str, listeners: &[&str]| {
        let addresses = &addresses_of(place)[..plan.networks];
        let mut line = format!(
            "serve --io epoll --smartctl off --reactors {} --target-name {target}",
            plan.reactors
        );
        let is_server = place <= 2;
        let listening = if is_server {
            plan.served_networks()
        } else {
            plan.networks
        };
        for option in listeners {
            line.extend(
                addresses[..listening]
                    .iter()
                    .map(|it| format!(" {option} {it}")),
            );
        }
        Server::new(names[place], addresses, line, product, verdict)
    };
    let (count, listeners): (_, &[_]) = match plan.topology {
        Topology::Single => (1, &["--portal", "--nvme"]),
        Topology::LocalDisks => (2, &["--portal", "--nvme", "--link"]),
        Topology::SharedDisks => (2, &["--portal", "--nvme"]),
    };
    let mut site = Site {
        name: names[0],
        plan: plan.clone(),
        servers: (1..=count)
            .map(|place| computer(place, &target_name, listeners))
            .collect(),
        witness: (plan.topology == Topology::LocalDisks)
            .then(|| computer(3, &target_name, &["--link"])),
        array: (plan.topology == Topology::SharedDisks)
            .then(|| computer(4, ARRAY_TARGET, &["--portal"])),
        pool_address: plan.pool_address.then(|| addresses_of(0)[0]),
        target_name,
        disks: Vec::new(),
        last_active: Cell::new(0),
    };
    site.computers().for_each(Server::start);
    for computer in site.computers() {
        wait_for_daemon(computer).await?;
    }
    site.disks = match (&site.witness, &site.array) {
        (Some(witness), _) => local_disks(&site, witness).await?,
        (_, Some(array)) => shared_disks(&site, array).await?,
        _ => {
            add_disks(
                &site.servers[0],
                &site.servers[0],
                plan.disks,
                plan.disk_bytes,
            )
            .await?
        }
    };
    if plan.topology != Topology::Single {
        site.wait_for_standby().await?;
    }
    if let Some(address) = site.pool_address {
        add_address(&site, address).await?;
    }
    Ok(site)
}

async fn wait_for_daemon(server: &Server) -> Result<()> {
    let answers = async || {
        Ok(server
            .request(json!({"op": "device-list"}))
            .await
            .map(drop)?)
    };
    eventually("the daemon answers", answers).await
}

async fn add_disks(
    active: &Server,
    owner: &Rc<Server>,
    count: usize,
    bytes: u64,
) -> Result<Vec<Disk>> {
    let mut disks = Vec::new();
    for number in 1..=count {
        let (name, path) = (
            format!("{}{number}", owner.name),
            format!("/d{number}/disk"),
        );
        let file = owner.host.create_file(&path, &[]);
        file.set_size(bytes);
        let other = (owner.name != active.name).then_some(&owner.name);
        let request = json!({"op": "device-add", "name": name, "path": path, "head": other});
        active.request(request).await.context("device add")?;
        let server = Rc::clone(owner);
        disks.push(Disk {
            name,
            server,
            path,
            lun: None,
            file,
        });
    }
    Ok(disks)
}

async fn local_disks(site: &Site, witness: &Rc<Server>) -> Result<Vec<Disk>> {
    let (first, second, plan) = (&site.servers[0], &site.servers[1], &site.plan);
    let mut disks = add_disks(first, first, plan.disks, plan.disk_bytes).await?;
    for (invited, is_witness) in [(second, false), (witness, true)] {
        let request = json!({"op": "head-invite", "witness": is_witness, "valid_seconds": 3600});
        let reply = first.request(request).await.context("server invite")?;
        let invitation = reply["invitation"].as_str().context("no invitation")?;
        let join = format!("server join --invitation {invitation}");
        invited.command(&join).await.context("server join")?;
    }
    disks.extend(add_disks(first, second, plan.disks, plan.disk_bytes).await?);
    Ok(disks)
}

async fn shared_disks(site: &Site, array: &Rc<Server>) -> Result<Vec<Disk>> {
    let bytes = site.plan.disk_bytes;
    let mut disks = add_disks(array, array, site.plan.disks, 2 * bytes).await?;
    let mut join = "server join".to_owned();
    for (lun, Disk { name, lun: url, .. }) in disks.iter_mut().enumerate() {
        let create = json!({
            "op": "volume-create", "name": name, "size_bytes": bytes, "on": [name], "lun": lun,
            "checksums": false, "grants": {"*": "rw"},
        });
        array.request(create).await.context("volume create")?;
        let path = format!("iscsi://{}/{ARRAY_TARGET}/{lun}", array.host.addresses()[0]);
        let add = json!({"op": "device-add", "name": name, "path": path});
        site.servers[0].request(add).await.context("device add")?;
        join = format!("{join} {path}");
        *url = Some(path);
    }
    site.servers[1]
        .command(&join)
        .await
        .context("server join")?;
    Ok(disks)
}

async fn add_address(site: &Site, address: Ipv4Addr) -> Result<()> {
    let add = json!({"op": "pool-address-add", "address": address, "tcp_port": ISCSI_PORT, "nvme_port": NVME_PORT});
    site.request(add).await.context("pool address add")?;
    Ok(())
}
