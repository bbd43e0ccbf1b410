//! The subsystem as one host sees it.

use block::BlockDevice;
use links::tunnel::Protocol;
use logical_unit::{Description, Grant, NexusSession};
use nvme::controller::{Namespace, Port, Subsystem};

use crate::Service;
use crate::discovery::Arrival;

pub(super) struct View<'a, D: BlockDevice> {
    pub(super) service: &'a Service<D>,
    /// The NQN of the subsystem.
    pub(super) nqn: String,
    /// The host's address.
    pub(super) peer: std::net::IpAddr,
    /// `None` for discovery.
    pub(super) session: Option<&'a NexusSession<D>>,
    pub(super) arrival: Arrival<'a>,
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

    /// The NQNs that discovery reports to this host. Discovery is not authenticated, so a tenant's subsystem is reported only to
    /// hosts in that tenant's networks.
    fn discovered(&self) -> Vec<String> {
        let tenants = self.service.tenants();
        let owners = [None].into_iter().chain(tenants.at(self.peer).map(Some));
        owners
            .map(|owner| iscsi_name::tenant::target(self.service.nqn(), owner))
            .collect()
    }

    fn namespace(&self, lun: u16) -> Option<Namespace> {
        let session = self.session?;
        // Called for its side effect: it lists the host as a user of the volume. Identify must count as use, because Linux sends
        // no other command for a disk that is mounted but idle.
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

    fn ports(&self) -> Vec<Port> {
        let port = |(address, id): (String, u16)| {
            let (host, tcp_port) = api::names::host_and_port(&address).ok()?;
            Some(Port {
                id,
                host: host.to_owned(),
                tcp_port,
            })
        };
        let portals = self.service.discoverable(Protocol::Nvme, self.arrival);
        portals.into_iter().filter_map(port).collect()
    }

    fn has_forwarded_ports(&self) -> bool {
        self.service
            .forwarding()
            .of(Protocol::Nvme)
            .next()
            .is_some()
    }

    fn is_forwarded(&self) -> bool {
        self.arrival.via.is_some()
    }
}
