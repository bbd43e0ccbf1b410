//! The task that runs a remote disk. It owns the main connection, and reconnects when the link fails:
//!
//! | the lender is silent for | what happens |
//! | --- | --- |
//! | [`REDIAL_AFTER`], or the connection breaks | all its links are tried; unanswered requests are sent again on the new one |
//! | [`SILENCE`] | the disk is disconnected for good |
//!
//! A disk that this server has taken is also disconnected if the lender has reopened it, because unflushed writes may be lost
//! then.
//!
//! The task also opens and closes the [lanes](super::lane). Invariants:
//! - All lanes are closed before a take is sent. A take cancels the lanes' right to write, so their writes would be refused.
//! - A request of a closed lane is sent again only after a take has succeeded. By then the first attempt has either reached the
//!   disk, or never will.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use block::{Taken, answer};
use diagnosis::packets::Sample;
use futures_lite::future::or;
use uuid::Uuid;

use super::lane::REVIEW_EVERY;
use super::queue::{self, Request};
use super::{End, REDIAL_AFTER, Remote, Route, SILENCE, TICK, fail};
use crate::fence::Ballot;
use crate::stream::{Handshaken, Stream};
use crate::wire::{Frame, Kind, Ticket};

/// The disk is disconnected after this many connections in a row on which no request was answered. Without this limit, the
/// session would reconnect for ever over a link with a wrong MTU, which passes the handshake but no data.
const FRUITLESS_MAX: u32 = 3;
/// After a lane has failed or was refused, none is opened for this long.
const LANE_PAUSE: Duration = Duration::from_secs(10);
/// How often the packets of the main connection are counted.
const MEASURE_EVERY: Duration = Duration::from_millis(250);

/// The task of one disk.
pub(crate) struct Session {
    remote: Arc<Remote>,
    route: Arc<dyn Route>,
    computer: String,
    opening: Cell<Uuid>,
    /// The ticket with which new lanes are opened. `None` during a take, and if the lender is too old for lanes.
    ticket: Cell<Option<Ticket>>,
    /// How long it is until lanes may be opened again. A failure of a lane sets it to [`LANE_PAUSE`].
    lane_pause: Cell<Duration>,
    /// Whether unanswered requests of closed lanes wait in the main queue, to be sent again once the disk was taken again.
    has_recalled: Cell<bool>,
    silence: Cell<Duration>,
    is_broken: Cell<bool>,
    /// How many connections in a row were replaced with requests unanswered. Any answer to a caller resets it.
    fruitless: Cell<u32>,
}

impl Drop for Session {
    fn drop(&mut self) {
        let end = self
            .remote
            .end(End::Disconnected("the daemon is stopping".to_owned()));
        let sent = self.remote.main.lock().take_sent();
        fail(sent.into_iter().chain(self.close_lanes()), end);
    }
}

impl Session {
    pub(crate) fn new(
        remote: Arc<Remote>,
        route: Arc<dyn Route>,
        computer: String,
        opening: Uuid,
    ) -> Self {
        Self {
            remote,
            route,
            computer,
            opening: Cell::new(opening),
            ticket: Cell::default(),
            lane_pause: Cell::default(),
            has_recalled: Cell::default(),
            silence: Cell::default(),
            is_broken: Cell::new(false),
            fruitless: Cell::new(0),
        }
    }

    /// Runs until the disk is closed or disconnected.
    pub(crate) async fn run(self, mut socket: Handshaken) {
        let end = loop {
            let link = socket.link();
            *self.remote.link.lock() = Some(link);
            let stream = match socket.into_stream() {
                Ok(stream) => stream,
                Err(error) => break self.gone(&format!("cannot be reached: {error}")),
            };
            let talk = async {
                match or(self.receive(&stream), self.send(&stream)).await {
                    Ok(end) => return Err(end),
                    Err(error) => tracing::debug!(server = self.computer, %error, "a link broke"),
                }
                self.is_broken.set(true);
                std::future::pending().await
            };
            let watch = or(
                self.watch(),
                or(self.open_lanes(link), self.measure(&stream, link)),
            );
            let next = or(talk, or(self.redial(link), watch)).await;
            stream.abandon();
            match next {
                Ok(next) => socket = next,
                Err(end) => break end,
            }
            if self.start_over() {
                self.fruitless.update(|count| count + 1);
            }
            if self.fruitless.get() >= FRUITLESS_MAX {
                break self.gone(
                    "accepts connections, but answers no request; check the MTU of the link",
                );
            }
        };
        self.remote.end(end);
    }

    fn gone(&self, what: &str) -> End {
        End::Disconnected(format!("{} {what}", self.computer))
    }

    /// The ballot with which the disk was taken, if this server still serves with it.
    fn held(&self) -> Option<Ballot> {
        self.remote
            .taken()
            .filter(|taken| Some(*taken) == self.route.term())
    }

    /// Closes all lanes, and returns their unanswered requests.
    fn close_lanes(&self) -> Vec<Request> {
        self.ticket.set(None);
        let slots = self.remote.slots.iter();
        let unanswered = Vec::from_iter(slots.flat_map(|(_, slot)| slot.lock().close()));
        self.has_recalled
            .update(|has| has || !unanswered.is_empty());
        unanswered
    }

    /// Closes all lanes, and puts `unanswered` and the lanes' requests at the front of the main queue. With a `ballot`, a request
    /// to take the disk again is queued before them. That request blocks the writes that are still in the old connections.
    fn repeat(&self, ballot: Option<Ballot>, unanswered: Vec<Request>) {
        let retake = ballot.map(|ballot| Request {
            frame: Frame::new(Kind::Take, ballot.epoch, ballot.key),
            asked: None,
        });
        let again = retake
            .into_iter()
            .chain(unanswered)
            .chain(self.close_lanes());
        self.remote.main.lock().push_first(again);
    }

    /// Prepares the main queue for a new connection: queues the unanswered requests again. If this server holds the disk, a
    /// request to take it again goes first, because only that lets the new connection write. Returns whether the old connection
    /// has left requests unanswered.
    fn start_over(&self) -> bool {
        let unanswered = self.remote.main.lock().take_sent();
        let has_some = !unanswered.is_empty();
        self.repeat(self.held(), unanswered);
        self.is_broken.set(false);
        self.silence.take();
        has_some
    }

    async fn send(&self, stream: &Stream) -> io::Result<End> {
        // Close the lanes before a take is sent. Their requests wait in the main queue until the take is answered.
        let before_take = || self.repeat(None, Vec::new());
        match queue::send(&self.remote.main, stream, before_take).await? {}
    }

    async fn receive(&self, stream: &Stream) -> io::Result<End> {
        loop {
            stream.receive().await?;
            self.silence.take();
            while let Some(frame) = stream.next_frame() {
                match frame.kind {
                    Kind::Pong => self.route.saw_epoch(frame.a),
                    Kind::Goodbye => return Ok(self.gone("has shut down")),
                    _ => {
                        if let Some(end) = self.answered(frame)? {
                            return Ok(end);
                        }
                    }
                }
            }
        }
    }

    fn answered(&self, answer: Frame) -> io::Result<Option<End>> {
        let Some(request) = self.remote.main.lock().take_answered(&answer)? else {
            return Ok(None);
        };
        let result = answer.into_result();
        let end = match request.frame.kind {
            Kind::Take => self.take_ended(&request, &result),
            _ => None,
        };
        if request.asked.is_some() {
            self.fruitless.set(0);
        }
        request.answer(result);
        Ok(end)
    }

    /// Handles the lender's answer to a request to take the disk. Returns why the disk is now unusable, if it is.
    ///
    /// Usually only the caller learns of a failure. But a failure makes the disk unusable in two cases: the session sent the
    /// request to recover from a lost connection, or requests of closed lanes wait to be sent again. In both cases, writes on the
    /// old connections could still land.
    fn take_ended(&self, take: &Request, result: &io::Result<Frame>) -> Option<End> {
        let is_needed = self.has_recalled.take() || take.asked.is_none();
        match result {
            Ok(answer) => {
                let (epoch, key) = (take.frame.a, take.frame.b);
                *self.remote.taken.lock() = Some(Ballot { epoch, key });
                let (opening, token) = (self.opening.get(), answer.a);
                self.remote.has_given_token.store(token != 0, SeqCst);
                self.ticket
                    .set((token != 0).then_some(Ticket { opening, token }));
                None
            }
            Err(_) if !is_needed => None,
            Err(error) if Taken::is_cause_of(error) => Some(End::Taken),
            Err(error) => Some(self.gone(&format!("could not give the disk back: {error}"))),
        }
    }

    /// Opens a lane on `link` for each busy reactor. It never returns.
    async fn open_lanes(&self, link: SocketAddr) -> Result<Handshaken, End> {
        loop {
            reactor::sleep(REVIEW_EVERY).await;
            self.lane_pause
                .update(|left| left.saturating_sub(REVIEW_EVERY));
            // The current reactor needs no lane, because it has the main connection.
            for (reactor, slot) in self.remote.slots.iter().filter(|it| !it.0.is_current()) {
                let is_wanted = slot.lock().review() && self.lane_pause.get().is_zero();
                let Some(ticket) = self
                    .ticket
                    .get()
                    .filter(|_| is_wanted && self.held().is_some())
                else {
                    continue;
                };
                let route = Arc::clone(&self.route);
                match on_own_thread(move || route.dial_lane(link, ticket)).await {
                    _ if self.ticket.get() != Some(ticket) => {}
                    Ok((socket, permit)) => slot.lock().open(reactor, socket, permit),
                    Err(error) => {
                        tracing::debug!(server = self.computer, %error, "a reactor gets no connection of its own to a lent disk");
                        self.lane_pause.set(LANE_PAUSE);
                    }
                }
            }
        }
    }

    /// Reports the connection's retransmissions and round-trip time periodically. It returns only if the socket cannot be
    /// queried.
    async fn measure(&self, stream: &Stream, link: SocketAddr) -> Result<Handshaken, End> {
        let (mut before, mut reported) = (reactor::TcpInfo::default(), 0);
        loop {
            reactor::sleep(MEASURE_EVERY).await;
            let now = stream
                .info()
                .map_err(|error| self.gone(&format!("has a broken connection: {error}")))?;
            // A retransmission is counted one sample later. By then the other end has reported whether it was needless.
            let lost = before.resent.saturating_sub(now.resent_needlessly);
            let sample = Sample {
                sent: now.sent.wrapping_sub(before.sent).into(),
                resent: lost
                    .saturating_sub(std::mem::replace(&mut reported, lost))
                    .into(),
                round_trip: now.round_trip,
                distance: now.shortest_round_trip,
                is_silent: self.silence.get() >= REDIAL_AFTER && !self.is_broken.get(),
            };
            self.route.measured(link, sample);
            before = now;
        }
    }

    fn is_in_doubt(&self) -> bool {
        self.is_broken.get() || self.silence.get() >= REDIAL_AFTER
    }

    /// Ends when the disk was closed, or the lender has been silent for too long. Takes the disk again if a lane has failed.
    async fn watch(&self) -> Result<Handshaken, End> {
        loop {
            reactor::sleep(TICK).await;
            // Count ticks instead of reading the clock, so that a pause of this computer does not count as the lender's silence.
            self.silence.update(|silence| silence + TICK);
            self.remote
                .is_reconnecting
                .store(self.is_in_doubt(), SeqCst);
            if let Some(end) = self.remote.end.get() {
                return Err(end.clone());
            }
            if self.silence.get() >= SILENCE {
                return Err(self.gone("does not answer"));
            }
            if self
                .remote
                .slots
                .iter()
                .any(|(_, slot)| slot.lock().has_failed())
            {
                let ballot = self
                    .held()
                    .ok_or_else(|| self.gone("has lost a connection"))?;
                self.lane_pause.set(LANE_PAUSE);
                self.repeat(Some(ballot), Vec::new());
            }
        }
    }

    /// Returns a new connection once the current one, on `link`, is broken or silent, or was asked to move to another link.
    async fn redial(&self, link: SocketAddr) -> Result<Handshaken, End> {
        loop {
            // Check more often if the connection is broken: the lender may be restarting after a switchover, and guests are
            // waiting for it.
            reactor::sleep(if self.is_broken.get() { TICK / 5 } else { TICK }).await;
            let is_moving = self.remote.wants_other_link.swap(false, SeqCst);
            if !self.is_in_doubt() && !is_moving {
                continue;
            }
            let route = Arc::clone(&self.route);
            // Avoid the link only if it is silent. A broken connection does not count against it, because a connection also
            // breaks when the lender restarts.
            let silent = (!self.is_broken.get()).then_some(link);
            let is_held = || self.held().is_some();
            match on_own_thread(move || route.dial(silent)).await {
                Ok((socket, _)) if !(self.is_in_doubt() || is_moving && socket.link() != link) => {}
                Ok((_, facts)) if facts.opening != self.opening.get() && is_held() => {
                    return Err(self.gone("has restarted, or has opened the disk again"));
                }
                Ok((socket, facts)) => {
                    if !is_moving && silent.is_some_and(|it| it != socket.link()) {
                        self.route.stalled(link);
                    }
                    self.opening.set(facts.opening);
                    return Ok(socket);
                }
                // The connection was refused at every link, so the lender's process, which had the disk open, has ended.
                Err(error)
                    if error.kind() == io::ErrorKind::ConnectionRefused
                        && self.is_broken.get()
                        && is_held() =>
                {
                    return Err(self.gone("has stopped"));
                }
                Err(error) => tracing::debug!(server = self.computer, %error, "no new link yet"),
            }
        }
    }
}

/// Runs `dial` on a new thread. The reactor's few threads for blocking work may all be waiting for disks.
async fn on_own_thread<T: Send + 'static>(
    dial: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (asked, dialled) = answer::operation(&Arc::default());
    let thread = std::thread::Builder::new().name("link-dial".to_owned());
    thread.spawn(move || asked.put(dial()))?;
    dialled.await
}
