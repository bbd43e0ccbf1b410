//! Announces that an address has moved to this server, with a gratuitous ARP request (RFC 5227 3) or an unsolicited neighbor
//! advertisement (RFC 4861 7.2.6).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};

use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, bind, ipproto, sendto, socket_with, sockopt,
};

use super::netlink::Interface;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// Announces `address` on the network of `interface`.
pub(super) fn announce(interface: &Interface, address: IpAddr) -> io::Result<()> {
    match address {
        // An interface without a MAC address, such as loopback or a tunnel, has no neighbours.
        _ if interface.mac == [0; 6] => Ok(()),
        IpAddr::V4(address) => {
            let request = arp_request(interface.mac, address);
            reactor::broadcast_arp(interface.index, &request)
        }
        IpAddr::V6(address) => advertise(interface, address),
    }
}

/// A gratuitous ARP request for Ethernet and IPv4 (RFC 826): the sender and the target have the same IP address.
fn arp_request(mac: [u8; 6], address: Ipv4Addr) -> [u8; 28] {
    let mut packet = [0; 28];
    packet[..8].copy_from_slice(&[0, 1, 8, 0, 6, 4, 0, 1]);
    packet[8..14].copy_from_slice(&mac);
    packet[14..18].copy_from_slice(&address.octets());
    packet[24..28].copy_from_slice(&address.octets());
    packet
}

fn advertise(interface: &Interface, address: Ipv6Addr) -> io::Result<()> {
    let socket = socket_with(
        AddressFamily::INET6,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(ipproto::ICMPV6),
    )?;
    // Receivers drop an advertisement with a hop limit below 255, because it may come from another network.
    sockopt::set_ipv6_multicast_hops(&socket, 255)?;
    bind(&socket, &SocketAddrV6::new(address, 0, 0, interface.index))?;
    let to = SocketAddrV6::new(ALL_NODES, 0, 0, interface.index);
    sendto(
        &socket,
        &advertisement(interface.mac, address),
        SendFlags::empty(),
        &to,
    )?;
    Ok(())
}

/// An unsolicited neighbor advertisement. The kernel fills in the checksum.
fn advertisement(mac: [u8; 6], address: Ipv6Addr) -> [u8; 32] {
    const OVERRIDE: u8 = 0x20;
    let mut packet = [0; 32];
    packet[0] = 136;
    packet[4] = OVERRIDE;
    packet[8..24].copy_from_slice(&address.octets());
    // The option "target link-layer address": type 2, and length 1 in units of 8 bytes.
    packet[24..26].copy_from_slice(&[2, 1]);
    packet[26..32].copy_from_slice(&mac);
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_packets_are_those_of_the_standards() {
        let mac = [2, 0, 0, 0, 0, 7];
        let arp = arp_request(mac, Ipv4Addr::new(10, 0, 0, 9));
        assert_eq!(arp[..8], [0, 1, 0x08, 0, 6, 4, 0, 1]);
        assert_eq!(arp[8..18], [2, 0, 0, 0, 0, 7, 10, 0, 0, 9]);
        assert_eq!(arp[18..], [0, 0, 0, 0, 0, 0, 10, 0, 0, 9]);
        let packet = advertisement(mac, "fd00::9".parse().unwrap());
        assert_eq!(
            (packet[0], packet[4], packet[8], packet[23]),
            (136, 0x20, 0xfd, 9)
        );
        assert_eq!(packet[24..], [2, 1, 2, 0, 0, 0, 0, 7]);
    }
}
