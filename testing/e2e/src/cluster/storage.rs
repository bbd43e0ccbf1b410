//! What the guests of a cluster connect to: one daemon, two sites, two servers, or two servers with a witness. Where there are
//! two servers, the one that serves dies while a node is fenced.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use tools::daemon::{Daemon, TARGET_NAME};

use super::watch::Place;
use crate::context::Context;
use crate::servers;
use crate::shared_disks::{self, Blow, pool_portal};
use crate::targets::Target;
use crate::targets::ringfence::Ringfence;
use crate::vm::network::{self, Network, Seat};

const FOLDER: &str = "target";

/// The kinds of [`Storage`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// See [`Storage::Daemon`].
    Daemon,
    /// See [`Storage::Sites`].
    Sites,
    /// See [`Storage::SharedDisks`].
    SharedDisks,
    /// See [`Storage::Servers`].
    Servers,
}

/// The daemons, with the network that the guests are on.
pub enum Storage {
    /// One.
    Daemon {
        /// It.
        daemon: Box<Ringfence>,
        /// Where it keeps its devices.
        folder: PathBuf,
        /// The guests' network.
        network: Network,
    },
    /// Two daemons with a pool each.
    Sites {
        /// The one that serves, and the other one.
        daemons: Box<[Ringfence; 2]>,
        /// The guests' network.
        network: Network,
    },
    /// Two servers that share disks of a third computer.
    SharedDisks(Box<shared_disks::Cluster>),
    /// Two servers with local disks, and a witness.
    Servers {
        /// The computers.
        lab: Box<servers::Lab>,
        /// The server that has no power.
        lost: Option<usize>,
    },
}

impl Storage {
    /// Where the guests find it.
    pub fn portal(kind: Kind) -> SocketAddr {
        match kind {
            Kind::Daemon | Kind::Sites => network::portal(0),
            Kind::SharedDisks | Kind::Servers => pool_portal(),
        }
    }

    /// Starts what there is to be, with these arguments for whoever serves.
    ///
    /// # Errors
    /// A daemon does not start.
    pub fn start(context: &Context, folder: &Path, kind: Kind, arguments: &[&str]) -> Result<Self> {
        let folder = folder.join(FOLDER);
        if kind == Kind::Servers {
            let lab = Box::new(servers::Lab::start(context, "servers")?);
            lab.set_up_pool().with_context(|| lab.logs())?;
            return Ok(Self::Servers { lab, lost: None });
        }
        if kind == Kind::SharedDisks {
            let servers = shared_disks::Cluster::start(context, &folder, arguments)?;
            return Ok(Self::SharedDisks(Box::new(servers)));
        }
        let network = Network::create()?;
        let portals = vec![Self::portal(kind)];
        let mut daemon = Ringfence::new(context.ringfence()?, &folder, portals)?
            .in_namespace(network.name())
            .with_arguments(arguments);
        daemon.start()?;
        if kind == Kind::Sites {
            let portals = vec![SocketAddr::new(Self::portal(kind).ip(), 3270)];
            let mut other = Ringfence::new(context.ringfence()?, &folder.join("other"), portals)?
                .in_namespace(network.name());
            other.start()?;
            return Ok(Self::Sites {
                daemons: Box::new([daemon, other]),
                network,
            });
        }
        Ok(Self::Daemon {
            daemon: Box::new(daemon),
            folder,
            network,
        })
    }

    /// All daemons that may serve.
    pub fn daemons(&self) -> Vec<&Daemon> {
        match self {
            Self::Daemon { daemon, .. } => vec![daemon],
            Self::Sites { daemons, .. } => vec![&daemons[0]],
            Self::SharedDisks(servers) => {
                servers.servers().iter().map(|server| &**server).collect()
            }
            Self::Servers { lab, .. } => lab
                .servers
                .iter()
                .map(|server| &*lab.computers[*server])
                .collect(),
        }
    }

    /// The name of the target.
    pub fn target_name(&self) -> &'static str {
        match self {
            Self::Daemon { .. } | Self::Sites { .. } | Self::SharedDisks(_) => TARGET_NAME,
            Self::Servers { .. } => shared_disks::guest::TARGET,
        }
    }

    /// The one that serves.
    ///
    /// # Errors
    /// None does.
    pub fn serving(&self) -> Result<&Daemon> {
        match self {
            Self::Daemon { daemon, .. } => Ok(daemon),
            Self::Sites { daemons, .. } => Ok(&daemons[0]),
            Self::SharedDisks(servers) => Ok(servers.server()?),
            // A standby passes commands on to the serving server.
            Self::Servers { lab, lost } => {
                Ok(&lab.computers[lost.map_or(lab.servers[0], |lost| lab.other_server(lost))])
            }
        }
    }

    /// The network of the guests.
    pub fn network(&self) -> &Network {
        match self {
            Self::Daemon { network, .. } | Self::Sites { network, .. } => network,
            Self::SharedDisks(servers) => servers.network().hub(),
            Self::Servers { lab, .. } => lab.network.hub(),
        }
    }

    /// The place of a guest, from 1: a way to the storage, and one to the others.
    ///
    /// # Errors
    /// The kernel refuses an interface.
    pub fn seat(&self, guest: u8) -> Result<Seat> {
        match self {
            Self::Daemon { network, .. } | Self::Sites { network, .. } => {
                network.cluster_seat(guest)
            }
            Self::SharedDisks(servers) => self
                .network()
                .join_cluster(guest, servers.network().seat(guest)?),
            Self::Servers { lab, .. } => {
                self.network().join_cluster(guest, lab.network.seat(guest)?)
            }
        }
    }

    /// Makes a volume that everybody may use; its LUN.
    ///
    /// # Errors
    /// The daemon refuses.
    pub fn create_volume(&mut self, name: &str, size_mib: u32) -> Result<u16> {
        match self {
            Self::Daemon { daemon, .. } => daemon.create_volume(name, size_mib, 512),
            Self::Sites { daemons, .. } => daemons[0].create_volume(name, size_mib, 512),
            Self::SharedDisks(_) | Self::Servers { .. } => {
                let (server, size) = (self.serving()?, format!("{size_mib}M"));
                let created = server.cli_json(&["volume", "create", name, "--size", &size])?;
                server.cli_ok(&["grant", name, "*", "rw"])?;
                let lun = created["lun"].as_u64().context("a LUN")?;
                Ok(u16::try_from(lun)?)
            }
        }
    }

    /// Where the data of a volume lies in files of this computer, while this one of the [daemons](Self::daemons) serves.
    ///
    /// # Errors
    /// The daemon says something else than that.
    pub fn place(&self, volume: &str, daemon: usize) -> Result<Place> {
        let mut map = self.serving()?.cli_json(&["volume", "map", volume])?;
        match self {
            Self::Servers { lab, .. } => {
                // The other copy is stale while its server is down.
                let server = lab.servers[daemon];
                let extents = map["extents"].as_array_mut().context("a map has extents")?;
                extents.retain(|extent| {
                    extent["device"]
                        .as_str()
                        .is_some_and(|name| name.starts_with(servers::NAMES[server]))
                });
                Place::new(volume, &map, |device| {
                    lab.computers[server].path(&format!("{device}.img"))
                })
            }
            Self::Sites { daemons, .. } => Place::new(volume, &map, |device| {
                daemons[0].path(&format!("{device}.img"))
            }),
            Self::Daemon { folder, .. } => {
                Place::new(volume, &map, |device| folder.join(format!("{device}.img")))
            }
            Self::SharedDisks(servers) => {
                // The device is named where its file will be: it is a volume of the daemon below.
                let place = Place::new(volume, &map, |device| PathBuf::from(device))?;
                place.through(|device| {
                    let name = device.to_str().context("a name")?;
                    let (daemon, disk) = servers.below(name).context("a device of the servers")?;
                    let map = daemon.cli_json(&["volume", "map", disk])?;
                    let folder = daemon.state().with_file_name("");
                    Place::new(disk, &map, |device| folder.join(format!("{device}.img")))
                })
            }
        }
    }

    /// Where there are two servers, the one that serves dies and the other takes over. A server on shared disks returns at once.
    /// A server stays down until [`Self::restore`]. Returns whether a server has died.
    ///
    /// # Errors
    /// The other server does not take over.
    pub fn lose_server(&mut self) -> Result<bool> {
        match self {
            Self::Daemon { .. } | Self::Sites { .. } => return Ok(false),
            Self::SharedDisks(servers) => servers.strike(Blow::Kill, || ())?,
            Self::Servers { lab, lost } => {
                let roles = lab.wait_until_well()?;
                lab.power_off(roles.active)?;
                *lost = Some(roles.active);
                println!(
                    "         server {} has lost power",
                    servers::NAMES[roles.active]
                );
                lab.wait_until_serving(roles.standby)?;
            }
        }
        Ok(true)
    }

    /// Starts a server that is down, and waits until its copies are current.
    ///
    /// # Errors
    /// They do not become current.
    pub fn restore(&mut self) -> Result<()> {
        if let Self::Servers { lab, lost } = self
            && let Some(server) = lost.take()
        {
            lab.power_on(server)?;
            lab.wait_until_well()?;
        }
        Ok(())
    }
}
