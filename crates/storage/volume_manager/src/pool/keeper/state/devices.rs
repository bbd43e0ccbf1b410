//! What the keeper remembers about a device that returns errors or does not answer.

use std::time::Duration;

use pool_device::device::FailureCause;

use super::timers::Backoff;

/// The errors and the hangs of a device.
#[derive(Default)]
pub struct DeviceTrouble {
    /// It was last seen not to answer.
    hangs: bool,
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
        self.hangs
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

    /// Ends the probes of a device that is failed or missing.
    pub fn stop_probing(&mut self) {
        self.hangs = false;
    }

    /// Notes the result of a probe. An answer ends the hang.
    pub fn note_probe(&mut self, answers: bool, now: Duration) {
        match answers {
            true => {
                (self.hangs, self.is_hang_reported, self.back) = (false, false, Backoff::default())
            }
            false => self.back.failed(now),
        }
    }

    /// Notes a hang, unless the device is known to hang already.
    pub(in crate::pool::keeper) fn begins_to_hang(&mut self, now: Duration) {
        if !std::mem::replace(&mut self.hangs, true) {
            self.back.failed(now);
        }
    }
}
