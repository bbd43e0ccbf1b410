//! The listener: a thread a client, blocking, as the control socket has.

use std::io::{self, BufReader};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::line::{LineError, read_line, write_line};
use api::protocol::{Frame, Handler, Request, Sink};
use host::connection_limit::{Close, ConnectionLimit, Slot};
use host::listen::IfAbsent;
use parking_lot::Mutex;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tls::role::Client;
use tls::validity::Certificate;

use crate::control::turn;

/// How long a handshake may take.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// How many clients may be connected at once. A further one replaces one that has not finished its handshake or its request. If
/// all are being served, it is hung up on.
pub const CLIENTS_MAX: usize = 64;

/// A client that has asked nothing for so long is hung up on.
const IDLE_LIMIT: Duration = Duration::from_secs(120);

/// How long a client may take to take an answer.
const WRITE_LIMIT: Duration = Duration::from_secs(20);

/// Looks at certificates beyond what their signature says.
pub trait Guard: Send + Sync + 'static {
    /// Whether the client with this certificate may ask for anything; asked before each request. It has connected to `local`.
    ///
    /// # Errors
    /// It may not, and why.
    fn admit(
        &self,
        certificate: &Certificate,
        peer: SocketAddr,
        local: IpAddr,
    ) -> Result<(), Failure>;

    /// A client was cut off for its certificate: one that has ended, for instance.
    fn handshake_failed(&self, peer: SocketAddr, reason: &str);
}

/// The listener, bound.
pub struct Server {
    address: SocketAddr,
    listener: Arc<TcpListener>,
    config: Arc<Mutex<Arc<ServerConfig>>>,
    busy: Arc<AtomicUsize>,
    closing: Arc<AtomicBool>,
}

struct Shared {
    config: Arc<Mutex<Arc<ServerConfig>>>,
    handler: Arc<dyn Handler>,
    guard: Arc<dyn Guard>,
    clients: Arc<ConnectionLimit>,
    busy: Arc<AtomicUsize>,
    closing: Arc<AtomicBool>,
}

impl Server {
    /// Binds `address` and serves `handler` there to who has a certificate.
    ///
    /// # Errors
    /// The address cannot be used.
    pub fn start(
        address: SocketAddr,
        if_absent: IfAbsent,
        config: Arc<ServerConfig>,
        handler: Arc<dyn Handler>,
        guard: Arc<dyn Guard>,
    ) -> Result<Self, Failure> {
        let config = Arc::new(Mutex::new(config));
        let unusable = |error: io::Error| {
            Failure::failed(format!("the API cannot listen on {address}: {error}"))
        };
        let listener = Arc::new(host::listen::bind(address, if_absent).map_err(unusable)?);
        let accepting = Arc::clone(&listener);
        let address = listener.local_addr().map_err(unusable)?;
        let shared = Arc::new(Shared {
            config: Arc::clone(&config),
            handler,
            guard,
            clients: ConnectionLimit::new(CLIENTS_MAX),
            busy: Arc::default(),
            closing: Arc::default(),
        });
        let (busy, closing) = (Arc::clone(&shared.busy), Arc::clone(&shared.closing));
        thread::Builder::new()
            .name("api".to_owned())
            .spawn(move || accept(&accepting, &shared))
            .map_err(unusable)?;
        Ok(Self {
            address,
            listener,
            config,
            busy,
            closing,
        })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Shows who comes from now on this certificate, and believes these authorities.
    pub fn replace(&self, config: Arc<ServerConfig>) {
        *self.config.lock() = config;
    }

    /// Takes no more requests.
    pub fn close(&self) {
        self.closing.store(true, Ordering::SeqCst);
        // That frees the port and wakes the thread that accepts, even if this server no longer has the address.
        if let Err(error) = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both) {
            tracing::debug!(%error, "the agent port is closed already");
        }
    }

    /// Requests that are being carried out.
    pub fn busy(&self) -> usize {
        self.busy.load(Ordering::Relaxed)
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    loop {
        let (stream, peer) = match listener.accept() {
            _ if shared.closing.load(Ordering::SeqCst) => return,
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of descriptors, most likely: wait for others to close instead of spinning.
                tracing::warn!(%error, "API connection not accepted");
                thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        let admitted = stream.try_clone().map(|closed| {
            // It fails only if the client has already gone.
            let close: Close = Arc::new(move || drop(closed.shutdown(Shutdown::Both)));
            shared.clients.admit_blocking(Some(peer.ip()), &close)
        });
        let slot = match admitted {
            Ok(Some(slot)) => slot,
            Ok(None) => {
                tracing::warn!(%peer, "API connection refused: {CLIENTS_MAX} clients are being served");
                continue;
            }
            Err(error) => {
                tracing::warn!(%peer, %error, "API connection not accepted");
                continue;
            }
        };
        let served = Arc::clone(shared);
        let spawned = thread::Builder::new()
            .name("api-client".to_owned())
            .spawn(move || {
                if let Err(error) = converse(stream, peer, &slot, &served) {
                    tracing::info!(%peer, %error, "an API client disconnected");
                }
            });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start a thread for an API client");
        }
    }
}

type Tls = StreamOwned<ServerConnection, TcpStream>;

struct TlsSink<'a>(&'a mut Tls);

impl Sink for TlsSink<'_> {
    fn send(&mut self, frame: &Frame) -> io::Result<()> {
        write_line(&mut self.0, frame)
    }

    /// No request that runs until its client has gone is to be had here.
    fn is_gone(&self) -> bool {
        false
    }
}

fn converse(
    stream: TcpStream,
    peer: SocketAddr,
    slot: &Slot,
    shared: &Shared,
) -> Result<(), LineError> {
    let local = stream.local_addr()?.ip().to_canonical();
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(WRITE_LIMIT))?;
    stream.set_read_timeout(Some(HANDSHAKE_LIMIT))?;
    let connection =
        ServerConnection::new(shared.config.lock().clone()).map_err(io::Error::other)?;
    let mut tls = StreamOwned::new(connection, stream);
    while tls.conn.is_handshaking() {
        tls.conn.complete_io(&mut tls.sock).inspect_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            if let Some(wrong @ rustls::Error::InvalidCertificate(_)) = cause {
                shared.guard.handshake_failed(peer, &wrong.to_string());
            }
        })?;
    }
    let certificate = tls.conn.peer_certificates().and_then(|chain| chain.first());
    let shown = certificate.and_then(|certificate| Certificate::of(certificate));
    let client = match certificate.map(|certificate| Client::of(certificate)) {
        Some(Ok(client)) => client,
        Some(Err(failure)) => {
            TlsSink(&mut tls).send(&Frame::Error(failure))?;
            return Ok(hang_up(&mut tls)?);
        }
        // The verifier lets nobody in without one.
        None => return Err(io::Error::from(io::ErrorKind::PermissionDenied).into()),
    };
    let caller = client.into_caller(peer);
    tls.sock.set_read_timeout(Some(IDLE_LIMIT))?;
    let mut reader = BufReader::new(tls);
    loop {
        slot.set_waiting(Instant::now());
        // No command of this port carries data.
        let read = read_line(&mut reader)
            .map(|line| line.map(|line| (line, api::protocol::Pieces::default())));
        if !slot.set_busy() {
            return Ok(());
        }
        let mut sink = TlsSink(reader.get_mut());
        let handler = shared.handler.as_ref();
        let admits = |_: &Request| {
            if shared.closing.load(Ordering::Relaxed) {
                return Err(Failure::refused(
                    "the daemon is stopping, or has closed this port",
                ));
            }
            match &shown {
                Some(certificate) => shared.guard.admit(certificate, peer, local),
                None => Err(Failure::refused("the certificate is not understood")),
            }
        };
        if !turn(read, handler, &caller, &mut sink, &shared.busy, admits)? {
            return Ok(hang_up(reader.get_mut())?);
        }
    }
}

/// Ends a connection so that the other end sees that nothing is cut off.
fn hang_up(tls: &mut Tls) -> io::Result<()> {
    tls.conn.send_close_notify();
    while tls.conn.wants_write() {
        tls.conn.write_tls(&mut tls.sock)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
