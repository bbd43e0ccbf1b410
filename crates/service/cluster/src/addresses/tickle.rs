//! Resets the TCP connections that initiators had to the previous active server.
//!
//! A server that dies sends no reset. An initiator would learn of the failover only from its next retransmission or ping, which
//! can be seconds away. So the new server sends an ACK with a wrong sequence number on each old connection, a *tickle ACK*. The
//! initiator's kernel answers with an ACK that has the right numbers (RFC 9293 3.10.7.4). This server's kernel does not know the
//! connection, so it answers that ACK with a reset.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, bind, ipproto, sendto, socket_with,
};

use crate::notice::Connection;

/// How long to wait for the pool addresses to be assigned to this server.
const PATIENCE: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The pause between two tickle ACKs on a connection. Linux answers at most one in half a second.
const REPEAT_AFTER: Duration = Duration::from_millis(600);
const TIMES: u32 = 3;

/// Resets `connections` in the background, each as soon as its portal's address is assigned to this server.
pub fn reset_old_connections(connections: Vec<Connection>) {
    if connections.is_empty() {
        return;
    }
    let thread = std::thread::Builder::new().name("tickle".to_owned());
    if let Err(error) = thread.spawn(move || tickle_all(connections)) {
        warn(&error);
    }
}

fn tickle_all(connections: Vec<Connection>) {
    let begun = Instant::now();
    let mut left: Vec<_> = connections
        .into_iter()
        .map(|it| (it, TIMES, begun))
        .collect();
    let mut failure = None;
    while !left.is_empty() && begun.elapsed() < PATIENCE {
        std::thread::sleep(LOOK_EVERY);
        for (connection, times, due) in left.iter_mut().filter(|(.., due)| *due <= Instant::now()) {
            match tickle(connection) {
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => continue,
                sent => failure = sent.err().or(failure),
            }
            (*times, *due) = (*times - 1, Instant::now() + REPEAT_AFTER);
        }
        left.retain(|(_, times, _)| *times > 0);
    }
    failure.iter().for_each(warn);
}

fn warn(error: &io::Error) {
    tracing::warn!(%error, "old connections were not reset, so initiators may notice the failover later");
}

fn tickle(connection: &Connection) -> io::Result<()> {
    let family = match connection.portal {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = socket_with(
        family,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(ipproto::TCP),
    )?;
    // The addresses of a raw socket have the port 0. The real ports are in the TCP header that `segment` builds.
    let [from, to] =
        [connection.portal, connection.initiator].map(|it| SocketAddr::new(it.ip(), 0));
    bind(&socket, &from)?;
    sendto(&socket, &segment(connection), SendFlags::DONTWAIT, &to)?;
    Ok(())
}

/// A TCP header with the flag ACK. Its sequence number and acknowledgement number are 0.
fn segment(Connection { portal, initiator }: &Connection) -> [u8; 20] {
    const TCP: u8 = 6;
    const WORDS: u8 = 5;
    const ACK: u8 = 0x10;
    let mut header = [0; 20];
    header[..2].copy_from_slice(&portal.port().to_be_bytes());
    header[2..4].copy_from_slice(&initiator.port().to_be_bytes());
    header[12..14].copy_from_slice(&[WORDS << 4, ACK]);
    let octets = |address: &SocketAddr| match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    // The pseudo-headers of IPv4 and IPv6 differ only in zeroes and in order, so they have the same sum (RFC 1071).
    let summed = [
        octets(portal),
        octets(initiator),
        vec![0, TCP, 0, 4 * WORDS],
        header.to_vec(),
    ]
    .concat();
    let words = summed
        .chunks_exact(2)
        .map(|word| u16::from_be_bytes([word[0], word[1]]));
    let sum = words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    header[16..18].copy_from_slice(&(!sum).to_be_bytes());
    header
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rustix::net::{RecvFlags, recv, sockopt};

    use super::*;

    /// Linux drops a segment with a wrong checksum, and answers any other ACK to a listening port with a reset. So a reset shows
    /// that the checksum is right.
    #[test]
    #[ignore = "needs root and IPv6"]
    fn linux_accepts_the_segment() {
        for (ip, family, ip_header_bytes) in [
            ("127.0.0.1", AddressFamily::INET, 20),
            ("::1", AddressFamily::INET6, 0),
        ] {
            let listen = || TcpListener::bind((ip, 0));
            let raw = socket_with(
                family,
                SocketType::RAW,
                SocketFlags::CLOEXEC,
                Some(ipproto::TCP),
            );
            let (raw, ours, theirs) = (raw.unwrap(), listen().unwrap(), listen().unwrap());
            let patience = Duration::from_secs(60);
            sockopt::set_socket_timeout(&raw, sockopt::Timeout::Recv, Some(patience)).unwrap();
            let (portal, initiator) = (ours.local_addr().unwrap(), theirs.local_addr().unwrap());
            let ports = [initiator.port().to_be_bytes(), portal.port().to_be_bytes()].concat();
            // The raw socket gets all TCP segments for this address, and may drop some. So the loop repeats until it sees the
            // answer.
            bind(&raw, &SocketAddr::new(portal.ip(), 0)).unwrap();
            let (begun, mut packet) = (Instant::now(), [0; 64]);
            while packet[ip_header_bytes..][..4] != ports {
                assert!(begun.elapsed() < patience, "{ip} has not answered");
                tickle(&Connection { portal, initiator }).unwrap();
                recv(&raw, &mut packet[..], RecvFlags::empty()).unwrap();
            }
            assert_eq!(packet[ip_header_bytes + 13], 0x04, "the answer is no reset");
        }
    }
}
