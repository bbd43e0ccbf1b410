//! The listeners and their connections: HTTP/1.1 on a thread of its own, over TLS wherever others of the network can reach it.

use std::io;
use std::net::{SocketAddr, TcpListener as Listener};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use api::failure::Failure;
use axum::Router;
use futures_lite::future;
use host::connection_limit::{Close, ConnectionLimit, RETRY, Slot};
use host::listen::IfAbsent;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio_io_timeout::TimeoutStream;
use tokio_rustls::TlsAcceptor;

use super::tracked::Tracked;

/// How many clients may be connected at once. A further one replaces one that is idle or has not finished its request. If all are
/// being served, it waits.
const CONNECTIONS_MAX: usize = 64;
/// A client that has not sent a whole head of a request for so long is hung up on, also between requests.
const HEAD_LIMIT: Duration = Duration::from_secs(15);
/// The longest head of a request, in bytes.
const HEAD_MAX_BYTES: usize = 16 << 10;
/// The most headers of a request.
const HEADERS_MAX: usize = 64;
/// A client that takes nothing of an answer for so long is hung up on.
const WRITE_LIMIT: Duration = Duration::from_secs(20);
/// How long requests may take to end when the daemon stops.
const CLOSING_LIMIT: Duration = Duration::from_secs(1);
/// How much this thread, and those that it starts, give way to the others of the computer (nice(2)).
const NICE: i32 = 10;

/// The other end of a connection; each request has it among its extensions.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// Its address.
    pub address: SocketAddr,
    /// Over TLS: the client has seen a certificate for the name that it asks.
    pub is_encrypted: bool,
}

/// The certificate that is shown, where there is one; it may be renewed.
type Identity = Arc<Mutex<Option<Arc<ServerConfig>>>>;

/// The listeners, bound.
pub struct Server {
    addresses: Vec<SocketAddr>,
    identity: Identity,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Server {
    /// Binds `addresses` and serves `routes` there, at addresses of the loopback interface in clear and elsewhere over TLS.
    ///
    /// # Errors
    /// An address cannot be used, or needs a certificate and there is none.
    pub fn start(
        addresses: &[SocketAddr],
        if_absent: IfAbsent,
        tls: Option<Arc<ServerConfig>>,
        routes: Router,
    ) -> Result<Self, Failure> {
        if let Some(open) = addresses.iter().find(|address| !address.ip().is_loopback())
            && tls.is_none()
        {
            return Err(Failure::usage(format!(
                "HTTP at {open} requires a certificate, because other computers can reach that address"
            ))
            .advise(
                "serve it at 127.0.0.1, and then run 'ringfence pool https on'; or add --tls-cert, --tls-key and --tls-ca for a CA of your own",
            ));
        }
        Self::listen(addresses, if_absent, tls, routes, |it| {
            !it.ip().is_loopback()
        })
    }

    /// Serves `routes` over TLS at an address of any kind, which this computer need not have yet.
    ///
    /// # Errors
    /// The address cannot be used.
    pub fn start_encrypted(
        address: SocketAddr,
        tls: Arc<ServerConfig>,
        routes: Router,
    ) -> Result<Self, Failure> {
        Self::listen(&[address], IfAbsent::Wait, Some(tls), routes, |_| true)
    }

    fn listen(
        addresses: &[SocketAddr],
        if_absent: IfAbsent,
        tls: Option<Arc<ServerConfig>>,
        routes: Router,
        is_encrypted: fn(&SocketAddr) -> bool,
    ) -> Result<Self, Failure> {
        let encrypted = Vec::from_iter(addresses.iter().map(is_encrypted));
        let listeners = addresses
            .iter()
            .map(|address| bind(*address, if_absent).map_err(|error| cannot_bind(*address, &error)))
            .collect::<Result<Vec<_>, _>>()?;
        let addresses = listeners
            .iter()
            .map(Listener::local_addr)
            .collect::<io::Result<_>>();
        let no_thread = |error| Failure::failed(format!("HTTP cannot be served: {error}"));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .thread_name("http-request")
            .max_blocking_threads(CONNECTIONS_MAX)
            .build()
            .map_err(no_thread)?;
        let (stop, stopped) = oneshot::channel();
        let identity = Arc::new(Mutex::new(tls));
        let shown = Arc::clone(&identity);
        let thread = thread::Builder::new()
            .name("http".to_owned())
            .spawn(move || {
                give_way();
                let listeners = listeners.into_iter().zip(encrypted).collect();
                runtime.block_on(serve(listeners, shown, routes, stopped));
                runtime.shutdown_background();
            })
            .map_err(no_thread)?;
        Ok(Self {
            addresses: addresses.map_err(no_thread)?,
            identity,
            stop,
            thread,
        })
    }

    /// Where it listens.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Shows who comes from now on this certificate.
    pub fn replace(&self, tls: Arc<ServerConfig>) {
        *self.identity.lock() = Some(tls);
    }

    /// Takes no more requests, and waits a moment for the end of those under way.
    pub fn close(self) {
        // A thread that has panicked has said so itself.
        let _ = self.stop.send(());
        let _ = self.thread.join();
    }
}

fn bind(address: SocketAddr, if_absent: IfAbsent) -> io::Result<Listener> {
    let listener = host::listen::bind(address, if_absent)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn cannot_bind(address: SocketAddr, error: &io::Error) -> Failure {
    let failure = Failure::failed(format!("HTTP cannot be served at {address}: {error}"));
    match error.kind() {
        io::ErrorKind::AddrInUse => failure.advise(
            "another program is listening there; choose another port with --http ADDR:PORT",
        ),
        io::ErrorKind::AddrNotAvailable => {
            failure.advise("the address must belong to this server: see 'ip address'")
        }
        _ => failure,
    }
}

/// Guests come first.
fn give_way() {
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::warn!(%error, "cannot lower the priority of the HTTP server; it runs with the priority of the data plane");
    }
}

/// Each listener comes with whether it is encrypted.
async fn serve(
    listeners: Vec<(Listener, bool)>,
    identity: Identity,
    routes: Router,
    stopped: oneshot::Receiver<()>,
) {
    let connections = Arc::new(GracefulShutdown::new());
    let limit = ConnectionLimit::new(CONNECTIONS_MAX);
    let mut accepting = JoinSet::new();
    for (listener, is_encrypted) in listeners {
        match TcpListener::from_std(listener) {
            Ok(listener) => {
                let door = Door {
                    identity: Arc::clone(&identity),
                    routes: routes.clone(),
                    limit: Arc::clone(&limit),
                    connections: Arc::clone(&connections),
                };
                accepting.spawn(door.accept(listener, is_encrypted));
            }
            Err(error) => tracing::error!(%error, "HTTP is not served"),
        }
    }
    // The other end is dropped only by a daemon that has failed to start.
    let _ = stopped.await;
    accepting.shutdown().await;
    // Those that accept have gone, and this is the last.
    if let Some(connections) = Arc::into_inner(connections)
        && tokio::time::timeout(CLOSING_LIMIT, connections.shutdown())
            .await
            .is_err()
    {
        tracing::info!("HTTP requests are cut off");
    }
}

/// What each listener lets clients in to.
struct Door {
    identity: Identity,
    routes: Router,
    limit: Arc<ConnectionLimit>,
    connections: Arc<GracefulShutdown>,
}

impl Door {
    async fn accept(self, listener: TcpListener, is_encrypted: bool) {
        loop {
            match listener.accept().await {
                Ok((stream, address)) => {
                    let (slot, closed) = self.admit(address).await;
                    let peer = Peer {
                        address,
                        is_encrypted,
                    };
                    let tls = self.identity.lock().clone().filter(|_| is_encrypted);
                    let (routes, watcher) = (self.routes.clone(), self.connections.watcher());
                    let served = converse(stream, peer, tls, routes, watcher, Arc::new(slot));
                    tokio::spawn(future::or(async move { closed.notified().await }, served));
                }
                Err(error) => {
                    // Out of descriptors, most likely: wait for others to close instead of spinning.
                    tracing::warn!(%error, "HTTP connection not accepted");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Waits for a slot. The second result tells when the connection must make room for another.
    async fn admit(&self, from: SocketAddr) -> (Slot, Arc<Notify>) {
        let closed = Arc::new(Notify::new());
        let notify = Arc::clone(&closed);
        let close: Close = Arc::new(move || notify.notify_one());
        loop {
            if let Ok(slot) = self.limit.admit(Some(from.ip()), &close, Instant::now()) {
                return (slot, closed);
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Serves one client until it has gone; its slot is free then.
async fn converse(
    stream: TcpStream,
    peer: Peer,
    tls: Option<Arc<ServerConfig>>,
    routes: Router,
    watcher: Watcher,
    slot: Arc<Slot>,
) {
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(WRITE_LIMIT));
    let stream = Box::pin(stream);
    match tls {
        None => answer(stream, peer, routes, watcher, slot).await,
        Some(tls) => {
            let handshake = TlsAcceptor::from(tls).accept(stream);
            match tokio::time::timeout(HEAD_LIMIT, handshake).await {
                Ok(Ok(stream)) => answer(stream, peer, routes, watcher, slot).await,
                Ok(Err(error)) => tracing::debug!(peer = %peer.address, %error, "no TLS"),
                Err(_) => tracing::debug!(peer = %peer.address, "the TLS handshake timed out"),
            }
        }
    }
}

async fn answer<S>(stream: S, peer: Peer, routes: Router, watcher: Watcher, slot: Arc<Slot>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let routes = TowerToHyperService::new(routes);
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(peer);
        let response = routes.call(request.map(|body| Tracked::request(body, Arc::clone(&slot))));
        let slot = Arc::clone(&slot);
        async move {
            let response = response.await;
            response.map(|response| response.map(|body| Tracked::response(body, slot)))
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_LIMIT)
        .max_buf_size(HEAD_MAX_BYTES)
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = watcher.watch(connection).await {
        tracing::debug!(peer = %peer.address, %error, "an HTTP client disconnected");
    }
}
