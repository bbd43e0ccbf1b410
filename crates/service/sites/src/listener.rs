//! The port at which this site accepts pairing and replication requests from other sites.

use std::io::{self, BufWriter, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use api::failure::Failure;
use host::connection_limit::{Close, ConnectionLimit, Slot};
use links::{Fingerprint, Identity};
use parking_lot::Mutex;
use replication::wire::{Codec, STILL_WORKING, read_short};
use replication::{Frame, Reply, Request};
use rustls::ServerConnection;

use crate::connection::{
    GREETING_BYTES, Greeting, PATIENCE, Pairing, STILL_WORKING_EVERY, Welcome, handshake,
};
use crate::progress::Reporting;

/// The most connections that have not yet authenticated as a paired site.
const MOST_STRANGERS: usize = 32;
/// The most connections of one site. A site sends up to 16 groups at a time, and its operator's commands may open more
/// connections.
const MOST_OF_A_SITE: usize = 96;
/// The pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What the daemon does for other sites.
pub trait Handler: Send + Sync {
    /// Adds the site that uses an invitation.
    ///
    /// # Errors
    /// The pairing is refused. The error is sent to the calling site.
    fn pair(&self, fingerprint: &Fingerprint, pairing: &Pairing) -> Result<(), Failure>;

    /// Whether `fingerprint` belongs to a paired site.
    fn knows(&self, fingerprint: &Fingerprint) -> bool;

    /// Carries out a request. The implementation waits for the reply by calling `wait`, which keeps the connection alive
    /// meanwhile.
    fn answer(
        &self,
        fingerprint: &Fingerprint,
        request: Request,
        frames: Vec<Frame>,
        wait: &mut dyn FnMut(mpsc::Receiver<Reply>) -> Option<Reply>,
    ) -> Option<Reply>;
}

/// The open port. Dropping it closes the port, and each connection ends before its next request.
pub struct Listener(Arc<Shared>);

struct Shared {
    socket: TcpListener,
    address: SocketAddr,
    identity: Arc<Identity>,
    handler: Arc<dyn Handler>,
    /// The calling site's fingerprint for each open connection. A site with several connections appears several times.
    callers: Mutex<Vec<Fingerprint>>,
    is_closed: AtomicBool,
}

/// A guard that keeps one connection in `Shared::callers`. Dropping it removes the entry.
struct Counted<'a>(&'a Shared, &'a Fingerprint);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        let mut callers = self.0.callers.lock();
        if let Some(at) = callers.iter().position(|it| it == self.1) {
            callers.swap_remove(at);
        }
    }
}

impl Listener {
    /// Opens the port.
    ///
    /// # Errors
    /// The address cannot be bound, or a thread cannot be started.
    pub fn open(
        address: SocketAddr,
        identity: Arc<Identity>,
        handler: Arc<dyn Handler>,
    ) -> io::Result<Self> {
        let socket = TcpListener::bind(address)?;
        let address = socket.local_addr()?;
        let shared = Arc::new(Shared {
            socket,
            address,
            identity,
            handler,
            callers: Mutex::default(),
            is_closed: AtomicBool::new(false),
        });
        let accepting = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("site-port".to_owned())
            .spawn(move || accepting.accept())?;
        Ok(Listener(shared))
    }

    /// The bound address.
    pub fn address(&self) -> SocketAddr {
        self.0.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.0.is_closed.store(true, SeqCst);
        // On Linux this ends a waiting accept, and frees the port.
        if let Err(error) = rustix::net::shutdown(&self.0.socket, rustix::net::Shutdown::Both) {
            tracing::warn!(%error, "the port for other sites cannot be closed");
        }
    }
}

impl Shared {
    fn accept(self: Arc<Self>) {
        let strangers = ConnectionLimit::new(MOST_STRANGERS);
        while !self.is_closed.load(SeqCst) {
            let started = self.socket.accept().and_then(|(socket, from)| {
                let (shared, handle) = (Arc::clone(&self), socket.try_clone()?);
                let close: Close = Arc::new(move || drop(handle.shutdown(Shutdown::Both)));
                let slot = strangers
                    .admit_blocking(Some(from.ip()), &close)
                    .ok_or_else(|| io::Error::other("too many connections"))?;
                std::thread::Builder::new().name("site-receive".to_owned()).spawn(move || {
                    if let Err(error) = shared.converse(socket, from.ip(), slot) {
                        tracing::debug!(%from, %error, "a connection of another site has ended");
                    }
                })
            });
            if let Err(error) = started {
                tracing::debug!(%error, "a connection of another site was not accepted");
                std::thread::sleep(ACCEPT_PAUSE);
            }
        }
    }

    fn admit<'a>(&'a self, fingerprint: &'a Fingerprint) -> Result<Counted<'a>, Failure> {
        if !self.handler.knows(fingerprint) {
            return Err(Failure::refused("it does not know this site").advise(
                "pair the sites again with 'ringfence site invite' and 'ringfence site add'",
            ));
        }
        let mut callers = self.callers.lock();
        if callers.iter().filter(|it| *it == fingerprint).count() >= MOST_OF_A_SITE {
            return Err(Failure::refused("this site has too many connections to it"));
        }
        callers.push(fingerprint.clone());
        Ok(Counted(self, fingerprint))
    }

    fn converse(&self, socket: TcpStream, from: IpAddr, stranger: Slot) -> io::Result<()> {
        let tls =
            ServerConnection::new(Arc::clone(&self.identity.server)).map_err(io::Error::other)?;
        let (mut stream, fingerprint) = handshake(tls, socket)?;
        let admitted = match read_short(&mut stream, GREETING_BYTES)? {
            Greeting::Pair(pairing) => self
                .handler
                .pair(&fingerprint, &called_from(pairing, from))
                .map(|()| None),
            Greeting::Replicate => self.admit(&fingerprint).map(Some),
        };
        let (mut codec, welcome): (_, Welcome) = (
            Codec::new()?,
            admitted.as_ref().map(drop).map_err(Failure::clone),
        );
        codec.write(&mut BufWriter::new(&mut stream), &welcome, &[], false)?;
        let Ok(Some(_counted)) = admitted else {
            return Ok(());
        };
        drop(stranger);
        stream.sock.set_patience(PATIENCE)?;
        loop {
            let (request, frames) =
                codec.read(&mut Reporting::new(&mut stream, STILL_WORKING_EVERY))?;
            if self.is_closed.load(SeqCst) {
                return Ok(());
            }
            // If the connection fails while the request runs, keep waiting until the request has ended. Only its reply is
            // dropped.
            let mut is_alive = true;
            let mut wait = |replied: mpsc::Receiver<Reply>| loop {
                match replied.recv_timeout(STILL_WORKING_EVERY) {
                    Err(mpsc::RecvTimeoutError::Timeout) => {
                        is_alive = is_alive
                            && stream
                                .write_all(&STILL_WORKING)
                                .and_then(|()| stream.flush())
                                .is_ok();
                    }
                    reply => return reply.ok(),
                }
            };
            let reply = self
                .handler
                .answer(&fingerprint, request, frames, &mut wait);
            let Some(reply) = reply.filter(|_| is_alive) else {
                return Ok(());
            };
            codec.write(&mut BufWriter::new(&mut stream), &reply, &[], false)?;
        }
    }
}

/// Replaces each wildcard address in `pairing` with `from`, the address that the caller has connected from.
fn called_from(mut pairing: Pairing, from: IpAddr) -> Pairing {
    for address in &mut pairing.addresses {
        if let Some(any) = address
            .parse::<SocketAddr>()
            .ok()
            .filter(|it| it.ip().is_unspecified())
        {
            *address = SocketAddr::new(from.to_canonical(), any.port()).to_string();
        }
    }
    pairing
}
