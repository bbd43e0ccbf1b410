//! A connection between two sites, and its first messages.
//!
//! After the TLS handshake the caller sends a [`Greeting`], and gets a [`Welcome`]. Then it sends one request at a time.

use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::TcpStream;
use std::ops::DerefMut;
use std::time::Duration;

use api::failure::Failure;
use links::Fingerprint;
use rustls::{ConnectionCommon, SideData, StreamOwned};
use serde::{Deserialize, Serialize};

use crate::progress::write_while_heard;

/// The name of the protocol in the TLS handshake.
pub(crate) const PROTOCOL: &[u8] = b"ringfence-site/1";
/// The longest greeting or welcome.
pub(crate) const GREETING_BYTES: usize = 16 << 10;
/// How long a connection may be silent until its greeting is answered.
pub(crate) const GREETING_PATIENCE: Duration = Duration::from_secs(10);
/// How long a connection may be silent after the greeting.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// How often a site that is still working on a request tells the sender so.
pub(crate) const STILL_WORKING_EVERY: Duration = Duration::from_secs(5);
/// The size of the read buffer below TLS. Without it, TLS would read 4 KiB at a time.
const READ_BYTES: usize = 256 << 10;

/// The first message of a connection. It says whether the caller wants to pair or to replicate.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Greeting {
    Pair(Pairing),
    Replicate,
}

/// The answer to a greeting.
pub(crate) type Welcome = Result<(), Failure>;

/// The message with which a site accepts an invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairing {
    /// The secret of the invitation.
    pub secret: String,
    /// The name that the calling site proposes for itself.
    pub name: String,
    /// The addresses at which the calling site listens. `0.0.0.0` stands for the source address of this connection.
    pub addresses: Vec<String>,
}

/// A socket whose reads are buffered.
pub(crate) struct Socket(BufReader<TcpStream>);

impl Socket {
    pub(crate) fn new(socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        let socket = Socket(BufReader::with_capacity(READ_BYTES, socket));
        socket.set_patience(GREETING_PATIENCE).map(|()| socket)
    }

    fn send(&self, write: impl Fn(&TcpStream) -> io::Result<usize>) -> io::Result<usize> {
        let socket = self.0.get_ref();
        let unread = || rustix::io::ioctl_fionread(socket).map_err(io::Error::from);
        write_while_heard(|| write(socket), unread).map_err(timed_out)
    }

    pub(crate) fn set_patience(&self, patience: Duration) -> io::Result<()> {
        self.0.get_ref().set_read_timeout(Some(patience))?;
        self.0.get_ref().set_write_timeout(Some(patience))
    }
}

/// Turns `WouldBlock` into `TimedOut`. A socket reports a timeout as `WouldBlock`, after which TLS would try again.
fn timed_out(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::new(io::ErrorKind::TimedOut, "no answer in time"),
        _ => error,
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(timed_out)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(|mut socket| socket.write(bytes))
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.send(|mut socket| socket.write_vectored(parts))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Completes the handshake. Returns the stream, and the fingerprint of the other end.
pub(crate) fn handshake<C, S>(
    mut tls: C,
    socket: TcpStream,
) -> io::Result<(StreamOwned<C, Socket>, Fingerprint)>
where
    C: DerefMut<Target = ConnectionCommon<S>>,
    S: SideData,
{
    let mut socket = Socket::new(socket)?;
    while tls.is_handshaking() {
        tls.complete_io(&mut socket)?;
    }
    let shown = tls
        .peer_certificates()
        .and_then(<[_]>::first)
        .filter(|_| tls.alpn_protocol() == Some(PROTOCOL));
    let fingerprint = Fingerprint::of(
        shown.ok_or_else(|| io::Error::other("it is not the port of a ringfence site"))?,
    );
    Ok((StreamOwned::new(tls, socket), fingerprint))
}
