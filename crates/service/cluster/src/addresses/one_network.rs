//! Detects a network layout in which the failure of one cable stops all guests.
//!
//! In that layout, one cable of the active server carries the guests' traffic and every link to the other server. If it fails,
//! the active server still reaches the witness on another network, so it keeps the majority and stays active. The standby can
//! neither forward the guests nor take over.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use super::netlink::Interface;
use super::{Here, same_network};

/// Where this server and the witness are reached.
pub struct Layout {
    /// Where guests reach this server.
    pub portals: Vec<IpAddr>,
    /// This server's links.
    pub links: Vec<SocketAddr>,
    /// The links of the witness.
    pub witness: Vec<SocketAddr>,
}

/// The two interfaces of a layout in which one cable stops all guests.
#[derive(Debug, PartialEq, Eq)]
pub struct OneNetwork {
    /// The interface that carries all portals and all links.
    pub shared: String,
    /// The interface that leads to the witness.
    pub other: String,
}

impl Layout {
    /// Returns the interfaces involved, if the failure of one cable would stop all guests.
    pub fn one_network(&self) -> Option<OneNetwork> {
        self.judge(&Here::look().ok()?.interfaces, source_for)
    }

    fn judge(
        &self,
        interfaces: &[Interface],
        source_for: fn(SocketAddr) -> Option<IpAddr>,
    ) -> Option<OneNetwork> {
        let having = |ip: IpAddr| {
            interfaces
                .iter()
                .find(|it| it.addresses.iter().any(|(own, _)| *own == ip))
        };
        let is_public = |ip: &IpAddr| !ip.is_loopback();
        let mut portals = self.portals.iter().copied().filter(is_public);
        let shared = &having(portals.next()?)?.name;
        let mut rest = portals.chain(self.links.iter().map(SocketAddr::ip));
        if !rest.all(|ip| having(ip).is_some_and(|it| it.name == *shared)) {
            return None;
        }
        let towards = |link: &SocketAddr| {
            let is_near = |(own, prefix): &(IpAddr, u8)| same_network(*own, link.ip(), *prefix);
            let near = interfaces
                .iter()
                .find(|it| it.addresses.iter().any(is_near));
            near.or_else(|| having(source_for(*link)?))
        };
        // Skip a witness address that this computer has too. It belongs to a local bridge, such as docker0, on each of them.
        let remote = self
            .witness
            .iter()
            .filter(|it| is_public(&it.ip()) && having(it.ip()).is_none());
        let other = remote.filter_map(towards).find(|it| it.name != *shared)?;
        Some(OneNetwork {
            shared: shared.clone(),
            other: other.name.clone(),
        })
    }
}

/// The address from which this computer's routes lead to `target`. No packet is sent.
fn source_for(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::super::tests::interface;
    use super::*;

    #[test]
    fn only_a_witness_beside_the_one_network_of_guests_and_links_is_a_risk() {
        let interfaces = [
            interface("lo", &[("127.0.0.1", 8)]),
            interface("eth0", &[("10.0.1.1", 24)]),
            interface("eth1", &[("10.0.2.1", 24)]),
            interface("docker0", &[("172.17.0.1", 16)]),
        ];
        let ips = |text: &'static str| text.split(' ').map(|it| it.parse::<IpAddr>().unwrap());
        let at = |text| ips(text).map(|ip| SocketAddr::new(ip, 3264)).collect();
        for (portals, links, witness, is_risk) in [
            ("10.0.1.1", "10.0.1.1", "10.0.1.3 10.0.2.3", true),
            ("127.0.0.1 10.0.1.1", "10.0.1.1", "192.0.2.3", true),
            ("10.0.1.1", "10.0.1.1", "10.0.1.3 172.17.0.1", false),
            ("10.0.1.1", "10.0.1.1", "127.0.0.3", false),
            ("10.0.1.1", "10.0.1.1 10.0.2.1", "10.0.2.3", false),
            ("10.0.1.1 10.0.2.1", "10.0.1.1", "10.0.2.3", false),
            ("10.0.1.1", "10.0.2.1", "10.0.1.3 10.0.2.3", false),
            ("127.0.0.1", "127.0.0.1", "10.0.2.3", false),
        ] {
            let layout = Layout {
                portals: ips(portals).collect(),
                links: at(links),
                witness: at(witness),
            };
            let found = layout.judge(&interfaces, |_| "10.0.2.1".parse().ok());
            let wanted = is_risk.then(|| OneNetwork {
                shared: "eth0".into(),
                other: "eth1".into(),
            });
            assert_eq!(found, wanted, "{portals}; {links}; {witness}");
        }
    }
}
