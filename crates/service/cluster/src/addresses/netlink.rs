//! The interfaces of this computer and their addresses, by rtnetlink(7).

mod carrier;
mod needed;

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkHeader,
    NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, CacheInfo};
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Route};
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};

use self::needed::Needed;

/// The size of the receive buffer. The kernel sends at most this many bytes at once.
const ANSWER_BYTES: usize = 64 * 1024;

/// An interface.
#[derive(Clone, Debug)]
pub(super) struct Interface {
    pub(super) index: u32,
    pub(super) name: String,
    /// The MAC address, or zeroes if the interface has none.
    pub(super) mac: [u8; 6],
    /// The IP addresses, with their prefix lengths.
    pub(super) addresses: Vec<(IpAddr, u8)>,
    /// The addresses from the computer's own network configuration. They are recognized by a lifetime longer than that of a pool
    /// address.
    pub(super) configured: Vec<IpAddr>,
    /// The interface is up and has a carrier.
    pub(super) has_carrier: bool,
}

/// An rtnetlink socket.
pub(super) struct Netlink {
    socket: Socket,
    sequence: u32,
}

impl Netlink {
    pub(super) fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        Ok(Self {
            socket,
            sequence: 0,
        })
    }

    /// Sends a request, and returns all messages of the kernel's reply.
    fn ask(&mut self, what: Route, flags: u16) -> io::Result<Vec<Route>> {
        self.sequence += 1;
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST | flags;
        header.sequence_number = self.sequence;
        let mut message = NetlinkMessage::new(header, NetlinkPayload::from(what));
        message.finalize();
        let mut bytes = vec![0; message.buffer_len()];
        message.serialize(&mut bytes);
        self.socket.send(&bytes, 0)?;
        let mut found = Vec::new();
        let mut answer = Vec::with_capacity(ANSWER_BYTES);
        loop {
            answer.clear();
            self.socket.recv(&mut answer, 0)?;
            let mut rest = &answer[..];
            while !rest.is_empty() {
                let part = NetlinkMessage::<Needed>::deserialize(rest).map_err(io::Error::other)?;
                let length = part.header.length as usize;
                rest = rest
                    .get(length.next_multiple_of(4).max(4)..)
                    .unwrap_or_default();
                match part.payload {
                    _ if part.header.sequence_number != self.sequence => {}
                    NetlinkPayload::InnerMessage(Needed(inner)) => found.extend(inner),
                    NetlinkPayload::Done(_) => return Ok(found),
                    // Netlink sends an acknowledgement as an error message without an error code.
                    NetlinkPayload::Error(error) => {
                        return match error.code {
                            None => Ok(found),
                            Some(_) => Err(error.to_io()),
                        };
                    }
                    _ => {}
                }
            }
        }
    }

    /// All interfaces.
    pub(super) fn interfaces(&mut self) -> io::Result<Vec<Interface>> {
        let links = self.ask(Route::GetLink(LinkMessage::default()), NLM_F_DUMP)?;
        let addresses = self.ask(Route::GetAddress(AddressMessage::default()), NLM_F_DUMP)?;
        let links = Vec::from_iter(links.into_iter().filter_map(|link| match link {
            Route::NewLink(link) => Some(link),
            _ => None,
        }));
        let mut interfaces = Vec::from_iter(links.iter().map(|link| interface(link, &links)));
        for address in addresses {
            let Route::NewAddress(address) = address else {
                continue;
            };
            let interface = interfaces
                .iter_mut()
                .find(|interface| interface.index == address.header.index);
            if let (Some(interface), Some(ip)) = (interface, local(&address)) {
                interface.addresses.push((ip, address.header.prefix_len));
                let expires_soon = |attribute: &AddressAttribute| matches!(attribute, AddressAttribute::CacheInfo(life) if life.ifa_valid <= super::LIFETIME_S);
                if !address.attributes.iter().any(expires_soon) {
                    interface.configured.push(ip);
                }
            }
        }
        Ok(interfaces)
    }

    /// Assigns `address` to an interface, or renews it, with a lifetime of `seconds`. Returns whether the address is new there.
    pub(super) fn hold(
        &mut self,
        interface: u32,
        address: IpAddr,
        prefix: u8,
        seconds: u32,
    ) -> io::Result<bool> {
        let mut message = on_interface(interface, address, prefix);
        let mut life = CacheInfo::default();
        life.ifa_valid = seconds;
        // A preferred lifetime of 0 marks an IPv6 address as deprecated. The kernel then avoids it as the source of new
        // connections (RFC 6724 5, rule 3), and still accepts connections to it. This server's outgoing connections must not use
        // an address that moves to another server.
        life.ifa_preferred = if address.is_ipv6() { 0 } else { seconds };
        message.attributes.push(AddressAttribute::CacheInfo(life));
        if address.is_ipv6() {
            // Skip duplicate address detection, which would leave the address unusable for a second. This server has the lease,
            // so no other server has the address.
            let at_once = AddressAttribute::Flags(AddressFlags::Nodad);
            message.attributes.push(at_once);
        }
        let new = Route::NewAddress(message.clone());
        match self.ask(new, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            done => return done.map(|_| true),
        }
        self.ask(Route::NewAddress(message), NLM_F_ACK | NLM_F_REPLACE)
            .map(|_| false)
    }

    /// Deletes the kernel's entry for a neighbour, and makes the kernel ask for that neighbour by ARP or neighbour discovery.
    pub(super) fn solicit(&mut self, interface: u32, address: IpAddr) -> io::Result<()> {
        let mut message = NeighbourMessage::default();
        message.header.family = family(address);
        message.header.ifindex = interface;
        message.attributes = vec![NeighbourAttribute::Destination(address.into())];
        match self.ask(Route::DelNeighbour(message.clone()), NLM_F_ACK) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        message.header.state = NeighbourState::None;
        message.header.flags = NeighbourFlags::Use;
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        self.ask(Route::NewNeighbour(message), flags).map(drop)
    }

    /// The hardware address of a neighbour that has answered.
    pub(super) fn neighbour(
        &mut self,
        interface: u32,
        address: IpAddr,
    ) -> io::Result<Option<Vec<u8>>> {
        use NeighbourState::{Delay, Probe, Reachable, Stale};
        let mut wanted = NeighbourMessage::default();
        wanted.header.family = family(address);
        let destination = NeighbourAttribute::Destination(address.into());
        let all = self.ask(Route::GetNeighbour(wanted), NLM_F_DUMP)?;
        Ok(all.into_iter().find_map(|found| match found {
            Route::NewNeighbour(found)
                if found.header.ifindex == interface
                    && matches!(found.header.state, Reachable | Stale | Delay | Probe)
                    && found.attributes.contains(&destination) =>
            {
                found
                    .attributes
                    .into_iter()
                    .find_map(|attribute| match attribute {
                        NeighbourAttribute::LinkLayerAddress(mac) => Some(mac),
                        _ => None,
                    })
            }
            _ => None,
        }))
    }

    /// Whether the hardware address of a neighbour is configured, so that the kernel never asks for it.
    pub(super) fn is_static_neighbour(
        &mut self,
        interface: u32,
        address: IpAddr,
    ) -> io::Result<bool> {
        let mut wanted = NeighbourMessage::default();
        wanted.header.family = family(address);
        let destination = NeighbourAttribute::Destination(address.into());
        let all = self.ask(Route::GetNeighbour(wanted), NLM_F_DUMP)?;
        Ok(all.iter().any(|found| {
            matches!(found, Route::NewNeighbour(found) if found.header.ifindex == interface
                && matches!(found.header.state, NeighbourState::Permanent | NeighbourState::Noarp)
                && found.attributes.contains(&destination))
        }))
    }

    /// The gateways of the routes through an interface.
    pub(super) fn gateways(&mut self, interface: u32) -> io::Result<Vec<IpAddr>> {
        let mut gateways = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut wanted = RouteMessage::default();
            wanted.header.address_family = family;
            for found in self.ask(Route::GetRoute(wanted), NLM_F_DUMP)? {
                if let Route::NewRoute(route) = found
                    && route.attributes.contains(&RouteAttribute::Oif(interface))
                {
                    gateways.extend(route.attributes.iter().filter_map(|it| match it {
                        RouteAttribute::Gateway(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
                        RouteAttribute::Gateway(RouteAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
                        _ => None,
                    }));
                }
            }
        }
        gateways.sort();
        gateways.dedup();
        Ok(gateways)
    }

    /// Removes an address from an interface.
    pub(super) fn drop(&mut self, interface: u32, address: IpAddr, prefix: u8) -> io::Result<()> {
        let message = Route::DelAddress(on_interface(interface, address, prefix));
        self.ask(message, NLM_F_ACK).map(drop)
    }
}

fn family(address: IpAddr) -> AddressFamily {
    match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}

fn on_interface(interface: u32, address: IpAddr, prefix: u8) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address);
    message.header.prefix_len = prefix;
    message.header.index = interface;
    message.attributes = vec![
        AddressAttribute::Local(address),
        AddressAttribute::Address(address),
    ];
    message
}

/// The local IP address in `message`. On a point-to-point link, the attribute `Address` is that of the peer, so `Local` comes
/// first.
fn local(message: &AddressMessage) -> Option<IpAddr> {
    let all = || message.attributes.iter();
    all()
        .find_map(|attribute| match attribute {
            AddressAttribute::Local(address) => Some(*address),
            _ => None,
        })
        .or_else(|| {
            all().find_map(|attribute| match attribute {
                AddressAttribute::Address(address) => Some(*address),
                _ => None,
            })
        })
}

fn interface(link: &LinkMessage, all: &[LinkMessage]) -> Interface {
    let mut found = Interface {
        index: link.header.index,
        name: String::new(),
        mac: [0; 6],
        addresses: Vec::new(),
        configured: Vec::new(),
        has_carrier: carrier::is_present(link, all),
    };
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::IfName(name) => found.name.clone_from(name),
            LinkAttribute::Address(mac) => {
                if let Ok(mac) = <[u8; 6]>::try_from(&mac[..]) {
                    found.mac = mac;
                }
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loopback_interface_is_found() {
        let interfaces = Netlink::open().unwrap().interfaces().unwrap();
        let loopback = interfaces.iter().find(|interface| interface.name == "lo");
        let addresses = &loopback.unwrap().addresses;
        assert!(addresses.contains(&("127.0.0.1".parse().unwrap(), 8)));
    }
}
