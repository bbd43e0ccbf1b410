//! How a standby and the serving head exchange their documents: one line each way, over a portal of the serving head.
//!
//! The documents have secrets, so the lines are encrypted (ChaCha20-Poly1305). The key comes from the secret of the notice, which
//! only a machine that reads the devices knows. A replayed request changes nothing, because merging a document twice changes
//! nothing.

use std::time::Duration;

use api::failure::Failure;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use heads::route::Route;
use host::random_bytes::random_bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::Document;

/// The beginning of both lines. The other lines between heads begin with `{`.
const PREFIX: &str = "credentials ";

/// The answer waits for a commit of the pool.
const ANSWER: Duration = Duration::from_secs(20);

/// What a standby sends.
#[derive(Serialize, Deserialize)]
pub struct Offer {
    /// The reservation key of the standby, by which the pool knows it.
    pub key: u64,
    /// Its copy.
    pub document: Document,
}

/// The merged document, after the pool has stored it.
pub type Reply = Result<Document, Failure>;

type Once = [u8; NONCE_LEN];

fn key(secret: &str) -> Option<LessSafeKey> {
    let bytes = Sha256::digest(format!("ringfence credentials 1\n{secret}"));
    let key = UnboundKey::new(&CHACHA20_POLY1305, &bytes).ok()?;
    (!secret.is_empty()).then(|| LessSafeKey::new(key))
}

/// Encrypts a line. `answers` is the nonce of the request, and empty in a request.
fn seal(secret: &str, answers: &[u8], content: &impl Serialize) -> Option<(Once, Vec<u8>)> {
    let once: Once = random_bytes().ok()?;
    let mut bytes = serde_json::to_vec(content).ok()?;
    let (nonce, aad) = (Nonce::assume_unique_for_key(once), Aad::from(answers));
    key(secret)?
        .seal_in_place_append_tag(nonce, aad, &mut bytes)
        .ok()?;
    let text = STANDARD.encode([&once[..], &bytes].concat());
    Some((once, format!("{PREFIX}{text}\n").into_bytes()))
}

fn open<T: DeserializeOwned>(secret: &str, answers: &[u8], line: &[u8]) -> Option<(Once, T)> {
    let text = line.strip_prefix(PREFIX.as_bytes())?.trim_ascii_end();
    let mut bytes = STANDARD.decode(text).ok()?;
    let (once, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
    let (nonce, aad) = (Nonce::assume_unique_for_key(*once), Aad::from(answers));
    let content = key(secret)?.open_in_place(nonce, aad, sealed).ok()?;
    Some((*once, serde_json::from_slice(content).ok()?))
}

/// Whether a line from another head is an exchange of credentials.
pub fn is_exchange(line: &[u8]) -> bool {
    line.starts_with(PREFIX.as_bytes())
}

/// Answers a line; `None` if its sender does not know `secret`.
pub fn respond(secret: &str, line: &[u8], answer: impl FnOnce(Offer) -> Reply) -> Option<Vec<u8>> {
    let (once, offer) = open(secret, &[], line)?;
    seal(secret, &once, &answer(offer)).map(|(_, line)| line)
}

/// Sends `offer` to the serving head.
pub fn ask(route: &Route, secret: &str, offer: &Offer) -> Reply {
    let (once, line) = seal(secret, &[], offer)
        .ok_or_else(|| Failure::failed("the request cannot be encrypted"))?;
    let answer = route.ask(&line, ANSWER, |answer| open(secret, &once, answer));
    let (_, reply) = answer.map_err(|failure| {
        Failure::refused(failure.message)
            .advise("'ringfence head list' shows whether a head serves the pool")
    })?;
    reply
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::MAX_BYTES;

    fn offer(text: &str) -> Offer {
        let mut document = Document::default();
        document.removed.insert(text.to_owned());
        Offer { key: 1, document }
    }

    #[test]
    fn a_line_is_unreadable_and_cannot_be_changed_or_used_as_another_answer() {
        let echo = |offer: Offer| Ok(offer.document);
        let (once, line) = seal("s", &[], &offer("a secret text")).unwrap();
        let bytes = STANDARD
            .decode(line[PREFIX.len()..].trim_ascii_end())
            .unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains("secret"));
        assert_eq!(respond("other", &line, echo), None);
        for at in 0..line.len() - 1 {
            let mut changed = line.clone();
            changed[at] ^= 1;
            assert_eq!(respond("s", &changed, echo), None, "byte {at}");
            assert_eq!(respond("s", &line[..at], echo), None, "{at} bytes");
        }
        let answer = respond("s", &line, echo).unwrap();
        let (_, reply) = open::<Reply>("s", &once, &answer).unwrap();
        assert_eq!(reply, Ok(offer("a secret text").document));
        assert!(open::<Reply>("s", &[0; NONCE_LEN], &answer).is_none());
    }

    #[test]
    fn the_largest_document_fits_into_a_line() {
        let (_, line) = seal("s", &[], &offer(&"x".repeat(MAX_BYTES))).unwrap();
        assert!((line.len() as u64) < api::head_line::LINE_MAX_BYTES);
    }
}
