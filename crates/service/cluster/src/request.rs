//! A request of a standby to the active server. Each has a connection of its own, and gets one answer.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Topic {
    /// Joining, leaving, switching and proofs: see [`talk`](crate::talk).
    Servers,
    /// Tokens, webhooks and CHAP accounts.
    Credentials,
    /// Copies of the event log.
    Events,
    /// The [maintenance](crate::maintenance) of a server.
    Maintenance,
    /// The key of the [pool's CA](crate::https).
    CaKey,
}

/// A request as it travels inside TLS: one line of JSON. The answer is one line with a `Result`.
#[derive(Serialize, Deserialize)]
pub struct Envelope {
    /// The secret of the [notice](crate::notice).
    pub(crate) secret: String,
    /// A [`Topic`], or one that only a later version knows.
    pub(crate) topic: Value,
    pub(crate) request: Value,
}

impl fmt::Debug for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print only the topic, because the other fields contain secrets.
        f.debug_struct("Envelope")
            .field("topic", &self.topic)
            .finish_non_exhaustive()
    }
}

/// Carries out the requests of servers that have shown the secret.
pub trait Handler {
    /// Returns the answer to `request`, or an error if this version cannot decode the request. `None` if the daemon is stopping.
    fn handle(&self, topic: Topic, request: Value) -> Option<serde_json::Result<Value>>;
}

/// Decodes a request for `answer`, and encodes its result.
///
/// # Errors
/// The request is not an `R`.
pub fn typed<R: DeserializeOwned, A: Serialize>(
    request: Value,
    answer: impl FnOnce(R) -> A,
) -> serde_json::Result<Value> {
    serde_json::to_value(answer(serde_json::from_value(request)?))
}
