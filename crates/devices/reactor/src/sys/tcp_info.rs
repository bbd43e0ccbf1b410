//! The socket option `TCP_INFO`.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use rustix::io::Errno;

/// The fields of Linux's `struct tcp_info`, counted in words of 32 bits. The structure only ever grows at its end.
const RTT: usize = 17;
const TOTAL_RETRANS: usize = 25;
const MIN_RTT: usize = 37;
const DATA_SEGS_OUT: usize = 39;
const DSACK_DUPS: usize = 54;

/// What the kernel has counted for a TCP connection. The counts wrap around.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpInfo {
    /// The packets with data that were sent.
    pub sent: u32,
    /// Those of them that were sent again.
    pub resent: u32,
    /// Those of them that the other end had received already, and was only late to acknowledge.
    pub resent_needlessly: u32,
    /// The smoothed round trip.
    pub round_trip: Duration,
    /// The shortest round trip of the last minutes.
    pub shortest_round_trip: Duration,
}

/// What the kernel has counted for a TCP connection.
///
/// # Errors
/// Those of getsockopt(2).
pub fn tcp_info(socket: BorrowedFd<'_>) -> Result<TcpInfo, Errno> {
    let mut words = [0u32; DSACK_DUPS + 1];
    let mut length = size_of_val(&words) as libc::socklen_t;
    let (fd, into) = (socket.as_raw_fd(), words.as_mut_ptr().cast());
    // SAFETY: the kernel writes at most `length` bytes into `words`. Both live until the call ends.
    let result =
        unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, into, &raw mut length) };
    super::checked(result.into())?;
    let micros = |count: u32| Duration::from_micros(count.into());
    Ok(TcpInfo {
        sent: words[DATA_SEGS_OUT],
        resent: words[TOTAL_RETRANS],
        resent_needlessly: words[DSACK_DUPS],
        round_trip: micros(words[RTT]),
        // It is the largest number until a round trip was measured.
        shortest_round_trip: micros(words[MIN_RTT].min(words[RTT])),
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn the_kernel_counts_a_packet_that_the_receiver_has_dropped() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut receiver, _) = listener.accept().unwrap();
        sender.set_nodelay(true).unwrap();
        // With a filter that accepts nothing, the receiver drops all packets.
        let mut nothing = [libc::sock_filter {
            code: (libc::BPF_RET | libc::BPF_K) as u16,
            jt: 0,
            jf: 0,
            k: 0,
        }];
        let filter = libc::sock_fprog {
            len: 1,
            filter: nothing.as_mut_ptr(),
        };
        let fd = receiver.as_raw_fd();
        let set = |option| {
            let (value, length) = (
                (&raw const filter).cast(),
                size_of_val(&filter) as libc::socklen_t,
            );
            // SAFETY: the kernel only reads the filter, which lives until the end of the test.
            let result = unsafe { libc::setsockopt(fd, libc::SOL_SOCKET, option, value, length) };
            assert_eq!(result, 0);
        };
        set(libc::SO_ATTACH_FILTER);
        sender.write_all(b"x").unwrap();
        while tcp_info(sender.as_fd()).unwrap().resent == 0 {
            std::thread::sleep(Duration::from_millis(10));
        }
        set(libc::SO_DETACH_FILTER);
        receiver.read_exact(&mut [0]).unwrap();
        let found = tcp_info(sender.as_fd()).unwrap();
        assert_eq!(found.sent, found.resent + 1, "{found:?}");
        assert_eq!(found.resent_needlessly, 0, "{found:?}");
        assert!(!found.shortest_round_trip.is_zero(), "{found:?}");
    }
}
