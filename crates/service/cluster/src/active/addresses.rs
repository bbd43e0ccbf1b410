//! The pool addresses on the active server: adding, removing and opening them. They move to the next server at a failover.

pub(super) mod local_guests;
mod moving;
mod networks;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::defaults::NVME_PORTALS_MAX;
use api::failure::{Code, Failure};
use api::health::Level;
use api::model::{NvmeAddress, PoolAddress};
use disks::explain::explain;
use monitoring::health::Finding;
use parking_lot::Mutex;
use portals::PortalInfo;
use volume_manager::Feature;

use crate::active::ActiveServer;
use crate::addresses;
use crate::addresses::{Addresses, prefix_for};
use crate::listen::Listening;
use crate::notice::Connection;

/// The lowest target port for a pool address that was not a portal before. A server's own portals are numbered from 1.
const FIRST_TARGET_PORT: u16 = 101;

/// The operator's settings for a new pool address.
#[derive(Clone, Debug)]
pub struct WantedAddress {
    /// The address.
    pub address: IpAddr,
    /// The prefix length in bits. The default comes from this server's networks.
    pub prefix: Option<u8>,
    /// The network interface that gets the address.
    pub interface: Option<String>,
    /// The TCP port for iSCSI.
    pub tcp_port: u16,
    /// The target port. By default, a free one is chosen.
    pub target_port: Option<u16>,
    /// The TCP port for NVMe, if the address serves NVMe.
    pub nvme_port: Option<u16>,
}

/// The state of this server's pool addresses and portals.
pub(super) struct OwnAddresses {
    /// Keeps the pool addresses on this server's interfaces.
    held: Addresses,
    /// The errors for the pool addresses that this server could not open.
    missing: Mutex<Vec<String>>,
    /// Binds the portals.
    pub(super) listening: Arc<Listening>,
    /// The extra addresses at which this server answers the standbys while the network of the guests has a fault. The notice
    /// lists them, because the standbys may not reach the usual portals then.
    detours: Mutex<Vec<SocketAddr>>,
    /// Which guests have had paths to only one server, and the times of the related checks.
    paths: Mutex<local_guests::PathMemory>,
}

impl OwnAddresses {
    pub(super) fn new(held: Addresses, listening: Arc<Listening>) -> Self {
        Self {
            held,
            missing: Mutex::default(),
            listening,
            detours: Mutex::default(),
            paths: Mutex::default(),
        }
    }
}

impl ActiveServer {
    /// The extra addresses at which this server answers the standbys while the guests' network has a fault.
    pub(crate) fn detours(&self) -> Vec<SocketAddr> {
        self.addresses.detours.lock().clone()
    }

    pub(crate) fn set_detours(&self, detours: Vec<SocketAddr>) {
        *self.addresses.detours.lock() = detours;
    }

    /// All addresses of the pool.
    pub fn address_list(&self) -> Vec<PoolAddress> {
        self.record.lock().addresses.clone()
    }

    /// Adds an unused address to the pool. With `force`, it is added even if another host answers for it on the network.
    pub fn address_add(
        &self,
        wanted: WantedAddress,
        force: bool,
    ) -> Result<Vec<PoolAddress>, Failure> {
        let _shared = self.parts.pool_lock.shared()?;
        if self.device_infos()?.is_empty() {
            return Err(Failure::refused("there is no pool to add the address to")
                .advise("add a device first: 'ringfence device add'"));
        }
        if let Some(problem) = self.record.problem() {
            return Err(Failure::failed(problem).advise(crate::record::Unreadable::ADVICE));
        }
        let ip = wanted.address;
        if ip.is_unspecified() || ip.is_multicast() || wanted.tcp_port == 0 {
            return Err(Failure::usage(format!(
                "initiators cannot connect to {ip} port {}",
                wanted.tcp_port
            )));
        }
        let mut doubted = self.addresses.listening.changing();
        let record = self.record.lock().clone();
        if force && doubted.remove(&ip) {
            drop(doubted);
            self.open_addresses();
            let known = record.addresses.into_iter();
            return Ok(known.filter(|known| known.address == ip).collect());
        }
        let nvme = wanted
            .nvme_port
            .map(|port| self.nvme_address(port, &record.addresses))
            .transpose()?;
        if let Some(known) = record.addresses.iter().find(|known| known.address == ip) {
            if nvme.is_some() && known.nvme.is_none() {
                return self.add_nvme(PoolAddress {
                    nvme,
                    ..known.clone()
                });
            }
            return Err(Failure::exists(format!("{ip} already belongs to the pool"))
                .advise("'ringfence pool address list' shows its addresses"));
        }
        let portals = self.parts.service.portals();
        let portal = SocketAddr::new(ip, wanted.tcp_port);
        let as_before = portals.iter().find(|known| known.address == portal);
        let is_used = |port: u16| {
            let mut of_pool = record.addresses.iter();
            let mut others = portals.iter().filter(|known| known.address != portal);
            of_pool.any(|known| known.target_port == port)
                || others.any(|known| known.target_port == port)
                || self
                    .parts
                    .service
                    .forwarding()
                    .of(links::tunnel::Protocol::Iscsi)
                    .any(|it| it.number == port)
        };
        let target_port = match (wanted.target_port, as_before) {
            (Some(0), _) => return Err(Failure::usage("target ports are numbered from 1")),
            (Some(port), _) if is_used(port) => {
                return Err(Failure::refused(format!("target port {port} is in use"))
                    .with_code(Code::InUse)
                    .advise("omit --target-port to have a free one chosen"));
            }
            (Some(port), _) => port,
            // Registrations belong to a target port, so an existing portal keeps its number.
            (None, Some(portal)) => portal.target_port,
            (None, None) => (self.target_ports()?.of(portal).into_iter())
                .chain(FIRST_TARGET_PORT..=u16::MAX)
                .find(|port| !is_used(*port))
                .ok_or_else(|| Failure::refused("no target port is free"))?,
        };
        let address = PoolAddress {
            address: ip,
            prefix: match wanted.prefix {
                Some(prefix) => prefix,
                None => prefix_for(ip, wanted.interface.as_deref())?,
            },
            interface: wanted.interface,
            tcp_port: wanted.tcp_port,
            target_port,
            nvme,
        };
        if let Some(special) = addresses::special(&address) {
            return Err(Failure::usage(format!(
                "initiators cannot connect to {ip}: it is {special}"
            ))
            .advise("choose an unused address between the first and the last one of the network"));
        }
        if as_before.is_none() {
            self.check_unused(&address, force)?;
        }
        if let Some(before) = as_before.filter(|before| before.target_port != target_port) {
            self.parts.service.close_portal(before.target_port);
        }
        self.open_address(&address)?;
        let added = self.open_nvme(&address).and_then(|()| {
            self.change_record(|record| {
                record.addresses.retain(|known| known.address != ip);
                record.addresses.push(address.clone());
            })
        });
        if let Err(failure) = added {
            self.close_address(&address);
            return Err(failure);
        }
        Ok(vec![address])
    }

    /// A new NVMe portal with a free port identifier.
    fn nvme_address(&self, tcp_port: u16, known: &[PoolAddress]) -> Result<NvmeAddress, Failure> {
        self.parts
            .pool
            .require(Feature::Nvme, "NVMe")
            .map_err(|error| explain(&error))?;
        if tcp_port == 0 {
            return Err(Failure::usage("NVMe hosts cannot connect to port 0"));
        }
        let is_free = |id: &u16| {
            known
                .iter()
                .all(|address| address.nvme.is_none_or(|nvme| nvme.port_id != *id))
        };
        let port_id = (NVME_PORTALS_MAX + 1..=2 * NVME_PORTALS_MAX).find(is_free);
        let port_id = port_id.ok_or_else(|| {
            Failure::refused(format!(
                "at most {NVME_PORTALS_MAX} addresses of the pool can serve NVMe"
            ))
        })?;
        Ok(NvmeAddress { tcp_port, port_id })
    }

    /// Adds NVMe to an existing pool address. Its iSCSI sessions are not interrupted.
    fn add_nvme(&self, address: PoolAddress) -> Result<Vec<PoolAddress>, Failure> {
        self.open_nvme(&address)?;
        let changed = self.change_record(|record| {
            let known = record
                .addresses
                .iter_mut()
                .filter(|known| known.address == address.address);
            known.for_each(|known| known.nvme = address.nvme);
        });
        changed.inspect_err(|_| self.close_nvme(&address))?;
        Ok(vec![address])
    }

    fn open_nvme(&self, address: &PoolAddress) -> Result<(), Failure> {
        let Some((nvme, portal)) = address.nvme.zip(address.nvme_portal()) else {
            return Ok(());
        };
        let open = self.parts.service.nvme_portals();
        if open.iter().all(|open| open.id != nvme.port_id) {
            // If this server has its own portal at that address, the pool's portal replaces it.
            open.iter()
                .filter(|own| own.address == portal)
                .for_each(|own| self.parts.service.close_nvme_portal(own.id));
            self.parts
                .service
                .open_nvme_portal(self.addresses.listening.bind_nvme(portal, nvme.port_id)?);
        }
        Ok(())
    }

    fn close_nvme(&self, address: &PoolAddress) {
        if let Some(nvme) = address.nvme {
            self.parts.service.close_nvme_portal(nvme.port_id);
        }
    }

    /// Refuses an address that belongs to a server. Without `force`, also refuses one for which another host answers.
    fn check_unused(&self, address: &PoolAddress, force: bool) -> Result<(), Failure> {
        let ip = address.address;
        let in_use =
            |by: String| Failure::refused(format!("{ip} is in use by {by}")).with_code(Code::InUse);
        let another = "choose an address that no computer has";
        if addresses::configured_here(std::slice::from_ref(address)).is_some() && !ip.is_loopback()
        {
            return Err(in_use("this server".to_owned()).advise(another));
        }
        let servers = self.record.lock().servers.clone();
        if let Some(server) = servers.iter().find(|server| server.addresses.contains(&ip)) {
            return Err(in_use(format!("server {}", server.name)).advise(another));
        }
        match force {
            true => Ok(()),
            false => addresses::user_of(address)?.map_or(Ok(()), |mac| {
                Err(in_use(format!("the computer with the hardware address {mac}")).advise(format!(
                    "{another}; add --force if the network answers for every address (proxy ARP)"
                )))
            }),
        }
    }

    /// Removes an address from the pool, and closes its portals.
    pub fn address_remove(&self, ip: IpAddr) -> Result<Vec<PoolAddress>, Failure> {
        let _shared = self.parts.pool_lock.shared()?;
        let mut doubted = self.addresses.listening.changing();
        let mut record = self.record.lock().clone();
        let at = record
            .addresses
            .iter()
            .position(|known| known.address == ip);
        let Some(at) = at else {
            return Err(
                Failure::not_found(format!("{ip} is not an address of the pool"))
                    .advise("'ringfence pool address list' shows them"),
            );
        };
        let address = record.addresses.remove(at);
        let mut ports = self.target_ports()?;
        ports.note_removed((address.portal(), address.target_port));
        self.keep_target_ports(ports)?;
        self.change_record(|record| record.addresses.retain(|known| known.address != ip))?;
        doubted.remove(&ip);
        self.close_address(&address);
        Ok(vec![address])
    }

    /// Assigns a pool address to this server's interface, and opens its iSCSI portal.
    fn open_address(&self, address: &PoolAddress) -> Result<(), Failure> {
        let wanted = address.portal();
        let covers = |own: &PortalInfo| {
            own.address.ip().is_unspecified()
                && own.address.is_ipv4() == wanted.is_ipv4()
                && own.address.port() == wanted.port()
        };
        if let Some(own) = self.parts.service.portals().into_iter().find(covers) {
            return Err(Failure::busy(format!(
                "the portal {wanted} cannot be opened, because this daemon has that port on all addresses (--portal {})",
                own.address
            ))
            .advise("restart it with this server's own address in --portal, or give the pool address another --tcp-port"));
        }
        self.addresses.held.take(address)?;
        let is_open = |portal: &PortalInfo| {
            portal.address == address.portal() && portal.target_port == address.target_port
        };
        self.parts.service.give_to_pool(address.target_port);
        if self.parts.service.portals().iter().any(is_open) {
            return Ok(());
        }
        match self
            .addresses
            .listening
            .bind(address.portal(), address.target_port)
        {
            Ok(portal) => {
                self.parts.service.open_portal(portal);
                Ok(())
            }
            Err(failure) => {
                self.addresses.held.give_up(address.address);
                Err(failure)
            }
        }
    }

    fn close_address(&self, address: &PoolAddress) {
        self.parts.service.close_portal(address.target_port);
        self.close_nvme(address);
        self.addresses.held.give_up(address.address);
    }

    /// Opens all pool addresses on this server. An address that fails is reported as a problem, and the periodic work tries it
    /// again.
    pub fn open_addresses(&self) {
        let mut doubted = self.addresses.listening.changing();
        let portals = self.parts.service.portals();
        let mut problems = Vec::new();
        for address in self.address_list() {
            let ip = address.address;
            // `doubted` has the addresses of an imported pool. That pool may be a copy whose original still serves guests at the
            // address, so check first that no other host answers for it.
            if doubted.contains(&ip)
                && let Ok(Some(mac)) = addresses::user_of(&address)
            {
                problems.push(format!(
                    "the computer with the hardware address {mac} has the pool address {ip}: stop ringfence there, or take the address \
                     anyway with '{}'",
                    advice::command!("pool address add {} --force", ip)
                ));
                continue;
            }
            let is_open = portals
                .iter()
                .any(|portal| portal.target_port == address.target_port);
            let opened = if is_open && !doubted.contains(&ip) {
                Ok(())
            } else {
                self.open_address(&address)
            };
            if let Err(failure) = opened.and_then(|()| self.open_nvme(&address)) {
                tracing::warn!(address = %address.address, %failure, "a pool address could not be opened");
                problems.push(failure.to_string());
            } else {
                doubted.remove(&ip);
            }
        }
        *self.addresses.missing.lock() = problems;
    }

    /// The initiators' direct connections to the pool addresses. In a pool without addresses, those to the
    /// [`Self::guest_portals`]. The notice passes them to the standbys.
    pub(crate) fn connections_to_pool(&self) -> Vec<Connection> {
        let (addresses, own) = (self.address_list(), self.guest_portals());
        let sessions = self
            .parts
            .service
            .sessions()
            .into_iter()
            .filter(|session| !session.discovery && session.via.is_none());
        let connections = sessions.filter_map(|session| {
            // An NVMe association is listed only with the connection of its admin queue. That is enough for a reset after a
            // failover, because the host then closes the other queues too.
            let portal = addresses.iter().find_map(|it| match session.nvme {
                Some(_) => it.nvme_portal().filter(|portal| *portal == session.portal),
                None => (it.target_port == session.target_port).then(|| it.portal()),
            });
            let own = own
                .iter()
                .find(|it| session.nvme.is_none() && it.1 == session.target_port);
            Some(Connection {
                portal: portal.or(own.map(|it| it.0))?,
                initiator: session.peer,
            })
        });
        connections.collect()
    }

    /// Describes each pool address that has no carrier. In a shared pool without addresses, this server's own portals are checked
    /// instead.
    pub(crate) fn carrier_problems(&self) -> Vec<String> {
        let of_pool = self.address_list();
        if !of_pool.is_empty() || !self.is_shared() {
            return addresses::link_problems(&of_pool);
        }
        let iscsi = Vec::from_iter(self.parts.service.portals().iter().map(|it| it.address));
        let nvme = Vec::from_iter(
            self.parts
                .service
                .nvme_portals()
                .iter()
                .map(|it| it.address),
        );
        [
            addresses::portal_problems(&iscsi),
            addresses::portal_problems(&nvme),
        ]
        .concat()
    }

    /// The reasons why initiators cannot reach this server at some pool address: a missing carrier, or else a failure to open it.
    pub(crate) fn without_address(&self) -> Vec<String> {
        let links = self.carrier_problems();
        match links.is_empty() {
            true => self.addresses.missing.lock().clone(),
            false => links,
        }
    }

    /// The health findings about addresses and logins that keep guests from their disks, now or after a failover.
    pub fn address_findings(&self) -> Vec<Finding> {
        let mut found = self.local_guest_findings();
        found.extend(self.login_findings());
        found.extend(self.listener_findings());
        found.extend(self.one_network_finding());
        // `address_add` refuses special addresses, such as a broadcast address. Older versions did not, so the pool may still
        // have one.
        for address in self.address_list() {
            if let Some(special) = addresses::special(&address) {
                let ip = address.address.to_string();
                let what =
                    format!("initiators cannot rely on the pool address {ip}: it is {special}");
                found.push(
                    Finding::new("pool-address-special", &ip, Level::Warning, what).advise(
                        format!(
                            "remove it ('{}'), and add the address of a single computer",
                            advice::command!("pool address remove {}", ip)
                        ),
                    ),
                );
            }
        }
        found
    }

    /// Removes all pool addresses from this server's interfaces, so that another server can take them.
    pub fn give_up_addresses(&self) {
        self.addresses.held.give_up_all();
    }
}
