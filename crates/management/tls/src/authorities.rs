//! The certificate authorities that this computer trusts.

use ureq::tls::{Certificate, PemItem, RootCerts, parse_pem};

/// The CAs that this computer trusts.
pub fn authorities() -> Result<RootCerts, String> {
    let found = rustls_native_certs::load_native_certs();
    if found.certs.is_empty() {
        let why = found.errors.first().map(|error| format!(" ({error})"));
        return Err(format!(
            "this computer has no list of trusted CAs{}: install ca-certificates",
            why.unwrap_or_default()
        ));
    }
    let all = found
        .certs
        .iter()
        .map(|der| Certificate::from_der(der).to_owned());
    Ok(RootCerts::new_with_certs(&all.collect::<Vec<_>>()))
}

/// The certificates in a PEM text, up to the first damaged one.
pub fn certificates(pem: &[u8]) -> Vec<Certificate<'static>> {
    let certificates = parse_pem(pem)
        .map_while(Result::ok)
        .filter_map(|item| match item {
            PemItem::Certificate(certificate) => Some(certificate),
            _ => None,
        });
    certificates.collect()
}
