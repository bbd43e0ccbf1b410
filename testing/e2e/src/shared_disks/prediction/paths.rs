//! Cases about the way from a guest to its disk. A guest that holds a reservation writes on its real path, and is the judge.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use scsi::Lun;
use serde_json::Value;
use tools::process::{command, run};

use super::super::guest::{BLOCK, Guest, TARGET, block_with, disk};
use super::super::lab::{A, B, Lab};
use super::super::network::{HUB, Network, POOL_ADDRESS};
use super::super::{NAMES, pool_portal};
use super::{SHOWS_AFTER, until_health};
use crate::context::Context;
use crate::servers::Lab as Servers;
use crate::servers::lab::eventually;
use crate::targets::ringfence::Ringfence;

/// Runs a case on two servers with local disks and a witness. Server a serves at first.
pub(super) fn on_servers(
    context: &Context,
    name: &str,
    case: impl FnOnce(&mut Servers) -> Result<()>,
) -> Result<()> {
    let mut lab = Servers::start(context, name)?;
    case(&mut lab).map_err(|error| anyhow::anyhow!("{error:#}\n{}", lab.logs()))
}

/// Runs a case on two computers that share nothing. Computer a has a pool with one volume in a file.
pub(super) fn on_computers(
    context: &Context,
    name: &str,
    case: impl FnOnce(&mut Lab) -> Result<()>,
) -> Result<()> {
    let mut lab = Lab::without_pool(context.ringfence()?, &context.folder(name)?, name)?;
    lab.servers[A].add_device("d", "64M")?;
    lab.add_volume("v", &[])?;
    case(&mut lab).map_err(|error| anyhow::anyhow!("{error:#}\n{}", lab.logs()))
}

pub(super) fn guest_at(network: &Network, portal: SocketAddr) -> Result<Guest> {
    let mut guest = Guest::start_at(network.hub().hub()?, vec![portal])?;
    guest.check()?;
    Ok(guest)
}

fn has_pool_address(network: &Network, server: usize) -> Result<bool> {
    let listed = ["-n", &network.of_server(NAMES[server]), "address"];
    Ok(run(&mut command("ip", listed))?.contains(&format!("{POOL_ADDRESS}/")))
}

fn handovers(servers: &[Ringfence]) -> Result<usize> {
    let count = |server: &Ringfence| {
        let events = server.cli_ok(&["events", "--json", "--kind", "head-hands-over"])?;
        // Each server also has copies of the other's events.
        let own = events.lines().filter(|it| !it.contains("copied_from"));
        Ok(own.count())
    };
    servers[..2].iter().map(count).sum()
}

fn serving_computer(server: &Ringfence) -> Result<Value> {
    let computers = server.cli_json(&["machine", "list"])?;
    let mut all = computers.as_array().into_iter().flatten();
    all.find(|it| it["serving"] == true)
        .cloned()
        .context("an active server")
}

/// A guest is logged in at the first server's own address.
pub fn own_address(context: &Context, name: &str) -> Result<()> {
    const GUEST: &str = "iqn.2026-11.com.example:guest";
    on_servers(context, name, |lab| {
        lab.set_up()?;
        let (own, lun) = (lab.network.server_portal(A), Lun::default());
        let (mut local, mut moving) = (
            disk(vec![own], lun, GUEST),
            disk(vec![pool_portal()], lun, GUEST),
        );
        lab.network
            .as_guest(|| Ok(local.insist(|it| it.read(lun, 0, 1, BLOCK))?))?;
        let said = until_health(&lab.computers[A], "guests-at-own-address", true)?;
        ensure!(
            said.contains(GUEST) && said.contains(&POOL_ADDRESS.to_string()),
            "{said}"
        );
        ensure!(serving_computer(&lab.computers[A])?["survives_loss"] == false);

        // The next server misses the guest until it has logged in again.
        lab.computers[A].cli_ok(&["head", "switch", "b"])?;
        let said = until_health(&lab.computers[B], "guests-left-behind", true)?;
        ensure!(said.contains(GUEST), "{said}");
        // The old server forwards the guest, as long as it runs.
        lab.network
            .as_guest(|| Ok(local.insist(|it| it.read(lun, 0, 1, BLOCK))?))?;
        until_health(&lab.computers[B], "guests-left-behind", false)?;
        until_health(&lab.computers[B], "guests-at-own-address:a", true)?;

        // With a path at the pool address, a second path at a server's own address does no harm.
        let mut local = disk(vec![lab.network.server_portal(B)], lun, GUEST);
        let mut write = |lab: &Servers| {
            let data = Bytes::from(block_with(1));
            lab.network
                .as_guest(|| Ok(moving.insist(|it| it.write(lun, 0, data.clone(), BLOCK, false))?))
        };
        write(lab)?;
        lab.network
            .as_guest(|| Ok(local.insist(|it| it.read(lun, 0, 1, BLOCK))?))?;
        lab.wait_until_well()?;
        lab.kill(B)?;
        write(lab)
    })
}

/// The guests' network of the serving server is dead, and its carrier is up. Only the guest shows the standby that its own works.
pub fn dead_network(context: &Context, name: &str) -> Result<()> {
    on_servers(context, name, |lab| {
        lab.set_up()?;
        let mut guest = guest_at(&lab.network, pool_portal())?;
        lab.network.forward(NAMES[A], "front", false)?;
        until_health(&lab.computers[A], "no answer at the pool address", true)?;
        lab.wait_until_serving(B)?;
        guest.check()?;
        until_health(&lab.computers[B], "no guest and no gateway", true)?;
        lab.network.forward(NAMES[A], "front", true)?;
        ensure!(lab.wait_until_well()?.active == B && handovers(&lab.computers)? == 1);
        guest.end().map(drop)
    })
}

/// The standby's port in the guests' network drops large packets. A guest could log in there, but could not write.
pub fn standby_mtu(context: &Context, name: &str) -> Result<()> {
    on_servers(context, name, |lab| {
        // The links use the other network.
        lab.names_links = true;
        for computer in 0..3 {
            lab.shut_down(computer)?;
            lab.start_computer(computer)?;
        }
        lab.set_up()?;
        // A virtual port does not check the size of a packet that is still to be segmented.
        lab.network
            .ip(NAMES[B], &["link", "set", "front", "gso_max_segs", "1"])?;
        let set_mtu = |mtu| lab.network.ip(HUB, &["link", "set", "b-front", "mtu", mtu]);
        set_mtu("1300")?;
        until_health(&lab.computers[B], "its large packets", true)?;
        until_health(&lab.computers[A], "its large packets", true)?;
        until_health(&lab.computers[A], "machine-loss:a", true)?;
        set_mtu("1500")?;
        lab.wait_until_well().map(drop)
    })
}

/// Guests and the gateway reach both servers, but neither server reaches the pool address on the other.
pub fn blocked_between_servers(context: &Context, name: &str) -> Result<()> {
    on_servers(context, name, |lab| {
        lab.set_up()?;
        // This address always answers. That must not count as proof for the other one.
        lab.computers[A].cli_ok(&["pool", "address", "add", "10.79.0.99"])?;
        let mut guest = guest_at(&lab.network, pool_portal())?;
        let route = |verb: &str, route: &[&str]| {
            NAMES
                .iter()
                .try_for_each(|it| lab.network.ip(it, &[&["route", verb], route].concat()))
        };
        let blocked = ["unreachable", &POOL_ADDRESS.to_string()];
        route("add", &["default", "via", "10.79.0.1"])?;
        route("add", &blocked)?;
        until_health(&lab.computers[A], "firewall", true)?;
        std::thread::sleep(SHOWS_AFTER);
        guest.check()?;
        ensure!(
            handovers(&lab.computers)? == 0,
            "the pool has left a guest that reached it"
        );

        // Without guests this looks like a dead network, but only once.
        guest.end()?;
        lab.wait_until_serving(B)?;
        until_health(&lab.computers[B], "firewall", true)?;
        std::thread::sleep(SHOWS_AFTER);
        ensure!(
            handovers(&lab.computers)? == 1,
            "the pool moves back and forth"
        );
        route("del", &blocked)?;
        lab.wait_until_well().map(drop)
    })
}

/// A small file system; gone when dropped.
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(at: PathBuf) -> Result<Self> {
        let path = at.to_str().context("a path in UTF-8")?;
        run(&mut command(
            "mount",
            ["-t", "tmpfs", "-o", "size=32M,mode=700", "none", path],
        ))?;
        Ok(Self(at))
    }

    fn fill(&self) -> Result<()> {
        let mut options = std::fs::File::options();
        let mut file = options
            .create(true)
            .append(true)
            .open(self.0.join("logs"))?;
        while file.write_all(&[1; 4096]).is_ok() {}
        Ok(())
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // The daemon may still run.
        let _ = std::process::Command::new("umount")
            .arg("--lazy")
            .arg(&self.0)
            .status();
    }
}

/// The file system of the standby's state directory is full, and the serving server dies.
pub fn state_full(context: &Context, name: &str) -> Result<()> {
    on_servers(context, name, |lab| {
        lab.shut_down(B)?;
        let state = Tmpfs::mount(lab.computers[B].state())?;
        lab.start_computer(B)?;
        lab.set_up()?;
        let mut guest = guest_at(&lab.network, pool_portal())?;
        state.fill()?;
        until_health(&lab.computers[A], "its state directory", true)?;
        // The promise is withdrawn while a disk answers late.
        eventually("the promise of a takeover", || {
            let active = serving_computer(&lab.computers[A])?;
            ensure!(active["survives_loss"] == true, "{active}");
            Ok(())
        })?;
        lab.kill(A)?;
        lab.wait_until_serving(B)?;
        guest.check()?;
        until_health(&lab.computers[B], "state-directory", true)?;

        // It has the only current copy now, so it must also start again.
        lab.kill(B)?;
        state.fill()?;
        lab.start_computer(B)?;
        lab.wait_until_serving(B)?;
        lab.start_computer(A)?;
        guest.check()?;
        std::fs::remove_file(state.0.join("logs"))?;
        lab.wait_until_well()?;
        guest.end().map(drop)
    })
}

/// The addresses that stand for a whole network are refused, whatever prefix is given with them.
pub fn broadcast_address(context: &Context, name: &str) -> Result<()> {
    on_computers(context, name, |lab| {
        for (address, words) in [
            ("10.79.0.255", "broadcast address"),
            ("10.79.0.255/16", "broadcast address"),
            ("10.79.0.127/25", "broadcast address"),
            ("10.79.0.0/24", "network address"),
            ("fd79::", "anycast address"),
        ] {
            let said =
                lab.servers[A].cli_finish(&["pool", "address", "add", address, "--force"])?;
            ensure!(
                said.code == 2 && said.text().contains(words),
                "{address}: {}",
                said.text()
            );
        }
        lab.servers[A].cli_ok(&["pool", "address", "add", "10.79.0.254", "--force"])?;
        guest_at(&lab.network, SocketAddr::from(([10, 79, 0, 254], 3260)))?
            .end()
            .map(drop)
    })
}

/// A pool with an address moves to another running computer, which has no target name of its own, and back.
pub fn export_and_import(context: &Context, name: &str) -> Result<()> {
    on_computers(context, name, |lab| {
        lab.servers[B].terminate()?;
        let portal = lab.network.server_portal(B).to_string();
        lab.servers[B].start_with(&["--portal", &portal, "--reactors", "1"], &[])?;
        let address = POOL_ADDRESS.to_string();
        lab.servers[A].cli_ok(&["pool", "address", "add", &address, "--force"])?;
        let mut guest = guest_at(&lab.network, pool_portal())?;
        guest.expect_errors(true);
        let device = lab.servers[A].path("d.img");
        let import = [
            "pool",
            "import",
            device.to_str().context("a path in UTF-8")?,
        ];

        lab.servers[A].cli_ok(&["pool", "export", "--force"])?;
        ensure!(
            !has_pool_address(&lab.network, A)?,
            "the old server keeps the address"
        );
        ensure!(lab.servers[A].cli_json(&["pool", "address", "list"])? == Value::Array(Vec::new()));
        lab.servers[B].cli_ok(&import)?;
        guest.check()?;
        ensure!(lab.servers[B].cli_json(&["status"])?["target_name"] == TARGET);
        guest.end()?;

        // An address that another computer still has is not taken from it.
        lab.servers[B].cli_ok(&["pool", "export", "--force"])?;
        let stray = |verb| {
            lab.network.ip(
                NAMES[B],
                &["address", verb, &format!("{address}/24"), "dev", "front"],
            )
        };
        stray("add")?;
        lab.servers[A].cli_ok(&import)?;
        until_health(&lab.servers[A], "has the pool address", true)?;
        ensure!(
            !has_pool_address(&lab.network, A)?,
            "both servers have the address"
        );
        lab.servers[A].cli_ok(&["pool", "address", "add", &address, "--force"])?;
        stray("del")?;
        until_health(&lab.servers[A], "has the pool address", false)?;
        guest_at(&lab.network, pool_portal())?.end().map(drop)
    })
}

/// The holder of a reservation keeps its address while other portals and pool addresses come and go.
pub fn portals_change(context: &Context, name: &str) -> Result<()> {
    on_computers(context, name, |lab| {
        let (holder, other) = (lab.network.server_portal(A), "10.79.1.11:3260");
        let restart = |lab: &mut Lab, portals: &[&str]| {
            lab.servers[A].terminate()?;
            let mut options = vec!["--head", "a", "--reactors", "1"];
            options.extend(portals.iter().flat_map(|portal| ["--portal", *portal]));
            lab.servers[A].start_with(&options, &[])
        };
        let mut guest = guest_at(&lab.network, holder)?;
        let holder = holder.to_string();
        for portals in [&[other, &holder][..], &[&holder]] {
            restart(lab, portals)?;
            guest.check()?;
        }
        guest.end()?;

        let change = |verb, ip| {
            let force: &[&str] = if verb == "add" { &["--force"] } else { &[] };
            lab.servers[A].cli_ok(&[&["pool", "address", verb, ip], force].concat())
        };
        let (first, second) = ("10.79.0.99", POOL_ADDRESS.to_string());
        change("add", first)?;
        change("add", &second)?;
        let lun = Lun::default();
        let mut member = disk(vec![pool_portal()], lun, "iqn.2026-11.com.example:member");
        lab.network
            .as_guest(|| Ok(member.insist(|it| it.register_and_ignore(lun, 7, false))?))?;
        change("remove", first)?;
        change("remove", &second)?;
        change("add", &second)?;
        let data = Bytes::from(block_with(1));
        let keys = lab.servers[A].cli_json(&["keys", "v"])?;
        ensure!(!keys["reservation"].is_null(), "anybody may write: {keys}");
        lab.network
            .as_guest(|| Ok(member.insist(|it| it.write(lun, 0, data.clone(), BLOCK, false))?))
    })
}
