//! A standby exchanges its tokens, webhooks and CHAP accounts with the active server.

use std::time::Duration;

use api::failure::Failure;
use credentials::exchange::{Offer, Reply};

use crate::request::Topic;
use crate::route::Route;

/// How long to wait for the answer, which comes only after a commit of the pool.
const ANSWER: Duration = Duration::from_secs(20);

/// Sends `offer` to the active server.
pub(super) fn ask(route: &Route, offer: &Offer) -> Reply {
    let answer = route.ask::<Reply>(Topic::Credentials, offer, ANSWER);
    answer.map_err(|failure| {
        Failure::refused(failure.message)
            .advise("'ringfence server list' shows whether a server is active")
    })?
}

#[cfg(test)]
mod tests {
    use credentials::{Document, MAX_BYTES};

    use super::*;

    #[test]
    fn the_largest_document_fits_into_a_line() {
        let mut document = Document::default();
        document.removed.insert("x".repeat(MAX_BYTES));
        let bytes =
            crate::route::longest_line_bytes(Topic::Credentials, &Offer { key: 1, document })
                .unwrap();
        assert!((bytes as u64) < api::peer_line::LINE_MAX_BYTES);
    }
}
