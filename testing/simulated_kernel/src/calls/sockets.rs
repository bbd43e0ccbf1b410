//! The calls that make, name and connect sockets.

use std::net::SocketAddrV4;
use std::time::Duration;

use libc::{AF_INET, AF_UNIX, EINVAL, SOCK_NONBLOCK, SOCK_STREAM, SOL_SOCKET};

use super::waiting::blocking;
use super::{Answer, Caller};
use crate::descriptor::Kind;
use crate::socket::{Address, Socket};

impl Caller {
    pub(super) fn socket(&self, family: i32, flags: i32) -> Answer {
        let stream = |local| Kind::Socket(Socket::new(&self.process.computer, local));
        let kind = match (family, flags & !(SOCK_NONBLOCK | libc::SOCK_CLOEXEC)) {
            (AF_INET, SOCK_STREAM) => stream(Address::ANY_INET),
            (AF_UNIX, SOCK_STREAM) => stream(Address::UNNAMED),
            (AF_INET, libc::SOCK_RAW) => Kind::Null,
            (libc::AF_PACKET, _) => Kind::Arp,
            (libc::AF_NETLINK, _) => Kind::Netlink(Default::default()),
            _ => return Err(libc::EAFNOSUPPORT),
        };
        self.install(kind, flags & SOCK_NONBLOCK)
    }

    pub(super) fn is_datagram_socket(&self, number: u64) -> bool {
        let descriptor = self.process.descriptor(number);
        descriptor.is_ok_and(|it| matches!(it.kind, Kind::Netlink(_) | Kind::Arp | Kind::Null))
    }

    pub(super) fn socket_pair(&self, flags: i32, address: u64) -> Answer {
        let pair = [(); 2].map(|()| Socket::new(&self.process.computer, Address::UNNAMED));
        pair[0].0.join(&pair[1].0);
        let [first, second] = pair.map(|it| self.install(Kind::Socket(it), flags & SOCK_NONBLOCK));
        self.put(address, [first? as i32, second? as i32])
    }

    /// Reads a `sockaddr`. `None` is AF_UNSPEC.
    fn address(&self, address: u64, length: u32) -> Option<Address> {
        let bytes = self.tracee.read(address, length.into());
        match (i32::from(bytes[0]), &bytes[2..]) {
            (AF_INET, &[high, low, a, b, c, d, ..]) => Some(Address::Inet(SocketAddrV4::new(
                [a, b, c, d].into(),
                u16::from_be_bytes([high, low]),
            ))),
            (AF_UNIX, name) => Some(Address::Unix(
                String::from_utf8_lossy(name).trim_end_matches('\0').into(),
            )),
            _ => None,
        }
    }

    pub(super) fn put_address(&self, value: &Address, address: u64, length_address: u64) -> Answer {
        if address == 0 {
            return Ok(0);
        }
        let bytes = match value {
            Address::Inet(it) => [
                &[AF_INET as u8, 0][..],
                &it.port().to_be_bytes(),
                &it.ip().octets(),
                &[0; 8],
            ]
            .concat(),
            _ => vec![AF_UNIX as u8, 0],
        };
        self.scatter(
            &[[address, self.tracee.get::<u32>(length_address).into()]],
            &bytes,
        );
        self.put(length_address, bytes.len() as u32)
    }

    pub(super) fn bind(&self, number: u64, address: u64, length: u32) -> Answer {
        let address = self.address(address, length).ok_or(EINVAL)?;
        self.process
            .descriptor(number)?
            .socket()?
            .bind(address)
            .and(Ok(0))
    }

    pub(super) async fn accept(
        &self,
        number: u64,
        address: u64,
        length_address: u64,
        flags: i32,
    ) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        let listener = descriptor.socket()?;
        let accepted = blocking(&descriptor, 0, listener.receive_timeout.get(), || {
            listener.accept()
        })
        .await?;
        self.put_address(&accepted.0.remote(), address, length_address)?;
        self.install(Kind::Socket(accepted), flags & SOCK_NONBLOCK)
    }

    pub(super) async fn connect(&self, number: u64, address: u64, length: u32) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        let socket = descriptor.socket()?;
        let Some(address) = self.address(address, length) else {
            socket.reset();
            return Ok(0);
        };
        socket.connect(address)?;
        match blocking(&descriptor, 0, socket.send_timeout.get(), || {
            socket.check_connected()
        })
        .await
        {
            Err(libc::EAGAIN) => Err(libc::EINPROGRESS),
            result => result.and(Ok(0)),
        }
    }

    pub(super) fn peer_name(&self, number: u64, address: u64, length_address: u64) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        descriptor
            .socket()?
            .check_connected()
            .or(Err(libc::ENOTCONN))?;
        self.put_address(&descriptor.socket()?.remote(), address, length_address)
    }

    pub(super) fn set_option(&self, number: u64, option: (i32, i32), value: u64) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        let socket = descriptor.socket()?;
        let limit = || {
            let [seconds, microseconds] = self.tracee.get(value);
            Some(Duration::from_secs(seconds) + Duration::from_micros(microseconds))
                .filter(|it| !it.is_zero())
        };
        match option {
            (SOL_SOCKET, libc::SO_RCVTIMEO | libc::SO_RCVTIMEO_NEW) => {
                socket.receive_timeout.set(limit())
            }
            (SOL_SOCKET, libc::SO_SNDTIMEO | libc::SO_SNDTIMEO_NEW) => {
                socket.send_timeout.set(limit())
            }
            (SOL_SOCKET, libc::SO_LINGER) => socket
                .resets_on_close
                .set(self.tracee.get::<[i32; 2]>(value) == [1, 0]),
            (libc::SOL_IP, libc::IP_FREEBIND) => {
                socket.binds_freely.set(self.tracee.get::<i32>(value) != 0)
            }
            // A simulated socket always behaves as if these were set.
            (SOL_SOCKET, libc::SO_REUSEADDR) | (libc::SOL_TCP, libc::TCP_NODELAY) => {}
            _ => panic!("setting the socket option {option:?} is not simulated"),
        }
        Ok(0)
    }

    pub(super) fn option(&self, number: u64, option: (i32, i32), value: u64) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        let socket = descriptor.socket()?;
        let limit = |time: Option<Duration>| {
            time.map_or([0; 2], |it| [it.as_secs(), it.subsec_micros().into()])
        };
        match option {
            (SOL_SOCKET, libc::SO_ERROR) => self.put(value, socket.error.take().unwrap_or(0)),
            (SOL_SOCKET, libc::SO_RCVTIMEO) => self.put(value, limit(socket.receive_timeout.get())),
            (SOL_SOCKET, libc::SO_SNDTIMEO) => self.put(value, limit(socket.send_timeout.get())),
            (libc::IPPROTO_TCP, libc::TCP_INFO) => {
                let (last, shortest) = socket.round_trips.get().unwrap_or_default();
                let mut words = [0u32; 40];
                // tcpi_rtt and tcpi_min_rtt; tcpi_data_segs_out and tcpi_total_retrans.
                (words[17], words[37]) = (last.as_micros() as u32, shortest.as_micros() as u32);
                (words[39], words[25]) = socket.sent.get();
                self.put(value, words)
            }
            // Process 1, of the user and the group root.
            (SOL_SOCKET, libc::SO_PEERCRED) => self.put(value, [1, 0, 0]),
            _ => panic!("reading the socket option {option:?} is not simulated"),
        }
    }
}
