//! Packets on a link, for which no crate has an address.

use std::io;
use std::mem;
use std::os::fd::AsRawFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

const ARP: u16 = 0x0806;

/// Sends an ARP packet to all computers on the link of an interface.
///
/// # Errors
/// Those of packet(7); it needs CAP_NET_RAW.
pub fn broadcast_arp(interface: u32, packet: &[u8]) -> io::Result<()> {
    let index = i32::try_from(interface).map_err(io::Error::other)?;
    let socket = socket_with(
        AddressFamily::PACKET,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        // Nothing is received.
        None,
    )?;
    let to = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16, // 17
        sll_protocol: ARP.to_be(),
        sll_ifindex: index,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0],
    };
    // SAFETY: packet and address live until the call ends, and are as long as it is told.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            packet.as_ptr().cast(),
            packet.len(),
            0,
            (&raw const to).cast(),
            mem::size_of_val(&to) as libc::socklen_t, // 20
        )
    };
    match sent {
        ..0 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
