//! The guests' paths through standbys. A standby forwards each guest connection through a *tunnel* to the active server. The
//! active server assigns the target ports of the standbys' portals, and accepts those tunnels.

use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Instant;

use api::failure::{Code, Failure};
use api::model::{PoolAddress, ServerPath, is_loopback_portal};
use host::connection_limit::Close;
use links::Channel;
use links::tunnel::{Entrance, Opened, Opening, Protocol};
use portals::{ForwardedPortal, Forwarding};
use volume_manager::Feature;

use super::ActiveServer;
use crate::addresses::same_network;
use crate::listen;
use crate::target_ports::{Offered, Served};

/// The most tunnels from standbys whose handshake may be in progress at one time. Each handshake has its own thread.
pub(super) const HANDSHAKES_MAX: usize = 128;

/// Whether `path` has a portal that is not on a loopback address.
fn is_reachable(path: &ServerPath) -> bool {
    !path
        .iscsi
        .iter()
        .chain(&path.nvme)
        .all(|it| is_loopback_portal(it))
}

/// The address at which guests reach `portal`. A wildcard address is replaced by the first of `hosts` with the same IP version.
fn for_guests(portal: SocketAddr, hosts: &[IpAddr]) -> SocketAddr {
    let suits = |host: &&IpAddr| portal.ip().is_unspecified() && host.is_ipv4() == portal.is_ipv4();
    let host = hosts.iter().find(suits).copied();
    SocketAddr::new(host.unwrap_or(portal.ip()), portal.port())
}

impl ActiveServer {
    /// This server's iSCSI portals whose reachability the standbys test, with their target ports. Empty if the pool has an
    /// address.
    pub(crate) fn guest_portals(&self) -> Vec<(SocketAddr, u16)> {
        if !self.takes_tunnels() || !self.address_list().is_empty() {
            return Vec::new();
        }
        let forwarding = self.parts.service.forwarding();
        self.own_portals()
            .into_iter()
            .map(|(portal, number)| (for_guests(portal, &forwarding.own_hosts), number))
            .filter(|(it, _)| !it.ip().is_loopback() && !it.ip().is_unspecified())
            .collect()
    }

    /// Whether standbys may forward their guests to this server. That needs a shared pool whose servers all support it.
    pub(super) fn takes_tunnels(&self) -> bool {
        self.is_shared() && self.parts.pool.may_write(Feature::Paths)
    }

    /// This server's iSCSI and NVMe portals that are not pool addresses, each with its target port or NVMe port identifier.
    fn own_offer(&self) -> Vec<(Offered, u16)> {
        let first = self.parts.service.portals().first().map(|it| it.address);
        let iscsi = self
            .own_portals()
            .into_iter()
            .map(|(address, port)| (Protocol::Iscsi, address, port));
        let nvme = self
            .parts
            .service
            .nvme_portals()
            .into_iter()
            .filter(|it| !it.is_of_pool());
        let offer = |(protocol, address, number)| {
            let advertised = self
                .parts
                .service
                .advertised_for(address, first == Some(address))
                .map(str::to_owned);
            (
                Offered {
                    protocol,
                    address,
                    advertised,
                },
                number,
            )
        };
        iscsi
            .chain(nvme.map(|it| (Protocol::Nvme, it.address, it.id)))
            .map(offer)
            .collect()
    }

    /// Assigns a target port or an NVMe port identifier to each portal that a standby has reported, and allows tunnels from those
    /// portals. Each number is stored durably before a guest can register through that portal.
    pub fn follow_paths(&self) -> Result<(), Failure> {
        if !self.takes_tunnels() {
            self.parts.service.set_forwarding(Forwarding::default());
            return Ok(());
        }
        let _changing = self.addresses.listening.changing();
        let (servers, of_pool) = (self.known_servers(), listen::of_pool(&self.address_list()));
        let members = Vec::from_iter(servers.iter().map(|server| server.name.clone()));
        let stored = self.target_ports()?;
        let mut ports = stored.clone();
        ports.keep_members(&members);
        ports.note_served(self.name(), &self.own_offer());
        for (name, heard) in self
            .reports()
            .iter()
            .filter(|(name, _)| members.contains(name))
        {
            if let Some(offered) = &heard.says.portals {
                ports.note_standby(name, offered, &members, &of_pool);
            }
        }
        let served = ports.of_standbys(self.name(), &members, &of_pool);
        if ports != stored {
            self.keep_target_ports(ports)?;
        }
        let (roster, addresses) = (self.parts.links.roster(), self.address_list());
        let hosts = |name: &str| {
            let [mut own, others] = [true, false].map(|is_own| {
                let chosen = servers.iter().filter(|it| (it.name == name) == is_own);
                Vec::from_iter(chosen.flat_map(|it| it.addresses.iter().copied()))
            });
            let peer = roster
                .as_ref()
                .and_then(|it| it.named(name))
                .filter(|it| it.links_are_named);
            let links = Vec::from_iter(
                peer.into_iter()
                    .flat_map(|it| &it.links)
                    .map(SocketAddr::ip),
            );
            sort_for_guests(&mut own, &links, &others, &addresses);
            own
        };
        let portals = served.into_iter().map(
            |Served {
                 server,
                 portal,
                 number,
             }| ForwardedPortal {
                hosts: hosts(&server),
                server,
                protocol: portal.protocol,
                address: portal.address,
                number,
                advertised: portal.advertised,
            },
        );
        self.parts.service.set_forwarding(Forwarding {
            portals: portals.collect(),
            own_hosts: hosts(self.name()),
        });
        Ok(())
    }

    /// The portals of each server, sorted by server name. Empty unless a standby forwards a portal. Loopback portals are listed
    /// only if there are no others.
    pub fn server_paths(&self) -> Vec<ServerPath> {
        let forwarding = self.parts.service.forwarding();
        if forwarding.portals.is_empty() {
            return Vec::new();
        }
        let mut paths = Vec::<ServerPath>::new();
        let mut add = |server: &str,
                       protocol,
                       address: SocketAddr,
                       advertised: &Option<String>,
                       hosts: &[IpAddr]| {
            let address = for_guests(address, hosts);
            if paths.iter().all(|it| it.server != server) {
                let direct = server == self.name();
                paths.push(ServerPath {
                    server: server.to_owned(),
                    direct,
                    iscsi: Vec::new(),
                    nvme: Vec::new(),
                });
            }
            for path in paths.iter_mut().filter(|it| it.server == server) {
                let portals = if protocol == Protocol::Iscsi {
                    &mut path.iscsi
                } else {
                    &mut path.nvme
                };
                portals.push(advertised.clone().unwrap_or_else(|| address.to_string()));
            }
        };
        for (it, _) in self.own_offer() {
            add(
                self.name(),
                it.protocol,
                it.address,
                &it.advertised,
                &forwarding.own_hosts,
            );
        }
        for it in &forwarding.portals {
            add(
                &it.server,
                it.protocol,
                it.address,
                &it.advertised,
                &it.hosts,
            );
        }
        if paths.iter().any(is_reachable) {
            for path in &mut paths {
                path.iscsi.retain(|it| !is_loopback_portal(it));
                path.nvme.retain(|it| !is_loopback_portal(it));
            }
            paths.retain(is_reachable);
        }
        paths.sort_by(|one, other| one.server.cmp(&other.server));
        if paths.len() == 1 && paths[0].direct {
            paths.clear();
        }
        paths
    }

    /// Whether at least two servers have a portal that is not on a loopback address.
    pub(super) fn has_paths(&self) -> bool {
        self.server_paths().into_iter().filter(is_reachable).count() > 1
    }

    /// Accepts a tunnel from a standby that has connected to a portal. The handshake runs on a new thread.
    pub(crate) fn accept_tunnel(self: Arc<Self>, socket: TcpStream) -> io::Result<()> {
        let (from, closing) = (socket.peer_addr()?.ip(), socket.try_clone()?);
        let close: Close = Arc::new(move || drop(closing.shutdown(Shutdown::Both)));
        let slot = self.handshakes.admit(Some(from), &close, Instant::now());
        let slot = slot.map_err(|_| io::Error::other("too many tunnels are being opened"))?;
        let open = move || {
            let entered = self
                .responder()
                .tunnel_opening(socket)
                .and_then(|(channel, opening)| match slot.set_busy() {
                    true => self.enter(channel, opening),
                    false => Ok(()),
                });
            if let Err(error) = entered {
                tracing::debug!(%from, %error, "a tunnel was not opened");
            }
        };
        std::thread::Builder::new()
            .name("tunnel".to_owned())
            .spawn(open)
            .map(drop)
    }
}

impl Entrance for ActiveServer {
    fn enter(&self, mut channel: Channel, Opening { secret, origin }: Opening) -> io::Result<()> {
        let number = self
            .parts
            .service
            .forwarding()
            .portal_of(&origin)
            .map(|portal| portal.number);
        let why = match number {
            _ if !self.responder().is_secret(&secret) => {
                "the active server has a newer secret".to_owned()
            }
            _ if self.parts.service.is_stopping() => "the active server is stopping".to_owned(),
            Some(number) => {
                data_path::serve_forwarded(
                    &self.parts.service,
                    Opened::accept(channel)?,
                    origin,
                    number,
                    self.addresses.listening.reactors(),
                );
                return Ok(());
            }
            None => format!(
                "the pool has no number for its portal {}; all servers together can have at most {} NVMe portals",
                origin.portal,
                api::defaults::NVME_PORTALS_MAX
            ),
        };
        channel.send(&Err::<(), _>(
            Failure::refused(why).with_code(Code::TryAgain),
        ))
    }
}

/// Sorts a server's addresses `own` so that the first is the one that guests most probably reach. Addresses in the network of a
/// pool address come first. An address that other servers have too (`others`) belongs to a local bridge, and comes last.
/// Otherwise, the server's `links` come after its remaining addresses, with the preferred link last.
fn sort_for_guests(own: &mut [IpAddr], links: &[IpAddr], others: &[IpAddr], pool: &[PoolAddress]) {
    own.sort_by_key(|address| {
        (
            !pool
                .iter()
                .any(|it| same_network(it.address, *address, it.prefix)),
            others.contains(address),
            links.iter().rev().position(|link| link == address),
        )
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_portal_on_all_addresses_is_named_in_the_network_of_the_guests() {
        let [link, front, bridge] =
            [[10, 0, 0, 1_u8], [192, 168, 0, 1], [172, 17, 0, 1]].map(IpAddr::from);
        let first = |links: &[IpAddr], pool: &[PoolAddress]| {
            let mut own = [link, bridge, front];
            sort_for_guests(&mut own, links, &[bridge], pool);
            own[0]
        };
        assert_eq!(first(&[], &[]), link);
        assert_eq!(first(&[link], &[]), front);
        assert_eq!(first(&[link, front], &[]), front);
        let beside_link = PoolAddress {
            address: IpAddr::from([10, 0, 0, 100_u8]),
            prefix: 24,
            interface: None,
            tcp_port: 3260,
            target_port: 9,
            nvme: None,
        };
        assert_eq!(first(&[link], &[beside_link]), link);
    }
}
