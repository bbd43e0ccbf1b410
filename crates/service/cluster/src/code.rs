//! Message authentication codes.

use hmac::{Hmac, Mac};
use sha2::Sha256;

/// HMAC-SHA256 of all parts one after the other, in hexadecimal.
pub(super) fn code(secret: &str, parts: &[&[u8]]) -> Option<String> {
    // HMAC accepts a key of any length, so this cannot fail.
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).ok()?;
    parts.iter().for_each(|part| mac.update(part));
    Some(hex::encode(mac.finalize().into_bytes()))
}
