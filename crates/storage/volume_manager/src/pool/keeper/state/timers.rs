//! When a piece of work is due again.

use std::time::Duration;

/// A delay that grows while something keeps failing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff {
    /// The earliest time of the next attempt.
    until: Duration,
    step: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_secs(1);
    const LONGEST: Duration = Duration::from_secs(300);

    /// Notes a failure, which doubles the delay.
    pub fn failed(&mut self, now: Duration) {
        self.step = if self.step.is_zero() {
            Self::FIRST
        } else {
            (self.step * 2).min(Self::LONGEST)
        };
        self.until = now.saturating_add(self.step);
    }

    /// Notes a success, which resets the delay.
    pub fn worked(&mut self) {
        *self = Backoff::default();
    }

    /// Whether the next attempt is due.
    pub fn is_over(&self, now: Duration) -> bool {
        now >= self.until
    }
}

/// The time at which periodic work is due. At first it is due at once.
#[derive(Default)]
pub struct Timer {
    at: Duration,
}

impl Timer {
    /// Whether the work is due. If so, it is due again after `interval`.
    pub fn fires(&mut self, now: Duration, interval: Duration) -> bool {
        let is_due = now >= self.at;
        if is_due {
            self.at = now.saturating_add(interval);
        }
        is_due
    }

    /// Makes the work due at this time, unless it is due earlier.
    pub fn advance_to(&mut self, at: Duration) {
        self.at = self.at.min(at);
    }
}
