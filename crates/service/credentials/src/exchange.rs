//! How a standby and the active server exchange their documents. A repeated request changes nothing, because merging a document
//! twice changes nothing.

use std::time::Duration;

use api::failure::Failure;
use heads::request::Topic;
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

/// Sends `offer` to the active server.
pub fn ask(route: &Route, offer: &Offer) -> Reply {
    let answer = route.ask::<Reply>(Topic::Credentials, offer, ANSWER);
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
        let bytes =
            heads::route::longest_line_bytes(Topic::Credentials, &Offer { key: 1, document })
                .unwrap();
        assert!((bytes as u64) < api::head_line::LINE_MAX_BYTES);
    }
}
