//! The pool of a case, on local or shared disks, and its guest.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use super::distance::Distance;
use super::{C, Case, Fault};
use crate::context::Context;
use crate::servers::lab::items;
use crate::servers::{Client, Disks, Lab as Servers, NAMES};
use crate::shared_disks::guest::Guest;
use crate::shared_disks::lab::{A, B, Lab};
use crate::shared_disks::network::{HUB, NETWORKS, Network};
use crate::shared_disks::pool_portal;
use crate::targets::Target;
use crate::targets::ringfence::Ringfence;

const JUMBO: &str = "9000";

/// A guest at the pool address, or with a session at each server.
pub(super) enum Writer {
    AtAddress(Guest),
    OnPaths(Client),
}

impl Writer {
    /// Waits until it has written again, and has found all its data.
    pub(super) fn check(&mut self) -> Result<()> {
        match self {
            Self::AtAddress(guest) => guest.check().map(drop),
            Self::OnPaths(client) => client.check().map(drop),
        }
    }

    pub(super) fn end(&mut self) -> Result<()> {
        match self {
            Self::AtAddress(guest) => guest.end().map(drop),
            Self::OnPaths(client) => client.end().map(drop),
        }
    }
}

pub(super) enum Rig {
    Local(Box<Servers>, Option<Distance>),
    Shared(Box<Lab>),
}

fn set_port_mtu(network: &Network, computer: &str, mtu: &str) -> Result<()> {
    network.ip(
        HUB,
        &["link", "set", &format!("{computer}-san"), "mtu", mtu],
    )
}

fn use_jumbo_frames(network: &Network, computers: &[&str]) -> Result<()> {
    for computer in computers {
        // A virtual port does not check the size of a packet that is still to be segmented.
        network.ip(
            computer,
            &["link", "set", "san", "mtu", JUMBO, "gso_max_segs", "1"],
        )?;
        set_port_mtu(network, computer, JUMBO)?;
    }
    Ok(())
}

impl Rig {
    /// Sets up a pool that is prepared for the fault of `case`.
    pub(super) fn start(context: &Context, name: &str, case: Case) -> Result<Self> {
        if !case.is_local {
            let mut lab = Lab::without_pool(context.ringfence()?, &context.folder(name)?, name)?;
            if matches!(case.fault, Fault::LargePackets(_)) {
                use_jumbo_frames(&lab.network, &["a", "b", "storage"])?;
            }
            lab.share_pool(case.has_address)
                .with_context(|| lab.logs())?;
            return Ok(Self::Shared(Box::new(lab)));
        }
        let (mut lab, mut distance) = (Servers::switched_off(context, name)?, None);
        match case.fault {
            Fault::SlowWitness(_) => {
                let folder = context.folder(&format!("{name}-disks"))?;
                lab.disks = Some(Arc::new(Disks::mount(&folder)?));
            }
            Fault::DistantWitness(_) => distance = Some(Distance::start(&lab.network)?),
            Fault::LargePackets(_) => use_jumbo_frames(&lab.network, &NAMES[..=C])?,
            Fault::StallingWitness(..)
            | Fault::Cable(..)
            | Fault::DeadPort(_)
            | Fault::NarrowPort => {}
        }
        (lab.hides_witness, lab.names_links) = (distance.is_some(), distance.is_none());
        (A..=C).try_for_each(|computer| lab.start_computer(computer))?;
        let ready = match case.has_address {
            true => lab.set_up(),
            false => lab.set_up_without_address(),
        };
        ready.with_context(|| lab.logs())?;
        Ok(Self::Local(Box::new(lab), distance))
    }

    fn network(&self) -> &Network {
        match self {
            Self::Local(lab, _) => &lab.network,
            Self::Shared(lab) => &lab.network,
        }
    }

    pub(super) fn daemon(&self, computer: usize) -> &Ringfence {
        match self {
            Self::Local(lab, _) => &lab.computers[computer],
            Self::Shared(lab) => &lab.servers[computer],
        }
    }

    pub(super) fn guest(&self, has_address: bool) -> Result<Writer> {
        let network = self.network();
        let hub = network.hub().hub()?;
        match has_address {
            true => Guest::start_at(hub, vec![pool_portal()]).map(Writer::AtAddress),
            false => {
                Client::start(hub, [A, B].map(|it| network.server_portal(it))).map(Writer::OnPaths)
            }
        }
    }

    /// Begins or ends a fault that lasts by itself.
    pub(super) fn set(&self, fault: Fault, begins: bool) -> Result<()> {
        let time = |ms| begins.then_some(Duration::from_millis(ms));
        match (fault, self) {
            (Fault::Cable(at, network), _) => {
                self.network().plug(NAMES[at], &[network], !begins)?
            }
            (Fault::DeadPort(at), _) => self.network().forward(NAMES[at], "front", !begins)?,
            (Fault::NarrowPort, _) => {
                let (network, mtu) = (self.network(), if begins { "1300" } else { "1500" });
                network.ip(NAMES[B], &["link", "set", "front", "gso_max_segs", "1"])?;
                network.ip(HUB, &["link", "set", "b-front", "mtu", mtu])?;
            }
            (Fault::LargePackets(ports), _) => {
                for at in ports {
                    set_port_mtu(
                        self.network(),
                        NAMES[*at],
                        if begins { "1500" } else { JUMBO },
                    )?;
                }
            }
            (Fault::SlowWitness(ms), Self::Local(lab, _)) => {
                lab.disks
                    .as_ref()
                    .context("disks that can be slow")?
                    .slow_down(C, time(ms));
            }
            (Fault::DistantWitness(ms), Self::Local(_, Some(distance))) => {
                distance.set(time(ms).unwrap_or_default())
            }
            _ => bail!("{fault:?} cannot be set in this pool"),
        }
        Ok(())
    }

    /// Whether the active server says that the guests would survive its loss.
    pub(super) fn promises(&self, active: usize) -> Result<bool> {
        let (list, name, promise) = match self {
            Self::Local(..) => ("machine", "name", "survives_loss"),
            Self::Shared(_) => ("head", "head", "automatic"),
        };
        let listed = self.daemon(active).cli_json(&[list, "list"])?;
        let own = items(&listed).find(|it| it[name] == NAMES[active] && it["serving"] == true);
        Ok(
            own.with_context(|| format!("{} is not active: {listed}", NAMES[active]))?[promise]
                == true,
        )
    }

    /// Waits until no computer warns and a takeover is promised. Returns the active server.
    pub(super) fn wait_until_well(&self) -> Result<usize> {
        match self {
            Self::Local(lab, _) => Ok(lab.wait_until_well()?.active),
            Self::Shared(lab) => lab.wait_until_well(),
        }
    }

    /// The server falls silent, and closes no connection.
    pub(super) fn power_off(&mut self, server: usize) -> Result<()> {
        match self {
            Self::Local(lab, _) => lab.power_off(server),
            Self::Shared(lab) => {
                lab.servers[server].pause(true)?;
                lab.network.plug(NAMES[server], &NETWORKS, false)?;
                lab.servers[server].kill()
            }
        }
    }

    pub(super) fn logs(&self) -> String {
        match self {
            Self::Local(lab, _) => lab.logs(),
            Self::Shared(lab) => lab.logs(),
        }
    }
}
