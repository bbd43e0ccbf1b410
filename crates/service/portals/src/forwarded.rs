//! The portals of standbys, as the active server serves them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use block::BlockDevice;
use links::tunnel::{Opened, Origin, Protocol};
use reactor::Reactors;

use crate::leased::Incoming;
use crate::{NvmePortal, PortalInfo, Service, iscsi_portal, nvme_portal};

/// A portal of a standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedPortal {
    /// The name of the standby.
    pub server: String,
    /// The portal's protocol.
    pub protocol: Protocol,
    /// The address that it is bound to.
    pub address: SocketAddr,
    /// Its target port, or its NVMe port identifier. No other portal of the pool has it.
    pub number: u16,
    /// The address that discovery reports instead of `address`, if `--advertise` sets one.
    pub advertised: Option<String>,
    /// The IP addresses of the standby. Discovery reports one of them if the portal listens on all addresses.
    pub hosts: Vec<IpAddr>,
}

/// The portals of the standbys, through which guests reach this server too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forwarding {
    /// The portals of the standbys, whether those are running or not.
    pub portals: Vec<ForwardedPortal>,
    /// The addresses of this server.
    pub own_hosts: Vec<IpAddr>,
}

impl Forwarding {
    /// The portal that a guest has connected to.
    pub fn portal_of(&self, origin: &Origin) -> Option<&ForwardedPortal> {
        self.find(&origin.server, origin.protocol, origin.portal)
    }

    fn find(
        &self,
        server: &str,
        protocol: Protocol,
        address: SocketAddr,
    ) -> Option<&ForwardedPortal> {
        self.portals
            .iter()
            .find(|it| (&*it.server, it.protocol, it.address) == (server, protocol, address))
    }

    /// The portals of one protocol.
    pub fn of(&self, protocol: Protocol) -> impl Iterator<Item = &ForwardedPortal> {
        self.portals
            .iter()
            .filter(move |it| it.protocol == protocol)
    }
}

impl<D: BlockDevice> Service<D> {
    /// The portals of the standbys, through which guests reach this server too.
    pub fn forwarding(&self) -> Arc<Forwarding> {
        Arc::clone(&self.forwarding.lock())
    }

    /// Replaces the list of the standbys' portals. Ends the sessions at each portal that is no longer listed, or whose target
    /// port or NVMe port identifier has changed.
    pub fn set_forwarding(&self, now: Forwarding) {
        let now = Arc::new(now);
        let before = std::mem::replace(&mut *self.forwarding.lock(), Arc::clone(&now));
        if before == now {
            return;
        }
        self.publish_ports();
        if !before.of(Protocol::Nvme).eq(now.of(Protocol::Nvme)) {
            self.subsystem.discovery_changed_for_all();
        }
        for session in self.sessions() {
            let Some(server) = &session.via else { continue };
            let protocol = if session.nvme.is_some() {
                Protocol::Nvme
            } else {
                Protocol::Iscsi
            };
            let number = |all: &Forwarding| {
                all.find(server, protocol, session.portal)
                    .map(|it| it.number)
            };
            if number(&now).is_none() || number(&now) != number(&before) {
                self.drop_session(session.id);
            }
        }
    }

    /// Serves the guest of a tunnel on one of `reactors`, as if it had connected to this server.
    pub fn serve_forwarded(
        self: &Arc<Self>,
        opened: Opened,
        origin: Origin,
        number: u16,
        reactors: &Reactors,
    ) {
        let (service, place) = (
            Arc::clone(self),
            self.pending_logins.enter(origin.peer.ip()),
        );
        let (protocol, address) = (origin.protocol, origin.portal);
        let incoming = Incoming::Forwarded(Box::new((opened, origin)));
        match protocol {
            Protocol::Iscsi => {
                let portal = PortalInfo {
                    address,
                    target_port: number,
                };
                drop(reactors.pick().spawn(move || {
                    iscsi_portal::connection::serve(service, incoming, portal, place)
                }));
            }
            Protocol::Nvme => {
                let portal = NvmePortal {
                    address,
                    id: number,
                };
                drop(
                    reactors
                        .pick()
                        .spawn(move || nvme_portal::serve(service, incoming, portal, place)),
                );
            }
        }
    }
}
