//! The portals of a standby. The standby passes each connection through a tunnel to the active server, and inspects only its
//! first bytes.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use api::failure::Failure;
use bytes::BytesMut;
use event_listener::Event;
use futures_lite::future;
use links::tunnel::{Opened, Origin, Protocol, Tunnel};
use parking_lot::Mutex;
use reactor::{Accepted, Handle, Reactors, TcpListener, TcpStream};

use crate::iscsi_portal::peers::is_server;
use crate::pending_logins::{PendingLogins, Place};
use crate::{ACCEPT_PAUSE, open_files};

/// How long an initiator may take to send its first bytes.
const FIRST_BYTES: Duration = Duration::from_secs(15);

/// Failures to open tunnels are reported once they have lasted this long. A restart of the active server takes less time.
const FAILING: Duration = Duration::from_secs(5);

/// Tunnel failures are forgotten when no guest has tried to connect for this long.
const FORGOTTEN: Duration = Duration::from_secs(30);

/// How long new connections are held back, at most, after the active server has announced through a tunnel that it is stopping.
/// The serving mark would show the stop too late: only after that server has closed the pool. Linux logs in again at once, and
/// would wait 2 s if that login failed.
const STOPPING: Duration = Duration::from_secs(10);

/// The size of the buffer for one read from a guest's socket.
const RECEIVE_BYTES: usize = 128 << 10;

/// Opens a tunnel to the active server. It may block.
pub type Dial = Arc<dyn Fn(Origin) -> Result<Opened, Failure> + Send + Sync>;

/// What happens to a new connection.
#[derive(Clone)]
pub enum Course {
    /// It goes to the active server.
    Forward(Dial),
    /// It waits in the kernel's queue, because a failover may be under way.
    Hold,
    /// It is closed, so that the initiator tries another portal.
    Refuse,
}

/// The listening sockets of a standby, by protocol and configured address. When the standby takes over, its own portals reuse
/// them.
pub type Listeners = BTreeMap<(Protocol, SocketAddr), std::net::TcpListener>;

struct Shared {
    server: String,
    control: Handle,
    reactors: Reactors,
    course: Mutex<Course>,
    /// Set when the active server is stopping. New connections wait until this time, or until another server is active.
    held_until: Mutex<Option<Instant>>,
    changed: Event,
    pending: Arc<PendingLogins>,
    /// Each forwarded connection holds a clone.
    connections: Arc<()>,
    connections_max: usize,
    failing: Mutex<Option<Failing>>,
}

/// The current series of failures to open a tunnel. A success ends the series.
struct Failing {
    first: Instant,
    last: Instant,
    why: String,
}

/// Ends the task that accepts the connections of a portal, when it is dropped.
struct Accepting(Arc<AtomicBool>, Arc<Shared>);

impl Drop for Accepting {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
        self.1.changed.notify(usize::MAX);
    }
}

/// Listens at the portals of a standby.
pub struct Forwarder {
    shared: Arc<Shared>,
    portals: BTreeMap<(Protocol, SocketAddr), (std::net::TcpListener, Accepting)>,
}

impl Forwarder {
    /// Creates the forwarder of the standby `server`. It accepts on `control`, and spreads the connections over `reactors`.
    pub fn new(server: &str, control: Handle, reactors: Reactors) -> Self {
        let open_files_max = open_files::raise();
        let shared = Arc::new(Shared {
            server: server.to_owned(),
            control,
            reactors,
            course: Mutex::new(Course::Hold),
            held_until: Mutex::default(),
            changed: Event::new(),
            pending: PendingLogins::new(open_files_max),
            connections: Arc::new(()),
            // Each forwarded connection needs two sockets.
            connections_max: open_files::for_sessions(open_files_max / 2),
            failing: Mutex::default(),
        });
        Self {
            shared,
            portals: BTreeMap::new(),
        }
    }

    /// Listens at these addresses, and at no others. Returns why some cannot be bound; the next call tries them again.
    pub fn listen(&mut self, wanted: &[(Protocol, SocketAddr)]) -> Vec<String> {
        self.portals.retain(|portal, _| wanted.contains(portal));
        let mut problems = Vec::new();
        for &(protocol, address) in wanted {
            if self.portals.contains_key(&(protocol, address)) {
                continue;
            }
            match self.bind(protocol, address) {
                Ok(bound) => drop(self.portals.insert((protocol, address), bound)),
                Err(error) => problems.push(format!("it cannot listen at {address}: {error}")),
            }
        }
        problems
    }

    fn bind(
        &self,
        protocol: Protocol,
        address: SocketAddr,
    ) -> io::Result<(std::net::TcpListener, Accepting)> {
        let ((report, bound), is_closed) =
            (mpsc::sync_channel(1), Arc::new(AtomicBool::new(false)));
        let (shared, accepting) = (
            Arc::clone(&self.shared),
            Accepting(Arc::clone(&is_closed), Arc::clone(&self.shared)),
        );
        drop(self.shared.control.spawn(move || async move {
            match TcpListener::bind(address) {
                Ok(listener) => {
                    drop(report.send(listener.to_std()));
                    shared.accept(&listener, protocol, &is_closed).await;
                }
                Err(error) => drop(report.send(Err(error))),
            }
        }));
        Ok((bound.recv().map_err(io::Error::other)??, accepting))
    }

    /// The address that a portal is bound to, with its real port.
    pub fn bound(&self, protocol: Protocol, wanted: SocketAddr) -> Option<SocketAddr> {
        self.portals.get(&(protocol, wanted))?.0.local_addr().ok()
    }

    /// Sets what happens to new connections from now on.
    pub fn set_course(&self, course: Course) {
        let mut current = self.shared.course.lock();
        if std::mem::discriminant(&*current) != std::mem::discriminant(&course) {
            self.shared.changed.notify(usize::MAX);
            *self.shared.failing.lock() = None;
        }
        *current = course;
    }

    /// Stops holding back new connections because of the active server's announced stop.
    pub fn forget_stop(&self) {
        *self.shared.held_until.lock() = None;
        self.shared.changed.notify(usize::MAX);
    }

    /// The latest error, if attempts to open a tunnel have been failing for at least 5 s.
    pub fn failure(&self) -> Option<String> {
        let failing = self.shared.failing.lock();
        let lasting = failing
            .as_ref()
            .filter(|it| it.last - it.first >= FAILING && it.last.elapsed() < FORGOTTEN);
        lasting.map(|it| it.why.clone())
    }

    /// Stops accepting. The connections that are waiting stay in the queues of the sockets.
    pub fn into_listeners(self) -> Listeners {
        self.portals
            .into_iter()
            .map(|(portal, (listener, _))| (portal, listener))
            .collect()
    }
}

impl Shared {
    async fn accept(
        self: &Arc<Self>,
        listener: &TcpListener,
        protocol: Protocol,
        is_closed: &AtomicBool,
    ) {
        loop {
            let _ = reactor::timeout(ACCEPT_PAUSE, self.pending.within_share()).await;
            let changed = self.changed.listen();
            if is_closed.load(SeqCst) {
                return;
            }
            if matches!(*self.course.lock(), Course::Hold) {
                changed.await;
                continue;
            }
            let held_until = *self.held_until.lock();
            if let Some(until) = held_until.filter(|until| Instant::now() < *until) {
                future::or(changed, reactor::sleep_until(until)).await;
                continue;
            }
            let changed = async {
                changed.await;
                None
            };
            match future::or(changed, async { Some(listener.accept().await) }).await {
                None => {}
                Some(Ok(accepted)) => {
                    let (this, portal) = (Arc::clone(self), listener.local_addr());
                    let place = self.pending.enter(accepted.peer_addr().ip());
                    drop(self.reactors.pick().spawn(move || async move {
                        let peer = accepted.peer_addr();
                        if let Err(error) = this.forward(accepted, protocol, portal, place).await {
                            tracing::debug!(%error, %peer, "a forwarded connection has ended");
                        }
                    }));
                }
                Some(Err(error)) => {
                    tracing::warn!(%error, portal = %listener.local_addr(), "cannot accept a connection");
                    reactor::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn note(&self, failure: Option<&String>) {
        let (mut failing, last) = (self.failing.lock(), Instant::now());
        let first = failing
            .as_ref()
            .filter(|it| it.last.elapsed() < FORGOTTEN)
            .map_or(last, |it| it.first);
        *failing = failure.map(|why| Failing {
            first,
            last,
            why: why.clone(),
        });
    }

    fn dial(&self) -> io::Result<Dial> {
        match &*self.course.lock() {
            Course::Forward(dial) => Ok(Arc::clone(dial)),
            Course::Hold | Course::Refuse => Err(io::Error::other("no server is active")),
        }
    }

    async fn forward(
        &self,
        accepted: Accepted,
        protocol: Protocol,
        portal: SocketAddr,
        place: Place,
    ) -> io::Result<()> {
        self.dial()?;
        let guest = accepted.into_stream()?;
        guest.set_nodelay(true)?;
        let displaced = async {
            let needed = place.listen();
            if !place.is_needed() {
                let _ = reactor::timeout(FIRST_BYTES, needed).await;
            }
            (Err(io::ErrorKind::TimedOut.into()), BytesMut::new())
        };
        let (received, first) = future::or(
            guest.recv(BytesMut::with_capacity(RECEIVE_BYTES)),
            displaced,
        )
        .await;
        // The first bytes may be another server's request, which is meant for the active server. Do not forward it, or this
        // standby could end up forwarding to itself.
        if received? == 0 || is_server(&first) {
            return Ok(());
        }
        let (counted, dial) = (Arc::clone(&self.connections), self.dial()?);
        let origin = Origin {
            server: self.server.clone(),
            protocol,
            portal,
            local: guest.local_addr(),
            peer: guest.peer_addr(),
        };
        let opened = match Arc::strong_count(&counted) - 1 > self.connections_max {
            true => Err(format!(
                "it has {} connections, which is all that its limit of open files allows",
                self.connections_max
            )),
            false => reactor::unblock(move || dial(origin))
                .await
                .map_err(io::Error::other)?
                .map_err(|failure| failure.to_string()),
        };
        drop(place);
        self.note(opened.as_ref().err());
        let tunnel = Tunnel::of_standby(opened.map_err(io::Error::other)?)?;
        let passed = future::or(to_active(&guest, &tunnel, first), to_guest(&tunnel, &guest)).await;
        if passed.is_err() {
            // Reset the tunnel before the guest's connection is closed. After the close, the guest repeats its commands, and the
            // old ones must no longer be on their way to the active server.
            tunnel.reset();
        }
        if tunnel.has_announced_stop() {
            *self.held_until.lock() = Some(Instant::now() + STOPPING);
            self.changed.notify(usize::MAX);
            // The guest reconnects as soon as its connection is closed, and that new connection must be held back. So first wait
            // until the control reactor has cancelled its pending accepts. The short sleep ends in that reactor's next turn, and
            // by then the kernel has received the cancellations.
            let next_turn = || reactor::sleep(Duration::from_millis(1));
            let _ = self.control.spawn(next_turn).await;
        }
        // The guest may have closed it first.
        let _ = guest.shutdown(Shutdown::Both);
        passed
    }
}

/// Copies the guest's bytes into the tunnel. It returns only with an error: after the guest's last byte, responses may still be
/// on their way.
async fn to_active(guest: &TcpStream, tunnel: &Tunnel, mut buf: BytesMut) -> io::Result<()> {
    while !buf.is_empty() {
        if tunnel.send(buf.split().freeze()).await.is_err() {
            // `to_guest` gets the tunnel's error too, and reports it.
            break;
        }
        if buf.capacity() < RECEIVE_BYTES / 4 {
            buf.reserve(RECEIVE_BYTES);
        }
        let received;
        (received, buf) = guest.recv(buf).await;
        received?;
    }
    tunnel.close();
    future::pending().await
}

async fn to_guest(tunnel: &Tunnel, guest: &TcpStream) -> io::Result<()> {
    let mut parts = Vec::new();
    loop {
        let mut next = Some(tunnel.receive(usize::MAX).await?);
        while let Some(bytes) = next.filter(|it| !it.is_empty()) {
            parts.push(bytes);
            next = future::poll_once(tunnel.receive(usize::MAX))
                .await
                .transpose()?;
        }
        if parts.is_empty() {
            return Ok(());
        }
        let sent;
        (sent, parts) = future::or(guest.send_vectored(parts), async {
            tunnel.ended().await;
            (Err(io::ErrorKind::TimedOut.into()), Vec::new())
        })
        .await;
        sent?;
    }
}
