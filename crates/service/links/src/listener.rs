//! Accepts connections from other computers, and decides what each may ask for.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use api::failure::{Code, Failure};
use host::connection_limit::{Close, ConnectionLimit};
use host::listen::IfAbsent;

use crate::channel::{Channel, Hello};
use crate::identity::{Fingerprint, Identity};
use crate::roster::Peer;

/// The most connections that have a thread. Disk connections move to a reactor, and then no longer count.
const MOST_CONNECTIONS: usize = 128;
/// The pause after an error of accept(2), such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);

/// The computer at the other end of an incoming connection.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The fingerprint of the caller's certificate.
    pub fingerprint: Fingerprint,
    /// The caller's entry in the roster. `None` if it is not a computer of the pool.
    pub peer: Option<Peer>,
}

impl Caller {
    /// The computer, if it belongs to the pool.
    pub fn member(&self) -> Result<&Peer, Failure> {
        self.peer.as_ref().ok_or_else(|| {
            Failure::refused("it does not know this computer as a part of its pool")
                .with_code(Code::NotPermitted)
        })
    }

    /// The computer, if it is a server. A witness may not use disks or give commands.
    pub fn server(&self) -> Result<&Peer, Failure> {
        match self.member()? {
            peer if peer.is_witness => {
                Err(Failure::refused("a witness may not ask for that")
                    .with_code(Code::NotPermitted))
            }
            peer => Ok(peer),
        }
    }
}

/// Answers the requests that are not about the I/O of disks. The service must check the caller's rights itself, because callers
/// outside the roster reach it too: a computer that asks to join is not in the roster yet.
pub trait Service: Send + Sync + 'static {
    /// Reads a request and answers it. It may block.
    fn answer(&self, caller: &Caller, channel: &mut Channel) -> io::Result<()>;
}

/// Handles an authenticated connection. If the caller is in the roster, the handler calls its last argument. That protects the
/// connection from being closed at the connection limit.
pub(crate) type Handle =
    Arc<dyn Fn(Channel, Fingerprint, Hello, &dyn Fn()) -> io::Result<()> + Send + Sync>;

/// Serves a new connection on a thread of its own.
pub(crate) type Admit = Arc<dyn Fn(TcpStream) -> io::Result<()> + Send + Sync>;

/// Returns a function that passes each new connection to `handle`, with at most [`MOST_CONNECTIONS`] at a time.
pub(crate) fn admitting(identity: Arc<Identity>, handle: Handle) -> Admit {
    let limit = ConnectionLimit::new(MOST_CONNECTIONS);
    Arc::new(move |socket| admit(socket, &identity, &handle, &limit))
}

/// Listens at `addresses`, or at `port` of all addresses if there are none. Returns where it listens.
pub(crate) fn listen(
    addresses: &[SocketAddr],
    port: u16,
    if_absent: IfAbsent,
    admit: &Admit,
) -> Result<Vec<SocketAddr>, Failure> {
    let bind = |address: SocketAddr| {
        host::listen::bind(address, if_absent).map_err(|error| {
            let message = format!("the link {address} cannot be opened: {error}");
            let failure = match error.kind() {
                io::ErrorKind::AddrInUse => Failure::busy(message),
                _ => Failure::failed(message),
            };
            failure.advise(
                "name a free port on an address of this server: ringfence serve --link ADDR:PORT",
            )
        })
    };
    let listeners = match addresses {
        // The IPv6 socket accepts IPv4 too, unless the computer has no IPv6 or keeps the two separate.
        [] => match (
            bind(([0_u16; 8], port).into()),
            bind(([0_u8; 4], port).into()),
        ) {
            (Err(_), Err(failure)) => return Err(failure),
            (v6, v4) => v6.into_iter().chain(v4).collect(),
        },
        named => named
            .iter()
            .copied()
            .map(bind)
            .collect::<Result<Vec<_>, _>>()?,
    };
    let start = |listener: TcpListener| {
        let address = listener.local_addr()?;
        let admit = Arc::clone(admit);
        std::thread::Builder::new()
            .name("links".to_owned())
            .spawn(move || {
                for socket in listener.incoming() {
                    if let Err(error) = socket.and_then(&*admit) {
                        tracing::debug!(%error, "a connection to a link was not accepted");
                        std::thread::sleep(PAUSE);
                    }
                }
            })?;
        Ok(address)
    };
    let started = listeners.into_iter().map(start).collect::<io::Result<_>>();
    started.map_err(|error| Failure::failed(format!("the links cannot be opened: {error}")))
}

fn admit(
    socket: TcpStream,
    identity: &Arc<Identity>,
    handle: &Handle,
    limit: &Arc<ConnectionLimit>,
) -> io::Result<()> {
    // The client may have gone already.
    let Ok(from) = socket.peer_addr() else {
        return Ok(());
    };
    let closing = socket.try_clone()?;
    let close: Close = Arc::new(move || drop(closing.shutdown(Shutdown::Both)));
    let Some(slot) = limit.admit_blocking(Some(from.ip()), &close) else {
        return Ok(());
    };
    let (identity, handle) = (Arc::clone(identity), Arc::clone(handle));
    let serve = move || {
        // At the connection limit, a new connection displaces an older one. `keep` protects a pool member's connection from that.
        let keep = || {
            slot.set_busy();
        };
        let served = Channel::accept(&identity, socket)
            .and_then(|(channel, who, hello)| handle(channel, who, hello, &keep));
        if let Err(error) = served {
            tracing::debug!(%from, %error, "a connection to a link has ended");
        }
    };
    std::thread::Builder::new()
        .name("link".to_owned())
        .spawn(serve)
        .map(drop)
}
