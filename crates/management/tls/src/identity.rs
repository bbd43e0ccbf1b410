//! Certificate, key and certificate authority of one end.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::failure::Failure;
use api::serve::ServeArgs;
use host::saved_text::read_pem;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

/// The PEM files of one end.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Certificate, with those between it and the authority after it.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Certificates of the authorities whose certificates the other end may have.
    pub authority: PathBuf,
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn wrong(what: &str, path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::failed(format!(
        "the {what} in {} cannot be used: {error}",
        path.display()
    ))
    .advise("it has to be PEM; 'ringfence certificate' makes an authority and certificates")
}

impl Identity {
    /// The daemon's certificate, key and authority, if `serve` was given them.
    pub fn of(options: &ServeArgs) -> Option<Self> {
        Some(Self {
            certificate: options.tls_cert.clone()?,
            key: options.tls_key.clone()?,
            authority: options.tls_ca.clone()?,
        })
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, Failure> {
        certificates("certificate", &self.certificate)
    }

    fn private_key(&self) -> Result<PrivateKeyDer<'static>, Failure> {
        let pem = read_pem(&self.key).map_err(|error| wrong("private key", &self.key, error))?;
        PrivateKeyDer::from_pem_slice(&pem).map_err(|error| wrong("private key", &self.key, error))
    }

    fn roots(&self) -> Result<Arc<RootCertStore>, Failure> {
        let what = "authority's certificate";
        roots_of(certificates(what, &self.authority)?)
            .map_err(|error| wrong(what, &self.authority, error))
    }

    /// The server's end: a client without a certificate of the authority is refused.
    ///
    /// # Errors
    /// A file that cannot be used, and why.
    pub fn server(&self) -> Result<Arc<ServerConfig>, Failure> {
        let roots = self.roots()?;
        for_agents(self.certificates()?, self.private_key()?, roots)
            .map_err(|error| wrong("certificate", &self.certificate, error))
    }

    /// The server's end for browsers and programs, which show no certificate themselves.
    ///
    /// # Errors
    /// A file that cannot be used, and why.
    pub fn web(&self) -> Result<Arc<ServerConfig>, Failure> {
        for_web(self.certificates()?, self.private_key()?)
            .map_err(|error| wrong("certificate", &self.certificate, error))
    }

    /// The client's end: a server without a certificate of the authority for its name or address is refused.
    ///
    /// # Errors
    /// A file that cannot be used, and why.
    pub fn client(&self) -> Result<Arc<ClientConfig>, Failure> {
        let unusable = |error: rustls::Error| wrong("certificate", &self.certificate, error);
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(unusable)?
            .with_root_certificates(self.roots()?)
            .with_client_auth_cert(self.certificates()?, self.private_key()?)
            .map_err(unusable)?;
        Ok(Arc::new(config))
    }
}

pub(crate) fn roots_of(
    certificates: Vec<CertificateDer<'static>>,
) -> Result<Arc<RootCertStore>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    certificates.into_iter().try_for_each(|it| roots.add(it))?;
    Ok(Arc::new(roots))
}

pub(crate) fn client_verifier(
    roots: Arc<RootCertStore>,
) -> Result<Arc<dyn rustls::server::danger::ClientCertVerifier>, rustls::Error> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
    verifier.map_err(|error| rustls::Error::General(error.to_string()))
}

/// A server that refuses each client without a certificate from `roots`.
pub(crate) fn for_agents(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    roots: Arc<RootCertStore>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(client_verifier(roots)?)
        .with_single_cert(chain, key)?;
    Ok(Arc::new(config))
}

/// A server of HTTP that asks for no certificate.
pub(crate) fn for_web(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

fn certificates(what: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let pem = read_pem(path).map_err(|error| wrong(what, path, error))?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let all = all.map_err(|error| wrong(what, path, error))?;
    if all.is_empty() {
        return Err(wrong(what, path, "the file contains none"));
    }
    Ok(all)
}
