//! The event log: the audit trail of who registered, reserved, preempted and was fenced, by whom, when, and from
//! which address.
//!
//! Events are lines of JSON in `STATE/events.jsonl`, oldest first. [`writer`] appends, rotates by size and makes
//! fencing events durable; [`reader`] reads over rotations and follows; `api::events::Event` says what there is to log, field by
//! field and in words. Fences and other rare events are also kept in files of their own (`series`), and an `index` lets a reader
//! skip what it does not want.

mod appender;
pub mod copies;
mod fences;
mod index;
mod indexer;
mod last;
mod limits;
mod log_file;
#[cfg(test)]
mod log_tests;
mod pace;
mod query;
pub mod reader;
pub mod refusals;
mod renames;
pub mod repeats;
mod search;
mod segment;
mod series;
pub mod stream;
pub mod tenants;
pub mod writer;

pub use fences::Fences;
pub use last::{has_kind, last, last_portals, last_time};
pub use limits::Limits;
pub use log_file::{FAULT_ADVICE, fault};
pub use query::Query;

/// The name of the log in the state directory.
pub const LOG_NAME: &str = "events.jsonl";
