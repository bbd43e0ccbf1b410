//! The subsystem as one host sees it.

use std::net::SocketAddr;

use block::BlockDevice;
use logical_unit::{Description, Grant, NexusSession};
use nvme::controller::{Namespace, Port, Subsystem};

use super::NvmePortal;
use crate::Service;

pub(super) struct View<'a, D: BlockDevice> {
    pub(super) service: &'a Service<D>,
    /// The NQN of the subsystem.
    pub(super) nqn: String,
    /// The host's address.
    pub(super) peer: std::net::IpAddr,
    /// `None` for discovery.
    pub(super) session: Option<&'a NexusSession<D>>,
    /// The portal and the address that the host has connected to.
    pub(super) through: (NvmePortal, SocketAddr),
}

/// The NGUID of a volume: its NAA identifier, padded with zeroes.
fn guid(naa: &str) -> [u8; 16] {
    // The pool stores 16 or 32 hexadecimal digits.
    u128::from_str_radix(&format!("{naa:0<32}"), 16)
        .unwrap_or_default()
        .to_be_bytes()
}

impl<D: BlockDevice> Subsystem for View<'_, D> {
    fn nqn(&self) -> &str {
        &self.nqn
    }

    /// Discovery is not authenticated, so a tenant's subsystem is reported only to its addresses.
    fn discovered(&self) -> Vec<String> {
        let tenants = self.service.tenants();
        let owners = [None].into_iter().chain(tenants.at(self.peer).map(Some));
        owners
            .map(|owner| iscsi_name::tenant::target(self.service.nqn(), owner))
            .collect()
    }

    fn namespace(&self, lun: u16) -> Option<Namespace> {
        let session = self.session?;
        // Linux sends nothing else to a disk that is mounted but idle. This makes the host a user of the volume.
        session.block_bytes(lun);
        let Description {
            record,
            blocks,
            block_bytes,
            deallocates,
            deallocation_unit_bytes,
            used_blocks,
            grant,
        } = session.node().describe(session.nexus(), lun)?;
        Some(Namespace {
            blocks,
            block_bytes,
            deallocates,
            deallocation_unit_bytes,
            used_blocks,
            is_read_only: grant == Grant::ReadOnly,
            guid: guid(record.designator_digits()),
            uuid: record.public_uuid().into_bytes(),
        })
    }

    fn luns(&self) -> Vec<u16> {
        self.session.map_or_else(Vec::new, |session| {
            session.node().described_luns(session.nexus())
        })
    }

    /// As for iSCSI: a host that came by an address of the pool hears only of these, and a portal that listens on all addresses
    /// is reported with the address that the host came by.
    fn ports(&self) -> Vec<Port> {
        let (through, local) = self.through;
        let local = local.ip().to_canonical();
        let port = |portal: NvmePortal| {
            let advertised = self
                .service
                .advertised
                .iter()
                .find(|one| one.applies_to(portal.address, false));
            let outside = advertised.and_then(|one| api::names::host_and_port(one.address()).ok());
            let (ip, tcp_port) = (portal.address.ip(), portal.address.port());
            let (host, tcp_port) = match outside {
                Some((host, tcp_port)) => (host.to_owned(), tcp_port),
                None if !ip.is_unspecified() => (ip.to_string(), tcp_port),
                None if portal == through || ip.is_ipv4() == local.is_ipv4() => {
                    (local.to_string(), tcp_port)
                }
                None => return None,
            };
            Some(Port {
                id: portal.id,
                host,
                tcp_port,
            })
        };
        let portals = self.service.nvme_portals().into_iter();
        portals
            .filter(|portal| portal.is_of_pool() || !through.is_of_pool())
            .filter_map(port)
            .collect()
    }
}
