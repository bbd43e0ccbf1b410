//! One iSCSI connection, from accept to close. Three tasks run it: a reader, a writer, and a watcher for timeouts and requests.

mod commands;
mod liveness;
mod session;

use std::cell::{Cell, RefCell};
use std::collections::{HashSet, VecDeque};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::BlockDevice;
use bytes::{Bytes, BytesMut};
use event_listener::EventListener;
use futures_lite::future;
use iscsi::target::{
    AsyncEvent, ByTag, CloseReason, Connection as Machine, Event, Fatal, Reception, SILENCE_LIMIT,
};
use logical_unit::{Ask, Batch, DetachReason, NexusSession, Task};
use reactor::spawn_local;

use super::{login, peers};
use crate::leased::{Incoming, LeasedStream};
use crate::paths::Path;
use crate::registry::Entry;
use crate::registry::challenge::Predecessor;
use crate::signal::Signal;
use crate::tasks::{Beside, Budgets, any};
use crate::withheld::Withheld;
use crate::{Place, PortalInfo, Service, memory};

/// The size of the buffer for one read of the socket.
const RECEIVE_BYTES: usize = 64 * 1024;
/// Write data of at least this length is received directly into the command's buffer, without a copy.
const OWN_RECEPTION_BYTES: usize = 16 * 1024;
/// After write data of at least this length, more long writes are expected. The next read is then limited to [`HEADERS_BYTES`],
/// so that their data can be received without a copy too.
const LONG_DATA_BYTES: usize = 48 * 1024;
const HEADERS_BYTES: usize = 1024;
/// The most that is given to the socket at once, in bytes.
const SEND_BYTES: usize = 1024 * 1024;
/// The limit for data that is being read or waits to be sent, in bytes. No command starts while the output exceeds it.
const OUTGOING_LIMIT_BYTES: usize = 32 * 1024 * 1024;
/// If more output than this is queued, it is sent before the next command is handled.
const SEND_EARLY_BYTES: usize = 1024 * 1024;
/// How long one send of at most [`SEND_BYTES`] may take before the initiator counts as dead.
const SEND_LIMIT: Duration = Duration::from_secs(60);
/// How long a closing connection tries to send its last responses. If an earlier send was cancelled midway, nothing more is sent.
const LAST_WORDS: Duration = Duration::from_secs(2);

/// Why a connection is over.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("closed by the initiator without logout")]
    PeerClosed,
    #[error("{0}")]
    Socket(#[from] io::Error),
    #[error("logged out")]
    LoggedOut,
    #[error("login refused")]
    LoginRefused,
    #[error("it had not logged in, and newer connections needed its place")]
    MadeRoom,
    #[error("login took too long")]
    LoginTimeout,
    #[error("the initiator does not answer any more")]
    PeerDead,
    #[error("QEMU's initiator was silent for {} s, and gives the connection up", SILENCE_LIMIT.as_secs())]
    Abandoned,
    #[error("protocol error: {0}")]
    Protocol(String),
    #[error("dropped by the operator")]
    Dropped,
    #[error("replaced by a new session, or the target was reset")]
    Stopped,
    #[error("another server has asked")]
    OfServer,
    #[error("it has become a tunnel")]
    Tunnel,
}

impl From<CloseReason> for End {
    fn from(reason: CloseReason) -> Self {
        match reason {
            CloseReason::LoggedOut => End::LoggedOut,
            CloseReason::LoginRefused(_) => End::LoginRefused,
            CloseReason::LoginTimeout => End::LoginTimeout,
            CloseReason::PeerDead => End::PeerDead,
            CloseReason::Abandoned => End::Abandoned,
            CloseReason::Fatal(fatal) => End::Protocol(fatal.to_string()),
        }
    }
}

/// The session of a connection. It exists from the time when the login is answered.
struct Session<D: BlockDevice> {
    /// `None` for discovery.
    nexus: Option<Arc<NexusSession<D>>>,
    /// `None` for discovery.
    path: Option<Path<D>>,
    entry: Arc<Entry>,
    /// The targets that SendTargets reports.
    targets: Vec<String>,
    established: Cell<bool>,
    /// The number of the latest [challenge](crate::registry::challenge) that was sent to the initiator: a ping that it must
    /// answer before its next commands run.
    challenged: Cell<u64>,
}

struct Connection<D: BlockDevice> {
    service: Arc<Service<D>>,
    portal: PortalInfo,
    stream: LeasedStream,
    logins: Arc<crate::tenants::Logins>,
    machine: RefCell<Machine>,
    session: RefCell<Option<Rc<Session<D>>>>,
    /// The connection's place among the pending logins, until it has logged in.
    place: RefCell<Option<Place>>,
    /// The volumes or targets that this initiator asked for without a grant, and that were already reported. Each is reported
    /// once.
    withheld: RefCell<HashSet<Withheld>>,
    /// Set if the service, and not the protocol's state machine, has refused the login. The refusal is then recorded already.
    turned_away: Cell<bool>,
    /// Another server is at the other end.
    of_server: Cell<bool>,
    /// Commands whose data has not come yet, by ITT.
    waiting: RefCell<ByTag<Task<D>>>,
    /// Commands that have arrived together, and are about to run together. The batch is always run before the reader awaits
    /// anything.
    batch: RefCell<Batch<D>>,
    /// The commands that run as tasks, by ITT. The value is a serial number, which tells apart two commands with the same ITT.
    running: RefCell<ByTag<u64>>,
    next_serial: Cell<u64>,
    /// Older sessions of the same initiator, whose running commands this session's commands may have to wait for.
    predecessors: RefCell<Vec<Arc<Predecessor<D>>>>,
    /// Set while another session of the initiator waits for the answer to the ping (the challenge) that was sent on this
    /// connection.
    is_awaited: Cell<bool>,
    /// When the initiator was last pinged in order to check that it has not given up a write on this connection.
    pinged: Cell<Option<Instant>>,
    /// Set once the ISID and the interval of the initiator's pings have shown that the initiator is QEMU.
    is_qemu: Cell<bool>,
    /// Set while the reader starts a command. The reader sends all output afterwards, so a command that completes at once need
    /// not wake the writer.
    starting: Cell<bool>,
    budgets: Budgets,
    /// When the current input arrived, or when the reader last finished waiting for the initiator to accept output. Command
    /// latency is measured from here.
    received: Cell<Instant>,
    /// When the send that is under way began.
    send_began: Cell<Instant>,
    /// There is something to send.
    output: Signal,
    /// Output has been sent.
    room: Signal,
    /// Wakes the watcher, so that it checks its timeouts and listeners again.
    watched: Signal,
}

/// Serves a connection until it is over and its session is detached.
pub(crate) async fn serve<D: BlockDevice>(
    service: Arc<Service<D>>,
    incoming: Incoming,
    portal: PortalInfo,
    place: Place,
) {
    let peer = incoming.peer_addr();
    let Some((mut config, logins)) = service.config_for(portal, peer) else {
        return;
    };
    let mut seed = [0; 32];
    let stream = incoming
        .into_stream(service.lease.clone())
        .and_then(|stream| {
            getrandom::fill(&mut seed).map_err(io::Error::other)?;
            Ok(stream)
        });
    let stream = match stream {
        Ok(stream) => stream,
        Err(error) => {
            tracing::debug!(%error, %peer, "the connection was lost immediately");
            return;
        }
    };
    let budgets = Budgets::new(OUTGOING_LIMIT_BYTES);
    // The memory stays reserved until this function returns, which is after the session's commands have ended.
    let full_buffers = service.memory.reserve(memory::ISCSI_SESSION_BYTES);
    if full_buffers.is_none() {
        let config = Arc::make_mut(&mut config);
        config.first_burst_length_bytes = memory::SMALL_COMMAND_BYTES as u32;
        config.data_budget_bytes = memory::SMALL_TRANSFERS_BYTES;
        budgets.use_small_buffers();
    }
    let machine = Machine::new(config, seed, Instant::now());
    let connection = Rc::new(Connection {
        service,
        portal,
        stream,
        logins,
        machine: RefCell::new(machine),
        session: RefCell::new(None),
        place: RefCell::new(Some(place)),
        withheld: RefCell::default(),
        turned_away: Cell::new(false),
        of_server: Cell::new(false),
        waiting: RefCell::default(),
        batch: RefCell::default(),
        running: RefCell::default(),
        next_serial: Cell::new(0),
        predecessors: RefCell::default(),
        is_awaited: Cell::new(false),
        pinged: Cell::new(None),
        is_qemu: Cell::new(false),
        starting: Cell::new(false),
        budgets,
        received: Cell::new(Instant::now()),
        send_began: Cell::new(Instant::now()),
        output: Signal::default(),
        room: Signal::default(),
        watched: Signal::default(),
    });
    let (writing, watching) = (connection.clone(), connection.clone());
    let mut writer = Beside(spawn_local(async move { writing.write().await }));
    let mut watcher = Beside(spawn_local(async move { watching.watch().await }));
    let end = {
        let reader = pin!(connection.read());
        future::or(reader, future::or(writer.ended(), watcher.ended())).await
    };
    // Wait until both tasks have stopped, before `close` sends the last responses.
    writer.stop().await;
    watcher.stop().await;
    tracing::debug!(%end, %peer, "connection over");
    connection.close(end).await;
}

impl<D: BlockDevice> Connection<D> {
    /// The reader: passes received bytes to the state machine, and handles its events.
    async fn read(self: &Rc<Self>) -> End {
        let mut buf = BytesMut::with_capacity(RECEIVE_BYTES);
        let mut begins = true;
        let mut after_long_data = false;
        loop {
            buf.clear();
            let own = self.machine.borrow_mut().reception(OWN_RECEPTION_BYTES);
            if let Some(reception) = own {
                after_long_data |= reception.limit_bytes >= LONG_DATA_BYTES;
                if let Err(end) = self.receive_data(reception).await {
                    return end;
                }
                continue;
            }
            let limit_bytes = match std::mem::take(&mut after_long_data) {
                true => HEADERS_BYTES,
                false => RECEIVE_BYTES,
            };
            let (received, returned) = self.stream.recv_at_most(buf, limit_bytes).await;
            buf = returned;
            match received {
                Ok(0) => return End::PeerClosed,
                Ok(_) => {}
                Err(error) => return End::Socket(error),
            }
            if std::mem::take(&mut begins) && peers::is_server(&buf) {
                self.of_server.set(true);
                self.watched.call();
                if buf == api::peer_line::TUNNEL_OPENING {
                    peers::pass_on_tunnel(&self.service, &self.stream);
                    return End::Tunnel;
                }
                peers::answer(&self.service, &self.stream, &buf).await;
                return End::OfServer;
            }
            self.received.set(Instant::now());
            let fatal = self.machine.borrow_mut().receive(&buf, self.received.get());
            if let Err(end) = self.go_on(fatal).await {
                return end;
            }
        }
    }

    /// Receives write data directly into the command's buffer.
    async fn receive_data(self: &Rc<Self>, mut reception: Reception) -> Result<(), End> {
        let (received, buffer) = self
            .stream
            .recv_at_most(reception.buffer, reception.limit_bytes)
            .await;
        reception.buffer = buffer;
        if received? == 0 {
            return Err(End::PeerClosed);
        }
        self.received.set(Instant::now());
        let fatal = self
            .machine
            .borrow_mut()
            .received(reception, self.received.get());
        self.go_on(fatal).await
    }

    /// Handles the events that the received bytes have caused, and sends the responses.
    async fn go_on(self: &Rc<Self>, received: Result<(), Fatal>) -> Result<(), End> {
        self.note_liveness();
        if let Some(end) = self.dispatch().await {
            return Err(end);
        }
        self.flush().await?;
        received.map_err(|fatal| End::Protocol(fatal.to_string()))
    }

    /// Sends what commands and timers add to the output while the reader waits for bytes.
    async fn write(&self) -> End {
        loop {
            self.output.wait().await;
            if let Err(error) = self.flush().await {
                return End::Socket(error);
            }
        }
    }

    /// The watcher: handles timeouts, aborts, and other threads' requests to ping, challenge or end the session.
    async fn watch(self: &Rc<Self>) -> End {
        loop {
            let session = self.session.borrow().clone();
            // Register the listeners before checking their conditions, so that no notification is missed.
            let mut calls: Vec<EventListener> = Vec::new();
            if let Some(place) = &*self.place.borrow() {
                calls.push(place.listen());
                if place.is_needed() {
                    self.made_room();
                    return End::MadeRoom;
                }
            }
            if let Some(session) = &session {
                calls.push(session.entry.asked.listen());
                calls.push(session.entry.challenges.listen());
                calls.push(session.entry.ping.listen());
                if let Some(nexus) = &session.nexus {
                    calls.push(nexus.abort_event().listen());
                }
            }
            if let Some(session) = &session {
                match session.entry.asked.take() {
                    Some(Ask::Stop) => {
                        if self.service.is_stopping() {
                            self.stream.announce_stop();
                        }
                        self.tell(AsyncEvent::SessionDrop {
                            time2wait_s: 0,
                            time2retain_s: 0,
                        });
                        return End::Stopped;
                    }
                    Some(Ask::Drop) => {
                        self.tell(AsyncEvent::SessionDrop {
                            time2wait_s: 2,
                            time2retain_s: 0,
                        });
                        return End::Dropped;
                    }
                    Some(Ask::Logout { seconds }) => {
                        self.tell(AsyncEvent::LogoutRequest { timeout_s: seconds });
                    }
                    None => {}
                }
                self.end_aborted();
                self.send_challenge(session);
                self.send_ping(session);
            }
            // Another server never logs in, so the login timeout does not apply to it.
            let deadline = match self.of_server.get() {
                true => None,
                false => self.machine.borrow().next_timeout(),
            };
            let timer = async {
                match deadline {
                    Some(deadline) => reactor::sleep_until(deadline).await,
                    None => future::pending().await,
                }
            };
            let called = any(&mut calls);
            future::or(timer, future::or(called, self.watched.wait())).await;
            let now = Instant::now();
            if self.machine.borrow_mut().close_if_abandoned(now) {
                return End::Abandoned;
            }
            let is_due = deadline.is_some_and(|deadline| deadline <= now);
            if is_due && !self.stream.is_flushing() {
                self.machine.borrow_mut().handle_timeout(now);
                if self.machine.borrow().is_closed() {
                    return self.dispatch().await.unwrap_or(End::PeerDead);
                }
                self.output.call();
            } else if self.stream.is_flushing() {
                // A send is in progress. The initiator's silence does not count meanwhile; only the time limit of the send does.
                if self.send_began.get().elapsed() > SEND_LIMIT {
                    return End::PeerDead;
                }
                // An overdue timer would fire again at once, so sleep to avoid spinning. Do not sleep otherwise: a write on
                // another path may be waiting for this task to ping the initiator.
                if is_due {
                    reactor::sleep(Duration::from_millis(250)).await;
                }
            }
        }
    }

    fn tell(&self, event: AsyncEvent) {
        self.machine.borrow_mut().send_async_message(event);
        self.output.call();
    }

    /// Handles all pending events of the state machine.
    async fn dispatch(self: &Rc<Self>) -> Option<End> {
        loop {
            // While the output is over its limit, leave the next command in the state machine. If the session is challenged
            // (pinged for another session) meanwhile, the state machine can then still hold that command back until the answer.
            while self.machine.borrow().transmit_pending_bytes() > OUTGOING_LIMIT_BYTES
                && self.machine.borrow().has_command()
            {
                self.run_batch();
                self.output.call();
                self.room.wait().await;
                self.received.set(Instant::now());
            }
            self.hold_late_write();
            let event = self.machine.borrow_mut().poll_event();
            let joins = matches!(event, Some(Event::Command(_) | Event::CommandData { .. }));
            if !joins && !self.batch.borrow().is_empty() {
                self.run_batch();
                if event.is_none() {
                    continue;
                }
            }
            match event {
                None => return None,
                Some(Event::Command(command)) => {
                    self.command(command);
                    if self.machine.borrow().transmit_pending_bytes() > SEND_EARLY_BYTES {
                        self.run_batch();
                        if let Err(error) = self.flush().await {
                            return Some(End::Socket(error));
                        }
                        self.received.set(Instant::now());
                    }
                }
                Some(Event::CommandData { itt, data }) => {
                    let task = self.waiting.borrow_mut().remove(&itt);
                    if let Some(task) = task {
                        self.run(task, data);
                    }
                }
                Some(Event::TaskFailed { itt }) => {
                    let task = self.waiting.borrow_mut().remove(&itt);
                    drop(task);
                }
                Some(Event::TaskManagement(request)) => self.task_management(request),
                Some(Event::LoginRequest(request)) => self.login(&request).await,
                Some(Event::JoinRequest(request)) => {
                    let refused = login::join(&self.service, &request, self.portal);
                    self.turn_away(&request, refused);
                }
                Some(Event::SessionEstablished(_)) => self.established(),
                Some(Event::SendTargets(which)) => {
                    let targets = self
                        .session
                        .borrow()
                        .iter()
                        .flat_map(|session| session.targets.clone())
                        .collect::<Vec<_>>();
                    let found = login::discovered(
                        &self.service,
                        &targets,
                        &which,
                        self.portal,
                        &self.stream,
                    );
                    self.machine.borrow_mut().answer_send_targets(&found);
                }
                Some(Event::Logout(_)) => {
                    self.end_session(DetachReason::Logout, "logged out").await;
                    self.machine.borrow_mut().respond_logout();
                }
                Some(Event::Closed(reason)) => {
                    self.login_refused(&reason);
                    return Some(reason.into());
                }
            }
        }
    }

    /// Sends what is queued. See [`LeasedStream::flush`].
    async fn flush(&self) -> io::Result<()> {
        let take = |chunks: &mut Vec<Bytes>| {
            let mut queue = VecDeque::from(std::mem::take(chunks));
            if self
                .machine
                .borrow_mut()
                .poll_transmit(&mut queue, SEND_BYTES)
                > 0
            {
                self.send_began.set(Instant::now());
            }
            *chunks = queue.into();
        };
        let on_sent = || {
            self.room.call();
            self.budgets.output_sent();
        };
        self.stream.flush(take, on_sent).await
    }

    async fn close(self: Rc<Self>, end: End) {
        if matches!(end, End::Tunnel) {
            return;
        }
        if !matches!(
            end,
            End::Socket(_) | End::PeerClosed | End::PeerDead | End::Abandoned
        ) {
            let _ = reactor::timeout(LAST_WORDS, self.flush()).await;
        }
        self.stream.close();
        self.end_session(DetachReason::NexusLoss, &end.to_string())
            .await;
    }
}
