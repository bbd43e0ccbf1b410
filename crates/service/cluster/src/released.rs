//! The request format of versions up to 0.1.2, which use no TLS at the portals. It is used only if one of the two servers runs
//! such a version. Each request is one line, signed or encrypted with the secret of the [notice](crate::notice).
//!
//! An outsider can replay such a request, but gains nothing. Merging the same credentials again changes nothing, and a
//! [report](crate::talk) is accepted only while the heartbeat that it names is recent.

mod encrypted;
mod signed;

use api::failure::Failure;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::request::{Handler, Topic};

/// A request that is ready to be sent.
pub(crate) struct Request<'a> {
    pub(crate) line: Vec<u8>,
    secret: &'a str,
    binding: Binding,
}

/// The request's HMAC or nonce, which ties the answer to that request.
enum Binding {
    Code(String),
    Nonce(encrypted::Once),
}

impl<'a> Request<'a> {
    pub(crate) fn seal(
        secret: &'a str,
        topic: Topic,
        request: &impl Serialize,
    ) -> Result<Self, Failure> {
        let sealed = match topic {
            Topic::Servers => {
                signed::seal(secret, "", request).map(|(code, line)| (Binding::Code(code), line))
            }
            Topic::Credentials => encrypted::seal(secret, &[], request)
                .map(|(once, line)| (Binding::Nonce(once), line)),
            Topic::Maintenance => {
                return Err(Failure::refused(
                    "the active server runs a version that knows no maintenance",
                ));
            }
            Topic::CaKey => {
                return Err(Failure::refused(
                    "the active server runs a version without a CA of the pool",
                ));
            }
            Topic::Events => {
                return Err(Failure::refused(
                    "the active server runs a version that does not copy events",
                ));
            }
        };
        let (binding, line) =
            sealed.ok_or_else(|| Failure::failed("the request cannot be signed or encrypted"))?;
        Ok(Self {
            line,
            secret,
            binding,
        })
    }

    /// The content of `line`, if it is the answer to this request.
    pub(crate) fn open_answer<A: DeserializeOwned>(&self, line: &[u8]) -> Option<A> {
        match &self.binding {
            Binding::Code(code) => signed::open(self.secret, code, line).map(|(_, answer)| answer),
            Binding::Nonce(once) => {
                encrypted::open(self.secret, once, line).map(|(_, answer)| answer)
            }
        }
    }
}

/// Answers a line; `None` if its sender does not know `secret`, or if the request is not understood.
pub(crate) fn respond(secret: &str, line: &[u8], handler: &dyn Handler) -> Option<Vec<u8>> {
    let answer = |topic| move |request| handler.handle(topic, request)?.ok();
    if line.starts_with(encrypted::PREFIX.as_bytes()) {
        encrypted::respond(secret, line, answer(Topic::Credentials))
    } else {
        signed::respond(secret, line, answer(Topic::Servers))
    }
}
