//! A TLS connection between two computers that carries lines of JSON. It blocks its thread.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use api::failure::{Failure, FailureKind};
use api::protocol::{Carrier, Encoding, Pieces};
use diagnosis::packets::Sample;
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, Connection, ServerConnection};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::callbacks::{Callbacks, is_closed};
use crate::fence::Ballot;
use crate::identity::{Fingerprint, Identity};
use crate::roster::Roster;
use crate::version::Version;

/// How long a step of the handshake may take.
const HANDSHAKE: Duration = Duration::from_secs(3);
/// How long a connection attempt on one link runs alone before the next link is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(100);
/// The size limit of the first line, which is read before the caller is known to belong to the pool.
const HELLO_MAX_BYTES: u64 = 64 << 10;

/// The first line of a connection.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Hello {
    /// The I/O of a disk follows. The answer is a [`DiskFacts`](crate::wire::DiskFacts).
    Disk {
        path: std::path::PathBuf,
        /// The active server's ballot, if that server opens the disk as a new device or to bring it back into the pool. The
        /// lender may then reopen a disk that has failed or was swapped.
        reopen: Option<Ballot>,
    },
    /// Like `Disk`, but opens a lane: an additional connection to a disk that the caller has already taken.
    Lane(crate::wire::Ticket),
    /// The caller's roster. The other end adopts it if it is newer and the caller is a server.
    Roster(Roster),
    /// A request for the [`Service`](crate::Service) follows, once the other end has answered that it accepts the caller.
    Service,
    /// A witness [offers this connection](crate::callbacks) for the server's next request.
    Callback,
    /// The connection of a guest follows, if the answer accepts it.
    Tunnel(crate::origin::Opening),
}

struct Tls {
    connection: Connection,
    socket: TcpStream,
}

impl Read for Tls {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.connection.reader().read(buf) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // A close without TLS's close_notify counts as a normal end: a truncated line shows by its missing newline.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                read => return read,
            }
            match self.connection.read_tls(&mut self.socket) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read?,
            };
            self.connection
                .process_new_packets()
                .map_err(io::Error::other)?;
        }
    }
}

/// An authenticated connection.
pub struct Channel {
    reader: BufReader<Tls>,
}

impl Channel {
    /// Connects to the computer with the fingerprint `expected`, at whichever of its links answers first. If that computer is a
    /// witness that has [offered a connection](crate::callbacks), the offered connection is tried after the first link.
    pub(crate) fn dial(
        identity: &Arc<Identity>,
        links: &[SocketAddr],
        callbacks: &Arc<Callbacks>,
        expected: &Fingerprint,
        patience: Duration,
    ) -> io::Result<Self> {
        let (sender, results) = mpsc::channel();
        let (mut errors, mut ways) = (Vec::new(), Vec::from_iter(links.iter().copied().map(Some)));
        if callbacks.are_offered_by(expected) {
            ways.insert(ways.len().min(1), None);
        }
        for link in ways {
            let (sender, identity, callbacks, expected) = (
                sender.clone(),
                Arc::clone(identity),
                Arc::clone(callbacks),
                expected.clone(),
            );
            std::thread::Builder::new()
                .name("link-dial".to_owned())
                .spawn(move || {
                    let socket = link.map_or_else(
                        || callbacks.take(&expected),
                        |link| TcpStream::connect_timeout(&link, patience),
                    );
                    // The receiver is gone if another link has connected first.
                    let _ = sender.send((
                        link,
                        socket.and_then(|socket| Self::connect(&identity, socket, &expected)),
                    ));
                })?;
            match results.recv_timeout(HEAD_START) {
                Ok((_, Ok(channel))) => return Ok(channel),
                Ok((link, Err(error))) => errors.extend(link.map(|link| (link, error))),
                Err(_) => {}
            }
        }
        drop(sender);
        for (link, result) in results {
            match result {
                Ok(channel) => return Ok(channel),
                Err(error) => errors.extend(link.map(|link| (link, error))),
            }
        }
        let is_refused = errors
            .iter()
            .all(|(_, error)| error.kind() == io::ErrorKind::ConnectionRefused);
        let kind = if is_refused {
            io::ErrorKind::ConnectionRefused
        } else {
            io::ErrorKind::NotConnected
        };
        let why: Vec<String> = errors
            .iter()
            .map(|(link, error)| format!("{link}: {error}"))
            .collect();
        Err(io::Error::new(kind, why.join("; ")))
    }

    /// Returns the address of the other end, and the connection's packet counts, retransmissions and round-trip time so far.
    pub(crate) fn measure(&self) -> io::Result<(SocketAddr, Sample)> {
        let socket = &self.reader.get_ref().socket;
        let info = reactor::tcp_info(socket.as_fd())?;
        let sample = Sample {
            sent: info.sent.into(),
            resent: info.resent.saturating_sub(info.resent_needlessly).into(),
            round_trip: info.round_trip,
            distance: info.shortest_round_trip,
            is_silent: false,
        };
        Ok((socket.peer_addr()?, sample))
    }

    fn connect(identity: &Identity, socket: TcpStream, expected: &Fingerprint) -> io::Result<Self> {
        let name = ServerName::IpAddress(socket.peer_addr()?.ip().into());
        let connection =
            ClientConnection::new(Arc::clone(&identity.client), name).map_err(io::Error::other)?;
        match Self::handshake(connection.into(), socket)? {
            (channel, shown) if shown == *expected => Ok(channel),
            _ => Err(io::Error::other("another computer answers there")),
        }
    }

    /// Completes the handshake with a client, and reads its first line.
    pub(crate) fn accept(
        identity: &Identity,
        socket: TcpStream,
    ) -> io::Result<(Self, Fingerprint, Hello)> {
        let connection =
            ServerConnection::new(Arc::clone(&identity.server)).map_err(io::Error::other)?;
        let (mut channel, fingerprint) = Self::handshake(connection.into(), socket)?;
        match serde_json::from_value(channel.receive_short()?) {
            Ok(hello) => Ok((channel, fingerprint, hello)),
            Err(error) => {
                channel.send(&Err::<(), _>(unknown_request(&error)))?;
                Err(error.into())
            }
        }
    }

    fn handshake(connection: Connection, socket: TcpStream) -> io::Result<(Self, Fingerprint)> {
        let (channel, shown) = Self::over(connection, socket)?;
        Ok((
            channel,
            shown.ok_or_else(|| io::Error::other("it has no certificate"))?,
        ))
    }

    /// Completes the handshake. Also returns the fingerprint of the other end, if that has shown a certificate.
    pub(crate) fn over(
        mut connection: Connection,
        mut socket: TcpStream,
    ) -> io::Result<(Self, Option<Fingerprint>)> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(HANDSHAKE))?;
        socket.set_write_timeout(Some(HANDSHAKE))?;
        connection.set_buffer_limit(None);
        while connection.is_handshaking() {
            connection.complete_io(&mut socket).map_err(plainly)?;
        }
        let certificate = connection.peer_certificates().and_then(<[_]>::first);
        let fingerprint = certificate.map(|it| Fingerprint::of(it));
        let reader = BufReader::new(Tls { connection, socket });
        Ok((Self { reader }, fingerprint))
    }

    /// The address of the other end.
    pub(crate) fn link(&self) -> io::Result<SocketAddr> {
        self.reader.get_ref().socket.peer_addr()
    }

    /// The version of the protocol that both ends use.
    pub fn version(&self) -> Version {
        Version::of(self.reader.get_ref().connection.alpn_protocol())
    }

    /// Sets the timeout of [`Channel::receive`]. `None` means no timeout.
    pub fn set_patience(&self, patience: Option<Duration>) -> io::Result<()> {
        self.reader.get_ref().socket.set_read_timeout(patience)
    }

    /// Sends `bytes` spaces before the next line. Every version of the protocol skips them.
    pub(crate) fn pad(&mut self, bytes: usize) -> io::Result<()> {
        let connection = &mut self.reader.get_mut().connection;
        connection.writer().write_all(&vec![b' '; bytes])
    }

    /// Sends one line.
    pub fn send(&mut self, value: &impl Serialize) -> io::Result<()> {
        api::line::write_line(&mut self.reader.get_mut().connection.writer(), value)?;
        self.flush()
    }

    /// Sends one line with its data. [`Encoding::Bytes`] requires [`Version::Three`].
    pub fn send_with_data(&mut self, encoding: Encoding, message: &impl Carrier) -> io::Result<()> {
        encoding.write(&mut self.reader.get_mut().connection.writer(), message)?;
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        let Tls { connection, socket } = self.reader.get_mut();
        while connection.wants_write() {
            connection.write_tls(socket)?;
        }
        socket.flush()
    }

    /// Waits for at most `patience` until a line begins or the connection ends. Returns false if neither has happened.
    pub fn wait(&mut self, patience: Duration) -> io::Result<bool> {
        self.set_patience(Some(patience))?;
        let filled = self.reader.fill_buf().map(|_| true);
        self.set_patience(Some(HANDSHAKE))?;
        filled.or_else(|error| {
            if error.kind() == io::ErrorKind::WouldBlock {
                Ok(false)
            } else {
                Err(error)
            }
        })
    }

    /// Reads the data before the next line, if there is any.
    pub fn receive_data(&mut self) -> io::Result<Pieces> {
        Pieces::read(&mut self.reader).map_err(line_error)
    }

    /// Reads one line.
    pub fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        line(&mut self.reader)
    }

    /// Reads one line of at most 64 KiB. Use it when the other end is not trusted.
    pub fn receive_short<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        line(&mut self.reader.by_ref().take(HELLO_MAX_BYTES))
    }

    /// Sends a request to `computer`, and reads its answer or its failure.
    pub fn ask<T: DeserializeOwned>(
        &mut self,
        computer: &str,
        request: &impl Serialize,
    ) -> Result<T, Failure> {
        let answer = self
            .send(request)
            .and_then(|()| self.receive::<Result<T, Failure>>());
        answer.map_err(|error| self.unanswered(computer, unreachable(computer, &error)))?
    }

    /// Adds the advice to upgrade to `failure` if `computer` speaks [`Version::One`] and has closed the connection. That version
    /// closes the connection when it gets a request that it does not know.
    pub fn unanswered(&self, computer: &str, failure: Failure) -> Failure {
        if self.version() > Version::One || !self.is_closed() {
            return failure;
        }
        let advice = failure.advice.iter().map(|advice| format!("{advice}; "));
        let advice: String = advice.collect();
        failure.advise(format!(
            "{advice}{computer} runs an older version, so upgrade it if that version does not have this command"
        ))
    }

    /// Whether the other end has closed the connection.
    pub fn is_closed(&self) -> bool {
        is_closed(&self.reader.get_ref().socket)
    }

    /// Returns the socket, with its timeouts removed, and the TLS state. Fails if bytes after the last line were already
    /// buffered.
    pub(crate) fn into_parts(self) -> io::Result<(TcpStream, Connection)> {
        if !self.reader.buffer().is_empty() {
            return Err(io::Error::other("the other server sent data too early"));
        }
        let Tls { connection, socket } = self.reader.into_inner();
        socket.set_read_timeout(None)?;
        socket.set_write_timeout(None)?;
        Ok((socket, connection))
    }
}

fn line<T: DeserializeOwned>(reader: &mut impl BufRead) -> io::Result<T> {
    let read = api::line::read_line(reader).map_err(line_error)?;
    read.ok_or_else(|| io::Error::other("the connection was closed"))
}

fn line_error(error: api::line::LineError) -> io::Error {
    match error {
        api::line::LineError::Io(error) => plainly(error),
        error => io::Error::other(error),
    }
}

/// Turns a socket timeout, which the kernel reports as "resource temporarily unavailable", into a readable error.
fn plainly(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::new(io::ErrorKind::TimedOut, "no answer in time"),
        _ => error,
    }
}

/// The answer to a request that this version cannot read.
pub fn unknown_request(error: &serde_json::Error) -> Failure {
    let version = env!("CARGO_PKG_VERSION");
    let message = format!(
        "the other server runs ringfence {version}, and does not know this request ({error})"
    );
    Failure::refused(message).advise("nothing was changed; upgrade that server, and try again")
}

/// The failure to report when `computer` cannot be reached.
pub(crate) fn unreachable(computer: &str, error: &io::Error) -> Failure {
    Failure::new(
        FailureKind::Unreachable,
        format!("{computer} does not answer ({error})"),
    )
    .advise(format!(
        "check that ringfence runs on {computer}, and that no firewall blocks its links"
    ))
}
