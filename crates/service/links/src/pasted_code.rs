//! The text of an invitation, which an operator pastes: a prefix, followed by bytes and their checksum in Base64.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};

const CHECK_BYTES: usize = 3;

/// Encodes `bytes` and their checksum, after `prefix`.
pub fn encode(prefix: &str, mut bytes: Vec<u8>) -> String {
    let check = Sha256::digest(&bytes);
    bytes.extend(&check[..CHECK_BYTES]);
    format!("{prefix}{}", URL_SAFE_NO_PAD.encode(bytes))
}

/// Decodes an invitation. The text may be broken over lines, be quoted, or follow the rest of a command. Returns `None` if the
/// prefix is missing or the text is damaged.
pub fn decode(prefix: &str, text: &str) -> Option<Vec<u8>> {
    let letters = text
        .split_once(prefix)?
        .1
        .chars()
        .filter(|c| !c.is_whitespace() && !"'\"\\\u{feff}".contains(*c));
    let bytes = URL_SAFE_NO_PAD.decode(letters.collect::<String>()).ok()?;
    let (bytes, check) = bytes.split_last_chunk::<CHECK_BYTES>()?;
    Sha256::digest(bytes)
        .starts_with(check)
        .then(|| bytes.to_vec())
}

/// Decodes a fingerprint or a secret from hexadecimal. Invalid text yields no bytes.
pub fn from_hexadecimal(text: &str) -> impl Iterator<Item = u8> {
    hex::decode(text).into_iter().flatten()
}
