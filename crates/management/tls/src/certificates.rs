//! An authority of one's own, for those who have none: `ringfence certificate`.

use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime};

use api::failure::Failure;
use api::protocol::command::CertificateRole;
use host::random_bytes::random_bytes;
use host::saved_text::read_pem;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::Identity;
use super::role::Client;

/// File of the authority's certificate.
pub const AUTHORITY: &str = "ca.pem";
/// File of the authority's key, which only who issues certificates needs.
pub const AUTHORITY_KEY: &str = "ca.key";

/// When each certificate begins, in seconds since 1970. Some programs take 0 for a missing time.
pub(crate) const BEGINNING_S: u64 = 1;

/// What a certificate is to be for.
#[derive(Clone, Debug)]
pub enum Purpose {
    /// A daemon that listens at these names and addresses, and asks other servers as [`CertificateRole::Quorum`].
    Server(Vec<String>),
    /// A client.
    Client {
        /// What it may ask for.
        role: CertificateRole,
        /// The only domain that it may ask about.
        domain: Option<String>,
    },
}

pub(crate) fn failed(error: &dyn std::fmt::Display) -> Failure {
    Failure::failed(format!("the certificate could not be made: {error}"))
}

/// Writes a file that must not be there yet, readable by its owner alone where it is secret.
fn write_new(path: &Path, text: &str, secret: bool) -> Result<(), Failure> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true);
    options.mode(if secret { 0o600 } else { 0o644 });
    options
        .open(path)
        .and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()
        })
        .map_err(|error| {
            let failure = Failure::failed(format!("{} cannot be written: {error}", path.display()));
            match error.kind() {
                std::io::ErrorKind::AlreadyExists => {
                    failure.advise("the existing file is kept; move it away to create a new one")
                }
                _ => failure,
            }
        })
}

/// No two certificates of an authority share one, also when they are for the same key (RFC 5280 4.1.2.2).
fn new_serial() -> Result<SerialNumber, Failure> {
    let mut bytes = random_bytes::<16>()?;
    // Positive, and as long as any other.
    bytes[0] = bytes[0] & 0x7f | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

fn lifetime(params: &mut CertificateParams, days: u32) {
    // The clock of this computer may be ahead, and that of another one may have been reset.
    params.not_before = (SystemTime::UNIX_EPOCH + Duration::from_secs(BEGINNING_S)).into();
    params.not_after = (SystemTime::now() + Duration::from_secs(u64::from(days) * 86_400)).into();
}

/// A certificate and its private key, both in PEM form.
#[derive(Clone)]
pub struct Pair {
    /// The certificate.
    pub certificate: String,
    /// The key.
    pub key: String,
}

/// Whether a certificate can cover this host name or IP address.
pub fn is_address(text: &str) -> bool {
    rustls::pki_types::ServerName::try_from(text).is_ok()
}

/// Makes an authority in the directory: its certificate and its key.
///
/// # Errors
/// One is there already, or the directory cannot be written.
pub fn init(directory: &Path, days: u32) -> Result<(), Failure> {
    std::fs::create_dir_all(directory).map_err(|error| {
        Failure::failed(format!("{} cannot be made: {error}", directory.display()))
    })?;
    let authority = new_authority("ringfence authority", days)?;
    write_new(&directory.join(AUTHORITY_KEY), &authority.key, true)?;
    write_new(&directory.join(AUTHORITY), &authority.certificate, false)
}

pub(crate) fn new_authority(name: &str, days: u32) -> Result<Pair, Failure> {
    let key = KeyPair::generate().map_err(|error| failed(&error))?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    lifetime(&mut params, days);
    let certificate = params.self_signed(&key).map_err(|error| failed(&error))?;
    Ok(Pair {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}

/// Issues a certificate `NAME.pem` with its key `NAME.key`, both in the directory of the authority.
///
/// # Errors
/// The authority cannot be read, a name is not one, or the files are there already.
pub fn issue(
    directory: &Path,
    name: &str,
    purpose: &Purpose,
    days: u32,
) -> Result<Identity, Failure> {
    let key = KeyPair::generate().map_err(|error| failed(&error))?;
    let certificate = sign(directory, name, purpose, days, &key)?;
    let identity = files(directory, name);
    write_new(&identity.key, &key.serialize_pem(), true)?;
    write_new(&identity.certificate, &certificate.pem(), false)?;
    Ok(identity)
}

/// Puts a certificate for the same key, name and purpose in the place of `NAME.pem`, with a new end.
///
/// # Errors
/// The authority or the old certificate cannot be used.
pub fn renew(directory: &Path, name: &str, days: u32) -> Result<Identity, Failure> {
    let identity = files(directory, name);
    let path = &identity.certificate;
    let unusable = |why: String| {
        Failure::failed(format!("{} cannot be renewed: {why}", path.display()))
            .advise("'ringfence certificate issue' makes a new one")
    };
    let pem = read_pem(path).map_err(|error| unusable(error.to_string()))?;
    let der = CertificateDer::from_pem_slice(&pem).map_err(|error| unusable(error.to_string()))?;
    let (_, old) = X509Certificate::from_der(&der).map_err(|error| unusable(error.to_string()))?;
    let client = Client::of(&der)?;
    let addresses = addresses(&old);
    let purpose = match addresses.is_empty() {
        true => Purpose::Client {
            role: client.role,
            domain: client.domain,
        },
        false => Purpose::Server(addresses),
    };
    let key =
        SubjectPublicKeyInfo::from_der(old.public_key().raw).map_err(|error| failed(&error))?;
    let certificate = sign(directory, &client.name, &purpose, days, &key)?;
    // In one step: whoever reads it meanwhile has the old one or the new one.
    let mut file = tempfile::Builder::new()
        .permissions(std::fs::Permissions::from_mode(0o644))
        .tempfile_in(directory)
        .map_err(|error| unusable(error.to_string()))?;
    file.write_all(certificate.pem().as_bytes())
        .and_then(|()| file.as_file().sync_all())
        .map_err(|error| unusable(error.to_string()))?;
    file.persist(path)
        .map_err(|error| unusable(error.to_string()))?;
    Ok(identity)
}

fn files(directory: &Path, name: &str) -> Identity {
    Identity {
        certificate: directory.join(format!("{name}.pem")),
        key: directory.join(format!("{name}.key")),
        authority: directory.join(AUTHORITY),
    }
}

/// The names and addresses that a server is called by.
fn addresses(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match <[u8; 4]>::try_from(*bytes) {
            Ok(v4) => Some(IpAddr::from(v4).to_string()),
            Err(_) => <[u8; 16]>::try_from(*bytes)
                .ok()
                .map(|v6| IpAddr::from(v6).to_string()),
        },
        _ => None,
    };
    names.value.general_names.iter().filter_map(text).collect()
}

/// A certificate for `key`, by the authority in the directory.
fn sign(
    directory: &Path,
    name: &str,
    purpose: &Purpose,
    days: u32,
    key: &impl PublicKeyData,
) -> Result<rcgen::Certificate, Failure> {
    let read = |file: &str| {
        let path = directory.join(file);
        let text = read_pem(&path).map(|pem| String::from_utf8_lossy(&pem).into_owned());
        text.map_err(|error| {
            Failure::failed(format!("{} cannot be read: {error}", path.display()))
                .advise(advice::command!("certificate init {}", directory.display()))
        })
    };
    let authority = Pair {
        key: read(AUTHORITY_KEY)?,
        certificate: read(AUTHORITY)?,
    };
    sign_with(&authority, name, purpose, days, key)
}

pub(crate) fn sign_with(
    authority: &Pair,
    name: &str,
    purpose: &Purpose,
    days: u32,
    key: &impl PublicKeyData,
) -> Result<rcgen::Certificate, Failure> {
    let authority_key = KeyPair::from_pem(&authority.key).map_err(|error| failed(&error))?;
    let issuer = Issuer::from_ca_cert_pem(&authority.certificate, authority_key)
        .map_err(|error| failed(&error))?;
    let mut params = CertificateParams::default();
    params.serial_number = Some(new_serial()?);
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    lifetime(&mut params, days);
    match purpose {
        Purpose::Server(addresses) => {
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ];
            let subject = &mut params.distinguished_name;
            subject.push(
                DnType::OrganizationalUnitName,
                CertificateRole::Quorum.to_string(),
            );
            for address in addresses {
                let no_name = || {
                    Failure::usage(format!(
                        "{address:?} is neither a host name nor an IP address"
                    ))
                };
                if !is_address(address) {
                    return Err(no_name());
                }
                let entry = match address.parse::<IpAddr>() {
                    Ok(ip) => SanType::IpAddress(ip),
                    Err(_) => SanType::DnsName(address.clone().try_into().map_err(|_| no_name())?),
                };
                params.subject_alt_names.push(entry);
            }
        }
        Purpose::Client { role, domain } => {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            let subject = &mut params.distinguished_name;
            subject.push(DnType::OrganizationalUnitName, role.to_string());
            if let Some(domain) = domain {
                subject.push(DnType::OrganizationName, domain.clone());
            }
        }
    }
    params
        .signed_by(key, &issuer)
        .map_err(|error| failed(&error))
}
