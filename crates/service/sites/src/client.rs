//! The client that sends pairing and replication requests to another site.

use std::collections::VecDeque;
use std::io::{self, BufWriter, Write};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::plain::plain;
use futures_channel::oneshot;
use job_engine::Rate;
use links::Identity;
use parking_lot::{Condvar, Mutex};
use replication::wire::{Codec, read_short};
use replication::{Frame, Peer, Reply, Request};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};

use crate::connection::{GREETING_BYTES, Greeting, PATIENCE, Pairing, Socket, Welcome, handshake};
use crate::directory::Site;

/// The most connections of one client.
const CONNECTIONS: usize = 4;
/// How long one address may take to accept a connection.
const CONNECT_PATIENCE: Duration = Duration::from_secs(4);
/// The size of the write buffer, which collects small frames into larger TLS records.
const WRITE_BYTES: usize = 64 << 10;

type Stream = StreamOwned<ClientConnection, Socket>;

/// How data is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tuning {
    /// The most bytes per second, after compression.
    pub rate_bytes_per_second: Option<u64>,
    /// Whether it is compressed.
    pub compress: bool,
}

/// The settings and the byte counter of the replica group for which a [`Client`] sends.
pub struct Sending {
    /// Returns the group's current settings. They may change while data is being sent.
    pub tuning: Box<dyn Fn() -> Tuning + Send + Sync>,
    /// Counts the bytes that are sent, after compression.
    pub wire_bytes: Arc<AtomicU64>,
}

/// Sends the requests of one replica group to the other site. Dropping it closes its connections.
pub struct Client(Arc<Shared>);

struct Shared {
    identity: Arc<Identity>,
    name: String,
    site: Site,
    sending: Sending,
    /// Limits the total rate of all connections. Its times are measured from `created`.
    rate: Rate,
    created: Instant,
    /// The index, in the site's addresses, of the address that last worked.
    preferred: AtomicUsize,
    queue: Mutex<Queue>,
    changed: Condvar,
}

/// Writes no faster than the group's present rate allows.
struct Paced<'a, W> {
    output: W,
    shared: &'a Shared,
}

impl<W: Write> Write for Paced<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        const STEP_BYTES: usize = 64 << 10;
        let shared = self.shared;
        let Some(limit) = (shared.sending.tuning)().rate_bytes_per_second else {
            return self.output.write(bytes);
        };
        let (step, now) = (bytes.len().min(STEP_BYTES), shared.created.elapsed());
        std::thread::sleep(shared.rate.charge(step as u64, limit, now));
        self.output.write_all(&bytes[..step]).map(|()| step)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[derive(Default)]
struct Queue {
    calls: VecDeque<Call>,
    threads: usize,
    idle_threads: usize,
    sockets: Vec<Weak<TcpStream>>,
    is_closed: bool,
}

struct Call {
    request: Request,
    frames: Vec<Frame>,
    reply: oneshot::Sender<Result<Reply, String>>,
}

struct Connection {
    stream: Stream,
    codec: Codec,
    /// A second handle of the socket, with which another thread can close the connection.
    socket: Arc<TcpStream>,
    used: Instant,
}

fn connect_to(identity: &Identity, site: &Site, address: &str) -> io::Result<Connection> {
    let mut connected = Err(io::Error::other("the name has no address"));
    for address in address.to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_PATIENCE));
    }
    let socket = connected?;
    let name = ServerName::IpAddress(socket.peer_addr()?.ip().into());
    let tls =
        ClientConnection::new(Arc::clone(&identity.client), name).map_err(io::Error::other)?;
    let (stream, fingerprint) = handshake(tls, socket.try_clone()?)?;
    match fingerprint == site.fingerprint {
        true => Ok(Connection {
            stream,
            codec: Codec::new()?,
            socket: Arc::new(socket),
            used: Instant::now(),
        }),
        false => Err(io::Error::other("it has the key of another site")),
    }
}

/// Tries the addresses of a site, beginning with the `preferred` one.
fn connect(
    identity: &Identity,
    site: &Site,
    preferred: &AtomicUsize,
    greeting: &Greeting,
) -> Result<Connection, Failure> {
    let mut errors = Vec::new();
    for (position, address) in site
        .addresses
        .iter()
        .enumerate()
        .cycle()
        .skip(preferred.load(Relaxed))
        .take(site.addresses.len())
    {
        let greeted = connect_to(identity, site, address).and_then(|mut connection| {
            connection.codec.write(
                &mut BufWriter::new(&mut connection.stream),
                greeting,
                &[],
                false,
            )?;
            connection.stream.sock.set_patience(PATIENCE)?;
            Ok((
                read_short::<Welcome>(&mut connection.stream, GREETING_BYTES)?,
                connection,
            ))
        });
        match greeted {
            Ok((Ok(()), connection)) => {
                preferred.store(position, Relaxed);
                return Ok(connection);
            }
            Ok((Err(refusal), _)) => {
                let said = Vec::from_iter([refusal.message].into_iter().chain(refusal.advice));
                return Err(Failure::refused(format!(
                    "the other site says: {:.1000}",
                    plain(&said.join("; "))
                )));
            }
            Err(error) => errors.push(format!("{address}: {}", in_words(&error))),
        }
    }
    Err(Failure::failed(match errors.is_empty() {
        true => "it has no address (give one with 'ringfence site set NAME --address HOST:PORT')"
            .to_owned(),
        false => errors.join("; "),
    }))
}

fn in_words(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => "it has closed the connection".to_owned(),
        _ => error.to_string(),
    }
}

/// Pairs this site with `site`, using the secret of its invitation.
///
/// # Errors
/// The site cannot be reached, or refuses.
pub fn pair(identity: &Identity, site: &Site, pairing: Pairing) -> Result<(), Failure> {
    connect(
        identity,
        site,
        &AtomicUsize::new(0),
        &Greeting::Pair(pairing),
    )
    .map(drop)
}

impl Client {
    /// A client for the site with this name. It connects at its first call.
    pub fn new(identity: Arc<Identity>, name: &str, site: Site, sending: Sending) -> Self {
        Client(Arc::new(Shared {
            identity,
            name: name.to_owned(),
            site,
            sending,
            rate: Rate::default(),
            created: Instant::now(),
            preferred: AtomicUsize::new(0),
            queue: Mutex::default(),
            changed: Condvar::new(),
        }))
    }
}

impl Peer for Client {
    async fn call(&self, request: Request, frames: Vec<Frame>) -> Result<Reply, String> {
        let (reply, replied) = oneshot::channel();
        {
            let mut queue = self.0.queue.lock();
            if queue.calls.len() >= queue.idle_threads && queue.threads < CONNECTIONS {
                let (shared, thread) = (
                    Arc::clone(&self.0),
                    std::thread::Builder::new().name("site-send".to_owned()),
                );
                thread.spawn(move || shared.work()).map_err(|error| {
                    format!("a thread for the transfer cannot be started: {error}")
                })?;
                queue.threads += 1;
            }
            queue.calls.push_back(Call {
                request,
                frames,
                reply,
            });
        }
        self.0.changed.notify_one();
        replied
            .await
            .unwrap_or_else(|_| Err("the thread of the transfer has ended".to_owned()))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.is_closed = true;
        for socket in queue.sockets.iter().filter_map(Weak::upgrade) {
            // An error is ignored, because the other end may have closed the connection first.
            let _ = socket.shutdown(Shutdown::Both);
        }
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn next_call(&self) -> Option<Call> {
        let mut queue = self.queue.lock();
        queue.idle_threads += 1;
        self.changed.wait_while(&mut queue, |queue| {
            queue.calls.is_empty() && !queue.is_closed
        });
        queue.idle_threads -= 1;
        queue.calls.pop_front().filter(|_| !queue.is_closed)
    }

    fn work(&self) {
        let mut connection = None;
        while let Some(call) = self.next_call() {
            if call.reply.is_canceled() {
                continue;
            }
            let result = self.exchange(&mut connection, &call.request, call.frames);
            if result.is_err() {
                // The connection has failed, so fail the queued calls too. Otherwise each would wait for the same failure, one
                // after the other.
                for waiting in self.queue.lock().calls.drain(..) {
                    let _ = waiting.reply.send(result.clone());
                }
            }
            // The send fails if the caller has stopped waiting. Nobody needs the result then.
            let _ = call.reply.send(result);
        }
    }

    fn exchange(
        &self,
        kept: &mut Option<Connection>,
        request: &Request,
        frames: Vec<Frame>,
    ) -> Result<Reply, String> {
        let name = &self.name;
        // The other site closes idle connections, so only a recently used connection is reused.
        let mut connection = match kept.take().filter(|it| it.used.elapsed() < PATIENCE / 2) {
            Some(connection) => connection,
            None => {
                let connection = connect(
                    &self.identity,
                    &self.site,
                    &self.preferred,
                    &Greeting::Replicate,
                )
                .map_err(|failure| format!("site {name} cannot be reached: {failure}"))?;
                let mut queue = self.queue.lock();
                if queue.is_closed {
                    return Err("the transfer has ended".to_owned());
                }
                queue.sockets.retain(|socket| socket.strong_count() > 0);
                queue.sockets.push(Arc::downgrade(&connection.socket));
                connection
            }
        };
        let broken = |error| {
            format!(
                "the connection to site {name} has failed: {}",
                in_words(&error)
            )
        };
        let (tuning, Connection { stream, codec, .. }) = (&self.sending.tuning, &mut connection);
        let paced = Paced {
            output: &mut *stream,
            shared: self,
        };
        let mut output = BufWriter::with_capacity(WRITE_BYTES, paced);
        let written = codec.write(&mut output, request, &frames, tuning().compress);
        // Discard the buffer without flushing. Dropping a `BufWriter` would write its remaining bytes, even after an error.
        drop((output.into_parts(), frames));
        self.sending
            .wire_bytes
            .fetch_add(written.map_err(broken)?, Relaxed);
        let reply = read_short(stream, replication::wire::REPLY_MAX_BYTES).map_err(broken)?;
        *kept = Some(Connection {
            used: Instant::now(),
            ..connection
        });
        Ok(reply)
    }
}
