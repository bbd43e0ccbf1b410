//! NVMe/TCP portals.
//!
//! Each connection is one queue ([`connection`]). An admin queue and its I/O queues are an [`association`], which is one session
//! to the operator. To the logical units, each queue is a nexus of its own, and all queues of a host are one registrant.

mod admin;
mod association;
mod connect;
mod connection;
mod io;
mod solicit;
mod subsystem;
mod view;

pub(crate) use connect::{NO_ACCOUNT, check_keep_alive};
use std::net::SocketAddr;
use std::sync::Arc;

use block::BlockDevice;
pub(crate) use connection::serve;
use reactor::{Reactors, TcpListener};
pub(crate) use subsystem::Subsystem;

use crate::Service;
use crate::leased::Incoming;

/// An address at which NVMe hosts connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NvmePortal {
    /// The bound address, with its real port.
    pub address: SocketAddr,
    /// The port identifier. Identifiers up to [`api::defaults::NVME_PORTALS_MAX`] are for the servers' own portals. Higher ones,
    /// up to twice that number, are for pool addresses.
    pub id: u16,
}

impl NvmePortal {
    /// Whether the portal is a pool address, which moves to whichever server is active.
    pub fn is_of_pool(&self) -> bool {
        self.id > api::defaults::NVME_PORTALS_MAX
    }
}

/// The settings of NVMe.
pub struct NvmeConfig {
    /// The portals that are bound already.
    pub portals: Vec<NvmePortal>,
    /// The most I/O queues of one controller.
    pub queues_max: u16,
    /// The longest keep-alive time that a host may choose.
    pub keep_alive_max_ms: u32,
    /// Whether every server of the pool runs a version that can read the stored registration of an NVMe host. While this is
    /// false, hosts can connect only for discovery.
    pub is_understood: Box<dyn Fn() -> bool + Send + Sync>,
}

impl<D: BlockDevice> Service<D> {
    /// The NQN of the subsystem.
    pub fn nqn(&self) -> &str {
        &self.subsystem.nqn
    }

    /// The NVMe portals, by port identifier.
    pub fn nvme_portals(&self) -> Vec<NvmePortal> {
        self.subsystem.portals.lock().values().copied().collect()
    }

    /// Adds an NVMe portal. Its connections come through [`Service::run_nvme_portal`].
    pub fn open_nvme_portal(&self, portal: NvmePortal) {
        let before = self.subsystem.portals.lock().insert(portal.id, portal);
        if before != Some(portal) {
            self.subsystem.discovery_changed_for_all();
        }
    }

    /// Removes an NVMe portal, and ends its associations.
    pub fn close_nvme_portal(&self, id: u16) {
        let before = self.subsystem.portals.lock().remove(&id);
        if before.is_some() {
            self.subsystem.discovery_changed_for_all();
        }
        self.stop.notify(usize::MAX);
        for session in self.sessions() {
            if session.nvme.is_some() && session.target_port == id {
                self.drop_session(session.id);
            }
        }
    }

    /// As [`Service::run_portal`], for an NVMe portal.
    pub async fn run_nvme_portal(
        self: Arc<Self>,
        listener: TcpListener,
        portal: NvmePortal,
        reactors: Reactors,
    ) {
        let is_open = || self.subsystem.portals.lock().get(&portal.id) == Some(&portal);
        while let Some((accepted, place)) = self.accept(&listener, is_open).await {
            let service = self.clone();
            drop(
                reactors
                    .pick()
                    .spawn(move || serve(service, Incoming::Direct(accepted), portal, place)),
            );
        }
    }
}
