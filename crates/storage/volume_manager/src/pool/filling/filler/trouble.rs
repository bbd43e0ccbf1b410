//! When the failures of a filler count as a stall, and when it tries again.

use std::time::Duration;

use volume::requests::Refusal;

use super::{FINAL_RETRY, IDLE_RETRY, PATIENCE, RETRY};

/// A series of failures.
#[derive(Default)]
pub(super) struct Trouble {
    pub(super) since: Option<Duration>,
    /// Set once the series has lasted too long.
    pub(super) reason: Option<String>,
    /// That reason is a full pool.
    pub(super) lacks_slot: bool,
}

impl Trouble {
    /// Returns how long to wait before the next try, if no guest waits.
    pub(super) fn add(&mut self, refusal: &Refusal, now: Duration) -> Duration {
        let since = *self.since.get_or_insert(now);
        if !refusal.is_final && now < since + PATIENCE {
            return RETRY;
        }
        self.reason = Some(refusal.reason.clone());
        self.lacks_slot = refusal.lacks_slot;
        if refusal.is_final {
            FINAL_RETRY
        } else {
            IDLE_RETRY
        }
    }
}
