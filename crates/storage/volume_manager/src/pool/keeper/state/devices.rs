//! What the keeper remembers about a device that returns errors or does not answer.

use std::time::Duration;

use pool_device::device::FailureCause;

use super::timers::Backoff;

/// How long a hang is remembered.
const HANGS_WITHIN: Duration = Duration::from_secs(3600);

/// The errors and the hangs of a device.
#[derive(Default)]
pub struct DeviceTrouble {
    /// When it was first seen not to answer.
    hung_since: Option<Duration>,
    /// When it began to hang, the last few times.
    hangs: Vec<Duration>,
    /// The event for this hang was recorded.
    is_hang_reported: bool,
    /// When it is probed again.
    back: Backoff,
    /// The first error, if writes to it have failed.
    suspect: Option<(FailureCause, String)>,
    /// The event for its failure was recorded.
    is_failure_reported: bool,
}

impl DeviceTrouble {
    /// Whether the device was last seen not to answer.
    pub fn hangs(&self) -> bool {
        self.hung_since.is_some()
    }

    /// Notes a failed write.
    pub(in crate::pool::keeper) fn note_error(&mut self, cause: FailureCause, reason: &str) {
        self.suspect
            .get_or_insert_with(|| (cause, reason.to_owned()));
    }

    /// Whether the keeper has work. `has_new_failure` is true if the device has failed and its record does not say
    /// so.
    pub fn needs_care(&self, has_new_failure: bool, now: Duration) -> bool {
        self.suspect.is_some()
            || has_new_failure && !self.is_failure_reported
            || self.hangs() && self.back.is_over(now)
    }

    /// Takes the first error of the writes that have failed.
    pub fn take_error(&mut self) -> Option<(FailureCause, String)> {
        self.suspect.take()
    }

    /// Puts back an error that could not be recorded.
    pub fn keep_error(&mut self, cause: FailureCause, reason: String) {
        self.suspect = Some((cause, reason));
    }

    /// Notes that the failure of the device needs no further event. Returns whether it had none before.
    pub fn report_failure(&mut self) -> bool {
        !std::mem::replace(&mut self.is_failure_reported, true)
    }

    /// The same for its present hang.
    pub fn report_hang(&mut self) -> bool {
        !std::mem::replace(&mut self.is_hang_reported, true)
    }

    /// How often it began to hang in the hour up to its last hang.
    pub fn recent_hangs(&self) -> usize {
        self.hangs.len()
    }

    /// Takes the present hang out of that count if `was_busy` says so. It gets the time at which the hang was noticed.
    pub fn excuse_hang(&mut self, was_busy: impl FnOnce(Duration) -> bool) {
        if let Some(since) = self.hung_since.filter(|since| was_busy(*since)) {
            self.hangs.retain(|at| *at != since);
        }
    }

    /// Ends the probes of a device that is failed or missing.
    pub fn stop_probing(&mut self) {
        self.hung_since = None;
    }

    /// Notes the result of a probe. An answer ends the hang.
    pub fn note_probe(&mut self, answers: bool, now: Duration) {
        match answers {
            true => (self.hung_since, self.is_hang_reported) = (None, false),
            false => self.back.failed(now),
        }
    }

    /// Notes a hang, unless the device is known to hang already.
    pub(in crate::pool::keeper) fn begins_to_hang(&mut self, now: Duration) {
        if self.hung_since.is_none() {
            self.hung_since = Some(now);
            self.back.failed(now);
            self.hangs
                .retain(|at| now.saturating_sub(*at) < HANGS_WITHIN);
            self.hangs.push(now);
        }
    }
}
