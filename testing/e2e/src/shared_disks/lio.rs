//! Servers on LUNs of Linux's target, which runs in a guest.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use initiator::Session;
use tools::process::wait_for;

use super::network::Network;
use super::storage::Kind;
use super::{BLOWS, Cluster, NAMES, run_on};
use crate::context::Context;
use crate::devices::guest::Guest;
use crate::targets::Target;
use crate::targets::lio::Lio;
use crate::targets::ringfence::Ringfence;
use crate::vm::network::enter;

/// The LUNs that servers share.
#[derive(Debug)]
pub struct LioLuns {
    lio: Lio,
    disks: Vec<String>,
    /// The network namespace from which the guest can be reached.
    hub: File,
}

impl LioLuns {
    /// Boots the guest; returns the addresses of its LUNs too.
    pub fn start(folder: &Path, network: &Network, count: usize) -> Result<(Self, Vec<String>)> {
        let mut lio = Lio::boot(folder, network.hub(), &network.storage_seat()?)?;
        let disks = lio.create_luns(count, "512M")?;
        let luns = LioLuns {
            lio,
            disks: disks.clone(),
            hub: network.hub().hub()?,
        };
        Ok((luns, disks))
    }

    /// All LUNs hang, or continue.
    pub fn pause(&self, paused: bool) -> Result<()> {
        self.lio.pause(paused)
    }

    /// The target loses its cache, and the registrations that it has not saved.
    pub fn lose_power(&mut self) -> Result<()> {
        self.lio.shell("lio lose_power && lio start").map(drop)
    }

    /// Another initiator clears the reservation of a LUN; returns when a server has reserved it again.
    pub fn forget(&self, patience: Duration) -> Result<()> {
        const KEY: u64 = 0xc1ea;
        let (hub, portal) = (self.hub.try_clone()?, self.lio.portal());
        let clear = std::thread::spawn(move || {
            enter(&hub)?;
            let mut other = Guest::log_in(portal, Lio::NAME, 0)?;
            other.ask(|session, lun| session.register_and_ignore(lun, KEY, true))?;
            other.ask(|session, lun| session.clear(lun, KEY))?;
            wait_for("a server to reserve the LUN", patience, || {
                other.ask(Session::read_reservation).ok()?.1.map(drop)
            })
        });
        clear
            .join()
            .map_err(|_| anyhow!("the initiator panicked"))?
    }

    /// A third computer with the host name of the serving server, and so with its initiator name, cannot join. Linux's target has
    /// one registration for each name, so neither server could fence the other.
    pub fn refuse_a_clone(
        &self,
        context: &Context,
        folder: &Path,
        cluster: &Cluster,
    ) -> Result<()> {
        // It uses the standby's network, at a port of its own.
        let serving = cluster.wait_until_well()?;
        let portal = SocketAddr::new(cluster.network.server_portal(1 - serving).ip(), 3270);
        let mut clone = Ringfence::new(context.ringfence()?, &folder.join("clone"), vec![portal])?
            .in_namespace(&cluster.network.of_server(NAMES[1 - serving]))
            .on_host(NAMES[serving])
            .with_arguments(&["--head", "clone"]);
        clone.start()?;
        let disks: Vec<&str> = self.disks.iter().map(String::as_str).collect();
        let joined = clone.cli_finish(&[&["pool", "join"], &disks[..]].concat())?;
        ensure!(
            joined.code != 0 && joined.text().contains("initiator name"),
            "a server with the initiator name of another one should be refused; 'pool join' exited with {}: {}",
            joined.code,
            joined.text()
        );
        Ok(())
    }
}

/// The rounds of [`run`](super::run) on these LUNs.
///
/// # Errors
/// As there.
pub fn run(context: &Context) -> Result<String> {
    run_on(context, "shared-lio", Kind::Lio, &BLOWS)
}
