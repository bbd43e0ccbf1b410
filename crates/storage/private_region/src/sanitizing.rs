//! The record of an unfinished SANITIZE, for the next server of the volume. Until it ends, the medium is only partly erased.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{PrivateRegionError, inconsistent};
use page_store::{PAGE_BYTES, PageChange};

/// The first page of the record, after the pages of the slots.
pub(super) const FIRST_PAGE: u32 = super::SLOT_PAGES;
pub(super) const PAGES: u32 = 3;

/// What is written to every block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "method")]
pub enum SanitizeMethod {
    /// OVERWRITE.
    Overwrite {
        /// INITIALIZATION PATTERN in hexadecimal digits; at most 4,096 bytes.
        pattern: String,
        /// OVERWRITE COUNT.
        passes: u8,
        /// INVERT.
        invert: bool,
    },
    /// BLOCK ERASE.
    BlockErase,
}

/// A sanitize operation that has not succeeded yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sanitizing {
    /// What it does.
    #[serde(flatten)]
    pub method: SanitizeMethod,
    /// The initiator that began it.
    pub by: String,
    /// AUSE: a failed one may be left without sanitizing again.
    pub unrestricted_exit: bool,
    /// It has failed, and must not resume automatically.
    pub failed: bool,
}

/// The pages that hold `sanitizing`: JSON, padded with zeroes.
pub(super) fn pages(
    sanitizing: Option<&Sanitizing>,
) -> Result<Vec<(u32, PageChange)>, PrivateRegionError> {
    let numbers = FIRST_PAGE..FIRST_PAGE + PAGES;
    let Some(sanitizing) = sanitizing else {
        return Ok(numbers.map(|page| (page, PageChange::Free)).collect());
    };
    let mut text =
        serde_json::to_vec(sanitizing).map_err(|error| inconsistent(error.to_string()))?;
    let room = (PAGES * PAGE_BYTES as u32) as usize;
    if text.len() > room {
        return Err(inconsistent("a sanitize operation that is too long".into()));
    }
    text.resize(room, 0);
    let text = Bytes::from(text);
    let parts = text.chunks(PAGE_BYTES as usize);
    let parts = parts.map(|part| PageChange::Write(text.slice_ref(part)));
    Ok(numbers.zip(parts).collect())
}

/// Decodes the record from its pages.
pub(super) fn decode<'a>(
    page: impl Fn(u32) -> Option<&'a Bytes>,
) -> Result<Sanitizing, PrivateRegionError> {
    let mut text = Vec::new();
    for number in FIRST_PAGE..FIRST_PAGE + PAGES {
        let page = page(number)
            .ok_or_else(|| inconsistent("the pages of a sanitize operation are missing".into()))?;
        text.extend_from_slice(page);
    }
    let end = text.iter().position(|byte| *byte == 0);
    text.truncate(end.unwrap_or(text.len()));
    serde_json::from_slice(&text)
        .map_err(|error| inconsistent(format!("a sanitize operation: {error}")))
}
