//! Codes that only somebody can make who knows a secret.

use hmac::{Hmac, Mac};
use sha2::Sha256;

/// HMAC-SHA256 of all parts one after the other, in hexadecimal.
pub(super) fn code(secret: &str, parts: &[&[u8]]) -> Option<String> {
    // Any length is one of a key.
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).ok()?;
    parts.iter().for_each(|part| mac.update(part));
    Some(hex::encode(mac.finalize().into_bytes()))
}
