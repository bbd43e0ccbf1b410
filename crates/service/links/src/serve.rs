//! The lender's end of a connection that carries the I/O of one disk.
//!
//! All requests that one read of the socket returns begin in the same turn of the reactor. So their durable writes reach the disk
//! as one batch with one flush, and their answers are sent together.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use block::{BlockDevice, Left, Moment, Statement};
use event_listener::Event;
use futures_lite::future::or;

use crate::fence::Ballot;
use crate::lender::{Admitted, Disk, Lender, Writer};
use crate::remote::SILENCE;
use crate::stream::{Handshaken, Stream};
use crate::wire::{
    self, DATA_MAX_BYTES, Frame, Kind, WINDOW_BYTES, WINDOW_REQUESTS, WITHOUT_CHECKSUMS,
};

/// A client that sends nothing for this long counts as gone. Clients ping five times a second.
const IDLE: Duration = Duration::from_secs(20);
/// The shortest time between two pongs.
const PONG_EVERY: Duration = Duration::from_millis(100);

/// Tells the lender's connections that the daemon is stopping.
#[derive(Default)]
pub(crate) struct Ending {
    /// If set, requests to take a disk are no longer answered. Another server must not complete its takeover with the disks of a
    /// process that is about to end.
    pub(crate) holds_takes: AtomicBool,
    /// If set, each connection sends a goodbye frame, so that its client stops waiting for this computer.
    pub(crate) says_goodbye: AtomicBool,
    pub(crate) changed: Event,
    pub(crate) connections: AtomicUsize,
}

struct Connection {
    lender: Arc<Lender>,
    disk: Arc<Disk>,
    ending: Arc<Ending>,
    /// Whether the client still belongs to the pool.
    is_member: Box<dyn Fn() -> bool + Send>,
    writer: Cell<Writer>,
    /// The number of requests whose answers were not sent yet, and the sum of their [`Frame::weight`] in bytes.
    open: Cell<(usize, u64)>,
    /// Frames to send.
    outbox: RefCell<Vec<Frame>>,
    /// The number of requests whose answers are in the outbox, and the sum of their [`Frame::weight`] in bytes.
    answered: Cell<(usize, u64)>,
    /// Woken when the outbox is filled.
    sender: Cell<Option<Waker>>,
    /// When the client has last sent something.
    heard: Cell<Instant>,
}

/// Serves a client until the connection ends. Operations that have begun continue after that.
pub(crate) async fn serve(
    socket: Handshaken,
    lender: Arc<Lender>,
    (disk, writer): (Arc<Disk>, Writer),
    ending: Arc<Ending>,
    is_member: Box<dyn Fn() -> bool + Send>,
) {
    ending.connections.fetch_add(1, SeqCst);
    let connection = Rc::new(Connection {
        lender,
        disk,
        ending,
        is_member,
        writer: Cell::new(writer),
        open: Cell::default(),
        outbox: RefCell::default(),
        answered: Cell::default(),
        sender: Cell::default(),
        heard: Cell::new(Instant::now()),
    });
    let ended = match socket.into_stream() {
        Ok(stream) => {
            let talk = or(connection.send(&stream), connection.receive(&stream));
            or(talk, connection.watch()).await
        }
        Err(error) => Err(error),
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection to a lent disk has ended");
    }
    connection.ending.connections.fetch_sub(1, SeqCst);
    if connection.disk.is_writer(connection.writer.get()) {
        // The client was the disk's writer, and may reconnect. Keep the disk open for a while, because a writer gives up a disk
        // that was closed and opened again meanwhile.
        reactor::sleep(SILENCE).await;
    }
}

impl Connection {
    fn post(&self, frame: Frame) {
        self.outbox.borrow_mut().push(frame);
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }

    fn answer(&self, id: u64, weight: u64, result: io::Result<Frame>) {
        let answer = result.unwrap_or_else(|error| Frame::failed(&error));
        self.answered
            .update(|(requests, bytes)| (requests + 1, bytes + weight));
        self.post(Frame { id, ..answer });
    }

    /// Fails when the client has been silent for [`IDLE`].
    async fn watch(&self) -> io::Result<()> {
        while self.heard.get().elapsed() < IDLE {
            reactor::sleep_until(self.heard.get() + IDLE).await;
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    async fn send(&self, stream: &Stream) -> io::Result<()> {
        let (mut ending, mut frames) = (self.ending.changed.listen(), Vec::new());
        loop {
            if self.ending.says_goodbye.load(SeqCst) {
                stream.send(&[Frame::new(Kind::Goodbye, 0, 0)]).await?;
                // Wait for the client to close the connection. If this end closed first, a TCP reset could overtake the goodbye
                // frame.
                return std::future::pending().await;
            }
            std::mem::swap(&mut frames, &mut *self.outbox.borrow_mut());
            if frames.is_empty() {
                let filled = std::future::poll_fn(|context| {
                    if !self.outbox.borrow().is_empty() {
                        return Poll::Ready(());
                    }
                    self.sender.set(Some(context.waker().clone()));
                    Poll::Pending
                });
                or(filled, &mut ending).await;
                continue;
            }
            let (count, weight) = self.answered.take();
            self.open
                .update(|(requests, bytes)| (requests - count, bytes - weight));
            stream.send(&frames).await?;
            frames.clear();
        }
    }

    async fn receive(self: &Rc<Self>, stream: &Stream) -> io::Result<()> {
        let mut ponged = Instant::now();
        loop {
            stream.receive().await?;
            let now = Instant::now();
            self.heard.set(now);
            if self.disk.is_replaced() || !(self.is_member)() {
                return Err(io::Error::other(
                    "the disk was opened again, or the client was removed from the pool",
                ));
            }
            // A pong is sent only after receiving data, so that a link that works in just one direction counts as down.
            if now - ponged >= PONG_EVERY && self.outbox.borrow().is_empty() {
                ponged = now;
                self.post(Frame::new(Kind::Pong, self.lender.fence().epoch, 0));
            }
            while let Some(request) = stream.next_frame() {
                if request.kind != Kind::Ping {
                    self.begin(request)?;
                }
            }
        }
    }

    fn begin(self: &Rc<Self>, request: Frame) -> io::Result<()> {
        let ((requests, bytes), weight) = (self.open.get(), request.weight());
        if requests >= WINDOW_REQUESTS
            || weight > DATA_MAX_BYTES as u64
            || bytes + weight > WINDOW_BYTES
        {
            return Err(io::Error::other("the client has sent more than its window"));
        }
        self.open.set((requests + 1, bytes + weight));
        let (this, id) = (Rc::clone(self), request.id);
        match request.kind {
            // Record the announcement without starting a task, so that it is recorded before the next request begins. That next
            // request is the announced write.
            Kind::Announce => self.answer(id, weight, self.announce(&request)),
            // Durable writes bypass `carry_out` for speed. Its future is as large as the largest operation that it may run, and a
            // future is copied when its task starts.
            Kind::WriteDurably => reactor::begin_detached(async move {
                this.answer(id, weight, this.write_durably(request).await);
            }),
            _ => reactor::begin_detached(async move {
                this.answer(id, weight, this.carry_out(request).await);
            }),
        }
        Ok(())
    }

    async fn carry_out(&self, request: Frame) -> io::Result<Frame> {
        let (Frame { kind, id, a, b, .. }, disk) = (&request, &self.disk);
        let (file, done) = (&disk.file, |a, b| Frame::new(Kind::Done, a, b));
        match kind {
            Kind::Take => {
                if self.ending.holds_takes.load(SeqCst) {
                    std::future::pending::<()>().await;
                }
                let ballot = Ballot { epoch: *a, key: *b };
                self.writer.set(self.lender.take(disk, ballot, *id).await?);
                Ok(done(self.writer.get().token, 0))
            }
            Kind::Read | Kind::ReadPastCache => {
                let buf = buffers::to_fill(*b as usize); // at most DATA_MAX_BYTES
                let (read, buf) = match kind {
                    Kind::Read => file.read(*a, buf).await,
                    _ => file.read_past_cache(*a, buf).await,
                };
                disk.noted(read).map(|()| done(0, 0).with(buf.freeze()))
            }
            Kind::Digests => {
                let buf = buffers::to_fill(*b as usize); // at most DATA_MAX_BYTES
                let (read, buf) = file.read(*a, buf).await;
                disk.noted(read)?;
                let digests = block::digests(&buf).flat_map(u64::to_le_bytes);
                Ok(done(0, 0).with(digests.collect()))
            }
            Kind::Flush => disk.noted(file.flush().await).map(|()| done(0, 0)),
            Kind::WriteBack => disk
                .noted(file.write_back(*a).await)
                .map(|next| done(next, 0)),
            Kind::Allocation => {
                let run = file.allocation(*a, *b).await?;
                Ok(done(run.allocated.into(), run.length_bytes))
            }
            Kind::Condition => {
                let condition = file.condition().await?;
                file.extend(condition.size_bytes);
                file.probe_deallocation().await;
                Ok(done(0, 0).with(wire::encode_condition(condition, file.deallocates())?))
            }
            Kind::Vouch => {
                let _admitted = self.admit(&request)?;
                let statement = Statement {
                    since: Moment(*a),
                    ranges: &wire::decode_ranges(&request.data)?,
                    memory_bytes: *b,
                };
                Ok(done(disk.memory.vouch(statement).0, 0))
            }
            Kind::Unknown => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the server runs an older version, which does not know this request",
            )),
            _ => self.change(request).await.map(|()| done(0, 0)),
        }
    }

    /// Checks that this connection may write, and tells the disk's record of recent writes which bytes `request` changes. Every
    /// request that changes the disk must call this first.
    fn admit(&self, request: &Frame) -> io::Result<Admitted<'_>> {
        let admitted = self.lender.admit(&self.disk, self.writer.get())?;
        Ok(match request.kind {
            Kind::Allocate | Kind::Vouch | Kind::Announce => admitted,
            Kind::Zero | Kind::Deallocate | Kind::Discard => {
                admitted.changing(request.a, request.b)
            }
            _ => admitted.changing(request.a, request.data.len() as u64),
        })
    }

    fn announce(&self, request: &Frame) -> io::Result<Frame> {
        let write = wire::decode_announcement(request)?;
        let admit = || self.admit(request).map(drop);
        let name = self.lender.announced.announce(&write, admit)?;
        Ok(Frame::new(Kind::Done, name.0, 0))
    }

    async fn write_durably(&self, request: Frame) -> io::Result<Frame> {
        let (admitted, disk) = (self.admit(&request)?, &self.disk);
        let written = disk.noted(
            disk.file
                .write_durably(request.a, request.data.clone())
                .await,
        )?;
        if request.b != WITHOUT_CHECKSUMS {
            admitted.remember(Left::Data(&request.data));
        }
        Ok(Frame::new(Kind::Done, written.is_durable().into(), 0))
    }

    /// Carries out any other request that changes the disk.
    async fn change(&self, request: Frame) -> io::Result<()> {
        let (admitted, file) = (self.admit(&request)?, &self.disk.file);
        let Frame {
            kind, a, b, data, ..
        } = request;
        let changed = match kind {
            Kind::Write => file.write(a, data.clone()).await,
            Kind::WriteThrough => file.write_through(a, data.clone()).await,
            Kind::Zero | Kind::Deallocate => {
                file.write_zeroes(a, b, kind == Kind::Deallocate).await
            }
            Kind::Discard => file.discard(a, b).await,
            Kind::Allocate => file.allocate(a, b).await,
            _ => return Err(io::Error::other("that is no request")),
        };
        self.disk.noted(changed)?;
        match kind {
            Kind::Write if b != WITHOUT_CHECKSUMS => admitted.remember(Left::Data(&data)),
            Kind::Zero | Kind::Deallocate => admitted.remember(Left::Zeroes),
            _ => {}
        }
        Ok(())
    }
}
