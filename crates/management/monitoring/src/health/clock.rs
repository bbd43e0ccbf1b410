//! Detects steps of the system clock. A step means that the clock was wrong before, or is wrong now.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

/// The smallest step that is reported. The corrections of a synchronized clock are smaller.
const STEP: SignedDuration = SignedDuration::from_secs(60);

/// Detects steps by comparing the wall clock with the time since boot, which cannot be set.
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
    /// The size of the step, in whole seconds. It is negative if the clock was set back.
    pub by: SignedDuration,
}

impl Clock {
    /// Records a reading of the wall clock (`now`) and of the time since boot. Returns the latest step, if there has been one.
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
        // An hour without a reading, and a correction of 30 s as by a time server, is not a step.
        assert_eq!(look(4630, 3610), None);
        assert_eq!(look(1040, 3620), Some((1040, -3600)));
        assert_eq!(look(1050, 3630), Some((1040, -3600)));
        assert_eq!(look(8250, 3640), Some((8250, 7190)));
    }
}
