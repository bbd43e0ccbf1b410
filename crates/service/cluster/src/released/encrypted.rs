//! Lines with credentials, which are encrypted with ChaCha20-Poly1305.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use host::random_bytes::random_bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

/// How such a line begins. A signed line begins with `{`.
pub(super) const PREFIX: &str = "credentials ";

/// The nonce of a line.
pub(super) type Once = [u8; NONCE_LEN];

fn key(secret: &str) -> Option<LessSafeKey> {
    let bytes = Sha256::digest(format!("ringfence credentials 1\n{secret}"));
    let key = UnboundKey::new(&CHACHA20_POLY1305, &bytes).ok()?;
    (!secret.is_empty()).then(|| LessSafeKey::new(key))
}

/// Encrypts a line, and returns its nonce too. For an answer, `answers` is the nonce of the request. For a request, it is empty.
pub(super) fn seal(
    secret: &str,
    answers: &[u8],
    content: &impl Serialize,
) -> Option<(Once, Vec<u8>)> {
    let once: Once = random_bytes().ok()?;
    let mut bytes = serde_json::to_vec(content).ok()?;
    let (nonce, aad) = (Nonce::assume_unique_for_key(once), Aad::from(answers));
    key(secret)?
        .seal_in_place_append_tag(nonce, aad, &mut bytes)
        .ok()?;
    let text = STANDARD.encode([&once[..], &bytes].concat());
    Some((once, format!("{PREFIX}{text}\n").into_bytes()))
}

/// The nonce and the content of a line, if it was encrypted with the secret.
pub(super) fn open<T: DeserializeOwned>(
    secret: &str,
    answers: &[u8],
    line: &[u8],
) -> Option<(Once, T)> {
    let text = line.strip_prefix(PREFIX.as_bytes())?;
    let mut bytes = STANDARD.decode(text.trim_ascii_end()).ok()?;
    let (once, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
    let (nonce, aad) = (Nonce::assume_unique_for_key(*once), Aad::from(answers));
    let content = key(secret)?.open_in_place(nonce, aad, sealed).ok()?;
    Some((*once, serde_json::from_slice(content).ok()?))
}

/// Answers a line; `None` if its sender does not know `secret`.
pub(super) fn respond<R: DeserializeOwned, A: Serialize>(
    secret: &str,
    line: &[u8],
    answer: impl FnOnce(R) -> Option<A>,
) -> Option<Vec<u8>> {
    let (once, request) = open(secret, &[], line)?;
    seal(secret, &once, &answer(request)?).map(|(_, line)| line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_unreadable_and_cannot_be_changed_or_used_as_another_answer() {
        let echo = |text: String| Some(text);
        let (once, line) = seal("s", &[], &"a secret text").unwrap();
        let text = line.strip_prefix(b"credentials ").unwrap();
        let bytes = STANDARD.decode(text.trim_ascii_end()).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains("secret"));
        assert_eq!(respond("other", &line, echo), None);
        for at in 0..line.len() - 1 {
            let mut changed = line.clone();
            changed[at] ^= 1;
            assert_eq!(respond("s", &changed, echo), None, "byte {at}");
            assert_eq!(respond("s", &line[..at], echo), None, "{at} bytes");
        }
        let answer = respond("s", &line, echo).unwrap();
        let (_, reply) = open::<String>("s", &once, &answer).unwrap();
        assert_eq!(reply, "a secret text");
        assert!(open::<String>("s", &[0; NONCE_LEN], &answer).is_none());
    }
}
