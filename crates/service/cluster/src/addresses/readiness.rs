//! Checks whether this computer could serve initiators at the pool addresses and at its portals. The checks change nothing.

use std::io;
use std::net::{IpAddr, SocketAddr};

use api::model::PoolAddress;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
use rustix::thread::{CapabilitySet, capabilities};

use super::Here;
use super::netlink::Interface;

/// Describes each of these pool addresses whose interface on this server is missing or has no carrier.
pub fn link_problems(addresses: &[PoolAddress]) -> Vec<String> {
    with_interfaces(addresses, link_problem)
}

/// Whether some pool address has no interface to go on: it is not configured with an interface name, and no interface of this
/// computer is in its network.
pub fn lacks_network(addresses: &[PoolAddress]) -> bool {
    let mut unnamed = addresses.iter().filter(|it| it.interface.is_none());
    !addresses.is_empty()
        && Here::look().is_ok_and(|here| {
            unnamed.any(|it| super::find_interface(it, &here.interfaces).is_err())
        })
}

/// Describes why none of these portals can be reached from the network. Empty if one has a carrier or listens on all addresses,
/// or if all are on loopback.
pub fn portal_problems(portals: &[SocketAddr]) -> Vec<String> {
    let public = portals.iter().filter(|it| !it.ip().is_loopback());
    let public: Vec<SocketAddr> = public.copied().collect();
    if public.is_empty() || public.iter().any(|it| it.ip().is_unspecified()) {
        return Vec::new();
    }
    // A daemon without pool addresses may not be allowed to use netlink. The list of interfaces is then empty, but `is_absent`
    // still detects a missing address by trying to bind it.
    let interfaces = Here::look().map(|here| here.interfaces).unwrap_or_default();
    without_carrier(&public, &interfaces)
}

fn without_carrier(portals: &[SocketAddr], interfaces: &[Interface]) -> Vec<String> {
    let problem = |portal: &SocketAddr| {
        let has_it = |it: &&Interface| it.addresses.iter().any(|(ip, _)| *ip == portal.ip());
        match interfaces
            .iter()
            .filter(has_it)
            .max_by_key(|it| it.has_carrier)
        {
            Some(interface) if interface.has_carrier => None,
            Some(interface) => Some(format!(
                "its interface {} for the portal {portal} has no carrier",
                interface.name
            )),
            // Network managers remove the addresses of an interface that has lost its carrier.
            None => is_absent(portal.ip())
                .then(|| format!("none of its interfaces has the address of the portal {portal}")),
        }
    };
    let problems: Option<Vec<String>> = portals.iter().map(problem).collect();
    problems.unwrap_or_default()
}

fn is_absent(ip: IpAddr) -> bool {
    try_bind(SocketAddr::new(ip, 0), false)
        .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// The `listeners` whose addresses this computer lacks, each with a message that names its option. Pool addresses are skipped.
pub fn absent_listeners(
    listeners: &[(&str, SocketAddr)],
    pool: &[PoolAddress],
) -> Vec<(SocketAddr, String)> {
    let is_own = |ip: IpAddr| pool.iter().all(|it| it.address != ip);
    let absent = listeners
        .iter()
        .filter(|(_, at)| is_own(at.ip()) && is_absent(at.ip()));
    absent
        .map(|(option, at)| (*at, format!("it lacks the address of {option} {at}")))
        .collect()
}

/// The problems that would keep this standby from serving the pool at `addresses` and at its `own` portals.
pub fn standby_problems(addresses: &[PoolAddress], own: &[SocketAddr]) -> Vec<String> {
    let mut problems = with_interfaces(addresses, |address, interfaces| {
        link_problem(address, interfaces).or_else(|| conflict(address, interfaces))
    });
    let needed = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    if !addresses.is_empty() && capabilities(None).is_ok_and(|has| !has.effective.contains(needed))
    {
        problems
            .push("it lacks CAP_NET_ADMIN or CAP_NET_RAW, which pool addresses need".to_owned());
    }
    let is_of_pool = |portal: &SocketAddr| addresses.iter().any(|one| one.address == portal.ip());
    let portals = addresses.iter().map(PoolAddress::portal);
    for portal in portals.chain(own.iter().copied()) {
        if let Err(error) = try_bind(portal, is_of_pool(&portal)) {
            problems.push(format!("it cannot listen at {portal}: {error}"));
        }
    }
    problems.dedup();
    problems
}

/// The first of these addresses that this computer has in its own network configuration.
pub fn configured_here(addresses: &[PoolAddress]) -> Option<IpAddr> {
    let here = Here::look().ok()?;
    let mut addresses = addresses.iter();
    let found = addresses.find(|address| conflict(address, &here.interfaces).is_some());
    found.map(|address| address.address)
}

/// The addresses of this computer that other computers can connect to now, without those of the pool.
pub fn connected(pool: &[PoolAddress]) -> Vec<IpAddr> {
    let interfaces = Here::look().map(|here| here.interfaces).unwrap_or_default();
    linked_addresses(&interfaces, pool)
}

/// Like [`connected`], but also without the interfaces that carry pool addresses.
pub fn connected_elsewhere(pool: &[PoolAddress]) -> Vec<IpAddr> {
    let mut interfaces = Here::look().map(|here| here.interfaces).unwrap_or_default();
    let of_pool = pool
        .iter()
        .filter_map(|it| super::find_interface(it, &interfaces).ok());
    let of_pool: Vec<u32> = of_pool.map(|interface| interface.index).collect();
    interfaces.retain(|interface| !of_pool.contains(&interface.index));
    linked_addresses(&interfaces, pool)
}

fn linked_addresses(interfaces: &[Interface], pool: &[PoolAddress]) -> Vec<IpAddr> {
    let linked = interfaces.iter().filter(|interface| interface.has_carrier);
    let is_useful = |ip: &IpAddr| {
        let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        !ip.is_loopback() && !is_link_local && pool.iter().all(|one| one.address != *ip)
    };
    let all = linked.flat_map(|interface| &interface.addresses);
    all.map(|(ip, _)| *ip).filter(is_useful).collect()
}

fn with_interfaces(
    addresses: &[PoolAddress],
    problem: impl Fn(&PoolAddress, &[Interface]) -> Option<String>,
) -> Vec<String> {
    if addresses.is_empty() {
        return Vec::new();
    }
    match Here::look() {
        Ok(here) => {
            let problems = addresses.iter().map(|one| problem(one, &here.interfaces));
            problems.flatten().collect()
        }
        Err(error) => vec![format!("its interfaces cannot be listed: {error}")],
    }
}

fn link_problem(address: &PoolAddress, interfaces: &[Interface]) -> Option<String> {
    let ip = address.address;
    match (
        super::find_interface(address, interfaces),
        &address.interface,
    ) {
        (Ok(interface), _) if interface.has_carrier => None,
        (Ok(interface), _) => Some(format!(
            "its interface {} for the pool address {ip} has no carrier",
            interface.name
        )),
        (Err(_), Some(name)) => Some(format!(
            "it has no interface {name} for the pool address {ip}"
        )),
        (Err(_), None) => Some(format!(
            "it has no interface in the network of the pool address {ip}"
        )),
    }
}

fn conflict(address: &PoolAddress, interfaces: &[Interface]) -> Option<String> {
    let ip = address.address;
    let interface = interfaces.iter().find(|one| one.configured.contains(&ip))?;
    Some(format!(
        "it has the pool address {ip} in the network configuration of {}",
        interface.name
    ))
}

/// Tests whether `portal` can be bound, and closes the socket without listening. With `foreign`, the address need not be assigned
/// to this computer yet.
fn try_bind(portal: SocketAddr, foreign: bool) -> io::Result<()> {
    let family = match portal {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // IP_FREEBIND also applies to IPv6 sockets.
    sockopt::set_ip_freebind(&socket, foreign)?;
    if portal.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    Ok(bind(&socket, &portal)?)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{interface, pool};
    use super::*;

    #[test]
    fn an_address_needs_an_interface_with_a_carrier() {
        let mut interfaces = [interface("eth0", &[("10.0.1.5", 24)])];
        let address = pool("10.0.1.100", None);
        assert_eq!(link_problem(&address, &interfaces), None);
        for (address, words) in [
            (pool("10.0.2.100", None), "no interface in the network"),
            (pool("10.0.1.100", Some("eth1")), "no interface eth1"),
        ] {
            assert!(link_problem(&address, &interfaces).unwrap().contains(words));
        }
        interfaces[0].has_carrier = false;
        let problem = link_problem(&address, &interfaces).unwrap();
        assert!(problem.contains("eth0") && problem.contains("no carrier"));
        assert_eq!(conflict(&address, &interfaces), None);
        interfaces[0].configured.push(address.address);
        assert!(conflict(&address, &interfaces).is_some());
    }

    #[test]
    fn a_server_is_cut_off_when_none_of_its_portals_has_a_carrier() {
        let mut interfaces = [
            interface("eth0", &[("10.0.1.5", 24)]),
            interface("eth1", &[("10.0.2.5", 24)]),
        ];
        let portals: [SocketAddr; 2] =
            ["10.0.1.5:3260", "10.0.2.5:3260"].map(|it| it.parse().unwrap());
        interfaces[0].has_carrier = false;
        assert!(without_carrier(&portals, &interfaces).is_empty());
        assert_eq!(
            without_carrier(&portals[..1], &interfaces),
            ["its interface eth0 for the portal 10.0.1.5:3260 has no carrier"]
        );
    }

    #[test]
    fn a_portal_that_is_in_use_is_found() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let problems = standby_problems(&[], &[listener.local_addr().unwrap()]);
        assert!(problems[0].contains("cannot listen"), "{problems:?}");
        assert!(standby_problems(&[], &["127.0.0.1:0".parse().unwrap()]).is_empty());
    }
}
