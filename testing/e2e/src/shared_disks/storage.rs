//! What has the disks that servers share.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tools::process::wait_for;

use super::guest::TARGET;
use super::lio::LioLuns;
use super::network::Network;
use crate::ceph::Ceph;
use crate::context::Context;
use crate::targets::Target;
use crate::targets::ringfence::Ringfence;

/// What the servers share, as its computer calls it.
const DISKS: [&str; 3] = ["disk0", "disk1", "disk2"];
const SIZE: &str = "2G";

/// Which disks are wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// LUNs of another ringfence.
    Luns,
    /// Images of a Ceph cluster.
    Images,
    /// LUNs of Linux's target.
    Lio,
}

/// The computer with the disks.
#[derive(Debug)]
pub enum Storage {
    /// It has volumes of a ringfence.
    Luns(Box<Ringfence>),
    /// It is a Ceph cluster.
    Images(Ceph),
    /// It is a guest with Linux's target.
    Lio(Box<LioLuns>),
    /// There is none: the disks are files of this computer.
    Files,
}

impl Storage {
    /// Starts it; gives the disks, as servers call them.
    pub fn start(
        context: &Context,
        folder: &Path,
        network: &Network,
        kind: Kind,
    ) -> Result<(Self, Vec<String>)> {
        let (portal, namespace) = (network.storage_portal(), network.of_storage());
        if kind == Kind::Lio {
            let (luns, disks) = LioLuns::start(folder, network, DISKS.len())?;
            return Ok((Storage::Lio(Box::new(luns)), disks));
        }
        if kind == Kind::Images {
            let std::net::IpAddr::V4(address) = portal.ip() else {
                bail!("{portal} is no address of Ceph here");
            };
            let ceph = Ceph::start(folder, &namespace, address)?;
            let disks = DISKS.iter().map(|name| ceph.create_image(name, SIZE));
            let disks = disks.collect::<Result<_>>()?;
            return Ok((Storage::Images(ceph), disks));
        }
        let mut daemon =
            Ringfence::new(context.ringfence()?, folder, vec![portal])?.in_namespace(&namespace);
        daemon.start()?;
        daemon.add_device("d1", "8G")?;
        for name in DISKS {
            daemon.cli_ok(&["volume", "create", name, "--size", SIZE])?;
            daemon.cli_ok(&["grant", name, "*", "rw"])?;
        }
        let disks = (0..DISKS.len()).map(|lun| format!("iscsi://{portal}/{TARGET}/{lun}"));
        Ok((Storage::Luns(Box::new(daemon)), disks.collect()))
    }

    /// What servers find the disks by, beside their addresses.
    pub fn environment(&self) -> Option<(&'static str, PathBuf)> {
        match self {
            Storage::Images(ceph) => Some(("CEPH_CONF", ceph.configuration())),
            Storage::Luns(_) | Storage::Lio(_) | Storage::Files => None,
        }
    }

    /// The daemon that has the LUNs, and what it calls one of them.
    pub fn daemon(&self, number: usize) -> Option<(&Ringfence, &'static str)> {
        match self {
            Storage::Luns(daemon) => Some((daemon, DISKS[number])),
            Storage::Images(_) | Storage::Lio(_) | Storage::Files => None,
        }
    }

    /// All disks stand still, or go on.
    pub fn stand_still(&self, still: bool) -> Result<()> {
        match self {
            Storage::Luns(daemon) => daemon.pause(still),
            Storage::Images(ceph) => ceph.stand_still(still),
            Storage::Lio(luns) => luns.pause(still),
            Storage::Files => bail!("files do not stand still"),
        }
    }

    /// It loses its power, and has it again.
    pub fn lose_power(&mut self) -> Result<()> {
        match self {
            Storage::Luns(daemon) => {
                daemon.kill()?;
                daemon.start()
            }
            Storage::Images(ceph) => {
                ceph.kill()?;
                ceph.start_again()
            }
            Storage::Lio(luns) => luns.lose_power(),
            Storage::Files => Ok(()),
        }
    }

    /// A disk forgets who may write to it; returns when somebody has taken it again.
    pub fn forget(&self, patience: Duration) -> Result<()> {
        if let Storage::Lio(luns) = self {
            return luns.forget(patience);
        }
        let (daemon, disk) = self.daemon(0).context("a disk that can forget")?;
        daemon.cli_ok(&["keys", "clear", disk, "--yes"])?;
        wait_for(&format!("somebody to take {disk}"), patience, || {
            let keys = daemon.cli_json(&["keys", disk]).ok()?;
            (!keys["reservation"].is_null()).then_some(())
        })
    }
}
