//! One NVMe/TCP connection, from accept to close. Three tasks run it: a reader, a writer, and a watcher for timeouts and
//! requests.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use block::BlockDevice;
use bytes::{Bytes, BytesMut};
use futures_lite::future;
use logical_unit::{Ask, Asked, Batch, DetachReason, NexusSession};
use nvme::command::fabrics_type;
use nvme::fabrics::Connect;
use nvme::fused::Fuser;
use nvme::queue::{Capsule, Event, Queue};
use nvme::{Command, Completion, Status};
use reactor::spawn_local;

use super::NvmePortal;
use super::association::Association;
use super::connect::Login;
use super::io::Pending;
use crate::leased::{Incoming, LeasedStream};
use crate::paths::Path;
use crate::registry::Entry;
use crate::signal::Signal;
use crate::tasks::{Beside, Budgets, Share, any};
use crate::{Place, Service};

/// The size of the buffer for one read of the socket.
const RECEIVE_BYTES: usize = 160 * 1024;
/// Write data of at least this length is received directly into the command's buffer, without a copy.
const OWN_RECEPTION_BYTES: usize = 16 * 1024;
/// After write data of at least this length, more long writes are expected. The next read is then limited to [`HEADERS_BYTES`],
/// so that their data can be received without a copy too.
const LONG_DATA_BYTES: usize = 48 * 1024;
const HEADERS_BYTES: usize = 1024;
/// Once this much output is queued, it is sent before the next command is handled.
const SEND_BYTES: usize = 128 * 1024;
/// The memory limit for the data of large commands and the unsent output together. While the output alone exceeds it, nothing
/// more is received.
const BUSY_LIMIT_BYTES: usize = 16 << 20;
/// How long Connect and authentication may take.
const LOGIN_LIMIT: Duration = Duration::from_secs(15);
/// How long the first half of a fused pair waits for the second.
const FUSED_LIMIT: Duration = Duration::from_secs(2);
/// How long a closing connection tries to send what is queued.
const LAST_SEND: Duration = Duration::from_secs(2);
/// How long the admin queue stays open after an I/O queue was lost. It accepts only fabrics commands, such as Property Set,
/// meanwhile. A host that disconnects closes its I/O queues first, and then waits for the shutdown of the controller.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// While its association is in doubt, a queue waits this long for write data that it has requested from the host. Then the
/// connection is closed.
const SILENCE_LIMIT: Duration = Duration::from_secs(3);

/// Why a connection is over.
#[derive(Debug, thiserror::Error)]
pub(super) enum End {
    #[error("closed by the host")]
    PeerClosed,
    #[error("{0}")]
    Socket(#[from] io::Error),
    #[error("protocol error: {0}")]
    Protocol(#[from] nvme::pdu::Fatal),
    #[error("{0}")]
    Refused(String),
    #[error("it had not connected, and newer connections needed its place")]
    MadeRoom,
    #[error("Connect took too long")]
    LoginTimeout,
    #[error("the keep-alive time ran out")]
    KeepAlive,
    #[error("another queue of the controller has ended")]
    WithOthers,
    #[error("the host closed one queue, and did not send the data of a write on another")]
    Silent,
    #[error("dropped by the operator")]
    Dropped,
    #[error("the host was cut off, the target was reset, or the daemon is stopping")]
    Stopped,
}

/// The role of a queue in its association, after Connect and authentication.
pub(super) enum Member<D: BlockDevice> {
    Admin {
        association: Arc<Association<D>>,
        entry: Arc<Entry>,
        /// `None` for discovery.
        session: Option<Arc<NexusSession<D>>>,
    },
    Io(IoQueue<D>),
}

pub(super) struct IoQueue<D: BlockDevice> {
    pub(super) association: Arc<Association<D>>,
    pub(super) epoch: u32,
    pub(super) path: Path<D>,
    pub(super) session: Arc<NexusSession<D>>,
}

impl<D: BlockDevice> Member<D> {
    fn association(&self) -> &Association<D> {
        match self {
            Self::Admin { association, .. } | Self::Io(IoQueue { association, .. }) => association,
        }
    }

    fn asked(&self) -> &Asked {
        match self {
            Self::Admin { entry, .. } => &entry.asked,
            Self::Io(queue) => queue.session.asked(),
        }
    }
}

/// A command whose data has not come yet.
pub(super) enum Waiting<D: BlockDevice> {
    /// A fabrics or admin command.
    Control(Command),
    Io(Pending<D>),
    /// A write, or both halves of a fused pair, whose R2T is held back until there is memory for the data.
    Room(Vec<(Capsule, Pending<D>)>),
}

pub(super) struct Connection<D: BlockDevice> {
    pub(super) service: Arc<Service<D>>,
    pub(super) portal: NvmePortal,
    pub(super) stream: LeasedStream,
    pub(super) queue: RefCell<Queue>,
    /// The connection's place among the pending logins, until it has joined an association.
    pub(super) place: RefCell<Option<Place>>,
    pub(super) login: RefCell<Option<Login<D>>>,
    /// A Connect whose queue number is still in use.
    pub(super) postponed: Cell<Option<Box<(Command, Connect)>>>,
    pub(super) member: OnceCell<Member<D>>,
    pub(super) waiting: RefCell<HashMap<u16, Waiting<D>>>,
    pub(super) fuser: RefCell<Fuser>,
    /// The deadline for the second half of the fused pair whose first half is in `fuser`.
    pub(super) fused_until: Cell<Option<Instant>>,
    /// Commands that have arrived together, and are about to run together. The batch is always run before the reader waits for
    /// input or for a send.
    pub(super) batch: RefCell<Batch<D>>,
    pub(super) budgets: Budgets,
    /// The memory reserved for each write whose R2T was sent, with its command identifier.
    pub(super) shares: RefCell<Vec<(u16, Share)>>,
    /// Set while the reader starts a command. The reader sends all output afterwards, so a command that completes at once need
    /// not wake the writer.
    pub(super) starting: Cell<bool>,
    /// When the current input arrived, or when the reader last finished waiting for the host to accept output. Command latency is
    /// measured from here.
    pub(super) received: Cell<Instant>,
    /// While [`SILENCE_LIMIT`] applies: when it runs out, and the value of `received` when it began. New input starts it again.
    silence: Cell<Option<(Instant, Instant)>>,
    /// There is something to send.
    pub(super) output: Signal,
    /// Output has been sent.
    pub(super) room: Signal,
    /// Wakes the watcher, so that it checks its timeouts and listeners again.
    pub(super) watched: Signal,
}

/// Serves a connection until it is over and its I/O has ended.
pub(crate) async fn serve<D: BlockDevice>(
    service: Arc<Service<D>>,
    incoming: Incoming,
    portal: NvmePortal,
    place: Place,
) {
    let peer = incoming.peer_addr();
    let stream = match incoming.into_stream(service.lease.clone()) {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(%error, %peer, "the connection was lost immediately"),
    };
    let connection = Rc::new(Connection {
        service,
        portal,
        stream,
        queue: RefCell::default(),
        place: RefCell::new(Some(place)),
        login: RefCell::new(None),
        postponed: Cell::new(None),
        member: OnceCell::new(),
        waiting: RefCell::default(),
        fuser: RefCell::default(),
        fused_until: Cell::new(None),
        batch: RefCell::default(),
        budgets: Budgets::new(BUSY_LIMIT_BYTES),
        shares: RefCell::default(),
        starting: Cell::new(false),
        received: Cell::new(Instant::now()),
        silence: Cell::new(None),
        output: Signal::default(),
        room: Signal::default(),
        watched: Signal::default(),
    });
    let (writing, watching) = (connection.clone(), connection.clone());
    let mut writer = Beside(spawn_local(async move { writing.write().await }));
    let mut watcher = Beside(spawn_local(async move { watching.watch().await }));
    let end = {
        let reader = pin!(async {
            let Err(end) = connection.read().await;
            end
        });
        future::or(reader, future::or(writer.ended(), watcher.ended())).await
    };
    writer.stop().await;
    watcher.stop().await;
    tracing::debug!(%end, %peer, "connection over");
    connection.close(end).await;
}

impl<D: BlockDevice> Connection<D> {
    async fn read(self: &Rc<Self>) -> Result<std::convert::Infallible, End> {
        let mut buf = BytesMut::with_capacity(RECEIVE_BYTES);
        let mut after_long_data = false;
        loop {
            buf.clear();
            let own = self.queue.borrow_mut().lend_buffer(OWN_RECEPTION_BYTES);
            let received;
            if let Some((mut data, missing_bytes)) = own {
                after_long_data |= missing_bytes >= LONG_DATA_BYTES;
                (received, data) = self.stream.recv_at_most(data, missing_bytes).await;
                self.queue.borrow_mut().return_buffer(data);
            } else {
                let limit_bytes = if std::mem::take(&mut after_long_data) {
                    HEADERS_BYTES
                } else {
                    RECEIVE_BYTES
                };
                (received, buf) = self.stream.recv_at_most(buf, limit_bytes).await;
            }
            if received? == 0 {
                return Err(End::PeerClosed);
            }
            let dispatched = self.dispatch(&buf).await;
            self.run_batch();
            dispatched?;
            if self.fused_until.get().is_some() {
                self.watched.call();
            }
            self.flush().await?;
        }
    }

    /// The reader calls this after each wait. It records the time, and fails if the keep-alive time has run out. If the daemon
    /// was suspended, the host may long since have given up the commands that are still in the socket.
    fn wake(&self) -> Result<(), End> {
        self.received.set(Instant::now());
        match self.member.get() {
            Some(member) if member.association().time_left().is_zero() => Err(End::KeepAlive),
            _ => Ok(()),
        }
    }

    pub(super) fn output_bytes(&self) -> usize {
        self.queue.borrow().output_bytes()
    }

    /// Acts on everything in `input`.
    async fn dispatch(self: &Rc<Self>, mut input: &[u8]) -> Result<(), End> {
        self.wake()?;
        loop {
            let event = self.queue.borrow_mut().receive(&mut input)?;
            match event {
                None => return Ok(()),
                Some(Event::Command(capsule)) => self.command(capsule)?,
                Some(Event::Data(id, data)) => self.data(id, data)?,
            }
            if let Some(postponed) = self.postponed.take() {
                let (command, connect) = *postponed;
                Box::pin(self.connect_later(&command, connect)).await?;
            }
            if self.output_bytes() >= SEND_BYTES {
                self.run_batch();
                self.flush().await?;
                // Receiving pauses only if the host does not read its responses, never because a volume is slow.
                while self.output_bytes() > BUSY_LIMIT_BYTES {
                    self.room.wait().await;
                }
                self.wake()?;
            }
        }
    }

    fn command(self: &Rc<Self>, capsule: Capsule) -> Result<(), End> {
        let command = capsule.command;
        let check = match (command.fabrics_type(), self.member.get()) {
            (None, Some(Member::Io(queue))) => {
                self.io_command(queue, capsule);
                return Ok(());
            }
            (Some(fabrics_type::CONNECT), _) => {
                command.check_data(nvme::fabrics::CONNECT_DATA_BYTES)
            }
            (Some(fabrics_type::AUTHENTICATION_SEND), _) => nvme::auth::check(&command),
            _ if nvme::controller::Controller::needs_data(&command) => Ok(()),
            _ => return self.control(&command, &[]),
        };
        match check {
            Ok(()) => self.fetch(capsule, Waiting::Control(command)),
            Err(status) => {
                self.respond(command.id(), status);
                Ok(())
            }
        }
    }

    fn fetch(self: &Rc<Self>, capsule: Capsule, waiting: Waiting<D>) -> Result<(), End> {
        let id = capsule.command.id();
        self.waiting.borrow_mut().insert(id, waiting);
        let here = self.queue.borrow_mut().fetch(capsule);
        here.map_or(Ok(()), |data| self.data(id, data))
    }

    fn data(self: &Rc<Self>, id: u16, data: Result<BytesMut, Status>) -> Result<(), End> {
        let waiting = self.waiting.borrow_mut().remove(&id);
        match (waiting, data, self.member.get()) {
            (Some(Waiting::Io(pending)), data, Some(Member::Io(queue))) => {
                self.io_data(queue, pending, data)
            }
            (Some(Waiting::Control(command)), Ok(data), _) => return self.control(&command, &data),
            (_, data, _) => self.respond(id, data.err().unwrap_or(Status::INTERNAL_ERROR)),
        }
        Ok(())
    }

    /// Carries out a fabrics or admin command.
    fn control(self: &Rc<Self>, command: &Command, data: &[u8]) -> Result<(), End> {
        let status = match (command.fabrics_type(), self.member.get()) {
            (Some(fabrics_type::CONNECT), _) => return self.connect(command, data),
            (Some(fabrics_type::AUTHENTICATION_SEND | fabrics_type::AUTHENTICATION_RECEIVE), _) => {
                return self.authenticate(command, data);
            }
            (
                _,
                Some(Member::Admin {
                    association,
                    entry,
                    session,
                }),
            ) => {
                return self.admin_command(association, entry, session.as_deref(), command, data);
            }
            (_, Some(Member::Io(_))) => Status::INVALID_OPCODE,
            (_, None) if self.login.borrow().is_some() => Status::AUTHENTICATION_REQUIRED,
            (_, None) => Status::SEQUENCE_ERROR,
        };
        self.respond(command.id(), status);
        Ok(())
    }

    pub(super) fn respond(&self, id: u16, completion: impl Into<Completion>) {
        let mut completion: Completion = completion.into();
        if completion.status == Status::NOT_READY
            && let Some(association) = self.member.get().map(Member::association)
            && association.takes_delays.load(Relaxed)
            && let Some(namespace) = self.queue.borrow().namespace_of(id)
        {
            let delay = association.backoff.lock().next(namespace, reactor::now());
            completion.status = completion.status.with_delay(delay);
        }
        self.shares.borrow_mut().retain(|(other, _)| *other != id);
        self.queue.borrow_mut().respond(id, completion);
    }

    /// Sends what commands and events add to the output while the reader waits for bytes.
    async fn write(&self) -> End {
        loop {
            self.output.wait().await;
            if let Err(error) = self.flush().await {
                return End::Socket(error);
            }
        }
    }

    /// Sends what is queued. See [`LeasedStream::flush`].
    async fn flush(&self) -> io::Result<()> {
        let take = |chunks: &mut Vec<Bytes>| {
            self.queue
                .borrow_mut()
                .poll_transmit(chunks, nvme::TRANSFER_MAX_BYTES);
        };
        let on_sent = || {
            self.room.call();
            self.budgets.output_sent();
        };
        self.stream.flush(take, on_sent).await
    }

    /// The watcher: handles timeouts, asynchronous events, and requests to end the connection.
    async fn watch(&self) -> End {
        let (login_until, mut grace_until) = (Instant::now() + LOGIN_LIMIT, None);
        loop {
            // Register the listeners before checking their conditions, so that no notification is missed.
            let mut calls = Vec::new();
            let now = Instant::now();
            let deadline = if let Some(member) = self.member.get() {
                calls.push(member.asked().listen());
                calls.push(member.association().changed.listen());
                match self.look_at(member, now, &mut grace_until) {
                    Ok(deadline) => deadline,
                    Err(end) => return end,
                }
            } else {
                let place = self.place.borrow();
                calls.extend(place.as_ref().map(Place::listen));
                match place.as_ref().is_some_and(Place::is_needed) {
                    true => return End::MadeRoom,
                    false if now >= login_until => return End::LoginTimeout,
                    false => Some(login_until),
                }
            };
            let timer = async {
                match deadline {
                    Some(deadline) => reactor::sleep_until(deadline).await,
                    None => future::pending().await,
                }
            };
            future::or(timer, future::or(any(&mut calls), self.watched.wait())).await;
        }
    }

    /// Handles the requests, events and timeouts of a connected queue. Returns the time of the next check.
    fn look_at(
        &self,
        member: &Member<D>,
        now: Instant,
        grace_until: &mut Option<Instant>,
    ) -> Result<Option<Instant>, End> {
        match member.asked().take() {
            Some(Ask::Drop) => return Err(End::Dropped),
            // NVMe has no request to log out.
            Some(Ask::Stop | Ask::Logout { .. }) => return Err(End::Stopped),
            None => {}
        }
        let Member::Admin { association, .. } = member else {
            if self.fused_until.get().is_some_and(|until| now >= until) {
                self.give_up_fused();
                self.output.call();
            }
            let silent_until = self.check_silence(member.association(), now)?;
            return Ok(self.fused_until.get().into_iter().chain(silent_until).min());
        };
        self.send_events(association);
        let left = association.time_left();
        if left.is_zero() {
            return Err(End::KeepAlive);
        }
        if association.epoch().is_none() && now >= *grace_until.get_or_insert(now + SHUTDOWN_GRACE)
        {
            return Err(End::WithOthers);
        }
        Ok(Some(
            grace_until.map_or(now + left, |until| until.min(now + left)),
        ))
    }

    /// Ends the connection if the association is in doubt and requested write data has not arrived for [`SILENCE_LIMIT`]. Such a
    /// host has given up the controller. Returns the time of the next check.
    fn check_silence(
        &self,
        association: &Association<D>,
        now: Instant,
    ) -> Result<Option<Instant>, End> {
        let before = self.silence.take();
        if !association.is_in_doubt() || !self.queue.borrow().awaits_data() {
            return Ok(None);
        }
        let received = self.received.get();
        let until = match before {
            Some((until, since)) if since == received => until,
            _ => now + SILENCE_LIMIT,
        };
        if now >= until {
            return Err(End::Silent);
        }
        self.silence.set(Some((until, received)));
        Ok(Some(until))
    }

    /// The deadline for the second half of a fused pair whose first half has just arrived.
    pub(super) fn fused_deadline(&self) -> Instant {
        self.received.get() + FUSED_LIMIT
    }

    async fn close(self: Rc<Self>, end: End) {
        let subsystem = &self.service.subsystem;
        self.waiting.take();
        if let Some(Member::Io(queue)) = self.member.get() {
            queue.path.end();
        }
        match self.member.get() {
            Some(Member::Admin { association, .. }) => {
                association.end(None, end.to_string(), subsystem)
            }
            Some(Member::Io(queue))
                if matches!(end, End::PeerClosed) && self.queue.borrow().is_idle() =>
            {
                subsystem.doubt(&queue.association)
            }
            Some(Member::Io(queue)) => {
                queue
                    .association
                    .end(Some(queue.epoch), end.to_string(), subsystem)
            }
            None => {}
        }
        // Only a protocol error and a refusal leave a last message for the host in the output.
        if matches!(end, End::Protocol(_) | End::Refused(_)) {
            let _ = reactor::timeout(LAST_SEND, self.flush()).await;
        }
        self.stream.close();
        match self.member.get() {
            Some(Member::Admin {
                association,
                entry,
                session,
            }) => {
                if let Some(session) = session {
                    session.detach(DetachReason::NexusLoss).await;
                }
                let why = association.drained().await;
                self.service.registry.leave(entry.info.id);
                self.service.observer.session_ended(&entry.info, &why);
            }
            Some(Member::Io(queue)) => {
                queue.session.detach(DetachReason::NexusLoss).await;
                self.budgets.close();
                self.service
                    .registry
                    .leave_queue(queue.association.node.tenant());
                queue.association.queue_detached(&queue.session, subsystem);
            }
            None if matches!(end, End::Refused(_) | End::MadeRoom | End::Protocol(_)) => {
                self.record_refusal(&end.to_string())
            }
            None if self.login.borrow().is_some() => {
                self.record_refusal("authentication is required, and the host did not authenticate")
            }
            None => {}
        }
    }
}
