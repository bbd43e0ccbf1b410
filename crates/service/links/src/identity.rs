//! `STATE/link.pem`: the key and the self-signed certificate of this computer, and the TLS settings of both ends.
//!
//! No certificate authority is involved. A computer knows another by the fingerprint of its certificate. The fingerprints are
//! exchanged when a computer joins with an invitation. Certificates do not expire, and their names are not compared.

use std::io;
use std::path::Path;
use std::sync::Arc;

use api::failure::Failure;
use host::state_file;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::version::Version;

pub(crate) const NAME: &str = "link.pem";

/// The SHA-256 of a certificate, in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fingerprint(pub String);

impl Fingerprint {
    /// Computes the fingerprint of `certificate`.
    pub fn of(certificate: &CertificateDer<'_>) -> Self {
        Self(hex::encode(Sha256::digest(certificate)))
    }
}

/// This computer's certificate and key, as TLS settings.
pub struct Identity {
    /// The fingerprint by which the other computers recognize this one.
    pub fingerprint: Fingerprint,
    /// The settings for the connections that it accepts.
    pub server: Arc<ServerConfig>,
    /// The settings for the connections that it opens.
    pub client: Arc<ClientConfig>,
}

impl Identity {
    /// Reads the file. If there is none and `create` is set, it is made.
    pub(crate) fn load(state: &Path, create: bool) -> Result<Self, Failure> {
        let path = state.join(NAME);
        let pem = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && create => generate(&path),
            read => read,
        };
        let identity = pem
            .map_err(Into::into)
            .and_then(|pem| Self::from_pem(&pem, Version::offered()));
        identity.map_err(|error| {
            Failure::failed(format!("{} cannot be used: {error}", path.display())).advise(
                "it is the key by which the other servers know this one; restore it, or replace this one as \
                 docs/operators/two-servers.md describes",
            )
        })
    }

    /// A new key and its certificate, in PEM.
    ///
    /// # Errors
    /// The kernel's random number generator fails.
    pub fn new_pem() -> io::Result<String> {
        let made = self_signed().map_err(io::Error::other)?;
        Ok(made.cert.pem() + &made.signing_key.serialize_pem())
    }

    /// The identity in `pem`. It offers these `protocols` in the handshake.
    ///
    /// # Errors
    /// `pem` lacks a certificate or its key.
    pub fn from_pem(
        pem: &[u8],
        protocols: Vec<Vec<u8>>,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let (certificate, key) = (
            CertificateDer::from_pem_slice(pem)?,
            PrivateKeyDer::from_pem_slice(pem)?,
        );
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = Arc::new(OwnsItsKey(Arc::clone(&provider)));
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(Arc::clone(&verifier) as Arc<_>)
            .with_single_cert(vec![certificate.clone()], key.clone_key())?;
        server.send_tls13_tickets = 0;
        server.alpn_protocols.clone_from(&protocols);
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_auth_cert(vec![certificate.clone()], key)?;
        client.alpn_protocols = protocols;
        Ok(Self {
            fingerprint: Fingerprint::of(&certificate),
            server: Arc::new(server),
            client: Arc::new(client),
        })
    }
}

pub(crate) fn self_signed() -> Result<rcgen::CertifiedKey<rcgen::KeyPair>, rcgen::Error> {
    rcgen::generate_simple_self_signed(["ringfence".to_owned()])
}

fn generate(path: &Path) -> io::Result<Vec<u8>> {
    let pem = Identity::new_pem()?;
    state_file::replace(path, pem.as_bytes())?;
    Ok(pem.into_bytes())
}

/// A certificate verifier that accepts every certificate whose key has signed the handshake. The code that uses the connection
/// checks the certificate's fingerprint, before it sends data or carries out a request.
#[derive(Debug)]
pub(crate) struct OwnsItsKey(pub(crate) Arc<CryptoProvider>);

/// The signature checks that `ServerCertVerifier` and `ClientCertVerifier` have in common.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = &self.0.signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for OwnsItsKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for OwnsItsKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}
