//! TLS between servers that share disks. They have no roster, so only the active server shows a certificate. The others read
//! its fingerprint from the pool's devices.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use api::failure::Failure;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection, StreamOwned};

use crate::channel::Channel;
use crate::identity::{Fingerprint, OwnsItsKey, self_signed};

/// A self-signed certificate whose key exists only in the memory of this process.
pub struct Certificate {
    /// The fingerprint that the other servers check.
    pub fingerprint: Fingerprint,
    config: Arc<ServerConfig>,
}

impl Certificate {
    /// Creates a key and its certificate.
    ///
    /// # Errors
    /// The kernel's random number generator fails.
    pub fn generate() -> Result<Self, Failure> {
        Self::try_generate().map_err(|error| {
            Failure::failed(format!(
                "the certificate of this server cannot be created: {error}"
            ))
        })
    }

    fn try_generate() -> Result<Self, Box<dyn std::error::Error>> {
        let made = self_signed()?;
        let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key)?;
        config.send_tls13_tickets = 0;
        Ok(Self {
            fingerprint: Fingerprint::of(made.cert.der()),
            config: Arc::new(config),
        })
    }

    /// Creates the TLS server state for a new connection. The caller passes the bytes between that state and the socket.
    ///
    /// # Errors
    /// rustls cannot create the connection.
    pub fn accept(&self) -> Result<ServerConnection, rustls::Error> {
        let mut connection = ServerConnection::new(Arc::clone(&self.config))?;
        connection.set_buffer_limit(None);
        Ok(connection)
    }

    /// Completes the server's handshake on `socket`. It blocks.
    ///
    /// # Errors
    /// The handshake fails.
    pub fn channel(&self, socket: TcpStream) -> io::Result<Channel> {
        let connection = self.accept().map_err(io::Error::other)?;
        Channel::over(connection.into(), socket).map(|(channel, _)| channel)
    }
}

/// Completes the handshake as a client, within the timeouts of `socket`.
///
/// # Errors
/// The handshake fails, or the other end does not have the key of the `expected` certificate. No data was sent then.
pub fn connect(
    mut socket: TcpStream,
    expected: &Fingerprint,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let mut connection = client(&socket)?;
    while connection.is_handshaking() {
        connection.complete_io(&mut socket)?;
    }
    let shown = connection.peer_certificates().and_then(<[_]>::first);
    check(shown.map(|it| Fingerprint::of(it)), expected)
        .map(|()| StreamOwned::new(connection, socket))
}

/// Like [`connect`], but returns a [`Channel`].
///
/// # Errors
/// As for [`connect`].
pub fn channel(socket: TcpStream, expected: &Fingerprint) -> io::Result<Channel> {
    let (channel, shown) = Channel::over(client(&socket)?.into(), socket)?;
    check(shown, expected).map(|()| channel)
}

fn client(socket: &TcpStream) -> io::Result<ClientConnection> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(OwnsItsKey(provider)))
        .with_no_client_auth();
    let name = ServerName::IpAddress(socket.peer_addr()?.ip().into());
    ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)
}

fn check(shown: Option<Fingerprint>, expected: &Fingerprint) -> io::Result<()> {
    match shown.as_ref() == Some(expected) {
        true => Ok(()),
        false => Err(io::Error::other(
            "its certificate is not the one that the pool's devices name",
        )),
    }
}
