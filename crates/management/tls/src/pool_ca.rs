//! The CA that a pool keeps for itself. Its certificates are made in memory, and have no files.

use std::sync::Arc;

use api::failure::Failure;
use jiff::Timestamp;
use rcgen::{KeyPair, PublicKeyData};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificates::{Pair, Purpose, failed, new_authority, sign_with};
use crate::identity::{client_verifier, for_agents, for_web, roots_of};
use crate::validity::Certificate;

/// Replacing a CA means setting up every client again, so it outlasts the pool.
const CA_DAYS: u32 = 30 * 365;

/// A server makes its own certificate, by its own clock. That one must be valid for clients even if the clock was reset to 1970.
const SERVER_DAYS: u32 = 130 * 365;

/// What a server shows at its two ports.
#[derive(Clone)]
pub struct Configs {
    /// For HTTPS, which asks for no certificate.
    pub web: Arc<ServerConfig>,
    /// For the agent port, which requires a certificate of the same CA.
    pub agents: Arc<ServerConfig>,
}

impl Pair {
    /// A new CA. Its name is unique, because browsers confuse two CAs of one name.
    ///
    /// # Errors
    /// The computer has no random numbers.
    pub fn new_ca() -> Result<Self, Failure> {
        let number = hex::encode(host::random_bytes::random_bytes::<4>()?);
        new_authority(&format!("ringfence CA {number}"), CA_DAYS)
    }

    /// A certificate from this CA, for a new key.
    ///
    /// # Errors
    /// An address of `purpose` is no host name and no IP address.
    pub fn issue(&self, name: &str, purpose: &Purpose, days: u32) -> Result<Pair, Failure> {
        let key = KeyPair::generate().map_err(|error| failed(&error))?;
        Ok(Pair {
            certificate: sign_with(self, name, purpose, days, &key)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// The settings of a server that has a new certificate from this CA for `addresses`.
    ///
    /// # Errors
    /// As for [`Pair::issue`].
    pub fn for_server(&self, name: &str, addresses: Vec<String>) -> Result<Configs, Failure> {
        let own = self.issue(name, &Purpose::Server(addresses), SERVER_DAYS)?;
        let configs = || -> Result<Configs, Box<dyn std::error::Error>> {
            let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes());
            let chain = vec![der(&own.certificate)?];
            let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes())?;
            let roots = roots_of(vec![der(&self.certificate)?])?;
            Ok(Configs {
                web: for_web(chain.clone(), key.clone_key())?,
                agents: for_agents(chain, key, roots)?,
            })
        };
        configs().map_err(|error| failed(&error))
    }

    /// What the certificate says.
    pub fn read(&self) -> Option<Certificate> {
        Certificate::of(&CertificateDer::from_pem_slice(self.certificate.as_bytes()).ok()?)
    }
}

/// Checks a client's certificate as the agent port of a server does that has this `ca` and this `clock`.
///
/// # Errors
/// Why the handshake would fail.
pub fn check_client(ca: &str, client: &Certificate, clock: Timestamp) -> Result<(), String> {
    let ca = CertificateDer::from_pem_slice(ca.as_bytes()).map_err(|it| it.to_string())?;
    let now = UnixTime::since_unix_epoch(clock.as_duration().unsigned_abs());
    let checked = roots_of(vec![ca])
        .and_then(client_verifier)
        .and_then(|it| it.verify_client_cert(&client.der[..].into(), &[], now));
    checked.map(drop).map_err(|error| {
        use rustls::CertificateError::{ExpiredContext, NotValidYetContext, UnknownIssuer};
        let what = match &error {
            rustls::Error::InvalidCertificate(ExpiredContext { .. }) => "has expired",
            rustls::Error::InvalidCertificate(NotValidYetContext { .. }) => "is not valid yet",
            rustls::Error::InvalidCertificate(UnknownIssuer) => "is from an earlier CA",
            _ => return format!("its certificate is not accepted: {error}"),
        };
        format!("its certificate {what}")
    })
}

/// Whether `key` is the private key of `certificate`. Both are in PEM form.
pub fn is_key_of(key: &str, certificate: &str) -> bool {
    let (Ok(key), Ok(der)) = (
        KeyPair::from_pem(key),
        CertificateDer::from_pem_slice(certificate.as_bytes()),
    ) else {
        return false;
    };
    X509Certificate::from_der(&der)
        .is_ok_and(|(_, it)| it.public_key().raw == key.subject_public_key_info())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_valid_by_any_earlier_clock_but_not_after_its_end_or_for_another_ca() {
        let [ca, other] = [(); 2].map(|()| Pair::new_ca().unwrap());
        let purpose = Purpose::Client {
            role: api::protocol::command::CertificateRole::Fence,
            domain: Some("web".to_owned()),
        };
        let client = ca.issue("vm1", &purpose, 2).unwrap().read().unwrap();
        assert_eq!((client.domain.as_deref(), client.made), (Some("web"), None));
        let check = |ca: &Pair, days: i64| {
            let clock = Timestamp::now() + jiff::SignedDuration::from_hours(24 * days);
            check_client(&ca.certificate, &client, clock).err()
        };
        assert_eq!([check(&ca, 1), check(&ca, -50 * 365)], [None, None]);
        assert_eq!(check(&ca, 3).unwrap(), "its certificate has expired");
        assert_eq!(
            check(&other, 0).unwrap(),
            "its certificate is from an earlier CA"
        );
    }

    #[test]
    fn a_key_belongs_only_to_its_own_certificate() {
        let [one, other] = [(); 2].map(|()| Pair::new_ca().unwrap());
        assert!(is_key_of(&one.key, &one.certificate));
        assert!(!is_key_of(&other.key, &one.certificate));
        assert!(!is_key_of("", &one.certificate) && !is_key_of(&one.key, ""));
    }
}
