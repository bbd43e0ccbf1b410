//! What parts of the daemon tell that do not know who asks.

use std::fmt;

use pool_model::PoolEvent;
use serde::{Deserialize, Deserializer, Serialize};

use super::text::after;
use super::{Actor, FencingEvent};

/// An event as the pool or a fence domain told it, and who made it happen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Attributed<E> {
    /// What was told.
    #[serde(flatten)]
    pub event: E,
    /// `None` for what nobody asks for: there is no `by` then; `Some(None)` for what somebody might have asked for, and nobody
    /// did: it is null.
    #[serde(
        default,
        deserialize_with = "null_too",
        skip_serializing_if = "Option::is_none"
    )]
    pub by: Option<Option<Actor>>,
}

/// Keeps null apart from a field that is missing.
fn null_too<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Option<Actor>>, D::Error> {
    Option::deserialize(field).map(Some)
}

impl<E> Attributed<E> {
    /// ` by X`, or nothing.
    fn by(&self) -> String {
        after(" by ", self.by.as_ref().unwrap_or(&None))
    }
}

impl fmt::Display for Attributed<PoolEvent> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.event {
            // The reason may be long.
            PoolEvent::DeviceFailed { device, reason } => {
                write!(f, "device {device} FAILED{}: {reason}", self.by())
            }
            event => write!(f, "{event}{}", self.by()),
        }
    }
}

impl fmt::Display for Attributed<FencingEvent> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.event, self.by())
    }
}
