//! How a standby and the active server exchange their documents. A repeated request changes nothing, because merging a document
//! twice changes nothing.

use std::sync::Arc;

use api::failure::Failure;
use serde::{Deserialize, Serialize};

use super::Document;

/// What a standby sends to the active server to have its credentials merged with the pool's.
#[derive(Serialize, Deserialize)]
pub struct Offer {
    /// The reservation key of the standby, by which the pool knows it.
    pub key: u64,
    /// The standby's copy of the document.
    pub document: Document,
}

/// The active server's reply to an [`Offer`]: the merged document, after the pool has stored it.
pub type Reply = Result<Document, Failure>;

/// Sends an offer to the active server.
pub type Ask = Arc<dyn Fn(&Offer) -> Reply + Send + Sync>;
