//! Carries the connection of a guest from a standby to the active server, inside TLS. `docs/decisions/0026-paths.md` has the
//! rules.
//!
//! Each end sends only as many bytes as the other has room for. So both ends can always read their socket, and a ping never waits
//! behind data for a slow guest or disk. The active server accepts no byte from a tunnel that has [expired](EXPIRY).

mod challenges;
mod expiry;
mod opening;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use event_listener::Event;
use futures_lite::future;

pub use self::challenges::Challenges;
pub use self::expiry::EXPIRY;
use self::expiry::{Expiry, PING_EVERY};
pub use self::opening::{Entrance, Opened};
pub use crate::origin::{Opening, Origin, Protocol};
use crate::stream::Stream;
use crate::wire::{Frame, Kind};

/// The most bytes that one end has received and not passed on.
const WINDOW_BYTES: usize = 1 << 20;

/// The most data in one frame. The other end passes a frame on only when it is complete.
const FRAME_BYTES: usize = 128 << 10;

/// A standby ends a tunnel that has had no ping for this long. The active server has let it expire by then.
const PATIENCE: Duration = EXPIRY.saturating_add(Duration::from_millis(250));

/// After closing the tunnel, how long an end waits for the other end to close it too.
const CLOSING: Duration = Duration::from_secs(5);

enum TunnelRole {
    Active(Expiry),
    /// Holds the time at which the last ping arrived.
    Standby(Duration),
}

struct State {
    role: TunnelRole,
    received: VecDeque<Bytes>,
    /// The bytes that the other end may still send.
    room_bytes: usize,
    /// The bytes that were passed on, but not yet returned to the other end as credit.
    freed_bytes: usize,
    /// The bytes that this end may still send.
    credit_bytes: usize,
    unsent: Vec<Frame>,
    /// Whether the first frame of the other end has arrived. The active server sends no ping before that.
    has_begun: bool,
    /// The time at which this end closed the tunnel.
    closed: Option<Duration>,
    is_closed_there: bool,
    /// The active server closes the tunnel because it is stopping.
    is_stopping: bool,
    failure: Option<(io::ErrorKind, String)>,
}

impl State {
    fn deadline(&self) -> Duration {
        let of_pings = match &self.role {
            TunnelRole::Active(expiry) => expiry.deadline(),
            TunnelRole::Standby(pinged) => *pinged + PATIENCE,
        };
        self.closed
            .map_or(of_pings, |closed| of_pings.min(closed + CLOSING))
    }

    fn expired(&self) -> io::Error {
        let who = match self.role {
            TunnelRole::Active(_) => "the standby that forwards it",
            TunnelRole::Standby(_) => "the active server",
        };
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("{who} has not answered for {} s", EXPIRY.as_secs()),
        )
    }

    /// Fails if the tunnel has failed or expired. It reads the clock itself: after the process was suspended, the guest's bytes
    /// could otherwise be accepted before the expiry timer runs.
    fn check(&self) -> io::Result<()> {
        match &self.failure {
            Some((kind, why)) => Err(io::Error::new(*kind, why.clone())),
            None if reactor::now() >= self.deadline() => Err(self.expired()),
            None => Ok(()),
        }
    }
}

struct Shared {
    stream: Stream,
    state: RefCell<State>,
    challenges: Arc<Challenges>,
    /// Data or credit has arrived, or the tunnel has ended.
    arrived: Event,
    /// There are frames to send.
    queued: Event,
}

/// One end of a tunnel, on one reactor. One task may receive while another sends. Dropping it closes the guest's connection.
pub struct Tunnel(Rc<Shared>);

impl Tunnel {
    /// Starts the active server's end of a tunnel.
    pub fn of_active(opened: Opened) -> io::Result<Self> {
        Ok(Self::start(
            opened.0.into_stream()?,
            TunnelRole::Active(Expiry::new(reactor::now())),
        ))
    }

    /// Starts the standby's end of a tunnel.
    pub fn of_standby(opened: Opened) -> io::Result<Self> {
        let stream = opened.0.into_stream()?;
        // If this process dies, the kernel must discard unsent data. Otherwise the guest's old writes could reach the active
        // server later.
        stream.reset_when_dropped()?;
        let tunnel = Self::start(stream, TunnelRole::Standby(reactor::now()));
        tunnel.0.queue(
            &mut tunnel.0.state.borrow_mut(),
            Frame::new(Kind::Credit, 0, 0),
        );
        Ok(tunnel)
    }

    fn start(stream: Stream, role: TunnelRole) -> Self {
        let shared = Rc::new(Shared {
            stream,
            state: RefCell::new(State {
                role,
                received: VecDeque::new(),
                room_bytes: WINDOW_BYTES,
                freed_bytes: 0,
                credit_bytes: WINDOW_BYTES,
                unsent: Vec::new(),
                has_begun: false,
                closed: None,
                is_closed_there: false,
                is_stopping: false,
                failure: None,
            }),
            challenges: Arc::default(),
            arrived: Event::new(),
            queued: Event::new(),
        });
        let running = Rc::clone(&shared);
        reactor::spawn_detached(async move { running.run().await });
        Self(shared)
    }

    /// The handle with which other threads check that the standby is still alive.
    pub fn challenges(&self) -> &Arc<Challenges> {
        &self.0.challenges
    }

    /// Receives at most `limit_bytes` from the other end. The result is empty if that end has closed. Cancelling it loses no
    /// data.
    pub async fn receive(&self, limit_bytes: usize) -> io::Result<Bytes> {
        self.0
            .until(|state| self.0.take(state, limit_bytes).transpose())
            .await
    }

    /// Like [`Tunnel::receive`], but appends to `buf` as much of the arrived data as fits into its spare capacity and
    /// `limit_bytes`.
    pub async fn receive_into(&self, buf: &mut BytesMut, limit_bytes: usize) -> io::Result<usize> {
        let (before, most) = (buf.len(), limit_bytes.min(buf.capacity() - buf.len()));
        let mut next = Some(self.receive(most).await?);
        while let Some(bytes) = next.filter(|it| !it.is_empty()) {
            buf.extend_from_slice(&bytes);
            next = self
                .0
                .take(&mut self.0.state.borrow_mut(), most - (buf.len() - before))?;
        }
        Ok(buf.len() - before)
    }

    /// Sends bytes, and waits while the other end has no room for them.
    pub async fn send(&self, mut bytes: Bytes) -> io::Result<()> {
        let mut send_some = |state: &mut State| {
            state.check()?;
            if state.closed.is_some() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            while !bytes.is_empty() && state.credit_bytes > 0 {
                let part = bytes.split_to(bytes.len().min(state.credit_bytes).min(FRAME_BYTES));
                state.credit_bytes -= part.len();
                self.0.queue(state, Frame::new(Kind::Data, 0, 0).with(part));
            }
            Ok(bytes.is_empty().then_some(()))
        };
        self.0.until(|state| send_some(state).transpose()).await
    }

    /// Waits until no more bytes can pass, because the tunnel has failed or both ends have closed it.
    pub async fn ended(&self) {
        self.0.until(|state| state.check().err()).await;
    }

    /// Sends nothing more. The other end still gets what was sent before.
    pub fn close(&self) {
        let mut state = self.0.state.borrow_mut();
        if state.closed.is_none() {
            state.closed = Some(reactor::now());
            let end = Frame::new(Kind::End, state.is_stopping.into(), 0);
            self.0.queue(&mut state, end);
        }
    }

    /// Makes [`Tunnel::close`] tell the standby that the active server is stopping.
    pub fn announce_stop(&self) {
        self.0.state.borrow_mut().is_stopping = true;
    }

    /// Whether the active server has closed the tunnel because it is stopping.
    pub fn has_announced_stop(&self) -> bool {
        self.0.state.borrow().is_stopping
    }

    /// Ends the tunnel at once, and drops what was not sent yet.
    pub fn reset(&self) {
        self.0.stream.reset();
        self.0.fail(&io::ErrorKind::ConnectionReset.into());
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    async fn until<T>(&self, mut look: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let found = look(&mut self.state.borrow_mut());
            match found {
                Some(found) => return found,
                // Only this thread changes the state, so no notification is missed between the check and the wait.
                None => self.arrived.listen().await,
            }
        }
    }

    fn queue(&self, state: &mut State, frame: Frame) {
        if state.unsent.is_empty() {
            self.queued.notify(1);
        }
        state.unsent.push(frame);
    }

    /// Removes at most `limit_bytes` of received data. `None` if nothing has arrived; empty if the other end has closed.
    fn take(&self, state: &mut State, limit_bytes: usize) -> io::Result<Option<Bytes>> {
        // After the active server has closed, a standby still passes the last responses to the guest. In all other cases, a
        // tunnel that has failed returns no data.
        if !(state.is_closed_there && matches!(state.role, TunnelRole::Standby(_))) {
            state.check()?;
        }
        let Some(first) = state.received.front_mut() else {
            return Ok(state.is_closed_there.then(Bytes::new));
        };
        let bytes = first.split_to(first.len().min(limit_bytes));
        if first.is_empty() {
            state.received.pop_front();
        }
        state.freed_bytes += bytes.len();
        if state.freed_bytes >= WINDOW_BYTES / 4 {
            let freed_bytes = std::mem::take(&mut state.freed_bytes);
            state.room_bytes += freed_bytes;
            self.queue(state, Frame::new(Kind::Credit, freed_bytes as u64, 0));
        }
        Ok(Some(bytes))
    }

    fn fail(&self, error: &io::Error) {
        self.state
            .borrow_mut()
            .failure
            .get_or_insert_with(|| (error.kind(), error.to_string()));
        self.arrived.notify(usize::MAX);
        self.queued.notify(1);
    }

    async fn run(&self) {
        let receiving = async {
            let Err(error) = future::or(self.receive_frames(), self.watch()).await;
            let what = format!("the connection between the servers has failed: {error}");
            Err(if error.kind() == io::ErrorKind::TimedOut {
                error
            } else {
                io::Error::new(error.kind(), what)
            })
        };
        let ended = future::or(receiving, self.send_frames()).await;
        if ended.is_err() {
            self.stream.reset();
        }
        self.fail(
            &ended
                .err()
                .unwrap_or_else(|| io::ErrorKind::NotConnected.into()),
        );
    }

    async fn receive_frames(&self) -> io::Result<Infallible> {
        loop {
            self.stream.receive().await?;
            while let Some(frame) = self.stream.next_frame() {
                self.handle(&mut self.state.borrow_mut(), frame)?;
            }
            self.arrived.notify(usize::MAX);
        }
    }

    fn handle(&self, state: &mut State, frame: Frame) -> io::Result<()> {
        state.check()?;
        let (now, invalid) = (reactor::now(), || {
            io::Error::new(io::ErrorKind::InvalidData, "a frame is invalid")
        });
        if !std::mem::replace(&mut state.has_begun, true) {
            self.challenges.asked.notify(usize::MAX);
        }
        match (frame.kind, &mut state.role) {
            (Kind::Data, _) if !frame.data.is_empty() && !state.is_closed_there => {
                state.room_bytes = state
                    .room_bytes
                    .checked_sub(frame.data.len())
                    .ok_or_else(invalid)?;
                state.received.push_back(frame.data);
            }
            (Kind::Credit, _) if frame.a <= (WINDOW_BYTES - state.credit_bytes) as u64 => {
                state.credit_bytes += frame.a as usize; // at most WINDOW_BYTES
            }
            (Kind::End, _) => {
                state.is_closed_there = true;
                state.is_stopping |= frame.a == 1;
                self.queued.notify(1);
            }
            (Kind::Ping, TunnelRole::Standby(pinged)) => {
                *pinged = now;
                // Do not answer once the guest has closed its connection. The guest may repeat its commands on another path, so
                // the tunnel with the old commands must expire. Answers would keep it alive.
                if state.closed.is_none() {
                    self.queue(state, Frame::new(Kind::Pong, frame.a, 0));
                }
            }
            (Kind::Pong, TunnelRole::Active(expiry)) => self
                .challenges
                .note_met(expiry.pong(now, frame.a).ok_or_else(invalid)?),
            _ => return Err(invalid()),
        }
        Ok(())
    }

    /// Returns when both ends have closed.
    async fn send_frames(&self) -> io::Result<()> {
        loop {
            let (frames, is_over) = {
                let mut state = self.state.borrow_mut();
                state.check()?;
                (
                    std::mem::take(&mut state.unsent),
                    state.closed.is_some() && state.is_closed_there,
                )
            };
            match frames.is_empty() {
                false => self.stream.send(&frames).await?,
                true if is_over => return Ok(()),
                true => self.queued.listen().await,
            }
        }
    }

    /// Sends the pings, and ends the tunnel at its deadline.
    async fn watch(&self) -> io::Result<Infallible> {
        let (mut next_ping, mut challenged) = (Duration::ZERO, 0);
        loop {
            let asked = self.challenges.asked.listen();
            let (now, challenge) = (reactor::now(), self.challenges.latest());
            let wake = {
                let state = &mut *self.state.borrow_mut();
                state.check()?;
                match &mut state.role {
                    TunnelRole::Active(expiry) if state.has_begun => {
                        if now >= next_ping || challenge > challenged {
                            let ping = Frame::new(Kind::Ping, expiry.ping(now, challenge), 0);
                            self.queue(state, ping);
                            (next_ping, challenged) = (now + PING_EVERY, challenge);
                        }
                        state.deadline().min(next_ping)
                    }
                    _ => state.deadline(),
                }
            };
            future::or(asked, reactor::sleep(wake.saturating_sub(now))).await;
        }
    }
}
