//! Until when certificates are valid, and what tells them apart.

use std::path::Path;

use api::failure::Failure;
use jiff::Timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

/// How long before its end a certificate is worth a warning, in days.
pub const WARN_DAYS: i64 = 60;

/// One certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Common name of its subject; empty when it has none.
    pub name: String,
    /// Serial number: pairs of hexadecimal digits, as `openssl x509 -serial` has them, with colons.
    pub serial: String,
    /// When it ends.
    pub ends: Timestamp,
    /// The only fence domain in which it is valid: the organization of its subject.
    pub domain: Option<String>,
    /// When a version up to 0.4.0 has made it. Those certificates begin an hour earlier. Later ones do not tell.
    pub made: Option<Timestamp>,
    /// The certificate itself.
    pub der: Vec<u8>,
}

impl Certificate {
    /// Reads one; `None` for what is no certificate.
    pub fn of(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let name = certificate
            .subject()
            .iter_common_name()
            .find_map(|name| name.as_str().ok())
            .unwrap_or_default();
        let ends = certificate.validity().not_after.timestamp();
        let begins = certificate.validity().not_before.timestamp();
        let made = Timestamp::from_second(begins + 3600).ok();
        let mut organizations = certificate.subject().iter_organization();
        Some(Self {
            domain: organizations.find_map(|it| Some(it.as_str().ok()?.to_owned())),
            made: made.filter(|_| begins.unsigned_abs() != crate::certificates::BEGINNING_S),
            der: der.to_vec(),
            name: name.to_owned(),
            serial: serial(certificate.raw_serial()),
            ends: Timestamp::from_second(ends).unwrap_or(Timestamp::MAX),
        })
    }

    /// Those of a PEM file, in its order.
    ///
    /// # Errors
    /// The file cannot be read, or has none.
    pub fn read(path: &Path) -> Result<Vec<Self>, Failure> {
        let wrong = |why: String| {
            Failure::failed(format!(
                "the certificates in {} cannot be read: {why}",
                path.display()
            ))
        };
        let pem = host::saved_text::read_pem(path).map_err(|error| wrong(error.to_string()))?;
        let all: Vec<CertificateDer<'_>> = CertificateDer::pem_slice_iter(&pem)
            .collect::<Result<_, _>>()
            .map_err(|error| wrong(error.to_string()))?;
        let read: Vec<Self> = all.iter().filter_map(|der| Self::of(der)).collect();
        match read.is_empty() {
            true => Err(wrong("the file contains none".to_owned())),
            false => Ok(read),
        }
    }

    /// Whether `entry` is its name or its serial number. Some texts could be either: `a1` means both.
    pub fn is_called(&self, entry: &str) -> bool {
        entry == self.name || parse_serial(entry).as_ref() == Some(&self.serial)
    }

    /// Whole days until it ends; negative when it has.
    pub fn days_left(&self, now: Timestamp) -> i64 {
        (self.ends.as_second() - now.as_second()).div_euclid(86_400)
    }

    /// Whether it ends so soon that somebody should renew it.
    pub fn ends_soon(&self, now: Timestamp) -> bool {
        self.days_left(now) < WARN_DAYS
    }
}

fn serial(bytes: &[u8]) -> String {
    in_pairs(&hex::encode(bytes))
}

/// Hexadecimal digits without leading zeroes, in pairs: `0a:1f`.
fn in_pairs(digits: &str) -> String {
    let digits = digits.trim_start_matches('0');
    let even = match digits.len() % 2 {
        0 => digits.to_owned(),
        _ => format!("0{digits}"),
    };
    let pairs: Vec<&str> = (0..even.len())
        .step_by(2)
        .map(|at| &even[at..at + 2])
        .collect();
    pairs.join(":")
}

/// A serial number as [`Certificate::serial`] has it, from one with or without colons, in any case; `None` for what is none.
fn parse_serial(text: &str) -> Option<String> {
    let digits: String = text.chars().filter(|c| *c != ':').collect();
    let is_one = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_one.then(|| in_pairs(&digits.to_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use api::protocol::command::CertificateRole as Role;

    use super::*;
    use crate::certificates::{Purpose, init, issue};

    #[test]
    fn what_a_file_tells() {
        let directory = tempfile::tempdir().unwrap();
        init(directory.path(), 3650).unwrap();
        let purpose = Purpose::Client {
            role: Role::Fence,
            domain: None,
        };
        let identity = issue(directory.path(), "vm1", &purpose, 59).unwrap();
        let read = Certificate::read(&identity.certificate).unwrap();
        let now = Timestamp::now();
        assert_eq!((read.len(), read[0].name.as_str()), (1, "vm1"));
        assert!((58..=59).contains(&read[0].days_left(now)) && read[0].ends_soon(now));
        assert!(!Certificate::read(&identity.authority).unwrap()[0].ends_soon(now));
        let bare = read[0].serial.replace(':', "").to_uppercase();
        for (entry, is_it) in [
            (bare.as_str(), true),
            ("vm1", true),
            ("vm2", false),
            ("", false),
        ] {
            assert_eq!(read[0].is_called(entry), is_it, "{entry}");
        }
        assert_eq!(parse_serial("00A1f"), Some("0a:1f".to_owned()));
        assert_eq!(serial(&[0, 0xa1, 0x0f]), "a1:0f");
        assert!(Certificate::read(&identity.key).is_err());
    }
}
