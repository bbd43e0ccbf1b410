//! How a standby sends a [request](crate::request) to the active server: to its portals, or over the links of a pool of local
//! disks.
//!
//! The notice on the devices decides whether a request uses TLS. Nothing on the network can change that, and a request that fails
//! is never repeated without TLS.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use api::failure::{Failure, FailureKind};
use api::peer_line::{LINE_MAX_BYTES, OPENING, TLS_OPENING, TUNNEL_OPENING, TUNNEL_READY};
use links::tunnel::{Opened, Opening, Origin};
use links::{Fingerprint, Links, pinned};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::call::Call;
use crate::notice::Notice;
use crate::released;
use crate::request::{Envelope, Topic};

/// How long a portal may take to accept.
const CONNECT: Duration = Duration::from_secs(3);
const INVALID: &str = "the answer is not from a server of this pool";

/// What a standby needs to ask the active server.
#[derive(Clone, Debug)]
pub struct Route {
    way: Way,
    secret: String,
    /// `None` if the active server runs a version up to 0.1.2.
    certificate: Option<Fingerprint>,
}

#[derive(Clone, Debug)]
enum Way {
    /// The active server's portals, in the order in which they are tried.
    Portals(Vec<SocketAddr>),
    /// The links to the server with this name.
    Link(Arc<Links>, String),
}

impl Route {
    /// The route to the server that has written `notice`.
    pub fn to(notice: &Notice, links: &Arc<Links>) -> Self {
        let mut route = Self::to_portals(notice);
        if links.is_in_pool() {
            route.way = Way::Link(Arc::clone(links), notice.server.clone());
        }
        route
    }

    /// The route to the portals of the server that has written `notice`. It is used in a pool of shared disks.
    pub fn to_portals(notice: &Notice) -> Self {
        Self {
            way: Way::Portals(notice.portals.clone()),
            secret: notice.secret.clone(),
            certificate: notice.certificate.clone(),
        }
    }

    /// Sends a request, and waits at most `patience` for its answer.
    ///
    /// # Errors
    /// The active server does not answer, or does not understand the request.
    pub fn ask<A: DeserializeOwned>(
        &self,
        topic: Topic,
        request: &impl Serialize,
        patience: Duration,
    ) -> Result<A, Failure> {
        let Some(certificate) = &self.certificate else {
            return self.ask_released(topic, request, patience);
        };
        let envelope = Envelope {
            secret: self.secret.clone(),
            topic: serde_json::to_value(topic).map_err(unsendable)?,
            request: serde_json::to_value(request).map_err(unsendable)?,
        };
        match &self.way {
            Way::Link(links, server) => call(links, server, &Call::Standby(envelope), patience),
            Way::Portals(portals) => {
                let mut line = serde_json::to_vec(&envelope).map_err(unsendable)?;
                line.push(b'\n');
                first_answer(portals, patience, |mut socket| {
                    socket.write_all(TLS_OPENING)?;
                    let answer = exchange(pinned::connect(socket, certificate)?, &line)?;
                    Ok(serde_json::from_slice::<Result<A, Failure>>(&answer).ok())
                })?
            }
        }
    }

    /// Opens a tunnel for the connection of a guest.
    ///
    /// # Errors
    /// The active server does not answer, or does not take the guest.
    pub fn tunnel(&self, origin: Origin) -> Result<Opened, Failure> {
        let opening = Opening {
            secret: self.secret.clone(),
            origin,
        };
        match (&self.way, &self.certificate) {
            (Way::Link(links, server), _) => links.tunnel(server, opening),
            (Way::Portals(portals), Some(certificate)) => {
                first_answer(portals, CONNECT, |mut socket| {
                    let mut ready = [0];
                    socket.write_all(TUNNEL_OPENING)?;
                    socket.read_exact(&mut ready)?;
                    let channel = (ready == [TUNNEL_READY])
                        .then(|| pinned::channel(socket, certificate))
                        .transpose()?;
                    Ok(channel.map(|channel| Opened::ask(channel, "the active server", &opening)))
                })?
            }
            (Way::Portals(_), None) => Err(Failure::refused(
                "the active server runs a version without tunnels",
            )),
        }
    }

    fn ask_released<A: DeserializeOwned>(
        &self,
        topic: Topic,
        request: &impl Serialize,
        patience: Duration,
    ) -> Result<A, Failure> {
        let sealed = released::Request::seal(&self.secret, topic, request)?;
        match &self.way {
            Way::Link(links, server) => {
                let line = String::from_utf8_lossy(&sealed.line).into_owned();
                let answer: String = call(links, server, &Call::ReleasedLine(line), patience)?;
                sealed
                    .open_answer(answer.as_bytes())
                    .ok_or_else(|| Failure::failed(INVALID))
            }
            Way::Portals(portals) => first_answer(portals, patience, |socket| {
                let answer = exchange(socket, &[OPENING, &sealed.line].concat())?;
                Ok(sealed.open_answer(&answer))
            }),
        }
    }
}

/// The length in bytes of the longest line that can carry `request`. The format of versions up to 0.1.2 is the longest.
///
/// # Errors
/// Those versions have no request with this topic.
pub fn longest_line_bytes(topic: Topic, request: &impl Serialize) -> Result<usize, Failure> {
    released::Request::seal("any", topic, request).map(|sealed| sealed.line.len())
}

fn unsendable(error: serde_json::Error) -> Failure {
    Failure::failed(format!("the request cannot be encoded: {error}"))
}

fn call<A: DeserializeOwned>(
    links: &Arc<Links>,
    server: &str,
    call: &Call,
    patience: Duration,
) -> Result<A, Failure> {
    links.ask(&links.peer(server)?, call, patience)
}

/// Tries the portals in turn. `ask` returns `None` for an answer that is not valid.
fn first_answer<A>(
    portals: &[SocketAddr],
    patience: Duration,
    ask: impl Fn(TcpStream) -> io::Result<Option<A>>,
) -> Result<A, Failure> {
    let ask_at = |portal| {
        let socket = TcpStream::connect_timeout(portal, CONNECT)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(patience))?;
        socket.set_write_timeout(Some(CONNECT))?;
        ask(socket)?.ok_or_else(|| io::Error::other(INVALID))
    };
    let mut failure = Failure::failed("the active server has not published its address");
    for portal in portals {
        match ask_at(portal) {
            Ok(answer) => return Ok(answer),
            Err(error) => {
                let message = format!("the active server does not answer at {portal}: {error}");
                failure = Failure::new(FailureKind::Unreachable, message).advise(
                    "servers reach each other at the addresses of 'serve --portal': check that no firewall blocks them",
                );
            }
        }
    }
    Err(failure)
}

/// Sends `request`, and reads one line. The line is incomplete if the other end closes the connection first.
fn exchange(mut stream: impl Read + Write, request: &[u8]) -> io::Result<Vec<u8>> {
    stream.write_all(request)?;
    stream.flush()?;
    let mut answer = Vec::new();
    match BufReader::new(stream.take(LINE_MAX_BYTES)).read_until(b'\n', &mut answer) {
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Ok(answer),
    }
}
