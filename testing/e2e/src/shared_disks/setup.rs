//! What must be refused or noticed when servers are set up, on computers with networks and identities of their own.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use tools::daemon::Daemon;
use tools::process::{command, run as run_command};

use super::guest::TARGET;
use super::lab::{A, B, Lab};
use super::network::{POOL_ADDRESS, POOL_ADDRESS_6};
use super::{DEVICES, NAMES};
use crate::context::Context;
use crate::targets::Target;
use crate::targets::tgt::Tgt;

/// Runs the checks.
///
/// # Errors
/// Something was accepted that must not be, or the other way round.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("setup")?;
    let mut lab = Lab::start(context.ringfence()?, &folder, "own")?;
    let checked = addresses(&mut lab)
        .and_then(|()| clone(&lab))
        .and_then(|()| late_carrier(&mut lab));
    checked.with_context(|| lab.logs())?;
    drop(lab);
    let mut lab = Lab::without_pool(context.ringfence()?, &folder, "tgt")?;
    on_tgt(&mut lab).with_context(|| lab.logs())?;
    Ok("addresses in use, a cloned computer, a carrier that returns, LUNs of tgt".to_owned())
}

fn refused(daemon: &Daemon, arguments: &[&str], words: &str) -> Result<()> {
    let ended = daemon.cli_finish(arguments)?;
    let text = ended.text();
    ensure!(
        ended.code == 6 && text.contains(words),
        "{arguments:?} exited with {}: {text}",
        ended.code
    );
    Ok(())
}

/// An address in use is refused. An IPv6 pool address serves guests, and is never the source of the server's own connections.
fn addresses(lab: &mut Lab) -> Result<()> {
    let server = &lab.servers[A];
    for (address, words) in [
        ("10.79.0.12", "server b"),
        ("fd79::12", "server b"),
        ("10.79.1.11", "this server"),
        ("10.79.0.1", "hardware address"),
        ("fd79::1", "hardware address"),
    ] {
        refused(server, &["pool", "address", "add", address], words)?;
    }
    let loopback = server.cli_finish(&["pool", "address", "add", "127.0.0.9"])?;
    let text = loopback.text();
    ensure!(text.contains("it is a loopback address"), "{text}");
    server.cli_ok(&["pool", "address", "add", &POOL_ADDRESS_6.to_string()])?;
    // The pool address has the longest prefix in common with this one.
    let route = [
        "-n",
        &lab.network.of_server(NAMES[A]),
        "route",
        "get",
        "fd79::101",
    ];
    let route = run_command(&mut command("ip", route))?;
    ensure!(
        route.contains("src fd79::11 "),
        "the server's connections go {route}"
    );
    lab.portals.push(SocketAddr::from((POOL_ADDRESS_6, 3260)));
    lab.use_volumes()
}

/// A computer with the initiator name of a server cannot join.
fn clone(lab: &Lab) -> Result<()> {
    let disk = |lun| format!("iscsi://{}:3260/{TARGET}/0", Lab::target_ip(lun));
    let disks: Vec<String> = (0..DEVICES.len()).map(disk).collect();
    let disks: Vec<&str> = disks.iter().map(String::as_str).collect();
    for computer in [A, B] {
        let portal = SocketAddr::from(([127, 0, 0, 1], 3260));
        let clone = lab.start_daemon(&format!("clone{computer}"), computer, portal)?;
        let words = format!("initiator name of {}", NAMES[computer]);
        refused(&clone, &[&["pool", "join"], &disks[..]].concat(), &words)?;
    }
    lab.wait_until_well().map(drop)
}

/// Both servers lose the guests' network. The pool stays, CRITICAL on both, until the standby alone has a carrier again.
fn late_carrier(lab: &mut Lab) -> Result<()> {
    lab.network.plug(NAMES[B], &["front"], false)?;
    lab.wait_until(A, "the standby to go silent", |said| !said.automatic)?;
    lab.network.plug(NAMES[A], &["front"], false)?;
    for server in [A, B] {
        lab.wait_until(server, "CRITICAL", |said| {
            said.level == "critical"
                && said.serving == Some(A)
                && said
                    .words
                    .contains("server a is active, and its interface front")
        })?;
    }
    lab.network.plug(NAMES[B], &["front"], true)?;
    lab.wait_until(B, "server b to serve", |said| said.serving == Some(B))?;
    lab.use_volumes()
}

/// tgt has reservations but no PREEMPT AND ABORT: its LUNs need a fence agent, and the pool keeps working across a restart.
fn on_tgt(lab: &mut Lab) -> Result<()> {
    let portal = lab.network.storage_portal();
    let mut tgt = Tgt::new(&lab.path("t"), vec![portal])?.in_namespace(&lab.network.of_storage());
    tgt.start()?;
    let mut disks = Vec::new();
    for device in DEVICES {
        let lun = tgt.create_volume(device, 64, 512)?;
        let disk = format!("iscsi://{portal}/{}/{lun}", tgt.name());
        lab.servers[A].cli_ok(&["device", "add", device, &disk])?;
        disks.push(disk);
    }
    lab.servers[A].cli_ok(&["pool", "address", "add", &POOL_ADDRESS.to_string()])?;
    lab.add_volume("v", &["--mirrors", "2"])?;
    let disks: Vec<&str> = disks.iter().map(String::as_str).collect();
    lab.servers[B].cli_ok(&[&["pool", "join"], &disks[..]].concat())?;
    lab.wait_until(A, "the call for a fence agent", |said| {
        said.level == "warning" && !said.automatic && said.words.contains("no fence agent")
    })?;
    lab.use_volumes()?;
    lab.servers[A].kill()?;
    lab.wait_until(B, "CRITICAL", |said| {
        said.level == "critical" && said.words.contains("no server is active, as far")
    })?;
    // The refusal agrees with health, and does not name the dead server as the active one.
    refused(&lab.servers[B], &["volume", "list"], "no server is active")?;
    lab.servers[B].cli_ok(&["head", "take-over", "--dead", NAMES[A], "--yes"])?;
    lab.use_volumes()?;
    refused(&lab.servers[B], &["head", "remove", NAMES[A]], "--dead")?;
    lab.servers[B].cli_ok(&["head", "remove", NAMES[A], "--dead"])?;
    lab.use_volumes()
}
