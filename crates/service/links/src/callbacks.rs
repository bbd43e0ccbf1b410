//! Connections that the witness opens for servers that cannot reach it. A server uses such a connection as if it had opened it.
//!
//! The witness offers a connection inside TLS. Both ends then leave TLS, and the server keeps the socket. When the server has a
//! request for the witness, it begins a new TLS handshake on that socket as the client. So the witness has no more rights than on
//! a connection that the server has opened.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::identity::Fingerprint;

/// How many connections a witness keeps ready at each server. A server uses one every second.
pub(crate) const SPARES: usize = 3;

/// A server does not use an offered connection that is older than this, because a router may have dropped its state.
const FRESH: Duration = Duration::from_secs(4);

/// The witness replaces an offered connection that was not used for this long.
pub(crate) const UNUSED: Duration = Duration::from_secs(5);

/// How long a server waits for the next offer when it has used up all offered connections.
const REFILL: Duration = Duration::from_millis(500);

/// The connections that a witness has offered, the oldest first, and when the last one came.
type Offers = (VecDeque<(Instant, TcpStream)>, Instant);

/// The connections that witnesses have offered to this server.
#[derive(Default)]
pub(crate) struct Callbacks {
    /// The offers, by the fingerprint of the witness.
    offered: Mutex<BTreeMap<Fingerprint, Offers>>,
    arrived: Condvar,
}

impl Callbacks {
    /// Whether this witness has offered a connection within the last [`UNUSED`].
    pub(crate) fn are_offered_by(&self, witness: &Fingerprint) -> bool {
        self.offered
            .lock()
            .get(witness)
            .is_some_and(|(_, last)| last.elapsed() < UNUSED)
    }

    /// Waits for the byte with which the witness confirms that it has left TLS, and then stores the offered socket.
    pub(crate) fn keep(&self, witness: &Fingerprint, mut socket: TcpStream) -> io::Result<()> {
        socket.set_read_timeout(Some(FRESH))?;
        socket.read_exact(&mut [0])?;
        let (mut offered, now) = (self.offered.lock(), Instant::now());
        let (sockets, last) = offered
            .entry(witness.clone())
            .or_insert_with(|| (VecDeque::new(), now));
        sockets.push_back((now, socket));
        sockets.drain(..sockets.len().saturating_sub(SPARES));
        *last = now;
        self.arrived.notify_all();
        Ok(())
    }

    /// Takes a connection that this witness has offered.
    pub(crate) fn take(&self, witness: &Fingerprint) -> io::Result<TcpStream> {
        let (mut offered, deadline) = (self.offered.lock(), Instant::now() + REFILL);
        loop {
            match offered
                .get_mut(witness)
                .and_then(|(sockets, _)| sockets.pop_front())
            {
                Some((since, socket)) if since.elapsed() < FRESH && !is_closed(&socket) => {
                    return Ok(socket);
                }
                Some(_) => {}
                None if self.arrived.wait_until(&mut offered, deadline).timed_out() => {
                    return Err(io::ErrorKind::NotConnected.into());
                }
                None => {}
            }
        }
    }
}

/// Whether the other end has closed an idle connection.
pub(crate) fn is_closed(socket: &TcpStream) -> bool {
    let peeked = socket
        .set_nonblocking(true)
        .and_then(|()| socket.peek(&mut [0]));
    let is_open = peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
    socket.set_nonblocking(false).is_err() || !is_open
}
