//! How a standby and the serving head exchange their documents. The lines are encrypted, because the documents have secrets.
//! A replayed request changes nothing, because merging a document twice changes nothing.

use std::time::Duration;

use api::failure::Failure;
use heads::encrypted::CREDENTIALS;
use heads::route::Route;
use serde::{Deserialize, Serialize};

use super::Document;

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

/// Answers a line; `None` if its sender does not know `secret`.
pub fn respond(secret: &str, line: &[u8], answer: impl FnOnce(Offer) -> Reply) -> Option<Vec<u8>> {
    CREDENTIALS.respond(secret, line, answer)
}

/// Sends `offer` to the serving head.
pub fn ask(route: &Route, secret: &str, offer: &Offer) -> Reply {
    let answer = CREDENTIALS.ask::<Reply>(route, secret, offer, ANSWER);
    answer.map_err(|failure| {
        Failure::refused(failure.message)
            .advise("'ringfence server list' shows whether a server is active")
    })?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::MAX_BYTES;

    #[test]
    fn the_largest_document_fits_into_a_line() {
        let mut document = Document::default();
        document.removed.insert("x".repeat(MAX_BYTES));
        let bytes = CREDENTIALS.line_bytes(&Offer { key: 1, document }).unwrap();
        assert!((bytes as u64) < api::head_line::LINE_MAX_BYTES);
    }
}
