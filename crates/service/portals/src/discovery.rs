//! The addresses that discovery reports to an initiator, for both protocols.

use std::net::{IpAddr, SocketAddr};

use block::BlockDevice;
use links::tunnel::Protocol;

use crate::Service;

/// How an initiator has connected.
#[derive(Clone, Copy)]
pub(crate) struct Arrival<'a> {
    /// Whether the portal that it used is a pool address.
    pub(crate) is_of_pool: bool,
    /// The standby that forwards its connection, if any.
    pub(crate) via: Option<&'a str>,
    /// The address that it has connected to.
    pub(crate) local: IpAddr,
}

/// A portal of any server.
struct Candidate<'a> {
    address: SocketAddr,
    number: u16,
    advertised: Option<&'a str>,
    /// The standby that has the portal. `None` for the active server.
    server: Option<&'a str>,
    hosts: &'a [IpAddr],
    is_of_pool: bool,
}

/// The address in `hosts` that is most likely in the same network as `near`: the one with the longest common prefix.
fn nearest(hosts: &[IpAddr], near: IpAddr) -> Option<IpAddr> {
    let distance = |host: &IpAddr| match (host, near) {
        (IpAddr::V4(host), IpAddr::V4(near)) => Some(u128::from(host.to_bits() ^ near.to_bits())),
        (IpAddr::V6(host), IpAddr::V6(near)) => Some(host.to_bits() ^ near.to_bits()),
        _ => None,
    };
    let measured = hosts
        .iter()
        .filter_map(|host| Some((distance(host)?, *host)));
    measured.min().map(|(_, host)| host)
}

/// Returns `HOST:PORT` and the number of each portal that the initiator can use.
fn listed(all: &[Candidate<'_>], arrival: Arrival<'_>) -> Vec<(String, u16)> {
    let local = arrival.local.to_canonical();
    let address_of = |portal: &Candidate<'_>| {
        let (mut address, is_entered) = (portal.address, portal.server == arrival.via);
        if address.ip().is_unspecified() {
            let host = if is_entered {
                Some(local)
            } else {
                nearest(portal.hosts, local)
            };
            address.set_ip(host.filter(|host| host.is_ipv4() == address.is_ipv4())?);
        } else if address.ip().is_loopback() && !is_entered && !portal.is_of_pool {
            // This portal is at a loopback address of another server than the one that the initiator connected to. Report it only
            // if the initiator itself uses loopback, and its server has no portal at the same address.
            let is_here_too = all
                .iter()
                .any(|other| other.server == arrival.via && other.address == address);
            (local.is_loopback() && !is_here_too).then_some(())?;
        }
        Some(address.to_string())
    };
    // An initiator that has connected to a pool address gets only pool addresses. It needs no path to each server.
    let offered = all
        .iter()
        .filter(|portal| portal.is_of_pool || !arrival.is_of_pool);
    offered
        .filter_map(|portal| {
            Some((
                portal
                    .advertised
                    .map(str::to_owned)
                    .or_else(|| address_of(portal))?,
                portal.number,
            ))
        })
        .collect()
}

impl<D: BlockDevice> Service<D> {
    /// `HOST:PORT` of the portals that discovery reports, each with its target port or NVMe port identifier. A portal that
    /// listens on all addresses is reported with the address that the initiator connected to. If that portal is on another
    /// server, that server's nearest address is used.
    pub(crate) fn discoverable(
        &self,
        protocol: Protocol,
        arrival: Arrival<'_>,
    ) -> Vec<(String, u16)> {
        let forwarding = self.forwarding();
        let own: Vec<(SocketAddr, u16, bool)> = match protocol {
            Protocol::Iscsi => self
                .portals()
                .iter()
                .map(|it| (it.address, it.target_port, self.is_of_pool(it.target_port)))
                .collect(),
            Protocol::Nvme => self
                .nvme_portals()
                .iter()
                .map(|it| (it.address, it.id, it.is_of_pool()))
                .collect(),
        };
        let own = own
            .into_iter()
            .enumerate()
            .map(|(at, (address, number, is_of_pool))| Candidate {
                address,
                number,
                advertised: self.advertised_for(address, at == 0 && protocol == Protocol::Iscsi),
                server: None,
                hosts: &forwarding.own_hosts,
                is_of_pool,
            });
        let others = forwarding.of(protocol).map(|it| Candidate {
            address: it.address,
            number: it.number,
            advertised: it.advertised.as_deref(),
            server: Some(&it.server),
            hosts: &it.hosts,
            is_of_pool: false,
        });
        listed(&Vec::from_iter(own.chain(others)), arrival)
    }

    /// The address that `--advertise` sets for a portal of this server.
    pub fn advertised_for(&self, portal: SocketAddr, is_first: bool) -> Option<&str> {
        self.advertised
            .iter()
            .find(|one| one.applies_to(portal, is_first))
            .map(|one| one.address())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs discovery with two servers that both have the portal `address`. The initiator has connected to `local`.
    fn discovered(address: &str, via: Option<&str>, local: &str) -> Vec<String> {
        let hosts = |last: u8| {
            [
                IpAddr::from([192, 168, 7, last]),
                IpAddr::from([10, 0, last, 5]),
            ]
        };
        let (of_a, of_b) = (hosts(1), hosts(2));
        let all =
            [(1, None, &of_a), (1001, Some("b"), &of_b)].map(|(number, server, hosts)| Candidate {
                address: address.parse().unwrap(),
                number,
                advertised: None,
                server,
                hosts,
                is_of_pool: false,
            });
        let arrival = Arrival {
            is_of_pool: false,
            via,
            local: local.parse().unwrap(),
        };
        listed(&all, arrival)
            .iter()
            .map(|(address, number)| format!("{address},{number}"))
            .collect()
    }

    #[test]
    fn each_server_is_reported_with_an_address_that_the_initiator_can_reach() {
        let routed = ["10.0.1.5:3260,1", "10.0.2.5:3260,1001"];
        assert_eq!(discovered("0.0.0.0:3260", None, "10.0.1.5"), routed);
        assert_eq!(discovered("0.0.0.0:3260", Some("b"), "10.0.2.5"), routed);
        assert_eq!(
            discovered("0.0.0.0:3260", None, "192.168.7.1"),
            ["192.168.7.1:3260,1", "192.168.7.2:3260,1001"]
        );
        assert_eq!(discovered("[::]:3260", None, "10.0.1.5"), [""; 0]);
        assert_eq!(
            discovered("127.0.0.1:3260", Some("b"), "127.0.0.1"),
            ["127.0.0.1:3260,1001"]
        );
    }
}
