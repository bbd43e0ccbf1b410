//! What can go wrong in a lab, and how it is repaired.

use std::net::{SocketAddr, TcpListener};

use anyhow::{Context as _, Result};
use tools::process::wait_for;

use super::super::lab::{A, B, Lab};
use super::super::network::HUB;
use super::super::{DEVICES, NAMES, PATIENCE};
use crate::targets::Target;
use crate::vm::network::enter;

const SECRET: &str = "correct-horse-battery";

/// A fault. Servers are [`A`] and [`B`]; LUNs are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The cable of a server to this network is pulled.
    Cable(usize, &'static str),
    /// The switch drops a server's packets in the guests' network, which has a gateway. The carrier stays up.
    DeadPort(usize),
    /// A server's packets to the target of a LUN are lost.
    Path(usize, usize),
    /// The standby's grant for a LUN is `none` or `ro`.
    Grant(usize, &'static str),
    /// The target of a LUN is frozen.
    Frozen(usize),
    /// The target of a LUN is killed.
    Down(usize),
    /// The copies on a LUN have missed a write.
    Stale(usize),
    /// The standby is frozen.
    StandbyFrozen,
    /// The standby is killed.
    StandbyDown,
    /// The pool gets a second address, on an interface that the standby lacks.
    NoInterface,
    /// Another program listens at the standby's portal when the standby starts.
    PortInUse,
    /// The pool gets a volume on a new LUN, whose secret the standby lacks.
    NoSecret,
    /// The pool gets a volume on a file of the serving server.
    LocalFile,
    /// A LUN is filled up, and then the pool gets another mirror.
    Full(usize),
}

/// What a fault leaves for its repair.
#[derive(Default)]
pub struct Left {
    listener: Option<TcpListener>,
    later_lun: String,
}

fn text(path: &std::path::Path) -> Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// Gives a server a second interface to the guests, without an address.
fn add_spare(lab: &Lab, server: usize) -> Result<()> {
    let (plug, there) = (
        format!("{}-spare", NAMES[server]),
        lab.network.of_server(NAMES[server]),
    );
    lab.network.ip(
        HUB,
        &[
            "link", "add", &plug, "type", "veth", "peer", "name", "spare", "netns", &there,
        ],
    )?;
    lab.network
        .ip(HUB, &["link", "set", &plug, "master", "front", "up"])?;
    lab.network
        .ip(NAMES[server], &["link", "set", "spare", "up"])
}

fn route(lab: &Lab, verb: &str, server: usize, lun: usize) -> Result<()> {
    lab.network.ip(
        NAMES[server],
        &["route", verb, "blackhole", &Lab::target_ip(lun)],
    )
}

fn grant(lab: &Lab, lun: usize, access: &str) -> Result<()> {
    lab.targets[lun]
        .cli_ok(&["grant", "disk", &Lab::initiator(B), access])
        .map(drop)
}

impl Fault {
    /// Makes it happen.
    pub fn begin(self, lab: &mut Lab, left: &mut Left) -> Result<()> {
        match self {
            Fault::Cable(server, network) => lab.network.plug(NAMES[server], &[network], false),
            Fault::DeadPort(server) => {
                for name in NAMES {
                    lab.network
                        .ip(name, &["route", "add", "default", "via", "10.79.0.1"])?;
                }
                lab.network.forward(NAMES[server], "front", false)
            }
            Fault::Path(server, lun) => route(lab, "add", server, lun),
            Fault::Grant(lun, access) => grant(lab, lun, access),
            Fault::Frozen(lun) => lab.targets[lun].pause(true),
            Fault::Down(lun) => lab.targets[lun].kill(),
            Fault::Stale(lun) => {
                lab.servers[A].fail_device(DEVICES[lun])?;
                lab.use_volumes()
            }
            Fault::StandbyFrozen => lab.servers[B].pause(true),
            Fault::StandbyDown => lab.servers[B].kill(),
            Fault::NoInterface => {
                add_spare(lab, A)?;
                lab.network
                    .ip(HUB, &["address", "add", "10.79.2.1/24", "dev", "front"])?;
                lab.servers[A].cli_ok(&[
                    "pool",
                    "address",
                    "add",
                    "10.79.2.100/24",
                    "--interface",
                    "spare",
                ])?;
                lab.portals.push(SocketAddr::from(([10, 79, 2, 100], 3260)));
                Ok(())
            }
            Fault::PortInUse => {
                lab.servers[B].kill()?;
                let namespace =
                    std::fs::File::open(format!("/run/netns/{}", lab.network.of_server(NAMES[B])))?;
                let portal = lab.network.server_portal(B);
                // The kernel closes the sockets of a ring a moment after its process has ended.
                let bind = move || {
                    wait_for("the standby's port", PATIENCE, || {
                        TcpListener::bind(portal).ok()
                    })
                };
                let listen = move || enter(&namespace).and_then(|()| bind());
                left.listener = Some(
                    std::thread::spawn(listen)
                        .join()
                        .ok()
                        .context("a panic")??,
                );
                lab.servers[B].start()
            }
            Fault::NoSecret => {
                left.later_lun = lab.add_target(Some(("heads", SECRET)))?;
                let file = lab.secret_file("secret", SECRET)?;
                lab.servers[A].cli_ok(&[
                    "device",
                    "add",
                    "later",
                    &left.later_lun,
                    "--secret-file",
                    text(&file)?,
                ])?;
                lab.add_volume("late", &["--on", "later"])?;
                lab.use_volumes()
            }
            Fault::LocalFile => {
                // Both servers see the same file system here, but the lock of server a keeps server b from the file.
                let file = lab.path("local.img");
                lab.servers[A].cli_ok(&[
                    "device",
                    "add",
                    "local",
                    text(&file)?,
                    "--size",
                    "64M",
                    "--force",
                ])?;
                lab.servers[A]
                    .cli_ok(&["volume", "create", "local", "--size", "4M", "--on", "local"])
                    .map(drop)
            }
            Fault::Full(lun) => {
                let create = |mib: u64| {
                    let (name, size) = ("filler".to_owned(), format!("{mib}M"));
                    lab.servers[A].cli_ok(&[
                        "volume",
                        "create",
                        &name,
                        "--size",
                        &size,
                        "--on",
                        DEVICES[lun],
                    ])
                };
                let free =
                    lab.servers[A].cli_json(&["device", "show", DEVICES[lun]])?["free_bytes"]
                        .as_u64();
                let free_mib = free.context("the free space")? >> 20;
                let filled = (1..=free_mib).rev().take(8).any(|mib| create(mib).is_ok());
                anyhow::ensure!(filled, "{} takes no volume of its size", DEVICES[lun]);
                lab.add_volume("late", &["--mirrors", "2"])?;
                lab.use_volumes()
            }
        }
    }

    /// Ends it, as an administrator would. Server a still serves, unless the fault is in its network.
    pub fn end(self, lab: &mut Lab, left: &mut Left) -> Result<()> {
        match self {
            Fault::Cable(server, network) => lab.network.plug(NAMES[server], &[network], true),
            Fault::DeadPort(server) => lab.network.forward(NAMES[server], "front", true),
            Fault::Path(server, lun) => route(lab, "del", server, lun),
            Fault::Grant(lun, _) => grant(lab, lun, "rw"),
            Fault::Frozen(lun) => lab.targets[lun].pause(false),
            Fault::Down(lun) => lab.targets[lun].start(),
            Fault::Stale(lun) => lab.servers[A]
                .cli_ok(&["device", "online", DEVICES[lun]])
                .map(drop),
            Fault::StandbyFrozen => lab.servers[B].pause(false),
            Fault::StandbyDown => lab.servers[B].start(),
            Fault::NoInterface => add_spare(lab, B),
            Fault::PortInUse => {
                left.listener = None;
                Ok(())
            }
            Fault::NoSecret => {
                let file = lab.path("secret");
                lab.servers[B]
                    .cli_ok(&[
                        "pool",
                        "join",
                        &left.later_lun,
                        "--secret-file",
                        text(&file)?,
                    ])
                    .map(drop)
            }
            Fault::LocalFile => {
                let server = &lab.servers[A];
                server.cli_ok(&["volume", "delete", "local", "--yes"])?;
                wait_for("the removal of the file", PATIENCE, || {
                    server.cli_ok(&["device", "remove", "local"]).ok()
                })
                .map(drop)
            }
            Fault::Full(_) => {
                let volumes = lab.servers[A].cli_json(&["volume", "list"])?;
                let names = volumes
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(|volume| volume["name"].as_str());
                for name in names.filter(|name| name.starts_with("filler")) {
                    lab.servers[A].cli_ok(&["volume", "delete", name, "--yes"])?;
                }
                Ok(())
            }
        }
    }
}
