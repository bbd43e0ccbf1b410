//! The active server's end of the [requests](crate::request) of standbys. It uses no sockets: the caller moves the bytes.

#[cfg(test)]
mod tests;

use std::io::{self, BufRead, Write};
use std::ops::ControlFlow;

use api::failure::Failure;
use api::peer_line::{LINE_MAX_BYTES, OPENING, TLS_OPENING};
use host::random_bytes::random_bytes;
use links::Fingerprint;
use links::pinned::Certificate;
use parking_lot::Mutex;
use rustls::ServerConnection;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::released;
use crate::request::{Envelope, Handler};

/// The certificate and the secret that the active server publishes in its [notice](crate::notice).
pub struct Responder {
    certificate: Certificate,
    secret: Mutex<String>,
}

/// A new secret for a [`Responder`].
///
/// # Errors
/// The kernel provides no random numbers.
pub fn fresh_secret() -> Result<String, Failure> {
    Ok(hex::encode(random_bytes::<32>()?))
}

impl Responder {
    /// Creates a certificate and a secret. It writes no file, so a full state directory cannot stop a takeover.
    ///
    /// # Errors
    /// The kernel provides no random numbers.
    pub fn new() -> Result<Self, Failure> {
        Ok(Self {
            certificate: Certificate::generate()?,
            secret: Mutex::new(fresh_secret()?),
        })
    }

    /// The fingerprint of the certificate.
    pub fn fingerprint(&self) -> Fingerprint {
        self.certificate.fingerprint.clone()
    }

    /// The secret that a request must have.
    pub fn secret(&self) -> String {
        self.secret.lock().clone()
    }

    /// Replaces the secret, after a server was removed.
    pub fn set_secret(&self, secret: String) {
        *self.secret.lock() = secret;
    }

    /// Whether a server has shown the current secret.
    pub fn is_secret(&self, shown: &str) -> bool {
        // Compare digests, so that the time of the comparison reveals nothing about the secret.
        Sha256::digest(shown) == Sha256::digest(self.secret())
    }

    /// Completes the TLS handshake with a standby that has connected to a portal, and reads its request for a tunnel. It blocks.
    ///
    /// # Errors
    /// The handshake fails, or the first line is not a request for a tunnel.
    pub fn tunnel_opening(
        &self,
        mut socket: std::net::TcpStream,
    ) -> io::Result<(links::Channel, links::tunnel::Opening)> {
        socket.write_all(&[api::peer_line::TUNNEL_READY])?;
        let mut channel = self.certificate.channel(socket)?;
        let opening = channel.receive_short()?;
        Ok((channel, opening))
    }

    /// Answers a request that has arrived over TLS. One with another secret gets no answer.
    pub fn answer(
        &self,
        envelope: Envelope,
        handler: &dyn Handler,
    ) -> Option<Result<Value, Failure>> {
        if !self.is_secret(&envelope.secret) {
            return None;
        }
        let answer = match serde_json::from_value(envelope.topic) {
            Ok(topic) => handler.handle(topic, envelope.request)?,
            Err(error) => Err(error),
        };
        Some(answer.map_err(|error| links::unknown_request(&error)))
    }

    /// Answers a signed or encrypted line of a version up to 0.1.2. One made with another secret gets no answer.
    pub fn answer_released(&self, line: &[u8], handler: &dyn Handler) -> Option<Vec<u8>> {
        released::respond(&self.secret(), line, handler)
    }
}

/// A connection of another server to a portal.
#[derive(Default)]
pub struct Connection {
    stage: Stage,
    /// The line that is being received: first the line that names the protocol, then the request.
    line: Vec<u8>,
    received_bytes: u64,
}

#[derive(Default)]
enum Stage {
    #[default]
    Opening,
    Tls(Box<ServerConnection>),
    Released,
}

/// The most bytes that a connection may send: one request line, plus room for the TLS handshake and record headers.
const RECEIVED_MAX_BYTES: u64 = LINE_MAX_BYTES + (16 << 10);

impl Connection {
    /// Processes bytes from the other server, and returns the bytes to send back. After `Break`, the caller closes the
    /// connection. When the request is complete, this blocks until the handler has answered.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        responder: &Responder,
        handler: &dyn Handler,
    ) -> ControlFlow<Vec<u8>, Vec<u8>> {
        self.advance(bytes, responder, handler)
            .unwrap_or_else(|error| {
                tracing::debug!(%error, "a connection that began like that of a server was closed");
                ControlFlow::Break(Vec::new())
            })
    }

    fn advance(
        &mut self,
        mut bytes: &[u8],
        responder: &Responder,
        handler: &dyn Handler,
    ) -> io::Result<ControlFlow<Vec<u8>, Vec<u8>>> {
        self.received_bytes += bytes.len() as u64;
        if self.received_bytes > RECEIVED_MAX_BYTES {
            return Err(io::Error::other("the request is too long"));
        }
        let refused = || io::Error::other("the request is not from a server of this pool");
        let line = &mut self.line;
        loop {
            match &mut self.stage {
                Stage::Opening | Stage::Released if !read_line(&mut bytes, line)? => {
                    return Ok(ControlFlow::Continue(Vec::new()));
                }
                Stage::Opening => {
                    self.stage = match &std::mem::take(line)[..] {
                        TLS_OPENING => Stage::Tls(Box::new(
                            responder.certificate.accept().map_err(io::Error::other)?,
                        )),
                        OPENING => Stage::Released,
                        _ => return Err(refused()),
                    };
                }
                Stage::Released => {
                    let answer = responder.answer_released(line, handler);
                    return answer.map(ControlFlow::Break).ok_or_else(refused);
                }
                Stage::Tls(tls) if bytes.is_empty() => {
                    return output(tls).map(ControlFlow::Continue);
                }
                Stage::Tls(tls) => {
                    // TLS reads 0 bytes only after the other end has closed the session.
                    if tls.read_tls(&mut bytes)? == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    tls.process_new_packets().map_err(io::Error::other)?;
                    if read_line(&mut tls.reader(), line)? {
                        // Drop the parser's error, because it may quote the line, which contains secrets.
                        let envelope = serde_json::from_slice(line).map_err(|_| refused())?;
                        let answer = responder.answer(envelope, handler).ok_or_else(refused)?;
                        let mut text = serde_json::to_vec(&answer)?;
                        text.push(b'\n');
                        tls.writer().write_all(&text)?;
                        tls.send_close_notify();
                        return output(tls).map(ControlFlow::Break);
                    }
                }
            }
        }
    }
}

/// Appends what has arrived to `line`, up to a newline. Returns whether the line is complete.
fn read_line(from: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    match from.read_until(b'\n', line) {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(line.ends_with(b"\n")),
    }
}

/// Takes the bytes that TLS wants to send to the other server.
fn output(tls: &mut ServerConnection) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while tls.wants_write() {
        tls.write_tls(&mut bytes)?;
    }
    Ok(bytes)
}
