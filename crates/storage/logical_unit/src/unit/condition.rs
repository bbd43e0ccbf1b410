//! Why a logical unit may not be ready: failed closed, sanitizing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};

use event_listener::Event;
use parking_lot::Mutex;
use scsi::Sense;

use super::patience::Patience;
use crate::runtime::Runtime;

/// Progress when no sanitize operation is running.
const IDLE: u32 = u32::MAX;

/// The condition of a logical unit.
pub(crate) struct Condition {
    /// Progress of a sanitize operation in 1/65536, or [`IDLE`].
    sanitize: AtomicU32,
    /// The last sanitize operation failed: the medium is neither old nor clean (SBC-3 4.11.4).
    sanitize_failed: AtomicBool,
    /// AUSE of the last SANITIZE: the failed state may be left without sanitizing again.
    unrestricted_exit: AtomicBool,
    /// How many sanitize operations have erased the whole medium.
    sanitized: AtomicU32,
    /// Notified when a sanitize operation ends.
    pub(crate) sanitize_ended: Event,
    /// Initiator that began the running sanitize operation.
    sanitize_by: Mutex<Option<Arc<str>>>,
    /// The running sanitize operation is to end: its initiator may no longer write, or an operator has cancelled it.
    sanitize_stop: AtomicBool,
    /// The initiator whose sanitize operation was cancelled, until it has asked for the result.
    cancelled_for: Mutex<Option<Arc<str>>>,
    failure: Mutex<Option<String>>,
    failing: Patience,
    /// The volume cannot carry out commands for the medium now, though the logical unit is served.
    pub(crate) refusing: Patience,
    /// A task is trying to read the private region again.
    pub(crate) recovering: AtomicBool,
}

impl Default for Condition {
    fn default() -> Self {
        Self {
            sanitize: AtomicU32::new(IDLE),
            sanitize_failed: AtomicBool::new(false),
            unrestricted_exit: AtomicBool::new(false),
            sanitized: AtomicU32::new(0),
            sanitize_ended: Event::new(),
            sanitize_by: Mutex::new(None),
            sanitize_stop: AtomicBool::new(false),
            cancelled_for: Mutex::new(None),
            failure: Mutex::new(None),
            failing: Patience::default(),
            refusing: Patience::default(),
            recovering: AtomicBool::new(false),
        }
    }
}

impl Condition {
    /// Whether a running or failed SANITIZE keeps the unit from being ready. Unreadable keys have a column in the access table
    /// instead.
    pub(crate) fn is_not_ready(&self) -> bool {
        self.sanitize.load(SeqCst) != IDLE || self.sanitize_failed.load(SeqCst)
    }

    /// The sense data for a command that is refused because the logical unit is not ready; `None` when it is ready.
    pub(crate) fn sense(&self) -> Option<Sense> {
        if self.failure.lock().is_some() {
            return Some(self.failing.sense());
        }
        if let Some(progress) = self.sanitize_progress() {
            return Some(Sense::sanitize_in_progress(progress));
        }
        self.sanitize_failed
            .load(SeqCst)
            .then(Sense::sanitize_failed)
    }

    /// Progress of a running sanitize operation in 1/65536.
    pub(crate) fn sanitize_progress(&self) -> Option<u16> {
        let progress = self.sanitize.load(SeqCst);
        (progress != IDLE).then_some(progress.min(0xffff) as u16)
    }

    /// Begins a sanitize operation for an initiator; false when one is running. `unrestricted_exit` is AUSE.
    pub(crate) fn begin_sanitize(&self, by: &Arc<str>, unrestricted_exit: bool) -> bool {
        let begun = self
            .sanitize
            .compare_exchange(IDLE, 0, SeqCst, SeqCst)
            .is_ok();
        if begun {
            *self.sanitize_by.lock() = Some(by.clone());
            *self.cancelled_for.lock() = None;
            self.sanitize_stop.store(false, SeqCst);
            self.sanitize_failed.store(false, SeqCst);
            self.unrestricted_exit.store(unrestricted_exit, SeqCst);
        }
        begun
    }

    /// Who began the sanitize operation that is running.
    pub(crate) fn sanitize_by(&self) -> Option<Arc<str>> {
        self.sanitize_progress()?;
        self.sanitize_by.lock().clone()
    }

    /// Asks the running sanitize operation to stop. It then counts as failed.
    pub(crate) fn stop_sanitize(&self) {
        self.sanitize_stop.store(true, SeqCst);
    }

    /// Is the running sanitize operation to end?
    pub(crate) fn is_sanitize_stopped(&self) -> bool {
        self.sanitize_stop.load(SeqCst)
    }

    /// Sets the progress of the running sanitize operation.
    pub(crate) fn set_sanitize_progress(&self, done: u64, total: u64) {
        // done <= total, so the quotient is at most 65535.
        let part = u128::from(done) * 0xffff / u128::from(total.max(1));
        self.sanitize.store(part as u32, SeqCst);
    }

    /// Ends the sanitize operation.
    pub(crate) fn end_sanitize(&self, complete: bool) {
        self.sanitized.fetch_add(complete.into(), SeqCst);
        self.set_idle(complete);
    }

    /// How many sanitize operations have erased the whole medium.
    pub(crate) fn times_sanitized(&self) -> u32 {
        self.sanitized.load(SeqCst)
    }

    fn set_idle(&self, is_usable: bool) {
        self.sanitize_failed.store(!is_usable, SeqCst);
        self.sanitize.store(IDLE, SeqCst);
        self.sanitize_ended.notify(usize::MAX);
    }

    /// Did the last sanitize operation fail?
    pub(crate) fn has_sanitize_failed(&self) -> bool {
        self.sanitize_failed.load(SeqCst)
    }

    /// May the failed state be left (SANITIZE with EXIT FAILURE MODE)? Not when there is none, nor when AUSE was zero.
    pub(crate) fn can_exit_sanitize_failure(&self) -> bool {
        self.unrestricted_exit.load(SeqCst)
            && self.sanitize_failed.load(SeqCst)
            && self.sanitize_progress().is_none()
    }

    /// An operator ends the failed state. An initiator that polls for the result must not take that for a success.
    pub(crate) fn cancel_sanitize_failure(&self) {
        if self.has_sanitize_failed() {
            *self.cancelled_for.lock() = self.sanitize_by.lock().take();
        }
        self.exit_sanitize_failure();
    }

    /// The result of this initiator's cancelled sanitize operation. It is reported once.
    pub(crate) fn take_cancellation(&self, initiator: &str) -> Option<Sense> {
        let by = self.cancelled_for.lock().take_if(|by| &**by == initiator);
        by.map(|_| Sense::sanitize_failed())
    }

    /// Leaves the failed state.
    pub(crate) fn exit_sanitize_failure(&self) {
        self.sanitize_failed.store(false, SeqCst);
    }

    /// Undoes a sanitize operation that has written nothing. `failure` is the earlier [`Condition::sanitize_failure`].
    pub(crate) fn abandon_sanitize(&self, failure: Option<bool>) {
        self.unrestricted_exit.store(failure == Some(true), SeqCst);
        self.set_idle(failure.is_none());
    }

    /// If the last sanitize operation failed: whether the failed state may be left without sanitizing again.
    pub(crate) fn sanitize_failure(&self) -> Option<bool> {
        let has_failed = self.sanitize_failed.load(SeqCst);
        has_failed.then(|| self.unrestricted_exit.load(SeqCst))
    }

    /// Enters the failed state, for a stored operation that has failed or cannot continue.
    pub(crate) fn sanitize_had_failed(&self, unrestricted_exit: bool) {
        self.unrestricted_exit.store(unrestricted_exit, SeqCst);
        self.sanitize_failed.store(true, SeqCst);
    }

    /// Records that the logical unit has failed closed, or still is, and why.
    pub(crate) fn fail(&self, reason: String, runtime: &Arc<dyn Runtime>) {
        self.failing.begin(runtime);
        *self.failure.lock() = Some(reason);
    }

    /// Records that it works again.
    pub(crate) fn recovered(&self) {
        *self.failure.lock() = None;
        self.failing.end();
    }

    /// Why it has failed.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }
}
