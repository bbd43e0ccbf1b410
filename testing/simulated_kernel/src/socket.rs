//! Stream sockets: TCP with its retransmissions and resets, and Unix sockets.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::rc::{Rc, Weak};
use std::time::Duration;

use libc::{EAGAIN, ECONNREFUSED, ECONNRESET, ENOTCONN, EPIPE, ETIMEDOUT};

use crate::computer::{Boot, Computer};
use crate::executor::{Notify, new_id, now, sleep, spawn};
use crate::network::{self, FIRST_PAUSE};

/// How much a sender may be ahead of the process that reads.
const WINDOW_BYTES: usize = 1 << 20;
// Linux's defaults.
const SYN_TRIES: u32 = 7;
const DATA_TRIES: u32 = 16;
const LONGEST_PAUSE: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Inet(SocketAddrV4),
    Unix(String),
    /// A Unix socket with the number of its file, which may get another name.
    File(u64),
}

impl Address {
    pub const ANY_INET: Self = Self::Inet(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
    pub const UNNAMED: Self = Self::Unix(String::new());

    /// The path of a Unix socket, unless its name is abstract.
    fn path(&self) -> Option<&std::path::Path> {
        match self {
            Self::Unix(name) if name.starts_with('/') => Some(name.as_ref()),
            _ => None,
        }
    }

    fn ip(&self) -> Ipv4Addr {
        match self {
            Self::Inet(address) => *address.ip(),
            _ => Ipv4Addr::LOCALHOST,
        }
    }

    fn includes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Inet(own), Self::Inet(other)) if own.ip().is_unspecified() => {
                own.port() == other.port()
            }
            _ => self == other,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    New,
    Listening,
    Connecting,
    Connected,
    Ended,
}

#[derive(PartialEq, Eq)]
enum Segment {
    Data(Vec<u8>),
    End,
    Reset,
}

impl Segment {
    fn bytes(&self) -> usize {
        match self {
            Self::Data(data) => data.len(),
            _ => 0,
        }
    }
}

thread_local! {
    static LISTENERS: RefCell<Vec<Weak<Endpoint>>> = RefCell::default();
}

/// The kernel's part of a socket. It goes on sending after the socket is closed.
pub struct Endpoint {
    computer: Rc<Computer>,
    boot: Option<Boot>,
    state: Cell<State>,
    pub local: RefCell<Address>,
    remote: RefCell<Address>,
    peer: RefCell<Weak<Endpoint>>,
    backlog: RefCell<VecDeque<Socket>>,
    incoming: RefCell<VecDeque<u8>>,
    /// Each segment has the time of its arrival, unless its first packet was lost.
    outgoing: RefCell<VecDeque<(Option<Duration>, Segment)>>,
    /// What was sent, and is not read yet.
    unread_bytes: Cell<usize>,
    has_read_all: Cell<bool>,
    has_sent_all: Cell<bool>,
    refuses_data: Cell<bool>,
    /// The segments that it has sent, and those of them that it has sent again.
    pub sent: Cell<(u32, u32)>,
    /// The last and the shortest round trip.
    pub round_trips: Cell<Option<(Duration, Duration)>>,
    pub error: Cell<Option<i32>>,
    pub resets_on_close: Cell<bool>,
    pub binds_freely: Cell<bool>,
    pub receive_timeout: Cell<Option<Duration>>,
    pub send_timeout: Cell<Option<Duration>>,
    pub changed: Notify,
}

/// An open socket. Dropping it closes it.
pub struct Socket(pub Rc<Endpoint>);

impl Socket {
    pub fn new(computer: &Rc<Computer>, local: Address) -> Self {
        Self(Rc::new(Endpoint {
            computer: Rc::clone(computer),
            boot: computer.boot.get(),
            state: State::New.into(),
            remote: local.clone().into(),
            local: local.into(),
            peer: RefCell::default(),
            backlog: RefCell::default(),
            incoming: RefCell::default(),
            outgoing: RefCell::default(),
            unread_bytes: Cell::default(),
            has_read_all: Cell::default(),
            has_sent_all: Cell::default(),
            refuses_data: Cell::default(),
            sent: Cell::default(),
            round_trips: Cell::default(),
            error: Cell::default(),
            resets_on_close: Cell::default(),
            binds_freely: Cell::default(),
            receive_timeout: Cell::default(),
            send_timeout: Cell::default(),
            changed: Notify::default(),
        }))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.0.resets_on_close.get() || self.0.available() > 0 {
            self.0.reset();
        } else {
            let _ = self.0.shut_down(libc::SHUT_RDWR);
        }
    }
}

fn listener(computer: &Computer, matches: impl Fn(&Address) -> bool) -> Option<Rc<Endpoint>> {
    LISTENERS.with_borrow_mut(|all| {
        all.retain(|it| it.upgrade().is_some_and(|it| it.is(State::Listening)));
        let mut all = all.iter().filter_map(Weak::upgrade);
        all.find(|it| it.boot == computer.boot.get() && matches(&it.local.borrow()))
    })
}

impl Endpoint {
    fn is(&self, state: State) -> bool {
        self.state.get() == state && self.boot.is_some() && self.boot == self.computer.boot.get()
    }

    fn ips(&self) -> (Ipv4Addr, Ipv4Addr) {
        (self.local.borrow().ip(), self.remote.borrow().ip())
    }

    fn is_taken(&self, address: &Address) -> bool {
        listener(&self.computer, |it| {
            it.includes(address) || address.includes(it)
        })
        .is_some()
    }

    pub fn bind(&self, mut address: Address) -> Result<(), i32> {
        if let Address::Inet(address) = &mut address {
            let ip = *address.ip();
            if !ip.is_unspecified() && !self.binds_freely.get() {
                self.computer.interface_of(ip).ok_or(libc::EADDRNOTAVAIL)?;
            }
            if address.port() == 0 {
                address.set_port(32768 + (new_id() % 28000) as u16);
            }
        }
        if let Some(path) = address.path() {
            address = match self
                .computer
                .files
                .borrow_mut()
                .create(path, libc::S_IFSOCK | 0o755)
            {
                Err(libc::EEXIST) => return Err(libc::EADDRINUSE),
                created => Address::File(created?.inode.borrow().number),
            };
        }
        if self.is_taken(&address) {
            return Err(libc::EADDRINUSE);
        }
        self.local.replace(address);
        Ok(())
    }

    pub fn listen(self: &Rc<Self>) -> Result<(), i32> {
        if !self.is(State::Listening) && self.is_taken(&self.local.borrow()) {
            return Err(libc::EADDRINUSE);
        }
        self.state.set(State::Listening);
        LISTENERS.with_borrow_mut(|all| all.push(Rc::downgrade(self)));
        Ok(())
    }

    pub fn accept(&self) -> Result<Socket, i32> {
        match self.state.get() {
            State::Listening => self.backlog.borrow_mut().pop_front().ok_or(EAGAIN),
            _ => Err(libc::EINVAL),
        }
    }

    pub fn remote(&self) -> Address {
        self.remote.borrow().clone()
    }

    /// EAGAIN while the handshake is under way.
    pub fn check_connected(&self) -> Result<(), i32> {
        match self.state.get() {
            State::Connecting => Err(EAGAIN),
            State::Connected => Ok(()),
            _ => Err(self.error.get().unwrap_or(ENOTCONN)),
        }
    }

    /// Begins the handshake. A Unix socket has none.
    pub fn connect(self: &Rc<Self>, mut to: Address) -> Result<(), i32> {
        if let Some(path) = to.path() {
            to = Address::File(
                self.computer
                    .files
                    .borrow()
                    .find(path)?
                    .inode
                    .borrow()
                    .number,
            );
        }
        self.remote.replace(to.clone());
        let Address::Inet(mut local) = self.local.borrow().clone() else {
            return self.enter_backlog();
        };
        if local.ip().is_unspecified() {
            local.set_ip(self.computer.source_for(to.ip()));
        }
        self.bind(Address::Inet(local))?;
        self.state.set(State::Connecting);
        let this = Rc::clone(self);
        spawn(async move { this.shake_hands().await.map_err(|error| this.fail(error)) }).detach();
        Ok(())
    }

    async fn shake_hands(self: &Rc<Self>) -> Result<(), i32> {
        let (from, to) = self.ips();
        for attempt in 0..SYN_TRIES {
            let trip = network::round_trip(&self.computer, from, to);
            sleep(trip.unwrap_or(Duration::from_secs(1 << attempt))).await;
            match (trip, network::receiver(&self.computer, to)) {
                _ if !self.is(State::Connecting) => return Err(ECONNRESET),
                (Some(_), Some(_)) => return self.enter_backlog(),
                // ARP gives up after 3 s.
                (_, None) if attempt > 0 => return Err(libc::EHOSTUNREACH),
                _ => {}
            }
        }
        Err(ETIMEDOUT)
    }

    fn enter_backlog(self: &Rc<Self>) -> Result<(), i32> {
        let to = self.remote();
        let server = network::receiver(&self.computer, to.ip()).ok_or(ECONNREFUSED)?;
        let listener = listener(&server, |it| it.includes(&to)).ok_or(ECONNREFUSED)?;
        let accepted = Socket::new(&server, to);
        self.join(&accepted.0);
        listener.backlog.borrow_mut().push_back(accepted);
        listener.changed.notify();
        Ok(())
    }

    pub fn join(self: &Rc<Self>, other: &Rc<Self>) {
        for (this, peer) in [(self, other), (other, self)] {
            this.remote.replace(peer.local.borrow().clone());
            this.peer.replace(Rc::downgrade(peer));
            this.state.set(State::Connected);
            this.changed.notify();
        }
    }

    pub fn available(&self) -> usize {
        self.incoming.borrow().len()
    }

    pub fn receive(&self, most: usize, peeks: bool) -> Result<Vec<u8>, i32> {
        let mut incoming = self.incoming.borrow_mut();
        if incoming.is_empty() {
            return match self.error.take() {
                Some(error) if error != EPIPE => Err(error),
                _ if self.has_read_all.get() => Ok(Vec::new()),
                _ => Err(EAGAIN),
            };
        }
        let length = most.min(incoming.len());
        let data = incoming.make_contiguous()[..length].to_vec();
        if !peeks {
            incoming.drain(..length);
            if let Some(peer) = self.peer.borrow().upgrade()
                && peer.unread_bytes.replace(peer.unread_bytes.get() - length) >= WINDOW_BYTES
            {
                peer.changed.notify();
            }
        }
        Ok(data)
    }

    /// How many bytes may be sent now.
    pub fn room(&self) -> usize {
        match self.has_sent_all.get() {
            true => WINDOW_BYTES,
            false => WINDOW_BYTES.saturating_sub(self.unread_bytes.get()),
        }
    }

    pub fn send(self: &Rc<Self>, data: &[u8]) -> Result<(), i32> {
        if self.has_sent_all.get() || !self.is(State::Connected) {
            return Err(self.error.take().unwrap_or(EPIPE));
        }
        self.unread_bytes.update(|bytes| bytes + data.len());
        self.queue(Segment::Data(data.to_vec()));
        Ok(())
    }

    pub fn shut_down(self: &Rc<Self>, how: i32) -> Result<(), i32> {
        if !self.is(State::Connected) {
            let was_listening = self.is(State::Listening);
            self.end();
            return was_listening.then_some(()).ok_or(ENOTCONN);
        }
        self.has_read_all.update(|it| it || how != libc::SHUT_WR);
        self.refuses_data.update(|it| it || how == libc::SHUT_RDWR);
        if how != libc::SHUT_RD && !self.has_sent_all.replace(true) {
            self.queue(Segment::End);
        }
        self.changed.notify();
        Ok(())
    }

    /// Packets that are on their way still arrive. Lost ones are not sent again.
    pub fn reset(self: &Rc<Self>) {
        if self.is(State::Connected) {
            self.queue(Segment::Reset);
        }
        self.incoming.take();
        self.fail(ECONNRESET);
    }

    fn fail(&self, error: i32) {
        self.error.set(Some(if self.has_read_all.get() {
            EPIPE
        } else {
            error
        }));
        self.end();
    }

    fn end(&self) {
        self.state.set(State::Ended);
        self.has_read_all.set(true);
        self.has_sent_all.set(true);
        self.backlog.take().iter().for_each(|it| it.0.reset());
        self.changed.notify();
    }

    /// What `poll` reports.
    pub fn events(&self) -> i32 {
        let (read_all, sent_all) = (self.has_read_all.get(), self.has_sent_all.get());
        let conditions = [
            (
                libc::EPOLLIN,
                read_all || self.available() > 0 || !self.backlog.borrow().is_empty(),
            ),
            (
                libc::EPOLLOUT,
                sent_all || self.is(State::Connected) && self.room() > 0,
            ),
            (libc::EPOLLRDHUP, read_all),
            (libc::EPOLLHUP, read_all && sent_all),
            (libc::EPOLLERR, self.error.get().is_some()),
        ];
        conditions.iter().filter(|it| it.1).map(|it| it.0).sum()
    }

    fn arrival(&self, segment: &Segment) -> Option<Duration> {
        let (from, to) = self.ips();
        Some(now() + network::transit(&self.computer, from, to, segment.bytes())?)
    }

    fn queue(self: &Rc<Self>, segment: Segment) {
        let mut outgoing = self.outgoing.borrow_mut();
        if outgoing.is_empty() {
            spawn(Rc::clone(self).transmit()).detach();
        }
        outgoing.push_back((self.arrival(&segment), segment));
        self.sent.update(|(sent, resent)| (sent + 1, resent));
        let (from, to) = self.ips();
        if let Some(trip) = network::round_trip(&self.computer, from, to) {
            let shortest = self.round_trips.get().map_or(trip, |it| trip.min(it.1));
            self.round_trips.set(Some((trip, shortest)));
        }
    }

    async fn transmit(self: Rc<Self>) {
        let mut tries = 0;
        let first_arrival = || self.outgoing.borrow().front().map(|it| it.0);
        while let Some(arrival) = first_arrival() {
            if let Some(arrival) = arrival {
                sleep(arrival.saturating_sub(now())).await;
                if self.deliver_first().await {
                    self.outgoing.borrow_mut().pop_front();
                    tries = 0;
                    continue;
                }
            }
            let ended = self
                .changed
                .until(|| (!self.is(State::Connected)).then_some(()));
            // Fast retransmit: three later segments have arrived.
            let arrived = self.outgoing.borrow().iter().filter_map(|it| it.0).count();
            let pause = match tries == 0 && arrival.is_none() && arrived >= 3 {
                true => Duration::from_millis(1),
                false => (FIRST_PAUSE * (1 << tries)).min(LONGEST_PAUSE),
            };
            crate::executor::timeout(pause, ended).await;
            tries += 1;
            self.sent.update(|(sent, resent)| (sent + 1, resent + 1));
            if tries == DATA_TRIES {
                self.fail(ETIMEDOUT);
            }
            let mut outgoing = self.outgoing.borrow_mut();
            if self.is(State::Connected) {
                outgoing
                    .iter_mut()
                    .for_each(|it| it.0 = self.arrival(&it.1));
            } else {
                outgoing.pop_front();
                outgoing.retain(|it| it.1 == Segment::Reset);
            }
        }
    }

    /// Returns false if the segment has to be sent again.
    async fn deliver_first(&self) -> bool {
        let (from, to) = self.ips();
        let Some(receiver) = network::receiver(&self.computer, to) else {
            return false;
        };
        let peer = self.peer.borrow().upgrade();
        let peer = peer.filter(|it| it.is(State::Connected) && Rc::ptr_eq(&it.computer, &receiver));
        if let Some(peer) = peer {
            match &self.outgoing.borrow()[0].1 {
                Segment::Data(_) if peer.refuses_data.get() => peer.reset(),
                Segment::Data(data) => peer.incoming.borrow_mut().extend(data),
                Segment::End => peer.has_read_all.set(true),
                Segment::Reset => peer.fail(ECONNRESET),
            }
            peer.changed.notify();
            return true;
        }
        // The host does not know the connection, and answers with a reset. That must not pass the data that it sent before.
        let is_sending = self.peer.borrow().upgrade().is_some_and(|it| {
            it.outgoing
                .borrow()
                .front()
                .is_some_and(|it| it.0.is_some())
        });
        if let Some(back) = network::transit(&receiver, to, from, 0).filter(|_| !is_sending) {
            sleep(back).await;
            if self.is(State::Connected) {
                self.fail(ECONNRESET);
            }
        }
        false
    }
}
