//! Whether the computer's clock has been set: it was wrong before, or is wrong now.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

/// Clocks that are kept right are set by less.
const STEP: SignedDuration = SignedDuration::from_secs(60);

/// What the clock said when somebody looked last, beside one that nobody sets.
#[derive(Debug, Default)]
pub struct Clock {
    last: Option<(Timestamp, Duration)>,
    step: Option<Step>,
}

/// The clock was set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// When that was noticed.
    pub at: Timestamp,
    /// How far ahead it was set, in whole seconds.
    pub by: SignedDuration,
}

impl Clock {
    /// Looks at the clock, which says `now`, so long after the boot of the computer; gives the last time that it was set.
    pub fn note(&mut self, now: Timestamp, since_boot: Duration) -> Option<Step> {
        if let Some((before, then)) = self.last.replace((now, since_boot)) {
            let gone = since_boot.saturating_sub(then);
            let gone = SignedDuration::try_from(gone).unwrap_or(SignedDuration::MAX);
            let by = now.duration_since(before).saturating_sub(gone);
            if by.abs() >= STEP {
                let by = SignedDuration::from_secs(by.as_secs());
                self.step = Some(Step { at: now, by });
            }
        }
        self.step
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_set_is_told_from_time_that_goes_by() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut clock = Clock::default();
        let mut look = |second, boot| {
            let step = clock.note(at(second), Duration::from_secs(boot))?;
            Some((step.at.as_second(), step.by.as_secs()))
        };
        assert_eq!(look(1000, 10), None);
        // An hour in which nobody looked, and a correction as time servers make it.
        assert_eq!(look(4630, 3610), None);
        assert_eq!(look(1040, 3620), Some((1040, -3600)));
        assert_eq!(look(1050, 3630), Some((1040, -3600)));
        assert_eq!(look(8250, 3640), Some((8250, 7190)));
    }
}
