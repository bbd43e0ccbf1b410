//! The client's end.

use std::io::{self, BufReader, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::{Code, Failure, FailureKind};
use api::line::{LineError, read_line, write_line};
use api::names::host_and_port;
use api::protocol::{Answer, Envelope, Frame, Request};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use tls::Identity;

/// Asks daemons over the network.
#[derive(Clone)]
pub struct RemoteClient {
    /// Shared by all clones.
    config: Arc<Mutex<Arc<ClientConfig>>>,
}

impl RemoteClient {
    /// A client with this certificate.
    ///
    /// # Errors
    /// A file of the identity cannot be used.
    pub fn new(identity: &Identity) -> Result<Self, Failure> {
        Ok(Self {
            config: Arc::new(Mutex::new(identity.client()?)),
        })
    }

    /// Asks with this certificate from now on, and so do all clones.
    pub fn replace(&self, config: Arc<ClientConfig>) {
        *self.config.lock() = config;
    }

    /// Sends one request to `address` on a connection of its own and waits for its answer, `limit` in all.
    ///
    /// # Errors
    /// [`FailureKind::Unreachable`] when there is no answer: it may or may not have been carried out. What the daemon refuses
    /// comes as it said it.
    pub fn ask(&self, address: &str, request: Request, limit: Duration) -> Result<Answer, Failure> {
        let (host, port) = host_and_port(address).map_err(Failure::usage)?;
        let deadline = Instant::now() + limit;
        self.converse(host, port, request, deadline)
            .map_err(|error| {
                // Another attempt does not help if either end has refused the other's certificate.
                let is_refused = error.get_ref().is_some_and(|it| it.is::<rustls::Error>());
                Failure::new(
                    FailureKind::Unreachable,
                    format!("no answer from {address}: {error}"),
                )
                .with_code(if is_refused { Code::NotPermitted } else { Code::Other })
                .advise("check that the daemon there has its agent port open ('ringfence pool https show', or --api), that its \
                     certificate is for this name and from the same authority, and that the network allows the connection")
            })?
    }

    fn converse(
        &self,
        host: &str,
        port: u16,
        request: Request,
        deadline: Instant,
    ) -> io::Result<Result<Answer, Failure>> {
        let left = || {
            let left = deadline.saturating_duration_since(Instant::now());
            (!left.is_zero())
                .then_some(left)
                .ok_or(io::ErrorKind::TimedOut)
        };
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut stream = Err(io::Error::from(io::ErrorKind::NotFound));
        for address in (host, port).to_socket_addrs()? {
            stream = TcpStream::connect_timeout(&address, left()?);
            if stream.is_ok() {
                break;
            }
        }
        let stream = stream?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(left()?))?;
        stream.set_write_timeout(Some(left()?))?;
        let connection =
            ClientConnection::new(self.config.lock().clone(), name).map_err(io::Error::other)?;
        let mut tls = StreamOwned::new(connection, stream);
        write_line(&mut tls, &Envelope::new(request))?;
        let mut reader = BufReader::new(tls);
        loop {
            reader.get_ref().sock.set_read_timeout(Some(left()?))?;
            let frame = read_line::<Frame>(&mut reader).map_err(|error| match error {
                LineError::Io(error) => error,
                other => io::Error::other(other),
            });
            let answer = match frame? {
                Some(Frame::Answer(answer)) => Ok(answer),
                Some(Frame::Error(failure)) => Err(crate::older_daemon::reword(failure)),
                Some(_) => continue,
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            };
            // So that the daemon does not take it for a connection that broke. The answer is here, whatever comes of it.
            let tls = reader.get_mut();
            tls.conn.send_close_notify();
            let _ = tls.flush();
            return Ok(answer);
        }
    }
}
